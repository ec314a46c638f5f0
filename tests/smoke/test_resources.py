"""Tasks on real workers with fake GPUs, and retries with more memory after running out."""

import os
import time
from collections import defaultdict
from pathlib import Path

import pytest

from jobrunner import Job, task
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES

MIB = 1 << 20


def use_gpu(line: str) -> list[tuple[str, str]]:
    began = time.time()
    time.sleep(0.3)
    return [(os.environ["CUDA_VISIBLE_DEVICES"], f"{began} {time.time()}")]


def fill_memory(line: str) -> list[tuple[str, int]]:
    """Exceed a slot's memory limit for long enough to be detected."""
    hoard = bytearray(int(line) * MIB)
    hoard[::4096] = b"x" * len(hoard[::4096])
    for _ in range(30):
        time.sleep(0.1)
        task().progress()
    return [("bytes", len(hoard))]


def write_lines(directory: Path, lines: list[str]) -> Path:
    directory.mkdir()
    for number, line in enumerate(lines):
        (directory / f"{number}.txt").write_text(f"{line}\n")
    return directory


@pytest.mark.long
def test_tasks_get_exclusive_gpus_and_more_memory_on_retry(tmp_path: Path) -> None:
    """A shared GPU or a task that repeatedly runs out of memory could otherwise go unnoticed for hours."""
    settings = {"worker.gpus": "0,GPU-b", "worker.memory_bytes": 1200 * MIB, "input.split_files_max": 1}
    with LocalCluster(masters=1, workers=1, slots=4, settings=LONG_LEASES | settings) as cluster:
        client = cluster.client
        lines = write_lines(tmp_path / "in", ["a"] * 6)
        result = client.submit(Job(map=use_gpu, gpus=1), input=lines, output=tmp_path / "gpus").wait(200)
        spans = defaultdict(list)
        for line in result.results():
            gpu, span = line.split("\t")
            spans[gpu].append(tuple(map(float, span.split())))
        assert set(spans) == {"0", "GPU-b"}
        for uses in spans.values():
            assert all(end <= begin for (_, end), (begin, _) in zip(sorted(uses), sorted(uses)[1:], strict=False))

        large = client.submit(
            Job(map=fill_memory), input=write_lines(tmp_path / "large", ["500"]), output=tmp_path / "filled"
        )
        assert list(large.wait(200).results()) == [f"bytes\t{500 * MIB}"]
        attempts = large.status().stages[0].attempts
        assert attempts["memory"] >= 1 and attempts["failed"] == 0
