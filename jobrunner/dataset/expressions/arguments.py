"""The constants in an expression: checking what the user has passed, and printing it."""

import json
import sys
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from importlib.util import find_spec
from numbers import Integral
from typing import TYPE_CHECKING, Any, Literal, TypeGuard, TypeVar, get_args
from uuid import UUID

from jobrunner.data.formats.lazy_imports import arrow, pa, value_texts
from jobrunner.support.dates import Standard, standard_base
from jobrunner.support.error_text import AMBIGUOUS_FLOAT
from jobrunner.support.errors import SpecError
from jobrunner.support.expression_advice import POLARS_STANDS_ALONE, polars_advice

if TYPE_CHECKING:
    import polars
    import pyarrow

BatchFormat = Literal["arrow", "pandas", "polars", "numpy"]
ARRAY_FORMATS = ("numpy", "pandas")  # Those in which a function gets lists of numbers as arrays.
_Option = TypeVar("_Option", str, int, bool)


_CONSTANT_TYPES = frozenset(
    {type(None), bool, int, float, str, bytes, Decimal, Standard.date, Standard.datetime, time, timedelta}
)
_TEMPORAL_FIELDS = ("year", "month", "day", "hour", "minute", "second", "microsecond", "tzinfo", "fold")
_TYPE_DESCRIPTIONS = {str: "a string", int: "an integer", bool: "True or False"}
_SHOWN_ITEMS = 10


def is_polars_expression(value: object) -> "TypeGuard[polars.Expr]":
    return isinstance(value, getattr(sys.modules.get("polars"), "Expr", ()))


def refuse_polars(*values: object) -> None:
    """Raise SpecError for a Polars expression in a place that takes only ours."""
    if any(map(is_polars_expression, values)):
        raise SpecError(POLARS_STANDS_ALONE)


def checked(method: str, value: object, expected_type: type[_Option]) -> _Option:
    """Validate and return a constant argument of a method. Raises SpecError unless it has the `expected_type`."""
    if isinstance(value, Integral | str):
        value = literal_value(value)
    if type(value) is not expected_type:
        refuse_polars(value)
        advice = f"; {polars_advice(method)}" if hasattr(type(value), "is_not_null") else ""
        raise SpecError(f"{method}() takes {_TYPE_DESCRIPTIONS[expected_type]}, not {value!r:.200}{advice}")
    return value


def check_batch_format(method: str, batch_format: object) -> None:
    """Raise SpecError unless this is a `BatchFormat` whose library is installed."""
    if batch_format not in get_args(BatchFormat):
        raise SpecError(f"{method}: batch_format= must be 'arrow', 'pandas', 'polars' or 'numpy', not {batch_format!r}")
    if batch_format in ("pandas", "polars") and find_spec(str(batch_format)) is None:
        raise SpecError(f"{method}: {batch_format} is not installed; run: pip install {batch_format}")


def parse_type(method: str, data_type: object) -> "pyarrow.DataType":
    """Return the pyarrow type for an argument that is either a type or an alias. Raises SpecError."""
    if isinstance(data_type, pa.DataType):
        return data_type
    if isinstance(data_type, str):
        if data_type.lower() == "float":
            raise SpecError(f"{method}: {AMBIGUOUS_FLOAT}")
        with suppress(ValueError):
            return value_texts.named_type(data_type)
    allowed = 'a pyarrow type, or an alias such as "int64", "float64", "string", "bool", "date32" or "timestamp[us]"'
    raise SpecError(f"{method}: unknown type {data_type!r:.200}; use {allowed}")


def literal_value(value: Any) -> object:
    """Convert a constant to exactly one of the classes in `_CONSTANT_TYPES`, or a list of those. Raises SpecError."""
    if isinstance(value, Decimal) and not value.is_finite():
        raise SpecError(f"the constant {value!r} is not finite; use a float instead")
    if isinstance(value, time) and value.tzinfo is not None:
        raise SpecError(f"the constant {value!r} must be a time of day without a zone")

    if type(value) in _CONSTANT_TYPES:
        return value
    if isinstance(value, list | tuple):
        return [literal_value(item) for item in value]
    if isinstance(value, Enum):
        return literal_value(value.value)
    if isinstance(value, UUID):
        return str(value)

    library = type(value).__module__.partition(".")[0]
    try:
        if library == "numpy" and isinstance(value, arrow.NUMPY):
            return literal_value(arrow.from_numpy(value))
        if library == "pyarrow" and isinstance(value, pa.Scalar):
            return literal_value(arrow.python_values(pa.repeat(value, 1))[0])
    except arrow.NoPythonValue as error:
        raise SpecError(f"cannot use the constant {value!r:.200}: {error}") from None

    if library == "pandas" and type(value).__name__ in ("NaTType", "NAType"):
        return None

    if isinstance(value, date | time | timedelta):
        return _without_subclass(value, library)

    allowed = "None, a bool, number, Decimal, string, bytes, date, time, datetime or timedelta, or a list of those"
    raise SpecError(f"{value!r:.200} of type {type(value).__name__} cannot be a constant; use {allowed}")


def _without_subclass(value: date | time | timedelta, library: str) -> object:
    """Convert an instance of a subclass, such as those of pandas, Pendulum and freezegun, to the standard class."""
    if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0):
        raise SpecError(f"the constant {value!r:.200} has nanoseconds; round it to microseconds")

    if isinstance(value, timedelta):
        if library != "pandas":
            raise SpecError(
                f"the constant {value!r:.200} is of a subclass of timedelta, which may count calendar months; "
                "use a plain datetime.timedelta"
            )
        return timedelta(value.days, value.seconds, value.microseconds)

    standard: Any = standard_base(type(value))
    fields = {name: getattr(value, name) for name in _TEMPORAL_FIELDS if hasattr(standard, name)}
    return standard(**fields)


def shown_value(value: object) -> str:
    """Format a constant as Python code. A long list is truncated."""
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, list | tuple):
        items = [shown_value(item) for item in value[:_SHOWN_ITEMS]]
        if len(value) > _SHOWN_ITEMS:
            items.append(f"... {len(value) - _SHOWN_ITEMS} more")
        return f"[{', '.join(items)}]"
    if isinstance(value, Decimal):
        return f'Decimal("{value}")'
    if type(value) in _CONSTANT_TYPES:
        return repr(value).replace("datetime.", "")
    # The value is a pyarrow type.
    return f'"{value}"'
