"""Parsing text as dates and timestamps. A wrong type or format raises Mismatch, and an invalid row NoResult.

`single_times.py` defines the results, because Arrow's `strptime` accepts 30 February and ignores week numbers. It gets
the rows that two faster readers leave: Arrow, for ISO 8601 that a pattern shows to be valid, and `time_scanner.py`.
Unless `strict`, text that is no time becomes null. A valid time that the result cannot hold always fails.
"""

from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Mask, integers_of
from jobrunner.dataset.expressions.arrays import Numbers, is_true
from jobrunner.dataset.expressions.directives import DIRECTIVES, fields_in, split_format
from jobrunner.dataset.expressions.errors import Mismatch, NoResult
from jobrunner.dataset.expressions.exact_numbers import (
    ScaledIntegers,
    as_array,
    exact_array,
    scaled_integers,
    to_exact,
    with_python_rest,
)
from jobrunner.dataset.expressions.single_times import CUT_DIGITS, NotATime, read_in_format, read_iso
from jobrunner.dataset.expressions.text import all_match, as_text, full_matches, only_matching
from jobrunner.dataset.expressions.time_scanner import scan_times
from jobrunner.dataset.expressions.times import DAY_NS, SECOND_NS, convert_ticks, tick_ns
from jobrunner.dataset.expressions.zones import unique_offsets, zone_named

_EPOCH = datetime(1970, 1, 1)
_MICROSECOND = timedelta(microseconds=1)
_MICROSECOND_NS = 1_000
_DAY_OF_ANY_YEAR = r"(0[1-9]|1[0-2])-(0[1-9]|1\d|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31"
_ISO_DATE = rf"[1-9]\d(\d\d-({_DAY_OF_ANY_YEAR})|(0[48]|[2468][048]|[13579][26])-02-29)"
ISO_TIME = r"([01]\d|2[0-3]):[0-5]\d(:[0-5]\d(\.\d{1,6})?)?"
_ISO_NANOSECONDS = ISO_TIME.replace("{1,6}", "{1,9}")
_NANOSECOND_YEARS = "(1[7-9]|2[01]).*"  # The whole centuries that fit in 64 bits.
_ISO_OFFSET = r"(Z|[+-]([01]\d|2[0-3])(:?[0-5]\d)?)"


def to_date(array: pa.Array, *, format: str | None, strict: bool = True) -> pa.Array:
    strings = _candidates(array, strict=strict)
    tokens = None if format is None else _tokens(format)
    if tokens is None:
        days = to_exact(full_matches(strings, _ISO_DATE).cast(pa.date32()))
    else:
        times = scan_times(strings, tokens)
        days = scaled_integers(times.days, 0, times.is_valid)

    days = with_python_rest(days, strings, partial(_day_number, tokens=tokens), null_on=() if strict else (NotATime,))
    return as_array(exact_array(days, pa.date32()))


def to_datetime(array: pa.Array, *, format: str | None, time_zone: str | None, strict: bool = True) -> pa.Array:
    if time_zone is None and format is not None and "z" in fields_in(_tokens(format)):
        time_zone = "UTC"
    return parse_timestamps(array, pa.timestamp("us", time_zone), format, strict=strict)


