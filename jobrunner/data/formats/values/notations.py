"""Numbers and dates as people write them, such as 1.250,50 and 28/02/2026.

A notation is a decimal mark, or a format of `strptime`. Text in a notation is rewritten as `text_types` parses it, so
the rules for types are the same for all notations.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import lru_cache, partial

import pyarrow as pa

from jobrunner.data.columns.arrow import python_values, text_column, text_scalar
from jobrunner.data.columns.types import NUMBERS, family
from jobrunner.data.formats.values.text_types import blank_as_null, infer_type
from jobrunner.support.system.imports import pc

_GROUP_MARKS = {",": "[.' \xa0\u202f’]", ".": "[,' \xa0\u202f’]"}
NUMBER_PATTERNS = {
    mark: rf"(\d+|[1-9]\d{{0,2}}({groups}\d{{3}})+)(\{mark}\d+)?([eE][-+]?\d+)?"
    for mark, groups in _GROUP_MARKS.items()
}

# In both orders, to learn whether a column could have either.
DAY_OR_MONTH_FIRST = [f"%{one}{mark}%{two}{mark}%Y" for mark in "/.-" for one, two in ("dm", "md")]
DATE_FORMATS = (*DAY_OR_MONTH_FIRST, "%Y/%m/%d", "%Y.%m.%d", "%d %b %Y", "%d-%b-%Y", "%b %d, %Y", "%b %d %Y")

_DAY_AND_TIME = r"(?s)^(?P<day>.*?)(?P<time>(?:,? |T)\d\d?:\d\d(?::\d\d(?:\.\d+)?)?(?: ?[AaPp][Mm])?)?$"
_TIME = re.compile(r"(\d+)(:[\d:.]+) ?(?:([ap])m)?", re.IGNORECASE)
_TIME_DIRECTIVE = re.compile("%[HIXc]")

# Cannot be parsed as any type but text.
_INVALID = "invalid"


def is_date_format(notation: str) -> bool:
    return "%" in notation


def suits(notation: str, data_type: pa.DataType) -> bool:
    """Return whether values of a type can be written in a notation."""
    if is_date_format(notation):
        return bool(pa.types.is_date(data_type) or pa.types.is_timestamp(data_type))
    return family(data_type) in NUMBERS


def in_plain_notation(texts: pa.Array, notation: str) -> pa.Array:
    """Rewrite the values that are in a notation. Others stay, such as ISO dates, unless they could be misread."""
    texts = blank_as_null(pc.ascii_trim_whitespace(texts))
    if is_date_format(notation):
        return _iso_dates(texts, notation)

    is_number = pc.match_substring_regex(texts, f"^[-+]?{NUMBER_PATTERNS[notation]}$")
    plain = pc.replace_substring_regex(texts, _GROUP_MARKS[notation], "")
    if notation == ",":
        plain = pc.replace_substring(plain, ",", ".")
        texts = pc.replace_substring(texts, ".", _INVALID)
    return pc.if_else(is_number, plain, texts)


def fits(texts: pa.Array, notation: str) -> bool:
    """Return whether all strings are numbers, or all are dates, in a notation."""
    # Most columns that do not fit show it at once.
    return all(suits(notation, infer_type(in_plain_notation(part, notation))) for part in (texts[:16], texts))


def fitting_notations(text: str, data_type: pa.DataType) -> list[str]:
    """Return the notations in which a string would be a value of this type."""
    # Without a mark, the string is no better in any notation.
    candidates = (*NUMBER_PATTERNS, *DATE_FORMATS) if re.search(r"\d[^\d]+\d", text) else ()
    return [notation for notation in candidates if suits(notation, data_type) and fits(text_column([text]), notation)]


def keyword_of(notation: str) -> str:
    return "date_format" if is_date_format(notation) else "decimal"


def _iso_dates(texts: pa.Array, format: str) -> pa.Array:
    if _TIME_DIRECTIVE.search(format) or not pc.match_substring(texts, ":").true_count:
        return _converted(texts, partial(_iso_date, format=format))
    # Days and times repeat far more often than their combinations.
    days, times = pc.extract_regex(texts, _DAY_AND_TIME).flatten()
    days = _converted(days, partial(_iso_date, format=format))
    iso = pc.binary_join_element_wise(days, _converted(times, _iso_time), text_scalar(""))
    # The pattern does not match bytes that were passed through.
    return pc.coalesce(iso, texts)


def _converted(texts: pa.Array, convert: Callable[[str], str]) -> pa.Array:
    encoded = texts.dictionary_encode()
    return text_column(list(map(convert, python_values(encoded.dictionary)))).take(encoded.indices)


@lru_cache(maxsize=1 << 16)
def _iso_date(text: str, *, format: str) -> str:
    # "May" does not show whether the names of months are abbreviated.
    for candidate in dict.fromkeys([format, format.replace("%b", "%B")]):
        with suppress(ValueError):
            moment = datetime.strptime(text, candidate)
            return moment.isoformat() if _TIME_DIRECTIVE.search(format) else moment.date().isoformat()
    return text


def _iso_time(text: str) -> str:
    if not (match := _TIME.search(text)):
        return ""
    hour = int(match[1])
    if match[3] and not 1 <= hour <= 12:
        return _INVALID
    if match[3]:
        hour = hour % 12 + 12 * (match[3] in "pP")
    return f" {hour:02}{match[2]}"
