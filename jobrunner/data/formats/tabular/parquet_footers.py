"""The footers of Parquet files, as the submitter reads them: their columns, their sizes and their statistics."""

import json
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cached_property
from itertools import pairwise
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from jobrunner.data.columns.types import UNITS
from jobrunner.data.formats.column_names import check_same_columns
from jobrunner.data.formats.file_checks import map_files
from jobrunner.data.formats.tabular.columnar import ColumnFormat
from jobrunner.data.formats.tabular.parquet_calendar import ParquetCalendar
from jobrunner.data.formats.tabular.parquet_groups import (
    TAIL_BYTES_MIN,
    first_byte,
    footer_length,
    memory_bytes,
    tail_bytes,
)
from jobrunner.data.formats.tabular.parquet_types import ParquetTypes, pandas_columns, types_of
from jobrunner.data.formats.tabular.value_ranges import (
    UNKNOWN,
    Bound,
    KeyRange,
    ValueRange,
    checked_bound,
    has_bounds,
    value_range,
)
from jobrunner.data.formats.tabular.widening import unified_schema
from jobrunner.data.storage.filesystem import open_input, read_exactly
from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.plan_values import InputFile

# The limit on the total size of cached footers. The rest are reread when needed.
_CACHED_BYTES_MAX = 16 << 20

_UNIT_DIGITS = {"milliseconds": 3, "microseconds": 6, "nanoseconds": 9}
# The writers whose statistics are reliable. Older versions, and perhaps other programs, compared bytes and unsigned
# integers as signed, or mishandled NaN. See PARQUET-686, PARQUET-1222 and PARQUET-1655.
_TRUSTED_WRITERS = re.compile(
    r"parquet-mr version (1\.[1-9]\d|[2-9])|parquet-cpp-arrow version ([4-9]|[1-9]\d)|DuckDB version v[1-9]"
    r"|parquet-rs version ([4-9]\d|[1-9]\d\d)|delta-rs|Polars"
)
# The writers whose null counts and bounds of signed integers, which include dates and times, are reliable. The
# statistics of any other writer are ignored: parquetjs, for one, may compare integers as text.
_KNOWN_WRITERS = re.compile(
    r"parquet-(mr|java|cpp|rs|go)\b|github\.com/(parquet-go|segmentio)/parquet-go|DuckDB|delta-rs|Polars|datafusion"
    r"|Arrow2|ClickHouse|impala|cudf|fastparquet|hyparquet|Parquet\.Net",
    re.IGNORECASE,
)


