"""A straggler gets a speculative attempt on another worker. Both finish, and the output is correct."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.client.remote.client import Client
from jobrunner.client.remote.handle import JobHandle
from jobrunner.protocol.status import StageStatus
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import check_output, cluster_for, make_text
from tests.support.jobs.bad_jobs import Gate, held

EACH_FILE_A_MAP = {"input.split_files_max": 1}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with cluster_for(tmp_path_factory.mktemp("stragglers"), masters=1, workers=2, slots=2) as running:
        yield running


def stage_of(handle: JobHandle, name: str) -> StageStatus:
    return next(stage for stage in handle.status().stages if stage.name == name)


@pytest.mark.parametrize("late", ["first", "second"])
@pytest.mark.parametrize(("stage", "words"), [("map", "word{}"), ("reduce", "slow{}")])
def test_only_one_of_two_finished_attempts_wins(
    cluster: LocalCluster, tmp_path: Path, stage: str, words: str, late: str
) -> None:
    """Rows must not be duplicated, or deleted along with the losing attempt's files.

    One attempt's agent is paused. Its slot finishes, but the agent sees that only after the other result is accepted.
    """
    text, gate = make_text(tmp_path / "in", files=4, lines=20, slow=4), Gate(tmp_path / "gate", stage)
    with Client.from_dir(cluster.directory, settings={**EACH_FILE_A_MAP, "attempt.speculation_percent": 10}) as client:
        id = client.submit(held, input=text.directory, output=tmp_path / "out", reducers=4, params=gate.params).id
    handle = cluster.client.job(id)

    for number in range(1, 4):
        gate.open(stage, words.format(number))
    seen = f"seen.{stage}.{words.format(0)}.*"
    wait_until(lambda: len(list(gate.directory.glob(seen))) == 2, what="a second attempt at the gate")

    task = f"{id}/{stage}/0/"
    running = {str(one.attempt): one.worker_id for one in handle.attempts() if one.state == "running"}
    attempts = {attempt: worker for attempt, worker in running.items() if task in attempt}
    first, second = sorted(attempts)
    agent = cluster.workers[attempts[first if late == "first" else second]]

    os.kill(agent.pid, signal.SIGSTOP)
    try:
        gate.open(stage)
        wait_until(lambda: stage_of(handle, stage).attempts["superseded"], what="a result")
    finally:
        os.kill(agent.pid, signal.SIGCONT)

    check_output(cluster, handle.ended(120, cleanup=True), text)
    ended = stage_of(handle, stage).attempts
    assert (ended["failed"], ended["lost"]) == (0, 0)
