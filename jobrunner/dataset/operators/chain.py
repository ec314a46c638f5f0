"""The function of a stage, which is a chain of operators, and the operators that need no shuffle.

    input ─► operator ─► operator ─► ... ─► batches for the next stage, or records for the output

Each operator turns one iterator into another. Those that call user code are generators rather than `map` and `filter`,
which would mistake a StopIteration for the end of the input. A function may yield one mutable object repeatedly, so an
operator that buffers records must copy them.

Items are "records" (Python values), a reader's "lists" of them, "chunks" (records with some fields also as columns), or
Arrow "batches". A *branch* is one of several stages whose outputs, in order, make up a dataset, as after a union.
"""

import base64
import inspect
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from itertools import chain, count, groupby, islice, repeat, starmap
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self

import msgspec

from jobrunner.data.columns.fields import as_row
from jobrunner.data.formats.dict_rows import RowConversionError, rows_of
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, object_reuse, pa, value_batches, value_types
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.textual.text import WHOLE_LINE
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.expressions.arguments import BatchFormat
from jobrunner.dataset.expressions.tree import Expression, functions_in
from jobrunner.dataset.operators.fields import FieldStep, blame, known_fields
from jobrunner.dataset.operators.origins import slice_with_origin, task_cursor, with_joined_origins
from jobrunner.dataset.operators.records.copies import BATCH_RECORDS, copied_lists
from jobrunner.dataset.plan.graph import Key, Projection
from jobrunner.engine.functions.context import OutsideTask, SplitInfo, UnknownSplit, task
from jobrunner.engine.functions.pickling import RowPickler, class_names, class_order
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.traits import FunctionTraits, Gives, Takes, is_expensive
from jobrunner.engine.functions.user_function import (
    AWAIT_HINT,
    TimedCalls,
    UserFunction,
    items_of,
    prepare_callable,
    prepare_with_isolation,
    with_limits,
)
from jobrunner.engine.runtime.user_code import CursorMark, RecordCursor, Steps, TracedBatch, with_progress
from jobrunner.support.error_text import DROP_RECORDS
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.spec.error_policy import ErrorPolicy

if TYPE_CHECKING:
    from jobrunner.engine.runtime.record_errors import ErrorGuard

Pair = tuple[object, object]

# A key and its values, whose types depend on the operator before the shuffle.
Group = tuple[Any, Iterator[Any]]

# The number of rows converted to dicts at once: few enough to stay in the CPU cache until used.
_LIST_ROWS = 1_024

# Branch, task, and a number within the task. It sorts in the order of the dataset.
_POSITION = struct.Struct(">HIQ")

_ASYNC_RESULT_TYPES = frozenset({CoroutineType, AsyncGeneratorType})


