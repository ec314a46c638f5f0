"""Transfer of large blobs between files. `master/service/large_blobs.py` describes the protocol.

Data moves in chunks, and all hashing and disk I/O runs in threads, so a large blob neither uses much memory nor delays
heartbeats. A file gets its final name only after its hash is verified. A transfer has no deadline, but fails if it
stalls.

Links between masters may be slow, so masters exchange compressed chunks. Each chunk is a frame with an LZ4 block.
"""

import asyncio
import contextlib
import glob
import hashlib
import os
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from http import HTTPStatus
from typing import Annotated, BinaryIO, Literal

import msgspec

from jobrunner.protocol.rpc.channel import OPENING_BYTES_MAX, BadFrame, OpeningResponse
from jobrunner.protocol.rpc.dialer import ClusterSession, open_wire
from jobrunner.protocol.rpc.wire import Wire
from jobrunner.support.encoding.lz4_blocks import compress_lz4, decompress_lz4
from jobrunner.support.errors import ClusterUnavailable, CorruptData, RequestRefused
from jobrunner.support.ids import Hash, JobId
from jobrunner.support.system.files import TEMPORARY, name_in_errors
from jobrunner.support.system.portability.files_and_sockets import sync_data

DIRECTORY = "blobs"  # In a master's directory.
PATH = "/large-blobs"  # The path of the masters' stream for these transfers.
STALL_S = 30.0  # A transfer fails after one or two such periods without any data.

_CHUNK_BYTES = 1 << 19

# Sync after this many bytes, because many dirty pages can delay the sync of the master's log.
_SYNC_BYTES = 16 << 20

_REASON_BYTES_MAX = 4_096

ReadChunk = Callable[[int], Awaitable[bytes]]  # Returns the next chunk of a body, given the chunk's size.


class BlobId(msgspec.Struct, frozen=True):
    job: JobId
    hash: Hash


class BlobRequest(msgspec.Struct, frozen=True):
    """The first frame of a stream. An OpeningResponse follows, and then the blob or the reason for an error."""

    # "replicate" asks the master to store the blob on a commit quorum. "copy" asks it to fetch the blob from a peer.
    action: Literal["get", "get compressed", "put", "replicate", "copy"]
    blob: BlobId
    size: Annotated[int, msgspec.Meta(ge=0)] = 0  # For "put" and "copy".


@contextlib.contextmanager
def _written_atomically(path: str) -> Iterator[str]:
    """Yield a temporary path, and rename that file to `path` unless the block raises."""
    temporary = f"{path}.{uuid.uuid4().hex}{TEMPORARY}"
    try:
        yield temporary
        os.rename(temporary, path)
    finally:
        with contextlib.suppress(OSError):
            os.unlink(temporary)


async def receive(wire: Wire, read: ReadChunk, size: int, blob: Hash, path: str, *, is_durable: bool) -> None:
    """Write a body of `size` bytes to `path`. Raises ClusterUnavailable if it is truncated, CorruptData or OSError."""
    digest = hashlib.sha256()

    def write(chunk: bytes, end: int) -> None:
        digest.update(chunk)
        with name_in_errors(path):
            file.write(chunk)
            if is_durable and (end == size or not end % _SYNC_BYTES):
                file.flush()
                sync_data(file.fileno())

    with _written_atomically(path) as temporary, open(temporary, "xb") as file:
        for offset in range(0, size, _CHUNK_BYTES):
            with _network_errors(f"blob {blob[:12]}"):
                async with wire.unless_stalled(STALL_S):
                    chunk = await read(min(_CHUNK_BYTES, size - offset))
            await asyncio.to_thread(write, chunk, offset + len(chunk))
        if digest.hexdigest() != blob:
            raise CorruptData(f"blob {blob[:12]}: the content does not match its hash")


def _read_chunk(file: BinaryIO, *, compresses: bool) -> bytes:
    chunk = file.read(_CHUNK_BYTES)
    if chunk and compresses:
        chunk = compress_lz4(chunk)
    return chunk


async def _read_compressed(wire: Wire, size: int) -> bytes:
    try:
        block = await wire.receive(2 * _CHUNK_BYTES)
        return await asyncio.to_thread(decompress_lz4, block, size)
    except (BadFrame, ValueError) as error:
        raise CorruptData(f"a compressed chunk is damaged: {error}") from None


async def _send_chunks(wire: Wire, file: BinaryIO, *, compresses: bool) -> None:
    while chunk := await asyncio.to_thread(_read_chunk, file, compresses=compresses):
        if compresses:
            wire.send(chunk)
        else:
            wire.write(chunk)
        async with wire.unless_stalled(STALL_S):
            await wire.drain()


async def send_value(wire: Wire, status: int, value: bytes) -> None:
    """Respond with a value from memory. Raises OSError if the connection fails or the transfer stalls.

    The value is sent in chunks. A single large write would be copied and encrypted all at once. It would also return
    before the data is sent, and closing a TLS connection allows only 30 s to send the rest.
    """
    wire.send(msgspec.msgpack.encode(OpeningResponse(status, len(value))))
    for start in range(0, len(value), _CHUNK_BYTES):
        wire.write(value[start : start + _CHUNK_BYTES])
        async with wire.unless_stalled(STALL_S):
            await wire.drain()


