"""`share_max` and `slots_max` also apply to wide tasks. The queue `web` is limited to a quarter of all slots."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner.master.state.commands import Kill
from jobrunner.protocol.values import Capacity, Priority, ResourceRequest
from jobrunner.support.ids import JobId
from tests.support.masters.fake_cluster import run_slowly, waiting_for
from tests.support.masters.shared_cluster import ThreeQueueCluster


@pytest.mark.parametrize(("width", "slots"), [(2, 4), (3, 3), (5, 5)])
def test_only_task_wider_than_limit_exceeds_it(width: int, slots: int) -> None:
    """Such a task would never run otherwise."""
    cluster = ThreeQueueCluster(8, 8)
    assert cluster.slots_of(cluster.begin("ann", queue="web", resources=ResourceRequest(1_000 * width))) == [slots]


@pytest.mark.parametrize("width", [3, 5])
def test_narrow_tasks_leave_capacity_for_wide_task_in_same_queue(width: int) -> None:
    """Narrow tasks would otherwise take every slot within the limit. Other queues must not be blocked meanwhile."""
    cluster = ThreeQueueCluster(8, 8)
    narrow, wide = (
        cluster.begin("ann", queue="web"),
        cluster.begin("bob", queue="web", resources=ResourceRequest(1_000 * width)),
    )
    assert cluster.slots_of(cluster.begin("cy", maps=2)) == [2]
    for _ in range(min(width, 4)):
        assert cluster.slots_of(wide) == [0]
        cluster.end_one(narrow)
        cluster.settle()
    assert cluster.slots_of(narrow, wide) == [max(0, 4 - width), width]


def test_task_that_fits_no_worker_does_not_block_its_queue() -> None:
    cluster = ThreeQueueCluster(8, 8)
    cluster.begin("ann", queue="web", resources=ResourceRequest(9_000))
    assert cluster.slots_of(cluster.begin("bob", queue="web")) == [4]


@pytest.mark.parametrize("limit", [{"queue": "web"}, {"slots_max": 4}])
def test_task_on_reserved_worker_counts_toward_limit_immediately(limit: dict[str, object]) -> None:
    """Regression test: the job got more slots in the same tick, as if it had none."""
    cluster = ThreeQueueCluster(8, 8)
    other = cluster.begin("ann", maps=15)
    wide = cluster.begin("bob", resources=ResourceRequest(3_000), **limit)  # type: ignore[arg-type]
    cluster.propose(Kill(other, ""))
    cluster.settle()
    assert cluster.slots_of(wide) == [3]


@pytest.mark.parametrize(("width", "slots"), [(2, 4), (3, 3)])
def test_speculative_attempt_respects_limit(width: int, slots: int) -> None:
    """Regression test: a wide speculative attempt counted as one slot."""
    cluster = ThreeQueueCluster(8, 8)
    job = cluster.begin("ann", maps=2, queue="web", resources=ResourceRequest(1_000 * width), speculative_max=4)
    cluster.end_one(job)
    cluster.settle()
    run_slowly(cluster, cluster.running("map")[0][0], 60_000)
    assert cluster.slots_of(job) == [slots]


def gets_a_slot(cluster: ThreeQueueCluster, job: JobId) -> bool:
    """Return whether a job gets a slot within an hour, while the oldest attempt finishes every minute."""
    for _ in range(60):
        cluster.finish(*min(cluster.running("map"), key=lambda one: one[1].token))
        cluster.now += 60
        cluster.settle()
        if cluster.slots_of(job) != [0]:
            return True
    return False


def test_wide_task_does_not_starve_behind_other_reservations() -> None:
    """Regression test: a job waiting for GPUs stayed below its share, so it always won the reservation."""
    cluster = ThreeQueueCluster(2)
    cluster.register(1, 8, capacity=Capacity(8_000))
    for _ in range(2):
        cluster.begin("ann", queue="etl", resources=ResourceRequest(milli_gpus=1000))
    cluster.begin("bob")
    assert gets_a_slot(cluster, cluster.begin("cy", resources=ResourceRequest(3_000)))


def test_job_that_fits_no_worker_does_not_block_aging() -> None:
    """Regression test: it was always the longest waiter, so aging never promoted another job."""
    cluster = ThreeQueueCluster(2)
    cluster.begin("ann", resources=ResourceRequest(9_000))
    cluster.begin("ann", priority=Priority.HIGH)
    assert gets_a_slot(cluster, cluster.begin("ann"))


@pytest.mark.parametrize("slots_max", [0, 4])
def test_no_worker_is_reserved_for_gpus_used_by_same_job(slots_max: int) -> None:
    """Regression test: seven of eight slots sat idle, although each finishing attempt frees enough for the next."""
    cluster = ThreeQueueCluster(8)
    jobs = [cluster.begin("ann", resources=ResourceRequest(milli_gpus=1000), slots_max=slots_max), cluster.begin("bob")]
    for _ in range(2):
        assert cluster.slots_of(*jobs) == [1, 7]
        cluster.end_one(jobs[0])
        cluster.settle()


JOBS = st.lists(st.tuples(st.sampled_from(["web", "web", "etl"]), st.integers(1, 6)), min_size=2, max_size=5)


@settings(max_examples=30)
@given(JOBS, st.randoms(use_true_random=False))
def test_queue_stays_within_limit_and_every_task_runs(jobs: list[tuple[str, int]], rng: Random) -> None:
    cluster = ThreeQueueCluster(6, 6, 2, 2)
    ids = [
        cluster.begin(rng.choice("ab"), 4, queue=queue, resources=ResourceRequest(1_000 * width))
        for queue, width in jobs
    ]
    while running := cluster.running("map"):
        web = [one.size.slots for _, one in running if cluster.state.jobs[one.attempt.job].submit.queue == "web"]
        assert sum(web) <= 4 or len(web) == 1
        for one in rng.sample(running, rng.randint(1, len(running))):
            cluster.finish(*one)
        cluster.settle()
    assert all(cluster.state.jobs[id].all_sealed() for id in ids)


def test_wait_reason_of_wide_task_names_queue_limit() -> None:
    """The workers have free slots, so the cause would otherwise be unclear."""
    cluster = ThreeQueueCluster(8, 8)
    cluster.begin("ann", queue="web")
    wide = cluster.state.jobs[cluster.begin("bob", queue="web", resources=ResourceRequest(2_000))]
    assert waiting_for(cluster.state, wide) == "capacity for 2 cpus in queue web and at one worker"
