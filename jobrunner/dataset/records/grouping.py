"""Operators on both sides of a shuffle by key: those of `aggregate` and `map_groups`.

aggregate    Project or FoldChunks ─► Aggregation (as the combine function) ─► shuffle ─► FinishAggregation
map_groups   ByKey or ByKeyThenOrder ─► shuffle ─► MapGroups
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, groupby, islice, repeat
from operator import itemgetter
from types import GeneratorType, NoneType
from typing import Any

import msgspec

from jobrunner.data.columns.fields import as_row
from jobrunner.data.formats.lazy_imports import np, object_reuse
from jobrunner.dataset import operators
from jobrunner.dataset.fields import blame
from jobrunner.dataset.keys import CANONICAL_TYPES, canonical, sort_encoder, with_original_zones
from jobrunner.dataset.plan import Field, Key, parse_field
from jobrunner.dataset.records.float_marks import unmarked_value
from jobrunner.dataset.records.folds import ROWS_PER_GROUP_MIN, AggregateField, Partials, fold_of
from jobrunner.dataset.records.key_families import check_families, families_in, family_bits
from jobrunner.dataset.records.key_reader import KeyReader, keyed_records
from jobrunner.engine.functions.aggregate import Aggregate, without_field
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.pickling import RowPickler, load_rows
from jobrunner.engine.functions.reducers import (
    first_rejected_value,
    is_built_in_reducer,
)
from jobrunner.engine.functions.timing import timed_as_input
from jobrunner.engine.functions.traits import FunctionTraits, user_functions
from jobrunner.engine.runtime.user_code import Steps
from jobrunner.support.encoding.missing_values import is_missing, may_be_missing
from jobrunner.support.errors import NonRetryableError

# Values that are folded at once. They stay in the CPU cache for all reducers.
_CHUNK_VALUES = 2_048

_SEARCHED_PAIRS = 1_000  # How far `AddArrays` looks for an array.
_GROUP_BYTES = 512  # The memory for the key and the containers of a partial result.

_CHUNK_RECORDS = 32  # Records that are unpickled at once.


class Keyed(operators.Operator, frozen=True):
    key: Key


class ByKey(Keyed, frozen=True):
    def run(self, items: Iterator[object]) -> Iterator[operators.Pair]:
        return keyed_records(self.key, items)


# --- map_groups ------------------------------------------------------------------------------------------------------


class ByKeyThenOrder(Keyed, frozen=True):
    """Emit (key, (sort key + position, pickled record, key families)), for a shuffle that sorts each key's values."""

    order: Key
    descending: bool | tuple[bool, ...] = False
    branch: int = 0

    def run(self, items: Iterator[object]) -> Iterator[operators.Pair]:
        keys = KeyReader(self.key)
        orders = KeyReader(self.order)
        encode = sort_encoder(self.descending)
        dump = RowPickler().dump
        records = orders.prepare(keys.prepare(items))
        for reader in (keys, orders):
            records = chain.from_iterable(reader.runs(records))
        for record, position in zip(records, operators.positions(self.branch), strict=False):
            key = keys.key_of(record)
            order = orders.key_of(record)
            yield key, (encode(order) + position, dump(record), family_bits(order))


class MapGroups(operators.Apply, frozen=True):
    order: Key | None = None  # Set if the values come from `ByKeyThenOrder`.

    method = "map_groups"

    def apply(self, call: Callable[..., object], items: Iterator[operators.Group]) -> Iterator[object]:
        from jobrunner.engine.shuffle.kernels.groups import ValueIterator, read_once

        steps = Steps()
        for key, records in items:
            # The shuffle has given ambiguous datetimes a fixed offset.
            key = with_original_zones(key)
            pickles: Iterable[bytes] = ()
            if self.order is not None:
                pickles = _checked_pickles(iter(records), self.order)
                records = read_once(steps.of(timed_as_input(map(load_rows, pickles))))
                records.key = key
            try:
                yield from self.items_in(call(key, self.group_argument(key, records)))
            except Exception as error:
                current = records.current() if isinstance(records, ValueIterator) else []
                blame(error, ": ".join([f"in the group {key!r}", *map(repr, current)]))
                raise

            # A record that the function has not read may have belonged before the others.
            for _ in pickles:
                task().progress()

    def group_argument(self, key: object, records: Iterable[Any]) -> object:
        """Return what the function receives for a group, beside its key."""
        return records

    def items_in(self, result: object) -> Iterable[object]:
        if isinstance(result, tuple):
            raise NonRetryableError(
                f"map_groups: the function returned the tuple {result!r:.200}: yield it, or return a list"
            )

        # `TimedCalls` wraps a generator in a chain.
        if isinstance(result, GeneratorType | chain):
            yielded = operators.records_of(result, self.method)
            return chain.from_iterable((item,) if isinstance(item, dict) else self._rows(item) for item in yielded)
        if as_row(result) is None:
            return operators.records_of(result, self.method)
        return self._rows(result)

    def _rows(self, result: object) -> Iterable[object]:
        """Return the rows of a table or of a dict of arrays. Anything else is one record."""
        return operators.rows_in_frame(result, self.method) if is_table(result) else (result,)