class Operator(msgspec.Struct, frozen=True):
    """One operation in a stage's chain. `takes` and `gives` name the forms of its input and output items."""

    takes: ClassVar[Takes | Literal["chunks"]] = "records"
    gives: ClassVar[Gives | Literal["chunks"]] = "records"
    stops_early: ClassVar[bool] = False  # Whether it reads only the first items of each task.
    is_per_row: ClassVar[bool] = False  # Whether each row gives its results, whatever task and rows it comes with.
    shares_values: ClassVar[bool] = False  # Whether several results hold one object, so a user's function needs copies.

    def run(self, items: Iterator[Any]) -> Iterator[object]:
        raise NotImplementedError

    def start(self, items: Iterator[Any], hook_calls: list[Iterator[object]]) -> Iterator[object]:
        """Like `run`. Also add the iterators that call setup() and close() to `hook_calls`, for `_finish`."""
        return self.run(items)

    def _arguments(self) -> Iterator[object]:
        for value in msgspec.structs.astuple(self):
            yield from value if isinstance(value, tuple) else [value]

    @property
    def functions(self) -> tuple[object, ...]:
        """The user's functions that the operator calls. By default, they are collected from its fields."""
        functions = list[object]()
        for argument in self._arguments():
            if isinstance(argument, Expression):
                functions += functions_in(argument)
            elif isinstance(argument, Key | Projection | Operator):
                functions += argument.functions
        return tuple(functions)

    @property
    def applications(self) -> "tuple[Apply, ...]":
        """The operators that apply a function with its options: this one, or those in its fields."""
        inner = (argument for argument in self._arguments() if isinstance(argument, Operator))
        return tuple(application for operator in inner for application in operator.applications)

    @property
    def policies(self) -> tuple[ErrorPolicy, ...]:
        return tuple(application.policy for application in self.applications if application.policy)

    def for_branch(self, branch: int) -> Self:
        """Return the operator for one branch. Operators that key records by position need the branch's index."""
        if "branch" in self.__struct_fields__:
            return msgspec.structs.replace(self, branch=branch)
        return self

    def before_limit(self) -> Self:
        """Return a variant that starts with small batches, because a later limit may need only a few records."""
        if "starts_small" in self.__struct_fields__:
            return msgspec.structs.replace(self, starts_small=True)
        return self

    @property
    def on_records(self) -> "Operator | None":
        """An equivalent operator on records, if that is faster when the next operator takes records anyway."""
        return None


class OnBatches(Operator, frozen=True):
    takes: ClassVar[Takes | Literal["chunks"]] = "batches"
    gives: ClassVar[Gives | Literal["chunks"]] = "batches"


class Fused(msgspec.Struct, frozen=True, dict=True):
    """A chain of operators as the map or reduce function of a stage. `takes` is the form of the stage's input."""

    operators: tuple[Operator, ...]
    takes: Takes
    gives: Gives
    steps: tuple[FieldStep, ...] = ()  # How the operators change the field names. See `fields.py`.
    is_rescan: bool = False

    @cached_property
    def __jobrunner__(self) -> FunctionTraits:
        steps = [application for operator in self.operators for application in operator.applications]
        return FunctionTraits(
            takes=self.takes,
            gives=self.gives,
            is_stage_function=True,
            is_rescan=self.is_rescan,
            functions=tuple(function for operator in self.operators for function in operator.functions),
            policies=tuple(policy for operator in self.operators for policy in operator.policies),
            with_timeout=tuple(step.function for step in steps if step.policy and step.policy.timeout_s),
            has_expensive_calls=any(is_expensive(step.function, step.limits, step.policy) for step in steps),
            stops_early=any(operator.stops_early for operator in self.operators),
        )

    @property
    def __name__(self) -> str:
        return "dataset"

    def __deepcopy__(self, memo: object) -> "Fused":
        # No copy is needed, because each operator prepares its own function for each task.
        return self

    def __call__(self, stream: Iterable[object]) -> Iterator[object]:
        with suppress(OutsideTask):
            if task().split is None:
                # Asking this split for a file name raises NonRetryableError.
                task().split = task().whole_split = UnknownSplit(files=0)
        hook_calls: list[Iterator[object]] = []
        results = chained(self.operators, iter(stream), self.takes, hook_calls)
        return chain(results, _finish(hook_calls, self.steps))


def chained(
    operators: Iterable[Operator], items: Iterator[Any], item_form: str, hook_calls: list[Iterator[object]]
) -> Iterator[object]:
    """Chain operators, converting items between them as needed. `item_form` is the input's form, such as "batches"."""
    for operator in operators:
        if operator.takes == "chunks":
            items = _as_chunks(items, item_form)
        elif item_form == "chunks" or operator.takes == "records":
            items = _as_records(items, item_form)
        if isinstance(operator, MapBatches):
            items = operator.batches_of(items, are_batches=item_form == "batches")
        items = operator.start(items, hook_calls)
        item_form = operator.gives
    return items


