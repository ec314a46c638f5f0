"""Reader selection by input format. Record functions receive Python values, batch functions record batches."""

from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from typing import Any, Protocol, cast

from jobrunner.formats.lines import BatchReader, LineReader, SkipRecord
from jobrunner.ids import RecordPosition
from jobrunner.spec.formats import Csv, InputFormat, JsonLines, Parquet, Records, SequenceFile, Text
from jobrunner.spec.plan_values import InputFile, InputPlan, Piece


class RecordSource(Protocol):
    """An ordered iterable of record lists. Iteration raises InputChanged, BadInput, OSError."""

    url: str  # The file being read.

    def position(self, record: int) -> RecordPosition | None:
        """Return the position of a record by its index in the last list or batch, or None if it has no source file."""
        ...

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield lists of records. A list is empty only if its file has no records."""
        ...


class BatchSource(Protocol):
    """An ordered source of non-empty record batches. Raises the same errors as RecordSource."""

    url: str

    def position(self, record: int) -> RecordPosition | None: ...
    def batches(self) -> Iterator[Any]: ...


def preload(shape: InputFormat) -> None:
    """Import a format's reader in the fork server, so that forked slots do not have to."""
    if isinstance(shape, Parquet):
        import jobrunner.formats.parquet
    elif isinstance(shape, SequenceFile):
        import jobrunner.formats.sequence
    elif isinstance(shape, Csv):
        import jobrunner.formats.csv
    elif isinstance(shape, JsonLines):
        import jobrunner.formats.jsonl  # noqa: F401


def open_records(
    plan: InputPlan,
    inputs: Sequence[InputFile],
    pieces: Sequence[Piece],
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None = None,
) -> RecordSource:
    """Open byte ranges for a record function. `skip_record` receives bad records unless the policy is "fail"."""
    kind: Any = LineReader
    if isinstance(plan.format, Csv):
        from jobrunner.formats.csv import CsvReader as kind
    elif isinstance(plan.format, JsonLines):
        from jobrunner.formats.jsonl import JsonReader as kind
    return cast("RecordSource", _open(kind, plan, inputs, pieces, counters, skip_record))


def open_batches(
    plan: InputPlan,
    inputs: Sequence[InputFile],
    pieces: Sequence[Piece],
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None = None,
) -> BatchSource:
    """Open byte ranges for a batch function."""
    kind: Any = BatchReader
    if isinstance(plan.format, Csv):
        from jobrunner.formats.csv import CsvBatchReader as kind
    elif isinstance(plan.format, JsonLines):
        from jobrunner.formats.jsonl import JsonBatchReader as kind
    return cast("BatchSource", _open(kind, plan, inputs, pieces, counters, skip_record))


def _open(
    line_reader: Any,
    plan: InputPlan,
    inputs: Sequence[InputFile],
    pieces: Sequence[Piece],
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None,
) -> Any:
    """Return the reader for the plan's format, using `line_reader` for line-based formats."""
    shape = plan.format
    if isinstance(shape, Records):
        from jobrunner.formats.fixed import RecordReader

        return RecordReader(inputs, pieces, shape)
    if isinstance(shape, SequenceFile):
        from jobrunner.formats.sequence import SequenceReader

        return SequenceReader(inputs, pieces, line_bytes_max=plan.line_bytes_max)
    if isinstance(shape, Parquet):
        from jobrunner.formats.parquet import ParquetReader  # Slow to import.

        return _with_path_columns(ParquetReader(inputs, pieces, shape), inputs, pieces, shape.columns, {})
    reader = line_reader(
        inputs,
        pieces,
        errors=plan.errors,
        line_bytes_max=plan.line_bytes_max,
        counters=counters,
        encoding=shape.encoding or plan.encoding,
    )
    reader.skip_record = skip_record if plan.bad_records != "fail" else None
    if isinstance(shape, Text):
        return reader
    reader.shape = shape
    return _with_path_columns(reader, inputs, pieces, (), shape.types) if isinstance(shape, Csv) else reader


def _with_path_columns(
    reader: Any, inputs: Sequence[InputFile], pieces: Sequence[Piece], wanted: Sequence[str], types: Mapping[str, str]
) -> Any:
    if not any("=" in inputs[piece.file].url or inputs[piece.file].link for piece in pieces):
        return reader
    from jobrunner.storage.partition_columns import WithPathColumns

    return WithPathColumns(reader, wanted, types)
