"""Preemption gives slots to every job below its share, without needlessly stopping attempts."""

from typing import Any

from hypothesis import example, given, settings
from hypothesis import strategies as st

from jobrunner.master.state.commands import DrainWorkers, EndAttempts
from jobrunner.protocol.values import EndCause, Priority, ResourceRequest
from jobrunner.protocol.worker import AttemptFailure
from tests.support.masters.fake_cluster import MAP
from tests.support.masters.shared_cluster import QUEUES, PreemptingCluster


def test_all_waiting_jobs_get_their_shares_at_once() -> None:
    """Regression test: the first job took half of all slots, then lost some to each of the others in turn."""
    cluster = PreemptingCluster(8)
    jobs = [cluster.begin(user) for user in "abcd"]
    cluster.wait(8)
    assert cluster.slots_of(*jobs) == [8, 0, 0, 0]
    cluster.wait(6)
    assert cluster.slots_of(*jobs) == [2, 2, 2, 2] and cluster.preempted(*jobs) == [6, 0, 0, 0]


def test_user_gets_share_within_queue_while_another_queue_is_next() -> None:
    """Regression test: only the job next in order could preempt, even if it already had its share."""
    cluster = PreemptingCluster(8)
    jobs = [cluster.begin("ann"), cluster.begin("bob", queue="etl")]
    cluster.wait(14)
    jobs += [cluster.begin("cy"), cluster.begin("di", queue="etl")]
    cluster.wait(60)
    assert cluster.slots_of(*jobs) == [2, 2, 2, 2]


def test_queue_does_not_preempt_beyond_share_max() -> None:
    """The excess slots would go straight back to the preempted tasks."""
    cluster = PreemptingCluster(8)
    jobs = [cluster.begin("ann"), cluster.begin("bob", queue="web")]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [6, 2] and cluster.preempted(*jobs) == [2, 0]
    jobs.append(cluster.begin("cy", queue="web"))
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [6, 1, 1] and cluster.preempted(*jobs) == [2, 1, 0]


def test_job_does_not_preempt_beyond_slots_max() -> None:
    """Regression test: the slots that the job already held were not counted."""
    cluster = PreemptingCluster(8)
    jobs = [cluster.begin("ann", maps=7), cluster.begin("bob", slots_max=2)]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [6, 2] and cluster.preempted(*jobs) == [1, 0]


def test_preempted_wide_attempt_frees_all_its_slots() -> None:
    """Regression test: each attempt counted as one slot, so a job lost all its attempts."""
    cluster = PreemptingCluster(8)
    jobs = [cluster.begin("ann", resources=ResourceRequest(2_000)), cluster.begin("bob")]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [4, 4] and cluster.preempted(*jobs) == [2, 0]


def test_wide_tasks_preempt_to_reach_fair_share() -> None:
    """Regression test: wide tasks never triggered preemption."""
    cluster = PreemptingCluster(4, 4)
    jobs = [cluster.begin("ann"), cluster.begin("bob", resources=ResourceRequest(2_000))]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [4, 4] and cluster.preempted(*jobs) == [4, 0]


def test_gpu_task_preempts_only_gpu_attempt() -> None:
    """Other attempts do not block it."""
    cluster = PreemptingCluster(4, 4)
    gpu = ResourceRequest(gpus=1)
    jobs = [cluster.begin("ann", 2, resources=gpu), cluster.begin("cy", 6), cluster.begin("bob", 1, resources=gpu)]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [1, 6, 1] and cluster.preempted(*jobs) == [1, 0, 0]


def test_short_tasks_preempt_to_reach_fair_share() -> None:
    """Regression test: they were prefetched behind hour-long attempts, so their job did not appear to be waiting."""
    cluster = PreemptingCluster(2, 2)
    jobs = [cluster.begin("ann", maps=3), cluster.begin("bob", maps=10)]
    cluster.end_one(jobs[1], run_us=10_000)
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [2, 2] and cluster.preempted(jobs[0]) == [1]


def test_prefetched_attempts_do_not_take_freed_slot() -> None:
    """Each would otherwise start only to be preempted in turn."""
    cluster = PreemptingCluster(2)
    jobs = [cluster.begin("ann")]
    cluster.end_one(jobs[0], run_us=10_000)
    cluster.settle()
    jobs.append(cluster.begin("bob"))
    cluster.wait(14)
    assert cluster.slots_of(*jobs) == [1, 1]


