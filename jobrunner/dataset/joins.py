"""Joins.

    shuffle     right ─► JoinSide ─┐                      broadcast   right ─► Store ─┐ (to every task)
                left ──► JoinSide ─┴─► shuffle ─► Join                left ───► BroadcastJoin

In a shuffle join, the right records of a key arrive first. They are buffered, on disk if they are many, and the left
records stream past them. So memory is bounded even if both sides are large for one key.

Unmatched rows need the other side's field names, and the check for keys that cannot match needs both sides' types.
Each map task therefore sends a summary to every reduce task, under the key None, which no record has in this shuffle.
A side without records has the fields that the plan expects, or else those of the records that its last filters dropped.
"""

import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import date, datetime
from functools import cached_property
from itertools import chain, islice
from numbers import Number
from types import NoneType
from typing import IO, Any, Literal

import msgspec

from jobrunner.dataset.keys import Key, KeyReader, as_row
from jobrunner.dataset.operators import Operator
from jobrunner.errors import Fatal
from jobrunner.formats.lazy import object_reuse
from jobrunner.functions.context import refute, suspect, task

How = Literal["inner", "left", "outer"]
Kind = tuple[int, str]  # The index of an element in a tuple key, or -1 for the key itself, and its kind of value.
Match = tuple[Any, dict[Any, Any] | None]  # A right record, and the fields that it adds to a row if it is one.

_NULL_KEY = (None,)  # The shuffle key of records that join nothing.
_PLAIN_KEYS = frozenset({NoneType, int, str, bytes})  # A dict finds these exactly if the shuffle would.
_KINDS: dict[type, str] = {str: "text", bytes: "bytes", Number: "a number", datetime: "a datetime", date: "a date"}
_OTHER = "other"
_FIELDS_MAX = 10_000
_DROPPED_FIELDS_MAX = 500
_CHUNK_BYTES = 64 << 10  # Pickles that are loaded at once.
_HELD_BYTES_MAX = 2 << 20  # Pickled size of the right records of one key that stay in memory.


class JoinSpec(msgspec.Struct, frozen=True):
    left: Key
    right: Key
    how: How
    suffix: str | None
    left_fields: tuple[Any, ...] | None = None  # These two apply if a side has no records to take its fields from.
    right_fields: tuple[Any, ...] | None = None
    copies: bool = False  # A user's function receives the results and may modify them, so they must share no values.

    @property
    def name(self) -> str:
        """The join's name in messages."""
        return self.left.method.partition(",")[0]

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

    def add_packed(self, packed: Sequence[Any]) -> None:
        self.add_fields(packed[0])
        self.kinds.update(packed[1])
        self.has_other_records |= packed[2]

    @property
    def has_only_other_records(self) -> bool:
        return self.has_other_records and not self.fields

    @property
    def is_empty(self) -> bool:
        return not (self.fields or self.has_other_records)


class _Dropped(list[Any]):
    """The packed summary of a task's records, in their place, if its filters have dropped them all."""


class Filtered(Operator, frozen=True):
    """The filters at the end of a side whose fields the plan does not know."""

    filters: tuple[Operator, ...]

    @property
    def functions(self) -> tuple[Any, ...]:
        return tuple(function for one in self.filters for function in one.functions)

    def start(self, items: Iterator[Any], closings: list[Iterator[Any]]) -> Iterator[Any]:
        summary = Summary()
        first = list[Any]()

        def until_one_is_kept(records: Iterator[Any]) -> Iterator[Any]:
            for record in records:
                if record is not None and len(summary.fields) < _DROPPED_FIELDS_MAX:  # None often means "unparsable".
                    summary.add_record(record)
                yield record
                if first:
                    return

        def result(kept: Iterator[Any]) -> Iterator[Iterable[Any]]:
            first.extend(islice(kept, 1))
            yield chain(first, kept) if first else [_Dropped(summary.packed())]

        items = chain(until_one_is_kept(items), items)
        for one in self.filters:
            items = one.start(items, closings)
        return chain.from_iterable(result(items))


class _KeyTypes:
    """A check for null keys, which passes the kinds of values in each new type of key to `on_kinds`."""

    def __init__(self, on_kinds: Callable[[set[Kind]], None]) -> None:
        self._on_kinds = on_kinds
        self._are_null: dict[Any, bool | None] = {}  # By the key's types. None: it depends on the value.

    def is_null(self, key: Any) -> bool:
        """Return whether the key is None, or a tuple that contains None. numpy's NaT counts as None."""
        types = tuple(map(type, key)) if isinstance(key, tuple) else type(key)
        if types not in self._are_null:
            elements = list(enumerate(types)) if isinstance(types, tuple) else [(-1, types)]
            may_be_nat = any(kind.__name__ == "datetime64" for _, kind in elements)
            self._are_null[types] = any(kind is NoneType for _, kind in elements) or (None if may_be_nat else False)
            self._on_kinds({(at, _kind_of(kind)) for at, kind in elements if kind is not NoneType})
        if (is_null := self._are_null[types]) is not None:
            return is_null
        plain = _lookup_key(key)
        return None in plain if isinstance(plain, tuple) else plain is None


