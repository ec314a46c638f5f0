"""The outputs of an attempt: the job's result, as pairs or rows, and its named outputs.

    final stage      results ──► PartWriter or RowBuffer ──► staged parts
                     named_output() ──► RowBuffer ─────────► staged parts
    regrouped stage  all rows ──► RowBuffer ──► batches in the block file ─► side stage ──► RowBuffer ──► staged parts
    other stages     named_output() ──► side partition of the block file ──► side stage ──► RowBuffer ──► staged parts

*Parts* are output files, which are staged until the commit. A *side stage* writes the rows that its parent has stored.
In each case, the rows of a named output are stored together with the attempt's other results, so both are committed or
discarded together. Bad records that are kept go to a reserved named output, BAD_RECORDS. A *regrouped* stage passes all
its rows to a side stage, so that each partition directory gets a few large files instead of one from every task.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import chain, count
from pathlib import Path
from typing import Any, BinaryIO, TypeAlias, cast

import msgspec
import pyarrow as pa

from jobrunner.commit.directory.attempt import AttemptFiles, OutputWriter, finishing_in_background
from jobrunner.commit.directory.paths import part_name
from jobrunner.commit.registry import committer_for
from jobrunner.data.columns.object_reuse import MIXED_RESULTS, is_pair, is_row
from jobrunner.data.columns.rows import capture_row, capture_table
from jobrunner.data.formats.bad_records import KeptRecordFormat
from jobrunner.data.formats.dict_rows import rows_of
from jobrunner.data.formats.outputs import BadOutput, PartWriter, part_sink, writing, writing_rows
from jobrunner.data.formats.registry import row_output
from jobrunner.data.formats.values.file_sizes import PartFileSplitter
from jobrunner.data.formats.values.row_buffer import RowBuffer, SerializedRows, as_bad_output
from jobrunner.data.formats.values.row_copies import copy_of
from jobrunner.data.formats.values.spool import TableSpool, WriterContext
from jobrunner.engine.functions.context import Task
from jobrunner.engine.functions.keys import encode_keys
from jobrunner.engine.functions.timing import function_times
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.user_code import name_function_in_errors
from jobrunner.engine.shuffle.kernels.columns import make_rows, plain_columns, value_column
from jobrunner.engine.shuffle.map_side.batch_rows import table_pairs
from jobrunner.engine.shuffle.map_side.writer import BlockSummary, write_partitions
from jobrunner.engine.shuffle.reduce_side.reduce import pairs_of
from jobrunner.engine.shuffle.timing import phase, stopwatch
from jobrunner.protocol.values import FOOTPRINT, MAIN_OUTPUT, RESERVED_OUTPUTS
from jobrunner.protocol.worker import MapResult, OutputResult, Start
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.ids import AttemptId, JobId
from jobrunner.support.spec.column_types import NO_PAIRS, is_row_schema
from jobrunner.support.spec.notes import TallyFunction
from jobrunner.support.spec.plan_values import OutputPlan

_NOTHING = object()

# Rows of a named output that are collected before they are converted.
_CHUNK_ROWS = 256

# All rows of a side partition have the same key, so the merge keeps their order.
_SIDE_KEY = ""

Chunk: TypeAlias = list[dict[str, Any]] | pa.RecordBatch | SerializedRows  # Lists hold copies of the user's rows.


class OutputObserver:
    """A listener for what attempts write. `resume` uses it to keep their files, and `run_inline` to copy records."""

    def on_file(self, output: str, writer: OutputWriter) -> None:
        """Handle a new file, which is still empty."""

    def on_row_copy(self, writer: OutputWriter) -> Callable[[bytes], None] | None:
        """Return a function that appends to the row copy of the latest file, or None to keep none."""
        return None

    def row_copy_of(self, writer: OutputWriter, output: OutputPlan) -> Callable[[bytes], None] | None:
        """Like `on_row_copy`, unless the file itself is all that its conversion to a wider schema needs."""
        sink = part_sink(output.format)
        return self.on_row_copy(writer) if sink.shares_schema and not sink.is_lossless else None

    def copies_for(self, output: str, attempt: AttemptId) -> list[Any] | None:
        """Return the list that receives a copy of each pair or row of an attempt, or None."""
        return None

    @contextmanager
    def observing(self, job: JobId) -> Iterator[None]:
        """Observe the job's attempts that run in this block. A job has at most one observer."""
        assert job not in _observers, job
        _observers[job] = self
        try:
            yield
        finally:
            del _observers[job]


