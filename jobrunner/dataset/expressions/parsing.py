"""Parsing text as dates and timestamps. A wrong type or format raises Mismatch, and an invalid row NoResult.

Python's parsers define the results, because Arrow's `strptime` accepts 30 February and ignores week numbers. The fast
paths handle only common ISO 8601 forms and fixed-width formats.
"""

import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from functools import lru_cache, partial

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Mask, stored, validity
from jobrunner.dataset.expressions.arrays import Numbers, map_distinct
from jobrunner.dataset.expressions.errors import Mismatch
from jobrunner.dataset.expressions.exact_numbers import ScaledIntegers, as_array, exact_array, scaled_integers, to_exact
from jobrunner.dataset.expressions.text import all_match, as_text
from jobrunner.dataset.expressions.times import DAY_NS, SECOND_NS, convert_ticks, days_of_months, tick_ns
from jobrunner.dataset.expressions.zones import DAY_S, unique_offsets, zone_named

_EPOCH = datetime(1970, 1, 1)
_MICROSECOND = timedelta(microseconds=1)
_MICROSECOND_NS = 1_000
_ISO_DATE = r"[1-9]\d{3}-\d\d-\d\d"
_ISO_TIME = r"[T ]([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d{1,6})?"
_ISO_OFFSET = r"(Z|[+-]([01]\d|2[0-3]):[0-5]\d)"
_BELOW_MICROSECONDS = re.compile(r"[.,]\d{6}(\d+)")
_FRACTIONAL_HOUR_OR_MINUTE = re.compile(r"[T ]\d\d(:?\d\d)?[.,]")  # Python would misread the fraction as seconds.
_TOKEN = re.compile(r"%[.:]?.|.", re.DOTALL)
_SHORTHANDS = {"%F": "%Y-%m-%d", "%T": "%H:%M:%S", "%R": "%H:%M", "%D": "%m/%d/%y", "%.f": ".%f", "%:z": "%z"}
_DIRECTIVES = frozenset(f"%{letter}" for letter in "aAwdbBmyYHIpMSfzjUWGuV%")
_WEEKDAYS = frozenset({"%a", "%A", "%w", "%u"})
_FIXED_FIELDS = {  # The width, minimum and maximum of each numeric directive.
    "%Y": (4, 1, 9999), "%m": (2, 1, 12), "%d": (2, 1, 31), "%H": (2, 0, 23), "%M": (2, 0, 59), "%S": (2, 0, 59),
}  # fmt: skip


def to_date(array: pa.Array, *, format: str | None) -> pa.Array:
    strings = as_text(array)
    valid = validity(strings)
    if format is None:
        if all_match(strings, _ISO_DATE):
            with suppress(pa.ArrowInvalid):
                return strings.cast(pa.date32())
        days = map_distinct(strings, _iso_day, np.int64)
    else:
        tokens = _tokens(format)
        seconds = _fixed_width_seconds(strings, tokens)
        if seconds is None:
            days = map_distinct(strings, lambda text: _day_number(_strptime(text, tokens)), np.int64)
        else:
            days = seconds // DAY_S
    return as_array(exact_array(scaled_integers(days, 0, valid), pa.date32()))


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
        per_second = SECOND_NS // source_ns  # `ticks.units` are the integer times, at most `ticks.bound` in magnitude.
        offsets = unique_offsets(ticks.units // per_second, is_local, zone_named(data_type.tz))
        shifts = np.where(is_local, offsets * per_second, 0)
        ticks = scaled_integers(ticks.units_up_to(ticks.bound + DAY_NS) - shifts, 0, ticks.valid)
    return as_array(exact_array(convert_ticks(ticks, source_ns=source_ns, target_ns=tick_ns(data_type)), data_type))


def _parse(strings: pa.Array, format: str | None, *, allows_offsets: bool) -> tuple[ScaledIntegers, int, Mask]:
    """Return the times since 1970, the length of their unit in nanoseconds, and a mask of the local (non-UTC) times."""
    valid = validity(strings)
    is_present = np.ones(len(strings), np.bool_)
    if valid is not None:
        is_present = valid
    tokens = None
    if format is None:
        with suppress(pa.ArrowInvalid):
            if all_match(strings, f"{_ISO_DATE}({_ISO_TIME})?"):
                return to_exact(strings.cast(pa.timestamp("us"))), _MICROSECOND_NS, is_present
            if allows_offsets and all_match(strings, _ISO_DATE + _ISO_TIME + _ISO_OFFSET):
                return to_exact(strings.cast(pa.timestamp("us", "UTC"))), _MICROSECOND_NS, np.zeros_like(is_present)
    else:
        tokens = _tokens(format)
        seconds = _fixed_width_seconds(strings, tokens)
        if seconds is not None:
            return scaled_integers(seconds, 0, valid), SECOND_NS, is_present
    flagged = map_distinct(strings, partial(_flagged_nanoseconds, tokens=tokens, allows_offsets=allows_offsets), object)
    return scaled_integers(flagged >> 1, 0, valid), 1, (flagged & 1).astype(np.bool_)


def _flagged_nanoseconds(text: str, *, tokens: tuple[str, ...] | None, allows_offsets: bool) -> int:
    """Return `nanoseconds since 1970 << 1 | is_local`, where a local time has no UTC offset. Raises ValueError."""
    extra_ns = 0
    if tokens is not None:
        moment = _strptime(text, tokens)
    else:
        moment = _iso_datetime(text)
        if digits := _BELOW_MICROSECONDS.search(text):  # Python's parser drops these digits.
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


def _fixed_width_seconds(strings: pa.Array, tokens: tuple[str, ...]) -> Numbers | None:
    """Parse a format of zero-padded numbers with NumPy. Return None unless all strings match it and are valid."""
    if any(token.startswith("%") and token not in _FIXED_FIELDS for token in tokens):
        return None
    template = b"".join(
        b"0" * _FIXED_FIELDS[token][0] if token in _FIXED_FIELDS else token.encode() for token in tokens
    )
    try:
        cells = strings.drop_null().cast(pa.binary()).cast(pa.binary(len(template)))
    except pa.ArrowInvalid:
        return None
    # Subtracting the template turns each digit into its value, and each matching separator into 0.
    differences = stored(cells, (np.uint8, len(template))) - np.frombuffer(template, np.uint8)
    fields = {token: np.full(len(cells), least) for token, (_, least, _) in _FIXED_FIELDS.items()}
    position = 0
    for token in tokens:
        width, least, greatest = _FIXED_FIELDS.get(token, (len(token.encode()), 0, 0))
        digits = differences[:, position : position + width]
        position += width
        fields[token] = digits @ 10 ** np.arange(width)[::-1]
        if (digits > 9).any() or (fields[token] < least).any() or (fields[token] > greatest).any():
            return None
    months = (fields["%Y"] - 1970) * 12 + fields["%m"] - 1
    days = days_of_months(months) + fields["%d"] - 1
    if (days >= days_of_months(months + 1)).any():
        return None
    seconds = np.zeros(len(strings), np.int64)
    valid = validity(strings)
    rows = slice(None) if valid is None else valid
    seconds[rows] = days * DAY_S + fields["%H"] * 3_600 + fields["%M"] * 60 + fields["%S"]
    return seconds
