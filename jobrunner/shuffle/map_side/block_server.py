"""The HTTP handler that serves block file partitions to remote reducers. Runs in the agent, without pyarrow.

Bytes are sent verbatim, and the reducer verifies them. Without TLS, large partitions are sent with sendfile; all others
are read in small chunks. Files are read in threads so that a slow disk does not delay heartbeats.

The agent's server has already authenticated requests with the cluster token.
"""

import asyncio
import contextlib
import os
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import TypeVar

import msgspec
from aiohttp import web

from jobrunner.errors import CorruptData
from jobrunner.ids import AttemptId, StageName, Token, parse_job_id
from jobrunner.shuffle.files.blocks import (
    CHUNK_BYTES,
    HEADER,
    BlockIndex,
    BlocksRequest,
    Status,
    batch_peak,
    block_path,
    read_index,
    read_range,
)

Result = TypeVar("Result")

_STAGE = re.compile(r"[\w-]+")
_READ_BYTES_MAX = 1 << 18  # Larger partitions are sent with sendfile.
_DRAIN_POLL_S = 0.001
_INDEXES_MAX = 64  # Indexes are cached, because concurrent reducers request the same maps.

_decoder = msgspec.msgpack.Decoder(BlocksRequest)


def blocks_handler(
    root: Path, on_sent: Callable[[int], None] = lambda count: None
) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
    """Return the `POST /blocks` handler for the block files under `root`. `on_sent` receives each response size."""
    index_of = lru_cache(_INDEXES_MAX)(read_index)

    async def handle(request: web.Request) -> web.StreamResponse:
        try:
            query = _decoder.decode(await request.read())
            parse_job_id(query.job)
        except (msgspec.MsgspecError, ValueError) as error:
            return web.Response(status=400, text=f"{error}\n")
        if not _STAGE.fullmatch(query.stage) or query.reducer < 0:
            return web.Response(status=400, text="no such stage or reducer\n")
        frames = await _in_thread(lambda: list(_frames(root, query, index_of)))
        response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
        response.content_length = sum(HEADER.size + frame.length for frame in frames)
        with contextlib.suppress(ConnectionError):  # The reducer has received everything, or was killed.
            await response.prepare(request)
            await _send(request, response, frames)
            on_sent(response.content_length)
            await response.write_eof()
        return response

    return handle


class _Frame(msgspec.Struct, frozen=True):
    """The response for one map: a header and a file range, which is empty if there is no data."""

    header: bytes
    path: Path
    offset: int = 0
    length: int = 0


def _frames(root: Path, query: BlocksRequest, index_of: Callable[[Path], BlockIndex]) -> Iterator[_Frame]:
    for partition, number, token in query.maps:
        attempt = AttemptId(parse_job_id(query.job), StageName(query.stage), partition, number)
        path = block_path(root, attempt, Token(token))
        try:
            index = index_of(path)
            if not path.exists():  # The index may still be cached.
                raise FileNotFoundError(path)
            if index.attempt != attempt or index.token != token or query.reducer >= len(index.lengths):
                raise CorruptData(f"{path}: holds {index.attempt} with {len(index.lengths)} partitions", path=str(path))
        except FileNotFoundError:
            yield _Frame(HEADER.pack(partition, Status.MISSING, 0, 0, 0, 0), path)
            continue
        except (CorruptData, OSError):
            yield _Frame(HEADER.pack(partition, Status.CORRUPT, 0, 0, 0, 0), path)
            continue
        length = index.lengths[query.reducer]
        checksum = index.checksums[query.reducer]
        header = HEADER.pack(partition, Status.OK, length, checksum, index.digest, batch_peak(index, query.reducer))
        yield _Frame(header, path, index.offsets[query.reducer], length)


async def _send(request: web.Request, response: web.StreamResponse, frames: list[_Frame]) -> None:
    """Send the frames. Raises CorruptData for a truncated file, which closes the connection to alert the reducer."""
    transport = request.transport
    if transport is None:
        raise ConnectionResetError("the reducer hung up")
    whole_max = None
    if transport.get_extra_info("sslcontext") is None:  # sendfile cannot encrypt.
        whole_max = _READ_BYTES_MAX
    chunks = _chunks(frames, whole_max=whole_max)
    while chunk := await _in_thread(next, chunks, b""):
        if isinstance(chunk, bytes):
            await response.write(chunk)
        else:
            while transport.get_write_buffer_size():  # Flush earlier writes first.
                await asyncio.sleep(_DRAIN_POLL_S)
            await _send_range(transport, chunk)


def _chunks(frames: Iterable[_Frame], *, whole_max: int | None) -> Iterator[bytes | _Frame]:
    """Yield chunks of about CHUNK_BYTES. For a frame larger than `whole_max`, yield its header, then the frame."""
    held: list[bytes] = []
    size = 0
    for frame in frames:
        is_large = whole_max is not None and frame.length > whole_max
        body: Iterable[bytes] = ()
        if not is_large:
            body = read_range(frame.path, frame.offset, frame.length)
        for data in chain((frame.header,), body):
            held.append(data)
            size += len(data)
            if size >= CHUNK_BYTES:
                yield b"".join(held)
                held = []
                size = 0
        if is_large:
            if held:
                yield b"".join(held)
                held = []
                size = 0
            yield frame
    if held:
        yield b"".join(held)


async def _send_range(transport: asyncio.Transport, frame: _Frame) -> None:
    """Send a file range to a non-TLS socket whose transport has been drained. uvloop has no sendfile."""
    offset = frame.offset
    end = frame.offset + frame.length
    file = await _in_thread(open, frame.path, "rb", 0)
    socket = os.dup(transport.get_extra_info("socket").fileno())  # asyncio refuses to watch a transport's fd.
    try:
        while offset < end:
            try:
                sent = await _in_thread(os.sendfile, socket, file.fileno(), offset, end - offset)
            except BlockingIOError:
                await _writable(socket)
                continue
            if not sent:
                raise CorruptData(f"{frame.path}: ends {end - offset} bytes early", path=str(frame.path))
            offset += sent
    finally:
        os.close(socket)
        file.close()


async def _writable(socket: int) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_writer(socket, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_writer(socket)


async def _in_thread(call: Callable[..., Result], *arguments: object) -> Result:
    """Run a call like asyncio.to_thread, but wait for the thread to finish on cancellation.

    Otherwise the caller could close files that the thread is still using.
    """
    work = asyncio.ensure_future(asyncio.to_thread(call, *arguments))
    try:
        return await asyncio.shield(work)
    except asyncio.CancelledError:
        await asyncio.wait([work])
        raise
