"""The row groups of a Parquet file: their offsets, their decoded sizes, and a reader with bounded memory."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import BinaryIO

from jobrunner.data.formats.lazy_imports import arrow, arrow_types, np, pa, pc, pq
from jobrunner.data.formats.tabular.parquet_calendar import leaf_paths
from jobrunner.data.storage.filesystem import read_exactly
from jobrunner.data.storage.read_ahead import PIECE_BYTES, WINDOW_BYTES, Span, remote_file_of

TRAILER_BYTES = 8  # The footer's length and the magic number.
TAIL_BYTES_MIN = 1 << 16
_TAIL_BYTES_MAX = 1 << 20

# A smaller footer is parsed quickly, and a larger one would keep too much memory after its task.
_CACHED_FOOTER_BYTES_MIN = 1 << 18
_CACHED_FOOTER_BYTES_MAX = 1 << 23

# The largest stored size at which a row group is loaded whole.
_LOADED_BYTES_MAX = WINDOW_BYTES

_BATCH_BYTES_MAX = 32 << 20
_VALUE_BYTES = {"BOOLEAN": 1, "INT32": 4, "FLOAT": 4, "INT64": 8, "DOUBLE": 8, "INT96": 8}
_DECIMAL_BYTES = 16
_OFFSET_BYTES = 4
_TRUNCATED_BYTES = 64  # The length to which most writers truncate statistics.
_LONG_VALUE_BYTES = 1_024  # The assumed length of values whose statistics are missing or truncated.

# How many rows are decoded to measure the size of a row.
_PROBED_ROWS = 16

# Smaller groups are not worth reopening the file to read them as dictionaries.
_SMALL_GROUP_ROWS = 1 << 11

# Batches are large, because each gets a copy of the dictionary.
_ENCODED_BATCH_ROWS = 1 << 17

# 1.25 MiB. Most writers stop adding to a dictionary soon after 1 MiB.
_DICTIONARY_BYTES_MAX = 5 << 18

# Data pages with at most this many bits per value are assumed to hold dictionary indices.
_INDEX_BITS_MAX = 12

_PROBE_BUFFER_BYTES = 1 << 20


def tail_bytes(file_bytes: int) -> int:
    """Return how much of the end of a remote file to request, so that one request usually gets its footer."""
    return min(max(TAIL_BYTES_MIN, file_bytes // 256), _TAIL_BYTES_MAX)


def open_parquet(
    stream: BinaryIO, metadata: pq.FileMetaData | None = None, *, buffer_bytes: int = 0, encoded: Sequence[int] = ()
) -> pq.ParquetFile:
    """Open a file. Without `buffer_bytes`, each column of a row group is loaded whole.

    `encoded` lists the indices of the leaf columns to read as dictionaries.
    """
    source = stream
    if metadata is None:
        if remote := remote_file_of(stream):
            remote.cache_tail(tail_bytes(remote.size))
        file_bytes = stream.seek(0, os.SEEK_END)
        if 0 < file_bytes <= TAIL_BYTES_MIN:
            # Arrow reads all of it for the footer anyway, and would then call the stream again for each column.
            stream.seek(0)
            source = pa.BufferReader(read_exactly(stream, file_bytes))
        else:
            metadata = _large_footer(stream, file_bytes)

    return pq.ParquetFile(
        source,
        metadata=metadata,
        buffer_size=buffer_bytes,
        read_dictionary=encoded or None,
        # Buffering would pass the stream to Arrow's I/O threads. See `arrow.native_reader`.
        pre_buffer=False,
        coerce_int96_timestamp_unit="us",
        page_checksum_verification=True,
    )


def footer_length(tail: bytes) -> int:
    """Return the size of a file's footer with its trailer, as the last bytes of the file state it."""
    return int.from_bytes(tail[-TRAILER_BYTES:-4], "little") + TRAILER_BYTES


def _large_footer(stream: BinaryIO, file_bytes: int) -> pq.FileMetaData | None:
    """Return a file's footer if it is worth caching, because every split of the file needs all of it."""
    stream.seek(max(0, file_bytes - TRAILER_BYTES))
    trailer = read_exactly(stream, min(file_bytes, TRAILER_BYTES))

    footer_bytes = footer_length(trailer)
    if not _CACHED_FOOTER_BYTES_MIN <= footer_bytes <= min(file_bytes, _CACHED_FOOTER_BYTES_MAX):
        return None
    stream.seek(file_bytes - footer_bytes)
    return _parse_footer(read_exactly(stream, footer_bytes))


@lru_cache(maxsize=1)
def _parse_footer(footer: bytes) -> pq.FileMetaData:
    return pq.read_metadata(pa.BufferReader(footer))


