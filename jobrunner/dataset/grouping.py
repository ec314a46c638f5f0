"""Operators on both sides of a shuffle by key: those of `aggregate`, `map_groups`, `distinct` and `sort`.

aggregate    Project ─► Aggregation (as the combine function) ─► shuffle ─► FinishAggregation
map_groups   ByKey or ByKeyThenOrder ─► shuffle ─► MapGroups
distinct     ByKey or ByValue ─► First() ─► shuffle ─► FirstOfGroups
sort         ByOrder ─► shuffle by range ─► Ungroup
"""

import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import msgspec

from jobrunner.dataset.keys import Key, KeyReader, as_row, frozen, sort_encoder
from jobrunner.dataset.operators import Apply, Group, Operator, Pair, positions, records_of
from jobrunner.errors import Fatal
from jobrunner.formats.lazy import object_reuse
from jobrunner.functions.context import task
from jobrunner.functions.reducers import BuiltinReducer, Collect, Count, Distinct, FieldReducer, Mean, Sum

if TYPE_CHECKING:
    import sqlite3

_CHUNK_VALUES = 2_048  # Values that are folded at once in a reduce task.
_CHUNK_RECORDS = 32  # Records that are unpickled at once.
_SET_VALUES_MAX = 200_000  # Distinct values of one group that are held in memory.


class Keyed(Operator, frozen=True):
    """An operator that reads a key of each record."""

    key: Key

    @property
    def functions(self) -> tuple[object, ...]:
        return self.key.functions


class ByKey(Keyed, frozen=True):
    def run(self, items: Iterator[object]) -> Iterator[Pair]:
        return self.key.pairs(items)


# --- distinct --------------------------------------------------------------------------------------------------------


class ByValue(Keyed, frozen=True):
    """Pairs whose keys may also be lists, dicts and other values that are not valid keys of a shuffle."""

    def run(self, items: Iterator[object]) -> Iterator[Pair]:
        return ((frozen(key), record) for key, record in self.key.pairs(items))


class FirstOfGroups(Operator, frozen=True):
    def run(self, items: Iterator[Group]) -> Iterator[object]:
        return (next(values) for _, values in items)


# --- sort ------------------------------------------------------------------------------------------------------------


class ByOrder(Keyed, frozen=True):
    """Pairs whose keys are in the order of `sort`. With `count`, only those that can be among the first `count`."""

    descending: bool | tuple[bool, ...] = False
    count: int = 0

    def run(self, items: Iterator[object]) -> Iterator[tuple[bytes, object]]:
        encode = sort_encoder(self.descending)
        pairs = ((encode(key), record) for key, record in self.key.pairs(items))
        if self.count:
            return self._smallest(pairs)
        return pairs

    def _smallest(self, pairs: Iterator[tuple[bytes, object]]) -> Iterator[tuple[bytes, object]]:
        kept: list[tuple[bytes, object]] = []
        bound = b"\xff"
        for key, record in pairs:
            if key < bound:
                kept.append((key, object_reuse.copy_if_mutable(record)))
                if len(kept) == 2 * self.count:
                    kept = sorted(kept, key=itemgetter(0))[: self.count]
                    bound, _ = kept[-1]
        yield from sorted(kept, key=itemgetter(0))[: self.count]


# --- map_groups ------------------------------------------------------------------------------------------------------


class ByKeyThenOrder(Keyed, frozen=True):
    """Pairs for a shuffle that sorts values. A value is the record's rank, in which ties are broken, and its pickle."""

    order: Key
    branch: int = 0

    @property
    def functions(self) -> tuple[object, ...]:
        return *self.key.functions, *self.order.functions

    def for_branch(self, branch: int) -> "ByKeyThenOrder":
        return msgspec.structs.replace(self, branch=branch)

    def run(self, items: Iterator[object]) -> Iterator[Pair]:
        from jobrunner.functions.pickling import RowPickler

        reader = KeyReader(self.order)
        encode = sort_encoder(False)
        dump = RowPickler().dump
        for (key, record), position in zip(self.key.pairs(items), positions(self.branch), strict=False):
            try:
                order = reader.read(record)
            except Exception as error:
                order = reader.recover(record, error)
            yield key, (encode(order) + position, dump(record))


class MapGroups(Apply, frozen=True):
    is_sorted: bool = False  # The values are those of ByKeyThenOrder.

    method = "map_groups"

    def apply(self, call: Callable[..., object], items: Iterator[Group]) -> Iterator[object]:
        from jobrunner.shuffle.kernels.groups import read_once

        for key, records in items:
            if self.is_sorted:
                records = read_once(_unpickled(iter(records)))
                records.key = key
            yield from self.several(call(key, records))

    def several(self, result: object) -> Iterable[object]:
        if isinstance(result, tuple):
            raise Fatal(f"map_groups: the function returned the tuple {result!r:.200}: yield it, or return a list")
        if as_row(result) is None:
            return records_of(result, self.method)
        return (result,)


