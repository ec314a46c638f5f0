"""The contract of input and output formats, as checks that a test can call. Every built-in format passes them.

The checks use the same entry points as tasks. They raise AssertionError for a violation, and propagate errors that the
format raises on valid data.
"""

import io
import json
import math
import os
import pickle
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from itertools import pairwise
from pathlib import Path
from typing import Any

import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.columns.rows import capture_rows, field_names
from jobrunner.data.formats.inputs import FileInputFormat, InputFormat
from jobrunner.data.formats.outputs import OutputFormat, PartWriter, StoredPart, part_sink, writing, writing_rows
from jobrunner.data.formats.read_context import ByteRange, ReadContext
from jobrunner.data.formats.readers import open_range, open_split
from jobrunner.data.formats.registry import input_format, is_built_in, output_format
from jobrunner.data.formats.textual.blocks import LineFormat
from jobrunner.data.formats.values.batches import BatchConversionError
from jobrunner.data.formats.values.row_buffer import RowBuffer
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.engine.shipping.bundle import pickle_code
from jobrunner.support.spec.plan_values import InputFile, OutputPlan, TextRanges

# In a file up to this size, every offset is tried.
_OFFSETS_MAX = 2_048

# Truncation may go unnoticed at two offsets per record: before and after a separator.
_CLEAN_ENDS_MAX = 2


def check_input_format(
    format: InputFormat | str,
    source: str | os.PathLike[str],
    *,
    expected: Iterable[object] | None = None,
    detects_truncation: bool = True,
) -> None:
    """Check an input format against a small sample.

    The format must survive pickling, and produce the same records on every read, wherever the split boundaries fall. A
    `@batch` function must receive one row per record. A truncated file must raise an exception, unless it ends between
    two records. Every offset is tried in a file of up to 2 KiB, and evenly spaced offsets in a larger file.

    Args:
        format: The format to check, or the name of a built-in format.
        source: A local file with several records or blocks. If the format does not read files, its input URL.
        expected: The records that the format must produce. By default, any records are accepted.
        detects_truncation: Pass False if a truncated record looks complete, as a line of text does.

    Raises:
        AssertionError: The format violates the contract.
    """
    format = pickle.loads(pickle_code(input_format(format)))
    url = os.fspath(source)
    assert isinstance(format, InputFormat)
    # `check_files` returns the indices of the files that cannot be split.
    is_splittable = isinstance(format, FileInputFormat) and not format.check_files([stat_input(url)], ReadContext())

    records = _read(format, url)
    reused = deepcopy(format)
    _require(bool(records), f"{url} has no records, so it cannot test the format")
    if expected is not None:
        _require_same(records, list(expected), "the records are not the expected ones")

    # Read twice, because a task reuses one format object for several small files.
    for _ in range(2):
        _require_same(_read(format, url, copy=lambda _: reused), records, "a second read gives other records")

    try:
        rows = sum(map(len, _read(format, url, batches=True)))
        _require(rows == len(records), f"a @batch function receives {rows} rows for {len(records)} records")
    except BatchConversionError:
        # The records cannot be batched, which is allowed: a job gets a clear error.
        pass

    if not isinstance(format, FileInputFormat):
        return
    if is_splittable:
        _check_splits(format, url, records, text_bytes=0)
    elif isinstance(format, LineFormat) and is_built_in(format) and format.open_source().allows_splits:
        # Tasks can still share the file: each scans it from the start, and keeps its part of the decompressed text.
        _check_splits(format, url, records, text_bytes=stat_input(url).bytes)

    if detects_truncation:
        with tempfile.TemporaryDirectory(prefix="jobrunner-contract-") as directory:
            copy = Path(directory, Path(url).name)

            def read(data: bytes) -> list[object]:
                copy.write_bytes(data)
                return _read(format, str(copy))

            _check_truncation(Path(url).read_bytes(), read)


