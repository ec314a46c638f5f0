"""A master's metrics. Only the leader reports cluster-wide values, so that sums across masters are correct."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from types import MappingProxyType

from prometheus_client.core import Metric

from jobrunner.cluster.web.api.events import STREAMS
from jobrunner.cluster.web.monitoring.metrics import build_info, counter, durations, gauge, histogram
from jobrunner.consensus.core.interfaces import RoleName
from jobrunner.master.leader.controller import Controller
from jobrunner.master.service.server import MasterParts
from jobrunner.master.state.model import EndedTotals, MasterState, NameTotals
from jobrunner.master.state.tasks import COMMIT_KINDS
from jobrunner.protocol.client import JobState
from jobrunner.protocol.status import WorkerState
from jobrunner.support.errors import NotLeader
from jobrunner.support.system.clock import DurationCounts

# Batch sizes between yields to the event loop.
_JOBS_BATCH = 25
_LOCKS_BATCH = 1_000
_NAMES_MAX = 200
_OTHER = "other"


async def master_metrics(
    parts: MasterParts, requests: Mapping[tuple[str, str], DurationCounts] = MappingProxyType({})
) -> Iterable[Metric]:
    """Collect this master's metrics. `requests` holds request durations by route and status."""
    status = parts.driver.status()
    usage = parts.driver.usage()
    metrics = [
        build_info(),
        gauge("master_is_leader", "1 if this master is the leader.", status.role == RoleName.LEADER),
        gauge("raft_applied_index", "Index of the last log entry applied by this master.", status.applied_index),
        gauge("raft_log_bytes", "Size of the log on this master's disk, without snapshots.", usage.log_bytes),
        gauge("raft_peer_connected", "1 if this master is connected to the peer.",
              {(str(master_id),): float(up) for master_id, up in parts.roster.connected().items()}, ("peer",)),
        counter("raft_elections", "Elections started by this master.", usage.elections),
        durations("raft_sync_duration_seconds", "Time to write and sync log entries.", {(): usage.sync_times}),
        durations("http_request_duration_seconds", "REST request duration, excluding event streams.",
                  requests, ("route", "status")),
        gauge("event_streams", "Open event streams.", STREAMS.count),
    ]  # fmt: skip

    try:
        controller = parts.master.require_leader()
    except NotLeader:
        return metrics
    return chain(metrics, await _cluster_metrics(parts, controller))


async def _cluster_metrics(parts: MasterParts, controller: Controller) -> Iterable[Metric]:
    state = parts.master.state
    settings = parts.config.settings.web
    totals = state.totals.copy()
    metrics = [*_worker_metrics(parts, controller), *_notification_metrics(state), *_ended_job_metrics(state)]
    metrics += await _job_metrics(state, totals, parts.master.wall_ms() - settings.stalled_ms)
    metrics += await _lock_metrics(state)
    return chain(metrics, _attempt_metrics(totals), _metrics_by_job_name(totals))


async def _job_metrics(state: MasterState, totals: EndedTotals, stalled_before_ms: int) -> list[Metric]:
    """Return metrics for unfinished jobs, and add the attempts of jobs not yet cleaned up to `totals`."""
    jobs = Counter({(name,): 0 for name in ("queued", "running", "committing")})
    tasks = Counter({(kind, name): 0 for kind in ("map", "reduce") for name in ("open", "running", "done")})
    stalled = 0

    for position, job in enumerate(list(state.active.values())):
        if position % _JOBS_BATCH == 0:
            await asyncio.sleep(0)
        totals.add_attempts(job)
        if job.ended:
            continue

        jobs[str(job.state),] += 1
        if job.state != JobState.QUEUED and job.history.latest_ms <= stalled_before_ms:
            stalled += 1

        for stage in job.stages.values():
            kind = str(stage.spec.kind)
            tasks[kind, "open"] += stage.open_count  # Neither running nor done.
            tasks[kind, "running"] += len(stage.running)
            tasks[kind, "done"] += stage.done

    return [
        gauge("jobs", "Unfinished jobs.", jobs, ("state",)),
        gauge("tasks", "Tasks of unfinished jobs.", tasks, ("kind", "state")),
        gauge("jobs_stalled", "Running jobs with no activity for web.stalled_ms.", stalled),
    ]


def _ended_job_metrics(state: MasterState) -> Iterator[Metric]:
    ended = {(name,): 0.0 for name in ("committed", "failed", "killed")}
    ended |= {(name,): float(count) for name, count in state.ended_counts.items()}
    yield counter("jobs_ended", "Jobs that have ended.", ended, ("state",))


