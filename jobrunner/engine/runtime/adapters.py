"""The reading of a map task's input, and the adapters that make every map function a stage function.

    InputReader ─► records, batches ... ─► adapter ─► the function's results

A stage function is called once with the whole input. For any other function, an adapter has `make_calls` call it for
each record or batch.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from operator import length_hint
from typing import Any, cast

import pyarrow as pa

from jobrunner.data.columns.arrow import copy_if_table
from jobrunner.data.columns.object_reuse import copy_pair_if_mutable
from jobrunner.engine.functions.calls import CallStyle, ResultGroups, make_calls
from jobrunner.engine.functions.context import Task
from jobrunner.engine.functions.timing import timed_as_input
from jobrunner.engine.functions.traits import FunctionTraits
from jobrunner.engine.functions.user_function import UserFunction, items_of
from jobrunner.engine.runtime.cursor import BatchPositions, RecordCursor
from jobrunner.engine.runtime.inputs import MapInput, StepOutput
from jobrunner.engine.runtime.progress import Steps, with_progress
from jobrunner.engine.runtime.record_errors import ErrorGuard
from jobrunner.engine.shipping.loading.input_paths import refuse_package_paths
from jobrunner.engine.shuffle.kernels.groups import read_once
from jobrunner.engine.shuffle.timing import phased
from jobrunner.support.spec.error_policy import ErrorPolicy


class InputReader:
    """The input of a map attempt in the form that its function takes. Reading counts records and reports progress."""

    def __init__(self, source: MapInput, task: Task) -> None:
        self.input = source
        self.task = task
        self.cursor = task.cursor = RecordCursor()  # Tracks the current record, for error reports.
        task.bad_records = source.bad
        # The input sets `task.split` to each byte range as it is read.
        task.whole_split = task.split
        self.has_reached_end = False
        self._records = 0
        self._step: Iterator[object] = iter(())

    @property
    def records(self) -> int:
        """The number of records read so far."""
        # A limit may leave part of the current step unread.
        return self._records - length_hint(self._step)

    def read(self, traits: FunctionTraits) -> Iterable[object]:
        if traits.takes == "records":
            return read_once(timed_as_input(self.steps()))
        if traits.takes == "lists":
            return timed_as_input(self._counted_lists())
        if traits.takes == "stored":
            return cast(StepOutput, self.input).stored(self.task.progress)
        # An external program is fed ahead of its output, so its errors cannot be attributed to the current batch.
        return timed_as_input(self._batches(tracks_position=not traits.runs_program))

    def leave(self) -> None:
        """Clear the current record and restore `task.split`, which still describes the last byte range."""
        self.cursor.leave()
        self.task.split = self.task.whole_split

    def steps(self) -> Iterator[Iterator[object]]:
        """Yield the records in short slices, called steps, and report progress after each."""
        steps = Steps(self.task)
        for records in self._lists():
            end = 0
            for step in steps.of([records]):
                end += len(step)
                self._records += len(step)
                self._step = self.cursor.step(step, end)
                yield self._step

    def _counted_lists(self) -> Iterator[list[object]]:
        for records in self._lists():
            self._records += len(records)
            yield records

    def _check_paths(self, records: list[object] | pa.RecordBatch) -> None:
        if not isinstance(self.input, StepOutput):
            # A path into the job's packages would not match the worker's copy.
            refuse_package_paths(records)

    def _lists(self) -> Iterator[list[object]]:
        for source in self.input.readers(batches=False):
            for records in phased("read", source):
                self._check_paths(records)
                self.cursor.enter(source, len(records))
                yield records
                self.cursor.leave()
        self.has_reached_end = True
        self.leave()

    def _batches(self, *, tracks_position: bool) -> Iterator[pa.RecordBatch]:
        for source in self.input.readers(batches=True):
            for batch in phased("read", source.batches()):
                self._check_paths(batch)
                if tracks_position:
                    self.cursor.enter(source)
                self._records += len(batch)
                self.task.progress()
                self.cursor.origins[id(batch)] = BatchPositions(source, len(batch))
                try:
                    yield batch
                finally:
                    del self.cursor.origins[id(batch)]
                self.cursor.leave()
        self.has_reached_end = True
        self.leave()


def map_results(function: UserFunction, reader: InputReader, policy: ErrorPolicy | None = None) -> Iterator[Any]:
    """Lazily yield the results of setup(), of the function for the whole input, and of close().

    A caller that consumes results in bulk must report progress itself. For slow records, progress is reported here as
    their results are consumed.
    """
    return chain.from_iterable(_result_groups(function, reader, policy))


def _result_groups(function: UserFunction, reader: InputReader, policy: ErrorPolicy | None) -> ResultGroups:
    reporting_progress = partial(with_progress, progress=reader.task.progress)
    yield reporting_progress(function.run_setup())

    if function.traits.is_stage_function:
        yield from make_calls(function, _style_for_splits(function, reader), [[reader.read(function.traits)]])
    elif function.traits.takes == "records":
        yield from _call_per_record(function, reader, policy)
    else:
        yield from make_calls(function, _style_for_batches(function), [reader.read(function.traits)])

    reader.leave()
    yield reporting_progress(function.run_close())


def _call_per_record(function: UserFunction, reader: InputReader, policy: ErrorPolicy | None) -> ResultGroups:
    guard = None
    if policy and not policy.is_default:
        guard = ErrorGuard(policy, function.limits, set_up_again=function.set_up_again)
    is_slow = False

    def steps() -> Iterator[Iterator[object]]:
        nonlocal is_slow
        for step in reader.steps():
            # The step size drops to 1 if records are slow to process.
            is_slow = length_hint(step) == 1
            yield step

    def apply(call: Callable[[object], Any], records: Iterator[object]) -> Iterator[Any]:
        results = map(call, records) if function.is_plain_generator else function.results(call, records)
        pairs = chain.from_iterable(results)
        return with_progress(pairs, reader.task.progress) if is_slow else pairs

    def apply_and_copy(call: Callable[[object], object], records: Iterator[object]) -> Iterator[Any]:
        for record in records:
            yield from map(copy_pair_if_mutable, function.items(call(record)))

    call_concurrently = partial(_call_concurrently, function, guard)
    style = CallStyle(apply=apply, apply_and_copy=apply_and_copy, call_concurrently=call_concurrently)
    return make_calls(function, style, steps(), guard, policy)


def _style_for_batches(function: UserFunction) -> CallStyle:
    def apply(call: Callable[[object], object], batches: Iterator[object]) -> Iterator[Any]:
        for batch in batches:
            yield from function.items(call(batch))

    call_concurrently = partial(_call_concurrently, function, None)
    return CallStyle(apply=apply, may_yield=False, call_concurrently=call_concurrently, records_in=len)


def _style_for_splits(function: UserFunction, reader: InputReader) -> CallStyle:
    def apply(call: Callable[[object], object], splits: Iterator[object]) -> Iterator[Any]:
        (split,) = splits
        # With Count(), a function may yield keys without values.
        results = items_of(call(split), allows_bare_keys=function.allows_bare_keys)
        return with_progress(results, reader.task.progress)

    return CallStyle(apply=apply, call_concurrently=partial(_call_concurrently, function, None))


def _call_concurrently(function: UserFunction, guard: ErrorGuard | None, arguments: Iterator[object]) -> ResultGroups:
    """Yield the results of async calls in input order, with the cursor at the corresponding input record."""
    # Lazy: asyncio is slow to import.
    from jobrunner.engine.runtime.async_calls import AsyncCalls

    if function.traits.takes == "records":
        calls = AsyncCalls(
            function,
            convert_result=lambda result: map(copy_pair_if_mutable, function.items(result)),
            convert_item=lambda pair: (copy_pair_if_mutable(pair),),
            guard=guard,
        )
    else:

        def copied_tables(result: object) -> Iterable[Any]:
            return map(copy_if_table, function.items(result))

        calls = AsyncCalls(function, convert_result=copied_tables, convert_item=copied_tables, batches=True)
    return calls.run(arguments)
