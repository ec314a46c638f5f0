"""The operators that merge new rows into a Delta or Iceberg table, by rewriting the files that hold their keys.

    new rows ─► ByMergeKey ─┬─────────────────────────► Decide ──► Rewrite ─► the table's writer
                            └─► Search ─ (by key) ──────┘      (by file)

    ByMergeKey  shuffles the new rows by key, and sends every task the ranges of their keys
    Search      reads the key and sequence columns of its share of the files that overlap those ranges, and the columns
                that all new rows lack, whose values the merge must not erase
    Decide      joins these old rows with the new keys, sorts both together, and takes the first row of each key
    Rewrite     reads the files with replaced or deleted rows, and emits their other rows and the winning new rows

An edge between two stages carries several kinds of batches, distinguished by their hidden columns. The operators find
the table in the job's plan, so a job can be made before its output is known.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, groupby, pairwise, repeat, takewhile
from operator import itemgetter

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns import rows as row_values
from jobrunner.data.columns.arrow import (
    Integers,
    Mask,
    batch_of,
    binary_column,
    number_column,
    numbers_of,
    python_values,
    struct_of,
)
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.types import NO_CATEGORY_ORDER, ColumnTypeError, is_ordered_categorical
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.outputs import part_sink
from jobrunner.data.formats.tabular.value_ranges import bounds_of
from jobrunner.data.formats.values.known_columns import KnownColumns
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.expressions.arrays import is_true
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.fields import FieldReader, blame
from jobrunner.dataset.operators.records.copies import copied_lists
from jobrunner.dataset.operators.tables.batches import (
    SpilledBatches,
    columns_of,
    concatenated,
    open_spool,
    select_columns,
    take,
    where,
    with_columns,
)
from jobrunner.dataset.operators.tables.columns import is_condition, shown_row
from jobrunner.dataset.operators.tables.exchange import ByHash, EdgeBatches, Part, Partitioner, hash_partitions
from jobrunner.dataset.operators.tables.joins import HashJoin, ShuffleJoin
from jobrunner.dataset.operators.tables.keys import SortKey, comparable, group_starts, is_comparable, sort_order
from jobrunner.dataset.operators.tables.sorting import sorted_batches
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX
from jobrunner.engine.functions.context import StoredBatches, dismiss, fail_provisionally, task
from jobrunner.lakehouse.format.formats import planned_output
from jobrunner.lakehouse.format.merging import (
    INTERVALS_MAX,
    TableFiles,
    has_intervals,
    ordered_bytes,
    union_of_ranges,
)
from jobrunner.lakehouse.format.scan import SnapshotScan, read_scan, without_rows
from jobrunner.lakehouse.format.scan_file import ScanFile
from jobrunner.lakehouse.format.table import REWRITE_FIX, Footprint, Interval, KeyRanges
from jobrunner.protocol.values import FOOTPRINT
from jobrunner.support.error_text import similar_name
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.spec.column_types import ColumnType
from jobrunner.support.spec.error_policy import BAD_ROW_FIX
from jobrunner.support.spec.file_counts import DELETED, INSERTED, MERGED, UPDATED
from jobrunner.support.system.imports import pc

# Whether a new row deletes its key: its `delete_if`, with False for null.
_DELETES = f"{HIDDEN_PREFIX}deletes"

# A row's `sequence_by`, with null for NaN. Per key, the highest wins.
_SEQUENCE = f"{HIDDEN_PREFIX}sequence"

# For an old row: file index * number of tasks + index of the task that read it.
_FILE = f"{HIDDEN_PREFIX}file"

# An old row's position among the undeleted rows of its file, or _KEPT_ROW.
_ROW = f"{HIDDEN_PREFIX}row"

_RANGES = f"{HIDDEN_PREFIX}ranges"  # The only column of a batch with encoded KeyRanges.

# The only column of a batch that lists, as JSON, the table's columns that all new rows of one task lack.
_LACKING = f"{HIDDEN_PREFIX}lacking"

# For an old row: the position of a column in which it has a value and which all new rows lack, or null.
_ERASED = f"{HIDDEN_PREFIX}erased"

# Marks an old row that matches a new row, but wins against it and so stays unchanged.
_KEPT_ROW = -1

# The limit on the total number of intervals that one task sends.
_SENT_INTERVALS_MAX = 2 * INTERVALS_MAX

_INTERVALS_MIN = 16

# Up to this many bytes of new rows go to one task, so that a small merge adds few files.
_WRITER_BYTES = 64 << 20


def _table_files() -> TableFiles:
    return msgspec.msgpack.decode(task().plan.merge_files, type=TableFiles)


@contextmanager
def _type_errors_as_fatal() -> Iterator[None]:
    try:
        yield
    except ColumnTypeError as error:
        raise NonRetryableError(f"merge: {error}") from None


def _batches_with(name: str, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    return (batch for batch in batches if name in batch.schema.names)


def _conformed(batch: pa.RecordBatch, row_type: pa.StructType) -> pa.RecordBatch:
    with _type_errors_as_fatal():
        return pa.RecordBatch.from_struct_array(conform(batch.to_struct_array(), row_type))


def _comparable_rows(batch: pa.RecordBatch, rule: MergeRule) -> pa.RecordBatch:
    """Convert rows to the types that a writer would infer, since all kernels support those, and add _SEQUENCE."""
    types = row_values.row_type(pa.struct(list(batch.schema)))
    batch = _conformed(batch, row_values.arrow_type(types))
    if rule.sequence_by not in batch.schema.names:
        return with_columns(batch, {_SEQUENCE: pa.nulls(len(batch))})
    sequence = batch.column(rule.sequence_by)
    if pa.types.is_floating(sequence.type):
        # NaN often stands for a missing value, so treat it as null, which ranks below every other sequence value.
        sequence = pc.if_else(pc.is_nan(sequence), pa.nulls(len(batch), sequence.type), sequence)
    return with_columns(batch, {_SEQUENCE: sequence})


# --- the new rows ----------------------------------------------------------------------------------------------------


class NewRecords(Operator, frozen=True):
    """Convert new records to batches, using the table's types for known columns, and add _DELETES and _SEQUENCE."""

    rule: MergeRule
    declared: tuple[str, ...] = ()  # The columns of the write's `schema=`.
    padded: tuple[str, ...] = ()  # The columns that are None only because the new files lack them.

    gives = "batches"

    def run(self, items: Iterator[object]) -> Iterator[pa.RecordBatch]:
        table_columns = _known_columns()
        given = _GivenFields(self)
        reader = _sequence_reader(self.rule)
        with _type_errors_as_fatal():
            # The rows have been copied already.
            for copies in copied_lists(map(row_values.capture_row, items), used=()):
                rows = copies.records()
                for name in list(reader.unseen):
                    reader.column(rows, name)
                given.add(set().union(*rows))
                deletes = pa.nulls(len(rows))
                if self.rule.delete_if is not None:
                    values = [row.pop(self.rule.delete_if, None) for row in rows]
                    deletes = row_values.column_of(values, None, self.rule.delete_if)
                if table_columns is None:
                    converted = row_values.column_of(rows)
                else:
                    converted = table_columns.convert_rows(rows)
                given.check_deletions(converted)
                yield _new_rows(converted, deletes, self.rule)
        yield from given.lacking_columns(table_columns)


