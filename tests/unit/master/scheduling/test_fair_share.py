"""Who gets the next free slot: by queue, user and job, with caps and aging, whatever was assigned ahead."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner.ids import Epoch
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.scheduling.fair_share import QueueRule, SharingRules, sharing_rules
from jobrunner.master.state.commands import EndAttempts, Kill, Prioritize
from jobrunner.protocol.values import Priority
from jobrunner.protocol.worker import HeldAttempt, MapDone, WorkerHeartbeat
from jobrunner.spec.settings import QueueSection, Settings
from tests.support.fake_cluster import JOB, MAP
from tests.support.shared_cluster import RULES, SharedCluster

JOBS = st.lists(
    st.tuples(st.integers(1, 9), st.sampled_from(sorted(RULES.queues)), st.sampled_from("ab"),
              st.sampled_from(list(Priority)), st.integers(0, 3)),
    min_size=1, max_size=6,
)  # fmt: skip


@settings(max_examples=40, deadline=None)
@given(JOBS, st.lists(st.integers(1, 4), min_size=1, max_size=3), st.randoms(use_true_random=False))
def test_each_free_slot_goes_to_whoever_is_furthest_below_their_share(jobs: list, workers: list[int], rng) -> None:  # type: ignore[no-untyped-def,type-arg]
    """This is what sharing promises; and every job ends."""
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


def test_short_jobs_do_not_wait_for_a_long_one_of_the_same_user() -> None:
    """Three jobs of a tenth of a second ended after the ten hours of the job before them."""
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


def test_short_jobs_pass_a_long_one_even_on_a_single_slot() -> None:
    """Each time that the slot is free, nobody has one: whoever has used the least comes first."""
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


def test_nobody_starves_beside_jobs_of_a_higher_priority() -> None:
    """On one slot, a very low priority would never have its turn."""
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


def test_what_was_assigned_ahead_gives_way_to_a_job_whose_turn_it_is() -> None:
    """Short attempts were refilled again and again: no slot was ever free for another job."""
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


def test_what_waits_behind_a_long_attempt_is_withdrawn_for_a_job_whose_turn_it_is() -> None:
    """Attempts were short, so many were assigned ahead. Then one took hours, and the other job's turn never came."""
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
    assert cluster.state.jobs[first].stages[MAP].faults == {}, "nothing is charged to the tasks"


def test_a_priority_can_change_while_a_job_waits_or_runs() -> None:
    """Somebody needs a result today, and another job of theirs is in the way."""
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
    assert late[-1] in cluster.state.assigned.set_ups, "the order of set-ups follows too"
    cluster.propose(Kill(late[-1], "no longer needed"))
    cluster.propose(Prioritize(late[-1], Priority.LOW))
    assert cluster.state.jobs[late[-1]].submit.priority == Priority.HIGH, "it is too late for a job that has ended"


def test_a_user_with_one_job_is_set_up_before_the_many_jobs_of_another() -> None:
    """Jobs were set up in the order of submission: behind a thousand others, a job waited without a slot in sight."""
    cluster = SharedCluster()
    cluster.register(0, slots=1)
    many = [cluster.add(number, 10, user="a") for number in range(1, 30)]
    cluster.settle()
    assert len(cluster.state.begun) < len(many)
    one = cluster.add(100, 1, user="b")
    cluster.settle()
    assert one in cluster.state.begun
    cluster.end_one(many[0])
    cluster.settle()
    assert cluster.slots_of(one) == [1]


def test_shares_come_from_the_settings() -> None:
    """Queues without a share divide what the others leave."""
    queues = {"etl": QueueSection(0.5, 0.8), "web": QueueSection()}
    rules = sharing_rules(Settings(queues=queues))
    assert {name: (rule.weight, rule.share_max) for name, rule in rules.queues.items()} == {
        "default": (0.25, 1.0),
        "etl": (0.5, 0.8),
        "web": (0.25, 1.0),
    }
    assert rules.of("gone").weight > 0


def test_preemption_gives_a_queue_its_share_and_takes_the_youngest_attempts() -> None:
    """With tasks of hours, a guaranteed share would come hours late."""
    queues = {"etl": QueueRule(0.5), "web": QueueRule(0.5)}
    cluster = SharedCluster(SharingRules(queues, preempt_s=10.0))
    cluster.register(0, slots=8)
    web = cluster.add(1, 100, queue="web")
    cluster.settle()
    etl = cluster.add(2, 100, queue="etl")
    cluster.settle()
    assert cluster.slots_of(web, etl) == [8, 0]
    oldest = sorted(cluster.state.assigned.by_token)[:4]
    cluster.now += 11.0
    for _ in range(5):
        cluster.settle()
        cluster.now += 11.0
    assert cluster.slots_of(web, etl) == [4, 4]
    assert set(oldest) <= set(cluster.state.assigned.by_token)
    job = cluster.state.jobs[web]
    assert job.stages[MAP].faults == {} and job.stages[MAP].ends == {"preempted": 4}


def test_nothing_that_runs_is_preempted_unless_the_settings_say_so() -> None:
    """Its work would be lost."""
    cluster = SharedCluster()
    cluster.register(0, slots=8)
    web = cluster.add(1, 100, queue="web")
    cluster.settle()
    cluster.add(2, 100, queue="etl")
    for _ in range(5):
        cluster.settle()
        cluster.now += 1000.0
    assert cluster.state.jobs[web].stages[MAP].ends == {}


def test_a_job_keeps_its_slot_when_its_maps_are_done_and_its_reduces_begin() -> None:
    """A short job would wait for a free slot twice: each time as long as the tasks of others take."""
    cluster = SharedCluster()
    cluster.register(0, slots=1)
    cluster.submit(maps=1, reduces=1)
    cluster.settle()
    others = [cluster.add(number, 1, user="ann") for number in (1, 2)]
    cluster.settle()
    ((session, start),) = cluster.running("map")
    report = EndAttempts(session, [MapDone(start.attempt, start.token, 7, 1, 1, {})])
    for command in (report, *(one.command for one in cluster.leader.follow_ups(cluster.state, report, cluster.now))):
        cluster.propose(command)
    assert cluster.slots_of(JOB, *others) == [1, 0, 0]


@pytest.mark.parametrize(("maps", "counts"), [(100, [9, 9, 1, 1]), (21, [5, 5, 5, 5])])
def test_a_full_entry_of_short_tasks_goes_to_few_workers(maps: int, counts: list[int]) -> None:
    """Each worker of a large cluster got a message for each task. The last tasks of a stage are still spread evenly."""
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
    assert [cluster.state.assigned.tasks[id] for id in workers] == counts
