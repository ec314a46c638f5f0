"""What a sampled CSV column is if it has no plain type: numbers or dates in a local notation, text, or ambiguous.

The submitter imports this module only when it infers types.
"""

import re
from collections.abc import Sequence
from functools import cached_property

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import number_column, python_values, text_column
from jobrunner.data.formats.csv.layout import NULL_SPELLINGS
from jobrunner.data.formats.values.notations import (
    DATE_FORMATS,
    NUMBER_PATTERNS,
    advice_for,
    fits,
    in_plain_notation,
    option_for,
)
from jobrunner.data.formats.values.text_types import are_numbers, blank_as_null, infer_type, parse_fitting
from jobrunner.support.system.imports import pc

_PROBE_ROWS = 128

_NUMBER = "|".join([*NUMBER_PATTERNS.values(), r"\d*\.\d+|\d+\.|[０-９．，]+"])
_AMOUNT = rf"^[-+−(]?[$€£¥]? ?[-−]?({_NUMBER})[ \x{{a0}}]?[%$€£¥]?[-)]?$"
_IDENTIFIER = r"^(0\d+|\+\d[\d ]{6,})$"  # A postcode or a phone number.
_LONG_ID = r"^\d{16,}$"
_THOUSAND_OR_FRACTION = r"^-?([1-9]\d{0,2}\.\d{3}|\d{1,3})$"
_CODE = re.compile(r"\w*\d[\w./-]*|\w+[./-][\w./-]*\d\w*|[A-Z]")  # As in 12a, A-7 and X.
_ODD_WORDS_MAX = 5  # With more different ones, the column is free text.

_YEAR = r"((1[6-9]|2[0-2])\d\d|9999)"
_TIME = r"((,? |T)\d\d?:\d\d[\d:.]*( ?[AaPp][Mm])?)?"
_MONTH = r"(?i:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_DAY_AND_MONTH = rf"\d\d?[/.-]\d\d?[/.-]|\d\d?\.?[ -]\pL{{3,9}}\.?[ -]|{_MONTH} \d\d?,? "
_SHORT_DATE = rf"\d\d?/\d\d?/\d\d|\d\d\.\d\d\.\d\d|\d\d-\d\d-\d\d|\d\d?[ -]{_MONTH}[ -]\d\d"
_DATE = rf"^(({_DAY_AND_MONTH}){_YEAR}|{_YEAR}[/.-]\d\d?[/.-]\d\d?|{_SHORT_DATE}){_TIME}$"
_ISO_FORMAT = "%Y-%m-%d"
# Such times stay text if they have nanoseconds, but that does not change their order.
_ORDERED_TIMES = [rf"^\d{{4}}-\d\d-\d\d{separator}\d\d:\d\d:[\d.]+$" for separator in " T"]


class Ambiguity(msgspec.Struct, frozen=True, kw_only=True):
    """Why a column that looks like numbers or dates is text."""

    row: int  # The first row that shows it.
    problem: str  # What is wrong with that row's value.
    advice: str
    may_be_codes: bool = False  # Article numbers look the same, so the column may be ordered.


