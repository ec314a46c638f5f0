"""Tasks on real workers with fake GPUs, and retries with more memory after running out."""

import os
import time
from collections import defaultdict
from pathlib import Path

import pytest
from threadpoolctl import threadpool_info

from jobrunner import Job, from_items, open_output, task
from jobrunner.support.system.portability.machine_info import cpu_count
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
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


@pytest.mark.long
def test_retry_waits_for_another_gpu_of_the_only_worker(tmp_path: Path) -> None:
    gate = tmp_path / "gate"

    def embed(number: int) -> dict[str, int]:
        if os.environ["CUDA_VISIBLE_DEVICES"] == "0":
            raise RuntimeError("uncorrectable ECC error")
        while not gate.exists():
            time.sleep(0.05)
        return {"number": number}

    # Labels have no effect without Ray.
    rows = from_items(range(4)).map(embed, gpus=1, labels={"kind": "A10G"})
    with LocalCluster(masters=1, workers=1, slots=2, settings=LONG_LEASES | {"worker.gpus": "0,1"}) as cluster:
        handle = cluster.client.submit(rows.to_job("jsonl"), output=tmp_path / "out", mappers=4)
        wait_until(lambda: "avoids GPU 0" in str(handle.status().waiting_for), what="the reason for the wait")
        gate.touch()
        handle.wait(200)
    assert sorted(row["number"] for row in open_output(tmp_path / "out")) == [0, 1, 2, 3]


@pytest.mark.long
def test_broken_gpu_sets_no_good_record_aside(tmp_path: Path) -> None:
    def embed(row: dict[str, int]) -> dict[str, int]:
        if os.environ["CUDA_VISIBLE_DEVICES"] == "0" or row["id"] >= 9:
            raise RuntimeError("no result")
        return row

    rows = from_items([{"id": id} for id in range(12)])
    with LocalCluster(masters=1, workers=1, slots=2, settings=LONG_LEASES | {"worker.gpus": "0,1"}) as cluster:
        for name, source in {"map": rows, "reduce": rows.distinct("id")}.items():
            source.map(embed, gpus=1, on_error="keep").write_json(
                tmp_path / name, cluster=cluster.client, mappers=4, max_error_rate=0.9
            )
            assert sorted(row["id"] for row in open_output(tmp_path / name)) == list(range(9))


def add_resources(seen: list[object]) -> list[object]:
    blas_threads = {pool["num_threads"] for pool in threadpool_info() if pool["internal_api"] == "openblas"}
    assert blas_threads <= {int(os.environ["OMP_NUM_THREADS"])}
    return [*seen, (os.environ["OMP_NUM_THREADS"], os.environ["MKL_NUM_THREADS"], os.getenv("CUDA_VISIBLE_DEVICES"))]


@pytest.mark.long
@pytest.mark.skipif(cpu_count() < 2, reason="needs two CPUs")
def test_each_step_gets_its_own_threads_and_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "CUDA_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("MKL_NUM_THREADS", "7")
    steps = from_items([[0], [1]]).map(add_resources, cpus=2, gpus=0).map(add_resources, gpus=0).map(add_resources)
    rows = steps.collect(gpus=0.5, masters=1, slots=1, settings=LONG_LEASES | {"worker.gpus": "GPU-a"})
    assert rows == [[number, ("2", "7", None), ("1", "7", None), ("1", "7", "GPU-a")] for number in range(2)]


@pytest.mark.long
@pytest.mark.skipif(cpu_count() < 2, reason="needs two CPUs")
@pytest.mark.parametrize("cpus", [1, pytest.param(2, marks=pytest.mark.extended)])
def test_polars_gets_the_threads_of_the_largest_request(cpus: int, monkeypatch: pytest.MonkeyPatch) -> None:
    pl = pytest.importorskip("polars")
    monkeypatch.delenv("POLARS_MAX_THREADS", raising=False)

    def threads(_: object) -> int:
        return pl.thread_pool_size()

    steps = from_items([0]).map(threads).map(threads, cpus=cpus)
    assert steps.collect(masters=1, slots=1, settings=LONG_LEASES) == [cpus]
