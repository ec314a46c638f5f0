"""The operators that call a user's function.

They are generators rather than `map` and `filter`, which would mistake a StopIteration for the end of the input.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from jobrunner.data.columns.fields import as_row
from jobrunner.data.formats.lazy_imports import arrow, object_reuse, pa, value_batches, value_types
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.dataset.expressions.arguments import ARRAY_FORMATS, BatchFormat
from jobrunner.dataset.operators.chain import Application, Operator, ToTypedRows, slices_of
from jobrunner.dataset.operators.fields import blame
from jobrunner.dataset.operators.origins import task_cursor, with_joined_origins
from jobrunner.dataset.operators.records.copies import BATCH_RECORDS, copied_lists
from jobrunner.engine.functions.calls import CallStyle, ResultGroups, make_calls
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.user_function import (
    AWAIT_HINT,
    UserFunction,
    items_of,
    prepare_callable,
    prepare_with_isolation,
    with_limits,
)
from jobrunner.engine.runtime.cursor import CursorMark, TracedBatch
from jobrunner.engine.runtime.progress import with_progress
from jobrunner.support.errors import NonRetryableError

if TYPE_CHECKING:
    from jobrunner.engine.runtime.record_errors import ErrorGuard


_ASYNC_RESULT_TYPES = frozenset({CoroutineType, AsyncGeneratorType})


def records_of(result: object, method: str) -> Iterable[object]:
    """Return the records in a user function's result, as `flat_map` interprets it. Raises NonRetryableError."""
    if result is None:
        return ()
    if isinstance(result, list | tuple):
        return result
    if is_frame(result):
        return rows_in_frame(result, method)
    refuse_unawaited(result, method)
    is_single = isinstance(result, str | bytes | bytearray | Mapping) or as_row(result) is not None
    if is_single or not isinstance(result, Iterable) or hasattr(result, "columns"):
        raise NonRetryableError(
            f"{method}: the function returned {result!r:.200} of type {type(result).__name__}, expected records: "
            "yield them, or return a list"
        )
    return items_of(result)


def refuse_unawaited(result: object, method: str) -> None:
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


def _rows_in(batch: TracedBatch) -> int:
    return len(batch.rows)


class Apply(Application, frozen=True):
    """An operator that calls a function, a callable object or a class of the user. It may be async."""

    method: ClassVar[str]  # The name of the Dataset method, for messages.
    dropped: ClassVar[tuple[object, ...]] = ()  # What to emit in place of a record that the error policy skips.

    def start(self, items: Iterator[Any], hook_calls: list[Iterator[object]]) -> Iterator[object]:
        prepare = partial(prepare_callable, role=self.method)

        # A timeout isolates calls in a child process.
        timeout_s = self.policy.timeout_s if self.policy else 0.0
        prepared = prepare_with_isolation(self.function, self.method, prepare, timeout_s, self.limits)
        function = with_limits(prepared, self.limits)
        guard = self._guard(function)
        style = CallStyle(
            apply=self.apply,
            may_yield=self.may_yield,
            apply_and_copy=self._apply_and_copy if self.may_yield else None,
            call_concurrently=partial(self._call_concurrently, function, guard),
            records_in=_rows_in if self.takes == "batches" else None,
        )
        results: Iterator[object] = chain.from_iterable(make_calls(function, style, [items], guard, self.policy))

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

    def _guard(self, function: UserFunction) -> "ErrorGuard | None":
        if self.policy is None or self.policy.is_default:
            return None
        from jobrunner.engine.runtime.record_errors import ErrorGuard  # Lazy: it imports pyarrow.

        return ErrorGuard(self.policy, function.limits, dropped=self.dropped, set_up_again=function.set_up_again)

    def _apply_and_copy(self, call: Callable[..., Any], items: Iterator[object]) -> Iterator[object]:
        copy = arrow.copy_if_table if self.takes == "batches" else object_reuse.copy_if_mutable
        return map(copy, self.apply(call, items))

    def _call_concurrently(
        self, function: UserFunction, guard: "ErrorGuard | None", items: Iterator[object]
    ) -> ResultGroups:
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
            guard=guard,
            reports_argument=True,
        )
        yield from calls.run(map(copy, items))