# By job, because a task may itself run a job inline.
_observers: dict[JobId, OutputObserver] = {}


def is_observed(job: JobId) -> bool:
    return job in _observers


def write_rows(writer: PartWriter, batches: Iterable[pa.RecordBatch], row_copy: Callable[[bytes], None] | None) -> None:
    for batch in batches:
        writer.write_batch(batch)
        if row_copy is not None:
            row_copy(copy_of(batch))


class NamedRows:
    """The receiver of an attempt's calls to `named_output(name).write`. It passes them on to `store` in chunks."""

    def __init__(self, task: Task, names: Sequence[str], store: Callable[[str, Chunk], None]) -> None:
        self._store = store
        self._rows: dict[str, list[dict[str, Any]]] = {name: [] for name in names}
        self._lock = threading.Lock()  # User code may write from its own threads.
        self._error: Exception | None = None
        self._forbidden_thread: int | None = None
        task.write_named = self.write

    def write(self, name: str, row: Any) -> None:
        """Add a row or a table. Raises BadOutput, NonRetryableError, OSError."""
        if name not in self._rows:
            fix = f"declare it with Job(outputs={{{name!r}: JsonLines()}})"
            declared = f", only {', '.join(self._rows)}" if self._rows else ""
            self._error = NonRetryableError(f"the job has no named output {name!r}{declared}; {fix}")
            raise self._error
        if self._forbidden_thread == threading.get_ident():
            self._error = NonRetryableError(
                f"named_output({name!r}) cannot be written from a combine or partition function, which may run any "
                "number of times; write it from a map or reduce function"
            )
            raise self._error

        with self._lock:
            if type(row) is dict or not isinstance(row, pa.Table | pa.RecordBatch):
                rows = self._rows[name]
                try:
                    rows.append(capture_row(row))
                except ValueError:
                    with _name_output_in_errors(name), as_bad_output():
                        raise
                if len(rows) >= _CHUNK_ROWS:
                    self._store_rows(name)
                return

            with _name_output_in_errors(name), as_bad_output():
                batches = [pa.RecordBatch.from_struct_array(column) for column in capture_table(row)]
            self._store_rows(name, *batches)

    def write_reserved(self, name: str, rows: list[dict[str, Any]]) -> None:
        """Add rows, without copying them, to an output that user code cannot name. Raises BadOutput, OSError."""
        with self._lock:
            for start in range(0, len(rows), _CHUNK_ROWS):
                self._store(name, rows[start : start + _CHUNK_ROWS])

    def flush(self) -> None:
        """Store the remaining rows. Raises any earlier error again, in case user code caught it."""
        if self._error is not None:
            raise self._error
        for name in self._rows:
            self._store_rows(name)

    def allow_only_during(self, results: Iterable[Any]) -> Iterator[Any]:
        """From now on, allow this thread to write only while it computes the next item of `results`."""
        thread = threading.get_ident()
        self._forbidden_thread = thread

        def guarded() -> Iterator[Any]:
            self._forbidden_thread = None
            for item in results:
                self._forbidden_thread = thread
                yield item
                self._forbidden_thread = None
            self._forbidden_thread = thread

        return guarded()

    def _store_rows(self, name: str, *batches: pa.RecordBatch) -> None:
        rows = self._rows[name]
        self._rows[name] = []
        try:
            with _name_output_in_errors(name):
                if rows:
                    self._store(name, rows)
                for batch in batches:
                    self._store(name, batch)
        except Exception as error:
            self._error = self._error or error
            raise


