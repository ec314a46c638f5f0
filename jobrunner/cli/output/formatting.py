"""Pure functions that format jobs, clusters, locks, keys and event histories as JSON or human-readable text."""

import base64
import json
import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

import msgspec

from jobrunner.client.launch.progress_lines import progress_parts, reason_lines, stage_text, waiting_text
from jobrunner.protocol.advice import SKEW_FACTOR
from jobrunner.protocol.client import Edge, EdgeKind, JobError
from jobrunner.protocol.locks import KeyChange, KeyValue, LockInfo, LockList
from jobrunner.protocol.run_report import RunReport, describe_no_op_run, with_cache_counts
from jobrunner.protocol.status import (
    ClusterHistory,
    ClusterInfo,
    ConsensusInfo,
    JobHistory,
    JobHistoryEntry,
    JobSkew,
    JobStatus,
    StageStatus,
    TaskResources,
    WorkerState,
    describe_totals,
    public_fields,
    public_form,
    trial_warning_of,
)
from jobrunner.protocol.values import DEFAULT_QUEUE, EndCause, Priority
from jobrunner.support.encoding.terminal import escape_controls
from jobrunner.support.error_text import counted
from jobrunner.support.ids import AttemptId
from jobrunner.support.spec.file_counts import describe_calls
from jobrunner.support.system.clock import parse_rfc3339

if TYPE_CHECKING:
    from jobrunner.cluster.ray.launch import ActorInfo, RayStatus


def ray_object(ray: "RayStatus") -> dict[str, object]:
    return {
        "address": ray.address,
        "namespace": ray.namespace,
        "reachable": ray.reachable,
        "quorum_survives_node_loss": ray.quorum_survives_node_loss,
        "draining_nodes": {node: _rounded_seconds(left_s) for node, left_s in ray.draining.items()},
        "actors": [_actor_object(actor) for actor in ray.actors],
    }


def _rounded_seconds(left_s: float) -> float | None:
    """Round the time left, or return None if Ray reported no deadline."""
    if math.isinf(left_s):
        return None
    return round(left_s, 1)


def _actor_object(actor: "ActorInfo") -> dict[str, object]:
    status = actor.status
    if status is None:
        return {"name": actor.name, "placed": False}
    return {
        "name": actor.name,
        "placed": True,
        "node": status.node,
        "host": status.host,
        "actor_pid": status.actor_pid,
        "pid": status.pid or None,
        "starts": status.starts,
        "exit_status": status.status,
    }


def ray_lines(ray: "RayStatus") -> list[str]:
    if not ray.reachable:
        return [f"Ray at {ray.address} is unreachable: daemons keep running, but are not restarted until it is back"]

    lines = [f"Ray at {ray.address}, namespace {ray.namespace}"]
    waiting = [actor.name for actor in ray.actors if actor.status is None]
    if waiting:
        lines.append(f"warning: not placed on a node: {', '.join(waiting)}")

    stopped = [actor.name for actor in ray.actors if actor.status is not None and not actor.status.pid]
    if stopped:
        lines.append(f"warning: placed, but its daemon is not running: {', '.join(stopped)}")

    for node, left_s in ray.draining.items():
        affected = [actor.name for actor in ray.actors if actor.status is not None and actor.status.node == node]
        if not affected:
            continue
        when = ""
        if not math.isinf(left_s):
            when = f" in {left_s:.0f} s"
        lines.append(f"warning: Ray is draining node {node}{when}: {', '.join(affected)}")

    if ray.quorum_survives_node_loss is False:
        lines.append("warning: the loss of one node may stop the cluster until it is back: masters share nodes")

    return lines


def to_json(value: object) -> str:
    """Return ASCII-only JSON, which is printable in any stdout encoding. Structs become objects."""
    return json.dumps(msgspec.to_builtins(public_form(value)), indent=2)


def cluster_object(info: ClusterInfo, ray: "RayStatus | None" = None) -> object:
    """Return the JSON object for `cluster status`. The "ray" key is present only for clusters on Ray."""
    fields = {name: value for name, value in public_fields(info).items() if name != "next"}  # Omit the page cursor.
    if ray is None:
        return fields
    return {**fields, "ray": ray_object(ray)}


