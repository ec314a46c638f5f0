"""Execution of map attempts.

    input split ───────────────┬─► map() ─► pairs ─┬─► MapOutputWriter ─► block file ─► MapDone
    previous step's output ────┘                   └─► final output, staged ─► OutputDone   (map-only)

An attempt's pairs form one lazy stream. The shuffle divides this stream by content, never by time, so every attempt of
a task writes the same output.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from operator import length_hint
from typing import Any, cast

import msgspec
import pyarrow as pa

from jobrunner.errors import BadInput, JobrunnerError
from jobrunner.failpoints import failpoint
from jobrunner.formats.bad_records import BadRecords
from jobrunner.formats.outputs import BadOutput
from jobrunner.formats.textual.lines import BatchReader, count_lines
from jobrunner.formats.values.object_reuse import copy_if_mutable, copy_pair_if_mutable
from jobrunner.functions.context import Task, running
from jobrunner.functions.decorators import takes_headers
from jobrunner.functions.keys import UnsupportedKey
from jobrunner.functions.reducers import BadValue
from jobrunner.functions.user_function import BadPair, BadResult, UserFunction, combiner_of, items_of, prepare_map
from jobrunner.graph.stages import StageFunctions
from jobrunner.planner.plan import JobPlan, StagePlan
from jobrunner.protocol.values import BAD_RECORDS
from jobrunner.protocol.worker import MapDone, OutputDone
from jobrunner.runtime import ipc
from jobrunner.runtime.inputs import FILES, MapInput, StepOutput, TaskStorage, fetch_input
from jobrunner.runtime.outputs import FinalOutputs, SidePartitions, open_outputs
from jobrunner.runtime.results import store_batches
from jobrunner.runtime.user_code import (
    ProgressMeter,
    RecordCursor,
    StepTimer,
    UserCodeError,
    name_function_in_errors,
    next_step,
    original_error,
    summary,
)
from jobrunner.shuffle.files.blocks import block_file
from jobrunner.shuffle.kernels.groups import Groups, read_once
from jobrunner.shuffle.map_side.batch_rows import table_pairs
from jobrunner.shuffle.map_side.writer import MapOutputWriter
from jobrunner.shuffle.repartition import ForwardRows, sampled_cuts
from jobrunner.shuffle.timing import phased, stopwatch
from jobrunner.spec.notes import AttemptNotes
from jobrunner.spec.plan_values import ShufflePlan
from jobrunner.system.files import empty_directory

_BAD_OUTPUT = (UnsupportedKey, BadPair, BadValue, BadOutput)


def run_map(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    code: StageFunctions,
    progress: Callable[[], None],
    on_fetched: Callable[[], None],
    *,
    storage: TaskStorage = FILES,
) -> MapDone | OutputDone:
    """Run a map attempt. If it reads the previous step's output, call `on_fetched` once that has been fetched.

    Raises LostOutput and propagates errors from user code and I/O.
    """
    failpoint("map.start")
    stage = plan.stage(run.start.attempt.stage)
    stopwatch.begin("fetch" if run.outputs else "map")
    task = Task(run.start.attempt, plan.params, run.scratch + "/user", on_progress=progress, plan=plan)
    if code.maps and stage.reads_splits:
        code = code.for_source(plan.source_of(plan.split_of(run.start.attempt)))
    try:
        records, input_digest = _open_input(run, plan, stage, task, on_fetched, storage)
        with running(task):
            mapper = MapRunner(records, prepare_map(code), task)
            if stage.has_results:
                done = _map_to_output(run, plan, mapper, input_digest, storage)
            elif stage.batch_partitions:
                done = store_batches(run, plan, task, mapper.write_batches, input_digest, mapper.tally)
            else:
                done = _map_to_blocks(run, plan, stage.shuffle, code, mapper, input_digest)
        stopwatch.moved("read", records.bytes)
        return done
    finally:
        empty_directory(run.scratch)


def _open_input(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    stage: StagePlan,
    task: Task,
    on_fetched: Callable[[], None],
    storage: TaskStorage,
) -> tuple[MapInput, int]:
    """Return the attempt's records, and the digest of the map output that it reads."""
    bad = BadRecords(plan.input)
    if not run.outputs:
        return storage.open_split(plan, task, bad), 0
    fetched = fetch_input(run, plan, stage.shuffle, task)
    on_fetched()
    stopwatch.switch("map")
    if stage.reads_splits:
        records = storage.open_split(plan, task, bad)
    else:
        records = StepOutput(fetched, bad)
    return records, fetched.input_digest


