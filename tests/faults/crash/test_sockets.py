"""Idle connections that outnumber each daemon's file descriptors must not lock out legitimate clients."""

import contextlib
import os
import resource
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner import Client, Job
from jobrunner.testing.local import LocalCluster
from tests.support.clusters.crash_cluster import cluster_for

FEW = 256
IDLE_CONNECTIONS = 300  # Per daemon; more than its descriptor limit.
HEAD = b"GET /rpc HTTP/1.1\r\nHost: localhost\r\nX: "  # An incomplete request header.


def descriptors(line: str) -> Iterator[tuple[str, int]]:
    yield "soft", resource.getrlimit(resource.RLIMIT_NOFILE)[0]


limits = Job(map=descriptors)


@contextlib.contextmanager
def few_descriptors() -> Iterator[int]:
    """Lower the soft descriptor limit for processes started in this block, and yield it."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Earlier tests may have left many open in this process.
    soft = FEW + len(os.listdir("/proc/self/fd"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, before[1]))
    try:
        yield soft
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@contextlib.contextmanager
def idle_connections(cluster: LocalCluster) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for daemon in [*cluster.masters, *cluster.workers]:
            host, _, port = daemon.address.rpartition(":")
            for number in range(IDLE_CONNECTIONS):
                stranger = stack.enter_context(socket.create_connection((host, int(port)), timeout=30))
                if number % 2:
                    stranger.sendall(HEAD)
        yield


@pytest.mark.extended
def test_idle_connections_do_not_block_clients_or_crash_masters(tmp_path: Path) -> None:
    """Regression test: idle connections were never closed, so masters refused clients and crashed with EMFILE."""
    settings = {"raft.segment_bytes_max": 4096, "raft.snapshot_bytes": 16_384, "limits.connect_timeout_ms": 20_000}
    (tmp_path / "in.txt").write_text("line\n")
    with few_descriptors() as soft:
        cluster = cluster_for(tmp_path, settings=settings, masters=3, workers=1, slots=1)
        running = cluster.__enter__()

    with contextlib.ExitStack() as stack:
        stack.push(cluster)
        daemons = [*running.masters, *running.workers]
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        assert [resource.prlimit(each.pid, resource.RLIMIT_NOFILE)[0] for each in daemons] == [most] * 4

        for each in daemons:
            resource.prlimit(each.pid, resource.RLIMIT_NOFILE, (FEW, most))
        stack.enter_context(idle_connections(running))
        with Client.from_dir(running.directory, settings=settings) as newcomer:
            # Each needs a new segment, and some a snapshot.
            for number in range(100):
                newcomer.kv.put(f"key-{number % 7}", bytes(4096))
            newcomer.submit(limits, input=[tmp_path / "in.txt"], output=tmp_path / "out").wait()

        assert (tmp_path / "out" / "part-00000.txt").read_text() == f"soft\t{soft}\n", (
            "user code must see the original limit"
        )
        assert all(each.alive for each in daemons)
