"""The variables that a function and its helpers read, with their present values.

A dataset asks this for each function that it is given, so the search is bounded, and hashes nothing.
"""

import sys
from collections.abc import Iterable, Iterator, Set
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from functools import cached_property, partial
from inspect import getattr_static
from itertools import islice
from numbers import Number
from re import Pattern
from types import CellType, FrameType, FunctionType, MethodType, ModuleType
from typing import cast
from uuid import UUID

from jobrunner.engine.program.modules import is_installed, resolve_global
from jobrunner.support.bytecode import (
    assigned_variables,
    global_names,
    imported_modules,
    lookups,
    names_around,
    used_names,
)

# A function's helpers are sought among this many items of each container, and this many containers in all.
_ITEMS_MAX = 100
_OBJECTS_MAX = 1_000

_SCALARS = (type(None), bool, int, float, str, bytes)
_PLAIN = (*_SCALARS, Number, date, time, timedelta, UUID, range, Pattern)
_HOOKS = ("setup", "close")  # The methods that jobrunner calls, besides the special ones.

_ENVIRONMENT_READERS = frozenset({"environ", "getenv"})


def environment_variables_of(function: FunctionType) -> Iterator[str]:
    """Yield the name in each lookup such as `os.getenv("NAME")`, unless it is computed."""
    for _, key in lookups(function.__code__, _ENVIRONMENT_READERS, function.__globals__):
        if isinstance(key, str):
            yield key


def environment_variables_in(functions: Iterable[FunctionType], names: Set[str], texts: Set[str]) -> set[str]:
    """Return the variables that functions may look up, given the `names` and the `texts` that they reach."""
    variables = {name for function in functions for name in environment_variables_of(function)}
    if not _ENVIRONMENT_READERS.isdisjoint(names):
        # A helper may take the name as its argument. Shells set the variable "_", which is a common separator.
        variables |= texts - {"_"}
    return variables


def is_looking_up_variable(frame: FrameType) -> bool:
    """Return whether the running expression of a frame names the environment. Native code has no frame of its own."""
    return not _ENVIRONMENT_READERS.isdisjoint(names_around(frame.f_code, frame.f_lasti))


def _is_users(value: object) -> bool:
    return isinstance(value, FunctionType) and not is_installed(value.__code__.co_filename)


def own_functions(value: object) -> list[FunctionType]:
    """Return the user's functions by which the function of a step is recognized. For an object, they are methods."""
    pending = [value]
    functions = []
    for candidate in pending:
        if isinstance(candidate, partial):
            pending += [candidate.func, *filter(callable, (*candidate.args, *candidate.keywords.values()))]
        elif isinstance(candidate, MethodType):
            pending += [candidate.__func__, candidate.__self__]
        elif isinstance(wrapped := getattr_static(candidate, "__wrapped__", None), FunctionType | MethodType | partial):
            # The wrappers of one decorator all have the same code.
            pending.append(wrapped)
        elif isinstance(candidate, FunctionType):
            functions.append(candidate)
        else:
            functions += _methods_of(candidate if isinstance(candidate, type) else type(candidate))
    return list(filter(_is_users, functions))


def bound_values(function: object) -> Iterator[tuple[str, object]]:
    """Yield the plain values in a function's defaults, closure or `partial`, each with a name for its place there."""
    pending = [("", function)]
    visited = dict[int, object]()  # It keeps the objects alive, so that their ids stay unique.
    for place, value in pending:
        if isinstance(value, Enum):
            yield place, value.name
        elif isinstance(value, _PLAIN):
            yield place, value
        elif id(value) not in visited:
            # A function may refer to itself.
            visited[id(value)] = value
            pending += ((f"{place}/{name}", part) for name, part in _bound_parts(value))


def _bound_parts(value: object) -> Iterator[tuple[object, object]]:
    if isinstance(value, partial):
        yield from enumerate([value.func, value.args, value.keywords])
    elif isinstance(value, FunctionType) and _is_users(value):
        yield from enumerate([value.__defaults__ or (), value.__kwdefaults__ or {}, value.__closure__ or ()])
    elif isinstance(value, CellType):
        # The cell may be empty.
        with suppress(ValueError):
            yield "", value.cell_contents
    elif isinstance(value, dict):
        yield from ((repr(key), item) for key, item in value.items() if isinstance(key, _PLAIN))
    elif isinstance(value, tuple):
        yield from enumerate(value)
    elif isinstance(value, list | set | frozenset):
        # A list may come from a set, whose order differs between processes.
        yield from (("", item) for item in value)


