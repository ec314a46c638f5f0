"""Formats from the job file, a notebook-like script and an entry point, on real clusters and in `run_inline`."""

import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.commit.reader import verify_output
from jobrunner.testing import LocalCluster, check_input_format, run_inline
from tests.support.clusters.crash_cluster import LONG_LEASES

FORMAT = """
import jobrunner as jr

class Frames(jr.FileInputFormat, jr.OutputFormat):
    extension = ".txt"  # A record spans several lines, which `verify` must not count.

    def __init__(self, name="="):
        self.name = name

    def read(self, stream, byte_range):
        for frame in stream.read().decode().split("\\n\\n")[:-1]:
            key, value = frame.split(self.name)
            yield key, int(value)

    def open(self, stream, schema):
        return FrameWriter(stream, self.name)

class FrameWriter(jr.RecordWriter):
    def __init__(self, stream, separator):
        self.stream, self.separator = stream, separator

    def write(self, key, value):
        self.stream.write(f"{key}{self.separator}{value}\\n\\n".encode())
"""
JOB = "job = jr.Job(map=lambda pair: [pair], reduce=jr.Sum(), input_format={}, output_format=Frames(':'))\n"
INLINE = "from jobrunner.testing import run_inline\nassert run_inline(job, [('a', 1), ('a', 2)]) == [('a', 3)]\n"
RUN = "job.run(input='in', output='out', masters=1)\n"


def python(directory: Path, *words: str) -> "subprocess.CompletedProcess[str]":
    environment = {**os.environ, "PYTHONPATH": str(directory / "site-packages")}
    command = [sys.executable, *words]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / "in").write_text("a=1\n\nb=2\n\na=3\n\n")
    return tmp_path


@pytest.mark.extended
def test_format_in_job_file_reads_and_prints(home: Path) -> None:
    (home / "job.py").write_text(FORMAT + JOB.format("Frames()"))
    done = python(home, "-m", "jobrunner", "run", "job.py", "in", "--masters", "1", "--reducers", "1")
    assert done.stdout == "a\t4\nb\t2\n", done.stderr


@pytest.mark.extended
def test_error_in_reader_shows_its_line_and_file(home: Path) -> None:
    (home / "job.py").write_text(FORMAT + JOB.format("Frames(';')"))
    done = python(home, "-m", "jobrunner", "run", "job.py", "in", "--masters", "1", "--set", "attempt.failures_max=1")
    assert done.returncode == 1
    assert 'job.py", line 12, in read' in done.stderr and f"Frames was reading {home / 'in'}" in done.stderr
    assert "data/formats/readers.py" not in done.stderr


def test_format_that_workers_cannot_import_ships_by_value(home: Path) -> None:
    read = """
try:
    list(jr.open_output('out'))
except jr.SpecError as error:
    print(error)
print(sorted(jr.open_output('out', format=Frames(':'))))
"""
    done = python(home, "-c", FORMAT + JOB.format("Frames()") + INLINE + RUN + read)
    assert "custom format __main__:Frames" in done.stdout and "[('a', 4), ('b', 2)]" in done.stdout, done.stderr
    assert verify_output(str(home / "out")).problems == []


def test_entry_point_format_is_found_by_name(home: Path) -> None:
    metadata = home / "site-packages/frames-1.0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: frames\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text("[jobrunner.formats]\nframes = frames:Frames\n")
    (home / "site-packages/frames.py").write_text(FORMAT)
    script = "import jobrunner as jr\nfrom frames import Frames\n" + JOB.format("'frames'") + INLINE + RUN
    assert (done := python(home, "-c", script)).returncode == 0, done.stderr
    done = python(home, "-c", "import jobrunner as jr; print(sorted(jr.open_output('out')))")
    assert done.stdout == "[('a', 4), ('b', 2)]\n", done.stderr
    with pytest.raises(jr.SpecError, match="custom format frames: install its package"):
        list(jr.open_output(home / "out"))


class Table(jr.InputFormat):
    """The rows of a SQLite table, in splits of two ids."""

    def splits(self, urls: Any, context: jr.ReadContext) -> Iterator[jr.InputSplit]:
        path = urls[0].removeprefix("sqlite://")
        with closing(sqlite3.connect(path)) as database:
            (end,) = database.execute("select coalesce(max(id), 0) from t").fetchone()
        for first in range(0, end + 1, 2) if end else ():
            yield jr.InputSplit(f"{urls[0]}#{first}", json.dumps([path, first]).encode())

    def read_split(self, split: jr.InputSplit, context: jr.ReadContext) -> Iterator[Any]:
        path, first = json.loads(split.data)
        with closing(sqlite3.connect(path)) as database:
            yield from database.execute("select id, word from t where id in (?, ?)", (first, first + 1))


def make_table(path: Path, words: Any) -> str:
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("create table t (id integer primary key, word)")
        database.executemany("insert into t (word) values (?)", [[word] for word in words])
    return f"sqlite://{path}"


def word_of_row(row: tuple[int, str]) -> list[str]:
    return [row[1].lower()]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=1, workers=1, settings=LONG_LEASES) as made:
        yield made


def test_non_file_splits_can_be_combined_with_files(cluster: LocalCluster, tmp_path: Path) -> None:
    url = make_table(tmp_path / "db", "abcab")
    check_input_format(Table(), url, expected=list(enumerate("abcab", 1)))
    (tmp_path / "in.txt").write_text("a d\n")
    sources = [jr.Input(url, Table(), word_of_row), jr.Input(tmp_path / "in.txt", "text", str.split)]
    job = jr.Job(inputs=sources, reduce=jr.Count())
    handle = cluster.client.submit(job, output=tmp_path / "out")
    assert handle.wait().counters["input.bytes"] == 4 and handle.status().stages[0].tasks == 4
    assert dict(jr.open_output(tmp_path / "out")) == {"a": 3, "b": 2, "c": 1, "d": 1}
    assert run_inline(job, [[(1, "A")], ["a"]]) == [("a", 2)]


@pytest.mark.parametrize("words", ["dbeca", ""])
def test_total_order_samples_non_file_splits(cluster: LocalCluster, tmp_path: Path, words: str) -> None:
    job = jr.Job(map=word_of_row, reduce=jr.Count(), input_format=Table(), partition=jr.TotalOrder())
    cluster.client.submit(job, input=make_table(tmp_path / "db", words), output=tmp_path / "out", reducers=2).wait()
    output = jr.open_output(tmp_path / "out")
    assert [word for word, _ in output] == sorted(words) and all(part.records or not words for part in output.parts)


def test_failure_in_split_is_blamed_on_task(cluster: LocalCluster, tmp_path: Path) -> None:
    """A split's name is not a path, so the access check after a failure must not exclude the worker."""
    url = make_table(tmp_path / "db", ["a", 7])
    job = jr.Job(map=word_of_row, reduce=jr.Count(), input_format=Table())
    with pytest.raises(jr.TaskError, match="'int' object has no attribute") as caught:
        cluster.client.submit(job, input=url, output=tmp_path / "out").wait()
    assert f"it read {url}#2" in caught.value.__notes__
    job = jr.Job(map=word_of_row, reduce=jr.Count(), input_format=Table(), on_error="keep")
    cluster.client.submit(job, input=url, output=tmp_path / "kept").wait()
    kept = json.loads(next((tmp_path / "kept/_bad_records").iterdir()).read_text())
    assert (kept["file"], kept["byte"], kept["record"]) == (f"{url}#2", None, [2, 7])
