"""The reading of a map task's input, and the adapters that make every map function a stage function.

    InputReader ─► records, batches ... ─► adapter ─► the function's results

A stage function is called once with the whole input. For any other function, an adapter makes the calls: one for each
record or batch, in turn or concurrently. Adapters yield iterables of results, so that single results pass only through
iterators that run in C.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from operator import length_hint
from typing import Any, cast

import pyarrow as pa

from jobrunner.errors import JobrunnerError
from jobrunner.formats.textual.lines import BatchReader, count_lines
from jobrunner.formats.values.object_reuse import copy_if_mutable, copy_pair_if_mutable
from jobrunner.functions.context import Task
from jobrunner.functions.decorators import Takes
from jobrunner.functions.user_function import UserFunction, items_of
from jobrunner.runtime.inputs import MapInput, StepOutput
from jobrunner.runtime.user_code import BatchPositions, ProgressMeter, RecordCursor, next_step, original_error, summary
from jobrunner.shuffle.kernels.groups import read_once
from jobrunner.shuffle.timing import phased

_Parts = Iterator[Iterable[Any]]


class InputReader:
    """The input of a map attempt in the form that its function takes. Reading counts records and reports progress."""

    def __init__(self, source: MapInput, task: Task) -> None:
        self.input = source
        self.task = task
        self.cursor = task.cursor = RecordCursor()
        self._whole_split = task.split  # The input sets `task.split` to each chunk as it is read.
        self._records = 0
        self._step: Iterator[object] = iter(())

    @property
    def records(self) -> int:
        """The number of records read so far."""
        return self._records - length_hint(self._step)  # A limit stops in the middle of a step.

    def read(self, takes: Takes) -> Iterable[object]:
        """Return the argument of a stage function."""
        if takes == "records":
            return read_once(self.steps())
        if takes == "rows":
            return self._rows()
        if takes == "stored":
            return cast(StepOutput, self.input).stored
        return self._batches(takes)

    def leave(self) -> None:
        """Clear the current record and restore `task.split`, which still describes the last chunk."""
        self.cursor.leave()
        self.task.split = self._whole_split

    def steps(self) -> Iterator[Iterator[object]]:
        """Yield the records in steps, reporting progress after each step."""
        size = 1
        clock = self.task.clock
        for source in self.input.records():
            for records in phased("read", source):
                self.cursor.enter(source, len(records))
                end = 0
                while end < len(records):
                    started = clock()
                    step = records[end : end + size]
                    end += len(step)
                    self._records += len(step)
                    self._step = self.cursor.step(step, end)
                    yield self._step
                    self.task.progress()
                    size = next_step(size, clock() - started)
                self.cursor.leave()
        self.leave()

    def _batches(self, takes: Takes) -> Iterator[pa.RecordBatch | bytes]:
        for source in self.input.batches():
            batches: Iterable[pa.RecordBatch | bytes]
            if takes == "blocks" and hasattr(source, "blocks"):
                batches = cast(BatchReader, source).blocks()
            else:
                batches = source.batches()
            for batch in phased("read", batches):
                if takes != "columns":  # Such a function reads far ahead, so a position would mislead.
                    self.cursor.enter(source)
                if isinstance(batch, bytes):
                    self._records += count_lines(batch)
                else:
                    self._records += len(batch)
                self.task.progress()
                self.cursor.origins[id(batch)] = BatchPositions(source, len(batch))
                try:
                    yield batch
                finally:
                    del self.cursor.origins[id(batch)]
                self.cursor.leave()
        self.leave()

    def _rows(self) -> Iterator[pa.RecordBatch]:
        for rows in cast(StepOutput, self.input).rows():
            yield rows
            self.task.progress()


def map_results(function: UserFunction, reader: InputReader) -> Iterator[Any]:
    """Lazily yield the results of setup(), of the function for the whole input, and of close().

    A caller that consumes results in bulk must report progress itself. For slow records, progress is reported here as
    their results are consumed.
    """
    return chain.from_iterable(_parts(function, reader))


def _parts(function: UserFunction, reader: InputReader) -> _Parts:
    watch = ProgressMeter(reader.task.progress).watch
    yield watch(function.opening())
    if function.is_async:
        yield from _concurrently(function, reader)
    elif function.whole:
        yield watch(items_of(function.call(reader.read(function.takes)), counted=function.counted))
    elif function.takes != "records":
        yield from (function.items(function.call(batch)) for batch in reader.read(function.takes))
    elif reader.input.bad.plan.on_error != "fail":
        yield from (_each_good_record(function, reader, step) for step in reader.steps())
    else:
        yield from _each_record(function, reader)
    reader.leave()
    yield watch(function.closing())


def _each_record(function: UserFunction, reader: InputReader) -> _Parts:
    watch = ProgressMeter(reader.task.progress).watch
    for records in reader.steps():
        is_slow = length_hint(records) == 1
        if function.always_iterable:
            pairs = chain.from_iterable(map(function.call, records))
        else:
            pairs = chain.from_iterable(function.results(records))
        if is_slow:
            yield watch(pairs)
        else:
            yield pairs


def _each_good_record(function: UserFunction, reader: InputReader, records: Iterable[object]) -> Iterator[Any]:
    """Map records individually, discarding all pairs of a record for which the function raises."""
    keeps = reader.input.bad.plan.on_error == "keep"
    for record in records:
        original = copy_if_mutable(record) if keeps else record  # The function may mutate it.
        try:
            pairs = list(map(copy_pair_if_mutable, function.items(function.call(record))))
        except Exception as error:
            _skip(reader, original, error)
        else:
            yield from pairs
        reader.task.progress()


def _skip(reader: InputReader, record: object, error: BaseException) -> None:
    """Count the current record as bad, or raise `error` if the record has not caused it."""
    if isinstance(error, JobrunnerError | MemoryError | ImportError) or not isinstance(error, Exception):
        raise error
    reader.input.bad.unmapped(reader.cursor.position(), record, summary(original_error(error)))


def _concurrently(function: UserFunction, reader: InputReader) -> _Parts:
    """Yield the results of async calls in input order, with the cursor at the record of each."""
    from jobrunner.runtime.async_calls import AsyncCalls  # Lazy: asyncio is slow to import.

    on_error = reader.input.bad.plan.on_error
    skips = on_error != "fail"
    arguments: Iterable[object]
    if function.takes == "records":
        calls = AsyncCalls[object](
            function,
            returned=lambda result: map(copy_pair_if_mutable, function.items(result)),
            yielded=lambda pair: (copy_pair_if_mutable(pair),),
            skips=skips,
        )
        arguments = chain.from_iterable(reader.steps())
    else:
        calls = AsyncCalls[object](function, returned=function.items, yielded=function.items, batches=True, skips=skips)
        arguments = reader.read(function.takes)
    if function.whole:
        arguments = [reader.read(function.takes)]
    if on_error == "keep":  # The function may mutate the record.
        tagged = ((copy_if_mutable(one), one) for one in arguments)
    else:
        tagged = ((None, one) for one in arguments)
    for original, items, error in calls.run(tagged):
        if error is None:
            yield items
        elif skips:
            _skip(reader, original, error)
        else:
            raise error
