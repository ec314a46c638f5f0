"""The values of expressions, compared with Python's, and their errors."""

import math
import operator
import random
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from itertools import product
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner import Expression, lit, when
from jobrunner.data.columns.arrow import python_values
from jobrunner.dataset.expressions.constants import is_fractional
from jobrunner.dataset.expressions.evaluation import Evaluator, ExpressionError, RowError, result_type, to_float64
from jobrunner.dataset.expressions.functions import can_fail
from jobrunner.engine.functions.context import Task
from jobrunner.testing import run_inline
from tests.support.formats.arrow_columns import COLUMNS

A = jr.col("a")
B = jr.col("b")
NAN = math.nan
INF = math.inf
PARIS = ZoneInfo("Europe/Paris")
FAILS = object()


def computed(expression: Expression, a: Any, b: Any = None) -> pa.Array:
    """Evaluate on a slice of a batch, and check the promises that hold for every expression."""
    columns = [each if isinstance(each, pa.Array) else pa.array(each) for each in (a, a if b is None else b)]
    batch = pa.record_batch([pa.concat_arrays([each[:1], each])[len(each[:1]) :] for each in columns], ["a", "b"])
    (result,) = Evaluator([expression]).evaluate(batch)
    result.validate(full=True)
    assert len(result) == len(batch)
    assert result.type == result_type(expression, batch.schema)
    return result


def values(expression: Expression, a: Any, b: Any = None) -> list[Any]:
    return python_values(computed(expression, a, b))


def same(found: list[Any], expected: list[Any]) -> bool:
    def exactly(value: Any) -> Any:
        return repr(value) if isinstance(value, float) else value

    return list(map(exactly, found)) == list(map(exactly, expected))


def failure(expression: Expression, a: Any, b: Any = None) -> RowError:
    with pytest.raises(RowError) as caught:
        computed(expression, a, b)
    return caught.value


def decimals(kind: pa.DataType, *texts: str) -> pa.Array:
    return pa.array([*map(Decimal, texts), None], kind)


NUMBERS = [
    pa.array([0, 7, -128, None], pa.int8()),
    pa.array([0, -1, 3, 2**53 + 1, 2**63 - 1, -(2**63), None], pa.int64()),
    pa.array([0, 2, 2**63, 2**64 - 1, None], pa.uint64()),
    pa.array([-0.0, 0.1, -7.5, 2.0**53, 2.0**63, 1e308, INF, NAN, None], pa.float64()),
    pa.array([0.1, 3.0, None], pa.float32()),
    decimals(pa.decimal128(15, 2), "0", "0.10", "-7.50", "9999999999999.99"),
    decimals(pa.decimal128(38, 18), "3", "-1E-18", "9" * 20),
    decimals(pa.decimal128(38, 18), "1234.5", "-99.000000000000000001"),
    decimals(pa.decimal256(60, 1), "0.1", "-1E50"),
    decimals(pa.decimal128(20, -2), "300"),
]
ARITHMETIC = [operator.add, operator.sub, operator.mul, operator.truediv, operator.floordiv, operator.mod]
COMPARISONS = [operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge]


def all_pairs(left: pa.Array, right: pa.Array) -> tuple[pa.Array, pa.Array]:
    rows = list(product(range(len(left)), range(len(right))))
    return left.take([row for row, _ in rows]), right.take([row for _, row in rows])


def in_python(operation: Callable[[Any, Any], Any], left: Any, right: Any, kind: pa.DataType) -> Any:
    if left is None or right is None:
        return None
    try:
        if isinstance(left, float) or isinstance(right, float):
            return operation(float(left), float(right))
        exact = operation(Fraction(left), Fraction(right))
    except ZeroDivisionError:
        return FAILS
    if operation is operator.truediv:
        # Zero has a sign.
        return float(exact) or 0 / float(right)
    if pa.types.is_decimal(kind):
        units = Fraction(abs(exact) * 10**kind.scale)
        return exact if units < 10**38 and units.denominator == 1 else FAILS
    return exact if -(2**63) <= exact < 2**63 else FAILS


