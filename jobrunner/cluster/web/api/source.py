"""The data source behind the web UI and REST API, and helpers for reading attempt logs."""

import asyncio
import contextlib
from collections.abc import Iterable
from itertools import islice
from pathlib import Path
from typing import Protocol
from urllib.parse import urlencode

import aiohttp
from msgspec.structs import replace

from jobrunner.protocol.client import AttemptInfo
from jobrunner.protocol.rpc.dialer import ClusterSession
from jobrunner.protocol.values import LogChunk, Message
from jobrunner.support.errors import ClusterUnavailable
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import clamp_offset
from jobrunner.worker.logs import capture


class ApiBackend(Protocol):
    """The interface that routes require from their host process: a master or `jobrunner ui`."""

    settings: Settings
    cluster_directory: Path | None  # Workers on this machine write their logs there.
    cluster_options: str  # How a command of the page's user finds the cluster, such as "--dir /var/lib/jr".
    http: ClusterSession  # For requests to workers, with the cluster's credentials.

    async def call(self, message: Message) -> Message:
        """Return the response to a client request.

        A request with `stale` set is served immediately, possibly from stale data; all others go to the leader. Raises
        errors from errors.py, but never NotLeader.
        """
        ...

    async def log(self, info: AttemptInfo, stream: str, offset: int) -> LogChunk:
        """Return a chunk of the log starting at byte `offset`. `stream` is stdout, stderr or traceback.

        A negative offset counts from the end. The chunk is empty at the end of the log.
        """
        ...

    def index(self) -> int:
        """Return the index of the last consensus log entry reflected in responses, or 0 if unknown."""
        ...


# If an attempt's worker is unreachable, ask this many other workers for its log.
_FALLBACKS_MAX = 2

_CHUNK_BYTES = 1 << 20


async def read_log(
    source: ApiBackend, info: AttemptInfo, stream: str, offset: int, fallback_workers: Iterable[str] = ()
) -> LogChunk:
    """Implement ApiBackend.log. `fallback_workers` can read the shared log store (`worker.logs_url`), if any."""
    for worker in (info.worker, *islice(fallback_workers, _FALLBACKS_MAX)):
        with contextlib.suppress(ClusterUnavailable):
            return await fetch_worker_log(source, replace(info, worker=worker), stream, offset)
    if source.cluster_directory is not None:
        directory = str(source.cluster_directory)
        with contextlib.suppress(OSError):
            chunk = await asyncio.to_thread(
                capture.read_log, directory, info.attempt, stream=stream, offset=offset, bytes_max=_CHUNK_BYTES
            )
            if chunk is not None and chunk.total:
                return replace(chunk, origin="store")
    return retained_log(info, stream, offset)


async def fetch_worker_log(source: ApiBackend, info: AttemptInfo, stream: str, offset: int) -> LogChunk:
    """Fetch a log chunk from the attempt's worker. Raises ClusterUnavailable if the worker or the log is gone."""
    if not info.worker:
        raise ClusterUnavailable(f"attempt {info.attempt}: its worker is gone")
    http = source.http
    url = http.url(info.worker, f"/logs/{info.attempt}?{urlencode({'stream': stream, 'offset': offset})}")
    try:
        async with asyncio.timeout(source.settings.probe_timeout_s), http.client.get(url) as response:
            if response.status == 404 and info.state == "running":  # No output yet.
                return LogChunk(b"", 0, 0, "worker")
            if response.status != 200:
                raise ClusterUnavailable(f"{info.worker} has no log of {info.attempt}")
            start, size = (int(response.headers[f"jobrunner-log-{name}"]) for name in ("offset", "size"))
            origin = "store" if response.headers.get("jobrunner-log-from") == "store" else "worker"
            return LogChunk(await response.read(), start, size, origin)
    except (TimeoutError, aiohttp.ClientError, OSError) as error:
        raise ClusterUnavailable(f"{info.worker}: {error}") from error


def retained_log(info: AttemptInfo, stream: str, offset: int) -> LogChunk:
    """Return a chunk of the log tail or traceback that the masters keep for a failed attempt."""
    if stream == "traceback":
        text = info.traceback
    elif stream == "stderr":
        text = info.tail
    else:
        text = ""
    data = text.encode()
    start = clamp_offset(offset, len(data))
    return LogChunk(data[start:], start, len(data), "tail")