_RECORD_CHARS_MAX = 100

# A shorter phase would show as 0.0.
_PHASE_MIN_S = 0.05


def job_summary_line(status: JobStatus) -> str:
    if reason := describe_no_op_run(status.report):
        return reason
    seconds = ""
    if status.finished_at is not None:
        seconds = f" in {_seconds_between(status.submitted_at, status.finished_at):.1f} s"
    trial = ""
    if note := trial_warning_of(status):
        trial = f", {note}"
    return f"job {status.id} {status.state.value}{seconds}{trial}: its output is {status.output}"


def _seconds_between(start: str, end: str) -> float:
    """Return the seconds between two times, which may come from different clocks."""
    return max(0, parse_rfc3339(end) - parse_rfc3339(start)) / 1000


def status_text(status: JobStatus, now_ms: int | None = None) -> str:
    """Return the text of `jobrunner status JOB`. `now_ms` is the local wall-clock time."""
    state = status.state.value
    if waiting := waiting_text(status, now_ms) or status.waiting_for:
        state += f", waiting for {waiting}"

    submitted = status.submitted_at
    if status.user:
        submitted += f" by {status.user}"

    lines = [
        f"job        {status.id} ({status.name})",
        f"state      {state}",
        *_progress_lines(status),
        f"output     {status.output}",
        f"submitted  {submitted}",
        *_submission_lines(status),
        *_io_lines(status),
        *(f"warning    {text}" for text in status.warnings),
        *(f"excluded   {worker}" for worker in status.excluded),
        *_resource_lines(status),
    ]
    if status.finished_at is not None:
        lines.append(f"finished   {status.finished_at}")

    # In a linear chain, each stage reads the one printed above it.
    shows_edges = not _is_chain(status.stages)
    for stage in status.stages:
        lines += _stage_lines(stage, shows_edges=shows_edges)

    if status.skew:
        lines += _skew_lines(status.skew)
    lines += _statistics_lines(status)

    if status.report:
        lines.append(f"report     {_report_text(with_cache_counts(status.report, status.counters))}")
    lines += [f"advice     {advice}" for advice in status.advice]
    if status.error:
        lines.append(f"error      {error_line(status.error)}")

    return "\n".join(lines)


def _report_text(report: RunReport) -> str:
    counts = {
        "read": report.rows_read,
        "inserted": report.rows_inserted,
        "updated": report.rows_updated,
        "deleted": report.rows_deleted,
        "rejected": report.rows_rejected,
    }
    parts = [report.outcome.value]
    if rows := ", ".join(f"{count} {name}" for name, count in counts.items() if count):
        parts.append(f"rows: {rows}")
    if report.cache_hits or report.cache_calls:
        parts.append(f"cache: {report.cache_hits} hits, {report.cache_calls} calls")
    if report.table_version is not None:
        parts.append(f"table version {report.table_version}")
    return "; ".join(parts)


def _progress_lines(status: JobStatus) -> Iterator[str]:
    if parts := progress_parts(status.progress):
        yield f"progress   {'; '.join(parts)}"
    for line in reason_lines(status.progress):
        yield f"failed     {line}"


def _submission_lines(status: JobStatus) -> Iterator[str]:
    if status.job_id is not None:
        yield f"job_id     {escape_controls(status.job_id)}"
    if status.command:
        yield f"command    {status.command}"
    for name, value in status.params.items():
        yield f"param      {name} = {value}"


def _io_lines(status: JobStatus) -> Iterator[str]:
    if status.sources:
        yield f"reads      {', '.join(status.sources)}"
    written = status.written
    if written.files:
        records = counted(written.records, "record")
        yield f"wrote      {records}, {written.bytes} bytes in {counted(written.files, 'file')}"
    if traffic := status.traffic:
        requests = f"{counted(traffic.requests, 'request')} ({traffic.retries} retried)"
        transferred = f"{traffic.read_bytes} bytes read, {traffic.written_bytes} written"
        yield f"store      {requests}, {transferred}, {traffic.wait_ms / 1000:.1f} s of waiting"


