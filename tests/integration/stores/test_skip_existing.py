"""One program for new input, failed rows and a fixed function, with each kind of table."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

import jobrunner as jr
from tests.support.stores.postgres import postgres

Table = tuple[jr.Dataset, Callable[..., jr.JobResult]]


@pytest.fixture(params=["delta", "iceberg", "sqlite", pytest.param("postgresql", marks=pytest.mark.extended)])
def table(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Table]:
    if request.param == "delta":
        yield jr.read_delta(tmp_path / "done"), partial(jr.Dataset.write_delta, url=tmp_path / "done")
    elif request.param == "iceberg":
        place = {"table": "lake.done", "catalog": tmp_path}
        yield jr.read_iceberg(**place), partial(jr.Dataset.write_iceberg, **place)
    else:
        with ExitStack() as stack:
            url = f"sqlite:///{tmp_path}/db" if request.param == "sqlite" else stack.enter_context(postgres()).url
            yield jr.read_database(url, "done"), partial(jr.Dataset.write_database, url=url, table="done")


def label(bad: tuple[int, ...], row: dict[str, int]) -> dict[str, int]:
    jr.counter("calls").add()
    assert row["id"] not in bad
    return row


@pytest.mark.parametrize("mode", [{"mode": "append"}, {"mode": "merge", "on": "id"}], ids=["append", "merge"])
def test_only_new_and_failed_rows_are_processed(table: Table, mode, caplog: pytest.LogCaptureFixture) -> None:
    done, write = table

    def calls(count: int, *bad: int) -> int:
        todo = jr.from_items([{"id": id} for id in range(count)]).skip_existing(done.select("id"), on="id")
        labels = todo.map(partial(label, bad), on_error="skip", schema={"id": "int64"})
        result = write(labels, max_error_rate=1, inline=True, **mode)
        return result.counters.get("calls", 0)

    assert calls(1, 0) == 1
    assert "does not exist yet" in caplog.text
    assert [calls(5, 3), calls(5, 3), calls(7), calls(7)] == [5, 1, 3, 0]
    assert done.sort("id").collect(inline=True) == [{"id": id} for id in range(7)]


def test_each_run_of_a_job_looks_for_the_table(tmp_path: Path) -> None:
    (tmp_path / "in.csv").write_text("id\n1\n2\n")
    todo = jr.read_csv(tmp_path / "in.csv").skip_existing(tmp_path / "done", on="id")
    assert (todo.count(), todo.take(1), todo.schema.names) == (2, [{"id": 1}], ["id"])

    job = todo.to_job(jr.Delta(mode="append"))
    assert [job.run(output=tmp_path / "done", inline=True).report.rows_inserted for _ in range(2)] == [2, 0]
    assert "skip_existing" in todo.filter(jr.col("id") > 0).explain()


def test_only_a_write_that_adds_rows_may_fail_all_calls(tmp_path: Path) -> None:
    rows = jr.from_items([{"id": 1}])
    rows.write_delta(tmp_path / "done", inline=True)
    failing = rows.map(partial(label, (1,)), on_error="keep")

    failing.write_delta(tmp_path / "done", mode="append", max_error_rate=1, masters=1)
    failing.write_delta(tmp_path / "done", mode="merge", on="id", max_error_rate=1, inline=True)
    with pytest.raises(jr.TaskError, match="no call succeeded"):
        failing.write_delta(tmp_path / "done", mode="overwrite", max_error_rate=1, inline=True)
    assert jr.read_delta(tmp_path / "done").count() == 1


def test_second_incremental_load_has_the_types_of_the_first(tmp_path: Path) -> None:
    for id, price in enumerate(["1.5", "7"]):
        path = tmp_path / f"{id}.csv"
        path.write_text(f"id,price\n{id},{price}\n")
        os.utime(path, (1e9, 1e9))
        todo = jr.read_csv(path, incremental=True).skip_existing(tmp_path / "done", on="id")
        labels = todo.select("id", cost=jr.col("price") * 2).map(lambda row: row | {"cost": str(row["cost"])})
        labels.write_delta(tmp_path / "done", mode="append", inline=True)

    assert {row["cost"] for row in jr.read_delta(tmp_path / "done").collect()} == {"3.0", "14.0"}


def test_directory_of_other_files_is_not_a_missing_table(tmp_path: Path) -> None:
    rows = jr.from_items([{"id": 1}])
    rows.write_parquet(tmp_path / "done", inline=True)

    with pytest.raises(jr.SpecError, match=r"^skip_existing: .* neither a Delta table nor empty .*read_parquet"):
        rows.skip_existing(tmp_path / "done", on="id").count(inline=True)
    assert rows.skip_existing(jr.read_parquet(tmp_path / "done"), on="id").count(inline=True) == 0
