"""The leader's tick: task placement, prefetching, reconciliation and job admission."""

from typing import Any

import msgspec

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.group.backup import TOKEN_MAX
from jobrunner.master.leader.controller import LOST_WORKERS_KEPT_MAX, ORPHAN_BLOB_S, Controller, LeaderLimits
from jobrunner.master.leader.leases import Leases, heartbeat_ms_of
from jobrunner.master.scheduling.placement_rule import FailureTracker
from jobrunner.master.scheduling.scheduler import STARTING_JOBS_MAX
from jobrunner.master.state.commands import EndSession, PutChunk
from jobrunner.master.state.tasks import StageRecord, TaskState
from jobrunner.master.views.jobs import job_status
from jobrunner.master.views.worker_status import worker_page
from jobrunner.protocol.client import StageSpec
from jobrunner.protocol.rpc.channel import FRAME_BYTES_MAX
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import (
    AttemptFailure,
    Forget,
    HeldAttempt,
    MapResult,
    WorkerHeartbeat,
)
from jobrunner.support.ids import AttemptId, Epoch, JobId, SessionId, StageName, Token, job_id_from_number
from jobrunner.support.settings.structs import SessionSection
from tests.support.masters.fake_cluster import (  # noqa: F401 - a fixture
    JOB,
    MAP,
    REDUCE,
    FakeCluster,
    cluster,
    finish_maps,
    start_job,
    waiting_for,
)


def report(cluster: FakeCluster, session: SessionId, item: Any, run_us: int = 0) -> None:  # noqa: F811
    """Deliver a worker's report as a master would."""
    cluster.held[session].pop(item.token, None)
    cluster.report(session, item)
    cluster.leader.on_report(session, [item], run_us, cluster.now)


def test_failed_task_avoids_worker_it_failed_on(cluster: FakeCluster) -> None:  # noqa: F811
    """A worker with a full disk fails quickly and would use up all of a task's retries."""
    sessions = start_job(cluster, maps=4, reduces=1)
    bad = sessions[0]
    for _ in range(6):
        for session, start in cluster.running("map"):
            if session == bad:
                report(cluster, session, AttemptFailure(start.attempt, start.token, EndCause.STORAGE, "disk full"))
        cluster.tick()
        cluster.tick()
    table = cluster.state.jobs[JOB].stages[MAP]
    assert max(map(len, table.faults.values())) == 1
    cluster.run()
    assert cluster.job == "committed"


def test_task_waiting_for_another_worker_does_not_block_others(cluster: FakeCluster) -> None:  # noqa: F811
    """The worker that it failed on would otherwise idle until the other has a free slot, possibly for hours."""
    first, second = cluster.register(0, slots=1), cluster.register(1, slots=1)
    cluster.submit(maps=4, reduces=1)
    cluster.run_stage("setup")
    start = next(start for session, start in cluster.running("map") if session == first)
    item = AttemptFailure(start.attempt, start.token, EndCause.EXCEPTION, "no")
    report(cluster, first, item, run_us=60_000_000)
    cluster.tick()
    cluster.tick()
    running = cluster.running("map")
    assert {session: start.attempt.partition for session, start in running} == {first: 2, second: 1}


def test_task_that_failed_on_all_workers_is_retried_on_any(cluster: FakeCluster) -> None:  # noqa: F811
    """With a single worker, the task would otherwise wait forever."""
    (session,) = start_job(cluster, workers=1, maps=1, reduces=1)
    for _ in range(2):
        (_, start) = cluster.running("map")[0]
        report(cluster, session, AttemptFailure(start.attempt, start.token, EndCause.EXCEPTION, "no"))
        cluster.tick()
        cluster.tick()
    assert cluster.running("map")


