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
from itertools import chain
from pathlib import Path

import msgspec
from aiohttp import web

from jobrunner.engine.functions.event_loop import in_thread
from jobrunner.engine.shuffle.files.blocks import (
    BLOCK_ENTRY,
    BLOCKS_MAX,
    CHUNK_BYTES,
    HEADER,
    BlockReader,
    BlocksRequest,
    BlockStatus,
    block_file,
    read_range,
)
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import CorruptData
from jobrunner.support.ids import STAGE_PATTERN, AttemptId, StageName, Token, parse_job_id

_STAGE = re.compile(STAGE_PATTERN)

# Larger partitions are sent with sendfile.
_READ_BYTES_MAX = 1 << 18

_DRAIN_POLL_S = 0.001

# Up to this total, small blocks are read together with their index.
_PRELOADED_BYTES_MAX = 1 << 20

_decoder = msgspec.msgpack.Decoder(BlocksRequest)


def blocks_handler(
    root: Path, on_sent: Callable[[int], None] = lambda count: None
) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
    """Return the `POST /blocks` handler for the block files under `root`. `on_sent` receives each response size."""

    async def handle(request: web.Request) -> web.StreamResponse:
        try:
            query = _decoder.decode(await request.read())
            parse_job_id(query.job)
        except (msgspec.MsgspecError, ValueError) as error:
            return web.Response(status=400, text=f"{error}\n")
        if not _STAGE.fullmatch(query.stage) or not 0 <= query.first < query.end:
            return web.Response(status=400, text="no such stage or partitions\n")
        if len(query.maps) > 1 and len(query.maps) * (query.end - query.first) > BLOCKS_MAX:
            return web.Response(status=400, text=f"more than {BLOCKS_MAX} blocks\n")

        parts = await in_thread(lambda: list(_response_parts(str(root), query)))
        size = sum(len(part.head) + part.length for part in parts)
        if not any(part.length for part in parts):
            on_sent(size)
            return web.Response(body=b"".join(part.head for part in parts))

        response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
        response.content_length = size
        # The reducer has received everything, or was killed.
        with contextlib.suppress(ConnectionError):
            await response.prepare(request)
            await _send(request, response, parts)
            on_sent(size)
            await response.write_eof()
        return response

    return handle


class _BlockResponse(msgspec.Struct, frozen=True):
    """The response for one map: bytes in memory, and then a file range, which may be empty."""

    head: bytes
    path: str = ""
    offset: int = 0
    length: int = 0


def _response_parts(root: str, query: BlocksRequest) -> Iterator[_BlockResponse]:
    job = parse_job_id(query.job)
    partitions = range(query.first, query.end)
    preloaded_bytes = 0
    sent_schemas = b""

    # The task number, attempt number and fencing token of each map.
    for partition, number, token in query.maps:
        path = block_file(root, AttemptId(job, StageName(query.stage), partition, number), Token(token))
        data = b""
        try:
            with BlockReader(path) as file:
                index = file.index(partitions)
                length = sum(index.lengths)
                if length <= _READ_BYTES_MAX and preloaded_bytes + length <= _PRELOADED_BYTES_MAX:
                    data = file.read(index.offsets[0], length)
        except (CorruptData, OSError) as error:
            # Answer for this map alone. If the request failed, the reducer would report the whole worker as
            # unreachable, and its intact outputs might be recomputed too.
            status = BlockStatus.MISSING if isinstance(error, FileNotFoundError) else BlockStatus.CORRUPT
            yield _BlockResponse(HEADER.pack(partition, status, 0, False, 0, 0))
            continue

        preloaded_bytes += len(data)
        # Schemas are sent only if they differ from the last ones.
        has_schemas = index.schemas != sent_schemas
        pieces = [
            HEADER.pack(partition, BlockStatus.OK, index.digest, has_schemas, len(index.schemas), crc32(index.schemas))
        ]
        if has_schemas:
            pieces.append(index.schemas)
            sent_schemas = index.schemas
        pieces += map(BLOCK_ENTRY.pack, index.lengths, index.checksums)
        pieces.append(data)
        yield _BlockResponse(b"".join(pieces), path, index.offsets[0], length - len(data))


async def _send(request: web.Request, response: web.StreamResponse, parts: list[_BlockResponse]) -> None:
    """Send the response. Raises CorruptData for a truncated file, which closes the connection to alert the reducer."""
    transport = request.transport
    if transport is None:
        raise ConnectionResetError("the reducer hung up")
    read_bytes_max = None
    # sendfile cannot encrypt.
    if transport.get_extra_info("sslcontext") is None:
        read_bytes_max = _READ_BYTES_MAX
    chunks = _chunks(parts, read_bytes_max=read_bytes_max)
    while chunk := await in_thread(next, chunks, b""):
        if isinstance(chunk, bytes):
            await response.write(chunk)
        else:
            # sendfile bypasses the transport's buffer, so the blocks would overtake a header that is still in there.
            while transport.get_write_buffer_size():
                await asyncio.sleep(_DRAIN_POLL_S)
            await _send_range(transport, chunk)


def _chunks(parts: Iterable[_BlockResponse], *, read_bytes_max: int | None) -> Iterator[bytes | _BlockResponse]:
    """Yield chunks of about CHUNK_BYTES. A range above `read_bytes_max` is yielded unread, for sendfile."""
    pending: list[bytes] = []
    size = 0
    for part in parts:
        is_large = read_bytes_max is not None and part.length > read_bytes_max
        body: Iterable[bytes] = ()
        if not is_large:
            body = read_range(part.path, part.offset, part.length)
        for data in chain((part.head,), body):
            pending.append(data)
            size += len(data)
            if size >= CHUNK_BYTES or is_large:
                yield b"".join(pending)
                pending = []
                size = 0
        if is_large:
            yield part
    if pending:
        yield b"".join(pending)


async def _send_range(transport: asyncio.Transport, part: _BlockResponse) -> None:
    """Send a file range to a non-TLS socket whose transport has been drained. uvloop has no sendfile."""
    offset = part.offset
    end = part.offset + part.length
    file = await in_thread(open, part.path, "rb", 0)

    # asyncio refuses to watch a transport's fd.
    socket = os.dup(transport.get_extra_info("socket").fileno())
    try:
        while offset < end:
            try:
                sent = await in_thread(os.sendfile, socket, file.fileno(), offset, end - offset)
            except BlockingIOError:
                await _wait_until_writable(socket)
                continue
            if not sent:
                raise CorruptData(f"{part.path}: ends {end - offset} bytes early", path=part.path)
            offset += sent
    finally:
        os.close(socket)
        file.close()


async def _wait_until_writable(socket: int) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_writer(socket, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_writer(socket)
