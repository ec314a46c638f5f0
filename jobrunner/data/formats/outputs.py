"""The interfaces of output formats, and the code that calls them.

pairs ──► PartWriter ──► RecordWriter ──► stream ──► compression ──► staged part file
rows ──► RowBuffer ──► PartWriter ──► RowWriter ──► stream ──► ...
open_output ──► PartSink.read_back or read_rows ──► records

A table also has a `TableSink`, with which it is committed.
"""

from __future__ import annotations

import gc
import inspect
import io
import json
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar, cast

import msgspec

from jobrunner.data.columns.fields import MapDict
from jobrunner.data.columns.missing_text import clear_nans, is_text_with_nans
from jobrunner.data.formats.dict_rows import rows_of
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.lazy_imports import (
    arrow_types,
    column_texts,
    compression,
    conversion,
    object_reuse,
    pa,
    row_values,
    value_types,
)
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.options import PlannerHints, PublicStructMeta
from jobrunner.data.formats.readers import read_whole
from jobrunner.data.formats.values.spool import WriterContext
from jobrunner.data.storage.partition_columns import check_partition_names
from jobrunner.data.storage.urls import compression_of, shown_url
from jobrunner.support.error_text import DURATION_FIX
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.support.spec.column_types import ColumnType, encode_schema, merge_text_types
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.spec.plan_values import InputFile, OutputPlan

if TYPE_CHECKING:
    from jobrunner.data.formats.values.known_columns import KnownColumns

CHUNK_PAIRS = 4_096

ReadBatches = Callable[[BinaryIO], Iterable["pa.RecordBatch"]]  # Reads the record batches of a file.


class BadOutput(TaskError):
    """A pair or row that cannot be written. The field `value` holds its truncated repr."""


def as_pair(pair: object) -> tuple[Any, Any]:
    """Return the key and value. Raises BadOutput for an item that is not a pair."""
    if not isinstance(pair, (tuple, list)) or len(pair) != 2:
        raise BadOutput(object_reuse.describe_non_pair(pair), value=f"{pair!r:.200}")
    return pair[0], pair[1]


# --- interfaces ------------------------------------------------------------------------------------------------------


class FileStats(msgspec.Struct, frozen=True):
    """The column types of a part, for the manifest. Both fields are JSON, such as `["str", "int"]`."""

    types: str = ""  # The types of this part's keys and values, if the format itself does not store them.
    schema: str = ""  # The types that all parts must share. Parts whose schema is too narrow are rewritten.


class RecordWriter:
    """Base class for writers of one part file. A subclass must implement only `write`."""

    def write(self, key: Any, value: Any) -> None:
        """Write one `key` and its `value`. The writer may keep both objects: mutable objects are copied first."""
        raise NotImplementedError

    def close(self) -> FileStats | None:
        """Write any buffered data and the footer, and close wrappers of the stream. Not called if the task fails."""
        return None

    def write_pairs(self, pairs: Iterable[Any]) -> int:
        """Write pairs and return their number. An override must not keep a value while it advances the iterator."""
        count = 0
        copy = object_reuse.copy_if_mutable
        for key, value in map(as_pair, pairs):
            self.write(copy(key), copy(value))
            count += 1
        return count

    def write_columns(self, keys: pa.Array, values: pa.Array) -> bool:
        """Write `keys` and `values` (string, binary, int64, float64 or null), or return False to get them as pairs."""
        return False


class RowWriter:
    """Base class for writers of one part file of rows. A subclass must implement `write` or `write_batch`."""

    def write(self, row: dict[str, Any]) -> None:
        """Write one row. It has every field of the schema, in that order, with None for a missing value."""
        raise NotImplementedError

    def write_batch(self, batch: pa.RecordBatch) -> None:
        """Write a non-empty record batch that has the writer's schema. By default, its rows are passed to `write`."""
        for start in range(0, len(batch), CHUNK_PAIRS):
            for row in rows_of(batch.slice(start, CHUNK_PAIRS)):
                self.write(row)

    def close(self) -> None:
        """Write any buffered data and the footer, and close wrappers of the stream. Not called if the task fails."""


