"""A blocking connection to the masters, and lookup of the cluster token.

Requests run in an event loop on a background thread. The thread starts on first use, so a program can still fork after
creating a ClusterConnection. A child that is forked later lacks the thread, and its requests are refused.
"""

import asyncio
import concurrent.futures
import contextlib
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Generic, TypeVar

import msgspec

from jobrunner.protocol.rpc.channel import CALLS_MAX
from jobrunner.protocol.rpc.token_guard import read_token_file
from jobrunner.protocol.rpc.tokens import claims_of
from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.settings.structs import LimitsSection, Settings
from jobrunner.support.system.event_loop import new_event_loop

if TYPE_CHECKING:
    from jobrunner.protocol.client import AttemptList, WaitJob
    from jobrunner.protocol.locks import AwaitGrant, WatchKeys
    from jobrunner.protocol.rpc.client import MasterClient
    from jobrunner.protocol.rpc.transfer import BlobId
    from jobrunner.protocol.status import ClusterHistory, JobHistory, JobList

logger = logging.getLogger(__name__)

Reply = TypeVar("Reply", bound=msgspec.Struct)
Page = TypeVar("Page", bound="AttemptList | ClusterHistory | JobHistory | JobList")
T = TypeVar("T")

_CLOSE_TIMEOUT_S = 2.0
_WARN_AFTER_S = 5.0  # Log a warning if no master has responded after this long.

# The least time that the leader gets to answer, so that a caller with a timeout of 0 can still see a finished job.
_TIMEOUT_MIN_S = 2.0

LONG_POLL_MS = 5_000  # How long the leader holds a request while nothing happens.
_LATE_S = 0.5  # How long after that time the request is abandoned.
OVERRUN_S = _LATE_S + _TIMEOUT_MIN_S  # How long a wait can outlast its timeout if no leader answers.

# The rest of a connection's capacity stays free for keepalives and other requests.
_LONG_POLLS_MAX = CALLS_MAX // 2

# Polling interval, since a signal delivered just before a wait does not interrupt it.
_SIGNAL_POLL_S = 0.2


