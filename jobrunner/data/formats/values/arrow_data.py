"""A table in the submitter's memory as input: `from_arrow(data)`. Each split is an Arrow stream of some rows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from jobrunner.data.formats.dict_rows import repeated_name
from jobrunner.data.formats.inputs import DataSource, FormatScan, InputFormat, ScanSelection, TableScan
from jobrunner.data.formats.lazy_imports import arrow_types, conversion, pa
from jobrunner.data.formats.read_context import InputSplit, ReadContext, planning_of, row_ranges
from jobrunner.data.formats.scans import ScanFilter, TableSize
from jobrunner.data.formats.source_kinds import MemorySource
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import InputFile

ARROW_URL = "<arrow>"  # A placeholder for the input URL.

_BATCH_ROWS = 1 << 16


class ArrowData(InputFormat):
    """An input whose records are the rows of a table. It ignores its URL."""

    def __init__(self, table: pa.Table | None = None) -> None:
        self._table = table

    @classmethod
    def read_from(cls, data: object) -> ArrowData:
        """Copy all rows of an object with `__arrow_c_stream__`, as it may be readable only once. Raises SpecError."""
        from jobrunner.data.columns.metadata import metadata_of, with_metadata  # Lazy: it imports pyarrow.

        if not hasattr(data, "__arrow_c_stream__"):
            expected = "a table of pyarrow, pandas, Polars or DuckDB"
            raise SpecError(f"from_arrow needs {expected}, not {type(data).__name__}; for dicts, use from_items")
        try:
            reader = pa.RecordBatchReader.from_stream(_convert_if_pandas(data))
            if repeated := repeated_name(list(reader.schema)):
                raise SpecError(f"from_arrow: the table has two columns named {repeated}; rename one")
            schema = with_metadata(arrow_types.plain_schema(reader.schema), metadata_of(reader.schema))
            copies = _copies((conversion.conform_batch(batch, schema) for batch in reader), schema)
        except (pa.ArrowException, arrow_types.ColumnTypeError, ValueError, TypeError, OverflowError, OSError) as error:
            reason = " ".join(str(error).split())
            raise SpecError(f"from_arrow: cannot read the {type(data).__name__} as a table: {reason}") from error
        return cls(pa.Table.from_batches([batch for copy in copies for batch in pa.ipc.open_stream(copy)], schema))

    def __reduce__(self) -> tuple[object, ...]:
        # Tasks get the rows through their splits.
        return ArrowData, ()

    @property
    def table(self) -> pa.Table:
        assert self._table is not None
        return self._table

    def table_schema(self, files: Sequence[InputFile], context: ReadContext) -> pa.Schema:
        return self.table.schema

    def with_columns(self, schema: pa.Schema) -> ArrowData:
        return ArrowData(self.table.select(schema.names))

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        """Yield `context.tasks` splits with equal row counts, or more if they would exceed `context.split_bytes`."""
        if tuple(urls) != (ARROW_URL,):
            raise SpecError(f"cannot read the input {urls[0]}, because the job reads its own table; omit the input")
        rows = len(self.table)
        if planning_of(context).is_read_here:
            # A large table would take long to copy.
            yield InputSplit(f"rows[0:{rows}]", b"")
            return
        tasks_for_size = -(-self.table.nbytes // context.split_bytes)
        tasks = min(rows, max(1, context.tasks, tasks_for_size))
        if not tasks:
            return
        for first, end in row_ranges(context, rows, tasks):
            batches = self.table.slice(first, end - first).to_batches(_BATCH_ROWS)
            yield InputSplit(f"rows[{first}:{end}]", bytes(_encode(batches, self.table.schema)))

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterator[pa.RecordBatch]:
        yield from pa.ipc.open_stream(split.data) if split.data else self.table.to_batches(_BATCH_ROWS)

    def open_source(self) -> DataSource:
        # A worker has no table.
        return _ArrowDataSource(self, _ComparableRows(self), len(self._table or ()))


class _ComparableRows:
    """The column names and the rows of a table, as Python values that do not depend on its layout in memory."""

    def __init__(self, data: ArrowData) -> None:
        self._data = data

    def __iter__(self) -> Iterator[object]:
        yield self._data.table.schema.names
        for batch in self._data.table.to_batches(_BATCH_ROWS):
            yield from zip(*map(_comparable_values, batch.columns), strict=True)


class _ArrowDataSource(MemorySource):
    format: ArrowData

    def scan(self, urls: Sequence[str], context: ReadContext) -> TableScan:
        return _ArrowDataScan(self.format, urls, self.format.table.schema)


class _ArrowDataScan(FormatScan):
    _format: ArrowData

    def select(self, columns: Sequence[str], filter: ScanFilter) -> ScanSelection:
        table = self._format.table.select(list(columns))
        return replace(super().select(columns, filter), measure=lambda: TableSize(rows=len(table), bytes=table.nbytes))


def _comparable_values(column: pa.Array) -> list[object]:
    # Python's times lack nanoseconds and distant years, and take long to create.
    if pa.types.is_temporal(column.type) and column.type.bit_width <= 64:
        column = column.view(f"int{column.type.bit_width}")
    return list(column.to_pylist())


def _convert_if_pandas(data: Any) -> Any:
    """Convert a pandas DataFrame to a table. A filtered frame's own Arrow stream would add its index as a column."""
    from jobrunner.data.formats.values.data_frames import table_of_frame

    if type(data).__module__.partition(".")[0] != "pandas" or not hasattr(data, "columns"):
        return data
    return table_of_frame(data, {})


def _copies(batches: Iterable[pa.RecordBatch], schema: pa.Schema) -> list[pa.Buffer]:
    """Return Arrow streams with the batches.

    The caller may change the memory before the job runs, and a stream may reuse it for its next batch.
    """
    if not any(arrow_types.contains_type(field.type, pa.types.is_dictionary) for field in schema):
        return [_encode([batch], schema) for batch in batches]
    # One stream holds a dictionary once for all batches that share it.
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, schema) as writer:
        for batch in batches:
            writer.write_batch(batch)
    return [sink.getvalue()]


def _encode(batches: Sequence[pa.RecordBatch], schema: pa.Schema) -> pa.Buffer:
    def write_to(sink: pa.NativeFile) -> None:
        with pa.ipc.new_stream(sink, schema) as writer:
            for batch in batches:
                writer.write_batch(batch)

    # Measuring copies nothing, whereas a growing buffer would be copied each time that it doubles.
    measure = pa.MockOutputStream()
    write_to(measure)
    buffer = pa.allocate_buffer(measure.size())
    write_to(pa.FixedSizeBufferWriter(buffer))
    return buffer
