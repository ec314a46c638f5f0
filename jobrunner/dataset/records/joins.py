"""Shuffle joins and broadcast joins of Python records.

    shuffle     right ─► JoinSide ─┐                      broadcast   right ─► Store ─┐ (to every task)
                left ──► JoinSide ─┴─► shuffle ─► Join                left ───► BroadcastJoin

In a shuffle join, the right records of a key arrive first. They are buffered, on disk if necessary, and the left
records stream past them. So memory is bounded even if both sides are large for one key. Records whose key is null come
last. A semi or anti join needs only the distinct keys of the right side.

Unmatched rows need the other side's field names, and the check for keys that cannot match needs both sides' types.
Each map task therefore sends a `Summary` to every reduce task, under the key None, which no record has in this shuffle.
It includes the fields of the records that were dropped before the join: see `dataset/fields.py`.

In a broadcast join, each task indexes the whole right side in a `_JoinTable`, and looks up its left records there.
Both joins build their results with `_Merger`: two rows are merged into one, and other records form a pair.
"""

import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import date, datetime, time, timedelta
from functools import cached_property, lru_cache, partial
from itertools import chain, product
from numbers import Number
from types import NoneType
from typing import IO, Any, TypeVar, cast

import msgspec

from jobrunner.data.columns.fields import Fields, as_row
from jobrunner.data.formats.lazy_imports import object_reuse
from jobrunner.dataset.fields import FieldStep, KnownFields, add_known_fields, known_fields
from jobrunner.dataset.keys import canonical
from jobrunner.dataset.operators import Group, Operator, Pair
from jobrunner.dataset.plan import How, JoinSpec, Key, describe_clashes, keeps_unmatched
from jobrunner.dataset.records.field_notes import FIELDS_MAX, without_sent_fields
from jobrunner.dataset.records.key_reader import KeyReader, keyed_records
from jobrunner.engine.functions.context import dismiss, fail_provisionally, task
from jobrunner.engine.functions.pickling import RowPickler, load_rows
from jobrunner.support.errors import Fatal

# The position in a tuple key (-1 for a scalar key), and the `_family_of` the value there.
KeyFamily = tuple[int, str]

# A right record, and the fields that it adds to a row (None if it is not a row).
Match = tuple[object, Fields | None]

Value = TypeVar("Value")

_PLAIN_KEY_TYPES = frozenset({NoneType, int, str, bytes})  # For these types, a dict and the shuffle agree on equality.
_NAIVE = "a datetime without a time zone"
_AWARE = "a datetime with a time zone"
_FAMILY_NAMES: dict[type, str] = {
    str: "text", bytes: "bytes", Number: "a number", date: "a date", time: "a time of day",
    timedelta: "a duration",
}  # fmt: skip
_FAMILY_BY_CLASS_NAME = {"datetime64": _NAIVE, "timedelta64": _FAMILY_NAMES[timedelta], "UUID": "a UUID"}
_OTHER = "other"

# The field that marks a right record in the shuffle. A dict gets it with the value None, because flat values shuffle
# fastest. Any other record is wrapped in a tuple, as the field's value.
_RIGHT = b"\0right"

_CHUNK_BYTES = 64 << 10  # The bytes of pickled records that are loaded at once.
_RECENT_KEYS_MAX = 1_024

# Pickled size of the right records of one key that stay in memory.
_IN_MEMORY_BYTES_MAX = 2 << 20