class ClusterConnection:
    """A thread-safe, blocking connection to the masters."""

    def __init__(
        self, connect: Callable[[], "MasterClient"], limits: LimitsSection, options: str = "", *, ui_url: str = ""
    ) -> None:
        """Create a connection. `options` selects the cluster in suggested commands, as in "--dir .jobrunner"."""
        self.options = options
        self.ui_url = ui_url  # The start page of the web UI, if a browser can open it directly.
        self._connect = connect
        self._limits = limits
        # Guards the start and the end of the loop. It is reentrant in case Ctrl-C leaves it held: see `_schedule`.
        self._lock = threading.RLock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._client: MasterClient | None = None
        self._has_responded = False
        self._closed = False
        self._pid: int | None = None  # The process that has started the thread.
        self._long_polls = asyncio.Semaphore(_LONG_POLLS_MAX)

    @property
    def is_inherited(self) -> bool:
        """True in a child that was forked after the first request. Such a child must leave the connection alone."""
        return self._pid not in (None, os.getpid())

    def call(self, message: msgspec.Struct, reply: type[Reply], *, timeout_s: float = math.inf) -> Reply:
        """Send `message` and return the response.

        Raises the error returned by the masters, or ClusterUnavailable or OutcomeUnknown if none was reached within
        `limits.connect_timeout_ms`. `timeout_s` shortens that limit, to no less than two seconds.
        """
        return self.run(self.request(message, reply, deadline_s=self._time_limit_s(timeout_s)))

    def _time_limit_s(self, timeout_s: float) -> float:
        answer_s = max(timeout_s, _TIMEOUT_MIN_S)
        return min(answer_s, self._limits.connect_timeout_ms / 1000)

    def pages(self, request: msgspec.Struct, reply: type[Page]) -> Iterator[Page]:
        """Yield all pages of a listing, passing the `next` of each page as the `after` of the following request."""
        while True:
            page = self.call(request, reply)
            yield page
            if page.next in (None, ""):
                return
            request = msgspec.structs.replace(request, after=page.next)

    def fetch(self, path: str, *, bytes_max: int, timeout_s: float) -> bytes:
        """Return the file that a master serves at `path`. Raises ClusterUnavailable, RequestRefused or Denied."""
        return self.run(self._fetch(path, bytes_max, timeout_s))

    def upload_blob(self, blob: "BlobId", file: BinaryIO, size: int) -> None:
        """Store a large blob on a commit quorum of the masters. Raises ClusterUnavailable, RequestRefused or Denied."""

        async def upload() -> None:
            await self._master_client().upload_blob(blob, file, size)

        self.run(upload())

    def close(self) -> None:
        """Cancel pending calls, close the connections and stop the thread. Idempotent."""
        if self.is_inherited:
            return
        with self._lock:
            self._closed = True
            loop = self._loop
            thread = self._thread
            self._loop = None
            self._thread = None
        if loop is None or thread is None:
            return
        shutdown = BackgroundTask(self._shut_down())
        shutdown.start(loop)
        # Any remaining connections are closed at process exit.
        shutdown.wait(_CLOSE_TIMEOUT_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(_CLOSE_TIMEOUT_S)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the loop's thread and return its result. An interrupt (Ctrl-C) cancels the coroutine.

        Raises the coroutine's error, or ClusterUnavailable after `close`.
        """
        task = BackgroundTask(coroutine)
        try:
            self._schedule(coroutine, task.start)
            while not task.is_done:
                task.wait(_SIGNAL_POLL_S)
        except BaseException:
            task.cancel()
            raise
        return task.result()

    def spawn(self, coroutine: Coroutine[Any, Any, T]) -> "BackgroundTask[T]":
        """Start a coroutine in the loop's thread. Raises ClusterUnavailable after `close`."""
        task = BackgroundTask(coroutine)
        self._schedule(coroutine, task.start)
        return task

    def _schedule(self, coroutine: Coroutine[Any, Any, Any], start: Callable[[asyncio.AbstractEventLoop], T]) -> T:
        """Call `start`, which hands the coroutine to the loop, and return its result.

        Raises ClusterUnavailable after `close`.

        Once the loop runs, this takes no lock. In Python 3.14, Ctrl-C at the start of a `with` block leaves its lock
        held, which would block the call that kills the interrupted job.
        """
        if self.is_inherited:
            coroutine.close()
            raise SpecError("this client was in use before the process forked: create a new Client in the child")

        try:
            started = start(self._loop or self._start_loop())
        except ClusterUnavailable, RuntimeError:
            # A closed loop raises RuntimeError.
            coroutine.close()
            self._refuse_if_closed()
            raise

        # If `close` begins after this check, its shutdown is queued behind the coroutine, and cancels it.
        # Otherwise the loop may have stopped, and the caller must not wait for it.
        if self._closed:
            raise concurrent.futures.CancelledError
        return started

    def _start_loop(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            self._refuse_if_closed()
            if self._loop is None:
                self._pid = os.getpid()
                self._loop = new_event_loop()
                self._thread = threading.Thread(target=_run, args=(self._loop,), name="jobrunner-client", daemon=True)
                self._thread.start()
            return self._loop

    def _refuse_if_closed(self) -> None:
        if self._closed:
            raise ClusterUnavailable("the client is closed") from None

    async def run_async(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine as `run` does, from another event loop.

        Cancelling the caller cancels the coroutine, without waiting for it to finish.
        """
        future = self._schedule(coroutine, lambda loop: asyncio.run_coroutine_threadsafe(coroutine, loop))
        return await asyncio.wrap_future(future)

    async def poll(
        self, message: "WaitJob | AwaitGrant | WatchKeys", reply: type[Reply], *, deadline: float = math.inf
    ) -> Reply:
        """Send a long poll from the loop's thread. Every wait of a client repeats this call until it has its answer.

        The leader responds when the awaited event happens, after `message.timeout_ms`, or at the monotonic time
        `deadline`, whichever is first. Raises ClusterUnavailable if there is no leader for `limits.connect_timeout_ms`,
        or at most OVERRUN_S after the deadline.
        """
        left_ms = (deadline - time.monotonic()) * 1000
        wait_ms = math.ceil(min(message.timeout_ms, left_ms))
        if self._long_polls.locked():
            await asyncio.sleep(wait_ms / 1000)
        elif wait_ms > 0:
            long_poll = msgspec.structs.replace(message, timeout_ms=wait_ms)
            async with self._long_polls:
                with contextlib.suppress(ClusterUnavailable):
                    return await self.request(long_poll, reply, long_poll_ms=wait_ms, deadline_s=_LATE_S)

        # A new leader starts a long poll again, so only a request that is not held shows that the cluster is gone.
        immediate = msgspec.structs.replace(message, timeout_ms=0)
        return await self.request(immediate, reply, deadline_s=self._time_limit_s(deadline - time.monotonic()))

    async def request(
        self, message: msgspec.Struct, reply: type[Reply], *, long_poll_ms: int = 0, deadline_s: float | None = None
    ) -> Reply:
        """Send a request as `call` does, from the loop's thread. `deadline_s` replaces its time limit.

        The masters may delay the response by up to `long_poll_ms`, which extends that limit.
        """
        client = self._master_client()
        if deadline_s is None:
            deadline_s = self._limits.connect_timeout_ms / 1000

        warning_timer = None
        if not self._has_responded and deadline_s > _WARN_AFTER_S:
            warning = "no master has responded for %g s; timing out after %g s", _WARN_AFTER_S, deadline_s
            warning_timer = asyncio.get_running_loop().call_later(_WARN_AFTER_S, logger.warning, *warning)

        try:
            response = await client.call(
                message,
                deadline_s=deadline_s + long_poll_ms / 1000,
                timeout_s=(self._limits.call_timeout_ms + long_poll_ms) / 1000,
            )
            self._has_responded = True
        finally:
            if warning_timer is not None:
                warning_timer.cancel()

        assert isinstance(response, reply), f"{type(message).__name__} got a response of type {type(response).__name__}"
        return response

    async def _fetch(self, path: str, bytes_max: int, timeout_s: float) -> bytes:
        return await self._master_client().fetch(path, bytes_max=bytes_max, timeout_s=timeout_s)

    def _master_client(self) -> "MasterClient":
        """Return the client of the masters. Only the loop's thread may call this."""
        if self._client is None:
            self._client = self._connect()
        return self._client

    async def _shut_down(self) -> None:
        if self._client is not None:
            await self._client.close()
        others = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)


class BackgroundTask(Generic[T]):
    """A coroutine that runs in the loop's thread, for which one other thread may wait.

    A concurrent.futures.Future is unsafe here. Both threads take its lock in Python code, so Ctrl-C can leave that lock
    held. The loop would then block forever, and with it the call that kills the interrupted job.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self.is_done = False
        self._coroutine = coroutine
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[T] | None = None
        self._running = threading.Lock()  # Held until the task finishes. The loop's thread only releases it.
        self._running.acquire()

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        loop.call_soon_threadsafe(self._create_task)

    def cancel(self) -> None:
        if self._loop is not None:
            # The loop is closed.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._cancel_task)

    def wait(self, timeout_s: float) -> None:
        """Block the calling thread until the task is done, or the time is up."""
        if not self.is_done:
            self._running.acquire(timeout=timeout_s)

    def result(self) -> T:
        assert self._task is not None
        if self._task.cancelled():
            raise concurrent.futures.CancelledError
        return self._task.result()

    def _create_task(self) -> None:
        self._task = asyncio.create_task(self._coroutine)
        self._task.add_done_callback(self._finish)

    def _cancel_task(self) -> None:
        if self._task is None:
            self._coroutine.close()
        else:
            self._task.cancel()

    def _finish(self, task: "asyncio.Task[T]") -> None:
        if not task.cancelled():
            # Mark the exception as retrieved, or asyncio would log it if no thread calls `result`.
            task.exception()
        self.is_done = True
        self._running.release()


def deadline_after(timeout_s: float | None) -> float:
    """Return the monotonic time at which a wait that starts now must end. Without a timeout, it is infinite."""
    if timeout_s is None:
        return math.inf
    return time.monotonic() + timeout_s


def _run(loop: asyncio.AbstractEventLoop) -> None:
    asyncio.set_event_loop(loop)
    with contextlib.closing(loop):
        loop.run_forever()


TOKEN_FILE_ENV = "JOBRUNNER_TOKEN_FILE"  # The environment variable that holds the path of the token file.
DEFAULT_DIR = Path(".jobrunner")  # The cluster directory that commands and clients use by default.


def read_token(path: Path) -> str:
    """Return the token in a file. Raises SpecError if the file is empty or cannot be read."""
    try:
        token = read_token_file(path)
    except (OSError, UnicodeDecodeError) as error:
        raise SpecError(f"token file {path}: cannot be read: {getattr(error, 'strerror', None) or error}") from error
    if not token:
        raise SpecError(f"token file {path}: file is empty")
    return token


def with_ca_beside(token_file: Path | str | None, token: str, settings: Settings) -> Settings:
    """Return settings in which `cluster.tls_ca` defaults to the `ca.pem` beside the file of a personal token."""
    # The cluster token has no claims.
    if not token_file or claims_of(token) is None or settings.cluster.tls_ca:
        return settings
    path = Path(token_file).absolute().with_name("ca.pem")
    if not path.is_file():
        return settings
    return msgspec.structs.replace(settings, cluster=msgspec.structs.replace(settings.cluster, tls_ca=str(path)))


def default_token() -> str:
    """Return the token from the file named by JOBRUNNER_TOKEN_FILE, or else from the default cluster directory.

    Raises SpecError if there is no readable token.
    """
    token_file = os.environ.get(TOKEN_FILE_ENV)
    if token_file:
        return read_token(Path(token_file))
    if not (DEFAULT_DIR / "token").is_file():
        raise SpecError(f"no token: give token=..., or set {TOKEN_FILE_ENV} (there is no {DEFAULT_DIR / 'token'})")
    return read_token(DEFAULT_DIR / "token")
