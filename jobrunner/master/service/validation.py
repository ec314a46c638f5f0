"""Validation of client and worker requests before the leader proposes them.

Decoding guarantees the types, and that integers fit in 64 bits. This module checks the rest: ranges, lengths, and the
consistency of a job's stages.

    source                        handling of an invalid value
    ----------------------------  --------------------------------------------------------------------------------
    client request, registration  Rejected with a SpecError that names the field.
    worker report                 The attempt fails its job. A rejection would make the worker retry indefinitely.
    display-only text             Truncated.

These checks are not part of the replicated state machine, so they can change without a new `commands.LEVEL`. For the
same reason, `apply_entry` cannot rely on them: a leader of another version may have written the log.
"""

import math
import re
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from jobrunner.engine.functions.rate_limit import RATE_MAX, RATE_MIN
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.tasks import check_stages
from jobrunner.protocol import worker as worker_protocol
from jobrunner.protocol.client import GetAttempts, KillJob, ListJobs, PutBlob, SubmitJob, SubmitWithBlobs
from jobrunner.protocol.cluster import AddMaster, DrainWorker, ScaleWorkers
from jobrunner.protocol.rpc.address import parse_host_port
from jobrunner.protocol.run_report import RunReport
from jobrunner.protocol.values import INPUT_PATHS_MAX, KEYS_MAX, PARTITIONS_MAX, EndCause, Weights
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import HASH, JOB_ID_PATTERN
from jobrunner.support.spec.column_types import is_schema
from jobrunner.support.spec.job_key import KEY_CHARS_MAX, JobKey

NAME_CHARS_MAX = 1_024  # For job names, users, hosts, addresses and keys.
URL_CHARS_MAX = 8_192
MESSAGE_CHARS_MAX = 4_000
TRACEBACK_CHARS_MAX = 32_000
STAGES_MAX = 1_000
SLOTS_MAX = 65_536
_ID_CHARS_MAX = 64
_INT32_MAX = (1 << 31) - 1
_INT64_MAX = (1 << 63) - 1
_LARGE_BLOBS_MAX = 1_000
_JOB_ID = re.compile(JOB_ID_PATTERN)
_MEMBER_ID = re.compile(r"[0-9a-f]{32}")

_Output = TypeVar("_Output", worker_protocol.MapResult, worker_protocol.BlockOffer)


def validate(message: msgspec.Struct) -> msgspec.Struct:
    """Return the validated, possibly sanitized, request. Raises SpecError."""
    check = _CHECKS.get(type(message))
    if check is None:
        return message
    return check(message) or message


def _check_range(field: str, value: float, low: float, high: float) -> None:
    if not low <= value <= high:
        raise SpecError(f"{field} must be from {low} to {high}, not {value}")


def _check_lengths(chars_max: int, strings: Mapping[str, str]) -> None:
    for field, text in strings.items():
        if len(text) > chars_max:
            raise SpecError(f"{field} must have at most {chars_max} characters, not {len(text)}")


def _check_format(field: str, text: str, pattern: re.Pattern[str], expected: str) -> None:
    if not pattern.fullmatch(text):
        raise SpecError(f"{field} must be {expected}, not {text[:100]!r}")


def _check_amounts(field: str, amounts: msgspec.Struct) -> None:
    for name, amount in msgspec.structs.asdict(amounts).items():
        if isinstance(amount, msgspec.Struct):
            _check_amounts(f"{field}.{name}", amount)
        elif isinstance(amount, str | tuple):
            _check_lengths(NAME_CHARS_MAX, {f"{field}.{name}": str(amount)})
        elif amount is not None:
            _check_range(f"{field}.{name}", amount, 0, _INT64_MAX)


# --- clients ---------------------------------------------------------------------------------------------------------


