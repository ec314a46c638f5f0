"""Parsing text as dates and timestamps. A wrong type or format raises Mismatch, and an invalid row NoResult.

Python's parsers define the results, because Arrow's `strptime` accepts 30 February and ignores week numbers. Arrow
gets only ISO 8601 text that a pattern shows to be valid, `time_scanner.py` reads formats, and Python the other rows.
"""

import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from functools import lru_cache, partial

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Mask, integers_of
from jobrunner.dataset.expressions.arrays import Numbers, is_true
from jobrunner.dataset.expressions.errors import Mismatch
from jobrunner.dataset.expressions.exact_numbers import (
    ScaledIntegers,
    as_array,
    exact_array,
    scaled_integers,
    to_exact,
    with_python_rest,
)
from jobrunner.dataset.expressions.text import as_text, full_matches
from jobrunner.dataset.expressions.time_scanner import scan_times
from jobrunner.dataset.expressions.times import DAY_NS, SECOND_NS, convert_ticks, tick_ns
from jobrunner.dataset.expressions.zones import unique_offsets, zone_named

_EPOCH = datetime(1970, 1, 1)
_MICROSECOND = timedelta(microseconds=1)
_MICROSECOND_NS = 1_000
_DAY_OF_ANY_YEAR = r"(0[1-9]|1[0-2])-(0[1-9]|1\d|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31"
_ISO_DATE = rf"[1-9]\d(\d\d-({_DAY_OF_ANY_YEAR})|(0[48]|[2468][048]|[13579][26])-02-29)"
ISO_TIME = r"([01]\d|2[0-3]):[0-5]\d(:[0-5]\d(\.\d{1,6})?)?"
_ISO_OFFSET = r"(Z|[+-]([01]\d|2[0-3])(:?[0-5]\d)?)"
_BELOW_MICROSECONDS = re.compile(r"[.,]\d{6}(\d+)")

# Python would misread the fraction as seconds.
_FRACTIONAL_HOUR_OR_MINUTE = re.compile(r"[T ]\d\d(:?\d\d)?[.,]")

_TOKEN = re.compile(r"%[.:]?.|.", re.DOTALL)
_SHORTHANDS = {"%F": "%Y-%m-%d", "%T": "%H:%M:%S", "%R": "%H:%M", "%D": "%m/%d/%y", "%.f": ".%f", "%:z": "%z"}
_DIRECTIVES = frozenset(f"%{letter}" for letter in "aAwdbBmyYHIpMSfzjUWGuV%")
_WEEKDAYS = frozenset({"%a", "%A", "%w", "%u"})


def to_date(array: pa.Array, *, format: str | None) -> pa.Array:
    strings = as_text(array)
    if format is None:
        days = with_python_rest(to_exact(full_matches(strings, _ISO_DATE).cast(pa.date32())), strings, _iso_day)
    else:
        tokens = _tokens(format)
        times = scan_times(strings, tokens)
        scanned = scaled_integers(times.days, 0, times.is_valid)
        days = with_python_rest(scanned, strings, lambda text: _day_number(_strptime(text, tokens)))
    return as_array(exact_array(days, pa.date32()))


def to_datetime(array: pa.Array, *, format: str | None, time_zone: str | None) -> pa.Array:
    if time_zone is None and format is not None and "%z" in _tokens(format):
        time_zone = "UTC"
    return parse_timestamps(as_text(array), pa.timestamp("us", time_zone), format)