class Summary(msgspec.Struct):
    """The field names and key types of some records of one side."""

    fields: Fields = {}  # The fields of the rows, in order of appearance. All values are None.
    key_families: set[KeyFamily] = set()
    has_non_rows: bool = False
    # The dataset's fields, including those of dropped records, and whether each is certain. A field is uncertain if it
    # was only assumed for an empty side, or seen only in a function's results that were then filtered out.
    known: KnownFields = {}

    def add_record(self, record: object) -> None:
        row = as_row(record)
        if row is None:
            self.has_non_rows = True
        elif not row.keys() <= self.fields.keys():
            self.add_fields(row)

    def add_records(self, records: Sequence[Any]) -> None:
        if {dict}.issuperset(map(type, records)):
            self.add_fields(chain.from_iterable(records))
        else:
            for record in records:
                self.add_record(record)

    def add_fields(self, names: Iterable[object]) -> None:
        self.fields.update(dict.fromkeys(names))
        if len(self.fields) > FIELDS_MAX:
            raise Fatal(
                f"join: the rows have more than {FIELDS_MAX} different field names; nest such data in one field"
            )

    def packed(self) -> tuple[object, ...]:
        """Return the summary as a tuple whose pickle is deterministic."""
        return tuple(self.fields), sorted(self.key_families), self.has_non_rows, self.known

    def add_packed(self, packed: Sequence[Any]) -> None:
        fields, families, has_non_rows, known = packed
        add_known_fields(self.known, known)
        self.add_fields(fields)
        self.key_families.update(families)
        self.has_non_rows |= has_non_rows

    @property
    def has_only_non_rows(self) -> bool:
        return self.has_non_rows and not self.fields

    @property
    def is_empty(self) -> bool:
        return not (self.fields or self.has_non_rows)

    def add_unseen_fields(self, declared_names: Iterable[object] | None) -> None:
        """Add the fields of dropped records. If the side is empty, assume the fields that the user has declared."""
        assumed_names = []
        if self.is_empty:
            assumed_names = list(self.known if declared_names is None else declared_names)
        certain_names = list(self.fields)
        if not self.has_only_non_rows:
            certain_names += [name for name, is_certain in self.known.items() if is_certain]
        self.known = dict.fromkeys(assumed_names, False) | dict.fromkeys(certain_names, True)
        # The name None stands for records that are not rows.
        self.has_non_rows |= None in assumed_names
        self.add_fields(name for name in self.known if name is not None)


class KeyTypes:
    """Detects null keys, and reports the type families of each new key type to `on_families`."""

    def __init__(self, on_families: Callable[[set[KeyFamily]], None]) -> None:
        self._on_families = on_families
        self._is_null_by_type: dict[type | tuple[type, ...], bool] = {}  # A cache. It omits datetimes.
        self._reported: set[KeyFamily] = set()

    def watch(self, pairs: Iterator[Pair]) -> Iterator[Pair]:
        """Yield the pairs unchanged, and report the type families of their keys."""
        for pair in pairs:
            if type(pair[0]) not in self._is_null_by_type:
                self.is_null(pair[0])
            yield pair

    def is_null(self, key: object) -> bool:
        """Return whether a canonical key is None, or a tuple that contains None."""
        types = tuple(map(type, key)) if isinstance(key, tuple) else type(key)
        if types in self._is_null_by_type:
            return self._is_null_by_type[types]
        elements = dict(enumerate(key)) if isinstance(key, tuple) else {-1: key}
        families = {(position, _family_of(value)) for position, value in elements.items() if value is not None}
        if not families <= self._reported:
            self._reported |= families
            self._on_families(families)
        is_null = len(families) < len(elements)
        # Datetimes may be naive or aware.
        if not any(isinstance(value, datetime) for value in elements.values()):
            self._is_null_by_type[types] = is_null
        return is_null


def _family_of(value: object) -> str:
    """Return a value's type family, such as "a number". Only values of the same family can be equal."""
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            return _NAIVE
        return _AWARE
    if type(value).__name__ in _FAMILY_BY_CLASS_NAME:
        return _FAMILY_BY_CLASS_NAME[type(value).__name__]
    for base, name in _FAMILY_NAMES.items():
        if isinstance(value, base):
            return name
    return _OTHER


def family_bits(key: object) -> int:
    """Return two bits for each part of a key, which say whether it is text and whether it is a number."""
    parts = key if isinstance(key, tuple) else (key,)
    return _bits_of_classes(tuple(map(type, parts)))