def _check_job(job: SubmitJob) -> None:
    _check_format("job", job.job, _JOB_ID, "j- followed by 26 characters")
    _check_lengths(NAME_CHARS_MAX, {"name": job.name, "user": job.user, "queue": job.queue})
    _check_lengths(URL_CHARS_MAX, {"output": job.output, "output.external_lock": job.lock_service})
    _check_lengths(_ID_CHARS_MAX, {"plan": job.plan, "code": job.code})
    _check_amounts("resources", job.resources)
    if job.key is not None:
        _check_key(job.key)

    # Only a run with nothing to do is submitted with its report.
    if job.report is None:
        # "" would overlap every path.
        _check_range("the length of the output", len(job.output), 1, URL_CHARS_MAX)
        _check_range("the number of stages", len(job.stages), 1, STAGES_MAX)
        check_stages(job.stages)
    else:
        _check_range("the number of stages", len(job.stages), 0, 0)
        _check_run_report(job.report)
    for spec in job.stages:
        _check_lengths(_ID_CHARS_MAX, {"locations": spec.locations})
        _check_amounts("resources", spec.resources)

    _check_range("the number of large blobs", len(job.large_blobs), 0, _LARGE_BLOBS_MAX)
    for blob in job.large_blobs:
        _check_format("blob", blob.hash, HASH, "a SHA-256 hash")
    for name, label in [*job.labels.items(), *job.operations.items(), *job.uneven_calls.items()]:
        _check_lengths(NAME_CHARS_MAX, {"stage": name, "label": label})
    for path in job.rules.inputs:
        _check_lengths(URL_CHARS_MAX, {"input": path.url})


def _check_key(key: JobKey) -> None:
    _check_lengths(KEY_CHARS_MAX, {"job_id": key.text})
    _check_lengths(_ID_CHARS_MAX, {"inputs": key.inputs, "params": key.params, "code": key.code})


def _check_run_report(report: RunReport) -> None:
    _check_lengths(KEY_CHARS_MAX, {"job_id": report.job_id or "", "job": report.committed_by or ""})
    _check_lengths(URL_CHARS_MAX, {"output": report.output})


def _check_job_with_blobs(message: SubmitWithBlobs) -> None:
    _check_job(message.job)
    for name in message.blobs:
        _check_lengths(_ID_CHARS_MAX, {"hash": name})


def _check_chunk(chunk: PutBlob) -> None:
    _check_lengths(_ID_CHARS_MAX, {"hash": chunk.hash})
    _check_range("offset", chunk.offset, 0, chunk.total - len(chunk.data))


def _check_master(master: AddMaster) -> None:
    _check_range("master", master.id, 0, _INT32_MAX)
    _check_format("member", master.member, _MEMBER_ID, "32 hexadecimal digits")
    _check_lengths(NAME_CHARS_MAX, {"address": master.address})
    _, port = parse_host_port(master.address, "address")
    _check_range("the port of the address", port, 1, 65_535)


def _truncate_reason(message: KillJob | DrainWorker) -> KillJob | DrainWorker:
    return replace(message, reason=message.reason[:MESSAGE_CHARS_MAX])


# --- workers ---------------------------------------------------------------------------------------------------------


def _check_worker(worker: worker_protocol.RegisterWorker) -> None:
    _check_range("worker", worker.name, 0, _INT32_MAX)
    _check_range("pid", worker.pid, 0, _INT32_MAX)
    _check_range("worker.slots", worker.slots, 0 if worker.capacity.reserved else 1, SLOTS_MAX)  # 0 only if elastic.
    _check_amounts("capacity", worker.capacity)
    _check_lengths(_ID_CHARS_MAX, {"directory": worker.directory, "process": worker.process})
    _check_lengths(NAME_CHARS_MAX, {"address": worker.address, **msgspec.structs.asdict(worker.host)})


def _check_scaling(scaling: ScaleWorkers) -> None:
    for _, slots in scaling.slots:
        _check_range("slots", slots, 0, SLOTS_MAX)
    for shortage in scaling.shortages:
        _check_lengths(NAME_CHARS_MAX, {"reason": shortage.reason})


def _without_invalid_load(heartbeat: worker_protocol.WorkerHeartbeat) -> worker_protocol.WorkerHeartbeat | None:
    """Drop invalid host load figures. Rejecting the heartbeat instead would cost the worker its session."""
    if heartbeat.load is None or all(0 <= number < math.inf for number in msgspec.structs.astuple(heartbeat.load)):
        return None
    return replace(heartbeat, load=None)


def _check_report(report: worker_protocol.Report) -> worker_protocol.Report | None:
    _check_range("session", report.session, 1, _INT64_MAX)
    if report.run_us < 0:
        return replace(report, run_us=0)
    return None


