"""Taking, concatenating and spilling record batches. All functions accept batches without columns.

Errors report a row's origin, its position in the input. `derived` and `slice_with_origin` keep track of origins, and
`yield_buffered` marks rows whose origin is no longer known.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, batched, groupby

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    BATCH_ROWS,
    Integers,
    Mask,
    array_of,
    batch_bytes,
    batch_of,
    copy_if_table,
    integers_of,
    join_batches,
    pieces,
    schema_of,
)
from jobrunner.data.columns.conversion import as_list, conform, conform_batch
from jobrunner.data.columns.types import NoCommonType, contains_type, has_only_scalars, wider_type, without_dictionaries
from jobrunner.data.formats.values.spool import TableSpool, WriterContext
from jobrunner.dataset.operators.origins import (
    derived,
    mark_of_row,
    slice_with_origin,
    with_joined_origins,
    yield_buffered,
)
from jobrunner.dataset.operators.records.copies import sized_batch_bytes
from jobrunner.dataset.operators.tables.packing import PACKED_PREFIX, in_common_type
from jobrunner.engine.functions.context import StoredBatches, task
from jobrunner.engine.runtime.cursor import CursorMark
from jobrunner.support.system.imports import pc

Columns = dict[str, pa.Array]

BYTE_STRINGS = (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())
_OFFSET_BYTES = 4

# The memory overhead per row of indexing or grouping, excluding copies of the row.
_KERNEL_ROW_BYTES = 64

# Below this size, the overhead per batch outweighs the memory saved.
_PIECE_BYTES_MIN = 1 << 14

_JOINED_BATCHES_MAX = 32


def columns_of(batch: pa.RecordBatch) -> Columns:
    return dict(zip(batch.schema.names, batch.columns, strict=True))


def with_columns(batch: pa.RecordBatch, columns: Mapping[str, pa.Array]) -> pa.RecordBatch:
    return batch_of({**columns_of(batch), **columns}, len(batch))


def select_columns(batch: pa.RecordBatch, names: Iterable[str]) -> pa.RecordBatch:
    return batch_of({name: batch.column(name) for name in names}, len(batch))


def nulls_of(schema: pa.Schema, rows: int) -> Columns:
    return {field.name: pa.nulls(rows, field.type) for field in schema}


def take(batch: pa.RecordBatch, rows: Integers, valid: Mask | None = None) -> pa.RecordBatch:
    """Return the rows at these indices. Where `valid` is false, the index is ignored and the row is null."""
    if not len(batch):
        return batch_of(nulls_of(batch.schema, len(rows)), len(rows))
    indices = array_of(rows.astype(np.int64, copy=False), pa.int64(), valid)
    if not batch.num_columns:
        return batch_of({}, len(rows))

    taken = pc.take(batch, indices, boundscheck=False)
    # A field that is not nullable may now have nulls.
    return taken if valid is None else batch_of(columns_of(taken), len(rows))


def where(batch: pa.RecordBatch, mask: Mask) -> pa.RecordBatch:
    rows = np.flatnonzero(mask)
    if len(rows) == len(batch):
        return batch
    return take(batch, rows)


def kept_rows(batch: pa.RecordBatch, mask: Mask, names: Iterable[str] | None = None) -> Iterator[pa.RecordBatch]:
    """Yield a batch of the rows in a mask, keeping their input positions for errors. `names` selects columns."""
    rows = np.flatnonzero(mask)
    result = batch
    if names is not None:
        result = select_columns(batch, names)
    if len(rows) < len(batch):
        result = take(result, rows)
    return derived(result, batch, rows)


def concatenated(batches: Sequence[pa.RecordBatch]) -> pa.RecordBatch:
    """Concatenate one or more batches that have the same names and, apart from packed columns, types."""
    if len(batches) == 1:
        return batches[0]
    columns = {}
    for number, name in enumerate(batches[0].schema.names):
        parts = [batch.column(number) for batch in batches]
        columns[name] = _concatenated_column(in_common_type(parts) if name.startswith(PACKED_PREFIX) else parts)
    return batch_of(columns, sum(map(len, batches)))


def _concatenated_column(parts: Sequence[pa.Array]) -> pa.Array:
    try:
        return pa.concat_arrays(parts)
    except pa.ArrowInvalid:
        # Arrow cannot concatenate dictionaries with plain arrays, or if they have null entries.
        data_type = parts[0].type
        decoded = [conform(part, without_dictionaries(data_type)) for part in parts]
        return conform(pa.concat_arrays(decoded), data_type)


def flattened(lists: pa.Array) -> tuple[pa.Array, Integers]:
    """Return the items of all lists, or the entries of all maps, and how many each row has."""
    lists = as_list(lists)
    return lists.flatten(), integers_of(pc.list_value_length(lists))


def list_items(lists: pa.Array) -> tuple[pa.Array, Integers]:
    """Return the items of all lists, and the row of each item."""
    items, lengths = flattened(lists)
    return items, np.repeat(np.arange(len(lists)), lengths)


# --- sizes -----------------------------------------------------------------------------------------------------------


def row_bytes(batch: pa.RecordBatch) -> Integers:
    """Return the approximate size of each row."""
    return np.ones(len(batch), np.int64) + sum(map(_value_bytes, batch.columns))


def _value_bytes(column: pa.Array) -> Integers | int:
    data_type = column.type
    if isinstance(column, pa.NumericArray):
        return int(data_type.byte_width)
    if isinstance(column, pa.ExtensionArray):
        return _value_bytes(column.storage)
    if data_type in BYTE_STRINGS:
        return integers_of(pc.binary_length(column)) + _OFFSET_BYTES
    if pa.types.is_struct(data_type):
        return sum(map(_value_bytes, column.flatten()))
    if pa.types.is_nested(data_type) and not pa.types.is_union(data_type):
        items, lengths = flattened(column)
        # An average would hide rows with long strings.
        if contains_type(items.type, BYTE_STRINGS.__contains__):
            ends = np.concatenate([[0], np.cumsum(np.broadcast_to(_value_bytes(items), len(items)))])
            return np.diff(ends[np.cumsum(lengths)], prepend=0) + _OFFSET_BYTES
        return lengths * int(items.nbytes) // max(1, len(items)) + _OFFSET_BYTES
    if pa.types.is_dictionary(data_type):
        column = column.indices
    return int(column.nbytes // max(1, len(column)))


def piece_bytes(per_buffer: int = 8) -> int:
    """Return the size limit for an operator's batches, such that `per_buffer` batches fit in the task's buffer."""
    return max(task().buffer_bytes // per_buffer, _PIECE_BYTES_MIN)


def fits_in_memory(stored: StoredBatches) -> bool:
    """Return whether the task can concatenate these rows, and index or group them."""
    # Allow for three copies of the rows.
    peak_bytes = 3 * stored.bytes + _KERNEL_ROW_BYTES * stored.rows
    return stored.bytes <= task().buffer_bytes // 2 or peak_bytes <= task().spare_bytes


def slice_to_fit_memory(batch: pa.RecordBatch, sizes: Integers) -> Iterator[pa.RecordBatch]:
    """Slice a batch so that each slice can be processed in memory. `sizes` has the bytes that each row needs."""
    for piece in pieces(sizes, piece_bytes(per_buffer=2)):
        yield from slice_with_origin(batch, piece.start, piece.stop - piece.start)


def take_in_pieces(batch: pa.RecordBatch, rows: Integers, bytes_max: int) -> Iterator[pa.RecordBatch]:
    """Yield the rows at these indices, which must not repeat, in batches of up to about `bytes_max`."""
    fits = batch.get_total_buffer_size() <= bytes_max
    sizes = np.zeros(len(rows), np.int64) if fits else row_bytes(batch)[rows]
    for piece in pieces(sizes, bytes_max):
        task().progress()
        yield take(batch, rows[piece])


def chunks(batches: Iterable[pa.RecordBatch], bytes_max: int) -> Iterator[tuple[pa.RecordBatch, bool]]:
    """Regroup rows into batches of up to about `bytes_max`, and yield (batch, is_last) pairs."""
    buffered: list[pa.RecordBatch] = []
    buffered_bytes = 0
    for batch, size in _cut_to_size(batches, bytes_max):
        if buffered and buffered_bytes + size > bytes_max:
            yield from yield_buffered((_concatenate_and_clear(buffered), False))
            buffered_bytes = 0
        buffered.append(batch)
        buffered_bytes += size
    if buffered:
        yield _concatenate_and_clear(buffered), True


def with_tiny_joined(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Join runs of tiny batches, as from tiny files, on each of which a kernel would spend only its fixed cost."""

    def schema_if_tiny(batch: pa.RecordBatch) -> bytes:
        # Unlike a schema itself, its serialized form also compares the metadata.
        return batch.schema.serialize().to_pybytes() if batch.get_total_buffer_size() < _PIECE_BYTES_MIN else b""

    for schema, run in groupby(filter(len, batches), schema_if_tiny):
        # Joining would merge the categories of dictionaries, which may determine the order of the rows.
        if schema and has_only_scalars(schema_of(schema)):
            for group in batched(run, _JOINED_BATCHES_MAX, strict=False):
                yield from join_batches(list(group))
        else:
            yield from run


