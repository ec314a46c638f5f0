"""The blocking lock and key-value API, tested against in-memory masters."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Any

import pytest
from typer.testing import CliRunner

from jobrunner import (
    Client,
    ClusterUnavailable,
    LockBusy,
    LockInDoubt,
    LockLost,
    OutcomeUnknown,
    RequestRefused,
    SpecError,
)
from jobrunner.cli.app import make_app
from jobrunner.cli.commands.locks import run_while_locked
from jobrunner.cli.output.formatting import change_object, locks_text
from jobrunner.client.remote.kv import Kv
from jobrunner.client.remote.lease import KEEPALIVES_PER_TTL, LeaseState
from jobrunner.master.state.commands import EndClient
from jobrunner.protocol.locks import (
    Acquire,
    AwaitGrant,
    Compare,
    Get,
    KeepAlive,
    KeyChange,
    LockInfo,
    LockList,
    LockOwner,
    OpenClient,
    OperationRequest,
    Put,
    Release,
    Transact,
    WatchKeys,
)
from jobrunner.support.ids import ClientId, Token
from tests.support.fakes.cli import client_over
from tests.support.fakes.lock_api import TTL, FakeMasters, LeaseClock, wait_for


@pytest.fixture
def masters(monkeypatch: pytest.MonkeyPatch) -> FakeMasters:
    monkeypatch.setattr("jobrunner.client.remote.sessions.lease_now", LeaseClock())
    return FakeMasters()


@pytest.fixture
def client(masters: FakeMasters) -> Iterator[Client]:
    with client_over(masters) as made:
        yield made


def test_lock_is_held_in_body_and_released_on_exit(masters: FakeMasters, client: Client) -> None:
    """Also checks that locks with the same TTL share a session."""
    with client.lock("x") as lock:
        assert lock.state is LeaseState.HELD
        lock.check()
        first = lock.token
        assert [info.holders[0].token for info in client.locks().locks] == [first]
    assert client.locks().locks == []
    with client.lock("x") as again:
        assert again.token > first
    assert len([each for each in masters.asked if isinstance(each, OpenClient)]) == 1
    assert not lock.release()


def test_duplicate_requests_are_applied_once(masters: FakeMasters, client: Client) -> None:
    """A lost response causes the request to be resent."""
    masters.doubled = True
    with client.lock("x", timeout=0):
        assert len(masters.state.service.names.locks["x"].holders) == 1
    assert client.kv.put("k", "v")
    assert masters.state.service.keys.revision == 1


class Delayed:
    """Delays the next request of a given type until its caller times out; `arrive` then delivers it.

    Another request of the same session stays pending throughout.
    """

    def __init__(self, masters: FakeMasters, client: Client, operation: type) -> None:
        self._call, self._masters, self._operation = masters.call, masters, operation
        self._late: OperationRequest | None = None
        self._waits, self._may_end = threading.Event(), threading.Event()
        masters.call = self.call  # type: ignore[method-assign]
        self._other = threading.Thread(target=lambda: client.kv.delete("another"))
        self._other.start()
        assert self._waits.wait(60)

    async def call(self, message: Any, **times: float) -> Any:
        if not self._waits.is_set() and isinstance(message, OperationRequest):
            self._waits.set()
            await asyncio.to_thread(self._may_end.wait, 60)
        elif self._late is None and isinstance(getattr(message, "operation", None), self._operation):
            self._late = message
            raise OutcomeUnknown("nobody answers")
        return await self._call(message, **times)

    def arrive(self) -> None:
        assert self._late is not None
        with contextlib.suppress(RequestRefused):
            asyncio.run(self._masters.requests.handle(self._late))
        self._may_end.set()
        self._other.join()


def test_acquire_arriving_after_its_release_has_no_effect(masters: FakeMasters) -> None:
    """Otherwise the orphaned lock would be held for the lifetime of the session."""
    with client_over(masters) as client:
        delayed = Delayed(masters, client, Acquire)
        with pytest.raises(OutcomeUnknown):
            client.lock("x").acquire()
        delayed.arrive()
        assert not masters.state.service.names.locks
        with client.lock("x", timeout=0):
            pass


def test_abandoned_write_cannot_overtake_later_write(masters: FakeMasters) -> None:
    """The caller expects its last write to win."""
    with client_over(masters) as client:
        delayed = Delayed(masters, client, Transact)
        with pytest.raises(OutcomeUnknown):
            client.kv.put("k", "old")
        client.kv.put("k", "new")
        delayed.arrive()
        found = client.kv.get("k")
        assert found is not None and found.value == b"new"


def test_release_is_retried_after_transient_refusal(masters: FakeMasters) -> None:
    """Otherwise the session would keep the orphaned lock alive."""
    with client_over(masters) as client:
        lock = client.lock("x", ttl=TTL)
        lock.acquire()
        refused = 0

        async def call(message: Any, **times: float) -> Any:
            nonlocal refused
            if isinstance(getattr(message, "operation", None), Release) and not refused:
                refused += 1
                raise RequestRefused("client 1 has 1024 unacknowledged requests")
            return await FakeMasters.call(masters, message, **times)

        masters.call = call  # type: ignore[method-assign]
        assert lock.release()
        assert refused and not masters.state.service.names.locks


def interrupt_the_next_release(masters: FakeMasters) -> None:
    """Simulate Ctrl-C during a leader election."""
    interrupted = False

    async def call(message: Any, **times: float) -> Any:
        nonlocal interrupted
        if isinstance(getattr(message, "operation", None), Release) and not interrupted:
            interrupted = True
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            await asyncio.Event().wait()
        return await FakeMasters.call(masters, message, **times)

    masters.call = call  # type: ignore[method-assign]


def test_interrupted_release_continues_in_background(masters: FakeMasters, client: Client) -> None:
    """Otherwise the lock would stay held until the program exits."""
    lock = client.lock("x")
    lock.acquire()
    interrupt_the_next_release(masters)
    with pytest.raises(KeyboardInterrupt):
        lock.release()
    wait_for(lambda: not masters.state.service.names.locks)


def test_waiter_leaves_queue_despite_interrupt(masters: FakeMasters, client: Client) -> None:
    """Otherwise the lock would be granted to a waiter that never releases it."""
    with client.lock("x"):
        interrupt_the_next_release(masters)
        with pytest.raises(KeyboardInterrupt):
            client.lock("x", timeout=0.01).acquire()
        wait_for(lambda: not masters.state.service.names.locks["x"].waiters)


def test_nonblocking_acquire_fails_immediately_without_queueing(masters: FakeMasters, client: Client) -> None:
    """`timeout=0` must cost one request."""
    with client.lock("x"):
        with pytest.raises(LockBusy, match="not free") as caught:
            client.lock("x", timeout=0).acquire()
        assert caught.value.fields["owner"]
        assert not masters.sent(Release)
        with pytest.raises(LockBusy, match=r"after 0\.01 s"):
            client.lock("x", timeout=0.01).acquire()
        assert not masters.state.service.names.locks["x"].waiters


def test_lock_object_allows_only_one_holder(client: Client) -> None:
    """Two threads sharing a Lock would both enter the critical section."""
    lock = client.lock("x")
    with pytest.raises(LockLost):
        lock.token  # noqa: B018
    with lock, pytest.raises(RequestRefused, match="in use"):
        lock.acquire()


def test_shared_lock_allows_multiple_holders(client: Client) -> None:
    with client.lock("x", shared=True), client.lock("x", shared=True, timeout=0):
        with pytest.raises(LockBusy):
            client.lock("x", timeout=0).acquire()


@pytest.mark.long
def test_unresponsive_masters_cause_doubt_then_loss(masters: FakeMasters, client: Client) -> None:
    """A disconnected holder must stop before the masters reassign the lock."""
    seen: list[LeaseState] = []
    lock = client.lock("x", ttl=TTL, delay=0, on_in_doubt=lambda lock: seen.append(lock.state))
    with pytest.raises(LockLost, match="lost while in use"), lock:  # noqa: PT012
        masters.silent = True
        wait_for(lambda: lock.state is LeaseState.IN_DOUBT)
        with pytest.raises(LockInDoubt):
            lock.check()
        wait_for(lambda: seen == [LeaseState.IN_DOUBT, LeaseState.LOST])
        with pytest.raises(LockLost):
            lock.check()
    masters.silent = False
    masters.end_all()
    with client.lock("x", ttl=TTL):  # Uses a new session.
        pass


def test_doubt_clears_when_masters_respond_again(masters: FakeMasters, client: Client) -> None:
    """A leader election must not cause every lock to be lost."""
    with client.lock("x", ttl=TTL) as lock:
        masters.silent = True
        wait_for(lambda: lock.state is LeaseState.IN_DOUBT)
        masters.silent = False
        wait_for(lambda: lock.state is LeaseState.HELD)


def test_failed_keepalive_is_retried_immediately(masters: FakeMasters, client: Client) -> None:
    """Waiting another quarter of the TTL would put the lock in doubt even if the masters recovered in time."""
    tries = 0

    async def call(message: Any, **times: float) -> Any:
        nonlocal tries
        if isinstance(message, KeepAlive):
            tries += 1
            raise ClusterUnavailable("nobody answers")
        return await FakeMasters.call(masters, message, **times)

    masters.call = call  # type: ignore[method-assign]
    with client.lock("x", ttl=TTL) as lock:
        wait_for(lambda: tries > 2 * KEEPALIVES_PER_TTL or lock.state is not LeaseState.HELD)
        assert tries > 2 * KEEPALIVES_PER_TTL


def test_holder_detects_session_ended_by_masters(masters: FakeMasters, client: Client) -> None:
    """Detection does not wait for the TTL, and does not mask an error raised by the body."""
    with pytest.raises(ZeroDivisionError), client.lock("x", ttl=TTL) as lock:  # noqa: PT012
        masters.end_all()
        wait_for(lambda: lock.state is LeaseState.LOST)
        _ = 1 / 0


def test_holder_detects_force_release(masters: FakeMasters, client: Client) -> None:
    """The holder's other locks are unaffected."""
    calls: list[str] = []
    with client.lock("other", ttl=TTL) as other:
        lock = client.lock("x", ttl=TTL, on_in_doubt=lambda lock: calls.append(lock.name))
        lock.acquire()
        assert [holder.token for holder in client.release_lock("x", reason="stuck")] == [lock.token]
        wait_for(lambda: calls == ["x"])
        assert lock.state is LeaseState.LOST
        assert lock.release() is False
        other.check()
        with pytest.raises(RequestRefused, match="not held"):
            client.release_lock("x", reason="again")
    assert client.locks().forced[0].reason == "stuck"