class NewBatches(NewRecords, frozen=True):
    takes = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        table_columns = _known_columns()
        given = _GivenFields(self)
        reader = _sequence_reader(self.rule)
        for batch in filter(len, items):
            with _type_errors_as_fatal():
                (rows,) = row_values.capture_table(batch)
                columns = columns_of(pa.RecordBatch.from_struct_array(rows))
                for name in list(reader.unseen):
                    reader.field(columns, name)
                sequence = columns.get(self.rule.sequence_by or "")
                if sequence is not None and is_ordered_categorical(sequence.type):
                    raise NonRetryableError(f"sequence_by= cannot use {self.rule.sequence_by!r}: {NO_CATEGORY_ORDER}")
                given.add(columns.keys())
                deletes = pa.nulls(len(batch))
                if self.rule.delete_if is not None:
                    deletes = columns.pop(self.rule.delete_if, deletes)
                converted = struct_of(columns, len(batch))
                if table_columns is not None:
                    converted = table_columns.convert(converted)
            given.check_deletions(converted)
            yield _new_rows(converted, deletes, self.rule)
        yield from given.lacking_columns(table_columns)


class _GivenFields:
    """The fields that the new rows of one task have, if only with None, or that the user has declared."""

    def __init__(self, operator: NewRecords) -> None:
        self._operator = operator
        self._names = set[str]()

    def add(self, names: Iterable[str]) -> None:
        self._names |= {*names, *self._operator.declared}.difference(self._operator.padded)

    def check_deletions(self, rows: pa.StructArray) -> None:
        """Fail the job if no task finds the `delete_if` field, and another field could be meant.

        Otherwise its absence only causes a warning, because a load may have no deletions.
        """
        name = self._operator.rule.delete_if
        if name is None:
            return
        problem = f"delete_if: no new row has the field {name!r:.100}"
        warning = f"{problem}, so none was deleted; check its name"
        if name in self._names:
            dismiss(warning)
            return

        task().warnings.add(warning)
        flags = (field.name for field in rows.type if field.type == pa.bool_() and rows.field(field.name).true_count)
        if other := similar_name(name, self._names) or next(flags, None):
            fix = "correct the name, or declare the field with the source's columns= or schema="
            fail_provisionally(warning, f"{problem}, but some have {other!r:.100}; {fix}")

    def lacking_columns(self, table_columns: KnownColumns | None) -> Iterator[pa.RecordBatch]:
        """Yield the batch with _LACKING, unless the task had no rows or there is no table."""
        if self._names and table_columns is not None:
            lacking = [field.name for field in table_columns.type if field.name not in self._names]
            yield batch_of({_LACKING: binary_column([msgspec.json.encode(lacking)])}, 1)


