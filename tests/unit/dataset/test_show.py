"""`show` of a source is a job with one task in this process, which stops as soon as it has its rows."""

import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.client.launch import run
from jobrunner.dataset.api import local_execution


class Point(NamedTuple):
    x: int


class Pages(jr.InputFormat):
    """A source that keeps state while it is read, as one with a connection does."""

    def __init__(self) -> None:
        self.read_pages: list[str] = []

    def splits(self, urls: Sequence[str], context: jr.ReadContext) -> list[jr.InputSplit]:
        return [jr.InputSplit(name) for name in "abcd"]

    def read_split(self, split: jr.InputSplit, context: jr.ReadContext) -> Iterator[dict[str, str]]:
        self.read_pages.append(split.name)
        yield from [{"page": split.name}] * 2


@pytest.fixture(autouse=True)
def _no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "run_embedded", lambda *arguments: pytest.fail("a cluster was started"))
    monkeypatch.setattr(local_execution, "SMALL_BYTES_MAX", 0)


def amounts(tmp_path: Path, *, bad_count: int, schema: dict[str, str] | None) -> jr.Dataset:
    bad_line = '{"cents": "many"}\n' if schema else '{"cents": oops}\n'
    (tmp_path / "amounts.jsonl").write_text(bad_line * bad_count + '{"cents": 250}\n')
    return jr.read_json(tmp_path / "amounts.jsonl", schema=schema, on_error="skip")


@pytest.mark.parametrize("schema", [{"cents": "int64"}, None])
def test_skipped_records_are_reported(
    tmp_path: Path, schema: dict[str, str] | None, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    amounts(tmp_path, bad_count=3, schema=schema).show()
    assert capsys.readouterr().out.split()[-1] == "250"
    assert "skipped" in caplog.text
    assert "amounts.jsonl" in caplog.text

    with pytest.raises(jr.TaskError, match="bad records"):
        amounts(tmp_path, bad_count=1_001, schema=schema).show()


def test_later_splits_stay_unread(capsys: pytest.CaptureFixture[str]) -> None:
    pages = Pages()
    jr.read("pages", format=pages).show(3)
    assert capsys.readouterr().out.split()[-3:] == ["a", "a", "b"]
    assert pages.read_pages == ["a", "b"]


def test_table_in_memory_is_not_copied(capsys: pytest.CaptureFixture[str]) -> None:
    rows = jr.from_arrow(pa.table({"x": range(1_000_000), "y": range(1_000_000)}))
    rows.filter(jr.col("y") == 999_999).select("x").show(settings={"limits.job_data_bytes_max": 1 << 20})
    assert capsys.readouterr().out.split()[-1] == "999999"


def test_items_keep_their_classes(capsys: pytest.CaptureFixture[str]) -> None:
    jr.from_items([Point(4), Point(5)]).show(1)
    assert capsys.readouterr().out.split() == ["x", "int64", "-----", "4"]


def test_settings_of_a_cluster_do_not_matter(capsys: pytest.CaptureFixture[str]) -> None:
    jr.from_items([4]).show(settings={"worker.slots": 3})
    assert capsys.readouterr().out.split()[-1] == "4"


SCRIPT = """
import dataclasses, jobrunner as jr, pyarrow as pa

table = jr.from_arrow(pa.table({"x": [41]}))
table.show()

@dataclasses.dataclass
class Box:
    value: int

def look_and_wrap(row):
    jr.from_items([1]).show()
    return Box(row["x"])

if __name__ == "__main__":
    assert table.map(look_and_wrap).collect(masters=1, slots=1) == [Box(41)]
"""


@pytest.mark.long
def test_show_at_the_top_level_and_in_a_task(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    subprocess.run([sys.executable, "script.py"], cwd=tmp_path, check=True, timeout=120)
