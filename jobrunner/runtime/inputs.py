"""Task input (an input split or upstream task output) and the storage interface used by attempts."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, BinaryIO, Protocol, cast

import msgspec
import pyarrow as pa

from jobrunner.commit.committer import AttemptFiles, committer_for
from jobrunner.commit.directory.attempt import OutputWriter
from jobrunner.errors import TaskError
from jobrunner.files import make_directories
from jobrunner.formats.bad_records import BadRecords
from jobrunner.formats.input_formats import BatchSource, RecordSource, open_batches, open_records
from jobrunner.formats.output_formats import writing
from jobrunner.formats.record_writers import PairWriter
from jobrunner.formats.text import TextWriter
from jobrunner.formats.values.batches import NoColumns, batches_of
from jobrunner.functions.context import SharedSplit, SplitInfo, Task
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.worker import MapOutputs, Start
from jobrunner.runtime import ipc
from jobrunner.shuffle.files.runs import Run
from jobrunner.shuffle.kernels.columns import plain_columns
from jobrunner.shuffle.reduce_side.fetch import FetchedRuns, fetch_runs
from jobrunner.shuffle.reduce_side.reduce import pairs_of
from jobrunner.shuffle.timing import stopwatch
from jobrunner.spec.plan_values import InputFile, InputPlan, Piece
from jobrunner.storage.urls import is_local, local_path


class MapInput(Protocol):
    """The records of one map attempt, as a sequence of sources."""

    bad: BadRecords  # Collects unreadable records and records for which the map function raises.

    @property
    def bytes(self) -> int: ...
    def records(self) -> Iterator[RecordSource]: ...
    def batches(self) -> Iterator[BatchSource]: ...
    def counters(self, records: int) -> dict[str, int]:
        """Return the input counters, given the number of records read."""
        ...


class Split:
    """A list of byte ranges in the job's input files."""

    def __init__(self, plan: JobPlan, pieces: list[Piece], task: Task, bad: BadRecords) -> None:
        self._plan, self._pieces, self._task, self.bad = plan, pieces, task, bad
        self._counters: dict[str, int] = {}
        if files := len({piece.file for piece in pieces}):  # For setup() and close(), which have no current record.
            whole = Piece(pieces[0].file, pieces[0].start, self.bytes)
            task.split = split_info(plan.inputs, whole) if files == 1 else SharedSplit(files)

    @property
    def bytes(self) -> int:
        return sum(piece.length for piece in self._pieces)

    def records(self) -> Iterator[RecordSource]:
        for piece, input_plan in self._enter_pieces():
            yield open_records(input_plan, self._plan.inputs, [piece], self._counters, self.bad.unread)

    def batches(self) -> Iterator[BatchSource]:
        for piece, input_plan in self._enter_pieces():
            yield open_batches(input_plan, self._plan.inputs, [piece], self._counters, self.bad.unread)

    def counters(self, records: int) -> dict[str, int]:
        return {"input.records": records, "input.bytes": self.bytes, **self._counters}

    def _enter_pieces(self) -> Iterator[tuple[Piece, InputPlan]]:
        """Yield each chunk with its file's plan, after setting `task().split` and the bad-record policy."""
        for piece in self._pieces:
            self._task.split = split_info(self._plan.inputs, piece)
            input_plan = self.bad.plan = self._plan.input_of(piece.file)
            yield piece, input_plan


def split_info(files: Sequence[InputFile], piece: Piece) -> SplitInfo:
    """Return the `task().split` value for a chunk."""
    url = files[piece.file].url
    return SplitInfo(local_path(url) if is_local(url) else url, piece.start, piece.length)


class StepOutput:
    """Pairs written by one task of the previous step, sorted by key. They are not counted as job input."""

    bytes = 0

    def __init__(self, runs: Sequence[Run], bad: BadRecords) -> None:
        self._runs, self.bad = runs, bad

    def records(self) -> Iterator[RecordSource]:
        yield cast("RecordSource", _PairSource(self._runs))

    def batches(self) -> Iterator[BatchSource]:
        yield cast("BatchSource", _PairBatchSource(self._runs))

    def counters(self, records: int) -> dict[str, int]:
        return {}


class _PairSource:
    """A RecordSource whose records have no file position."""

    url = ""

    def __init__(self, runs: Sequence[Run]) -> None:
        self._runs = runs

    def position(self, record: int) -> None:
        return None

    def __iter__(self) -> Iterator[list[Any]]:
        for run in self._runs:
            yield from map(list, map(pairs_of, run.batches()))


class _PairBatchSource(_PairSource):
    """A source of pairs as record batches with key and value columns."""

    def batches(self) -> Iterator[Any]:
        for run in self._runs:
            for rows in run.batches():
                columns = plain_columns(rows)
                if columns:
                    yield pa.record_batch(list(columns), ["key", "value"])
                else:
                    yield from _pair_batches(list(pairs_of(rows)))


def _pair_batches(pairs: list[tuple[Any, Any]]) -> Iterator[Any]:
    """Convert pairs to record batches with columns key and value. Raises TaskError if Arrow has no type for them."""
    try:
        yield from batches_of(pairs)
    except NoColumns as error:
        reason = f"cannot convert the previous step's pairs to Arrow columns: {error}"
        raise TaskError(f"{reason}; remove @batch from the map function to process them individually") from error


def fetch_input(run: ipc.ExecuteAttempt, plan: JobPlan, scratch: Path, progress: Callable[[], None]) -> FetchedRuns:
    """Fetch the upstream outputs that this attempt reads: its partition of each, or the share given in its Start.

    Creates `scratch` if necessary. Raises LostOutput, Denied or OSError.
    """
    make_directories(scratch, levels=2)  # <job>/<slot>
    outputs = msgspec.msgpack.decode(run.outputs.read(), type=MapOutputs)
    share = run.start.share
    fetched = fetch_runs(
        outputs,
        share.reducer if share else run.start.attempt.partition,
        range(share.first, share.last) if share else None,
        own_directory=run.directory_id,
        blocks_root=Path(run.directory, "blocks"),
        job=run.start.attempt.job,
        stage=run.start.reads,
        cluster_token=run.cluster_token,
        certificates=run.certificates,
        plan=plan.shuffle,
        scratch=scratch,
        progress=progress,
    )
    stopwatch.moved("fetch", fetched.bytes)
    return fetched


# --- task storage ----------------------------------------------------------------------------------------------------


class TaskStorage:
    """Access to an attempt's input split and output part. `run_inline` substitutes in-memory lists for these files."""

    def open_split(self, plan: JobPlan, task: Task, bad: BadRecords) -> MapInput:
        return Split(plan, plan.splits[task.partition], task, bad)

    def open_attempt(self, plan: JobPlan, start: Start) -> AttemptFiles:
        return committer_for(plan).open_attempt(start.attempt.partition, start.attempt.attempt, start.token)

    def write_part(
        self, plan: JobPlan, start: Start, file: OutputWriter
    ) -> AbstractContextManager[TextWriter | PairWriter]:
        return writing(plan.output, cast("BinaryIO", file), start.schema)


FILES = TaskStorage()
