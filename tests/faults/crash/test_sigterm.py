"""SIGTERM drains a worker. The grace period is an hour, so a worker that waits for it fails the test."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import SETTINGS, check_output, cluster_for, make_text
from tests.support.clusters.crash_faults import process_state
from tests.support.jobs.bad_jobs import Gate, held
from tests.support.programs.privileges import ISOLATED, require_root


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    settings = SETTINGS | {"worker.grace_ms": 3_600_000, "session.ttl_ms": 5_000}
    with cluster_for(tmp_path_factory.mktemp("sigterm"), settings, masters=1, workers=2, slots=2) as running:
        yield running


def wait_for_exit(pid: int) -> None:
    wait_until(lambda: process_state(pid) in ("", "Z"), what="the worker's exit")


def states(cluster: LocalCluster) -> list[str]:
    return [worker.state for worker in cluster.status().workers]


def test_signal_to_all_processes_of_a_worker_repeats_no_work(cluster: LocalCluster, tmp_path: Path) -> None:
    text = make_text(tmp_path / "in", files=4, lines=20, slow=1)
    gate = Gate(tmp_path / "gate", "map")
    handle = cluster.client.submit(held, input=text.directory, output=tmp_path / "out", reducers=2, params=gate.params)
    wait_until(lambda: len(gate.pids("map")) == 4, what="a map in each slot")
    agent = psutil.Process(cluster.workers[0].pid)
    processes = [agent, *agent.children(recursive=True)]
    for process in processes:
        process.terminate()
    wait_until(lambda: states(cluster)[0] == "draining", what="the drain")

    # Let its two maps finish, and one other, to free a slot for the copies. A map that runs again is held.
    arrivals = {path: int(path.suffix[1:]) for path in gate.directory.glob("seen.map.*")}
    own = {process.pid for process in processes}
    last = next(path for path, pid in arrivals.items() if pid not in own)
    for path in arrivals.keys() - {last}:
        gate.open("map", path.stem.removeprefix("seen.map."))
    wait_for_exit(agent.pid)
    wait_until(lambda: states(cluster)[0] == "lost", what="the end of its session")
    assert handle.status().stages[0].done == 3
    assert len(gate.pids("map")) == 4

    gate.open("map")
    check_output(cluster, handle.ended(120, cleanup=True), text)
    cluster.start_missing()
    wait_until(lambda: states(cluster) == ["live", "live"], what="two workers that accept tasks")


def test_last_workers_wait_for_a_new_one_to_take_their_output(cluster: LocalCluster, tmp_path: Path) -> None:
    text = make_text(tmp_path / "in", files=4, lines=20, slow=1)
    gate = Gate(tmp_path / "gate", "map")
    handle = cluster.client.submit(held, input=text.directory, output=tmp_path / "out", reducers=2, params=gate.params)
    wait_until(lambda: len(gate.pids("map")) == 4, what="a map in each slot")
    pids = [worker.pid for worker in cluster.workers]
    for pid in pids:
        os.kill(pid, signal.SIGTERM)
    wait_until(lambda: states(cluster) == ["draining", "draining"], what="both drains")
    gate.open("map")
    wait_until(lambda: handle.status().stages[0].done == 4, what="the end of the maps")

    # They wait even while there is no leader to ask.
    cluster.kill_master(0)
    wait_until(lambda: cluster.logs().count("cannot drain") >= 2, what="failed requests")
    assert all(process_state(pid) not in ("", "Z") for pid in pids)

    cluster.start_missing(workers=3)
    for pid in pids:
        wait_for_exit(pid)
    check_output(cluster, handle.ended(120, cleanup=True), text)
    assert len(gate.pids("map")) == 4


def test_starting_worker_obeys_sigterm_as_process_1(tmp_path: Path) -> None:
    require_root()
    (tmp_path / "cluster.toml").touch()
    os.mkfifo(tmp_path / "cluster.json")
    command = [sys.executable, "-m", "jobrunner", "worker", "--config", tmp_path / "cluster.toml"]
    # Opening the pipe returns once the worker reads it, which holds the worker there.
    with subprocess.Popen([*ISOLATED, *command]) as namespace, open(tmp_path / "cluster.json", "wb"):
        [worker] = psutil.Process(namespace.pid).children()
        worker.terminate()
        assert namespace.wait(60) == 128 + signal.SIGTERM
