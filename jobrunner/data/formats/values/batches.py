"""Record batches of input records, with types that represent every value exactly.

Arrow's own conversion coerces values to a common type: [1, 1.5] becomes [1.0, 1.5]. Results would then depend on the
split size. Here, a new batch starts whenever the current type cannot represent the next value exactly. To get full
batches of mixed numbers, users declare a type (`JsonLines(types=...)`).
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from datetime import time, timedelta
from decimal import Decimal
from itertools import chain, pairwise
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import batch_of, binary_column, text_column
from jobrunner.data.columns.conversion import conform, first_failure
from jobrunner.data.columns.fields import MapDict, MarkedArray
from jobrunner.data.columns.inference import datetime_types, type_of
from jobrunner.data.columns.missing_text import is_text_with_nans, without_nans
from jobrunner.data.columns.ndarrays import as_ndarrays, axes_of_alike, held_arrays
from jobrunner.data.columns.object_reuse import CopiedRecords, is_pair, is_row
from jobrunner.data.columns.rows import (
    as_dict,
    column_of,
    distinct_names,
    plain_copy,
    shared_fields,
    struct_of_fields,
    transpose,
)
from jobrunner.data.columns.types import ColumnTypeError, NoCommonType, wider_type
from jobrunner.support.dates import Standard
from jobrunner.support.errors import TaskError
from jobrunner.support.spec.column_types import COLUMNS_MAX, SCALE


class BatchConversionError(TaskError):
    """The records cannot be represented exactly as Arrow columns."""


class _TypeRun(NamedTuple):
    """Consecutive values of a column that have one Arrow type."""

    end: int
    type: pa.DataType | None  # None if the run is the whole column. The type is then inferred on conversion.


def batch_of_rows(rows: Sequence[Any], schema: pa.Schema, *, unused: Set[str] = frozenset()) -> pa.RecordBatch:
    """Convert dicts, dataclasses or pydantic models to a record batch of a declared schema. A missing field is null.

    Floats are rounded to a narrower float. Any other loss, or an unknown field, raises ColumnTypeError. Its message
    names the field, and its `row` is the index of the first row that does not fit. The `unused` fields of the schema
    are left out, and their values are not checked.
    """

    def convert(start: int, end: int) -> pa.Array:
        try:
            dicts = [row if type(row) is dict else as_dict(row) for row in rows[start:end]]
            return _struct_of_used(transpose(dicts, names_max=COLUMNS_MAX) if dicts else {}, len(dicts), schema, unused)
        except ColumnTypeError as error:
            error.row = start
            raise

    try:
        column = convert(0, len(rows))
    except ColumnTypeError:
        row = first_failure(len(rows), convert)
        # This raises the row's error, unless only the total size was the problem.
        convert(row, row + 1)
        raise
    return pa.RecordBatch.from_struct_array(column).replace_schema_metadata(schema.metadata)


def batch_of_copies(copies: CopiedRecords, schema: pa.Schema, *, unused: Set[str] = frozenset()) -> pa.RecordBatch:
    """Like `batch_of_rows`, which is needed only for uneven rows, and to find one that does not fit."""
    with suppress(ColumnTypeError):
        if fields := copies.columns():
            return pa.RecordBatch.from_struct_array(_struct_of_used(fields, len(copies), schema, unused))
    return batch_of_rows(copies.records(), schema, unused=unused)


def _struct_of_used(fields: Mapping[str, Sequence[object]], rows: int, schema: pa.Schema, unused: Set[str]) -> pa.Array:
    # The error for an unknown field lists the whole schema.
    if not fields.keys() <= set(schema.names):
        unused = set()

    row_type = pa.struct([field for field in schema if field.name not in unused])
    used = {name: values for name, values in fields.items() if name not in unused}
    return conform(struct_of_fields(used, rows, row_type, ""), row_type)


def batches_of(
    records: Sequence[Any], *, is_strict: bool = False, holds_arrays: bool = False
) -> Iterator[pa.RecordBatch]:
    """Yield the records as non-empty record batches, in order. Raises BatchConversionError.

    Rows produce one column per field, with null for missing ones. (key, value) pairs produce the columns `key` and
    `value`, strings the column `line`, and bytes the column `record`.

    A value that no Arrow type represents exactly, such as [1, 2.5] or a UUID, is coerced as output rows would be.
    With `is_strict`, it is refused. With `holds_arrays`, arrays become `held_arrays` instead of nested lists.
    """
    classes = set(map(type, records))
    if classes <= {dict}:
        columns = _columns_of_dicts(records)
    elif all(map(is_row, records)):
        columns = _columns_of_dicts(list(map(as_dict, records)))
    elif all(map(is_pair, records)) and not (is_strict and list in classes):
        keys, values = zip(*records, strict=True)
        columns = {"key": keys, "value": values}
    elif all(issubclass(kind, str) for kind in classes):
        return iter([pa.record_batch([text_column(records)], ["line"])])
    elif all(issubclass(kind, bytes) for kind in classes):
        return iter([pa.record_batch([binary_column(records)], ["record"])])
    else:
        other = next(record for record in records if not is_row(record))
        reason = f"{other!r:.200} has no columns"
        raise BatchConversionError(f"{reason}: read it with a function that is not marked @batch", reason=reason)
    return _batches_of_columns(columns, len(records), is_strict=is_strict, holds_arrays=holds_arrays)


def _batches_of_columns(
    columns: Mapping[str, Sequence[object]], rows: int, *, is_strict: bool, holds_arrays: bool
) -> Iterator[pa.RecordBatch]:
    """Yield non-empty record batches, in order, from columns of `rows` values each. Raises BatchConversionError."""
    if not columns and rows:
        yield batch_of({}, rows)
        return

    runs: dict[str, deque[_TypeRun]] = {}
    columns = {name: as_ndarrays(values) for name, values in columns.items()}
    for name, values in columns.items():
        # Held arrays may differ in their numbers of axes, as grey and coloured images do.
        if holds_arrays and axes_of_alike(values):
            runs[name] = deque([_TypeRun(rows, None)])
            continue
        try:
            runs[name] = deque(_split_into_runs(values, is_strict=is_strict))
        except ColumnTypeError as error:
            raise BatchConversionError(f"column {name}: {error}") from error
        if len(runs[name]) > 1 and not is_strict and is_text_with_nans(values):
            columns[name] = without_nans(values)
            runs[name] = deque([_TypeRun(rows, None)])

    ends = {run.end for run in chain.from_iterable(runs.values())}
    for start, end in pairwise([0, *sorted(ends | {rows})]):
        arrays = []
        for name, values in columns.items():
            run = runs[name][0]
            if end - start < rows:
                values = values[start:end]
            try:
                is_held = holds_arrays and axes_of_alike(values)
                arrays.append(held_arrays(values) if is_held else column_of(values, run.type, name))
            except ColumnTypeError as error:
                raise BatchConversionError(str(error)) from error
            if run.end == end:
                runs[name].popleft()
        yield pa.RecordBatch.from_arrays(arrays, names=list(columns))


def _columns_of_dicts(records: Sequence[dict[str, object]]) -> dict[str, Sequence[object]]:
    if records and (fields := shared_fields(records)):
        return dict(fields)
    try:
        return {name: [record.get(name) for record in records] for name in distinct_names(records)}
    except ColumnTypeError as error:
        raise BatchConversionError(str(error)) from error


def _split_into_runs(values: Sequence[Any], *, is_strict: bool) -> list[_TypeRun]:
    """Split values into runs of one Arrow type. Raises ColumnTypeError."""
    if _is_homogeneous(values):
        return [_TypeRun(len(values), None)]
    runs = []
    run_type = pa.null()
    start = 0
    for piece in _homogeneous_pieces(values, is_strict=is_strict):
        kind = column_of(piece).type
        try:
            run_type = wider_type(run_type, kind, is_exact=True)
        except NoCommonType:
            runs.append(_TypeRun(start, run_type))
            run_type = kind
        start += len(piece)
    return [*runs, _TypeRun(len(values), run_type)]


def _homogeneous_pieces(values: Sequence[Any], *, is_strict: bool) -> Iterator[Sequence[Any]]:
    if _is_homogeneous(values) or (len(values) == 1 and not is_strict):
        yield values
    elif len(values) == 1:
        raise ColumnTypeError(f"no Arrow type can represent {values[0]!r:.200} exactly")
    else:
        middle = len(values) // 2
        yield from _homogeneous_pieces(values[:middle], is_strict=is_strict)
        yield from _homogeneous_pieces(values[middle:], is_strict=is_strict)


def _is_homogeneous(values: Sequence[Any]) -> bool:
    """Return True if converting the values together gives each, at any depth, the type that it would have alone."""
    classes = set(map(type, values)) - {type(None)}
    if len(classes) != 1:
        return not classes

    (kind,) = classes
    if kind in (str, float, bool, bytes, Standard.date, time, timedelta) or issubclass(kind, np.number | np.bool_):
        return True

    non_null = [value for value in values if value is not None]
    if kind is int:
        return type_of([min(non_null)]) == type_of([max(non_null)]) != "bigint"
    if kind is Decimal:
        return type_of(non_null) == f"decimal {SCALE}"
    if kind is Standard.datetime:
        return len(datetime_types(non_null)) == 1
    if kind is MapDict:
        return len({value.encoded_type for value in non_null}) == 1

    if kind is dict:
        return all(map(_is_homogeneous, _columns_of_dicts(non_null).values()))
    if kind in (list, tuple):
        return _is_homogeneous(list(chain.from_iterable(non_null)))
    if kind is MarkedArray:
        return len({(value.dtype, len(value.shape)) for value in non_null}) == 1
    if kind is np.ndarray:
        return non_null[0].dtype != object and len({(value.dtype, value.ndim) for value in non_null}) == 1
    return kind is not complex and _is_homogeneous(list(map(plain_copy, non_null)))
