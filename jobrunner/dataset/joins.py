"""Joins.

    shuffle     right ─► JoinSide ─┐                      broadcast   right ─► Store ─┐ (to every task)
                left ──► JoinSide ─┴─► shuffle ─► Join                left ───► BroadcastJoin

In a shuffle join, the right records of a key arrive first. They are buffered, on disk if they are many, and the left
records stream past them. So memory is bounded even if both sides are large for one key.

Unmatched rows need the other side's field names, and the check for text keys against numbers needs both sides' types.
Each map task therefore sends a summary to every reduce task, under the key None, which no record has in this shuffle.
"""

import tempfile
from collections.abc import Callable, Iterable, Iterator
from datetime import date
from functools import cached_property
from itertools import chain, islice
from numbers import Number
from types import NoneType
from typing import IO, Any, Literal

import msgspec

from jobrunner.dataset.keys import Key, KeyReader, as_row
from jobrunner.dataset.operators import Operator
from jobrunner.errors import Fatal
from jobrunner.functions.context import refute, suspect, task

How = Literal["inner", "left", "outer"]
Kind = tuple[int, str]  # The index of an element in a tuple key, or -1 for the key itself, and its kind of value.
Match = tuple[Any, dict[Any, Any] | None]  # A right record, and the fields that it adds to a row if it is one.

_NULL_KEY = (None,)  # The shuffle key of records that join nothing.
_PLAIN_KEYS = frozenset({NoneType, int, str, bytes})  # A dict finds these exactly if the shuffle would.
_TEXT, _NOT_TEXT = "text", ("a number", "a date")
_FIELDS_MAX = 10_000
_CHUNK_MATCHES = 32
_HELD_BYTES_MAX = 2 << 20  # Pickled size of the right records of one key that stay in memory.


class JoinSpec(msgspec.Struct, frozen=True):
    left: Key
    right: Key
    how: How
    suffix: str | None
    left_fields: tuple[Any, ...] = ()  # These two apply if a side has no records to take its fields from.
    right_fields: tuple[Any, ...] = ()

    @property
    def shared(self) -> tuple[str | None, ...]:
        """The key fields that have the same name on both sides. They appear once in the result."""
        return tuple(left for left, right in zip(self.left.fields, self.right.fields, strict=False) if left == right)


class Summary(msgspec.Struct):
    """What some records of one side look like."""

    fields: dict[Any, None] = {}  # Of the rows, in order of appearance.
    kinds: set[Kind] = set()
    has_other_records: bool = False  # Some records are not rows.

    def add_record(self, record: Any) -> None:
        row = as_row(record)
        if row is None:
            self.has_other_records = True
        elif not row.keys() <= self.fields.keys():
            self.add_fields(row)

    def add_fields(self, names: Iterable[Any]) -> None:
        self.fields.update(dict.fromkeys(names))
        if len(self.fields) > _FIELDS_MAX:
            raise Fatal(
                f"join: the rows have more than {_FIELDS_MAX} different field names; nest such data in one field"
            )

    def packed(self) -> tuple[Any, ...]:
        """Return a form whose pickle is the same in every attempt."""
        return tuple(self.fields), sorted(self.kinds), self.has_other_records

    def add_packed(self, packed: tuple[Any, ...]) -> None:
        self.add_fields(packed[0])
        self.kinds.update(packed[1])
        self.has_other_records |= packed[2]

    @property
    def has_only_other_records(self) -> bool:
        return self.has_other_records and not self.fields


class _KeyTypes:
    """A check for null keys, which passes the kinds of values in each new type of key to `on_kinds`."""

    def __init__(self, on_kinds: Callable[[set[Kind]], None]) -> None:
        self._on_kinds = on_kinds
        self._are_null: dict[Any, bool] = {}

    def is_null(self, key: Any) -> bool:
        """Return whether the key is None, or a tuple that contains None."""
        types = tuple(map(type, key)) if isinstance(key, tuple) else type(key)
        if types not in self._are_null:
            elements = list(enumerate(types)) if isinstance(types, tuple) else [(-1, types)]
            self._are_null[types] = any(kind is NoneType for _, kind in elements)
            self._on_kinds({(index, _kind_of(kind)) for index, kind in elements if kind is not NoneType})
        return self._are_null[types]


def _kind_of(kind: type) -> str:
    if issubclass(kind, str):
        return _TEXT
    if issubclass(kind, date) or kind.__name__ == "datetime64":
        return "a date"
    return "a number" if issubclass(kind, Number) else "other"


