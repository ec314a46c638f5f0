"""Reading a whole column of times in a format, with one cursor for each row.

Each directive takes the longest text that it can, which is also the first choice of `single_times.py`. So a row that
is valid here has the same value there. That module must decide all other rows, because it tries further choices.
"""

from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Bytes, Mask, binary_contents
from jobrunner.data.columns.texts import concatenated_texts
from jobrunner.data.columns.utc_offsets import DAY_S
from jobrunner.dataset.expressions.arrays import Numbers, is_true
from jobrunner.dataset.expressions.directives import (
    DIRECTIVES,
    FIRST_TWO_DIGIT_YEAR,
    NANOSECOND_DIGITS,
    FractionDirective,
    NameDirective,
    NumberDirective,
    OffsetDirective,
)
from jobrunner.dataset.expressions.times import days_of_months

_LOWER_CASE_BIT = 0x20
_OFFSET_HOURS = NumberDirective("H", least=0, greatest=23, digits_min=2)
_OFFSET_MINUTES = NumberDirective("M", least=0, greatest=59, digits_min=2)
_DEFAULTS = {"Y": 1970, "m": 1, "d": 1, "H": 0, "M": 0, "S": 0}


class ScannedTimes(NamedTuple):
    days: Numbers  # The date as it is written, since 1970.
    microseconds: Numbers  # Since 1970. In UTC if the format has an offset, and otherwise local.
    is_valid: Mask  # The other fields are arbitrary where this is false.


def scan_times(strings: pa.Array, tokens: Sequence[str]) -> ScannedTimes:
    """Read the strings that plainly match the result of `split_format`."""
    scanner = _Scanner(strings)
    fields: dict[str, Numbers] = {}
    for token, repeats in groupby(tokens):
        # Several spaces in a format mean the same as one.
        for _ in [token] if token == " " else repeats:
            fields |= _read_token(scanner, token)

    # Weeks and days of the year are rare.
    scanner.require(fields.keys().isdisjoint("jUWV"))
    is_valid = scanner.finish()

    if "y" in fields:
        fields.setdefault("Y", FIRST_TWO_DIGIT_YEAR + (fields["y"] - FIRST_TWO_DIGIT_YEAR) % 100)
    if "I" in fields:
        fields.setdefault("H", fields["I"] % 12 + 12 * (fields["p"] - 1))
    fields |= {name: np.full(len(strings), value) for name, value in _DEFAULTS.items() if name not in fields}

    months = (fields["Y"] - 1970) * 12 + fields["m"] - 1
    days = days_of_months(months) + fields["d"] - 1
    is_valid &= (days < days_of_months(months + 1)) & (fields["S"] < 60)

    microseconds, nanoseconds = np.divmod(fields.get("f", 0), 1_000)
    seconds = days * DAY_S + fields["H"] * 3_600 + fields["M"] * 60 + fields["S"] - fields.get("z", 0)
    return ScannedTimes(days, seconds * 1_000_000 + microseconds, is_valid & (nanoseconds == 0))


def _read_token(scanner: "_Scanner", token: str) -> dict[str, Numbers]:
    """Advance past one token, and return the field that it gives, if any."""
    match directive := DIRECTIVES.get(token):
        case NumberDirective():
            if token == "%e":
                scanner.skip(ord(" "))
            return {directive.field: scanner.number(directive)}
        case NameDirective():
            values = directive.values_by_name()
            return {directive.field: np.take(list(values.values()), scanner.name(list(values)))}
        case FractionDirective():
            return {directive.field: scanner.fraction(directive)}
        case OffsetDirective():
            return {directive.field: scanner.offset()}

    for code in token.encode():
        scanner.require(scanner.skip(code))

    # A second space may pad the day, as in "Jan  5".
    if token == " ":
        scanner.skip(ord(" "))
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

    def number(self, field: NumberDirective) -> Numbers:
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

    def fraction(self, directive: FractionDirective) -> Numbers:
        """Read a fraction of a second, as nanoseconds."""
        is_expected = self.skip(ord(".")) if directive.has_point else True
        starts = self._positions.copy()
        values = self.number(NumberDirective("f", least=0, greatest=10**directive.places - 1, digits_min=0))

        digits = self._positions - starts
        self.require((digits > 0) == is_expected)
        values *= 10 ** (NANOSECOND_DIGITS - digits)
        return values

    def name(self, names: Sequence[str]) -> Numbers:
        """Read one of the names in any case, and return its index."""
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
        hours = self.number(_OFFSET_HOURS)
        self.skip(ord(":"))
        seconds = hours * 3_600 + self.number(_OFFSET_MINUTES) * 60

        # A further colon or digit may start the offset's seconds.
        self.require((self._peek() < ord("0")) | (self._peek() > ord(":")))

        self._positions = np.where(is_utc, after_utc, self._positions)
        self._is_valid = np.where(is_utc, was_valid, self._is_valid)
        return np.select([is_utc, is_west], [0, -seconds], default=seconds)
