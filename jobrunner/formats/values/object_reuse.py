"""Object reuse: user code may yield the same mutable object for several pairs.

    for tag in tags:
        record["tag"] = tag
        yield record["id"], record

This yields one dict again and again. So code that collects pairs must process or copy such a value before it asks for
the next pair.
"""

import copy
import pickle
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import islice
from numbers import Number
from sys import getsizeof
from typing import Any

import numpy as np

from jobrunner.errors import TaskError

SIZE_CHECK_PAIRS = 100  # Pairs between two checks of their size.

_IMMUTABLE = frozenset(
    {type(None), bool, int, float, complex, str, bytes, date, datetime, time, timedelta, Decimal}
)  # Types whose values never change.
_CONTAINERS = (list, dict, np.ndarray)
_LARGE_BYTES = 65_536


class RefilledList(TaskError):
    """A map or reduce function has yielded one list, with new content, for several pairs."""


def take_until_mutable(source: Iterator[Any], count: int) -> list[Any]:
    """Take up to `count` pairs from user code. Stop after the first pair with a mutable value, and after large pairs.

    Also stops after an item that is not a pair; the caller must report it. Raises RefilledList, and errors of the
    source.
    """
    some: list[Any] = []
    take = some.append
    try:
        for start in range(0, count, SIZE_CHECK_PAIRS):
            for pair in islice(source, min(SIZE_CHECK_PAIRS, count - start)):
                take(pair)
                _, value = pair
                if type(value) not in _IMMUTABLE and not is_immutable(value):
                    return some
            if len(some) < start + SIZE_CHECK_PAIRS or is_large(some[-1]):
                break
    except (TypeError, ValueError):
        if not some or _is_pair(some[-1]):
            raise  # The source has raised it.
    check_lists(some)
    return some


def check_lists(pairs: list[Any]) -> None:
    """Raise RefilledList if one list stands for several pairs. This is fast for tuples, which nearly all pairs are."""
    if pairs and type(pairs[-1]) is list and len(set(map(id, pairs))) < len(pairs):
        raise RefilledList(
            "one list was given as several pairs, and has lost what it was: yield a tuple, or a new list"
        )


def describe_non_pair(item: Any) -> str:
    """Return the error text for an item that is not a pair."""
    shown = f"{item!r:.200} of type {type(item).__name__}"
    return f"expected (key, value) pairs, got {shown}: write `yield key, value` (a key alone is for reduce=Count())"


def _is_pair(item: Any) -> bool:
    return isinstance(item, tuple | list) and len(item) == 2


def is_immutable_pair(pair: Any) -> bool:
    """True for a pair whose value cannot change."""
    return _is_pair(pair) and is_immutable(pair[1])


def is_immutable(value: Any) -> bool:
    """True if a value cannot change after it was yielded. A tuple must have only such elements."""
    if type(value) is tuple:
        return _IMMUTABLE.issuperset(map(type, value)) or all(map(is_immutable, value))
    return type(value) in _IMMUTABLE or isinstance(value, Number)  # For numbers of numpy, fractions and the like.


def copy_containers(pair: Any) -> tuple[Any, Any]:
    """Return a pair with a shallow copy of a list, dict or array, which is enough to find its types later."""
    key, value = pair
    return key, value.copy() if type(value) in _CONTAINERS else value


def copy_if_mutable(value: Any) -> Any:
    """Return a copy of a mutable value. Return the value itself if it cannot change, or cannot be copied."""
    if is_immutable(value):
        return value
    with suppress(Exception):
        return pickle.loads(pickle.dumps(value, 5))  # Several times as fast as deepcopy.
    with suppress(Exception):
        return copy.deepcopy(value)
    return value


def copy_pair_if_mutable(pair: Any) -> Any:
    """Return a pair, or an item that is not a pair, that its function cannot change any more."""
    return pair if is_immutable_pair(pair) else copy_if_mutable(pair)


def is_large(item: Any) -> bool:
    """True if an item, or the key or value of a pair, is so large that a chunk of them would take many megabytes."""
    if type(item) is tuple and len(item) == 2:
        return getsizeof(item[0]) > _LARGE_BYTES or getsizeof(item[1]) > _LARGE_BYTES
    return getsizeof(item) > _LARGE_BYTES
