"""A faster map side for `aggregate` with few groups, including a broadcast join directly before it.

    rows ─► tuples of the fields that are read ─► columns ─► join and group with Arrow and numpy ─► partial results

A lookup in a large dict, or an append to one of many lists, misses the CPU cache for every record. Whole columns avoid
that. This handles only the plain case: dicts with all the fields, simple keys, and numbers as values. At the first
record that differs, the task continues with the ordinary operators, which define the result and raise all errors.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from datetime import date
from itertools import chain, count, islice, pairwise, repeat
from operator import itemgetter, length_hint
from types import NoneType
from typing import TYPE_CHECKING, Any

from jobrunner.dataset.grouping import Aggregation, Project
from jobrunner.dataset.joins import BroadcastJoin, JoinTable
from jobrunner.dataset.operators import Operator, Pair
from jobrunner.formats.lazy import arrow, np, pa, pc
from jobrunner.functions.context import task

if TYPE_CHECKING:
    from jobrunner.encoding.arrow import Integers

_CHUNK_ROWS = 500  # Rows that become columns at once, while they are still in the CPU cache.
_BATCH_ROWS = 256_000  # Rows that are joined and grouped at once.
_FIRST_BATCH_ROWS = 64_000  # The first batch shows whether the groups are large enough.
_GROUP_ROWS_MIN = 8  # With a smaller average, partial results do not pay.
_KEY_BYTES_MAX = 8 << 20  # Of the join keys in a batch, and of the distinct values of each field in the group key.
_KEY_TYPES = frozenset({NoneType, int, str, bytes, date})  # Equal values of these types are indistinguishable.
_VALUE_TYPES = frozenset({NoneType, bool, int, float})


class _NotPlain(Exception):
    """The values of a field need the ordinary operators."""


class ColumnarProject(Operator, frozen=True):
    """The equivalent of `join`, if there is one, followed by `project`. Values may be partial results."""

    join: BroadcastJoin | None
    project: Project
    aggregation: Aggregation

    @property
    def functions(self) -> tuple[object, ...]:
        if self.join is None:
            return ()
        return self.join.functions

    def run(self, items: Iterator[object]) -> Iterator[Pair]:
        return chain.from_iterable(self._parts(items))

    def _parts(self, items: Iterator[Any]) -> Iterator[Iterator[Pair]]:
        table = None
        if self.join is not None:
            table = JoinTable(self.join)
        rest = list(islice(items, 1))
        if not rest:
            return
        (first,) = rest
        try:
            batch = _Batch(self, table)
        except _NotPlain:
            batch = None
        if batch is not None and batch.is_plain(first):
            # The record proves that the fields exist and the keys can match, which other tasks may have doubted.
            example = first
            if table is not None:
                example = table.example_from(first)
            deque(self.project.run(iter([example])), 0)
            yield batch.pairs(chain(rest, items))
            rest = batch.rejected + list(islice(items, 1))
        if rest:
            items = chain(rest, items)
            if self.join is not None and table is not None:
                items = self.join.probe(table, items)
            yield self.project.run(items)


class _Codes(dict[object, int]):
    """Numbers for the values of one field of the group key."""

    bytes = 0

    def __missing__(self, value: object) -> int:
        self.bytes += 128 + length_hint(value)
        if self.bytes > _KEY_BYTES_MAX:
            raise _NotPlain
        code = len(self)
        self[value] = code
        return code

    def column(self, values: Sequence[object]) -> Integers:
        if not _KEY_TYPES.issuperset(map(type, values)):
            raise _NotPlain
        return np.fromiter(map(self.__getitem__, values), np.int64, len(values))


def _value_column(values: Sequence[object]) -> np.ndarray:
    """Return an array whose `tolist` gives the same values."""
    types = set(map(type, values))
    if not types <= _VALUE_TYPES:
        raise _NotPlain
    dtype: type = object
    if types == {int}:
        dtype = np.int64
    elif types == {float}:
        dtype = np.float64
    try:
        return np.fromiter(values, dtype, len(values))
    except OverflowError:
        return np.array(values, object)


class _Lookup:
    """The keys of the right side of a join, which are distinct, and either all text or all integers."""

    def __init__(self, keys: list[object]) -> None:
        if not keys:
            raise _NotPlain
        self.kind = type(keys[0])
        distinct = set(keys)
        if self.kind not in (str, int) or len(distinct) < len(keys):
            raise _NotPlain
        self._absent = next(number for number in count() if number not in distinct)
        self._keys = self.column(keys)

    def column(self, keys: Sequence[Any]) -> pa.Array:
        types = set(map(type, keys))
        if not types <= {self.kind, NoneType}:
            raise _NotPlain
        try:
            if self.kind is str:
                return arrow.text_column(keys)
            if NoneType in types:
                keys = [self._absent if key is None else key for key in keys]
            return arrow.number_column(np.fromiter(keys, np.int64, len(keys)))
        except (OverflowError, pa.ArrowCapacityError):
            raise _NotPlain from None

    def indexes(self, columns: list[pa.Array]) -> Integers:
        """Return the position of each key among the right ones, or their number if it has no match."""
        found = pc.index_in(pa.concat_arrays(columns), value_set=self._keys)
        unmatched = arrow.number_column(np.array([len(self._keys)], np.int32))[0]
        return arrow.numbers_of(pc.coalesce(found, unmatched))


class _Batch:
    """Rows as columns: one for each field of the group key, then one for each input of the reducers.

    A column of the left side is a list of chunks. One of the right side has a value for each right row, and None last.
    Raises _NotPlain if the right side is not plain.
    """

    def __init__(self, operator: ColumnarProject, table: JoinTable | None) -> None:
        self._aggregation = operator.aggregation
        self._key = operator.project.key
        self._codes = [_Codes() for _ in self._key.fields]
        self._fields = (*self._key.fields, *self._aggregation.inputs)
        self._converters: list[Callable[[Sequence[object]], np.ndarray]] = [codes.column for codes in self._codes]
        self._converters += [_value_column] * len(self._aggregation.inputs)
        self._added: frozenset[object] = frozenset()  # The names of the fields from the right side.
        self._right: dict[int, np.ndarray] = {}  # By index in `_fields`, like `_left`.
        self._lookup: _Lookup | None = None
        self._on: str | None = None
        self._right_rows = 0
        self._keeps_unmatched = False
        if operator.join is not None and table is not None:
            self._take_right_side(operator.join, table)
        self._left: dict[int, list[np.ndarray]] = {at: [] for at in range(len(self._fields)) if at not in self._right}
        self._join_keys: list[pa.Array] = []
        names = [self._fields[at] for at in self._left]
        if self._lookup is not None:
            names.insert(0, self._on)
        self._names = tuple(dict.fromkeys(names))
        self.rejected: list[object] = []  # Records that `pairs` has consumed, but not handled.

    def _take_right_side(self, join: BroadcastJoin, table: JoinTable) -> None:
        if not {dict}.issuperset(map(type, table.records)):
            raise _NotPlain
        keys = [key for key in table.keys if key is not None]
        rows = [row for key, row in zip(table.keys, table.records, strict=True) if key is not None]
        self._lookup = _Lookup(keys)
        self._added = table.merger.added_names
        self._right_rows = len(rows)
        self._on = join.spec.left.fields[0]
        self._keeps_unmatched = join.spec.how == "left"
        for at, name in enumerate(self._fields):
            if name in self._added:
                values = [*map(dict.get, rows, repeat(name)), None]
                self._right[at] = self._converters[at](values)

    def is_plain(self, record: Any) -> bool:
        if type(record) is not dict or not all(name in record for name in self._names):
            return False
        return self._lookup is None or type(record[self._on]) is self._lookup.kind

    def pairs(self, records: Iterator[Any]) -> Iterator[tuple[object, object]]:
        """Yield the pairs for the records up to one that is not plain, or until the groups prove to be small."""
        read = itemgetter(*self._names)
        has_no_clash = None
        if self._added:
            has_no_clash = self._added.isdisjoint
        rows = 0
        rows_max = _FIRST_BATCH_ROWS
        key_bytes = 0
        has_more = True
        while has_more:
            chunk = []
            for record in islice(records, _CHUNK_ROWS):
                if type(record) is dict and (has_no_clash is None or has_no_clash(record)):
                    try:
                        chunk.append(read(record))
                        continue
                    except KeyError:
                        pass
                self.rejected.append(record)
                break
            has_more = len(chunk) == _CHUNK_ROWS
            if chunk:
                columns = self._columns_of(chunk)
                try:
                    key_bytes += self._add(columns)
                    rows += len(chunk)
                except _NotPlain:
                    narrow = (dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True))
                    self.rejected[:0] = narrow
                    has_more = False
            task().progress()
            if rows and (rows >= rows_max or key_bytes >= _KEY_BYTES_MAX or not has_more):
                pairs, pays = self._take()
                yield from pairs
                rows = 0
                rows_max = _BATCH_ROWS
                key_bytes = 0
                has_more = has_more and pays

    def _columns_of(self, chunk: list[Any]) -> dict[str | None, Sequence[object]]:
        """Transpose the results of `itemgetter`, which are tuples only if it has several names."""
        if len(self._names) == 1:
            return {self._names[0]: chunk}
        return dict(zip(self._names, zip(*chunk, strict=True), strict=True))

    def _add(self, columns: dict[str | None, Sequence[object]]) -> int:
        """Add a chunk, or raise _NotPlain and add nothing. Return the size of its join keys."""
        keys = None
        if self._lookup is not None:
            keys = self._lookup.column(columns[self._on])
        converted = [self._converters[at](columns[self._fields[at]]) for at in self._left]
        for chunks, column in zip(self._left.values(), converted, strict=True):
            chunks.append(column)
        if keys is None:
            return 0
        self._join_keys.append(keys)
        return int(keys.nbytes)

    def _take_joined(self) -> list[np.ndarray]:
        """Return all columns of the joined rows, and empty the batch."""
        columns = {at: _concatenated(chunks) for at, chunks in self._left.items()}
        self._left = {at: [] for at in self._left}
        if self._lookup is not None:
            indexes = self._lookup.indexes(self._join_keys)
            self._join_keys = []
            if not self._keeps_unmatched:
                matched = np.flatnonzero(indexes < self._right_rows)
                indexes = indexes[matched]
                columns = {at: column[matched] for at, column in columns.items()}
            columns |= {at: column[indexes] for at, column in self._right.items()}
        return [columns[at] for at in range(len(self._fields))]

    def _take(self) -> tuple[Iterator[tuple[object, object]], bool]:
        """Empty the batch. Return its pairs, and whether the groups were large enough for partial results."""
        columns = self._take_joined()
        codes = columns[: len(self._codes)]
        values = columns[len(self._codes) :]
        if not len(codes[0]):
            return iter(()), True
        order = np.lexsort([column.astype(np.uint16) for column in codes])  # Stable. `_Codes` has at most 2**16 values.
        changes = [np.diff(column[order], prepend=-1) != 0 for column in codes]
        starts = np.flatnonzero(np.any(changes, axis=0))
        if len(starts) * _GROUP_ROWS_MIN > len(order):
            return zip(self._keys_of(codes), _projected(values), strict=False), False
        keys = self._keys_of([column[order[starts]] for column in codes])
        sorted_values = [column[order] for column in values]
        return self._partial_results(keys, sorted_values, bounds=[*starts, len(order)]), True

    def _partial_results(self, keys: Iterator[object], values: list[np.ndarray], bounds: list[int]) -> Iterator[Pair]:
        """Yield a pair for each group, whose rows lie between two consecutive `bounds`."""
        gather = self._aggregation.gather_columns
        for key, (start, end) in zip(keys, pairwise(bounds), strict=True):
            if values:
                yield key, gather(key, [column[start:end].tolist() for column in values])
            else:
                yield key, gather(key, [[None] * (end - start)])

    def _keys_of(self, columns: list[np.ndarray]) -> Iterator[object]:
        parts: list[Iterator[object]] = []
        for codes, column in zip(self._codes, columns, strict=True):
            values = list(codes)  # A value's code is its index.
            parts.append(map(values.__getitem__, column.tolist()))
        if self._key.is_tuple:
            return zip(*parts, strict=True)
        return parts[0]


def _projected(columns: list[np.ndarray]) -> Iterator[object]:
    """Return the value that `Project` would emit for each row."""
    lists: list[list[object]] = [column.tolist() for column in columns]
    if not lists:
        return repeat(None)
    if len(lists) == 1:
        return iter(lists[0])
    return zip(*lists, strict=True)


def _concatenated(chunks: list[np.ndarray]) -> np.ndarray:
    if len({chunk.dtype for chunk in chunks}) > 1:  # numpy would convert integers to floats.
        chunks = [chunk.astype(object) for chunk in chunks]
    return np.concatenate(chunks)
