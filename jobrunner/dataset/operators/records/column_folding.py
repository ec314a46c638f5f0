"""`aggregate` for records without a schema, with any key and any reducer. The groups stay in columns until the output.

    chunks or records ─► FoldColumns ─► shuffle ─► sort by key ─► MergeColumns ─► chunks

A shuffled row has the encoded key, and a packed column for each key field and each *state*. The partial result of a
sum, an extreme or `First` is a value like its inputs, so one function folds both. A count is a sum of ones, and a mean
is a sum and a count. Python runs for each group only if such a column has mixed or unusual types, and for the other
reducers, whose partial results are pickled. Distinct counts are divided among tasks, by an earlier shuffle:

    FoldColumns ─► ByKeyAndValue ─► shuffle ─► CountValues ─► CountsAsStates ─► shuffle ─► ...
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, count, islice
from operator import itemgetter
from typing import Any, ClassVar, Literal

import msgspec
import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.columns.arrow import Integers, batch_of, binary_column, decoded, number_column, numbers_of, pieces
from jobrunner.data.columns.fields import MarkedArray
from jobrunner.data.columns.object_reuse import IMMUTABLE, copy_if_mutable, item_bytes
from jobrunner.dataset.operators.chain import OnBatches, Operator, slices_of
from jobrunner.dataset.operators.keys import CANONICAL_TYPES, with_original_zones
from jobrunner.dataset.operators.origins import yield_buffered
from jobrunner.dataset.operators.records.chunks import Chunk, chunk_without_positions
from jobrunner.dataset.operators.records.copies import copied_lists, filled_buffers
from jobrunner.dataset.operators.records.evaluation import ChunkEvaluator
from jobrunner.dataset.operators.records.float_marks import unmarked_value
from jobrunner.dataset.operators.records.folds import AggregateField, GroupMerger, note_key
from jobrunner.dataset.operators.records.key_columns import canonical_keys, distinct_keys
from jobrunner.dataset.operators.records.key_numbers import KeyNumbers, check_numbers, numbers_in
from jobrunner.dataset.operators.records.key_reader import KeyReader
from jobrunner.dataset.operators.records.mixed_columns import ArrowColumn, MixedColumn, PackedColumn, ValueColumn
from jobrunner.dataset.operators.records.transport import UNPACKED_ROWS_MAX
from jobrunner.dataset.operators.tables import folding
from jobrunner.dataset.operators.tables.aggregation import GroupingSpec, StateColumn, kernel_for
from jobrunner.dataset.operators.tables.batches import concatenated, piece_bytes, row_bytes, take, where, with_columns
from jobrunner.dataset.operators.tables.exchange import KEY
from jobrunner.dataset.operators.tables.hot_keys import note_hot_key
from jobrunner.dataset.operators.tables.keys import Codes, Groups, groups_of, is_comparable, stable_order
from jobrunner.dataset.operators.tables.packing import PACKED_PREFIX
from jobrunner.dataset.plan.graph import Key
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.keys import UnsupportedKey, encode_keys
from jobrunner.engine.functions.pickling import RowPickler
from jobrunner.engine.functions.reducers import Mean, Sum
from jobrunner.engine.functions.traits import Takes
from jobrunner.support.encoding.missing_values import is_missing, may_be_missing
from jobrunner.support.system.imports import pc

Columns = list[MixedColumn]

# The memory that each buffered row needs while it is folded, and that each value needs as a Python object.
_ROW_BYTES = 32
_OBJECT_BYTES = 64

_ORDERED_TYPES = (pa.string(), pa.date32(), pa.timestamp("us"))  # Beside numbers, Arrow orders them as Python does.


class State(msgspec.Struct, frozen=True):
    """A column of partial results. Those of "distinct" are counts of values, which other tasks compute."""

    name: str
    kind: Literal["count", "sum", "min", "max", "first", "distinct", "pickled"]
    result: AggregateField

    @property
    def values_column(self) -> StateColumn:
        """The description of a distinct count for the table operators."""
        return StateColumn("distinct", self.name, pa.int64())


class Aggregation(msgspec.Struct, frozen=True):
    """The columns of one `aggregate` call: first the key fields, and then the states. A mean has two states."""

    key_names: tuple[str, ...]
    is_tuple: bool
    states: tuple[State, ...]

    @classmethod
    def of(cls, key: Key, results: Sequence[AggregateField]) -> "Aggregation":
        states = list[State]()
        for result in results:
            kernel = kernel_for(result.reducer)
            name = f"{PACKED_PREFIX}state_{len(states)}"
            match kernel and kernel.fold:
                case "count" | "first" | "distinct" as kind:
                    states.append(State(name, kind, result))
                # In these columns, None must mean that a group has no value.
                case "min" | "max" as kind if not result.keeps_none:
                    states.append(State(name, kind, result))
                case "sum" if not result.keeps_none:
                    states.append(State(name, "sum", result))
                    if kernel and kernel.is_mean:
                        states.append(State(f"{name}_count", "count", result))
                case _:
                    states.append(State(name, "pickled", result))
        return cls(key.names, key.is_tuple, tuple(states))

    @property
    def names(self) -> list[str]:
        key_fields = [f"{PACKED_PREFIX}key_{number}" for number in range(len(self.key_names))]
        return [*key_fields, *(state.name for state in self.states)]

    @property
    def value_grouping(self) -> GroupingSpec:
        """The description of the distinct counts' batches of values for the table operators."""
        return GroupingSpec((KEY,), tuple(state.values_column for _, state in self.states_of("distinct")))

    @property
    def functions(self) -> tuple[object, ...]:
        return tuple(state.result.fold for state in self.states if state.result.is_custom)

    def states_of(self, *kinds: str) -> list[tuple[int, State]]:
        """Return the states of these kinds, with their positions among the columns."""
        numbered = enumerate(self.states, len(self.key_names))
        return [(position, state) for position, state in numbered if state.kind in kinds]

    def keys(self, columns: Columns) -> Sequence[object]:
        """Return the `canonical` key of each row. Without key fields, there must be only one."""
        fields = [canonical_keys(column.values()) for column in columns[: len(self.key_names)]]
        if not fields:
            return [()]
        return list(zip(*fields, strict=True)) if self.is_tuple else fields[0]

    def folded(self, columns: Columns, groups: Groups) -> Columns:
        """Return one row for each group, in which the pickled states are null. Raises NonRetryableError."""
        folded = [column.take(groups.first_rows) for column in columns[: len(self.key_names)]]
        for state, column in zip(self.states, columns[len(folded) :], strict=True):
            in_arrow = _fold_in_arrow(state, column, groups)
            folded.append(in_arrow or _fold_in_python(state, column, groups, self.keys(folded)))
            task().progress()
        return folded

    def batch(self, encoded_keys: pa.Array, columns: Columns) -> pa.RecordBatch:
        packed = {name: column.packed() for name, column in zip(self.names, columns, strict=True)}
        return batch_of({KEY: encoded_keys, **packed}, len(encoded_keys))


