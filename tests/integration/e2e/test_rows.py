"""Rows, partitions and named outputs on a real cluster, and as other programs read them."""

import json
import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from datetime import date
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.commit.reader import verify_output
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES
from tests.support.clusters.stored_files import files_containing
from tests.support.inline.local_jobs import run_locally

TEXTS = ["plain", "a b", "a/b", "a=b", "100%", "%41", "a+b", "größe", "日本", "a.b", "a_b", "~", "'\"", "a\tb\n"]
TEXTS += ["null", "*?[#:\\"]
ROWS = [
    {"id": number, "day": date(2026, 1, 1 + number % 2), "year": -number % 3, "shop": text, "price": number / 2}
    for number, text in enumerate(TEXTS * 2)
]
EXPECTED = [row | {"day": str(row["day"])} for row in ROWS]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=1, workers=1, slots=1, settings=LONG_LEASES | {"input.split_files_max": 1}) as made:
        yield made


def submit(cluster: LocalCluster, directory: Path, tasks: list[list[Any]], format: Any, **options: Any) -> Any:
    """Submit a job in which task N yields `tasks[N]`. With one slot, the tasks run in order."""
    (directory / "in").mkdir(exist_ok=True)
    for number in range(len(tasks)):
        (directory / "in" / str(number)).write_text(f"{number}\n")

    def convert(line: str) -> list[Any]:
        jr.counter("tasks").add()
        jr.named_output("first").write(tasks[int(line)][0] if line == "1" else {"task": line})
        return tasks[int(line)]

    job = jr.Job(map=convert, output_format=format, outputs={"first": "parquet"})
    return cluster.client.submit(job, input=directory / "in", output=directory / "out", **options)


def test_masters_rerun_tasks_until_each_output_has_one_schema(cluster: LocalCluster, tmp_path: Path) -> None:
    tasks = [[], [{"k": 1, "a": 1}], [{"k": 2, "a": 0.5, "b": "x"}]]
    assert submit(cluster, tmp_path, tasks, jr.Parquet(partition_by="k")).wait().counters["tasks"] == 3
    for name, files in (("main", 2), ("first", 3)):
        schemas = [pq.read_schema(part) for part in (tmp_path / "out" / name).rglob("*.parquet")]
        assert (len(schemas), len(set(schemas))) == (files, 1)
    assert list(jr.open_output(tmp_path / "out")) == [{"k": 1, "a": 1, "b": None}, tasks[2][0]]
    with pytest.raises(jr.TaskError, match=r"drop the partition main/k=2/.*overwrite_all"):
        submit(cluster, tmp_path, [[], *tasks[1:2] * 2], jr.Parquet(partition_by="k"), mode="overwrite").wait()
    assert len(list(jr.open_output(tmp_path / "out"))) == 2 and verify_output(str(tmp_path / "out")).ok


@pytest.mark.parametrize(
    ("first", "format", "message"),
    [(("a", 1), "jsonl", "map function .*convert.*either rows or"), ({"a": "x"}, "parquet", "field 'a' has values of")],
)
@pytest.mark.extended
def test_tasks_that_disagree_fail_the_job(
    cluster: LocalCluster, tmp_path: Path, first: Any, format: str, message: str
) -> None:
    with pytest.raises(jr.TaskError, match=message):
        submit(cluster, tmp_path, [[first], [{"a": 1}]], format).wait()
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("values", [600, pytest.param(10_000, marks=pytest.mark.extended)])
@pytest.mark.extended
def test_many_partitions_need_few_descriptors_and_no_log_space(
    cluster: LocalCluster, tmp_path: Path, values: int
) -> None:
    def spread(line: str) -> Iterator[dict[str, Any]]:
        resource.setrlimit(resource.RLIMIT_NOFILE, (100, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        return ({"k": f"value-{number % values}", "v": number} for number in range(10 * values))

    (tmp_path / "in").write_text("x\n")
    job = jr.Job(map=spread, output_format=jr.Parquet(partition_by="k"), memory="300MiB")
    handle = cluster.client.submit(job, input=tmp_path / "in", output=tmp_path / "out")
    handle.wait()
    report = verify_output(str(tmp_path / "out"))
    assert (report.problems, report.parts, report.records) == ([], values, 10 * values)
    masters = list(cluster.directory.glob("master-*"))
    assert any(files_containing(master, handle.id.encode()) for master in masters)
    assert not any(files_containing(master, b"k=value-") for master in masters)


def test_rows_print_as_json_lines_without_output(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text("import jobrunner\njob = jobrunner.Job(map=lambda line: [{'line': line, 'n': 1}])")
    (tmp_path / "in").write_text("a\nb\n")
    command = [sys.executable, "-m", "jobrunner", "run", "job.py", "in", "--masters", "1"]
    printed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert printed == '{"line": "a", "n": 1}\n{"line": "b", "n": 1}\n'


@pytest.fixture(scope="module")
def tables(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The same rows without and with partitions. One of the three tasks has no rows."""
    directory, tasks = tmp_path_factory.mktemp("tables"), [[], ROWS[:20], ROWS[20:]]
    formats = {"flat": jr.Parquet(), "partitioned": jr.Parquet(partition_by=["day", "year", "shop"])}
    jobs = {name: jr.Job(map=lambda line: tasks[int(line)], output_format=format) for name, format in formats.items()}
    return {name: run_locally(job, directory, ["0", "1", "2"], name).url for name, job in jobs.items()}


def normalized(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Readers guess the types of partition columns differently."""
    return sorted((row | {"day": str(row["day"]), "year": int(row["year"])} for row in rows), key=lambda row: row["id"])


@pytest.mark.parametrize("name", ["flat", "partitioned"])
def test_duckdb_polars_and_pandas_read_the_same_rows(tables: dict[str, str], name: str) -> None:
    # At the top, the workers of this module's jobs would import them too.
    import duckdb
    import pandas as pd
    import polars as pl

    parts = f"{tables[name]}/**/*.parquet"
    assert normalized(duckdb.sql(f"from read_parquet('{parts}')").pl().to_dicts()) == EXPECTED
    assert normalized(pl.read_parquet(parts, hive_partitioning=True).to_dicts()) == EXPECTED
    assert normalized(pd.read_parquet(tables[name]).to_dict("records")) == EXPECTED


READERS = {
    "ray": "import ray; ray.init('local', num_cpus=2, include_dashboard=False)\n"
    "read = lambda url: ray.data.read_parquet(url).take_all()",
    "spark": "from pyspark.sql import SparkSession; spark = SparkSession.builder.master('local[1]').getOrCreate()\n"
    "read = lambda url: [row.asDict() for row in spark.read.parquet(url).collect()]",
}


@pytest.mark.extended
@pytest.mark.parametrize("reader", READERS)
def test_spark_and_ray_data_read_the_directory_as_it_is(tables: dict[str, str], reader: str, tmp_path: Path) -> None:
    python = os.environ.get("JOBRUNNER_SPARK_PYTHON") if reader == "spark" else sys.executable
    if python is None:
        pytest.skip("set JOBRUNNER_SPARK_PYTHON to a Python that has PySpark")
    code = f"{READERS[reader]}\nimport json, sys; json.dump([*map(read, sys.argv[1:])], open('rows', 'w'), default=str)"
    subprocess.run(
        [python, "-c", code, *tables.values()], cwd=tmp_path, env=os.environ | {"LC_ALL": "C.UTF-8"}, check=True
    )
    assert list(map(normalized, json.loads((tmp_path / "rows").read_text()))) == [EXPECTED] * 2