def parse_timestamps(strings: pa.Array, data_type: pa.TimestampType, format: str | None = None) -> pa.Array:
    """Parse strings in `format`, by default ISO 8601. A time without an offset is local to the type's zone."""
    if data_type.tz:
        zone_named(data_type.tz)  # Raises Mismatch for an unknown zone.
    ticks, source_ns, is_local = _parse(strings, format, allows_offsets=bool(data_type.tz))
    if data_type.tz and is_local.any():
        per_second = SECOND_NS // source_ns
        offsets = unique_offsets(ticks.units // per_second, is_local, zone_named(data_type.tz))
        shifts = np.where(is_local, offsets * per_second, 0)
        ticks = scaled_integers(ticks.units_up_to(ticks.bound + DAY_NS) - shifts, 0, ticks.valid)
    return as_array(exact_array(convert_ticks(ticks, source_ns=source_ns, target_ns=tick_ns(data_type)), data_type))


def _parse(strings: pa.Array, format: str | None, *, allows_offsets: bool) -> tuple[ScaledIntegers, int, Mask]:
    """Return the times since 1970, the length of their unit in nanoseconds, and a mask of the local (non-UTC) times."""
    tokens = None if format is None else _tokens(format)
    if tokens is None:
        microseconds, is_local, has_offset = _parse_iso(strings, allows_offsets=allows_offsets)
    else:
        times = scan_times(strings, tokens)
        microseconds = times.microseconds
        is_local = times.is_valid & ("%z" not in tokens)
        has_offset = times.is_valid & ~is_local & allows_offsets

    ticks = scaled_integers(microseconds, 0, is_local | has_offset)
    if np.count_nonzero(is_local | has_offset) == len(strings) - strings.null_count:
        return ticks, _MICROSECOND_NS, is_local

    parsed = scaled_integers(ticks.times(2 * _MICROSECOND_NS).units + is_local, 0, ticks.valid)
    parse = partial(_flagged_nanoseconds, tokens=tokens, allows_offsets=allows_offsets)
    flagged = with_python_rest(parsed, strings, parse)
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
    extra_ns = 0
    if tokens is not None:
        moment = _strptime(text, tokens)
    else:
        moment = _iso_datetime(text)
        # Python's parser drops these digits.
        if digits := _BELOW_MICROSECONDS.search(text):
            if digits[1][3:].strip("0"):
                raise ValueError("the text has digits below a nanosecond")
            extra_ns = int(digits[1][:3].ljust(3, "0"))
    is_local = moment.tzinfo is None
    if is_local:
        since_epoch = moment - _EPOCH
    elif allows_offsets:
        since_epoch = moment - _EPOCH.replace(tzinfo=UTC)
    else:
        raise ValueError('the text has an offset, but the result has no zone; use .str.to_datetime(time_zone="UTC")')
    return 2 * (since_epoch // _MICROSECOND * _MICROSECOND_NS + extra_ns) + is_local


def _iso_datetime(text: str) -> datetime:
    if not _FRACTIONAL_HOUR_OR_MINUTE.search(text):
        with suppress(ValueError):
            return datetime.fromisoformat(text)
    raise ValueError("the text is not a valid time in ISO 8601; for another format, pass it to .str.to_datetime()")


def _iso_day(text: str) -> int:
    try:
        return _day_number(date.fromisoformat(text))
    except ValueError:
        raise ValueError(
            "the text is not a valid date in ISO 8601; for another format, pass it to .str.to_date()"
        ) from None


def _day_number(day: date) -> int:
    return day.toordinal() - _EPOCH.toordinal()


@lru_cache(maxsize=256)
def _tokens(format: str) -> tuple[str, ...]:
    """Split a format into directives and characters. Refuse it if Python would ignore or guess part of the date."""
    expanded = "".join(_SHORTHANDS.get(token, token) for token in _TOKEN.findall(format))
    tokens = tuple(_TOKEN.findall(expanded))
    directives = [token for token in tokens if token.startswith("%") and token != "%%"]
    for directive in directives:
        if directive not in _DIRECTIVES:
            raise Mismatch(
                f"the format has the unknown directive {directive}; "
                f"use {' '.join(sorted([*_DIRECTIVES, *_SHORTHANDS]))}"
            )
        if directives.count(directive) > 1:
            raise Mismatch(f"the format has {directive} twice; %m is the month, and %M the minute")

    present = set(directives)
    if not present & {"%Y", "%y", "%G"}:
        raise Mismatch("the format has no year; add %Y")
    if ("%I" in present) != ("%p" in present):
        raise Mismatch("the format needs %I and %p together, or else %H")
    if ("%G" in present) != ("%V" in present):
        raise Mismatch("the format needs %G and %V together for an ISO week")
    if present & {"%U", "%W", "%V"} and not present & _WEEKDAYS:
        raise Mismatch("the format has a week but no weekday; add %u, and a day to the text")
    if "%d" in present and not present & {"%m", "%b", "%B"}:
        raise Mismatch("the format has a day but no month; %m is the month, and %M the minute")
    return tokens


def _strptime(text: str, tokens: tuple[str, ...]) -> datetime:
    """Parse a time. Raises ValueError, also for a day or week beyond its year, which Python would roll over."""
    moment = datetime.strptime(text, "".join(tokens))
    for directive in ("%j", "%V", "%U", "%W"):
        if directive in tokens:
            numbers = [number.lstrip("0") for number in re.findall(r"\d+", text)]
            formatted = moment.strftime(directive)
            year = str(moment.isocalendar().year if directive == "%V" else moment.year)
            if "%y" in tokens:
                year = year[-2:]
            if year not in text or not (formatted in text or formatted.lstrip("0") in numbers):
                raise ValueError("the year has no such day or week")
    return moment