def _as_chunks(items: Iterator[Any], item_form: str) -> Iterator[object]:
    from jobrunner.dataset.operators.records.chunks import chunk_of_batch, chunk_of_list, chunks_of

    if item_form == "lists":
        return map(chunk_of_list, filter(len, items))
    if item_form == "batches":
        return map(chunk_of_batch, slices_of(items, BATCH_RECORDS))
    if item_form == "records":
        return chunks_of(items)
    return items


def _as_records(items: Iterator[Any], item_form: str) -> Iterator[object]:
    if item_form == "batches":
        return records_in(items)
    if item_form != "chunks":
        return items
    from jobrunner.dataset.operators.records.chunks import records_in_chunks

    return records_in_chunks(items)


def _finish(hook_calls: list[Iterator[object]], steps: tuple[FieldStep, ...]) -> Iterator[object]:
    """Call the close() methods that were not reached because a limit stopped early, and discard their records."""
    deque(chain.from_iterable(hook_calls), 0)
    # Called for its side effect: a field that only dropped records had is not reported as missing.
    known_fields(steps)
    yield from ()


def records_in(batches: Iterable["pa.RecordBatch"]) -> Iterator[object]:
    """Return the rows of batches as dicts, and report progress as they are consumed."""
    return tracked_records((batch, dict_rows(batch)) for batch in small_batches(batches))


def small_batches(batches: Iterable["pa.RecordBatch"]) -> Iterator["pa.RecordBatch"]:
    return slices_of(batches, _LIST_ROWS)


def dict_rows(batch: "pa.RecordBatch") -> list[dict[str, object]]:
    """Return the rows of a batch as dicts. Raises NonRetryableError for a value that Python cannot hold."""
    try:
        return rows_of(batch)
    except RowConversionError as error:
        raise NonRetryableError(f"{error}; drop() or cast() that column before a function receives the rows") from None


def tracked_records(lists: Iterable[tuple["pa.RecordBatch", list[Any]]]) -> Iterator[object]:
    """Iterate over the records of (batch, records) pairs, and keep the input position for error reports current."""

    def parts() -> Iterator[Iterable[object]]:
        # Divides the records into short lists, and reports progress after each.
        steps = Steps()
        for batch, records in lists:
            cursor = task_cursor()
            if origin := cursor.origins.get(id(batch)):
                cursor.enter(origin, len(records))
            else:
                # A dummy, so that the task's own cursor stays at the source's batch.
                cursor = RecordCursor()
            end = 0
            for step in steps.of([records]):
                end += len(step)
                yield cursor.step(step, end)
            cursor.leave()

    return chain.from_iterable(parts())


def slices_of(batches: Iterable["pa.RecordBatch"], rows_max: int | None) -> Iterator["pa.RecordBatch"]:
    """Cut batches to at most `rows_max` rows, and drop empty ones."""
    for batch in filter(len, batches):
        size = rows_max or len(batch)
        for start in range(0, len(batch), size):
            yield from slice_with_origin(batch, start, size)


def records_of(result: object, method: str) -> Iterable[object]:
    """Return the records in a user function's result, as `flat_map` interprets it. Raises NonRetryableError."""
    if result is None:
        return ()
    if isinstance(result, list | tuple):
        return result
    if is_frame(result):
        return rows_in_frame(result, method)
    _refuse_unawaited(result, method)
    is_single = isinstance(result, str | bytes | bytearray | Mapping) or as_row(result) is not None
    if is_single or not isinstance(result, Iterable) or hasattr(result, "columns"):
        raise NonRetryableError(
            f"{method}: the function returned {result!r:.200} of type {type(result).__name__}, expected records: "
            "yield them, or return a list"
        )
    return items_of(result)


def _refuse_unawaited(result: object, method: str) -> None:
    """Raise NonRetryableError if a function has returned a coroutine or an async generator, which nothing awaits."""
    if isinstance(result, CoroutineType):
        result.close()
        raise NonRetryableError(f"{method}: the function returned a coroutine: {AWAIT_HINT}")
    if isinstance(result, AsyncGeneratorType):
        raise NonRetryableError(f"{method}: the function returned an async generator: {AWAIT_HINT}")


