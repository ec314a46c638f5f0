"""Speculative attempts: which tasks get one, which result wins, and what happens if either attempt is lost."""

import pytest

from jobrunner.master.scheduling import speculation
from jobrunner.master.scheduling.speculation import FINISHED_TASKS_MIN
from jobrunner.master.scheduling.worker_health import WorkerHealth
from jobrunner.master.state.commands import DrainWorkers, EndSession, Placement, Speculate
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.jobs import job_status
from jobrunner.master.views.worker_status import worker_page
from jobrunner.protocol.values import Capacity, EndCause, PartitionWeight, ResourceRequest, Weights
from jobrunner.protocol.worker import AttemptFailure, HeldAttempt, MapResult, OutputResult, ReserveCalls, Start, Verdict
from jobrunner.support.ids import SessionId
from jobrunner.support.spec.notes import AttemptNotes
from tests.support.masters.fake_cluster import JOB, MAP, REDUCE, FakeCluster, cluster, heartbeat, run_slowly, start_job  # noqa: F401 - a fixture


def report(cluster: FakeCluster, session: SessionId, start: Start, run_ms: int, is_reused: bool = False) -> Verdict:  # noqa: F811
    """Finish a map and deliver its report to the leader."""
    item = MapResult(
        start.attempt,
        start.token,
        start.attempt.partition + 10,
        1,
        1,
        {"m": 1},
        notes=AttemptNotes(is_reused=is_reused),
    )
    cluster.held[session].pop(start.token, None)
    verdict = cluster.report(session, item)
    cluster.leader.on_report(session, [item], run_ms * 1000, cluster.now)
    return verdict


def finish_all_but(cluster: FakeCluster, slow: SessionId, run_ms: int = 2_000, is_reused: bool = False) -> None:  # noqa: F811
    """Finish every map that is not on the slow worker."""
    for _ in range(50):
        for session, start in cluster.running("map"):
            if session != slow:
                report(cluster, session, start, run_ms, is_reused)
        for session in cluster.held:
            heartbeat(cluster, session, 0)
        cluster.tick(beats=False)


@pytest.fixture
def race(cluster: FakeCluster) -> tuple[FakeCluster, SessionId]:  # noqa: F811
    """Return a cluster whose last map runs on a slow worker and has a speculative attempt elsewhere."""
    for number in range(4):
        cluster.register(number, slots=1)
    slow = next(iter(cluster.held))
    cluster.submit(maps=12, reduces=2)
    cluster.run_stage("setup")
    finish_all_but(cluster, slow)
    run_slowly(cluster, slow, 8_000)
    return cluster, slow


def attempts(cluster: FakeCluster) -> dict[SessionId, Start]:  # noqa: F811
    return dict(cluster.running("map"))


def test_task_that_waits_for_a_rate_limit_is_not_a_straggler(cluster: FakeCluster) -> None:  # noqa: F811
    slow, _ = (cluster.register(number, slots=1) for number in range(2))
    cluster.submit(maps=12, reduces=2)
    cluster.run_stage("setup")
    finish_all_but(cluster, slow)
    cluster.leader.rate_limits.reserve(ReserveCalls(JOB, 0, 1.0, 2), cluster.now, 0)
    run_slowly(cluster, slow, 8_000)
    assert len(attempts(cluster)) == 1
    cluster.now += 5
    run_slowly(cluster, slow, 13_000)
    assert len(attempts(cluster)) == 2


def test_task_that_runs_beside_reused_ones_is_not_a_straggler(cluster: FakeCluster) -> None:  # noqa: F811
    """A resumed job copies its finished tasks in milliseconds. A second attempt would repeat slow calls."""
    slow, _ = (cluster.register(number, slots=1) for number in range(2))
    cluster.submit(maps=12, reduces=2)
    cluster.run_stage("setup")
    finish_all_but(cluster, slow, run_ms=5, is_reused=True)
    run_slowly(cluster, slow, 8_000)
    assert len(attempts(cluster)) == 1