def _known_columns() -> KnownColumns | None:
    """Return the table's columns, made nullable since deletions need no values. The writer checks for nulls later."""
    table_columns = part_sink(planned_output(task().plan.output)).known_columns()
    if table_columns is None:
        return None
    return table_columns.all_optional()


def _sequence_reader(rule: MergeRule) -> FieldReader:
    """Return a reader that fails the job if no new row has the sequence column, as updates would then be lost."""
    return FieldReader("sequence_by", [name for name in [rule.sequence_by] if name is not None])


def _new_rows(rows: pa.StructArray, deletes: pa.Array, rule: MergeRule) -> pa.RecordBatch:
    if not is_condition(deletes.type):
        fix = "compute it with a comparison"
        raise NonRetryableError(
            f"delete_if= needs a column of booleans, but {rule.delete_if!r} has the type {deletes.type}; {fix}"
        )
    for field in rows.type:
        if field.name.startswith(HIDDEN_PREFIX):
            raise NonRetryableError(
                f"merge: the column {field.name!r} starts with {HIDDEN_PREFIX!r}, which is reserved"
            )
    with _type_errors_as_fatal():
        row_values.check_text(rows)
    batch = _comparable_rows(pa.RecordBatch.from_struct_array(rows), rule)
    columns = columns_of(batch)
    for option, name in rule.compared_columns():
        column = columns.get(name, pa.nulls(len(batch)))
        if not is_comparable(column.type):
            raise NonRetryableError(
                f"{option}= cannot use a list, a map or a struct, but {name!r} has the type {column.type}"
            )
        if option == "on" and column.null_count:
            error = NonRetryableError(f"merge: a new row has None for the key {name!r}, or lacks it; {BAD_ROW_FIX}")
            raise blame(error, shown_row(batch, int(numbers_of(column.is_null()).argmax())))
    deletes = deletes.cast(pa.bool_())
    return with_columns(batch, {_DELETES: pc.and_kleene(deletes, deletes.is_valid())})