def _fold_in_arrow(state: State, column: MixedColumn, groups: Groups) -> MixedColumn | None:
    """Return each group's partial result, or None if the values need Python."""
    if state.kind == "first":
        return column.take(groups.first_rows)

    array = pa.nulls(0) if state.kind == "pickled" else column.simple_array()
    if array is None:
        return None
    if array.null_count == len(array):
        return ArrowColumn([pa.nulls(len(groups.first_rows))])

    is_number = pa.types.is_integer(array.type) or pa.types.is_floating(array.type)
    if state.kind in ("min", "max"):
        if not is_number and array.type not in _ORDERED_TYPES:
            return None
        return ArrowColumn([folding.min_or_max(array, groups, is_largest=state.kind == "max")])

    if array.type == pa.bool_():
        array = array.cast(pa.int64())
    elif not is_number:
        return None
    totals = folding.total(array, groups, folding.sum_type(array.type) if state.kind == "sum" else pa.int64())
    # Python adds the integers whose sum needs more than 64 bits.
    with suppress(pa.ArrowInvalid):
        return ArrowColumn([totals.cast(pa.int64()) if pa.types.is_integer(array.type) else totals])
    return None


def _fold_in_python(state: State, column: MixedColumn, groups: Groups, keys: Sequence[object]) -> MixedColumn:
    """Fold each group with the aggregate's own methods. Raises NonRetryableError."""
    result = replace(state.result, fold=Sum()) if state.kind == "sum" else state.result
    partials = []
    for key, values in zip(keys, _values_by_group(column, groups, keeps_none=False), strict=True):
        try:
            partials.append(result.fold.finish(result.state_of(key, values)) if values else None)
        except Exception as error:
            note_key(error, key)
            raise
    return ValueColumn(partials)


