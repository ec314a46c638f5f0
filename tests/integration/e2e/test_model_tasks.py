"""The tasks that feed a model are sized by rows: whole batches, and never so many that they fill the disk."""

import gzip
import json
from collections import Counter

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.engine.planner.model_tasks import ModelInput
from jobrunner.testing.local import LocalCluster

ROWS = 1_000
BATCH = 64


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(masters=1, workers=1, slots=2, settings={"worker.gpus": "0"}) as cluster:
        yield cluster


def decode(record):
    return {"id": int(record.read()) if hasattr(record, "read") else int(record["id"])}


def model(batch):
    return batch | {"size": [len(batch["id"])] * len(batch["id"])}


def source(kind, directory, rows):
    table = pa.table({"id": range(rows)})
    directory.mkdir()
    if kind == "items":
        return jr.from_items(table.to_pylist())
    if kind == "arrow":
        return jr.from_arrow(table)
    if kind == "files":
        for number in range(rows):
            (directory / f"{number:05}").write_text(str(number))
        return jr.read_files(directory)
    if kind == "delta":
        jr.from_arrow(table).write_delta(directory / "table", inline=True)
        return jr.read_delta(directory / "table")
    if kind == "parquet":
        for number, (start, end) in enumerate([(0, 7), (7, 7), (7, rows // 3), (rows // 3, rows)]):
            pq.write_table(table[start:end], directory / f"{number}.parquet", row_group_size=100)
        return jr.read_parquet(directory)

    text = "".join(json.dumps({"id": f"{number:06}"}) + "\n" for number in range(rows)).encode()
    (directory / f"urls.{kind}").write_bytes(gzip.compress(text) if kind.endswith("gz") else text)
    return jr.read_json(directory)


def scored(rows):
    return rows.map(decode).map_batches(model, BATCH, batch_format="numpy", gpus=1)


def model_tasks(cluster, dataset, tmp_path, **options):
    """Return the number of tasks that the model gets, without running them."""
    handle = cluster.client.submit(dataset.to_job("jsonl"), output=tmp_path / "out", **options)
    tasks = handle.status().stages[-1].tasks
    handle.kill()
    return tasks


@pytest.mark.parametrize("kind", ["items", "arrow", "files", "parquet"])
def test_only_the_last_batch_is_not_full(cluster, tmp_path, kind):
    job = scored(source(kind, tmp_path / "in", ROWS)).to_job("jsonl")
    cluster.client.submit(job, output=tmp_path / "out").wait(120)

    rows = list(jr.open_output(tmp_path / "out"))
    assert [row["id"] for row in rows] == list(range(ROWS))
    assert Counter(row["size"] for row in rows) == {BATCH: 960, 40: 40}


@pytest.mark.parametrize("kind", ["items", "parquet", "delta", "jsonl", "jsonl.gz", "filtered"])
def test_task_of_a_large_input_has_about_a_thousand_rows(cluster, tmp_path, kind):
    rows = source(kind.replace("filtered", "parquet"), tmp_path / "in", 50 * 1_024)
    if kind == "filtered":
        rows = rows.filter(jr.col("id") % 10 != 0)
    assert 50 <= model_tasks(cluster, scored(rows), tmp_path) <= 55


def test_mappers_decides(cluster, tmp_path):
    assert model_tasks(cluster, scored(source("parquet", tmp_path / "in", ROWS)), tmp_path, mappers=3) == 3


def test_few_rows_that_become_many_keep_their_tasks(cluster, tmp_path):
    frames = jr.from_items(range(100)).flat_map(lambda video: [{"id": video}] * 1_000)
    assert model_tasks(cluster, scored(frames), tmp_path) == 20


@pytest.mark.parametrize(
    ("rows", "task_rows"), [(0, 0), (1_000, 63), (10_000, 256), (100_000, 512), (10**7, 1_024), (10**9, 4_096)]
)
def test_rows_of_a_task(rows, task_rows):
    model = ModelInput(batch_rows=256, waits_on_disk=True)
    assert model.task_rows(rows, tasks=160, slots=16, tasks_max=250_000) == task_rows