def is_frame(result: object) -> bool:
    """Return True for a table or a data frame of any library, but not for a single column."""
    return hasattr(result, "__arrow_c_stream__") and (hasattr(result, "columns") or hasattr(result, "schema"))


def rows_in_frame(frame: object, method: str) -> Iterator[object]:
    """Yield the rows of anything that the function of `map_batches` may return. Raises NonRetryableError."""
    from jobrunner.dataset.expressions.frames import batches_in

    return ToTypedRows().run(batches_in(frame, None, method=method))


class ToTypedRows(Operator, frozen=True):
    """Convert batches to dicts. Vectors of float32 become `Float32List`s, so that they keep their type."""

    takes = "batches"

    def run(self, items: Iterator["pa.RecordBatch"]) -> Iterator[object]:
        return tracked_records((batch, self._rows(batch)) for batch in small_batches(items))

    def _rows(self, batch: "pa.RecordBatch") -> list[dict[str, object]]:
        rows = dict_rows(batch)
        for field in batch.schema:
            if arrow_types.contains_type(field.type, arrow_types.is_float32_vector):
                for row in rows:
                    row[field.name] = arrow.with_typed_lists(row[field.name], field.type, arrow_types.is_float32_vector)
        return rows


# --- the user's functions --------------------------------------------------------------------------------------------


