"""The event loop for async functions. It has its own thread, so their calls continue while a task runs other code."""

import asyncio
import threading
from collections.abc import Callable, Collection, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, TypeVar

from jobrunner.engine.functions.background import LOOP_THREAD
from jobrunner.engine.functions.rate_limit import CONCURRENCY_MAX

Result = TypeVar("Result")
_CLEANUP_TIMEOUT_S = 5.0  # The time that cancelled coroutines get to clean up.


class LoopThread:
    """An event loop and its thread. Any thread may call the methods, including the loop's own, from a finalizer."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        # The default size of the pool would cap the concurrency of a function that uses asyncio.to_thread().
        self._loop.set_default_executor(ThreadPoolExecutor(CONCURRENCY_MAX + 1, LOOP_THREAD))
        self._is_closed = False
        self._thread = threading.Thread(target=self._serve, name=LOOP_THREAD, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        # New threads inherit this flag, so those of the user's functions would be daemons, for which nobody waits.
        # Python has already decided not to wait for this one.
        vars(self._thread)["_daemonic"] = False
        while not self._is_closed:
            # If a coroutine raises these, its caller gets them too.
            with suppress(KeyboardInterrupt, SystemExit):
                self._loop.run_forever()
        self._loop.close()

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Call a function in the loop, with a copy of the caller's context variables."""
        self._loop.call_soon_threadsafe(callback)

    def run(self, coroutine: Coroutine[object, object, Result]) -> Result:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def cancel(self, find_tasks: Callable[[], Collection[asyncio.Task[Any]]]) -> None:
        """Call `find_tasks` in the loop, and cancel the tasks that it returns. Wait briefly for them to clean up."""
        if not self._is_closed:
            self._run_with_timeout(_cancel(find_tasks))

    def close(self) -> None:
        """Cancel all tasks, and end the thread."""
        self.cancel(asyncio.all_tasks)
        self._run_with_timeout(self._loop.shutdown_asyncgens())
        self.call_soon(self._stop)
        self._thread.join(_CLEANUP_TIMEOUT_S)

    def _stop(self) -> None:
        self._is_closed = True
        self._loop.stop()

    def _run_with_timeout(self, coroutine: Coroutine[object, object, None]) -> None:
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        # Waiting in the loop's own thread would block it.
        if threading.current_thread() is not self._thread:
            # User code blocks the loop, or ignores its cancellation.
            with suppress(TimeoutError):
                future.result(_CLEANUP_TIMEOUT_S)


async def _cancel(find_tasks: Callable[[], Collection[asyncio.Task[Any]]]) -> None:
    tasks = set(find_tasks()) - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=_CLEANUP_TIMEOUT_S)


async def in_thread(call: Callable[..., Result], *arguments: object) -> Result:
    """Run a call like asyncio.to_thread, but wait for the thread to finish on cancellation.

    Otherwise the caller could close files or objects that the thread is still using.
    """
    work = asyncio.ensure_future(asyncio.to_thread(call, *arguments))
    try:
        return await asyncio.shield(work)
    except asyncio.CancelledError:
        with suppress(Exception):
            await work
        raise
