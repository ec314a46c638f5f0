"""Grouping of a sorted row stream by key, for reduce and combine functions.

A function receives a single-use iterator over a key's values. Iterating a second time, or after the function has
returned, raises an error instead of silently yielding nothing.
"""

import pickle
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any

from jobrunner.arrow import number_column
from jobrunner.errors import TaskError
from jobrunner.functions.keys import decode_keys
from jobrunner.shuffle.kernels.columns import ENCODED, PICKLED
from jobrunner.shuffle.kernels.fold import group_starts


class ReadTwice(TaskError):
    """User code iterated over an exhausted or expired iterator."""


class ReadOnce:
    """An iterator for user code that raises ReadTwice if a new loop starts after it is exhausted.

    `iter()` returns a plain iterator without this check.
    """

    __slots__ = ("_ended", "_items")

    def __init__(self, parts: Iterable[Iterable[Any]]) -> None:
        self._ended = False
        self._items: Iterator[Any] = chain.from_iterable(self._until_end(parts))

    def _until_end(self, parts: Iterable[Iterable[Any]]) -> Iterator[Iterable[Any]]:
        yield from parts
        self._ended = True

    def __iter__(self) -> Iterator[Any]:
        if self._ended:
            raise ReadTwice(
                f"the {self._name()} were already consumed: to iterate over them again, convert them to a list "
                "first; to continue where another loop stopped, call iter() on them first"
            )
        return self._items

    def __next__(self) -> Any:
        return next(self._items)

    def __reduce__(self) -> Any:
        raise TypeError(repr(self))

    def __repr__(self) -> str:
        return f"<the {self._name()} are an iterator: convert them to a list>"

    def _name(self) -> str:
        return "records"


class Values(ReadOnce):
    """The values of one key."""

    __slots__ = ("_chunk", "_key", "_late")

    def __init__(self, key: Any, groups: "_Groups", part: list[Any], *, last: bool) -> None:
        self._ended = self._late = False
        self._key = key
        self._chunk = part  # The list currently being iterated.
        self._items = chain.from_iterable(self._chunks(groups, part, last=last))

    def _chunks(self, groups: "_Groups", part: list[Any] | None, *, last: bool) -> Iterator[Iterable[Any]]:
        """Yield the values in lists.

        Python code runs only between lists, where `groups.look` chooses the length of the next one. `last` is True for
        the last group of a batch, which may continue in the next batch.
        """
        size, look = 1, groups.look
        while part is not None:
            start, count = 0, len(part)
            while start < count:
                if self._late:
                    raise self._too_late()
                self._chunk = chunk = part[start : start + size] if count > 1 else part
                yield chunk if groups.load_value is None else map(groups.load_value, chunk)
                start += size
                size = look(size)
            if self._late:
                raise self._too_late()
            part = groups.more() if last else None
        self._ended = True

    def __iter__(self) -> Iterator[Any]:
        if self._late:
            raise self._too_late()
        return super().__iter__()

    def end(self) -> None:
        """Invalidate the iterator. Any later read raises ReadTwice."""
        self._late = True
        self._chunk.clear()

    def _too_late(self) -> ReadTwice:
        return ReadTwice(f"the {self._name()} were read after their group ended: keep a list of them, not the iterator")

    def _name(self) -> str:
        return f"values of key {self._key!r:.200}"


def doubled(size: int) -> int:
    """Return twice the size. This is the default for `look`."""
    return size * 2


def grouped(batches: Iterable[Any], look: Callable[[int], int] = doubled) -> Iterator[tuple[Any, Values]]:
    """Yield (key, values) for each key of a sorted stream.

    `values` is valid until the next group is requested; unread values are then skipped. `look` is called with the
    number of values just consumed, and returns how many to consume next.
    """
    cursor = _Groups(iter(batches), look)
    while cursor.advance():
        yield cursor.group()


class _Groups:
    """A cursor over a sorted stream: the current batch as Python lists, and its groups."""

    def __init__(self, batches: Iterator[Any], look: Callable[[int], int]) -> None:
        self._batches = batches
        self.look = look
        self._starts: list[int] = []  # First row of each group, followed by the row count.
        self._keys: list[Any] = []
        self._last = b""  # Encoded key of the last group in the batch.
        self._next = 0  # Index of the next group in the batch.
        self._current: Values | None = None

    def _load(self) -> bool:
        """Load the next batch. Return False at the end of the stream."""
        batch = next(self._batches, None)
        if batch is None:
            return False
        keys, count = batch.column("key"), len(batch)
        firsts = group_starts(keys)
        self._first = keys[0].as_py()
        self._last = keys[count - 1].as_py()
        self._keys = decode_keys(keys.take(number_column(firsts))) if len(firsts) < count else decode_keys(keys)
        self._starts = [*firsts.tolist(), count]
        values = batch.column("value")
        self._values: list[Any] = decode_keys(values) if values.type == ENCODED else values.to_pylist()
        self.load_value = pickle.loads if values.type == PICKLED else None
        self._next = 0
        return True

    def _part(self, group: int) -> list[Any]:
        return self._values[self._starts[group] : self._starts[group + 1]]

    def advance(self) -> bool:
        """Advance to the next group. Return False at the end of the stream."""
        if self._current is not None:
            self._current.end()
            self._current = None
            while (
                self._next == len(self._keys) and self.more() is not None
            ):  # Skip values that the function did not read.
                pass
        return self._next < len(self._keys) or self._load()

    def group(self) -> tuple[Any, Values]:
        """Return the current key and its values."""
        number, self._next = self._next, self._next + 1
        key = self._keys[number]
        self._current = Values(key, self, self._part(number), last=self._next == len(self._keys))
        return key, self._current

    def more(self) -> list[Any] | None:
        """Return the continuation of the last group in the next batch, or None."""
        if self._next < len(self._keys):
            return None
        before = self._last
        if not self._load() or self._first != before:
            return None
        self._next = 1
        return self._part(0)
