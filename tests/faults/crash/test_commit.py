"""Fault injection at every commit failpoint, with real signals, one shared cluster and one small job per case.

A *kill* terminates the child process that runs the step. A *worker kill* terminates the agent and all its children at
once. A *zombie* is a worker that is paused there until another has done its work, and then resumed.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.protocol.client import JobState
from jobrunner.support.failpoints import NAMES
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import (
    SETTINGS,
    SHORT_LEASES,
    check_no_temporary_files,
)
from tests.support.clusters.crash_faults import end_stopped, kill_worker_of, make_ready, process_state, worker_of
from tests.support.clusters.testbed import Testbed, assert_nothing_was_redone

RETRACTING = [name for name in NAMES if name.startswith("commit.retract.")]
COMMITTING = [name for name in NAMES if name.startswith("commit.") and name not in RETRACTING]
ZOMBIES = ["commit.setup.before", "commit.attempt.synced", "commit.record.temp", "commit.move.one",
           "commit.replace.moved", "commit.publish.before", "commit.cleanup.trash"]  # fmt: skip


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testbed]:
    # Three workers, so that a case need not wait for the one that the previous case killed.
    with Testbed.running(tmp_path_factory.mktemp("commit"), workers=3, slots=1) as testbed:
        yield testbed


@pytest.fixture
def testbed(shared: Testbed) -> Testbed:
    return shared.ready(workers=2)


@pytest.fixture(scope="module")
def impatient(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testbed]:
    """A cluster that soon gives up on a paused worker."""
    root = tmp_path_factory.mktemp("zombies")
    with Testbed.running(root, SETTINGS | SHORT_LEASES, masters=1, workers=2, slots=1) as testbed:
        yield testbed


@pytest.mark.parametrize("point", COMMITTING)
@pytest.mark.ci_cases(
    "commit.setup.before", "commit.attempt.written", "commit.move.one", "commit.replace.moved", "commit.publish.*"
)
def test_commit_step_is_retried_after_process_kill(testbed: Testbed, point: str) -> None:
    """Every step must be idempotent from any point of interruption, or a kill would lose or duplicate output."""
    handle = testbed.submit_armed(point, "kill")
    testbed.check(handle)
    assert testbed.faults.fired(point)


@pytest.mark.parametrize("point", COMMITTING)
@pytest.mark.ci_cases("commit.sealed", "commit.record.after", "commit.publish.after")
def test_commit_step_is_retried_after_worker_kill(testbed: Testbed, point: str) -> None:
    """Unlike a process kill, this leaves no agent to report the failure."""
    handle = testbed.submit_armed(point, "pause")
    kill_worker_of(testbed.cluster, testbed.faults.wait_paused(point))
    testbed.check(handle)


@pytest.mark.parametrize("point", ZOMBIES)
@pytest.mark.ci_cases("commit.attempt.synced", "commit.replace.moved", "commit.publish.before")
def test_zombie_worker_does_not_modify_output(impatient: Testbed, point: str) -> None:
    """A paused worker may resume just before a rename, which must not affect the output."""
    testbed = impatient.ready(workers=2)
    handle = testbed.submit_armed(point, "pause")
    slot = testbed.faults.wait_paused(point)
    worker = worker_of(testbed.cluster, slot)
    stopped = testbed.cluster.pause(testbed.cluster.workers[worker])
    status = testbed.check(handle)
    before = names_and_times(Path(status.output))
    # Resume the slot alone first: with its agent still paused, it runs as far as it can.
    testbed.cluster.resume([slot])
    wait_until(lambda: process_state(slot) in ("", "S", "Z"), what="the zombie's step to finish")
    assert names_and_times(Path(status.output)) == before
    testbed.cluster.resume(stopped)
    wait_until(lambda: not process_state(slot), what="the zombie to exit")
    # A setup that resumed before its first mkdir recreates the staging directory, until its agent learns that the job
    # has ended.
    wait_until(lambda: is_alone(Path(status.output)), what="deletion of the stale staging directory")
    assert names_and_times(Path(status.output)) == before
    testbed.check_output(status)


@pytest.mark.parametrize("point", RETRACTING)
@pytest.mark.parametrize("action", ["kill", "pause"])
def test_refused_publication_is_retracted_despite_faults(testbed: Testbed, point: str, action: str) -> None:
    """A foreign file at the output path is left untouched, and the job fails instead of hanging."""
    testbed.faults.arm(point, action)
    testbed.faults.arm("commit.setup.after", "pause")
    foreign = testbed.new_output()
    handle = testbed.submit(foreign)
    slot = testbed.faults.wait_paused("commit.setup.after")
    foreign.write_text("mine")
    end_stopped([slot])
    if action == "pause":
        kill_worker_of(testbed.cluster, testbed.faults.wait_paused(point))
    status = handle.ended(120, cleanup=True)
    assert testbed.faults.fired(point)
    assert status.state == JobState.FAILED and status.error is not None
    assert str(foreign) in status.error.message
    assert foreign.read_text() == "mine"
    check_no_temporary_files(foreign)


# tests/integration/web covers a leader that is killed after delivering a notification.
MASTER_POINTS = [name for name in NAMES if name.startswith("master.") and name != "master.notice.taken"]


@pytest.mark.parametrize("point", MASTER_POINTS)
@pytest.mark.ci_cases("master.submit.*", "master.seal.*", "master.commit.*")
def test_decision_survives_leader_kill(testbed: Testbed, point: str) -> None:
    """An applied entry is replicated, so the other masters continue from it without redoing work."""
    testbed.faults.arm(point, "kill")
    handle = testbed.submit()
    status = handle.ended(120, cleanup=True)
    # The corruption check is periodic, so it may fire after the job ends.
    testbed.faults.wait_fired(point)
    testbed.check_output(status)
    assert_nothing_was_redone(status)


@pytest.mark.parametrize("point", ["master.seal.applied", "master.commit.applied"])
def test_leader_paused_at_decision_is_fenced_after_resuming(testbed: Testbed, point: str) -> None:
    """The old leader resumes between applying an entry and announcing it, so its messages carry a stale epoch."""
    testbed.faults.arm(point, "pause")
    handle = testbed.submit()
    leader = testbed.faults.wait_paused(point)
    status = testbed.check(handle)
    end_stopped([leader])
    make_ready(testbed.cluster)
    testbed.check_output(handle.status())
    assert_nothing_was_redone(status)


def test_killing_worker_and_leader_during_publication_leaves_one_output(testbed: Testbed) -> None:
    """Both die between the rename and the report. Their successors find the publication complete."""
    handle = testbed.submit_armed("commit.publish.after", "pause")
    slot = testbed.faults.wait_paused("commit.publish.after")
    testbed.cluster.kill_leader()
    kill_worker_of(testbed.cluster, slot)
    testbed.check(handle)


def is_alone(output: Path) -> bool:
    return not [path for path in output.parent.iterdir() if ".jr-" in path.name]


def names_and_times(output: Path) -> dict[str, tuple[int, int]]:
    return {path.name: (path.stat().st_ino, path.stat().st_mtime_ns) for path in output.iterdir()}