def test_session_that_expired_while_opening_is_not_used(
    masters: FakeMasters, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It gets no keepalives, so after a long election its locks and ephemeral keys would be lost."""
    late_s = [0.0]
    monkeypatch.setattr("jobrunner.client.remote.sessions.lease_now", lambda: time.monotonic() + late_s[0])
    call = masters.call

    async def first_late(message: Any, **times: float) -> Any:
        late_s[0] += 100.0 if isinstance(message, OpenClient) and not late_s[0] else 0.0
        return await call(message, **times)

    masters.call = first_late  # type: ignore[method-assign, assignment]
    with client.lock("x", ttl=TTL) as lock:
        lock.check()


@pytest.mark.parametrize("slow", [1, 2])
def test_slow_response_is_followed_by_immediate_keepalive(
    masters: FakeMasters, client: Client, monkeypatch: pytest.MonkeyPatch, slow: int
) -> None:
    """Otherwise the lock would fall into doubt although the masters respond. The first response opens the session."""
    ttl, call, renewals = 300, masters.call, []
    monkeypatch.setattr("jobrunner.client.remote.sessions.lease_now", lambda: 0.8 * ttl * min(len(renewals), slow))

    async def count(message: Any, **times: float) -> Any:
        if isinstance(message, OpenClient | KeepAlive):
            renewals.append(message)
        return await call(message, **times)

    masters.call = count  # type: ignore[method-assign, assignment]
    with client.lock("x", ttl=ttl):
        wait_for(lambda: len(renewals) > slow)


def test_closing_client_releases_everything(masters: FakeMasters) -> None:
    """The lock delay does not apply to a clean shutdown."""
    with client_over(masters) as client:
        client.lock("x", delay=5).acquire()
        client.kv.put("k", b"", ephemeral=True)
    assert not masters.state.service.clients.live
    assert not masters.state.service.names.locks
    assert not masters.state.service.keys.items


def test_each_request_acknowledges_earlier_ones(masters: FakeMasters, client: Client) -> None:
    """Otherwise cached responses accumulate on the masters."""
    for _ in range(5):
        with client.lock("x"):
            pass
    (session,) = masters.state.service.clients.live.values()
    assert len(session.responses) == 1
    assert [each.sequence for each in masters.asked if isinstance(each, OperationRequest)] == list(range(1, 11))
    assert all(each.lowest == each.sequence for each in masters.asked if isinstance(each, OperationRequest))


@pytest.mark.parametrize("options", [{"ttl": 0.1}, {"ttl": 1e9}, {"delay": -1}, {"delay": 1e9}, {"timeout": -1.0}])
def test_invalid_durations_are_rejected_before_sending(
    masters: FakeMasters, client: Client, options: dict[str, float]
) -> None:
    with pytest.raises(SpecError, match=r"= must be .* seconds, not"):
        client.lock("x", **options)  # type: ignore[arg-type]
    assert not masters.asked


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_is_refused_and_leaves_the_lock_alone(client: Client) -> None:
    with client.lock("x") as lock:
        if not (child := os.fork()):
            try:
                with pytest.raises(SpecError, match="fork"):
                    client.locks()
                assert lock.state is LeaseState.LOST and not lock.release()
                client.close()
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0) == (child, 0)


def test_waiter_queues_again_if_an_election_outlasts_its_lease(
    masters: FakeMasters, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = LeaseClock()
    monkeypatch.setattr("jobrunner.client.remote.sessions.lease_now", clock)
    call = masters.call

    async def elect_slowly(message: Any, **times: float) -> Any:
        if isinstance(message, AwaitGrant):
            clock.now += 3 * TTL
            for session in list(masters.state.service.clients.live):
                masters.apply(EndClient(session, False, "without a lock delay"))
        return await call(message, **times)

    monkeypatch.setattr(masters, "call", elect_slowly)
    client.lock("x").acquire()
    with client.lock("x", ttl=TTL) as lock:
        lock.check()


def test_watch_outlasts_the_compaction_of_other_keys(masters: FakeMasters, client: Client) -> None:
    with ThreadPoolExecutor(1) as threads:
        change = threads.submit(next, client.kv.watch("config/"))
        wait_for(lambda: any(isinstance(message, WatchKeys) for message in masters.asked))
        while masters.state.service.keys.compacted < 3:
            client.kv.put("progress", bytes(60_000))
        client.kv.put("config/rate", "5")
        assert change.result().key == "config/rate"


def test_kv_operations(masters: FakeMasters, client: Client) -> None:
    """Covers the README example."""
    kv = client.kv
    first = kv.put("a/1", "one", if_modified=0)
    assert first is not None and first.value == b"one"
    assert kv.put("a/1", "two", if_modified=0) is None
    assert kv.get("a/1") == first and kv.get("a") is None
    kv.put("a/2", b"two")
    kv.put("b", b"")
    assert [item.key for item in kv.list("a/")] == ["a/1", "a/2"]
    done = kv.transact([Compare("a/1", value=b"one")], [Put("a/1", b"1")], [Get("a/1")])
    assert done.succeeded
    assert kv.delete("a/2", if_modified=1) is False
    assert kv.delete("a/2") is True and kv.delete("a/2") is False
    changes = kv.watch("a/", revision=1)
    assert [next(changes).value for _ in range(4)] == [b"one", b"two", b"1", None]
    later = kv.watch("b")
    kv.put("b", b"new")
    assert next(later).value == b"new"


def test_keepalives_list_held_locks(masters: FakeMasters, client: Client) -> None:
    """This is how a force-released lock is detected."""
    with client.lock("x", ttl=TTL) as lock:
        wait_for(lambda: KeepAlive(ClientId(1), [lock.token]) in masters.asked)
    assert masters.sent(Acquire)


def test_lock_listing_shows_owner_age_and_queue() -> None:
    """Operators need these to diagnose a blocked waiter."""
    owner = LockOwner("me@here:1", ClientId(1), Token(7), False, "1970-01-01T00:00:30.000Z", 60.0)
    infos = [
        LockInfo("held", "exclusive", None, [owner], 3, [owner], []),
        LockInfo("closed", "closed", None, [], 0, [], [owner]),
        LockInfo("output:/o", "exclusive", "j-1", [], 0, [], []),
    ]
    found = LockList(infos, [])
    held, closed, output = locks_text(found).splitlines()[1:]
    assert held.split() == ["held", "exclusive", "7", "60", "s", "me@here:1", "3"]
    assert closed.split()[1] == "closed"
    assert "job j-1" in output
    assert locks_text(LockList([], [])) == "no locks"


def kv(masters: FakeMasters, monkeypatch: pytest.MonkeyPatch, *words: str, status: int = 0, stdin: bytes = b"") -> str:
    monkeypatch.setattr("jobrunner.cli.commands.kv.open_client", lambda *_: client_over(masters))
    result = CliRunner().invoke(make_app(), ["kv", *words], input=stdin)
    assert result.exit_code == status, result.output
    return result.stdout


def test_kv_commands(masters: FakeMasters, monkeypatch: pytest.MonkeyPatch) -> None:
    """Scripts depend on the revisions and exit statuses."""
    assert kv(masters, monkeypatch, "put", "a", "1", "--if-modified", "0") == "1\n"
    kv(masters, monkeypatch, "put", "a", "2", "--if-modified", "0", status=2)
    assert kv(masters, monkeypatch, "put", "b", "-", stdin=b"two") == "2\n"
    assert kv(masters, monkeypatch, "get", "b") == "two"
    assert '"modified": 2' in kv(masters, monkeypatch, "get", "b", "--json")
    assert kv(masters, monkeypatch, "list") == "a\nb\n"
    assert '"value": "two"' in kv(masters, monkeypatch, "list", "b", "--json")
    kv(masters, monkeypatch, "delete", "a", "--if-modified", "7", status=2)
    kv(masters, monkeypatch, "delete", "a")
    kv(masters, monkeypatch, "get", "a", status=2)


def test_changes_with_text_values_are_shown_as_text() -> None:
    """Values are bytes, which JSON cannot represent."""
    assert change_object(KeyChange(1, "k", b"v")) == {"revision": 1, "key": "k", "value": "v"}
    assert change_object(KeyChange(2, "k", None))["value"] is None
    assert change_object(KeyChange(3, "k", b"\xff")) == {"revision": 3, "key": "k", "value_base64": "/w=="}


def test_kv_watch_prints_a_line_for_each_change(masters: FakeMasters, monkeypatch: pytest.MonkeyPatch) -> None:
    watch = Kv.watch
    monkeypatch.setattr(Kv, "watch", lambda *arguments, **options: islice(watch(*arguments, **options), 2))
    for words in (("put", "a", "1"), ("put", "b", "2"), ("delete", "a")):
        kv(masters, monkeypatch, *words)
    lines = kv(masters, monkeypatch, "watch", "a", "--revision", "1").splitlines()
    assert [json.loads(line)["value"] for line in lines] == ["1", None]


def test_signals_reach_the_command_under_a_lock() -> None:
    class HeldLock:
        token = 7

        @property
        def state(self) -> LeaseState:
            signal.raise_signal(signal.SIGUSR2)
            return LeaseState.HELD

    before = signal.getsignal(signal.SIGUSR2)
    assert run_while_locked(HeldLock(), ["sleep", "60"]) == 128 + signal.SIGUSR2
    assert signal.getsignal(signal.SIGUSR2) == before


def test_children_of_the_command_die_with_a_killed_holder() -> None:
    code = """if True:
        from types import SimpleNamespace
        from jobrunner.cli.commands.locks import LeaseState, run_while_locked
        run_while_locked(SimpleNamespace(token=7, state=LeaseState.HELD), ["sh", "-c", "sleep 120 & echo ready; wait"])
    """
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, start_new_session=True) as holder:
        assert holder.stdout.readline() == b"ready\n"
        os.killpg(holder.pid, signal.SIGKILL)

        # The pipe stays open for as long as `sleep` lives.
        holder.communicate(timeout=60)


def test_command_under_a_lock_gets_the_terminal_even_if_it_reads_first() -> None:
    code = """if True:
        import fcntl, os, subprocess, termios
        from jobrunner.cli.commands.locks import _in_foreground
        with _in_foreground(0):  # As under setsid, the terminal is not yet that of this process.
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        reader = subprocess.Popen(["head", "-n", "1"], process_group=0)
        os.waitpid(reader.pid, os.WUNTRACED)
        with _in_foreground(reader.pid):
            reader.wait(30)
        assert os.tcgetpgrp(0) == os.getpgrp()
    """
    ours, theirs = os.openpty()
    with open(ours, "wb", buffering=0) as keyboard, open(theirs, "rb") as terminal:
        keyboard.write(b"typed\n")
        printed = subprocess.check_output([sys.executable, "-c", code], stdin=terminal, start_new_session=True)
    assert printed == b"typed\n"
