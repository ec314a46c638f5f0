"""The reading of a split in a task.

For files, `open_range` adds what is common to all formats: version checks, decompression and partition columns.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from copy import copy
from functools import lru_cache, partial
from itertools import chain
from typing import Any, BinaryIO, TypeVar, cast

import msgspec

from jobrunner.data.formats.detection import HEAD_BYTES, UNBOUNDED_SIZE, detect_compression
from jobrunner.data.formats.dict_rows import rows_of
from jobrunner.data.formats.inputs import FileInputFormat, InputFormat, unwrapped
from jobrunner.data.formats.lazy_imports import arrow, compression, object_reuse, pa, value_batches, value_texts
from jobrunner.data.formats.read_context import (
    ByteRange,
    InputSplit,
    ReadContext,
    ReadPlanning,
    SkipRecord,
    ignore_record,
    record_index_range,
    unsplittable_error,
)
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.storage.blobs import read_stored
from jobrunner.data.storage.filesystem import (
    changed_error,
    check_unchanged_if_needed,
    open_input,
    read_exactly,
    reading_ahead,
)
from jobrunner.data.storage.read_ahead import FileQueue, RemoteFile
from jobrunner.data.storage.urls import compression_of, shown_url
from jobrunner.support.errors import BadInput, JobrunnerError
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.plan_values import UNSIZED, FileRange, InputFile, InputPlan, PlannedInput, RecordShares
from jobrunner.support.spec.scan_hints import ScanHints

_BUFFER_BYTES = 1 << 16
# The size limits of the lists into which individually yielded records are collected.
_CHUNK_RECORDS = 4_096
_CHUNK_BYTES = 1 << 21

T = TypeVar("T")


def open_file_range(
    plan: InputPlan,
    files: Sequence[PlannedInput],
    file_range: FileRange,
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None = None,
    *,
    batches: bool = False,
    progress: Callable[[], None] | None = None,
    hints: ScanHints | None = None,
    scratch_directory: Callable[[], str | None] = lambda: None,
) -> RecordReader:
    """Open one file range of a planned split. `skip_record` receives bad records unless the policy is "fail"."""
    file = files[file_range.file]
    if plan.bad_records == "fail":
        skip_record = None
    context = ReadContext(
        encoding=plan.encoding,
        errors=plan.errors,
        line_bytes_max=plan.line_bytes_max,
        batches=batches,
        counters=counters,
        skip_record=skip_record,
        progress=progress,
        _planning=ReadPlanning(hints=hints or ScanHints(), scratch_directory=scratch_directory),
    )

    if isinstance(file, InputFile):
        end = file_range.start + file_range.length
        return open_range(plan.format, ByteRange(file, file_range.start, end, context))

    data = file.data
    if file.is_stored:
        # `data` is only a reference to a large blob.
        data = b"".join(read_stored(file.data))
    return open_split(plan.format, InputSplit(file.url, data), context)


def reading_ranges(ranges: Iterable[tuple[FileInputFormat, ByteRange]]) -> FileQueue:
    """Return a context manager that prefetches these ranges. They must be opened in the same order."""
    return reading_ahead(
        (span.file, partial(format.open_source().prefetch_range, byte_range=span)) for format, span in ranges
    )


def open_split(format: InputFormat, split: InputSplit, context: ReadContext) -> RecordReader:
    """Open a split that is not a file. Nothing is read until the result is iterated."""
    return _InputSplitReader(format, split, context)


def open_range(format: FileInputFormat, byte_range: ByteRange) -> RecordReader:
    """Open a byte range. Iteration raises InputChanged, BadInput, OSError, and any error from the format."""
    if (own_reader := format.open_source().range_reader(byte_range)) is not None:
        return own_reader
    is_whole_file = byte_range.end - byte_range.start >= byte_range.file.bytes
    # `cut` is how tasks divide the file. With RecordShares, 10% of its bytes stand for 10% of its records.
    if isinstance(byte_range.file.cut, RecordShares) and not (
        is_whole_file or unwrapped(format).open_source().can_seek_to_row
    ):
        return _RecordRangeReader(format, byte_range)
    return _FileReader(format, byte_range)


class _FormatReader(RecordReader):
    """A reader that calls a format when iteration starts, and adds the input's name to the format's exceptions."""

    def __init__(self, format: InputFormat, start: RecordPosition, context: ReadContext) -> None:
        self._format = format
        self._start = start
        self._context = context
        self._reader = RecordReader()

    def __iter__(self) -> Iterator[list[Any]]:
        return self._read(iter)

    def batches(self) -> Iterator[pa.RecordBatch]:
        return self._read(lambda reader: filter(len, reader.batches()))

    def position(self, record: int) -> RecordPosition:
        return self._reader.position(record) or RecordPosition(self._start.url, -1)

    def positions(self, count: int) -> RecordReader:
        snapshot = copy(self)
        snapshot._reader = self._reader.positions(count)
        return snapshot

    def _read(self, iterate: Callable[[Any], Iterator[T]]) -> Iterator[T]:
        """Read the input. `iterate` takes the format's RecordReader, and yields either its lists or its batches."""
        raise NotImplementedError

    def _call(self, read: Callable[[], Iterable[Any]], iterate: Callable[[Any], Iterator[T]]) -> Iterator[T]:
        try:
            result = read()
            if isinstance(result, RecordReader):
                self._reader = result
            else:
                self._reader = _YieldedRecords(result, self._context)
            yield from iterate(self._reader)
        except JobrunnerError:
            raise
        except Exception as error:
            name = type(unwrapped(self._format)).__name__
            location = ""
            if self._start.offset:
                location = f" from byte {self._start.offset}"
            error.add_note(f"({name} was reading {shown_url(self._start.url)}{location})")
            raise


