"""Preemption: everybody below their share gets slots, and no attempt ends in vain."""

from typing import Any

from hypothesis import example, given, settings
from hypothesis import strategies as st

from jobrunner.master.state.commands import DrainWorkers, EndAttempts
from jobrunner.protocol.values import EndCause, Priority, ResourceRequest
from jobrunner.protocol.worker import Failed
from tests.support.fake_cluster import MAP
from tests.support.shared_cluster import QUEUES, PreemptingCluster


def test_all_who_wait_get_their_shares_at_the_same_time() -> None:
    """The first one took half of all slots, and lost some again to each of the others, who waited one after another."""
    cluster = PreemptingCluster(8)
    jobs = [cluster.begin(user) for user in "abcd"]
    cluster.wait(8)
    assert cluster.slots_of(*jobs) == [8, 0, 0, 0]
    cluster.wait(6)
    assert cluster.slots_of(*jobs) == [2, 2, 2, 2] and cluster.preempted(*jobs) == [6, 0, 0, 0]


def test_a_user_gets_a_share_of_a_queue_while_it_is_the_turn_of_another_queue() -> None:
    """Only the job whose turn it was could preempt, even if it had its share."""
    cluster = PreemptingCluster(8)
    jobs = [cluster.begin("ann"), cluster.begin("bob", queue="etl")]
    cluster.wait(14)
    jobs += [cluster.begin("cy"), cluster.begin("di", queue="etl")]
    cluster.wait(60)
    assert cluster.slots_of(*jobs) == [2, 2, 2, 2]


def test_a_queue_takes_no_more_than_its_highest_share() -> None:
    """The other slots would go back to the tasks that have just lost their work."""
    cluster = PreemptingCluster(8)
    jobs = [cluster.begin("ann"), cluster.begin("bob", queue="web")]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [6, 2] and cluster.preempted(*jobs) == [2, 0]
    jobs.append(cluster.begin("cy", queue="web"))
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [6, 1, 1] and cluster.preempted(*jobs) == [2, 1, 0]


def test_a_job_takes_no_more_than_it_may_have() -> None:
    """The slots that it had did not count."""
    cluster = PreemptingCluster(8)
    jobs = [cluster.begin("ann", maps=7), cluster.begin("bob", slots_max=2)]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [6, 2] and cluster.preempted(*jobs) == [1, 0]


def test_an_attempt_of_several_slots_gives_all_of_them() -> None:
    """Each counted as one slot, so a job lost all its attempts."""
    cluster = PreemptingCluster(8)
    jobs = [cluster.begin("ann", needs=ResourceRequest(2_000)), cluster.begin("bob")]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [4, 4] and cluster.preempted(*jobs) == [2, 0]


def test_tasks_that_need_several_slots_get_their_share() -> None:
    """They never preempted anything."""
    cluster = PreemptingCluster(4, 4)
    jobs = [cluster.begin("ann"), cluster.begin("bob", needs=ResourceRequest(2_000))]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [4, 4] and cluster.preempted(*jobs) == [4, 0]


def test_a_task_that_needs_a_gpu_ends_only_an_attempt_that_has_one() -> None:
    """Other attempts are not in its way."""
    cluster = PreemptingCluster(4, 4)
    gpu = ResourceRequest(gpus=1)
    jobs = [cluster.begin("ann", 2, needs=gpu), cluster.begin("cy", 6), cluster.begin("bob", 1, needs=gpu)]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [1, 6, 1] and cluster.preempted(*jobs) == [1, 0, 0]


def test_short_tasks_get_their_share() -> None:
    """They were assigned ahead, behind attempts of hours. So their job did not seem to wait."""
    cluster = PreemptingCluster(2, 2)
    jobs = [cluster.begin("ann", maps=3), cluster.begin("bob", maps=10)]
    cluster.end_one(jobs[1], run_us=10_000)
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [2, 2] and cluster.preempted(jobs[0]) == [1]


