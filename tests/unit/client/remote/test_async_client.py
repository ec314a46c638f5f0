"""The asyncio lock and key-value API, and interruption of `with` bodies whose lock is in doubt."""

import asyncio
import contextlib
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from jobrunner import AsyncClient, Client, LockBusy, LockInDoubt, LockLost, SpecError
from jobrunner.client.remote.async_client import new_async_client
from jobrunner.client.remote.kv import Compare, Put
from jobrunner.client.remote.lease import LeaseState
from jobrunner.protocol.client import JobState
from jobrunner.protocol.locks import KeepAlive, Release
from tests.support.fakes import cli
from tests.support.fakes.cli import client_over
from tests.support.fakes.lock_api import TTL, FakeMasters, LeaseClock, wait_for


@pytest.fixture
def masters(monkeypatch: pytest.MonkeyPatch) -> FakeMasters:
    monkeypatch.setattr("jobrunner.client.remote.sessions.lease_now", LeaseClock())
    return FakeMasters()


def run(masters: FakeMasters, body: Any) -> None:
    """Run `body(client)` with an AsyncClient and a one-minute timeout."""

    async def main() -> None:
        client = new_async_client(client_over(masters))
        async with asyncio.timeout(60), client:
            await body(client)

    asyncio.run(main())


async def until(condition: Any) -> None:
    while not condition():
        await asyncio.sleep(0.005)


# --- async with ------------------------------------------------------------------------------------------------------


def test_async_lock_is_held_in_body_and_released_on_exit(masters: FakeMasters) -> None:
    """AsyncLock and Lock use the same underlying lock."""

    async def body(client: AsyncClient) -> None:
        async with client.lock("x") as lock:
            lock.check()
            assert [info.holders[0].token for info in (await client.locks()).locks] == [lock.token]
            with pytest.raises(LockBusy):
                await asyncio.to_thread(client.client.lock("x", timeout=0).acquire)
        assert not (await client.locks()).locks
        assert await lock.release() is False

    run(masters, body)
    assert not masters.state.service.clients.live  # Closed with its client.


def test_body_is_cancelled_when_lock_is_in_doubt(masters: FakeMasters) -> None:
    """Otherwise the body would continue while another process holds the lock."""
    reached: list[str] = []

    async def body(client: AsyncClient) -> None:
        started = time.monotonic()
        with pytest.raises(LockInDoubt):  # noqa: PT012
            async with client.lock("x", ttl=TTL):
                masters.silent = True
                await asyncio.sleep(60)
                reached.append("the end of the body")
        # Waited for neither the rest of the body nor the masters.
        assert time.monotonic() - started < 30
        task = asyncio.current_task()
        assert task is not None and not task.cancelling()
        masters.silent = False

    run(masters, body)
    assert not reached


def test_body_is_cancelled_on_force_release(masters: FakeMasters) -> None:
    """The error is LockLost, since the loss is permanent. The other lock's body continues."""

    async def body(client: AsyncClient) -> None:
        async with client.lock("other", ttl=TTL) as other:
            with pytest.raises(LockLost, match="x is lost"):  # noqa: PT012
                async with client.lock("x", ttl=TTL):
                    await client.release_lock("x", reason="stuck")
                    await asyncio.sleep(60)
            other.check()

    run(masters, body)


@pytest.mark.long
def test_error_from_body_is_not_masked(masters: FakeMasters) -> None:
    """This includes an error raised in response to the cancellation."""

    async def body(client: AsyncClient) -> None:
        with pytest.raises(ZeroDivisionError):
            async with client.lock("x", ttl=TTL):
                _ = 1 / 0
        with pytest.raises(ZeroDivisionError):  # noqa: PT012
            async with client.lock("x", ttl=TTL):
                masters.silent = True
                try:
                    await asyncio.sleep(60)
                finally:
                    _ = 1 / 0
        masters.silent = False

    run(masters, body)