def _concatenate_and_clear(batches: list[pa.RecordBatch]) -> pa.RecordBatch:
    chunk = concatenated(batches)
    # Drop the batches, so that the rows are not in memory twice.
    batches.clear()
    return chunk


def _cut_to_size(batches: Iterable[pa.RecordBatch], bytes_max: int) -> Iterator[tuple[pa.RecordBatch, int]]:
    for batch in filter(len, batches):
        # Even rows without columns need memory for their row numbers.
        size = batch_bytes(batch) + len(batch)
        if size <= bytes_max:
            yield batch, size
            continue
        sizes = row_bytes(batch)
        for piece in pieces(sizes, bytes_max):
            yield batch[piece], int(sizes[piece].sum())


def full_batches(batches: Iterable[pa.RecordBatch], size: int, *, as_copies: bool = False) -> Iterator[pa.RecordBatch]:
    """Regroup rows into batches of `size` rows. The last batch, or a batch of very large rows, may have fewer.

    With `as_copies`, no result shares its memory with the input.
    """
    buffered: list[pa.RecordBatch] = []
    marks: list[CursorMark] = []
    buffered_rows = buffered_bytes = 0

    for batch in batches:
        start = 0
        while start < len(batch):
            length = min(size - buffered_rows, len(batch) - start)
            piece = batch.slice(start, length)
            if length == size:
                yield from derived(copy_if_table(piece) if as_copies else piece, batch, range(start, start + length))
            else:
                # A small slice would keep all the buffers of its parent alive.
                is_small = piece.get_total_buffer_size() > 2 * batch_bytes(piece)
                buffered.append(copy_if_table(piece) if is_small else piece)
                marks.append(mark_of_row(batch, start))
                buffered_rows += length
                buffered_bytes += batch_bytes(buffered[-1])
            start += length

            if buffered_rows == size or buffered_bytes >= sized_batch_bytes():
                yield from _concatenate_if_compatible(buffered, marks)
                buffered = []
                marks = []
                buffered_rows = buffered_bytes = 0

    if buffered:
        yield from _concatenate_if_compatible(buffered, marks)


