"""Object reuse: user code may yield the same mutable object for several pairs.

    for tag in tags:
        record["tag"] = tag
        yield record["id"], record

This yields the same dict repeatedly. Code that buffers pairs must therefore process or copy a mutable value before it
advances the iterator.
"""

import copy
import copyreg
import gc
import io
import pickle
import sys
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import repeat
from numbers import Number
from sys import getsizeof
from types import FunctionType, ModuleType
from typing import Any
from uuid import UUID

import numpy as np

from jobrunner.data.columns.fields import MarkedArray, as_written_row
from jobrunner.data.columns.torch_tensors import tensor_reducers
from jobrunner.support.errors import TaskError

# Buffers call `is_large` only once for this many pairs.
SIZE_CHECK_PAIRS = 100

IMMUTABLE = frozenset({type(None), bool, int, float, complex, str, bytes, date, datetime, time, timedelta, Decimal})
MIXED_RESULTS = "a function must yield either rows or (key, value) pairs, not both"

_CONTAINERS = frozenset({list, dict, np.ndarray})
_LARGE_BYTES = 65_536
_TREE_DEPTH_MAX = 12

# The size of a longer list, or of an object with more fields, is estimated from a sample.
_SIZED_ITEMS_MAX = 16
_SIZED_FIELDS_MAX = 256
_SIZED_CONTAINERS_MAX = 256

# A copy of a record only refers to these.
_SHARED = (type, ModuleType, FunctionType, Enum)

# Their instances are not copied, which would call a subclass's constructor again.
_SCALAR_BASES = (str, bytes, Enum, UUID, Number, MarkedArray)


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
    try:
        return value if type(value) in IMMUTABLE else _copied_tree(value, 0)
    except RecursionError:
        # The value may contain itself, or reach the same part by many paths.
        return _copied_object(value)


class CopiedRecords:
    """A list of copies of records. Dicts are taken apart for as long as they have the same names in the same order.

    Only the `used` fields of a dict, by default all, are copied in depth. With `as_dicts`, every row becomes a dict.
    """

    def __init__(self, used: Container[object] | None, *, as_dicts: bool = False) -> None:
        self._used = used
        self._as_dicts = as_dicts
        self._names: list[str] = []
        self._used_names: list[str] = []
        self._offsets: dict[str, int] = {}  # Of each value, from the end of its row.
        self._values: list[object] = []  # Those of the leading dicts, row by row.
        self._others: list[object] = []  # All records from the first one that differs.

    def extend(self, records: Iterable[Any]) -> None:
        values = self._values
        for record in records:
            if type(record) is not dict and self._as_dicts and (row := as_written_row(record)) is not None:
                record = row

            if type(record) is not dict:
                self._others.append(copy_if_mutable(record))
            elif record and not self._others and ([*record] == self._names or self._takes_names(record)):
                values += record.values()
                for name in self._used_names:
                    if type(record[name]) not in IMMUTABLE:
                        values[self._offsets[name]] = copy_if_mutable(record[name])
            else:
                used = record if self._used is None else {name: record[name] for name in record if name in self._used}
                self._others.append(record | copy_if_mutable(used))

    def _takes_names(self, row: dict[Any, object]) -> bool:
        if self._names or not {str}.issuperset(map(type, row)):
            return False
        self._names = list(row)
        self._offsets = {name: offset for offset, name in enumerate(row, -len(row))}
        self._used_names = [name for name in row if self._used is None or name in self._used]
        return True

    def __len__(self) -> int:
        return len(self._values) // (len(self._names) or 1) + len(self._others)

    def last_bytes(self) -> int:
        """Estimate the memory of the last record."""
        return item_bytes(self._others[-1]) if self._others else _total_size(self._values[-len(self._names) :])

    def columns(self) -> dict[str, list[Any]] | None:
        """Return the values of each field, or None unless all records are dicts with the same names."""
        if self._others:
            return None
        return {name: self._values[number :: len(self._names)] for number, name in enumerate(self._names)}

    def records(self) -> list[Any]:
        rows = zip(*[iter(self._values)] * len(self._names), strict=True)
        return [*map(dict, map(zip, repeat(self._names), rows)), *self._others]


