"""The operators on record batches that need no shuffle, and the conversion of rows to a declared schema.

Some operators also run on the results of `map_batches`, whose schema is unknown. Their `method` field then names the
call for error messages. As with Python rows, a column that a batch lacks is None, and the job fails if no batch has it.
A new batch is yielded through `derived`, which lets error reports trace its rows back to their input positions.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import TypeVar

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import NoPythonValue, array_of, batch_of, binary_column, pieces, python_values
from jobrunner.data.columns.conversion import conform_batch
from jobrunner.data.columns.object_reuse import CopiedRecords
from jobrunner.data.columns.types import (
    NO_CATEGORY_ORDER,
    ColumnTypeError,
    contains_type,
    is_list,
    is_ordered_categorical,
    value_type,
)
from jobrunner.data.formats.values.batches import batch_of_copies, batch_of_rows
from jobrunner.dataset.expressions.arrays import is_true
from jobrunner.dataset.expressions.errors import ExpressionError, RowError
from jobrunner.dataset.expressions.evaluation import Evaluator, result_type
from jobrunner.dataset.expressions.frames import conformed_result
from jobrunner.dataset.expressions.tree import Column, Expression, columns_in
from jobrunner.dataset.operators.chain import (
    OnBatches,
    Operator,
    dict_rows,
    records_in,
    slices_of,
    small_batches,
    tracked_records,
)
from jobrunner.dataset.operators.fields import FieldReader, blame
from jobrunner.dataset.operators.functions import Filter
from jobrunner.dataset.operators.keys import as_shuffle_key, sort_encoder
from jobrunner.dataset.operators.origins import blame_batch_row, derived, task_cursor
from jobrunner.dataset.operators.records.columns import Projector
from jobrunner.dataset.operators.records.copies import BATCH_RECORDS, copied_lists
from jobrunner.dataset.operators.records.key_reader import keyed_records
from jobrunner.dataset.operators.tables.batches import (
    GrowingSlices,
    columns_of,
    flattened,
    kept_rows,
    piece_bytes,
    row_bytes,
    slice_to_fit_memory,
    take,
    with_columns,
)
from jobrunner.dataset.operators.tables.keys import comparable, encoded_keys, is_comparable
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX, Key, Projection, struct_fields
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.keys import encode_key
from jobrunner.engine.runtime.bad_results import ResultScreen
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.spec.error_policy import ErrorPolicy

T = TypeVar("T")

# The memory for one item of a list while it is exploded, or as a Python value.
_ITEM_BYTES = 24

_COMPUTED_VALUES_MAX = 1 << 21  # The limit on rows times computed columns in one batch.


def shown_row(batch: pa.RecordBatch, row: int) -> dict[str, object]:
    """Return a row for a message. It has only the columns that the job needs."""
    shown = {}
    for name, column in columns_of(batch.slice(row, 1)).items():
        # Skip the columns that the planner has added.
        if not name.startswith(HIDDEN_PREFIX):
            try:
                (shown[name],) = python_values(column)
            except NoPythonValue:
                shown[name] = column.to_string(indent=0, top_level_indent=0).strip("[]\n")
    return shown


def _evaluate(
    evaluator: Evaluator, batch: pa.RecordBatch, columns: dict[str, pa.Array] | None = None
) -> list[pa.Array]:
    """Evaluate expressions on a batch, or on the `columns` that projections have made of it."""
    operands = batch
    if columns is not None:
        operands = batch_of({name: columns[name] for name in evaluator.columns}, len(batch))

    try:
        return evaluator.evaluate(operands)
    except ExpressionError as error:
        raise NonRetryableError(error.message) from None
    except RowError as error:
        failure = error.__cause__ or error
        row = shown_row(batch if columns is None else batch_of(columns, len(batch)), error.row)
        blame_batch_row(batch, error.row, row)
    raise blame(failure, row)


def _with_missing_columns(
    batches: Iterator[pa.RecordBatch], names: Sequence[str], method: str
) -> Iterator[pa.RecordBatch]:
    """Add null columns for the `names` that a batch lacks. Without a `method`, the schema is known to have them all."""
    if not method:
        yield from filter(len, batches)
        return
    reader = FieldReader(method, names)
    for batch in filter(len, batches):
        present = dict.fromkeys(batch.schema.names)
        for name in names:
            # Records whether the column exists, so the job can fail if it never does.
            reader.field(present, name)
        yield with_columns(batch, {name: pa.nulls(len(batch)) for name in names if name not in present})


class ProjectColumns(Projector, frozen=True):
    takes = gives = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        steps = [_PreparedProjection(step.projection, step.method) for step in (self, *self.following)]
        evaluated = {name for step in steps for name in step.evaluated}
        calls_functions = bool(self.functions)
        # Start with small slices, so that a later limit wastes few function calls.
        slicer = GrowingSlices()
        if calls_functions:
            items = slicer.slices(items)
        elif evaluated:
            items = slices_of(items, _COMPUTED_VALUES_MAX // len(evaluated))

        for batch in filter(len, items):
            columns = columns_of(batch)
            for step in steps:
                columns = step.apply(columns, batch)
            if calls_functions:
                slicer.note_results([columns[name] for name in evaluated], rows=len(batch))
            yield from derived(batch_of(columns, len(batch)), batch)


class _PreparedProjection:
    """One projection in one task. Without a `method`, the schema is known to have all columns that it reads."""

    def __init__(self, projection: Projection, method: str) -> None:
        self.evaluated = projection.evaluated
        self._projection = projection
        self._method = method
        self._evaluator = Evaluator(self.evaluated.values())
        self._uncertain_names = projection.reads if method else ()
        self._reader = FieldReader(method, self._uncertain_names)

    def apply(self, columns: dict[str, pa.Array], batch: pa.RecordBatch) -> dict[str, pa.Array]:
        # The reader records whether a column exists, so the job can fail if it never does.
        missing = [name for name in self._uncertain_names if self._reader.field(columns, name) is None]
        columns.update((name, pa.nulls(len(batch))) for name in missing)

        arrays = iter(_evaluate(self._evaluator, batch, columns) if self.evaluated else ())
        try:
            results = self._projection.other_columns(columns, _struct_columns)
        except ExpressionError as error:
            raise NonRetryableError(f"{self._method}: {error.message}") from None

        for name, expression in self._projection.computed.items():
            results[name] = columns[expression.name] if isinstance(expression, Column) else next(arrays)
        return results


def _struct_columns(name: str, column: pa.Array) -> dict[str, pa.Array]:
    names = struct_fields(name, column.type)
    return dict(zip(names, column.flatten(), strict=True)) if names else {}


class RowsWhere(OnBatches, frozen=True):
    """Keep the rows for which a condition is true. If `columns` is given, drop all other columns."""

    condition: Expression
    columns: tuple[str, ...] | None = None
    method: str = ""

    is_per_row = True

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        evaluator = Evaluator([self.condition])
        if self.functions:
            items = GrowingSlices().slices(items)
        for batch in _with_missing_columns(items, columns_in(self.condition), self.method):
            (results,) = _evaluate(evaluator, batch)
            if results.null_count == len(results):
                continue
            if results.type != pa.bool_():
                if not is_condition(results.type):
                    raise NonRetryableError(f"{self.method}: {not_boolean_message(self.condition, results.type)}")
                results = results.cast(pa.bool_())
            yield from kept_rows(batch, is_true(results), self.columns)


def is_condition(data_type: pa.DataType) -> bool:
    return value_type(data_type) in (pa.bool_(), pa.null())


def not_boolean_message(expression: Expression, data_type: pa.DataType) -> str:
    return f"{expression} has the type {data_type}, but a condition must be a boolean; write a comparison"


class ExplodeRows(OnBatches, frozen=True):
    name: str
    method: str = ""
    keeps_empty: bool = False

    is_per_row = True

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in _with_missing_columns(items, [self.name], self.method):
            lists = batch.column(self.name)
            if pa.types.is_null(lists.type):
                if self.keeps_empty:
                    yield batch
                continue
            if not is_list(lists.type):
                raise NonRetryableError(f"{self.method}: {not_list_message(self.name, lists.type)}")
            _, lengths = flattened(lists)
            for part in slice_to_fit_memory(batch, lengths * _ITEM_BYTES):
                yield from self._exploded(part)

    def _exploded(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        values, lengths = flattened(batch.column(self.name))
        rows = np.repeat(np.arange(len(batch)), np.maximum(lengths, int(self.keeps_empty)))
        if len(rows) > len(values):
            has_item = lengths[rows] > 0
            values = values.take(array_of(np.cumsum(has_item) - 1, pa.int64(), has_item))

        others = with_columns(batch, {self.name: pa.nulls(len(batch))})
        for piece in pieces(row_bytes(others)[rows], piece_bytes()):
            task().progress()
            exploded = with_columns(take(others, rows[piece]), {self.name: values[piece]})
            yield from derived(exploded, batch, rows[piece])


def not_list_message(name: str, data_type: pa.DataType) -> str:
    return f"the column {name!r} must be a list, but it has the type {data_type}"


def check_order(expressions: Iterable[Expression], schema: pa.Schema) -> None:
    """Raise ExpressionError for a sort expression that is an ordered categorical, whose order would be ignored."""
    categorical = {field.name for field in schema if contains_type(field.type, is_ordered_categorical)}
    for expression in expressions:
        if categorical.intersection(columns_in(expression)):
            types = dict.fromkeys(columns_in(expression), pa.null()) | {field.name: field.type for field in schema}
            if contains_type(result_type(expression, pa.schema(types)), is_ordered_categorical):
                raise ExpressionError(f"{expression}: {NO_CATEGORY_ORDER}")


class OrderCheck(OnBatches, frozen=True):
    """Apply `check_order` at run time, to batches whose schema the plan does not know."""

    expressions: tuple[Expression, ...]

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in items:
            try:
                check_order(self.expressions, batch.schema)
            except ExpressionError as error:
                raise NonRetryableError(error.message) from None
            yield batch


class Widen(OnBatches, frozen=True):
    """Convert batches to `schema`, whose types are at least as wide as the input's. Missing columns become null."""

    schema: pa.Schema
    method: str

    is_per_row = True

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in items:
            try:
                yield from derived(conform_batch(batch, self.schema), batch)
            except ColumnTypeError as error:
                raise NonRetryableError(f"{self.method}: {error}; cast() both sides to one type") from None