def _resource_lines(status: JobStatus) -> Iterator[str]:
    """Describe a job's share of the cluster, its lock and its resources, where they are not the default."""
    sharing = []
    if status.queue != DEFAULT_QUEUE:
        sharing.append(f"queue {status.queue}")
    if status.priority != Priority.NORMAL:
        sharing.append(f"priority {status.priority.value}")
    if status.slots_max:
        sharing.append(f"at most {counted(status.slots_max, 'slot')}")
    if sharing:
        yield f"sharing    {', '.join(sharing)}"
    if status.lock:
        yield f"lock       {status.lock.name} at {status.lock.service}: {status.lock.state}"
    if status.resources != TaskResources():
        yield f"resources  {status.resources} for each task"
    for stage in status.stages:
        if stage.resources != status.resources:
            yield f"resources  {str(stage.resources) or 'one slot'} for each task of {stage.name}"


def _stage_lines(stage: StageStatus, *, shows_edges: bool) -> Iterator[str]:
    head = stage_text(stage, name_width=10)
    attempt_counts = [f"{name} {count}" for name, count in stage.attempts.items() if count]
    if attempt_counts:
        head += f"; attempts: {', '.join(attempt_counts)}"
    yield head
    indent = " " * 11
    if stage.label:
        yield f"{indent}runs {stage.label}"
        if stage.done:
            yield indent + describe_totals(stage)
    yield from (f"{indent}{function}" for function in stage.functions)
    links = [f"reads {edge.source} ({edge.kind.replace('_', '-')})" for edge in stage.edges]
    if stage.output:
        links.append(f"writes output {stage.output}")
    if links and shows_edges:
        yield indent + ", ".join(links)


def _statistics_lines(status: JobStatus) -> Iterator[str]:
    for kind, phases in status.phases.items():
        spent = [f"{name} {phase.seconds:.1f}" for name, phase in phases.items() if phase.seconds >= _PHASE_MIN_S]
        if spent:
            yield f"seconds    {kind}: {', '.join(spent)} (winning attempts)"
    for name, value in status.counters.items():
        yield f"counter    {name} = {value}"
    for file, count in status.notes.bad_records.items():
        yield f"skipped    {counted(count, 'bad record')} in {file}"
    for function, counts in status.notes.failed_calls.items():
        yield f"rejected   {describe_calls(function, counts)}"
    for file, count in status.notes.undecodable_lines.items():
        yield f"encoding   {counted(count, 'undecodable line')} in {file}"


def _skew_lines(skew: JobSkew) -> list[str]:
    median = skew.median_bytes
    lines = []
    for skewed in skew.partitions:
        if skewed.bytes >= SKEW_FACTOR * max(1, median):
            size = f"{skewed.bytes} bytes, {skewed.rows} rows"
            text = f"partition {skewed.partition} has {size}; the median has {median} bytes"
            if skewed.parts:
                text += f"; reduced in {skewed.parts} parts"
            lines.append(f"skew       {text}")
    lines += [f"heavy key  {key.key} about {counted(key.rows, 'row')} of map output" for key in skew.keys]
    return lines


def error_line(error: JobError) -> str:
    where = ""
    if error.attempt or error.task:
        where = f" in {error.attempt or error.task}"
    position = ""
    if error.input and error.input.place:
        position = f", at {error.input.place} of {error.input.url}"
    elif error.input:
        position = f", in {error.input.url}"
    record = ""
    if error.record:
        ellipsis = "..." if len(error.record) > _RECORD_CHARS_MAX else ""
        record = f" ({error.record[:_RECORD_CHARS_MAX] + ellipsis!r})"
    return f"{error.kind}{where}{position}{record}: {error.message}"


def jobs_text(jobs: Sequence[JobStatus], *, long: bool = False, now_ms: int | None = None) -> str:
    """Return the table of `jobrunner jobs`, including wait reasons.

    `long` adds each job's command and parameters. `now_ms` is the local wall-clock time.
    """
    rows = [("JOB", "STATE", "TASKS", "SUBMITTED", "USER", "NAME", "OUTPUT")]
    for job in jobs:
        done = sum(stage.done for stage in job.stages)
        tasks = sum(stage.tasks for stage in job.stages)
        user = job.user or "-"
        rows.append((job.id, job.state.value, f"{done}/{tasks}", job.submitted_at, user, job.name, job.output))
    heading, *lines = _table_lines(rows)
    parts = [heading]
    for job, line in zip(jobs, lines, strict=True):
        parts.append(line)
        if waiting := waiting_text(job, now_ms):
            parts.append(f"  waiting for {waiting}")
        if long:
            parts += [f"  {text}" for text in _submission_lines(job)]
    return "\n".join(parts)