class Apply(Operator, frozen=True):
    """An operator that calls a function, a callable object or a class of the user. It may be async."""

    function: Any
    limits: CallLimits | None = None
    policy: ErrorPolicy | None = None

    method: ClassVar[str]  # The name of the Dataset method, for messages.
    may_yield: ClassVar[bool] = True  # Whether one call may keep yielding results for a long time.
    dropped: ClassVar[tuple[object, ...]] = ()  # What to emit in place of a record that the error policy skips.

    @property
    def functions(self) -> tuple[object, ...]:
        return (self.function,)

    @property
    def applications(self) -> "tuple[Apply, ...]":
        return (self,)

    def start(self, items: Iterator[Any], hook_calls: list[Iterator[object]]) -> Iterator[object]:
        prepare = partial(prepare_callable, role=self.method)

        # A timeout isolates calls in a child process.
        timeout_s = self.policy.timeout_s if self.policy else 0.0
        prepared = prepare_with_isolation(self.function, self.method, prepare, timeout_s, self.limits)
        function = with_limits(prepared, self.limits)
        calls = TimedCalls(function.call, function.label, returns_iterable=self.may_yield)

        if function.is_concurrent:
            results = self._apply_async(function, items)
        elif self.policy is not None:
            results = chain.from_iterable(self._apply_guarded(function, calls, items))
        elif self.takes == "batches":
            results = self.apply(calls.call, items)
        else:
            results = chain.from_iterable(starmap(self.apply, calls.runs(items)))

        # Report progress here, because the next operator may buffer all results.
        if self.may_yield:
            results = with_progress(results, task().progress)
        if function.setup is None and function.close is None:
            return results

        setup_results = self._results_of(function.setup)
        close_results = self._results_of(function.close)
        # `_finish` runs the hooks if a limit stops early.
        hook_calls += [setup_results, close_results]
        return chain(setup_results, results, close_results)

    def apply(self, call: Callable[..., Any], items: Iterator[Any]) -> Iterator[object]:
        raise NotImplementedError

    def argument_for(self, item: Any) -> object:
        """Return what the function receives for an item of the input."""
        return item

    def items_in(self, result: object) -> Iterable[object]:
        """Return the output items for a result that may contain many, such as the result of setup() or close()."""
        return records_of(result, self.method)

    def items_of_concurrent_call(self, record: object, result: object) -> Iterable[object]:
        """Return the output items for the `result` of an async or threaded call on `record`."""
        return self.items_in(result)

    def _results_of(self, method: Callable[[], object] | None) -> Iterator[object]:
        if method is not None:
            yield from self.items_in(method())

    def _guard(self, function: UserFunction) -> "ErrorGuard":
        from jobrunner.engine.runtime.record_errors import ErrorGuard  # Lazy: it imports pyarrow.

        assert self.policy is not None
        return ErrorGuard(self.policy, function.limits, dropped=self.dropped, set_up_again=function.set_up_again)

    def _apply_guarded(
        self, function: UserFunction, calls: TimedCalls, items: Iterator[object]
    ) -> Iterator[Iterable[object]]:
        from jobrunner.data.columns.arrow import copy_if_table

        def apply_and_copy(call: Callable[..., Any], records: Iterator[object]) -> Iterator[object]:
            results = self.apply(call, records)
            if self.takes == "batches":
                return map(copy_if_table, results)
            return map(object_reuse.copy_if_mutable, results)

        apply = apply_and_copy if self.may_yield else self.apply
        return self._guard(function).run(function, calls, apply, items, may_yield=self.may_yield)

    def _apply_async(self, function: UserFunction, items: Iterator[object]) -> Iterator[object]:
        # Lazy: asyncio is slow to import.
        from jobrunner.engine.runtime.async_calls import AsyncCalls

        takes_batches = self.takes == "batches"
        copy = value_types.unchanged if takes_batches else object_reuse.copy_if_mutable

        async def call(record: object) -> Iterable[object]:
            return self.items_of_concurrent_call(record, await function.call(self.argument_for(record)))

        def call_blocking(record: object) -> Iterable[object]:
            return self.items_of_concurrent_call(record, function.call(self.argument_for(record)))

        def yielded(item: object) -> Iterable[object]:
            if takes_batches:
                return self.items_in(item)
            return (copy(item),)

        adapted_function = msgspec.structs.replace(function, call=lambda item: function.call(self.argument_for(item)))
        if not function.is_async:
            adapted_function = msgspec.structs.replace(function, call=call_blocking)
        elif not inspect.isasyncgenfunction(function.call):
            adapted_function = msgspec.structs.replace(function, call=call)
        calls = AsyncCalls(
            adapted_function,
            convert_result=lambda results: map(copy, results),
            convert_item=yielded,
            batches=takes_batches,
            guard=self._guard(function) if self.policy else None,
            reports_argument=True,
        )
        for results in calls.run(map(copy, items)):
            yield from results


class Map(Apply, frozen=True):
    method = "map"
    may_yield = False

    def apply(self, call: Callable[..., object], items: Iterator[object]) -> Iterator[object]:
        for record in items:
            try:
                result = call(record)
                if type(result) in _ASYNC_RESULT_TYPES:
                    _refuse_unawaited(result, self.method)
                yield result
            except Exception as error:
                blame(error, record)
                raise

    def items_of_concurrent_call(self, record: object, result: object) -> Iterable[object]:
        _refuse_unawaited(result, self.method)
        return (result,)


class Filter(Apply, frozen=True):
    method = "filter"
    may_yield = False

    def apply(self, call: Callable[..., object], items: Iterator[object]) -> Iterator[object]:
        for record in items:
            try:
                result = call(record)
                if result is True or (result is not False and self.is_true(result)):
                    yield record
            except Exception as error:
                blame(error, record)
                raise

    def items_of_concurrent_call(self, record: object, result: object) -> Iterable[object]:
        if not self.is_true(result):
            return ()
        return (record,)

    def is_true(self, result: object) -> bool:
        # A coroutine is truthy, and would keep every record.
        _refuse_unawaited(result, self.method)
        return bool(result)


