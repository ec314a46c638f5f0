"""Built-in reducers: Sum, Count, Min, Max, Mean, Distinct, TopK and First.

Collect and Each are called for each key instead.

Values are folded in steps, and a fold can stop and continue anywhere:

    first(value)         partial result of one mapped value
    merge(left, right)   partial result of two; `left` is from earlier rows
    finish(partial)      result

kernels/fold.py does the same for whole columns. What columns cannot hold, such as ints beyond 64 bits or Decimals, is
folded here.

Clients import this module early, so it must not import pyarrow or numpy. Pickled jobs name it, so it must keep its
path.
"""

from collections.abc import Iterable, Iterator
from decimal import Context, Decimal, Inexact, InvalidOperation
from numbers import Integral
from typing import Any

import msgspec

from jobrunner.errors import SpecError, TaskError

_NAN = float("nan")
_DIGITS = 28  # Least precision for a mean of Decimals, as in Python's default context.
_EXACT = Context(prec=1_000_000, traps=[InvalidOperation, Inexact])  # Python's default rounds sums to 28 digits.


class BadValue(TaskError):
    """A value that a reducer cannot take (fields: `reducer`, and `key`, its repr), or that cannot be pickled."""


class BuiltinReducer(msgspec.Struct, frozen=True):
    """A reducer that can combine partial results. Called as a function, it reduces mapped values."""

    def first(self, value: Any) -> Any:
        """Return the partial result of one mapped value. Raises TypeError if the value does not fit."""
        return value

    def merge(self, left: Any, right: Any) -> Any:
        """Return the partial result of two. `left` is from earlier rows. Raises TypeError."""
        raise NotImplementedError

    def finish(self, partial: Any) -> Any:
        """Return the result of a partial result."""
        return partial

    def __call__(self, key: Any, values: Iterable[Any]) -> Iterator[tuple[Any, Any]]:
        """Yield (key, result) for mapped values; nothing if there are none. Raises BadValue."""
        total, seen = None, False
        for value in values:
            total = self.take(key, total, value) if seen else self.start(key, value)
            seen = True
        if seen:
            yield key, self.finish(total)

    def start(self, key: Any, value: Any) -> Any:
        """Return `first(value)`. Raises BadValue naming key and value."""
        try:
            return self.first(value)
        except TypeError as error:
            raise self.refuse(key, value, error) from error

    def take(self, key: Any, total: Any, value: Any) -> Any:
        """Return `total` merged with one more mapped value. Raises BadValue naming key and value."""
        try:
            return self.merge(total, self.first(value))
        except TypeError as error:
            raise self.refuse(key, value, error) from error

    def refuse(self, key: Any, value: Any, error: Exception) -> BadValue:
        name = type(self).__name__
        shown = f"{value!r:.200} of type {type(value).__name__}"
        return BadValue(f"{name}() cannot take value {shown} of key {key!r:.200}: {error}", reducer=name, key=repr(key))


def _number(value: Any) -> Any:
    """Return the sum of one value. numpy's ints become plain ones, because sums of numpy's ints wrap."""
    total = 0 + value
    if type(total) is Decimal:
        return _EXACT.plus(value)
    if type(value) is float:
        return total
    for each in (total, value):  # With numpy 1, 0 + uint64 is a float.
        if isinstance(each, Integral) and hasattr(each, "__index__"):  # numpy's timedelta64 is Integral, too.
            return int(each)
    return total


def _added(left: Any, right: Any) -> Any:
    """Return the sum. All NaNs become the same one, so that a map that runs again writes the same bytes."""
    total = left + right
    if type(total) is Decimal:
        return _EXACT.add(left, right)
    return _NAN if type(total) is float and total != total else total


class Sum(BuiltinReducer, frozen=True):
    """The sum, as Python's `+` gives it. Ints and Decimals are exact at any size. True counts as 1. Floats stay floats.

    Floats are added in the order in which map gave them, in parts that depend on the data. A job that runs again has
    the same result, but the last digit may differ from `sum()` over all values.
    """

    def first(self, value: Any) -> Any:
        return _number(value)

    def merge(self, left: Any, right: Any) -> Any:
        return _added(left, right)