def is_table(result: object) -> bool:
    """Return whether the result of a group's function is a table, a data frame or a dict of arrays."""
    if not isinstance(result, dict):
        return operators.is_frame(result)
    return bool(result) and all(hasattr(value, "__array__") and getattr(value, "ndim", 1) for value in result.values())


def _checked_pickles(values: Iterator[tuple[bytes, bytes, int]], order: Key) -> Iterator[bytes]:
    """Yield the pickled records of a group, a few at a time.

    Raises NonRetryableError if their keys mix text and numbers.
    """
    seen_bits = set[int]()
    while chunk := list(islice(values, _CHUNK_RECORDS)):
        _, pickles, bits = zip(*chunk, strict=True)
        if not seen_bits.issuperset(bits):
            seen_bits.update(bits)
            if len(seen_bits) > 1:
                check_families("map_groups", order, families_in(seen_bits, order))
        yield b"".join(pickles)


# --- aggregate -------------------------------------------------------------------------------------------------------


def aggregation_operators(
    key: Key, reducers: Mapping[str, Aggregate], *, mark_depth: int = 0
) -> tuple["Project", "Aggregation", "FinishAggregation"]:
    """Return the operator before the shuffle, the combine function, and the operator after it.

    A key without fields and without a function needs a single reduce task.
    """
    fields: list[Field] = []
    results: list[AggregateField] = []
    custom = []
    for name, reducer in reducers.items():
        field = parse_field(reducer.field)
        # Count() can use any column, since each has one value per record.
        column = 0
        if reducer.reads_values:
            column = _column_for(field, fields)

        shown_field = ""
        if field is not None:
            shown_field = repr(field)

        if is_built_in_reducer(reducer):
            # The field may contain a user's function, which only the map side needs.
            shipped = without_field(reducer)
        else:
            shipped = reducer
            custom.append(len(results))

        result = AggregateField(
            name=name,
            reducer=shipped,
            field=shown_field,
            fold=fold_of(shipped),
            column=column,
            keeps_none=not reducer.skips_none,
        )
        results.append(result)

    inputs = None
    if fields:
        inputs = Key("aggregate", tuple(fields), is_tuple=len(fields) > 1)
    aggregation = Aggregation(tuple(results), has_tuples=len(fields) > 1, custom=tuple(custom), mark_depth=mark_depth)
    return Project(key, inputs), aggregation, FinishAggregation(aggregation, key.names, key.is_tuple)


def _column_for(field: Field, fields: list[Field]) -> int:
    for position, other in enumerate(fields):
        if other is field or (isinstance(field, str) and isinstance(other, str) and field == other):
            return position
    fields.append(field)
    return len(fields) - 1


class Project(Keyed, frozen=True):
    """Emit pairs of a key and the fields that the reducers read. The value is None if they read no field."""

    inputs: Key | None

    def run(self, items: Iterator[object]) -> Iterator[operators.Pair]:
        keys = KeyReader(self.key)
        items = keys.prepare(items)

        values = None
        read_value = None
        if self.inputs is not None:
            values = KeyReader(self.inputs)
            items = values.prepare(items)
            read_value = values.read

        value = None
        for run in keys.runs(items):
            read_key = keys.read
            for record in run:
                try:
                    key = read_key(record)
                except Exception as error:
                    # This is the slow path, as for a missing field. It may replace `read`.
                    key = keys.recover(record, error)
                    read_key = keys.read

                if type(key) is tuple:
                    for item in key:
                        if type(item) not in CANONICAL_TYPES:
                            key = canonical(key)
                            break
                elif type(key) not in CANONICAL_TYPES:
                    key = canonical(key)

                if read_value is not None:
                    try:
                        value = read_value(record)
                    except Exception as error:
                        assert values is not None
                        value = values.recover(record, error)
                        read_value = values.read
                yield key, value


