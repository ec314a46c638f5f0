"""The methods of `.str`, except for time parsing. A wrong type or option raises Mismatch, and a bad row NoResult."""

import re
from collections.abc import Callable
from functools import lru_cache

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import array_of, number_column, python_values, text_column, text_scalar
from jobrunner.data.columns.types import Family, family
from jobrunner.dataset.expressions.arrays import Numbers, convert_rows, is_true
from jobrunner.dataset.expressions.errors import Mismatch, NoResult
from jobrunner.dataset.expressions.patterns import PATTERN_TOKEN, with_unicode_classes
from jobrunner.support.system.imports import pc

# The characters that Python's `str.strip` removes.
_WHITE_SPACE = (
    "\t\n\v\f\r\x1c\x1d\x1e\x1f \x85\xa0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a"
    "\u2028\u2029\u202f\u205f\u3000"
)
_POSITION_MAX = 2**31 - 1
_GROUP_REFERENCE = re.compile(r"\\\d?|\$\$|\$\{(\w+)\}|\$(\d+|[A-Za-z_]\w*)")

# In a replacement, RE2 can refer to a group only by a single digit.
_GROUP_MAX = 9

# The letters whose other case has several characters, or depends on the position in the word.
_SPECIAL_IN_TITLES = "[\u0130\u0149\u01f0\u0390\u03a3\u03b0\u0587\u1e96-\u1e9a\u1f50-\u1ffc\ufb00-\ufb17]|(^|\\PL)\xdf"
_NEVER_MATCHES = r"[^\s\S]"


def as_text(array: pa.Array) -> pa.Array:
    if family(array.type) is Family.NULL:
        return pa.nulls(len(array), pa.string())
    if family(array.type) is not Family.TEXT:
        raise Mismatch('the method needs text; convert the value with .cast("string")')
    return array


def full_matches(strings: pa.Array, pattern: str) -> pa.Array:
    """Replace the strings that do not fully match a regular expression with null."""
    return only_matching(strings, f"^(?:{pattern})$")


def all_match(strings: pa.Array, pattern: str) -> bool:
    """Return whether every non-null string fully matches a regular expression."""
    matches = pc.match_substring_regex(strings, f"^(?:{pattern})$")
    return not is_true(pc.invert(matches)).any()


def only_matching(strings: pa.Array, pattern: str) -> pa.Array:
    """Replace the strings in which a regular expression finds nothing with null."""
    matches = pc.match_substring_regex(strings, pattern)
    # With a null scalar in place of the array, pyarrow before version 24 corrupts the strings of a slice.
    return pc.if_else(matches, strings, pa.nulls(len(strings), strings.type)) if matches.false_count else strings


@lru_cache(maxsize=256)
def _check_pattern(pattern: str, replacement: str = "") -> None:
    """Raise Mismatch for an invalid pattern. Arrow compiles a pattern only if there is a row, so pass a dummy row."""
    try:
        pc.replace_substring_regex(text_column(["a"]), pattern, replacement)
    except pa.ArrowInvalid as error:
        raise Mismatch(f"{error}; the syntax is RE2's, and literal=True searches for plain text") from None


def _for_re2(pattern: str, strings: pa.Array) -> str:
    """Translate a user's pattern for these strings. Raises Mismatch."""
    _check_pattern(pattern)
    translated = with_unicode_classes(pattern, strings)

    # The longer classes may exceed RE2's limit on the size of a pattern.
    _check_pattern(translated)
    return translated


def _escaped(text: str) -> str:
    return re.sub(r"[!-/:-@\[-`{-~]", r"\\\g<0>", text)


def contains(array: pa.Array, *, pattern: str, literal: bool) -> pa.Array:
    if literal:
        # RE2 is faster than Arrow's own search.
        pattern = _escaped(pattern)
    strings = as_text(array)
    return pc.match_substring_regex(strings, _for_re2(pattern, strings))


def extract(array: pa.Array, *, pattern: str, group_index: int) -> pa.Array:
    strings = as_text(array)
    before, group, after = _split_at_group(_for_re2(pattern, strings), group_index)
    extracted = _first_group(strings, f"{before}(?P<group>{group}){after}")
    is_empty = is_true(pc.equal(extracted, text_scalar("")))
    if not is_empty.any():
        return extracted
    # Arrow returns "" for an unmatched group too. Detect that case: disabling such a group does not change the match.
    with_group = _first_group(strings, f"(?P<whole>{before}(?:{group}){after})")
    without_group = _first_group(strings, f"(?P<whole>{before}{_NEVER_MATCHES}{after})")
    is_absent = is_empty & is_true(pc.equal(with_group, without_group))
    return extracted.take(array_of(np.arange(len(extracted)), pa.int64(), ~is_absent))


def _first_group(strings: pa.Array, pattern: str) -> pa.Array:
    _check_pattern(pattern)
    return pc.extract_regex(strings, pattern).flatten()[0]


