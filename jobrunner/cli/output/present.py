"""Pure functions that format jobs, clusters, locks, keys and event histories as JSON or human-readable text."""

import base64
import json
import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

from jobrunner.ids import AttemptId, RecordPosition
from jobrunner.protocol.client import (
    NO_TASK,
    ClusterEventLog,
    ClusterInfo,
    HistoryEvent,
    JobError,
    JobHistory,
    JobStatus,
    StageStatus,
    is_chain,
    limit_note_of,
)
from jobrunner.protocol.cluster import ConsensusView, age_s, cluster_view, locks_view, mode_of
from jobrunner.protocol.locks import KeyChange, KeyValue, LockInfo, LockList
from jobrunner.protocol.values import DEFAULT_QUEUE, EndCause, JobSkew, Priority
from jobrunner.system.clock import rfc3339

if TYPE_CHECKING:
    from jobrunner.cluster.ray.launch import Actor, RayStatus

ONE_NODE = "the loss of one node may stop the cluster until it is back: masters share nodes"


def ray_object(ray: "RayStatus") -> dict[str, object]:
    return {
        "address": ray.address,
        "namespace": ray.namespace,
        "reachable": ray.reachable,
        "quorum_survives_node_loss": ray.quorum_survives_node_loss,
        "draining_nodes": {node: _seconds(left_s) for node, left_s in ray.draining.items()},
        "actors": [_actor_object(actor) for actor in ray.actors],
    }


def _seconds(left_s: float) -> float | None:
    """Round the time left, or return None if Ray reported no deadline."""
    if math.isinf(left_s):
        return None
    return round(left_s, 1)


def _actor_object(actor: "Actor") -> dict[str, object]:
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
    """Return human-readable lines about the cluster's Ray actors, including warnings."""
    if not ray.reachable:
        return [f"Ray at {ray.address} is unreachable: daemons keep running, but are not restarted until it is back"]
    lines = [f"Ray at {ray.address}, namespace {ray.namespace}"]
    waiting = [actor.name for actor in ray.actors if actor.status is None]
    if waiting:
        lines.append(f"warning: not placed on a node: {', '.join(waiting)}")
    stopped = [a.name for a in ray.actors if a.status is not None and not a.status.pid]
    if stopped:
        lines.append(f"warning: placed, but its daemon is not running: {', '.join(stopped)}")
    for node, left_s in ray.draining.items():
        there = [actor.name for actor in ray.actors if actor.status is not None and actor.status.node == node]
        if math.isinf(left_s):
            when = ""
        else:
            when = f" in {left_s:.0f} s"
        lines += [f"warning: Ray is draining node {node}{when}: {', '.join(there)}"] if there else []
    if ray.quorum_survives_node_loss is False:
        lines.append(f"warning: {ONE_NODE}")
    return lines


_SKEW_FACTOR = 3  # Report partitions of at least this multiple of the median size.


def to_json(value: object) -> str:
    """Return ASCII-only JSON, which is printable in any stdout encoding. Structs become objects."""
    return json.dumps(msgspec.to_builtins(value), indent=2)


def cluster_object(info: ClusterInfo, ray: "RayStatus | None" = None) -> object:
    """Return the JSON object for `cluster status`. The "ray" key is present only for clusters on Ray."""
    view = cluster_view(info)
    if ray is None:
        return view
    return {**msgspec.structs.asdict(view), "ray": ray_object(ray)}


_RECORD_CHARS_MAX = 100
_STAGES_MAX = 4  # With more stages than this, the progress line shows only the active ones.


def _stages_text(stages: Sequence[StageStatus]) -> str:
    if len(stages) <= _STAGES_MAX:
        return ", ".join(map(_stage_text, stages))
    left = [stage for stage in stages if stage.done < stage.tasks]
    now = [stage for stage in left if stage.attempts.get("started")][:_STAGES_MAX] or left[:1]
    parts = [f"{len(stages) - len(left)} of {len(stages)} stages done", *map(_stage_text, now)]
    return ", ".join(parts)


def progress_line(status: JobStatus) -> str:
    """Return the progress of a job on one line: `running: map 3/10 (2 running), reduce 0/4`."""
    stages = _stages_text(status.stages)
    line = f"{status.state.value}: {stages}"
    if waiting := waiting_text(status):
        return f"{line}; waiting for {waiting}"
    return line


