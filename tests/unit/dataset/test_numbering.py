"""What numbering rows stores and reads."""

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr

ROWS = [{"id": id, "text": f"row {id}"} for id in range(3000)]
IS_KEPT = jr.col("id") % 3 > 0


def sampled_in_memory(rows: list[dict[str, object]]) -> list[dict[str, object]]:
    return jr.from_items(rows).sample(0.1, seed=3).collect(inline=True, mappers=1)


@pytest.mark.parametrize("format", ["parquet", "csv", "json", pytest.param("delta", marks=pytest.mark.extended)])
def test_sample_of_files_stores_only_counts(format: str, tmp_path: Path) -> None:
    getattr(jr.from_items(ROWS), f"write_{format}")(tmp_path / "in", inline=True, mappers=2)
    rows = getattr(jr, f"read_{format}")(tmp_path / "in")
    rows = rows.filter(IS_KEPT).union(rows) if format == "parquet" else rows.filter(IS_KEPT)

    status = rows.sample(0.1, seed=3).write_json(tmp_path / "out", inline=True, mappers=7).status
    assert list(jr.open_output(tmp_path / "out")) == sampled_in_memory(rows.collect(inline=True))
    assert max(stage.rows or 0 for stage in status.stages) < 500


@pytest.mark.parametrize("reducers", [5, 1])
def test_shuffle_of_files_stores_rows_once_and_keeps_the_order_of_its_seed(reducers: int, tmp_path: Path) -> None:
    pq.write_table(pa.Table.from_pylist(ROWS), tmp_path / "in", row_group_size=700)
    rows = jr.read_parquet(tmp_path / "in").filter(IS_KEPT)
    expected = jr.from_items(rows.collect(inline=True)).shuffle(seed=3).collect(inline=True, mappers=1, reducers=1)

    status = rows.shuffle(seed=3).write_json(tmp_path / "out", inline=True, mappers=4, reducers=reducers).status

    assert list(jr.open_output(tmp_path / "out")) == expected
    assert [stage.rows for stage in status.stages[:-1]].count(len(expected)) == 1
    sizes = [len(part.read_text().splitlines()) for part in (tmp_path / "out").glob("part-*")]
    assert min(sizes) > 0.8 * len(expected) / reducers


def test_row_index_of_files_stores_only_counts(tmp_path: Path) -> None:
    pq.write_table(pa.Table.from_pylist(ROWS), tmp_path / "in", row_group_size=700)
    indexed = jr.read_parquet(tmp_path / "in").filter(IS_KEPT).with_row_index()

    status = indexed.write_json(tmp_path / "out", inline=True, mappers=4).status

    kept = [row for row in ROWS if row["id"] % 3]
    assert list(jr.open_output(tmp_path / "out")) == [{"index": index, **row} for index, row in enumerate(kept)]
    assert max(stage.rows or 0 for stage in status.stages[:-1]) < 10


def test_row_index_parses_text_only_once(tmp_path: Path) -> None:
    jr.from_items(ROWS).write_csv(tmp_path / "in", inline=True)
    assert jr.read_csv(tmp_path / "in").with_row_index().explain().count("read_csv(") == 1


def test_count_gets_the_splits_that_a_later_function_needs(tmp_path: Path) -> None:
    pq.write_table(pa.Table.from_pylist(ROWS), tmp_path / "in", row_group_size=700)
    sample = jr.read_parquet(tmp_path / "in").sample(0.1, seed=3).map(dict, retries=1)

    status = sample.write_json(tmp_path / "out", inline=True, slots=1).status
    assert [stage.tasks for stage in status.stages] == [10, 1, 10]
    assert list(jr.open_output(tmp_path / "out")) == sampled_in_memory(ROWS)


def test_sample_reports_each_record_once(tmp_path: Path) -> None:
    (tmp_path / "in").write_text("\n".join([json.dumps(ROWS[0]), "{broken", *map(json.dumps, ROWS[1:])]))
    sample = jr.read_json(tmp_path / "in", on_error="keep").sample(0.1, seed=3)

    status = sample.write_json(tmp_path / "out", inline=True, mappers=3).status
    assert list(jr.open_output(tmp_path / "out")) == sampled_in_memory(ROWS)
    assert [bad["line"] for bad in jr.open_output(tmp_path / "out", name="bad_records")] == [2]
    assert status.counters["input.records"] == len(ROWS)


def test_sample_calls_no_function_twice(tmp_path: Path) -> None:
    def logged(line: str) -> str:
        with (tmp_path / "log").open("a") as log:
            log.write(".")
        return line

    (tmp_path / "in").write_text("line\n" * 20)
    assert jr.read_text(tmp_path / "in").map(logged).sample(1).count(inline=True) == 20
    assert (tmp_path / "log").stat().st_size == 20


@pytest.mark.parametrize("rows", [jr.from_items(ROWS), jr.from_arrow(pa.Table.from_pylist(ROWS))])
def test_one_task_gathers_the_counts(rows: jr.Dataset, tmp_path: Path) -> None:
    stages = rows.with_row_index("n").write_json(tmp_path / "out", inline=True, mappers=5).status.stages
    tasks = {stage.name: stage.tasks for stage in stages}
    assert [tasks[edge.source] for edge in stages[-1].edges] == [5, 1]
    assert [row["n"] for row in jr.open_output(tmp_path / "out")] == list(range(len(ROWS)))