def test_attempts_on_draining_worker_are_not_preempted() -> None:
    """No other job could use their slots."""
    cluster = PreemptingCluster(2, 2)
    jobs = [cluster.begin("ann"), cluster.begin("bob")]
    cluster.propose(DrainWorkers([cluster.sessions[1]], True, ""))
    cluster.wait(30)
    assert len(cluster.held[cluster.sessions[1]]) == 2 and cluster.slots_of(*jobs) == [2, 2]


def test_no_preemption_on_worker_where_task_has_failed() -> None:
    """The task would not be placed there, so the same attempt would be preempted repeatedly."""
    cluster = PreemptingCluster(2, 2)
    jobs = [cluster.begin("ann"), cluster.begin("bob", maps=1)]
    cluster.wait(14)
    ((session, start),) = [pair for pair in cluster.running("map") if pair[1].attempt.job == jobs[1]]
    failed = AttemptFailure(start.attempt, start.token, EndCause.STORAGE, "no space left")
    cluster.propose(EndAttempts(session, [failed]))
    cluster.leader.reported(session, [failed], 1_000_000, cluster.now)
    del cluster.held[session][start.token]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [3, 1] and cluster.preempted(*jobs) == [2, 0]


def test_slot_gained_through_aging_is_not_preempted() -> None:
    """The job would starve if each of its attempts were preempted before finishing."""
    cluster = PreemptingCluster(2)
    high, low = cluster.begin("ann", priority=Priority.VERY_HIGH), cluster.begin("ann", priority=Priority.VERY_LOW)
    cluster.now += 301.0
    cluster.end_one(high)
    cluster.wait(30)
    assert cluster.slots_of(high, low) == [1, 1]


GPU = ResourceRequest(gpus=1)
JOBS = st.fixed_dictionaries({
    "user": st.sampled_from("ab"), "maps": st.integers(2, 9), "queue": st.sampled_from(sorted(QUEUES)),
    "priority": st.sampled_from(Priority), "slots_max": st.sampled_from((0, 0, 1, 3)),
    "resources": st.sampled_from((ResourceRequest(), ResourceRequest(), ResourceRequest(2_000), ResourceRequest(3_000),
    ResourceRequest(gpus=1))),
})  # fmt: skip


@settings(max_examples=20, derandomize=True)
@given(st.lists(JOBS, min_size=2, max_size=5), st.lists(st.integers(1, 5), min_size=1, max_size=3))
def test_preemption_converges(jobs: list[dict[str, Any]], workers: list[int]) -> None:
    """Jobs that keep preempting each other would never finish."""
    cluster = PreemptingCluster(*workers)
    ids = [cluster.begin(**job) for job in jobs]
    cluster.wait(60)
    preempted = cluster.preempted(*ids)
    cluster.wait(30)
    assert cluster.preempted(*ids) == preempted


@settings(max_examples=20, derandomize=True)
@given(st.lists(JOBS, min_size=2, max_size=4), st.booleans())
@example([{"user": "a", "priority": Priority.LOW, "resources": ResourceRequest(3_000)}, {"user": "a"}], True)
@example([{"user": "a"}, {"user": "a", "resources": GPU}, {"user": "a", "queue": "etl", "resources": GPU}], False)
def test_no_job_starves_alongside_endless_jobs(jobs: list[dict[str, Any]], preempts: bool) -> None:
    """Every job eventually finishes a task, with or without preemption. Tasks take 100 s."""
    cluster = PreemptingCluster(3, preempt_s=10.0 if preempts else 0.0)
    ids = [cluster.begin(**job | {"maps": 1_000}) for job in jobs]
    began: dict[int, float] = {}
    while not all(cluster.state.jobs[id].stages[MAP].done for id in ids):
        assert cluster.now < 10_000
        cluster.now += 25.0
        for _, start in cluster.running("map"):
            if cluster.now - began.setdefault(start.token, cluster.now) >= 100:
                cluster.end_one(start.attempt.job, run_us=100_000_000)
        cluster.settle()
