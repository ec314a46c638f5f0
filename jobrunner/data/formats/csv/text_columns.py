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
from jobrunner.data.formats.csv.spellings import NULL_SPELLINGS, Spelling
from jobrunner.data.formats.values.notations import (
    DATE_FORMATS,
    DAY_OR_MONTH_FIRST,
    NUMBER_PATTERNS,
    fits,
    in_plain_notation,
)
from jobrunner.data.formats.values.text_types import are_numbers, blank_as_null, parse_fitting
from jobrunner.support.system.imports import pc

ISO_FORMAT = "%Y-%m-%d"

_PROBE_ROWS = 128
_MANY_VALUES = 2  # Against so many, a single value is taken for a typing error.
_ODD_WORDS_MAX = 5  # With more different ones, the column is free text.

# Both Python's `re` and Arrow must understand these patterns.
_NUMBER = "|".join([*NUMBER_PATTERNS.values(), r"\d*\.\d+|\d+\.|[０-９．，]+"])
_SPACE = "[ \N{NO-BREAK SPACE}]"
_AMOUNT = rf"^[-+−(]?[$€£¥]? ?[-−]?({_NUMBER}){_SPACE}?[%$€£¥]?[-)]?$"
_IDENTIFIER = r"^(0\d+|\+\d[\d ]{6,})$"  # A postcode or a phone number.
_INTEGER = r"^[-+]?\d{1,18}$"
_LONG_ID = r"^\d{16,}$"
_THOUSAND_OR_FRACTION = r"^[-+]?[1-9]\d{0,2}[.,]\d{3}$"
_CODE = re.compile(r"\w*\d[\w./-]*|\w+[./-][\w./-]*\d\w*|[A-Z]")  # As in 12a, A-7 and X.

_YEAR = r"((1[6-9]|2[0-2])\d\d|9999)"
_TIME = r"((,? |T)\d\d?:\d\d[\d:.]*( ?[AaPp][Mm])?)?"
_MONTH = r"(?i:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_EXACT_MONTH = r"(?i:(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)(r?uary|ch|il|e|y|ust|t|t?ember|ober)?)"
_MONTH_NUMBER = r"(0?[1-9]|1[0-2])"
_DAY_AND_MONTH = rf"\d\d?[/.-]\d\d?[/.-]|\d\d?\.?[ -][^\s\d.,/-]{{3,9}}\.?[ -]|{_MONTH} \d\d?,? "
_SHORT_DATE = rf"\d\d?/\d\d?/\d\d|\d\d\.\d\d\.\d\d|\d\d-\d\d-\d\d|\d\d?[ -]{_MONTH}[ -]\d\d"
_DATE = rf"^(({_DAY_AND_MONTH}){_YEAR}|{_YEAR}[/.-]\d\d?[/.-]\d\d?|{_SHORT_DATE}){_TIME}$"
# Such times stay text if they have nanoseconds, but that does not change their order.
_ORDERED_TIMES = [rf"^\d{{4}}-\d\d-\d\d{separator}\d\d:\d\d:[\d.]+$" for separator in " T"]

_CLOCK = r"^\d\d?(:\d\d[\d:.]*|(:\d\d){0,2} ?[AaPp]\.?[Mm]\.?)$"
_MONTH_OF_YEAR = rf"^({_EXACT_MONTH}\.?,?[ /-]({_YEAR}|\d\d)|{_MONTH_NUMBER}[/-]{_YEAR}|{_YEAR}[ -]{_EXACT_MONTH})$"


class Ambiguity(msgspec.Struct, frozen=True, kw_only=True):
    """Why a column that looks like numbers or dates is text."""

    row: int  # The first row that shows it.
    problem: str  # What is wrong with that row's value.
    advice: str
    may_be_codes: bool = False  # Article numbers look the same, so the column may be ordered.
    has_open_dates: bool = False  # Several date formats fit, and on another day only one may.