class FoldChunks(Project, frozen=True):
    """Like `Project`, for many records at once. Rows that Arrow can pre-aggregate are emitted as partial results."""

    aggregation: "Aggregation"

    takes = "chunks"

    def run(self, items: Iterator[Any]) -> Iterator[operators.Pair]:
        from jobrunner.dataset.records.chunk_folding import ChunkFolder

        folder = ChunkFolder(self.key, self.inputs or Key("aggregate"), self.aggregation.results)
        return chain.from_iterable(folder.pairs(items))


class Aggregation(msgspec.Struct, frozen=True):
    """The reducers of one `aggregate` call, which also serve as its combine function."""

    results: tuple[AggregateField, ...]
    has_tuples: bool  # True if each value from `Project` is a tuple of several fields.
    custom: tuple[int, ...]  # The positions of the user's own aggregates in `results`.
    mark_depth: int  # How deep the marks lie that those must not see. See `known_types.py`.

    @property
    def __jobrunner__(self) -> FunctionTraits:
        return FunctionTraits(functions=tuple(self.results[number].fold for number in self.custom))

    @property
    def __name__(self) -> str:
        return "aggregate"

    @property
    def may_add_arrays(self) -> bool:
        """Whether a reducer adds values, and no partial result grows with their number."""
        folds = [result.fold for result in self.results]
        return any(fold.adds_values for fold in folds) and not any(fold.state_may_grow for fold in folds)

    def __call__(self, key: object, values: Iterable[Any]) -> Iterator[operators.Pair]:
        rest = iter(values)
        first_values = list(islice(rest, ROWS_PER_GROUP_MIN))
        if len(first_values) < ROWS_PER_GROUP_MIN:
            return zip(repeat(key), first_values)

        return zip(repeat(key), self.combine(key, chain(first_values, rest)))

    def combine(self, key: object, values: Iterator[Any]) -> Iterator[Partials]:
        """Yield the partial results of a group's values, in the form in which they cross a shuffle."""
        all_partials = self._as_partials(key, values)
        return self._with_custom_states_last(key, all_partials) if self.custom else all_partials

    def _with_custom_states_last(self, key: object, all_partials: Iterator[Partials]) -> Iterator[Partials]:
        """Merge the states of the user's aggregates, which may be large, and serialize them in the last item."""
        previous = next(all_partials, None) or Partials([()] * len(self.results))
        for partials in all_partials:
            for number, result in enumerate(self.results):
                # A built-in state that grows may spill when it is merged, and could then not be shuffled.
                if number in self.custom or not result.fold.state_may_grow:
                    partials[number] = result.merged(key, previous[number], partials[number])
                    previous[number] = ()
            if any(previous):
                yield previous
            previous = partials

        for number in self.custom:
            previous[number] = tuple(self.results[number].fold.serialize(state) for state in previous[number])
        yield previous

    def _deserialized(self, all_partials: Iterator[Partials]) -> Iterator[Partials]:
        for partials in all_partials:
            # The caller may hold many serialized states, and must not keep their larger forms alive.
            restored = Partials(partials)
            for number in self.custom:
                restored[number] = tuple(self.results[number].fold.deserialize(data) for data in partials[number])
            yield restored

    def reduce(self, key: object, values: Iterable[Any]) -> list[object]:
        """Return the result of each reducer. The shuffle may or may not have combined any of the values."""
        all_partials = self._as_partials(key, iter(values))
        total = next(all_partials, None) or Partials([()] * len(self.results))
        for partials in all_partials:
            self.merge(key, total, partials)
        final_values = []
        for result, partial in zip(self.results, total, strict=True):
            if partial:
                final_values.append(result.fold.finish(*partial))
            else:
                final_values.append(result.fold.empty_result())
        return final_values

    def _as_partials(self, key: object, values: Iterator[Any]) -> Iterator[Partials]:
        for are_combined, run in groupby(values, Partials.__instancecheck__):
            if are_combined and self.custom:
                yield from self._deserialized(run)
            elif are_combined:
                yield from run
            else:
                yield from self._gather_in_chunks(key, run)

    def _gather_in_chunks(self, key: object, values: Iterator[object]) -> Iterator[Partials]:
        while chunk := list(islice(values, _CHUNK_VALUES)):
            task().progress()
            yield self.gather(key, chunk)

    def gather(self, key: object, values: list[Any]) -> Partials:
        """Return the partial results for values from `Project`. Raises NonRetryableError."""
        partials = Partials()
        for result in self.results:
            column = values
            if self.has_tuples:
                column = list(map(itemgetter(result.column), values))
            if self.mark_depth and not is_built_in_reducer(result.fold):
                column = [unmarked_value(value, self.mark_depth) for value in column]
            if result.field or not result.keeps_none:
                column = _field_values(column, keeps_none=result.keeps_none)
            if not column:
                partials.append(())
                continue
            try:
                partials.append((result.fold.fold_values(column),))
            except result.fold.value_errors as error:
                raise result.value_error(key, first_rejected_value(column, result.fold.fold_values), error) from None
        return partials

    def merge(self, key: object, left: Partials, right: Partials) -> None:
        """Add `right` to `left`. Raises NonRetryableError."""
        for number, result in enumerate(self.results):
            left[number] = result.merged(key, left[number], right[number])


