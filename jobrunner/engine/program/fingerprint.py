"""Fingerprints of Python values. Equal values have equal fingerprints across processes.

Hashing a pickle would not work, because its bytes depend on object identity and set iteration order. A fingerprint
hashes the components that pickle would save, bottom up. Classes and modules are identified by name, and functions by
their code, defaults and closure, but not their globals.
"""

import contextlib
import hashlib
import marshal
import os
import sys
import threading
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from enum import EnumType
from pickle import PickleBuffer
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

from jobrunner.engine.functions.random_numbers import global_generator_name, is_random_generator
from jobrunner.engine.program.libraries import (
    FIELDS_ATTRIBUTES,
    KERNEL_MODULES,
    compiled_fields,
    library_of,
    pickled_parts,
)
from jobrunner.engine.program.modules import look_up, module_of_globals
from jobrunner.engine.program.sources import MAIN_ALIAS
from jobrunner.engine.shipping.bundle import REDUCERS, CachedFunction
from jobrunner.support.bytecode import global_names

ATOMS = frozenset({type(None), bool, int, float, complex, str, bytes, type(...)})  # Types without components.
LARGE_ATOM_BYTES = 1024

# The last version whose output does not depend on identity or interning.
_MARSHAL_VERSION = 2

# Only a container with fewer items is searched for large strings.
_FEW_PARTS = 64

# A handle is an object with unpicklable state, such as a client. Containers from these modules are never handles.
CONTAINER_MODULES = frozenset({"argparse", "builtins", "collections", "functools", "types"})

_FIELD_OPTIONS = ("metadata", "alias", "annotation", "validator", "converter")