def _type_errors(spec: JoinSpec, left: set[Kind], right: set[Kind]) -> Iterator[tuple[str, bool]]:
    """Yield the message for each part of the key that can have the wrong type, and whether the left keys disprove it.

    A part is skipped if the left keys neither prove nor disprove it.
    """
    for index in sorted({index for index, _ in right}):
        lefts, rights = ({kind for at, kind in side if at == index} for side in (left, right))
        if rights == {_TEXT}:
            wrong, found, text_key = set(_NOT_TEXT), "a number or date on the left and text on the right", spec.right
        elif rights <= set(_NOT_TEXT):
            wrong, found, text_key = {_TEXT}, f"text on the left and {max(rights)} on the right", spec.left
        else:
            continue
        field = text_key.fields[index] if -1 <= index < len(text_key.fields) and text_key.fields else "FIELD"
        name = "the key" if field == "FIELD" else f"the key {field!r}"
        fix = f'read a CSV column as numbers with types={{"{field}": "int64"}}, or convert one side with map()'
        if lefts & (wrong | rights):
            yield f"join: {name} is {found}, so nothing would match; {fix}", bool(lefts & rights)


class _Merger:
    """The records that a join emits. Raises Fatal if field names clash."""

    def __init__(self, spec: JoinSpec, left: Summary, right: Summary) -> None:
        self._shared, self._left, self._right = spec.shared, left, right
        for side, expected in ((left, spec.left_fields), (right, spec.right_fields)):
            if not (side.fields or side.has_other_records):
                side.add_fields(expected)
        clashes = [name for name in right.fields if name in left.fields and name not in self._shared]
        if clashes and spec.suffix is None:
            raise _clash(clashes)
        self._renames = {name: f"{name}{spec.suffix}" for name in clashes}
        if taken := [name for name in self._renames.values() if name in left.fields or name in right.fields]:
            raise Fatal(f"join: suffix={spec.suffix!r} makes the name {taken[0]!r}, which is taken; choose another")
        self._right_nulls = self.added_fields(right.fields)
        self.added_names = frozenset(self._right_nulls)

    def added_fields(self, row: dict[Any, Any]) -> dict[Any, Any]:
        """Return the fields that a right row adds to a left one."""
        added = self._renamed(row) if self._renames else row.copy()
        for name in self._shared:
            added.pop(name, None)
        return added

    def match_of(self, right: Any) -> Match:
        row = as_row(right)
        return right, None if row is None else self.added_fields(row)

    def matched(self, left: Any, matches: Iterable[Match]) -> Iterator[Any]:
        row = as_row(left)
        for right, added in matches:
            yield (left, right) if row is None or added is None else self.merged(row, added)

    def only_left(self, left: Any) -> Any:
        row = as_row(left)
        if row is None or self._right.has_only_other_records:
            return left, None
        return self.merged(row, self._right_nulls)

    def only_right(self, right: Any) -> Any:
        row = as_row(right)
        if row is None or self._left.has_only_other_records:
            return None, right
        return self._left.fields | self._renamed(row)

    def _renamed(self, row: dict[Any, Any]) -> dict[Any, Any]:
        return {self._renames.get(name, name): value for name, value in row.items()}

    def merged(self, row: dict[Any, Any], added: dict[Any, Any]) -> dict[Any, Any]:
        if not self.added_names.isdisjoint(row):
            raise _clash([name for name in self._right_nulls if name in row])
        return row | added


def _clash(names: list[Any]) -> Fatal:
    fields = f"field{'s' * (len(names) > 1)} {', '.join(map(repr, names)):.500}"
    return Fatal(f'join: both sides have the {fields}; pass suffix="_right" to rename those of the right side')


# --- shuffle join ----------------------------------------------------------------------------------------------------


class _Right(list[Any]):
    """A list of one right record. Left records are not wrapped, because the shuffle is fastest with flat values."""


class JoinSide(Operator, frozen=True):
    """Pairs of a key and a record, followed by the task's summary."""

    key: Key
    is_left: bool
    keeps_unmatched: bool

    @property
    def functions(self) -> tuple[Any, ...]:
        return self.key.functions

    def run(self, items: Iterator[Any]) -> Iterator[Any]:
        summary, is_left = Summary(), self.is_left
        is_null, known = _KeyTypes(summary.kinds.update).is_null, summary.fields.keys()
        for key, record in self.key.pairs(items):
            if type(record) is not dict or not record.keys() <= known:
                summary.add_record(record)
            if not is_null(key):
                yield key, record if is_left else _Right((record,))
            elif self.keeps_unmatched:
                yield _NULL_KEY, record if is_left else _Right((record,))
        yield None, (is_left, summary.packed())