def waiting_text(status: JobStatus, now_ms: int | None = None) -> str:
    """Return the job's wait reason, or "" if the stage counts already show it. With `now_ms`, add the duration."""
    text = status.waiting_for or ""
    if any(text.startswith(f"{stage.name}:") for stage in status.stages):
        return ""
    if text and now_ms is not None and status.waiting_since_ms:
        text += f", for {_age(now_ms - status.waiting_since_ms)}"
    if status.waiting_behind:
        return f"{text}; {status.waiting_behind}"
    return text


def _age(ms: int) -> str:
    """Return a duration in its largest units, such as "40 s" or "2 h 5 min"."""
    minutes, seconds = divmod(max(0, ms) // 1000, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    units = ((days, "d"), (hours, "h"), (minutes, "min"), (seconds, "s"))
    return " ".join([f"{count} {unit}" for count, unit in units if count][:2]) or "0 s"


def position_note(position: RecordPosition) -> str:
    """Describe the position of the record that caused a failure."""
    return f"it read {position}"


def end_line(status: JobStatus) -> str:
    """Return a one-line summary of a committed job."""
    if status.finished_ms is None:
        seconds = ""
    else:
        seconds = f" in {max(0, status.finished_ms - status.submitted_ms) / 1000:.1f} s"
    trial = ""
    if note := limit_note_of(status):
        trial = f", {note}"
    return f"job {status.id} {status.state.value}{seconds}{trial}: its output is {status.output}"


def status_text(status: JobStatus, now_ms: int | None = None) -> str:
    """Return the text of `jobrunner status JOB`. `now_ms` is the local wall-clock time."""
    waiting = waiting_text(status, now_ms) or status.waiting_for
    lines = [
        f"job        {status.id} ({status.name})",
        f"state      {status.state.value}" + (f", waiting for {waiting}" if waiting else ""),
        f"output     {status.output}",
        f"submitted  {rfc3339(status.submitted_ms)}" + (f" by {status.user}" if status.user else ""),
        *_origin_lines(status),
        *_moved_lines(status),
    ]
    lines += [f"warning    {text}" for text in status.not_promised]
    lines += [f"excluded   {worker}" for worker in status.excluded]
    if status.queue != DEFAULT_QUEUE:
        sharing = [f"queue {status.queue}"]
    else:
        sharing = []
    sharing += [f"priority {status.priority.value}"] if status.priority != Priority.NORMAL else []
    sharing += [f"at most {_count(status.slots_max, 'slot')}"] if status.slots_max else []
    lines += [f"sharing    {', '.join(sharing)}"] if sharing else []
    if status.lock:
        lines.append(f"lock       {status.lock.name} at {status.lock.lock_service}: {status.lock.state}")
    lines += [f"resources  {status.resources} for each task"] if str(status.resources) else []
    if status.finished_ms is not None:
        lines.append(f"finished   {rfc3339(status.finished_ms)}")
    shows_links = not is_chain(status.stages)  # Otherwise the order of the lines shows them.
    for stage in status.stages:
        ends = ", ".join(f"{name} {count}" for name, count in stage.attempts.items() if count)
        lines.append(f"{stage.name:<10} {_stage_text(stage, named=False)}" + (f"; attempts: {ends}" if ends else ""))
        lines += [f"{'':<10} runs {stage.label}"] if stage.label else []
        lines += [f"{'':<10} {stage.describe_totals()}"] if stage.label and stage.done else []
        links = [f"reads {edge.source} ({edge.kind.replace('_', '-')})" for edge in stage.edges]
        links += [f"writes output {stage.output}"] if stage.output else []
        lines += [f"{'':<10} {', '.join(links)}"] if links and shows_links else []
    lines += _skew_lines(status.skew) if status.skew else []
    for kind, phases in status.phases.items():
        spent = ", ".join(f"{name} {one.seconds:.1f}" for name, one in phases.items() if one.seconds >= 0.05)
        lines += [f"seconds    {kind}: {spent} (winning attempts)"] if spent else []
    lines += [f"counter    {name} = {value}" for name, value in status.counters.items()]
    lines += [f"skipped    {count} bad records in {file}" for file, count in status.notes.bad_records.items()]
    lines += [
        f"encoding   {count} undecodable lines in {file}" for file, count in status.notes.undecodable_lines.items()
    ]
    if status.error:
        lines.append(f"error      {error_line(status.error)}")
    return "\n".join(lines)


def _moved_lines(status: JobStatus) -> list[str]:
    """Describe a job's inputs, its output so far and the estimated time remaining."""
    if status.sources:
        lines = [f"reads      {', '.join(status.sources)}"]
    else:
        lines = []
    written = status.written
    if written.files:
        parts = f"{_count(written.records, 'record')}, {written.bytes} bytes in {_count(written.files, 'file')}"
        lines.append(f"wrote      {parts}")
    if status.left_ms is not None:
        low, high = (_age(ms) for ms in status.left_ms)
        lines.append(f"left       {low} to {high}")
    return lines


def _origin_lines(status: JobStatus) -> list[str]:
    """Describe the command and parameters that started a job."""
    if status.command:
        lines = [f"command    {status.command}"]
    else:
        lines = []
    return lines + [f"param      {name} = {value}" for name, value in status.params.items()]


def _skew_lines(skew: JobSkew) -> list[str]:
    """Describe skewed partitions and heavy hitters."""
    median = skew.usual_bytes
    lines = []
    for one in skew.partitions:
        if one.bytes >= _SKEW_FACTOR * max(1, median):
            text = f"partition {one.partition} has {one.bytes} bytes, {one.rows} rows; the median has {median} bytes"
            lines.append(f"skew       {text}" + (f"; reduced in {one.parts} parts" if one.parts else ""))
    lines += [f"heavy key  {key.key} about {_count(key.rows, 'row')} of map output" for key in skew.keys]
    return lines


def error_line(error: JobError) -> str:
    where = ""
    if error.attempt or error.task:
        where = f" in {error.attempt or error.task}"
    position = f", in {error.input.url}" if error.input else ""
    if error.input and error.input.offset >= 0:
        position = f", at byte {error.input.offset} of {error.input.url}"
    record = ""
    if error.record:
        record = f" ({shown_record(error.record)})"
    return f"{error.kind}{where}{position}{record}: {error.message}"


def shown_record(record: str) -> str:
    """Return a record truncated and quoted on one line."""
    return repr(record[:_RECORD_CHARS_MAX] + ("..." if len(record) > _RECORD_CHARS_MAX else ""))


def jobs_text(jobs: Sequence[JobStatus], *, long: bool = False, now_ms: int | None = None) -> str:
    """Return the table of `jobrunner jobs`, including wait reasons.

    `long` adds each job's command and parameters. `now_ms` is the local wall-clock time.
    """
    rows = [("JOB", "STATE", "TASKS", "SUBMITTED", "USER", "NAME", "OUTPUT")]
    for job in jobs:
        done = sum(stage.done for stage in job.stages)
        tasks = sum(stage.tasks for stage in job.stages)
        submitted = rfc3339(job.submitted_ms)
        user = job.user or "-"
        rows.append((job.id, job.state.value, f"{done}/{tasks}", submitted, user, job.name, job.output))
    heading, *lines = _table_lines(rows)
    parts = [heading]
    for job, line in zip(jobs, lines, strict=True):
        waiting = waiting_text(job, now_ms)
        more = [f"waiting for {waiting}"] if waiting else []
        parts += [line, *(f"  {text}" for text in more + (_origin_lines(job) if long else []))]
    return "\n".join(parts)


def workers_text(info: ClusterInfo) -> str:
    """Return the table of `jobrunner workers list`."""
    workers = [("WORKER", "STATE", "ADDRESS", "PID", "HOST", "RUNNING")]
    for worker in info.workers:
        running = f"{len(worker.running)}/{worker.slots}"
        if worker.reason and worker.state in ("draining", "avoided"):
            state = f"{worker.state} ({worker.reason})"
        else:
            state = worker.state
        workers.append((str(worker.id), state, worker.address, str(worker.pid), worker.host, running))
    return table(workers)


def cluster_text(info: ClusterInfo, ray: "RayStatus | None" = None) -> str:
    """Return the text of `jobrunner cluster status`."""
    jobs = ", ".join(f"{count} {state}" for state, count in info.jobs.items() if count) or "none"
    if info.leader is None:
        leader = "no leader"
    else:
        leader = f"master {info.leader} is the leader"
    consensus = cluster_view(info).consensus
    return "\n".join(
        [
            f"cluster {info.cluster_id}: {leader} (epoch {info.epoch})",
            masters_text(info),
            consensus_text(consensus),
            *_election_warning(info, consensus),
            workers_text(info),
            f"jobs: {jobs}",
            *(ray_lines(ray) if ray is not None else []),
        ]
    )


def consensus_text(view: ConsensusView) -> str:
    """Describe the protocol, the quorums and the failures that they survive."""
    head = f"consensus: {view.protocol}"
    if view.preferred_leaders:
        head += f", preferred leaders {', '.join(map(str, view.preferred_leaders))}"
    commit = view.commit_quorum
    election = view.election_quorum
    if view.voters == 1:
        return f"{head}; a single master, so the cluster stops while it is down, and its disk has the only copy"
    return "\n".join(
        [
            f"{head}; commit quorum {commit} and election quorum {election} of {view.voters} masters",
            f"  writes continue while the leader reaches {_counted(commit - 1, 'other master')}: "
            f"{_counted(view.follower_failures_max, 'follower')} may be down",
            f"  a new leader needs {election} masters: {view.failures_max} may be down, counting the old leader",
            f"  no acknowledged write is lost with {_counted(view.lost_disks_max, 'lost disk')}",
        ]
    )


def _election_warning(info: ClusterInfo, view: ConsensusView) -> list[str]:
    """Warn if an election would fail. With a small commit quorum, there may still be a leader."""
    up = sum(master.role not in ("down", "learner") for master in info.masters)
    if up >= view.election_quorum:
        return []
    remedy = "start the others; if their disks are lost, see jobrunner masters recover"
    if info.leader is not None and up >= view.commit_quorum:
        remedy = f"do not stop master {info.leader}; start, replace or remove the others"
    return [f"  warning: only {up} {'master is' if up == 1 else 'masters are'} up, too few to elect a leader: {remedy}"]


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def masters_text(info: ClusterInfo) -> str:
    """Return the table of `jobrunner masters list`."""
    rows = [("MASTER", "ROLE", "ADDRESS", "PID", "EPOCH", "COMMIT", "APPLIED", "MEMBER")]
    for master in info.masters:
        pid = "-" if master.pid is None else str(master.pid)
        counts = (str(master.epoch), str(master.commit_index), str(master.applied_index))
        rows.append((str(master.id), master.role, master.address, pid, *counts, master.member))
    lines = [table(rows)]
    for master in info.masters:
        if master.missing_blobs:
            files = _counted(master.missing_blobs, "file")
            lines.append(f"  master {master.id} has yet to copy {files} of active jobs' data from the other masters")
    return "\n".join(lines)


def table(rows: Iterable[Sequence[str]]) -> str:
    """Format rows as aligned columns."""
    return "\n".join(_table_lines(rows))


def _table_lines(rows: Iterable[Sequence[str]]) -> list[str]:
    rows = list(rows)
    widths = [max(len(cell) for cell in column) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


def stage_notes(stage: StageStatus) -> list[str]:
    """Return the counts of a stage's running, failed and lost attempts."""
    if stage.running:
        notes = [f"{stage.running} running"]
    else:
        notes = []
    return notes + [f"{stage.attempts[end]} {end}" for end in ("failed", "lost") if stage.attempts.get(end)]


def _stage_text(stage: StageStatus, *, named: bool = True) -> str:
    notes = stage_notes(stage)
    text = f"{stage.done}/{stage.tasks}" + (f" ({', '.join(notes)})" if notes else "")
    if named:
        return f"{stage.name} {text}"
    return text


def _count(number: int, noun: str) -> str:
    if number == 1:
        return f"{number} {noun}"
    return f"{number} {noun}s"


# --- locks and keys --------------------------------------------------------------------------------------------------


def locks_text(found: LockList) -> str:
    rows = [("LOCK", "MODE", "TOKEN", "AGE", "OWNER", "WAITING")]
    for info in found.locks:
        rows += _rows(info, found.now_ms)
    widths = [max(len(row[column]) for row in rows) for column in range(6)]
    lines = ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
    lines = lines if found.locks else ["no locks"]
    lines += [
        f"{rfc3339(forced.at_ms)} {forced.name} (token {forced.token}) was force-released "
        f"from {forced.owner}: {forced.reason}"
        for forced in found.forced[-5:]
    ]
    return "\n".join(lines)


def _rows(info: LockInfo, now_ms: int) -> list[tuple[str, str, str, str, str, str]]:
    waiting = str(info.waiting)
    if info.job:
        return [(info.name, "exclusive", "", "", f"job {info.job}", waiting)]
    mode = mode_of(info)
    owners = info.holders or info.delays
    return [
        (info.name, mode, str(owner.token), f"{age_s(owner, now_ms):.0f} s", owner.owner, waiting) for owner in owners
    ] or [(info.name, mode, "", "", "", waiting)]


def key_object(item: KeyValue) -> dict[str, object]:
    return {
        "key": item.key,
        **_value_object(item.value),
        "created": item.created,
        "modified": item.modified,
        "client": item.client or None,
    }


def change_object(change: KeyChange) -> dict[str, object]:
    """Return the JSON object of a change. Its `value` is null if the key was deleted."""
    value = {"value": None} if change.value is None else _value_object(change.value)
    return {"revision": change.revision, "key": change.key, **value}


def _value_object(value: bytes) -> dict[str, object]:
    """Return the value as text, or as `value_base64` if it is not valid UTF-8."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode()}


# --- event histories -------------------------------------------------------------------------------------------------


def of_attempt(history: JobHistory, attempt: AttemptId) -> JobHistory:
    """Filter a task's history to the events of one attempt and those not tied to any attempt."""
    events = [event for event in history.events if event.attempt in (attempt.attempt, NO_TASK)]
    own = [event for event in events if event.stage and event.attempt == attempt.attempt]
    now = history.now
    if not own:
        now = "this attempt is unknown"
    elif own[-1].what != "assigned":
        now = f"ended: {own[-1].what}"
    return JobHistory(events, history.dropped, now)


def history_text(what: str, history: JobHistory) -> str:
    """Return one line for each event, with the time since the first one."""
    if not history.events:
        return f"{what}: {history.now}\n(no events are retained)"
    first = history.events[0]
    lines = [f"{what}, from {rfc3339(first.at_ms)}"]
    width = max(len(_event_text(event)) for event in history.events)
    for event in history.events:
        seconds = max(0, event.at_ms - first.at_ms) / 1000
        details = ", ".join(text for text in (_at(event), event.cause) if text)
        lines.append(f"{seconds:>10.3f} s  {_event_text(event).ljust(width)}  {details}".rstrip())
    if history.dropped:
        lines.append(f"({history.dropped} intermediate events of the job were dropped)")
    lines.append(f"now: {history.now}")
    return "\n".join(lines)


def _task(event: HistoryEvent) -> str:
    if not event.stage:
        return ""
    return f"{event.stage}/{event.partition}"


def _event_text(event: HistoryEvent) -> str:
    if not event.stage:
        return event.what
    if event.attempt == NO_TASK:
        number = ""
    else:
        number = f"/{event.attempt}"
    return f"{_task(event)}{number} {_readable(event.what)}"


def _readable(what: str) -> str:
    """Replace underscores with spaces if `what` is an `EndCause`."""
    if what in {cause.value for cause in EndCause}:
        return what.replace("_", " ")
    return what


def _at(event: HistoryEvent) -> str:
    if event.worker and event.stage:
        return f"on {event.worker}"
    return event.worker


def cluster_history_text(found: ClusterEventLog) -> str:
    """Return one line per worker or master event."""
    if found.dropped:
        lines = [f"({found.dropped} earlier events were dropped)"]
    else:
        lines = []
    width = max((len(event.who) for event in found.events), default=0)
    for event in found.events:
        cause = f": {event.cause}" if event.cause else ""
        lines.append(f"{rfc3339(event.at_ms)}  {event.who.ljust(width)}  {event.what}{cause}")
    return "\n".join(lines or ["no events yet"])


def lock_history_object(name: str, found: LockList) -> dict[str, object]:
    return {"of": f"lock:{name}", **msgspec.structs.asdict(locks_view(_filter_lock(name, found)))}


def lock_history_text(name: str, found: LockList) -> str:
    """Describe a lock's holders, waiters, lock delays and forced releases."""
    own = _filter_lock(name, found)
    lines = [
        f"{rfc3339(forced.at_ms)}  force-released from {forced.owner} (token {forced.token}): {forced.reason}"
        for forced in own.forced
    ]
    for info in own.locks:
        lines += _state_lines(info, own.now_ms)
    lines.append(f"now: {mode_of(own.locks[0]) if own.locks else 'free'}")
    return "\n".join([f"lock {name}", *lines])


def _filter_lock(name: str, found: LockList) -> LockList:
    return LockList(
        [info for info in found.locks if info.name == name], False,
        [forced for forced in found.forced if forced.name == name], found.now_ms,
    )  # fmt: skip


def _state_lines(info: LockInfo, now_ms: int) -> list[str]:
    if info.job:
        lines = [f"held by job {info.job}: its output is written there"]
    else:
        lines = []
    for holder in info.holders:
        mode = "shared" if holder.shared else "exclusive"
        lines.append(f"{rfc3339(holder.since_ms)}  held ({mode}, token {holder.token}) by {holder.owner}, "
                     f"for {age_s(holder, now_ms):.1f} s")  # fmt: skip
    for delay in info.delays:
        lines.append(f"{rfc3339(delay.since_ms)}  in lock delay: its holder {delay.owner} failed")
    for position, waiter in enumerate(info.waiters, 1):
        lines.append(f"{rfc3339(waiter.since_ms)}  {waiter.owner} is waiting, position {position} of {info.waiting}")
    return lines
