"""The OpenTelemetry trace of a finished job, with spans for the job, each stage and selected attempts.

    job ─┬─ map ───┬─ failed attempts
         └─ reduce ┴─ the slowest successful attempts

The trace id is the job number, so spans from user code join the same trace (see `ids.traceparent`). The format is
OTLP/JSON 1. There are no semantic conventions for batch jobs yet, so attributes are prefixed with `jobrunner.`.
"""

from heapq import nlargest
from itertools import compress

import msgspec

import jobrunner
from jobrunner.protocol.client import AttemptInfo
from jobrunner.protocol.status import JobStatus, TaskColumns
from jobrunner.support.encoding.integers import from_little_endian
from jobrunner.support.ids import StageName, job_number, stage_span
from jobrunner.support.system.clock import parse_rfc3339

SLOWEST = 100  # Successful attempts per trace.
_TEXT_MAX = 1_000
# OTLP's values of SPAN_KIND_INTERNAL and STATUS_CODE_ERROR.
_INTERNAL = 1
_ERROR = 2
_JOB_SPAN = 1 << 63
_DONE_SPAN = 1 << 61
_DONE = 2  # As in TaskColumns.

Attributes = list[dict[str, object]]


class SpanStatus(msgspec.Struct, frozen=True):
    code: int = 0
    message: str = ""


class Span(msgspec.Struct, frozen=True, rename="camel"):
    trace_id: str
    span_id: str
    parent_span_id: str
    name: str
    start_time_unix_nano: str
    end_time_unix_nano: str
    attributes: Attributes
    status: SpanStatus = SpanStatus()
    kind: int = _INTERNAL


class _TracedAttempt(msgspec.Struct, frozen=True, order=True):
    """A successful attempt. `began_ms` is relative to job submission."""

    ran_ms: int
    began_ms: int
    partition: int
    stage: StageName
    worker: int


class TraceBuilder:
    """Incremental trace builder. It consumes task columns in pages, so each step is short even for a million tasks."""

    def __init__(self) -> None:
        self._slowest: list[_TracedAttempt] = []
        self._times: dict[StageName, tuple[int, int]] = {}  # First start and last end in each stage.
        self._submitted_ms = 0

    def add(self, page: TaskColumns) -> None:
        columns = page.columns
        state = columns.state
        if _DONE not in state:
            return
        self._submitted_ms = parse_rfc3339(page.began_at)
        began = from_little_endian("I", columns.began_ms)
        ran = from_little_endian("I", columns.ran_ms)
        if state.count(_DONE) == len(state):
            first = min(began)
        else:
            first = min(compress(began, map(_DONE.__eq__, state)))
        last = max(map(int.__add__, began, ran))
        known_first, known_last = self._times.get(page.stage, (first, last))
        self._times[page.stage] = min(first, known_first), max(last, known_last)
        slower_than = -1
        if len(self._slowest) == SLOWEST:
            slower_than = self._slowest[-1].ran_ms
        slow = [row for row, ms in enumerate(ran) if ms > slower_than and state[row] == _DONE]
        if slow:
            worker = from_little_endian("H", columns.worker)
            runs = [
                _TracedAttempt(
                    ran_ms=ran[row],
                    began_ms=began[row],
                    partition=page.offset + row,
                    stage=page.stage,
                    worker=worker[row],
                )
                for row in nlargest(SLOWEST, slow, key=ran.__getitem__)
            ]
            self._slowest = nlargest(SLOWEST, self._slowest + runs)

    def trace(self, status: JobStatus, ended_ms: int, failed: list[AttemptInfo]) -> bytes:
        """Return the body of a request to /v1/traces. `failed` has the attempts that ended without a result."""
        trace = f"{job_number(status.id):032x}"
        begun_ms = self._submitted_ms or parse_rfc3339(status.submitted_at)
        error = status.error
        about: dict[str, object] = {
            "job.id": status.id,
            "job.name": status.name,
            "job.state": status.state,
            "job.output": status.output,
            "job.user": status.user,
            "written.records": status.written.records,
            "written.bytes": status.written.bytes,
        }
        attributes = _attributes(about)
        outcome = SpanStatus()
        if error is not None:
            attributes.append(_attribute("error.type", error.kind))
            outcome = SpanStatus(_ERROR, error.message[:_TEXT_MAX])
        spans = [
            Span(
                trace_id=trace,
                span_id=f"{_JOB_SPAN:016x}",
                parent_span_id="",
                name=status.name,
                start_time_unix_nano=_nanoseconds(begun_ms),
                end_time_unix_nano=_nanoseconds(ended_ms),
                attributes=attributes,
                status=outcome,
            )
        ]
        spans += [
            self._stage_span(trace, stage.name, begun_ms, failed, {"kind": stage.kind, "tasks": stage.tasks})
            for stage in status.stages
            if stage.name in self._times or any(one.attempt.stage == stage.name for one in failed)
        ]
        names = {stage.name for stage in status.stages}  # Commit tasks have no stage span.
        spans += [_failed_span(trace, one) for one in failed if one.began_ms and one.attempt.stage in names]
        spans += [_done_span(trace, one, begun_ms) for one in self._slowest]
        resource = {"attributes": [_attribute("service.name", "jobrunner")]}
        scope = {"name": "jobrunner", "version": jobrunner.__version__}
        return msgspec.json.encode(
            {"resourceSpans": [{"resource": resource, "scopeSpans": [{"scope": scope, "spans": spans}]}]}
        )

    def _stage_span(
        self, trace: str, stage: StageName, begun_ms: int, failed: list[AttemptInfo], about: dict[str, object]
    ) -> Span:
        times = [begun_ms + time for time in self._times.get(stage, ())]
        times += [time for one in failed if one.attempt.stage == stage for time in (one.began_ms, one.ended_ms) if time]
        times = times or [begun_ms]
        attributes = _attributes({f"stage.{name}": value for name, value in about.items()})
        return Span(
            trace_id=trace,
            span_id=f"{stage_span(stage):016x}",
            parent_span_id=f"{_JOB_SPAN:016x}",
            name=stage,
            start_time_unix_nano=_nanoseconds(min(times)),
            end_time_unix_nano=_nanoseconds(max(times)),
            attributes=attributes,
        )