@pytest.mark.parametrize("operation", ARITHMETIC)
def test_arithmetic_is_exact_or_names_first_failing_row(operation: Any) -> None:
    expression = operation(A, B)
    for columns in product(NUMBERS, repeat=2):
        left, right = all_pairs(*columns)
        kind = computed(expression, left[:0], right[:0]).type
        pairs = zip(left.to_pylist(), right.to_pylist(), strict=True)
        expected = [in_python(operation, *pair, kind) for pair in pairs]
        works = [value is not FAILS for value in expected]
        if not all(works):
            assert failure(expression, left, right).row == works.index(False)
        found = values(expression, left.filter(works), right.filter(works))
        assert same(found, [value for value in expected if value is not FAILS]), (left.type, right.type)


def compared(operation: Any, left: Any, right: Any) -> bool | None:
    if left is None or right is None:
        return None
    # Beside a float, a decimal with places becomes one.
    if any(isinstance(each, float) for each in (left, right)):
        left, right = (float(each) if is_fractional(each) else each for each in (left, right))
    return operation(*(Fraction(each) if isinstance(each, Decimal) else each for each in (left, right)))


@pytest.mark.parametrize("operation", COMPARISONS)
def test_columns_of_any_numbers_compare_exactly(operation: Any) -> None:
    for columns in product(NUMBERS, repeat=2):
        left, right = all_pairs(*columns)
        expected = [compared(operation, *pair) for pair in zip(left.to_pylist(), right.to_pylist(), strict=True)]
        assert values(operation(A, B), left, right) == expected, (left.type, right.type)


@pytest.mark.parametrize("column", NUMBERS, ids=lambda column: str(column.type))
def test_constants_compare_exactly(column: pa.Array) -> None:
    constants = [
        0,
        300,
        2**53 + 1,
        2**64 - 1,
        -(10**50),
        0.1,
        -7.5,
        1e300,
        NAN,
        -INF,
        Decimal("0.1"),
        Decimal("-7.499"),
    ]

    for constant in constants:
        meaning = constant
        if pa.types.is_decimal(column.type) and isinstance(constant, float) and math.isfinite(constant):
            meaning = Decimal(repr(constant))
        if column.type == pa.float32() and is_fractional(constant) and abs(constant) < 10:
            meaning = pa.scalar(float(constant), pa.float32()).as_py()

        expressions = [operation(A, constant) for operation in COMPARISONS] + [A.is_in([constant]), lit(constant) > A]
        results = Evaluator(expressions).evaluate(pa.record_batch([column], ["a"]))
        for operation, result in zip([*COMPARISONS, operator.eq, operator.lt], results, strict=True):
            assert result.to_pylist() == [compared(operation, value, meaning) for value in column.to_pylist()], constant


def test_rounding_is_pythons() -> None:
    generator = random.Random(1)
    floats = [generator.randrange(-99_999, 99_999) / 1000 for _ in range(500)] + [2.675, 0.5, -0.4, 1e300, INF, NAN]
    exact = [Decimal(generator.randrange(-9_999, 9_999) * 5).scaleb(-3) for _ in range(200)]
    for places in (-30, -1, 0, 1, 2, 16, 30):
        assert same(values(A.round(places), floats), [round(value, places) for value in floats])
        assert values(A.round(places), exact) == [round(Fraction(value), places) for value in exact]
        assert values(A.round(places), [15, 25, -35, None]) == [*(round(n, places) for n in (15, 25, -35)), None]


def test_to_float64_is_nearest() -> None:
    for column in NUMBERS:
        expected = [None if value is None else float(value) for value in column.to_pylist()]
        assert same(to_float64(column).to_pylist(), expected)


MONEY = decimals(pa.decimal128(15, 2), "1.05", "-0.10")
DAY = date(2024, 2, 29)
NOON = datetime(2024, 2, 29, 12)
HOUR = timedelta(hours=1)
MAP = pa.array([[("k", 1), ("l", 2)], None, []], pa.map_(pa.string(), pa.int64()))