def _unpickled(values: Iterator[tuple[bytes, bytes]]) -> Iterator[list[object]]:
    from jobrunner.functions.pickling import load_rows

    while data := b"".join(map(itemgetter(1), islice(values, _CHUNK_RECORDS))):
        yield load_rows(data)


# --- aggregate -------------------------------------------------------------------------------------------------------


class Project(Keyed, frozen=True):
    """Pairs of a key and the fields that the reducers read. If they read none, the value is None."""

    inputs: Key | None

    @property
    def fields_read(self) -> tuple[str, ...]:
        """The names of all fields that it reads, or none if it needs whole records."""
        names = self.key.fields
        if self.inputs is not None:
            names += self.inputs.fields
        if not self.key.fields or None in names:
            return ()
        return tuple(dict.fromkeys(map(str, names)))

    def run(self, items: Iterator[object]) -> Iterator[Pair]:
        keys = KeyReader(self.key)
        read_key = keys.read
        values = None
        read_value = None
        if self.inputs is not None:
            values = KeyReader(self.inputs)
            read_value = values.read
        value = None
        for record in items:
            try:
                key = read_key(record)
            except Exception as error:
                key = keys.recover(record, error)
                read_key = keys.read
            if read_value is not None:
                try:
                    value = read_value(record)
                except Exception as error:
                    assert values is not None
                    value = values.recover(record, error)
                    read_value = values.read
            yield key, value


class Partials(list[tuple[object, ...]]):
    """The partial results of a group, one for each reducer. Each is in a tuple, which is empty without values."""


class Aggregation(msgspec.Struct, frozen=True):
    """The reducers of one `aggregate` call, which also serve as its combine function."""

    names: tuple[str, ...]
    reducers: tuple[BuiltinReducer, ...]
    columns: tuple[int, ...]  # For each reducer, the index of its input.
    inputs: tuple[str | None, ...]  # The fields that the reducers read. None is the whole record.

    __jobrunner_functions__ = ()

    @classmethod
    def of(cls, named: dict[str, BuiltinReducer | Collect]) -> "Aggregation":
        inputs = tuple(dict.fromkeys(_input_of(one) for one in named.values() if not isinstance(one, Count)))
        columns = []
        for reducer in named.values():
            if isinstance(reducer, Count):
                columns.append(0)  # Every input has a value for each record.
            else:
                columns.append(inputs.index(_input_of(reducer)))
        reducers = tuple(map(_foldable, named.values()))
        return cls(names=tuple(named), reducers=reducers, columns=tuple(columns), inputs=inputs)

    @property
    def input_key(self) -> Key | None:
        if not self.inputs:
            return None
        return Key("aggregate", self.inputs, is_tuple=len(self.inputs) > 1)

    @property
    def __name__(self) -> str:
        return "aggregate"

    def __call__(self, key: object, values: Iterable[Any]) -> Iterator[tuple[object, Partials]]:
        values = list(values)
        if Partials in map(type, values):
            yield key, self._total(key, values)
        else:
            yield key, self.gather(key, values)

    def gather(self, key: object, values: list[Any]) -> Partials:
        """Return the partial results for values from `Project`. Raises Fatal."""
        if len(self.inputs) > 1:
            columns = list(map(list, zip(*values, strict=True)))
        else:
            columns = [values]
        return self.gather_columns(key, columns)

    def gather_columns(self, key: object, columns: list[list[object]]) -> Partials:
        """Like `gather`, with a list of values for each input, or one list of None if there are no inputs."""
        present: dict[int, list[object]] = {}
        partials = Partials()
        for reducer, column in zip(self.reducers, self.columns, strict=True):
            some = columns[column]
            if _input_of(reducer) is not None:
                if column not in present:
                    present[column] = [value for value in some if value is not None]
                some = present[column]
            if not some:
                partials.append(())
                continue
            try:
                partials.append((reducer.gather(some),))
            except TypeError as error:
                raise self._refuse(reducer, key, _first_refused(reducer, some), error) from None
        return partials

    def merge(self, key: object, left: Partials, right: Partials) -> None:
        """Add `right` to `left`. Raises Fatal."""
        for number, reducer in enumerate(self.reducers):
            if left[number] and right[number]:
                try:
                    left[number] = (reducer.merge(*left[number], *right[number]),)
                except TypeError as error:
                    raise self._refuse(reducer, key, right[number][0], error) from None
            elif right[number]:
                left[number] = right[number]

    def results(self, key: object, values: Iterable[object]) -> list[object]:
        """Return the result of each reducer. The shuffle may or may not have combined any of the values."""
        results = []
        for reducer, partial in zip(self.reducers, self._total(key, values), strict=True):
            if partial:
                results.append(reducer.finish(*partial))
            elif isinstance(reducer, _DistinctSet):
                results.append(0)
            else:
                results.append(None)
        return results

    def _total(self, key: object, values: Iterable[Any]) -> Partials:
        total: Partials | None = None
        for are_combined, run in groupby(values, Partials.__instancecheck__):
            if not are_combined:
                run = self._gathered(key, run)
            for partials in run:
                if total is None:
                    total = partials
                else:
                    self.merge(key, total, partials)
        assert total is not None
        return total

    def _gathered(self, key: object, values: Iterator[object]) -> Iterator[Partials]:
        while chunk := list(islice(values, _CHUNK_VALUES)):
            yield self.gather(key, chunk)

    def _refuse(self, reducer: BuiltinReducer, key: object, value: object, error: TypeError) -> Fatal:
        name = self.names[self.reducers.index(reducer)]
        field = _input_of(reducer)
        if isinstance(reducer, _DistinctSet):
            kind = "Distinct"
        else:
            kind = type(reducer).__name__
        argument = ""
        fix = ""
        if field is not None:
            argument = repr(field)
        if isinstance(reducer, Sum | Mean) and isinstance(value, str) and field:
            fix = f'; to read a CSV column as numbers, pass types={{"{field}": "int64"}} or "float64"'
        elif isinstance(reducer, FieldReducer) and field is None and (row := as_row(value)) is not None:
            example = next(iter(row), "x")
            fix = f'; name a field, as in {kind}("{example}")'
        found = f"{value!r:.200} of type {type(value).__name__}, in the group {key!r:.200}"
        return Fatal(f"aggregate: {name}={kind}({argument}) cannot take {found}: {error}{fix}")