def _name_output_in_errors(name: str) -> AbstractContextManager[None]:
    if name == MAIN_OUTPUT:
        return name_function_in_errors("the output", BadOutput)
    return name_function_in_errors(f"named output {name!r}", BadOutput)


class SidePartitions:
    """The rows that an attempt writes to named outputs, stored as the last partitions of its block file."""

    def __init__(self, plan: JobPlan, start: Start, task: Task) -> None:
        self._stage = plan.stage(start.attempt.stage)
        self._partition = start.attempt.partition
        self._partition_count = self._stage.side_partitions
        self._spool = TableSpool(_workspace(task))
        self._positions = list[int]()  # Where `_spool`, a temporary file, has each chunk.
        names = plan.named_outputs if self._partition_count else ()
        self.named = NamedRows(task, names, self._store)

    def _store(self, name: str, chunk: Chunk) -> None:
        self._positions.append(self._spool.add(_side_row(name, chunk)))

    def partitions(self) -> tuple[list[Iterable[pa.RecordBatch]], bool]:
        """Return the sorted batches of each side partition, and whether there are any."""
        self.named.flush()
        partitions: list[Iterable[pa.RecordBatch]] = [() for _ in range(self._partition_count)]
        if self._positions:
            tables = map(self._spool.read, self._positions)
            batches = chain.from_iterable(table.to_batches() for table in tables)
            partitions[self._partition % self._partition_count] = batches
        return partitions, bool(self._positions)


