"""Benchmark of web UI overhead: no-op tasks, alternately with and without simulated viewers.

    python -m benchmarks.web_ui_overhead [--tasks 10000] [--rounds 3] [--readers 10]

Each reader sends the requests of the running job's page and consumes the event stream, as
jobrunner/cluster/web/static/app.js and job.js do. Nothing is rendered. CPU time covers masters, workers and tasks, and
is much less sensitive to machine load than wall time is.
"""

import argparse
import asyncio
import json
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from pathlib import Path

from aiohttp import ClientSession, ClientTimeout

from benchmarks.noop import LockHarness
from jobrunner.support.settings.loader import load_settings
from jobrunner.testing.local import LocalCluster
from tests.support.fakes.loop_thread import LoopThread

OFTEN_S, PAUSE, WHOLE_S, WHOLE_PAUSE = 1.0, 10, 2.0, 20  # As in the web UI.


class Reader:
    """A simulated user viewing the newest job."""

    def __init__(self, address: str, token: str) -> None:
        self._base = f"http://{address}/api/v1"
        self._headers = {"Authorization": f"Bearer {token}"}
        self._whole_at = 0.0
        self.answers = 0

    async def read(self) -> None:
        async with ClientSession(headers=self._headers, timeout=ClientTimeout(total=None)) as self._http:
            async with self._http.get(f"{self._base}/events") as events:
                soonest = 0.0
                async for line in events.content:
                    if line.startswith(b"id: "):
                        self._http.headers["jobrunner-index"] = line[4:].decode().strip()
                    if line.startswith(b"event:") and time.monotonic() >= soonest:
                        began = time.monotonic()
                        await self._refresh()
                        soonest = time.monotonic() + max(OFTEN_S, PAUSE * (time.monotonic() - began))

    async def _get(self, path: str) -> bytes:
        async with self._http.get(f"{self._base}/{path}") as answer:
            self.answers += 1
            return await answer.read()

    async def _refresh(self) -> None:
        job = json.loads(await self._get("jobs?limit=1"))["jobs"][0]
        path = f"jobs/{job['id']}"
        await self._get(path)
        began = time.monotonic()
        if began >= self._whole_at:
            parts = ["cluster", f"{path}/attempts?failed=true", f"{path}/history", f"{path}/stages/map/columns"]
            await asyncio.gather(*map(self._get, parts))
            self._whole_at = time.monotonic() + max(WHOLE_S, WHOLE_PAUSE * (time.monotonic() - began))


@contextmanager
def reading(loop: LoopThread, readers: list[Reader]) -> Iterator[None]:
    work: list[Future[None]] = [loop.spawn(reader.read()) for reader in readers]
    try:
        yield
    finally:
        for each in work:
            each.cancel()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--readers", type=int, default=10)
    asked = parser.parse_args()
    settings = load_settings(sets=["input.split_bytes=2"])
    with (
        tempfile.TemporaryDirectory(prefix="watched-") as directory,
        LocalCluster(masters=3, workers=1, slots=2, settings=settings, directory=f"{directory}/cluster") as cluster,
        closing(LoopThread("readers")) as loop,
    ):
        bench = LockHarness(cluster, Path(directory))
        bench.run(1000)
        token = Path(directory, "cluster/token").read_text().strip()
        times, used = [], []
        for number in range(asked.rounds):
            alone, _, alone_used = bench.run(asked.tasks)
            readers = [Reader(cluster.masters[n % 3].address, token) for n in range(asked.readers)]
            with reading(loop, readers):
                watched, _, watched_used = bench.run(asked.tasks)
            spent = [sum(cpu for name, cpu in one.items() if name != "client") for one in (alone_used, watched_used)]
            times.append(watched / alone)
            used.append(spent[1] / spent[0])
            answers = sum(reader.answers for reader in readers)
            print(f"round {number + 1}: alone {alone:.1f} s and {spent[0]:.1f} s of CPU time; "
                  f"watched {watched:.1f} s and {spent[1]:.1f} s, {answers} answers", flush=True)  # fmt: skip
        print(f"watched to alone, median: time {statistics.median(times):.2f}, CPU {statistics.median(used):.2f}")


if __name__ == "__main__":
    main()
