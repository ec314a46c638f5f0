"""A worker that can be partitioned from the masters while it still reaches everything else."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.fakes.loop_thread import LoopThread
from tests.support.preloading.forked_python import FORKED_PYTHON

# Routes this worker's connections to any master through `proxy`.
CUT_WORKER = """
import os
import sys
from jobrunner.protocol.rpc import dialer
dial = dialer.open_wire
routes = dict(pair.split("=") for pair in os.environ["ROUTES"].split(","))
async def open_wire(session, address, path=""):
    return await dial(session, address if path else routes.get(address, address), path)
dialer.open_wire = open_wire
from jobrunner.cli import main
main()
"""


class Proxy:
    """A TCP proxy that silently drops all traffic after `cut`."""

    def __init__(self, addresses: list[str]) -> None:
        self._loop = LoopThread("proxy")
        self._open = asyncio.Event()
        self.routes = self._loop.run(self._listen(addresses))

    async def _listen(self, addresses: list[str]) -> dict[str, str]:
        self._open.set()
        routes = {}
        for address in addresses:

            async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, target: str = address) -> None:
                host, _, port = target.rpartition(":")
                try:
                    there_reader, there_writer = await asyncio.open_connection(host, int(port))
                except OSError:
                    writer.close()
                    return
                await asyncio.gather(
                    self._pump(reader, there_writer), self._pump(there_reader, writer), return_exceptions=True
                )

            server = await asyncio.start_server(serve, "127.0.0.1", 0)
            routes[address] = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        return routes

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65_536):
            await self._open.wait()
            writer.write(data)
            await writer.drain()
        writer.close()

    def cut(self) -> None:
        self._loop.call(self._open.clear)

    def heal(self) -> None:
        self._loop.call(self._open.set)

    def close(self) -> None:
        self._loop.close()


@contextmanager
def worker_behind(proxy: Proxy, cluster: LocalCluster) -> Iterator["subprocess.Popen[bytes]"]:
    """Start a standalone worker that reaches the masters through the proxy."""
    words = ["worker", "--config", str(cluster.directory / "cluster.toml"), "--id", "9"]
    env = {**os.environ, "ROUTES": ",".join(f"{real}={here}" for real, here in proxy.routes.items())}
    (cluster.directory / "worker-9").mkdir()
    with open(cluster.directory / "worker-9" / "worker.log", "wb") as log:
        process = subprocess.Popen([*FORKED_PYTHON, CUT_WORKER, *words], env=env, stdout=log, stderr=log)
    try:
        wait_until(lambda: worker_state(cluster, process.pid) == "live", what="its session")
        yield process
    finally:
        process.terminate()
        process.wait(60)


@contextmanager
def only_worker(cluster: LocalCluster, pid: int) -> Iterator[None]:
    """Keep all other workers from receiving tasks until `resume_all`."""
    for worker in cluster.status().workers:
        if worker.pid != pid and worker.state != "lost":
            cluster.client.drain_worker(worker.id)
    try:
        yield
    finally:
        resume_all(cluster)


def resume_all(cluster: LocalCluster) -> None:
    for worker in cluster.status().workers:
        if worker.state == "draining":
            cluster.client.drain_worker(worker.id, on=False)


def worker_state(cluster: LocalCluster, pid: int) -> str:
    return next((worker.state for worker in cluster.status().workers if worker.pid == pid), "")
