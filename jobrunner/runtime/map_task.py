"""Runs map attempts.

    split of the input ────────┬─► map() ─► pairs ─┬─► MapOutputWriter ─► block file ─► MapDone
    output of the step before ─┘                   └─► final output, staged ─► OutputDone   (without a reduce)

The pairs of an attempt are one lazy stream. The shuffle cuts this stream by its content, never by time, so each attempt
of a task writes the same output.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from operator import length_hint
from pathlib import Path
from typing import Any, cast

from jobrunner.commit.directory.paths import part_name
from jobrunner.errors import BadInput, JobrunnerError
from jobrunner.failpoints import failpoint
from jobrunner.files import empty_directory
from jobrunner.formats.bad_records import BadRecords
from jobrunner.formats.lines import BatchReader, count_lines
from jobrunner.formats.output_formats import describe
from jobrunner.formats.text import BadOutput
from jobrunner.formats.values.object_reuse import copy_if_mutable, copy_pair_if_mutable
from jobrunner.functions.context import Task, running
from jobrunner.functions.keys import UnsupportedKey
from jobrunner.functions.reducers import BadValue
from jobrunner.functions.user_function import BadPair, BadResult, UserFunction, combiner_of, items_of, ready_map
from jobrunner.planner.code_bundle import StepCode
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.worker import MapDone, OutputDone
from jobrunner.runtime import ipc
from jobrunner.runtime.inputs import FILES, MapInput, StepOutput, TaskStorage, fetch_input
from jobrunner.runtime.reduce_task import bad_records_run, write_bad_records
from jobrunner.runtime.user_code import (
    ProgressMeter,
    RecordCursor,
    UserCodeError,
    name_function_in_errors,
    next_step,
    original_error,
    summary,
)
from jobrunner.shuffle.files.blocks import block_file
from jobrunner.shuffle.kernels.groups import ReadOnce
from jobrunner.shuffle.map_side.batch_rows import table_pairs
from jobrunner.shuffle.map_side.writer import MapOutputWriter
from jobrunner.shuffle.timing import phase, phased, stopwatch

_BAD_OUTPUT = (UnsupportedKey, BadPair, BadValue, BadOutput)


def run_map(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    code: StepCode,
    progress: Callable[[], None],
    on_fetched: Callable[[], None],
    *,
    storage: TaskStorage = FILES,
) -> MapDone | OutputDone:
    """Run one attempt to its end. Calls `on_fetched` once the output of the step before is here, if it reads that.

    Raises LostOutput, and any error of user code, reading or writing.
    """
    failpoint("map.start")
    stopwatch.begin("fetch" if run.start.reads else "map")
    task = Task(run.start.attempt, plan.params, run.scratch + "/user", on_progress=progress)
    if code.maps and not run.start.reads:
        code = code.for_source(plan.source_of(run.start.attempt.partition))
    try:
        records, input_digest = _open_input(run, plan, task, on_fetched, storage)
        with running(task):
            mapper = MapRunner(records, ready_map(code), task)
            if not plan.shuffle.reducers:
                return _map_to_output(run, plan, mapper, input_digest, storage)
            return _map_to_blocks(run, plan, code, mapper, input_digest)
    finally:
        empty_directory(run.scratch)


def _open_input(
    run: ipc.ExecuteAttempt, plan: JobPlan, task: Task, on_fetched: Callable[[], None], storage: TaskStorage
) -> tuple[MapInput, int]:
    """Return the input, and its digest if another task has written it."""
    bad = BadRecords(plan.input)
    if not run.start.reads:
        return storage.open_split(plan, task, bad), 0
    scratch = Path(run.scratch)
    fetched = fetch_input(run, plan, scratch, task.progress)
    on_fetched()
    stopwatch.switch("map")
    return StepOutput(fetched.runs, bad), fetched.input_digest


def _map_to_blocks(
    run: ipc.ExecuteAttempt, plan: JobPlan, code: StepCode, mapper: "MapRunner", input_digest: int
) -> MapDone:
    attempt, token = run.start.attempt, run.start.token
    writer = MapOutputWriter(
        run.scratch,
        block_file(run.directory + "/blocks", attempt, token),
        attempt,
        token,
        plan.shuffle.reducers,
        plan.shuffle,
        combiner_of(code),
        None if plan.shuffle.cuts is not None else code.partition,
        sort_values=plan.shuffle.sort_values,
        cuts=plan.shuffle.cuts,
    )
    mapper.write_to(writer)
    mapper.task.progress()
    bad = bad_records_run(mapper.bad.lines(), plan.shuffle) if plan.input.keeps_bad_records else None
    if writer.empty and not (bad and len(bad.rows)):  # No file: the reducers see that it would have 0 bytes.
        return MapDone(attempt, token, 0, 0, 0, mapper.all_counters(), input_digest)
    summary = writer.finish(mapper.counters, input_digest, bad)
    stopwatch.moved("write", summary.bytes)
    counters = mapper.all_counters()
    return MapDone(attempt, token, summary.digest, summary.rows, summary.bytes, counters, input_digest, summary.weights)


def _map_to_output(
    run: ipc.ExecuteAttempt, plan: JobPlan, mapper: "MapRunner", input_digest: int, storage: TaskStorage
) -> OutputDone:
    attempt, token = run.start.attempt, run.start.token
    with storage.open_attempt(plan, run.start) as output:
        file = output.create(part_name(attempt.partition, plan.output.extension))
        with mapper.locate_errors(), storage.write_part(plan, run.start, file) as writer:
            writer.write_pairs(mapper.pairs())
        describe(file, writer)
        write_bad_records(output, attempt.partition, (line for _, line in mapper.bad.lines()))
        mapper.task.progress()
        with phase("sync"):
            files = output.seal()
    stopwatch.moved("sync", sum(file.bytes for file in files))
    return OutputDone(attempt, token, files, input_digest, mapper.all_counters())


class MapRunner:
    """Applies the user's map function to the records of one attempt, as one lazy stream."""

    def __init__(self, records: MapInput, function: UserFunction, task: Task) -> None:
        self.function = function
        self.task = task
        self.bad = records.bad
        self._input = records
        self._whole_split = task.split  # The input sets `task.split` to each piece while it is read.
        self._cursor = RecordCursor()
        self._meter = ProgressMeter(task.progress)
        self._records = 0
        self._written = 0  # Pairs that `write_to` has written. The meter counts the others.

    def write_to(self, writer: MapOutputWriter) -> None:
        """Write all that the function gives to the shuffle. Errors carry the position of the record."""
        with self.locate_errors():
            if self.function.batch:
                for table in self.tables():
                    self._written += writer.add_table(table)
            elif self.function.counted:
                self._written += writer.add_counted(self.results(), self.task.progress)
            else:
                self._written += writer.add(self.results(), self.task.progress)
            writer.end()

    def results(self) -> Iterator[Any]:
        """Give out what the function gives for all records, and before and after that what setup() and close() give.

        The caller may take many at once, and then has to report progress. If a single record takes long, each of its
        pairs reports progress here.
        """
        return chain.from_iterable(self._results())

    def pairs(self) -> Iterator[Any]:
        """Give out all results as pairs, also those of a batch function. Report progress and count the pairs."""
        tables = chain.from_iterable(map(table_pairs, self.tables()))
        return self._meter.watch(tables if self.function.batch else self.results())

    def tables(self) -> Iterator[Any]:
        """Give out what a batch function gives for all batches, between what setup() and close() give."""
        return self.function.around(chain.from_iterable(self._map_batches()))

    def counters(self) -> dict[str, int]:
        """All counters of the attempt that are not 0."""
        ours = {**self._input.counters(self._records), "map.output_records": self._meter.count + self._written}
        return {**self.task.counted(), **{name: count for name, count in ours.items() if count}, **self.bad.counters}

    def all_counters(self) -> dict[str, int]:
        """Return `counters()`, and where the time went."""
        stopwatch.moved("read", self._input.bytes)
        return {**self.counters(), **stopwatch.counters("map")}

    @contextmanager
    def locate_errors(self) -> Iterator[None]:
        """Turn errors inside into a UserCodeError with the position of the record that the function is at.

        Errors about the function's results name the function. A bad pair gets no position: it is noticed too late.
        """
        try:
            with name_function_in_errors(f"map function {self.function.name}", *_BAD_OUTPUT):
                yield
        except BaseException as error:
            if isinstance(error, UnicodeDecodeError) and self.function.batch:
                remedy = "input.encoding names the encoding they are in, input.errors = replace replaces them"
                error.add_note(f"a column holds bytes that are no text: {remedy}")
            position = self._cursor.position()
            late = isinstance(error, _BAD_OUTPUT) and not isinstance(error, BadResult)
            if position is None or late or isinstance(error, BadInput | GeneratorExit):
                raise
            raise UserCodeError(error, position, self._cursor.shown_record()) from error

    def _results(self) -> Iterator[Iterable[Any]]:
        watch = ProgressMeter(self.task.progress).watch
        yield watch(self.function.opening())
        yield from map(watch, self._map_split()) if self.function.whole else self._map_records(watch)
        self._leave_input()
        yield watch(self.function.closing())

    def _leave_input(self) -> None:
        """From now on the function is at no record, so the last file must not pass for the task's only one."""
        self._cursor.leave()
        self.task.split = self._whole_split

    def _map_split(self) -> Iterator[Iterable[Any]]:
        """Call a function that takes all records of the split at once."""
        yield items_of(self.function.call(ReadOnce(self._steps())), counted=self.function.counted)

    def _map_records(self, watch: Callable[[Iterable[Any]], Iterator[Any]]) -> Iterator[Iterable[Any]]:
        function = self.function
        if self.bad.plan.on_error != "fail":
            yield from map(self._map_good_records, self._steps())
            return
        for records in self._steps():
            is_slow = length_hint(records) == 1
            results = map(function.call, records) if function.always_iterable else function.results(records)
            pairs = chain.from_iterable(results)
            yield watch(pairs) if is_slow else pairs

    def _map_good_records(self, records: Iterable[Any]) -> Iterator[Any]:
        """Map records one by one. If the function raises an error for one, none of its pairs count."""
        function, keeps = self.function, self.bad.plan.on_error == "keep"
        for record in records:
            original = copy_if_mutable(record) if keeps else record  # The function may change it.
            try:
                pairs = list(map(copy_pair_if_mutable, items_of(function.call(record), counted=function.counted)))
            except (JobrunnerError, MemoryError, ImportError):  # The record is not to blame.
                raise
            except Exception as error:
                self.bad.unmapped(self._cursor.position(), original, summary(original_error(error)))
            else:
                yield from pairs
            self.task.progress()

    def _map_batches(self) -> Iterator[Any]:
        for source in self._input.batches():
            blocks = self.function.blocks and hasattr(source, "blocks")
            for batch in phased("read", cast("BatchReader", source).blocks() if blocks else source.batches()):
                self._cursor.enter(source)
                yield self.function.table(batch)
                self._cursor.leave()
                self._records += count_lines(batch) if isinstance(batch, bytes) else len(batch)
                self.task.progress()
        self._leave_input()

    def _steps(self) -> Iterator[Iterator[Any]]:
        """Give out the input's records in steps, and report progress after each step."""
        size = 1
        clock = self.task.clock
        for source in self._input.records():
            for records in phased("read", source):
                self._cursor.enter(source)
                end = 0
                while end < len(records):
                    began = clock()
                    step = records[end : end + size]
                    end += len(step)
                    yield self._cursor.step(step, end)
                    self._records += len(step)
                    self.task.progress()
                    size = next_step(size, clock() - began)
                self._cursor.leave()
        self._leave_input()