# --- at the boundary of a Python function ----------------------------------------------------------------------------


def _with_results(
    batches: Iterator[pa.RecordBatch], compute: Callable[[Iterator[pa.RecordBatch]], Iterator[T]]
) -> Iterator[tuple[pa.RecordBatch, list[T]]]:
    """Yield each batch with its results from `compute`, which produces one result per row and may read ahead."""
    pending_batches: deque[pa.RecordBatch] = deque()

    def queued_batches() -> Iterator[pa.RecordBatch]:
        for batch in GrowingSlices().slices(batches):
            pending_batches.append(batch)
            yield batch

    results = compute(queued_batches())
    for first_result in results:
        batch = pending_batches.popleft()
        batch_results = [first_result, *islice(results, len(batch) - 1)]
        # Forget the input position, so that a later failure is not blamed on the last row.
        cursor = task_cursor()
        cursor.leave()
        cursor.pinned = None
        yield batch, batch_results


class _FilterMask(Filter, frozen=True):
    """A filter that gives True or False for each row, instead of the rows that it keeps."""

    dropped = (False,)  # A row that the error policy skips is filtered out.

    def apply(self, call: Callable[..., object], items: Iterator[object]) -> Iterator[object]:
        for record in items:
            try:
                result = call(record)
                yield result is True or (result is not False and self.is_true(result))
            except Exception as error:
                blame(error, record)
                raise

    def items_of_concurrent_call(self, record: object, result: object) -> Iterable[object]:
        return (self.is_true(result),)

    def items_in(self, result: object) -> Iterable[object]:
        for record in super().items_in(result):
            raise NonRetryableError(
                f"filter: setup() or close() gave {record!r:.200}, but a filter adds no rows; use flat_map()"
            )
        return ()


