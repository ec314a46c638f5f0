"""Reading a whole column of times in a `strptime` format, with one cursor for each row.

Each directive takes the longest text that it can, which is also the first choice of Python's `strptime`. So a row that
is valid here has the same value there. Python must decide all other rows, because it would try further choices.
"""

import calendar
from collections.abc import Sequence
from datetime import time
from itertools import groupby
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Bytes, Mask, binary_contents
from jobrunner.data.columns.texts import concatenated_texts
from jobrunner.data.columns.utc_offsets import DAY_S
from jobrunner.dataset.expressions.arrays import Numbers, is_true
from jobrunner.dataset.expressions.times import days_of_months

_FRACTION_DIGITS = 6
_LOWER_CASE_BIT = 0x20
_FIRST_TWO_DIGIT_YEAR = 1969


class _Field(NamedTuple):
    digits_min: int
    digits_max: int
    least: int
    greatest: int


_FIELDS = {
    "%Y": _Field(4, 4, least=1, greatest=9999),
    "%m": _Field(1, 2, least=1, greatest=12),
    "%d": _Field(1, 2, least=1, greatest=31),
    "%H": _Field(1, 2, least=0, greatest=23),
    "%I": _Field(1, 2, least=1, greatest=12),
    "%M": _Field(1, 2, least=0, greatest=59),
    "%S": _Field(1, 2, least=0, greatest=59),
}


class ScannedTimes(NamedTuple):
    days: Numbers  # The date as it is written, since 1970.
    microseconds: Numbers  # Since 1970. In UTC if the format has an offset, and otherwise local.
    is_valid: Mask  # The other fields are arbitrary where this is false.


def scan_times(strings: pa.Array, tokens: Sequence[str]) -> ScannedTimes:
    """Read the strings that plainly match a format, which is split into directives and single characters."""
    scanner = _Scanner(strings)
    fields = {token: np.full(len(strings), field.least) for token, field in _FIELDS.items()}
    for token, repeats in groupby(tokens):
        # Several spaces in a format mean the same as one.
        for _ in [token] if token == " " else repeats:
            fields |= _read_token(scanner, token)
    is_valid = scanner.finish()

    if "%I" in tokens:
        fields["%H"] = fields["%I"] % 12 + 12 * fields["%p"]
        is_valid &= "%H" not in tokens

    months = (fields["%Y"] - 1970) * 12 + fields["%m"] - 1
    days = days_of_months(months) + fields["%d"] - 1
    is_valid &= days < days_of_months(months + 1)

    seconds = days * DAY_S + fields["%H"] * 3_600 + fields["%M"] * 60 + fields["%S"] - fields.get("%z", 0)
    return ScannedTimes(days, seconds * 10**_FRACTION_DIGITS + fields.get("%f", 0), is_valid)


def _read_token(scanner: "_Scanner", token: str) -> dict[str, Numbers]:
    """Advance past one token, and return the field that it gives, if any."""
    match token:
        case _ if token in _FIELDS:
            return {token: scanner.number(_FIELDS[token])}
        case "%y":
            years = scanner.number(_Field(2, 2, least=0, greatest=99))
            return {"%Y": _FIRST_TWO_DIGIT_YEAR + (years - _FIRST_TWO_DIGIT_YEAR) % 100}
        case "%b" | "%B":
            return {"%m": 1 + scanner.name((calendar.month_abbr if token == "%b" else calendar.month_name)[1:])}
        case "%p":
            return {token: scanner.name([time(hour).strftime("%p") for hour in (1, 13)])}
        case "%f":
            return {token: scanner.fraction()}
        case "%z":
            return {token: scanner.offset()}
        case "%a" | "%A":
            # Python ignores the weekday too, unless the format has a week.
            scanner.name(list(calendar.day_abbr if token == "%a" else calendar.day_name))
        case " ":
            # A second space may pad the day, as in "Jan  5".
            scanner.require(scanner.skip(ord(" ")))
            scanner.skip(ord(" "))
        case _ if len(token) == 1 or token == "%%":
            for code in token[0].encode():
                scanner.require(scanner.skip(code))
        case _:
            scanner.require(False)
    return {}


class _Scanner:
    """A position in each string, and whether the string has matched so far. Methods advance past what they read."""

    def __init__(self, strings: pa.Array) -> None:
        # The terminator keeps a number from continuing into the next row.
        contents, offsets = binary_contents(concatenated_texts(strings.cast(pa.string()), "\0"))
        self._data = contents if len(contents) else np.zeros(1, np.uint8)
        self._positions = offsets[:-1].astype(np.intp)
        self._ends = offsets[1:] - 1
        self._is_valid = is_true(strings.is_valid())

    def require(self, condition: Mask | bool) -> None:
        self._is_valid &= condition

    def finish(self) -> Mask:
        self.require(self._positions == self._ends)
        return self._is_valid

    def _peek(self, distance: int = 0) -> Bytes:
        return self._data.take(self._positions + distance if distance else self._positions, mode="clip")

    def skip(self, code: int) -> Mask:
        """Read an optional byte, and return the rows that have it."""
        is_there: Mask = self._peek() == code
        self._positions += is_there
        return is_there

    def number(self, field: _Field) -> Numbers:
        values = np.zeros(len(self._positions), np.int32)
        for place in range(field.digits_max):
            # Bytes below "0" wrap around.
            digits = self._peek() - np.uint8(ord("0"))
            is_digit = digits <= 9
            if place < field.digits_min:
                self.require(is_digit)
            values += is_digit * (9 * values + digits)
            self._positions += is_digit

        self.require((values >= field.least) & (values <= field.greatest))
        return values.astype(np.int64)

    def fraction(self) -> Numbers:
        """Read the digits after a decimal point, as microseconds."""
        starts = self._positions.copy()
        values = self.number(_Field(1, _FRACTION_DIGITS, least=0, greatest=10**_FRACTION_DIGITS))
        values *= 10 ** (_FRACTION_DIGITS - (self._positions - starts))
        return values

    def name(self, names: Sequence[str]) -> Numbers:
        """Read one of the locale's names in any case, and return its index."""
        self.require(all(name.isascii() and name.isalpha() for name in names) and len(set(names)) == len(names))
        codes = [name.lower().encode() for name in names]
        letters = [self._peek(distance) | _LOWER_CASE_BIT for distance in range(max(map(len, codes)))]

        # The longest name that matches wins.
        indices = np.full(len(self._positions), -1)
        for code in sorted(codes, key=len):
            is_match = np.logical_and.reduce([letters[distance] == byte for distance, byte in enumerate(code)])
            np.copyto(indices, codes.index(code), where=is_match)

        self.require(indices >= 0)
        self._positions += np.array(list(map(len, codes)))[indices]
        return indices

    def offset(self) -> Numbers:
        """Read "Z", "+0530" or "+05:30", as seconds."""
        is_utc = self._peek() == ord("Z")
        after_utc = self._positions + 1
        was_valid = self._is_valid.copy()

        is_west = self._peek() == ord("-")
        self.require(is_west | (self._peek() == ord("+")))
        self._positions += 1
        hours = self.number(_Field(2, 2, least=0, greatest=23))
        self.skip(ord(":"))
        seconds = hours * 3_600 + self.number(_Field(2, 2, least=0, greatest=59)) * 60

        # Python would read a further colon or digit as the offset's seconds.
        self.require((self._peek() < ord("0")) | (self._peek() > ord(":")))

        self._positions = np.where(is_utc, after_utc, self._positions)
        self._is_valid = np.where(is_utc, was_valid, self._is_valid)
        return np.select([is_utc, is_west], [0, -seconds], default=seconds)
