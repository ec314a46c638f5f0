"""Rollback of a task's changes to the objects that a job's functions can reach.

On a cluster, each task starts from the state at submission, because it runs in its own fork. `run_inline` has only one
process, so it saves a shallow copy of each mutable object and writes the copy back after each task. Objects are
restored in place and keep their identity.
"""

import array
import contextlib
import copy
import gc
import operator
import os
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from types import BuiltinFunctionType, CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import numpy

from jobrunner.shipping.bundle import CachedFunction
from jobrunner.shipping.loading.fingerprint import ATOMS, CONTAINER_MODULES, MISSING
from jobrunner.shipping.loading.process_settings import apply_settings, read_settings
from jobrunner.shipping.packing.local_modules import is_local_module
from jobrunner.shipping.packing.snapshot import JobSnapshot

_CONTAINERS = (OrderedDict, dict, list, deque, set)


class Checkpoint:
    """The state of everything that the functions in `snapshot` can reach, except the internals of library objects."""

    def __init__(self, snapshot: JobSnapshot) -> None:
        self._snapshot = snapshot
        self._undo: list[Callable[[], object]] = []
        self._iterators: list[tuple[Any, str, Any]] = []
        self._imported = set(sys.modules)
        pending = [snapshot.roots, *snapshot.values()]
        for module in snapshot.used:
            self._save_attributes(sys.modules[module], snapshot.names)
        for kind in snapshot.classes:
            self._save_attributes(kind, snapshot.names)
        seen: dict[int, Any] = {}
        while pending:
            value = pending.pop()
            if type(value) not in ATOMS and id(value) not in seen:
                seen[id(value)] = value
                pending += self._save_items(value)
                pending += self._save_fields(value)

    @contextlib.contextmanager
    def isolated(self) -> Iterator[None]:
        """Restore the state at the end of the block."""
        for owner, name, iterator in self._iterators:  # An iterator cannot be rewound, so the task gets a copy.
            with contextlib.suppress(TypeError, DeprecationWarning):
                setattr(owner, name, copy.copy(iterator))
        settings = read_settings()
        environment = dict(os.environ)
        try:
            yield
        finally:
            for undo in self._undo:
                undo()
            apply_settings(settings)
            for name in os.environ.keys() - environment.keys():
                del os.environ[name]
            os.environ.update({name: value for name, value in environment.items() if os.getenv(name) != value})
            for name in sys.modules.keys() - self._imported:  # Each task imports such a module for itself.
                if is_local_module(name):
                    del sys.modules[name]
                else:
                    self._imported.add(name)

    def _save_attributes(self, owner: ModuleType | type, names: Iterable[str]) -> None:
        saved = {name: vars(owner).get(name, MISSING) for name in names if not name.startswith("__")}
        self._iterators += [(owner, name, value) for name, value in saved.items() if _is_plain_iterator(value)]

        def undo() -> None:
            for name, value in saved.items():
                if vars(owner).get(name, MISSING) is not value:
                    _assign(owner, name, value)

        self._undo.append(undo)

    def _save_items(self, value: Any) -> Iterable[Any]:
        """Save the items of a container, and return them. Methods that a subclass overrides are bypassed."""
        kind = type(value)
        base: Any = next((base for base in _CONTAINERS if issubclass(kind, base)), None)
        if base is not None and all(map(self._is_transparent, kind.__mro__)):
            items = _items(base, value)
            self._undo.append(partial(_refill, base, value, items))
            return items
        if kind in (bytearray, array.array) or (kind is numpy.ndarray and _is_in_memory(value)):
            everything = ... if kind is numpy.ndarray else slice(None)
            self._undo.append(partial(value.__setitem__, everything, copy.copy(value)))
        return value if kind in (tuple, frozenset) or (issubclass(kind, tuple) and self._is_transparent(kind)) else ()

    def _is_transparent(self, kind: type) -> bool:
        """Return whether the class belongs to the job or is a plain container. Others may have invariants."""
        package = kind.__module__.partition(".")[0]
        return self._snapshot.is_own(kind.__module__) or package in {*CONTAINER_MODULES, "abc", "jobrunner", "typing"}

    def _save_fields(self, value: Any) -> Iterable[Any]:
        """Save the variables of a closure, a cache or an instance, and return the objects that it refers to."""
        kind = type(value)
        if kind is CellType:
            contents = _read(value, "cell_contents")
            self._undo.append(partial(_assign, value, "cell_contents", contents))
            return [contents]
        if kind is CachedFunction:
            misses = value.cache_info().misses
            self._undo.append(lambda: value.cache_info().misses == misses or value.cache_clear())
            parts = gc.get_referents(value)  # Includes the cached results, which tasks may modify.
            return [one for part in parts for one in (part.values() if type(part) is dict else [part])]
        if kind is FunctionType:
            parts = [value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)]
            if self._snapshot.is_named(value):
                return ()
            return parts
        if kind in (MethodType, BuiltinFunctionType):
            return [value.__self__, getattr(value, "__func__", None)]
        if issubclass(kind, type | ModuleType):
            return ()
        if not self._is_transparent(kind):
            return ()
        slots = [one for base in kind.__mro__ for one in vars(base).values() if type(one) is MemberDescriptorType]
        saved = {slot.__name__: _read(value, slot.__name__) for slot in slots}
        self._undo += [partial(_assign, value, name, field) for name, field in saved.items()]
        return [*saved.values(), getattr(value, "__dict__", None)]


def _read(owner: Any, name: str) -> Any:
    try:
        return getattr(owner, name)
    except (AttributeError, ValueError):  # A slot or a cell that has no value.
        return MISSING


def _assign(owner: Any, name: str, value: Any) -> None:
    if _read(owner, name) is not value:
        with contextlib.suppress(AttributeError):  # A read-only field cannot have changed.
            delattr(owner, name) if value is MISSING else setattr(owner, name, value)


def _is_plain_iterator(value: Any) -> bool:
    """Return False for files and other iterators whose copy would share, and later close, a resource."""
    return type(value).__module__ in ("builtins", "itertools") and isinstance(value, Iterator)


def _is_in_memory(values: Any) -> bool:
    owner = values if values.base is None else values.base
    return bool(values.flags.writeable and type(owner) is numpy.ndarray and owner.flags.owndata)


def _items(base: Any, container: Any) -> list[Any]:
    """Return the items of a container. The keys and values of a dict alternate."""
    return list(chain.from_iterable(base.items(container)) if issubclass(base, dict) else base.__iter__(container))


def _refill(base: Any, container: Any, items: list[Any]) -> None:
    now = _items(base, container)
    if len(now) == len(items) and all(map(operator.is_, now, items)):
        return
    base.clear(container)
    if issubclass(base, dict):
        for key, value in zip(items[::2], items[1::2], strict=True):
            base.__setitem__(container, key, value)
    else:
        (set.update if base is set else base.extend)(container, items)
