"""How the values of a column are spelt, as the options `null_values`, `decimal` and `date_format` state it.

Each option is one value for all columns, or a dict by column. Messages advise the dict, which changes no other column.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from jobrunner.data.formats.lazy_imports import arrow, notations, pa, pc

OTHER_COLUMNS = ""  # The key for the columns that a dict does not name. No column has this name.

# They are None in an inferred column that otherwise has a type, unless `null_values` is given for it.
DEFAULT_NULLS = ("NA", "N/A", "NULL")

# Common markers of a missing value, which are no evidence for anything. Messages suggest them as `null_values`.
NULL_SPELLINGS = (*DEFAULT_NULLS, "n/a", "#N/A", "null", "None", "\\N", "-", "?")


class Spelling(msgspec.Struct, frozen=True):
    name: str  # Of the column.
    options: Mapping[str, Mapping[str, Any]]  # Each of the three options, as a dict by column.

    def stated(self, keyword: str) -> Any:
        """Return an option's value for this column, or None."""
        by_column = self.options[keyword]
        return by_column.get(self.name, by_column.get(OTHER_COLUMNS))

    @property
    def key(self) -> str:
        """A key that columns share if no option names them, so that they are spelt alike."""
        is_named = any(self.name in by_column for by_column in self.options.values())
        return self.name if is_named else OTHER_COLUMNS

    @property
    def notations(self) -> list[str]:
        return [notation for notation in map(self.stated, ("date_format", "decimal")) if notation]

    def notation_of(self, data_type: pa.DataType) -> str:
        """Return the stated notation that applies to values of a type, or ""."""
        return next((notation for notation in self.notations if notations.suits(notation, data_type)), "")

    def with_nulls(self, texts: pa.Array) -> pa.Array:
        """Replace the stated `null_values` by None."""
        null_values = self.stated("null_values")
        return _masked(texts, pc.is_in(texts, arrow.text_column(null_values))) if null_values else texts

    def with_default_nulls(self, texts: pa.Array) -> pa.Array:
        """Replace DEFAULT_NULLS by None, unless `null_values` is stated."""
        # Most numbers and dates have no such letter, and this search is much faster than a comparison of each value.
        if self.stated("null_values") is not None or b"N" not in arrow.binary_contents(texts)[0].tobytes():
            return texts
        return _masked(texts, pc.is_in(pc.ascii_trim_whitespace(texts), arrow.text_column(DEFAULT_NULLS)))

    def option(self, keyword: str, value: object) -> str:
        """Return an option as the user should pass it, to change this column and no other."""
        return f"{keyword}={ {**self.options[keyword], self.name: value}!r}"

    def notation_options(self, candidates: Iterable[str]) -> str:
        return " or ".join(self.option(notations.keyword_of(notation), notation) for notation in candidates)

    def null_option(self, markers: Sequence[str], texts: pa.Array) -> str:
        """Return the option that makes markers None. It ends the default, and so repeats what `texts` need of that."""
        null_values = self.stated("null_values")
        if null_values is None:
            null_values = arrow.python_values(
                texts.filter(pc.is_in(pc.ascii_trim_whitespace(texts), arrow.text_column(DEFAULT_NULLS))).unique()
            )
        return self.option("null_values", list(dict.fromkeys([*null_values, *markers])))


def _masked(texts: pa.Array, is_null: pa.Array) -> pa.Array:
    return pc.if_else(is_null, pa.nulls(len(texts), pa.string()), texts) if is_null.true_count else texts