def test_short_attempts_are_prefetched_in_batches(cluster: FakeCluster) -> None:  # noqa: F811
    """Otherwise each attempt would cost a log entry and leave its slot waiting for the masters."""
    (session,) = start_job(cluster, workers=1, maps=100, reduces=1)
    for _, start in cluster.running("map"):
        report(cluster, session, MapResult(start.attempt, start.token, 0, 0, 0, {}), run_us=1_000)
    cluster.tick()
    cluster.tick()
    assert len(cluster.running("map")) == 2 * (1 + 4), "expected two slots, each with queue_max prefetched attempts"
    assert worker_page(cluster.state, set())[0][0].running == 2
    entries = []
    for _ in range(5):
        _, start = cluster.running("map")[0]
        report(cluster, session, MapResult(start.attempt, start.token, 0, 0, 0, {}), run_us=1_000)
        entries.append(len(cluster.leader.tick(cluster.state, cluster.now)[0]))
    assert entries == [0, 0, 0, 0, 1], "no refill until the queue is half empty"


def test_missed_instructions_are_resent_in_bounded_messages(cluster: FakeCluster) -> None:  # noqa: F811
    """A message larger than a frame would crash each leader in turn."""
    (session,) = start_job(cluster, workers=1, maps=20, reduces=1)
    for _, start in cluster.running("map"):
        report(cluster, session, MapResult(start.attempt, start.token, 0, 0, 0, {}), run_us=1_000)
    cluster.tick()
    assigned = sorted(cluster.state.assigned.by_session[session])
    limits = LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=3, instructions_max=4)
    cluster.leader = Controller(Epoch(cluster.epoch), cluster.now, limits)
    cluster.leader.on_heartbeat(
        WorkerHeartbeat(session, Epoch(cluster.epoch), 0, [HeldAttempt(Token(1), True)]), cluster.now
    )
    instructs = [one for _ in range(4) for one in cluster.leader.tick(cluster.state, cluster.now)[1]]
    assert [len(one.items) for one in instructs] == [4, 4, 3]
    assert [item.token for one in instructs for item in one.items if not isinstance(item, Forget)] == [1, *assigned]


def test_tick_instructs_few_workers_and_overfills_none(cluster: FakeCluster) -> None:  # noqa: F811
    """Regression test: one tick instructed a thousand workers, which stalled the leader for 300 ms."""
    sessions = [cluster.register(name) for name in range(10)]
    cluster.submit(maps=100)
    cluster.tick()
    cluster.tick()
    cluster.leader = Controller(Epoch(cluster.epoch), cluster.now, LeaderLimits(5, 0, 3, reconciled_max=3))
    cluster.sequence = dict.fromkeys(sessions, 0)
    for session in sessions:
        cluster.heartbeat(session)
    cluster.finish_all("setup")
    for _ in range(20):
        before = dict(cluster.sequence)
        cluster.tick(beats=False)
        assert sum(cluster.sequence[session] != before[session] for session in sessions) <= 3
    assert not cluster.leader.has_backlog
    assert [len(cluster.held[session]) for session in sessions] == [2] * 10


def test_prefetch_at_large_worker_fits_in_heartbeat(cluster: FakeCluster) -> None:  # noqa: F811
    """A heartbeat larger than a frame would crash each agent in turn."""
    cluster.leader = Controller(Epoch(cluster.epoch), 0.0, LeaderLimits(5, 512, 3, placements_max=20_000))
    session = cluster.register(0, slots=96)
    cluster.submit(maps=20_000, reduces=1)
    cluster.run_stage("setup")
    _, start = cluster.running("map")[0]
    report(cluster, session, MapResult(start.attempt, start.token, 0, 0, 0, {}), run_us=100)
    cluster.tick()
    cluster.tick()
    held = [
        HeldAttempt(Token(TOKEN_MAX - number), True)
        for number in range(len(cluster.state.assigned.by_session[session]))
    ]
    heartbeat = WorkerHeartbeat(session, Epoch(cluster.epoch), 1, held)
    assert len(held) > 5_000
    assert len(msgspec.msgpack.encode(heartbeat)) < FRAME_BYTES_MAX // 2


def test_long_attempts_are_not_prefetched(cluster: FakeCluster) -> None:  # noqa: F811
    """Another worker could become free and start them sooner."""
    (session,) = start_job(cluster, workers=1, maps=100, reduces=1)
    for _, start in cluster.running("map"):
        report(cluster, session, MapResult(start.attempt, start.token, 0, 0, 0, {}), run_us=60_000)
    cluster.tick()
    cluster.tick()
    assert len(cluster.running("map")) == 2