class RowGroupReader:
    """A reader of row groups of any size in bounded memory. It reads `columns`, or all columns if that is None.

    Text columns with few distinct values are read as dictionaries, from which their decoded size is computed. The
    columns in `encoded` are returned as dictionaries if no value is longer than `_TRUNCATED_BYTES`. A nested
    field may be left out if it has the null type in its column's `wanted` type.

    leaves: The indices of the Parquet leaf columns that store `columns`.
    """

    def __init__(
        self,
        stream: BinaryIO,
        source: pq.ParquetFile,
        columns: Sequence[str] | None,
        encoded: Collection[str] = (),
        *,
        wanted: Mapping[str, pa.DataType] = {},
    ) -> None:
        self._stream = stream
        self._source = source
        self._encoded = encoded
        self._probed_row_bytes: int | None = None
        schema = self._schema = source.schema_arrow
        paths = self._paths = list(leaf_paths(list(schema)))
        names = set(schema.names if columns is None else columns)
        self.leaves = [index for index, path in enumerate(paths) if path[0] in names]

        if wanted:
            masks = [_wanted_leaves(field, wanted.get(field.name, field.type)) for field in schema]
            is_wanted = [is_read or not any(mask) for mask in masks for is_read in mask]
            self.leaves = [leaf for leaf in self.leaves if is_wanted[leaf]]

        # The batches have their columns in the order of the leaves.
        positions = {name: position for position, name in enumerate(columns or ())}
        self._ordered_leaves = sorted(self.leaves, key=lambda leaf: positions.get(paths[leaf][0], 0))

    @cached_property
    def _text_fields(self) -> dict[int, pa.Field]:
        byte_strings = (pa.string(), pa.binary(), pa.large_string(), pa.large_binary())
        texts = {field.name: field for field in self._schema if field.type in byte_strings}
        unique_names = {name for name in texts if self._schema.get_field_index(name) >= 0}
        return {leaf: texts[self._paths[leaf][0]] for leaf in self.leaves if self._paths[leaf][0] in unique_names}

    def prefetch(self, numbers: Iterable[int], *, head_bytes: int = 0) -> None:
        """If the file is remote, request its first `head_bytes`, and then the column chunks of these row groups."""
        remote = remote_file_of(self._stream)
        if remote is None:
            return

        # Each step is a list of spans that are read together.
        steps = [[(0, min(head_bytes, remote.size))]]
        # The size of the last step. Starting at the limit keeps the first step separate.
        step_bytes = PIECE_BYTES
        for group in map(self._source.metadata.row_group, numbers):
            spans = [_span_of(group.column(leaf), remote.size) for leaf in self.leaves]
            group_bytes = sum(end - start for start, end in spans)
            # Small row groups may share a request.
            if step_bytes + group_bytes > PIECE_BYTES:
                steps.append([])
                step_bytes = 0
            steps[-1] += spans
            step_bytes += group_bytes
        remote.expect(steps)

    def read(self, number: int, rows: int) -> Iterator[pa.RecordBatch]:
        """Yield a row group in batches of `rows` rows, or fewer if they are wide."""
        source = self._source
        group = source.metadata.row_group(number)
        chunks = {leaf: group.column(leaf) for leaf in self.leaves}
        if group.num_rows <= _SMALL_GROUP_ROWS and _surely_fit(chunks.values()):
            # Estimating the size of such a group would take longer than reading it.
            yield from self._batches(source, number, rows=rows)
            return

        dictionary_leaves = [leaf for leaf in self._text_fields if _has_few_values(chunks[leaf])]
        buffer_bytes = 0
        if sum(chunk.total_compressed_size for chunk in chunks.values()) > _LOADED_BYTES_MAX:
            buffer_bytes = _LOADED_BYTES_MAX // len(self.leaves)
        if buffer_bytes or dictionary_leaves:
            source = open_parquet(self._stream, source.metadata, buffer_bytes=buffer_bytes, encoded=dictionary_leaves)

        other_chunks = [chunk for leaf, chunk in chunks.items() if leaf not in dictionary_leaves]
        needs_probe = self._probed_row_bytes is None and group.num_rows > _SMALL_GROUP_ROWS
        if any(map(_is_text_dictionary if needs_probe else _may_repeat_long_values, other_chunks)):
            self._probed_row_bytes = self._probe_row_bytes(number)

        size = max(memory_bytes(chunks.values()), (self._probed_row_bytes or 0) * group.num_rows)
        batch_count = 1 + size // _BATCH_BYTES_MAX
        rows_max = -(-group.num_rows // batch_count)
        batch_rows = max(1, min(_ENCODED_BATCH_ROWS if dictionary_leaves else rows, rows_max))

        for batch in self._batches(source, number, rows=batch_rows):
            if dictionary_leaves:
                yield from self._decode_slices(batch, [self._text_fields[leaf] for leaf in dictionary_leaves], rows)
            else:
                yield batch

    def _batches(self, source: pq.ParquetFile, number: int, *, rows: int) -> Iterator[pa.RecordBatch]:
        # `ParquetFile` itself selects nested fields by their dotted paths, which a dot in a name makes ambiguous.
        batches = source.reader.iter_batches(rows, [number], column_indices=self._ordered_leaves, use_threads=False)
        return with_row_count(batches, source.metadata.row_group(number).num_rows)

    def _decode_slices(self, batch: pa.RecordBatch, fields: Sequence[pa.Field], rows: int) -> Iterator[pa.RecordBatch]:
        """Yield slices of at most `rows` rows, whose dictionary columns `fields` fit in memory once decoded."""
        decoded = {}
        # The length of every value, for each column with long values.
        long_columns = []
        for field in fields:
            column = batch.column(field.name)
            lengths = pc.binary_length(column.dictionary)
            is_long = (pc.max(lengths).as_py() or 0) > _TRUNCATED_BYTES
            if is_long:
                long_columns.append(arrow.integers_of(lengths.cast(pa.int64()).take(column.indices)))
            if is_long or field.name not in self._encoded or field.type != pa.string():
                decoded[field.name] = field

        starts = set(range(0, len(batch), rows))
        if long_columns:
            pieces = np.cumsum(sum(long_columns)) // _BATCH_BYTES_MAX
            starts.update(np.flatnonzero(np.diff(pieces, prepend=0)).tolist())

        schema = pa.schema([decoded.get(field.name, field) for field in batch.schema], batch.schema.metadata)
        for start, end in pairwise([*sorted(starts), len(batch)]):
            columns = batch.slice(start, end - start).columns
            for position in map(schema.get_field_index, decoded):
                columns[position] = columns[position].dictionary_decode().cast(schema.field(position).type)
            yield pa.RecordBatch.from_arrays(columns, schema=schema)

    def _probe_row_bytes(self, number: int) -> int:
        """Return the mean size of the first rows of a row group."""
        source = open_parquet(self._stream, self._source.metadata, buffer_bytes=_PROBE_BUFFER_BYTES)
        for batch in self._batches(source, number, rows=_PROBED_ROWS):
            # A categorical column has its whole dictionary, even for these few rows.
            return int(sum(arrow.decoded(column).nbytes for column in batch.columns) // len(batch))
        return 0


def with_row_count(batches: Iterable[pa.RecordBatch], recorded_rows: int) -> Iterator[pa.RecordBatch]:
    """Yield the batches, and raise ArrowInvalid unless they have as many rows as the file's metadata records.

    pyarrow's `iter_batches` may stop without an error if damage has made a column too short.
    See findings/arrow_parquet_batches_stop_early.sh.
    """
    rows = 0
    for batch in batches:
        rows += len(batch)
        yield batch
    if rows != recorded_rows:
        raise pa.ArrowInvalid(f"{rows} rows can be read where the footer records {recorded_rows}")


def checked_batches(source: pq.ParquetFile, columns: Sequence[str] | None = None) -> Iterator[pa.RecordBatch]:
    """Read each row group separately, because their dictionaries may not fit into one batch. Raises ArrowInvalid."""
    for number, rows in enumerate(row_counts(source.metadata)):
        yield from with_row_count(source.iter_batches(row_groups=[number], columns=columns, use_threads=False), rows)


def row_counts(metadata: pq.FileMetaData) -> list[int]:
    """Return the number of rows in each row group. Raises ArrowInvalid if the footer contradicts itself."""
    counts = [metadata.row_group(number).num_rows for number in range(metadata.num_row_groups)]
    # Early versions of parquet-rs recorded a total of 0.
    if metadata.num_rows not in (0, sum(counts)):
        raise pa.ArrowInvalid(f"the footer records {metadata.num_rows} rows, but its row groups have {sum(counts)}")
    return counts


def _wanted_leaves(stored: pa.Field, wanted: pa.DataType) -> list[bool]:
    """Return for each leaf column of a field whether it is needed to give the field the type `wanted`."""
    if arrow_types.is_list(stored.type) and arrow_types.is_list(wanted):
        return _wanted_leaves(stored.type.value_field, wanted.value_type)
    if not (pa.types.is_struct(stored.type) and pa.types.is_struct(wanted)):
        return [wanted != pa.null() or stored.type == pa.null() for _ in leaf_paths([stored])]

    types = {field.name: field.type for field in [*stored.type, *wanted]}
    first, *others = [is_read for field in stored.type for is_read in _wanted_leaves(field, types[field.name])]
    # If the file lacks a field, another one must tell the lengths of the lists around it.
    return [first or len(types) > stored.type.num_fields, *others]


def _start_of(chunk: pq.ColumnChunkMetaData) -> int:
    # Some writers record 0 for none.
    dictionary_offset = chunk.dictionary_page_offset or chunk.data_page_offset
    return int(min(chunk.data_page_offset, dictionary_offset))


def _span_of(chunk: pq.ColumnChunkMetaData, file_bytes: int) -> Span:
    start = max(0, min(_start_of(chunk), file_bytes))
    return start, min(start + chunk.total_compressed_size, file_bytes)


def _surely_fit(chunks: Iterable[pq.ColumnChunkMetaData]) -> bool:
    """Return whether column chunks would fit in one batch even if each value were as long as its whole chunk."""
    return bool(sum(chunk.num_values * chunk.total_uncompressed_size for chunk in chunks) <= _BATCH_BYTES_MAX)


def memory_bytes(chunks: Iterable[pq.ColumnChunkMetaData]) -> int:
    """Estimate the in-memory size of column chunks, erring on the high side."""
    total = 0
    for chunk in chunks:
        if chunk.physical_type in _VALUE_BYTES:
            total += chunk.num_values * _value_bytes(chunk)
            continue
        total += chunk.total_uncompressed_size + chunk.num_values * _OFFSET_BYTES
        if chunk.has_dictionary_page or chunk.physical_type == "FIXED_LEN_BYTE_ARRAY":  # Decoding expands these.
            total += chunk.num_values * _guess_value_bytes(chunk)
    return total


def rows_between(batches: Iterator[pa.RecordBatch], rows: range) -> Iterator[pa.RecordBatch]:
    """Yield the range `rows` of a row group's batches, without decoding the batches after it."""
    position = 0
    for batch in batches:
        start = max(position, rows.start)
        stop = min(position + len(batch), rows.stop)
        if start < stop:
            yield batch.slice(start - position, stop - start)
        position += len(batch)
        if position >= rows.stop:
            return


def _value_bytes(chunk: pq.ColumnChunkMetaData) -> int:
    statistics = chunk.statistics
    if statistics is not None and statistics.logical_type.type == "DECIMAL":
        return _DECIMAL_BYTES
    return _VALUE_BYTES[chunk.physical_type]


def _is_text_dictionary(chunk: pq.ColumnChunkMetaData) -> bool:
    return bool(chunk.physical_type == "BYTE_ARRAY" and chunk.has_dictionary_page)


def _has_few_values(chunk: pq.ColumnChunkMetaData) -> bool:
    """Return whether the dictionary is small, and the data pages are so small that they mostly hold its indices."""
    if not _is_text_dictionary(chunk) or chunk.num_values <= _SMALL_GROUP_ROWS:
        return False
    if any(encoding.startswith("DELTA") for encoding in chunk.encodings):  # Not readable as a dictionary.
        return False
    index_bytes_max = chunk.num_values * _INDEX_BITS_MAX // 8
    page_bytes = chunk.total_compressed_size - (chunk.data_page_offset - chunk.dictionary_page_offset)
    is_small = chunk.total_uncompressed_size <= _DICTIONARY_BYTES_MAX + index_bytes_max
    return bool(is_small and page_bytes <= index_bytes_max)


def _may_repeat_long_values(chunk: pq.ColumnChunkMetaData) -> bool:
    return _is_text_dictionary(chunk) and _guess_value_bytes(chunk) == _LONG_VALUE_BYTES


def _guess_value_bytes(chunk: pq.ColumnChunkMetaData) -> int:
    """Guess the length of the values in a dictionary. Writers omit the statistics of long values, or truncate them."""
    statistics = chunk.statistics
    if statistics is not None and statistics.has_min_max:
        longest = max(len(statistics.min_raw), len(statistics.max_raw))
        if longest < _TRUNCATED_BYTES:
            return max(longest, _DECIMAL_BYTES)
    return int(min(chunk.total_uncompressed_size, _LONG_VALUE_BYTES))


def first_byte(group: pq.RowGroupMetaData) -> int:
    """Return the file offset of a row group's first column. It must be fast: each task calls it for all groups."""
    if not group.num_columns:
        return 0
    return _start_of(group.column(0))