def test_expensive_attempt_is_duplicated_only_once_it_has_stalled(cluster: FakeCluster) -> None:  # noqa: F811
    """While it finishes calls, its records are just slow ones, and a duplicate would pay for them again."""
    slow, _ = (cluster.register(number, slots=1) for number in range(2))
    cluster.submit(maps=12, reduces=2, expensive=True)
    cluster.run_stage("setup")
    report(cluster, slow, attempts(cluster)[slow], 2_000)
    cluster.tick()
    finish_all_but(cluster, slow)
    run_slowly(cluster, slow, 60_000)
    assert list(attempts(cluster)) == [slow]

    run_slowly(cluster, slow, 61_000, is_stalled=True)
    assert len(attempts(cluster)) == 2


def test_straggler_gets_one_speculative_attempt_on_idle_worker(race: tuple[FakeCluster, SessionId]) -> None:
    """One slow machine could otherwise delay the job indefinitely."""
    masters, slow = race
    running = attempts(masters)
    assert len(running) == 2 and slow in running
    assert len({start.attempt.task for start in running.values()}) == 1
    run_slowly(masters, slow, 60_000)
    assert attempts(masters) == running, "a third attempt must not start"
    status = job_status(masters.state, masters.state.jobs[JOB])
    assert "1 running (1 of them slow, with a speculative attempt)" in str(status.waiting_for)


@pytest.mark.parametrize("winner", ["first", "second"])
def test_first_result_wins_and_other_attempt_is_stopped(race: tuple[FakeCluster, SessionId], winner: str) -> None:
    """The losing attempt must release its slot without being charged to the task."""
    masters, slow = race
    running = attempts(masters)
    (other,) = running.keys() - {slow}
    fast, beaten = (slow, other) if winner == "first" else (other, slow)
    assert report(masters, fast, running[fast], 2_000) == Verdict.ACCEPTED
    stage = masters.state.jobs[JOB].stages[MAP]
    assert stage.complete and not stage.faults and stage.ends[EndCause.SUPERSEDED] == 1
    masters.tick()
    assert running[beaten].token not in masters.held[beaten], "the leader should have stopped the loser"
    assert report(masters, beaten, running[beaten], 9_000) == Verdict.LOST, "the loser finished before it was stopped"
    masters.run()
    assert masters.job == "committed"
    assert masters.state.jobs[JOB].tally.counters == {"m": 12, "r": 2}, "each task counts once"


@pytest.mark.parametrize("lost", ["first", "second"])
def test_losing_one_of_two_attempts_keeps_task_running(race: tuple[FakeCluster, SessionId], lost: str) -> None:
    """Reopening the task while an attempt is still running would start a third."""
    masters, slow = race
    running = attempts(masters)
    (other,) = running.keys() - {slow}
    gone, left = (slow, other) if lost == "first" else (other, slow)
    masters.propose(EndSession(gone, "gone"))
    stage = masters.state.jobs[JOB].stages[MAP]
    assert [one.token for one in stage.running.values()].count(running[left].token) == 1 and not stage.speculative
    assert report(masters, left, running[left], 9_000) == Verdict.ACCEPTED


def test_failure_of_one_attempt_is_charged_and_other_continues(
    race: tuple[FakeCluster, SessionId],
) -> None:
    """A bug fails both attempts and must use up retries; a full disk fails one, and the other succeeds."""
    masters, slow = race
    running = attempts(masters)
    start = running[slow]
    assert (
        masters.report(slow, AttemptFailure(start.attempt, start.token, EndCause.STORAGE, "full")) == Verdict.ACCEPTED
    )
    stage = masters.state.jobs[JOB].stages[MAP]
    assert stage.fault_count == 1 and len(stage.running) == 1 and stage.open_count == 0