def _values_by_group(column: MixedColumn, groups: Groups, *, keeps_none: bool) -> Iterator[list[Any]]:
    order = stable_order(Codes(groups.ids, len(groups.first_rows)))
    in_group_order = iter(column.take(order).values())
    for size in groups.sizes.tolist():
        values = islice(in_group_order, size)
        yield list(values) if keeps_none else [value for value in values if value is not None]


def _zeros(rows: int) -> pa.Array:
    return number_column(np.zeros(rows, np.int64))


# --- the map side ----------------------------------------------------------------------------------------------------


class FoldColumns(Operator, frozen=True):
    """Yield batches of groups. For each distinct count, also yield batches of KEY and the encoded values."""

    key: Key
    inputs: Key  # The fields that the reducers read.
    aggregation: Aggregation

    takes: ClassVar[Takes | Literal["chunks"]] = "chunks"
    gives = "batches"

    @property
    def functions(self) -> tuple[object, ...]:
        return *self.key.functions, *self.inputs.functions, *self.aggregation.functions

    def read(self, items: Iterator[Any]) -> Iterator[tuple[int, Columns, Columns]]:
        """Yield the count, the key fields and the reducers' inputs of consecutive rows."""
        keys = ChunkEvaluator(self.key.method, self.key.values)
        inputs = ChunkEvaluator(self.inputs.method, self.inputs.values)
        for chunk in items:
            key_fields = keys.evaluate(chunk)
            values = inputs.evaluate(chunk)
            if self.aggregation.functions:
                # Rows may share a value, which a user's aggregate may modify.
                values = [column.copied() for column in values]
            yield len(chunk), key_fields, values

    def run(self, items: Iterator[Any]) -> Iterator[pa.RecordBatch]:
        aggregation = self.aggregation
        can_fold_again = not aggregation.states_of("pickled", "distinct")
        kept: list[Columns] = []
        kept_rows = 0
        for buffered, rows, is_last in self._buffers(items):
            # An error must not be blamed on the record that was read last.
            for columns in yield_buffered(list(map(_concatenated, zip(*kept, *buffered, strict=True)))):
                buffered.clear()
                groups = self._groups(columns, kept_rows + rows)
                folded = self._folded(columns, groups)

                # While keys repeat, fold their partial results with the next rows. A sum of arrays may be large.
                kept, kept_rows = [folded], len(groups.first_rows)
                has_repeats = 2 * kept_rows <= len(groups.ids)
                if is_last or not (can_fold_again and has_repeats) or _bytes(folded, kept_rows) > _buffer_bytes():
                    yield from self._batches(folded, columns, groups)
                    kept, kept_rows = [], 0

    def _buffers(self, items: Iterator[Any]) -> Iterator[tuple[list[Columns], int, bool]]:
        """Yield the columns of as many rows as fit in memory, the number of rows, and whether they are the last."""
        object_bytes = _OBJECT_BYTES * len(self.aggregation.states_of("pickled", "distinct"))
        buffered: list[Columns] = []
        buffered_rows = size = 0
        for rows, key_fields, inputs in self.read(items):
            if size >= _buffer_bytes():
                yield buffered, buffered_rows, False
                buffered = []
                buffered_rows = size = 0

            states = [self._initial_state(state, inputs, rows) for state in self.aggregation.states]
            buffered.append([*map(_compacted, key_fields), *states])
            buffered_rows += rows
            size += _bytes(buffered[-1], rows) + object_bytes * rows

        if buffered:
            yield buffered, buffered_rows, True

    def _initial_state(self, state: State, inputs: Columns, rows: int) -> MixedColumn:
        result = state.result
        if result.column is None:
            return ArrowColumn([number_column(np.ones(rows, np.int64))])

        column = _compacted(inputs[result.column])
        if isinstance(column, ValueColumn):
            if result.is_custom and self.inputs.mark_depth:
                column = ValueColumn([unmarked_value(value, self.inputs.mark_depth) for value in column.values()])
            elif self.inputs.mark_depth and MarkedArray in column.classes:
                # The built-in reducers compare and count lists.
                column = ValueColumn([unmarked_value(value, 0, frozenset({MarkedArray})) for value in column.values()])
            if (result.field or not result.keeps_none) and any(map(may_be_missing, column.classes - CANONICAL_TYPES)):
                column = ValueColumn([None if is_missing(value) else value for value in column.values()])

        if state.kind != "count":
            return column
        if (array := column.simple_array()) is not None:
            return ArrowColumn([array.is_valid().cast(pa.int64())])
        return ArrowColumn([number_column(np.array([value is not None for value in column.values()], np.int64))])

    def _groups(self, columns: Columns, rows: int) -> Groups:
        """Group the rows by their keys. Raises UnsupportedKey."""
        arrays = [column.simple_array() for column in columns[: len(self.aggregation.key_names)]]
        if all(array is not None for array in arrays):
            return _groups_of(arrays, rows)

        keys = self.aggregation.keys(columns)
        first_rows: dict[object, int] = {}
        try:
            first_equal_rows = np.fromiter(map(first_rows.setdefault, keys, count()), np.int64, rows)
        except TypeError:
            return _groups_of([encode_keys(keys)], rows)

        # Hashing is faster than encoding, but only the encoding makes all NaNs one key.
        codes = np.empty(rows, np.int64)
        codes[list(first_rows.values())] = _groups_of([encode_keys(list(first_rows))], len(first_rows)).ids
        return _groups_of([number_column(codes[first_equal_rows])], rows)

    def _folded(self, columns: Columns, groups: Groups) -> Columns:
        columns = columns.copy()
        for position, _ in self.aggregation.states_of("distinct"):
            columns[position] = ArrowColumn([_zeros(len(groups.ids))])
        return self.aggregation.folded(columns, groups)

    def _batches(self, folded: Columns, columns: Columns, groups: Groups) -> Iterator[pa.RecordBatch]:
        keys = self.aggregation.keys(folded)
        batch = self.aggregation.batch(encode_keys(keys), folded)
        pickled_states = self.aggregation.states_of("pickled")
        if self.aggregation.key_names and any(state.result.fold.state_may_grow for _, state in pickled_states):
            # The shuffle sees a state as one row, however many values it holds.
            numbers = batch_of({KEY: number_column(groups.ids)}, len(groups.ids))
            note_hot_key(numbers, [KEY], lambda row: keys[groups.ids[row]])

        pickles = {state.name: _pickles(state, columns[position], groups, keys) for position, state in pickled_states}
        yield from _with_pickles(batch, pickles) if pickles else [batch]
        for position, state in self.aggregation.states_of("distinct"):
            values = _distinct_values(state, columns[position], groups, keys)
            yield from _with_keys(values, batch.select([KEY]))


