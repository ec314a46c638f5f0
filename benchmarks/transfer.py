"""Benchmark of block transfer between two processes over loopback: our block server, raw sockets and Arrow Flight.

    python -m benchmarks.transfer [--maps 8] [--mib 32] [--rounds 3]

`ours` is a reducer's real path, including checksums: fetch_runs against the agent's handler. `sendfile` and `mmap` are
lower bounds: a raw socket fed by os.sendfile or from a mapped file, read into one buffer without verification. `flight`
is do_get on the same row streams. Prints JSON with MB/s and the combined server and client CPU seconds per GB, as
medians of interleaved rounds over the same maps, each with MIB of uncompressed records.
"""

import argparse
import asyncio
import json
import mmap
import os
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pyarrow as pa
import uvloop

from jobrunner.engine.planner.build import plan_shuffle
from jobrunner.engine.shuffle.files.blocks import BlockReader, block_path, read_index
from jobrunner.engine.shuffle.files.runs import FileRun
from jobrunner.engine.shuffle.map_side.writer import MapOutputWriter
from jobrunner.engine.shuffle.reduce_side.fetch import fetch_runs
from jobrunner.protocol.worker import BlockOwner, MapOutputs
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName, Token
from jobrunner.support.settings.structs import Settings, ShuffleSection
from jobrunner.support.spec.plan_values import ShufflePlan

JOB, STAGE, LENGTH = JobId("j-" + "0" * 26), StageName("map"), 100
KINDS = ("ours", "sendfile", "mmap", "flight")


def plan() -> ShufflePlan:
    settings = Settings(shuffle=ShuffleSection(compression="none", fetch_bytes_max=1 << 30))
    return plan_shuffle(settings, reducers=1, hash_version=1)


def path_of(root: Path, number: int) -> Path:
    return block_path(root, AttemptId(JOB, STAGE, number, 0), Token(1))


