"""The statistics of a Delta data file, from its Parquet footer.

Readers skip files by their bounds, so a bound is written only if every engine agrees that it is valid. Lists and maps
have no statistics, and booleans and bytes have only null counts. Source: Delta Transaction Log Protocol, section
"Per-file Statistics".
"""

import json
import math
import sys
from collections.abc import Iterator, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from itertools import islice
from typing import Any, TypeAlias

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from jobrunner.data.columns.types import children
from jobrunner.lakehouse.format.writer import NAN_COLUMNS

_COLUMNS_MAX = 32  # The default of delta.dataSkippingNumIndexedCols.
_TEXT_CHARS_MAX = 32  # As in Spark.
_LAST_CHARACTER = chr(sys.maxunicode)
_EPOCH = datetime(1970, 1, 1)

_Path: TypeAlias = tuple[str, ...]
_PhysicalValue: TypeAlias = int | float | bytes | str  # A value as Parquet stores it.


def encode_statistics(footer: pq.FileMetaData) -> str:
    """Return the `stats` of an add action, for a file that a DataFileWriter has written."""
    nan_columns = json.loads((footer.metadata or {}).get(NAN_COLUMNS, "[]"))
    groups = list(map(footer.row_group, range(footer.num_row_groups)))
    stats: dict[str, Any] = {"numRecords": footer.num_rows}
    leaves = enumerate(_leaves(list(footer.schema.to_arrow_schema()), ()))
    for number, (path, data_type) in islice(((number, leaf) for number, leaf in leaves if leaf), _COLUMNS_MAX):
        chunks = [group.column(number).statistics for group in groups]
        if not all(chunk is not None and chunk.has_null_count for chunk in chunks):
            continue
        _set_nested(stats, ("nullCount", *path), sum(chunk.null_count for chunk in chunks))
        # Engines disagree on the order of NaN.
        if pa.types.is_floating(data_type) and path[0] in nan_columns:
            continue
        chunks = [chunk for chunk in chunks if chunk.num_values]
        # Parquet omits the bounds of very long strings.
        if chunks and all(chunk.has_min_max for chunk in chunks):
            low = min(_sortable(chunk.min_raw, data_type) for chunk in chunks)
            high = max(_sortable(chunk.max_raw, data_type) for chunk in chunks)
            _set_nested(stats, ("minValues", *path), _encode_bound(low, data_type, is_upper=False))
            _set_nested(stats, ("maxValues", *path), _encode_bound(high, data_type, is_upper=True))
    return msgspec.json.encode(stats).decode()


def _leaves(fields: Sequence[pa.Field], parent: _Path) -> Iterator[tuple[_Path, pa.DataType] | None]:
    """Yield the path and type of each Parquet column, or None if it is inside a list or a map."""
    for field in fields:
        path = (*parent, field.name)
        child_fields = children(field.type)
        if not child_fields:
            yield path, field.type
        elif pa.types.is_struct(field.type):
            yield from _leaves(child_fields, path)
        else:
            yield from (None for _ in _leaves(child_fields, path))


def _set_nested(tree: dict[str, Any], path: _Path, value: object) -> None:
    if value is None:
        return
    for name in path[:-1]:
        tree = tree.setdefault(name, {})
    tree[path[-1]] = value


def _sortable(value: _PhysicalValue, data_type: pa.DataType) -> Any:
    """Return a physical value in a form that sorts like the logical one."""
    if pa.types.is_decimal(data_type) and isinstance(value, bytes):
        return int.from_bytes(value, "big", signed=True)
    return value


def _encode_bound(value: Any, data_type: pa.DataType, *, is_upper: bool) -> object:
    """Return a bound for JSON, or None if it has no portable form. A minimum is rounded down, and a maximum up."""
    if pa.types.is_integer(data_type) or (pa.types.is_floating(data_type) and math.isfinite(value)):
        return value
    if pa.types.is_decimal(data_type):
        return msgspec.Raw(format(Decimal(f"{value}E{-data_type.scale}"), "f"))
    try:
        if pa.types.is_string(data_type):
            return _text_bound(value.decode(), is_upper=is_upper)
        if pa.types.is_date32(data_type):
            return date.fromordinal(_EPOCH.toordinal() + value)
        if pa.types.is_timestamp(data_type):
            return _time_bound(value, data_type, is_upper=is_upper)
    except ValueError, OverflowError:
        # Engines disagree on the format of years outside 1 to 9999.
        return None
    return None


def _text_bound(text: str, *, is_upper: bool) -> str | None:
    prefix = text[:_TEXT_CHARS_MAX]
    if prefix == text or not is_upper:
        return prefix
    if text < prefix + _LAST_CHARACTER:
        return prefix + _LAST_CHARACTER
    return None


def _time_bound(microseconds: int, data_type: pa.TimestampType, *, is_upper: bool) -> str:
    milliseconds, rest = divmod(microseconds, 1_000)
    if is_upper and rest:
        milliseconds += 1
    text = (_EPOCH + timedelta(milliseconds=milliseconds)).isoformat(timespec="milliseconds")
    if data_type.tz:
        return f"{text}Z"
    return text