def _workers_text(info: ClusterInfo) -> str:
    workers = [("WORKER", "STATE", "ADDRESS", "PID", "HOST", "RUNNING")]
    for worker in info.workers:
        running = f"{worker.running}/{worker.slots}"
        if worker.reason and worker.state in (WorkerState.DRAINING, WorkerState.AVOIDED):
            state = f"{worker.state} ({worker.reason})"
        else:
            state = worker.state
        workers.append((str(worker.id), state, worker.address, str(worker.pid), worker.host, running))
    return "\n".join(_table_lines(workers))


def cluster_text(info: ClusterInfo, ray: "RayStatus | None" = None) -> str:
    jobs = ", ".join(f"{count} {state}" for state, count in info.jobs.items() if count) or "none"
    if info.leader is None:
        leader = "no leader"
    else:
        leader = f"master {info.leader} is the leader"
    lines = [
        f"cluster {info.cluster_id}: {leader} (epoch {info.epoch})",
        masters_text(info),
        consensus_text(info.consensus),
        *_election_warning(info),
        _workers_text(info),
        f"jobs: {jobs}",
    ]
    if ray is not None:
        lines += ray_lines(ray)
    return "\n".join(lines)


def consensus_text(consensus: ConsensusInfo) -> str:
    head = f"consensus: {consensus.protocol}"
    if consensus.preferred_leaders:
        head += f", preferred leaders {', '.join(map(str, consensus.preferred_leaders))}"
    commit = consensus.commit_quorum
    election = consensus.election_quorum
    if consensus.voters == 1:
        return f"{head}; a single master, so the cluster stops while it is down, and its disk has the only copy"
    return "\n".join(
        [
            f"{head}; commit quorum {commit} and election quorum {election} of {consensus.voters} masters",
            f"  writes continue while the leader reaches {counted(commit - 1, 'other master')}: "
            f"{counted(consensus.follower_failures_max, 'follower')} may be down",
            f"  a new leader needs {election} masters: {consensus.failures_max} may be down, counting the old leader",
            f"  no acknowledged write is lost with {counted(consensus.lost_disks_max, 'lost disk')}",
        ]
    )


def _election_warning(info: ClusterInfo) -> list[str]:
    """Warn if an election would fail. With a small commit quorum, there may still be a leader."""
    consensus = info.consensus
    up = len([master for master in info.masters if master.role not in ("down", "learner")])
    if up >= consensus.election_quorum:
        return []
    remedy = "start the others; if their disks are lost, see jobrunner masters recover"
    if info.leader is not None and up >= consensus.commit_quorum:
        remedy = f"do not stop master {info.leader}; start, replace or remove the others"
    verb = "is" if up == 1 else "are"
    return [f"  warning: only {counted(up, 'master')} {verb} up, too few to elect a leader: {remedy}"]


def masters_text(info: ClusterInfo) -> str:
    rows = [("MASTER", "ROLE", "ADDRESS", "PID", "EPOCH", "COMMIT", "APPLIED", "MEMBER")]
    for master in info.masters:
        pid = "-" if master.pid is None else str(master.pid)
        counts = (str(master.epoch), str(master.commit_index), str(master.applied_index))
        rows.append((str(master.id), master.role, master.address, pid, *counts, master.member))
    lines = _table_lines(rows)
    for master in info.masters:
        if master.missing_blobs:
            files = counted(master.missing_blobs, "file")
            lines.append(f"  master {master.id} has yet to copy {files} of active jobs' data from the other masters")
    return "\n".join(lines)