def _kind_of(kind: type) -> str:
    """Return the name of the values that a value of this type can equal."""
    if kind.__name__ == "datetime64":
        return _KINDS[datetime]
    return next((name for base, name in _KINDS.items() if issubclass(kind, base)), _OTHER)


def _type_errors(spec: JoinSpec, left: set[Kind], right: set[Kind]) -> Iterator[tuple[str, bool]]:
    """Yield the message for each way in which no keys might be equal, and whether these left keys disprove it.

    The messages do not depend on the left keys, of which each task of a broadcast join sees only some.
    """
    left_are_tuples, right_are_tuples = ({index >= 0 for index, _ in side} for side in (left, right))
    if left and len(right_are_tuples) == 1:
        found = "on the right but not on the left" if True in right_are_tuples else "on the left but not on the right"
        message = f"{spec.name}: the key is a tuple {found}, so nothing would match; a list of fields gives a tuple"
        yield message, right_are_tuples <= left_are_tuples
    for index in sorted({index for index, _ in right}):
        lefts, rights = ({kind for at, kind in side if at == index} for side in (left, right))
        if not lefts or _OTHER in rights:
            continue
        fields = (spec.right if _KINDS[str] in rights else spec.left).fields
        field = fields[index] if fields and index < len(fields) else "FIELD"
        name = "the key" if field == "FIELD" else f"the key {field!r}"
        found = f"{name} is {' or '.join(sorted(rights))} on the right but not on the left, so nothing would match"
        fix = f'convert one side with map(), or read a CSV column as numbers with types={{"{field}": "int64"}}'
        yield f"{spec.name}: {found}; {fix}", bool(lefts & {*rights, _OTHER})


class _Merger:
    """The records that a join emits. Raises Fatal if field names clash."""

    def __init__(self, spec: JoinSpec, left: Summary, right: Summary, dropped: dict[str, Summary]) -> None:
        """`dropped` summarizes what the filters of the "left" and the "right" side have dropped."""
        self._name = spec.name
        self._shared = spec.shared
        self._left = left
        self._right = right
        self._copies = spec.copies
        self._is_right_empty = right.is_empty
        self._unknown = set[str]()
        has_both_sides = not (left.is_empty or right.is_empty)
        for name, side, expected in (("left", left, spec.left_fields), ("right", right, spec.right_fields)):
            if side.is_empty:
                side.add_packed(dropped[name].packed() if expected is None else (expected, (), False))
                if side.is_empty and expected is None:
                    self._unknown.add(name)
        clashes = [name for name in right.fields if name in left.fields and name not in self._shared]
        if clashes and spec.suffix is None and has_both_sides:
            raise self._clash(clashes)
        self._renames = {name: f"{name}{spec.suffix}" for name in clashes if spec.suffix}
        if taken := [name for name in self._renames.values() if name in left.fields or name in right.fields]:
            raise Fatal(f"join: suffix={spec.suffix!r} makes the name {taken[0]!r}, which is taken; choose another")
        self._right_nulls = self.added_fields(right.fields)
        self.added_names = frozenset(self._right_nulls)

    def added_fields(self, row: dict[Any, Any]) -> dict[Any, Any]:
        """Return the fields that a right row adds to a left one."""
        if self._renames:
            added = self._renamed(row)
        else:
            added = row.copy()
        for name in self._shared:
            added.pop(name, None)
        return added

    def match_of(self, right: Any) -> Match:
        row = as_row(right)
        return right, None if row is None else self.added_fields(row)

    def matched(self, left: Any, matches: Iterable[Match]) -> Iterator[Any]:
        row = as_row(left)
        copy = object_reuse.copy_if_mutable
        copies_right = self._copies
        copies_left = copies_right and not (isinstance(matches, list) and len(matches) == 1)
        for right, added in matches:
            if row is None or added is None:
                yield copy(left) if copies_left else left, copy(right) if copies_right else right
            else:
                own_row = _with_own_values(row) if copies_left else row
                yield self.merged(own_row, _with_own_values(added) if copies_right else added)

    def only_left(self, left: Any) -> Any:
        row = as_row(left)
        if row is None or self._right.has_only_other_records:
            return left, None
        if "right" in self._unknown:
            self._warn_of_unknown_fields("right")
        if self._is_right_empty:  # Assumed fields must neither fail the job nor replace a value.
            return row | self._right_nulls | row
        return self.merged(row, self._right_nulls)

    def only_right(self, right: Any) -> Any:
        row = as_row(right)
        if row is None or self._left.has_only_other_records:
            return None, right
        if "left" in self._unknown:
            self._warn_of_unknown_fields("left")
        return self._left.fields | self._renamed(row)

    def _warn_of_unknown_fields(self, side: str) -> None:
        self._unknown.remove(side)
        found = f"the {side} side has no records, so its fields are unknown and missing from the result"
        task().warnings.add(f"{self._name}: {found}; list them in {side}_fields=")

    def _renamed(self, row: dict[Any, Any]) -> dict[Any, Any]:
        return {self._renames.get(name, name): value for name, value in row.items()}

    def merged(self, row: dict[Any, Any], added: dict[Any, Any]) -> dict[Any, Any]:
        if not self.added_names.isdisjoint(row):
            raise self._clash([name for name in self._right_nulls if name in row])
        return row | added

    def _clash(self, names: list[Any]) -> Fatal:
        fields = f"field{'s' * (len(names) > 1)} {', '.join(map(repr, names)):.500}"
        fix = 'pass suffix="_right" to rename those of the right side'
        return Fatal(f"{self._name}: both sides have the {fields}; {fix}")