class FoldRecords(FoldColumns, frozen=True):
    """Read the records one by one, which copies only the fields that the reducers need. Functions see the originals."""

    takes = "records"

    def read(self, items: Iterator[Any]) -> Iterator[tuple[int, Columns, Columns]]:
        keys = KeyReader(self.key)
        inputs = KeyReader(self.inputs)
        records = chain.from_iterable(keys.runs(inputs.prepare(keys.prepare(items))))
        for rows in filled_buffers(records, partial(_KeysAndInputs, keys, inputs)):
            yield len(rows), rows.key_fields(), rows.inputs()


class _KeysAndInputs:
    """A buffer of the keys of records, and of copies of the fields that the reducers read."""

    def __init__(self, keys: KeyReader, inputs: KeyReader) -> None:
        self._key_reader = keys
        self._input_reader = inputs
        self._width = len(inputs.key.fields)
        self._keys: list[Any] = []
        self._values: list[object] = []  # Row by row.

    def extend(self, records: Iterable[Any]) -> None:
        keys = self._key_reader
        inputs = self._input_reader
        width = self._width
        for record in records:
            try:
                self._keys.append(keys.read(record))
            except Exception as error:
                self._keys.append(keys.recover(record, error))

            try:
                fields = inputs.read(record)
            except Exception as error:
                fields = inputs.recover(record, error)
            for value in (fields,) if width == 1 else fields:
                self._values.append(value if type(value) in IMMUTABLE else copy_if_mutable(value))

    def __len__(self) -> int:
        return len(self._keys)

    def last_bytes(self) -> int:
        return item_bytes([self._keys[-1], *self._values[len(self._values) - self._width :]])

    def key_fields(self) -> Columns:
        key = self._key_reader.key
        if key.is_tuple:
            return [ValueColumn(list(map(itemgetter(number), self._keys))) for number in range(len(key.fields))]
        return [ValueColumn(self._keys)] if key.names else []

    def inputs(self) -> Columns:
        return [ValueColumn(self._values[number :: self._width]) for number in range(self._width)]


def _buffer_bytes() -> int:
    return piece_bytes(per_buffer=4)


def _compacted(column: MixedColumn) -> MixedColumn:
    """Return the column as one Arrow array of scalars if possible, which frees its Python values."""
    array = column.simple_array()
    if array is not None and is_comparable(array.type):
        return ArrowColumn([decoded(array)])
    return column if type(column) is ValueColumn else ValueColumn(column.values())


