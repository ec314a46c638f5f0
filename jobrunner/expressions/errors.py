"""The errors of expressions."""

from jobrunner.errors import Fatal, SpecError


class ExpressionError(SpecError):
    """An expression is malformed, or does not fit the names or types of the columns."""


class RowError(Fatal):
    """An expression has no value for a row, as after an overflow. `row` is the index of the row in its batch."""

    row: int