class FilterRows(OnBatches, frozen=True):
    """A filter whose function receives dicts, while the rows stay in Arrow."""

    filter: Filter

    @property
    def on_records(self) -> Operator:
        return self.filter

    def start(self, items: Iterator[pa.RecordBatch], hook_calls: list[Iterator[object]]) -> Iterator[pa.RecordBatch]:
        mask_operator = _FilterMask(self.filter.function, self.filter.limits, self.filter.policy)
        with_masks = _with_results(items, lambda batches: mask_operator.start(_unchanged_rows(batches), hook_calls))
        return chain.from_iterable(kept_rows(batch, np.array(mask)) for batch, mask in with_masks)


def _unchanged_rows(batches: Iterator[pa.RecordBatch]) -> Iterator[object]:
    """Return the rows as dicts for a filter function.

    Raises NonRetryableError if it modifies a row, as changes would be lost.
    """

    def checked_lists() -> Iterator[tuple[pa.RecordBatch, list[dict[str, object]]]]:
        for batch in small_batches(batches):
            rows = dict_rows(batch)
            originals = list(map(dict.copy, rows))
            yield batch, rows
            if rows != originals:
                changed = next(row for row, original in zip(rows, originals, strict=True) if row != original)
                raise blame(
                    NonRetryableError("filter: the function has changed a row of a table; do that with map()"), changed
                )

    return tracked_records(checked_lists())


