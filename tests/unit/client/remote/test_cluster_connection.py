"""Blocking calls into a background event loop: results, errors, interrupts and shutdown."""

import asyncio
import concurrent.futures
import itertools
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from types import FrameType
from typing import Any

import pytest

from jobrunner.client.remote.cluster_connection import BackgroundTask, ClusterConnection
from jobrunner.client.remote.handle import new_job_handle
from jobrunner.data.storage.options import DEFAULT_STORAGE
from jobrunner.protocol.client import GetCluster, JobState
from jobrunner.protocol.status import ClusterInfo
from jobrunner.support.errors import ClusterUnavailable, RequestRefused
from jobrunner.support.settings.structs import LimitsSection
from jobrunner.support.system.gc_pause import gc_paused
from tests.support.fakes.cli import JOB, FakeMasters, status_of


@pytest.fixture
def remote() -> Iterator[ClusterConnection]:
    def connect() -> Any:
        raise ClusterUnavailable("there is no cluster here")

    made = ClusterConnection(connect, LimitsSection())
    yield made
    made.close()


def test_results_and_errors_return_to_calling_thread(remote: ClusterConnection) -> None:
    """Threads that share a client must each get their own response."""
    responses: list[int | str] = []

    async def double(number: int) -> int:
        await asyncio.sleep(0)
        if number == 3:
            raise RequestRefused("three")
        return 2 * number

    def work(number: int) -> None:
        for _ in range(50):
            try:
                responses.append(remote.run(double(number)))
            except RequestRefused as error:
                responses.append(str(error))

    threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert sorted(responses, key=str) == sorted([0, 2, 4, "three"] * 50, key=str)


def test_interrupt_cancels_pending_call(remote: ClusterConnection) -> None:
    """Otherwise a lock requested before Ctrl-C could be granted and orphaned."""
    cancelled = threading.Event()

    async def wait_for_ever() -> None:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.set()
            raise

    with pytest.raises(KeyboardInterrupt):
        remote.run(wait_for_ever())
    assert cancelled.wait(60)


def test_interrupt_just_before_wait_is_not_lost(remote: ClusterConnection) -> None:
    """Like a signal delivered to another thread, it does not wake the wait, so the call could hang forever."""

    async def interrupt() -> None:
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)
        await asyncio.Event().wait()

    with pytest.raises(KeyboardInterrupt):
        remote.run(interrupt())


def test_interrupt_between_call_start_and_wait_cancels_call(
    remote: ClusterConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the masters would apply a request that has no caller."""
    begun, cancelled = threading.Event(), threading.Event()

    start = BackgroundTask.start

    def start_and_interrupt(task: BackgroundTask[None], loop: asyncio.AbstractEventLoop) -> None:
        start(task, loop)
        assert begun.wait(60)
        raise KeyboardInterrupt

    async def wait_for_ever() -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    with monkeypatch.context() as patched:
        patched.setattr(BackgroundTask, "start", start_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            remote.run(wait_for_ever())
    assert cancelled.wait(60)


def test_waiting_for_unreachable_masters_logs_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise `jobrunner jobs` would be silent for a minute when the cluster is down."""

    class Slow(FakeMasters):
        async def call(self, message: Any, *, deadline_s: float, timeout_s: float) -> Any:
            while not caplog.messages:
                await asyncio.sleep(0.001)
            return await super().call(message, deadline_s=deadline_s, timeout_s=timeout_s)

    def connect() -> Any:
        return Slow()

    monkeypatch.setattr("jobrunner.client.remote.cluster_connection._WARN_AFTER_S", 0.01)
    remote = ClusterConnection(connect, LimitsSection())
    remote.call(GetCluster(), ClusterInfo)
    remote.close()
    assert len(caplog.messages) == 1 and "60 s" in caplog.messages[0]


def test_closing_client_aborts_pending_call(remote: ClusterConnection) -> None:
    """Otherwise the calling thread, and with it the program, would hang forever."""
    begun, ends = threading.Event(), list[str]()

    async def wait_for_ever() -> None:
        begun.set()
        await asyncio.Event().wait()

    def work() -> None:
        try:
            remote.run(wait_for_ever())
        except concurrent.futures.CancelledError:
            ends.append("cancelled")

    thread = threading.Thread(target=work)
    thread.start()
    assert begun.wait(60)
    remote.close()
    thread.join(60)
    assert ends == ["cancelled"]
    with pytest.raises(ClusterUnavailable):
        remote.run(wait_for_ever())


@contextmanager
def interrupted_at(step: int) -> Iterator[None]:
    """Raise KeyboardInterrupt at one of the places where Python runs signal handlers, which it counts from 0."""
    steps = itertools.count()

    def interrupt(frame: FrameType, event: str, argument: object) -> None:
        if event in ("call", "c_return") and next(steps) == step:
            raise KeyboardInterrupt

    # A finalizer would swallow the exception.
    with gc_paused():
        sys.setprofile(interrupt)
        try:
            yield
        finally:
            sys.setprofile(None)


@pytest.mark.usefixtures("unawaited_coroutines")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_job_can_be_killed_after_an_interrupt_anywhere_in_watch() -> None:
    """An interrupt must not leave a lock held that the loop's thread needs. The call that kills the job would hang."""
    versions = itertools.count()

    class Running(FakeMasters):
        async def call(self, message: Any, *, deadline_s: float, timeout_s: float) -> Any:
            await asyncio.sleep(0)
            return status_of(JobState.RUNNING, version=next(versions))

    def connect() -> Any:
        return Running()

    remote = ClusterConnection(connect, LimitsSection())
    handle = new_job_handle(remote, JOB, DEFAULT_STORAGE)
    handle.status()
    for step in range(300):
        with suppress(KeyboardInterrupt), closing(handle.watch()) as statuses, interrupted_at(step):
            list(itertools.islice(statuses, 3))
        killer = threading.Thread(target=handle.kill, daemon=True)
        killer.start()
        killer.join(30)
        assert not killer.is_alive(), step
    remote.close()
