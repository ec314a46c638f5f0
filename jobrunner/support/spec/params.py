"""Job parameters: conversion to and from strings, and detection of unused parameters.

    param(name) ──► TaskParams ──► the attempt's notes ──► the job's notes ──► unread_warnings

An unused parameter is only a warning, because a function may read it for some inputs only.
"""

import ast
import json
import os
import re
from ast import literal_eval
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from datetime import date, time
from difflib import get_close_matches
from enum import Enum
from functools import cache
from numbers import Number
from typing import Any

from jobrunner.support.errors import SpecError

# Stands for "no default", and is readable in the signature that `help` shows.
MISSING: Any = ...

# A parameter is text, except that a Python bool remains a bool, because the string "False" is truthy.
Params = dict[str, str | bool]

# For each task, because its report must fit in one message.
_REPORTED_PARAMS_MAX = 200

# For each task. Unset names are used only for spelling suggestions.
_REPORTED_UNSET_MAX = 20

# Longer names are not reported.
_NAME = re.compile(r"[\w-]{1,100}")

_LITERAL = re.compile(r"([\[{]|\w*\().*[\]})]", re.DOTALL)  # JSON, or the str() of a collection.
_BOOLS = dict.fromkeys(("1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off"), False)

# The parameters that tasks in this process have asked for, whether they were set or not. The saved output of a task
# depends on all of them, because a process that is reused can remember a value from an earlier task.
names_read: set[str] = set()

# This entry means that a task may have read any parameter.
ALL = "*"

# This entry means that a task has read its own number.
TASK_NUMBER = "#"

# A task has read the number of tasks.
TASK_COUNT = "##"

_NAMES_READ_MAX = 2_000

# The parameters whose default this process has read outside a task, each with the file and line of the call.
read_outside: dict[str, str] = {}


def encode_param(name: str, value: object) -> str | bool:
    """Return the form in which a value from Python reaches the tasks. Raises SpecError if it would not be exact."""
    plain = _plain_value(value)
    if isinstance(plain, bool):
        return plain
    if isinstance(plain, str | Number | date | time | os.PathLike) or type(plain).__name__ == "UUID":
        return str(plain)

    # Only JSON has NaN and infinity.
    for encode, decode in ((repr, literal_eval), (json.dumps, json.loads)) if _is_collection(plain) else ():
        with suppress(ValueError, SyntaxError, TypeError):
            decoded = decode(encode(plain))
            if type(decoded) is type(plain) and (decoded == plain or repr(decoded) == repr(plain)):
                return encode(_with_sorted_sets(plain))

    raise SpecError(
        f"param {name!r} is {value!r:.100}, which has no exact form as a parameter; pass a string, a number, a date, a "
        "path, or a list or dict of strings and numbers, or let the function use the value as a variable",
        key=f"params.{name}",
    )


def _plain_value(value: Any) -> Any:
    """Convert NumPy values, enums and subclasses of collections to Python's built-in types, at any depth."""
    # NumPy would turn some of its times into integers.
    if type(value).__module__ == "numpy" and hasattr(value, "tolist") and value.dtype.kind not in "mM":
        value = value.tolist()

    if isinstance(value, Enum):
        return _plain_value(value.value)
    if isinstance(value, Mapping):
        return {_plain_value(key): _plain_value(item) for key, item in value.items()}
    for classes, plain_class in ((list, list), (tuple, tuple), (Set, set)):
        if isinstance(value, classes):
            return plain_class(map(_plain_value, value))
    return value


class SetLiteral(list[str]):
    """The literals of a set's items, in the order in which the set is written."""

    def __repr__(self) -> str:
        return "{" + ", ".join(self) + "}"


def _with_sorted_sets(plain: Any) -> Any:
    """Give each set one form. Python prints its items in an order that differs between processes.

    A `job_id` and `resume` compare the text, and would otherwise take a repeated run for another one.
    """
    if isinstance(plain, set) and plain:
        return SetLiteral(sorted(map(repr, plain)))
    if isinstance(plain, dict):
        return {key: _with_sorted_sets(item) for key, item in plain.items()}
    if isinstance(plain, list | tuple):
        return type(plain)(map(_with_sorted_sets, plain))
    return plain


def sets_in(text: str | bool) -> list[SetLiteral]:
    """Return the sets in the result of `encode_param`."""
    if isinstance(text, str) and "{" in text and _LITERAL.fullmatch(text):
        with suppress(ValueError, SyntaxError, TypeError, RecursionError):
            sets = (node for node in ast.walk(ast.parse(text, mode="eval")) if isinstance(node, ast.Set))
            return [SetLiteral(repr(literal_eval(item)) for item in node.elts) for node in sets]
    return []


def refuse_read_outside_task(names: Iterable[str]) -> None:
    """Raise SpecError if a run sets a parameter whose default was already read outside a task."""
    for name in names:
        if name in read_outside:
            raise SpecError(
                f"param {name!r} is set, but {read_outside[name]} has already read its default outside a task; "
                "call param() inside the map or reduce function, and call that function only through a run",
                key=f"params.{name}",
            )


@cache
def _watch_forks() -> None:
    """Assume that a forked child reads every parameter and its task's number, since the parent cannot tell."""
    os.register_at_fork(before=lambda: names_read.update((ALL, TASK_NUMBER)))