def validate_result(job: JobRecord | None, item: worker_protocol.Ended) -> worker_protocol.Ended:
    """Return a sanitized attempt result for the log.

    A retried report must get the same verdict, so this depends only on the item and the submission.
    """
    if isinstance(item, worker_protocol.MapResult):
        return without_invalid_weights(job, item)
    if isinstance(item, worker_protocol.CommitTaskResult):
        return replace(item, detail=item.detail[:MESSAGE_CHARS_MAX])

    if isinstance(item, worker_protocol.AttemptFailure):
        position = item.position and replace(item.position, url=item.position.url[:URL_CHARS_MAX])
        # One for each input path, and one for the output.
        reported = item.denials[: INPUT_PATHS_MAX + 1]
        denials = tuple(replace(denial, reason=denial.reason[:NAME_CHARS_MAX]) for denial in reported)
        return replace(
            item,
            message=item.message[:MESSAGE_CHARS_MAX],
            traceback=item.traceback[-TRACEBACK_CHARS_MAX:],
            record=item.record[:MESSAGE_CHARS_MAX],
            position=position,
            denials=denials,
        )

    try:
        _check_files(item)
    except SpecError as error:
        return worker_protocol.AttemptFailure(
            item.attempt, item.token, EndCause.FATAL, f"the worker reported invalid output: {error}"
        )
    return item


def _check_files(item: worker_protocol.OutputResult) -> None:
    for file in item.files:
        _check_range("records", file.records, 0, _INT64_MAX)
        _check_range("bytes", file.bytes, 0, _INT64_MAX)
        _check_lengths(NAME_CHARS_MAX, {"file": file.file, "output": file.output, "checksum": file.checksum})
        if file.schema and not is_schema(file.schema):
            raise SpecError(f"schema must be the column types of pairs or rows, not {file.schema[:100]!r}")
        _check_range("count", file.count, 0, 1 << 31)


def without_invalid_weights(job: JobRecord | None, item: _Output) -> _Output:
    """Drop a map output's weights (its largest partitions and keys) if they are invalid. They are optional."""
    if item.weights is None:
        return item
    readers = []
    if job is not None:
        readers = [job.graph.specs[name] for name, _ in job.graph.edges_from.get(item.attempt.stage, ())]
    partitions = min((spec.tasks for spec in readers if not spec.reads_extra_partitions), default=0)
    if _are_valid(item.weights, partitions):
        return item
    return replace(item, weights=None)


def _are_valid(weights: Weights, partitions: int) -> bool:
    return (
        len(weights.partitions) <= PARTITIONS_MAX
        and len(weights.keys) <= KEYS_MAX
        and all(0 <= size.partition < partitions and size.bytes >= 0 and size.rows >= 0 for size in weights.partitions)
        and all(len(key.key) <= NAME_CHARS_MAX and key.rows >= 0 for key in weights.keys)
    )


def _check_reservation(request: worker_protocol.ReserveCalls) -> None:
    _check_range("rate", request.rate, RATE_MIN, RATE_MAX)
    _check_range("group", request.group, 0, _INT32_MAX)


# A check raises SpecError, or returns a replacement for the request, or None.
_CHECKS: dict[type, Callable[[Any], msgspec.Struct | None]] = {
    SubmitJob: _check_job,
    SubmitWithBlobs: _check_job_with_blobs,
    PutBlob: _check_chunk,
    KillJob: _truncate_reason,
    DrainWorker: _truncate_reason,
    AddMaster: _check_master,
    ListJobs: lambda request: _check_lengths(NAME_CHARS_MAX, {"name": request.name}),
    GetAttempts: lambda request: _check_lengths(NAME_CHARS_MAX, {"after": request.after}),
    ScaleWorkers: _check_scaling,
    worker_protocol.RegisterWorker: _check_worker,
    worker_protocol.WorkerHeartbeat: _without_invalid_load,
    worker_protocol.Report: _check_report,
    worker_protocol.ReserveCalls: _check_reservation,
    worker_protocol.GetMapOutputs: lambda request: _check_range("offset", request.offset, 0, _INT32_MAX),
    worker_protocol.GetWinners: lambda request: _check_range("offset", request.offset, 0, _INT32_MAX),
}