class Fingerprinter:
    """Computes fingerprints. Subclasses override `visit` to discover the objects that a value references.

    `is_job_module` tells whether a module ships with the job. Functions of other modules count only by their names.
    After a call to `fingerprint`, `size` approximates the value's size in bytes and exceeds the size of any component.
    """

    def __init__(self, is_job_module: Callable[[str | None], bool] = lambda module: False) -> None:
        self.is_job_module = is_job_module
        self.class_numbers: dict[int, int] = {}  # The job's own classes, by `id()`. Numbers replace their names.
        self.generators: dict[int, object] = {}  # All RNGs seen so far, by id.
        self.size = 0
        self.has_job_instance = False  # The value contains an instance of one of the job's classes.
        self.handle: type | None = None  # The type of the last handle (unpicklable object). Only its type is hashed.
        self.memory_writes = 0  # The changes that the value's in-memory databases have seen, which are not hashed.
        self._is_ordered = True
        self._classes_by_name = False
        self._unpicklable_count = 0
        self._strings: list[str] | None = None  # If a subclass sets a list, it receives the strings that are hashed.
        self._memo: dict[int, tuple[object, object]] = {}  # Keeps the objects alive, so that their ids stay unique.

    def visit(self, value: Any) -> None:
        """Handle an object before its components are visited. Not called for small atoms."""

    def fingerprint(self, value: object, *, is_ordered: bool = True) -> bytes:
        """Return the value's fingerprint. Unless `is_ordered`, ignore dict order, as `==` does.

        A value that is nested too deeply has an empty fingerprint, which callers must never treat as a match.
        """
        self.size = 0
        self.has_job_instance = False
        self.handle = None
        self.memory_writes = 0
        self._is_ordered = is_ordered
        try:
            (digest,) = self._hash("", [value])
            return digest
        except RecursionError:
            return b""
        finally:
            self._memo = {}

    def shape(self, cls: type) -> bytes:
        """Return a fingerprint of a class's structure: its bases, fields and whatever else `setattr` cannot change."""
        parts: list[Any] = [cls.__name__, *cls.__bases__]
        if isinstance(cls, EnumType):
            members: Any = cls.__members__
            parts += [(name, member._value_) for name, member in members.items()]
        elif has_custom_metaclass(cls):
            with contextlib.suppress(Exception):
                parts += compiled_fields(cls)

        for name in FIELDS_ATTRIBUTES:
            fields = vars(cls).get(name, ())
            if isinstance(fields, dict):
                fields = fields.values()
            for field in fields:
                parts += [getattr(field, option, None) for option in _FIELD_OPTIONS]

        # A worker computes shapes before it has numbered all classes.
        self._classes_by_name = True
        try:
            return self.fingerprint([parts, [self.class_numbers.get(id(base)) for base in cls.__bases__]])
        finally:
            self._classes_by_name = False

    def is_library_object(self, value: Any) -> bool:
        """Return whether a function or class can be looked up by name in an installed module."""
        module = getattr(value, "__module__", None)
        if self.is_job_module(module) or (isinstance(value, FunctionType) and self.has_job_globals(value)):
            return False
        return look_up(sys.modules.get(module or ""), value.__qualname__) is value

    def has_job_globals(self, function: FunctionType) -> bool:
        module = module_of_globals(function)
        return module is not None and self.is_job_module(module.__name__)

    def _represent(self, value: Any) -> Any:
        """Return a small, marshallable representation of `value`."""
        cls = type(value)
        if cls in ATOMS:
            return value
        if entry := self._memo.get(id(value)):
            _, representation = entry
            return representation

        self.visit(value)
        self._memo[id(value)] = value, ("cycle",)
        if cls in (list, tuple):
            result = self._hash(cls.__name__, value)
        elif cls is dict and self._is_ordered:
            result = self._hash("dict", [*value, *value.values()])
        elif cls is dict:
            items = zip(map(self._represent, value), map(self._represent, value.values()), strict=True)
            result = self._hash_unordered("dict", items)
        elif cls in (set, frozenset):
            result = self._hash_unordered(cls.__name__, map(self._represent, value))
        else:
            result = self._represent_object(value)

        self._memo[id(value)] = value, result
        return result

    def _hash(self, name: str, parts: Any) -> tuple[bytes]:
        if self._strings is not None:
            self._strings += [part for part in parts if type(part) is str]

        # The fast path for large tables of plain values.
        if ATOMS.issuperset(map(type, parts)):
            represented = parts
        else:
            represented = [self._represent(part) for part in parts]
        data = marshal.dumps((name, represented), _MARSHAL_VERSION)
        self.size += len(data)
        if len(data) > LARGE_ATOM_BYTES and len(parts) < _FEW_PARTS:
            for part in filter(is_large_atom, parts):
                self.visit(part)
        return (hashlib.sha256(data).digest()[:16],)

    def _hash_unordered(self, name: str, represented: Iterable[Any]) -> tuple[bytes]:
        return self._hash(name, sorted(marshal.dumps(part, _MARSHAL_VERSION) for part in represented))

    def _represent_object(self, value: Any) -> Any:
        cls = type(value)
        if issubclass(cls, type):
            if id(value) in self.class_numbers and not self._classes_by_name:
                return "class", self.class_numbers[id(value)]
            return "class", f"{self._module_name(value.__module__)}.{value.__qualname__}"
        if issubclass(cls, ModuleType):
            return "module", self._module_name(value.__name__)

        if cls is FunctionType:
            return self._represent_function(value)
        if cls is CodeType:
            names = (value.co_names, value.co_varnames, value.co_freevars, value.co_argcount, value.co_kwonlyargcount)
            return self._hash("code", [value.co_code, value.co_exceptiontable, value.co_consts, *names])
        if cls is CellType:
            try:
                return self._hash("cell", [value.cell_contents])
            except ValueError:
                # The cell is empty.
                return ("cell",)

        if cls in (PickleBuffer, bytearray):
            data = PickleBuffer(value).raw()
            self.size += len(data)
            return (hashlib.sha256(data).digest(),)
        if name := global_generator_name(value):
            return "generator", name
        return self._represent_instance(value)

    def _module_name(self, name: str | None) -> str | None:
        """Return the name by which a module counts. Workers import the submitting script as MAIN_ALIAS."""
        return "__main__" if name == MAIN_ALIAS else name

    def _represent_function(self, function: FunctionType) -> Any:
        if self.is_library_object(function):
            return "function", function.__module__, function.__qualname__
        parts: list[object] = [function.__code__, function.__defaults__, function.__kwdefaults__, function.__closure__]
        parts += [vars(function), self._module_name(function.__globals__.get("__name__"))]
        if module_of_globals(function) is None:
            # Created by exec, so its globals are pickled with it.
            parts += [function.__globals__.get(name) for name in global_names(function.__code__)]
        return self._hash("function", parts)

    def _represent_instance(self, value: Any) -> Any:
        cls = type(value)
        if str(cls.__module__).startswith(KERNEL_MODULES):
            self._unpicklable_count += 1
            self.handle = cls
            return "handle", cls.__qualname__

        unpicklable_before = self._unpicklable_count
        is_container = type(value).__module__ in CONTAINER_MODULES
        if is_random_generator(value):
            self.generators[id(value)] = value

        try:
            parts = self._reduce(value)
        except RecursionError:
            raise
        except Exception:
            # Possibly a lock or a connection, or an error in a user-defined __reduce__.
            self._unpicklable_count += 1
            self.memory_writes += library_of(cls).memory_writes(value) or 0
            if cls is ContextVar:
                parts = [cls, value.get(None)]
            else:
                parts = [cls, getattr(value, "__dict__", None)]
            is_container = cls in (ContextVar, threading.local)
        result = self._hash("object", parts)

        if id(cls) in self.class_numbers:
            self.has_job_instance = True
        elif self._unpicklable_count > unpicklable_before and not is_container:
            # Handles differ in each process.
            # Handles cause a warning, but locks need none.
            if cls.__module__ not in ("_thread", "threading"):
                self.handle = cls
            return "handle", cls.__qualname__
        return result

    def _reduce(self, value: Any) -> list[Any]:
        """Return the components that pickle would save."""
        if type(value) is CachedFunction and not self.is_library_object(value):  # A functools.cache wrapper.
            return [value.__wrapped__, value.cache_parameters()]
        if parts := library_of(type(value)).hashed_parts(value):
            return parts

        reduced = _reduce_like_pickler(value)
        if isinstance(reduced, str):  # The name of a global.
            module = getattr(value, "__module__", None)
            self.visit(sys.modules.get(module or ""))
            attributes = None
            if self.is_job_module(module):
                attributes = alias_value(value) if is_type_alias(value) else getattr(value, "__dict__", None)
            return [self._module_name(module), reduced, attributes]
        return pickled_parts(reduced)


def _reduce_like_pickler(value: object) -> Any:
    if value is os.environ:
        return reduce_environment(value)
    if reducer := REDUCERS.get(type(value)):
        return reducer(value)
    return library_of(type(value)).reduce(value) or value.__reduce_ex__(5)


def reduce_environment(environment: object) -> tuple[object, ...]:
    """Pickle `os.environ` by reference, because the submitter's variables may hold credentials."""
    return getattr, (os, "environ")


def is_large_atom(value: Any) -> bool:
    return type(value) in (str, bytes) and len(value) >= LARGE_ATOM_BYTES


def has_custom_metaclass(cls: type) -> bool:
    return type(cls).__module__ not in ("builtins", "abc", "enum")


def is_type_alias(value: object) -> bool:
    # The class may come from typing or typing_extensions.
    return type(value).__name__ == "TypeAliasType"


def alias_value(alias: Any) -> object:
    try:
        return alias.__value__
    except NameError:
        # It uses a name that exists only under TYPE_CHECKING.
        return Any
