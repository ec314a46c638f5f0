"""A query that opens only some partitions has the result that it would have after opening all."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.dataset.plan.schemas import resolve

DAY = jr.col("day")
SHOPS = jr.from_arrow(pa.table({"n": [1, 2], "shop": ["a", "b"]}))


def write(path: Path, **columns: object) -> None:
    path.parent.mkdir(exist_ok=True)
    pq.write_table(pa.table({name: [value] for name, value in columns.items()}), path, store_schema=False)


@pytest.mark.parametrize(
    ("query", "rows", "unopened"),
    [
        (lambda sales: sales.filter(DAY == 1).select("n"), [{"n": 1}], 1),
        (lambda sales: sales.select("n", d=DAY).filter(jr.col("d") > 1), [{"n": 2, "d": 2}], 1),
        (lambda sales: sales.join(SHOPS, on="n").filter(DAY == 2).aggregate(n=jr.Count()), [{"n": 1}], 1),
        (lambda sales: sales.groupby("day").aggregate(n=jr.Sum("n")).filter(DAY == 2), [{"day": 2, "n": 2}], 1),
        (lambda sales: sales.aggregate(day=jr.Sum("n")).filter(DAY > 1), [{"day": 3}], 0),
        (lambda sales: sales.distinct(jr.col("n") > 0).filter(DAY == 2).select("n"), [], 0),
        (lambda sales: sales.with_columns(day=DAY + 1).filter(DAY == 2).select("n"), [{"n": 1}], 0),
        (lambda sales: sales.limit(1).filter(DAY == 2).select("n"), [], 0),
        (lambda sales: sales.filter((DAY == 1) | (jr.col("n") == 2)).select("n"), [{"n": 1}, {"n": 2}], 0),
        (lambda sales: sales.filter(DAY == 1).union(sales).aggregate(n=jr.Sum("n")), [{"n": 4}], 0),
        (lambda sales: sales.filter(DAY == 1).select("tax"), [{"tax": None}], 0),
        (lambda sales: sales.filter(DAY == 1).select("at"), [{"at": {"x": 1, "y": None}}], 0),
        (lambda sales: sales.filter(DAY == 3).select("n"), [], 0),
    ],
)
def test_partitions_stay_unopened_only_if_that_changes_nothing(
    tmp_path: Path, query: Callable[[Any], Any], rows: list[object], unopened: int
) -> None:
    write(tmp_path / "day=1/a.parquet", n=1, at={"x": 1})
    write(tmp_path / "day=2/a.parquet", n=2, at={"x": 1, "y": 2}, tax=5)
    dataset = query(jr.read_parquet(tmp_path))
    assert dataset.collect() == rows
    assert sum(scan.unopened_files for scan in resolve(dataset._node).scans.values()) == unopened


def test_column_in_the_files_overrides_the_directory(tmp_path: Path) -> None:
    write(tmp_path / "day=1/a.parquet", day=2, n=1)
    write(tmp_path / "day=2/a.parquet", day=2, n=2)
    assert jr.read_parquet(tmp_path).filter(DAY == 2).count() == 2


def test_condition_of_the_wrong_type_is_refused(tmp_path: Path) -> None:
    write(tmp_path / "day=1/a.parquet", n=1)
    with pytest.raises(jr.SpecError, match="filter"):
        jr.read_parquet(tmp_path).filter(DAY.str.starts_with("1")).count()


def test_lists_that_differ_only_in_name_are_two_columns(tmp_path: Path) -> None:
    write(tmp_path / "a.parquet", a=[1])
    write(tmp_path / "b.parquet", b=[2])
    assert jr.read_parquet(tmp_path, columns=["a", "b"]).collect() == [{"a": [1], "b": None}, {"a": None, "b": [2]}]


def test_names_after_a_join_refer_to_the_same_side(tmp_path: Path) -> None:
    write(tmp_path / "day=1/a.parquet", n=1)
    write(tmp_path / "day=2/a.parquet", n=2, shop="own")
    sales = jr.read_parquet(tmp_path)
    openings = SHOPS.select("n", day=jr.lit(1))
    for without_day in (jr.read_parquet(tmp_path, columns=["n"]), sales.drop("day"), sales.rename({"day": "sold"})):
        assert without_day.join(openings, on="n").filter(DAY == 1).count() == 2
    assert sales.filter(DAY == 1).join(SHOPS, on="n", suffix="_right").select("shop").collect() == [{"shop": None}]