def _field_values(values: list[object], *, keeps_none: bool) -> list[object]:
    """Prepare a field's values for a reducer. Missing values of pandas and NumPy are treated as None."""
    value_types = set(map(type, values))
    if not value_types <= CANONICAL_TYPES and any(map(may_be_missing, value_types)):
        values = [None if is_missing(value) else value for value in values]
        value_types.add(NoneType)
    if NoneType in value_types and not keeps_none:
        return [value for value in values if value is not None]
    return values


class AddArrays(operators.Operator, frozen=True):
    """If the first pairs of `Project` hold NumPy arrays, fold each on arrival, as buffering it would cost more."""

    aggregation: Aggregation

    def run(self, items: Iterator[operators.Pair]) -> Iterator[operators.Pair]:
        return chain(self._search(items), items)

    def _search(self, pairs: Iterator[tuple[object, Any]]) -> Iterator[operators.Pair]:
        for key, value in islice(pairs, _SEARCHED_PAIRS):
            yield key, value
            if np.ndarray in map(type, value if type(value) is tuple else [value]):
                yield from self._folded(pairs)

    def _folded(self, pairs: Iterator[operators.Pair]) -> Iterator[operators.Pair]:
        from jobrunner.engine.functions.keys import encode_key

        groups: dict[bytes, tuple[object, Partials]] = {}
        only_adds = not any(result.fold.chooses_value for result in self.aggregation.results)
        size = 0
        for key, value in pairs:
            # A sum of arrays starts with a copy anyway.
            if not (only_adds and type(value) is np.ndarray):
                value = object_reuse.copy_if_mutable(value)
            partials = value if isinstance(value, Partials) else self.aggregation.gather(key, [value])
            _, total = groups.setdefault(encode_key(key), (key, partials))
            # Once a group has all its partial results, their size stays the same.
            if total is partials or not all(total):
                size += _partial_bytes(partials)
            if total is not partials:
                self.aggregation.merge(key, total, partials)

            if size > task().buffer_bytes // 4:
                yield from groups.values()
                groups = {}
                size = 0
        yield from groups.values()


def _partial_bytes(partials: Partials) -> int:
    return _GROUP_BYTES + sum(map(object_reuse.item_bytes, chain.from_iterable(partials)))


class FinishAggregation(operators.Operator, frozen=True):
    """Emit one row per group. `key_names` names the key's fields, and is empty for a global aggregate."""

    aggregation: Aggregation
    key_names: tuple[str, ...]
    is_tuple: bool

    @property
    def functions(self) -> tuple[object, ...]:
        return user_functions(self.aggregation)

    def run(self, items: Iterator[operators.Group]) -> Iterator[dict[str, object]]:
        names = (*self.key_names, *(result.name for result in self.aggregation.results))
        reduce = self.aggregation.reduce
        if not self.key_names:
            all_values = (value for _, values in items for value in values)
            yield dict(zip(names, reduce((), all_values), strict=True))
            return
        for key, values in items:
            if self.is_tuple:
                row = (*with_original_zones(key), *reduce(key, values))
            else:
                row = (with_original_zones(key), *reduce(key, values))
            yield dict(zip(names, row, strict=True))


def unchanged(result: object) -> object:
    """Return an aggregate's result, so that `apply` converts it to the declared type."""
    return result