@lru_cache(maxsize=256)
def _bits_of_classes(classes: tuple[type, ...]) -> int:
    return sum(issubclass(kind, base) << bit for bit, (kind, base) in enumerate(product(classes, (str, Number))))


def families_in(all_bits: set[int], key: Key) -> set[KeyFamily]:
    """Return the families in results of `family_bits`."""
    indexes = range(len(key.fields)) if key.is_tuple else [-1]
    families = product(indexes, (_FAMILY_NAMES[str], _FAMILY_NAMES[Number]))
    return {family for bit, family in enumerate(families) if any(bits >> bit & 1 for bits in all_bits)}


def _type_errors(spec: JoinSpec, left: set[KeyFamily], right: set[KeyFamily]) -> Iterator[tuple[str, str, bool]]:
    """Yield a code and a message for each possible mismatch of key types, and whether these left keys rule it out.

    The codes do not depend on the left keys, of which each task of a broadcast join sees only some.
    """
    left_are_tuples = {index >= 0 for index, _ in left}
    right_are_tuples = {index >= 0 for index, _ in right}
    if left and len(right_are_tuples) == 1:
        sides = "on the right but not on the left" if True in right_are_tuples else "on the left but not on the right"
        message = f"{spec.name}: the key is a tuple {sides}, so nothing would match; a list of fields gives a tuple"
        yield "shape", message, right_are_tuples <= left_are_tuples
    for index in sorted({index for index, _ in right}):
        on_left = {family for position, family in left if position == index}
        on_right = {family for position, family in right if position == index}
        if on_left and _OTHER not in on_right:
            may_match = _OTHER in on_left or not on_left.isdisjoint(on_right)
            yield f"family {index}", _family_mismatch_message(spec, index, on_right), may_match
    # A key field must not mix strings and numbers. A task of a broadcast join may see only one of the two on the left,
    # so the types of both sides are checked together.
    for message in mixed_key_errors(spec.name, (spec.left, left), (spec.right, right)):
        yield "mixed", message, False


def _family_mismatch_message(spec: JoinSpec, index: int, on_right: set[str]) -> str:
    key_to_convert = spec.right if _FAMILY_NAMES[str] in on_right else spec.left  # The side that may have text.
    field: object = "FIELD"
    name = "the key"
    if key_to_convert.fields and index < len(key_to_convert.fields):
        field = key_to_convert.fields[index]
        name = f"the key {field!r}"
    problem = f"{name} is {' or '.join(sorted(on_right))} on the right but not on the left, so nothing would match"
    fix = "convert one side with map()"
    if not isinstance(field, str):
        fix = "convert one side with cast()"
    elif on_right.isdisjoint({_NAIVE, _AWARE}):
        fix += f', or read a CSV column as numbers with types={{"{field}": "int64"}}'
    return f"{spec.name}: {problem}; {fix}"


def mixed_key_errors(method: str, *sides: tuple[Key, set[KeyFamily]]) -> Iterator[str]:
    """Yield an error message for each field or expression of a key that has both text and numbers."""
    fields = {}
    for key, families in sides:
        for index, family in families:
            if key.fields and key.is_tuple == (index >= 0) and key.fields[index] is not None:
                fields[index, family] = key.fields[index]
    for index, family in sorted(fields):
        if family == _FAMILY_NAMES[str] and (index, _FAMILY_NAMES[Number]) in fields:
            yield f"{method}: the key {fields[index, family]!r} has both text and numbers; convert it with cast()"


