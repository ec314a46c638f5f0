"""Windows and row numbers. The generated pipelines compare many more with DuckDB."""

import math
import re
from collections.abc import Callable
from dataclasses import make_dataclass
from decimal import Decimal
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.dataset.operators.tables import sorting

c = jr.col
Rows = jr.Dataset[dict[str, Any]]
ROWS = jr.from_arrow(
    pa.table({"user": ["b", None, "b", "a", None, "b"], "time": [2, 1, None, 1, 1, 2], "n": [1, None, 3, 4, 5, None]})
)
NUMBER = jr.row_number().over("user", order_by="time")


def shuffles(rows: Rows) -> int:
    return rows.explain().count("(shuffle)")


@pytest.mark.parametrize("batch_bytes", [1, 70, 1 << 20])
@pytest.mark.parametrize("rows", [ROWS, ROWS.map(dict)], ids=["table", "records"])
def test_results_do_not_depend_on_the_batches(rows: Rows, batch_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorting, "piece_bytes", lambda per_buffer=0: batch_bytes)
    result = rows.select(
        number=NUMBER,
        rank=jr.rank().over("user", order_by="time", descending=True),
        dense=jr.dense_rank().over("user", order_by="time"),
        lag=c("n").shift().over("user", order_by="time"),
        lead=c("n").shift(-2).over(),
        running=c("n").cum_sum().over("user", order_by="time"),
        mean=jr.Mean("n").over("user"),
        nested=jr.Max(NUMBER).over("time"),
    )

    assert result.to_arrow(inline=True, reducers=2).to_pydict() == {
        "number": [1, 1, 3, 1, 2, 2],
        "rank": [1, 1, 3, 1, 1, 1],
        "dense": [1, 1, 2, 1, 1, 1],
        "lag": [None, None, None, None, None, 1],
        "lead": [3, 4, 5, None, None, None],
        "running": [1, None, 4, 4, 5, 1],
        "mean": [2, 5, 2, 4, 5, 2],
        "nested": [2, 2, 3, 2, 2, 2],
    }


def test_windows_with_equal_keys_share_a_shuffle() -> None:
    first = ROWS.with_columns(number=NUMBER, total=jr.Sum("n").over("user"))
    later = first.filter(c("number") > 1).rename({"user": "who"})
    assert shuffles(later.with_columns(x=c("number").cum_sum().over("who", order_by="time"))) == 1
    assert shuffles(later.filter(jr.rank().over("who", order_by="n") == 1)) == 1
    assert shuffles(first.select("n")) == 0


def test_replaced_key_is_partitioned_or_sorted_again() -> None:
    first = ROWS.with_columns(first=NUMBER)
    regrouped = first.with_columns(user=c("time")).with_columns(x=NUMBER)
    assert regrouped.to_arrow(reducers=2)["x"].to_pylist() == [1, 1, 1, 2, 3, 2]

    reordered = first.with_columns(time=-c("first")).with_columns(x=NUMBER)
    assert reordered.to_arrow(reducers=2)["x"].to_pylist() == [3, 2, 1, 1, 1, 2]


def test_only_a_filter_on_the_partition_reaches_the_source(tmp_path: Path) -> None:
    pq.write_table(ROWS.to_arrow(), tmp_path / "rows.parquet")
    numbered = jr.read_parquet(tmp_path).with_columns(x=NUMBER)
    result = numbered.filter((c("user") == "b") & c("time").is_null()).select("x")

    assert 'columns (2 of 3): user, time\n    filters: col("user") == "b"\n' in result.explain()
    assert result.collect() == [{"x": 3}]


def test_floats_of_one_partition_do_not_spoil_the_next() -> None:
    partitions = [[1e300, math.nan], [0.1] * 3, [math.inf], [0.1] * 9_000]
    table = pa.table({"key": np.repeat(range(4), list(map(len, partitions))), "x": np.concatenate(partitions)})
    sums = jr.from_arrow(table).select(x=c("x").cum_sum().over("key"))

    found = sums.to_arrow(settings={"shuffle.buffer_bytes_max": 65_536})["x"]
    np.testing.assert_array_equal(found, [total for values in partitions for total in accumulate(values)])


@pytest.mark.parametrize("function", [c("n").cum_sum(), jr.Sum("n")], ids=str)
def test_sum_is_exact_or_fails(function: Any) -> None:
    rows = jr.from_arrow(pa.table({"key": [1, 2], "n": [2**63 - 1] * 2}))
    assert rows.select(x=function.over("key")).collect() == [{"x": 2**63 - 1}] * 2
    with pytest.raises(jr.TaskError, match="overflows int64"):
        rows.select(x=function.over()).collect()


@pytest.mark.parametrize("has_schema", [False, True])
def test_overflow_does_not_name_a_hidden_column(has_schema: bool) -> None:
    table = jr.from_arrow(pa.table({"n": [2**62] * 2}))
    rows = table if has_schema else table.map(dict)
    window = jr.Sum("n").over(c("n") % 2)
    with pytest.raises(jr.TaskError, match=re.escape(f"{window} is {2**63}, which overflows")):
        rows.select(x=window).collect(inline=True)


