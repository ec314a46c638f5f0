"""Helpers that format user-supplied keys and values for error messages."""

import difflib
import re
from collections.abc import Iterable, Sequence

_SHOWN_CHARACTERS_MAX = 80
_MISSPELLING_SIMILARITY = 0.75  # Two swapped letters among four.

DURATION_FIX = "use its total_seconds(), or in a dataset col(name) / timedelta(seconds=1)"
DROP_RECORDS = "map() keeps a None that its function returns; to drop records, use flat_map() or filter()"
NO_SUCH_FIELD = "no record has the field"
MISSPELLED = "perhaps you mean"  # Follows NO_SUCH_FIELD if a similar name exists. Unread input is then no excuse.
AMBIGUOUS_FLOAT = 'the type "float" has 32 bits in Arrow but 64 in Python; write "float64" or "float32"'


def first_few(items: Sequence[object], count: int, separator: str = ", ") -> str:
    """Join up to `count` items into a string such as "a, b and 3 more"."""
    shown = separator.join(map(str, items[:count]))
    if len(items) <= count:
        return shown
    return f"{shown}{separator.removeprefix(',')}and {len(items) - count} more"


def counted(number: int, noun: str) -> str:
    if number == 1:
        return f"{number} {noun}"
    return f"{number} {noun}s"


def nearest(path: str, known: Iterable[str]) -> str:
    """Return `; did you mean x?` for a similar key of the same section, or else the list of allowed keys."""
    section, dot, name = path.rpartition(".")
    prefix = section + dot
    siblings = [key.removeprefix(prefix) for key in known if key.startswith(prefix)]
    close_matches = difflib.get_close_matches(name, siblings, n=1, cutoff=0.6)
    if close_matches:
        return f"; did you mean {prefix}{close_matches[0]}?"
    names = sorted({key.partition(".")[0] for key in siblings})
    if not names:
        return ""
    return f"; the choices are {', '.join(names)}"


def similar_name(name: str, names: Iterable[object]) -> str | None:
    """Return the one of `names` that `name` probably misspells. Names such as `line1` and `line2` are a series."""
    series = re.sub(r"\d", "", name)
    others = (other for other in names if isinstance(other, str) and re.sub(r"\d", "", other) != series)
    by_lowercase = {other.lower(): other for other in others}
    matches = difflib.get_close_matches(name.lower(), by_lowercase, n=1, cutoff=_MISSPELLING_SIMILARITY)
    return by_lowercase[matches[0]] if matches else None


def describe_missing_field(name: str, fields: Iterable[object]) -> str:
    problem = f"{NO_SUCH_FIELD} {name!r}"
    if similar := similar_name(name, fields):
        return f"{problem}; {MISSPELLED} {similar!r}, or else declare the field with columns= or schema="
    return problem


def shown_value(value: object) -> str:
    """Return the value's `repr`, shortened to fit into one line."""
    return shorten(repr(value), _SHOWN_CHARACTERS_MAX)


def shorten(text: str, chars_max: int) -> str:
    if len(text) <= chars_max:
        return text
    return f"{text[: chars_max - 3]}..."