class FinalOutputs:
    """The outputs of an attempt, from `open_outputs`. Write its results once, and then call `finish`.

    Methods raise BadOutput, OSError, and any error of the code that produces the results.
    """

    def __init__(self, plan: JobPlan, run: ipc.ExecuteAttempt, task: Task, files: AttemptFiles) -> None:
        self._plan = plan
        self._task = task
        self._files = files
        self._observer = _observers.get(plan.job, OutputObserver())
        self._start = run.start  # The leader's assignment. Its `schema` comes from the parts of finished tasks.
        self._run = run
        self._stage = plan.stage(run.start.attempt.stage)
        self._output = plan.output_of(run.start.attempt)
        self._buffers: dict[str, RowBuffer] = {}
        names = plan.named_outputs
        if plan.merge_files:
            # A merge lists the table files that it replaces in this reserved output.
            names += (FOOTPRINT,)
        self.named = NamedRows(task, names, self._add_named)

    # --- the result ---

    def write(self, results: Iterable[Any]) -> int:
        """Write pairs or rows, and return the number of records. The first item decides which they are."""
        rest = iter(results)
        first = next(rest, _NOTHING)
        if first is _NOTHING:
            return self._write_nothing()
        items: Iterator[Any] = chain((first,), rest)
        if is_row(first) or (self._expects_rows and not is_pair(first)):
            return self._write_rows(lambda buffer: buffer.add_all(items))
        with self._writing_pairs() as writer:
            writer.write_pairs(items)
        return writer.records

    def write_row_lists(self, lists: Iterable[list[dict[str, Any]] | pa.RecordBatch | Iterator[object]]) -> int:
        """Write lists of rows that need no copy, batches, or iterators of any records. None may be empty.

        Return the number of records.
        """
        rest = iter(lists)
        first = next(rest, None)
        if first is None:
            return self._write_nothing()

        if isinstance(first, Iterator):
            record = next(first)
            first = chain((record,), first)
            if not is_row(record):
                others = (rows_of(rows) if isinstance(rows, pa.RecordBatch) else rows for rows in rest)
                return self.write(chain(first, chain.from_iterable(others)))
        return self._write_rows(lambda buffer: list(map(partial(_add_chunk, buffer), chain((first,), rest))))

    def write_batches(self, batches: Iterable[pa.RecordBatch]) -> int:
        """Write the rows of record batches, whatever their columns, and return their number."""
        rest = iter(batches)
        first = next(rest, None)
        if first is None:
            return self._write_nothing()
        return self._write_rows(lambda buffer: buffer.add_tables(chain((first,), rest)))

    def write_tables(self, tables: Iterable[pa.Table | pa.RecordBatch]) -> int:
        """Write the results of a batch function, and return the number of their rows."""
        rest = (table for table in tables if len(table) or (table.num_columns and not _has_pairs(table)))
        first = next(rest, None)
        if first is None:
            return self._write_nothing()

        def checked_tables() -> Iterator[pa.Table | pa.RecordBatch]:
            for table in chain((first,), rest):
                if _has_pairs(table) != _has_pairs(first):
                    columns = f"the columns {table.schema.names} after one with {first.schema.names}"
                    raise BadOutput(f"got a table with {columns}: {MIXED_RESULTS}")
                yield table

        if _has_pairs(first):
            return self.write(chain.from_iterable(map(table_pairs, checked_tables())))
        return self._write_rows(lambda buffer: buffer.add_tables(checked_tables()))

    def write_columns(self, tables: Iterable[pa.Table | pa.RecordBatch]) -> int:
        """Write pairs from the columns `key` and `value`, as columns if the format supports it. Return their number."""
        with self._writing_pairs() as writer:
            for table in tables:
                if not writer.write_columns(table.column("key"), table.column("value")):
                    writer.write_pairs(table_pairs(table))
        return writer.records

    def write_shuffle_rows(self, batches: Iterable[pa.RecordBatch]) -> int:
        """Write pairs from the shuffle's encoding, as columns if the format supports it. Return their number."""
        rest = filter(len, batches)
        first = next(rest, None)
        if first is None:
            return self._write_nothing()
        with self._writing_pairs() as writer:
            for rows in chain((first,), rest):
                columns = plain_columns(rows)
                if columns is None or not writer.write_columns(*columns):
                    writer.write_pairs(pairs_of(rows))
        return writer.records

    @contextmanager
    def _writing_pairs(self) -> Iterator[PartWriter]:
        """Open the part file for pairs. Raises BadOutput if the output needs rows."""
        if reason := part_sink(self._output.format).rows_only_reason():
            raise BadOutput(f"got (key, value) pairs, but {reason}: yield rows, such as {{'id': key, 'total': value}}")
        if self._expects_rows:
            raise BadOutput(f"got (key, value) pairs, and another task got rows: {MIXED_RESULTS}")
        with self._writing_part() as (_, writer):
            yield writer

    @property
    def _expects_rows(self) -> bool:
        return is_row_schema(self._start.schema) or bool(
            self._output.schema or part_sink(self._output.format).rows_only_reason()
        )

    @contextmanager
    def _writing_part(self) -> Iterator[tuple[OutputWriter, PartWriter]]:
        file = self._create(self._stage.output, "", self._output.extension)
        with writing(self._output, cast("BinaryIO", file), self._start.schema, _workspace(self._task)) as writer:
            writer.copies = self._observer.copies_for(self._stage.output, self._start.attempt)
            yield file, writer
        file.records = writer.records
        file.types = writer.stats.types
        file.schema = writer.stats.schema

    def _write_nothing(self) -> int:
        if self._expects_rows:
            return self._write_rows(lambda buffer: None)
        with self._writing_part() as (file, _):
            pass
        format = self._output.format
        if part_sink(format).writes_rows() and part_sink(format).shares_schema and not file.schema:
            # If other tasks yield rows, this part is rewritten with their schema.
            file.schema = NO_PAIRS
        return 0

    def _write_rows(self, fill: Callable[[RowBuffer], object]) -> int:
        buffer = self._buffer(self._stage.output)
        screen = self._task.result_screen
        if screen is not None and screen.skips:
            buffer.screen = screen
        fill(buffer)
        self._store_result(buffer)
        return buffer.records

    def _store_result(self, buffer: RowBuffer) -> None:
        self._write_parts(self._stage.output, buffer)

    # --- named outputs ---

    def write_side_partition(self, pairs: Iterable[tuple[str, Any]]) -> None:
        """Write what `SidePartitions` or `_RegroupedOutputs` of the previous stage have stored."""
        for _, (name, chunk, *_) in pairs:
            with _name_output_in_errors(name):
                self._add_named(name, chunk)
            self._task.progress()

    def _add_named(self, name: str, chunk: Chunk) -> None:
        if name not in self._buffers:
            self._buffers[name] = self._buffer(name)
        _add_chunk(self._buffers[name], chunk)

    def finish(self, input_digest: int, tally: TallyFunction) -> OutputResult | MapResult:
        """Write the named outputs, make all files durable, and return the attempt's report."""
        self.named.flush()
        for name, buffer in self._buffers.items():
            if buffer.records:
                with _name_output_in_errors(name):
                    self._write_parts(name, buffer)
        self._task.progress()
        with phase("sync"):
            files = self._files.seal()
        stopwatch.add_bytes("sync", sum(file.bytes for file in files))
        counters, notes = tally()
        return OutputResult(
            attempt=self._start.attempt,
            token=self._start.token,
            files=files,
            input_digest=input_digest,
            counters=counters,
            notes=notes,
        )

    # --- part files ---

    def _row_output(self, name: str) -> OutputPlan:
        """Return the plan with which the rows of an output are written. Raises BadOutput."""
        if name in RESERVED_OUTPUTS:
            format = KeptRecordFormat()
            return msgspec.structs.replace(self._plan.output, format=format, extension=format.extension, schema="")
        return row_output(self._plan.outputs.get(name, self._plan.output))

    def _buffer(self, name: str) -> RowBuffer:
        schema = self._start.schema if name == self._stage.output else self._start.schemas.get(name, "")
        output = self._row_output(name)
        bytes_max = self._stage.shuffle.buffer_bytes // (2 + len(self._plan.named_outputs))
        buffer = RowBuffer(
            output.format, schema, planned=output.schema, workspace=_workspace(self._task), bytes_max=bytes_max
        )
        buffer.copies = self._observer.copies_for(name, self._start.attempt)
        return buffer

    def _create(self, name: str, directory: str, extension: str) -> OutputWriter:
        """Create a part. In a job with several outputs, it is in its output's subdirectory."""
        plan = self._plan
        number = plan.part_number(self._start.attempt, name)
        if plan.outputs or name in RESERVED_OUTPUTS:
            directory = f"{name}/{directory}"
        file = self._files.create(directory + part_name(number, extension), name)
        self._observer.on_file(name, file)
        return file

    def _write_parts(self, name: str, buffer: RowBuffer) -> None:
        output = self._row_output(name)
        schema = buffer.file_schema()
        # A task that has called no function of the user can simply run again.
        may_need_copy = buffer.may_widen and self._plan.final_tasks > 1 and function_times.has_user_functions
        with finishing_in_background() as finish:
            files = _files_of(buffer, part_sink(output.format).file_bytes_max())
            for number, (directory, suffix, splitter) in enumerate(files):
                file = self._create(name, directory, suffix + output.extension)
                row_copy = self._observer.row_copy_of(file, output) if may_need_copy else None
                with writing_rows(output, cast("BinaryIO", file), schema) as writer:
                    write_rows(writer, splitter.batches(file.tell, writer.needs_new_file), row_copy)
                file.records = writer.records
                # The first part has the types of all the attempt's parts. Reserved outputs need no common schema.
                if number == 0 and name not in RESERVED_OUTPUTS:
                    file.schema = buffer.schema
                    file.types = buffer.types
                if directory or suffix:
                    finish(file)


