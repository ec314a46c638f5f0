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

from jobrunner.formats.columnar import ColumnarReader, ColumnFormat
from jobrunner.formats.inputs import ByteRange, RecordReader
from jobrunner.formats.lazy import pa, pq
from jobrunner.formats.outputs import (
    BadOutput,
    OutputFormat,
    RecordWriter,
    StoredPart,
    refuse_input_options,
)
from jobrunner.formats.tables import TableWriter, read_pairs


class Parquet(msgspec.Struct, ColumnFormat, OutputFormat, frozen=True):
    """Parquet files. On input, only `columns` are read, if given, and files are split at row groups.

    Python times have microsecond precision, so per-record functions fail on nanosecond values. With
    `nanoseconds="drop"`, all functions receive microseconds.
    """

    columns: tuple[str, ...] = ()
    nanoseconds: Literal["fail", "drop"] = "fail"

    extension = ".parquet"
    preload = ("pyarrow.parquet",)

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return ParquetReader(stream, byte_range, self)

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


class ParquetReader(ColumnarReader):
    """A reader of lists of dicts or record batches. `position` refers to the current row group."""

    def _read(self, rows: int) -> Iterator[pa.RecordBatch]:
        source = pq.ParquetFile(self._stream, coerce_int96_timestamp_unit="us", page_checksum_verification=True)
        columns = self._options.select(self.file, source.schema_arrow.names)
        for number in range(source.metadata.num_row_groups):
            self._offset = _first_byte(source.metadata.row_group(number))
            if self._range.start <= self._offset < self._range.end:
                self._check_int96(self._stream, source, number)
                yield from source.iter_batches(rows, [number], columns, use_threads=False)

    def _check_int96(self, file: Any, source: Any, number: int) -> None:
        """Raise BadInput if a row group has INT96 timestamps with sub-microsecond precision."""
        leaves = (source.schema.column(leaf) for leaf in range(len(source.schema)))
        names = [leaf.path for leaf in leaves if leaf.physical_type == "INT96" and self._wants(leaf.path)]
        for name in [] if self._drops else names:
            exact = pq.ParquetFile(file).read_row_group(number, [name], use_threads=False)
            coarse = source.read_row_group(number, [name], use_threads=False)
            for fine, micros in zip(_numbers(exact), _numbers(coarse), strict=True):
                if (fine != micros * 1_000).any():  # Both overflow in the same way.
                    help = self._options.time_help()
                    raise self._bad(f"column {name}: INT96 timestamps with sub-microsecond precision; {help}")

    def _wants(self, path: str) -> bool:
        return not self._options.columns or path.partition(".")[0] in self._options.columns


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