def _bytes(columns: Columns, rows: int) -> int:
    size = _ROW_BYTES * rows
    for column in columns:
        array = column.simple_array()
        size += item_bytes(column.values()) if array is None else array.get_total_buffer_size()
    return size


def _concatenated(parts: Sequence[MixedColumn]) -> MixedColumn:
    arrays = [array for part in parts if (array := part.simple_array()) is not None]
    data_type, *other_types = {array.type for array in arrays} - {pa.null()} or {pa.null()}
    if other_types or len(arrays) < len(parts):
        return ValueColumn(list(chain.from_iterable(part.values() for part in parts)))

    typed = [array if array.type == data_type else pa.nulls(len(array), data_type) for array in arrays]
    return ArrowColumn([pa.concat_arrays(typed)])


def _groups_of(arrays: Sequence[pa.Array], rows: int) -> Groups:
    columns = {str(number): array for number, array in enumerate(arrays)}
    return groups_of(batch_of(columns, rows), list(columns))


def _pickles(state: State, column: MixedColumn, groups: Groups, keys: Sequence[object]) -> Iterator[bytes]:
    """Fold and pickle one group at a time, because a custom aggregate's state may be far larger than its values."""
    result = state.result
    dump = RowPickler().dump
    for key, values in zip(keys, _values_by_group(column, groups, keeps_none=result.keeps_none), strict=True):
        try:
            partial_result = result.partial_result(key, values)
        except Exception as error:
            note_key(error, key)
            raise
        yield dump(partial_result)


def _with_pickles(batch: pa.RecordBatch, pickles: dict[str, Iterator[bytes]]) -> Iterator[pa.RecordBatch]:
    """Fill the columns of the pickled states, and cut the batch into pieces that fit in memory."""
    bytes_max = piece_bytes()
    rows = []
    size = 0
    for end, row in enumerate(zip(*pickles.values(), strict=True), start=1):
        rows.append(row)
        size += sum(map(len, row))
        if size >= bytes_max or end == len(batch):
            columns = (binary_column(column, pa.large_binary()) for column in zip(*rows, strict=True))
            yield with_columns(batch[end - len(rows) : end], dict(zip(pickles, columns, strict=True)))
            rows = []
            size = 0


def _distinct_values(state: State, column: MixedColumn, groups: Groups, keys: Sequence[object]) -> pa.RecordBatch:
    """Return the different values of each group, encoded. The column KEY has the numbers of the groups."""
    values = canonical_keys(column.values())
    try:
        encoded = distinct_keys(values)
    except UnsupportedKey as error:
        row = bisect_left(range(len(values)), True, key=lambda row: not _are_keys(values[: row + 1]))
        raise state.result.value_error(keys[groups.ids[row]], values[row], error) from None

    rows = batch_of({KEY: number_column(groups.ids), state.values_column.values_name: encoded}, len(values))
    if not state.result.keeps_none:
        rows = where(rows, np.array([value is not None for value in values]))
    return GroupingSpec(tuple(rows.schema.names)).merge(rows) if len(rows) else rows


def _are_keys(values: Sequence[object]) -> bool:
    with suppress(UnsupportedKey):
        distinct_keys(values)
        return True
    return False


