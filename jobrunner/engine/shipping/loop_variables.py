"""Detection of functions that would see the value that a variable has in a later round of a loop.

    for day in days:
        parts.append(sales.filter(lambda sale: sale["day"] == day))

A dataset is lazy, so every one of these functions would see the last day. A variable that changes is not a mistake in
itself: k-means runs one dataset repeatedly with new centers. So a function whose variable has been rebound is refused
only in these cases:

- `check_steps`: Several steps of one plan have functions with its code.
- `check_calls`: Several `apply` expressions of one plan have it, and it was rebound between them.
- `check_loop_variables`: Its definition has been executed again, and the new function has been passed to a dataset too.
"""

import os
import pickle
from collections import Counter
from collections.abc import Iterable
from types import CodeType, FunctionType
from weakref import WeakKeyDictionary

from jobrunner.engine.program.variables import all_variables, own_functions, reached_variables, shared_variables
from jobrunner.support.errors import SpecError

# For each function, its variables when it was passed to a dataset, and a token that identifies the function.
_noted_variables: WeakKeyDictionary[FunctionType, tuple[dict[str, object], object]] = WeakKeyDictionary()
_latest_tokens: WeakKeyDictionary[CodeType, object] = WeakKeyDictionary()  # For each definition, the newest token.


class Bindings:
    """The variables that the functions of one step reach, with the values that they had when the step was added."""

    def __init__(self, functions: Iterable[object] = ()) -> None:
        self.by_code: dict[CodeType, list[tuple[FunctionType, dict[str, object]]]] = {}
        for function in functions:
            reached = reached_variables(function)
            for own in own_functions(function):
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
                    _check_unchanged(code, earlier, all_variables(function))


def check_calls(calls: Iterable[Bindings]) -> None:
    """Raise SpecError if a variable was rebound between two expressions that call the same function."""
    first: dict[tuple[CodeType, FunctionType], dict[str, object]] = {}
    for call in dict.fromkeys(calls):
        for code, reached in call.by_code.items():
            for function, variables in reached:
                _check_unchanged(code, first.setdefault((code, function), variables), variables)


def note_variables(function: object) -> None:
    """Remember the variables of a function as it is passed to a dataset."""
    if isinstance(function, FunctionType):
        token = object()
        _latest_tokens[function.__code__] = token
        _noted_variables[function] = shared_variables(function), token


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
        _check_unchanged(code, earlier, shared_variables(function))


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
    """Return whether a task would get the same value. Unlike `==`, pickles tell 1 from 1.0, and work for arrays."""
    if old is new:
        return True
    try:
        return type(old) is type(new) and pickle.dumps(old) == pickle.dumps(new)
    except Exception:
        return False
