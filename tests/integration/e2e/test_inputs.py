"""Lists and files as records on a real cluster."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from jobrunner import File, Input, Job, TaskError, open_output
from jobrunner.testing import LocalCluster

SCRIPT = """
import enum, sys
from dataclasses import dataclass
import jobrunner as jr

class Kind(enum.Enum):
    ODD = 1

@dataclass
class Trial:
    number: int
    seen: list
    def score(self):
        return self.number * SCALE

SCALE = 1

def run(item):
    trial, kind, function = item
    trial.seen.append(1)
    if jr.task().attempt == 0 and trial.number == 3:
        raise ValueError("retry")
    yield trial.number, [trial.score(), len(trial.seen), type(trial) is Trial, kind is Kind.ODD, function(1)]

if __name__ == "__main__":
    SCALE = 10
    items = [(Trial(number, []), Kind.ODD, lambda x: x + SCALE) for number in range(6)]
    jr.Job(map=run, output_format="jsonl").run(items=items, output="out", cluster=sys.argv[1])
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=3, workers=2, settings={"attempt.failures_max": 2}) as made:
        yield made


def test_items_keep_classes_of_job_file_and_are_fresh_on_retry(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "trials.py").write_text(SCRIPT)
    subprocess.run([sys.executable, "trials.py", str(cluster.directory)], cwd=tmp_path, check=True)
    output = open_output(tmp_path / "out")
    assert list(output) == [(number, [10 * number, 1, True, True, 11]) for number in range(6)]
    assert len(output.parts) == 4


def test_files_are_shuffled_and_joined_with_items(cluster: LocalCluster, tmp_path: Path) -> None:
    def by_name(file: File) -> Iterator[tuple[str, Any]]:
        yield Path(file.path).name, file

    def join(name: str, values: Iterator[Any]) -> Iterator[tuple[str, bytes]]:
        label, file = values
        yield label, file.read()

    (tmp_path / "in").mkdir()
    (tmp_path / "in/a.gz").write_bytes(b"\0\xff")
    (tmp_path / "in/b").touch()
    labels = Input.from_items([("a.gz", "binary"), ("b", "empty")], map=lambda pair: [pair])
    job = Job(inputs=[labels, Input(tmp_path / "in", "files", by_name)], reduce=join, output_format="parquet")
    cluster.client.submit(job, output=tmp_path / "out").wait(60)
    assert dict(open_output(tmp_path / "out")) == {"binary": b"\0\xff", "empty": b""}


def test_error_names_item_or_file(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "bad.xml").touch()
    for job, options, name in [
        (Job(map=lambda item: [(1 / item, 1)]), {"items": [1, 2, 3, 0], "mappers": 1}, r"items\[3\]"),
        (Job(map=lambda file: [file.read()[0]], input_format="files"), {"input": tmp_path / "bad.xml"}, "/bad.xml"),
    ]:
        with pytest.raises(TaskError, match=f"it read .*{name}"):
            cluster.client.submit(job, output=tmp_path / "out", **options).wait(60)
