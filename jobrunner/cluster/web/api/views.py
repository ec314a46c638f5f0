"""The JSON form of attempts and output files, for the REST API only. Its other responses are in protocol/status.py.

Python clients and workers get attempts and files as the protocol messages `AttemptInfo` and `Winner` instead.
"""

from collections.abc import Iterable

from jobrunner.protocol.client import AttemptInfo
from jobrunner.protocol.values import TaskKind, Time, Value
from jobrunner.protocol.worker import Winner
from jobrunner.support.ids import RecordPosition
from jobrunner.support.system.clock import rfc3339


class AttemptView(Value, frozen=True):
    """One attempt to run a task. `attempt` is its id: JOB/STAGE/TASK/NUMBER.

    `state` is "running", "done", or the cause of an unsuccessful end. `worker` is an address, and `worker_id` the
    worker's id, or null if no longer known. `input` and `record` identify the record being read at the time of failure.
    `tail` holds the last lines of its stdout and stderr.
    """

    attempt: str
    kind: TaskKind
    state: str
    worker: str | None
    worker_id: int | None
    began_at: Time | None
    ended_at: Time | None
    message: str | None
    traceback: str | None
    tail: str | None
    input: RecordPosition | None
    record: str | None


class AttemptsView(Value, frozen=True):
    """A page of attempts. `dropped` counts failed attempts that were evicted because there were too many.

    `next` is the value of `after` for the next page, or null at the end.
    """

    attempts: list[AttemptView]
    dropped: int
    next: str | None


def attempt_view(info: AttemptInfo) -> AttemptView:
    return AttemptView(
        attempt=str(info.attempt),
        kind=info.kind,
        state=info.state,
        worker=info.worker or None,
        worker_id=info.worker_id,
        began_at=_time(info.began_ms),
        ended_at=_time(info.ended_ms),
        message=info.message or None,
        traceback=info.traceback or None,
        tail=info.tail or None,
        input=info.position,
        record=info.record or None,
    )


class PartView(Value, frozen=True):
    """An output file and the attempt that wrote it. The fields match those of the `_SUCCESS` manifest."""

    name: str
    output: str
    partition: int
    attempt: int
    token: int
    records: int
    bytes: int
    checksum: str


class PartsView(Value, frozen=True):
    """Files of a job's output. Empty until every partition has one.

    `next` is the value of `after` for the next page, or null at the end.
    """

    parts: list[PartView]
    next: int | None


def part_views(winners: Iterable[Winner]) -> list[PartView]:
    return [
        PartView(
            name=file.file,
            output=file.output,
            partition=winner.partition,
            attempt=winner.attempt,
            token=winner.token,
            records=file.records,
            bytes=file.bytes,
            checksum=file.checksum,
        )
        for winner in winners
        for file in winner.files
    ]


def _time(unix_ms: int | None) -> str | None:
    if unix_ms is None:
        return None
    return rfc3339(unix_ms)
