"""Records kept for display: task timings, output totals, time estimates and cluster events."""

from itertools import pairwise

import msgspec
from msgspec.structs import replace

from jobrunner.master.group.membership import group_changes
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.state.commands import DrainWorkers, EndAttempts, EndSession, RegisterSession
from jobrunner.master.state.model import EVENTS_KEPT_MAX, EventLog
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.history import cluster_events
from jobrunner.master.views.jobs import job_status
from jobrunner.master.views.tasks import attempt_list, task_columns
from jobrunner.master.views.worker_status import worker_page
from jobrunner.protocol.client import GetAttempts, GetClusterEvents, GetColumns, OutputTotals
from jobrunner.protocol.cluster import MasterList, MasterMember
from jobrunner.protocol.status import Quartiles
from jobrunner.protocol.values import EndCause, HostInfo, WorkerLoad
from jobrunner.protocol.worker import AttemptFailure, MapResult, WorkerHeartbeat
from jobrunner.support.ids import SessionId, job_id_from_number
from jobrunner.support.system.clock import DurationCounts, rfc3339
from tests.support.masters.fake_cluster import JOB, MAP, FakeCluster, cluster, finish_maps, start_job  # noqa: F401


def numbers(column: bytes, size: int = 4) -> list[int]:
    return [int.from_bytes(column[at : at + size], "little") for at in range(0, len(column), size)]


def test_columns_record_task_timing_worker_and_bytes_read(cluster: FakeCluster) -> None:  # noqa: F811
    """They are the only record of a task once its worker is gone."""
    start_job(cluster, workers=1, maps=2, reduces=1)
    (session, first), (_, second) = cluster.running("map")
    cluster.wall_ms = 6_000
    done = MapResult(first.attempt, first.token, 10, 1, 5_000, {}, ran_ms=3_000, read_bytes=1 << 20)
    cluster.report(session, done)
    page = task_columns(cluster.state, GetColumns(JOB, MAP))
    columns = page.columns
    assert (page.tasks, page.began_at, list(columns.state)) == (2, rfc3339(1_000), [2, 1])
    assert (numbers(columns.began_ms), numbers(columns.ran_ms)) == ([2_000, 0], [3_000, 0])
    assert (numbers(columns.worker, 2), numbers(columns.read_kib)) == ([0, 0], [1_024, 0])
    assert numbers(columns.written_kib) == [5, 0]
    (info,) = attempt_list(cluster.state, GetAttempts(JOB, first.attempt.task), bytes_max=1_000).attempts
    assert (info.began_ms, info.ended_ms, info.worker_id) == (3_000, 6_000, 0)
    assert job_status(cluster.state, cluster.state.jobs[JOB]).stages[0].run_s == Quartiles(4.096, 4.096, 4.096)
    assert encode_state(decode_state(encode_state(cluster.state))) == encode_state(cluster.state)
    cluster.finish(session, second)


def test_advice_knows_how_long_tasks_have_been_running(cluster: FakeCluster) -> None:  # noqa: F811
    """No event marks the moment at which the only task of a job has run for long."""
    start_job(cluster, workers=2, maps=1, reduces=1)
    job = cluster.state.jobs[JOB]
    job.submit = replace(job.submit, is_split_by_size=True)
    assert job_status(cluster.state, job, now_ms=2_000).advice == ()
    (advice,) = job_status(cluster.state, job, now_ms=7_000).advice
    assert str(advice) == "This job has 1 map task for 4 slots. To use all slots, run it with mappers=4 (--mappers 4)."


def test_attempt_start_time_is_not_before_assignment(cluster: FakeCluster) -> None:  # noqa: F811
    """Reports can be delayed by an election, and clocks can jump."""
    start_job(cluster, workers=1, maps=1, reduces=1)
    ((session, start),) = cluster.running("map")
    cluster.report(session, MapResult(start.attempt, start.token, 10, 1, 1, {}, ran_ms=1 << 40))
    columns = task_columns(cluster.state, GetColumns(JOB, MAP)).columns
    assert (numbers(columns.began_ms), numbers(columns.ran_ms)) == ([0], [(1 << 32) - 1])