class EncodeKey(OnBatches, frozen=True):
    """Add a binary column with the results of a key function, encoded as for records without a schema.

    The keys are encoded for `sort` if `descending` is given, and otherwise for `distinct`.
    """

    name: str
    key: Key
    descending: bool | None = None

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch, keys in _with_results(items, self._encoded_keys):
            yield from derived(with_columns(batch, {self.name: binary_column(keys)}), batch)

    def _encoded_keys(self, batches: Iterator[pa.RecordBatch]) -> Iterator[bytes]:
        pairs = keyed_records(self.key, records_in(batches))
        if self.descending is None:
            return (encode_key(as_shuffle_key(key)) for key, _ in pairs)
        encode = sort_encoder(self.descending)
        return (encode(key) for key, _ in pairs)


class EncodeColumns(OnBatches, frozen=True):
    """Replace key columns of nested or incompatible numeric types with byte strings that compare like the values."""

    names: tuple[str, ...]

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in chain.from_iterable(slice_to_fit_memory(item, row_bytes(item) * _ITEM_BYTES) for item in items):
            encoded = {}
            for name in self.names:
                column = batch.column(name)
                if is_comparable(column.type):
                    # A scalar type. `comparable` encodes the nested ones.
                    encoded[name] = encoded_keys(python_values(column))
                else:
                    encoded[name] = comparable(column)
            yield from derived(with_columns(batch, encoded), batch)


class ToBatches(Operator, frozen=True):
    """Convert Python rows to batches of a declared schema."""

    schema: pa.Schema
    method: str
    unused: tuple[str, ...] = ()  # The fields that the batches leave out.
    starts_small: bool = False  # Start with small batches, because a later limit may need only a few rows.
    policy: ErrorPolicy | None = None  # That of the function whose results the rows are.

    gives = "batches"  # The form of its output items.

    def run(self, items: Iterator[object]) -> Iterator[pa.RecordBatch]:
        screen = ResultScreen(self.policy, "converting") if self.policy else None
        for batch in self._screened(items, screen) if screen and screen.skips else self._converted(items):
            if screen:
                screen.counts.records += len(batch)
            yield batch

    def _copies(self, items: Iterator[object], used: set[str]) -> Iterator[CopiedRecords]:
        return copied_lists(items, first_size=1 if self.starts_small else BATCH_RECORDS, used=used)

    def _converted(self, items: Iterator[object]) -> Iterator[pa.RecordBatch]:
        unused = set(self.unused)
        for copies in self._copies(items, used=set(self.schema.names) - unused):
            try:
                yield batch_of_copies(copies, self.schema, unused=unused)
            except ColumnTypeError as error:
                source = f" (a result of {self.policy.name}, which on_error= can set aside)" if self.policy else ""
                raise blame(NonRetryableError(f"{self.method}: {error}{source}"), copies.records()[error.row]) from None

    def _screened(self, items: Iterator[object], screen: ResultScreen) -> Iterator[pa.RecordBatch]:
        """Leave out the rows that do not fit. Unused fields count too, or later steps would decide which rows exist."""
        for copies in self._copies(screen.traced(items), used=set(self.schema.names)):
            try:
                batch = batch_of_copies(copies, self.schema)
            except ColumnTypeError:
                batch = self._fitting(copies.records(), screen)
            screen.start_batch()
            if len(batch):
                yield batch.drop_columns(list(self.unused))

    def _fitting(self, records: list[object], screen: ResultScreen) -> pa.RecordBatch:
        ranges = screen.good_ranges(
            len(records), lambda rows: batch_of_rows(records[rows], self.schema), records.__getitem__
        )
        return batch_of_rows([record for rows in ranges for record in records[rows]], self.schema)


class ConformBatches(OnBatches, frozen=True):
    """Convert the batches that a function has returned to its declared schema."""

    schema: pa.Schema
    method: str

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        return (conformed_result(batch, self.schema, self.method) for batch in filter(len, items))