class _InputSplitReader(_FormatReader):
    def __init__(self, format: InputFormat, split: InputSplit, context: ReadContext) -> None:
        super().__init__(format, RecordPosition(split.name, 0), context)
        self._split = split

    def _read(self, iterate: Callable[[Any], Iterator[T]]) -> Iterator[T]:
        return self._call(lambda: self._format.read_split(self._split, self._context), iterate)


class _FileReader(_FormatReader):
    _format: FileInputFormat

    def __init__(self, format: FileInputFormat, byte_range: ByteRange) -> None:
        super().__init__(format, RecordPosition(byte_range.file.url, byte_range.start), byte_range.context)
        self._range = byte_range
        if byte_range.context.partitioned:
            self._partition_types = format.partition_columns(byte_range.file)
        else:
            self._partition_types = {}

    def __iter__(self) -> Iterator[list[Any]]:
        if self._partition_types:
            return map(self._add_partition_fields, super().__iter__())
        return super().__iter__()

    def batches(self) -> Iterator[pa.RecordBatch]:
        if self._partition_types:
            return map(self._add_partition_columns, super().batches())
        return super().batches()

    def _read(self, iterate: Callable[[Any], Iterator[T]]) -> Iterator[T]:
        planned = self._range.file
        if self._range.end > self._range.start:
            with _open_planned(planned) as file:
                yield from self.read_open_file(file, planned.url, iterate)
        check_unchanged_if_needed(planned)

    def read_open_file(self, file: BinaryIO, name: str, iterate: Callable[[Any], Iterator[T]]) -> Iterator[T]:
        """Read the range from an open file. The extension of `name` indicates whether it is compressed."""
        planned = self._range.file
        byte_range = self._range
        is_compressed = self._format.decompress and bool(compression_of(name))
        if is_compressed or planned.bytes == UNSIZED:
            if byte_range.end - byte_range.start < planned.bytes:
                raise unsplittable_error(planned.url)
            byte_range = msgspec.structs.replace(byte_range, end=UNBOUNDED_SIZE)

        if is_compressed:
            codec = detect_compression(read_exactly(file, HEAD_BYTES), name)
            file.seek(0)
            file = cast(BinaryIO, compression.DecompressedFile(file, planned.url, codec))

        raw = _ErrorRecordingFile(file, is_seekable=not is_compressed)
        stream = cast(BinaryIO, io.BufferedReader(raw, _BUFFER_BYTES))
        try:
            yield from self._call(lambda: self._format.read(stream, byte_range), iterate)
        except Exception:
            if raw.error is None:
                raise

        # Drop the format's traceback, so that the error is blamed on the storage.
        if raw.error is not None:
            raise raw.error.with_traceback(None)

    def _add_partition_fields(self, records: list[Any]) -> list[Any]:
        stored_names = {
            name for name in self._partition_types if all(name in record for record in records if type(record) is dict)
        }
        columns = {name: arrow.python_values(value)[0] for name, value in self._partition_values(stored_names).items()}
        if not columns:
            return records
        return [{**columns, **record} if type(record) is dict else record for record in records]

    def _add_partition_columns(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        for name, value in self._partition_values(batch.schema.names).items():
            batch = batch.append_column(name, pa.repeat(value[0], len(batch)))
        return batch

    def _partition_values(self, stored_names: Container[str]) -> dict[str, pa.Array]:
        """Return each partition column that the file does not store, as an array of one value. Raises BadInput."""
        file = self._range.file
        type_names = {name: kind for name, kind in self._partition_types.items() if name not in stored_names}
        types = {name: value_texts.named_type(kind) for name, kind in type_names.items()}
        return {name: path_value(self._format, file, name, kind) for name, kind in types.items()}


@lru_cache(maxsize=64)
def _parsed_text(text: str | None, data_type: pa.DataType) -> pa.Array:
    return value_texts.parse_texts(arrow.text_column([text]), data_type)


def path_value(format: FileInputFormat, file: InputFile, name: str, data_type: pa.DataType) -> pa.Array:
    """Return the value of a file's partition column as an array of length one. Raises BadInput."""
    text = format.open_source().path_texts(file)[name]
    try:
        return _parsed_text(text, data_type)
    except value_texts.TextParseError as error:
        reason = f"column {name} in its path: {text!r} is not a valid {data_type}"
        raise BadInput(f"{shown_url(file.url)}: {reason}", url=file.url, offset=0) from error


class _RecordRangeReader(RecordReader):
    """A reader of a fraction of a small file's records: the same fraction that the byte range covers of the file.

    This divides any file evenly, such as a compressed one or a single row group. It costs each task two passes over the
    file, the first of which counts the records.
    """

    def __init__(self, format: FileInputFormat, byte_range: ByteRange) -> None:
        self._format = format
        self._range = byte_range
        self._reader = RecordReader()
        self._skipped = 0  # How many records were dropped from the start of the current list or batch.

    def __iter__(self) -> Iterator[list[Any]]:
        return self._read(iter)

    def batches(self) -> Iterator[pa.RecordBatch]:
        return self._read(lambda reader: reader.batches())

    def position(self, record: int) -> RecordPosition | None:
        return self._reader.position(self._skipped + record)

    def positions(self, count: int) -> RecordReader:
        snapshot = copy(self)
        snapshot._reader = self._reader.positions(self._skipped + count)
        return snapshot

    def _read(self, iterate: Callable[[RecordReader], Iterator[Any]]) -> Iterator[Any]:
        byte_range = self._range
        count = sum(map(len, iterate(self._open(is_reporting=byte_range.start == 0))))
        first, end = record_index_range(byte_range, count)
        self._reader = self._open(is_reporting=False)
        if first < end:
            yield from self._slice_chunks(iterate(self._reader), first=first, end=end)
        check_unchanged_if_needed(byte_range.file)

    def _slice_chunks(self, chunks: Iterator[Any], *, first: int, end: int) -> Iterator[Any]:
        position = 0
        for records in chunks:
            self._skipped = max(0, first - position)
            if self._skipped < len(records):
                yield records[self._skipped : end - position]
            position += len(records)
            if position >= end:
                break

    def _open(self, *, is_reporting: bool) -> RecordReader:
        """Open the whole file. Only the pass with `is_reporting` set updates counters and reports bad records."""
        file = self._range.file
        context = self._range.context
        if not is_reporting:
            context = msgspec.structs.replace(context, counters={})
            if context.skip_record is not None:
                context = msgspec.structs.replace(context, skip_record=ignore_record)
        return _FileReader(self._format, ByteRange(file, 0, file.bytes, context))


def read_whole(format: FileInputFormat, stream: BinaryIO, file: InputFile, name: str) -> Iterator[Any]:
    """Yield all records of an open file, without partition columns. `name` has the file's extension."""
    reader = _FileReader(format, ByteRange(file, 0, file.bytes, ReadContext(partitioned=False)))
    return chain.from_iterable(reader.read_open_file(stream, name, iter))


class _ErrorRecordingFile(io.RawIOBase):
    """A file that records its first error, so that a format cannot mistake the error for the end of the file."""

    def __init__(self, file: BinaryIO, *, is_seekable: bool) -> None:
        self.error: Exception | None = None
        self.raw = file
        self._is_seekable = is_seekable
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return self._is_seekable

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = self.raw.seek(offset, whence)
        return self._position

    def readinto(self, buffer: Any) -> int:
        try:
            if isinstance(self.raw, io.FileIO | RemoteFile):  # Saves a copy.
                count = self.raw.readinto(buffer) or 0
            else:
                data = self.raw.read(len(buffer))
                count = len(data)
                buffer[:count] = data
        except Exception as error:
            self.error = self.error or error
            raise
        self._position += count
        return count


class _YieldedRecords(RecordReader):
    """A reader for a format that yields individual records or record batches.

    The boundaries of the lists depend only on the records, because every attempt must form the same batches.
    """

    def __init__(self, items: Iterable[object], context: ReadContext) -> None:
        self._items = _items_of(items)
        self._progress = context.progress

    def __iter__(self) -> Iterator[list[Any]]:
        for chunk in self._chunks():
            if isinstance(chunk, list):
                yield chunk
            else:
                for start in range(0, len(chunk), _CHUNK_RECORDS):
                    yield rows_of(chunk.slice(start, _CHUNK_RECORDS))

    def batches(self) -> Iterator[pa.RecordBatch]:
        for chunk in self._chunks():
            if isinstance(chunk, list):
                yield from value_batches.batches_of(chunk)
            else:
                yield chunk

    def _chunks(self) -> Iterator[list[object] | pa.RecordBatch]:
        """Yield record batches, and non-empty lists of records. Records are copied, since formats may reuse them."""
        records: list[object] = []
        size = 0
        tables = (pa.RecordBatch, pa.Table)
        for item in self._items:
            if self._progress is not None:
                self._progress()

            if isinstance(item, tables):
                if records:
                    yield records
                if isinstance(item, pa.Table):
                    yield from item.to_batches()
                else:
                    yield item
                records = []
                size = 0
                continue

            records.append(object_reuse.copy_if_mutable(item))
            size += _size_of(item)
            # A mutable record that could not be copied must be yielded before the format can modify it.
            is_shared = records[-1] is item and not object_reuse.is_immutable(item)
            if is_shared or len(records) >= _CHUNK_RECORDS or size >= _CHUNK_BYTES:
                yield records
                records = []
                size = 0

        if records:
            yield records


def _items_of(result: Any) -> Iterator[Any]:
    """Yield the records and tables in the result of a format's `read` or `read_split`. Raises TypeError."""
    # Iteration would give its columns.
    if isinstance(result, pa.RecordBatch | pa.Table):
        yield result
    elif isinstance(result, str | bytes | bytearray | Mapping) or type(result).__name__.endswith("DataFrame"):
        # Iteration would give characters, bytes, names or columns.
        raise TypeError(f"the format returned a {type(result).__name__}, expected records or an Arrow table")
    else:
        returned = yield from result
        if not isinstance(returned, bool | None):
            raise TypeError(
                f"the format's generator returned {returned!r:.100}: yield records instead of returning them"
            )


def _size_of(record: object) -> int:
    fields: Any = getattr(record, "__dict__", record)
    if type(fields) is dict:
        fields = fields.values()
    elif not isinstance(fields, tuple | list):
        fields = [record]
    return sum(len(field) if isinstance(field, str | bytes) else _field_size(field) for field in fields)


def _field_size(field: object) -> int:
    """Estimate a size deterministically. `sys.getsizeof` counts spare capacity, which differs between attempts."""
    if isinstance(field, list | tuple | dict | set | bytearray):
        return 32 * len(field)
    return getattr(field, "nbytes", 16)


@contextmanager
def _open_planned(planned: InputFile) -> Iterator[BinaryIO]:
    """Open an input file. Raises InputChanged if it has changed, or OSError with the filename set."""
    check_unchanged_if_needed(planned)
    try:
        opened = open_input(planned)
    except FileNotFoundError as error:
        raise changed_error(planned.url, "is gone", is_missing=True) from error
    with opened as file:
        try:
            yield file
        except OSError as error:
            # Without an errno, setting `filename` would hide the error's message.
            if error.errno is not None:
                error.filename = error.filename or planned.url
            raise
