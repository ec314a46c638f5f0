"""conf/Dockerfile, built with buildah. A small Debian stands in for its base image. Needs root."""

from pathlib import Path

from tests.support.docs.documentation import ROOT
from tests.support.programs.debian import CA_BUNDLE, debian_root
from tests.support.programs.privileges import ISOLATED, run

_BUILD = f"""
debian=$1 checkout=$2
cd "$3"
buildah() {{ command buildah --root "$PWD/store" --runroot "$PWD/run" --storage-driver overlay "$@"; }}
mount -t tmpfs caches /var/lib

base=$(buildah from scratch)
root=$(buildah mount "$base")
cp -a "$debian/." "$root"
buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin --env={{PIP_CERT,SSL_CERT_FILE}}={CA_BUNDLE} "$base"
buildah commit --quiet --rm "$base" python:3.14-slim-bookworm

buildah build --isolation chroot --pull-never --file "$checkout/conf/Dockerfile" --tag jobrunner "$checkout"
"""


def build_image(directory: Path, *, export: str) -> None:
    """Build the image `jobrunner` in a store in `directory`, and run the script `export` there."""
    run(*ISOLATED, "bash", "-ec", _BUILD + export, "bash", debian_root(), ROOT, directory)