def _is_flat(row: dict[Any, Any]) -> bool:
    return object_reuse.IMMUTABLE.issuperset(map(type, row.values()))


def _with_own_values(row: dict[Any, Any]) -> dict[Any, Any]:
    if _is_flat(row):
        return row
    return {name: object_reuse.copy_if_mutable(value) for name, value in row.items()}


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
        summary = Summary()
        is_left = self.is_left
        is_null = _KeyTypes(summary.kinds.update).is_null
        known = summary.fields.keys()
        first = list(islice(items, 1))
        if first and type(first[0]) is _Dropped:
            yield None, (is_left, first[0])
            return
        for key, record in self.key.pairs(chain(first, items)):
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
        left = Summary()
        right = Summary()
        dropped = defaultdict[str, Summary](Summary)
        key, headers = next(items)
        assert key is None, key
        for is_left, packed in headers:
            if type(packed) is _Dropped:
                dropped["left" if is_left else "right"].add_packed(packed)
            else:
                (left if is_left else right).add_packed(packed)
        for message, is_disproved in _type_errors(self.spec, left.kinds, right.kinds):
            if not is_disproved:
                raise Fatal(message)
        merger = _Merger(self.spec, left, right, dropped)
        matches = _Spool()
        for key, values in items:
            if type(key) is tuple and len(key) == 1 and key[0] is None:
                yield from (merger.only_right(*one) if type(one) is _Right else merger.only_left(one) for one in values)
            else:
                yield from self._join_group(merger, values, matches)

    def _join_group(self, merger: _Merger, values: Iterable[Any], matches: "_Spool") -> Iterator[Any]:
        held = matches.held
        has_left = False
        for record in values:
            if type(record) is _Right:
                matches.add(merger.match_of(*record))
            elif held:
                has_left = True
                yield from merger.matched(record, matches if matches.has_file else held)
            elif self.spec.how != "inner":
                yield merger.only_left(record)
        if self.spec.how == "outer" and not has_left:
            yield from (merger.only_right(right) for right, _ in matches)
        matches.clear()


class _Spool:
    """A list that can be iterated repeatedly. Its start is `held`, and the rest is in a temporary file."""

    def __init__(self) -> None:
        from jobrunner.functions.pickling import RowPickler

        self.held: list[Any] = []
        self.has_file = False
        self._dump = RowPickler().dump
        self._bytes = 0
        self._unwritten = bytearray()
        self._file: IO[bytes] | None = None

    def add(self, item: Any) -> None:
        data = self._dump(item) if self.held else b""  # Most keys have one record, whose size does not matter.
        self._bytes += len(data)
        if self._bytes <= _HELD_BYTES_MAX:
            self.held.append(item)
            return
        self.has_file = True
        self._unwritten += data
        if len(self._unwritten) >= _CHUNK_BYTES:
            self._write()

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(self._chunks())

    def clear(self) -> None:
        self.held.clear()
        self._bytes = 0
        if self.has_file:
            self._write().close()
            self.has_file = False
            self._file = None

    def _write(self) -> IO[bytes]:
        self._file = self._file or tempfile.TemporaryFile(dir=task().scratch_directory)  # noqa: SIM115 - see clear()
        if self._unwritten:
            self._file.writelines((len(self._unwritten).to_bytes(8, "little"), self._unwritten))
            self._unwritten.clear()
        return self._file

    def _chunks(self) -> Iterator[list[Any]]:
        from jobrunner.functions.pickling import load_rows

        yield self.held
        if self.has_file:
            file = self._write()
            file.seek(0)
            while size := file.read(8):
                yield load_rows(file.read(int.from_bytes(size, "little")))
                task().progress()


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
        return self.probe(JoinTable(self), items)

    def probe(self, table: "JoinTable", items: Iterator[Any]) -> Iterator[Any]:
        reader = KeyReader(self.spec.left)
        first = list(islice(items, 1))
        table.index(as_row(first[0]) if first else None)
        read = reader.read
        find = table.rows.get
        is_confirmed = False
        keeps_unmatched = self.spec.how == "left"
        has_no_clash = table.merger.added_names.isdisjoint
        for record in chain(first, items):
            try:
                key = read(record)
                matches = find(key)
            except Exception as error:
                key = reader.recover(record, error)
                read = reader.read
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