def end_of(start: Any) -> MapResult:
    return MapResult(start.attempt, start.token, 0, 0, 0, {})


def test_attempt_queued_behind_long_one_moves_to_free_worker(cluster: FakeCluster) -> None:  # noqa: F811
    """It was prefetched while attempts were short, but the one ahead of it may take hours."""
    (busy,) = start_job(cluster, workers=1, maps=8, reduces=1)
    _, start = cluster.running("map")[0]
    report(cluster, busy, MapResult(start.attempt, start.token, 0, 0, 0, {}), run_us=1_000)
    cluster.tick()
    cluster.tick()
    running, waiting = list(cluster.held[busy])[:2], list(cluster.held[busy])[2:]
    assert len(waiting) == 5
    free = cluster.register(1, slots=3)
    for _ in range(8):
        held = [HeldAttempt(Token(token), token in running) for token in cluster.held[busy]]
        cluster.leader.on_heartbeat(
            WorkerHeartbeat(busy, Epoch(cluster.epoch), cluster.sequence[busy], held), cluster.now
        )
        cluster.heartbeat(free)
        cluster.tick(beats=False)
    assert list(cluster.held[busy]) == [*running, *waiting[3:]] and len(cluster.held[free]) == 3
    assert cluster.state.jobs[JOB].stages[MAP].faults == {}, "no failure should be charged to a task"


def test_one_cpu_starved_attempt_does_not_disable_prefetch(cluster: FakeCluster) -> None:  # noqa: F811
    """The worker would otherwise get only two attempts per round of log replication."""
    (session,) = start_job(cluster, workers=1, maps=100, reduces=1)
    (_, quick), (_, slow) = cluster.running("map")
    report(cluster, session, MapResult(quick.attempt, quick.token, 0, 0, 0, {}), run_us=1_000)
    report(cluster, session, MapResult(slow.attempt, slow.token, 0, 0, 0, {}), run_us=200_000)
    cluster.tick()
    cluster.tick()
    assert len(cluster.running("map")) > 2


def test_tick_visits_only_changed_workers(cluster: FakeCluster) -> None:  # noqa: F811
    """Visiting ten thousand workers in every tick would saturate the leader."""
    sessions = start_job(cluster, workers=3, maps=3)
    cluster.leader.tick(cluster.state, cluster.now)
    assert not cluster.state.assigned.changed
    cluster.finish(*cluster.running("map")[0])
    assert len(cluster.state.assigned.changed) == 1
    cluster.leader.on_heartbeat(WorkerHeartbeat(sessions[2], Epoch(cluster.epoch), 0, []), cluster.now)
    assert set(cluster.leader._changed) == {sessions[2]}


def test_failing_commit_task_is_retried_with_backoff() -> None:
    """A retraction is retried indefinitely, and would flood the log without backoff."""
    failures, attempt = FailureTracker(), AttemptId(JOB, StageName("retract"), 0, 0)
    for pause_s in (0.0, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0):
        failures.add(SessionId(1), attempt, 100.0)
        assert failures.is_paused(JOB, attempt.stage, 99.99 + pause_s) == (pause_s > 0)
        assert not failures.is_paused(JOB, attempt.stage, 100.01 + pause_s)
    failures.keep_only(set[JobId]())
    assert not failures.of(JOB, attempt.stage, 0)


def test_open_tasks_are_ordered_without_full_scan() -> None:
    """After losing a worker with 100,000 outputs, each tick must not sort them all."""
    table = StageRecord(StageSpec(MAP, TaskKind.MAP, 50, final=False))
    for partition in range(20):
        table.assign(AttemptId(JOB, MAP, partition, 0), Token(partition + 1), SessionId(1))
    for partition in (17, 3, 11, 3, 5):
        if table.state_of(partition) is TaskState.RUNNING:
            table.end_running(table.running[partition], EndCause.LOST_WORKER)
            table.transition(partition, 2)  # type: ignore[arg-type]
    assert table.next_open(3) == [3, 5, 11]
    assert table.next_open(6) == [3, 5, 11, 17, 20, 21]


