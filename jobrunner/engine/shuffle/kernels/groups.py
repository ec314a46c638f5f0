"""Grouping of a sorted row stream by key, for reduce and combine functions.

A function receives a single-use iterator over a key's values. Iterating a second time, or after the function has
returned, raises an error instead of silently yielding nothing.

A batch is decoded at once, and the groups that end in it are slices of one list. Only its last group, which may
continue in any number of later batches, is streamed.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, repeat
from operator import length_hint
from typing import Any, NoReturn

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, number_column
from jobrunner.engine.functions.calls import CallStyle, make_calls
from jobrunner.engine.functions.keys import Zones, by_instant, has_native_order
from jobrunner.engine.functions.timing import timed_as_input
from jobrunner.engine.functions.user_function import UserFunction, items_of
from jobrunner.engine.shuffle.kernels.columns import concat_keys, encode_values, keys_of, make_rows, values_list
from jobrunner.engine.shuffle.kernels.fold import group_starts
from jobrunner.engine.shuffle.kernels.sorting import sort_order
from jobrunner.support.errors import TaskError

NO_KEY = object()
_EXPIRED = object()  # Marks an iterator whose group has ended.

# A placeholder for the size of a group that may continue in later batches.
_STREAMED = 1 << 62

# Takes a key and its rows in batches, and yields its values in sorted order, in lists.
GroupSorter = Callable[[object, Iterator[pa.RecordBatch]], Iterator[list[object]]]


class ExhaustedIteratorError(TaskError):
    """User code iterated over an exhausted or expired iterator."""


def _describe(key: object) -> str:
    if key is NO_KEY:
        return "records"
    return f"values of key {key!r:.200}"


def _expired_error(key: object) -> ExhaustedIteratorError:
    return ExhaustedIteratorError(
        f"the {_describe(key)} were read after their group ended: keep a list of them, not the iterator"
    )


class ValueIterator:
    """An iterator for user code that raises ExhaustedIteratorError if a new loop starts after it is exhausted.

    `iter()` returns a plain iterator without this check. One instance is created per key, so there is no `__init__`:
    set `source` to a list or an ItemStream, and `key`. Setting `items` to _EXPIRED invalidates the iterator.
    """

    source: "list[object] | ItemStream"
    key: object = NO_KEY
    items: Any = None

    def __iter__(self) -> Iterator[Any]:
        if self.items is None:
            self.items = iter(self.source)
        elif self.items is _EXPIRED:
            raise _expired_error(self.key)
        elif self._is_exhausted():
            raise ExhaustedIteratorError(
                f"the {_describe(self.key)} were already consumed: to iterate over them again, convert them to a list "
                "first; to continue where another loop stopped, call iter() on them first"
            )
        return self.items  # type: ignore[no-any-return]

    def __next__(self) -> Any:
        if self.items is None:
            self.items = iter(self.source)
        elif self.items is _EXPIRED:
            raise _expired_error(self.key)
        return next(self.items)

    def _is_exhausted(self) -> bool:
        """Return True if the iterator has raised StopIteration, not merely yielded the last item."""
        if isinstance(self.source, ItemStream):
            return self.source.is_exhausted

        # A list iterator sees new items until it has raised StopIteration.
        self.source.append(None)
        remaining = length_hint(self.items)
        self.source.pop()
        return not remaining

    def current(self) -> list[object]:
        """Return a list with the item that a loop is processing, or an empty list if there is none."""
        if self.items is None or self.items is _EXPIRED or self._is_exhausted():
            return []
        part, rest = self.source.current_part if isinstance(self.source, ItemStream) else (self.source, self.items)
        if not isinstance(part, list):
            return []
        return part[: len(part) - length_hint(rest)][-1:]

    def __reduce__(self) -> NoReturn:
        raise TypeError(repr(self))

    def __repr__(self) -> str:
        return f"<the {_describe(self.key)} are an iterator: convert them to a list>"


class ItemStream:
    """Items that are produced in parts. It can be iterated once."""

    current_part: tuple[Iterable[object], Iterable[object]] = ((), ())  # The latest part, and its iterator.

    def __init__(self, parts: Iterable[Iterable[object]]) -> None:
        self.is_exhausted = False
        self._parts = parts

    def __iter__(self) -> Iterator[object]:
        return chain.from_iterable(self._until_end())

    def _until_end(self) -> Iterator[Iterable[object]]:
        for part in self._parts:
            rest = iter(part)
            self.current_part = part, rest
            yield rest
        self.is_exhausted = True


def read_once(parts: Iterable[Iterable[object]]) -> ValueIterator:
    """Return a single-use iterator over the items of all parts."""
    items = ValueIterator()
    items.source = ItemStream(parts)
    return items


class GroupIterator:
    """Calls a reduce or combine function for each key of a sorted stream.

    Values are passed in steps. After each step, `next_step` receives the step's size in values and returns the
    size of the next one, which lets the caller report progress.
    """

    def __init__(self, next_step: Callable[[int], int] | None = None) -> None:
        self.key = NO_KEY  # The key of the latest call.
        self._next_step = next_step or (lambda size: size)
        if next_step is None:
            self._step = _STREAMED - 1  # In effect unlimited, so only streamed groups are passed in steps.
        else:
            self._step = 1
        self._rest: pa.RecordBatch | None = None  # The rows that follow the streamed group in its last batch.

    def apply(
        self, function: UserFunction, batches: Iterable[pa.RecordBatch], sorter: GroupSorter | None = None
    ) -> Iterator[Any]:
        """Call the function with each key and its values, and yield the pairs that it emits.

        The key is the group's first key, as it was emitted. Values that the function does not read are skipped. If
        `sorter` is given, values are sorted: by `sorter` for streamed groups, and in memory for the others.
        Raises BadResult, BadValue, ExhaustedIteratorError.
        """
        return chain.from_iterable(self._results(function, self._groups(iter(batches), sorter)))

    def apply_to_lists(
        self, function: UserFunction, keys: Iterable[object], lists: list[list[object]]
    ) -> Iterator[Any]:
        """Like `apply`, for groups that are already in memory."""
        groups = zip(keys, lists, map(len, lists), strict=True)
        return chain.from_iterable(self._results(function, iter([groups])))

    def _results(self, function: UserFunction, all_groups: Iterator[Any]) -> Iterator[Iterable[object]]:
        skips_validation = function.is_plain_generator
        # The number of values until the current step ends.
        values_left = self._step

        def apply(call: Callable[..., Any], groups: Iterator[Any]) -> Iterator[Iterable[object]]:
            nonlocal values_left
            for key, source, size in groups:
                values_left -= size
                if values_left < 0:
                    self._step = self._next_step(self._step)
                    values_left = self._step - size

                values = ValueIterator()
                self.key = values.key = key
                if values_left >= 0:
                    # The whole group fits in the current step.
                    values.source = source
                    if skips_validation:
                        yield call(key, values)
                    else:
                        yield items_of(call(key, values))
                else:
                    if size < _STREAMED:
                        source = iter([source])
                    ended: list[bool] = []  # A mutable flag that is shared with `_in_steps`.
                    values.source = ItemStream(self._in_steps(key, source, ended))
                    yield items_of(call(key, values))
                    ended.append(True)
                values.items = _EXPIRED

        return chain.from_iterable(make_calls(function, CallStyle(apply=apply), [chain.from_iterable(all_groups)]))

    def _groups(
        self, batches: Iterator[pa.RecordBatch], sorter: GroupSorter | None
    ) -> Iterator[Iterable[tuple[object, object, int]]]:
        """Yield iterables of (key, list of values, size), or of (key, iterator of lists, _STREAMED)."""
        rows = next(batches, None)
        while rows is not None:
            starts = group_starts(rows.column(0))
            first_keys = keys_of(rows)
            if len(starts) < len(rows):
                first_keys = first_keys.take(number_column(starts))
            keys = first_keys.to_list()
            last_key = keys.pop()
            last_start = int(starts[-1])

            if keys:
                value_lists = _value_lists(keys, rows, starts, sorts=sorter is not None)
                yield zip(keys, value_lists, np.diff(starts).tolist(), strict=True)

            streamed = self._rows_of_group(rows.slice(last_start), batches)
            if sorter:
                lists = sorter(last_key, streamed)
            else:
                lists = (values_list(batch.column(1)) for batch in streamed)
            yield [(last_key, timed_as_input(lists), _STREAMED)]
            # Skips the rows that the function has not read.
            deque(streamed, 0)
            rows = self._rest

    def _rows_of_group(self, rows: pa.RecordBatch, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yield `rows`, which have one key, and that key's rows in later batches. Then set `_rest`."""
        key = rows.column(0)[0]
        while rows is not None and rows.column(0)[len(rows) - 1] == key:
            yield rows
            rows = next(batches, None)
        if rows is not None and rows.column(0)[0] == key:
            end = int(group_starts(rows.column(0))[1])
            yield rows.slice(0, end)
            rows = rows.slice(end)
        self._rest = rows

    def _in_steps(self, key: object, lists: Iterator[list[object]], ended: list[bool]) -> Iterator[Iterable[object]]:
        """Yield a group's values in steps. Raises ExhaustedIteratorError once `ended` is not empty."""
        while not ended:
            values = next(lists, None)
            if values is None:
                return
            start = 0
            while start < len(values) and not ended:
                step = values[start : start + self._step]
                start += len(step)
                yield step
                if len(step) == self._step:
                    self._step = self._next_step(self._step)
        raise _expired_error(key)