def parse_timestamps(
    array: pa.Array, data_type: pa.TimestampType, format: str | None = None, *, strict: bool = True
) -> pa.Array:
    """Parse strings in `format`, by default ISO 8601. A time without an offset is local to the type's zone."""
    if data_type.tz:
        zone_named(data_type.tz)  # Raises Mismatch for an unknown zone.

    strings = _candidates(array, strict=strict)
    if format is None and data_type.unit == "ns":
        offset = _ISO_OFFSET if data_type.tz else ""
        if all_match(strings, f"{_ISO_DATE}[T ]{_ISO_NANOSECONDS}{offset}") and all_match(strings, _NANOSECOND_YEARS):
            return strings.cast(data_type)

    ticks, source_ns, is_local = _parse(strings, format, allows_offsets=bool(data_type.tz), strict=strict)
    if data_type.tz and is_local.any():
        per_second = SECOND_NS // source_ns
        offsets = unique_offsets(ticks.units // per_second, is_local, zone_named(data_type.tz))
        shifts = np.where(is_local, offsets * per_second, 0)
        ticks = scaled_integers(ticks.units_up_to(ticks.bound + DAY_NS) - shifts, 0, ticks.valid)

    fix = f"{CUT_DIGITS}, or cast() ISO 8601 to a timestamp in nanoseconds"
    ticks = convert_ticks(ticks, source_ns=source_ns, target_ns=tick_ns(data_type), fix=fix)
    try:
        return as_array(exact_array(ticks, data_type))
    except NoResult as failure:
        raise NoResult(failure.row, f"{failure}; use a timestamp in microseconds") from None


def _candidates(array: pa.Array, *, strict: bool) -> pa.Array:
    """Return the text to parse. Rejecting placeholders such as "n/a" in bulk keeps their batch on the fast path."""
    return as_text(array) if strict else only_matching(as_text(array), r"\pN")


def _parse(
    strings: pa.Array, format: str | None, *, allows_offsets: bool, strict: bool
) -> tuple[ScaledIntegers, int, Mask]:
    """Return the times since 1970, the length of their unit in nanoseconds, and a mask of the local (non-UTC) times."""
    tokens = None if format is None else _tokens(format)
    if tokens is None:
        microseconds, is_local, has_offset = _parse_iso(strings, allows_offsets=allows_offsets)
    else:
        times = scan_times(strings, tokens)
        microseconds = times.microseconds
        is_local = times.is_valid & ("z" not in fields_in(tokens))
        has_offset = times.is_valid & ~is_local & allows_offsets

    ticks = scaled_integers(microseconds, 0, is_local | has_offset)
    if np.count_nonzero(is_local | has_offset) == len(strings) - strings.null_count:
        return ticks, _MICROSECOND_NS, is_local

    parsed = scaled_integers(ticks.times(2 * _MICROSECOND_NS).units + is_local, 0, ticks.valid)
    parse = partial(_flagged_nanoseconds, tokens=tokens, allows_offsets=allows_offsets)
    flagged = with_python_rest(parsed, strings, parse, null_on=() if strict else (NotATime,))
    return scaled_integers(flagged.units >> 1, 0, flagged.valid), 1, (flagged.units & 1).astype(np.bool_)


def _parse_iso(strings: pa.Array, *, allows_offsets: bool) -> tuple[Numbers, Mask, Mask]:
    """Return the microseconds since 1970, and masks of the rows that were parsed without and with an offset."""
    local = full_matches(strings, f"{_ISO_DATE}([T ]{ISO_TIME})?").cast(pa.timestamp("us"))

    instants = pa.nulls(len(strings), pa.timestamp("us", "UTC"))
    if allows_offsets and local.null_count > strings.null_count:
        instants = full_matches(strings, f"{_ISO_DATE}[T ]{ISO_TIME}{_ISO_OFFSET}").cast(instants.type)

    return integers_of(local) + integers_of(instants), is_true(local.is_valid()), is_true(instants.is_valid())


def _flagged_nanoseconds(text: str, *, tokens: tuple[str, ...] | None, allows_offsets: bool) -> int:
    """Return `nanoseconds since 1970 << 1 | is_local`, where a local time has no UTC offset. Raises ValueError."""
    written = read_iso(text) if tokens is None else read_in_format(text, tokens)
    moment = written.moment
    is_local = moment.tzinfo is None
    if is_local:
        since_epoch = moment - _EPOCH
    elif allows_offsets:
        since_epoch = moment - _EPOCH.replace(tzinfo=UTC)
    else:
        raise ValueError('the text has an offset, but the result has no zone; use .str.to_datetime(time_zone="UTC")')
    return 2 * (since_epoch // _MICROSECOND * _MICROSECOND_NS + written.nanoseconds()) + is_local


def _day_number(text: str, *, tokens: tuple[str, ...] | None) -> int:
    written = read_iso(text) if tokens is None else read_in_format(text, tokens)
    if tokens is None and len(text.strip()) > len("2026-01-31"):
        raise ValueError("the text has a time of day; use .str.to_datetime().dt.date()")
    return written.moment.toordinal() - _EPOCH.toordinal()


@lru_cache(maxsize=256)
def _tokens(format: str) -> tuple[str, ...]:
    """Split a format into directives and characters. Refuse it if part of the date would be ignored or guessed."""
    tokens = split_format(format)
    for token in tokens:
        if token in DIRECTIVES and tokens.count(token) > 1:
            raise Mismatch(f"the format has {token} twice; %m is the month, and %M the minute")

    fields = fields_in(tokens)
    if not fields & {"Y", "y", "G"}:
        raise Mismatch("the format has no year; add %Y")
    if ("I" in fields) != ("p" in fields):
        raise Mismatch("the format needs %I and %p together, or else %H")
    if ("G" in fields) != ("V" in fields):
        raise Mismatch("the format needs %G and %V together for an ISO week")
    if fields & {"U", "W", "V"} and "u" not in fields:
        raise Mismatch("the format has a week but no weekday; add %u, and a day to the text")
    if "d" in fields and "m" not in fields:
        raise Mismatch("the format has a day but no month; %m is the month, and %M the minute")
    return tokens