def test_heartbeat_interval_and_lease_grow_with_cluster_size() -> None:
    """Ten thousand heartbeats per second would nearly saturate the leader, and a lease must span several of them."""
    times = SessionSection()
    assert (heartbeat_ms_of(times, 10), heartbeat_ms_of(times, 10_000)) == (1_000, 20_000)
    leases = Leases(5.0)
    leases.track_only([SessionId(1)], 0.0)
    leases.ttl_s = 25.0
    leases.renew(SessionId(1), 0.0)
    assert not leases.lost(24.0) and leases.lost(25.0)


def queue_jobs(cluster: FakeCluster, count: int) -> list[JobId]:  # noqa: F811
    jobs = [job_id_from_number(number + 1) for number in range(count)]
    for number, job in enumerate(jobs):
        cluster.submit(maps=1, reduces=1, job=job, output=f"/out{number}")
    return jobs


def test_sole_job_is_not_reported_as_waiting_for_others(cluster: FakeCluster) -> None:  # noqa: F811
    """Regression test: a new cluster's first job was reported as queued behind other jobs."""
    cluster.register(0)
    (job,) = queue_jobs(cluster, 1)
    assert waiting_for(cluster.state, cluster.state.jobs[job]) == "setup of the output's staging directory"


def test_job_reports_waiting_for_module_imports(cluster: FakeCluster) -> None:  # noqa: F811
    """Installing requirements can take minutes, during which `status` must not claim that a map is running."""
    start_job(cluster, workers=1, maps=1, reduces=1)
    session, start = cluster.running("map")[0]
    job = cluster.state.jobs[JOB]

    def waits(*held: HeldAttempt) -> bool:
        cluster.leader.on_heartbeat(
            WorkerHeartbeat(session, Epoch(cluster.epoch), cluster.sequence[session], list(held)), cluster.now
        )
        status = job_status(cluster.state, job, workers=cluster.leader.workers)
        return "modules" in str(status.waiting_for)

    assert not waits()
    assert waits(HeldAttempt(start.token, running=False))
    assert not waits(HeldAttempt(start.token, running=True))


def test_only_next_queued_jobs_are_set_up_in_order(cluster: FakeCluster) -> None:  # noqa: F811
    """Each job that is set up has processes on a worker, and a few hundred would crash it."""
    cluster.register(0, slots=1)
    jobs = queue_jobs(cluster, 3 * STARTING_JOBS_MAX)
    for _ in range(3):
        cluster.tick()
    assert [start.attempt.job for _, start in cluster.running("setup")] == jobs[:STARTING_JOBS_MAX]
    assert waiting_for(cluster.state, cluster.state.jobs[jobs[0]]) == "setup of the output's staging directory"
    assert "its turn" in str(waiting_for(cluster.state, cluster.state.jobs[jobs[-1]]))
    cluster.finish_all("setup")
    for _ in range(3):
        cluster.tick()
    assert [start.attempt.job for _, start in cluster.running("map")] == jobs[:1]
    assert [start.attempt.job for _, start in cluster.running("setup")] == [jobs[STARTING_JOBS_MAX]], (
        "expected exactly one running setup"
    )
    cluster.run()
    assert all(cluster.state.jobs[job].state == "committed" for job in jobs[-3:])


def test_failing_setup_does_not_block_other_jobs(cluster: FakeCluster) -> None:  # noqa: F811
    """One unwritable output must not stall the whole queue."""
    cluster.register(0)
    jobs = queue_jobs(cluster, 2 * STARTING_JOBS_MAX)
    # The second consecutive failure starts the backoff.
    for _ in range(2):
        cluster.tick()
        cluster.tick()
        for session, start in cluster.running("setup"):
            cluster.held[session].pop(start.token)
            report(cluster, session, AttemptFailure(start.attempt, start.token, EndCause.STORAGE, "no"))
    cluster.tick()
    cluster.tick()
    assert [start.attempt.job for _, start in cluster.running("setup")] == jobs[STARTING_JOBS_MAX:]


