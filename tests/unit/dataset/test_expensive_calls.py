"""The batches and tasks that a model gets, and the calls that a limit saves."""

import asyncio
import gc
import json
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.client.remote import handle
from jobrunner.dataset.lowering import spreading
from jobrunner.engine.planner import file_cuts

NUMBERS = pa.table({"id": range(1000)})


def size_of(batch: pa.RecordBatch) -> dict[str, list[int]]:
    return {"size": [len(batch)], "first": [batch["id"][0].as_py()]}


def with_gaps(batch: pa.RecordBatch) -> dict[str, object]:
    return {"id": batch["id"], "note": [None if batch["id"][0].as_py() % 2 else "even"] * len(batch)}


@pytest.mark.parametrize("function", [with_gaps, lambda batch: batch])
def test_small_batches_are_joined_in_order(function) -> None:
    sizes = jr.from_arrow(NUMBERS).map_batches(function, 7).map_batches(size_of, 300).collect(inline=True, mappers=1)
    assert [(row["first"], row["size"]) for row in sizes] == [(0, 300), (300, 300), (600, 300), (900, 100)]


def logged(log: Path, rows):
    with log.open("a") as file:
        file.write("." * len(rows))
    return rows


@pytest.mark.parametrize("method", ["map", "map_batches"])
def test_limit_saves_the_calls_of_a_function_with_a_schema(method: str, tmp_path: Path) -> None:
    rows = getattr(jr.from_arrow(NUMBERS), method)(partial(logged, tmp_path / "log"), schema=NUMBERS.schema)
    assert rows.filter(jr.col("id") % 2 == 0).take(3, inline=True, mappers=1) == [{"id": 0}, {"id": 2}, {"id": 4}]
    assert (tmp_path / "log").stat().st_size == 7


class Constructed:
    def __init__(self) -> None:
        self.weights = [1, 2]

    def __call__(self, row):
        return row


class Model:
    def setup_slot(self) -> None:
        pass

    def __call__(self, row):
        return row


@pytest.mark.parametrize("shuffle", ["distinct", "sort"])
@pytest.mark.parametrize("rows", [jr.from_arrow(NUMBERS), jr.from_items(NUMBERS.to_pylist())])
def test_model_after_a_shuffle_gets_ten_tasks_for_each_slot(rows: jr.Dataset, shuffle: str, tmp_path: Path) -> None:
    result = getattr(rows, shuffle)("id").map(Model).write_json(tmp_path / "out", inline=True, slots=2)
    assert result.status.stages[-1].tasks == 20
    ids = [row["id"] for row in jr.open_output(tmp_path / "out")]
    assert (ids if shuffle == "sort" else sorted(ids)) == list(range(1000))


def test_slow_constructor_is_reported(tmp_path: Path) -> None:
    status = jr.from_arrow(NUMBERS).map(Constructed).write_json(tmp_path / "out", inline=True, mappers=2).status
    [stage] = status.stages
    for setup_s, is_reported in [(6.0, True), (2.0, False)]:
        function = replace(stage.functions[0], seconds=10.0, setup_seconds=setup_s)
        warnings = handle.job_warnings(replace(status, stages=[replace(stage, functions=(function,))]))
        assert any("Constructed" in line and "setup_slot()" in line for line in warnings) == is_reported


def drop_coroutine_in_cycle(record: object = None) -> None:
    cycle: list[object] = [asyncio.sleep(0)]
    cycle.append(cycle)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_only_the_jobs_own_unawaited_coroutines_fail_it() -> None:
    numbers = jr.from_items([1])
    gc.disable()
    try:
        drop_coroutine_in_cycle()
        assert numbers.map(lambda _: gc.collect()).count(inline=True) == 1
        with pytest.raises(jr.TaskError, match="never awaited, so"):
            numbers.map(drop_coroutine_in_cycle).map(lambda _: gc.collect()).count(inline=True)
    finally:
        gc.enable()


