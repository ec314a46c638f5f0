"""Detection of functions that would see the value that a variable has in a later round of a loop.

    for day in days:
        parts.append(sales.filter(lambda sale: sale["day"] == day))

A dataset is lazy, so every one of these functions would see the last day. A variable that changes is not a mistake in
itself: k-means runs one dataset repeatedly with new centers. So a function whose variable has been rebound is refused
only in two cases:

- `check_steps`: Several steps of one plan have functions with its code.
- `check_loop_variables`: Its definition has been executed again, and the new function has been passed to a dataset too.
"""

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from inspect import getattr_static
from types import CodeType, FunctionType, MethodType, ModuleType
from weakref import WeakKeyDictionary

from jobrunner.engine.shipping.loading.fingerprint import resolve_global
from jobrunner.engine.shipping.loading.importing import is_installed
from jobrunner.support.bytecode import assigned_variables, global_names, used_names
from jobrunner.support.errors import SpecError

_SCALARS = (bool, int, float, str, bytes)

# For each function, its variables when it was passed to a dataset, and a token that identifies the function.
_noted_variables: WeakKeyDictionary[FunctionType, tuple[dict[str, object], object]] = WeakKeyDictionary()
_latest_tokens: WeakKeyDictionary[CodeType, object] = WeakKeyDictionary()  # For each definition, the newest token.


class Bindings:
    """The variables that the functions of one step reach, with the values that they had when the step was added."""

    def __init__(self, functions: Iterable[object] = ()) -> None:
        self.by_code: dict[CodeType, list[tuple[FunctionType, dict[str, object]]]] = {}
        for function in functions:
            own_functions = _functions_of(function)
            reached = _reached_variables(own_functions)
            for own in own_functions:
                self.by_code.setdefault(own.__code__, []).extend(reached)

    def __reduce__(self) -> tuple[type["Bindings"], tuple[()]]:
        # A function may refer to a dataset, whose old values must not ship with it.
        return Bindings, ()


def check_steps(steps: Iterable[Bindings]) -> None:
    """Raise SpecError if a function that several steps have would see another value than when one of them was added."""
    distinct_steps = list(dict.fromkeys(steps))
    step_counts = Counter(code for step in distinct_steps for code in step.by_code)
    for step in distinct_steps:
        for code, reached in step.by_code.items():
            if step_counts[code] > 1:
                for function, earlier in reached:
                    _check_unchanged(code, earlier, _all_variables(function))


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
        _check_unchanged(code, earlier, _variables(function))


def _check_unchanged(code: CodeType, earlier: dict[str, object], current: dict[str, object]) -> None:
    for name, value in current.items():
        old = earlier.get(name, value)
        if not _is_same(old, value):
            parameter = name.rpartition(".")[2]
            raise SpecError(
                f"the function at {os.path.basename(code.co_filename)}:{code.co_firstlineno} was passed to a dataset "
                f"repeatedly, once when {name} was {old!r:.50}, but would always run with {value!r:.50}; bind the "
                f"value, as in `lambda row, {parameter}={name}: ...`, or call materialize() before it changes"
            )


def _is_same(old: object, new: object) -> bool:
    if old is new:
        return True
    return type(old) is type(new) and type(old) in _SCALARS and old == new


def _functions_of(value: object) -> list[FunctionType]:
    """Return the user's functions that calling a value may run directly. For a class or an object, they are methods."""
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
    return [function for function in functions if not is_installed(function.__code__.co_filename)]


def _methods_of(cls: type) -> Iterator[FunctionType]:
    for base in cls.__mro__:
        for member in vars(base).values():
            function = member.__func__ if isinstance(member, staticmethod | classmethod) else member
            if isinstance(function, FunctionType):
                yield function


def _reached_variables(functions: Sequence[FunctionType]) -> list[tuple[FunctionType, dict[str, object]]]:
    """Return these functions and those that they may call, each with its variables.

    A variable that one of them assigns, such as a cache or a counter, is left out.
    """
    reached: dict[FunctionType, dict[str, object]] = {}
    pending = list(functions)
    while pending:
        function = pending.pop()
        if function not in reached:
            variables = reached[function] = _all_variables(function)
            defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
            pending += [called for value in (*variables.values(), *defaults) for called in _functions_of(value)]

    assigned = {name for function in reached for name in assigned_variables(function.__code__)}
    return [
        (function, {name: value for name, value in variables.items() if name.rpartition(".")[2] not in assigned})
        for function, variables in reached.items()
    ]


def _all_variables(function: FunctionType) -> dict[str, object]:
    """Return the globals and closure variables of a function, and those that it reads from the user's modules."""
    variables = _globals(function) | _closure(function)
    for name, module in list(variables.items()):
        file = vars(module).get("__file__") if isinstance(module, ModuleType) else None
        if file is not None and not is_installed(file):
            attributes = vars(module).keys() & used_names(function.__code__)
            variables |= {f"{name}.{attribute}": vars(module)[attribute] for attribute in sorted(attributes)}
    return variables


def _variables(function: FunctionType) -> dict[str, object]:
    """Return the values of the variables that a function shares with the code that defined it."""
    if "<locals>" in function.__code__.co_qualname:
        return _closure(function)
    return _globals(function) | _closure(function)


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