class JoinTable:
    """The right side of a broadcast join: its `records`, and their `keys`, with None for those that join nothing.

    `rows` is a shortcut, with the added fields of the right rows by key. It is empty unless all right records are rows,
    and no values need copying. If a key of one of the `settled_types` is not in `rows`, it has no match, and says
    nothing new about the left side's types.
    """

    def __init__(self, join: BroadcastJoin) -> None:
        self._join = join
        self._right = Summary()
        left = Summary()
        for packed in _broadcast(join.summary_edges):
            left.add_packed(packed)
        self._left_types = _KeyTypes(self._check_types)
        self.settled_types: set[type] = set()
        records = []
        dropped = defaultdict[str, Summary](Summary)
        for record in _broadcast(join.edges):
            if type(record) is _Dropped:
                dropped["right"].add_packed(record)
            else:
                records.append(record)
        keys = self._keys_of(records)
        if {dict}.issuperset(map(type, records)):
            self._right.add_fields(chain.from_iterable(records))
        else:
            for record in records:
                self._right.add_record(record)
        self.merger = _Merger(join.spec, left, self._right, dropped)
        self.keys = keys
        self.records = records
        self.rows: dict[Any, list[dict[Any, Any]]] = {}

    def index(self, left_example: dict[Any, Any] | None) -> None:
        """Fill `rows`. It keeps all fields if a wanted one may be a mistake, because the error lists them."""
        if self._right.has_other_records:
            return
        wanted = self._join.wanted
        added = self.merger.added_names
        if wanted and left_example and all(name in left_example or name in added for name in wanted):
            self.rows = self._narrow_rows([name for name in wanted if name in added])
        self.rows = self.rows or self._by_key(self._added_fields)
        if self._join.spec.copies and not all(len(rows) == 1 and _is_flat(rows[0]) for rows in self.rows.values()):
            self.rows = {}

    def _narrow_rows(self, names: list[str]) -> dict[Any, list[dict[Any, Any]]]:
        """Return a table in which equal rows are one object, so that it fits the CPU's cache. Empty if unsuitable."""
        records = self.records
        if self._join.spec.suffix is not None or not {dict}.issuperset(map(type, records)):
            return {}
        columns = [[record.get(name) for record in records] for name in names]
        if not _PLAIN_KEYS.issuperset(map(type, chain.from_iterable(columns))):
            return {}
        if names:
            rows = list(zip(*columns, strict=True))
        else:
            rows = [()] * len(records)
        shared = {row: [dict(zip(names, row, strict=True))] for row in set(rows)}
        table = dict(zip(self.keys, map(shared.__getitem__, rows), strict=True))
        table.pop(None, None)
        # Unless keys repeat.
        if len(table) + self.keys.count(None) == len(records):
            return table
        return {}

    def join(self, key: Any, left: Any) -> Iterable[Any]:
        """Return the results for any left record."""
        if type(key) in _PLAIN_KEYS and (self.rows or not self.records):
            self.settled_types.add(type(key))
        if self._left_types.is_null(key):
            key = None
        else:
            key = _lookup_key(key)
        row = as_row(left)
        if row is not None and (added := self.rows.get(key)):
            return [self.merger.merged(row, fields) for fields in added]
        if (row is None or not self.rows) and (matches := self._matches.get(key)):
            return self.merger.matched(left, matches)
        if self._join.spec.how == "left":
            return [self.merger.only_left(left)]
        return ()

    def example_from(self, left: dict[Any, Any]) -> dict[Any, Any]:
        """Check the key of a left row as `join` does, and return a row with the fields of its results."""
        for key, _ in self._join.spec.left.pairs(iter([left])):
            self._left_types.is_null(key)
        return left | dict.fromkeys(self.merger.added_names)

    @cached_property
    def _matches(self) -> dict[Any, list[Match]]:
        return self._by_key(self.merger.match_of)

    def _added_fields(self, record: Any) -> dict[Any, Any]:
        return self.merger.added_fields(record if type(record) is dict else as_row(record) or {})

    def _by_key(self, convert: Callable[[Any], Any]) -> dict[Any, list[Any]]:
        table: dict[Any, list[Any]] = {}
        for key, value in zip(self.keys, map(convert, self.records), strict=True):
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
