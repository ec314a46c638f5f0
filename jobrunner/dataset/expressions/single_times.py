"""Reading one time in Python, for the rows that the faster readers of `parsing.py` leave undecided.

The functions raise NotATime for text that is no time, and ValueError for a valid time that has no timestamp.
"""

import re
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta, timezone
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

from jobrunner.dataset.expressions.directives import (
    DIRECTIVES,
    FIRST_TWO_DIGIT_YEAR,
    NANOSECOND_DIGITS,
    FractionDirective,
    NameDirective,
    NumberDirective,
    OffsetDirective,
)

CUT_DIGITS = r'cut them first, as with .str.replace_all(r"(\.\d{6})\d+", "$1")'

_LEAP_SECOND = 'a timestamp cannot hold a leap second; replace it first, as with .str.replace_all("59:60", "59:59")'
_OFFSET = r"Z|UTC|[+-](?:[01]\d|2[0-3])(?::?[0-5]\d){0,2}"
_ISO_DAY = r"\d{4}(?:-\d\d-\d\d|\d{4}|-?W\d\d(?:-?\d)?)"
_ISO = re.compile(
    rf"(?:(?P<day>{_ISO_DAY})|(?P<Y>\d{{4}})-(?P<j>\d{{3}}))"
    rf"(?:\D(?P<H>\d\d)(?:(?P<colon>:?)(?P<M>\d\d)(?:(?P=colon)(?P<S>\d\d))?)?(?:[.,](?P<f>\d+))? ?(?P<z>{_OFFSET})?)?",
    re.IGNORECASE | re.ASCII,
)


class NotATime(ValueError):
    """Text that is no time in the expected format. Only this becomes None with `strict=False`."""


class WrittenTime(NamedTuple):
    moment: datetime  # Whole seconds. It has a zone if the text has an offset.
    fraction: str  # The digits after the second's point.
    is_leap_second: bool  # `moment` is then the second before.

    def nanoseconds(self) -> int:
        """Return the nanoseconds after `moment`."""
        if self.is_leap_second:
            raise ValueError(_LEAP_SECOND)
        if self.fraction[NANOSECOND_DIGITS:].strip("0"):
            raise ValueError(f"the text has digits below a nanosecond; {CUT_DIGITS}")
        return int(self.fraction[:NANOSECOND_DIGITS].ljust(NANOSECOND_DIGITS, "0"))


def read_iso(text: str) -> WrittenTime:
    """Read ISO 8601. What `datetime.fromisoformat` accepts depends on Python's version, and it drops digits."""
    invalid = NotATime("the text is not a valid date or time in ISO 8601; pass its format to to_date or to_datetime")
    parts = _ISO.fullmatch(text.strip())
    if parts is None:
        raise invalid

    fields = {name: int(parts[name] or 0) for name in "YjHMS"}
    fraction = parts["f"] or ""
    try:
        day = date.fromisoformat(parts["day"].upper()) if parts["day"] else _day_of(fields)

        # 24:00 is the end of the day.
        if (fields["H"], fields["M"], fields["S"]) == (24, 0, 0) and not fraction.strip("0"):
            day += timedelta(days=1)
            fields["H"] = 0
        written = _time_of(day, fields, fraction=fraction, offset=parts["z"])
    except ValueError, OverflowError:
        raise invalid from None

    if fraction and not parts["S"]:
        raise ValueError("the text has a fraction of an hour or a minute; pass its format, or use jr.apply()")
    return written


def read_in_format(text: str, tokens: tuple[str, ...]) -> WrittenTime:
    """Read a time in the result of `split_format`. Of two directives for one field, the later one counts."""
    parts = _pattern_of(tokens).fullmatch(text)
    if parts is None:
        raise NotATime("the text does not match the format")

    fields = {}
    texts = {}
    for directive, part in zip(filter(None, map(DIRECTIVES.get, tokens)), parts.groups(""), strict=True):
        if isinstance(directive, NumberDirective):
            fields[directive.field] = int(part)
        elif isinstance(directive, NameDirective):
            fields[directive.field] = directive.values_by_name()[part.lower()]
        else:
            texts[directive.field] = part

    if "y" in fields:
        fields.setdefault("Y", FIRST_TWO_DIGIT_YEAR + (fields["y"] - FIRST_TWO_DIGIT_YEAR) % 100)
    if "I" in fields:
        fields.setdefault("H", fields["I"] % 12 + 12 * (fields["p"] - 1))

    try:
        return _time_of(_day_of(fields), fields, fraction=texts.get("f", ""), offset=texts.get("z"))
    except (ValueError, OverflowError) as error:
        raise NotATime(str(error)) from None


@lru_cache(maxsize=256)
def _pattern_of(tokens: tuple[str, ...]) -> re.Pattern[str]:
    """Return a pattern with one group for each directive. White space around the time is ignored."""
    pieces = [
        r"\s+" if is_space else "".join(map(_token_pattern, run)) for is_space, run in groupby(tokens, str.isspace)
    ]
    return re.compile(rf"\s*{''.join(pieces)}\s*", re.IGNORECASE)


def _token_pattern(token: str) -> str:
    match DIRECTIVES.get(token):
        case NumberDirective(field="Y" | "y" | "G") as year:
            return rf"(\d{{{year.digits_min},{year.digits_max}}})"
        case NumberDirective() as number:
            # Only the valid values match, so that "%H%M" finds the hour 9 in "930".
            values = range(number.least, number.greatest + 1)
            widths = range(number.digits_max, 0, -1)
            choices = "|".join(f"{value:0{width}}" for width in widths for value in values if value < 10**width)
            return f" ?({choices})"
        case NameDirective() as directive:
            return f"((?a:{'|'.join(directive.values_by_name())}))"
        case FractionDirective(places=places, has_point=has_point):
            digits = rf"(\d{{1,{places}}}\d*?)"
            return rf"(?:\.{digits})?" if has_point else digits
        case OffsetDirective():
            return f"({_OFFSET})"
    return re.escape(token)


def _day_of(fields: Mapping[str, int]) -> date:
    if "V" in fields:
        return date.fromisocalendar(fields["G"], fields["V"], fields["u"] or 7)

    new_year = date(fields["Y"], 1, 1)
    if "j" in fields:
        days = fields["j"] - 1
    elif "U" in fields or "W" in fields:
        # Week 1 starts on the year's first Sunday for %U, and on its first Monday for %W.
        week, first_weekday = (fields["U"], 7) if "U" in fields else (fields["W"], 1)
        days = (first_weekday - new_year.isoweekday()) % 7 + 7 * (week - 1) + (fields["u"] - first_weekday) % 7
    else:
        return new_year.replace(month=fields.get("m", 1), day=fields.get("d", 1))

    day = new_year + timedelta(days=days)
    if day.year != new_year.year:
        raise ValueError("the year has no such day or week")
    return day


def _time_of(day: date, fields: Mapping[str, int], *, fraction: str, offset: str | None) -> WrittenTime:
    zone = None
    if offset:
        seconds = sum(int(part) * unit for part, unit in zip(re.findall(r"\d\d", offset), (3_600, 60, 1), strict=False))
        zone = timezone(timedelta(seconds=-seconds if offset.startswith("-") else seconds))

    hour, minute, second = (fields.get(name, 0) for name in "HMS")
    is_leap_second = (minute, second) == (59, 60)
    moment = datetime.combine(day, time(hour, minute, second - is_leap_second), zone)
    return WrittenTime(moment, fraction, is_leap_second)
