"""A faster map side for `aggregate` with few groups, including a broadcast join directly before it.

    rows ─► tuples of the fields that are read ─► columns ─► join and group with Arrow and numpy ─► partial results

A lookup in a large dict, or an append to one of many lists, misses the CPU cache for every record. Whole columns avoid
that. This handles only the plain case: dicts with all the fields, simple keys, and numbers as values. At the first
record that differs, the task continues with the ordinary operators, which define the result and raise all errors.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from datetime import date
from itertools import chain, count, islice, pairwise, repeat
from operator import itemgetter, length_hint
from types import NoneType
from typing import Any

from jobrunner.dataset.grouping import Aggregation, Project
from jobrunner.dataset.joins import BroadcastJoin, JoinTable
from jobrunner.dataset.operators import Operator
from jobrunner.formats.lazy import arrow, np, pa, pc
from jobrunner.functions.context import task

_CHUNK_ROWS = 500  # Rows that become columns at once, while they are still in the CPU cache.
_FIRST_BATCH_ROWS, _BATCH_ROWS = 64_000, 256_000  # Rows that are joined and grouped at once.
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
    def functions(self) -> tuple[Any, ...]:
        if not self.join:
            return ()
        return self.join.functions

    def run(self, items: Iterator[Any]) -> Iterator[Any]:
        return chain.from_iterable(self._parts(items))

    def _parts(self, items: Iterator[Any]) -> Iterator[Iterator[Any]]:
        table = JoinTable(self.join) if self.join else None
        rest = list(islice(items, 1))
        try:
            batch = _Batch(self, table) if rest else None
        except _NotPlain:
            batch = None
        if batch is not None and batch.is_plain(rest[0]):
            # The record proves that the fields exist and the keys can match, which other tasks may have doubted.
            deque(self.project.run(iter([table.example_from(rest[0]) if table else rest[0]])), 0)
            yield batch.pairs(chain(rest, items))
            rest = batch.rejected + list(islice(items, 1))
        if rest:
            items = chain(rest, items)
            yield self.project.run(self.join.probe(table, items) if self.join and table else items)


class _Codes(dict[Any, int]):
    """Numbers for the values of one field of the group key."""

    bytes = 0

    def __missing__(self, value: Any) -> int:
        self.bytes += 128 + length_hint(value)
        if self.bytes > _KEY_BYTES_MAX:
            raise _NotPlain
        code = self[value] = len(self)
        return code

    def column(self, values: Sequence[Any]) -> Any:
        if not _KEY_TYPES.issuperset(map(type, values)):
            raise _NotPlain
        return np.fromiter(map(self.__getitem__, values), np.int64, len(values))


def _value_column(values: Sequence[Any]) -> Any:
    """Return an array whose `tolist` gives the same values."""
    types = set(map(type, values))
    if not types <= _VALUE_TYPES:
        raise _NotPlain
    try:
        return np.fromiter(values, np.int64 if types == {int} else float if types == {float} else object, len(values))
    except OverflowError:
        return np.array(values, object)


class _Lookup:
    """The keys of the right side of a join, which are distinct, and either all text or all integers."""

    def __init__(self, keys: list[Any]) -> None:
        self.kind = type(keys[0]) if keys else None
        distinct = set(keys)
        if self.kind not in (str, int) or len(distinct) < len(keys):
            raise _NotPlain
        self._absent = next(number for number in count() if number not in distinct)
        self._keys = self.column(keys)

    def column(self, keys: Sequence[Any]) -> Any:
        types = set(map(type, keys))
        if not types <= {self.kind, NoneType}:
            raise _NotPlain
        try:
            if self.kind is str:
                return arrow.text_column(keys)
            numbers = [self._absent if key is None else key for key in keys] if NoneType in types else keys
            return arrow.number_column(np.fromiter(numbers, np.int64, len(keys)))
        except (OverflowError, pa.ArrowCapacityError):
            raise _NotPlain from None

    def indexes(self, columns: list[Any]) -> Any:
        """Return the position of each key among the right ones, or their number if it has no match."""
        found = pc.index_in(pa.concat_arrays(columns), value_set=self._keys)
        return arrow.numbers_of(pc.coalesce(found, arrow.number_column(np.array([len(self._keys)], np.int32))[0]))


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
        self._converters: list[Callable[[Sequence[Any]], Any]] = [codes.column for codes in self._codes]
        self._converters += [_value_column] * len(self._aggregation.inputs)
        self._added = frozenset[Any]()
        self._right = dict[int, Any]()
        self._lookup: _Lookup | None = None
        self._on: str | None = None
        self._right_rows = 0
        self._keeps_unmatched = False
        if operator.join is not None and table is not None:
            self._take_right_side(operator.join, table)
        self._left: dict[int, list[Any]] = {at: [] for at in range(len(self._fields)) if at not in self._right}
        self._join_keys: list[Any] = []
        names = [*([self._on] if self._lookup else []), *(self._fields[at] for at in self._left)]
        self._names = tuple(dict.fromkeys(names))
        self.rejected: list[Any] = []  # Records that `pairs` has consumed, but not handled.

    def _take_right_side(self, join: BroadcastJoin, table: JoinTable) -> None:
        if not {dict}.issuperset(map(type, table.records)):
            raise _NotPlain
        keys = [key for key in table.keys if key is not None]
        rows = [row for key, row in zip(table.keys, table.records, strict=True) if key is not None]
        self._lookup, self._added, self._right_rows = _Lookup(keys), table.merger.added_names, len(rows)
        self._on = join.spec.left.fields[0]
        self._keeps_unmatched = join.spec.how == "left"
        for at, name in enumerate(self._fields):
            if name in self._added:
                self._right[at] = self._converters[at]([*map(dict.get, rows, repeat(name)), None])

    def is_plain(self, record: Any) -> bool:
        has_fields = type(record) is dict and all(name in record for name in self._names)
        return has_fields and (self._lookup is None or type(record[self._on]) is self._lookup.kind)

    def pairs(self, records: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
        """Yield the pairs for the records up to one that is not plain, or until the groups prove to be small."""
        read = itemgetter(*self._names)
        has_no_clash = self._added.isdisjoint if self._added else None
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
            columns = dict(zip(self._names, zip(*chunk, strict=True) if self._names[1:] else [chunk], strict=False))
            try:
                key_bytes += self._add(columns) if chunk else 0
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

    def _add(self, columns: dict[Any, Sequence[Any]]) -> int:
        """Add a chunk, or raise _NotPlain and add nothing. Return the size of its join keys."""
        keys = None
        if self._lookup:
            keys = self._lookup.column(columns[self._on])
        converted = [self._converters[at](columns[self._fields[at]]) for at in self._left]
        for chunks, column in zip(self._left.values(), converted, strict=True):
            chunks.append(column)
        if keys is None:
            return 0
        self._join_keys.append(keys)
        return int(keys.nbytes)

    def _take_joined(self) -> list[Any]:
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

    def _take(self) -> tuple[Iterator[tuple[Any, Any]], bool]:
        """Empty the batch. Return its pairs, and whether the groups were large enough for partial results."""
        columns = self._take_joined()
        codes = columns[: len(self._codes)]
        values = columns[len(self._codes) :]
        if not len(codes[0]):
            return iter(()), True
        order = np.lexsort([column.astype(np.uint16) for column in codes])  # Stable. `_Codes` has at most 2**16 values.
        starts = np.flatnonzero(np.any([np.diff(column[order], prepend=-1) != 0 for column in codes], axis=0))
        if len(starts) * _GROUP_ROWS_MIN > len(order):
            lists = [column.tolist() for column in values]
            inputs = zip(*lists, strict=True) if lists[1:] else lists[0] if lists else repeat(None)
            return zip(self._keys_of(codes), inputs, strict=False), False
        keys = self._keys_of([column[order[starts]] for column in codes])
        values = [column[order] for column in values]
        gather = self._aggregation.gather_columns
        groups = zip(keys, pairwise([*starts, len(order)]), strict=True)
        return (
            (key, gather(key, [column[start:end].tolist() for column in values] or [[None] * (end - start)]))
            for key, (start, end) in groups
        ), True

    def _keys_of(self, columns: list[Any]) -> Iterator[Any]:
        parts = [map(list(codes).__getitem__, one.tolist()) for codes, one in zip(self._codes, columns, strict=True)]
        if self._key.is_tuple:
            return zip(*parts, strict=True)
        return parts[0]


def _concatenated(chunks: list[Any]) -> Any:
    are_alike = len({chunk.dtype for chunk in chunks}) == 1  # numpy would convert integers to floats.
    return np.concatenate(chunks if are_alike else [chunk.astype(object) for chunk in chunks])