class _RegroupedOutputs(FinalOutputs):
    """The outputs of a stage that writes no part files. It stores its rows in a block file for a side stage."""

    def _store_result(self, buffer: RowBuffer) -> None:
        self._buffers[self._stage.output] = buffer

    def finish(self, input_digest: int, tally: TallyFunction) -> MapResult:
        self.named.flush()
        attempt = self._start.attempt
        token = self._start.token
        stage = self._stage
        numbers = count()
        regrouped = {
            name: buffer.regrouped(attempt.partition, stage.regroup_writers, stage.regroup_bytes)
            for name, buffer in self._buffers.items()
        }

        def next_partition() -> Iterator[pa.RecordBatch]:
            for name, partition_chunks in regrouped.items():
                with _name_output_in_errors(name):
                    # Numbering makes the digest depend on the order.
                    for serialized in next(partition_chunks):
                        yield _side_row(name, serialized, next(numbers))

        path = Path(self._run.block_file)
        partitions = (next_partition() for _ in range(stage.regroup_writers))
        summary = write_partitions(path, partitions, stage.shuffle, attempt, token, input_digest, tally)
        return block_report(self._start, summary, input_digest, tally, has_weights=False)


def _add_chunk(buffer: RowBuffer, chunk: Chunk | Iterator[object]) -> None:
    if isinstance(chunk, list):
        buffer.add_rows(chunk)
    elif isinstance(chunk, tuple):
        buffer.add_serialized(chunk)
    elif isinstance(chunk, Iterator):
        buffer.add_all(chunk)
    else:
        buffer.add_table(chunk)


