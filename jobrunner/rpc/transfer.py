"""Transfer of large blobs over HTTP, between files. `master/service/large_blobs.py` describes the protocol.

Data moves in chunks, and all hashing and disk I/O runs in threads, so neither memory nor heartbeats depend on a blob's
size. A file gets its final name only after its hash is verified. A transfer has no deadline, but fails if it stalls.

Masters may be far apart, so they ask each other for compressed chunks: each is an LZ4 block, preceded by its length.
"""

import asyncio
import contextlib
import glob
import hashlib
import os
import re
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, BinaryIO

import aiohttp
import msgspec
from aiohttp.http_exceptions import HttpProcessingError

from jobrunner.errors import CorruptData, Denied, Refused, Unavailable
from jobrunner.ids import Hash, JobId
from jobrunner.rpc.dialing import HttpSession
from jobrunner.system.files import TEMPORARY, name_in_errors
from jobrunner.system.portable import sync_data

if TYPE_CHECKING:
    from aiohttp import web

HASH = re.compile(r"[0-9a-f]{64}")
DIRECTORY = "blobs"  # In a master's directory.
STALL_S = 30.0  # Timeout for one chunk.

_CHUNK_BYTES = 1 << 19
_SYNC_BYTES = 16 << 20  # Syncing a master's log can wait for other files' dirty pages, so keep those few.
_COMPRESSED = "Jobrunner-Compressed"  # A request header. In the response, it has the size of the blob.
_LENGTH_BYTES = 4

ReadChunk = Callable[[int], Awaitable[bytes]]  # Returns the next chunk of a body, which has this size.


class BlobId(msgspec.Struct, frozen=True):
    """A large blob of one job."""

    job: JobId
    hash: Hash

    @property
    def route(self) -> str:
        return f"/blobs/{self.job}/{self.hash}"


@contextlib.contextmanager
def _temporary(path: str) -> Iterator[str]:
    """Yield a name to write, and rename that file to `path` unless the body raises."""
    temporary = f"{path}.{uuid.uuid4().hex}{TEMPORARY}"
    try:
        yield temporary
        os.rename(temporary, path)
    finally:
        with contextlib.suppress(OSError):
            os.unlink(temporary)


async def receive(read: ReadChunk, size: int, blob: Hash, path: str, *, is_durable: bool) -> None:
    """Write a body of `size` bytes to `path`. Raises Unavailable if it is cut short, CorruptData or OSError."""
    digest = hashlib.sha256()

    def write(chunk: bytes, end: int) -> None:
        digest.update(chunk)
        with name_in_errors(path):
            file.write(chunk)
            if is_durable and (end == size or not end % _SYNC_BYTES):
                file.flush()
                sync_data(file.fileno())

    with _temporary(path) as temporary, open(temporary, "xb") as file:
        for offset in range(0, size, _CHUNK_BYTES):
            with _network_errors(f"blob {blob[:12]}"):
                async with asyncio.timeout(STALL_S):
                    chunk = await read(min(_CHUNK_BYTES, size - offset))
            await asyncio.to_thread(write, chunk, offset + len(chunk))
        if digest.hexdigest() != blob:
            raise CorruptData(f"blob {blob[:12]}: the content does not match its hash")


def _compressed_chunk(file: BinaryIO) -> bytes:
    """Read and compress the next chunk of a file. Return b"" at its end."""
    import lz4.block  # Few processes need it.

    chunk = file.read(_CHUNK_BYTES)
    if not chunk:
        return b""
    block: bytes = lz4.block.compress(chunk, store_size=False)
    return len(block).to_bytes(_LENGTH_BYTES) + block


async def _read_compressed(content: aiohttp.StreamReader, size: int) -> bytes:
    import lz4.block

    length = int.from_bytes(await content.readexactly(_LENGTH_BYTES))
    if length > 2 * _CHUNK_BYTES:
        raise CorruptData(f"a compressed chunk claims to have {length} bytes")
    block = await content.readexactly(length)
    try:
        chunk: bytes = await asyncio.to_thread(lz4.block.decompress, block, uncompressed_size=size)
    except lz4.block.LZ4BlockError as error:
        raise CorruptData(f"a compressed chunk is damaged: {error}") from None
    return chunk


