"""Word count on a real S3 server under Amazon's rules, with a crash injected at each commit step.

A poller reads the output throughout and checks that it is either absent or one job's complete output.
"""

from collections.abc import Iterator

import pytest

from jobrunner.data.storage.object_store import ObjectStore
from jobrunner.protocol.client import JobState
from jobrunner.support.failpoints import NAMES
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_faults import end_stopped, kill_worker_of, process_state, worker_of
from tests.support.clusters.store_torture import KILLED, Poller, StoreTestbed, testbed_on
from tests.support.clusters.stored_files import files_containing
from tests.support.stores.servers import SECRET, StoreServer

RETRACTING = [name for name in NAMES if name.startswith("commit.retract.")]
ZOMBIES = [
    "commit.setup.before", "commit.publish.before",
    *(pytest.param(name, marks=pytest.mark.extended)
      for name in ("commit.attempt.synced", "commit.record.temp", "commit.move.one", "commit.replace.moved",
                   "commit.cleanup.trash")),
]  # fmt: skip


@pytest.fixture(scope="module")
def shared(amazon_server: StoreServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreTestbed]:
    with testbed_on(amazon_server.env, tmp_path_factory.mktemp("torture"), "s3") as made:
        yield made


@pytest.fixture
def torn(shared: StoreTestbed) -> StoreTestbed:
    return shared.ready(workers=2)


def test_kill_points_cover_all_steps() -> None:
    """New failpoints must be added here. The omitted one is in the agent, and retraction is tested separately."""
    ours = {name for name in NAMES if name.startswith("commit.")} - {"commit.sealed", *RETRACTING}
    fired = [point for points in KILLED for point in points if point.startswith("commit.")]
    assert sorted(fired) == sorted(ours)


@pytest.mark.parametrize("points", KILLED, ids=lambda points: points[0])
@pytest.mark.ci_cases("commit.replace.moved")
def test_killed_steps_are_finished_by_other_processes(torn: StoreTestbed, points: list[str]) -> None:
    """Each step must be safe to repeat from any point, or a crash would lose or duplicate output."""
    path = torn.new_output()
    replace = "commit.replace.moved" in points
    if replace:
        torn.submit(path).ended(120, cleanup=True)
    for point in points:
        torn.faults.arm(point, "kill")
    with Poller(torn.store, path, torn.text.counts, replaces=replace):
        status = torn.submit(path, replace=replace).ended(120, cleanup=True)
    assert all(map(torn.faults.fired, points))
    torn.check_output(status)


@pytest.mark.parametrize("point", ZOMBIES)
@pytest.mark.ci_cases("commit.publish.before")
def test_stale_worker_changes_nothing(torn: StoreTestbed, point: str) -> None:
    """A paused machine resumes just before its next request, which must not affect the output."""
    path = torn.new_output()
    replace = point == "commit.replace.moved"
    if replace:
        torn.submit(path).ended(120, cleanup=True)

    # The stale worker of an earlier test repeats its job's cleanup, and could reach the failpoint first.
    if point == "commit.cleanup.trash":
        for worker in torn.cluster.workers:
            torn.cluster.kill_worker(worker)
        torn.ready(workers=2)

    torn.faults.arm(point, "pause")
    with Poller(torn.store, path, torn.text.counts, replaces=replace):
        handle = torn.submit(path, replace=replace)
        slot = torn.faults.wait_paused(point)
        stopped = torn.cluster.pause(torn.cluster.workers[worker_of(torn.cluster, slot)])
        status = handle.ended(120, cleanup=True)
        torn.check_output(status)

        # A kill between reservation and marker leaks an upload until gc.
        if point == "commit.setup.before":
            torn.faults.arm("commit.setup.after", "pause")
            torn.cluster.resume([slot])
            assert torn.faults.wait_paused("commit.setup.after") == slot
        else:
            torn.cluster.resume([slot])
            wait_until(lambda: process_state(slot) in ("", "S", "Z"), what="the zombie's step to finish")

        expired = count_expiries(torn)
        torn.cluster.resume(stopped)
        # The worker then kills the slot, unless that has already reported the end of its step and is idle.
        wait_until(lambda: count_expiries(torn) > expired, what="the zombie's worker to stop its attempts")
        if point == "commit.setup.before":
            wait_until(lambda: not process_state(slot), what="the zombie to exit")
        # The stale setup has recreated the staging files; its agent then learns that the job has finished.
        wait_until(lambda: is_alone(torn.store, path), what="deletion of its stale files")

    torn.check_output(status)


def count_expiries(torn: StoreTestbed) -> int:
    logs = torn.cluster.directory.glob("worker-*/worker.log")
    return sum(log.read_text().count("stopping its attempts") for log in logs)


def is_alone(store: ObjectStore, path: str) -> bool:
    return len(store.list_files(path)) == 4 and store.uploads(path) == []


@pytest.mark.extended
def test_refused_publication_is_withdrawn_despite_crashes(torn: StoreTestbed) -> None:
    """A foreign _SUCCESS that appears at the output is preserved, and none of the job's files or uploads remain."""
    path = torn.new_output()
    for point in RETRACTING:
        torn.faults.arm(point, "kill")
    torn.faults.arm("commit.setup.after", "pause")
    handle = torn.submit(path)
    slot = torn.faults.wait_paused("commit.setup.after")
    torn.store.put(f"{path}/_SUCCESS", b"foreign")
    end_stopped([slot])
    status = handle.ended(120, cleanup=True)
    assert all(map(torn.faults.fired, RETRACTING))
    assert status.state == JobState.FAILED and status.error is not None and "_SUCCESS" in status.error.message
    assert torn.store.list_files(path) == [f"{path}/_SUCCESS"] and torn.store.uploads(path) == []
    assert torn.store.read(f"{path}/_SUCCESS")[0] == b"foreign"


def test_worker_and_leader_killed_during_publication_leave_one_output_and_no_secret(torn: StoreTestbed) -> None:
    """Both die between the final request and its report."""
    path = torn.new_output()
    torn.faults.arm("commit.publish.after", "pause")
    with Poller(torn.store, path, torn.text.counts):
        handle = torn.submit(path)
        slot = torn.faults.wait_paused("commit.publish.after")
        torn.cluster.kill_leader()
        kill_worker_of(torn.cluster, slot)
        status = handle.ended(120, cleanup=True)
    torn.check_output(status)

    # Logs, master state and manifests are visible to users without write access to the store.
    assert files_containing(torn.cluster.directory, SECRET.encode()) == []
    assert SECRET.encode() not in torn.store.read(f"{path}/_SUCCESS")[0]
