"""Each test starts a real file system, and runs further tests on it."""

import sys
from pathlib import Path

import pytest

from tests.support.programs.downloads import built
from tests.support.programs.privileges import ISOLATED, require_root, run

HERE = Path(__file__).parent
KILL_TESTS = HERE.parent / "crash/test_commit.py"
PYTEST = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--tb=short"]
WITH_CLIENTS = [*PYTEST, "-p", "tests.faults.mounts.clients", HERE / "on_shared_mount.py"]
SERVE = [*ISOLATED, "--net", "--uts", HERE / "serve.sh"]
UNPACK_KERNEL = """
apt-get -qq download user-mode-linux
dpkg -x user-mode-linux*.deb .
mkdir -p lib
cp -a usr/lib/uml/modules lib
depmod -b . $(ls lib/modules)
"""


@pytest.fixture(autouse=True)
def in_checkout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(HERE.parents[2])


def test_commits_survive_a_power_cut_on_ext4(tmp_path: Path) -> None:
    require_root("mkfs.ext4", devices=("/dev/loop-control",))
    run(*ISOLATED, *PYTEST, HERE / "on_ext4.py", "--basetemp", tmp_path)


@pytest.mark.extended
def test_mounted_bucket_is_refused(tmp_path_factory: pytest.TempPathFactory) -> None:
    require_root("s3fs", "weed", devices=("/dev/fuse",))
    # The directory holds sockets, whose paths must be short.
    run(*ISOLATED, *PYTEST, HERE / "on_bucket.py", "--basetemp", tmp_path_factory.mktemp("b"))


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("marks", ["not extended", "extended"])
@pytest.mark.extended
def test_glusterfs(marks: str, tmp_path: Path) -> None:
    require_root("glusterd", "ip", "mkfs.ext4", devices=("/dev/fuse", "/dev/loop-control"))
    # The loss of a leader does not depend on the file system.
    selection = [KILL_TESTS, "-m", marks, "-k", "not leader"]
    run(*SERVE, "gluster", tmp_path, *WITH_CLIENTS, *selection, "--basetemp", tmp_path / "tests")


@pytest.mark.extended
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("version", ["nfs3", "nfs4"])
def test_nfs(version: str, tmp_path: Path) -> None:
    require_root("rpc.nfsd", "mount.nfs", "ip", "mkfs.ext4", "busybox", "depmod", "apt-get")
    kernel = built("user-mode-linux", {}, ["sh", "-ec", UNPACK_KERNEL])
    guest = [*ISOLATED, HERE / "guest.sh", kernel, tmp_path]
    run(*guest, *SERVE, version, "/var/tmp", *WITH_CLIENTS, "-m", "extended or not extended", "--timeout=900")
