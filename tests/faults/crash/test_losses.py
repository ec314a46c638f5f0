"""Repeated worker losses while the same task is running."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner import Client
from jobrunner.protocol.client import JobState
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import (
    SETTINGS,
    check_no_temporary_files,
    check_output,
    cluster_for,
    make_text,
)
from tests.support.clusters.crash_faults import process_state
from tests.support.jobs.bad_jobs import Gate, held


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    # The held map outlasts it.
    settings = SETTINGS | {"worker.grace_ms": 300}
    with cluster_for(tmp_path_factory.mktemp("losses"), settings, masters=1, workers=1, slots=2) as running:
        yield running


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])
def test_only_unannounced_losses_fail_job(cluster: LocalCluster, tmp_path: Path, how: signal.Signals) -> None:
    text, gate = make_text(tmp_path / "in", files=1, lines=20, slow=1), Gate(tmp_path / "gate", "map")
    with Client.from_dir(cluster.directory, settings={"attempt.losses_max": 3}) as client:
        handle = client.submit(held, input=text.directory, output=tmp_path / "out", reducers=2, params=gate.params)
        for losses in range(3):
            wait_until(lambda losses=losses: len(gate.pids("map")) > losses, what="the map at the gate")
            (worker,) = cluster.workers
            os.kill(worker.pid, how)
            wait_until(lambda pid=worker.pid: process_state(pid) in ("", "Z"), what="the worker's exit")
            cluster.start_missing()
        gate.open("map")
        status = handle.ended(120, cleanup=True)
    if how is signal.SIGTERM:
        check_output(cluster, status, text)
        return
    assert status.state is JobState.FAILED and status.error is not None
    assert (status.error.kind, status.error.task) == ("lost_worker", f"{status.id}/map/0")
    check_no_temporary_files(tmp_path / "out")
