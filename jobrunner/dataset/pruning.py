"""Which files or row groups may have a row that passes some filters. So far, all of them may."""

from collections.abc import Callable, Sequence

import pyarrow as pa

from jobrunner.expressions.tree import Expression
from jobrunner.formats.tabular.value_ranges import ValueRange

RangesOf = Callable[[str, pa.DataType], Sequence[ValueRange]]


def value_type(kind: pa.DataType) -> pa.DataType:
    """Return the type in which the bounds of a column are given."""
    if pa.types.is_dictionary(kind):
        return kind.value_type
    return kind


def may_match(filters: Sequence[Expression], schema: pa.Schema, ranges_of: RangesOf, *, blocks: int) -> list[bool]:
    """Return False for each block that certainly has no row for which all filters are true."""
    return [True] * blocks