class Map(Apply, frozen=True):
    method = "map"
    may_yield = False

    def apply(self, call: Callable[..., object], items: Iterator[object]) -> Iterator[object]:
        for record in items:
            try:
                result = call(record)
                if type(result) in _ASYNC_RESULT_TYPES:
                    refuse_unawaited(result, self.method)
                yield result
            except Exception as error:
                blame(error, record)
                raise

    def items_of_concurrent_call(self, record: object, result: object) -> Iterable[object]:
        refuse_unawaited(result, self.method)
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
        refuse_unawaited(result, self.method)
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


class RecordsToBatches(Operator, frozen=True):
    """Convert records for `MapBatches`, which must be the next operator that looks into them."""

    batch_size: int | None
    holds_arrays: bool  # See `batches_of`.
    starts_small: bool = False

    gives = "batches"

    def run(self, items: Iterator[object]) -> Iterator["pa.RecordBatch"]:
        marks: list[CursorMark] = []

        def marked_records() -> Iterator[object]:
            mark = task_cursor().mark
            for record in items:
                current = mark()
                # Without a record, the cursor knows only the batch from which this one derives.
                marks.append(
                    CursorMark() if current.record is msgspec.UNSET else CursorMark(current.source, current.index)
                )
                yield record

        first_size = 1 if self.starts_small else BATCH_RECORDS
        for copies in copied_lists(marked_records(), self.batch_size, first_size=first_size):
            try:
                batches = list(value_batches.batches_of(copies.records(), holds_arrays=self.holds_arrays))
            except value_batches.BatchConversionError as error:
                reason = error.fields.get("reason")
                problem = f"{reason}; convert the records to rows with map() first" if reason else error.message
                raise NonRetryableError(f"map_batches: {problem}") from error
            yield from with_joined_origins(batches, marks.copy(), range(len(marks)))
            marks.clear()


class MapBatches(Apply, frozen=True):
    """Call a function on batches of `batch_size` rows. If that is None, incoming batches keep their size."""

    batch_size: int | None = None
    batch_format: BatchFormat = "arrow"
    result_schema: "pa.Schema | None" = None
    starts_small: bool = False

    method = "map_batches"
    takes = "batches"
    gives = "batches"

    @property
    def batch_rows(self) -> int:
        return self.batch_size or 1

    def input_from(self, items: Iterator[Any], item_form: str) -> Iterator[TracedBatch]:
        """Regroup the input into batches of the size that the function expects."""
        from jobrunner.dataset.operators.tables.batches import GrowingSlices, full_batches

        if item_form != "batches":
            converter = RecordsToBatches(self.batch_size, self.batch_format in ARRAY_FORMATS, self.starts_small)
            batches = converter.run(super().input_from(items, item_form))
        elif self.batch_size:
            batches = full_batches(items, self.batch_size, as_copies=self._gives_batches_away)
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

        return to_batch_format(item.rows, self.batch_format, is_spare=self._gives_batches_away)

    @property
    def _gives_batches_away(self) -> bool:
        """Whether the function's arrays are the memory of the batch itself. A second call would need it unchanged."""
        is_called_once = self.policy is None or self.policy.is_default
        return self.batch_format == "numpy" and bool(self.batch_size) and is_called_once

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
        refuse_unawaited(result, self.method)
        batches = batches_in(result, self.result_schema)
        return batches if self.result_schema is None else map(self._checked, batches)

    def _checked(self, batch: "pa.RecordBatch") -> "pa.RecordBatch":
        """Convert a result during its call, so that `on_error` applies if it does not fit."""
        from jobrunner.dataset.expressions.frames import conformed_result

        return conformed_result(batch, self.result_schema, self.method)