class Footer:
    """The footer of one file. Raises BadInput or OSError."""

    def __init__(self, file: InputFile) -> None:
        url = file.url
        size = file.bytes
        guessed_bytes = min(size, TAIL_BYTES_MIN if is_local(url) else tail_bytes(size))
        with open_input(file) as stream:
            stream.seek(size - guessed_bytes)
            tail = read_exactly(stream, guessed_bytes)
            footer_bytes = footer_length(tail)
            if len(tail) < footer_bytes <= size and tail.endswith(b"PAR1"):
                stream.seek(size - footer_bytes)
                tail = read_exactly(stream, footer_bytes)
        try:
            self.source = pq.ParquetFile(pa.BufferReader(tail[-footer_bytes:]), coerce_int96_timestamp_unit="us")
        except (pa.ArrowException, OSError, UnicodeDecodeError) as error:
            raise BadInput(f"{shown_url(url)}: invalid Parquet data: {error}", url=url, offset=0) from error
        self.metadata = self.source.metadata
        self.size = size

    @cached_property
    def groups(self) -> list[pq.RowGroupMetaData]:
        return [self.metadata.row_group(number) for number in range(self.metadata.num_row_groups)]

    @cached_property
    def types(self) -> ParquetTypes:
        return types_of(self.source)

    def leaves(self, names: Collection[str]) -> list[int]:
        """Return the indices of the leaf columns that store these columns."""
        wanted = set(names)
        return [index for index, path in enumerate(self.types.paths) if path[0] in wanted]

    def memory_bytes(self, groups: Sequence[int], names: Collection[str]) -> int:
        """Return a conservative estimate of the in-memory size of these columns in these row groups."""
        leaves = self.leaves(names)
        return memory_bytes(self.groups[number].column(leaf) for number in groups for leaf in leaves)

    def stored_share(self, names: Collection[str]) -> float:
        """Estimate the fraction of the file's bytes that these columns occupy, from its first row group."""
        if not self.groups:
            return 1.0
        sizes = [int(self.groups[0].column(leaf).total_compressed_size) for leaf in range(len(self.types.paths))]
        return sum(sizes[leaf] for leaf in self.leaves(names)) / max(1, sum(sizes))

    def spans(self, groups: Sequence[int]) -> tuple[tuple[int, int], ...]:
        """Return the byte ranges [start, end) in which these row groups lie, in order. Neighbours are joined."""
        starts = [first_byte(group) for group in self.groups]
        wanted_starts = {starts[number] for number in groups}
        spans: list[tuple[int, int]] = []
        for start, end in pairwise([*sorted(set(starts)), self.size]):
            if start not in wanted_starts:
                continue
            if spans and spans[-1][1] == start:
                spans[-1] = (spans[-1][0], end)
            else:
                spans.append((start, end))
        return tuple(spans)

    def value_ranges(self, name: str, data_type: pa.DataType) -> list[ValueRange]:
        """Return the range of one of the file's columns in each row group, once it has been widened to `data_type`."""
        return _value_ranges(self.source, self.types.paths, self.groups, name, data_type)


def groups_within(source: pq.ParquetFile, numbers: Sequence[int], key_ranges: Sequence[KeyRange]) -> Sequence[int]:
    """Return the row groups among `numbers` that may have a row within all the ranges that a join can match."""
    for key_range in key_ranges:
        groups = list(map(source.metadata.row_group, numbers))
        ranges = _value_ranges(source, types_of(source).paths, groups, key_range.column, key_range.type)
        numbers = [number for number, values in zip(numbers, ranges, strict=True) if not key_range.excludes(values)]
    return numbers


def _value_ranges(
    source: pq.ParquetFile,
    paths: list[tuple[str, ...]],
    groups: list[pq.RowGroupMetaData],
    name: str,
    data_type: pa.DataType,
) -> list[ValueRange]:
    writer = source.metadata.created_by or ""
    # A nested column has statistics only for its leaves.
    if (name,) not in paths or not _KNOWN_WRITERS.match(writer):
        return [UNKNOWN] * len(groups)
    leaf = paths.index((name,))
    convert = None
    # fastparquet records the first and last category as bounds, even if the categories are unsorted.
    is_misordered = writer.startswith("fastparquet") and name in pandas_columns(source, "categorical")
    # Dates that are converted from Java's legacy calendar differ from the stored bounds.
    if has_bounds(data_type) and not is_misordered and not ParquetCalendar(source).converts(name):
        is_trusted = bool(_TRUSTED_WRITERS.match(writer))
        convert = _converter(source.metadata.schema.column(leaf), data_type, is_trusted=is_trusted)
    return [_group_range(group, leaf, convert) for group in groups]


def _group_range(group: pq.RowGroupMetaData, leaf: int, convert: Callable[[Any], Bound] | None) -> ValueRange:
    statistics = group.column(leaf).statistics
    if statistics is None:
        return UNKNOWN
    low = high = None
    if convert is not None and statistics.has_min_max:
        low = convert(statistics.min_raw)
        high = convert(statistics.max_raw)
    return value_range(low=low, high=high, nulls=statistics.null_count, rows=group.num_rows)