@pytest.mark.long
def test_lock_error_is_raised_even_if_body_swallows_cancellation(masters: FakeMasters) -> None:
    """`async with` must not exit as if it had succeeded."""

    async def body(client: AsyncClient) -> None:
        with pytest.raises(LockInDoubt):  # noqa: PT012
            async with client.lock("x", ttl=TTL):
                masters.silent = True
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(60)
        masters.silent = False

    run(masters, body)


def test_external_cancellation_propagates(masters: FakeMasters) -> None:
    """A timeout or shutdown around the lock must not be converted into LockInDoubt."""

    async def body(client: AsyncClient) -> None:
        held = asyncio.Event()

        async def hold() -> None:
            async with client.lock("x"):
                held.set()
                await asyncio.sleep(60)

        task = asyncio.create_task(hold())
        # The masters grant the lock before the client knows it.
        await held.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert "x" not in masters.state.service.names.locks
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05), client.lock("x"):
                await asyncio.sleep(60)

    run(masters, body)


def test_cancelled_waiter_leaves_queue(masters: FakeMasters) -> None:
    """An abandoned queue entry would be granted the lock and never release it."""

    async def body(client: AsyncClient) -> None:
        async with client.lock("x"):
            waiting = asyncio.create_task(client.lock("x").acquire())
            await until(lambda: masters.state.service.names.locks["x"].waiters)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            await until(lambda: not masters.state.service.names.locks["x"].waiters)

    run(masters, body)


def test_leaving_queue_during_outage_keeps_other_locks(masters: FakeMasters) -> None:
    """Locks with the same TTL share a session, so the release is retried after the election."""

    async def body(client: AsyncClient) -> None:
        async with client.lock("other", ttl=TTL) as other, client.lock("x", ttl=TTL):
            waiting = asyncio.create_task(client.lock("x", ttl=TTL).acquire())
            await until(lambda: masters.state.service.names.locks["x"].waiters)
            masters.silent = True
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            await asyncio.sleep(0.05)
            masters.silent = False
            await until(lambda: not masters.state.service.names.locks["x"].waiters)
            other.check()

    run(masters, body)


def test_body_is_cancelled_when_session_is_abandoned(masters: FakeMasters) -> None:
    """Without keepalives, the masters reassign the lock after the TTL."""

    async def body(client: AsyncClient) -> None:
        async def hold() -> None:
            async with client.lock("other", ttl=TTL):
                await asyncio.sleep(60)

        holder = asyncio.create_task(hold())
        await until(lambda: "other" in masters.state.service.names.locks)
        masters.deaf = Release
        with pytest.raises(LockLost):
            async with client.lock("x", ttl=TTL):
                pass
        with pytest.raises(LockLost, match="other is lost"):
            await asyncio.wait_for(holder, 20)

    run(masters, body)


@pytest.mark.long
def test_body_continues_without_interrupt(masters: FakeMasters) -> None:
    """For callers that call check() at safe points."""

    async def body(client: AsyncClient) -> None:
        async with client.lock("x", ttl=TTL, interrupt=False) as lock:
            masters.silent = True
            await until(lambda: lock.state is LeaseState.IN_DOUBT)
            await asyncio.sleep(0.05)
            masters.silent = False
            await until(lambda: lock.state is LeaseState.HELD)

    run(masters, body)


def test_async_kv_operations(masters: FakeMasters) -> None:
    """Covers every method of the blocking Kv."""

    async def body(client: AsyncClient) -> None:
        kv = client.kv
        first = await kv.put("a/1", "one", if_modified=0)
        assert first is not None and await kv.get("a/1") == first
        assert await kv.put("a/1", "two", if_modified=0) is None
        done = await kv.transact([Compare("a/1", value=b"one")], [Put("a/2", b"2")])
        assert done.succeeded
        assert [item.key for item in await kv.list("a/")] == ["a/1", "a/2"]
        assert await kv.delete("a/2") is True
        seen = []
        async for change in kv.watch("a/", revision=1):
            seen.append(change.value)
            if len(seen) == 3:
                break
        assert seen == [b"one", b"2", None]

    run(masters, body)


