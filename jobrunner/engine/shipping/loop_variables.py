"""Detection of late-binding closures: functions defined in a loop that use a variable which has since changed.

    for day in days:
        parts.append(sales.filter(lambda sale: sale["day"] == day))

A dataset is lazy, so every one of these functions would see the last day. A variable that changes is not a mistake in
itself: k-means runs one dataset repeatedly with new centers. So a function is refused only if its definition has
been executed again, and the new function has been passed to a dataset too.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from types import CodeType, FunctionType
from weakref import WeakKeyDictionary

from jobrunner.engine.shipping.loading.fingerprint import resolve_global
from jobrunner.support.bytecode import (
    global_names,
)
from jobrunner.support.errors import SpecError

_SCALARS = (bool, int, float, str, bytes)

# For each function, its variables when it was passed to a dataset, and a token that identifies the function.
_noted_variables: WeakKeyDictionary[FunctionType, tuple[dict[str, object], object]] = WeakKeyDictionary()
_latest_tokens: WeakKeyDictionary[CodeType, object] = WeakKeyDictionary()  # For each definition, the newest token.


def note_variables(function: object) -> None:
    """Remember the variables of a function as it is passed to a dataset."""
    if isinstance(function, FunctionType):
        token = object()
        _latest_tokens[function.__code__] = token
        _noted_variables[function] = _variables(function), token


def check_loop_variables(functions: Iterable[object]) -> None:
    """Raise SpecError if a function would see the value that one of its variables has in a later iteration."""
    for function in functions:
        if not isinstance(function, FunctionType) or function not in _noted_variables:
            continue
        code = function.__code__
        earlier, token = _noted_variables[function]
        if _latest_tokens.get(code, token) is token:
            # The definition has not been executed again.
            continue
        for name, value in _variables(function).items():
            old = earlier.get(name, value)
            if not _is_same(old, value):
                raise SpecError(
                    f"the function at {os.path.basename(code.co_filename)}:{code.co_firstlineno} was defined in a loop "
                    f"when {name} was {old!r:.50}, but would run with {value!r:.50}; bind the value with a last "
                    f"parameter {name}={name}"
                )


def _is_same(old: object, new: object) -> bool:
    if old is new:
        return True
    return type(old) is type(new) and type(old) in _SCALARS and old == new


def _variables(function: FunctionType) -> dict[str, object]:
    """Return the values of the variables that a function shares with the code that defined it."""
    code = function.__code__
    values = {}
    if "<locals>" not in code.co_qualname:
        namespace = function.__globals__
        values = {name: resolve_global(namespace, name) for name in global_names(code) if name in namespace}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        # The variable has no value yet.
        with suppress(ValueError):
            values[name] = cell.cell_contents
    return values
