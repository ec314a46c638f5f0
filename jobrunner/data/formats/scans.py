"""The filters that a source receives from a dataset, and the sizes that it reports.

DataSource.scan(urls) ──► TableScan ──select(columns, filter)──► ScanSelection ──► splits ──► DataSource.read_split
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

import msgspec

from jobrunner.support.errors import SpecError

if TYPE_CHECKING:
    import pyarrow as pa

    from jobrunner.data.formats.tabular.value_ranges import ValueRange

# The assumed size in memory of a value that is not stored in its file, such as a partition value.
CONSTANT_BYTES = 32


class UnreadableSourceError(SpecError):
    """A source's schema cannot be read. The job must not run, because its values would get different types."""


class TableSize(NamedTuple):
    """Upper bounds on the row count and the in-memory size of a source's selected columns."""

    rows: int
    bytes: int


class ColumnTest(msgspec.Struct, frozen=True):
    """A comparison of a column with constants.

    Attributes:
        column: The column's name.
        operator: "=", "<>", "<", "<=", ">" or ">=" with one value, "IN" with at least one, or "IS NULL" or
            "IS NOT NULL" with none.
        values: Python values other than None. Their type may differ from the column's, as 1.5 does for integers.
    """

    column: str
    operator: str
    values: tuple[object, ...] = ()


class Junction(msgspec.Struct, frozen=True):
    """Conditions of which all ("AND") or at least one ("OR") must hold. An "AND" without operands is true."""

    operator: Literal["AND", "OR"]
    operands: tuple[ColumnTest | Junction, ...] = ()

    def to_sql(self, translate: Callable[[ColumnTest], str | None]) -> str | None:
        """Return the condition as SQL, or None to keep every row. `translate` returns None for a test to ignore."""
        parts = [part.to_sql(translate) if isinstance(part, Junction) else translate(part) for part in self.operands]
        if self.operator == "OR" and None in parts:
            return None
        return f" {self.operator} ".join(f"({part})" for part in parts if part) or None


class ScanFilter:
    """The rows that a dataset needs. It filters them again, so a source may return more rows, but never fewer.

    Attributes:
        condition: What every needed row satisfies. It omits the parts of the filters that are not simple comparisons.
        columns: All columns that the filters read.
    """

    condition = Junction("AND")
    columns: Sequence[str] = ()

    def may_match(self, ranges_of: Callable[[str, pa.DataType], list[ValueRange]], *, blocks: int) -> Sequence[bool]:
        """Return whether each block of rows, such as a file, may have a needed row.

        `ranges_of` takes the name and type of a column, and returns the range of its values in each of the `blocks`.
        """
        return [True] * blocks


class _NoRows(ScanFilter):
    def may_match(self, ranges_of: Callable[[str, pa.DataType], list[ValueRange]], *, blocks: int) -> Sequence[bool]:
        return [False] * blocks


NO_ROWS = _NoRows()  # For a scan of which only the schema is needed.
