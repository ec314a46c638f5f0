"""Data-local scheduling of map tasks, with real worker processes that have separate host names and disks."""

import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from jobrunner import Job, SpecError, Sum, from_items
from jobrunner.client.remote.client import remote_cluster
from jobrunner.client.remote.upload import send
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.data.storage import mounts
from jobrunner.support.settings.loader import checked_settings
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.stores.hdfs_server import BLOCK_BYTES, webhdfs

UNSHARE = ["unshare", "--map-root-user", "--uts", "--mount", "sh", "-c"]
LINE_BYTES = 8
TEXT = b"".join(b"block %d\n" % number * (BLOCK_BYTES // LINE_BYTES) for number in range(4))


@pytest.fixture(scope="module")
def disk(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory whose files are not visible from host d1."""
    return tmp_path_factory.mktemp("disk")


@pytest.fixture(scope="module")
def cluster(disk: Path) -> Iterator[LocalCluster]:
    with cluster_on(["hostname d0", f"hostname d1 && mount -t tmpfs none {disk}"]) as cluster:
        yield cluster


@contextmanager
def cluster_on(hosts: list[str]) -> Iterator[LocalCluster]:
    """Run one worker on each host, which is a shell command that starts with `hostname NAME`."""
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, hosts[-1]], check=False).returncode:
        pytest.skip("namespaces are not available")
    with LocalCluster(masters=1, workers=len(hosts), slots=2) as cluster, ExitStack() as stack:
        for worker, host in zip(cluster.workers, hosts, strict=True):
            cluster.kill_worker(worker.id)
            process = stack.enter_context(subprocess.Popen([*UNSHARE, f'{host} && exec "$@"', "sh", *worker.argv]))
            stack.callback(process.kill)
        names = {host.split()[1] for host in hosts}
        wait_until(lambda: {one.host for one in cluster.status().workers} == names, what="all hosts")
        yield cluster


def run(cluster: LocalCluster, input: str, output: Path) -> tuple[set[str], int]:
    """Return which host read which block, and the number of data-local maps."""
    job = Job(map=lambda line: [(f"{line} on {socket.gethostname()}", 1)], reduce=Sum())
    settings = checked_settings({"input.split_bytes": BLOCK_BYTES})
    # The client would otherwise treat a loopback cluster as a single host.
    built = prepare(make_request(job, input=input, output=output, reducers=1), settings, slots=lambda: 4)
    handle = send(remote_cluster(cluster.client), built)
    handle.wait()
    counts = dict(line.split("\t") for line in handle.results())
    assert set(counts.values()) == {str(BLOCK_BYTES // LINE_BYTES)}
    return set(counts), handle.counters()["input.local_maps"]


def test_maps_run_on_only_host_that_has_file(
    cluster: LocalCluster, disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A map on the other host would fail the job with a missing-file error."""
    monkeypatch.setattr(socket, "gethostname", lambda: "d0")
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    mounts.MOUNTS.write_text(f"files:/ / nfs rw 0 0\n/dev/sdb {disk} ext4 rw 0 0\n")
    (disk / "a.txt").write_bytes(TEXT)
    assert run(cluster, str(disk), tmp_path / "out") == ({f"block {number} on d0" for number in range(4)}, 4)


def test_maps_run_on_datanodes_of_their_blocks(cluster: LocalCluster, tmp_path: Path) -> None:
    """Otherwise every block would cross the network."""
    with webhdfs() as (url, tree):
        tree.make("/in")
        with tree.write("/in/a.txt") as file:
            file.write(TEXT)
        wanted = {f"block {number} on d{1 - number % 2}" for number in range(4)}
        assert run(cluster, f"{url}/in", tmp_path / "out") == (wanted, 4)


@pytest.mark.extended
def test_collect_asks_for_an_output_if_no_worker_sees_the_temporary_directory(
    disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = from_items([1, 2])
    with cluster_on([f"hostname d1 && mount -t tmpfs none {disk}"]) as cluster, monkeypatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(disk))
        with pytest.raises(SpecError, match=r"collect\(\), materialize\(\) .* output="):
            numbers.collect(cluster=cluster.directory)
        assert numbers.collect(cluster=cluster.directory, output=tmp_path / "shared") == [1, 2]