def _table_lines(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(len(cell) for cell in column) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


# --- locks and keys --------------------------------------------------------------------------------------------------


def locks_text(listing: LockList) -> str:
    rows = [("LOCK", "MODE", "TOKEN", "AGE", "OWNER", "WAITING")]
    for info in listing.locks:
        rows += _lock_rows(info)
    lines = _table_lines(rows) if listing.locks else ["no locks"]
    for forced in listing.forced[-5:]:
        released = f"{forced.name} (token {forced.token}) was force-released from {forced.owner}"
        lines.append(f"{forced.at} {released}: {forced.reason}")
    return "\n".join(lines)


def _lock_rows(info: LockInfo) -> list[tuple[str, str, str, str, str, str]]:
    waiting = str(info.waiting)
    if info.job:
        return [(info.name, info.mode, "", "", f"job {info.job}", waiting)]

    # During a lock delay, show the holders that were lost.
    owners = info.holders or info.delayed_by
    if not owners:
        return [(info.name, info.mode, "", "", "", waiting)]
    return [
        (info.name, info.mode, str(holder.token), f"{holder.age_s:.0f} s", holder.owner, waiting) for holder in owners
    ]


def key_object(entry: KeyValue) -> dict[str, object]:
    return {
        "key": entry.key,
        **_value_object(entry.value),
        "created": entry.created,
        "modified": entry.modified,
        "client": entry.client or None,
    }


def change_object(change: KeyChange) -> dict[str, object]:
    """Return the JSON object of a change. Its `value` is null if the key was deleted."""
    value: dict[str, object] = {"value": None}
    if change.value is not None:
        value = _value_object(change.value)
    return {"revision": change.revision, "key": change.key, **value}


def _value_object(value: bytes) -> dict[str, object]:
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode()}


# --- event histories -------------------------------------------------------------------------------------------------


def attempt_history(history: JobHistory, attempt: AttemptId) -> JobHistory:
    """Filter a task's history to the events of one attempt and those not tied to any attempt."""
    events = [event for event in history.events if event.attempt in (attempt.attempt, None)]
    attempt_events = [event for event in events if event.attempt is not None]
    now = history.now  # A description of the current state.
    if not attempt_events:
        now = "this attempt is unknown"
    elif attempt_events[-1].what != "assigned":
        now = f"ended: {attempt_events[-1].what}"
    return JobHistory(of=str(attempt), now=now, events=events, dropped=history.dropped)


def history_text(history: JobHistory) -> str:
    """Return one line for each event, with the time since the first one."""
    if not history.events:
        return f"{history.of}: {history.now}\n(no events are retained)"
    first = history.events[0]
    lines = [f"{history.of}, from {first.at}"]
    width = max(len(_event_text(event)) for event in history.events)
    for event in history.events:
        seconds = _seconds_between(first.at, event.at)
        details = ", ".join(text for text in (_worker_text(event), event.cause) if text)
        lines.append(f"{seconds:>10.3f} s  {_event_text(event).ljust(width)}  {details}".rstrip())
    if history.dropped:
        lines.append(f"({history.dropped} intermediate events of the job were dropped)")
    lines.append(f"now: {history.now}")
    return "\n".join(lines)


def _event_text(event: JobHistoryEntry) -> str:
    if event.task is None:
        return event.what
    if event.attempt is None:
        return f"{event.task} {_readable_event(event.what)}"
    return f"{event.task}/{event.attempt} {_readable_event(event.what)}"


def _readable_event(event: str) -> str:
    if event in {cause.value for cause in EndCause}:
        return event.replace("_", " ")
    return event


def _worker_text(event: JobHistoryEntry) -> str | None:
    if event.worker and event.task:
        return f"on {event.worker}"
    return event.worker


def cluster_history_text(history: ClusterHistory) -> str:
    lines = []
    if history.dropped:
        lines.append(f"({history.dropped} earlier events were dropped)")
    width = max((len(event.who) for event in history.events), default=0)
    for event in history.events:
        line = f"{event.at}  {event.who.ljust(width)}  {event.what}"
        if event.cause:
            line += f": {event.cause}"
        lines.append(line)
    return "\n".join(lines) or "no events yet"


def _is_chain(stages: Sequence[StageStatus]) -> bool:
    """Return whether each stage after the first reads only the one before it, and not by a broadcast."""
    for before, stage in pairwise(stages):
        if stage.edges not in ((Edge(before.name, EdgeKind.SHUFFLE),), (Edge(before.name, EdgeKind.ONE_TO_ONE),)):
            return False
    return True