def _copied_tree(value: Any, depth: int) -> Any:
    """Copy the usual containers directly, which is many times faster than pickling them. Raises RecursionError."""
    if depth > _TREE_DEPTH_MAX:
        raise RecursionError

    kind: Any = type(value)
    if kind is dict:
        fields = value.copy()
        for name, item in value.items():
            if type(item) not in IMMUTABLE:
                fields[name] = _copied_tree(item, depth + 1)
        return fields

    if kind is list or kind is tuple or kind is set:
        for item in value:
            if type(item) not in IMMUTABLE:
                # Objects may refer to one another, so that a separate pickle of each would hold them all.
                if kind is list and _needs_pickle(item.__class__):
                    return kind(_copied_object(value))
                return kind([item if type(item) in IMMUTABLE else _copied_tree(item, depth + 1) for item in value])
        return kind(value)

    if kind is np.ndarray and not value.dtype.hasobject:
        return value.copy(order="K")
    if not _is_plain_model(kind):
        return _copied_object(value)

    model: Any = object.__new__(kind)
    restore = getattr(model, "__setstate__", None) or model.__dict__.update
    restore(_copied_tree(value.__getstate__() or {}, depth + 1))
    return model


@lru_cache(maxsize=256)
def _needs_pickle(kind: Any) -> bool:
    return not (kind in (*_CONTAINERS, tuple, set) or issubclass(kind, _SCALAR_BASES) or _is_plain_model(kind))


@lru_cache(maxsize=256)
def _is_plain_model(kind: Any) -> bool:
    """Return True for a dataclass or a pydantic model that leaves its pickling to Python or pydantic."""
    hooks = ("__new__", "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__", "__getattr__", "__slots__")
    own_classes = [base for base in kind.__mro__[:-1] if base.__module__ != "pydantic.main"]
    is_model = hasattr(kind, "__dataclass_fields__") or hasattr(kind, "__pydantic_fields__")
    return (
        is_model
        and bool(kind.__dictoffset__)
        and not any(vars(base).get(hook) for base in own_classes for hook in hooks)
    )


def _copied_object(value: object) -> Any:
    if isinstance(value, _SCALAR_BASES):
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
        return max(_total_size(item[:1]), _total_size(item[1:]))
    return _total_size([item])


def _total_size(values: Sequence[Any]) -> int:
    """Estimate the bytes of some values and of everything nested in them."""
    size = 0.0
    seen: set[int] = set()

    # Each entry has a sample of values, and how many values each of them stands for.
    samples = [(values, 1.0)]
    for sample, weight in samples:
        for value in sample:
            kind = type(value)
            if kind in IMMUTABLE:
                # This is several times faster than `getsizeof`.
                size += weight * value.__sizeof__()
            elif id(value) not in seen and (kind in _CONTAINERS or not issubclass(kind, _SHARED)):
                seen.add(id(value))
                size += weight * (value.__sizeof__() if kind is list or kind is dict else _own_size(value))
                parts = value if kind is list else gc.get_referents(value)
                if parts and len(samples) < _SIZED_CONTAINERS_MAX:
                    chosen = _sample_of(parts, _SIZED_ITEMS_MAX if kind is list else _SIZED_FIELDS_MAX)
                    samples.append((chosen, weight * len(parts) / len(chosen)))
    return int(size)


def _own_size(value: Any) -> int:
    # `getsizeof` omits the data of a view or a tensor.
    if isinstance(value, np.ndarray) or type(value).__name__ == "Tensor":
        # A sparse tensor raises RuntimeError.
        with suppress(AttributeError, RuntimeError):
            return int(value.nbytes)
    return getsizeof(value)


def _sample_of(parts: list[Any], count_max: int) -> list[Any]:
    if len(parts) <= count_max:
        return parts

    # The step is odd, in case large and small parts alternate.
    step = len(parts) // count_max | 1
    return parts[::step]
