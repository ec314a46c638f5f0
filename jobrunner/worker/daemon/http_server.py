"""The agent's HTTP routes.

POST /blocks                          partitions of map outputs (shuffle/files/blocks.py)
GET /logs/JOB/STAGE/17/2?stream=stdout|stderr|traceback&offset=0      up to 1 MiB of a log; empty at EOF;
                                      a negative offset is relative to the end
GET /jobs/JOB/plan, code or HASH      for `jobrunner replay`, if an attempt of the job failed on this host
/finished                             task output kept for resuming a job (finished_work_server.py)
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from aiohttp import web

from jobrunner.engine.shuffle.files.blocks import PATH
from jobrunner.engine.shuffle.map_side.block_server import blocks_handler
from jobrunner.protocol.rpc.http import GRANT, open_to
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.protocol.values import LogChunk
from jobrunner.support.ids import STAGE_PATTERN, AttemptId, JobId, parse_id_path, parse_job_id
from jobrunner.worker.daemon.finished_work_server import finished_work_routes
from jobrunner.worker.directory import AgentConfig
from jobrunner.worker.logs.archive import LogArchive
from jobrunner.worker.logs.capture import STREAMS, read_log
from jobrunner.worker.logs.replay_files import is_replay_file, replay_file

logger = logging.getLogger(__name__)

OwnerOf = Callable[[JobId], Awaitable[str]]  # Returns a job's user, or "" if that is unknown.

_BYTES_MAX = 1_048_576
_STAGE = re.compile(STAGE_PATTERN)
_OFFSET = re.compile(r"-?[0-9]{1,18}", re.ASCII)


def worker_routes(
    config: AgentConfig,
    store: LogArchive,
    *,
    blocks: Path,
    finished: str,
    on_sent: Callable[[int], None],
    owner_of: OwnerOf,
) -> list[web.RouteDef]:
    """Return the routes. `on_sent` receives the size of each response with map output."""
    logs = partial(_serve_log, cluster_dir=config.cluster_dir, store=store)
    replay_files = partial(_serve_replay_file, cluster_dir=config.cluster_dir, owner_of=owner_of)
    return [
        web.post(PATH, blocks_handler(blocks, on_sent)),
        web.get("/logs/{job}/{stage}/{partition}/{attempt}", open_to(AccessRole.VIEW, logs)),
        web.get("/jobs/{job}/{name}", open_to(AccessRole.SUBMIT, replay_files)),
        *finished_work_routes(finished, config.settings.resume),
    ]


async def _serve_log(request: web.Request, cluster_dir: str, store: LogArchive) -> web.StreamResponse:
    path = request.match_info
    stream = request.query.get("stream", "stdout")
    offset = request.query.get("offset", "0")
    try:
        attempt = parse_id_path("/".join(path[name] for name in ("job", "stage", "partition", "attempt")))
    except ValueError as error:
        return web.Response(status=400, text=f"{error}\n")
    if stream not in STREAMS or not _OFFSET.fullmatch(offset) or not _STAGE.fullmatch(path["stage"]):
        return web.Response(status=400, text=f"stream must be one of {', '.join(STREAMS)}, and offset an integer\n")
    assert isinstance(attempt, AttemptId)
    chunk = await asyncio.to_thread(_read_log, cluster_dir, store, attempt, stream, int(offset))
    if chunk is None:
        return web.Response(status=404)
    return web.Response(body=chunk.data, content_type="application/octet-stream", headers=chunk.http_headers())


def _read_log(cluster_dir: str, store: LogArchive, attempt: AttemptId, stream: str, offset: int) -> LogChunk | None:
    chunk = read_log(cluster_dir, attempt, stream=stream, offset=offset, bytes_max=_BYTES_MAX)
    # The attempt may have run on another host.
    if chunk is None or not chunk.total:
        try:
            return store.read(attempt, stream=stream, offset=offset, bytes_max=_BYTES_MAX) or chunk
        except Exception as error:
            # Each storage library raises its own exception types.
            logger.warning("%s: cannot read its log from the store: %s", attempt, error)
    return chunk


async def _serve_replay_file(request: web.Request, cluster_dir: str, owner_of: OwnerOf) -> web.StreamResponse:
    name = request.match_info["name"]
    try:
        job = parse_job_id(request.match_info["job"])
    except ValueError as error:
        return web.Response(status=400, text=f"{error}\n")
    if not is_replay_file(name):
        return web.Response(status=404)
    # GRANT is set for a personal token. Its user must own the job, because a plan contains the job's secrets.
    if GRANT in request and await owner_of(job) != request[GRANT].user:
        return web.Response(status=403)
    return web.FileResponse(replay_file(cluster_dir, job, name))