def _map_to_blocks(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    shuffle: ShufflePlan,
    code: StageFunctions,
    mapper: "MapRunner",
    input_digest: int,
) -> MapDone:
    attempt = run.start.attempt
    token = run.start.token
    side = SidePartitions(plan, run.start, mapper.task)
    if mapper.function.batch:
        results = mapper.tables()
    else:
        results = mapper.results()
    if plan.named_outputs and (code.combine is not None or code.partition is not None):
        results = side.named.only_in(results)
    cuts = shuffle.cuts
    if isinstance(code.map, ForwardRows) and code.map.by_range:
        cuts = sampled_cuts(shuffle.reducers)
    writer = MapOutputWriter(
        scratch_dir=run.scratch,
        path=block_file(run.directory + "/blocks", attempt, token),
        attempt=attempt,
        token=token,
        reducers=shuffle.reducers,
        plan=shuffle,
        combine=combiner_of(code),
        partition_fn=None if cuts is not None else code.partition,
        is_reduced=code.reduce is not None,
        cuts=cuts,
        groups=Groups(StepTimer(mapper.task.progress)),
        has_headers=takes_headers(code.reduce),
    )
    mapper.write_to(writer, results, forwards_rows=isinstance(code.map, ForwardRows))
    mapper.task.progress()
    side.named.write_reserved(BAD_RECORDS, mapper.bad.rows())
    side_partitions, has_side_rows = side.partitions()
    if writer.empty and not has_side_rows:  # Write no file: reducers skip outputs of 0 bytes.
        counters, notes = mapper.tally()
        return MapDone(
            attempt=attempt,
            token=token,
            digest=0,
            rows=0,
            bytes=0,
            counters=counters,
            notes=notes,
            input_digest=input_digest,
        )
    summary = writer.finish(mapper.tally, input_digest, side_partitions)
    stopwatch.moved("write", summary.bytes)
    side.named.flush()  # A partition function may have tried to write.
    counters, notes = mapper.tally()
    return MapDone(
        attempt=attempt,
        token=token,
        digest=summary.digest,
        rows=summary.rows,
        bytes=summary.bytes,
        counters=counters,
        notes=notes,
        input_digest=input_digest,
        weights=summary.weights,
    )


def _map_to_output(
    run: ipc.ExecuteAttempt, plan: JobPlan, mapper: "MapRunner", input_digest: int, storage: TaskStorage
) -> OutputDone | MapDone:
    with open_outputs(plan, run, mapper.task, storage) as outputs:
        mapper.write_output(outputs)
        outputs.named.write_reserved(BAD_RECORDS, mapper.bad.rows())
        return outputs.finish(input_digest, mapper.tally)


