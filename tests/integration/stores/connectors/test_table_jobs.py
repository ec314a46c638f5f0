"""Whole jobs that read and write Delta and Iceberg tables, on clusters that lose processes during the commit."""

import contextlib
import json
import os
import subprocess
import sys
import time
import uuid
from pathlib import Path
from typing import Any

import psutil
import pytest
import s3fs

import jobrunner as jr
from tests.support.formats.tables import KINDS, Lake, in_order
from tests.support.stores.servers import KEY, SECRET, StoreServer

JOB = """
import jobrunner as jr

def parse(line):
    day, n = line.split()
    if n == "fail":
        raise jr.NonRetryableError("bad line")
    # The types are known only once both tasks have run.
    yield {"day": day, "n": int(n), "note": "late" if day == "b" else None}

job = jr.Job(map=parse, output_format=FORMAT)
"""
ROWS = [{"day": "a", "n": 1, "note": None}, {"day": "b", "n": 2, "note": "late"}]
SMALL = ["--masters", "1", "--slots", "1"]


def start(home: Path, *arguments: Any, **environment: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "jobrunner", *map(str, arguments)]
    environment = {**os.environ, "TMPDIR": str(home), **environment}
    return subprocess.Popen(
        command, cwd=home, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def finish(process: subprocess.Popen[str], status: int = 0) -> str:
    text = process.communicate()[0]
    assert process.returncode == status, text
    return text


def write_job(lake: Lake, home: Path, mode: str) -> list[str]:
    """Return the arguments of `jobrunner` that run JOB."""
    catalog = f", catalog={lake.catalog}" if lake.kind == "iceberg" else ""
    (home / "job.py").write_text(
        JOB.replace("FORMAT", f"jr.{lake.kind.title()}(mode={mode!r}, partition_by=['day']{catalog})")
    )
    (home / "in.txt").write_text("a 1\nb 2\n")
    return ["run", "job.py", "in.txt", "--output", lake.name, "--mappers", "2", *SMALL]


@pytest.mark.parametrize("kind", ["delta", pytest.param("iceberg", marks=pytest.mark.extended)])
@pytest.mark.extended
def test_two_clusters_append_once_each_on_s3_although_publishers_die(
    kind: str, tmp_path: Path, seaweed_server: StoreServer, monkeypatch: pytest.MonkeyPatch, no_credentials: None
) -> None:
    """The clusters get their credentials only from `storage.config_dir`, and store them nowhere."""
    lake, runs = Lake(kind, tmp_path, f"s3://test/{uuid.uuid4().hex}"), []
    arguments = [*write_job(lake, tmp_path, "append"), "--set", f"storage.config_dir={tmp_path}/conf"]
    (tmp_path / "conf").mkdir()
    options = {"key": KEY, "secret": SECRET, "endpoint_url": seaweed_server.endpoint}
    (tmp_path / "conf/s3.json").write_text(json.dumps({"s3": options}))

    for step in ("table.publish.before", "table.publish.after"):
        (tmp_path / step).mkdir()
        (tmp_path / step / step).write_text("kill")
        runs.append(start(tmp_path, *arguments, JOBRUNNER_FAILPOINTS_DIR=str(tmp_path / step)))
    assert all("committed" in finish(run) for run in runs)
    assert len(list(tmp_path.glob("table.publish.*/table.publish.*.[0-9]*"))) == 2

    for name, value in seaweed_server.env.items():
        monkeypatch.setenv(name, value)
    s3fs.S3FileSystem.clear_instance_cache()
    try:
        assert lake.rows() == lake.read() == in_order(ROWS * 2)
        lake.assert_clean()
        assert all(
            SECRET.encode() not in data
            for data in s3fs.S3FileSystem().cat(lake.root, recursive=True, on_error="omit").values()
        )
    finally:
        s3fs.S3FileSystem.clear_instance_cache()


@pytest.mark.parametrize("kind", ["delta", pytest.param("iceberg", marks=pytest.mark.extended)])
def test_program_that_has_used_the_library_runs_jobs(kind: str, tmp_path: Path) -> None:
    """deltalake does not work in a fork of a process that has used it."""
    lake = Lake(kind, tmp_path)
    lake.write(ROWS)
    job = jr.Job(
        map=lambda row: [row | {"n": row["n"] * 10}],
        input_format=lake.format(),
        output_format=lake.format(mode="overwrite"),
    )
    result = job.run(input=lake.name, output=lake.name, masters=1, slots=1)
    assert result.output == lake.location and jr.open_output(result.output).job == result.id
    assert lake.rows() == in_order(jr.open_output(result.output)) == [row | {"n": row["n"] * 10} for row in ROWS]
    with pytest.raises(jr.SpecError, match="open_output"):
        result.results()


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
def test_failed_job_leaves_the_table_untouched(kind: str, tmp_path: Path) -> None:
    lake = Lake(kind, tmp_path)
    lake.write(ROWS, partition_by=["day"])
    arguments, files = write_job(lake, tmp_path, "overwrite"), lake.files()
    (tmp_path / "in.txt").write_text("a 1000000\nb fail\n")
    assert "bad line" in finish(start(tmp_path, *arguments), 1)
    assert lake.files() == files and lake.rows() == ROWS


def kill_run_at(step: str, home: Path, arguments: list[str]) -> None:
    """Run a job up to a step of its commit, and kill all its processes there."""
    (points := home / "points").mkdir()
    (points / step).write_text("pause")
    run = start(home, *arguments, JOBRUNNER_FAILPOINTS_DIR=str(points))
    while not list(points.glob(f"{step}.*")):
        assert run.poll() is None, finish(run)
        time.sleep(0.05)
    processes = [psutil.Process(run.pid), *psutil.Process(run.pid).children(recursive=True)]
    for action in (psutil.Process.suspend, psutil.Process.kill):
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                action(process)
    run.communicate()


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
def test_recover_finishes_the_commit_of_a_killed_run(kind: str, tmp_path: Path) -> None:
    lake = Lake(kind, tmp_path)
    kill_run_at("table.publish.before", tmp_path, write_job(lake, tmp_path, "error"))
    assert "ready to publish" in finish(start(tmp_path, "gc", lake.location))
    assert "published" in finish(start(tmp_path, "recover", lake.location))
    assert "2 parts, 2 records" in finish(start(tmp_path, "verify", lake.location))
    assert lake.rows() == ROWS
    lake.assert_clean()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "step", "status", "words"),
    [
        ("iceberg", "loaded", 0, "reused finished tasks"),
        ("delta", "before", 2, "unfinished commit"),
        ("delta", "after", 2, "nothing to resume"),
    ],
)
def test_resuming_a_killed_append_adds_its_rows_once(
    kind: str, step: str, status: int, words: str, tmp_path: Path
) -> None:
    lake = Lake(kind, tmp_path)
    lake.write(ROWS, partition_by=["day"])
    kill_run_at(f"table.publish.{step}", tmp_path, arguments := write_job(lake, tmp_path, "append"))
    assert words in finish(start(tmp_path, *arguments, "--resume"), status)
    if status:
        finish(start(tmp_path, "recover", lake.location))
    assert lake.rows() == in_order(ROWS * 2)
    lake.assert_clean()


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "step"), [("delta", "settled"), ("iceberg", "deleted")])
def test_next_run_finishes_the_cleanup_of_a_killed_run(kind: str, step: str, tmp_path: Path) -> None:
    """With another temporary directory, it has no record of that run."""
    lake = Lake(kind, tmp_path)
    arguments = write_job(lake, tmp_path, "append")
    kill_run_at(f"table.cleanup.{step}", tmp_path, arguments)
    assert any("/staging/" in path for path in lake.files())
    (tmp_path / "other").mkdir()
    assert "jobrunner gc" not in finish(start(tmp_path, *arguments, TMPDIR=str(tmp_path / "other")))
    assert lake.rows() == in_order(ROWS * 2)
    lake.assert_clean()