class ByMergeKey(Partitioner, frozen=True):
    rule: MergeRule

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        has_table = planned_output(task().plan.output).target.merged_version is not None
        partitions = task().output_partitions
        intervals_max = min(max(_SENT_INTERVALS_MAX // partitions, _INTERVALS_MIN), INTERVALS_MAX)
        key_ranges = None
        for batch in items:
            if _LACKING in batch.schema.names:
                yield from zip(range(partitions), repeat(batch))
            elif has_table:
                names_with_intervals = [name for name in self.rule.on if has_intervals(batch.column(name).type)]
                batch_ranges = {name: _intervals(batch.column(name), intervals_max) for name in names_with_intervals}
                key_ranges = union_of_ranges(key_ranges, batch_ranges, intervals_max=intervals_max)
                yield from ByHash(self.rule.on).run(iter([batch]))
            else:
                key_ranges = {}
                yield _partitions_by_value(batch, self.rule.on), batch
        if key_ranges is not None:
            message = _ranges_batch(key_ranges)
            yield from ((partition, message) for partition in range(partitions))


def _partitions_by_value(batch: pa.RecordBatch, on: Sequence[str]) -> Integers:
    """Partition rows whose keys have no common type yet. 1, 1.0 and Decimal("1.00") get the same partition."""
    hash_columns = {}
    for name in on:
        column = batch.column(name)
        if pa.types.is_timestamp(column.type):
            column = column.cast(pa.timestamp("us", column.type.tz), safe=False)
        elif pa.types.is_decimal(column.type) or pa.types.is_integer(column.type):
            # Drop the fraction, because its conversion to float would depend on the decimal's scale.
            integer_part = column.cast(pa.decimal256(76, 0), safe=False)
            column = integer_part.cast(pa.float64(), safe=False)
        hash_columns[name] = column
    return hash_partitions(batch_of(hash_columns, len(batch)), on, partitions=task().output_partitions)


def _intervals(column: pa.Array, count: int) -> list[Interval]:
    """Return at most `count` intervals that cover the values of a column, and leave out the widest gaps."""
    values = column.take(number_column(sort_order(batch_of({"key": column}, len(column)), [SortKey("key")])))
    last_rows = np.arange(len(values) - 1)
    if len(values) > count:
        gaps = np.diff(_coordinates(comparable(values)))
        last_rows = np.sort(np.argpartition(-gaps, count - 1)[: count - 1])
    lows = bounds_of(values.take(number_column(np.append(0, last_rows + 1))))
    highs = bounds_of(values.take(number_column(np.append(last_rows, len(values) - 1))))
    return list(zip(map(ordered_bytes, lows), map(ordered_bytes, highs), strict=True))


def _coordinates(values: pa.Array) -> np.ndarray:
    """Map sorted values to floats with similar gaps. For strings, use the 8 bytes after their common prefix."""
    if pa.types.is_integer(values.type) or pa.types.is_decimal(values.type):
        return numbers_of(values.cast(pa.float64(), safe=False))
    strings = values.cast(pa.large_binary())
    pairs = zip(strings[0].as_py(), strings[-1].as_py(), strict=False)
    prefix_length = len(list(takewhile(lambda pair: pair[0] == pair[1], pairs)))
    offsets = np.frombuffer(strings.buffers()[1], np.int64, len(strings) + 1, 8 * strings.offset)
    data = np.append(np.frombuffer(strings.buffers()[2] or b"", np.uint8), np.uint8(0))
    positions = offsets[:-1, np.newaxis] + prefix_length + np.arange(8)
    # The zero at the end pads short values.
    positions[positions >= offsets[1:, np.newaxis]] = -1
    words: np.ndarray = data[positions].view(">u8").ravel()
    return words.astype(np.float64)


def _ranges_batch(keys: KeyRanges) -> pa.RecordBatch:
    return batch_of({_RANGES: binary_column([msgspec.msgpack.encode(keys)])}, 1)


def _key_ranges(batches: Iterable[pa.RecordBatch]) -> KeyRanges | None:
    """Return the ranges of all new keys, or None if there are none."""
    keys = None
    for batch in _batches_with(_RANGES, batches):
        for encoded in batch.column(_RANGES).to_pylist():
            keys = union_of_ranges(keys, msgspec.msgpack.decode(encoded, type=KeyRanges))
    return keys


# --- the old rows ----------------------------------------------------------------------------------------------------


class Search(Operator, frozen=True):
    """Emit the keys of the old rows that may match a new row, with _SEQUENCE, _FILE, _ROW and _ERASED."""

    rule: MergeRule

    takes = "stored"
    gives = "partitioned"

    def run(self, items: Iterator[StoredBatches]) -> Iterator[Part]:
        return ByHash(self.rule.on).run(self._old_rows(items))

    def _old_rows(self, items: Iterator[StoredBatches]) -> Iterator[pa.RecordBatch]:
        if not task().plan.merge_files:
            return
        files = _table_files()
        # The tasks divide the candidate files by index, without coordination. Each task must therefore derive the same
        # list from the plan's files and the ranges of all new keys, or a file could be missed.
        messages = [batch for batch in chain.from_iterable(items) if _DELETES not in batch.schema.names]
        keys = _key_ranges(messages)
        if keys is None or not files.scan.files:
            return
        names = files.scan.stored_schema.names
        compared = [name for _, name in self.rule.compared_columns() if name in names]
        lacking = {name: names.index(name) for name in sorted(_lacking_everywhere(messages).intersection(names))}
        key_scan = files.scan.select(list(dict.fromkeys([*compared, *lacking])))
        tasks = task().stage_tasks
        for file_index in files.candidates(keys)[task().partition :: tasks]:
            for first_row, batch in _read_file(key_scan, file_index):
                locations = {
                    _FILE: number_column(np.full(len(batch), file_index * tasks + task().partition)),
                    _ROW: number_column(np.arange(first_row, first_row + len(batch))),
                    _ERASED: _first_with_value(batch, lacking),
                }
                rows = _comparable_rows(select_columns(batch, compared), self.rule)
                yield with_columns(select_columns(rows, [*self.rule.on, _SEQUENCE]), locations)


def _lacking_everywhere(messages: Iterable[pa.RecordBatch]) -> set[str]:
    """Return the columns of the table that the new rows of all tasks lack."""
    lists = (encoded for batch in _batches_with(_LACKING, messages) for encoded in batch.column(_LACKING).to_pylist())
    by_task = [set(msgspec.json.decode(encoded)) for encoded in lists]
    return set.intersection(*by_task) if by_task else set()


def _first_with_value(batch: pa.RecordBatch, positions: Mapping[str, int]) -> pa.Array:
    """Return for each row the position of the first of these columns that is not null in it, or null."""
    found = pa.nulls(len(batch), pa.int64())
    for name, position in reversed(list(positions.items())):
        found = pc.if_else(batch.column(name).is_valid(), number_column(np.full(len(batch), position)), found)
    return found


def _read_file(scan: SnapshotScan, file_index: int) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Yield the undeleted rows of one file, each batch with the number of rows before it."""
    first_row = 0
    for batch in read_scan(SnapshotScan(scan.encoded_schema, [scan.files[file_index]])):
        task().progress()
        yield first_row, batch
        first_row += len(batch)


# --- the winners -----------------------------------------------------------------------------------------------------


class Decide(Operator, frozen=True):
    """Emit the winning new rows, and the locations of all matching old rows. The first edge carries the old rows."""

    rule: MergeRule

    takes = "stored"
    gives = "partitioned"

    def run(self, items: Iterator[StoredBatches]) -> Iterator[Part]:
        old, *others = items
        new = EdgeBatches(others)
        if task().partition == 0 and (keys := _key_ranges(new)) is not None:
            yield 0, _ranges_batch(keys)

        row_type = _common_type(_batches_with(_DELETES, new))
        if row_type is None:
            return

        partitions = task().output_partitions
        writers = min(partitions, 1 + new.bytes * partitions // _WRITER_BYTES)
        # Prefer the last tasks, which rewrite fewer files.
        writer = partitions - 1 - task().partition % writers

        rows = chain(self._matching_old_rows(old, new), _batches_with(_DELETES, new))
        # New rows have a null _FILE, which sorts first, so a new row beats an old one with the same sequence.
        order = [*map(SortKey, self.rule.on), SortKey(_SEQUENCE, descending=True, nulls_last=True), SortKey(_FILE)]

        selector = _WinnerSelector(self.rule)
        files = _table_files().scan.files if old.rows else []
        for batch in sorted_batches((_conformed(batch, row_type) for batch in rows), order):
            winners, locations = selector.decide(batch)
            _check_replaceable(locations, files)
            yield writer, winners
            yield numbers_of(locations.column(_FILE)) % partitions, locations

    def _matching_old_rows(self, old: StoredBatches, new: EdgeBatches) -> Iterator[pa.RecordBatch]:
        if not old.rows:
            return iter(())
        on = self.rule.on
        keys = SpilledBatches(open_spool(), (select_columns(batch, on) for batch in _batches_with(_DELETES, new)))
        semi_join = HashJoin("semi", on, on, left=next(iter(old)).schema, right=pa.schema([]))
        return ShuffleJoin(semi_join, left_edges=1).run(iter([old, keys]))


def _check_replaceable(locations: pa.RecordBatch, files: Sequence[ScanFile]) -> None:
    """Fail before any file is written, because deltalake cannot remove a file that has a deletion vector."""
    changed_files = numbers_of(locations.column(_FILE))[numbers_of(locations.column(_ROW)) != _KEPT_ROW]
    for file_index in np.unique(changed_files // task().stage_tasks):
        if files[file_index].deletion_vector:
            raise NonRetryableError(
                f"merge: {shown_url(files[file_index].url)} has a deletion vector, so deltalake cannot replace it; run "
                f"REORG TABLE ... APPLY (PURGE) in Spark, or {REWRITE_FIX}"
            )


def _common_type(new: Iterable[pa.RecordBatch]) -> pa.StructType | None:
    """Return a type for all new rows and the old ones, or None if there are no new rows."""
    types: ColumnType = {}
    schema = None
    for batch in new:
        if batch.schema != schema:
            schema = batch.schema
            with _type_errors_as_fatal():
                types = row_values.widened(types, row_values.row_type(pa.struct(list(schema))))
    if schema is None:
        return None
    return pa.struct([*row_values.arrow_type(types), (_FILE, pa.int64()), (_ROW, pa.int64()), (_ERASED, pa.int64())])


class _SortedGroups:
    """Finds the first row of each group in a stream of batches that are sorted by the columns `names`."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._previous: pa.RecordBatch | None = None

    def are_first(self, batch: pa.RecordBatch) -> Mask:
        is_first = np.zeros(len(batch), np.bool_)
        if len(batch):
            is_first[group_starts(batch, self._names, self._previous)] = True
            self._previous = select_columns(batch, self._names)
        return is_first


class _GroupFlags:
    """Gives each row the flag of the first row of its group, which may have been in an earlier batch."""

    def __init__(self) -> None:
        self._last = False

    def broadcast(self, flags: Mask, *, is_first: Mask) -> Mask:
        by_group = np.append(self._last, flags[is_first])
        self._last = by_group[-1]
        spread: Mask = by_group[np.cumsum(is_first)]
        return spread


class _WinnerSelector:
    """Selects each key's winner in batches sorted by key, by descending sequence, and with new rows before old ones."""

    def __init__(self, rule: MergeRule) -> None:
        self._rule = rule
        self._ties = _TieCheck(rule)
        self._keys = _SortedGroups(rule.on)
        self._updated_keys = _SortedGroups(rule.on)
        self._new_wins = _GroupFlags()
        self._is_stored = _GroupFlags()  # Whether the key's winner is a new row that is not a deletion.

    def decide(self, batch: pa.RecordBatch) -> tuple[pa.RecordBatch, pa.RecordBatch]:
        """Return the new rows to write, and the _FILE and _ROW of the old rows."""
        is_old = is_true(batch.column(_FILE).is_valid())
        self._ties.check(where(batch, ~is_old))
        is_first = self._keys.are_first(batch)
        is_replaced = is_old & self._new_wins.broadcast(~is_old, is_first=is_first)
        is_stored = self._is_stored.broadcast(~is_old & ~is_true(batch.column(_DELETES)), is_first=is_first)
        stored_names = [name for name in batch.schema.names if not name.startswith(HIDDEN_PREFIX)]
        winners = where(select_columns(batch, stored_names), is_first & is_stored)

        # Of several old rows with one key, one is updated and the others are deleted.
        overwritten = where(batch, is_old & is_stored)
        updated = int(self._updated_keys.are_first(overwritten).sum())
        _refuse_erasure(overwritten, self._rule)
        task().count(MERGED, int(is_first.sum()))
        task().count(UPDATED, updated)
        task().count(INSERTED, len(winners) - updated)
        task().count(DELETED, int(is_replaced.sum()) - updated)

        locations = where(select_columns(batch, [_FILE, _ROW]), is_old)
        # An old row that wins is reported too, so that the commit notices if another writer changes its file.
        rows = np.where(is_replaced[is_old], numbers_of(locations.column(_ROW)), _KEPT_ROW)
        return winners, with_columns(locations, {_ROW: number_column(rows)})


def _refuse_erasure(overwritten: pa.RecordBatch, rule: MergeRule) -> None:
    """Fail the job if one of these old rows has a value in a column that all new rows lack."""
    erasing = where(overwritten, is_true(overwritten.column(_ERASED).is_valid()))
    if len(erasing):
        name = _table_files().scan.stored_schema.names[erasing.column(_ERASED)[0].as_py()]
        raise NonRetryableError(
            f"merge: no new row has the column {name!r}, so its value for {_shown_key(erasing, 0, rule)} would be "
            "erased; to keep it, join the new rows with the table first; to erase it, give the column as None"
        )


def _shown_key(batch: pa.RecordBatch, row: int, rule: MergeRule) -> str:
    values = shown_row(select_columns(batch, rule.on), row)
    return ", ".join(f"{name}={value!r:.100}" for name, value in values.items())


class _TieCheck:
    """Fails the job if different new rows tie for a key's highest sequence, or a key repeats without `sequence_by`."""

    def __init__(self, rule: MergeRule) -> None:
        self._rule = rule
        self._keys = _SortedGroups(rule.on)
        self._ranks = _SortedGroups([*rule.on, _SEQUENCE])
        self._is_best = _GroupFlags()
        self._last_row: list[pa.RecordBatch] = []

    def check(self, new: pa.RecordBatch) -> None:
        if not len(new):
            return
        is_first = self._keys.are_first(new)
        is_best = self._is_best.broadcast(is_first, is_first=self._ranks.are_first(new))
        tied_rows = np.flatnonzero(is_best & ~is_first) + len(self._last_row)
        if len(tied_rows):
            rows = concatenated([*self._last_row, new])
            self._check_equal(take(rows, tied_rows - 1), take(rows, tied_rows))
        self._last_row = [new.slice(len(new) - 1)]

    def _check_equal(self, earlier: pa.RecordBatch, later: pa.RecordBatch) -> None:
        rule = self._rule
        if rule.sequence_by is None:
            fix = 'name the column that decides with sequence_by="column", or remove the duplicates with distinct()'
            raise NonRetryableError(f"merge: the key {_shown_key(later, 0, rule)} occurs twice in the new rows; {fix}")
        # Equal rows are harmless, as when a change is delivered twice. Between different ones, the winner would depend
        # on the order in which the input happened to be read.
        for name in later.schema.names:
            row = _first_difference(earlier.column(name), later.column(name))
            if row is not None:
                sequence = f"{rule.sequence_by}={shown_row(later, row).get(rule.sequence_by)!r:.100}"
                column = {_DELETES: rule.delete_if}.get(name, name)
                raise NonRetryableError(
                    f"merge: two new rows with the key {_shown_key(later, row, rule)} tie at {sequence}, but differ "
                    f"in {column!r}; remove one, or choose a sequence_by that tells them apart"
                )


def _first_difference(first: pa.Array, second: pa.Array) -> int | None:
    """Return the first row in which two columns differ. Unlike in Arrow, NaN equals NaN."""
    if is_comparable(first.type):
        first = comparable(first)
        second = comparable(second)
    if first.equals(second):
        return None
    for row in range(len(first)):
        task().progress()
        left = first.slice(row, 1)
        right = second.slice(row, 1)
        if not left.equals(right) and repr(python_values(left)) != repr(python_values(right)):
            return row
    return None


# --- the files -------------------------------------------------------------------------------------------------------


class Rewrite(Operator, frozen=True):
    """Emit the rows for the table's new files, and report the matched files and keys (a `Footprint`) to the commit."""

    takes = "stored"
    gives = "batches"

    def run(self, items: Iterator[StoredBatches]) -> Iterator[pa.RecordBatch]:
        (decisions,) = items
        if task().plan.merge_files:
            yield from self._remaining_rows(decisions)
        yield from (batch for batch in decisions if not batch.schema.names[0].startswith(HIDDEN_PREFIX))

    def _remaining_rows(self, decisions: StoredBatches) -> Iterator[pa.RecordBatch]:
        scan = _table_files().scan
        footprint = Footprint(keys=_key_ranges(decisions), replaced=[], unchanged=[])
        for file, rows in _rows_by_file(_batches_with(_FILE, decisions)):
            file_index = file // task().stage_tasks
            if not len(rows):
                footprint.unchanged.append(scan.files[file_index].url)
                continue
            footprint.replaced.append(scan.files[file_index].url)
            for first_row, batch in _read_file(scan, file_index):
                yield without_rows(batch, rows, first_row)
        if footprint != Footprint():
            task().write_named(FOOTPRINT, {"json": msgspec.json.encode(footprint).decode()})


def _rows_by_file(locations: Iterable[pa.RecordBatch]) -> Iterator[tuple[int, Integers]]:
    """Yield each _FILE, with the sorted positions of the rows to remove from that file."""

    def pieces() -> Iterator[tuple[int, Integers]]:
        for batch in sorted_batches(locations, [SortKey(_FILE), SortKey(_ROW)]):
            files = numbers_of(batch.column(_FILE))
            rows = numbers_of(batch.column(_ROW))
            for start, end in pairwise([*group_starts(batch, [_FILE], None), len(batch)]):
                yield int(files[start]), rows[start:end]

    for file, file_pieces in groupby(pieces(), itemgetter(0)):
        rows = np.concatenate([piece for _, piece in file_pieces])
        yield file, rows[rows != _KEPT_ROW]