def _methods_of(cls: type) -> Iterator[FunctionType]:
    for base in cls.__mro__:
        for member in vars(base).values():
            if isinstance(member, staticmethod | classmethod):
                member = member.__func__
            elif isinstance(member, property):
                member = member.fget
            elif isinstance(member, cached_property):
                member = member.func
            if isinstance(member, FunctionType):
                yield member


def _held_values(value: object) -> Iterable[object]:
    """Return what a value holds that may be called or hold more, apart from the variables of a user's function."""
    if isinstance(value, partial):
        return value.func, *value.args, *value.keywords.values()
    if isinstance(value, MethodType):
        return value.__func__, value.__self__
    if isinstance(value, FunctionType):
        # The closure of a library's wrapper has the wrapped functions, as for `singledispatch`.
        wrapped = () if _is_users(value) else _closure(value).values()
        return *wrapped, *vars(value).values(), *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()
    if isinstance(value, dict):
        return list(islice(dict.values(value), _ITEMS_MAX))
    if type(value) in (list, tuple, set, frozenset):
        return list(islice(cast(Iterable[object], value), _ITEMS_MAX))

    methods = list(filter(_is_users, _methods_of(value if isinstance(value, type) else type(value))))
    is_instance = not isinstance(value, type) and bool(type(value).__dictoffset__)
    attributes = vars(value).values() if is_instance and (methods or callable(value)) else ()
    return *methods, *attributes


def reached_variables(start: object) -> list[tuple[FunctionType, dict[str, object]]]:
    """Return the user's functions that calling a value may run, each with its variables.

    A variable that one of them assigns, such as a cache or a counter, is left out.
    """
    reached: dict[FunctionType, dict[str, object]] = {}
    seen = {id(start)}
    pending = [start]
    for value in pending:
        held = list(_held_values(value))
        if isinstance(value, FunctionType) and _is_users(value):
            reached[value] = all_variables(value)
            held += reached[value].values()
        for item in held:
            is_wanted = callable(item) or (type(item) not in _SCALARS and len(pending) < _OBJECTS_MAX)
            if is_wanted and id(item) not in seen:
                seen.add(id(item))
                pending.append(item)

    # Only the driver calls a method that none of these functions names, such as a setter.
    names = {*_HOOKS, *(name for function in reached for name in used_names(function.__code__))}
    if isinstance(start, MethodType | FunctionType):
        names.add(start.__name__)
    called = [function for function in reached if not _is_plain_method(function) or function.__name__ in names]
    assigned = {name for function in called for name in assigned_variables(function.__code__)}
    return [
        (function, {name: value for name, value in variables.items() if name.rpartition(".")[2] not in assigned})
        for function, variables in reached.items()
    ]


def _is_plain_method(function: FunctionType) -> bool:
    owner, _, name = function.__code__.co_qualname.rpartition(".")
    return bool(owner) and not owner.endswith(">") and not name.startswith("__")


def all_variables(function: FunctionType) -> dict[str, object]:
    """Return the globals and closure variables of a function, and those that it reads from the user's modules."""
    code = function.__code__
    variables = _globals(function) | _closure(function)
    imported = {name: sys.modules[name] for name in sorted(imported_modules(code)) if name in sys.modules}
    modules = [(name, value) for name, value in (imported | variables).items() if isinstance(value, ModuleType)]

    seen = set[int]()
    for name, module in modules:
        file = vars(module).get("__file__")
        if file is not None and not is_installed(file) and id(module) not in seen:
            seen.add(id(module))
            attributes = sorted(vars(module).keys() & used_names(code))
            found = {f"{name}.{attribute}": vars(module)[attribute] for attribute in attributes}
            modules += [(path, value) for path, value in found.items() if isinstance(value, ModuleType)]
            variables |= found
    return variables


def shared_variables(function: FunctionType) -> dict[str, object]:
    """Return the values of the variables that a function and its helpers share with the code that defined it."""
    if "<locals>" in function.__code__.co_qualname:
        return _closure(function)

    helpers = [variables for helper, variables in reached_variables(function) if helper is not function]
    of_helpers = {name: value for variables in helpers for name, value in variables.items()}
    return of_helpers | _globals(function) | _closure(function)


def _globals(function: FunctionType) -> dict[str, object]:
    namespace = function.__globals__
    return {name: resolve_global(namespace, name) for name in global_names(function.__code__) if name in namespace}


def _closure(function: FunctionType) -> dict[str, object]:
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        # The variable has no value yet.
        with suppress(ValueError):
            values[name] = cell.cell_contents
    return values
