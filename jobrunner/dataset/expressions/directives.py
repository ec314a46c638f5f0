"""The directives of time formats. `formatting.py` writes them, and `time_scanner.py` and `parsing.py` read them."""

import re

import msgspec

from jobrunner.dataset.expressions.errors import Mismatch

NANOSECOND_DIGITS = 9

# A year with two digits is one of the hundred years from this one, as in POSIX.
FIRST_TWO_DIGIT_YEAR = 1969

_MONTHS = (
    "January", "February", "March", "April", "May", "June",
    "July", "August", "September", "October", "November", "December",
)  # fmt: skip
_WEEKDAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
_TOKEN = re.compile(r"%[-.:]?\d?.?|.", re.DOTALL)
_SHORTHANDS = {"%F": "%Y-%m-%d", "%T": "%H:%M:%S", "%R": "%H:%M", "%D": "%m/%d/%y"}


class Directive(msgspec.Struct, frozen=True):
    """One way to write a part of a time. `field` is the letter of the plainest directive for that part."""

    field: str


class NumberDirective(Directive, frozen=True):
    least: int
    greatest: int
    digits_min: int = 1

    @property
    def digits_max(self) -> int:
        return len(str(self.greatest))


class NameDirective(Directive, frozen=True):
    names: tuple[str, ...]  # For the values from 1.

    def values_by_name(self) -> dict[str, int]:
        """Return what a reader accepts, in lower case. As in Polars, a full name may be abbreviated."""
        return {text.lower(): value for value, name in enumerate(self.names, 1) for text in (name, name[:3])}


class FractionDirective(Directive, frozen=True):
    """Digits of a second. A reader takes any number of them, and with `has_point` also no fraction at all."""

    places: int = NANOSECOND_DIGITS
    has_point: bool = False
    is_trimmed: bool = False  # A writer omits trailing groups of three zeros.


class OffsetDirective(Directive, frozen=True):
    separator: str


_NUMBERS = {
    "Y": NumberDirective("Y", least=1, greatest=9999, digits_min=4),
    "y": NumberDirective("y", least=0, greatest=99, digits_min=2),
    "m": NumberDirective("m", least=1, greatest=12),
    "d": NumberDirective("d", least=1, greatest=31),
    "e": NumberDirective("d", least=1, greatest=31),
    "j": NumberDirective("j", least=1, greatest=366),
    "u": NumberDirective("u", least=1, greatest=7),
    "w": NumberDirective("u", least=0, greatest=6),  # Equals %u modulo 7.
    "U": NumberDirective("U", least=0, greatest=53),
    "W": NumberDirective("W", least=0, greatest=53),
    "G": NumberDirective("G", least=1, greatest=9999, digits_min=4),
    "V": NumberDirective("V", least=1, greatest=53),
    "H": NumberDirective("H", least=0, greatest=23),
    "I": NumberDirective("I", least=1, greatest=12),
    "M": NumberDirective("M", least=0, greatest=59),
    "S": NumberDirective("S", least=0, greatest=60),  # 60 is a leap second.
}
DIRECTIVES: dict[str, Directive] = {
    **{f"%{letter}": number for letter, number in _NUMBERS.items()},
    **{f"%-{letter}": msgspec.structs.replace(number, digits_min=1) for letter, number in _NUMBERS.items()},
    "%B": NameDirective("m", _MONTHS),
    "%b": NameDirective("m", tuple(name[:3] for name in _MONTHS)),
    "%A": NameDirective("u", _WEEKDAYS),
    "%a": NameDirective("u", tuple(name[:3] for name in _WEEKDAYS)),
    "%p": NameDirective("p", ("AM", "PM")),
    "%f": FractionDirective("f"),
    "%.f": FractionDirective("f", has_point=True, is_trimmed=True),
    **{f"%{places}f": FractionDirective("f", places) for places in (3, 6, 9)},
    **{f"%.{places}f": FractionDirective("f", places, has_point=True) for places in (3, 6, 9)},
    "%z": OffsetDirective("z", separator=""),
    "%:z": OffsetDirective("z", separator=":"),
}


def split_format(format: str) -> tuple[str, ...]:
    """Split a format into keys of `DIRECTIVES` and single characters. Raises Mismatch for an unknown directive."""
    expanded = "".join(_SHORTHANDS.get(token, token) for token in _TOKEN.findall(format))
    tokens = _TOKEN.findall(expanded)
    for token in tokens:
        if token.startswith("%") and token != "%%" and token not in DIRECTIVES:
            known = " ".join(name for name in (*DIRECTIVES, *_SHORTHANDS, "%%") if "-" not in name)
            raise Mismatch(f"the format has the unknown directive {token}; use {known}, or a Polars expression")
    return tuple("%" if token == "%%" else token for token in tokens)


def fields_in(tokens: tuple[str, ...]) -> set[str]:
    return {DIRECTIVES[token].field for token in tokens if token in DIRECTIVES}
