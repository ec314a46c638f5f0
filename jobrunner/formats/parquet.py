"""Parquet reader that produces dicts or record batches.

A row group belongs to the byte range that contains its first byte, so a file with several row groups is read in
parallel. Spark and Impala timestamps (INT96) are read as microseconds, because Arrow's nanoseconds cover only the years
1677 to 2262.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.parquet

from jobrunner.arrow import NoPythonValue, in_microseconds, python_values
from jobrunner.errors import BadInput
from jobrunner.formats.lines import check_unchanged, open_planned
from jobrunner.ids import RecordPosition
from jobrunner.spec.formats import Parquet
from jobrunner.spec.plan_values import InputFile, Piece
from jobrunner.storage.partition_columns import file_columns

BATCH_ROWS = 1 << 17
_HELP = "Parquet(nanoseconds='drop') truncates such times, Parquet(columns=...) omits columns"


class ParquetReader:
    """A reader of lists of dicts or record batches. `position` refers to the current row group."""

    def __init__(self, inputs: Sequence[InputFile], pieces: Sequence[Piece], shape: Parquet) -> None:
        self.url = ""
        self.file: InputFile  # The file at `url`.
        self._inputs, self._pieces = inputs, pieces
        self._columns = list(shape.columns) or None
        self._drops = shape.nanoseconds == "drop"
        self._offset = 0

    def __iter__(self) -> Iterator[list[Any]]:
        return map(self._rows, self._read(BATCH_ROWS // 16))

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty record batches. Raises InputChanged, BadInput, OSError."""
        return self._read(BATCH_ROWS)

    def position(self, record: int) -> RecordPosition:
        """Return the position of the current row group."""
        return RecordPosition(self.url, self._offset)

    def _rows(self, batch: pa.RecordBatch) -> list[Any]:
        if not batch.num_columns:
            return [{} for _ in range(len(batch))]
        if repeated := _repeated_name(list(batch.schema)):
            raise self._bad(
                f"has two columns named {repeated}, and a row can hold only one; rename one, omit both with "
                "Parquet(columns=...), or read them by position in a @batch function"
            )
        columns = []
        for name, column in zip(batch.schema.names, batch.columns, strict=True):
            try:
                columns.append(python_values(column))
            except NoPythonValue as error:
                raise self._bad(f"column {name}: {error}; {_HELP}") from error
        return [dict(zip(batch.schema.names, row, strict=True)) for row in zip(*columns, strict=True)]

    def _read(self, rows: int) -> Iterator[pa.RecordBatch]:
        for piece in self._pieces:
            planned = self._inputs[piece.file]
            self.file, self.url, self._offset = planned, planned.url, piece.start
            if piece.length:
                with open_planned(planned) as file:
                    yield from self._row_groups(file, piece, rows)
            check_unchanged(planned)

    def _row_groups(self, file: Any, piece: Piece, rows: int) -> Iterator[pa.RecordBatch]:
        try:
            source = pa.parquet.ParquetFile(file, coerce_int96_timestamp_unit="us", page_checksum_verification=True)
            columns = self._columns_of(source.schema_arrow.names)
            for number in range(source.metadata.num_row_groups):
                self._offset = _first_byte(source.metadata.row_group(number))
                if piece.start <= self._offset < piece.start + piece.length:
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
            exact = pa.parquet.ParquetFile(file).read_row_group(number, [name], use_threads=False)
            coarse = source.read_row_group(number, [name], use_threads=False)
            for fine, micros in zip(_numbers(exact), _numbers(coarse), strict=True):
                if (fine != micros * 1_000).any():  # Both overflow in the same way.
                    raise self._bad(f"column {name}: INT96 timestamps with sub-microsecond precision; {_HELP}")

    def _dropped(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Truncate times to microseconds if `nanoseconds="drop"` is set."""
        if not self._drops:
            return batch
        columns = [column.cast(in_microseconds(column.type), safe=False) for column in batch.columns]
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


def _repeated_name(fields: list[Any]) -> str:
    """Return the first duplicate field name at any depth, quoted, or ""."""
    names = set()
    for field in fields:
        if field.name in names:
            return repr(field.name)
        names.add(field.name)
        if inner := _repeated_name([field.type.field(number) for number in range(field.type.num_fields)]):
            return f"{inner} in {field.name!r}"
    return ""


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