def test_kept_row_keeps_its_small_fields(tmp_path: Path) -> None:
    values = [None, np.arange(1536.0), b"page" * 20_000, range(3)]
    rows = jr.from_items([{"value": value, "id": np.int64(id)} for id, value in enumerate(values)])
    rows.map(lambda row: {"id": [0][row["id"]]}, on_error="keep").write_json(tmp_path / "out", inline=True, mappers=1)

    kept = list(jr.open_output(tmp_path / "out", name="bad_records"))
    assert [(bad["record"]["id"], bad["is_cut"]) for bad in kept] == [(1, False), (2, True), (3, True)]
    assert kept[0]["record"]["value"] == list(range(1536))
    assert len(kept[1]["record"]["value"]) < 65_536


@pytest.mark.parametrize("option", ["concurrency", "rate_limit", "retries", "timeout", "gpus"])
def test_options_of_expensive_calls_give_small_tasks(option: str, tmp_path: Path) -> None:
    options = {option: 1e6 if option == "rate_limit" else 1}
    from_dataset = jr.from_items(range(40)).map(lambda id: {"id": id}, **options).to_job("jsonl")
    plain = jr.Job(inputs=[jr.Input.from_items(range(40), map=lambda id: [(id, 1)])], **options)
    for job in (from_dataset, plain):
        result = job.run(output=tmp_path / "out", mode="overwrite", inline=True, slots=1)
        assert result.status.stages[0].tasks == 10


class OneSplit(jr.InputFormat):
    def splits(self, urls, context):
        yield jr.InputSplit("all")

    def read_split(self, split, context):
        yield from NUMBERS[:40].to_pylist()


FIRST = jr.from_arrow(NUMBERS[:40])
OTHERS = jr.from_arrow(NUMBERS[40:])
IN_FEW_TASKS = {
    "limit of rows": lambda: jr.from_arrow(NUMBERS).limit(40),
    "limit of records": lambda: jr.from_items(NUMBERS.to_pylist()).limit(40),
    "new rows": lambda: jr.from_arrow(NUMBERS).skip_existing(OTHERS, on="id"),
    "new records": lambda: jr.from_items(NUMBERS.to_pylist()).skip_existing(OTHERS, on="id"),
    "window": lambda: FIRST.with_columns(id=40 - jr.row_number().over(order_by="id", descending=True)),
    "stored batches": lambda: FIRST.map_batches(lambda batch: batch).materialize(inline=True, mappers=1),
}


@pytest.mark.parametrize("name", IN_FEW_TASKS)
def test_rows_are_spread_in_order_before_expensive_calls(name: str) -> None:
    placed = IN_FEW_TASKS[name]().select("id").map(lambda row: (row["id"], jr.task().partition), retries=1)
    ids, tasks = zip(*placed.collect(inline=True, slots=1), strict=True)
    assert ids == tuple(range(40))
    assert len(set(tasks)) == 10
    assert placed.take(9, inline=True, slots=1) == [(id, 0) for id in range(9)]


def test_records_of_a_custom_format_stay_in_their_task() -> None:
    placed = jr.read("all", OneSplit()).map(lambda _: jr.task().partition, retries=1)
    assert set(placed.collect(inline=True, slots=1)) == {0}


def test_large_document_is_spread_and_keeps_its_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (spreading, file_cuts):
        monkeypatch.setattr(module, "RECORD_SPLIT_BYTES_MAX", 100)
    path = tmp_path / "all.json"
    path.write_text(json.dumps(NUMBERS[:40].to_pylist(), indent=1))

    for schema in (None, NUMBERS.schema):
        rows = jr.read_json(path, schema=schema)
        places = rows.map(lambda row: (jr.task().split.path, jr.task().partition), retries=1)
        assert set(places.collect(inline=True, slots=1)) == {(str(path), task) for task in range(10)}


def test_window_after_spread_rows_sees_all_of_them() -> None:
    first = FIRST.with_columns(a=jr.row_number().over(order_by="id"))
    second = first.with_columns(b=jr.row_number().over(order_by="id"))
    rows = second.union(first.map(dict, retries=1)).collect(inline=True, slots=1)
    assert [row["b"] for row in rows[:40]] == list(range(1, 41))
