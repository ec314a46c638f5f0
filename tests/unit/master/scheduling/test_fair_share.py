"""Fair sharing of slots among queues, users and jobs, with limits, aging and prefetching."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.scheduling.fair_share import UsageHistory, sharing_rules
from jobrunner.master.state.commands import Kill, Prioritize
from jobrunner.protocol.values import Priority
from jobrunner.protocol.worker import HeldAttempt, WorkerHeartbeat
from jobrunner.support.ids import Epoch
from jobrunner.support.settings.structs import QueueSection, Settings
from tests.support.masters.fake_cluster import MAP
from tests.support.masters.shared_cluster import RULES, SharedCluster

JOBS = st.lists(
    st.tuples(st.integers(1, 9), st.sampled_from(sorted(RULES.queues)), st.sampled_from("ab"),
              st.sampled_from(list(Priority)), st.integers(0, 3)),
    min_size=1, max_size=6,
)  # fmt: skip


@settings(max_examples=40)
@given(JOBS, st.lists(st.integers(1, 4), min_size=1, max_size=3), st.randoms(use_true_random=False))
def test_free_slot_goes_to_claimant_furthest_below_its_share(jobs: list, workers: list[int], rng) -> None:  # type: ignore[no-untyped-def,type-arg]
    """This is the fairness guarantee. Every job must also finish."""
    cluster = SharedCluster()
    for name, slots in enumerate(workers):
        cluster.register(name, slots)
    cluster.checks_turns = True
    for number, (maps, queue, user, priority, slots_max) in enumerate(jobs):
        cluster.add(number + 1, maps, queue=queue, user=user, priority=priority, slots_max=slots_max)
        if rng.random() < 0.5:
            cluster.settle()
    for _ in range(200):
        cluster.settle()
        running = cluster.running("map")
        if not running:
            break
        cluster.finish(*rng.choice(running))
    assert all(job.all_sealed() for job in cluster.state.jobs.values())


def test_short_jobs_do_not_wait_for_long_job_of_same_user() -> None:
    """Regression test: three 0.1 s jobs waited for a ten-hour job that was submitted earlier."""
    cluster = SharedCluster()
    cluster.register(0, slots=2)
    long = cluster.add(1, 100)
    cluster.settle()
    short = [cluster.add(number, 1) for number in (2, 3, 4)]
    cluster.settle()
    assert cluster.slots_of(long, *short) == [2, 0, 0, 0]
    cluster.end_one(long)
    cluster.settle()
    assert cluster.slots_of(long, *short) == [1, 1, 0, 0]
    for job in short[:2]:
        cluster.end_one(job, run_us=100_000)
        cluster.settle()
    assert cluster.slots_of(long, *short) == [1, 0, 0, 1]


def test_short_jobs_overtake_long_one_on_single_slot() -> None:
    """Whenever the slot is free, all jobs are tied at zero slots, so the lowest recent usage wins."""
    cluster = SharedCluster()
    cluster.register(0, slots=1)
    long = cluster.add(1, 100)
    cluster.settle()
    short = cluster.add(2, 3)
    cluster.settle()
    cluster.end_one(long, run_us=100_000_000)
    for _ in range(3):
        cluster.settle()
        assert cluster.slots_of(long, short) == [0, 1]
        cluster.end_one(short)


@pytest.mark.long
def test_low_priority_job_does_not_starve() -> None:
    """Without aging, it would never get the only slot."""
    cluster = SharedCluster()
    cluster.register(0, slots=1)
    low = cluster.add(1, 3, priority=Priority.VERY_LOW)
    high = cluster.add(2, 1000, priority=Priority.VERY_HIGH)
    cluster.settle()
    got = []
    for _ in range(200):
        (running,) = {start.attempt.job for _, start in cluster.running("map")}
        got.append(running)
        cluster.now += 10.0
        cluster.end_one(running)
        cluster.settle()
    low_at = [10 * position for position, job in enumerate(got) if job == low]
    assert len(low_at) == 3 and all(at <= (number + 1) * 310 for number, at in enumerate(low_at)), low_at
    assert got.count(high) == 197


def test_prefetching_yields_to_job_next_in_order() -> None:
    """Regression test: short attempts were continually refilled, so no slot ever became free for another job."""
    cluster = SharedCluster()
    cluster.register(0, slots=2)
    short = cluster.add(1, 1000)
    cluster.settle()
    for _ in range(3):
        cluster.end_one(short, run_us=10_000)
        cluster.settle()
    ahead = len(cluster.running("map"))
    assert ahead > 4
    other = cluster.add(2, 1)
    cluster.settle()
    ended = 0
    while cluster.slots_of(other) == [0]:
        ended += 1
        cluster.end_one(short, run_us=10_000)
        cluster.settle()
    assert ended < ahead and cluster.slots_of(short, other) == [1, 1]


def test_attempts_queued_behind_long_one_are_revoked_for_next_job() -> None:
    """Regression test: many attempts were prefetched, then one ran for hours and the other job never got a slot."""
    cluster = SharedCluster()
    session = cluster.register(0, slots=1)
    first = cluster.add(1, 1000)
    cluster.settle()
    for _ in range(3):
        cluster.end_one(first, run_us=10_000)
        cluster.settle()
    cluster.add(2, 1)
    cluster.settle()
    for _ in range(4):
        held = [HeldAttempt(token, not number) for number, token in enumerate(cluster.held[session])]  # type: ignore[arg-type]
        cluster.leader.on_heartbeat(
            WorkerHeartbeat(session, Epoch(cluster.epoch), cluster.sequence[session], held), 0.0
        )
        cluster.tick(beats=False)
    assert len(cluster.held[session]) == 1
    assert cluster.state.jobs[first].stages[MAP].faults == {}, "no failure should be charged to a task"


def test_priority_can_change_while_job_is_queued_or_running() -> None:
    """A user may need to move an urgent job ahead of their other jobs."""
    cluster = SharedCluster()
    cluster.register(0, slots=4)
    jobs = [cluster.add(number, 1000) for number in (1, 2)]
    cluster.settle()
    assert cluster.slots_of(*jobs) == [2, 2]
    cluster.propose(Prioritize(jobs[1], Priority.VERY_HIGH))
    for job in (jobs[0], jobs[0]):
        cluster.end_one(job)
        cluster.settle()
    assert cluster.slots_of(*jobs) == [0, 4]
    late = [cluster.add(number, 1) for number in range(3, 20)]
    cluster.propose(Prioritize(late[-1], Priority.HIGH))
    cluster.tick()
    assert late[-1] in cluster.state.assigned.setup_attempts, "priority also determines the setup order"
    cluster.propose(Kill(late[-1], "no longer needed"))
    cluster.propose(Prioritize(late[-1], Priority.LOW))
    assert cluster.state.jobs[late[-1]].submit.priority == Priority.HIGH, "the priority of a finished job cannot change"


def test_user_with_one_job_is_set_up_before_another_users_backlog() -> None:
    """Regression test: jobs were set up in submission order, so one could wait behind a thousand others."""
    cluster = SharedCluster()
    cluster.register(0, slots=1)
    many = [cluster.add(number, 10, user="a") for number in range(1, 30)]
    cluster.settle()
    assert len(cluster.state.started) < len(many)
    one = cluster.add(100, 1, user="b")
    cluster.settle()
    assert one in cluster.state.started
    cluster.end_one(many[0])
    cluster.settle()
    assert cluster.slots_of(one) == [1]


def test_shares_are_read_from_settings() -> None:
    """Queues without a share split the remainder."""
    queues = {"etl": QueueSection(share=0.5, share_max=0.8), "web": QueueSection()}
    rules = sharing_rules(Settings(queues=queues))
    assert {name: (rule.weight, rule.share_max) for name, rule in rules.queues.items()} == {
        "default": (0.25, 1.0),
        "etl": (0.5, 0.8),
        "web": (0.25, 1.0),
    }
    assert rules.of("gone").weight > 0


@pytest.mark.parametrize(("maps", "counts"), [(100, [9, 9, 1, 1]), (21, [5, 5, 5, 5])])
def test_full_entry_of_short_tasks_targets_few_workers(maps: int, counts: list[int]) -> None:
    """This avoids one message per task in a large cluster. The last tasks of a stage are still spread evenly."""
    cluster = SharedCluster()
    limits = LeaderLimits(ttl_s=1e9, queue_max=8, jobs_kept_max=1, placements_max=17)
    cluster.leader = Controller(Epoch(cluster.epoch), cluster.now, limits)
    workers = [cluster.register(name, 1) for name in range(4)]
    job = cluster.add(1, maps)
    cluster.settle()
    cluster.end_one(job, run_us=1_000)
    proposals, _ = cluster.leader.tick(cluster.state, cluster.now)
    for proposal in proposals:
        cluster.propose(proposal.command)
    assert [cluster.state.assigned.load[id] for id in workers] == counts


def test_leader_schedules_after_an_idle_week() -> None:
    """The weight of new usage doubles every five minutes, which overflows a float within four days."""
    cluster = SharedCluster()
    cluster.register(0, slots=2)
    cluster.now += 7 * 86_400
    job = cluster.add(1, 2)
    cluster.settle()
    assert cluster.slots_of(job) == [2]


def test_usage_decays_across_a_rescale_and_is_kept_only_for_active_jobs() -> None:
    cluster = SharedCluster()
    active, ended = (cluster.state.jobs[cluster.add(number, 1, user=user)] for number, user in ((1, "a"), (2, "b")))
    history = UsageHistory(RULES, 0.0)
    for now in range(0, 300_000, 300):  # In half-lives.
        history.add_run(active.submit, 1.0, now)
        history.add_run(ended.submit, 1.0, now)
        assert history.used[active.submit.job] / history.decay_factor(now) == pytest.approx(2 - 0.5 ** (now / 300))
    history.keep_only({active.submit.job: active})
    assert history.used.keys() == {active.submit.job, ("default", "a"), "default"}
