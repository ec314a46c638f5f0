"""Keys, reducers and joins of rows without a schema. They must give what Arrow columns give."""

import math
import random
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pydantic
import pytest

import jobrunner as jr
from jobrunner.dataset.operators.records import folds
from jobrunner.dataset.operators.records.grouping import ByKeyThenOrder
from jobrunner.dataset.plan.graph import Key, parse_key
from tests.integration.inline.test_dataset import both_joins, collect, failure

VIENNA = ZoneInfo("Europe/Vienna")
# 02:00 and 02:30 twice, and then 03:00.
INSTANTS = [datetime(2026, 10, 25, tzinfo=UTC) + timedelta(minutes=30 * step) for step in range(5)]
LOCAL_TIMES = [instant.astimezone(VIENNA) for instant in INSTANTS]


def rows_of(values: Any, **constants: object) -> jr.Dataset[Any]:
    return jr.from_items([{"x": value, "n": n, **constants} for n, value in enumerate(values)])


def numbers(dataset: jr.Dataset[Any], **options: Any) -> list[int]:
    return [row["n"] for row in collect(dataset, **options)]


def reduced(values: Any, mappers: int = 2, **reducers: Any) -> dict[str, Any]:
    (row,) = collect(rows_of(values, group=0).groupby("group").aggregate(**reducers), mappers=mappers)
    del row["group"]
    return row


# --- keys ------------------------------------------------------------------------------------------------------------


def test_fields_of_a_key_are_named_by_position() -> None:
    assert parse_key("groupby", jr.col("a")).names == ("a",)
    assert parse_key("groupby", jr.col("a") + 1).names == parse_key("groupby", len).names == ("key",)
    assert parse_key("groupby", [jr.col("a") + 1, "b", jr.lit(1)]).names == ("key_0", "b", "key_2")
    with pytest.raises(jr.SpecError, match="key_0"):
        jr.from_items([]).groupby(jr.lit(1), "key_0").aggregate()


@pytest.mark.parametrize("key", ["x", ["x"], lambda row: row["x"]])
def test_repeated_hour_has_two_groups_that_keep_their_zone(key: Any) -> None:
    groups = rows_of(LOCAL_TIMES * 2).groupby(key)
    totals = [tuple(row.values()) for row in collect(groups.aggregate(n=jr.Count()))]
    assert repr(totals) == repr([(local, 2) for local in LOCAL_TIMES])
    keys = collect(groups.map_groups(lambda key, rows: [key[0] if isinstance(key, tuple) else key]))
    assert repr(keys) == repr(LOCAL_TIMES)


def test_times_with_a_zone_are_ordered_and_told_apart_as_instants() -> None:
    times = rows_of([*LOCAL_TIMES[::-1], *INSTANTS])
    assert numbers(times.sort("x")) == [4, 5, 3, 6, 2, 7, 1, 8, 0, 9]
    assert numbers(times.distinct("x")) == [4, 3, 2, 1, 0]
    assert len(collect(times.map(lambda row: {"times": [row["x"]]}).distinct())) == 5
    row = reduced(
        LOCAL_TIMES[1:3] * 2, min=jr.Min("x"), max=jr.Max("x"), top=jr.TopK(1, "x"), kinds=jr.CountDistinct("x")
    )
    assert repr(row) == repr({"min": LOCAL_TIMES[1], "max": LOCAL_TIMES[2], "top": [LOCAL_TIMES[2]], "kinds": 2})


@both_joins
def test_times_join_as_instants_but_never_without_a_zone(broadcast: bool) -> None:
    right = jr.from_items([{"x": local, "r": n} for n, local in enumerate(LOCAL_TIMES)])
    joined = rows_of([*INSTANTS, *LOCAL_TIMES]).join(right, "x", broadcast=broadcast)
    assert sorted((row["n"], row["r"]) for row in collect(joined)) == [(n, n % 5) for n in range(10)]
    naive = rows_of([datetime(2026, 10, 25)])
    assert "with a time zone on the right but not" in failure(naive.join(right, "x", broadcast=broadcast))
    assert "without a time zone on the right" in failure(right.join(naive, "x", how="semi", broadcast=broadcast))