def test_both_attempts_survive_snapshot(race: tuple[FakeCluster, SessionId]) -> None:
    """A restored master would otherwise reopen the task when one of them is lost."""
    masters, _ = race
    state = decode_state(encode_state(masters.state))
    assert state.jobs[JOB].stages[MAP].speculative == masters.state.jobs[JOB].stages[MAP].speculative
    assert list(state.assigned.by_token) == list(masters.state.assigned.by_token)
    assert encode_state(state) == encode_state(masters.state)


def test_overtaken_worker_is_temporarily_avoided(race: tuple[FakeCluster, SessionId]) -> None:
    """It would delay the reduces just as it delayed the maps."""
    masters, slow = race
    (other,) = attempts(masters).keys() - {slow}
    report(masters, other, attempts(masters)[other], 2_000)
    for _ in range(3):
        masters.tick()
    assert len(masters.running("reduce")) == 2 and slow not in dict(masters.running("reduce"))
    infos = worker_page(masters.state, set(), masters.leader.health.reasons(masters.now))[0]
    (avoided,) = [info for info in infos if info.state == "avoided"]
    assert (
        avoided.id == 0
        and "a speculative attempt on another worker beat it at" in avoided.reason
        and "60 s" in avoided.reason
    )
    masters.now += 61
    masters.tick()
    assert not masters.leader.health.is_avoided(slow)


def test_avoided_worker_gets_tasks_if_no_other_is_available(race: tuple[FakeCluster, SessionId]) -> None:
    """The job would otherwise stall while all other workers are draining."""
    masters, slow = race
    (other,) = attempts(masters).keys() - {slow}
    report(masters, other, attempts(masters)[other], 2_000)
    masters.propose(DrainWorkers([id for id in masters.held if id != slow], True, "new kernel"))
    for _ in range(3):
        masters.tick()
    assert masters.leader.health.is_avoided(slow) and slow in dict(masters.running("reduce"))


@pytest.mark.parametrize(("done", "run_ms", "extras"), [(4, 8_000, 0), (5, 8_000, 5), (5, 3_000, 0), (5, 900, 0)])
def test_straggler_detection_requires_enough_finished_tasks(
    cluster: FakeCluster,  # noqa: F811
    done: int,
    run_ms: int,
    extras: int,
) -> None:
    """Speculation is wasted before half of a small stage is done, or while the slowdown is small."""
    slow, fast = (cluster.register(number, slots=5) for number in range(2))
    cluster.submit(maps=10, reduces=1)
    cluster.run_stage("setup")
    for session, start in cluster.running("map")[:]:
        if session == fast and cluster.state.jobs[JOB].stages[MAP].done < done:
            report(cluster, fast, start, 2_000 if run_ms > 1_000 else 100)
    run_slowly(cluster, slow, run_ms)
    assert done < FINISHED_TASKS_MIN
    assert cluster.state.jobs[JOB].stages[MAP].speculative_started == extras


def test_speculative_attempts_are_limited_per_job(cluster: FakeCluster) -> None:  # noqa: F811
    """A whole slow rack could otherwise double the cluster's load."""
    slow, fast = (cluster.register(number, slots=40) for number in range(2))
    cluster.submit(maps=80, reduces=1)
    cluster.run_stage("setup")
    for session, start in cluster.running("map"):
        if session == fast:
            report(cluster, fast, start, 2_000)
    run_slowly(cluster, slow, 30_000)
    assert (
        cluster.state.jobs[JOB].stages[MAP].speculative_started == cluster.state.jobs[JOB].submit.speculative_max == 10
    )