def _concatenate_if_compatible(batches: list[pa.RecordBatch], marks: list[CursorMark]) -> Iterator[pa.RecordBatch]:
    combined = [concatenated(run) if len(run) > 1 else copy_if_table(run[0]) for run in _runs_of_one_type(batches)]
    starts = list(accumulate(map(len, batches), initial=0))
    for batch in with_joined_origins(combined, marks, starts):
        yield from yield_buffered(batch)


def _runs_of_one_type(batches: list[pa.RecordBatch]) -> Iterator[list[pa.RecordBatch]]:
    """Convert consecutive batches to one schema, for as long as that changes no value.

    Batches from a function may differ: a column of only None has the null type, and each matrix has its own width.
    """
    runs = [([batches[0]], pa.struct(batches[0].schema))]
    for batch in batches[1:]:
        run, run_type = runs[-1]
        try:
            runs[-1] = run, wider_type(run_type, pa.struct(batch.schema), is_exact=True)
            run.append(batch)
        except NoCommonType:
            runs.append(([batch], pa.struct(batch.schema)))
    return ([conform_batch(batch, pa.schema(run_type)) for batch in run] for run, run_type in runs)


class GrowingSlices:
    """Slices that start small, so that a `limit` wastes few function calls, and grow while results fit in memory."""

    def __init__(self) -> None:
        self._rows_max = BATCH_ROWS

    def slices(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        size = 1
        for batch in batches:
            start = 0
            while start < len(batch):
                yield from slice_with_origin(batch, start, size)
                start += size
                size = min(2 * size, self._rows_max)

    def note_results(self, results: Iterable[pa.Array], *, rows: int) -> None:
        """Limit the size of later slices, given the results that `rows` rows have produced."""
        size = max(1, sum(column.nbytes for column in results))
        self._rows_max = min(max(1, piece_bytes() * rows // size), BATCH_ROWS)


# --- spilling --------------------------------------------------------------------------------------------------------


def open_spool() -> TableSpool:
    """Return a temporary file of the running task. It is not compressed, since most spills stay in the page cache."""
    current = task()
    return TableSpool(WriterContext(lambda: current.scratch_directory, current.progress), compression=None)


class SpilledBatches:
    """A sequence of batches that can be read repeatedly. Several sequences may share one spool (temporary file)."""

    def __init__(self, spool: TableSpool, batches: Iterable[pa.RecordBatch] = ()) -> None:
        self.rows = 0
        self.bytes = 0
        self._spool = spool
        self._positions: list[int] = []
        for batch in batches:
            self.append(batch)

    def append(self, batch: pa.RecordBatch) -> None:
        self._positions.append(self._spool.add(batch))
        self.rows += len(batch)
        self.bytes += batch_bytes(batch)

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        for position in self._positions:
            task().progress()
            yield from self._spool.read(position).to_batches()