class _Merger:
    """Builds the output records of a join from left and right records. Raises Fatal if field names clash."""

    def __init__(self, spec: JoinSpec, left: Summary, right: Summary, *, copies_values: bool) -> None:
        self._name = spec.name
        self._shared_keys = spec.shared_keys
        self._left = left
        self._right = right
        self._copies_values = copies_values
        self._unknown_sides: set[str] = set()  # The sides whose fields are unknown.
        for name, side, declared_names in (("left", left, spec.left_fields), ("right", right, spec.right_fields)):
            side.add_unseen_fields(declared_names)
            if side.is_empty and declared_names is None:
                self._unknown_sides.add(name)
        self._has_assumed_right_fields = not all(right.known.values())
        self._renames = _suffixed_names(spec, left, right)
        self._right_nulls = self.added_fields(right.fields)  # Added to unmatched left rows. All values are None.
        self.added_names = frozenset(self._right_nulls)
        self.added_known = cast(KnownFields, self.added_fields(dict(right.known)))

    def added_fields(self, row: Fields) -> Fields:
        """Return the fields that a right row adds to a left one."""
        if self._renames:
            added = self._renamed(row)
        else:
            added = row.copy()
        for name in self._shared_keys:
            added.pop(name, None)
        return added

    def match_of(self, right: object) -> Match:
        row = as_row(right)
        if row is None:
            return right, None
        return right, self.added_fields(row)

    def join_matches(self, left: object, matches: Iterable[Match]) -> Iterator[object]:
        row = as_row(left)
        copy = object_reuse.copy_if_mutable
        copies_right = self._copies_values
        has_one_match = isinstance(matches, list) and len(matches) == 1
        copies_left = copies_right and not has_one_match
        for right, added in matches:
            if row is None or added is None:
                left_result = copy(left) if copies_left else left
                right_result = copy(right) if copies_right else right
                yield left_result, right_result
            else:
                left_fields = _with_copied_values(row) if copies_left else row
                right_fields = _with_copied_values(added) if copies_right else added
                yield self.merged(left_fields, right_fields)

    def unmatched_left(self, left: object) -> object:
        row = as_row(left)
        if row is None or self._right.has_only_non_rows:
            return left, None
        if "right" in self._unknown_sides:
            self._warn_of_unknown_fields("right")

        # Assumed fields must neither fail the job nor replace a value.
        if self._has_assumed_right_fields:
            # The row's fields come first, and keep their values.
            return row | self._right_nulls | row
        return self.merged(row, self._right_nulls)

    def unmatched_right(self, right: object) -> object:
        row = as_row(right)
        if row is None or self._left.has_only_non_rows:
            return None, right
        if "left" in self._unknown_sides:
            self._warn_of_unknown_fields("left")
        return self._left.fields | self._renamed(row)

    def _warn_of_unknown_fields(self, side: str) -> None:
        self._unknown_sides.remove(side)
        problem = f"the {side} side has no records, so its fields are unknown and missing from the result"
        task().warnings.add(f"{self._name}: {problem}; list them in {side}_fields=")

    def _renamed(self, row: Fields) -> Fields:
        return {self._renames.get(name, name): value for name, value in row.items()}

    def merged(self, row: Fields, added: Fields) -> Fields:
        if not self.added_names.isdisjoint(row):
            clashes = [name for name in self._right_nulls if name in row]
            raise Fatal(f"{self._name}: {describe_clashes(clashes)}")
        return row | added


def _suffixed_names(spec: JoinSpec, left: Summary, right: Summary) -> dict[object, str]:
    """Return the new names of the right fields that clash with left fields. Raises Fatal if a clash remains."""
    shared_keys = spec.shared_keys
    clashes = [name for name in right.fields if name in left.fields and name not in shared_keys]
    certain_clashes = [name for name in clashes if left.known[name] and right.known[name]]
    if certain_clashes and spec.suffix is None:
        raise Fatal(f"{spec.name}: {describe_clashes(certain_clashes)}")
    renames = {name: f"{name}{spec.suffix}" for name in clashes if spec.suffix}
    taken = [name for name in renames.values() if name in left.fields or name in right.fields]
    if taken:
        raise Fatal(f"join: suffix={spec.suffix!r} makes the name {taken[0]!r}, which is taken; choose another")
    return renames


def _has_immutable_values(row: Fields) -> bool:
    return object_reuse.IMMUTABLE.issuperset(map(type, row.values()))


def _with_copied_values(row: Fields) -> Fields:
    if _has_immutable_values(row):
        return row
    return {name: object_reuse.copy_if_mutable(value) for name, value in row.items()}