def _notification_metrics(state: MasterState) -> Iterator[Metric]:
    # Report every subscribed sink, even an idle one.
    zeros = {(sink,): 0.0 for sink in state.outbox.wanted}
    pending = Counter((event.sink,) for notifications in state.outbox.pending.values() for event in notifications)
    given_up = {(sink,): count for sink, count in state.outbox.given_up.items()}
    yield gauge("notifications_pending", "Notifications awaiting delivery.", zeros | pending, ("sink",))
    yield counter("notifications_failed", "Notifications dropped after failed delivery.", zeros | given_up, ("sink",))


def _worker_metrics(parts: MasterParts, controller: Controller) -> Iterator[Metric]:
    state = parts.master.state
    suspects = parts.master.suspects()  # The workers whose heartbeats are late.
    workers = Counter({(worker_state.value,): 0 for worker_state in WorkerState if worker_state != WorkerState.LOST})
    for id, session in state.sessions.live.items():
        is_draining = state.sessions.is_draining(session)
        # The scheduler avoids a worker that it considers faulty or slow.
        is_avoided = controller.health.is_avoided(id)
        if id in suspects:
            worker_state = WorkerState.SUSPECT
        elif is_draining:
            worker_state = WorkerState.DRAINING
        elif is_avoided:
            worker_state = WorkerState.AVOIDED
        else:
            worker_state = WorkerState.LIVE
        workers[worker_state.value,] += 1

    busy = sum(state.assigned.slots.queues.values())
    slots = {("busy",): busy, ("free",): state.assigned.slots_total - busy}
    yield gauge("workers", "Workers with a session.", workers, ("state",))
    yield gauge("slots", "Slots of all workers.", slots, ("state",))


async def _lock_metrics(state: MasterState) -> list[Metric]:
    modes = Counter({("exclusive",): 0, ("shared",): 0})
    waiters = 0
    locks = iter(list(state.service.names.locks.values()))
    while batch := list(islice(locks, _LOCKS_BATCH)):
        for lock in batch:
            modes.update(("shared" if holder.shared else "exclusive",) for holder in lock.holders.values())
            waiters += len(lock.waiters)
        await asyncio.sleep(0)
    return [
        gauge("locks", "Locks held by clients.", modes, ("mode",)),
        gauge("lock_waiters", "Clients waiting for a lock.", waiters),
    ]


def _attempt_metrics(totals: EndedTotals) -> Iterator[Metric]:
    ended = {
        (str(kind), str(cause)): count for kind, tally in totals.attempts.items() for cause, count in tally.ends.items()
    }
    yield counter("attempts_ended", "Attempts that have ended.", ended, ("kind", "cause"))
    times = {
        (str(kind),): (tally.run_times, tally.run_ms / 1000)
        for kind, tally in totals.attempts.items()
        if tally.run_times and kind not in COMMIT_KINDS
    }
    buckets = max((len(counts) for counts, _ in times.values()), default=1)
    # Bucket N counts durations below 2^N ms.
    bounds = [2**power / 1000 for power in range(buckets - 1)]
    yield histogram("attempt_duration_seconds", "Duration of successful attempts.", times, bounds, ("kind",))


def _metrics_by_job_name(totals: EndedTotals) -> Iterator[Metric]:
    """Yield metrics per job name. Beyond `_NAMES_MAX`, the least recently finished names are merged into "other"."""
    names = list(totals.names.items())
    merged: dict[tuple[str, ...], NameTotals] = {}
    for position, (name, states) in enumerate(names):
        if len(names) - position <= _NAMES_MAX:
            label = name
        else:
            label = _OTHER
        for state, runs in states.items():
            previous = merged.get((label, str(state)), NameTotals())
            latest = max(previous, runs, key=lambda candidate: candidate.ended_ms)
            merged[label, str(state)] = NameTotals(previous.count + runs.count, latest.ended_ms, latest.ran_ms)

    labels = ("name", "state")
    counts = {key: total.count for key, total in merged.items()}
    ends = {key: total.ended_ms / 1000 for key, total in merged.items()}
    run_times = {key: total.ran_ms / 1000 for key, total in merged.items()}

    yield counter("job_runs", "Finished jobs by name.", counts, labels)
    yield gauge("job_last_end_timestamp_seconds", "End time of the last job with this name.", ends, labels)
    yield gauge(
        "job_last_duration_seconds", "Time from submission to end of the last job with this name.", run_times, labels
    )
