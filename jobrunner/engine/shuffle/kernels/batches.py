"""Operations on record batches of any Arrow types: cutting them, taking their rows, and their digest."""

import hashlib
from collections.abc import Iterator
from itertools import pairwise

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, batch_bytes, batch_of, number_column, numbers_of
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.system.imports import pc

# Dictionary and run-end encoded arrays are decoded in steps of about this size.
_DECODED_BYTES = 1 << 22


def cut_batch(batch: pa.RecordBatch, *, rows_max: int, bytes_max: int) -> Iterator[tuple[pa.RecordBatch, int]]:
    """Yield slices with their `batch_bytes`. A slice exceeds `bytes_max` only if cutting would not shrink it."""
    pending = [_measured(batch)]
    while pending:
        piece, size = pending.pop()
        if len(piece) > rows_max or (len(piece) > 1 and size > bytes_max):
            middle = len(piece) // 2
            first, first_size = _measured(piece.slice(0, middle))
            second, second_size = _measured(piece.slice(middle, len(piece) - middle))

            # Each half would repeat most of the bytes.
            is_shared = 2 * (first_size + second_size) > 3 * size
            if len(piece) > rows_max or not is_shared:
                pending += [(second, second_size), (first, first_size)]
                continue
        yield piece, size


def _measured(batch: pa.RecordBatch) -> tuple[pa.RecordBatch, int]:
    batch = with_used_dictionaries(batch)
    return batch, batch_bytes(batch)


