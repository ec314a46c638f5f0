"""Locks and small values in asyncio, and bodies that are cut short when their lock is in doubt."""

import asyncio
import contextlib
import signal
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from jobrunner import AsyncClient, Client, LockBusy, LockInDoubt, LockLost, SpecError
from jobrunner.api.kv import Compare, Put
from jobrunner.locks.lease import LeaseState
from jobrunner.protocol.locks import KeepAlive, Release
from tests.support.api_lock_fakes import TTL, FakeMasters, wait_for


@pytest.fixture
def masters() -> FakeMasters:
    return FakeMasters()


def run(masters: FakeMasters, body: Any) -> None:
    """`await body(client)` with an AsyncClient, within a minute."""

    async def main() -> None:
        async with asyncio.timeout(60), AsyncClient.of(Client.over(masters)) as client:
            await body(client)

    asyncio.run(main())


async def until(condition: Any) -> None:
    while not condition():
        await asyncio.sleep(0.005)


# --- async with ------------------------------------------------------------------------------------------------------


def test_an_async_lock_is_held_in_the_body_and_free_after_it(masters: FakeMasters) -> None:
    """The twin is the same lock as the blocking one."""

    async def body(client: AsyncClient) -> None:
        async with client.lock("x") as lock:
            lock.check()
            assert [info.holders[0].token for info in (await client.locks()).locks] == [lock.token]
            with pytest.raises(LockBusy):
                await asyncio.to_thread(client.client.lock("x", wait=0).acquire)
        assert not (await client.locks()).locks
        assert await lock.release() is False

    run(masters, body)
    assert not masters.state.service.clients.live  # Closed with its client.


def test_the_body_is_cancelled_when_the_lock_is_in_doubt(masters: FakeMasters) -> None:
    """A body that awaits something else would go on while somebody else holds the lock."""
    reached: list[str] = []

    async def body(client: AsyncClient) -> None:
        started = time.monotonic()
        with pytest.raises(LockInDoubt):  # noqa: PT012
            async with client.lock("x", ttl=TTL):
                masters.silent = True
                await asyncio.sleep(60)
                reached.append("the end of the body")
        assert time.monotonic() - started < 30  # Neither the rest of the body nor the masters were waited for.
        task = asyncio.current_task()
        assert task is not None and not task.cancelling()
        masters.silent = False

    run(masters, body)
    assert not reached


def test_the_body_is_cancelled_when_an_operator_takes_the_lock(masters: FakeMasters) -> None:
    """LockLost, for it will not come back; the other lock's body goes on."""

    async def body(client: AsyncClient) -> None:
        async with client.lock("other", ttl=TTL) as other:
            with pytest.raises(LockLost, match="x is lost"):  # noqa: PT012
                async with client.lock("x", ttl=TTL):
                    await client.release_lock("x", reason="stuck")
                    await asyncio.sleep(60)
            other.check()

    run(masters, body)


def test_an_error_of_the_body_is_not_hidden(masters: FakeMasters) -> None:
    """Also one that it raises because it was cancelled."""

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


def test_a_body_that_swallows_its_cancellation_is_still_told(masters: FakeMasters) -> None:
    """`async with` must not end as if all had been well."""

    async def body(client: AsyncClient) -> None:
        with pytest.raises(LockInDoubt):  # noqa: PT012
            async with client.lock("x", ttl=TTL):
                masters.silent = True
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(60)
        masters.silent = False

    run(masters, body)


def test_somebody_elses_cancellation_stays_one(masters: FakeMasters) -> None:
    """A time-out or a shutdown around the lock must not be turned into a doubt about it."""

    async def body(client: AsyncClient) -> None:
        held = asyncio.Event()

        async def hold() -> None:
            async with client.lock("x"):
                held.set()
                await asyncio.sleep(60)

        task = asyncio.create_task(hold())
        await held.wait()  # The masters grant the lock before the client knows it.
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert "x" not in masters.state.service.names.locks
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05), client.lock("x"):
                await asyncio.sleep(60)

    run(masters, body)