def test_failed_attempt_keeps_input_record_and_times(cluster: FakeCluster) -> None:  # noqa: F811
    """The offending record is the first thing that a user looks for."""
    start_job(cluster, workers=1, maps=1, reduces=1)
    ((session, start),) = cluster.running("map")
    cluster.wall_ms = 4_000
    failed = AttemptFailure(start.attempt, start.token, EndCause.EXCEPTION, "boom", record="BAD row 501", ran_ms=1_500)
    cluster.propose(EndAttempts(session, [failed]))
    asked = GetAttempts(JOB, start.attempt.task, failed_only=True)
    (info,) = attempt_list(cluster.state, asked, bytes_max=1_000).attempts
    assert (info.record, info.began_ms, info.ended_ms, info.worker_id) == ("BAD row 501", 2_500, 4_000, 0)


def test_running_attempts_are_listed_page_by_page(cluster: FakeCluster) -> None:  # noqa: F811
    start_job(cluster, workers=2, maps=4, reduces=1)
    (session, failing), finishing, *_ = cluster.running("map")
    cluster.propose(EndAttempts(session, [AttemptFailure(failing.attempt, failing.token, EndCause.EXCEPTION, "boom")]))
    cluster.finish(*finishing)
    everything = attempt_list(cluster.state, GetAttempts(JOB), bytes_max=100_000).attempts
    running = [info for info in everything if info.state == "running"]
    assert 2 <= len(running) <= len(everything) - 2

    first = attempt_list(cluster.state, GetAttempts(JOB, limit=1, running_only=True), bytes_max=100_000)
    rest = attempt_list(cluster.state, GetAttempts(JOB, after=first.next, running_only=True), bytes_max=100_000)
    assert (first.attempts, rest.attempts) == (running[:1], running[1:])


def test_job_totals_cover_sealed_partitions(cluster: FakeCluster) -> None:  # noqa: F811
    """The job list shows how much each job wrote without reading its output."""
    start_job(cluster, maps=2, reduces=3)
    finish_maps(cluster)
    session, start = cluster.running("reduce")[0]
    cluster.finish(session, start)
    assert job_status(cluster.state, cluster.state.jobs[JOB]).written == OutputTotals()
    cluster.run()
    assert job_status(cluster.state, cluster.state.jobs[JOB]).written == OutputTotals(3, 3, 3)


def test_jobs_ahead_are_those_with_most_slots(cluster: FakeCluster) -> None:  # noqa: F811
    """A waiting user wants to know which jobs occupy the cluster."""
    start_job(cluster, workers=1, maps=4, reduces=1)
    other = job_id_from_number(8)
    cluster.submit(job=other, output="/other")
    for _ in range(3):
        cluster.tick()
        cluster.finish_all("setup")
    (ahead,) = job_status(cluster.state, cluster.state.jobs[other]).ahead
    assert (ahead.id, ahead.name, ahead.slots) == (JOB, "wc", 2)
    assert job_status(cluster.state, cluster.state.jobs[JOB]).ahead == ()


def register(cluster: FakeCluster, directory: str, number: int, host: str) -> int:  # noqa: F811
    """Register a worker and return its assigned number."""
    command = RegisterSession(directory, "p", number, f"{host}:1", 1, HostInfo(host, "b", "n"), 1)
    id = cluster.propose(command)
    assert isinstance(id, int)
    return cluster.state.sessions.live[SessionId(id)].name


def test_workers_on_different_machines_get_different_numbers(cluster: FakeCluster) -> None:  # noqa: F811
    """Each machine numbers its workers from 0, so draining worker 0 would otherwise drain one on every machine."""
    assert [register(cluster, "a", 0, "ha"), register(cluster, "b", 0, "hb"), register(cluster, "c", 0, "hc")] == [
        0,
        1,
        2,
    ]
    (second,) = (one.id for one in cluster.state.sessions.live.values() if one.directory == "b")
    cluster.propose(EndSession(second, "silent"))
    assert register(cluster, "b", 0, "hb") == 1  # Unchanged.
    assert register(cluster, "new", 2, "hc") == 2  # The same machine with a new disk.