class TaskParams:
    """One task's view of the parameters, which tracks reads."""

    def __init__(self, params: Params) -> None:
        _watch_forks()
        self._params = params
        self._read: set[str] = set()
        self._unset: set[str] = set()
        self._values: dict[str, tuple[Any, Any]] = {}  # Cache: name -> (collection default, parsed value).

    def read(self, name: str, default: Any = MISSING) -> Any:
        """Return a parameter, converted to the type of `default`. Raises SpecError."""
        if name not in names_read:
            names_read.add(name if isinstance(name, str) and len(names_read) < _NAMES_READ_MAX else ALL)

        if name not in self._params:
            if default is MISSING:
                names = ", ".join(sorted(self._params)) or "none"
                raise SpecError(f"param {name!r} is not set and has no default (set: {names})", key=f"params.{name}")
            if self._params and len(self._unset) < _REPORTED_UNSET_MAX:
                self._unset.add(name)
            return default

        self._read.add(name)
        if default is MISSING or default is None or isinstance(default, str):
            return self._params[name]
        text = str(self._params[name])
        value_type = type(default)
        if value_type is int or value_type is float or not _is_collection(default):
            return _parse_scalar(name, text, value_type)

        # Parsing once per record would be too slow.
        cached_default, value = self._values.get(name, (None, None))
        if type(cached_default) is not value_type or not _has_same_types(cached_default, default):
            value = _parse_collection(name, text, default)
            self._values[name] = default, value
        return value

    def refuse_read_outside_task(self) -> None:
        """Raise SpecError if this process has read the default of a parameter that is set."""
        refuse_read_outside_task(self._params)

    def read_all(self) -> Params:
        """Return all parameters without conversion, and mark them as read."""
        names_read.add(ALL)
        self._read.update(self._params)
        return self._params

    def note_reads(self, names: Collection[str]) -> None:
        """Record the parameters that a child process asked for while it ran a function of this task."""
        for name in names:
            if name == ALL:
                self.read_all()
            else:
                self.read(name, None)

    def reads(self) -> dict[str, bool]:
        """Return whether each parameter was read."""
        names = [name for name in self._params if _NAME.fullmatch(name)]
        return {name: name in self._read for name in names[:_REPORTED_PARAMS_MAX]}

    def unset(self) -> tuple[str, ...]:
        """Return the names that were requested but are not set."""
        return tuple(sorted(name for name in self._unset if isinstance(name, str) and _NAME.fullmatch(name)))


def unread_warnings(reads: Mapping[str, bool], unset: Collection[str]) -> Iterator[str]:
    """Yield a warning for each parameter that no task of a successful job read."""
    for name, is_read in reads.items():
        if is_read:
            continue
        similar = get_close_matches(name, unset, n=1)
        hint = ""
        if similar:
            hint = f"; did you mean {similar[0]!r}?"
        yield f"param {name!r} had no effect, because no function of the job read it{hint}"


def _is_collection(value: Any) -> bool:
    return isinstance(value, Collection) and not isinstance(value, str | bytes | bytearray)


def _has_same_types(first: Iterable[Any], second: Iterable[Any]) -> bool:
    return first is second or list(map(type, first)) == list(map(type, second))


def _invalid_value_error(name: str, text: str, expected: str) -> SpecError:
    return SpecError(f"param {name!r} is {text!r:.200}, not {expected}", key=f"params.{name}")


def _parse_scalar(name: str, text: str, value_type: Any) -> Any:
    # Python's and numpy's bool() treat any non-empty string as true.
    if value_type.__name__ in ("bool", "bool_"):
        if text.lower() not in _BOOLS:
            raise _invalid_value_error(name, text, "true or false")
        return _BOOLS[text.lower()]
    try:
        if issubclass(value_type, (date, time)):
            return value_type.fromisoformat(text)
        return value_type(text)
    except (TypeError, ValueError, ArithmeticError) as error:
        raise _invalid_value_error(name, text, f"a {value_type.__name__}") from error


def _parse_collection(name: str, text: str, default: Any) -> Any:
    value_type: Any = type(default)
    if isinstance(default, Mapping):
        return _parse_literal(name, text, (dict,), 'a dict in JSON, such as {"a": 1}')
    if value_type not in (list, tuple, set, frozenset):
        raise _invalid_value_error(name, text, f"a {value_type.__name__}: make the default a list, tuple, set or dict")

    expected = 'a list in JSON, such as ["a", "b"]'
    if _LITERAL.fullmatch(text.strip()):
        items = _parse_literal(name, text, (list, tuple, set), expected)
    else:
        if text.strip():
            strings = [item.strip() for item in text.split(",")]
        else:
            strings = []
        types = _item_types(default, len(strings))
        if types is None:
            raise _invalid_value_error(name, text, f"{expected}, which a default with nested or mixed items needs")
        items = [_parse_scalar(name, *item) for item in zip(strings, types, strict=True)]

    try:
        return value_type(items)
    except TypeError as error:
        # A set cannot hold lists.
        raise _invalid_value_error(name, text, f"a {value_type.__name__}: {error}") from error


def _item_types(default: Any, count: int) -> list[type] | None:
    """Return the types of `count` items, or None if they cannot be inferred from the default."""
    if count and any(map(_is_collection, default)):
        return None
    types = set(map(type, default)) or {str}
    if len(types) == 1:
        return list(types) * count
    if types == {int, float}:
        return [float] * count
    if type(default) is tuple and len(default) == count:
        return list(map(type, default))
    return None


def _parse_literal(name: str, text: str, types: tuple[type, ...], expected: str) -> Any:
    """Parse JSON, or a Python literal: `encode_param` sends either."""
    for parse in (json.loads, literal_eval):
        try:
            value = parse(text.strip())
        except ValueError, SyntaxError, TypeError:
            continue
        if isinstance(value, types):
            return value
    raise _invalid_value_error(name, text, expected)