class MapRunner:
    """A lazy stream of the map function's results for one attempt."""

    def __init__(self, records: MapInput, function: UserFunction, task: Task) -> None:
        self.function = function
        self.task = task
        self.bad = records.bad
        self._input = records
        self._whole_split = task.split  # The input sets `task.split` to each chunk as it is read.
        self._cursor = task.cursor = RecordCursor()
        self._meter = ProgressMeter(task.progress)
        self._records = 0
        self._written = 0  # Records that the meter has not counted.

    def write_to(self, writer: MapOutputWriter, results: Iterator[Any], *, forwards_rows: bool = False) -> None:
        """Write `tables()`, `results()` or the input's own rows to the shuffle. Errors include the record position."""
        with self.locate_errors():
            if self.function.batch:
                for table in results:
                    self._written += writer.add_table(table)
            elif forwards_rows:
                self._written += sum(map(writer.add_rows, self._rows()))
            elif self.function.counted:
                self._written += writer.add_counted(results, self.task.progress)
            else:
                self._written += writer.add(results, self.task.progress)
            writer.end()

    def write_output(self, outputs: FinalOutputs) -> None:
        """Write the function's results to the job's output. Errors include the record position."""
        with self.locate_errors():
            if self.function.per_task:
                self._written += outputs.write_columns(self.tables())
            elif self.function.batch:
                self._written += outputs.write_tables(self.tables())
            elif self.function.gives == "batches":
                self._written += outputs.write_batches(self.results())
            else:
                outputs.write(self._meter.watch(self.results()))

    def write_batches(self, add: Callable[[Iterable[Any]], int], side: SidePartitions) -> None:
        with self.locate_errors():
            self._written += add(self.results())
        side.named.write_reserved(BAD_RECORDS, self.bad.rows())

    def results(self) -> Iterator[Any]:
        """Yield the results of setup(), of the function for each record, and of close().

        A caller that consumes results in bulk must report progress itself. For slow records, progress is reported here
        as their pairs are consumed.
        """
        return chain.from_iterable(self._results())

    def pairs(self) -> Iterator[Any]:
        """Yield all results as pairs, including those of a batch function. Count them and report progress."""
        if self.function.batch:
            return self._meter.watch(chain.from_iterable(map(table_pairs, self.tables())))
        return self._meter.watch(self.results())

    def tables(self) -> Iterator[pa.Table | pa.RecordBatch]:
        """Yield the results of setup(), of the batch function for each batch, and of close()."""
        if self.function.per_task:
            return self.function.around(self.function.call(self._task_batches()))
        if self.function.is_async:
            results = self._map_async()
        else:
            results = self._map_batches()
        return self.function.around(chain.from_iterable(results))

    def counters(self) -> dict[str, int]:
        """Return the attempt's nonzero counters."""
        records = self._records - self._cursor.unread  # A limit stops in the middle of a step.
        ours = {**self._input.counters(records), "map.output_records": self._meter.count + self._written}
        nonzero = {name: count for name, count in ours.items() if count}
        return {**self.task.counted(), **nonzero, **self.bad.counters}

    def tally(self) -> tuple[dict[str, int], AttemptNotes]:
        """Return the attempt's counters and notes."""
        notes = msgspec.structs.replace(
            self.task.notes(), bad_records=self.bad.by_file, undecodable_lines=self._input.undecodable_lines()
        )
        return self.counters(), notes

    @contextmanager
    def locate_errors(self) -> Iterator[None]:
        """Wrap errors in a UserCodeError with the position of the current record.

        Errors about invalid results name the function. An invalid pair has no position, because it is detected too
        late.
        """
        try:
            with name_function_in_errors(f"map function {self.function.name}", *_BAD_OUTPUT):
                yield
        except BaseException as error:
            if isinstance(error, UnicodeDecodeError) and self.function.batch:
                remedy = "set input.encoding correctly, or set input.errors = replace"
                error.add_note(f"a column contains undecodable bytes: {remedy}")
            position = self._cursor.position()
            is_late = isinstance(error, _BAD_OUTPUT) and not isinstance(error, BadResult)
            if position is None or is_late or isinstance(error, BadInput | GeneratorExit):
                raise
            raise UserCodeError(error, position, self._cursor.shown_record()) from error

    def _results(self) -> Iterator[Iterable[Any]]:
        watch = ProgressMeter(self.task.progress).watch
        yield watch(self.function.opening())
        if self.function.is_async:
            yield from self._map_async()
        elif self.function.whole:
            yield from map(watch, self._map_split())
        else:
            yield from self._map_records(watch)
        self._leave_input()
        yield watch(self.function.closing())

    def _leave_input(self) -> None:
        """Clear the current record and restore `task.split`, which still describes the last chunk."""
        self._cursor.leave()
        self.task.split = self._whole_split

    def _map_split(self) -> Iterator[Iterable[Any]]:
        """Call a whole-split function with all records of the split, or with the stream that it asks for."""
        takes = self.function.takes
        items: Iterable[object]
        if takes == "rows":
            items = self._rows()
        elif takes == "stored":
            items = cast(StepOutput, self._input).stored
        elif takes == "batches":
            items = self._batches()
        else:
            items = read_once(self._steps())
        yield items_of(self.function.call(items), counted=self.function.counted)

    def _rows(self) -> Iterator[pa.RecordBatch]:
        for rows in cast(StepOutput, self._input).rows():
            yield rows
            self.task.progress()

    def _map_records(self, watch: Callable[[Iterable[Any]], Iterator[Any]]) -> Iterator[Iterable[Any]]:
        function = self.function
        if self.bad.plan.on_error != "fail":
            yield from map(self._map_good_records, self._steps())
            return
        for records in self._steps():
            is_slow = length_hint(records) == 1
            if function.always_iterable:
                pairs = chain.from_iterable(map(function.call, records))
            else:
                pairs = chain.from_iterable(function.results(records))
            if is_slow:
                yield watch(pairs)
            else:
                yield pairs

    def _map_good_records(self, records: Iterable[object]) -> Iterator[Any]:
        """Map records individually, discarding all pairs of a record for which the function raises."""
        function = self.function
        keeps = self.bad.plan.on_error == "keep"
        for record in records:
            original = copy_if_mutable(record) if keeps else record  # The function may mutate it.
            try:
                pairs = list(map(copy_pair_if_mutable, items_of(function.call(record), counted=function.counted)))
            except Exception as error:
                self._skip(original, error)
            else:
                yield from pairs
            self.task.progress()

    def _skip(self, record: object, error: BaseException) -> None:
        """Count the current record as bad, or raise `error` if the record has not caused it."""
        if isinstance(error, JobrunnerError | MemoryError | ImportError) or not isinstance(error, Exception):
            raise error
        self.bad.unmapped(self._cursor.position(), record, summary(original_error(error)))

    def _map_async(self) -> Iterator[Iterable[Any]]:
        """Yield the results of concurrent calls in input order, with the cursor at the record of each."""
        from jobrunner.runtime.async_calls import AsyncCalls  # Lazy: asyncio is slow to import.

        function = self.function
        skips = self.bad.plan.on_error != "fail"
        arguments: Iterable[object]
        if function.batch:
            calls = AsyncCalls[object](
                function, returned=function.items, yielded=function.items, batches=True, skips=skips
            )
            arguments = self._batches()
        else:
            calls = AsyncCalls[object](
                function,
                returned=lambda result: map(copy_pair_if_mutable, function.items(result)),
                yielded=lambda pair: (copy_pair_if_mutable(pair),),
                skips=skips,
            )
            arguments = chain.from_iterable(self._steps())
        if function.whole:
            arguments = [read_once(self._steps())]
        if self.bad.plan.on_error == "keep":  # The function may mutate the record.
            tagged = ((copy_if_mutable(one), one) for one in arguments)
        else:
            tagged = ((None, one) for one in arguments)
        for original, items, error in calls.run(tagged):
            if error is None:
                yield items
            elif skips:
                self._skip(original, error)
            else:
                raise error
        self._leave_input()

    def _map_batches(self) -> Iterator[Any]:
        for batch in self._batches():
            yield self.function.table(batch)

    def _batches(self) -> Iterator[pa.RecordBatch | bytes]:
        for source in self._input.batches():
            batches: Iterable[pa.RecordBatch | bytes]
            if self.function.blocks and hasattr(source, "blocks"):
                batches = cast("BatchReader", source).blocks()
            else:
                batches = source.batches()
            for batch in phased("read", batches):
                self._cursor.enter(source)
                if isinstance(batch, bytes):
                    self._records += count_lines(batch)
                else:
                    self._records += len(batch)
                yield batch
                self._cursor.leave()
                self.task.progress()
        self._leave_input()

    def _task_batches(self) -> Iterator[pa.RecordBatch]:
        """Yield all batches. Errors have no position, because the function may have read far ahead."""
        for source in self._input.batches():
            for batch in phased("read", source.batches()):
                self._records += len(batch)
                self.task.progress()
                yield batch
        self._leave_input()

    def _steps(self) -> Iterator[Iterator[object]]:
        """Yield the input records in steps, reporting progress after each step."""
        size = 1
        clock = self.task.clock
        for source in self._input.records():
            for records in phased("read", source):
                self._cursor.enter(source, len(records))
                end = 0
                while end < len(records):
                    started = clock()
                    step = records[end : end + size]
                    end += len(step)
                    self._records += len(step)
                    yield self._cursor.step(step, end)
                    self.task.progress()
                    size = next_step(size, clock() - started)
                self._cursor.leave()
        self._leave_input()