def test_finished_commit_task_frees_no_slot(cluster: FakeCluster) -> None:  # noqa: F811
    """Otherwise a second job's map would displace the first job's reduce, and both would start their process twice."""
    session = cluster.register(0, slots=1)
    queue_jobs(cluster, 2)
    cluster.tick()
    cluster.tick()
    (_, first), (_, second) = cluster.running("setup")
    cluster.finish(session, first)
    cluster.tick()
    cluster.tick()
    assert len(cluster.running("map")) == 1
    cluster.finish(session, second)
    cluster.tick()
    cluster.tick()
    assert len(cluster.running("map")) == 1


def test_new_job_is_not_queued_behind_other_job_while_worker_is_idle(cluster: FakeCluster) -> None:  # noqa: F811
    """Regression test: assignments since the last tick were ignored, so the first map was queued for hours."""
    sessions = [cluster.register(number, slots=1) for number in range(2)]
    for number in range(2):
        cluster.submit(maps=1, reduces=5, job=job_id_from_number(number + 1), output=f"/out{number}")
        cluster.tick()
        cluster.tick(beats=False)

    # Both reports arrive between two ticks.
    for session, start in cluster.running("setup"):
        cluster.finish(session, start)
    cluster.tick()
    assert [len(cluster.state.assigned.by_session[session]) for session in sessions] == [1, 1]


def test_short_task_is_not_queued_behind_long_ones(cluster: FakeCluster) -> None:  # noqa: F811
    """Its job would have no task left for its own slot, lose that slot, and wait for a long task to finish."""
    for number in range(2):
        cluster.register(number, slots=1)
    for job, maps in ((job_id_from_number(2), 1), (JOB, 9)):
        cluster.submit(maps=maps, reduces=5, job=job, output=f"/out{maps}")
        cluster.tick()
        cluster.tick()
        cluster.finish_all("setup")
        cluster.tick()
        cluster.tick()
    ((session, start),) = (one for one in cluster.running("map") if one[1].attempt.job == JOB)
    cluster.finish(session, start)
    cluster.leader.on_report(session, [MapResult(start.attempt, start.token, 10, 1, 1, {})], 10_000, cluster.now)
    cluster.tick()
    assert [one.session for one in cluster.state.jobs[JOB].stages[MAP].attempts()] == [session] * 5


def test_fast_failures_do_not_make_healthy_workers_look_slow(cluster: FakeCluster) -> None:  # noqa: F811
    """Regression test: a healthy worker was avoided, which used up the quota needed to avoid the broken one."""
    broken, healthy, _ = (cluster.register(number) for number in range(3))
    cluster.tick()
    for task in range(500):
        attempt, token = AttemptId(JOB, MAP, task, 0), Token(task + 1)
        if task % 10 < 9:
            cluster.leader.on_report(
                broken, [AttemptFailure(attempt, token, EndCause.STORAGE, "bad disk")], 0, cluster.now
            )
        else:
            cluster.leader.on_report(healthy, [MapResult(attempt, token, 1, 1, 1, {})], 300_000, cluster.now)
    assert not cluster.leader.health.is_avoided(healthy)


def test_oldest_lost_workers_are_dropped(cluster: FakeCluster) -> None:  # noqa: F811
    """If each restart uses a new directory, the state would otherwise grow without bound."""
    for name in range(LOST_WORKERS_KEPT_MAX + 3):
        cluster.propose(EndSession(cluster.register(name), "gone"))
    cluster.tick()
    assert list(cluster.state.sessions.lost) == [f"dir{name}" for name in range(3, LOST_WORKERS_KEPT_MAX + 3)]


def test_queried_blob_is_retained_for_its_job(cluster: FakeCluster) -> None:  # noqa: F811
    """It could otherwise be dropped just before the job that references it arrives."""
    code = blob_hash(b"code")
    cluster.propose(PutChunk(code, 0, 4, b"code"))
    cluster.tick()
    cluster.now += ORPHAN_BLOB_S - 1
    cluster.leader.touch_blobs([code], cluster.now)
    cluster.now += 2
    cluster.tick()
    assert code in cluster.state.blobs.complete
    cluster.now += ORPHAN_BLOB_S
    cluster.tick()
    assert not cluster.state.blobs.names()
