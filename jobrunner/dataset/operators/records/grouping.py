"""The operators of `map_groups`, on both sides of a shuffle of pairs.

ByKey or ByKeyThenOrder ─► shuffle ─► MapGroups
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from types import GeneratorType
from typing import Any

from jobrunner.data.columns.fields import as_row
from jobrunner.dataset.operators.chain import Group, Operator, Pair, positions
from jobrunner.dataset.operators.fields import blame
from jobrunner.dataset.operators.functions import Apply, is_frame, records_of, rows_in_frame
from jobrunner.dataset.operators.keys import sort_encoder, with_original_zones
from jobrunner.dataset.operators.records.key_families import check_families, families_in, family_bits
from jobrunner.dataset.operators.records.key_numbers import KeyNumbers, check_numbers, numbers_in
from jobrunner.dataset.operators.records.key_reader import KeyReader, keyed_records
from jobrunner.dataset.plan.graph import Key
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.pickling import RowPickler, load_rows
from jobrunner.engine.functions.timing import timed_as_input
from jobrunner.engine.runtime.progress import Steps
from jobrunner.support.errors import NonRetryableError

_CHECKED_KEYS = 256
_CHUNK_RECORDS = 32  # Records that are unpickled at once.


class Keyed(Operator, frozen=True):
    key: Key


class ByKey(Keyed, frozen=True):
    def run(self, items: Iterator[object]) -> Iterator[Pair]:
        return keyed_records(self.key, items)


class ByKeyThenOrder(Keyed, frozen=True):
    """Emit (key, (sort key + position, pickled record, key families)), for a shuffle that sorts each key's values."""

    order: Key
    descending: bool | tuple[bool, ...] = False
    branch: int = 0

    def run(self, items: Iterator[object]) -> Iterator[Pair]:
        keys = KeyReader(self.key)
        orders = KeyReader(self.order)
        encode = sort_encoder(self.descending)
        dump = RowPickler().dump
        records = orders.prepare(keys.prepare(items))
        for reader in (keys, orders):
            records = chain.from_iterable(reader.runs(records))
        for record, position in zip(records, positions(self.branch), strict=False):
            key = keys.key_of(record)
            order = orders.key_of(record)
            yield key, (encode(order) + position, dump(record), family_bits(order))


class MapGroups(Apply, frozen=True):
    order: Key | None = None  # Set if the values come from `ByKeyThenOrder`.

    method = "map_groups"

    def start(self, items: Iterator[Group], hook_calls: list[Iterator[object]]) -> Iterator[object]:
        return super().start(_with_checked_numbers(items), hook_calls)

    def apply(self, call: Callable[..., object], items: Iterator[Group]) -> Iterator[object]:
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
            yielded = records_of(result, self.method)
            return chain.from_iterable((item,) if isinstance(item, dict) else self._rows(item) for item in yielded)
        if as_row(result) is None:
            return records_of(result, self.method)
        return self._rows(result)

    def _rows(self, result: object) -> Iterable[object]:
        """Return the rows of a table or of a dict of arrays. Anything else is one record."""
        return rows_in_frame(result, self.method) if is_table(result) else (result,)


def is_table(result: object) -> bool:
    """Return whether the result of a group's function is a table, a data frame or a dict of arrays."""
    if not isinstance(result, dict):
        return is_frame(result)
    return bool(result) and all(hasattr(value, "__array__") and getattr(value, "ndim", 1) for value in result.values())


def _with_checked_numbers(groups: Iterator[Group]) -> Iterator[Group]:
    """Pass the groups on. Their keys are checked many at a time, since one check takes longer than a small group."""
    numbers = set[KeyNumbers]()
    while True:
        keys = []
        for group in islice(groups, _CHECKED_KEYS):
            keys.append(group[0])
            yield group
        if not keys:
            return
        numbers.update(numbers_in(keys, "the key"))
        check_numbers(numbers)


def _checked_pickles(values: Iterator[tuple[bytes, bytes, int]], order: Key) -> Iterator[bytes]:
    """Yield the pickled records of a group, a few at a time.

    Raises NonRetryableError if their keys cannot be ordered.
    """
    seen_bits = set[int]()
    while chunk := list(islice(values, _CHUNK_RECORDS)):
        _, pickles, bits = zip(*chunk, strict=True)
        if not seen_bits.issuperset(bits):
            seen_bits.update(bits)
            if len(seen_bits) > 1:
                check_families("map_groups", order, families_in(seen_bits))
        yield b"".join(pickles)
