"""Lists, files as records, pipes and large shipped data on a real cluster."""

import os
import re
import subprocess
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from jobrunner import Client, File, Input, Job, Sum, TaskError, open_output, task
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import LONG_LEASES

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
    with LocalCluster(masters=3, workers=2, settings=LONG_LEASES | {"attempt.failures_max": 2}) as made:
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


def large_blobs(cluster: LocalCluster) -> list[str]:
    """Return the names of all blob files of masters and workers, including those kept for replay."""
    return [name for _, _, names in os.walk(cluster.directory) for name in names if re.match("[0-9a-f]{64}", name)]


def test_large_data_bypasses_log_and_survives_its_submitter_and_leader(cluster: LocalCluster, tmp_path: Path) -> None:
    def check(record: Any) -> Iterator[tuple[str, int]]:
        if record == b"model" and task().attempt == 0:
            raise ValueError("retry")
        data = Path("model").read_bytes() if record == b"model" else record
        yield "sum", zlib.crc32(data.read() if isinstance(data, File) else data)

    model, items = os.urandom(5 << 20), [*(os.urandom(1 << 20) for _ in range(5)), b"model"]
    expected, many = sum(map(zlib.crc32, [model, *items[:-1]])), tmp_path / "many"
    many.mkdir()
    for _ in range(1_000):
        (many / os.urandom(100).hex()).touch()
    (tmp_path / "model").write_bytes(model)
    job = Job(
        inputs=[Input.from_items(items), Input(many, "files")], map=check, reduce=Sum(), files=[tmp_path / "model"]
    )
    for worker in (0, 1):
        cluster.client.drain_worker(worker)
    with Client.from_dir(cluster.directory, settings={"limits.job_bytes_max": 65_536}) as client:
        submitted = client.submit(job, output=tmp_path / "out", reducers=1, mappers=4).id
    (tmp_path / "model").unlink()
    assert (
        len({path.name for path in cluster.directory.glob("master-*/blobs/*/" + "?" * 64)}) == 3
    )  # The model, the items and the plan.
    cluster.kill_leader()
    for worker in (0, 1):
        cluster.client.drain_worker(worker, on=False)
    assert list(cluster.client.job(submitted).wait(120).results()) == [f"sum\t{expected}"]
    cluster.start_missing()
    wait_until(lambda: not large_blobs(cluster), what="the deletion of all blobs")


def test_pipes_are_read_in_order_and_can_be_replayed(cluster: LocalCluster, tmp_path: Path) -> None:
    def shell(command: str) -> "subprocess.CompletedProcess[str]":
        script = f'jobrunner() {{ {sys.executable} -m jobrunner "$@" --dir {cluster.directory}; }}; {command}'
        return subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False)

    (tmp_path / "ids.py").write_text("import jobrunner\njob = jobrunner.Job(map=lambda row: [(int(row['id']), 1)])")
    (tmp_path / "b.csv").write_text("id\n2\n")
    done = shell(
        r"printf 'id\n1\n' | gzip | jobrunner run ids.py - b.csv <(printf 'id\n3\n') --input-format csv --output out"
    )
    assert done.returncode == 0, done.stderr
    assert list(open_output(tmp_path / "out")) == [(1, 1), (2, 1), (3, 1)]
    done = shell("""echo '{"id": "x"}' | jobrunner run ids.py /dev/stdin --input-format jsonl --output failed""")
    assert done.returncode == 1 and "<stdin> at byte 0" in done.stderr
    (attempt,) = re.findall(r"jobrunner replay (\S+)", done.stderr)
    assert "invalid literal" in shell(f"jobrunner replay {attempt}").stderr
    done = shell("echo kept | { jobrunner run ids.py - missing.csv --output none; echo $?; cat; }")
    assert done.stdout == "2\nkept\n"