def test_who_is_cancelled_in_line_leaves_it(masters: FakeMasters) -> None:
    """A place in line that nobody waits for would get the lock, and keep it."""

    async def body(client: AsyncClient) -> None:
        async with client.lock("x"):
            waiting = asyncio.create_task(client.lock("x").acquire())
            await until(lambda: masters.state.service.names.locks["x"].waiters)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            await until(lambda: not masters.state.service.names.locks["x"].waiters)

    run(masters, body)


def test_who_leaves_a_line_while_no_master_answers_costs_the_other_locks_nothing(masters: FakeMasters) -> None:
    """All locks of one ttl share a session. What cannot be said during an election is said after it."""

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


def test_the_body_is_cancelled_when_its_session_is_given_up(masters: FakeMasters) -> None:
    """It is kept alive no longer: after its ttl the masters give the lock to somebody else."""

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


def test_without_interrupt_the_body_goes_on(masters: FakeMasters) -> None:
    """For who calls check() where it is safe to stop."""

    async def body(client: AsyncClient) -> None:
        async with client.lock("x", ttl=TTL, interrupt=False) as lock:
            masters.silent = True
            await until(lambda: lock.state is LeaseState.IN_DOUBT)
            await asyncio.sleep(0.05)
            masters.silent = False
            await until(lambda: lock.state is LeaseState.HELD)

    run(masters, body)


def test_small_values_in_asyncio(masters: FakeMasters) -> None:
    """Each call of the blocking twin."""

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
    with Client.over(masters) as made:
        yield made


def test_a_sleeping_body_is_interrupted(masters: FakeMasters, client: Client) -> None:
    """A body that waits in a system call never gets to `check()`."""
    started = time.monotonic()
    with pytest.raises(LockInDoubt), client.lock("x", ttl=TTL, interrupt=True):  # noqa: PT012
        masters.silent = True
        time.sleep(60)
    assert time.monotonic() - started < 30
    assert signal.getsignal(signal.SIGURG) is signal.SIG_DFL
    masters.silent = False


def test_a_computing_body_is_interrupted_once(masters: FakeMasters, client: Client) -> None:
    """What it does to clean up is not cut off again."""
    turns = 0
    with pytest.raises(LockLost), client.lock("x", ttl=TTL, interrupt=True):  # noqa: PT012
        masters.end_all()
        try:
            while True:
                turns += 1
        finally:
            time.sleep(0.2)
    assert turns


def test_locks_within_locks_interrupt_the_right_body(masters: FakeMasters, client: Client) -> None:
    """The outer lock's doubt must pass through the inner one's `with`, and leave no handler behind."""
    with pytest.raises(LockLost, match="outer is lost"), client.lock("outer", ttl=TTL, interrupt=True):  # noqa: PT012
        with client.lock("inner", ttl=2 * TTL, interrupt=True) as inner:
            client.release_lock("outer", reason="stuck")
            time.sleep(60)
    assert inner.state is LeaseState.LOST
    assert signal.getsignal(signal.SIGURG) is signal.SIG_DFL
    assert not client.locks().locks or not client.locks().locks[0].holders


def test_a_lock_in_doubt_before_its_body_begins_is_given_back(masters: FakeMasters, client: Client) -> None:
    """A program may sleep between the grant and the body, and nobody else would release it: that `with` has no end."""
    lock = client.lock("x", ttl=TTL, interrupt=True)
    acquire = lock.acquire

    def acquire_and_sleep() -> None:
        acquire()
        masters.deaf = KeepAlive
        wait_for(lambda: lock.state is LeaseState.IN_DOUBT)

    lock.acquire = acquire_and_sleep  # type: ignore[method-assign]
    with pytest.raises(LockInDoubt), lock:
        pytest.fail("the body began")
    wait_for(lambda: "x" not in masters.state.service.names.locks)
    assert signal.getsignal(signal.SIGURG) is signal.SIG_DFL


def test_interrupting_is_refused_in_a_thread(client: Client) -> None:
    """It would interrupt the main thread's work instead."""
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


def test_a_signal_that_comes_late_is_nothing(masters: FakeMasters, client: Client) -> None:
    """It may be under way while the body ends."""
    with client.lock("x", interrupt=True) as lock:
        pass
    signal.raise_signal(signal.SIGURG)
    wait_for(lambda: lock.state is LeaseState.LOST)
