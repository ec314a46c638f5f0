"""The conversion of an expression's Python constants to Arrow arrays, with types that suit the other operands."""

import math
from collections.abc import Collection
from decimal import Decimal

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import numpy_type
from jobrunner.data.columns.inference import literal_arrow_type
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import DIGITS_MAX, ColumnTypeError, Family, family, value_type
from jobrunner.dataset.expressions.errors import Mismatch


def adapt_constant(value: object, other_types: Collection[pa.DataType]) -> object:
    """Adapt a constant to the types of the other operands: with a decimal, the float 0.1 becomes Decimal("0.1")."""
    if not isinstance(value, float) or not math.isfinite(value):
        return value
    families = set(map(family, other_types))
    if Family.FLOAT in families or not families & {Family.DECIMAL, Family.DURATION}:
        return value
    decimal = Decimal(repr(value).removesuffix(".0"))
    try:
        literal_arrow_type(decimal)
    except ColumnTypeError:
        return value
    return decimal


def round_for_comparison(value: object, data_type: pa.DataType) -> object:
    """Round a fractional constant to the float type that it is compared with, unless it is beyond that type's range."""
    data_type = value_type(data_type)
    if not is_fractional(value) or not pa.types.is_floating(data_type):
        return value
    with np.errstate(over="ignore"):
        rounded = float(numpy_type(data_type).type(value))
    return rounded if math.isfinite(rounded) else value


def is_fractional(value: object) -> bool:
    """Return True for a float, and for a decimal that is written with places."""
    if isinstance(value, Decimal):
        return value.is_finite() and int(value.as_tuple().exponent) < 0
    return isinstance(value, float)


def constant_array(value: object) -> pa.Array:
    """Convert a constant to an array of one value. A decimal has the scale that it is written with. Raises Mismatch."""
    if type(value) is int and abs(value) >= 10**DIGITS_MAX:
        value = Decimal(value)
    try:
        if isinstance(value, Decimal):
            return column_of([value], literal_arrow_type(value))
        return column_of([value])
    except ColumnTypeError as error:
        raise Mismatch(f"the constant {value!r:.200} has no column type: {error}") from None
