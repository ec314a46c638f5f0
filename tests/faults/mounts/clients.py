"""A pytest plug-in for serve.sh. Each local worker gets its own client, and a Testbed writes to the mount."""

import tempfile
from pathlib import Path

from jobrunner.cluster import local
from tests.support.clusters.testbed import Testbed

SHARED = Path("/mnt/shared")

# A worker's command ends with its number. The tests themselves have client 0.
_ON_OWN_CLIENT = f"""
case "$*" in *" worker "*)
    for number; do :; done
    set -- unshare --mount sh -c 'umount -l {SHARED} && mount --bind /mnt/$0 {SHARED} && exec "$@"' $((number + 1)) "$@"
esac
"""


def new_directory() -> Path:
    return Path(tempfile.mkdtemp(dir=SHARED))


def on_client(number: int, path: Path) -> Path:
    """Return the path of a shared file on another client."""
    return Path("/mnt", str(number), path.relative_to(SHARED))


def pytest_configure() -> None:
    # The preloader must not recognize the changed script, since its forks would share the tests' client.
    import tests.support.preloading.client  # noqa: F401

    local._WAIT_THEN_EXEC_SCRIPT = _ON_OWN_CLIENT + local._WAIT_THEN_EXEC_SCRIPT
    Testbed.new_output = lambda self: new_directory() / "out"
