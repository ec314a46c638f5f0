"""The conversion of constants to operands."""

import math
from collections.abc import Collection
from decimal import Decimal

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import DIGITS_MAX, WIDE_DIGITS_MAX, ColumnTypeError, Family, family
from jobrunner.dataset.expressions.errors import Mismatch
from jobrunner.dataset.expressions.exact_numbers import array_of_units


def meaning_beside(value: object, neighbours: Collection[pa.DataType]) -> object:
    """Return what a constant means beside operands of these types: a float beside a decimal is what it spells."""
    if not isinstance(value, float) or not math.isfinite(value):
        return value
    families = set(map(family, neighbours))
    if Family.FLOAT in families or not families & {Family.DECIMAL, Family.DURATION}:
        return value
    spelled = Decimal(repr(value).removesuffix(".0"))
    if _digits(spelled) > WIDE_DIGITS_MAX:
        return value
    return spelled


def _scale(value: Decimal) -> int:
    return max(0, -int(value.as_tuple().exponent))


def _digits(value: Decimal) -> int:
    return max(value.adjusted() + 1, 0) + _scale(value)


def constant_array(value: object) -> pa.Array:
    """Convert a constant to an array of one value. A decimal has the scale that it is written with. Raises Mismatch."""
    if type(value) is int and abs(value) >= 10**DIGITS_MAX:
        return _decimal_array(Decimal(value))
    if isinstance(value, Decimal):
        return _decimal_array(value)
    try:
        return column_of([value])
    except ColumnTypeError as error:
        raise Mismatch(f"the constant {value!r:.200} has no column type: {error}") from None


def _decimal_array(value: Decimal) -> pa.Array:
    scale = _scale(value)
    if _digits(value) > WIDE_DIGITS_MAX:
        raise Mismatch(f"the constant {value:.3e} has more than {WIDE_DIGITS_MAX} digits; write it as a float")
    kind = pa.decimal256(WIDE_DIGITS_MAX, scale)
    if _digits(value) <= DIGITS_MAX:
        kind = pa.decimal128(DIGITS_MAX, scale)
    numerator, denominator = value.as_integer_ratio()
    return array_of_units(np.array([numerator * 10**scale // denominator], object), kind)