# --- shuffle join ----------------------------------------------------------------------------------------------------


def _is_right(record: object) -> bool:
    return type(record) is dict and _RIGHT in record


def _unmarked(record: Any) -> object:
    """Return the original of a right record that has crossed the shuffle."""
    wrapped = record.pop(_RIGHT)
    return record if wrapped is None else wrapped[0]


class JoinSide(Operator, frozen=True):
    """Emit (key, record) pairs for one side of a join, followed by the task's `Summary`."""

    key: Key
    how: How
    is_left: bool
    used_fields: tuple[str, ...] | None  # The fields that later operators use, or None if unknown.
    steps: tuple[FieldStep, ...] = ()  # How the stage's earlier operators change the field names.

    def run(self, items: Iterator[Any]) -> Iterator[Pair]:
        from jobrunner.engine.functions.keys import LastKey

        summary = Summary()
        is_left = self.is_left
        keeps_null_keys = keeps_unmatched(self.how, is_left=is_left)
        sends_only_keys = not is_left and self.how in ("semi", "anti")
        is_null = KeyTypes(summary.key_families.update).is_null
        seen_fields = summary.fields.keys()
        # Recently sent keys are not sent again, which drops most copies of a hot key.
        recent_keys = set[object]()
        pairs: Iterator[tuple[object, Any]] = keyed_records(self.key, items)
        if sends_only_keys:
            pairs = ((key, None) for key, _ in pairs)

        # The types of keys that have been reported, and that cannot be null.
        plain_types = set[type]()
        used_fields = self.used_fields
        marker: Fields = {} if is_left else {_RIGHT: None}
        for key, record in pairs:
            is_dict = type(record) is dict
            if not is_dict or not record.keys() <= seen_fields:
                summary.add_record(record)

            if type(key) not in plain_types:
                if not is_null(key):
                    plain_types |= _PLAIN_KEY_TYPES & {type(key)}
                elif keeps_null_keys:
                    key = LastKey.LAST  # Sorts after all other keys.
                else:
                    continue

            if is_dict and used_fields is not None:
                kept = marker.copy()
                for name in used_fields:
                    if name in record:
                        kept[name] = record[name]
                yield key, kept
            elif is_left:
                yield key, record
            elif not sends_only_keys:
                yield key, record | marker if is_dict else {_RIGHT: (record,)}
            elif (lookup_key := _lookup_key(key)) not in recent_keys:
                if len(recent_keys) == _RECENT_KEYS_MAX:
                    recent_keys.clear()
                recent_keys.add(lookup_key)
                yield key, {_RIGHT: None}

        summary.known = known_fields(self.steps)
        yield None, (is_left, summary.packed())