class FlatMap(Apply, frozen=True):
    method = "flat_map"

    def apply(self, call: Callable[..., Any], items: Iterator[object]) -> Iterator[object]:
        for record in items:
            try:
                result = call(record)
                if type(result) is not list and type(result) is not GeneratorType:
                    result = self.items_in(result)
                returned = yield from result
                if returned is not None and not isinstance(returned, bool):
                    yield from self.items_in(returned)
            except Exception as error:
                blame(error, record)
                raise


class MapBatches(Apply, frozen=True):
    """Call a function on batches of `batch_size` rows. If that is None, incoming batches keep their size."""

    batch_size: int | None = None
    batch_format: BatchFormat = "arrow"
    result_schema: "pa.Schema | None" = None
    starts_small: bool = False

    method = "map_batches"
    takes = "batches"
    gives = "batches"

    def batches_of(self, items: Iterator[Any], *, are_batches: bool) -> Iterator[TracedBatch]:
        """Regroup the input into batches of the size that the function expects."""
        from jobrunner.dataset.operators.tables.batches import GrowingSlices, full_batches

        if not are_batches:
            batches = self._records_to_batches(items)
        elif self.batch_size:
            batches = full_batches(items, self.batch_size)
        elif self.starts_small:
            batches = GrowingSlices().slices(items)
        else:
            batches = slices_of(items, None)

        rows_before = 0
        for batch in batches:
            origin = task_cursor().origins.get(id(batch))
            yield TracedBatch(batch, rows_before, origin.positions(len(batch)) if origin else RecordReader())
            rows_before += len(batch)

    def argument_for(self, item: TracedBatch) -> object:
        from jobrunner.dataset.expressions.frames import to_batch_format

        return to_batch_format(item.rows, self.batch_format)

    def _records_to_batches(self, records: Iterator[object]) -> Iterator["pa.RecordBatch"]:
        marks: list[CursorMark] = []

        def marked_records() -> Iterator[object]:
            mark = task_cursor().mark
            for record in records:
                current = mark()
                # Without a record, the cursor knows only the batch from which this one derives.
                marks.append(
                    CursorMark() if current.record is msgspec.UNSET else CursorMark(current.source, current.index)
                )
                yield record

        first_size = 1 if self.starts_small else BATCH_RECORDS
        for copies in copied_lists(marked_records(), self.batch_size, first_size=first_size):
            try:
                batches = list(value_batches.batches_of(copies.records()))
            except value_batches.BatchConversionError as error:
                reason = error.fields.get("reason", error.message)
                raise NonRetryableError(
                    f"map_batches: {reason}; convert the records to rows with map() first"
                ) from error
            yield from with_joined_origins(batches, marks.copy(), range(len(marks)))
            marks.clear()

    def apply(self, call: Callable[..., object], items: Iterator[TracedBatch]) -> Iterator["pa.RecordBatch"]:
        for batch in items:
            try:
                yield from self.items_in(call(self.argument_for(batch)))
            except Exception as error:
                blame(error, batch)
                raise
            task().progress()

    def items_in(self, result: object) -> Iterable["pa.RecordBatch"]:
        from jobrunner.dataset.expressions.frames import batches_in

        # `TimedCalls` wraps a generator in a chain.
        if isinstance(result, GeneratorType | chain):
            return chain.from_iterable(map(self.items_in, result))
        if result is None:
            return ()
        _refuse_unawaited(result, self.method)
        return batches_in(result, self.result_schema)


# --- between stages --------------------------------------------------------------------------------------------------


class RefuseRecords(Operator, frozen=True):
    """Fail the job if there is any record."""

    reason: str

    def run(self, items: Iterator[object]) -> Iterator[object]:
        for _ in items:
            raise NonRetryableError(self.reason)
        yield from ()


class Head(Operator, frozen=True):
    count: int
    offset: int = 0

    stops_early = True

    def run(self, items: Iterator[object]) -> Iterator[object]:
        return islice(items, self.offset, self.offset + self.count)