class Count(BuiltinReducer, frozen=True):
    """How often map gave each key. Map gives bare keys, or pairs (key, 1).

    Any other pair is refused, because it may be meant as a key of two fields. Write ((first, second), 1) for such a
    key.
    """

    def first(self, value: Any) -> Any:
        return 1

    def merge(self, left: Any, right: Any) -> Any:
        return left + right


class Min(BuiltinReducer, frozen=True):
    """The smallest value by `<`. Of equal values it is the first.

    A float NaN is the result only if there is no other value.
    """

    def merge(self, left: Any, right: Any) -> Any:
        return right if right < left or (left != left and right == right) else left


class Max(BuiltinReducer, frozen=True):
    """The largest value by `>`. Of equal values it is the first.

    A float NaN is the result only if there is no other value.
    """

    def merge(self, left: Any, right: Any) -> Any:
        return right if right > left or (left != left and right == right) else left


class Mean(BuiltinReducer, frozen=True):
    """The arithmetic mean: the sum, as `Sum` gives it, divided by the number of values.

    The mean of ints and floats is a float, of Decimals a Decimal, of Fractions a Fraction.
    """

    def first(self, value: Any) -> tuple[Any, int]:
        return _number(value), 1

    def merge(self, left: Any, right: Any) -> tuple[Any, int]:
        return _added(left[0], right[0]), left[1] + right[1]

    def finish(self, partial: Any) -> Any:
        total, count = partial
        if type(total) is Decimal:
            return Context(prec=max(_DIGITS, len(total.as_tuple().digits))).divide(total, count)
        return total / count


class Distinct(BuiltinReducer, frozen=True):
    """How many different values each key has. The count is exact, in bounded memory.

    Values must have the types of keys, and are compared like keys: True, 1, 1.0 and "1" are four, 0.0 and -0.0 are one.
    To get the values themselves, use (key, value) as key.
    """

    def first(self, value: Any) -> frozenset[bytes]:
        from jobrunner.functions.keys import UnsupportedKey, encode_key  # Imports pyarrow, so not at the top.

        try:
            return frozenset((encode_key(value),))
        except UnsupportedKey as error:
            raise TypeError(str(error)) from error

    def merge(self, left: Any, right: Any) -> Any:
        return left | right

    def finish(self, partial: Any) -> int:
        return len(partial)


class First(BuiltinReducer, frozen=True):
    """The value that map gave first: in the order of listed input files, then in the order of records."""

    def merge(self, left: Any, right: Any) -> Any:
        return left


class TopK(BuiltinReducer, frozen=True):
    """The `count` largest values by `>`, as a list, the largest first. Of equal values, earlier ones come first.

    Float NaNs come last, in their order.
    """

    count: int

    def __post_init__(self) -> None:
        if type(self.count) is not int or self.count < 1:
            raise SpecError(f"TopK: found {self.count!r}, allowed: a whole number of values, at least 1")

    def first(self, value: Any) -> list[Any]:
        return [value]

    def gather(self, values: list[Any]) -> list[Any]:
        """Return the partial result of values in the order in which map gave them. Raises TypeError."""
        ordered = sorted([value for value in values if value == value], reverse=True)  # Stable, also in reverse.
        if len(ordered) < min(self.count, len(values)):
            ordered += [value for value in values if value != value]
        return ordered[: self.count]

    def merge(self, left: Any, right: Any) -> list[Any]:
        return self.gather(left + right)


class Each(msgspec.Struct, frozen=True):
    """Gives every value with its key, for sorting without reducing. No Python function runs for single values."""

    def __call__(self, key: Any, values: Iterable[Any]) -> Iterator[tuple[Any, Any]]:
        return ((key, value) for value in values)


class Collect(msgspec.Struct, frozen=True):
    """All values of a key as one list, in the order in which map gave them, or sorted with `sort_values`.

    The list must fit into memory. Map output is not combined, because lists would be no smaller.
    """

    def __call__(self, key: Any, values: Iterable[Any]) -> Iterator[tuple[Any, list[Any]]]:
        yield key, list(values)
