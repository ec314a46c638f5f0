"""A small Debian with Python and systemd, for hosts to boot and for images to build on. Needs root."""

from pathlib import Path

from tests.support.programs.downloads import built
from tests.support.programs.privileges import ISOLATED

CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"

_BOOTSTRAP = f"""
unset SSL_CERT_FILE TMPDIR
rm -rf root
mkdir -p root/etc/dpkg/dpkg.cfg.d
echo force-unsafe-io > root/etc/dpkg/dpkg.cfg.d/unsynced
debootstrap --variant=minbase --include=python3-venv,python3-pip,systemd,sudo bookworm root
# This machine may reach PyPI through a proxy with its own CA.
cp {CA_BUNDLE} root{CA_BUNDLE}
"""


def debian_root() -> Path:
    """Return the root directory, which is cached and must not be changed."""
    return built("debian", {}, [*ISOLATED, "sh", "-ec", _BOOTSTRAP]).resolve() / "root"
