"""Metrics of a master. Each master speaks for itself, and only the leader for the cluster, so that sums are right."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from types import MappingProxyType

from prometheus_client.core import Metric

from jobrunner.clock import DurationCounts
from jobrunner.errors import NotLeader
from jobrunner.master.leader.controller import Controller
from jobrunner.master.service.server import MasterParts
from jobrunner.master.state.model import EndedTotals, MasterState, NameTotals
from jobrunner.master.state.tasks import COMMIT_KINDS
from jobrunner.protocol.client import JobState
from jobrunner.raft.core.interfaces import RoleName
from jobrunner.web.events import STREAMS
from jobrunner.web.metrics import build_info, counter, durations, gauge, histogram

_JOBS_AT_ONCE, _LOCKS_AT_ONCE = 25, 1_000  # Then the master does other work.
_OTHER = "other"


async def master_metrics(
    parts: MasterParts, requests: Mapping[tuple[str, str], DurationCounts] = MappingProxyType({})
) -> Iterable[Metric]:
    """`requests` has the times of requests by route and status."""
    status = parts.driver.status()
    usage = parts.driver.usage()
    metrics = [
        build_info(),
        gauge("master_leads", "1 if this master leads.", status.role == RoleName.LEADER),
        gauge("raft_applied_index", "Last entry of the log that this master has applied.", status.applied_index),
        gauge("raft_log_bytes", "Size of the log on this master's disk, without snapshots.", usage.log_bytes),
        gauge("raft_peer_connected", "1 if this master is connected to the other one.",
              {(str(slot),): float(up) for slot, up in parts.roster.connected().items()}, ("peer",)),
        counter("raft_elections", "Elections that this master began.", usage.elections),
        durations("raft_sync_duration_seconds", "Time to write and sync entries of the log.", {(): usage.sync_times}),
        durations("http_request_duration_seconds", "Time to answer requests for REST, without streams of events.",
                  requests, ("route", "status")),
        gauge("event_streams", "Pages that follow events here.", STREAMS.count),
    ]  # fmt: skip
    try:
        controller = parts.master.leading()
    except NotLeader:
        return metrics
    return chain(metrics, await _of_cluster(parts, controller))


async def _of_cluster(parts: MasterParts, controller: Controller) -> Iterable[Metric]:
    state, settings = parts.master.state, parts.config.settings.web
    totals = state.totals.copy()
    metrics = [*_workers(parts, controller), *_notices(state), *_ended(state)]
    metrics += await _jobs(state, totals, parts.master.wall_ms() - settings.stalled_ms)
    metrics += await _locks(state)
    return chain(metrics, _attempts(totals), _names(totals, settings.metric_names_max))


async def _jobs(state: MasterState, totals: EndedTotals, stalled_before_ms: int) -> list[Metric]:
    """Return the metrics of jobs that have not ended. Add to `totals` the attempts of all that are not cleaned up."""
    jobs = Counter({(of,): 0 for of in ("queued", "running", "committing")})
    tasks = Counter({(kind, of): 0 for kind in ("map", "reduce") for of in ("open", "running", "done")})
    stalled = 0
    for position, job in enumerate(list(state.active.values())):
        if position % _JOBS_AT_ONCE == 0:
            await asyncio.sleep(0)
        totals.add_attempts(job)
        if job.ended:
            continue
        jobs[str(job.state),] += 1
        stalled += job.state != JobState.QUEUED and job.story.latest_ms <= stalled_before_ms
        for stage in job.stages.values():
            kind = str(stage.spec.kind)
            tasks[kind, "open"] += stage.open_count
            tasks[kind, "running"] += len(stage.running)
            tasks[kind, "done"] += stage.done
    return [
        gauge("jobs", "Jobs that have not ended.", jobs, ("state",)),
        gauge("tasks", "Tasks of jobs that have not ended.", tasks, ("kind", "state")),
        gauge("jobs_stalled", "Running jobs of which nothing has started or ended for web.stalled_ms.", stalled),
    ]


def _ended(state: MasterState) -> Iterator[Metric]:
    ended = {(of,): 0.0 for of in ("committed", "failed", "killed")}
    ended |= {(of,): float(count) for of, count in state.ended_counts.items()}
    yield counter("jobs_ended", "Jobs that have ended.", ended, ("state",))


def _notices(state: MasterState) -> Iterator[Metric]:
    none = {(sink,): 0.0 for sink in state.outbox.wanted}
    pending = Counter((one.sink,) for notices in state.outbox.pending.values() for one in notices)
    given_up = {(sink,): count for sink, count in state.outbox.given_up.items()}
    yield gauge("notices_pending", "Notices that their sinks have not taken yet.", none | pending, ("sink",))
    yield counter("notices_failed", "Notices that were given up.", none | given_up, ("sink",))


def _workers(parts: MasterParts, controller: Controller) -> Iterator[Metric]:
    state, suspects = parts.master.state, parts.master.suspects()
    workers = Counter({(of,): 0 for of in ("live", "suspect", "draining", "avoided")})
    for id, session in state.sessions.live.items():
        is_draining, is_avoided = state.sessions.is_draining(session), controller.health.is_avoided(id)
        of = "suspect" if id in suspects else "draining" if is_draining else "avoided" if is_avoided else "live"
        workers[of,] += 1
    busy = sum(state.assigned.slots.queues.values())
    slots = {("busy",): busy, ("free",): state.assigned.slots_total - busy}
    yield gauge("workers", "Workers with a session.", workers, ("state",))
    yield gauge("slots", "Slots of all workers.", slots, ("state",))


async def _locks(state: MasterState) -> list[Metric]:
    modes, waiters = Counter({("exclusive",): 0, ("shared",): 0}), 0
    locks = iter(list(state.service.names.locks.values()))
    while some := list(islice(locks, _LOCKS_AT_ONCE)):
        for lock in some:
            modes.update(("shared" if one.shared else "exclusive",) for one in lock.holders.values())
            waiters += len(lock.waiters)
        await asyncio.sleep(0)
    return [
        gauge("locks", "Locks that clients hold.", modes, ("mode",)),
        gauge("lock_waiters", "Clients that wait for a lock.", waiters),
    ]


def _attempts(totals: EndedTotals) -> Iterator[Metric]:
    ended = {
        (str(kind), str(cause)): count for kind, one in totals.attempts.items() for cause, count in one.ends.items()
    }
    yield counter("attempts_ended", "Attempts that have ended.", ended, ("kind", "cause"))
    times = {(str(kind),): (one.run_times, one.run_ms / 1000) for kind, one in totals.attempts.items()
             if one.run_times and kind not in COMMIT_KINDS}  # fmt: skip
    buckets = max((len(counts) for counts, _ in times.values()), default=1)
    bounds = [2**power / 1000 for power in range(buckets - 1)]  # Bucket N has times below 2^N ms.
    yield histogram("attempt_duration_seconds", "Run times of attempts that succeeded.", times, bounds, ("kind",))


def _names(totals: EndedTotals, names_max: int) -> Iterator[Metric]:
    """Tell about each name of jobs. Those that have not ended for longest count as one name."""
    names = list(totals.names.items())
    found: dict[tuple[str, ...], NameTotals] = {}
    for position, (name, states) in enumerate(names):
        shown = name if len(names) - position <= names_max else _OTHER
        for state, one in states.items():
            before = found.get((shown, str(state)), NameTotals())
            latest = max(before, one, key=lambda each: each.ended_ms)
            found[shown, str(state)] = NameTotals(before.count + one.count, latest.ended_ms, latest.ran_ms)
    labels = ("name", "state")
    yield counter("job_runs", "Jobs of this name that have ended.",
                  {of: one.count for of, one in found.items()}, labels)  # fmt: skip
    yield gauge("job_last_end_timestamp_seconds", "When the last job of this name ended.",
                {of: one.ended_ms / 1000 for of, one in found.items()}, labels)  # fmt: skip
    yield gauge("job_last_duration_seconds", "How long it took, from its submission.",
                {of: one.ran_ms / 1000 for of, one in found.items()}, labels)  # fmt: skip
