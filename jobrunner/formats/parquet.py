"""Parquet: dicts or record batches on input, and the columns `key` and `value` on output.

A row group belongs to the byte range that contains its first byte, so a file with several row groups is read in
parallel. Spark and Impala timestamps (INT96) are read as microseconds, because Arrow's nanoseconds cover only the years
1677 to 2262.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, BinaryIO, Literal

import msgspec

from jobrunner.errors import BadInput, SpecError
from jobrunner.formats.inputs import (
    ByteRange,
    NoRows,
    RecordReader,
    SeekingFormat,
    rows_of,
)
from jobrunner.formats.lazy import arrow, pa, pq
from jobrunner.formats.outputs import (
    BadOutput,
    OutputFormat,
    RecordWriter,
    StoredPart,
    refuse_input_options,
)
from jobrunner.formats.tables import TableWriter, read_pairs
from jobrunner.ids import RecordPosition
from jobrunner.spec.plan_values import InputFile
from jobrunner.storage.partition_columns import file_columns

BATCH_ROWS = 1 << 17
_LIST_ROWS = 1 << 10  # Sized so that the dicts are still in the CPU cache when they are mapped.
_HELP = "Parquet(nanoseconds='drop') truncates such times, Parquet(columns=...) omits columns"
_DUPLICATE_HELP = "rename one, omit both with Parquet(columns=...), or read them by position in a @batch function"


class Parquet(msgspec.Struct, SeekingFormat, OutputFormat, frozen=True):
    """Parquet files. On input, only `columns` are read, if given, and files are split at row groups.

    Python times have microsecond precision, so per-record functions fail on nanosecond values. With
    `nanoseconds="drop"`, all functions receive microseconds.
    """

    columns: tuple[str, ...] = ()
    nanoseconds: Literal["fail", "drop"] = "fail"

    extension = ".parquet"
    has_large_blocks = True
    preload = ("pyarrow.parquet",)

    def __post_init__(self) -> None:
        if self.nanoseconds not in ("fail", "drop"):
            raise SpecError(f"Parquet: found nanoseconds {self.nanoseconds!r}, allowed: fail or drop")

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return ParquetReader(stream, byte_range, self)

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        return {name: "string" for name in file_columns(file) if not self.columns or name in self.columns}

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return ParquetWriter(stream, schema)

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        return read_pairs(part, lambda file: pq.ParquetFile(file).iter_batches())

    def check_output_options(self) -> None:
        refuse_input_options(self)

    def dataset_format(self, types: list[Any]) -> Any:
        return "parquet"

    def reading_hint(self, parts: str) -> str:
        return f"""duckdb.sql("from read_parquet('{parts}')") or polars.read_parquet('{parts}')"""


class ParquetWriter(TableWriter):
    def _new_writer(self, schema: pa.Schema) -> Any:
        if "timedelta" in json.dumps(self._types):
            raise BadOutput("Parquet has no type for a timedelta: use its total_seconds()")
        try:
            return pq.ParquetWriter(self._file, schema)
        except pa.ArrowException as error:
            raise BadOutput(f"Parquet has no type for pairs of {', '.join(map(str, schema.types))}: {error}") from error


class ParquetReader(RecordReader):
    """A reader of lists of dicts or record batches. `position` refers to the current row group."""

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, options: Parquet) -> None:
        self.file, self.url = byte_range.file, byte_range.file.url
        self._stream, self._range = stream, byte_range
        self._columns = list(options.columns) or None
        self._drops = options.nanoseconds == "drop"
        self._offset = byte_range.start

    def __iter__(self) -> Iterator[list[Any]]:
        return map(self._rows, self._read(_LIST_ROWS))

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty record batches. Raises InputChanged, BadInput, OSError."""
        return self._read(BATCH_ROWS)

    def position(self, record: int) -> RecordPosition:
        """Return the position of the current row group."""
        return RecordPosition(self.url, self._offset)

    def _rows(self, batch: pa.RecordBatch) -> list[Any]:
        try:
            return rows_of(batch)
        except NoRows as error:
            raise self._bad(f"{error}; {_DUPLICATE_HELP if error.fields['is_duplicate'] else _HELP}") from error

    def _read(self, rows: int) -> Iterator[pa.RecordBatch]:
        file = self._stream
        try:
            source = pq.ParquetFile(file, coerce_int96_timestamp_unit="us", page_checksum_verification=True)
            columns = self._columns_of(source.schema_arrow.names)
            for number in range(source.metadata.num_row_groups):
                self._offset = _first_byte(source.metadata.row_group(number))
                if self._range.start <= self._offset < self._range.end:
                    self._check_int96(file, source, number)
                    batches = source.iter_batches(rows, [number], columns, use_threads=False)
                    yield from map(self._dropped, filter(len, batches))
        except (pa.ArrowException, OSError) as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise  # A real I/O error. For corrupt data, Arrow raises OSError without an errno.
            raise self._bad(f"invalid Parquet data at byte {self._offset}: {error}") from error

    def _check_int96(self, file: Any, source: Any, number: int) -> None:
        """Raise BadInput if a row group has INT96 timestamps with sub-microsecond precision."""
        leaves = (source.schema.column(leaf) for leaf in range(len(source.schema)))
        names = [leaf.path for leaf in leaves if leaf.physical_type == "INT96" and self._wants(leaf.path)]
        for name in [] if self._drops else names:
            exact = pq.ParquetFile(file).read_row_group(number, [name], use_threads=False)
            coarse = source.read_row_group(number, [name], use_threads=False)
            for fine, micros in zip(_numbers(exact), _numbers(coarse), strict=True):
                if (fine != micros * 1_000).any():  # Both overflow in the same way.
                    raise self._bad(f"column {name}: INT96 timestamps with sub-microsecond precision; {_HELP}")

    def _dropped(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Truncate times to microseconds if `nanoseconds="drop"` is set."""
        if not self._drops:
            return batch
        columns = [column.cast(arrow.in_microseconds(column.type), safe=False) for column in batch.columns]
        return pa.RecordBatch.from_arrays(columns, names=batch.schema.names)

    def _wants(self, path: str) -> bool:
        return self._columns is None or path.partition(".")[0] in self._columns

    def _bad(self, why: str) -> BadInput:
        return BadInput(f"{self.url}: {why}", url=self.url, offset=self._offset)

    def _columns_of(self, names: list[str]) -> list[str] | None:
        """Return which of a file's columns to read, or None for all. Raises BadInput for a missing column."""
        missing = [name for name in self._columns or () if name not in names and name not in file_columns(self.file)]
        if missing:
            raise BadInput(
                f"{self.url}: has no column {', '.join(missing)} (it has {', '.join(names)})", url=self.url, offset=0
            )
        return None if self._columns is None else [name for name in self._columns if name in names]


def _numbers(table: Any) -> Iterator[Any]:
    """Yield the leaf values of a table's only column as an int64 array."""
    column = table.column(0).combine_chunks()
    while pa.types.is_nested(column.type):
        column = column.flatten()[0] if pa.types.is_struct(column.type) else column.flatten()
    yield column.drop_null().view(pa.int64()).to_numpy()


def _first_byte(group: Any) -> int:
    """Return the file offset of a row group's first page."""
    offsets = []
    for number in range(group.num_columns):
        column = group.column(number)
        offsets.append(column.data_page_offset)
        if column.has_dictionary_page:
            offsets.append(column.dictionary_page_offset)
    return min(offsets, default=0)
