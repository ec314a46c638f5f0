"""Frames on a TCP or TLS stream. Each is a 4-byte big-endian length, followed by that many bytes."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import msgspec

from jobrunner.protocol.rpc.channel import BadFrame, OpeningResponse
from jobrunner.support.system.portability.files_and_sockets import delivered_bytes

LENGTH_BYTES = 4


class Wire:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.transport = writer.transport
        self._reader = reader
        self._writer = writer
        self.is_in_frame = False  # A frame has begun to arrive, but is not complete.

    @property
    def delivered_bytes(self) -> int:
        """A count that grows whenever data gets through, in either direction."""
        connection = self.transport.get_extra_info("socket")
        return 0 if connection is None else delivered_bytes(connection)

    @contextlib.asynccontextmanager
    async def unless_stalled(self, seconds: float) -> AsyncIterator[None]:
        """Raise TimeoutError if no data gets through during one period of this length, however long the block takes."""
        async with asyncio.timeout(None) as timeout:
            watchdog = asyncio.create_task(self._expire_when_stalled(timeout, seconds))
            try:
                yield
            finally:
                watchdog.cancel()

    async def _expire_when_stalled(self, timeout: asyncio.Timeout, seconds: float) -> None:
        delivered = None
        while delivered != self.delivered_bytes:
            delivered = self.delivered_bytes
            await asyncio.sleep(seconds)
        timeout.reschedule(asyncio.get_running_loop().time())

    async def receive(self, bytes_max: int) -> bytes:
        """Return the next frame.

        Raises OSError if the connection ends, and BadFrame for a length above `bytes_max`, before the rest is read.
        """
        size = int.from_bytes(await self.read(LENGTH_BYTES))
        if size > bytes_max:
            raise BadFrame(f"a frame of {size} bytes exceeds the limit of {bytes_max}")

        self.is_in_frame = True
        frame = await self.read(size)
        self.is_in_frame = False
        return frame

    async def read(self, size: int) -> bytes:
        """Return the next `size` bytes. Raises OSError if the connection ends."""
        try:
            return await self._reader.readexactly(size)
        except asyncio.IncompleteReadError:
            raise ConnectionResetError("closed by the peer") from None

    def send(self, frame: bytes) -> None:
        """Write a frame without blocking. The caller limits the buffer with `drain`. Raises OSError if closed."""
        self.write(len(frame).to_bytes(LENGTH_BYTES) + frame)

    def answer(self, status: int, body: bytes = b"") -> None:
        """Write a frame with an HTTP status code, and then the unframed body. Raises OSError if closed."""
        self.send(msgspec.msgpack.encode(OpeningResponse(status, len(body))))
        if body:
            self.write(body)

    def write(self, data: bytes) -> None:
        """Write unframed bytes, which the peer receives with `read`. Raises OSError if the connection is closed."""
        if self.transport.is_closing():
            raise ConnectionResetError("the connection is closed")
        self.transport.write(data)

    async def drain(self) -> None:
        """Wait until the transport's buffer has room. Raises OSError if the connection ends."""
        await self._writer.drain()

    def close(self, *, linger: bool = False) -> None:
        """Close immediately, or with `linger` once the transport's buffer has been written."""
        if linger:
            self.transport.close()
        else:
            self.transport.abort()