class Join(Operator, frozen=True):
    """The reduce side of a shuffle join. Its first group has the summaries, and each other group has one key."""

    spec: JoinSpec
    used_fields: tuple[str, ...] | None  # As in `JoinSide`.
    copies_values: bool = False  # A user's function may modify the results, so they must share no mutable values.

    has_headers = True  # Every reduce task first receives all values of the key None.

    def run(self, items: Iterator[Group]) -> Iterator[object]:
        key, summaries = next(items)
        assert key is None, key
        left, right = self._combine_summaries(summaries)
        if self.spec.is_semi_or_anti:
            left.add_unseen_fields(self.spec.left_fields)
            results = self._filter(items)
        else:
            merger = _Merger(self.spec, left, right, copies_values=self.copies_values)
            add_known_fields(left.known, merger.added_known)
            results = self._join(merger, items)

        # Later operators of this stage start from these field names.
        task().noted_fields[0] = left.known.copy
        null_row = left.fields | right.fields
        # Restore all field names, so that the error for a misspelled name can list them.
        if not null_row.keys() >= set(self.used_fields or ()):
            results = (null_row | row if type(row) is dict else row for row in results)
        yield from results

    def _combine_summaries(self, summaries: Iterable[Any]) -> tuple[Summary, Summary]:
        """Return the summaries of the whole left and right sides. Raises Fatal if their keys cannot match."""
        left = Summary()
        right = Summary()
        for is_left, packed in summaries:
            side = left if is_left else right
            side.add_packed(packed)
        for _, message, is_disproved in _type_errors(self.spec, left.key_families, right.key_families):
            if not is_disproved:
                raise Fatal(message)
        return left, right

    def _join(self, merger: _Merger, items: Iterator[Group]) -> Iterator[object]:
        from jobrunner.engine.functions.keys import LastKey

        matches = _RecordSpool()
        for key, values in items:
            if key is LastKey.LAST:  # The records with null keys.
                yield from _unmatched(merger, values)
                continue

            # Most keys have a single right row, which needs no spool.
            records = iter(values)
            right = next(records)
            if self.copies_values or type(right) is not dict or right.get(_RIGHT, ()) is not None:
                yield from self._join_group(merger, chain([right], records), matches)
                continue

            added = None
            for record in records:
                if type(record) is not dict or _RIGHT in record:
                    yield from self._join_group(merger, chain([right, record], records), matches)
                    break
                if added is None:
                    added = merger.added_fields(right)
                    del added[_RIGHT]
                yield merger.merged(record, added)
            else:
                if added is None and self.spec.how == "outer":
                    yield merger.unmatched_right(_unmarked(right))

    def _filter(self, groups: Iterator[Group]) -> Iterator[object]:
        keeps_matched = self.spec.how == "semi"
        for _, values in groups:
            is_matched = False
            for record in values:
                if _is_right(record):
                    is_matched = True
                elif is_matched == keeps_matched:
                    yield record

    def _join_group(self, merger: _Merger, values: Iterable[object], matches: "_RecordSpool") -> Iterator[object]:
        in_memory = matches.in_memory
        has_left = False
        for record in values:
            if _is_right(record):
                matches.add(merger.match_of(_unmarked(record)))
            elif in_memory:  # A left record with matches.
                has_left = True
                yield from merger.join_matches(record, matches if matches.has_file else in_memory)
            elif self.spec.how != "inner":
                yield merger.unmatched_left(record)
        if self.spec.how == "outer" and not has_left:
            yield from (merger.unmatched_right(right) for right, _ in matches)
        matches.clear()


def _unmatched(merger: _Merger, records: Iterable[object]) -> Iterator[object]:
    for record in records:
        if _is_right(record):
            yield merger.unmatched_right(_unmarked(record))
        else:
            yield merger.unmatched_left(record)


class _RecordSpool:
    """A list that spills to disk. The first items are in `in_memory`, and the rest are in a temporary file."""

    def __init__(self) -> None:
        self.in_memory: list[Match] = []
        self.has_file = False
        self._dump = RowPickler().dump
        self._bytes = 0
        self._unwritten = bytearray()
        self._file: IO[bytes] | None = None

    def add(self, item: Match) -> None:
        # Most keys have one record, so keep the first without measuring it.
        if not self.in_memory:
            self.in_memory.append(item)
            return
        data = self._dump(item)
        self._bytes += len(data)
        if self._bytes <= _IN_MEMORY_BYTES_MAX:
            self.in_memory.append(item)
            return
        self.has_file = True
        self._unwritten += data
        if len(self._unwritten) >= _CHUNK_BYTES:
            self._flush()

    def __iter__(self) -> Iterator[Match]:
        return chain.from_iterable(self._chunks())

    def clear(self) -> None:
        self.in_memory.clear()
        self._bytes = 0
        if self.has_file:
            self._flush().close()
            self.has_file = False
            self._file = None

    def _flush(self) -> IO[bytes]:
        if self._file is None:
            self._file = tempfile.TemporaryFile(dir=task().scratch_directory)  # noqa: SIM115 - see clear()
        if self._unwritten:
            self._file.writelines((len(self._unwritten).to_bytes(8, "little"), self._unwritten))
            self._unwritten.clear()
        return self._file

    def _chunks(self) -> Iterator[list[Match]]:
        yield self.in_memory
        if self.has_file:
            file = self._flush()
            file.seek(0)
            while size := file.read(8):
                yield load_rows(file.read(int.from_bytes(size, "little")))
                task().progress()


