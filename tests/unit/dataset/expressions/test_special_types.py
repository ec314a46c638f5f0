"""Expressions on types with rules of their own, very deep expressions, and the methods that follow Polars."""

import pickle
from datetime import date, time, timedelta
from decimal import Decimal
from functools import reduce

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.data.columns.rows import column_of
from jobrunner.dataset.expressions.errors import ExpressionError, RowError
from jobrunner.dataset.expressions.evaluation import Evaluator
from jobrunner.dataset.expressions.tree import substitute

x = jr.col("x")
TEXTS = ["a=12", "a=", "a", "", None, "(b)é7", "B"]
TIMES = pa.array([-1, 0, None, 1_800_000_000_000], pa.timestamp("ms", "Asia/Kathmandu"))


def computed(expression, values):
    (result,) = Evaluator([expression]).evaluate(pa.record_batch({"x": values}))
    result.validate(full=True)
    return result.to_pylist()


def test_new_methods_agree_with_polars():
    pl = pytest.importorskip("polars")
    theirs = pl.col("x")
    cases = [
        (x.dt.minute(), theirs.dt.minute(), TIMES),
        (x.dt.minute(), theirs.dt.minute(), [time(1, 59)]),
        (x.dt.weekday(), theirs.dt.weekday(), TIMES),
        (x.dt.weekday(), theirs.dt.weekday(), [date(1969, 12, day) for day in range(1, 9)]),
        (jr.struct("x", a=x + 1, b=2, c="x"), pl.struct("x", a=theirs + 1, b=2, c="x"), [1, None]),
    ]
    for kind, their_kind, values in [
        ("int8", pl.Int8, ["1", "x", "2", "3", "300", "", None, "1.5", "-4", "x"]),
        ("int8", pl.Int8, ["x"]),
        ("uint8", pl.UInt8, [1.0, -1.0, float("nan"), 2.0, 256.0]),
        ("float64", pl.Float64, ["1e3", "1.2.3", "-inf", "n/a", ".5"]),
        (pa.list_(pa.int8()), pl.List(pl.Int8), [[1, 300], None]),
    ]:
        cases.append((x.cast(kind, strict=False), theirs.cast(their_kind, strict=False), values))
    for index in range(-3, 3):
        cases.append((x.list.get(index), theirs.list.get(index, null_on_oob=True), [[1, 2], None, [], [None], [3]]))
    for pattern in (r"(a)(?:=(\d*))?", r"(a)|(?i)(b)", r"[(](?P<n>.)\)(.|\d)", r"((\d)*)$"):
        cases += [(x.str.extract(pattern, group), theirs.str.extract(pattern, group), TEXTS) for group in range(3)]

    for ours, expected, values in cases:
        assert computed(ours, values) == pl.DataFrame({"x": values}).select(expected).to_series().to_list(), ours


def test_lenient_cast_gives_none_where_a_strict_one_fails():
    assert computed(x.cast("int64", strict=False), [1.5, 2.0]) == [None, 2]
    assert computed(x.cast("date32", strict=False), ["2026-02-30", "?", "2026-02-03"]) == [None, None, date(2026, 2, 3)]


def test_null_type_fits_every_expression():
    text = x.str
    expressions = [
        text.extract("(a)"),
        text.split(",").list.get(0),
        text.to_date(),
        text.to_datetime("%Y"),
        text.slice(1),
        text.to_uppercase(),
        text.contains("a"),
    ]
    expressions += [x.dt.minute(), x.dt.weekday(), x.dt.date(), x.dt.truncate("1d"), x.list.len(), ~x, -x, x.round()]
    expressions += [x.list.get(-1).struct.field("a") + "a", x.cast("int8", strict=False), x & True]
    for value in (1, 0.5, Decimal(1), "a", date(2026, 1, 1), timedelta(1)):
        expressions += [x + value, x / value, x**value, x < value, x.is_in([value]), jr.when(x).then(jr.lit(value))]
    for expression in expressions:
        assert computed(expression, pa.nulls(2)) == [None, None], expression


def test_constant_is_rounded_to_the_float32_that_it_is_compared_with():
    ratings = pa.array([4.7], pa.float32())
    for condition in (x == 4.7, jr.lit(4.7) <= x, x.is_in([4.7]), x.is_between(4.7, 4.7), x.fill_null(0) >= 4.7):
        assert computed(condition, ratings) == [True], condition
    assert computed(x * 1 == 4.7, ratings) == [False]
    assert computed(x > 1e300, pa.array([float("inf")], pa.float32())) == [True]


def test_ordered_categorical_is_never_compared_as_text():
    levels = pa.DictionaryArray.from_arrays([1, None], ["low", "high"], ordered=True)
    for subject in (x, x.fill_null("low"), jr.when(x != "low").then(x), jr.struct("x").struct.field("x")):
        assert computed(subject == "high", levels)[0]
        with pytest.raises(ExpressionError, match="ordered categorical"):
            computed(subject >= "low", levels)


def test_decimal_product_has_at_most_twenty_places():
    prices = column_of([Decimal("19.99")])
    assert str(computed(x * x * x, prices)[0]) == str(computed(x**3, prices)[0]) == "7988.00599900000000000000"
    with pytest.raises(RowError, match=r"round\(\)"):
        computed(x * x, column_of([Decimal("1e-11")]))


@pytest.mark.parametrize(
    ("step", "expected"),
    [
        (lambda inner, number: inner + x, [0, 1_101]),
        (lambda inner, number: jr.when(x == number).then(-1).otherwise(inner), [-1, -1]),
    ],
)
def test_expression_may_be_deeper_than_the_stack(step, expected):
    deep = reduce(step, range(1_100), x)
    copy = substitute(pickle.loads(pickle.dumps(deep)), {"x": x})
    assert str(copy) == str(deep)
    assert computed(copy, [0, 1]) == expected