def _converter(column: pq.ColumnSchema, data_type: pa.DataType, *, is_trusted: bool) -> Callable[[Any], Bound] | None:
    """Return a function that converts a stored minimum or maximum to `data_type`, or None if they are unusable."""
    physical = column.physical_type
    logical = json.loads(column.logical_type.to_json())
    is_unsigned = logical["Type"] == "Int" and not logical["isSigned"]
    is_signed = physical in ("INT32", "INT64") and not is_unsigned
    if not (is_signed or is_trusted) or physical == "INT96":
        return None
    if physical == "BOOLEAN" and data_type == pa.bool_():
        return bool
    if physical in ("FLOAT", "DOUBLE") and pa.types.is_floating(data_type):
        return float
    is_bytes = data_type in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())
    if physical == "BYTE_ARRAY" and logical["Type"] in ("String", "None") and is_bytes:
        return bytes
    shift = _decimal_shift(logical, data_type, is_integer=is_signed or is_unsigned)
    if shift is None:
        return None

    def convert(stored: int | bytes) -> Bound:
        if isinstance(stored, bytes):
            # A bound of another length has been truncated, or its writer may have compared only bytes.
            if len(stored) != column.length:
                return None
            stored = int.from_bytes(stored, "big", signed=True)
        elif is_unsigned:
            stored %= 1 << int(physical.removeprefix("INT"))
        if shift >= 0:
            return checked_bound(stored * 10**shift, data_type)

        # Round towards zero, as the reader does.
        truncated = abs(stored) // 10**-shift
        return checked_bound(truncated if stored >= 0 else -truncated, data_type)

    return convert


def _decimal_shift(logical: dict[str, Any], data_type: pa.DataType, *, is_integer: bool) -> int | None:
    """Return the power of ten that scales Parquet's stored integers to Arrow's, or None for incompatible types."""
    name = logical["Type"]
    is_plain_integer = is_integer and name in ("Int", "None")
    if (is_plain_integer and pa.types.is_integer(data_type)) or (name == "Date" and data_type == pa.date32()):
        return 0
    if (is_plain_integer or name == "Decimal") and pa.types.is_decimal(data_type):
        return int(data_type.scale - logical.get("scale", 0))
    if name == "Timestamp" and pa.types.is_timestamp(data_type):
        return 3 * UNITS.index(data_type.unit) - _UNIT_DIGITS[logical["timeUnit"]]
    return None


class Footers:
    """The footers of a source's files, which are read in parallel if they are remote. Raises BadInput or OSError.

    groups: The number of row groups in each file.
    """

    def __init__(self, format: ColumnFormat) -> None:
        self._format = format
        self._columns: dict[InputFile, pa.Schema] = {}
        self.groups: dict[InputFile, int] = {}
        self._cache: dict[InputFile, Footer] = {}

    def load(self, files: Sequence[InputFile]) -> None:
        """Read the footers of `files`, which must include the files of any earlier call."""
        # The insertion order determines the column order of `unified_schema`.
        self._columns.clear()
        cached_bytes = 0
        previous_types = None
        stored_names = []
        for file, footer in zip(files, self.for_files(files), strict=True):
            types = footer.types
            if types is not previous_types:
                schema = self._format.open_source().selected_schema(file, types.schema, types.undecoded)
                previous_types = types
                stored_names.append((file.url, types.schema.names))
            self._columns[file] = schema
            self.groups[file] = footer.metadata.num_row_groups
            cached_bytes += footer.metadata.serialized_size
            if cached_bytes <= _CACHED_BYTES_MAX:
                self._cache[file] = footer
        check_same_columns(stored_names, selected=self._format.columns)

    def unified_schema(self) -> pa.Schema:
        """Return one schema for all files. Raises SpecError if the types of a column conflict."""
        return unified_schema((file.url, schema) for file, schema in self._columns.items())

    def has_column(self, file: InputFile, name: str) -> bool:
        return bool(self._columns[file].get_field_index(name) >= 0)

    def for_files(self, files: Sequence[InputFile]) -> Iterator[Footer]:
        cached = list(map(self._cache.get, files))
        uncached = map_files(Footer, [file for file, footer in zip(files, cached, strict=True) if footer is None])
        return (footer or next(uncached) for footer in cached)
