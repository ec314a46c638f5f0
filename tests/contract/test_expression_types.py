"""Every operation on every Arrow type: it gives a value or one of our errors, whatever the other rows are."""

from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.dataset.expressions.evaluation import Evaluator, ExpressionError, RowError, result_type
from jobrunner.dataset.expressions.functions import can_fail
from tests.support.formats.arrow_columns import COLUMNS

A = jr.col("a")
EXTREMES = [-(2**63), 2**63 - 1, None]
MORE_COLUMNS = {
    "extreme_int": pa.array(EXTREMES),
    "extreme_float": pa.array([float("nan"), -1e308, 5e-324]),
    "extreme_date": pa.array([-(2**31), 2**31 - 1, None], pa.date32()),
    "extreme_seconds": pa.array(EXTREMES, pa.timestamp("s", "America/New_York")),
    "extreme_nanoseconds": pa.array(EXTREMES, pa.timestamp("ns", "Asia/Tokyo")),
    "extreme_duration": pa.array(EXTREMES, pa.duration("s")),
    "naive": pa.array([datetime.min, datetime.max, None]),
    "string_view": pa.array(["2024-01-01", "12", None], pa.string_view()),
    "surrogate": pa.array([b"\xed\xb3\xbf a", b"1", None]).view(pa.string()),
}

# Older versions cannot cast nested views either.
if hasattr(pa, "decimal32"):
    MORE_COLUMNS["views"] = pa.array([{"x": "a"}, {"x": None}, None], pa.struct([("x", pa.string_view())]))
    MORE_COLUMNS["decimal32"] = pa.array([Decimal("1.5"), Decimal(-9), None], pa.decimal32(3, 1))
ALL_COLUMNS = COLUMNS | MORE_COLUMNS
CONSTANTS = [2, 0.5, "a", date(2024, 1, 1), datetime(2024, 1, 1, tzinfo=UTC), timedelta(days=1)]
TARGETS = ["bool", "uint8", "float16", "decimal(20, 3)", "string", "binary", "date64", "timestamp[ms]", "duration[s]"]
EXPRESSIONS = [
    *[A + A, A - A, A * A, A / A, A // A, A % A, A**A, A < A, A & A, -A, A.abs(), A.round(-1), A.is_null()],
    *[A.dt.year(), A.dt.day(), A.dt.hour(), A.dt.date(), A.dt.truncate("5h"), A.dt.truncate("1y")],
    *[A.str.to_uppercase(), A.str.strip_chars(), A.str.slice(-2, 1), A.str.contains("a"), A.str.to_datetime("%Y")],
    *[A.list.len(), A.struct.field("x"), jr.apply(lambda value: 1, A, type="int8")],
    *[each for value in CONSTANTS for each in (A + value, A / value, value <= A, A.is_in([value]), A.fill_null(value))],
    *map(A.cast, TARGETS),
]


def outcome(evaluator: Evaluator, column: pa.Array) -> pa.Array | int:
    try:
        return evaluator.evaluate(pa.record_batch([column], ["a"]))[0]
    except RowError as error:
        return error.row


@pytest.mark.parametrize("name", ALL_COLUMNS)
def test_rows_are_independent_of_their_batch(name: str) -> None:
    column = ALL_COLUMNS[name]
    for expression in EXPRESSIONS:
        try:
            kind = result_type(expression, pa.schema({"a": column.type}))
        except ExpressionError:
            continue
        evaluator = Evaluator([expression])
        together = outcome(evaluator, column)
        alone = [outcome(evaluator, column.slice(row, 1)) for row in range(len(column))]
        failing = [row for row, result in enumerate(alone) if isinstance(result, int)]
        if failing:
            assert can_fail(expression), expression
            assert together == failing[0], expression
        else:
            assert isinstance(together, pa.Array), expression
            assert {together.type, *(result.type for result in alone)} == {kind}, expression
            for row, result in enumerate(alone):
                assert result.equals(together.slice(row, 1)) or "nan" in str(result), expression
