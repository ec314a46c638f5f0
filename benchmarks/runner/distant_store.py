"""An S3 server as far away as Amazon's: SeaweedFS behind a proxy that delays requests and limits connections."""

import asyncio
import atexit
import tempfile
import threading
import time
from contextlib import ExitStack, closing, suppress
from functools import cache, partial
from pathlib import Path

import s3fs

from tests.support.stores.servers import KEY, SECRET, seaweed

LATENCY_S = 0.03
BYTES_PER_S = 80e6
_CHUNK_BYTES = 1 << 19


@cache
def distant_store() -> tuple[s3fs.S3FileSystem, dict[str, str]]:
    """Start a server with the bucket `test`. Return a direct client, and the variables that lead through the proxy."""
    stack = ExitStack()
    atexit.register(stack.close)
    directory = stack.enter_context(tempfile.TemporaryDirectory())
    server = stack.enter_context(seaweed(Path(directory, "server")))
    serve = partial(_serve, int(server.endpoint.rpartition(":")[2]), set())
    loop = asyncio.new_event_loop()
    proxy = loop.run_until_complete(asyncio.start_server(serve, "127.0.0.1", backlog=4_096))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    variables = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}",
        "AWS_ALLOW_HTTP": "true",
        "AWS_REGION": "us-east-1",
    }
    direct = s3fs.S3FileSystem(key=KEY, secret=SECRET, endpoint_url=server.endpoint, use_listings_cache=False)
    return direct, server.env | variables


async def _serve(port: int, tasks: set, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
    """Forward one connection. The first bytes that follow a response begin a request, and wait."""
    # The loop's own reference is weak.
    tasks.add(asyncio.current_task())
    from_store, to_store = await asyncio.open_connection("127.0.0.1", port, limit=_CHUNK_BYTES)
    speaker = from_store

    async def forward(source: asyncio.StreamReader, target: asyncio.StreamWriter, delay_s: float) -> None:
        nonlocal speaker
        due = 0.0
        with closing(target), suppress(OSError):
            while data := await source.read(_CHUNK_BYTES):
                if speaker is not source:
                    speaker = source
                    due = time.monotonic() + delay_s
                due += len(data) / BYTES_PER_S
                if (early_s := due - time.monotonic()) > 0.001:
                    await asyncio.sleep(early_s)
                target.write(data)
                await target.drain()

    await asyncio.gather(forward(from_client, to_store, LATENCY_S), forward(from_store, to_client, 0.0))
    tasks.remove(asyncio.current_task())
