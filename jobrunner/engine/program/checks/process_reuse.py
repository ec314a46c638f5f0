"""Static analysis that decides whether a process can be reused after it has run a job's functions.

Reuse is safe if the functions are stateless: they assign only to local variables, and every reachable object is
- a value whose exact type is known to be immutable,
- another stateless function, or
- a function or class from a module in `_STATELESS_MODULES`.

Anything else, such as a list, a user-defined class or another library, is treated as state. A false positive costs only
one fork per task, which `Job(reuse_processes=True)` avoids.

A function with `timeout=` runs in many small tasks, for which a new process each time would be too slow. For such a
function, only the user's own state prevents reuse. The caches of installed libraries do not.
"""

import builtins
import contextlib
import datetime
import logging
import os
import re
import struct
import sys
from collections.abc import Collection, Iterable
from decimal import Decimal
from fractions import Fraction
from functools import partial
from pathlib import PosixPath, PurePosixPath
from types import BuiltinFunctionType, CodeType, FunctionType, MethodDescriptorType, MethodType, ModuleType
from typing import Any

from jobrunner.engine.functions import reducers
from jobrunner.engine.functions.random_numbers import global_generator_name
from jobrunner.engine.functions.traits import FunctionTraits, user_functions
from jobrunner.engine.program.fingerprint import ATOMS
from jobrunner.engine.program.modules import is_installed, look_up
from jobrunner.engine.shuffle import repartition
from jobrunner.support.bytecode import (
    changes_attributes,
    changes_outer_variables,
    global_names,
    imported_modules,
    used_names,
)

# ATOMS are the built-in scalar types, such as int and str.
_IMMUTABLE = ATOMS | {
    *(range, Decimal, Fraction, re.Pattern, struct.Struct),
    *(PosixPath, PurePosixPath, MethodDescriptorType, FunctionTraits),
    *(datetime.date, datetime.datetime, datetime.time, datetime.timedelta, datetime.timezone),
}

# Includes submodules. The global RNGs are reseeded for each task.
_STATELESS_MODULES = frozenset(
    """
    base64 binascii bisect builtins collections datetime fractions functools genericpath hashlib heapq itertools
    jobrunner json math numpy operator pathlib posixpath pyarrow random re statistics string struct time unicodedata
    urllib.parse zlib
    """.split()  # noqa: SIM905 - a list would take a line for each
)
_STATELESS_FUNCTIONS = (open, os.getpid, os.getenv)
_UNSAFE_NAMES = re.compile(  # Reflection, and functions that change a setting of a stateless module.
    r"__(?!name__)\w+__|(get|set|del)attr|attrgetter|methodcaller|globals|vars|eval|exec|(f|gi|tb)_(globals|frame)"
    r"|set_\w+|seterr\w*|setbufsize|register\w*|tzset|update_wrapper|wraps|keywords|modules"
)
_FILE_NAMES = re.compile(r"open|read|write|save|load$|[Ff]ile|Path|memmap|memory_map")  # In the stateless modules.


def may_leave_state(
    functions: Iterable[object], *, with_timeout: Collection[object] = (), shipped: Iterable[str] = ()
) -> bool:
    """Return False only if calling these functions cannot affect a later task in the same process.

    `shipped` has the names of the job's modules. Any other module that a function imports is a library.
    """
    timed_ids = set(map(id, with_timeout))
    called = [called for function in functions for called in user_functions(function) if not _is_built_in(called)]
    if _reaches_state([function for function in called if id(function) not in timed_ids], set()):
        return True

    has_close = any(hasattr(function, "close") for function in with_timeout)
    names = set[str]()
    if has_close or _reaches_state(_shared_parts(with_timeout), names, trusts_libraries=True):
        return True
    # A module that only tasks import has no values yet that could be searched.
    packages = {name.partition(".")[0] for name in names}
    return any(name in packages and name not in sys.modules for name in shipped)


def may_use_files(function: object) -> bool:
    """Return False only if a function computes with values alone."""
    names = set[str]()
    return _reaches_state([function], names) or any(map(_FILE_NAMES.search, names))


def _shared_parts(functions: Iterable[object]) -> list[object]:
    """Replace each of the user's callable objects, which tasks copy, with its class and attributes."""
    parts: list[object] = []
    for function in functions:
        has_library_class = _is_library_code(sys.modules.get(type(function).__module__))
        if has_library_class or isinstance(function, type) or not hasattr(function, "__dict__"):
            parts.append(function)
        else:
            parts += [type(function), *vars(function).values()]
    return parts