def test_large_partition_is_not_straggler(cluster: FakeCluster) -> None:  # noqa: F811
    """It would take just as long on any worker."""
    sessions = [cluster.register(number, slots=4) for number in range(2)]
    cluster.submit(maps=1, reduces=4)
    cluster.run_stage("setup")
    ((session, start),) = cluster.running("map")
    sizes = Weights(tuple(PartitionWeight(number, size, size) for number, size in enumerate((900, 100, 100, 100))))
    cluster.held[session].pop(start.token)
    cluster.report(session, MapResult(start.attempt, start.token, 10, 1, 1_200, {}, weights=sizes))
    cluster.tick()
    cluster.tick()
    for session, start in cluster.running("reduce"):
        if start.attempt.partition:
            assert cluster.finish(session, start) == Verdict.WON
            cluster.leader.on_report(session, [OutputResult(start.attempt, start.token, [], 0, {})], 2_000_000, 0)
    ((large, start),) = cluster.running("reduce")
    run_slowly(cluster, large, 11_000)
    assert cluster.running("reduce") == [(large, start)]
    run_slowly(cluster, large, 13_000)
    assert {session for session, _ in cluster.running("reduce")} == set(sessions)


def test_stale_or_invalid_speculative_placement_is_skipped(cluster: FakeCluster) -> None:  # noqa: F811
    """Two attempts on one worker would fail together, and a finished task needs no attempt."""
    sessions = start_job(cluster, maps=4, reduces=1)
    here, start = cluster.running("map")[0]
    (there,) = set(sessions) - {here}
    partition = start.attempt.partition
    assert cluster.propose(Speculate([Placement(JOB, MAP, partition, here)])) == 0
    assert cluster.propose(Speculate([Placement(JOB, REDUCE, 0, there)])) == 0, "the task is not running"
    assert cluster.propose(Speculate([Placement(JOB, MAP, partition, there)] * 2)) == 1
    report(cluster, here, start, 10)
    assert cluster.propose(Speculate([Placement(JOB, MAP, partition, there)])) == 0


def test_median_is_computed_once_for_all_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: a median for each attempt in each heartbeat took half of the leader's core."""
    masters = FakeCluster()
    sessions = start_job(masters, workers=2, maps=4)
    finder = speculation.StragglerFinder()
    for session, start in masters.running("map")[:2]:
        masters.finish(session, start)
        finder.record_run_time(JOB, MAP, 0, 5_000)
    medians = []
    monkeypatch.setattr(speculation, "median", lambda times: medians.append(list(times)) or max(times))
    for run_ms in (6_000, 7_000, 11_000):
        assert not finder
        for session in sessions:
            finder.on_heartbeat(session, [HeldAttempt(token, True, run_ms=run_ms) for token in masters.held[session]])
            finder.find_stragglers(masters.state, session, 1.0)
    assert finder and len(medians) == 1
    finder.record_run_time(JOB, MAP, 0, 20_000)
    for session in sessions:
        finder.find_stragglers(masters.state, session, 1.0)
    assert not finder and len(medians) == 2


def test_worker_whose_tasks_succeed_elsewhere_is_avoided_for_longer_each_time() -> None:
    health, faulty = WorkerHealth(avoid_s=10), SessionId(1)
    health.retain_workers([faulty, SessionId(2), SessionId(3)])
    for now, avoided_s in ((0, 10), (10, 20), (1_000, 10)):
        health.changes(now)
        for _ in range(3):
            assert not health.is_avoided(faulty)
            health.record_failure(faulty, "map/0", now)
        assert health.reasons(now)[faulty].endswith(f"for {avoided_s} s")


def test_speculative_attempt_is_sized_for_the_worker_that_runs_it(cluster: FakeCluster) -> None:  # noqa: F811
    slow = cluster.register(0, slots=2, capacity=Capacity(2_000))
    with_one_wide_slot = cluster.register(1, slots=1, capacity=Capacity(2_000))
    cluster.submit(maps=12, reduces=2, map_resources=ResourceRequest(milli_cpus=2_000))
    cluster.run_stage("setup")
    finish_all_but(cluster, slow)
    run_slowly(cluster, slow, 8_000)
    assert attempts(cluster).keys() == {slow, with_one_wide_slot}
