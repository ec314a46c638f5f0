"""Serves partitions of block files to reducers on other workers. Runs in the agent, without pyarrow.

Bytes are sent as they are in the file; the reducer checks them. Without TLS, large partitions go from file to socket
inside the kernel (sendfile). All others are read in small pieces. Files are read in threads, so that a slow disk does
not delay heartbeats.

The agent's port has checked the cluster's token before a request arrives here.
"""

import asyncio
import contextlib
import os
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import Any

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

_STAGE = re.compile(r"[\w-]+")
_READ_BYTES_MAX = 1 << 18  # Larger partitions are sent with sendfile.
_DRAIN_POLL_S = 0.001
_INDEXES_MAX = 64  # Cached, because reducers that run at the same time ask for the same maps.

_decoder = msgspec.msgpack.Decoder(BlocksRequest)


def blocks_handler(
    root: Path, on_sent: Callable[[int], None] = lambda count: None
) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
    """Return the handler of `POST /blocks` for the block files under `root`. `on_sent` gets the size of each answer."""
    index_of = lru_cache(_INDEXES_MAX)(read_index)

    async def handle(request: web.Request) -> web.StreamResponse:
        try:
            query = _decoder.decode(await request.read())
            parse_job_id(query.job)
        except (msgspec.MsgspecError, ValueError) as error:
            return web.Response(status=400, text=f"{error}\n")
        if not _STAGE.fullmatch(query.stage) or query.reducer < 0:
            return web.Response(status=400, text="no such stage or reducer\n")
        frames = await _in_thread(list, _frames(root, query, index_of))
        response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
        response.content_length = sum(HEADER.size + frame.length for frame in frames)
        with contextlib.suppress(ConnectionError):  # The reducer has everything, or was killed.
            await response.prepare(request)
            await _send(request, response, frames)
            on_sent(response.content_length)
            await response.write_eof()
        return response

    return handle


class _Frame(msgspec.Struct, frozen=True):
    """The answer for one map: a header and a range of a file. The range is empty if there is nothing to read."""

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
        length, checksum = index.lengths[query.reducer], index.checksums[query.reducer]
        header = HEADER.pack(partition, Status.OK, length, checksum, index.digest, batch_peak(index, query.reducer))
        yield _Frame(header, path, index.offsets[query.reducer], length)


async def _send(request: web.Request, response: web.StreamResponse, frames: list[_Frame]) -> None:
    """Raises CorruptData if a file ends early. This cuts the connection, so that the reducer notices."""
    transport = request.transport
    if transport is None:
        raise ConnectionResetError("the reducer hung up")
    plain = transport.get_extra_info("sslcontext") is None
    pieces = _pieces(frames, whole_max=_READ_BYTES_MAX if plain else None)
    while piece := await _in_thread(next, pieces, b""):
        if isinstance(piece, bytes):
            await response.write(piece)
        else:
            while transport.get_write_buffer_size():  # Bytes written before must be sent first.
                await asyncio.sleep(_DRAIN_POLL_S)
            await _send_range(transport, piece)


def _pieces(frames: Iterable[_Frame], *, whole_max: int | None) -> Iterator[bytes | _Frame]:
    """Yield pieces of about CHUNK_BYTES. A frame of more than `whole_max` bytes is yielded itself, after its header."""
    held: list[bytes] = []
    size = 0
    for frame in frames:
        large = whole_max is not None and frame.length > whole_max
        for data in chain((frame.header,), read_range(frame.path, frame.offset, 0 if large else frame.length)):
            held.append(data)
            size += len(data)
            if size >= CHUNK_BYTES:
                yield b"".join(held)
                held, size = [], 0
        if large:
            if held:
                yield b"".join(held)
                held, size = [], 0
            yield frame
    if held:
        yield b"".join(held)


async def _send_range(transport: asyncio.Transport, frame: _Frame) -> None:
    """Send a range of a file to a plain socket. The transport must have nothing to write. uvloop has no sendfile."""
    offset, end = frame.offset, frame.offset + frame.length
    file = await _in_thread(open, frame.path, "rb", 0)
    socket = os.dup(transport.get_extra_info("socket").fileno())  # asyncio does not watch a transport's own.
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
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_writer(socket, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_writer(socket)


async def _in_thread(call: Callable[..., Any], *arguments: object) -> Any:
    """Like asyncio.to_thread, but a cancelled caller waits for the thread.

    The caller closes files that the thread still uses.
    """
    work = asyncio.ensure_future(asyncio.to_thread(call, *arguments))
    try:
        return await asyncio.shield(work)
    except asyncio.CancelledError:
        await asyncio.wait([work])
        raise