def _split_at_group(pattern: str, index: int) -> tuple[str, str, str]:
    """Split a pattern into the parts before, in and after a group. All groups become non-capturing, for Arrow."""
    tokens = PATTERN_TOKEN.findall(f"({pattern})")
    starts = [position for position, token in enumerate(tokens) if token[0] == "(" and token != "(?"]
    if not 0 <= index < len(starts):
        raise Mismatch(f"the pattern has no group {index}; put a part in parentheses, or pass 0 for the whole match")
    for position in starts:
        tokens[position] = "(?:"
    start = starts[index]
    depths = np.cumsum([(token[0] == "(") - (token == ")") for token in tokens[start:]])
    end = start + int(np.argmax(depths == 0))
    return "".join(tokens[:start]), "".join(tokens[start + 1 : end]), "".join(tokens[end + 1 :])


def starts_with(array: pa.Array, *, prefix: str) -> pa.Array:
    return pc.starts_with(as_text(array), prefix)


def ends_with(array: pa.Array, *, suffix: str) -> pa.Array:
    return pc.ends_with(as_text(array), suffix)


def to_lowercase(array: pa.Array) -> pa.Array:
    return _change_case(as_text(array), pc.ascii_lower, str.lower)


def to_uppercase(array: pa.Array) -> pa.Array:
    return _change_case(as_text(array), pc.ascii_upper, str.upper)


def to_titlecase(array: pa.Array) -> pa.Array:
    strings = as_text(array)
    rows = np.flatnonzero(is_true(pc.match_substring_regex(strings, _SPECIAL_IN_TITLES)))
    return _corrected(convert_rows(pc.utf8_title, strings), strings, rows, str.title)


def _change_case(strings: pa.Array, in_ascii: Callable[[pa.Array], pa.Array], change: Callable[[str], str]) -> pa.Array:
    """Change case, in Python for non-ASCII text: Arrow is wrong for the German sharp s and the Greek final sigma."""
    rows = np.flatnonzero(is_true(pc.invert(pc.string_is_ascii(strings))))
    return _corrected(in_ascii(strings), strings, rows, change)


def _corrected(changed: pa.Array, strings: pa.Array, rows: Numbers, change: Callable[[str], str]) -> pa.Array:
    """Replace these rows of `changed` with the results of a Python function for the original `strings`."""
    if not len(rows):
        return changed
    try:
        non_ascii = convert_rows(python_values, strings.take(number_column(rows)))
    except NoResult as failure:
        raise NoResult(int(rows[failure.row]), str(failure)) from None
    replacements = text_column(list(map(change, non_ascii))).cast(strings.type)
    sources = np.arange(len(strings))
    sources[rows] = len(strings) + np.arange(len(rows))
    return pa.concat_arrays([changed, replacements]).take(number_column(sources))


def strip_chars(array: pa.Array, *, characters: str | None) -> pa.Array:
    if characters is None:
        characters = _WHITE_SPACE
    stripped: pa.Array = convert_rows(lambda strings: pc.utf8_trim(strings, characters), as_text(array))
    return stripped


def pad_start(array: pa.Array, *, length: int, fill_char: str) -> pa.Array:
    return pc.utf8_lpad(as_text(array), length, fill_char)


def len_chars(array: pa.Array) -> pa.Array:
    return pc.utf8_length(as_text(array)).cast(pa.int64())


def slice_chars(array: pa.Array, *, offset: int, length: int | None) -> pa.Array:
    stop = _POSITION_MAX
    if length is not None and (offset >= 0 or offset + length < 0):
        stop = max(-_POSITION_MAX, min(offset + length, _POSITION_MAX))
    start = max(-_POSITION_MAX, min(offset, _POSITION_MAX))
    return pc.utf8_slice_codeunits(as_text(array), start, stop)


def replace_all(array: pa.Array, *, pattern: str, value: str, literal: bool) -> pa.Array:
    if literal:
        pattern = _escaped(pattern)
        replacement = value.replace("\\", "\\\\")
    else:
        replacement = _GROUP_REFERENCE.sub(_in_re2_syntax, value)
    _check_pattern(pattern, replacement)

    strings = as_text(array)
    return pc.replace_substring_regex(strings, _for_re2(pattern, strings), replacement)


def _in_re2_syntax(reference: re.Match[str]) -> str:
    if reference[0] == "$$":
        return "$"
    if reference[0] == "\\":
        return "\\\\"
    group = reference[1] or reference[2]
    if group is None or not group.isdecimal() or int(group) > _GROUP_MAX:
        fix = f"write $0 to ${_GROUP_MAX} for a group, $$ for a dollar sign, or pass literal=True"
        raise Mismatch(f"the replacement has {reference[0]}; {fix}")
    return f"\\{int(group)}"


def split(array: pa.Array, *, by: str) -> pa.Array:
    return pc.split_pattern(as_text(array), by)
