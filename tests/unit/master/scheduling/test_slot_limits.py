"""`share_max` and `slots_max` hold for tasks of several slots too. The queue web may have a quarter of all slots."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner.ids import JobId
from jobrunner.master.state.commands import Kill
from jobrunner.master.views.wait_reasons import waiting_for
from jobrunner.protocol.values import Capacity, Priority, ResourceRequest
from tests.support.fake_cluster import run_slowly
from tests.support.shared_cluster import PreemptingCluster


@pytest.mark.parametrize(("width", "slots"), [(2, 4), (3, 3), (5, 5)])
def test_only_a_task_that_is_wider_than_the_limit_passes_it(width: int, slots: int) -> None:
    """Such a task would never run otherwise."""
    cluster = PreemptingCluster(8, 8, preempt_s=0)
    assert cluster.slots_of(cluster.begin("ann", queue="web", needs=ResourceRequest(1_000 * width))) == [slots]


@pytest.mark.parametrize("width", [3, 5])
def test_narrow_tasks_of_its_queue_leave_room_for_a_wide_one(width: int) -> None:
    """Narrow tasks would take each slot that the limit allows. Other queues need not wait meanwhile."""
    cluster = PreemptingCluster(8, 8, preempt_s=0)
    narrow, wide = (
        cluster.begin("ann", queue="web"),
        cluster.begin("bob", queue="web", needs=ResourceRequest(1_000 * width)),
    )
    assert cluster.slots_of(cluster.begin("cy", maps=2)) == [2]
    for _ in range(min(width, 4)):
        assert cluster.slots_of(wide) == [0]
        cluster.end_one(narrow)
        cluster.settle()
    assert cluster.slots_of(narrow, wide) == [max(0, 4 - width), width]


def test_a_task_that_fits_no_worker_does_not_hold_up_its_queue() -> None:
    cluster = PreemptingCluster(8, 8, preempt_s=0)
    cluster.begin("ann", queue="web", needs=ResourceRequest(9_000))
    assert cluster.slots_of(cluster.begin("bob", queue="web")) == [4]


@pytest.mark.parametrize("limit", [{"queue": "web"}, {"slots_max": 4}])
def test_a_task_at_a_held_worker_counts_at_once(limit: dict[str, object]) -> None:
    """The job got more slots in the same tick, as if it had none."""
    cluster = PreemptingCluster(8, 8, preempt_s=0)
    other = cluster.begin("ann", maps=15)
    wide = cluster.begin("bob", needs=ResourceRequest(3_000), **limit)  # type: ignore[arg-type]
    cluster.propose(Kill(other, ""))
    cluster.settle()
    assert cluster.slots_of(wide) == [3]


def test_nothing_is_preempted_for_a_task_that_would_pass_the_limit() -> None:
    """The attempts would end in vain, again and again."""
    cluster = PreemptingCluster(8, 8)
    jobs = [cluster.begin("ann"), cluster.begin("bob", queue="web", needs=ResourceRequest(3_000))]
    cluster.wait(60)
    assert cluster.slots_of(*jobs) == [13, 3] and cluster.preempted(*jobs) == [3, 0]


@pytest.mark.parametrize(("width", "slots"), [(2, 4), (3, 3)])
def test_a_second_attempt_does_not_pass_the_limit(width: int, slots: int) -> None:
    """It counted as one slot."""
    cluster = PreemptingCluster(8, 8, preempt_s=0)
    job = cluster.begin("ann", maps=2, queue="web", needs=ResourceRequest(1_000 * width), extras_max=4)
    cluster.end_one(job)
    cluster.settle()
    run_slowly(cluster, cluster.running("map")[0][0], 60_000)
    assert cluster.slots_of(job) == [slots]


def test_nothing_is_preempted_for_slots_that_are_kept_for_a_wide_task() -> None:
    """The narrow job could not use the slots, so the other queue got them back, and lost them again every second."""
    cluster = PreemptingCluster(8, 8)
    narrow, other = cluster.begin("ann", queue="web"), cluster.begin("cy")
    cluster.begin("bob", queue="web", needs=ResourceRequest(4_000))
    cluster.end_one(narrow)
    cluster.wait(60)
    assert cluster.preempted(other) == [0]


def gets_a_slot(cluster: PreemptingCluster, job: JobId) -> bool:
    """Return whether a job gets a slot within an hour, in which the oldest attempt ends every minute."""
    for _ in range(60):
        cluster.finish(*min(cluster.running("map"), key=lambda one: one[1].token))
        cluster.now += 60
        cluster.settle()
        if cluster.slots_of(job) != [0]:
            return True
    return False


def test_a_wide_task_does_not_starve_while_other_jobs_always_hold_a_worker() -> None:
    """A job that waits for GPUs stays below its share. So it was always the first to hold a worker."""
    cluster = PreemptingCluster(2, preempt_s=0)
    cluster.register(1, 8, capacity=Capacity(8_000))
    for _ in range(2):
        cluster.begin("ann", queue="etl", needs=ResourceRequest(gpus=1))
    cluster.begin("bob")
    assert gets_a_slot(cluster, cluster.begin("cy", needs=ResourceRequest(3_000)))


def test_a_job_that_fits_no_worker_does_not_keep_others_from_aging() -> None:
    """It had always waited longest, so nobody else ever came first by age."""
    cluster = PreemptingCluster(2, preempt_s=0)
    cluster.begin("ann", needs=ResourceRequest(9_000))
    cluster.begin("ann", priority=Priority.HIGH)
    assert gets_a_slot(cluster, cluster.begin("ann"))


def test_a_narrow_job_behind_a_wide_task_takes_no_slots_from_its_own_queue() -> None:
    """The slots went to another queue, from which the victim took them back, again and again."""
    cluster = PreemptingCluster(8, 8, 4)
    jobs = [cluster.begin("ann", queue="web", needs=ResourceRequest(2_000)), cluster.begin("cy")]
    cluster.begin("bob", queue="web", needs=ResourceRequest(4_000))
    cluster.begin("bob", queue="web")
    cluster.wait(60)
    assert cluster.preempted(*jobs) == [0, 0]


def test_a_wide_task_does_not_preempt_its_way_past_a_wider_one() -> None:
    """It took what its queue kept for the wider one, lost it to a narrow job, and took it again."""
    cluster = PreemptingCluster(8, 8, 8)
    jobs = [cluster.begin("ann", queue="web", needs=ResourceRequest(2_000)), cluster.begin("cy")]
    cluster.begin("bob", queue="web", needs=ResourceRequest(4_000))
    cluster.begin("bob", queue="web")
    cluster.end_one(jobs[0])
    cluster.wait(60)
    assert cluster.preempted(*jobs) == [0, 0]


@pytest.mark.parametrize("slots_max", [0, 4])
def test_no_worker_is_held_for_gpus_that_the_same_job_uses(slots_max: int) -> None:
    """Seven of eight slots stood idle. The attempt that ends frees all that the next one needs."""
    cluster = PreemptingCluster(8, preempt_s=0)
    jobs = [cluster.begin("ann", needs=ResourceRequest(gpus=1), slots_max=slots_max), cluster.begin("bob")]
    for _ in range(2):
        assert cluster.slots_of(*jobs) == [1, 7]
        cluster.end_one(jobs[0])
        cluster.settle()


JOBS = st.lists(st.tuples(st.sampled_from(["web", "web", "etl"]), st.integers(1, 6)), min_size=2, max_size=5)


@settings(max_examples=30, deadline=None)
@given(JOBS, st.randoms(use_true_random=False))
def test_a_queue_keeps_its_limit_and_every_task_runs(jobs: list[tuple[str, int]], rng: Random) -> None:
    cluster = PreemptingCluster(6, 6, 2, 2, preempt_s=0)
    ids = [
        cluster.begin(rng.choice("ab"), 4, queue=queue, needs=ResourceRequest(1_000 * width)) for queue, width in jobs
    ]
    while running := cluster.running("map"):
        web = [one.size.slots for _, one in running if cluster.state.jobs[one.attempt.job].submit.queue == "web"]
        assert sum(web) <= 4 or len(web) == 1
        for one in rng.sample(running, rng.randint(1, len(running))):
            cluster.finish(*one)
        cluster.settle()
    assert all(cluster.state.jobs[id].all_sealed() for id in ids)


def test_a_wide_task_that_waits_beside_free_slots_names_its_queue() -> None:
    """Workers have room, so the user would not know what is missing."""
    cluster = PreemptingCluster(8, 8, preempt_s=0)
    cluster.begin("ann", queue="web")
    wide = cluster.state.jobs[cluster.begin("bob", queue="web", needs=ResourceRequest(2_000))]
    assert waiting_for(cluster.state, wide) == "capacity for 2 cpus in queue web and at one worker"
