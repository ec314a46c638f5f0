r"""Giving `\w`, `\d` and `\s` their Unicode meaning in RE2, where they are ASCII.

Arrow compiles a pattern for every batch, and RE2 takes milliseconds for each repetition of a class with all letters.
So a class lists only those of its ranges of code points from which the batch has a character.
"""

import re
import sys
import warnings
from contextlib import suppress
from functools import cache

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import binary_contents, text_column
from jobrunner.dataset.expressions.arrays import Numbers, is_true
from jobrunner.dataset.expressions.errors import NoResult
from jobrunner.support.system.imports import pc

# Quoted text, an escape, a class of characters, the start of a group, or any other character.
PATTERN_TOKEN = re.compile(
    r"\\Q.*?(?:\\E|\Z)|\\.|\[\^?\]?(?:\[:\^?\w+:\]|\\.|[^\]])*\]|\((?:\?P?<\w+>|\?)?|.", re.DOTALL
)

_ASCII_END = 0x80
_ASCII_RANGES = {
    r"\w": r"_0-9A-Za-z",
    r"\W": r"\x00-\x2f\x3a-\x40\x5b-\x5e\x60\x7b-\x7f",
    r"\d": r"0-9",
    r"\D": r"\x00-\x2f\x3a-\x7f",
    r"\s": r"\x20\x09-\x0d",
    r"\S": r"\x00-\x08\x0e-\x1f\x21-\x7f",
}

# Source: Unicode Technical Standard 18, annex C, which Polars follows too.
_ENCLOSED_LETTERS = r"\x{24b6}-\x{24e9}\x{1f130}-\x{1f149}\x{1f150}-\x{1f169}\x{1f170}-\x{1f189}"
_UNICODE_CLASSES = {
    r"\w": r"\pL\pM\p{Nd}\p{Nl}\p{Pc}\x{200c}\x{200d}" + _ENCLOSED_LETTERS,
    r"\d": r"\p{Nd}",
    r"\s": r"\pZ\x85",
}


def with_unicode_classes(pattern: str, strings: pa.Array) -> str:
    r"""Translate a valid pattern for use on these strings only. Raises NoResult if `\b` would misread one."""
    if not re.search(r"\\[wdsb]", pattern, re.IGNORECASE):
        return pattern

    tokens = PATTERN_TOKEN.findall(pattern)
    code_points = _non_ascii_code_points(strings)
    if len(code_points) and (r"\b" in tokens or r"\B" in tokens):
        _check_word_boundaries(tokens, strings, code_points)

    def translate(token: str) -> str:
        if token in _ASCII_RANGES:
            return f"[{_ranges(token, code_points)}]"
        if token.startswith("["):
            return re.sub(r"\\.", lambda escape: _ranges(escape[0], code_points), token)
        return token

    return "".join(map(translate, tokens))


def _check_word_boundaries(tokens: list[str], strings: pa.Array, code_points: Numbers) -> None:
    r"""Raise NoResult for a string in which the matches depend on the fact that RE2's `\b` knows only ASCII letters."""
    letters = _ranges(r"\w", code_points).removeprefix(_ASCII_RANGES[r"\w"])
    if not letters:
        return

    # Python's own patterns have both kinds of boundary. If it lacks some of the syntax, every such string is suspect.
    variants = []
    with suppress(re.error, Warning), warnings.catch_warnings(action="error"):
        in_ascii = [f"(?a:{token})" if token in (r"\b", r"\B") else token for token in tokens]
        variants = [re.compile("".join(each)) for each in (tokens, in_ascii)]

    for row in np.flatnonzero(is_true(pc.match_substring_regex(strings, f"[{letters}]"))):
        text = strings[row].as_py()
        matches = [[match.span() for match in variant.finditer(text)] for variant in variants]
        if not matches or matches[0] != matches[1]:
            raise NoResult(
                int(row),
                r"\b and \B know only ASCII letters, but this text has others; write (?:^|\W) and (?:\W|$), or use a "
                "Polars expression",
            )


def _non_ascii_code_points(strings: pa.Array) -> Numbers:
    data, _ = binary_contents(strings.cast(pa.string()))
    if data.max(initial=0) < _ASCII_END:
        return np.empty(0, np.int64)

    characters = data[data >= _ASCII_END].tobytes().decode(errors="ignore")
    return np.flatnonzero(np.bincount(_code_points(characters)))


def _code_points(text: str) -> Numbers:
    return np.frombuffer(text.encode("utf-32-le"), "<u4")


def _ranges(escape: str, code_points: Numbers) -> str:
    """Return what stands for an escape between brackets. A class ends with a range, so a hyphen after it is literal."""
    if escape not in _ASCII_RANGES or not len(code_points):
        return _ASCII_RANGES.get(escape, escape)

    bounds = _class_bounds(escape.lower())
    runs = np.unique(np.searchsorted(bounds, code_points, side="right") - 1)
    wanted = runs[runs % 2 == escape.islower()]
    return _ASCII_RANGES[escape] + "".join(rf"\x{{{bounds[run]:x}}}-\x{{{bounds[run + 1] - 1:x}}}" for run in wanted)


@cache
def _class_bounds(escape: str) -> Numbers:
    """Divide the code points beyond ASCII into runs, and return their bounds. The odd runs belong to the class."""
    end = sys.maxunicode + 1
    characters = np.arange(_ASCII_END, end, dtype="<u4").tobytes().decode("utf-32-le", errors="ignore")
    (members,) = pc.replace_substring_regex(text_column([characters]), f"[^{_UNICODE_CLASSES[escape]}]+", "")

    is_member = np.zeros(end, np.bool_)
    is_member[_code_points(members.as_py())] = True
    return np.array([_ASCII_END, *(np.flatnonzero(np.diff(is_member)) + 1), end])
