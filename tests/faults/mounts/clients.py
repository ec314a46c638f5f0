"""A pytest plug-in for serve.sh. Each local worker gets its own client, and a Testbed writes to the mount."""

import tempfile
from pathlib import Path

from tests.support.clusters.testbed import Testbed
from tests.support.preloading import client
from tests.support.preloading.server import Request

SHARED = Path("/mnt/shared")

# A worker's command ends with its number. The tests themselves have client 0.
_ON_OWN_CLIENT = f"""
import ctypes, runpy, subprocess, sys

CLONE_NEWNS = 0x20000
assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
script = "mount --make-rprivate / && umount -l {SHARED} && mount --bind /mnt/$(($0 + 1)) {SHARED}"
subprocess.run(["sh", "-c", script, sys.argv[-1]], check=True)
runpy.run_module("jobrunner", run_name="__main__", alter_sys=True)
"""


def new_directory() -> Path:
    return Path(tempfile.mkdtemp(dir=SHARED))


def on_client(number: int, path: Path) -> Path:
    """Return the path of a shared file on another client."""
    return Path("/mnt", str(number), path.relative_to(SHARED))


def pytest_configure() -> None:
    popen_request = client._popen_request

    def with_own_client(options: dict) -> Request | None:
        request = popen_request(options)
        if request is None or "worker" not in request.argv:
            return request
        start = request.argv.index("-m")
        return request._replace(argv=[*request.argv[:start], "-c", _ON_OWN_CLIENT, *request.argv[start + 2 :]])

    client._popen_request = with_own_client
    Testbed.new_output = lambda self: new_directory() / "out"
