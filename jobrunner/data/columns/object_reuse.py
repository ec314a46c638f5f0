"""Object reuse: user code may yield the same mutable object for several pairs.

    for tag in tags:
        record["tag"] = tag
        yield record["id"], record

This yields the same dict repeatedly. Code that buffers pairs must therefore process or copy a mutable value before it
advances the iterator.
"""

import copy
import copyreg
import io
import pickle
import sys
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from numbers import Number
from sys import getsizeof
from typing import Any

import numpy as np

from jobrunner.data.columns.torch_tensors import tensor_reducers
from jobrunner.support.errors import TaskError

# Buffers call `is_large` only once for this many pairs.
SIZE_CHECK_PAIRS = 100

IMMUTABLE = frozenset({type(None), bool, int, float, complex, str, bytes, date, datetime, time, timedelta, Decimal})
MIXED_RESULTS = "a function must yield either rows or (key, value) pairs, not both"

_CONTAINERS = frozenset({list, dict, np.ndarray})
_LARGE_BYTES = 65_536
_SHORT_CONTAINER_ITEMS_MAX = 64


class RefilledList(TaskError):
    """A map or reduce function yielded the same list object, with new contents, as several pairs."""


def check_no_reused_lists(pairs: list[Any], kinds: set[type]) -> None:
    """Raise RefilledList if the same list occurs as several pairs. `kinds` has the types of the pairs."""
    if list not in kinds:
        return
    list_ids = [id(pair) for pair in pairs if type(pair) is list]
    if len(set(list_ids)) < len(list_ids):
        raise RefilledList(
            "the same list was yielded as several pairs, so earlier contents were lost: yield a tuple, or a new list"
        )


def describe_non_pair(item: object) -> str:
    shown = f"{item!r:.200} of type {type(item).__name__}"
    if is_row(item):
        fix = "only the last function of a job may yield rows, and then it must not yield pairs too"
        return f"expected (key, value) pairs, got the row {shown}: {fix}"
    for method in ("_asdict", "to_dict"):
        if hasattr(item, method):
            one_line = " ".join(shown.split())
            return f"expected (key, value) pairs or rows, got {one_line}: for a row, yield its .{method}()"
    return f"expected (key, value) pairs, got {shown}: write `yield key, value` (a key alone is for reduce=Count())"


def is_pair(item: object) -> bool:
    return isinstance(item, tuple | list) and len(item) == 2


def is_row(item: object) -> bool:
    """Return True for a dict or another mapping, an instance of a dataclass, or a pydantic model."""
    kind = type(item)
    return isinstance(item, Mapping) or hasattr(kind, "__dataclass_fields__") or hasattr(kind, "model_dump")


def is_immutable(value: object) -> bool:
    """Return True if a value is immutable. Tuples are checked recursively."""
    if type(value) is tuple:
        return IMMUTABLE.issuperset(map(type, value)) or all(map(is_immutable, value))
    return type(value) in IMMUTABLE or isinstance(value, Number)  # Covers numpy scalars, fractions and so on.


def copy_container(value: Any) -> Any:
    """Return a shallow copy of a list, dict or array, which suffices for type inference, or else the value itself."""
    if type(value) in _CONTAINERS:
        return value.copy()
    return value


def copy_if_mutable(value: Any) -> Any:
    """Return a deep copy of a mutable value, or the value itself if it is immutable or cannot be copied."""
    # Copying would call a subclass's constructor again.
    if is_immutable(value) or isinstance(value, str | bytes):
        return value
    with suppress(Exception):
        return pickle.loads(_pickled(value))  # Several times faster than deepcopy.
    with suppress(Exception):
        return copy.deepcopy(value)
    return value


def _pickled(value: object) -> bytes:
    if "torch" not in sys.modules:
        return pickle.dumps(value, protocol=5)

    file = io.BytesIO()
    pickler = pickle.Pickler(file, protocol=5)
    pickler.dispatch_table = tensor_reducers() | copyreg.dispatch_table
    pickler.dump(value)
    return file.getvalue()


def defensive_copy(record: Any) -> Any:
    """Like `copy_if_mutable`, with a fast path for dicts."""
    if type(record) is not dict:
        return copy_if_mutable(record)
    if IMMUTABLE.issuperset(map(type, record.values())):
        return record.copy()
    return {name: copy_if_mutable(value) for name, value in record.items()}


def copy_pair_if_mutable(pair: Any) -> Any:
    """Return a pair (or any other yielded item), copied if user code could still modify it."""
    if is_pair(pair) and is_immutable(pair[1]):
        return pair
    return copy_if_mutable(pair)


def is_large(item: object) -> bool:
    """Return True if an item, or a pair's key or value, is so large that a buffer should hold few such items."""
    return item_bytes(item) > _LARGE_BYTES


def item_bytes(item: object) -> int:
    """Estimate the memory of an item, or of the larger part of a pair."""
    if type(item) is tuple and len(item) == 2:
        return max(map(_size, item))
    return _size(item)


def _size(value: Any) -> int:
    """Return a value's size in bytes. For a tuple, or a short list or dict, return the total size of its items."""
    kind = type(value)
    if kind is tuple or (kind in (list, dict) and len(value) <= _SHORT_CONTAINER_ITEMS_MAX):
        size = sum(map(getsizeof, value))
        if kind is dict:
            size += sum(map(getsizeof, value.values()))
        return size
    return getsizeof(value)
