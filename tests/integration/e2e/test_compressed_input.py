"""One compressed file on a real cluster with two slots."""

import bz2
import gzip
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES

LINES = [f"{number:05}" for number in range(5_000)]
TEXT = "\n".join(LINES).encode()


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=1, workers=1, slots=2, settings=LONG_LEASES | {"input.split_bytes": 1_000}) as made:
        yield made


class Rendezvous:
    """A map function whose tasks can finish only if two of them run at the same time."""

    def setup(self) -> None:
        directory, deadline = Path(jr.param("directory")), time.monotonic() + 60
        (directory / f"started-{jr.task().partition}").touch()
        while len(list(directory.glob("started-*"))) < 2:
            assert time.monotonic() < deadline, "no other task is running"
            time.sleep(0.01)

    def __call__(self, line: str) -> Iterator[tuple[str, None]]:
        yield line, None


@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress])
def test_tasks_share_file_concurrently_and_keep_its_order(cluster: LocalCluster, tmp_path: Path, compress: Any) -> None:
    size = (tmp_path / "in").write_bytes(compress(TEXT))
    job, params = jr.Job(map=Rendezvous), {"directory": str(tmp_path)}
    result = cluster.client.submit(job, input=tmp_path / "in", output=tmp_path / "out", params=params).wait()
    output = jr.open_output(tmp_path / "out")
    assert [line for line, _ in output] == LINES
    assert [part.records for part in output.parts] == pytest.approx([2_500, 2_500], abs=10)
    assert (result.counters["input.bytes"], result.counters["input.records"]) == (size, len(LINES))


def test_total_order_samples_split_file(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "in").write_bytes(gzip.compress(TEXT))
    job = jr.Job(map=str.split, reduce=jr.Count(), partition=jr.TotalOrder())
    handle = cluster.client.submit(job, input=tmp_path / "in", output=tmp_path / "out")
    handle.wait()
    assert handle.status().stages[0].tasks == 2
    assert list(jr.open_output(tmp_path / "out")) == [(line, 1) for line in LINES]


@jr.whole_split
def count_lines(lines: Iterator[str]) -> Iterator[tuple[str, int]]:
    yield "lines", len(list(lines))


def test_whole_split_function_receives_whole_file(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "in").write_bytes(gzip.compress(TEXT))
    cluster.client.submit(jr.Job(map=count_lines), input=tmp_path / "in", output=tmp_path / "out").wait()
    assert list(jr.open_output(tmp_path / "out")) == [("lines", len(LINES))]