def _value_lists(keys: list[object], rows: pa.RecordBatch, starts: Integers, *, sorts: bool) -> Iterator[list[object]]:
    """Return the values of each group in a batch except the last."""
    bounds = starts.tolist()
    values = values_list(rows.column(1).slice(0, bounds[-1]))
    lists = map(values.__getitem__, map(slice, bounds, bounds[1:]))
    if sorts:
        return map(sorted_values, keys, lists, repeat(has_native_order(values)))
    return lists


def sorted_values(key: object, values: list[Any], is_native: bool = False) -> list[Any]:
    """Stably sort values as keys are sorted.

    Pass `is_native` if Python's `<` is known to give that order or raise TypeError. Raises BadValue naming `key`.
    """
    if is_native or has_native_order(values):
        try:
            return sorted(values)
        except TypeError:
            # Values of different types, such as None and numbers.
            pass
    order = sort_order(value_sort_keys(key, values, Zones()))
    return list(map(values.__getitem__, order.tolist()))


def value_sort_keys(key: object, values: list[object], zones: Zones) -> pa.Array:
    """Return a binary sort key for each of a key's values, adding their time zones to `zones`. Raises BadValue."""
    zones.add_keys(values)
    # Times in different zones are ordered by instant, not by wall-clock time.
    if zones.are_mixed:
        values = list(map(by_instant, values))
    return encode_values(repeat(key), values, required_by="sort_values")


def with_first_keys(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Make equal keys of a sorted stream, such as 1 and 1.0, all take the form in which the first was emitted."""
    last = None  # The last row of the previous batch.
    for rows in batches:
        parts = [keys_of(batch) for batch in (last, rows) if batch is not None]
        if any(part.originals is not None for part in parts):
            # Some keys differ from their decoded form.
            keys = concat_keys(parts)
            starts = group_starts(keys.encoded)
            sizes = np.diff(starts, append=len(keys))
            first_rows = np.repeat(starts, sizes)[-len(rows) :]
            assert keys.originals is not None
            rows = make_rows(rows.column(0), rows.column(1), keys.originals.take(number_column(first_rows)))
        last = rows.slice(len(rows) - 1)
        yield rows
