"""The reading of a map task's input, and the adapters that make every map function a stage function.

    InputReader ─► records, batches ... ─► adapter ─► the function's results

A stage function is called once with the whole input. For any other function, an adapter makes the calls: one for each
record or batch, sequentially or concurrently. Adapters yield whole iterables of results, which `itertools.chain`
flattens, so that no Python code of ours runs for each result.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from operator import length_hint
from typing import Any, cast

import pyarrow as pa

from jobrunner.data.columns.arrow import copy_if_table
from jobrunner.data.columns.object_reuse import copy_pair_if_mutable
from jobrunner.engine.functions.context import Task
from jobrunner.engine.functions.timing import timed_as_input
from jobrunner.engine.functions.traits import FunctionTraits
from jobrunner.engine.functions.user_function import TimedCalls, UserFunction, items_of
from jobrunner.engine.runtime.cursor import BatchPositions, RecordCursor
from jobrunner.engine.runtime.inputs import MapInput, StepOutput
from jobrunner.engine.runtime.progress import Steps, with_progress
from jobrunner.engine.runtime.record_errors import ErrorGuard
from jobrunner.engine.shipping.loading.input_paths import refuse_package_paths
from jobrunner.engine.shuffle.kernels.groups import read_once
from jobrunner.engine.shuffle.timing import phased
from jobrunner.support.spec.error_policy import ErrorPolicy

_ResultGroups = Iterator[Iterable[Any]]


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


def _result_groups(function: UserFunction, reader: InputReader, policy: ErrorPolicy | None) -> _ResultGroups:
    reporting_progress = partial(with_progress, progress=reader.task.progress)
    yield reporting_progress(function.run_setup())

    if function.is_concurrent:
        yield from _call_concurrently(function, reader, policy)
    elif function.traits.is_stage_function:
        call = TimedCalls(function.call, function.label, returns_iterable=True).call
        # With Count(), a function may yield keys without values.
        allows_bare_keys = function.allows_bare_keys
        yield reporting_progress(items_of(call(reader.read(function.traits)), allows_bare_keys=allows_bare_keys))
    elif function.traits.takes != "records":
        call = TimedCalls(function.call, function.label, returns_iterable=False).call
        yield from (function.items(call(batch)) for batch in reader.read(function.traits))
    elif policy is not None:
        yield from _call_per_record_guarded(
            function, reader, ErrorGuard(policy, function.limits, set_up_again=function.set_up_again)
        )
    else:
        yield from _call_per_record(function, reader)

    reader.leave()
    yield reporting_progress(function.run_close())


def _call_per_record(function: UserFunction, reader: InputReader) -> _ResultGroups:
    reporting_progress = partial(with_progress, progress=reader.task.progress)
    calls = TimedCalls(function.call, function.label, returns_iterable=True)
    for step in reader.steps():
        # The step size drops to 1 if records are slow to process.
        is_slow = length_hint(step) == 1
        # For a sample of the records, `call` is a timed wrapper.
        for call, records in calls.runs(step):
            if function.is_plain_generator:
                pairs = chain.from_iterable(map(call, records))
            else:
                pairs = chain.from_iterable(function.results(call, records))
            if is_slow:
                yield reporting_progress(pairs)
            else:
                yield pairs


def _call_per_record_guarded(function: UserFunction, reader: InputReader, guard: ErrorGuard) -> _ResultGroups:
    def pairs_of(call: Callable[[object], object], records: Iterator[object]) -> Iterator[Any]:
        for record in records:
            yield from map(copy_pair_if_mutable, function.items(call(record)))

    calls = TimedCalls(function.call, function.label, returns_iterable=True)
    return guard.run(function, calls, pairs_of, chain.from_iterable(reader.steps()))


def _call_concurrently(function: UserFunction, reader: InputReader, policy: ErrorPolicy | None) -> _ResultGroups:
    """Yield the results of async calls in input order, with the cursor at the corresponding input record."""
    # Lazy: asyncio is slow to import.
    from jobrunner.engine.runtime.async_calls import AsyncCalls

    arguments: Iterable[object]
    if function.traits.takes == "records":
        calls = AsyncCalls(
            function,
            convert_result=lambda result: map(copy_pair_if_mutable, function.items(result)),
            convert_item=lambda pair: (copy_pair_if_mutable(pair),),
            guard=ErrorGuard(policy, function.limits, set_up_again=function.set_up_again) if policy else None,
        )
        arguments = chain.from_iterable(reader.steps())
    else:

        def copied_tables(result: object) -> Iterable[Any]:
            return map(copy_if_table, function.items(result))

        calls = AsyncCalls(function, convert_result=copied_tables, convert_item=copied_tables, batches=True)
        arguments = reader.read(function.traits)
    if function.traits.is_stage_function:
        arguments = [reader.read(function.traits)]
    return calls.run(arguments)
