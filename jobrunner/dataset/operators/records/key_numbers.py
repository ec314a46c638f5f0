"""Refusing to group floats with decimals. The float 19.99 equals no decimal, so two groups would print alike."""

from collections.abc import Iterable, Iterator, Sequence, Set
from decimal import Decimal
from itertools import zip_longest
from math import isfinite
from typing import Any

from jobrunner.data.columns.fields import as_row
from jobrunner.data.formats.lazy_imports import row_values
from jobrunner.support.errors import NonRetryableError

# A part of the keys, as messages name it, and whether it has such floats or else such decimals.
KeyNumbers = tuple[str, bool]


def numbers_in(values: Sequence[Any], part: str) -> Iterator[KeyNumbers]:
    """Yield the parts of keys that have a float with a fraction, or a decimal that equals no float."""
    classes = set(map(type, values))
    for kind in classes:
        members: Sequence[Any] = values if len(classes) == 1 else [value for value in values if type(value) is kind]
        if issubclass(kind, float) or kind.__name__ == "float32":
            if any(isfinite(value) and not value.is_integer() for value in members):
                yield part, True
        elif issubclass(kind, Decimal):
            if any(value.is_finite() and value != float(value) for value in members):
                yield part, False
        elif issubclass(kind, tuple):
            yield from numbers_in_parts(zip_longest(*members), part)
        elif as_row(members[0]) is not None:
            rows: Sequence[Any] = members if kind is dict else list(map(as_row, members))
            for name in rows[0]:
                yield from numbers_in(row_values.field_values(rows, name), f"{name!r} in {part}")


def numbers_in_parts(columns: Iterable[Sequence[Any]], whole: str) -> Iterator[KeyNumbers]:
    """Like `numbers_in`, given the values at each position of tuples."""
    for number, values in enumerate(columns, 1):
        yield from numbers_in(values, f"part {number} of {whole}")


def check_numbers(numbers: Set[KeyNumbers]) -> None:
    """Raise NonRetryableError if one part of the keys has both floats and decimals."""
    for part, has_floats in sorted(numbers):
        if has_floats and (part, False) in numbers:
            raise NonRetryableError(
                f"{part} has both floats and decimals, so 19.99 would not match 19.99; cast() them to one type"
            )