def _input_of(reducer: object) -> str | None:
    if not isinstance(reducer, FieldReducer):
        return None
    return reducer.field


def _first_refused(reducer: BuiltinReducer, values: list[object]) -> object:
    for value in values:
        try:
            reducer.gather([values[0], value])
        except TypeError:
            return value
    return values[-1]


class FinishAggregation(Operator, frozen=True):
    """One row for each group. `key_names` has one name unless the key `is_tuple`."""

    aggregation: Aggregation
    key_names: tuple[str, ...]
    is_tuple: bool

    def run(self, items: Iterator[Group]) -> Iterator[dict[str, object]]:
        names = (*self.key_names, *self.aggregation.names)
        results = self.aggregation.results
        for key, values in items:
            if self.is_tuple:
                row = (*key, *results(key, values))
            else:
                row = (key, *results(key, values))
            yield dict(zip(names, row, strict=True))


def _foldable(reducer: BuiltinReducer | Collect) -> BuiltinReducer:
    """Replace the two reducers for which a job has special support in the shuffle."""
    if isinstance(reducer, Collect):
        return _Collected()
    if isinstance(reducer, Distinct):
        return _DistinctSet(reducer.field)
    return reducer


class _Collected(BuiltinReducer, frozen=True):
    def gather(self, values: list[object]) -> list[object]:
        return list(values)

    def merge(self, left: list[object], right: list[object]) -> list[object]:
        left += right
        return left


class _DistinctSet(FieldReducer, frozen=True):
    """Distinct(). A partial result is a list of encoded values, because a pickled set differs between processes."""

    def gather(self, values: list[object]) -> list[bytes]:
        from jobrunner.functions.keys import UnsupportedKey, encode_keys

        try:
            encoded = encode_keys(list(map(frozen, values)))
        except UnsupportedKey as error:
            raise TypeError(str(error)) from error
        return list(dict.fromkeys(encoded.to_pylist()))

    def merge(self, left: "list[bytes] | _SpillingSet", right: list[bytes]) -> "_SpillingSet":
        if not isinstance(left, _SpillingSet):
            left = _SpillingSet(left)
        left.update(right)
        return left

    def finish(self, partial: "list[bytes] | _SpillingSet") -> int:
        if isinstance(partial, _SpillingSet):
            return partial.count()
        return len(partial)


class _SpillingSet:
    """A set of bytes that moves to a temporary SQLite table whenever it grows large."""

    def __init__(self, values: Iterable[bytes]) -> None:
        self._values = set(values)
        self._database: sqlite3.Connection | None = None
        self._path = ""

    def update(self, values: Iterable[bytes]) -> None:
        self._values.update(values)
        if len(self._values) > _SET_VALUES_MAX:
            self._spill()

    def count(self) -> int:
        """Return the number of values, and release the table."""
        if self._database is None:
            return len(self._values)
        self._spill()
        (total,) = self._database.execute("SELECT count(*) FROM seen").fetchone()
        self._database.close()
        os.unlink(self._path)
        return int(total)

    def _spill(self) -> None:
        import sqlite3

        if self._database is None:
            descriptor, self._path = tempfile.mkstemp(dir=task().scratch_directory)
            os.close(descriptor)
            self._database = sqlite3.connect(self._path)
            self._database.executescript(
                "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; CREATE TABLE seen (v PRIMARY KEY) WITHOUT ROWID"
            )
        self._database.executemany("INSERT OR IGNORE INTO seen VALUES (?)", zip(sorted(self._values)))
        self._values.clear()
        task().progress()
