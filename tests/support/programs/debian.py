"""A small Debian with Python and systemd, for hosts to boot and for images to build on. Needs root and micromamba."""

import sys
from pathlib import Path

from tests.support.programs.downloads import built
from tests.support.programs.privileges import ISOLATED

CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"

_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
_BOOTSTRAP = f"""
unset SSL_CERT_FILE TMPDIR
rm -rf root
mkdir -p root/etc/dpkg/dpkg.cfg.d
echo force-unsafe-io > root/etc/dpkg/dpkg.cfg.d/unsynced
debootstrap --variant=minbase --include=ca-certificates,systemd,sudo bookworm root
# This Debian's own Python is too old. micromamba leaves an existing directory as it is.
rm -r root/usr/local
export CONDA_PKGS_DIRS=$PWD/packages
micromamba create -q -y -c conda-forge -p $PWD/root/usr/local --relocate-prefix /usr/local python={_PYTHON} pip
rm -rf packages
# This machine may reach PyPI through a proxy with its own CA.
cp {CA_BUNDLE} root{CA_BUNDLE}
"""


def debian_root() -> Path:
    """Return the root directory, which is cached and must not be changed."""
    return built("debian", {}, [*ISOLATED, "sh", "-ec", _BOOTSTRAP]).resolve() / "root"