@pytest.mark.parametrize(
    "ordered",
    [
        [time(0), time(9, 0, 0, 1), time(10)],
        [timedelta.min, timedelta(microseconds=-1), timedelta.max],
        [UUID(int=0), UUID(int=256), UUID(int=1 << 127)],
        [-math.inf, math.inf, math.nan],
    ],
)
def test_none_is_the_first_group_and_the_last_in_a_sort(ordered: list[object]) -> None:
    rows = rows_of([ordered[2], None, ordered[0], ordered[1]])
    assert numbers(rows.groupby("x").aggregate(n=jr.Min("n"))) == numbers(rows.distinct("x")) == [1, 2, 3, 0]
    assert numbers(rows.sort("x", descending=True)) == [0, 3, 2, 1]
    assert numbers(rows.join(rows, "x", suffix="_r", broadcast=False)) == [2, 3, 0]
    assert numbers(rows.join(rows, "x", how="semi", broadcast=True)) == [0, 2, 3]


def test_distinct_orders_rows_by_their_fields_and_takes_a_missing_one_for_none() -> None:
    ordered = [{}, {"b": 1}, {"b": 2, "a": None}, {"a": 0}, {"b": 0, "a": 0}, {"a": 1, "ab": 0}]
    repeated = [{"a": None}, {"b": 2}, {"a": -0.0, "b": None}]
    assert collect(jr.from_items([*ordered[::-1], *repeated]).distinct()) == ordered


def test_missing_values_of_pandas_and_numpy_are_none() -> None:
    pd = pytest.importorskip("pandas")
    values = [pd.NA, 5, pd.NaT, None, np.datetime64("NaT", "D"), np.timedelta64("NaT", "s"), 7]
    rows = rows_of(values)
    assert collect(rows.groupby("x").aggregate(n=jr.Count()))[0] == {"x": None, "n": 5}
    assert numbers(rows.sort(["x"])) == [1, 6, 0, 2, 3, 4, 5]
    assert len(collect(rows.map(lambda row: {"x": row["x"]}).distinct())) == 3
    for broadcast in (False, True):
        assert numbers(rows.join(rows, "x", suffix="_r", broadcast=broadcast)) == [1, 6]
    row = reduced(values, sum=jr.Sum("x"), max=jr.Max("x"), count=jr.Count("x"), first=jr.First("x"))
    assert row == {"sum": 12, "max": 7, "count": 2, "first": None}
    assert "missing value" in failure(jr.from_items([1, pd.NA]).groupby(lambda value: 0).aggregate(sum=jr.Sum()))


def test_groups_can_be_sorted_in_descending_order() -> None:
    operator = ByKeyThenOrder(Key("groupby", ("k",)), Key("map_groups", ("x",)), descending=True)
    rows = [{"k": 0, "x": x} for x in (1, None, 2, 1)]
    ranks = collect(jr.from_items([0]).flat_map(lambda _: [rank for _, (rank, *_) in operator.run(iter(rows))]))
    assert sorted(range(4), key=ranks.__getitem__) == [2, 0, 3, 1]


# --- reducers --------------------------------------------------------------------------------------------------------

ALL_REDUCERS: dict[str, Any] = {
    "count": jr.Count("x"), "kinds": jr.CountDistinct("x"), "top": jr.TopK(2, "x"), "all": jr.Collect("x"),
    "first": jr.First("x"), "median": jr.Quantile("x", 0.5), "sum": jr.Sum("x"), "mean": jr.Mean("x"),
    "min": jr.Min("x"),
}  # fmt: skip


def test_only_first_and_collect_keep_none() -> None:
    row = reduced([None, 1, 4, None, 1], **ALL_REDUCERS)
    assert list(row.values()) == [3, 2, [4, 1], [None, 1, 4, None, 1], None, 1.0, 6, 2.0, 1]
    assert list(reduced([None], **ALL_REDUCERS).values()) == [0, 0, [], [None], None, None, None, None, None]


def test_aggregate_of_everything_gives_a_row_for_no_input() -> None:
    nothing = jr.from_items([{"x": 1}]).filter(lambda row: False)
    (row,) = collect(nothing.aggregate(**ALL_REDUCERS, rows=jr.Count()))
    assert list(row.values()) == [0, 0, [], [], None, None, None, None, None, 0]