class TextColumn:
    """The sample of a column."""

    def __init__(self, texts: pa.Array, spelling: Spelling) -> None:
        self.spelling = spelling
        self.written = texts
        self._masks: dict[str, pa.Array] = {}  # By pattern.
        self.with_default_nulls = spelling.with_default_nulls(texts)

    @cached_property
    def _texts(self) -> pa.Array:
        return blank_as_null(pc.ascii_trim_whitespace(self.with_default_nulls))

    @cached_property
    def _values(self) -> pa.Array:
        return self._texts.drop_null()

    def proven_notation(self) -> str:
        """Return the only notation that all values fit, or "". None is inferred of a kind that an option states."""
        fitting = []
        if not self.spelling.stated("decimal") and self._is_mostly(_AMOUNT):
            fitting = [mark for mark in NUMBER_PATTERNS if fits(self._values, mark)]
            # Without a fraction, 100,200,300 may be a list, and 192.168.100.200 an address.
            if len(fitting) == 1 and (
                not pc.match_substring(self._values, fitting[0]).true_count or self._doubt_about(fitting[0])
            ):
                return ""
        if not fitting and not self.spelling.stated("date_format") and self._is_mostly(_DATE):
            # Every format accepts ISO dates, whose hours or days may only lack a leading zero.
            if fits(self._values, ISO_FORMAT):
                return ISO_FORMAT
            fitting = [format for format in DATE_FORMATS if fits(self._values, format)]
        return fitting[0] if len(fitting) == 1 else ""

    def evidence(self, notation: str) -> tuple[pa.Array, pa.Array]:
        """Return which rows have another value in a rival notation, and which prove this one."""
        undecided, marked = _THOUSAND_OR_FRACTION, "[.,]"
        if notation in DAY_OR_MONTH_FIRST:
            undecided, marked = rf"^({_MONTH_NUMBER}[/.-]){{2}}", r"^\d\d?[/.-]"
        elif notation not in NUMBER_PATTERNS:
            marked = ""
        is_undecided = self._matches(undecided)
        return is_undecided, pc.and_not(self._matches(marked), is_undecided)

    def may_be_thousands(self) -> bool:
        """Return whether a column of floats could also be integers, as in 1.250."""
        if not any(re.match(_THOUSAND_OR_FRACTION, value) for value in self._probe):
            return False
        undecided = self._count(_THOUSAND_OR_FRACTION)
        others = len(self._values) - undecided - self._count(r"^-?\d{1,3}$")
        # A tenth of all fractions that are rounded to three places have fewer.
        return not others or _is_outvoted(others, by=undecided, ratio=50)

    def _doubt_about(self, mark: str) -> Ambiguity | None:
        """Return why a column may not have this decimal mark, although all values fit it."""
        advice = f"if {mark!r} is the decimal mark, pass {self.spelling.notation_options([mark])}"
        is_undecided, is_proof = self.evidence(mark)
        # No slip of a finger gives a value both marks.
        if _is_outvoted(is_proof.true_count, by=is_undecided.true_count, ratio=9) and not self._count(r"\..*,|,.*\."):
            problem = f"is unlike most values, such as {self._texts[_first(is_undecided)].as_py()!r}"
            return Ambiguity(row=_first(is_proof), problem=problem, advice=f"correct the file, or {advice}")

        # A program writes decimals with equally many places, or else without a zero at the end.
        if mark == "," and (is_padded := self._matches(r"^\d+,\d{1,17}0$")).true_count:
            places = len(self._texts[_first(is_padded)].as_py().partition(",")[2])
            has_other_places = self._count(rf",\d{{{places}}}$") < self._count("[.,]")
            if has_other_places and self._count(r"^\d+(,(0|[1-9]\d*))?$") == len(self._values):
                return Ambiguity(row=_first(is_padded), problem="may be a list of numbers", advice=advice)
        return None

    def ambiguity(self) -> Ambiguity | None:
        """Return why a column of text looks like something else, or None if it does not."""
        if self._is_mostly(_DATE):
            if any(self._count(pattern) == len(self._values) for pattern in _ORDERED_TIMES):
                return None
            short_formats = (format.replace("Y", "y") for format in DATE_FORMATS)
            formats = [ISO_FORMAT, self.spelling.stated("date_format"), *DATE_FORMATS, *short_formats]
            return self._ambiguity_among(list(dict.fromkeys(filter(None, formats))), pa.timestamp("us"), kind="date")

        # Times with two digits for the hour have the right order.
        if self._is_mostly(_CLOCK) and (is_misplaced := self._matches(r"^\d:\d\d|\d ?[AaPp]\.?[Mm]\.?$")).true_count:
            parsed = f"('2000-01-01 ' + col({self.spelling.name!r})).str.to_datetime('%Y-%m-%d %H:%M')"
            advice = f"parse it in its format, as in {parsed}, with %I:%M %p for AM and PM"
            return Ambiguity(row=_first(is_misplaced), problem="is a time that is not inferred", advice=advice)
        if self._is_mostly(_MONTH_OF_YEAR):
            advice = f"parse it in its format, as in col({self.spelling.name!r}).str.to_date('%b %Y')"
            return Ambiguity(row=_first(self._matches(_MONTH_OF_YEAR)), problem="is only a month", advice=advice)

        if not self._is_mostly(_AMOUNT) or self._is_mostly(_LONG_ID) or self._has_identifiers():
            return None
        decimal = self.spelling.stated("decimal")
        return self._ambiguity_among([decimal] if decimal else [".", ","], pa.float64(), kind="number")

    def _has_identifiers(self) -> bool:
        """Return whether leading zeros are the rule, or pad all numbers to one length. A few may be typing errors."""
        if not (count := self._count(_IDENTIFIER)):
            return False
        numbers = self._texts.filter(self._matches(_AMOUNT))
        return 2 * count > len(numbers) or len(pc.binary_length(numbers).unique()) == 1

    def _matches(self, pattern: str) -> pa.Array:
        if pattern not in self._masks:
            self._masks[pattern] = pc.match_substring_regex(self._texts, pattern)
        return self._masks[pattern]

    def _count(self, pattern: str) -> int:
        return int(self._matches(pattern).true_count)

    def _is_mostly(self, pattern: str) -> bool:
        """Return whether at least half of some values match, apart from those that stand for a missing one."""
        # Arrow would compile the pattern again for each column, which takes far longer than matching.
        search = re.compile(pattern, re.ASCII).search
        matching = list(filter(search, self._probe))
        # A single word such as "missing" may fill most rows.
        has_one_word = len(set(matching)) > 1 and len(set(self._probe).difference(matching)) == 1
        return 2 * len(matching) >= max(1, len(self._probe)) or has_one_word

    @cached_property
    def _probe(self) -> list[str]:
        is_missing = pc.is_in(self._values, text_column(NULL_SPELLINGS))
        return python_values(_spread(self._values.filter(pc.invert(is_missing))))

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
        # The probe may lack the few values that decide.
        all_rows = {notation: misfits(self._texts, notation) for notation in best}
        best = [notation for notation in best if len(all_rows[notation]) == min(map(len, all_rows.values()))]
        if len(rows := all_rows[best[0]]):
            return self._ambiguity_of_misfits(rows, best, kind=kind)
        if kind == "number" and len(best) == 1 and (doubt := self._doubt_about(best[0])):
            return doubt

        problem = "has a notation that is not inferred"
        if kind == "number" and (has_prefix := self._matches(r"^\+|^-?0\d")).true_count:
            return Ambiguity(
                row=_first(has_prefix), problem=problem, advice=f"pass {self._declaration(best, kind=kind)}"
            )
        if not (is_marked := self._matches(r"\d\D+\d|\d{16}")).true_count:
            return None
        if best[0] == ISO_FORMAT or (len(best) == 1 and not are_numbers(self._values).false_count):
            return Ambiguity(
                row=_first(is_marked), problem=problem, advice=f"pass {self._declaration(best, kind=kind)}"
            )
        return Ambiguity(
            row=_first(is_marked),
            problem="has several readings" if len(best) > 1 else problem,
            advice=f"pass {self.spelling.notation_options(best)}",
            has_open_dates=kind == "date" and len(best) > 1,
        )

    def _declaration(self, notations: Sequence[str], *, kind: str) -> str:
        """Return the options that declare the column's type, and if necessary one of these notations."""
        if kind == "number":
            # A float would round long ids.
            are_integers = self._count(_INTEGER) == self._count(_AMOUNT) == are_numbers(self._values).true_count
            type_name = "int64" if are_integers else "float64"
        else:
            type_name = "timestamp[us]" if self._count(r"\d:\d") else "date32"
        declared = f"types={{{self.spelling.name!r}: {type_name!r}}}"
        # A declared column has no default spellings of None.
        if self.with_default_nulls.null_count > self.written.null_count:
            declared += f", {self.spelling.null_option([], self.written)}"
        is_plain = notations[0] == ISO_FORMAT or (notations[0] == "." and not self._count(","))
        return declared if is_plain else f"{declared}, {self.spelling.notation_options(notations)}"

    def _ambiguity_of_misfits(self, rows: np.ndarray, notations: Sequence[str], *, kind: str) -> Ambiguity | None:
        odd_values = self._texts.take(number_column(rows)).unique()
        is_word = pc.invert(pc.match_substring_regex(odd_values, _AMOUNT if kind == "number" else _DATE))
        markers = python_values(odd_values.filter(is_word)[:_PROBE_ROWS])
        may_be_codes = _are_codes(markers, values=len(self._values))
        if may_be_codes and 20 * len(rows) > len(self._values):
            return None
        # A few codes are plausible among whole numbers, but not among amounts or dates.
        may_be_codes &= self._is_mostly(r"^\d+$")
        # Without a year of four digits, 20-45-77 is more likely a code than a date.
        if kind == "date" and 2 * len(rows) > len(self._values) and not self._is_mostly(_YEAR):
            return None

        advice = (
            f"correct the file, or pass {self._declaration(notations, kind=kind)} and on_error='skip' to drop such rows"
        )
        if len(markers) == len(odd_values) <= len(NULL_SPELLINGS):
            advice = f"pass {self.spelling.null_option(markers, self.written)} to read it as None, or {advice}"
        elif 2 * len(rows) > len(self._values):
            parse = ".cast()" if kind == "number" else ".str.to_date()"
            advice = f"convert the column with .str.replace_all() and {parse}"
        if rows.tolist() == [0] and set(markers).difference(NULL_SPELLINGS):
            advice = f"if this line is the header, pass skip_rows=; otherwise {advice}"
        problem = f"cannot be read as a {kind}"
        return Ambiguity(row=int(rows[0]), problem=problem, advice=advice, may_be_codes=may_be_codes)


def _first(mask: pa.Array) -> int:
    return int(pc.indices_nonzero(mask)[0].as_py())


def _is_outvoted(proofs: int, *, by: int, ratio: int) -> bool:
    """Return whether some values that prove a notation are too few, against those that suggest another one."""
    return by >= _MANY_VALUES and proofs > 0 and (proofs == 1 or ratio * proofs < by)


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