class RowTextEncoder:
    """A converter of one attempt's rows to text, for CSV and JSON, in which a column may mix types."""

    def __init__(self) -> None:
        self._types: dict[str, ColumnType] = {}

    def encode(self, rows: list[dict[str, Any]], omitted: Sequence[str]) -> dict[str, pa.Array]:
        """Return the string columns for the format's RowWriter, except those `omitted`, and record the rows' types."""
        raise NotImplementedError

    def encode_batch(self, batch: pa.RecordBatch, omitted: Sequence[str]) -> dict[str, pa.Array]:
        """Like `encode`, for the rows of a non-empty record batch. Raises RowConversionError."""
        raise NotImplementedError

    def declare(self, schema: pa.Schema) -> None:
        """Record the types in `schema`, so that they are known even for fields whose values are all None."""
        self._merge({field.name: row_values.scalar_type(field.type) for field in schema})

    def encoded_types(self) -> str:
        """Return the original types of all fields so far, as JSON."""
        return encode_schema(self._types)

    def add_types(self, encoded: str) -> None:
        """Include the `encoded_types` of another converter."""
        self._merge(json.loads(encoded))

    def has_text_in(self, name: str) -> bool:
        """Return whether a field has had only text so far, or is declared as text."""
        return self._types.get(name) == "str"

    def _columns_of(self, rows: list[dict[str, Any]]) -> dict[str, list[Any]]:
        """Return the values of each field, and record their types. NaN among text becomes None, also in the rows."""
        columns = row_values.transpose(rows)
        kinds = {name: value_types.restorable_type(values) for name, values in columns.items()}
        for name in columns:
            if kinds[name] == value_types.MIXED and is_text_with_nans(columns[name]):
                clear_nans(rows, name)
                columns[name] = row_values.field_values(rows, name)
                kinds[name] = "str"
        self._merge(kinds)
        return columns

    def _record_types(self, columns: dict[str, list[Any]]) -> None:
        self._merge({name: value_types.restorable_type(values) for name, values in columns.items()})

    def _merge(self, kinds: dict[str, ColumnType]) -> None:
        self._types = merge_text_types(self._types, kinds)
        row_values.check_widths(self._types)

    def _captured_rows(self, batch: pa.RecordBatch) -> list[dict[str, Any]]:
        columns = list(map(column_texts.with_short_floats, batch.columns))
        rows = rows_of(batch.from_arrays(columns, names=batch.schema.names) if columns else batch)
        if "map<" in str(batch.schema.types):
            rows = list(map(_with_json_maps, rows))

        # Extension types yield objects, such as UUIDs, to convert.
        if "extension<" in str(batch.schema.types):
            return row_values.capture_rows(rows)
        return rows


def _with_json_maps(value: Any) -> Any:
    """Turn the maps whose keys are not text into lists of pairs, because a JSON object would change such keys."""
    if isinstance(value, list):
        return list(map(_with_json_maps, value))
    if not isinstance(value, dict):
        return value

    pairs = [(key, _with_json_maps(item)) for key, item in value.items()]
    if isinstance(value, MapDict):
        key_type = row_values.map_type(value.encoded_type).key_type
        if arrow_types.family(key_type) is not arrow_types.Family.TEXT:
            return pairs
    return dict(pairs)


class StoredPart(msgspec.Struct, frozen=True):
    """A part of a committed output. `blocks` and `open` raise CorruptData if it does not match the manifest."""

    name: str
    file: InputFile
    types: list[Any]  # The types of the keys and values, as the writer recorded them.
    blocks: Callable[[], Iterator[bytes]]  # Decompressed bytes, which are verified after the last block.
    open: Callable[[], AbstractContextManager[BinaryIO]]  # The seekable file as stored, which is verified first.
    columns: dict[str, Any] = {}  # For rows: the column types of the output's fields, including partition columns.

    def unreadable(self, reason: str) -> SpecError:
        return SpecError(f"{shown_url(self.file.url)}: {reason}")