MERGE = """
import jobrunner as jr

def parse(line):
    with open("calls", "a") as calls:
        calls.write(line + "\\n")
    day, n = line.split()
    return {"day": day, "n": int(n), "note": "merged"}

job = jr.read_text("in.txt").map(parse).to_job(FORMAT)
"""
MERGED = [{"day": "b", "n": 2, "note": "late"}, *({"day": "c", "n": n, "note": "merged"} for n in (1, 3))]


def merge_job(lake: Lake, home: Path) -> list[str]:
    """Create the table, and return the arguments of `jobrunner` that turn ROWS into MERGED."""
    lake.write(ROWS, partition_by=["day"])
    catalog = f", catalog={lake.catalog}" if lake.kind == "iceberg" else ""
    (home / "job.py").write_text(MERGE.replace("FORMAT", f"jr.{lake.kind.title()}(mode='merge', on='n'{catalog})"))
    (home / "in.txt").write_text("c 1\nc 3\n")
    return ["run", "job.py", "--output", lake.name, "--reducers", "2", *SMALL]


@pytest.mark.parametrize("kind", ["delta", pytest.param("iceberg", marks=pytest.mark.extended)])
def test_merge_commits_once_although_tasks_and_publishers_die(kind: str, tmp_path: Path) -> None:
    lake = Lake(kind, tmp_path)
    arguments, before = merge_job(lake, tmp_path), lake.version()
    steps = ("reduce.fetched", "table.attempt.written", "table.publish.before", "table.publish.after")
    (points := tmp_path / "points").mkdir()
    for step in steps:
        (points / step).write_text("kill")
    finish(start(tmp_path, *arguments, JOBRUNNER_FAILPOINTS_DIR=str(points)))
    assert len(list(points.glob("*.[0-9]*"))) == len(steps)
    assert lake.rows() == MERGED and lake.version() == before + 1
    lake.assert_clean()


@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.ci_cases("True")
def test_resumed_merge_searches_the_table_again_if_it_has_changed(is_changed: bool, tmp_path: Path) -> None:
    lake = Lake("delta", tmp_path)
    kill_run_at("table.publish.loaded", tmp_path, arguments := merge_job(lake, tmp_path))
    if is_changed:
        lake.write([{"day": "a", "n": 3}])
    text = finish(start(tmp_path, *arguments, "--resume"))
    assert ("the table changed" in text) == is_changed, text
    assert ("write: 2 of 2 tasks can be reused" in text) != is_changed, text
    assert lake.rows() == MERGED and (tmp_path / "calls").read_text() == "c 1\nc 3\n"
    lake.assert_clean()


@pytest.mark.extended
@pytest.mark.parametrize("is_changed", [False, True])
def test_recover_finishes_a_merge_unless_it_conflicts(is_changed: bool, tmp_path: Path) -> None:
    lake = Lake("delta", tmp_path)
    kill_run_at("table.publish.before", tmp_path, merge_job(lake, tmp_path))
    if is_changed:
        lake.write([late := {"day": "a", "n": 3, "note": None}])
        assert "another writer added" in start(tmp_path, "recover", lake.location).communicate()[0]
        finish(start(tmp_path, "gc", lake.location, "--delete", "--yes"))
        assert lake.rows() == in_order([*ROWS, late])
    else:
        finish(start(tmp_path, "recover", lake.location))
        assert lake.rows() == MERGED
    lake.assert_clean()
