"""Slow and paid functions on a real cluster: they use all slots, and a late field repeats no call."""

import logging
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

import jobrunner as jr
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for

SLOTS = 2
ROWS = 200
LATE = ROWS - 3


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_for(tmp_path_factory.mktemp("paid"), SETTINGS, masters=1, workers=2, slots=SLOTS // 2) as running:
        yield running


def ask(log, id):
    with open(log, "a") as calls:
        calls.write(f"{id}\n")
    return {"id": id, "day": id % 2, "score": 0.5 if id == LATE else 1} | ({"warning": "late"} if id == LATE else {})


def written(writer, **options):
    def write(rows, folder, cluster):
        getattr(rows, writer)(folder / "out", cluster=cluster, **options)
        return list(jr.open_output(folder / "out"))

    return write


def written_to_sqlite(rows, folder, cluster):
    rows.write_database(f"sqlite:///{folder}/out.db", "answers", cluster=cluster)
    with closing(sqlite3.connect(folder / "out.db")) as database:
        database.row_factory = sqlite3.Row
        return list(map(dict, database.execute("select * from answers")))


WRITERS = {
    "parquet": written("write_parquet"),
    "partitioned": written("write_parquet", partition_by=["day"]),
    "csv": written("write_csv"),
    "delta": written("write_delta"),
    "sqlite": written_to_sqlite,
}


def check_late_field(cluster, folder, writer, log):
    rows = WRITERS[writer](jr.from_items(range(ROWS)).map(partial(ask, str(log)), retries=1), folder, cluster)
    assert sorted(int(row["id"]) for row in rows) == list(range(ROWS))
    assert [int(row["id"]) for row in rows if row["warning"]] == [LATE]
    assert sum(float(row["score"]) for row in rows) == ROWS - 0.5
    assert len(log.read_text().split()) == ROWS


@pytest.mark.parametrize("writer", WRITERS)
def test_late_field_repeats_no_call(cluster, tmp_path, writer):
    check_late_field(cluster, tmp_path, writer, tmp_path / "calls")


@pytest.mark.skipif(not Path("/dev/shm").is_dir(), reason="needs a second file system")
def test_late_field_repeats_no_call_if_the_output_is_on_another_file_system(cluster, tmp_path):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        check_late_field(cluster, Path(folder), "parquet", tmp_path / "calls")


def by_line(line):
    yield line, 1


def count(key, values):
    yield key, sum(values)


def test_both_functions_of_an_expensive_job_get_small_tasks(cluster, tmp_path):
    (tmp_path / "in.txt").write_text("".join(f"{number}\n" for number in range(ROWS)))
    job = jr.Job(map=by_line, reduce=count, expensive=True)
    result = job.run(input=tmp_path / "in.txt", output=tmp_path / "out", cluster=cluster)
    assert all(stage.tasks >= 5 * SLOTS for stage in result.status.stages if stage.name in ("map", "reduce"))
    assert len(list(jr.open_output(tmp_path / "out"))) == ROWS


def test_command_line_option_gives_small_tasks(cluster, tmp_path):
    (tmp_path / "in.txt").write_text("".join(f"{number}\n" for number in range(ROWS)))
    (tmp_path / "flow.py").write_text("import jobrunner as jr\njob = jr.Job(map=lambda line: [(line, 1)])\n")
    command = [sys.executable, "-m", "jobrunner", "run", "flow.py", "in.txt", "--output", "out", "--expensive"]
    subprocess.run([*command, "--dir", cluster.directory], cwd=tmp_path, check=True)
    assert len(list((tmp_path / "out").glob("part-*"))) >= 5 * SLOTS


def parse(id):
    return id


def look_up(id):
    time.sleep(0.1)
    return {"id": id}


def test_slow_function_without_the_option_gets_one_warning(cluster, tmp_path, caplog):
    with caplog.at_level(logging.WARNING):
        jr.from_items(range(140 * SLOTS)).map(parse).map(look_up).write_json(tmp_path / "out", cluster=cluster)
    [warning] = [record.getMessage() for record in caplog.records if "expensive=True" in record.getMessage()]
    assert "look_up" in warning
    assert "(parse), call repartition()" in warning