# --- broadcast join --------------------------------------------------------------------------------------------------


class Summarize(Operator, frozen=True):
    """Emit a single record: the packed `Summary` of the input's field names."""

    steps: tuple[FieldStep, ...]

    def run(self, items: Iterator[object]) -> Iterator[object]:
        summary = Summary()
        for record in items:
            summary.add_record(record)
        summary.known = known_fields(self.steps)
        yield summary.packed()


class BroadcastJoin(Operator, frozen=True):
    """A join that holds the right side in each task's memory (only its keys for semi and anti). It cannot be outer.

    `edges` are the positions, among the stage's broadcast edges, of the edges with the right records. With a suffix,
    `summary_edges` carry the left side's summaries, since a name clashes if any left row has it.
    """

    spec: JoinSpec
    step: int  # The index of this join's `FieldStep` in its stage. The right side's field names are noted under it.
    edges: tuple[int, ...]
    summary_edges: tuple[int, ...] = ()
    copies_values: bool = False  # As in `Join`.

    @property
    def functions(self) -> tuple[object, ...]:
        return *self.spec.left.functions, *self.spec.right.functions

    def run(self, items: Iterator[object]) -> Iterator[object]:
        if self.spec.is_semi_or_anti:
            return self._filter(items)
        return self._probe(items)

    def right_records(self, known: KnownFields) -> Iterator[Any]:
        """Yield the right records, and add the field names that were sent along with them to `known`."""
        yield from without_sent_fields(_broadcast_records(self.edges), known)
        FieldStep(method=self.spec.right.method, reads=self.spec.right.columns or ()).apply(known)

    def _filter(self, items: Iterator[object]) -> Iterator[object]:
        right_families: set[KeyFamily] = set()
        right_types = KeyTypes(right_families.update)
        right_pairs = keyed_records(self.spec.right, self.right_records({}))
        right_keys = {_lookup_key(key) for key, _ in right_pairs if not right_types.is_null(key)}
        is_null = KeyTypes(partial(_check_types, self.spec, right=right_families)).is_null
        keeps_matched = self.spec.how == "semi"
        for key, record in keyed_records(self.spec.left, items):
            is_matched = not is_null(key) and _lookup_key(key) in right_keys
            if is_matched == keeps_matched:
                yield record

    def _probe(self, items: Iterator[object]) -> Iterator[object]:
        """Look up each left record. The common cases are inlined for speed, and `table.join` handles the others."""
        table = _JoinTable(self)
        reader = KeyReader(self.spec.left)
        items = reader.prepare(items)

        find = table.rows.get
        # The first match takes the slow path, which checks the type of its key.
        has_seen_match = False
        is_left_join = self.spec.how == "left"
        has_no_clash = table.merger.added_names.isdisjoint

        for run in reader.runs(items):
            read = reader.read
            for record in run:
                try:
                    key = read(record)
                except Exception as error:
                    # This is the slow path, as for a missing field. It may replace `read`.
                    key = reader.recover(record, error)
                    read = reader.read

                try:
                    matches = find(key)
                except (TypeError, ValueError):
                    # The key is unhashable, so `table.join` converts or rejects it.
                    yield from table.join(key, record)
                    continue

                if matches is not None and has_seen_match and type(record) is dict and has_no_clash(record):
                    for added in matches:
                        yield record | added
                elif matches is not None or type(key) not in table.checked_types:
                    has_seen_match = has_seen_match or matches is not None
                    yield from table.join(key, record)
                elif is_left_join:
                    yield table.merger.unmatched_left(record)