# --- with, in the main thread ----------------------------------------------------------------------------------------


@pytest.fixture
def client(masters: FakeMasters) -> Iterator[Client]:
    with client_over(masters) as made:
        yield made


@pytest.mark.long
def test_sleeping_body_is_interrupted(masters: FakeMasters, client: Client) -> None:
    """A body blocked in a system call never reaches `check()`."""
    started = time.monotonic()
    with pytest.raises(LockInDoubt), client.lock("x", ttl=TTL, interrupt=True):  # noqa: PT012
        masters.silent = True
        time.sleep(60)
    assert time.monotonic() - started < 30
    assert signal.getsignal(signal.SIGURG) is signal.SIG_DFL
    masters.silent = False


def test_busy_body_is_interrupted_only_once(masters: FakeMasters, client: Client) -> None:
    """Its cleanup code must not be interrupted again."""
    turns = 0
    with pytest.raises(LockLost), client.lock("x", ttl=TTL, interrupt=True):  # noqa: PT012
        masters.end_all()
        try:
            while True:
                turns += 1
        finally:
            time.sleep(0.2)
    assert turns


def test_nested_locks_interrupt_correct_body(masters: FakeMasters, client: Client) -> None:
    """The outer lock's error must propagate through the inner `with` and leave no signal handler installed."""
    with pytest.raises(LockLost, match="outer is lost"), client.lock("outer", ttl=TTL, interrupt=True):  # noqa: PT012
        with client.lock("inner", ttl=2 * TTL, interrupt=True) as inner:
            client.release_lock("outer", reason="stuck")
            time.sleep(60)
    assert inner.state is LeaseState.LOST
    assert signal.getsignal(signal.SIGURG) is signal.SIG_DFL
    assert not client.locks().locks or not client.locks().locks[0].holders


@pytest.mark.long
def test_lock_in_doubt_before_body_starts_is_released(masters: FakeMasters, client: Client) -> None:
    """A process may pause between the grant and the body. If `__enter__` then raises, `__exit__` never runs."""
    lock = client.lock("x", ttl=TTL, interrupt=True)
    acquire = lock.acquire

    def acquire_and_sleep() -> None:
        acquire()
        masters.deaf = KeepAlive
        wait_for(lambda: lock.state is LeaseState.IN_DOUBT)

    lock.acquire = acquire_and_sleep  # type: ignore[method-assign]
    with pytest.raises(LockInDoubt), lock:
        pytest.fail("the body must not run")
    wait_for(lambda: "x" not in masters.state.service.names.locks)
    assert signal.getsignal(signal.SIGURG) is signal.SIG_DFL


def test_interrupt_is_rejected_outside_main_thread(client: Client) -> None:
    """It would interrupt the main thread instead."""
    errors: list[Exception] = []

    def work() -> None:
        try:
            with client.lock("x", interrupt=True):
                pass
        except SpecError as error:
            errors.append(error)

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert "only in the main thread" in str(errors[0])


def test_late_signal_is_ignored(masters: FakeMasters, client: Client) -> None:
    """The signal may be in flight when the body exits."""
    with client.lock("x", interrupt=True) as lock:
        pass
    signal.raise_signal(signal.SIGURG)
    wait_for(lambda: lock.state is LeaseState.LOST)


def test_wait_for_a_running_job_needs_no_thread() -> None:
    masters = cli.FakeMasters(states=[JobState.RUNNING], jobs={cli.JOB: cli.status_of(JobState.RUNNING)})

    async def wait(client: AsyncClient) -> None:
        with ThreadPoolExecutor() as closed_executor:
            asyncio.get_running_loop().set_default_executor(closed_executor)
        waiting = asyncio.create_task(client.wait(client.client.job(cli.JOB)))
        while not masters.received and not waiting.done():
            await asyncio.sleep(0.001)
        assert waiting.cancel()

    with client_over(masters) as client:
        asyncio.run(wait(new_async_client(client)))