# An expression, the column a, and the result.
RESULTS = [
    (A * A * A, MONEY, [Decimal("1.157625"), Decimal("-0.001"), None]),
    (A**2, MONEY, [Decimal("1.1025"), Decimal("0.01"), None]),
    (A * 0.1 + 1, MONEY, [Decimal("1.105"), Decimal("0.99"), None]),
    (A.fill_null(0.1), MONEY, [Decimal("1.05"), Decimal("-0.1"), Decimal("0.1")]),
    (-A.abs(), MONEY, [Decimal("-1.05"), Decimal("-0.1"), None]),
    (A**62, [2, -1, None], [2**62, 1, None]),
    ((-1) ** A, [10**18, 10**18 + 1], [1, -1]),
    (A**0.5, [4, None], [2.0, None]),
    ((A > 1) * 5, [1, 2, None], [0, 5, None]),
    (np.int8(2) * A, pa.array([127], pa.int8()), [254]),
    (A + None, [1, 2], [None, None]),
    (lit(2) + 3, [0, 0], [5, 5]),
    (A.fill_null(0), pa.array([2**64 - 1, None], pa.uint64()), [2**64 - 1, 0]),
    (A.fill_null(0.5), [1, None], [1.0, 0.5]),
    (A.fill_null([]), [[1], None], [[1], []]),
    (A.fill_null("x"), pa.DictionaryArray.from_arrays([0, 1, None], ["a", None]), ["a", "x", "x"]),
    (A.is_null(), pa.DictionaryArray.from_arrays([0, 1], ["a", None]), [False, True]),
    (A.is_null(), [NAN, None], [False, True]),
    (A & None, [True, False, None], [None, False, None]),
    (~A | True, [True, False, None], [True, True, True]),
    (lit(False) < A, [True, False], [True, False]),
    (A.is_in([1, None]), [1, 2, None], [True, None, None]),
    (A.is_in([]), ["a", None], [False, None]),
    (A.is_in({"a", "b"}), pa.array(["a", "c", None], pa.string_view()), [True, False, None]),
    (A.is_in([DAY, NOON]), pa.array([NOON, NOON - 12 * HOUR, NOON + HOUR], pa.timestamp("s")), [True, True, False]),
    (A.is_between(1, 3, closed="left"), [1, 2, 3, None], [True, True, False, None]),
    (A == "a", pa.array(["a", "b"], pa.large_string()), [True, False]),
    (A < b"b", pa.array([b"a", b"b"], pa.binary(1)), [True, False]),
    (when(A > 1).then(lit("x")).when(A > 0).then(lit("y")), [2, 1, 0, None], ["x", "y", None, None]),
    (when(A != 0).then(6 // A).otherwise(-1), [0, 2, None, 3], [-1, 3, -1, 2]),
    (when(A == 0).then(0).when(6 // A > 2).then("b").otherwise(A * 2), [0, 2, 3], [0, 2, 6]),
    (when(A > 5).then(lit(1) // 0).otherwise(A), [1, 2], [1, 2]),
    (jr.coalesce("a", 6 // (A - 1)), [1, 2], [1, 2]),
    (jr.coalesce(None, "a", 7), [1, None], [1, 7]),
    # Times.
    (A >= NOON, [DAY, DAY + 24 * HOUR], [False, True]),
    (A == DAY, pa.array([DAY, None], pa.date64()), [True, None]),
    (datetime.max > A, pa.array([NOON, NOON], pa.timestamp("ns")), [True, True]),
    (NOON.replace(tzinfo=UTC) == A, [NOON.replace(hour=13, tzinfo=PARIS)] * 2, [True, True]),
    (time(1, 0, 0, 1) > A, pa.array([time(1), time(2)], pa.time32("s")), [True, False]),
    (A + timedelta(days=1), [DAY, None], [date(2024, 3, 1), None]),
    (timedelta(microseconds=1) + A, pa.array([NOON], pa.timestamp("s")), [NOON.replace(microsecond=1)]),
    (A - DAY, [NOON], [12 * HOUR]),
    ((A - DAY) // timedelta(days=1), [date(2024, 1, 1)], [-59]),
    (A / HOUR, pa.array([HOUR * 1.5], pa.duration("s")), [1.5]),
    (1.5 * A % HOUR, [HOUR], [HOUR / 2]),
    (A / -2, [timedelta(microseconds=n) for n in (1, 3)], [timedelta(microseconds=n) / -2 for n in (1, 3)]),
    (A.dt.year(), pa.array([2**31 - 1, -1, None], pa.date32()), [5_881_580, 1969, None]),
    (A.dt.hour(), [time(23, 59)], [23]),
    (A.dt.truncate("1w"), [DAY], [date(2024, 2, 26)]),
    (A.dt.truncate("1q"), [DAY, date(1969, 12, 31)], [date(2024, 1, 1), date(1969, 10, 1)]),
    (A.dt.truncate("15m"), [datetime(1969, 1, 1, 0, 29)], [datetime(1969, 1, 1, 0, 15)]),
    (A.str.to_date(), ["2024-02-29", None], [DAY, None]),
    (A.str.to_date("%d.%m.%Y"), ["29.02.2024", None], [DAY, None]),
    (A.str.to_date("%d.%m.%Y"), ["29.2.2024", None], [DAY, None]),
    (A.str.to_date("%G-%V-%u"), ["2020-53-5", "2025-01-1"], [date(2021, 1, 1), date(2024, 12, 30)]),
    (A.str.to_date("%Y%j"), ["2024060"], [DAY]),
    (A.str.to_datetime(), ["2024-02-29T12:00:00", "2024-02-29"], [NOON, NOON - 12 * HOUR]),
    (A.str.to_datetime("%F %T"), ["2024-02-29 12:00:00"], [NOON]),
    (A.str.to_datetime("%F %H%z"), ["2024-02-29 13+0100"], [NOON.replace(tzinfo=UTC)]),
    (A.str.to_datetime(time_zone="UTC"), ["2024-02-29T13:00:00+01:00"], [NOON.replace(tzinfo=UTC)]),
    (
        A.str.to_datetime(time_zone="Europe/Paris"),
        ["2024-02-29 13:00", "2024-02-29 12:00Z", None],
        [NOON.replace(tzinfo=UTC), NOON.replace(tzinfo=UTC), None],
    ),
    # Text, structs and lists.
    (A + "!", pa.array(["a", None], pa.large_string()), ["a!", None]),
    (A.str.contains("^a.c$"), ["aéc", "xabc", None], [True, False, None]),
    (A.str.contains("a.(", literal=True), ["a.(", "ab("], [True, False]),
    (A.str.replace_all(r"(\w)-(\d)", r"${2}$1$$\n"), ["a-1 b-2"], [r"1a$\n 2b$\n"]),
    (A.str.replace_all(".", r"$1\1", literal=True), ["a.b"], [r"a$1\1b"]),
    (A.str.replace_all("", "-", literal=True), ["aé"], ["-a-é-"]),
    (A.struct.field("x").list.len(), [{"x": [1, None]}, {"x": None}, None], [2, None, None]),
    (A.list.len(), MAP, [2, None, 0]),
    # Casts.
    (A.cast("int8"), ["+12", "1e2", "-3.0", None], [12, 100, -3, None]),
    (A.cast("int64"), [2.0**62, None], [2**62, None]),
    (A.cast("decimal(10, 2)"), [0.1, 1e7, None], [Decimal("0.1"), 10**7, None]),
    (A.cast(pa.decimal128(38, 30)), [0.1], [Decimal("0.1")]),
    (A.cast(pa.decimal128(5, 2)), ["1.5", "-2"], [Decimal("1.5"), -2]),
    (A.cast("float64"), MONEY, [1.05, -0.1, None]),
    (A.cast("float64"), ["1e3", "-inf", None], [1000.0, -INF, None]),
    (A.cast("string"), MONEY, ["1.05", "-0.10", None]),
    (A.cast("string"), [1.0, 1e22], ["1.0", "1e+22"]),
    (A.cast("string"), pa.array([NOON], pa.timestamp("ms")), ["2024-02-29 12:00:00"]),
    (A.cast("bool"), ["true", "0"], [True, False]),
    (A.cast("timestamp[s]"), [DAY], [NOON - 12 * HOUR]),
    (A.cast("timestamp[s]"), [60], [datetime(1970, 1, 1, 0, 1)]),
    (A.cast("timestamp[ns]").dt.truncate("1us") < A.cast("timestamp[ns]"), ["2024-01-01 00:00:00.000000001"], [True]),
    (A.cast("time32[s]"), ["23:59"], [time(23, 59)]),
    (A.cast(pa.list_(pa.int8())), [[1], None], [[1], None]),
    (A.cast(pa.dictionary(pa.int8(), pa.string())), [1, 1], ["1", "1"]),
]  # fmt: skip


@pytest.mark.parametrize(("expression", "column", "expected"), RESULTS, ids=[str(case[0]) for case in RESULTS])
def test_result(expression: Expression, column: Any, expected: list[Any]) -> None:
    assert same(values(expression, column), expected)
    assert same(values(expression, column[:1]), expected[:1])
    computed(expression, pa.nulls(2))


# An expression, the column a, whose second row fails, and a part of the message.
FAILURES = [
    (A + 1, [0, 2**63 - 1], r'col\("a"\) \+ 1 for 9223372036854775807 and 1: the result does not fit int64'),
    (A.abs(), [0, -(2**63)], "does not fit int64"),
    (1.0 / A, [1.0, -0.0], "division by zero"),
    (2**A, [62, 10**18], "does not fit int64"),
    (2**A, [1, -1], "negative power"),
    (A**0.5, [1, -1], "not a finite real number"),
    (6 // A + A * 2**62, [1, 2, 0], "does not fit int64"),
    (when(A > 0).then(A * 2**62), [-5, 2], "does not fit int64"),
    (A.cast("int8"), [127, 128], "does not fit int8"),
    (A.cast("uint64"), [0, -1], "does not fit uint64"),
    (A.cast("int64"), [1.0, 1.5], "round"),
    (A.cast("int64"), [1.0, NAN], "not a finite number"),
    (A.cast("int64"), ["1", "0x10"], "not a finite number"),
    (A.cast("float64"), [2**60, 2**53 + 1], "more digits"),
    (A.cast("float64"), ["1", "one", "two"], "one"),
    (A.cast("float64"), ["inf", "1e999"], "too large"),
    (A.cast("float32"), [0.1, 1e300], "too large"),
    (A.cast("decimal(10, 1)"), [Decimal("1.10"), Decimal("1.15")], "more than 1 decimal places"),
    (A.cast("decimal(38, 20)"), ["1", "1" + "0" * 18], "does not fit"),
    (A.cast("date32"), [NOON - 12 * HOUR, NOON], r"dt\.date"),
    (A.cast("timestamp[ns]"), [NOON, datetime.max], "does not fit"),
    (A.cast("string"), [b"a", b"\xff"], "UTF8"),
    (lit(DAY) + A, [24 * HOUR, HOUR], "whole days"),
    (A.str.to_date(), ["2023-02-28", "2023-02-29"], "not a valid date"),
    (A.str.to_date("%Y-%m-%d"), ["2024-02-29", "2024-02-30"], "day"),
    (A.str.to_date("%G-%V-%u"), ["2020-53-1", "2021-53-1"], "week"),
    (A.str.to_date("%Y-%j"), ["2024-366", "2023-366"], "no such day"),
    (A.str.to_datetime(), ["2024-01-01 00:00:00", "2024-01-01 00:00:00Z"], "time_zone="),
    (A.str.to_datetime(), ["2024-01-01 00:00:00.100000000", "2024-01-01 00:00:00.0000001"], "too coarse"),
    (A.str.to_datetime(time_zone="Europe/Paris"), ["2024-03-31 01:59", "2024-03-31 02:30"], "skip or repeat"),
    (A.str.to_datetime(time_zone="Europe/Paris"), ["2024-10-27 03:00", "2024-10-27 02:30"], "skip or repeat"),
    (jr.apply(lambda value: value, "a", type="int8"), [1, 300], "the result 300 does not fit type=int8"),
    (jr.apply(str, "a", type="string"), pa.array([0, 1], pa.timestamp("ns")), "Python has no type"),
]


@pytest.mark.parametrize(("expression", "column", "message"), FAILURES, ids=[str(case[0]) for case in FAILURES])
def test_failure_names_row(expression: Expression, column: Any, message: str) -> None:
    error = failure(expression, column)
    assert re.search(message, str(error))
    assert (error.row, error.__cause__) == (1, None)
    assert can_fail(expression)

    array = column if isinstance(column, pa.Array) else pa.array(column)
    only_first = pa.py_buffer(b"\x01")
    hidden = pa.Array.from_buffers(array.type, len(array), [only_first, *array.buffers()[1:]])
    # The same bytes are harmless under a null.
    computed(expression, hidden)


@pytest.mark.parametrize(
    ("expression", "column", "message"),
    [
        (A + 1, ["x"], r'col\("a"\) \+ 1 cannot be computed for string and int64: .*cast\("int64"\)'),
        (A > "2024-01-01", [DAY], r"date\(2026, 1, 31\)"),
        (A > NOON, [NOON.replace(tzinfo=UTC)], "only one side has a time zone"),
        (A > DAY, [NOON.replace(tzinfo=UTC)], r"dt\.date"),
        (A + 1, [DAY], "timedelta"),
        (A & True, [1], "parentheses"),
        (when(A).then(1), [1], "must be a boolean"),
        (A == B, [[1]], "nested"),
        (A.is_in([1, "2"]), [1], 'the list has "2"'),
        (A.fill_null("x"), [1], "one kind"),
        (A.str.len_chars(), [1], "needs text"),
        (A.dt.year(), ["2024"], "to_date"),
        (A.str.contains("("), [None], "literal=True"),
        (A.str.replace_all("a", "$1"), ["a"], "RE2"),
        (A.str.replace_all("(a)", r"\1"), ["a"], r"write \$0"),
        (A.str.to_date("%Y-%M-%d"), ["a"], "%m is the month"),
        (A.str.to_date("%Y-%W"), ["a"], "no weekday"),
        (A.str.to_datetime("%F %Z"), ["a"], "unknown directive %Z"),
        (A.str.to_datetime(time_zone="Mars"), ["a"], "unknown"),
        (A.dt.truncate("month"), [DAY], "15m"),
        (A.cast("int64"), [NOON], "divide a duration by a unit"),
        (A.cast("int64"), [[1]], "list"),
        (A.struct.field("nmae"), [{"name": 1}], "did you mean 'name'"),
        (jr.col("A") + 1, [1], "no column 'A'; did you mean 'a'"),
        (when(A > 1).then("large"), [1], r'jr\.lit\("large"\)'),
    ],
    ids=lambda value: str(value) if isinstance(value, Expression) else "",
)
def test_mistake_is_found_without_rows(expression: Expression, column: list[Any], message: str) -> None:
    kind = pa.array(column).type
    with pytest.raises(ExpressionError, match=message):
        result_type(expression, pa.schema({"a": kind, "b": kind}))


def test_computed_types_are_wide() -> None:
    assert computed(A + A, pa.array([1], pa.uint8())).type == pa.int64()
    assert computed(A * 2, pa.array([1], pa.float32())).type == pa.float64()
    assert computed(A * (1 - A) * (1.0 + A), MONEY).type == pa.decimal128(38, 6)
    assert computed(A * B, MONEY, [1.0] * 3).type == pa.float64()


@pytest.mark.parametrize("name", COLUMNS)
def test_every_type_passes_through_branches(name: str) -> None:
    column = COLUMNS[name]
    batch = pa.record_batch([column, pa.array(range(len(column)))], ["a", "b"])
    expressions = [A, A.is_null(), when(B > 0).then(A), A.fill_null(A)]
    same_column, is_null, later, filled = Evaluator(expressions).evaluate(batch)
    expected = [float(value) if isinstance(value, np.floating) else value for value in column.to_pylist()]
    assert same_column.type == column.type
    assert is_null.to_pylist() == [value is None for value in expected]
    assert same(later.to_pylist(), [None, *expected[1:]])
    assert same(filled.to_pylist(), expected)


@pytest.mark.parametrize("kind", [pa.string(), pa.large_string(), pa.string_view()], ids=str)
def test_text_methods_are_pythons(kind: pa.DataType) -> None:
    generator = random.Random(2)
    texts = ["".join(generator.choices("aB ,ßΣİ😀\x1c\u2003", k=generator.randrange(7))) for _ in range(200)]
    cases = [
        (A.str.to_lowercase(), str.lower),
        (A.str.to_uppercase(), str.upper),
        (A.str.strip_chars(), str.strip),
        (A.str.strip_chars("aß"), lambda text: text.strip("aß")),
        (A.str.strip_chars(""), str),
        (A.str.len_chars(), len),
        (A.str.split(","), lambda text: text.split(",")),
        (A.str.starts_with("ß"), lambda text: text.startswith("ß")),
        (A.str.ends_with(""), lambda text: True),
        (A.str.slice(2), lambda text: text[2:]),
        (A.str.slice(-2), lambda text: text[-2:]),
        (A.str.slice(1, 2), lambda text: text[1:3]),
        (A.str.slice(-4, 2), lambda text: text[-4:-2]),
        (A.str.slice(-2, 2), lambda text: text[-2:]),
        (A.str.slice(-2, 0), lambda text: ""),
        (A.str.slice(1, 10**30), lambda text: text[1:]),
        (A < "ß", lambda text: text < "ß"),
    ]

    for expression, function in cases:
        assert values(expression, pa.array([*texts, None], kind)) == [*map(function, texts), None], expression


@pytest.mark.parametrize("unit", ["s", "ns"])
@pytest.mark.parametrize(
    ("zone", "change"),
    [
        ("Europe/Paris", datetime(2024, 10, 27)),
        ("Europe/Paris", datetime(2100, 3, 28)),  # Beyond the changes that the zone's file lists.
        ("America/Sao_Paulo", datetime(2018, 11, 4)),  # Skips midnight.
        ("America/Havana", datetime(2023, 11, 5)),  # Repeats midnight.
        ("-03:30", datetime(1970, 1, 1)),
    ],
)
def test_time_methods_use_local_time(zone: str, change: datetime, unit: str) -> None:
    instants = [change.replace(tzinfo=UTC) + step * HOUR / 4 for step in range(-120, 120)]
    column = pa.array(instants, pa.timestamp(unit, zone))
    local = python_values(column)
    for field in ("year", "month", "day", "hour"):
        assert values(getattr(A.dt, field)(), column) == [getattr(moment, field) for moment in local]
    assert values(A.dt.date(), column) == [moment.date() for moment in local]

    def in_utc(moments: list[datetime]) -> list[datetime]:
        return [moment.astimezone(UTC) for moment in moments]

    assert in_utc(values(A.dt.truncate("1h"), column)) == in_utc([moment.replace(minute=0) for moment in local])
    midnights = [moment.replace(hour=0, minute=0, fold=0) for moment in local]
    assert in_utc(values(A.dt.truncate("1d"), column)) == in_utc(midnights)
    assert in_utc(values(A.dt.truncate("1mo"), column)) == in_utc([moment.replace(day=1) for moment in midnights])


def test_apply_gets_every_row_that_reaches_it_once() -> None:
    seen = []

    def note(value: int | None, text: str) -> list[int | None]:
        seen.append(value)
        return seen

    noted = jr.apply(note, "a", lit("x"), type=pa.list_(pa.int8()))
    batch = pa.record_batch({"a": [1, None, 3]})
    first, second = Evaluator([noted, when(A > 1).then(noted.list.len())]).evaluate(batch)
    assert first.to_pylist() == [[1], [1, None], [1, None, 3]]
    assert second.to_pylist() == [None, None, 3]
    assert result_type(noted, batch.schema) == pa.list_(pa.int8())
    assert seen == [1, None, 3]
    assert values(when(A != 0).then(jr.apply(lambda a: 6 // a, "a", type="int64")), [0, 2, None]) == [None, 3, None]
    assert values(jr.apply(lambda: 7, type="int64"), [0, 0]) == [7, 7]


@pytest.mark.parametrize("error", [KeyError("x"), StopIteration()])
def test_exception_of_function_is_cause(error: Exception) -> None:
    def check(value: int) -> int:
        if value == 150:
            raise error
        return value

    found = failure(when(A % 2 == 0).then(jr.apply(check, "a", type="int64")), range(200))
    assert found.row == 150
    assert found.__cause__ is error or "StopIteration" in str(found.__cause__)


class Loaded:
    def setup_slot(self) -> None:
        self.factor = 3

    def __call__(self, value: int) -> int:
        return self.factor * value


@pytest.mark.parametrize("function", [Loaded, Loaded()], ids=["class", "object"])
def test_apply_sets_up_slot_and_reports_progress(function: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    reports = []
    expression = jr.apply(function, "a", type="int64")

    def total(line: str) -> list[tuple[str, int]]:
        return [(line, sum(values(expression, range(1000))))]

    monkeypatch.setattr(Task, "progress", lambda task: reports.append(task.stage))
    assert run_inline(jr.Job(map=total), ["x", "y"]) == [("x", 1_498_500), ("y", 1_498_500)]
    assert len(reports) >= 2 * 1000 / 64


def test_apply_converts_results_as_outputs_do() -> None:
    @dataclass
    class Point:
        x: int

    assert values(jr.apply(Point, "a", type=pa.struct({"x": pa.int8()})), [1, 2]) == [{"x": 1}, {"x": 2}]
    assert values(jr.apply(np.float32, "a", type="float32"), [1, 2]) == [1.0, 2.0]
    assert failure(jr.apply(lambda a: a, "a", type="string"), [None, 1]).row == 1


def test_schema_may_change_between_batches() -> None:
    evaluator = Evaluator([A.is_in([1]), A * 0.5])
    for column in ([1], [Decimal("1.0")], [1.0]):
        assert [result.to_pylist() for result in evaluator.evaluate(pa.record_batch({"a": column}))] == [[True], [0.5]]


@pytest.mark.long
def test_evaluation_does_not_import_pandas() -> None:
    code = """if True:
        import sys, datetime, pyarrow as pa, jobrunner as jr
        from jobrunner.dataset.expressions.evaluation import Evaluator
        from jobrunner.data.columns.rows import column_of
        a, b = jr.col("a"), jr.col("b")
        money = a.cast("decimal(9, 2)")
        day = (b.str.slice(0, 4) + "-01-01").str.to_date()
        expressions = [
            (money * 0.5 > 1) & a.is_in([1, None]) | b.is_in(["x"]), jr.when(a > 1).then(a ** 0.5).otherwise(0),
            day.dt.year(), day + datetime.timedelta(1) < datetime.datetime.max, b.str.to_uppercase().fill_null(""),
            b.str.contains("x"), jr.apply(lambda value: value, money, type=pa.decimal128(9, 2)), day.cast("string"),
        ]
        Evaluator(expressions).evaluate(pa.record_batch({"a": column_of([2, None]), "b": column_of(["2024é", None])}))
        print("pandas" in sys.modules)
    """
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (result.stdout, result.stderr) == ("False\n", "")