class OperatorsByFile(OnBatches, frozen=True):
    """Apply other operators to the rows of each file. `numbers` has the position in `chains` for each path."""

    chains: tuple[tuple[Operator, ...], ...]
    numbers: Mapping[str, int]

    def run(self, items: Iterator[object]) -> Iterator[object]:
        for number, results in groupby(items, lambda item: self._current_number()):
            for operator in self.chains[number]:
                results = operator.run(results)
            yield from results

    def _current_number(self) -> int:
        split = task().split
        assert isinstance(split, SplitInfo), split
        if split.path not in self.numbers:
            raise NonRetryableError(
                f"union: {shown_url(split.path)} appeared while the job was being planned; run it again"
            )
        return self.numbers[split.path]


class ChunksByFile(OperatorsByFile, frozen=True):
    takes = gives = "chunks"


def positions(branch: int) -> Iterator[bytes]:
    """Yield ascending keys, which follow those of earlier tasks and branches."""
    return map(_POSITION.pack, repeat(branch), repeat(task().partition), count())


# --- to the output ---------------------------------------------------------------------------------------------------


class ToOutput(Operator, frozen=True):
    """Pass the records through, after checking that the first is a row or a pair."""

    def run(self, items: Iterator[object]) -> Iterator[object]:
        return chain(map(row_or_pair, islice(items, 1)), items)


def row_or_pair(record: object) -> object:
    if record is None:
        raise NonRetryableError(f"write: a record is None: {DROP_RECORDS}")
    if _is_line(record) and not object_reuse.is_row(record):
        shown = f"{record!r:.200} of type {type(record).__name__}"
        fix = 'give it a name with map(lambda value: {"name": value}), or use write_text()'
        raise NonRetryableError(
            f"write: a record must be a dict, a dataclass, a pydantic model or a tuple of two, not {shown}; {fix}"
        )
    return record


class ToLines(Operator, frozen=True):
    """Prepare records for a text format. A record that is neither a pair nor a row is written as a whole line."""

    def run(self, items: Iterator[object]) -> Iterator[object]:
        for first in islice(items, 1):
            records = chain((first,), items)
            if _is_line(first):
                yield from map(_whole_line, records)
            else:
                yield from records


def _is_line(record: object) -> bool:
    if type(record) is str:
        return True
    is_pair = isinstance(record, tuple) and len(record) == 2
    return not is_pair and as_row(record) is None


def _whole_line(record: object) -> tuple[object, str]:
    if not _is_line(record):
        raise NonRetryableError(f"write_text: cannot write {record!r:.200} among lines of text; convert it with map()")
    return record, WHOLE_LINE


class ToCount(Operator, frozen=True):
    """Emit one line with the number of records."""

    def run(self, items: Iterator[object]) -> Iterator[tuple[str, str]]:
        last = deque(enumerate(items, 1), maxlen=1)  # Counts without a Python loop.
        total = 0
        if last:
            total, _ = last.pop()
        yield str(total), ""


class BatchesToCount(ToCount, frozen=True):
    takes = "batches"

    def run(self, items: Iterator[Any]) -> Iterator[tuple[str, str]]:
        yield str(sum(map(len, items))), ""


class BatchesToOutput(OnBatches, frozen=True):
    def run(self, items: Iterator["pa.RecordBatch"]) -> Iterator["pa.RecordBatch"]:
        return items


class ToPickles(Operator, frozen=True):
    """Emit each record as a line with its pickle in Base64. The first line also describes the job's classes."""

    def run(self, items: Iterator[object]) -> Iterator[tuple[bytes, str]]:
        # Pickles refer to the job's classes by number. Clients of 0.1.0 expect a header of three items.
        writer = "\t".join([task().job, *class_names()])
        header = msgspec.json.encode([writer, *class_order()])
        lines = map(base64.b64encode, map(RowPickler().dump, items))
        first = (b"%b %b" % (header, line) for line in islice(lines, 1))
        return zip(chain(first, lines), repeat(""))