async def send_file(wire: Wire, path: str, *, compresses: bool) -> None:
    """Respond with a file, or with status 404 if it cannot be opened."""
    try:
        file = await asyncio.to_thread(lambda: open(path, "rb"))  # noqa: SIM115 - closed below
    except OSError:
        wire.answer(HTTPStatus.NOT_FOUND)
        return
    with file:
        try:
            wire.send(msgspec.msgpack.encode(OpeningResponse(HTTPStatus.OK, os.fstat(file.fileno()).st_size)))
            await _send_chunks(wire, file, compresses=compresses)
        except OSError:
            # The client detects the short body.
            wire.close()


async def download(
    session: ClusterSession, addresses: list[str], blob: BlobId, path: str, *, bytes_max: int, is_durable: bool
) -> None:
    """Store a blob at `path`, from the first of these masters that has an intact copy.

    With `is_durable`, which only masters use, the blob is transferred compressed and synced to disk. Raises
    ClusterUnavailable if a master that may have a copy is unreachable or busy, else RequestRefused, CorruptData or
    OSError.
    """
    failure: Exception = ClusterUnavailable("no master is connected")
    request = BlobRequest("get compressed" if is_durable else "get", blob)
    for number, address in enumerate(addresses):
        try:
            async with _open_request(session, address, request) as wire:
                answer = await _read_answer(wire, address)
                if answer.size > bytes_max:
                    raise RequestRefused(f"{address}: blob {blob.hash[:12]} exceeds limits.job_data_bytes_max")
                read: ReadChunk = wire.read
                if is_durable:
                    read = partial(_read_compressed, wire)
                return await receive(wire, read, answer.size, blob.hash, path, is_durable=is_durable)
        except (ClusterUnavailable, RequestRefused, CorruptData) as error:
            # Prefer ClusterUnavailable, which callers retry.
            if number == 0 or not isinstance(failure, ClusterUnavailable):
                failure = error
    raise failure


async def post(session: ClusterSession, address: str, request: BlobRequest, body: BinaryIO | None = None) -> int:
    """Send a request, and `body` if the master asks for it. Return the status: 200 if done, 202 if in progress.

    Raises ClusterUnavailable, Denied, or RequestRefused with the field `status`.
    """
    async with _open_request(session, address, request) as wire:
        answer = await _read_answer(wire, address)
        if answer.status == HTTPStatus.CONTINUE and body is not None:
            with _network_errors(address):
                await _send_chunks(wire, body, compresses=False)
            answer = await _read_answer(wire, address)
        return answer.status


def link_copy(cluster_dir: str, blob: BlobId, path: str, *, verifies: bool) -> bool:
    """Hard-link a master's copy in this cluster directory to `path`. Return False if there is none to link.

    A second copy on the same file system would cost time and space without adding durability.
    """
    for copy in glob.glob(os.path.join(glob.escape(cluster_dir), "master-*", DIRECTORY, blob.job, blob.hash)):
        with contextlib.suppress(OSError, CorruptData), _written_atomically(path) as temporary:
            os.link(copy, temporary)
            with open(temporary, "rb") as file:
                if verifies and hashlib.file_digest(file, "sha256").hexdigest() != blob.hash:
                    raise CorruptData(f"{copy} does not match its hash")
        if os.path.exists(path):
            return True
    return False


@contextlib.asynccontextmanager
async def _open_request(session: ClusterSession, address: str, request: BlobRequest) -> AsyncIterator[Wire]:
    with _network_errors(address):
        async with asyncio.timeout(STALL_S):
            wire, answer = await open_wire(session, address, PATH)
    try:
        if answer.status != HTTPStatus.OK:
            # This master is new, and has yet to join its group.
            raise RequestRefused(f"master {address} stores no blobs yet", address=address, status=answer.status)
        with _network_errors(address):
            wire.send(msgspec.msgpack.encode(request))
        yield wire
    finally:
        wire.close()


async def _read_answer(wire: Wire, address: str) -> OpeningResponse:
    with _network_errors(address):
        async with wire.unless_stalled(STALL_S):
            answer = msgspec.msgpack.decode(await wire.receive(OPENING_BYTES_MAX), type=OpeningResponse)
            if answer.status < HTTPStatus.BAD_REQUEST:
                return answer
            reason = await wire.read(min(answer.size, _REASON_BYTES_MAX))
    text = f"master {address}: {reason.decode(errors='replace') or 'no such blob'}"
    if answer.status == HTTPStatus.SERVICE_UNAVAILABLE:
        raise ClusterUnavailable(text, address=address)
    raise RequestRefused(text, address=address, status=answer.status)


@contextlib.contextmanager
def _network_errors(subject: str) -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        raise ClusterUnavailable(f"{subject}: the transfer stalled for {STALL_S:g} s") from None
    except (BadFrame, msgspec.DecodeError, OSError) as error:
        raise ClusterUnavailable(f"{subject}: the transfer failed: {error}") from None