class Join(Operator, frozen=True):
    spec: JoinSpec

    has_headers = True

    def run(self, items: Iterator[Any]) -> Iterator[Any]:
        right, left = sides = Summary(), Summary()
        key, headers = next(items)
        assert key is None, key
        for is_left, packed in headers:
            sides[is_left].add_packed(packed)
        for message, is_disproved in _type_errors(self.spec, left.kinds, right.kinds):
            if not is_disproved:
                raise Fatal(message)
        merger = _Merger(self.spec, left, right)
        for key, values in items:
            if type(key) is tuple and len(key) == 1 and key[0] is None:
                yield from (merger.only_right(*one) if type(one) is _Right else merger.only_left(one) for one in values)
            else:
                yield from self._join_group(merger, values)

    def _join_group(self, merger: _Merger, values: Iterable[Any]) -> Iterator[Any]:
        matches, earlier, has_left = list[Match](), None, False
        for record in values:
            if type(record) is _Right:
                if len(matches) == _CHUNK_MATCHES:
                    earlier = earlier or _Spool()
                    earlier.add(matches)
                    matches = []
                matches.append(merger.match_of(*record))
            elif matches:
                has_left = True
                yield from merger.matched(record, chain(earlier, matches) if earlier else matches)
            elif self.spec.how != "inner":
                yield merger.only_left(record)
        if self.spec.how == "outer" and not has_left:
            yield from (merger.only_right(right) for right, _ in chain(earlier or (), matches))
        if earlier:
            earlier.close()


class _Spool:
    """A list that can be iterated repeatedly, and whose end is in a temporary file if it is large."""

    def __init__(self) -> None:
        from jobrunner.functions.pickling import RowPickler

        self._dump = RowPickler().dump
        self._held: list[Any] = []
        self._bytes = 0
        self._file: IO[bytes] | None = None

    def add(self, items: list[Any]) -> None:
        data = self._dump(items)
        self._bytes += len(data)
        if self._bytes <= _HELD_BYTES_MAX:
            self._held += items
            return
        self._file = self._file or tempfile.TemporaryFile(dir=task().scratch_directory)  # noqa: SIM115 - see close()
        self._file.write(len(data).to_bytes(8, "little") + data)

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(self._chunks())

    def _chunks(self) -> Iterator[list[Any]]:
        from jobrunner.functions.pickling import load_rows

        yield self._held
        if self._file is not None:
            self._file.seek(0)
            while size := self._file.read(8):
                yield from load_rows(self._file.read(int.from_bytes(size, "little")))
                task().progress()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


# --- broadcast join --------------------------------------------------------------------------------------------------


class Summarize(Operator, frozen=True):
    """One record, which lists the field names."""

    def run(self, items: Iterator[Any]) -> Iterator[Any]:
        summary = Summary()
        for record in items:
            summary.add_record(record)
        yield summary.packed()


class BroadcastJoin(Operator, frozen=True):
    """An inner or left join with records that every task holds in memory.

    `edges` are the positions, among the stage's broadcast edges, of those that carry the right records. With a suffix,
    `summary_edges` carry the left side's `Summarize`, since a name clashes if any left row has it. If the next
    operator reads only certain fields, they are `wanted`, and the results may lack the others.
    """

    spec: JoinSpec
    edges: tuple[int, ...]
    summary_edges: tuple[int, ...] = ()
    wanted: tuple[str, ...] = ()

    @property
    def functions(self) -> tuple[Any, ...]:
        return *self.spec.left.functions, *self.spec.right.functions

    def run(self, items: Iterator[Any]) -> Iterator[Any]:
        table, reader = _Table(self), KeyReader(self.spec.left)
        first = list(islice(items, 1))
        table.index(as_row(first[0]) if first else None)
        read, find, is_confirmed, keeps_unmatched = reader.read, table.rows.get, False, self.spec.how == "left"
        has_no_clash = table.merger.added_names.isdisjoint
        for record in chain(first, items):
            try:
                key = read(record)
                matches = find(key)
            except Exception as error:
                key, read = reader.recover(record, error), reader.read
                yield from table.join(key, record)
                continue
            if matches is not None and is_confirmed and type(record) is dict and has_no_clash(record):
                for added in matches:
                    yield record | added
            elif matches is not None or type(key) not in table.settled_types:
                is_confirmed = is_confirmed or matches is not None
                yield from table.join(key, record)
            elif keeps_unmatched:
                yield table.merger.only_left(record)