def _failed_span(trace: str, one: AttemptInfo) -> Span:
    attempt = one.attempt
    attributes = _attributes({"partition": attempt.partition, "attempt": attempt.attempt, "worker": one.worker_id})
    attributes.append(_attribute("error.type", one.state))
    assert one.began_ms is not None
    return Span(
        trace_id=trace,
        span_id=f"{one.token:016x}",
        parent_span_id=f"{stage_span(one.attempt.stage):016x}",
        name=f"{attempt.stage}/{attempt.partition}/{attempt.attempt}",
        start_time_unix_nano=_nanoseconds(one.began_ms),
        end_time_unix_nano=_nanoseconds(one.ended_ms or one.began_ms),
        attributes=attributes,
        status=SpanStatus(_ERROR, one.message[:_TEXT_MAX]),
    )


def _done_span(trace: str, run: _TracedAttempt, begun_ms: int) -> Span:
    began = begun_ms + run.began_ms
    stage = stage_span(run.stage)
    span = _DONE_SPAN | run.partition << 32 | stage & 0xFFFF_FFFF
    attributes = _attributes({"partition": run.partition, "worker": run.worker})
    return Span(
        trace_id=trace,
        span_id=f"{span:016x}",
        parent_span_id=f"{stage:016x}",
        name=f"{run.stage}/{run.partition}",
        start_time_unix_nano=_nanoseconds(began),
        end_time_unix_nano=_nanoseconds(began + run.ran_ms),
        attributes=attributes,
    )


def _attributes(values: dict[str, object]) -> Attributes:
    return [_attribute(f"jobrunner.{name}", value) for name, value in values.items() if value not in (None, "")]


def _attribute(key: str, value: object) -> dict[str, object]:
    if isinstance(value, int):
        return {"key": key, "value": {"intValue": str(value)}}
    return {"key": key, "value": {"stringValue": str(value)}}


def _nanoseconds(unix_ms: int) -> str:
    return str(unix_ms * 1_000_000)