class OutputFormat:
    """Base class of output formats. A subclass must set `extension`, and implement `open`, `open_rows` or both.

    A format object is pickled and ships with the job, like a map function.

    Attributes:
        extension: The end of the part files' names, such as ".avro".
        is_text: If true, the parts can be compressed, and `jobrunner run` prints them verbatim.
        preload: Modules that workers import once per job, before they fork the processes that run tasks.
    """

    __slots__ = ()
    extension: ClassVar[str]
    is_text: ClassVar[bool] = False
    preload: ClassVar[tuple[str, ...]] = ()

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        """Return a writer for one part of pairs, which may be empty.

        Args:
            stream: The part file. It supports `write` and `tell`, but not `seek`.
            schema: The `FileStats.schema` of the parts completed so far. Ignore it unless the writers return one.
        """
        raise NotImplementedError

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        """Return a writer for one part of rows, which may be empty.

        Args:
            stream: The part file. It supports `write` and `tell`, but not `seek`.
            schema: The columns of all parts, without the partition columns. A column that has only None has the type
                `pa.null()`. If the job has no rows at all, there may be no columns.
        """
        raise NotImplementedError

    def row_schema(self) -> pa.Schema | None:
        """Return the schema that all rows must fit, including partition columns, or None to infer it from the rows."""
        return None

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        """Return the schema to which rows are converted for `open_rows`, given one that is known before the job starts.

        Both include the partition columns. Raise SpecError for a type that the format cannot store.
        """
        return schema

    def partitioning(self) -> Sequence[str]:
        """Return the fields whose values name the directories of the parts, outermost first."""
        return ()

    def reader(self) -> FileInputFormat | None:
        """Return the format with which `open_output` reads the parts. By default it is this one, if it reads files."""
        if not isinstance(self, FileInputFormat):
            return None
        return self

    def check_output_options(self) -> None:
        """Raise SpecError if an option cannot be used for output."""

    def open_sink(self) -> DataSink:
        """Return the sink that writes with these options, without any I/O. Override it to commit to a table."""
        return DataSink(self)


class DataSink:
    """How a format is written. The default writes a directory of part files; see `TableSink` for tables.

    A sink is opened whenever it is needed, in any process, so it holds nothing but its format.

    Attributes:
        format: The format, which holds the options and opens the writers.
    """

    def __init__(self, format: OutputFormat) -> None:
        self.format = format

    @property
    def name(self) -> str:
        """The format's name in messages."""
        return type(self.format).__name__


class PartSink(DataSink):
    """How tasks write the parts of an output, and how those are read back. Only built-in formats subclass it.

    Attributes:
        has_line_per_record: True if `jobrunner verify` can count lines.
        shares_schema: False if an empty part need not be rewritten once the rows' schema is known.
        is_lossless: True if `batch_reader` gives back the batches that were written.
    """

    has_line_per_record = False
    shares_schema = True
    is_lossless = False

    def known_columns(self) -> KnownColumns | None:
        """Return an object that converts rows to the column types of the output table, or None."""
        return None

    def adapt_rows(self, rows: list[dict[str, Any]]) -> None:
        """Modify rows in place before their types are inferred. The rows are copies of the user's objects."""

    def file_bytes_max(self) -> int | None:
        """Return the size at which a task starts another part of rows, or None."""
        return None

    def writes_rows(self) -> bool:
        """Return whether the format can write rows."""
        return type(self.format).open_rows is not OutputFormat.open_rows

    def rows_only_reason(self) -> str:
        """Return why the format cannot write pairs, or "" if it can."""
        if self.format.partitioning():
            return "partition_by needs rows"
        if self.format.row_schema() is not None:
            return "schema= needs rows"
        if self.file_bytes_max():
            return "max_file_bytes needs rows"
        if type(self.format).open is not OutputFormat.open:
            return ""
        return f"{self.name} writes only rows"

    def row_text_encoder(self) -> RowTextEncoder | None:
        """Return a new converter if the format's RowWriter expects text."""
        return None

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        """Return a lazy iterator over the records of a part, by default from `reader`. Raises SpecError."""
        reader = self.format.reader()
        if reader is None:
            raise part.unreadable(f"{self.name} has no reader(); read the parts with open(part)")
        return _read_with(reader, part)

    def read_rows(self, part: StoredPart) -> Iterator[Any]:
        """Like `read_back`, for a part of rows. The caller adds partition columns and missing fields to dicts."""
        return PartSink.read_back(self, part)

    def batch_reader(self) -> ReadBatches | None:
        """Return a function that reads a part of rows without converting them to Python, or None."""
        return None

    def pyarrow_dataset_format(self, columns: dict[str, Any] | None) -> Any:
        """Return the `format` for reading the parts with `pyarrow.dataset`, or None. `columns` is None for pairs."""
        return None

    def reading_hint(self, parts: str, *, has_rows: bool) -> str:
        """Return example code that reads the glob `parts`, for `jobrunner run` to print, or "" for no hint."""
        return ""