class _Table:
    """The right side of a broadcast join.

    `rows` has the added fields of the right rows by key, and is empty unless all right records are rows. If a key of
    one of the `settled_types` is not in `rows`, it has no match, and says nothing new about the left side's types.
    """

    def __init__(self, join: BroadcastJoin) -> None:
        self._join, self._right, left = join, Summary(), Summary()
        for packed in _broadcast(join.summary_edges):
            left.add_packed(packed)
        self._left_types = _KeyTypes(self._check_types)
        self.settled_types: set[type] = set()
        records = list(_broadcast(join.edges))
        keys = self._keys_of(records)
        if {dict}.issuperset(map(type, records)):
            self._right.add_fields(chain.from_iterable(records))
        else:
            for record in records:
                self._right.add_record(record)
        self.merger = _Merger(join.spec, left, self._right)
        self._keys, self._records = keys, records
        self.rows: dict[Any, list[dict[Any, Any]]] = {}

    def index(self, left_example: dict[Any, Any] | None) -> None:
        """Fill `rows`. It keeps all fields if a wanted one may be a mistake, because the error lists them."""
        if self._right.has_other_records:
            return
        wanted, added = self._join.wanted, self.merger.added_names
        if wanted and left_example and all(name in left_example or name in added for name in wanted):
            self.rows = self._narrow_rows([name for name in wanted if name in added])
        self.rows = self.rows or self._by_key(self._added_fields)

    def _narrow_rows(self, names: list[str]) -> dict[Any, list[dict[Any, Any]]]:
        """Return a table in which equal rows are one object, so that it fits the CPU's cache. Empty if unsuitable."""
        records = self._records
        if self._join.spec.suffix is not None or not {dict}.issuperset(map(type, records)):
            return {}
        columns = [[record.get(name) for record in records] for name in names]
        if not _PLAIN_KEYS.issuperset(map(type, chain.from_iterable(columns))):
            return {}
        rows = list(zip(*columns, strict=True)) if names else [()] * len(records)
        shared = {row: [dict(zip(names, row, strict=True))] for row in set(rows)}
        table = dict(zip(self._keys, map(shared.__getitem__, rows), strict=True))
        table.pop(None, None)
        return table if len(table) + self._keys.count(None) == len(records) else {}  # Unless keys repeat.

    def join(self, key: Any, left: Any) -> Iterable[Any]:
        """Return the results for any left record."""
        if type(key) in _PLAIN_KEYS and not self._right.has_other_records:
            self.settled_types.add(type(key))
        key = None if self._left_types.is_null(key) else _lookup_key(key)
        row = as_row(left)
        if row is not None and (added := self.rows.get(key)):
            return [self.merger.merged(row, fields) for fields in added]
        if (row is None or self._right.has_other_records) and (matches := self._matches.get(key)):
            return self.merger.matched(left, matches)
        return [self.merger.only_left(left)] if self._join.spec.how == "left" else ()

    @cached_property
    def _matches(self) -> dict[Any, list[Match]]:
        return self._by_key(self.merger.match_of)

    def _added_fields(self, record: Any) -> dict[Any, Any]:
        return self.merger.added_fields(record if type(record) is dict else as_row(record) or {})

    def _by_key(self, convert: Callable[[Any], Any]) -> dict[Any, list[Any]]:
        table: dict[Any, list[Any]] = {}
        for key, value in zip(self._keys, map(convert, self._records), strict=True):
            if key in table:
                table[key].append(value)
            else:
                table[key] = [value]
        table.pop(None, None)
        return table

    def _keys_of(self, records: list[Any]) -> list[Any]:
        """Return the keys for the table, with None for those that join nothing."""
        is_null = _KeyTypes(self._right.kinds.update).is_null
        keys = [key for key, _ in self._join.spec.right.pairs(iter(records))]
        examples = dict(zip(map(type, keys), keys, strict=True))
        if examples.keys() <= _PLAIN_KEYS:
            for key in examples.values():
                is_null(key)
            return keys
        return [None if is_null(key) else _lookup_key(key) for key in keys]

    def _check_types(self, kinds: set[Kind]) -> None:
        for message, is_disproved in _type_errors(self._join.spec, kinds, self._right.kinds):
            (refute if is_disproved else suspect)(message)


def _broadcast(edges: tuple[int, ...]) -> Iterator[Any]:
    readers = list(task().broadcasts.values())
    return (record for edge in edges for _, record in readers[edge]())


def _lookup_key(key: Any) -> Any:
    """Return a key under which a dict matches what a shuffle would, also for NaN. Raises UnsupportedKey."""
    if type(key) in _PLAIN_KEYS or (type(key) is tuple and _PLAIN_KEYS.issuperset(map(type, key))):
        return key
    from jobrunner.functions.keys import normalize_key

    return normalize_key(key)
