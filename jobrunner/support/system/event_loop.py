"""The event loop factory for every process that runs asyncio."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from jobrunner.support.system.streams import reopen_closed_streams

T = TypeVar("T")


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a uvloop event loop, which uses half the CPU time, or an asyncio loop if uvloop is not installed."""
    reopen_closed_streams()
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop


def run_loop(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion, on uvloop if it is installed."""
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(work)
