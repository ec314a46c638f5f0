"""The less common forms of a dataset's operations."""

from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner import col

NUMBERS = pa.table({"n": [-3, 4]})


def test_reflected_operators_and_abs() -> None:
    rows = jr.from_arrow(NUMBERS).select(rest=7 % col("n"), size=abs(col("n")), is_large=False | (col("n") > 0))
    assert rows.collect(inline=True) == [
        {"rest": -2, "size": 3, "is_large": False},
        {"rest": 3, "size": 4, "is_large": True},
    ]


def test_expressions_are_hashed_by_identity() -> None:
    column = col("n")
    assert len({column, column, col("n")}) == 2


@pytest.mark.parametrize("result", [NUMBERS, NUMBERS.to_batches()[0]], ids=["table", "batch"])
def test_flat_map_may_return_arrow_data(result: pa.Table | pa.RecordBatch) -> None:
    assert jr.from_items([0]).flat_map(lambda _: result).collect(inline=True) == NUMBERS.to_pylist()


def test_filter_on_batches_refuses_numbers() -> None:
    rows = jr.from_arrow(NUMBERS).map_batches(lambda batch: batch)
    with pytest.raises(jr.TaskError, match=r"filter: .*int64"):
        rows.filter(col("n")).collect(inline=True)


def test_filter_cannot_add_rows() -> None:
    class Generous:
        def __call__(self, row: object) -> bool:
            return True

        def close(self) -> Iterator[object]:
            yield {"n": 5}

    with pytest.raises(jr.TaskError, match="a filter adds no rows"):
        jr.from_arrow(NUMBERS).filter(Generous).collect(inline=True)


def test_prompt_shows_plan_and_next_step() -> None:
    rows = jr.from_arrow(NUMBERS)
    assert "call aggregate()" in repr(rows.groupby("n"))
    plan = rows.explain()
    assert repr(plan) == str(plan)


@pytest.mark.parametrize("key", [jr.col("a") == jr.col("a"), ["a", (jr.col("a") + 1 < jr.col("b")) & jr.col("c")]])
def test_condition_is_not_a_join_key(key: jr.Expression) -> None:
    rows = jr.from_items([{"a": 1, "b": 2, "c": True}])
    with pytest.raises(jr.SpecError, match="right_on="):
        rows.join(rows, on=key)

    assert rows.join(rows, on=key, right_on=key, how="semi").count(inline=True) == 1
    assert rows.join(rows, on=jr.col("a") > 0, how="semi").count(inline=True) == 1


@pytest.mark.parametrize("schema", [{"id": "int64"}, None])
def test_shared_apply_runs_once_for_each_row_that_needs_it(schema: dict[str, str] | None, tmp_path: Path) -> None:
    def ask(value: int) -> int:
        jr.counter("calls").add()
        return -value

    score = jr.apply(ask, "id", type="int64")
    columns = {f"by{n}": jr.when(jr.col("id") % n == 0).then(score) for n in (2, 3)}
    rows = jr.from_items(range(12)).map(lambda id: {"id": id}, schema=schema).select(**columns)

    assert rows.write_parquet(tmp_path / "out", inline=True).counters["calls"] == 8
    assert list(jr.open_output(tmp_path / "out")) == [
        {f"by{n}": None if id % n else -id for n in (2, 3)} for id in range(12)
    ]


SCANNED_TWICE = {
    "sort": lambda rows: rows.sort("n"),
    "window": lambda rows: rows.with_columns(total=jr.Sum("n").over()),
    "sample": lambda rows: rows.sample(0.5),
    "self-join": lambda rows: rows.join(rows.filter(jr.col("n") < 10), on="n", how="left"),
    "union": lambda rows: rows.limit(1).union(rows, rows.filter(jr.col("n") > 90)).sort("n"),
}


@pytest.mark.parametrize("plan", SCANNED_TWICE)
def test_rows_read_counts_a_source_once(plan: str, tmp_path: Path) -> None:
    pq.write_table(pa.table({"n": range(100)}), tmp_path / "in", row_group_size=10)
    rows = SCANNED_TWICE[plan](jr.read_parquet(tmp_path / "in"))
    assert rows.write_parquet(tmp_path / "out", inline=True, mappers=2, reducers=2).report.rows_read == 100


@pytest.mark.parametrize("layout", ["row groups", "partitions", "delta"])
def test_rows_read_adds_up_separate_parts_of_a_source(layout: str, tmp_path: Path) -> None:
    table = pa.table({"day": [1] * 10 + [2] * 20 + [3] * 40, "n": range(70)})
    if layout == "delta":
        pytest.importorskip("deltalake").write_deltalake(tmp_path / "in", table, partition_by=["day"])
    elif layout == "partitions":
        pq.write_to_dataset(table, tmp_path / "in", partition_cols=["day"])
    else:
        pq.write_table(table, tmp_path / "in", row_group_size=10)

    rows = (jr.read_delta if layout == "delta" else jr.read_parquet)(tmp_path / "in")
    first, *others = (rows.filter(jr.col("day") == day) for day in (1, 2, 2))
    assert first.union(*others).write_parquet(tmp_path / "out", inline=True).report.rows_read == 30