def _with_keys(values: pa.RecordBatch, encoded_keys: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Replace the numbers of groups by their keys. A long key with many values needs several batches."""
    if not len(values):
        return
    group_numbers = numbers_of(values[KEY])
    for piece in pieces(row_bytes(encoded_keys)[group_numbers], piece_bytes()):
        keys = take(encoded_keys, group_numbers[piece])
        yield with_columns(values[piece], {KEY: keys[KEY]})


# --- the reduce side -------------------------------------------------------------------------------------------------


class CountsAsStates(OnBatches, frozen=True):
    """Give the counts of `CountValues` the columns of other partial results, whose own counts are 0.

    Sorted by their counts, these rows follow the others of their group, so the group's first row stays the first.
    """

    aggregation: Aggregation

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        names = {state.values_column.values_name: state.name for _, state in self.aggregation.states_of("distinct")}
        for batch in items:
            if (counted := batch.schema.names[-1]) not in names:
                yield batch
                continue

            columns = dict.fromkeys(self.aggregation.names, pa.nulls(len(batch)))
            columns |= dict.fromkeys(names.values(), _zeros(len(batch)))
            columns[names[counted]] = batch[counted]
            yield batch_of({KEY: batch[KEY], **columns}, len(batch))


class MergeColumns(Operator, frozen=True):
    """Merge the partial results of each group into a row of the result. They arrive in the order of their keys."""

    aggregation: Aggregation

    takes = "batches"
    gives = "chunks"

    @property
    def functions(self) -> tuple[object, ...]:
        return self.aggregation.functions

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Chunk]:
        aggregation = self.aggregation
        # The last group of a batch may continue in the next one. Its pickled states stay in Python, so they can spill.
        last_group: list[pa.RecordBatch] = []
        mergers = {position: GroupMerger(state.result) for position, state in aggregation.states_of("pickled")}
        merged: Columns = []
        numbers = set[KeyNumbers]()
        for batch in slices_of(items, UNPACKED_ROWS_MAX):
            rows = concatenated([*last_group, batch])
            groups = _sorted_groups(rows[KEY])
            columns: Columns = [PackedColumn(rows[name]) for name in aggregation.names]
            merged = aggregation.folded(columns, groups)
            for name, column in zip(aggregation.key_names, merged, strict=False):
                numbers.update(_numbers_in_column(column, f"the key {name!r}"))
            check_numbers(numbers)

            keys = aggregation.keys(merged) if mergers else ()
            results = [
                merger.results(keys, groups.ids.tolist(), columns[position].values())
                for position, merger in mergers.items()
            ]
            complete_groups = len(groups.first_rows) - 1
            yield from self._chunks(merged, complete_groups, results)

            merged = [column.take(np.array([complete_groups])) for column in merged]
            last_group = [aggregation.batch(rows[KEY][-1:], merged)]

        if merged:
            (key,) = aggregation.keys(merged)
            yield from self._chunks(merged, 1, [[merger.finish(key)] for merger in mergers.values()])
        elif not aggregation.key_names:
            empty = {state.result.name: state.result.fold.empty_result() for state in aggregation.states}
            yield chunk_without_positions([empty])

    def _chunks(self, merged: Columns, groups: int, results: Sequence[Iterable[object]]) -> Iterator[Chunk]:
        """Yield the rows of the first `groups`. `results` has those of the pickled states, which may be large."""
        if not results:
            yield from [self._chunk(merged, np.arange(groups), [])] if groups else []
            return

        start = 0
        for copies in copied_lists(zip(*results, strict=True), as_dicts=False):
            finished = [ValueColumn(list(values)) for values in zip(*copies.records(), strict=True)]
            yield self._chunk(merged, np.arange(start, start + len(copies)), finished)
            start += len(copies)

    def _chunk(self, merged: Columns, rows: Integers, finished: Sequence[MixedColumn]) -> Chunk:
        columns = (_as_result(column.take(rows)) for column in merged)
        computed = {name: _as_key(next(columns)) for name in self.aggregation.key_names}

        others = iter(finished)
        for state, column in zip(self.aggregation.states, columns, strict=True):
            name = state.result.name
            if state.kind == "pickled":
                column = next(others)
            elif state.kind == "count" and type(state.result.reducer) is Mean:
                column = _means(state.result, computed[name], counts=column)
            computed[name] = column
        return replace(chunk_without_positions([{}] * len(rows)), computed=computed)


def _numbers_in_column(column: MixedColumn, part: str) -> Iterable[KeyNumbers]:
    array = column.simple_array()
    if array is None or pa.types.is_floating(array.type) or pa.types.is_decimal(array.type):
        return numbers_in(column.values(), part)
    return ()


def _sorted_groups(keys: pa.Array) -> Groups:
    """Group sorted keys, and number the groups in that order."""
    starts_group = np.append(True, numbers_of(pc.not_equal(keys[1:], keys[:-1])).view(np.bool_))
    return Groups(np.cumsum(starts_group) - 1, np.flatnonzero(starts_group))


def _as_result(column: MixedColumn) -> MixedColumn:
    """Return a column that an output can take without converting it to Python values."""
    return PackedColumn(column.packed()) if isinstance(column, ArrowColumn) else column


def _as_key(column: MixedColumn) -> MixedColumn:
    if column.simple_array() is not None:
        return column
    return ValueColumn(list(map(with_original_zones, canonical_keys(column.values()))))


def _means(result: AggregateField, totals: MixedColumn, *, counts: MixedColumn) -> MixedColumn:
    pairs = zip(totals.values(), counts.values(), strict=True)
    return ValueColumn([result.fold.finish((total, size)) if size else None for total, size in pairs])