def make(root: Path, maps: int, mib: int) -> None:
    cells = np.random.default_rng(1).integers(33, 127, ((mib << 20) // LENGTH, LENGTH), np.uint8)
    keys, values = (pa.array([row.tobytes() for row in part], pa.binary()) for part in (cells[:, :10], cells[:, 10:]))
    for number in range(maps):
        writer = MapOutputWriter(root, path_of(root, number), AttemptId(JOB, STAGE, number, 0), Token(1), 1, plan())
        writer.add_table(pa.table({"key": keys, "value": values}))
        writer.finish()
        copy_for_flight(path_of(root, number))


def copy_for_flight(path: Path) -> None:
    """Store the same batches as an Arrow IPC stream, which Flight sends without decoding."""
    index = read_index(path)
    batches = list(FileRun(path, index.offsets[0], index.lengths[0]).batches())
    with pa.ipc.new_stream(str(path.with_suffix(".arrows")), batches[0].schema) as stream:
        for batch in batches:
            stream.write_batch(batch)


def serve(kind: str, root: Path, maps: int) -> None:
    """Print the port, then serve until killed."""
    if kind == "ours":
        uvloop.run(serve_blocks(root))  # As the agent does.
    elif kind == "flight":
        serve_flight(root)
    with socket.create_server(("127.0.0.1", 0)) as server:
        print(server.getsockname()[1], flush=True)
        while True:
            connection, _ = server.accept()
            with connection:
                for number in range(maps):
                    send(kind, connection, path_of(root, number))


def send(kind: str, connection: socket.socket, path: Path) -> None:
    index = read_index(path)
    with open(path, "rb") as file:
        if kind == "sendfile":
            connection.sendfile(file, index.offsets[0], index.lengths[0])
            return
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped, memoryview(mapped) as view:
            connection.sendall(view[index.offsets[0] : index.offsets[0] + index.lengths[0]])


async def serve_blocks(root: Path) -> None:
    from aiohttp import web

    from jobrunner.engine.shuffle.map_side.block_server import blocks_handler

    app = web.Application()
    app.router.add_post("/blocks", blocks_handler(root))
    runner = web.AppRunner(app)
    await runner.setup()
    sock = socket.create_server(("127.0.0.1", 0))
    await web.SockSite(runner, sock).start()
    print(sock.getsockname()[1], flush=True)
    await asyncio.Event().wait()


def serve_flight(root: Path) -> None:
    from pyarrow import flight

    class Server(flight.FlightServerBase):  # type: ignore[misc]
        def do_get(self, context: object, ticket: flight.Ticket) -> flight.RecordBatchStream:
            mapped = pa.memory_map(str(path_of(root, int(ticket.ticket)).with_suffix(".arrows")))
            return flight.RecordBatchStream(pa.ipc.open_stream(mapped))

    server = Server("grpc://127.0.0.1:0")
    print(server.port, flush=True)
    server.serve()


def get_ours(port: int, root: Path, maps: int) -> None:
    indexes = [read_index(path_of(root, number)) for number in range(maps)]
    owner = BlockOwner(SessionId(1), "other", f"127.0.0.1:{port}")
    sizes = [path_of(root, number).stat().st_size for number in range(maps)]
    digests = [index.digest for index in indexes]
    outputs = MapOutputs(1, [owner], [0] * maps, [0] * maps, [1] * maps, digests, sizes)
    fetched = fetch_runs(
        outputs, range(1), own_directory="mine", blocks_root=root, job=JOB, stage=STAGE, cluster_token="", plan=plan(),
        scratch=root,
    )  # fmt: skip
    assert len(fetched.runs) == maps


def get_bare(port: int, root: Path, maps: int) -> None:
    left = sum(read_index(path_of(root, number)).lengths[0] for number in range(maps))
    chunk = bytearray(1 << 18)
    with socket.create_connection(("127.0.0.1", port)) as connection:
        while left:
            count = connection.recv_into(chunk, min(left, len(chunk)))
            assert count, "the server closed the connection"
            left -= count


def get_flight(port: int, root: Path, maps: int) -> None:
    from pyarrow import flight

    with flight.connect(f"grpc://127.0.0.1:{port}") as client:
        for number in range(maps):
            rows = sum(len(chunk.data) for chunk in client.do_get(flight.Ticket(str(number).encode())))
            with BlockReader(path_of(root, number)) as file:
                assert rows == file.description().rows


GET: dict[str, Callable[[int, Path, int], None]] = {
    "ours": get_ours, "sendfile": get_bare, "mmap": get_bare, "flight": get_flight,
}  # fmt: skip


def cpu_of(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def own_cpu() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("--maps", type=int, default=8)
    words.add_argument("--mib", type=int, default=32)
    words.add_argument("--rounds", type=int, default=3)
    words.add_argument("--serve", nargs=2, metavar=("KIND", "DIRECTORY"), help="what the servers are started with")
    asked = words.parse_args()
    if asked.serve:
        serve(asked.serve[0], Path(asked.serve[1]), asked.maps)
        return
    found: dict[str, list[tuple[float, float]]] = {kind: [] for kind in KINDS}
    with tempfile.TemporaryDirectory(prefix="transfer-") as directory:
        root = Path(directory)
        make(root, asked.maps, asked.mib)
        gigabytes = sum(read_index(path_of(root, number)).lengths[0] for number in range(asked.maps)) / 1e9
        for number in range(asked.rounds + 1):
            for kind in KINDS:
                command = [sys.executable, __file__, "--maps", str(asked.maps), "--serve", kind, directory]
                with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
                    assert server.stdout is not None
                    port = int(server.stdout.readline())
                    before, began = cpu_of(server.pid) + own_cpu(), time.perf_counter()
                    GET[kind](port, root, asked.maps)
                    seconds = time.perf_counter() - began
                    used = cpu_of(server.pid) + own_cpu() - before
                    server.kill()
                if number:  # The first round is warm-up.
                    found[kind].append((gigabytes * 1000 / seconds, used / gigabytes))
    shown = {
        kind: {
            "mb_per_s": round(statistics.median(speed for speed, _ in each)),
            "cpu_s_per_gb": round(statistics.median(used for _, used in each), 2),
        }
        for kind, each in found.items()
    }
    print(json.dumps(shown, indent=2))


if __name__ == "__main__":
    main()
