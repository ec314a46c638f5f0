"""The host of pages and REST: a master, `jobrunner ui` on a user's machine, or a report in a file."""

import asyncio
import contextlib
from collections.abc import Iterable
from itertools import islice
from typing import Literal, Protocol
from urllib.parse import urlencode

import aiohttp
import msgspec
from msgspec.structs import replace

from jobrunner.errors import Unavailable
from jobrunner.files import start_of
from jobrunner.protocol.client import AttemptInfo
from jobrunner.protocol.values import Message
from jobrunner.rpc.dialing import HttpSession
from jobrunner.spec.settings import Settings

LogOrigin = Literal["worker", "store", "tail"]  # Tail: the last bytes, which the masters keep of a failed attempt.


class LogChunk(msgspec.Struct, frozen=True):
    """A piece of an attempt's log, from `offset` on. `total` is the size of the whole log. Both count bytes."""

    data: bytes
    offset: int
    total: int
    origin: LogOrigin


class Source(Protocol):
    """What every route needs of its host."""

    settings: Settings
    cluster_id: str
    http: HttpSession  # Reaches workers, with the credentials of the cluster.

    async def ask(self, message: Message) -> Message:
        """Answer any request of a client.

        A request with `stale` is answered at once, maybe with old data. All others are answered by the leader.
        Raises the errors of errors.py, but never NotLeader.
        """
        ...

    async def log(self, info: AttemptInfo, stream: str, offset: int) -> LogChunk:
        """Return the log from `offset` on, in bytes, or a first piece of it. `stream`: stdout, stderr or traceback.

        A negative offset counts from the end. At the end of the log, the piece is empty.
        """
        ...

    def index(self) -> int:
        """Return the index of the last log entry that the answers show, or 0 if it is unknown."""
        ...


# --- attempt logs ----------------------------------------------------------------------------------------------------
# Reads the log of an attempt: from its worker, or what the masters keep of it.

_WORKER_S = 2.0
_OTHERS_MAX = 2  # Workers that are asked for the log of one that is gone.


async def read_log(
    http: HttpSession, info: AttemptInfo, stream: str, offset: int, others: Iterable[str] = ()
) -> LogChunk:
    """Do what Source.log does. `http` has the credentials of the cluster.

    `others` are addresses of workers that can read `worker.logs_url`, if there is one.
    """
    for worker in (info.worker, *islice(others, _OTHERS_MAX)):
        with contextlib.suppress(Unavailable):
            return await log_of_worker(http, replace(info, worker=worker), stream, offset)
    return kept_log(info, stream, offset)


async def log_of_worker(http: HttpSession, info: AttemptInfo, stream: str, offset: int) -> LogChunk:
    """Return a piece of a log from the worker that ran the attempt. Raises Unavailable if worker or log is gone."""
    if not info.worker:
        raise Unavailable(f"attempt {info.attempt}: its worker is gone")
    url = http.url("http", info.worker, f"/logs/{info.attempt}?{urlencode({'stream': stream, 'offset': offset})}")
    try:
        async with asyncio.timeout(_WORKER_S), http.client.get(url) as answer:
            if answer.status == 404 and info.state == "running":  # It has printed nothing yet.
                return LogChunk(b"", 0, 0, "worker")
            if answer.status != 200:
                raise Unavailable(f"{info.worker} has no log of {info.attempt}")
            began, total = (int(answer.headers[f"jobrunner-log-{name}"]) for name in ("offset", "size"))
            origin: LogOrigin = "store" if answer.headers.get("jobrunner-log-from") == "store" else "worker"
            return LogChunk(await answer.read(), began, total, origin)
    except (TimeoutError, aiohttp.ClientError, OSError) as error:
        raise Unavailable(f"{info.worker}: {error}") from error


def kept_log(info: AttemptInfo, stream: str, offset: int) -> LogChunk:
    """Return a piece of what the masters keep of an attempt that failed: its last lines and its traceback."""
    text = info.traceback if stream == "traceback" else info.tail if stream == "stderr" else ""
    data = text.encode()
    began = start_of(offset, len(data))
    return LogChunk(data[began:], began, len(data), "tail")
