"""A transfer fails when it stalls, and never because it is long."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from jobrunner.protocol.rpc.channel import Channel
from jobrunner.protocol.rpc.wire import Wire
from jobrunner.support.system.portability.selection import LINUX

STALL_S = 0.2


@asynccontextmanager
async def connected_wires() -> AsyncIterator[tuple[Wire, Wire]]:
    accepted = asyncio.Queue[Wire]()
    async with await asyncio.start_server(lambda *ends: accepted.put_nowait(Wire(*ends)), "127.0.0.1") as server:
        near = Wire(*await asyncio.open_connection(*server.sockets[0].getsockname()))
        far = await accepted.get()
        try:
            yield near, far
        finally:
            near.close()
            far.close()


@pytest.mark.skipif(not LINUX, reason="needs TCP_INFO")
def test_read_outlasts_its_limit_until_the_data_stops() -> None:
    async def trickle(wire: Wire) -> None:
        for _ in range(60):
            wire.write(b".")
            await asyncio.sleep(STALL_S / 20)

    async def main() -> None:
        async with connected_wires() as (near, far):
            sending = asyncio.create_task(trickle(far))
            async with near.unless_stalled(STALL_S):
                assert await near.read(60) == b"." * 60
            await sending

            with pytest.raises(TimeoutError):
                async with near.unless_stalled(STALL_S):
                    await near.read(1)

    asyncio.run(main())


@pytest.mark.parametrize(("size", "is_expired"), [(1_000, True), (250_000, False)])
def test_large_request_gets_the_time_to_cross_a_slow_link(size: int, is_expired: bool) -> None:
    channel = Channel(frame_bytes_max=1 << 20, queue_bytes_max=1 << 20, calls_max=1)
    channel.call(b"\xc6" + size.to_bytes(4) + bytes(size), now=0, timeout_s=10)
    assert bool(channel.expire(60).calls) == is_expired
    channel.expire(100)
    assert not channel.close()