class TextColumn:
    """The sample of a column."""

    def __init__(self, name: str, texts: pa.Array) -> None:
        self._name = name
        self._texts = blank_as_null(pc.ascii_trim_whitespace(texts))
        self._values = self._texts.drop_null()

    def proven_notation(self, *, has_decimal: bool, has_date_format: bool) -> str:
        """Return the only notation that all values fit, or "". None is inferred of a kind that an option states."""
        fitting = []
        if not has_decimal and self._is_mostly(_AMOUNT):
            fitting = [mark for mark in NUMBER_PATTERNS if fits(self._values, mark)]
            # Without a fraction, 100,200,300 may be a list, and 192.168.100.200 an address.
            if len(fitting) == 1 and not pc.match_substring(self._values, fitting[0]).true_count:
                return ""
        if not fitting and not has_date_format and self._is_mostly(_DATE):
            # Every format accepts ISO dates, whose hours or days may only lack a leading zero.
            if fits(self._values, _ISO_FORMAT):
                return _ISO_FORMAT
            fitting = [format for format in DATE_FORMATS if fits(self._values, format)]
        return fitting[0] if len(fitting) == 1 else ""

    def may_be_thousands(self) -> bool:
        """Return whether a column of floats could also be integers, as in 1.250."""
        parts = (self._values[:_PROBE_ROWS], self._values)
        return all(pc.match_substring_regex(part, _THOUSAND_OR_FRACTION).false_count == 0 for part in parts)

    def ambiguity(self, *, decimal: str, date_format: str) -> Ambiguity | None:
        """Return why a column of text looks like something else, or None if it does not."""
        if self._is_mostly(_DATE):
            if any(pc.match_substring_regex(self._values, pattern).false_count == 0 for pattern in _ORDERED_TIMES):
                return None
            formats = [_ISO_FORMAT, date_format, *DATE_FORMATS, *(format.replace("Y", "y") for format in DATE_FORMATS)]
            return self._ambiguity_among(list(dict.fromkeys(filter(None, formats))), pa.timestamp("us"), kind="date")
        if not self._is_mostly(_AMOUNT) or self._is_mostly(_LONG_ID):
            return None
        if not pc.match_substring_regex(self._values, _IDENTIFIER).true_count:
            return self._ambiguity_among([decimal] if decimal else [".", ","], pa.float64(), kind="number")
        return None

    def _is_mostly(self, pattern: str) -> bool:
        """Return whether at least half of some values match, apart from those that stand for a missing one."""
        probe = self._probe
        if 2 * pc.match_substring_regex(probe, pattern).true_count >= max(1, len(probe)):
            return True
        # A single word such as "missing" may fill most rows.
        matches = pc.match_substring_regex(probe.unique(), pattern)
        return bool(matches.true_count > 1 and matches.false_count == 1)

    @cached_property
    def _probe(self) -> pa.Array:
        return _spread(self._values.filter(pc.invert(pc.is_in(self._values, text_column(NULL_SPELLINGS)))))

    def _ambiguity_among(self, notations: Sequence[str], data_type: pa.DataType, *, kind: str) -> Ambiguity | None:
        def misfits(texts: pa.Array, notation: str) -> np.ndarray:
            plain = in_plain_notation(texts, notation)
            # Searching for many misfits is slow.
            pattern = r"^\d{4}-\d\d-\d\d" if kind == "date" else r"(?i)^[-+]?([\d.]+(e[-+]?\d+)?|nan|inf)$"
            is_candidate = pc.match_substring_regex(plain, pattern)
            candidates = pc.if_else(is_candidate, plain, pa.nulls(len(plain), pa.string()))
            parsed, _ = parse_fitting(candidates, data_type, is_inferred=False)
            return np.asarray(python_values(pc.indices_nonzero(pc.and_(parsed.is_null(), texts.is_valid()))), int)

        probe = _spread(self._values.unique())
        counts = {notation: len(misfits(probe, notation)) for notation in notations}
        best = [notation for notation in notations if counts[notation] == min(counts.values())]
        rows = misfits(self._texts, best[0])
        declare = f"types={{{self._name!r}: {'float64' if kind == 'number' else 'date32'!r}}}"
        if not len(rows):
            marked = pc.indices_nonzero(pc.match_substring_regex(self._texts, r"^\+|\d\D+\d|\d{16}"))
            if not len(marked):
                return None
            problem = f"has {'several readings' if len(best) > 1 else 'a notation that is not inferred'}"
            is_plain = best[0] == _ISO_FORMAT or (len(best) == 1 and not are_numbers(self._values).false_count)
            advice = f"pass {declare}" if is_plain else advice_for(best)
            return Ambiguity(row=marked[0].as_py(), problem=problem, advice=advice)

        odd_values = self._texts.take(number_column(rows)).unique()
        words = odd_values.filter(
            pc.invert(pc.match_substring_regex(odd_values, _AMOUNT if kind == "number" else _DATE))
        )
        markers = python_values(words[:_PROBE_ROWS])
        may_be_codes = _are_codes(markers, values=len(self._values))
        if may_be_codes and 20 * len(rows) > len(self._values):
            return None
        # A few codes are plausible among whole numbers, but not among amounts or dates.
        may_be_codes &= self._is_mostly(r"^\d+$")
        # Without a year of four digits, 20-45-77 is more likely a code than a date.
        if kind == "date" and 2 * len(rows) > len(self._values) and not self._is_mostly(_YEAR):
            return None

        if best[0] not in (".", _ISO_FORMAT):
            declare += f", {' or '.join(map(option_for, best))}"
        advice = f"correct the file, or pass {declare} and on_error='skip' to drop such rows"
        if len(markers) == len(odd_values) <= len(NULL_SPELLINGS):
            advice = f"pass null_values={markers} to read it as None, or {advice}"
        elif 2 * len(rows) > len(self._values):
            advice = (
                f"convert the column with .str.replace_all() and {'.cast()' if kind == 'number' else '.str.to_date()'}"
            )
        if rows.tolist() == [0] and set(markers).difference(NULL_SPELLINGS):
            advice = f"if this line is the header, pass skip_rows=; otherwise {advice}"
        problem = f"cannot be read as a {kind}"
        return Ambiguity(row=int(rows[0]), problem=problem, advice=advice, may_be_codes=may_be_codes)

    def missing_value_spellings(self) -> list[str]:
        """Return the values such as NA without which the column would have a type, or [] if it has others."""
        is_missing = pc.is_in(self._values, text_column(NULL_SPELLINGS))
        if is_missing.true_count and infer_type(self._values.filter(pc.invert(is_missing))) != pa.string():
            return python_values(self._values.filter(is_missing).unique())
        return []


def _spread(values: pa.Array) -> pa.Array:
    """Return some evenly spaced values."""
    return values.take(number_column(np.arange(0, len(values), len(values) // _PROBE_ROWS + 1)))


def _are_codes(words: Sequence[str], *, values: int) -> bool:
    """Return whether the different words among a column's numbers or dates show that it is meant as text."""
    unknown = [word for word in words if word not in NULL_SPELLINGS and not word.startswith("#")]
    codes = list(filter(_CODE.fullmatch, unknown))
    # A single code may be a mistyped number, except for one such as A-7 or 1.2.3 in a handful of rows.
    is_evident = values < 10 and any(re.match(r"\D.*\d|.*\..*\.", code) for code in codes)
    return len(codes) > 1 or is_evident or len(unknown) > _ODD_WORDS_MAX