async def send_file(request: "web.Request", path: str) -> "web.StreamResponse":
    """Respond with a file, or with status 404 if it cannot be opened."""
    from aiohttp import web  # Clients do not need aiohttp's server.

    try:
        file = await asyncio.to_thread(lambda: open(path, "rb"))  # noqa: SIM115 - closed below
    except OSError:
        return web.Response(status=404)
    with file:
        response = web.StreamResponse()
        size = os.fstat(file.fileno()).st_size
        read: Callable[[], bytes]
        if _COMPRESSED in request.headers:
            response.headers[_COMPRESSED] = str(size)
            read = partial(_compressed_chunk, file)
        else:
            response.content_length = size
            read = partial(file.read, _CHUNK_BYTES)
        try:
            await response.prepare(request)
            while request.method != "HEAD" and (chunk := await asyncio.to_thread(read)):
                async with asyncio.timeout(STALL_S):
                    await response.write(chunk)
        except (TimeoutError, OSError):  # The client detects the short body.
            if request.transport is not None:
                request.transport.abort()
    return response


async def download(
    session: HttpSession, addresses: list[str], blob: BlobId, path: str, *, bytes_max: int, is_durable: bool
) -> None:
    """Store a blob at `path`, from the first of these masters that has an intact copy.

    A durable copy is a master's, and is transferred compressed.
    Raises Unavailable if a master that might have one is unreachable or busy, else Refused, CorruptData or OSError.
    """
    failure: Exception = Unavailable("no master is connected")
    headers = {_COMPRESSED: "lz4"} if is_durable else {}
    for number, address in enumerate(addresses):
        try:
            with _network_errors(address):
                async with asyncio.timeout(STALL_S):
                    response = await session.client.get(session.url("http", address, blob.route), headers=headers)
            async with response:
                await _check_status(response, address)
                read: ReadChunk = response.content.readexactly
                size = response.content_length
                if _COMPRESSED in response.headers:
                    read = partial(_read_compressed, response.content)
                    size = int(response.headers[_COMPRESSED])
                if size is None or size > bytes_max:
                    raise Refused(f"{address}: blob {blob.hash[:12]} exceeds limits.job_data_bytes_max")
                return await receive(read, size, blob.hash, path, is_durable=is_durable)
        except (Unavailable, Refused, CorruptData) as error:
            if number == 0 or not isinstance(failure, Unavailable):  # A retry may succeed, so that error is kept.
                failure = error
    raise failure


async def post(session: HttpSession, address: str, route: str, body: BinaryIO | None = None, size: int = 0) -> int:
    """Send a request with the `size` bytes of `body`, and return its status, 200 or 202.

    Raises Unavailable, Denied, or Refused with the field `status`.
    """
    loop = asyncio.get_running_loop()

    async def chunks(file: BinaryIO) -> AsyncIterator[bytes]:
        while chunk := await asyncio.to_thread(file.read, _CHUNK_BYTES):
            yield chunk
            with contextlib.suppress(RuntimeError):  # The response has already arrived.
                timeout.reschedule(loop.time() + STALL_S)

    url = session.url("http", address, route)
    data = chunks(body) if body and size else None
    with _network_errors(address):
        async with (
            asyncio.timeout(STALL_S) as timeout,
            session.client.post(url, data=data, headers={"Content-Length": str(size)}) as response,
        ):
            await _check_status(response, address)
            return response.status


def link_copy(cluster_dir: str, blob: BlobId, path: str, *, verifies: bool) -> bool:
    """Hard-link a master's copy in this cluster directory to `path`. Return False if there is none to link.

    A second copy on the same file system would cost time and space, and survive nothing that the first does not.
    """
    for copy in glob.glob(os.path.join(glob.escape(cluster_dir), "master-*", DIRECTORY, blob.job, blob.hash)):
        with contextlib.suppress(OSError, CorruptData), _temporary(path) as temporary:
            os.link(copy, temporary)
            with open(temporary, "rb") as file:
                if verifies and hashlib.file_digest(file, "sha256").hexdigest() != blob.hash:
                    raise CorruptData(f"{copy} does not match its hash")
        if os.path.exists(path):
            return True
    return False


async def _check_status(response: aiohttp.ClientResponse, address: str) -> None:
    if response.status in (200, 202):
        return
    with _network_errors(address):
        async with asyncio.timeout(STALL_S):
            reason = (await response.content.read(4_096)).decode(errors="replace").strip()
    text = f"master {address}: {reason or f'no such blob (status {response.status})'}"
    if response.status in (401, 403):
        raise Denied(f"master {address} refuses this token", address=address)
    if response.status in (500, 503):
        raise Unavailable(text, address=address)
    raise Refused(text, address=address, status=response.status)


@contextlib.contextmanager
def _network_errors(what: str) -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        raise Unavailable(f"{what}: the transfer stalled for {STALL_S:g} s") from None
    except (aiohttp.ClientError, HttpProcessingError, asyncio.IncompleteReadError, OSError) as error:
        raise Unavailable(f"{what}: the transfer failed: {error}") from None
