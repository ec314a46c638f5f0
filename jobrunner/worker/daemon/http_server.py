"""The agent's HTTP server, and the totals that it exposes as metrics.

    POST /blocks                          partitions of map outputs (shuffle/files/blocks.py)
    GET /logs/JOB/STAGE/17/2?stream=stdout|stderr|traceback&offset=0      up to 1 MiB of a log; empty at EOF;
                                          a negative offset is relative to the end
    GET /jobs/JOB/plan, code or HASH      for `jobrunner replay`, if an attempt of the job failed on this host
    /finished                             finished work (finished_server.py)

The agent accepts no requests on /rpc. Instructions arrive on its outgoing connections to the masters.
"""

import asyncio
import logging
import re
import time
from pathlib import Path

import msgspec
from aiohttp import web

from jobrunner.errors import Refused
from jobrunner.ids import AttemptId, parse_job_id, parse_path
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import MapDone, OutputDone
from jobrunner.rpc.client import MasterClient
from jobrunner.rpc.connection import Connection
from jobrunner.rpc.server import RpcServer
from jobrunner.rpc.transfer import send_file
from jobrunner.runtime import ipc
from jobrunner.shuffle.files.blocks import PATH
from jobrunner.shuffle.map_side.block_server import blocks_handler
from jobrunner.spec.notes import add_counts
from jobrunner.worker.core.attempts import Attempts
from jobrunner.worker.daemon.finished_server import serve_finished
from jobrunner.worker.directory import AgentConfig
from jobrunner.worker.logs import STREAMS, LogRead, LogStore, is_replay_file, read_log, replay_file

# Cumulative metrics since the worker started.


class WorkerTotals:
    def __init__(self) -> None:
        self.session_began = 0.0  # Unix seconds. The worker gets a new session whenever its session expires.
        self.served_bytes = 0  # Bytes of map output served.
        self.phase_us: dict[TaskKind, dict[str, int]] = {}  # By kind and phase, as in AttemptNotes.
        self.phase_bytes: dict[TaskKind, dict[str, int]] = {}
        self.lost_inputs: dict[str, int] = {}  # Attempts that could not read map output, by LossKind.

    def begin_session(self) -> None:
        self.session_began = time.time()

    def serve(self, count: int) -> None:
        self.served_bytes += count

    def add(self, message: ipc.AttemptEvent) -> None:
        """Update the totals from an attempt event."""
        if isinstance(message, ipc.LostInput):
            self.lost_inputs[message.kind] = self.lost_inputs.get(message.kind, 0) + 1
        elif isinstance(message, ipc.Finished) and isinstance(message.report, MapDone | OutputDone):
            notes = message.report.notes
            add_counts(self.phase_us.setdefault(message.kind, {}), notes.phase_us)
            add_counts(self.phase_bytes.setdefault(message.kind, {}), notes.phase_bytes)


logger = logging.getLogger(__name__)

_BYTES_MAX = 1_048_576
_STAGE = re.compile(r"[\w-]+")
_OFFSET = re.compile(r"-?[0-9]{1,18}", re.ASCII)


class WorkerParts(msgspec.Struct, frozen=True):
    """The worker components that probes and metrics read."""

    config: AgentConfig
    core: Attempts
    masters: MasterClient
    server: RpcServer
    totals: WorkerTotals


class _NoRequests:
    """An /rpc handler that rejects every request."""

    def decode(self, role: str, body: bytes) -> msgspec.Struct:
        raise Refused("workers do not accept requests")

    async def on_request(self, peer: Connection, message: msgspec.Struct) -> msgspec.Struct:
        raise Refused("workers do not accept requests")

    def on_push(self, peer: Connection, message: msgspec.Struct) -> None:
        pass

    def on_open(self, peer: Connection) -> None:
        pass

    def on_close(self, peer: Connection) -> None:
        pass


def make_server(
    config: AgentConfig, totals: WorkerTotals, store: LogStore, *, identity: str, blocks: Path, finished: str
) -> RpcServer:
    """Create the agent's server without starting it."""
    server = RpcServer(
        cluster_id=config.cluster_id,
        cluster_token=config.cluster_token,
        settings=config.settings,
        handler=_NoRequests(),
        role="worker",
        identity=identity,
        name=f"worker-{config.name}",
        host_names=[config.host, config.advertised_host or config.host],
    )

    async def logs(request: web.Request) -> web.StreamResponse:
        return await _serve_log(request, config.cluster_dir, store)

    async def replay_files(request: web.Request) -> web.StreamResponse:
        return await _serve_replay_file(request, config.cluster_dir)

    server.add_post(PATH, blocks_handler(blocks, totals.serve))
    server.add_get("/logs/{job}/{stage}/{partition}/{attempt}", logs)
    server.add_get("/jobs/{job}/{name}", replay_files)
    serve_finished(server, finished, config.settings.resume)
    return server


async def _serve_log(request: web.Request, cluster_dir: str, store: LogStore) -> web.StreamResponse:
    path = request.match_info
    stream = request.query.get("stream", "stdout")
    offset = request.query.get("offset", "0")
    try:
        attempt = parse_path("/".join(path[name] for name in ("job", "stage", "partition", "attempt")))
    except ValueError as error:
        return web.Response(status=400, text=f"{error}\n")
    if stream not in STREAMS or not _OFFSET.fullmatch(offset) or not _STAGE.fullmatch(path["stage"]):
        return web.Response(status=400, text=f"stream is one of {', '.join(STREAMS)}; offset is an integer\n")
    assert isinstance(attempt, AttemptId)
    found, origin = await asyncio.to_thread(_read_log, cluster_dir, store, attempt, stream, int(offset))
    if found is None:
        return web.Response(status=404)
    headers = {"offset": str(found.offset), "size": str(found.total), "from": origin}
    headers = {f"jobrunner-log-{name}": value for name, value in headers.items()}
    return web.Response(body=found.data, content_type="application/octet-stream", headers=headers)


def _read_log(
    cluster_dir: str, store: LogStore, attempt: AttemptId, stream: str, offset: int
) -> tuple[LogRead | None, str]:
    """Read a log from local disk, falling back to the log store. Return the data and its origin."""
    found = read_log(cluster_dir, attempt, stream=stream, offset=offset, bytes_max=_BYTES_MAX)
    if found is None or not found.total:  # The attempt may have run on another host.
        try:
            stored = store.read(attempt, stream=stream, offset=offset, bytes_max=_BYTES_MAX)
        except Exception as error:  # Each storage library raises its own exception types.
            logger.warning("%s: cannot read its log from the store: %s", attempt, error)
            stored = None
        if stored is not None:
            return stored, "store"
    return found, "worker"


async def _serve_replay_file(request: web.Request, cluster_dir: str) -> web.StreamResponse:
    name = request.match_info["name"]
    try:
        job = parse_job_id(request.match_info["job"])
    except ValueError as error:
        return web.Response(status=400, text=f"{error}\n")
    if not is_replay_file(name):
        return web.Response(status=404)
    return await send_file(request, replay_file(cluster_dir, job, name))