def with_used_dictionaries(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Drop unused dictionary entries where they outnumber the rows, since every stored batch has its own dictionary."""
    for number, data_type in enumerate(batch.schema.types):
        if not isinstance(data_type, pa.DictionaryType) or data_type.ordered:
            continue
        column = batch.column(number)
        if len(column.dictionary) > len(column):
            used = pc.dictionary_encode(column.indices)
            dictionary = _take(column.dictionary, numbers_of(used.dictionary))
            column = pa.DictionaryArray.from_arrays(used.indices.cast(data_type.index_type), dictionary)
            batch = batch.set_column(number, batch.schema.field(number), column)
    return batch


def take_rows(batch: pa.RecordBatch, indices: Integers) -> pa.RecordBatch:
    """Return the rows at these indices, which must be valid."""
    if not batch.num_columns:
        return batch_of({}, len(indices))
    return pc.take(batch, number_column(indices), boundscheck=False)


def _take(array: pa.Array, indices: Integers) -> pa.Array:
    """Return the values at some positions, also for the types that `take` does not support."""
    if not len(indices):
        return array.slice(0, 0)
    indices = indices.astype(np.int64, copy=False)
    try:
        return array.take(number_column(indices))
    except pa.ArrowNotImplementedError:
        starts = [0, *(np.flatnonzero(np.diff(indices) != 1) + 1).tolist(), len(indices)]
        return pa.concat_arrays([array.slice(int(indices[start]), end - start) for start, end in pairwise(starts)])


# --- the digest ------------------------------------------------------------------------------------------------------


class BatchDigest:
    """A digest of the names, types, values and order of the rows in a sequence of batches.

    It does not depend on batch boundaries, offsets, padding, the layout of dictionaries or runs, or bytes under nulls.
    """

    def __init__(self) -> None:
        self._earlier = hashlib.blake2b(digest_size=8)  # Covers the rows before the latest change of types.
        self._schema: pa.Schema | None = None
        self._types = ""
        self._rows = _Checksums()

    def add(self, batch: pa.RecordBatch) -> None:
        """Add a batch with at least one row."""
        schema = batch.schema
        if self._schema is None or not schema.equals(self._schema):
            self._schema = schema
            types = _describe(pa.struct(list(schema)))
            if types != self._types:
                self._earlier.update(self._current_state())
                self._types = types
                self._rows = _Checksums()
        self._rows.count += len(batch)
        for number, column in enumerate(batch.columns):
            self._rows.child(number).add(column)

    def digest(self) -> bytes:
        combined = self._earlier.copy()
        combined.update(self._current_state())
        return combined.digest()

    def _current_state(self) -> bytes:
        return repr((self._types, self._rows.state())).encode()


def _describe(data_type: pa.DataType) -> str:
    """Return a description of a type that ignores dictionary and run-end encoding."""
    if isinstance(data_type, pa.DictionaryType | pa.RunEndEncodedType):
        return _describe(data_type.value_type)
    if not data_type.num_fields or isinstance(data_type, pa.BaseExtensionType):
        return str(data_type)
    fields = map(data_type.field, range(data_type.num_fields))
    return f"{data_type.id}{[(field.name, _describe(field.type)) for field in fields]}"


class _Checksums:
    """Running checksums of one column, or of one level of a nested column.

    One checksum covers the positions of the nulls, and another the non-null values, so neither depends on how the
    column is cut into arrays. Lengths, struct fields and list items are treated as child columns.
    """

    def __init__(self) -> None:
        self.count = 0
        self._nulls = 0
        self._values = 0
        self._children: dict[int, _Checksums] = {}

    def child(self, number: int) -> "_Checksums":
        if number not in self._children:
            self._children[number] = _Checksums()
        return self._children[number]

    def state(self) -> tuple[object, ...]:
        children = [(number, child.state()) for number, child in sorted(self._children.items()) if child.count]
        return (self.count, self._nulls, self._values, children)

    def add(self, array: pa.Array) -> None:
        if not len(array):
            return

        data_type = array.type
        if isinstance(data_type, pa.BaseExtensionType):
            self.add(array.storage)
        elif isinstance(data_type, pa.DictionaryType):
            self._add_dictionary(array)
        elif isinstance(data_type, pa.RunEndEncodedType):
            ends = numbers_of(array.run_ends)
            positions = np.arange(array.offset, array.offset + len(array))
            self._add_decoded(array.values, np.searchsorted(ends, positions, side="right"))
        elif pa.types.is_string_view(data_type):
            self.add(array.cast(pa.string()))
        elif pa.types.is_binary_view(data_type):
            self.add(array.cast(pa.binary()))
        elif array.null_count:
            is_valid = numbers_of(array.is_valid()).view(bool)
            self._add_nulls(is_valid)
            self._add_values(_take(array, np.flatnonzero(is_valid)))
        else:
            self.count += len(array)
            self._add_values(array)

    def _add_nulls(self, is_valid: np.ndarray) -> None:
        positions = np.flatnonzero(~is_valid).astype(np.int64, copy=False) + self.count
        self._nulls = crc32(positions.data, self._nulls)
        self.count += len(is_valid)

    def _add_dictionary(self, array: pa.DictionaryArray) -> None:
        dictionary = array.dictionary
        indices = array.indices
        # A null index and an index of a null entry are the same value.
        if indices.null_count:
            null = pa.nulls(1, dictionary.type)
            indices = indices.cast(pa.int64()).fill_null(number_column(np.array([len(dictionary)], np.int64))[0])
            dictionary = pa.concat_arrays([dictionary, null])
        self._add_decoded(dictionary, numbers_of(indices))

    def _add_decoded(self, values: pa.Array, indices: Integers) -> None:
        step = 1 + _DECODED_BYTES * len(values) // (1 + batch_bytes(values))
        for start in range(0, len(indices), step):
            self.add(_take(values, indices[start : start + step]))

    def _add_values(self, array: pa.Array) -> None:
        """Add an array without nulls."""
        if not len(array):
            return

        data_type = array.type
        if isinstance(data_type, pa.StructType):
            for number in range(data_type.num_fields):
                self.child(number).add(array.field(number))
        elif isinstance(data_type, pa.UnionType):
            self._add_union(array)
        elif isinstance(data_type, pa.ListType | pa.LargeListType | pa.MapType):
            start, end = self._add_lengths(array, is_large=isinstance(data_type, pa.LargeListType))
            self.child(1).add(array.values.slice(start, end - start))
        elif isinstance(data_type, pa.FixedSizeListType):
            self.child(1).add(array.flatten())
        elif isinstance(data_type, pa.ListViewType | pa.LargeListViewType):
            self.child(0).add(array.sizes)
            self.child(1).add(array.flatten())
        elif data_type.id in _BINARY_IDS:
            start, end = self._add_lengths(array, is_large=data_type.id in _LARGE_BINARY_IDS)
            self._add_bytes(array.buffers()[2], start, end)
        elif pa.types.is_boolean(data_type):
            self._values = crc32(numbers_of(array).data, self._values)
        else:
            width = data_type.byte_width
            self._add_bytes(array.buffers()[1], width * array.offset, width * (array.offset + len(array)))

    def _add_bytes(self, buffer: pa.Buffer | None, start: int, end: int) -> None:
        if buffer is not None:
            self._values = crc32(memoryview(buffer)[start:end], self._values)

    def _add_lengths(self, array: pa.Array, *, is_large: bool) -> tuple[int, int]:
        """Add the lengths of strings or lists, and return the range of their content."""
        dtype = np.dtype(np.int64 if is_large else np.int32)
        offsets = np.frombuffer(array.buffers()[1], dtype, len(array) + 1, array.offset * dtype.itemsize)
        lengths = self.child(0)
        lengths.count += len(array)
        lengths._values = crc32((offsets[1:] - offsets[:-1]).data, lengths._values)
        return int(offsets[0]), int(offsets[-1])

    def _add_union(self, array: pa.UnionArray) -> None:
        buffers = array.buffers()
        codes = np.frombuffer(buffers[1], np.int8, len(array), array.offset)
        self._values = crc32(codes.data, self._values)
        for number, code in enumerate(array.type.type_codes):
            positions: Integers = np.flatnonzero(codes == code)
            if array.type.mode == "dense":
                positions = np.frombuffer(buffers[2], np.int32, len(array), 4 * array.offset)[positions]
            self.child(number).add(_take(array.field(number), positions))


_LARGE_BINARY_IDS = frozenset({pa.large_string().id, pa.large_binary().id})
_BINARY_IDS = _LARGE_BINARY_IDS | {pa.string().id, pa.binary().id}