@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        (lambda: ROWS.select(x=c("n") - c("n").shift()), 'col("n").shift(1) needs a window; write .over('),
        (lambda: jr.rank().over("user"), "order_by="),
        (lambda: jr.Sum("n").over("user", order_by="time"), "cum_sum()"),
        (lambda: jr.row_number().over(order_by="a", descending=[True, False]), "one item for each"),
        (lambda: ROWS.sort(NUMBER), "first write with_columns("),
        (lambda: ROWS.aggregate(x=jr.Max(NUMBER)).schema, "first write with_columns("),
        (lambda: ROWS.select(x=c("user").cum_sum().over()).schema, "needs numbers"),
        (lambda: ROWS.select(x=jr.Count().over("usr")).schema, "did you mean 'user'"),
        (lambda: ROWS.with_row_index("n").schema, "pass another name"),
    ],
)
def test_mistake_names_the_fix(mistake: Callable[[], object], advice: str) -> None:
    with pytest.raises(jr.SpecError, match=re.escape(advice)):
        mistake()


@pytest.mark.parametrize("rows", [ROWS, ROWS.map(dict)], ids=["table", "records"])
@pytest.mark.parametrize("mistake", [NUMBER + c("typo"), jr.row_number().over("typo")], ids=["after", "before"])
def test_missing_column_error_lists_no_temporary_column(rows: Rows, mistake: jr.Expression) -> None:
    with pytest.raises((jr.SpecError, jr.TaskError), match="'user', 'time', 'n'") as raised:
        rows.with_columns(next=c("n") + 1, x=mistake).collect(inline=True)

    assert "() #" not in str(raised.value)


@pytest.mark.parametrize("has_schema", [True, False])
def test_row_index_counts_across_tasks(has_schema: bool) -> None:
    items = [{"n": n} for n in range(20)]
    rows = jr.from_arrow(pa.Table.from_pylist(items)) if has_schema else jr.from_items(items)
    indexed = rows.filter(c("n") > 4).union(rows).with_row_index().filter(c("n") == 19)

    assert shuffles(indexed) == 1  # Only the counts are gathered.
    assert indexed.collect(inline=True, mappers=3) == [{"index": 14, "n": 19}, {"index": 34, "n": 19}]


@pytest.mark.parametrize("step", [lambda rows: rows.with_columns(x=NUMBER), lambda rows: rows.with_row_index("x")])
def test_incremental_load_needs_per_run(step: Callable[[Rows], Rows], tmp_path: Path) -> None:
    pytest.importorskip("deltalake")
    landing = tmp_path / "landing"
    landing.mkdir()
    (landing / "1.csv").write_text("user,time\na,1\n")
    rows = step(jr.read_csv(landing, incremental=True))

    with pytest.raises(jr.SpecError, match=r"(window|with_row_index).* only the rows of one run.*per_run=True"):
        rows.write_delta(tmp_path / "table", mode="append", inline=True)

    # Later runs find no file, and then an empty one.
    for night in range(3):
        rows.write_delta(tmp_path / "table", mode="append", inline=True, per_run=True)
        if night == 1:
            (landing / "2.csv").touch()
    assert jr.read_delta(tmp_path / "table").count() == 1


def test_values_without_a_schema_are_summed_in_the_common_type_of_all_tasks() -> None:
    def window(function: Any, *values: object) -> list[object]:
        rows = jr.from_items([{"v": value} for value in values]).select(x=function.over())
        return [row["x"] for row in rows.collect(inline=True, mappers=3)]

    assert repr(window(c("v").cum_sum(), 1, None, 2.5)) == "[1.0, 1.0, 3.5]"
    assert str(window(jr.Sum("v"), Decimal("1.50"), Decimal("2.1"))[0]) == "3.60"
    assert window(jr.Count("v"), {1}, None, "x") == [2, 2, 2]
    assert window(jr.Max("v"), None) == [None]
    with pytest.raises(jr.TaskError, match="int64, string; cast"):
        window(jr.Max("v"), 1, "x")
    with pytest.raises(jr.TaskError, match=r'Sum.*"v"'):
        window(jr.Sum("v"), "x")
    with pytest.raises(jr.TaskError, match="no record has the field 'w'"):
        window(jr.Sum("w"), 1)


def test_window_in_a_filter_does_not_change_the_class_of_records() -> None:
    row = make_dataclass("Row", ["k"])(1)
    is_first = jr.row_number().over("k") == 1
    with pytest.raises(jr.TaskError, match="into dicts"):
        jr.from_items([row]).filter(is_first).collect(inline=True)

    rows = jr.from_items([row] * 2).with_columns(n=0).filter(is_first)
    assert rows.collect(inline=True) == [{"k": 1, "n": 0}]