def test_what_was_assigned_ahead_does_not_get_the_slot() -> None:
    """One attempt after another would begin, only to be preempted."""
    cluster = PreemptingCluster(2)
    jobs = [cluster.begin("ann")]
    cluster.end_one(jobs[0], run_us=10_000)
    cluster.settle()
    jobs.append(cluster.begin("bob"))
    cluster.wait(14)
    assert cluster.slots_of(*jobs) == [1, 1]


def test_attempts_of_a_draining_worker_may_finish() -> None:
    """Nobody could get their slots."""
    cluster = PreemptingCluster(2, 2)
    jobs = [cluster.begin("ann"), cluster.begin("bob")]
    cluster.propose(DrainWorkers([cluster.sessions[1]], True, ""))
    cluster.wait(30)
    assert len(cluster.held[cluster.sessions[1]]) == 2 and cluster.slots_of(*jobs) == [2, 2]


def test_no_slot_is_taken_for_a_task_at_a_worker_where_it_has_failed() -> None:
    """The task would not go there, so the same attempt would be preempted again and again."""
    cluster = PreemptingCluster(2, 2)
    jobs = [cluster.begin("ann"), cluster.begin("bob", maps=1)]
    cluster.wait(14)
    ((session, start),) = [pair for pair in cluster.running("map") if pair[1].attempt.job == jobs[1]]
    failed = Failed(start.attempt, start.token, EndCause.STORAGE, "no space left")
    cluster.propose(EndAttempts(session, [failed]))
    cluster.leader.reported(session, [failed], 1_000_000, cluster.now)
    del cluster.held[session][start.token]
    cluster.wait(30)
    assert cluster.slots_of(*jobs) == [3, 1] and cluster.preempted(*jobs) == [2, 0]


def test_a_job_keeps_the_slot_that_it_got_by_its_age() -> None:
    """It would starve: each of its attempts was preempted before it could finish."""
    cluster = PreemptingCluster(2)
    high, low = cluster.begin("ann", priority=Priority.VERY_HIGH), cluster.begin("ann", priority=Priority.VERY_LOW)
    cluster.now += 301.0
    cluster.end_one(high)
    cluster.wait(30)
    assert cluster.slots_of(high, low) == [1, 1]


JOBS = st.fixed_dictionaries({
    "user": st.sampled_from("ab"), "maps": st.integers(2, 9), "queue": st.sampled_from(sorted(QUEUES)),
    "priority": st.sampled_from(Priority), "slots_max": st.sampled_from((0, 0, 1, 3)),
    "needs": st.sampled_from((ResourceRequest(), ResourceRequest(), ResourceRequest(2_000), ResourceRequest(3_000),
    ResourceRequest(gpus=1))),
})  # fmt: skip


@settings(max_examples=20, deadline=None, derandomize=True)
@given(st.lists(JOBS, min_size=2, max_size=5), st.lists(st.integers(1, 5), min_size=1, max_size=3))
def test_preemption_comes_to_rest(jobs: list[dict[str, Any]], workers: list[int]) -> None:
    """Jobs that take the same slots from each other again and again would never end."""
    cluster = PreemptingCluster(*workers)
    ids = [cluster.begin(**job) for job in jobs]
    cluster.wait(60)
    preempted = cluster.preempted(*ids)
    cluster.wait(30)
    assert cluster.preempted(*ids) == preempted


@settings(max_examples=20, deadline=None, derandomize=True)
@given(st.lists(JOBS, min_size=2, max_size=4), st.booleans())
@example([{"user": "a", "priority": Priority.LOW, "needs": ResourceRequest(3_000)}, {"user": "a"}], True)
def test_nothing_starves_beside_jobs_that_never_end(jobs: list[dict[str, Any]], preempts: bool) -> None:
    """Each job finishes a task sooner or later, with and without preemption. Tasks take 100 s."""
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