def test_event_log_records_worker_joins_and_losses_with_cause(cluster: FakeCluster) -> None:  # noqa: F811
    """Without the cause, an operator would have to search the logs of every machine."""
    session = cluster.register(0)
    cluster.propose(DrainWorkers([session], True, "new kernel"))
    cluster.propose(DrainWorkers([session], True, "again"))
    cluster.propose(DrainWorkers([session], False, ""))
    cluster.propose(EndSession(session, "no heartbeat for 5 s"))
    found = cluster_events(cluster.state, GetClusterEvents())
    assert [(event.who, event.what, event.cause) for event in found.events] == [
        ("worker 0 (w0)", "joined", None),
        ("worker 0 (w0)", "draining", "new kernel"),
        ("worker 0 (w0)", "resumed", None),
        ("worker 0 (w0)", "lost", "no heartbeat for 5 s"),
    ]
    assert [event.number for event in cluster_events(cluster.state, GetClusterEvents(after=3)).events] == [4]
    assert [info.reason for info in worker_page(cluster.state, set())[0]] == ["no heartbeat for 5 s"]


def test_leader_records_its_election_once(cluster: FakeCluster) -> None:  # noqa: F811
    """An election is the first suspect after a brief slowdown."""
    limits = LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=3, master="master 1 (h:1)")
    cluster.leader = Controller(cluster.leader.epoch, 0.0, limits)
    cluster.tick()
    cluster.tick()
    assert [(event.who, event.what) for event in cluster.state.event_log.events] == [
        ("master 1 (h:1)", "became leader")
    ]


def test_event_log_records_membership_changes() -> None:
    """A group that has lost a member tolerates fewer further failures."""
    old, new = (MasterMember(1, member, f"{member}:1", votes=True) for member in ("a", "b"))
    learner = msgspec.structs.replace(new, votes=False)
    steps = [MasterList(0, [old]), MasterList(1, [old, learner]), MasterList(2, [old, new]), MasterList(3, [new])]
    changes = [event for pair in pairwise(steps) for event in group_changes(*pair)]
    assert [(event.who, event.what) for event in changes] == [
        ("master 1 (b:1)", "joined as a learner"),
        ("master 1 (b:1)", "votes"),
        ("master 1 (a:1)", "removed"),
    ]


def test_duration_quantile_is_rounded_up() -> None:
    """Users notice even one slow sync in a hundred."""
    durations = DurationCounts()
    assert durations.quantile_ms(0.99) is None
    for seconds in [0.0007] * 99 + [9.0]:
        durations.add(seconds)
    assert (durations.quantile_ms(0.99), durations.quantile_ms(1.0)) == (1.0, None)


def test_event_log_evicts_oldest_events() -> None:
    """A flapping worker must not exhaust the masters' memory."""
    log = EventLog()
    for number in range(EVENTS_KEPT_MAX + 5):
        log.add(number, "worker 0", "joined")
    assert (len(log.events), log.events[0].number, log.count) == (EVENTS_KEPT_MAX, 6, EVENTS_KEPT_MAX + 5)


def test_leader_tracks_worker_load_until_worker_is_lost(cluster: FakeCluster) -> None:  # noqa: F811
    """This reveals a full disk before tasks start failing."""
    session = cluster.register(0)
    load = WorkerLoad(1, 2, 3, 4, 0.5)
    heartbeat = WorkerHeartbeat(session, cluster.leader.epoch, 0, [])
    cluster.leader.on_heartbeat(msgspec.structs.replace(heartbeat, load=load), 0.0)
    cluster.leader.on_heartbeat(heartbeat, 0.0)
    cluster.tick()
    assert worker_page(cluster.state, set(), {}, cluster.leader.loads)[0][0].load == load
    cluster.propose(EndSession(session, "gone"))
    cluster.tick()
    assert cluster.leader.loads == {}