def _check_splits(format: FileInputFormat, url: str, records: list[object], *, text_bytes: int) -> None:
    """Check that the records do not depend on the split boundaries. `text_bytes` is as in `_read`."""
    file_bytes = stat_input(url).bytes
    for offset in _offsets(file_bytes):
        actual = _read(format, url, [offset], text_bytes=text_bytes)
        _require_same(actual, records, f"a split boundary at byte {offset} changes the records")

    # These sizes give splits in which no record starts, and splits with a boundary at both ends.
    for size in (7, 64):
        boundaries = range(0, file_bytes, max(size, file_bytes // _OFFSETS_MAX))
        actual = _read(format, url, boundaries, text_bytes=text_bytes)
        _require_same(actual, records, "small splits change the records")


def check_output_format(
    format: OutputFormat | str,
    pairs: Iterable[tuple[object, object]],
    *,
    expected: Iterable[object] | None = None,
    reader: FileInputFormat | None = None,
    detects_truncation: bool = True,
) -> None:
    """Check that an output format round-trips a few pairs.

    The format must survive pickling, count its pairs, and write a readable part even without pairs. The result must not
    change if the job reuses a list or dict for several values, or passes columns. The part is then checked as by
    `check_input_format`.

    Args:
        format: The format to check, or the name of a built-in format.
        pairs: The (key, value) pairs to write.
        expected: The records that reading the part must produce. By default, the pairs themselves.
        reader: The format that reads the part. By default, the part is read as `open_output` reads it.
        detects_truncation: Pass False if a truncated record looks complete, as a line of text does.

    Raises:
        AssertionError: The format violates the contract.
    """
    format = pickle.loads(pickle_code(output_format(format)))
    pairs = list(pairs)
    assert isinstance(format, OutputFormat)
    _require(bool(pairs), "there are no pairs, so the format cannot be tested")
    records: Sequence[object] = pairs
    if expected is not None:
        records = list(expected)
    with tempfile.TemporaryDirectory(prefix="jobrunner-contract-") as directory:
        part = _ScratchPart(format, reader, Path(directory, f"part-00000{format.extension}"))
        _require_same(part.round_trip(0, lambda writer: None), [], "a part without pairs has records")
        from_reused_values = part.round_trip(len(pairs), lambda writer: writer.write_pairs(_with_reused_values(pairs)))
        from_columns = part.round_trip(len(pairs), lambda writer: _write_columns(writer, pairs))
        from_pairs = part.round_trip(len(pairs), lambda writer: writer.write_pairs(pairs))
        _require_same(from_pairs, records, "the part does not have the expected records")
        _require_same(from_reused_values, records, "the writer keeps values that the job modifies later")
        _require_same(from_columns, records, "write_columns() writes other records than write()")
        part.check_as_input(detects_truncation=detects_truncation)


def check_row_format(
    format: OutputFormat | str,
    rows: Iterable[object],
    *,
    expected: Iterable[object] | None = None,
    reader: FileInputFormat | None = None,
    detects_truncation: bool = True,
) -> None:
    """Check that an output format round-trips a few rows.

    The format must survive pickling, write a readable part even without rows, and write the same rows however they are
    divided into batches. The part is then checked as by `check_input_format`.

    Args:
        format: The format to check, or the name of a built-in format. It must have no partition columns.
        rows: The rows to write, such as dicts.
        expected: The records that reading the part must produce. By default, the rows, with None for a missing field.
        reader: The format that reads the part. By default, the part is read as `open_output` reads it.
        detects_truncation: Pass False if a truncated record looks complete, as a line of text does.

    Raises:
        AssertionError: The format violates the contract.
    """
    format = pickle.loads(pickle_code(output_format(format)))
    rows = capture_rows(rows)  # Copies them to plain dicts.
    assert isinstance(format, OutputFormat)
    _require(bool(rows) and not format.partitioning(), "the format cannot be tested without rows, or with partitions")
    _require(part_sink(format).writes_rows(), f"{type(format).__name__} does not implement open_rows()")

    null_row = dict.fromkeys(field_names(rows))
    records: Sequence[object]
    if expected is None:
        records = [null_row | row for row in rows]
    else:
        records = list(expected)

    buffer = RowBuffer(format)
    buffer.add_all(rows)
    (batch,) = (batch for _, batches in buffer.parts() for batch in batches)

    with tempfile.TemporaryDirectory(prefix="jobrunner-contract-") as directory:
        part = _ScratchPart(format, reader, Path(directory, f"part-00000{format.extension}"))
        _require_same(part.round_trip_rows(buffer, []), [], "a part without rows has records")
        row_by_row = part.round_trip_rows(buffer, [batch.slice(number, 1) for number in range(len(batch))])
        _require_same(part.round_trip_rows(buffer, [batch]), records, "the part does not have the expected records")
        _require_same(row_by_row, records, "several batches give other records than one")
        part.check_as_input(detects_truncation=detects_truncation)


class _ScratchPart:
    """A part file that is written and read repeatedly."""

    def __init__(self, format: OutputFormat, reader: FileInputFormat | None, path: Path) -> None:
        self.path = path
        self._format = format
        self._reader = reader
        self._types: list[Any] = []  # The types of the keys and values, as a manifest would record them.
        self._columns: dict[str, Any] | None = None  # The type of each field, if the part has rows instead of pairs.

    def round_trip_rows(self, buffer: RowBuffer, batches: list[pa.RecordBatch]) -> list[object]:
        file = io.BytesIO()
        plan = OutputPlan("", "error", deepcopy(self._format), self._format.extension)
        with writing_rows(plan, file, buffer.file_schema()) as writer:
            for batch in batches:
                writer.write_batch(batch)
        self._columns = json.loads(buffer.types or buffer.schema)
        if batches or file.tell():
            return self.read(file.getvalue())
        return []

    def round_trip(self, count: int, write: Callable[[PartWriter], None]) -> list[object]:
        file = io.BytesIO()
        with writing(OutputPlan("", "error", deepcopy(self._format), self._format.extension), file) as writer:
            write(writer)
        _require(writer.records == count, f"the writer counted {writer.records} of {count} pairs")
        self._types = json.loads(writer.stats.schema or writer.stats.types or "[]")
        # Empty files are never opened.
        if count or file.tell():
            return self.read(file.getvalue())
        return []

    def check_as_input(self, *, detects_truncation: bool) -> None:
        """Check the part that was read last, as `check_input_format` does."""
        reader = self._reader or self._format.reader()
        if reader is not None:
            check_input_format(reader, self.path, detects_truncation=detects_truncation)
        elif detects_truncation:
            _check_truncation(self.path.read_bytes(), self.read)

    def read(self, data: bytes) -> list[object]:
        self.path.write_bytes(data)
        if self._reader is not None:
            return _read(self._reader, str(self.path))
        file = InputFile(str(self.path), len(data), -1)
        part = StoredPart(
            name=self.path.name,
            file=file,
            types=self._types,
            blocks=lambda: iter([data]),
            open=lambda: io.BytesIO(data),
        )
        if self._columns is None:
            return list(part_sink(deepcopy(self._format)).read_back(part))
        null_row = dict.fromkeys(self._columns)
        rows = part_sink(deepcopy(self._format)).read_rows(replace(part, columns=self._columns))
        return [null_row | row if type(row) is dict else row for row in rows]


def _with_reused_values(pairs: list[tuple[object, object]]) -> Iterator[tuple[object, object]]:
    """Yield the pairs, and clear each list or dict value once the writer asks for the next pair."""
    for key, value in deepcopy(pairs):
        yield key, value
        if type(value) is list or type(value) is dict:
            value.clear()


def _write_columns(writer: PartWriter, pairs: list[tuple[object, object]]) -> None:
    """Write pairs as a reduce task does: as columns if they have plain types and the writer accepts them."""
    columns = list(zip(*pairs, strict=True))
    if all(map(_is_plain, columns)) and writer.write_columns(*map(pa.array, columns)):
        return
    writer.write_pairs(pairs)


def _is_plain(column: Sequence[Any]) -> bool:
    types = set(map(type, column))
    if types == {int}:
        return all(abs(value) < 1 << 63 for value in column)
    return types in ({str}, {bytes}, {float})


def _read(
    format: InputFormat,
    url: str,
    boundaries: Iterable[int] = (),
    *,
    batches: bool = False,
    copy: Callable[[Any], Any] = deepcopy,
    text_bytes: int = 0,
) -> list[Any]:
    """Return all records, or all batches, of the splits with these boundaries.

    Each split gets its own copy of the format, as each task does. If `text_bytes` is not 0, it is the estimated size
    of the decompressed text, and each split scans the file from the start to find its share of that text.
    """
    context = ReadContext(batches=batches)
    if isinstance(format, FileInputFormat):
        file = stat_input(url)
        ranges = list(pairwise(sorted({0, *boundaries, file.bytes})))
        if text_bytes:
            file = replace(file, cut=TextRanges(len(ranges), text_bytes))
        readers = [open_range(copy(format), ByteRange(file, start, end, context)) for start, end in ranges]
    else:
        readers = [open_split(copy(format), split, context) for split in list(format.splits([url], context))]
    if batches:
        return [batch for reader in readers for batch in reader.batches()]
    return [record for reader in readers for records in reader for record in records]


def _check_truncation(data: bytes, read: Callable[[bytes], list[object]]) -> None:
    """Check that reading each truncation of `data` raises, unless it ends cleanly between two records."""
    records = read(data)
    # How many truncations were read without an error, by number of records.
    clean_ends = Counter[int]()
    for size in _offsets(len(data)):
        try:
            prefix = read(data[:size])
        except Exception:
            # Any exception fails the task.
            continue
        _require_same(prefix, records[: len(prefix)], f"truncating the file to {size} bytes changes a record")
        if not data[size - 1 : size].isspace():
            clean_ends[len(prefix)] += 1
        _require(
            clean_ends[len(prefix)] <= _CLEAN_ENDS_MAX,
            f"truncating the file to {size} bytes raises no error: an incomplete record is dropped",
        )


def _offsets(size: int) -> range:
    step = max(1, math.ceil(size / _OFFSETS_MAX))
    return range(1, size, step)


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise AssertionError(message)


def _require_same(actual: Sequence[object], expected: Sequence[object], message: str) -> None:
    for index, (record, expected_record) in enumerate(zip(actual, expected, strict=False)):
        # NaN differs from itself.
        if record != expected_record and repr(record) != repr(expected_record):
            raise AssertionError(f"{message}: record {index} is {record!r:.200}, expected {expected_record!r:.200}")
    _require(len(actual) == len(expected), f"{message}: found {len(actual)} records, expected {len(expected)}")
