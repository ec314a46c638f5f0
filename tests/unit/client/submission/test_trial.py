"""The run options `limit` and `inline`, on real files."""

import io
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

import jobrunner as jr
from jobrunner.cli.app import make_app
from jobrunner.commit.reader import verify_output


def echo(record: Any) -> Iterator[tuple[str, int]]:
    jr.counter("calls").add()
    yield str(record), os.getpid()


def keys(result: jr.JobResult) -> list[str]:
    return [key for key, _ in jr.open_output(result.output)]


@pytest.fixture
def books(tmp_path: Path) -> Path:
    """Three files with the lines 0 to 29."""
    (tmp_path / "in").mkdir()
    for first in (0, 10, 20):
        (tmp_path / "in" / f"{first:02}.txt").write_text("".join(f"{n}\n" for n in range(first, first + 10)))
    return tmp_path / "in"


@pytest.mark.parametrize("limit", [1, 10, 13, 99])
@pytest.mark.parametrize("settings", [{}, {"input.split_files_max": 1}, {"input.split_bytes": 7}])
def test_limit_counts_across_files_and_splits(books: Path, limit: int, settings: dict[str, int]) -> None:
    result = jr.Job(map=echo).run(input=books, output=books.parent / "out", limit=limit, settings=settings, inline=True)
    assert list(jr.open_output(result.output)) == [(str(n), os.getpid()) for n in range(min(limit, 30))]
    assert json.loads(Path(result.output, "_SUCCESS").read_text())["limit"] == limit
    assert verify_output(result.output).ok


def test_limit_applies_to_each_source_and_to_every_kind_of_function(books: Path, tmp_path: Path) -> None:
    pq.write_table(pa.table({"key": list("xyz"), "value": [1, 1, 1]}), tmp_path / "a.parquet")
    inputs = [
        jr.Input(books, map=jr.batch(lambda rows: pa.table({"key": rows["line"], "value": [1] * len(rows)}))),
        jr.Input(tmp_path / "a.parquet", "parquet", map=jr.batch(lambda rows: rows)),
        jr.Input.from_items(["ab", "de", "m", "n", "o"], map=lambda item: [(item, 1)]),
    ]
    job = jr.Job(inputs=inputs, reduce=jr.Sum(), partition=jr.TotalOrder())
    assert keys(job.run(output=tmp_path / "out", limit=2, inline=True, slots=4)) == ["0", "1", "ab", "de", "x", "y"]


def test_bad_record_matters_only_within_the_limit(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text("1\n2\n{\n4\n")
    job = jr.Job(map=echo, reduce=jr.Identity(), partition=jr.TotalOrder(), input_format="jsonl")
    options: Any = {"input": tmp_path / "a.jsonl", "inline": True}
    assert keys(job.run(output=tmp_path / "two", limit=2, **options)) == ["1", "2"]
    with pytest.raises(jr.TaskError, match="the record at byte 4"):
        job.run(output=tmp_path / "three", limit=3, **options)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a.jsonl", "two"]


def test_trial_replaces_only_another_trial(books: Path) -> None:
    options: Any = {"input": books, "output": books.parent / "out", "mode": "overwrite", "inline": True}
    for limit in (2, 3, None):
        jr.Job(map=echo).run(limit=limit, **options)
    with pytest.raises(jr.SpecError, match="result of a full run"):
        jr.Job(map=echo).run(limit=2, **options)
    assert len(list(jr.open_output(options["output"]))) == 30


def test_inline_refuses_options_that_need_a_cluster(books: Path) -> None:
    with pytest.raises(jr.SpecError, match="inline= cannot be combined with workers"):
        jr.Job(map=echo).run(input=books, output=books.parent / "out", inline=True, workers=2)


def test_command_prints_result_and_ends_with_the_limit(books: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = books.parent / "trial_job.py"
    job.write_text("import jobrunner as jr\njob = jr.Job(map=lambda line: print('seen') or [(line, 1)])\n")
    monkeypatch.syspath_prepend(books.parent)
    monkeypatch.setattr("sys.stdin", io.StringIO())
    result = CliRunner().invoke(make_app(), ["run", str(job), str(books), "--limit", "2", "--inline"])
    assert (result.exit_code, result.stdout) == (0, "0\t1\n1\t1\n"), result.output
    assert "seen" in result.stderr and "first 2 records of each source" in result.stderr.splitlines()[-1]


def test_inline_error_without_a_record_keeps_its_message() -> None:
    def check(batch: object) -> None:
        raise ValueError("no price")

    with pytest.raises(jr.TaskError, match="no price"):
        jr.from_items([{"item": 1}]).map_batches(check).collect(inline=True)