def block_report(
    start: Start, summary: BlockSummary, input_digest: int, tally: TallyFunction, *, has_weights: bool
) -> MapResult:
    """Return the report of an attempt that stores map output. `summary` is empty if it wrote no block file."""
    counters, notes = tally()
    return MapResult(
        attempt=start.attempt,
        token=start.token,
        digest=summary.digest,
        rows=summary.rows,
        bytes=summary.bytes,
        counters=counters,
        notes=notes,
        input_digest=input_digest,
        weights=summary.weights if has_weights else None,
    )


@contextmanager
def open_outputs(plan: JobPlan, run: ipc.ExecuteAttempt, task: Task) -> Iterator[FinalOutputs]:
    """Open the outputs of an attempt that yields an output's records. Its files are discarded unless it finishes."""
    if plan.stage(run.start.attempt.stage).regroup_bytes:
        yield _RegroupedOutputs(plan=plan, run=run, task=task, files=cast(AttemptFiles, None))
        return
    with open_files(plan, run.start) as files:
        yield FinalOutputs(plan=plan, run=run, task=task, files=files)


def open_files(plan: JobPlan, start: Start) -> AttemptFiles:
    return committer_for(plan).open_attempt(plan.output_partition(start.attempt), start.attempt.attempt, start.token)


def _files_of(buffer: RowBuffer, bytes_max: int | None) -> Iterator[tuple[str, str, PartFileSplitter]]:
    """Yield the directory of each file, the suffix of its name, and the source of its batches."""
    for directory, batches in buffer.parts():
        splitter = PartFileSplitter(batches, bytes_max)
        for suffix in splitter.suffixes():
            yield directory, suffix, splitter


def _side_row(*value: object) -> pa.RecordBatch:
    """Return a shuffle row for a side stage. Its value starts with the name of an output and a Chunk."""
    return make_rows(encode_keys([_SIDE_KEY]), value_column([value]))


def _workspace(task: Task) -> WriterContext:
    return WriterContext(lambda: task.scratch_directory, task.progress)


def _has_pairs(table: pa.Table | pa.RecordBatch) -> bool:
    return sorted(table.schema.names) == ["key", "value"]
