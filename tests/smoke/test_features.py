"""Datasets, tables, databases and resuming, each once and on a real cluster."""

import json
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path

import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.testing import LocalCluster

SALES = "product,cents\ntea,300\npot,2000\ntea,450\ncup,0\nmug,700\n"
PRODUCTS = [
    {"product": "tea", "category": "food"},
    {"product": "pot", "category": "kitchen"},
    {"product": "cup", "category": "kitchen"},
]


@pytest.fixture
def sales(tmp_path: Path) -> Path:
    path = tmp_path / "sales.csv"
    path.write_text(SALES)
    return path


def test_dataset_is_filtered_joined_aggregated_and_sorted(cluster: LocalCluster, sales: Path, tmp_path: Path) -> None:
    paid = jr.read_csv(sales).filter(jr.col("cents") > 0)
    joined = paid.join(jr.from_items(PRODUCTS), on="product")
    totals = joined.groupby("category").aggregate(cents=jr.Sum("cents"), sales=jr.Count())
    totals.sort("category").write_parquet(tmp_path / "out", cluster=cluster.directory)
    assert pq.read_table(tmp_path / "out").to_pylist() == [
        {"category": "food", "cents": 750, "sales": 2},
        {"category": "kitchen", "cents": 2000, "sales": 1},
    ]


def test_new_files_are_merged_into_a_table_once(cluster: LocalCluster, tmp_path: Path) -> None:
    pytest.importorskip("pyarrow", minversion="27")
    landing = tmp_path / "landing"
    landing.mkdir()
    table = tmp_path / "table"
    nights = [[{"id": 1, "stock": 5}, {"id": 2, "stock": 7}], [{"id": 2, "stock": 6}]]
    for night, rows in enumerate(nights):
        (landing / f"{night}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        new = jr.read_json(landing, incremental=True)
        result = new.write_delta(table, mode="merge", on="id", cluster=cluster.directory)
        assert result.status.stages[0].input_rows == len(rows)
    assert jr.read_delta(table).sort("id").collect(inline=True) == [{"id": 1, "stock": 5}, {"id": 2, "stock": 6}]


def test_repeated_job_appends_to_a_database_once(cluster: LocalCluster, sales: Path, tmp_path: Path) -> None:
    pytest.importorskip("pyarrow", minversion="27")
    path = tmp_path / "shop.db"
    for _ in range(2):
        rows = jr.read_csv(sales)
        rows.write_database(f"sqlite:///{path}", "sales", mode="append", job_id="monday", cluster=cluster.directory)
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("SELECT count(*), sum(cents) FROM sales").fetchall() == [(5, 3450)]


def test_checks_stop_the_commit_of_resumed_jobs_too(cluster: LocalCluster, sales: Path, tmp_path: Path) -> None:
    banned = tmp_path / "banned.csv"
    rows = jr.read_csv(sales)
    checks = {"allowed": rows.join(jr.read_csv(banned), on="product", how="semi")}
    write = partial(rows.write_json, tmp_path / "out", checks=checks, cluster=cluster.directory, resume=True)
    for product, min_rows, message in [("knife", 6, "min_rows"), ("tea", 5, "'allowed' found 2"), ("ax", 6, "5 rows")]:
        banned.write_text(f"product\n{product}\n")
        with pytest.raises(jr.TaskError, match=message):
            write(min_rows=min_rows)
        assert not (tmp_path / "out").exists()
    result = write(min_rows=5)
    assert result.report.rows_inserted == 5 and result.status.stages[0].reused


def test_resumed_job_reuses_the_work_before_its_bug(cluster: LocalCluster, sales: Path, tmp_path: Path) -> None:
    def crash(row: object) -> None:
        raise jr.NonRetryableError("a bug")

    totals = jr.read_csv(sales).groupby("product").aggregate(cents=jr.Sum("cents"))
    with pytest.raises(jr.TaskError, match="a bug"):
        totals.map(crash).write_json(tmp_path / "out", cluster=cluster.directory)
    result = totals.map(dict).write_json(tmp_path / "out", cluster=cluster.directory, resume=True)
    assert result.status.stages[0].reused == 1
    assert sorted(row["cents"] for row in jr.open_output(tmp_path / "out")) == [0, 700, 750, 2000]


def test_mistake_after_an_expensive_function_repeats_no_call(cluster: LocalCluster, tmp_path: Path) -> None:
    def ask(id: int) -> dict[str, int]:
        with (tmp_path / "calls").open("a") as calls:
            calls.write(".")
        return {"answer": id}

    answers = jr.from_items(range(4)).map(ask, expensive=True)
    with pytest.raises(jr.TaskError, match="anser"):
        answers.select("anser").write_json(tmp_path / "out", cluster=cluster.directory)
    answers.select("answer").write_csv(tmp_path / "out", cluster=cluster.directory, resume=True)
    assert (tmp_path / "calls").read_text() == "...."


def test_cache_is_filled_once(cluster: LocalCluster, sales: Path, tmp_path: Path) -> None:
    names = jr.read_csv(sales).select(name=jr.apply(str.title, "product", type="string", cache=tmp_path / "answers"))
    options = {"cluster": cluster.directory, "mode": "overwrite", "mappers": 2}
    assert [names.write_json(tmp_path / "out", **options).report.cache_calls for _ in range(2)] == [4, 0]
    assert [row["name"] for row in jr.open_output(tmp_path / "out")] == ["Tea", "Pot", "Tea", "Cup", "Mug"]