def _reaches_state(pending: list[object], names: set[str], *, trusts_libraries: bool = False) -> bool:
    """Search all that `pending` refers to, and add the names that its code uses to `names`."""
    referents = _user_referents if trusts_libraries else _referents
    seen: dict[int, object] = {}
    modules: list[ModuleType] = []

    while pending:
        value = pending.pop()
        if id(value) not in seen:
            seen[id(value)] = value
            if trusts_libraries and _is_library_code(value):
                value = None
            if type(value) is ModuleType:
                modules.append(value)
            elif (parts := referents(value, names)) is None:
                return True
            else:
                pending += parts

        # A module can be passed to any function, so treat every name as a possible attribute.
        if not pending:
            attributes = (vars(module)[name] for module in modules for name in names & vars(module).keys())
            pending = [value for value in attributes if id(value) not in seen]

    return any("__getattr__" in vars(module) and not _is_stateless_module(module.__name__) for module in modules)


def _is_built_in(function: object) -> bool:
    """Return whether this is a built-in jobrunner callable, which is copied for each task."""
    return type(function).__module__ in (reducers.__name__, repartition.__name__)


def _referents(value: Any, names: set[str]) -> Iterable[object] | None:
    """Return the objects reachable from a value, or None if it is stateful. Add the names it uses to `names`."""
    cls = type(value)
    if cls in _IMMUTABLE or _is_stateless_callable(value):
        return ()
    if cls in (tuple, frozenset):
        # Avoids visiting each item of a large table of constants.
        if ATOMS.issuperset(map(type, value)):
            return ()
        return tuple(value)
    if cls is partial:
        return [value.func, *value.args, *value.keywords.values(), *vars(value).values()]
    if cls in (MethodType, BuiltinFunctionType) and global_generator_name(value.__self__):  # Such as `random.random`.
        return ()
    if cls is BuiltinFunctionType and not isinstance(value.__self__, ModuleType | None):
        return [value.__self__]
    if cls is FunctionType:
        return _function_referents(value, names)
    return None


def _user_referents(value: Any, names: set[str]) -> Iterable[object] | None:
    """Like `_referents`, but allow the user's classes, whose instances do not outlive a task, and any library."""
    if type(value) is FunctionType:
        return _function_referents(value, names, trusts_libraries=True)
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, property):
        return [value.fget, value.fset]
    if not isinstance(value, type):
        return _referents(value, names)

    parts: list[object] = list(value.__bases__)
    # Inspecting a lazy member, such as pydantic's, may change the class.
    for name, member in list(vars(value).items()):
        # Python and dataclasses generate special attributes.
        is_special = name.startswith("__")
        if not is_special or (hasattr(member, "__code__") and not _is_generated(member.__code__)):
            parts.append(member)
    return parts


def _is_generated(code: CodeType) -> bool:
    """Return whether a method comes from a library, from dataclasses, or from the compiler, for annotations."""
    is_dataclass_method = code.co_qualname.startswith("__create_fn__")
    return is_installed(code.co_filename) or is_dataclass_method or code.co_name == "__annotate__"


def _is_library_code(value: object) -> bool:
    """Return whether this is an installed module, one of its functions or classes, or a logger."""
    if isinstance(value, ModuleType):
        return value.__name__ in sys.builtin_module_names or is_installed(vars(value).get("__file__") or "")
    if not callable(value):
        return isinstance(value, logging.Logger)
    module = sys.modules.get(getattr(value, "__module__", ""))
    return _is_library_code(module) and look_up(module, getattr(value, "__qualname__", "")) is value


def _may_be_library(module: str) -> bool:
    package = module.partition(".")[0]
    if package in sys.modules:
        return _is_library_code(sys.modules[package])
    return bool(package)


def _function_referents(
    function: FunctionType, names: set[str], *, trusts_libraries: bool = False
) -> list[object] | None:
    code = function.__code__
    if changes_outer_variables(code) or changes_attributes(code, ignores_self=trusts_libraries):
        return None
    if any(map(_UNSAFE_NAMES.fullmatch, used_names(code))):
        return None
    names.update(used_names(code))

    parts = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values(), *vars(function).values()]
    for name in imported_modules(code):
        if trusts_libraries and _may_be_library(name):
            continue
        if not _is_stateless_module(name) or name not in sys.modules:
            return None
        parts += [sys.modules[name], sys.modules[name.partition(".")[0]]]
    for cell in function.__closure__ or ():
        # The cell is empty.
        with contextlib.suppress(ValueError):
            parts.append(cell.cell_contents)
    return parts + [function.__globals__.get(name, vars(builtins).get(name)) for name in global_names(code)]


def _is_stateless_callable(value: object) -> bool:
    if any(value is function for function in _STATELESS_FUNCTIONS):
        return True
    numpy = sys.modules.get("numpy")
    if numpy is not None and type(value) is numpy.ufunc:
        return True
    if not callable(value):
        return False
    module = getattr(value, "__module__", None)
    name = getattr(value, "__name__", None)
    if not isinstance(module, str) or not isinstance(name, str):
        return False

    # `_functools` is `functools`.
    if not _is_stateless_module(module.lstrip("_")) or _UNSAFE_NAMES.fullmatch(name):
        return False
    return look_up(sys.modules.get(module), name) is value


def _is_stateless_module(name: str) -> bool:
    return name in _STATELESS_MODULES or name.partition(".")[0] in _STATELESS_MODULES
