"""`.dt.strftime`, with the directives of Polars.

Arrow formats whole seconds of local time. It has no directive for fractions, and its zones end in 2037.
"""

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import array_of, number_column, text_column, text_scalar
from jobrunner.data.columns.texts import concatenated_texts
from jobrunner.data.columns.types import Family, family
from jobrunner.data.columns.utc_offsets import DAY_S
from jobrunner.dataset.expressions.arrays import Numbers, fail_where
from jobrunner.dataset.expressions.directives import (
    DIRECTIVES,
    NANOSECOND_DIGITS,
    FractionDirective,
    OffsetDirective,
    split_format,
)
from jobrunner.dataset.expressions.errors import Mismatch
from jobrunner.dataset.expressions.exact_numbers import to_exact
from jobrunner.dataset.expressions.times import SECOND_NS, as_dates_or_timestamps, floor_ticks, local_ticks, tick_ns
from jobrunner.support.system.imports import pc

# For each directive of the clock: the seconds in one of its steps, and the number of steps after which it repeats.
_CLOCK_STEPS = {"H": (3_600, 24), "I": (3_600, 24), "p": (3_600, 24), "M": (60, 60), "S": (1, 60)}
_FIRST_S = -62_135_596_800  # The start of the year 1.
_LAST_S = 253_402_300_799  # The end of the year 9999.


def strftime(array: pa.Array, *, format: str) -> pa.Array:
    if family(array.type) is Family.NULL:
        array = pa.nulls(len(array), pa.timestamp("us", "UTC"))
    elif family(array.type) is not Family.TIME:
        array = as_dates_or_timestamps(array)

    local = floor_ticks(local_ticks(array), source_ns=tick_ns(array.type), target_ns=SECOND_NS)
    fail_where((local.units < _FIRST_S) | (local.units > _LAST_S), local.valid, "the year is not from 1 to 9999")
    seconds = local.units.astype(np.int64, copy=False)

    pieces = [_formatted_token(token, array, seconds) for token in split_format(format)]
    empty_or_null = text_column([""]).take(array_of(np.zeros(len(array), np.int32), pa.int32(), local.valid))
    return concatenated_texts(empty_or_null, *pieces)


def _formatted_token(token: str, array: pa.Array, seconds: Numbers) -> pa.Array | str:
    directive = DIRECTIVES.get(token)
    if directive is None:
        return token
    if isinstance(directive, FractionDirective):
        return _formatted_fraction(array, directive)
    if isinstance(directive, OffsetDirective):
        return _formatted_offset(array, seconds, separator=directive.separator)

    if directive.field in _CLOCK_STEPS:
        step, count = _CLOCK_STEPS[directive.field]
        return _formatted_seconds(seconds // step % count * step, token)

    if family(array.type) is Family.TIME:
        raise Mismatch(f"a time of day has no {token}")
    return _formatted_seconds(seconds // DAY_S * DAY_S, token)


def _formatted_seconds(seconds: Numbers, format: str) -> pa.Array:
    """Format each distinct time once, because Arrow's function is slow."""
    encoded = array_of(seconds, pa.timestamp("s")).dictionary_encode()
    texts = pc.strftime(encoded.dictionary, format.replace("%-", "%"))
    if format.startswith("%-"):
        texts = pc.replace_substring_regex(texts, "^[0 ]+(.)", r"\1")
    return texts.take(encoded.indices)


def _formatted_fraction(array: pa.Array, directive: FractionDirective) -> pa.Array:
    unit_ns = min(tick_ns(array.type), SECOND_NS)
    nanoseconds = (to_exact(array).units % (SECOND_NS // unit_ns) * unit_ns).astype(np.int64)

    # A leading 1 keeps the zeros after it, and then makes way for the point.
    numbers = (SECOND_NS + nanoseconds) // 10 ** (NANOSECOND_DIGITS - directive.places)
    texts = pc.binary_replace_slice(number_column(numbers).cast(pa.string()), 0, 1, "." if directive.has_point else "")
    if directive.is_trimmed:
        return pc.replace_substring_regex(texts, r"\.?(000)+$", "")
    return texts


def _formatted_offset(array: pa.Array, local_seconds: Numbers, *, separator: str) -> pa.Array:
    if family(array.type) is not Family.INSTANT:
        raise Mismatch("%z needs a timestamp with a zone; add one with .dt.convert_time_zone()")

    utc = floor_ticks(to_exact(array), source_ns=tick_ns(array.type), target_ns=SECOND_NS)
    offsets = local_seconds - utc.units.astype(np.int64)
    signs = pc.if_else(array_of(offsets < 0, pa.bool_()), text_scalar("-"), text_scalar("+"))

    # Historical offsets are rounded to the nearest minute.
    magnitudes = _formatted_seconds(np.abs(offsets) + 30, f"%H{separator}%M")
    return concatenated_texts(signs, magnitudes)