def test_sum_of_decimals_is_exact_and_their_mean_is_a_float() -> None:
    values = [Decimal("1" * 40), Decimal("0.01"), Decimal("0.00")]
    row = reduced(values, mappers=1, sum=jr.Sum("x"), mean=jr.Mean("x"))
    assert repr(row) == repr({"sum": Decimal("1" * 40 + ".01"), "mean": float("1" * 40) / 3})
    assert reduced([2**53 + 1] * 3, mean=jr.Mean("x")) == {"mean": float(3 * 2**53 + 3) / 3}


def test_durations_have_a_sum_and_a_mean() -> None:
    values = [timedelta(microseconds=count) for count in (1, 4)]
    row = reduced(values, sum=jr.Sum("x"), mean=jr.Mean("x"))
    assert row == {"sum": timedelta(microseconds=5), "mean": timedelta(microseconds=2)}
    assert "cannot take" in failure(rows_of([1, *values], k=0).groupby("k").aggregate(sum=jr.Sum("x")))


@pytest.mark.parametrize("held", [3, 1_000])
def test_quantile_interpolates_in_memory_and_on_disk(held: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(folds, "_BUFFERED_NUMBERS_MAX", held)
    ordered = [-math.inf, -1e300, -2.5, -2.5, 0, 5e-324, Decimal("1.5"), 2**70, math.inf]
    values = random.Random(0).sample([*ordered, None, math.nan], 11)
    quantiles = {str(q): jr.Quantile("x", q) for q in (0, 0.125, 0.3, 0.4375, 0.625, 0.8125, 1)}
    row = reduced(values, mappers=3, **quantiles)
    assert list(row.values()) == [-math.inf, -1e300, -2.5, -1.25, 5e-324, 1.5 + (2.0**70 - 1.5) / 2, math.inf]


def test_quantile_takes_only_numbers_and_only_in_datasets() -> None:
    assert math.isnan(reduced([math.nan, None], median=jr.Quantile("x", 0.5))["median"])
    for value in ("1", True, timedelta(1)):
        assert "needs numbers" in failure(rows_of([value]).groupby("n").aggregate(median=jr.Quantile("x", 0.5)))
    with pytest.raises(jr.SpecError, match="from 0 to 1"):
        jr.Quantile("x", 50)
    refused: list[Any] = [jr.Quantile(None, 0.5), jr.Count("x"), jr.TopK(1, "x"), jr.Collect("x")]
    for reducer in refused:
        with pytest.raises(jr.SpecError, match="only in Dataset"):
            jr.Job(map=str.split, reduce=reducer)


# --- joins -----------------------------------------------------------------------------------------------------------


@both_joins
def test_semi_and_anti_join_divide_the_left_records(broadcast: bool) -> None:
    left = rows_of([None, 1, 2, 1, 3])
    right = rows_of([1, 1.0, None, 3, 4])
    assert collect(left.join(right, "x", how="semi", broadcast=broadcast)) == [collect(left)[n] for n in (1, 3, 4)]
    unmatched = numbers(left.join(right, "x", how="anti", broadcast=broadcast))
    assert unmatched == ([0, 2] if broadcast else [2, 0])
    nothing = right.filter(lambda row: False)
    assert len(collect(left.join(nothing, "x", how="anti", broadcast=broadcast))) == 5


def test_null_keys_come_last_in_a_shuffle_join() -> None:
    left = jr.from_items([{"a": a, "b": b, "side": "left"} for a, b in ((None, 1), (1, None), (2, 2))])
    right = jr.from_items([{"a": a, "b": 1} for a in (None, 1)])
    rows = [tuple(row.values()) for row in collect(left.join(right, ["a", "b"], how="outer"))]
    assert rows == [(1, 1, None), (2, 2, "left"), (None, 1, None), (None, 1, "left"), (1, None, "left")]


class User(pydantic.BaseModel):
    user: int
    token: str = pydantic.Field(exclude=True)


@both_joins
def test_join_leaves_out_the_fields_that_a_model_excludes(broadcast: bool) -> None:
    users = jr.from_items([User(user=1, token="hidden")])
    plans = jr.from_items([{"user": 1, "plan": "free"}])
    for left, right in ((users, plans), (plans, users)):
        assert collect(left.join(right, "user", broadcast=broadcast)) == [{"user": 1, "plan": "free"}]