class _JoinTable:
    """The right side of a broadcast join: its `records` and their `keys`. A key that contains a null is None.

    `rows` is a fast path that maps each key to the fields of its right rows. It is empty unless all right records are
    rows, and no values need copying. A key that is not in `rows` needs no slow path if its type is in `checked_types`:
    it has no match, and its type has already been compared with the types of the right keys.
    """

    def __init__(self, join: BroadcastJoin) -> None:
        self._join = join
        self._right = Summary()
        left = Summary()
        for packed in _broadcast_records(join.summary_edges):
            left.add_packed(packed)
        self._left_types = KeyTypes(partial(_check_types, join.spec, right=self._right.key_families))
        self.checked_types: set[type] = set()
        self.records = list(join.right_records(self._right.known))
        self.keys = self._keys_of(self.records)
        self._right.add_records(self.records)
        self.merger = _Merger(join.spec, left, self._right, copies_values=join.copies_values)
        task().noted_fields[join.step] = self.merger.added_known.copy
        self.rows = self._index_rows()

    def _index_rows(self) -> dict[object, list[Fields]]:
        if self._right.has_non_rows:
            return {}
        index = self._by_key(lambda record: self.merger.added_fields(as_row(record) or {}))
        may_share_values = (len(rows) > 1 or not _has_immutable_values(rows[0]) for rows in index.values())
        if self._join.copies_values and any(may_share_values):
            return {}
        return index

    def join(self, key: object, left: object) -> Iterable[object]:
        """Return the join results for one left record. This is the slow path, which handles all cases."""
        if type(key) in _PLAIN_KEY_TYPES and (self.rows or not self.records):
            self.checked_types.add(type(key))
        key = canonical(key)
        key = None if self._left_types.is_null(key) else _lookup_key(key)
        row = as_row(left)
        if row is not None and self.rows:
            added = self.rows.get(key)
            if added:
                return [self.merger.merged(row, fields) for fields in added]
        else:
            matches = self._matches.get(key)
            if matches:
                return self.merger.join_matches(left, matches)
        if self._join.spec.how == "left":
            return [self.merger.unmatched_left(left)]
        return ()

    @cached_property
    def _matches(self) -> dict[object, list[Match]]:
        return self._by_key(self.merger.match_of)

    def _by_key(self, convert: Callable[[object], Value]) -> dict[object, list[Value]]:
        table: dict[object, list[Value]] = {}
        for key, value in zip(self.keys, map(convert, self.records), strict=True):
            if key in table:
                table[key].append(value)
            else:
                table[key] = [value]
        table.pop(None, None)
        return table

    def _keys_of(self, records: list[object]) -> list[object]:
        is_null = KeyTypes(self._right.key_families.update).is_null
        keys = [key for key, _ in keyed_records(self._join.spec.right, iter(records))]
        example_by_type = dict(zip(map(type, keys), keys, strict=True))
        if example_by_type.keys() <= _PLAIN_KEY_TYPES:
            # The keys need no conversion.
            for key in example_by_type.values():
                # This reports the key's type family.
                is_null(key)
            return keys
        return [None if is_null(key) else _lookup_key(key) for key in keys]


def _check_types(spec: JoinSpec, left: set[KeyFamily], *, right: set[KeyFamily]) -> None:
    """Report a mismatch of key types, which fails the job unless some task has left keys that rule it out."""
    for code, message, is_disproved in _type_errors(spec, left, right):
        key = f"{spec.name} {code}"
        if is_disproved:
            dismiss(key)
        else:
            fail_provisionally(key, message)


def _broadcast_records(edges: tuple[int, ...]) -> Iterator[Any]:
    readers = list(task().broadcasts.values())
    return (record for edge in edges for _, record in readers[edge]())


def _lookup_key(key: object) -> object:
    """Normalize a key so that dicts compare it as the shuffle does, even if it is NaN. Raises UnsupportedKey."""
    if type(key) in _PLAIN_KEY_TYPES or (type(key) is tuple and _PLAIN_KEY_TYPES.issuperset(map(type, key))):
        return key
    from jobrunner.engine.functions.keys import normalize_key

    return normalize_key(key)
