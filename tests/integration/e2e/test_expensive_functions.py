"""Async maps, rate limits and `setup_slot()` on a real cluster, against an HTTP server that records every request."""

import asyncio
import json
import os
import subprocess
import sys
import threading
import time
import urllib.request
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet
import pytest

import jobrunner as jr
from jobrunner import Client, Job, TaskError, open_output, param, task
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until

SLOTS = 4


class Service(ThreadingHTTPServer):
    """Doubles the number in GET /NUMBER?TIME. TIME is when the call began, which a busy server cannot measure."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[tuple[float, int]] = []
        self.gate: threading.Barrier | None = None

    def peak(self, seconds: float) -> int:
        times = sorted(at for at, _ in self.requests)
        return max(bisect_left(times, at + seconds) - index for index, at in enumerate(times))

    def handle_error(self, *arguments: Any) -> None:
        """Ignore the broken connections of killed tasks."""


class _Handler(BaseHTTPRequestHandler):
    server: Service

    def do_GET(self) -> None:
        number, _, began = self.path[1:].partition("?")
        self.server.requests.append((float(began), int(number)))
        if self.server.gate is not None:
            self.server.gate.wait()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(str(2 * int(number)).encode())

    def log_message(self, *arguments: Any) -> None:
        pass


@pytest.fixture
def service() -> Iterator[Service]:
    with Service() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Without speculation, since the counters of a losing attempt, which may have set up its slot, are dropped."""
    settings = {"input.split_files_max": 2, "attempt.speculation_percent": 0}
    with LocalCluster(masters=3, workers=2, slots=SLOTS // 2, settings=settings) as running:
        yield running


def numbers(directory: Path, files: int, each: int) -> Path:
    (directory / "in").mkdir()
    for file in range(files):
        lines = (f"{number}\n" for number in range(file * each, (file + 1) * each))
        (directory / "in" / f"{file:03}.txt").write_text("".join(lines))
    return directory / "in"


def doubled(count: int) -> list[tuple[int, int]]:
    return [(number, 2 * number) for number in range(count)]


class Fetch:
    async def setup_slot(self) -> None:
        import aiohttp

        with open(param("loads"), "a") as file:
            file.write(f"{os.getpid()}\n")
        self.session = aiohttp.ClientSession(param("url"))

    async def __call__(self, line: str) -> Any:
        async with self.session.get(f"/{line}?{time.monotonic()}") as response:
            yield int(line), int(await response.text())
        if line == param("fails_once", default="") and task().attempt == 0:
            raise ConnectionError("try again")


def fetch_blocking(line: str) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{param('url')}/{line}?{time.monotonic()}") as response:
        yield int(line), int(response.read())


def test_requests_are_concurrent_and_each_slot_sets_up_once(
    cluster: LocalCluster, service: Service, tmp_path: Path
) -> None:
    # No request is answered until 20 are open.
    service.gate = threading.Barrier(20, timeout=60)
    params = {"url": service.url, "loads": tmp_path / "loads"}
    job, files = Job(map=Fetch, concurrency=20, output_format="jsonl"), numbers(tmp_path, files=24, each=10)
    cluster.client.submit(job, input=files, output=tmp_path / "out", params=params, slots_max=1, mappers=12).wait()
    assert list(open_output(tmp_path / "out")) == doubled(240)
    assert sorted(number for _, number in service.requests) == list(range(240))
    pids = (tmp_path / "loads").read_text().split()
    assert len(pids) == len(set(pids)) <= SLOTS


def test_pipeline_sets_up_once_for_each_slot_and_limits_its_calls(
    cluster: LocalCluster, service: Service, tmp_path: Path
) -> None:
    class Model:
        def setup_slot(self) -> None:
            self.pid = os.getpid()
            jr.counter("loads").add()

        def __call__(self, batch: Any) -> Any:
            return batch.append_column("pid", pyarrow.repeat(self.pid, len(batch)))

    fetched = jr.from_items(range(120)).flat_map(Fetch, concurrency=8, rate_limit=100)
    rows = fetched.map(lambda pair: {"doubled": pair[1]}).map_batches(Model, batch_size=3)
    params = {"url": service.url, "loads": tmp_path / "loads"}
    result = rows.write_json(tmp_path / "out", cluster=cluster.directory, params=params, mappers=12)
    written = list(open_output(tmp_path / "out"))
    assert [row["doubled"] for row in written] == list(range(0, 240, 2))
    assert result.counters["loads"] == len({row["pid"] for row in written}) < 12
    assert service.peak(0.5) <= 50 + SLOTS * 6


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_example_embeds_documents_with_a_real_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It installs onnxruntime, and downloads the model."""
    monkeypatch.delenv("SSL_CERT_FILE")  # See tests/conftest.py.
    command = [sys.executable, "-m", "jobrunner", "run", "examples/embeddings.py", "--output", str(tmp_path / "out")]
    done = subprocess.run(
        [*command, "--slots", "2", "--mappers", "5", "--json", "--set", "attempt.speculation_percent=0"],
        cwd=Path(__file__).parents[3], env=os.environ | {"HF_HOME": str(tmp_path / "models")},
        stdout=subprocess.PIPE, check=True,
    )  # fmt: skip
    status = json.loads(done.stdout)
    assert status["counters"]["models loaded"] <= 2 < status["stages"][0]["tasks"]
    table = pyarrow.parquet.read_table(tmp_path / "out").sort_by("id")
    assert table["embedding"].type.value_type == pyarrow.float32()
    vectors = np.array(table["embedding"].to_pylist())
    similarity = vectors @ vectors.T
    assert vectors.shape == (5, 384) and np.allclose(similarity.diagonal(), 1, atol=1e-4)
    assert similarity[0, 2] > 0.9 > 0.6 > similarity[0, 1], "documents 1 and 3 differ in one word"


@pytest.mark.parametrize(
    ("format", "lines"),
    [
        ("text", ["1", "2", "x", "y"]),
        ("jsonl", ['{"n": 1}', "", '{"n": "x"}', '{"n": "y"}']),
        ("csv", ["n", "1", "x", "y"]),
    ],
)
@pytest.mark.ci_cases("csv-*")
def test_errors_name_the_record_after_later_files_were_read(
    cluster: LocalCluster, tmp_path: Path, format: str, lines: list[str]
) -> None:
    async def parse(record: Any) -> Any:
        value = record if isinstance(record, str) else record["n"]
        await asyncio.sleep(0.05 if value == "x" else 0)
        yield int(value), os.path.basename(task().split.path)

    (tmp_path / "a").write_text("\n".join(lines) + "\n")
    (tmp_path / "b").write_text("\n".join(lines[:2]) + "\n")
    files, offset = [tmp_path / "a", tmp_path / "b"], len(lines[0] + lines[1]) + 2
    job = Job(map=parse, input_format=format)
    handle = cluster.client.submit(job, input=files, output=tmp_path / "failed", mappers=1)
    with pytest.raises(TaskError):
        handle.wait()
    error = handle.status().error
    assert error and error.input and (error.input.url, error.input.offset) == (str(files[0]), offset)
    assert "x" in error.record and "yield int(value)" in str(error.traceback) and "asyncio" not in str(error.traceback)
    job = Job(map=parse, input_format=format, on_error="keep", output_format="jsonl")
    cluster.client.submit(job, input=files, output=tmp_path / "out", mappers=1).wait()
    good = [1, 2] if format == "text" else [1]
    assert list(open_output(tmp_path / "out")) == [(number, name) for name in "ab" for number in good]
    kept = [json.loads(line) for part in (tmp_path / "out/_bad_records").iterdir() for line in part.open()]
    assert [(one["file"], one["line"]) for one in kept] == [(str(files[0]), 3), (str(files[0]), 4)]


@pytest.mark.extended
def test_waiting_for_permits_is_progress_but_a_hung_call_is_not(cluster: LocalCluster, tmp_path: Path) -> None:
    async def hangs_once(line: str) -> Any:
        if line == "0" and task().attempt == 0:
            await asyncio.Event().wait()
        yield line, task().attempt

    (tmp_path / "in").write_text("0\n1\n")
    with Client.from_dir(cluster.directory, settings={"attempt.timeout_ms": 2_000}) as client:
        job = Job(map=hangs_once, rate_limit=0.4)
        handle = client.submit(job, input=tmp_path / "in", output=tmp_path / "out", mappers=1)
        handle.wait()
        assert handle.status().stages[0].attempts["timeout"] == 1


@pytest.mark.parametrize("function", [Fetch, pytest.param(fetch_blocking, marks=pytest.mark.extended)])
@pytest.mark.extended
def test_rate_limit_holds_through_retries_and_lost_workers_and_leaders(
    cluster: LocalCluster, service: Service, tmp_path: Path, function: Any
) -> None:
    rate, files = 100, numbers(tmp_path, files=24, each=25)
    params = {"url": service.url, "loads": tmp_path / "loads", "fails_once": 20}
    job = Job(map=function, rate_limit=rate, output_format="jsonl")
    handle = cluster.client.submit(job, input=files, output=tmp_path / "out", params=params, mappers=12)
    wait_until(lambda: handle.status().waiting_for == "its rate limit of 100 calls per second", what="throttling")
    for requests, fault in ((120, cluster.kill_worker), (240, cluster.kill_leader)):
        wait_until(lambda count=requests: len(service.requests) >= count, what="requests")
        fault()
        cluster.start_missing(wait=False)
    handle.wait()
    cluster.start_missing()
    assert list(open_output(tmp_path / "out")) == doubled(600)
    assert max(Counter(number for _, number in service.requests).values()) > 1, "repeated calls are part of the test"
    # A process that waits for a CPU delays its whole reservation.
    for seconds in (1, 3):
        assert service.peak(seconds) <= rate * seconds + SLOTS * (1 + rate * 0.05)