def duckdb_hint(function: str, parts: str, options: str = "") -> str:
    """Return Python code that calls a table function of DuckDB, for `reading_hint`."""
    return f"duckdb.sql({f'from {function}({sql_text(parts)}{options})'!r})"


def sql_text(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


class DerivedPartitionSink(PartSink):
    """A sink that computes partition values from fields, as by day(time). Those fields are written to the parts too."""

    def derive_partitions(self, batch: pa.RecordBatch) -> list[pa.Array]:
        """Return each row's value for each name in `partitioning`: text, integers or dates. Raises BadOutput."""
        raise NotImplementedError


class TransactionalFormat(OutputFormat):
    """Base class of tables and databases, which have their own schema. A subclass is a Struct with these fields."""

    __slots__ = ()
    mode: str
    on: Sequence[str]
    sequence_by: str | None
    delete_if: str | None

    def _new_table_output(self) -> OutputFormat:
        """Return the format of the parts of a new table, for runs that never open one, such as `run_inline`."""
        raise NotImplementedError

    def _row_policy(self) -> ErrorPolicy | None:
        return None


class DatabaseFormat(TransactionalFormat):
    """Base class of databases. They merge rows and parse text themselves, and have no place for kept records."""

    __slots__ = ()

    def _resolved_url(self, text: str) -> str:
        """Return `DATABASE_URL#TABLE` for a run's `input` or `output`, with all defaults resolved. Raises SpecError."""
        raise NotImplementedError


def part_sink(format: OutputFormat) -> PartSink:
    if isinstance(format, TransactionalFormat):
        format = format._new_table_output()
    sink = format.open_sink()
    return sink if isinstance(sink, PartSink) else PartSink(format)


def with_mode(format: TransactionalFormat, mode: str) -> TransactionalFormat:
    """Return the format of a table with another mode. Raises SpecError."""
    assert isinstance(format, msgspec.Struct)
    return type(format)(**msgspec.structs.asdict(format) | {"mode": mode})


def row_policy_of(format: OutputFormat) -> ErrorPolicy | None:
    """Return the policy for a dataset's rows that do not fit the table, or None if they fail the job."""
    return format._row_policy() if isinstance(format, TransactionalFormat) else None


def merge_rule_of(format: OutputFormat) -> MergeRule | None:
    """Return the merge options, or None unless the rows are merged into a table."""
    if isinstance(format, TransactionalFormat) and format.on:
        return MergeRule(tuple(format.on), format.sequence_by, format.delete_if)
    return None


class PartitionedFormat(
    msgspec.Struct, OutputFormat, metaclass=PublicStructMeta, frozen=True, kw_only=True, repr_omit_defaults=True
):
    """Base class of the built-in formats with the keyword-only option `partition_by`."""

    partition_by: Sequence[str] = ()
    if TYPE_CHECKING:  # Editors would otherwise offer it as an argument.
        _hints: ClassVar[PlannerHints]
    else:
        _hints: PlannerHints = PlannerHints()

    def __post_init__(self) -> None:
        partition_by = self.partition_by or ()
        if isinstance(partition_by, list | tuple):
            names = tuple(partition_by)
        else:
            names = (cast(str, partition_by),)
        check_partition_names(names)
        msgspec.structs.force_setattr(self, "partition_by", names)
        # An input base class may define this hook too.
        if check_input_options := getattr(super(), "__post_init__", None):
            check_input_options()

    def partitioning(self) -> Sequence[str]:
        return self.partition_by


def _read_with(reader: FileInputFormat, part: StoredPart) -> Iterator[Any]:
    with part.open() as stream:
        yield from read_whole(reader, stream, part.file, part.name)


def refuse_durations(schema: pa.Schema, format_name: str) -> None:
    """Raise BadOutput if a field has a duration at any depth."""
    for field in schema:
        if arrow_types.contains_type(field.type, pa.types.is_duration):
            raise BadOutput(f"field {field.name!r}: {format_name} has no type for a timedelta: {DURATION_FIX}")


def refuse_input_options(format: Any, *allowed: str) -> None:
    """Raise SpecError if an option of a built-in format differs from its default, and is not in `allowed`."""
    for name in format.__struct_fields__:
        if name not in (*allowed, "partition_by") and getattr(format, name) != getattr(type(format)(), name):
            raise SpecError(f"output_format: {type(format).__name__}({name}=...) is only for input")


class ChunkedWriter(RecordWriter):
    """Base class for writers that convert each pair as it arrives, and write the results in chunks."""

    def __init__(self, stream: BinaryIO) -> None:
        self._file = stream

    def write(self, key: Any, value: Any) -> None:
        self.write_pairs([(key, value)])

    def write_pairs(self, pairs: Iterable[Any]) -> int:
        source = iter(pairs)
        count = 0
        while chunk := [self._convert_pair(*as_pair(pair)) for pair in islice(source, CHUNK_PAIRS)]:
            self._write_chunk(chunk)
            count += len(chunk)
        return count

    def _convert_pair(self, key: Any, value: Any) -> Any:
        """Convert a pair immediately, since user code may later modify its value. Raises BadOutput."""
        raise NotImplementedError

    def _write_chunk(self, converted_pairs: list[Any]) -> None:
        raise NotImplementedError


# --- writing in a task -----------------------------------------------------------------------------------------------


class PartWriter:
    """A task's handle on a RecordWriter or RowWriter. It counts the records. `close` sets `stats`."""

    def __init__(self, writer: Any) -> None:
        self.records = 0
        self.stats = FileStats()
        self.copies: list[Any] | None = None  # If set, collects a copy of every pair and disables `write_columns`.
        self._writer = writer

    def write_batch(self, batch: pa.RecordBatch) -> None:
        """Write rows. Raises BadOutput, OSError."""
        if not getattr(self._writer, "keeps_categories", False):
            batch = conversion.without_unused_categories(batch)
        self._writer.write_batch(batch)
        self.records += len(batch)

    def needs_new_file(self, batch: pa.RecordBatch) -> bool:
        return hasattr(self._writer, "needs_new_file") and bool(self._writer.needs_new_file(batch))

    def write_pairs(self, pairs: Iterable[Any]) -> None:
        """Write (key, value) pairs (tuples or lists). Raises BadOutput, OSError."""
        if self.copies is not None:
            pairs = _collect_copies(self.copies, pairs)
        self.records += self._writer.write_pairs(pairs)

    def write_columns(self, keys: pa.Array, values: pa.Array) -> bool:
        if self.copies is not None or not self._writer.write_columns(keys, values):
            return False
        self.records += len(keys)
        return True

    def close(self) -> None:
        stats = self._writer.close()
        if isinstance(stats, FileStats):
            self.stats = stats

    def release(self) -> None:
        """Drop the last reference to the writer, so that any stream wrappers that it left open are finalized."""
        del self._writer


def _collect_copies(copies: list[Any], pairs: Iterable[Any]) -> Iterator[Any]:
    for pair in pairs:
        copies.append(tuple(map(object_reuse.copy_if_mutable, as_pair(pair))))
        yield pair


def writing(
    plan: OutputPlan, file: BinaryIO, schema: str = "", workspace: WriterContext | None = None
) -> AbstractContextManager[PartWriter]:
    """Open a writer of pairs on `file`, compressing if the plan calls for it. The caller closes `file` afterwards.

    For formats with typed columns, `schema` is the schema of the parts completed so far.
    """
    return _writing(plan, file, "open", RecordWriter, schema, workspace)


def writing_rows(plan: OutputPlan, file: BinaryIO, schema: pa.Schema) -> AbstractContextManager[PartWriter]:
    """Like `writing`, for record batches of the given schema."""
    return _writing(plan, file, "open_rows", RowWriter, schema, None)


@contextmanager
def _writing(
    plan: OutputPlan,
    file: BinaryIO,
    method: str,
    writer_class: type,
    schema: str | pa.Schema,
    workspace: WriterContext | None,
) -> Iterator[PartWriter]:
    name = type(plan.format).__name__
    codec = compression_of(plan.extension.removeprefix(plan.format.extension))
    compressor = None
    if codec:
        compressor = compression.compressing_writer(file, codec)

    sink = _ErrorRecordingSink(cast(BinaryIO, compressor or file))
    try:
        writer, stream = _open_writer(plan.format, method, writer_class, _WriterStream(sink, workspace), schema)
        yield writer
        writer.close()
    except Exception:
        if sink.error is None:
            raise
    finally:
        sink.is_finished = True

    # Drop the format's traceback, so that the error is blamed on the storage.
    if sink.error is not None:
        raise sink.error.with_traceback(None)

    writer.release()
    _flush_wrappers(stream)
    if sink.late_bytes:
        raise TaskError(
            f"output_format {name}: {sink.late_bytes} bytes were still buffered after the writer's close(); "
            "close every wrapper of the stream there, such as a TextIOWrapper"
        )

    if compressor:
        compressor.close()


def _open_writer(
    format: OutputFormat, method_name: str, writer_class: type, stream: _WriterStream, schema: str | pa.Schema
) -> tuple[PartWriter, weakref.ref[_WriterStream]]:
    writer = getattr(format, method_name)(stream, schema)
    if not isinstance(writer, writer_class):
        problem = f"{type(format).__name__}.{method_name}() returned {writer!r:.100}"
        raise TaskError(f"{problem}, expected a jobrunner.{writer_class.__name__}")
    names = ["write", "close"]
    if writer_class is RowWriter:
        names.append("write_batch")
    for name in names:
        method = getattr(writer, name)
        if inspect.isgeneratorfunction(method) or inspect.iscoroutinefunction(method):
            raise TaskError(f"{type(writer).__name__}.{name}() would never run, because it is async or has a yield")
    return PartWriter(writer), weakref.ref(stream)


def _flush_wrappers(stream: weakref.ref[_WriterStream]) -> None:
    """Flush any stream wrapper that a released writer left open. Most wrappers flush when they are finalized."""
    if stream() is not None:
        gc.collect()
    live_stream = stream()
    if live_stream is not None:
        for wrapper in gc.get_referrers(live_stream):
            if isinstance(wrapper, io.IOBase):
                # It is closed.
                with suppress(ValueError):
                    wrapper.flush()


class _ErrorRecordingSink:
    """The destination of a stream. It records the first error, because the format's writer may swallow errors."""

    def __init__(self, file: BinaryIO) -> None:
        self.bytes = 0
        self.late_bytes = 0
        self.is_finished = False  # Later writes are discarded, and counted in `late_bytes`.
        self.error: Exception | None = None
        self._file = file

    def write(self, data: Any) -> int:
        view = memoryview(data)
        if self.is_finished:
            self.late_bytes += view.nbytes
        elif view.nbytes:
            view = view.cast("B")
            try:
                self._file.write(view)
            except Exception as error:
                self.error = self.error or error
                raise
            self.bytes += len(view)
        return view.nbytes


class _WriterStream(io.BufferedIOBase):
    """The stream that a writer receives. Closing it has no effect, because the committer closes the file."""

    def __init__(self, sink: _ErrorRecordingSink, workspace: WriterContext | None) -> None:
        self._sink = sink
        self.workspace = workspace  # For built-in writers: the task's temporary directory and progress callback.

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        return self._sink.write(data)

    def tell(self) -> int:
        return self._sink.bytes

    def close(self) -> None:
        pass
