"""The errors of expressions."""

from jobrunner.support.errors import NonRetryableError, SpecError


class ExpressionError(SpecError):
    """An expression is malformed, or does not fit the names or types of the columns."""


class RowError(NonRetryableError):
    """An expression has no value for a row, as after an overflow. `row` is the index of the row in its batch."""

    row: int


class Mismatch(Exception):
    """An operation rejects its operand types or options. The evaluator converts this to an ExpressionError.

    The message tells the user how to fix the expression.
    """


class NoResult(Exception):
    """An operation has no result for the operands in `row`. The evaluator converts this to a RowError."""

    def __init__(self, row: int, reason: str, *, is_bad: object = None) -> None:
        super().__init__(reason)
        self.is_bad = is_bad  # A mask of all rows that fail in this way, if those are known.
        self.row = row
