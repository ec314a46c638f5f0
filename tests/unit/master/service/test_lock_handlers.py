"""Lock handling on the masters: expiry, job output locks, limits and blocking requests."""

import asyncio
from typing import Any

import msgspec
import pytest

from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.locks.limits import LockLimits
from jobrunner.master.locks.named_locks import OWNERS_SHOWN_MAX
from jobrunner.master.service.lock_handlers import LockRequests, try_fast_path
from jobrunner.master.state.commands import EndAttempts, EndClient, Kill, RunOperation, SetLockLimits
from jobrunner.protocol.locks import (
    Acquire,
    AwaitGrant,
    CloseClient,
    Delete,
    ForceRelease,
    Get,
    KeepAlive,
    KeepAliveResponse,
    KeyStep,
    ListLocks,
    LockGrant,
    OpenClient,
    OperationRequest,
    OperationResponse,
    Put,
    QueuePosition,
    ReadKeys,
    Release,
    ReleaseResult,
    RevokeTokens,
    Transact,
    WatchKeys,
)
from jobrunner.protocol.rpc.channel import FRAME_BYTES_MAX
from jobrunner.protocol.rpc.tokens import generation_key
from jobrunner.protocol.worker import CommitOutcome, CommitTaskResult
from jobrunner.support.errors import (
    ClusterUnavailable,
    JobrunnerError,
    NotLeader,
    OutputBusy,
    RequestRefused,
    SessionEnded,
)
from jobrunner.support.ids import Epoch, Token
from tests.support.masters.fake_cluster import JOB
from tests.support.masters.lock_cluster import LockCluster, MasterStub, run

Patch = pytest.MonkeyPatch


@pytest.fixture
def cluster() -> LockCluster:
    return LockCluster()


@pytest.fixture
def front(cluster: LockCluster) -> MasterStub:
    return MasterStub(cluster)


# --- expiry -----------------------------------------------------------------------------------------------------------


def test_silent_client_expires_after_ttl_and_lock_frees_after_delay(cluster: LockCluster) -> None:
    """Expiring too early would allow two holders; never expiring would block the lock forever."""
    a, b = cluster.open("a", 1000), cluster.open("b", 60_000)
    cluster.acquire(a, delay=500)
    cluster.acquire(b)
    cluster.ticks(0.9)
    assert cluster.is_live(a)
    cluster.ticks(0.3)
    assert not cluster.is_live(a) and cluster.is_live(b)
    assert isinstance(cluster.state.service.names.outcome(b, "x", 1), QueuePosition)
    cluster.ticks(0.6)
    assert isinstance(cluster.state.service.names.outcome(b, "x", 1), LockGrant)


def test_keepalives_keep_session_alive(cluster: LockCluster) -> None:
    """Keepalives are not logged; only the leader tracks them."""
    a = cluster.open("a", 1000)
    cluster.ticks(5, heartbeat=a)
    assert cluster.is_live(a)


def test_new_leader_restarts_session_and_delay_timers(cluster: LockCluster) -> None:
    """The previous leader may have received a keepalive just before it failed."""
    a = cluster.open("a", 1000)
    cluster.ticks(0.9)
    cluster.new_leader()
    cluster.ticks(0.9)
    assert cluster.is_live(a)
    cluster.ticks(0.3)
    assert not cluster.is_live(a)


def test_leader_pause_does_not_count_toward_expiry(cluster: LockCluster) -> None:
    """A paused leader would otherwise expire every session when it resumes."""
    a = cluster.open("a", 1000)
    cluster.ticks(0.5)
    cluster.now += 100
    cluster.ticks(0.4)
    assert cluster.is_live(a)
    cluster.ticks(0.4)
    assert not cluster.is_live(a)


def test_expiry_from_deposed_leader_is_rejected(cluster: LockCluster) -> None:
    """It has missed the keepalives that the new leader received."""
    a = cluster.open()
    cluster.new_leader()
    cluster.ticks(0.1)
    cluster.open("b")
    with pytest.raises(NotLeader):
        cluster.propose(EndClient(a, True, "silent"), epoch=cluster.epoch - 1)
    assert cluster.is_live(a)


def test_leaders_lock_limits_are_replicated(cluster: LockCluster) -> None:
    """Masters with different settings would otherwise reject different requests and diverge."""
    cluster.leader = Controller(Epoch(cluster.epoch), 0.0, LeaderLimits(5, 4, 3, locks=LockLimits(sessions_max=1)))
    cluster.open("a")
    cluster.ticks(0.1)
    assert cluster.state.service.limits == LockLimits(sessions_max=1)
    with pytest.raises(RequestRefused, match="sessions are open"):
        cluster.open("b")
    assert not [p for p in cluster.leader.tick(cluster.state, cluster.now)[0] if p.key == "lock limits"]


# --- job outputs ------------------------------------------------------------------------------------------------------


def test_client_holding_output_lock_excludes_jobs(cluster: LockCluster) -> None:
    """Both would otherwise write to the same directory."""
    a = cluster.open()
    cluster.acquire(a, 1, "output:/out")
    with pytest.raises(OutputBusy, match="holds the lock"):
        cluster.submit()
    assert not cluster.state.locks.paths
    cluster.propose(RunOperation(a, 2, 1, Release("output:/out", 1)))
    cluster.submit()


def test_job_holds_output_lock_until_cleaned_up(cluster: LockCluster) -> None:
    """A job that has ended may still have files to delete there."""
    cluster.submit()
    worker = cluster.register(1)
    cluster.tick()
    a = cluster.open()
    assert cluster.acquire(a, 1, "output:/out") == QueuePosition(0)
    cluster.propose(Kill(JOB, "enough"))
    for _ in range(5):
        for session, start in cluster.running("cleanup"):
            assert session == worker
            cluster.propose(EndAttempts(session, [CommitTaskResult(start.attempt, start.token, CommitOutcome.DONE)]))
        assert (
            isinstance(cluster.state.service.names.outcome(a, "output:/out", 1), LockGrant)
            == cluster.state.jobs[JOB].cleaned_up
        )
        cluster.tick()
    assert cluster.state.jobs[JOB].cleaned_up


# --- requests --------------------------------------------------------------------------------------------------------


def test_keepalive_waits_for_barrier_and_reports_lost_locks(cluster: LockCluster, front: MasterStub) -> None:
    """A deposed leader must not renew a lease that the new leader has expired."""
    a = cluster.open()
    held = cluster.acquire(a)
    cluster.ticks(0.1)
    assert run(front.send(KeepAlive(a, [held.token, Token(77)]))) == KeepAliveResponse([Token(77)])
    assert cluster.barriers == 1
    run(front.send(ForceRelease("x", held.token, "stuck")))
    assert run(front.send(KeepAlive(a, [held.token]))) == KeepAliveResponse([held.token])
    run(front.send(CloseClient(a)))
    with pytest.raises(SessionEnded):
        run(front.send(KeepAlive(a, [])))


def test_keepalive_is_not_confirmed_while_expiry_is_pending(cluster: LockCluster, front: MasterStub) -> None:
    """The client would otherwise continue for a full TTL after its session ended."""
    a = cluster.open("a", 1000)
    cluster.ticks(0.1)
    cluster.now += 0.4
    cluster.leader.tick(cluster.state, cluster.now)
    cluster.now += 0.4
    cluster.leader.tick(cluster.state, cluster.now)
    cluster.now += 0.4
    assert cluster.leader.tick(cluster.state, cluster.now)[0]  # Proposed but not applied.
    with pytest.raises(ClusterUnavailable, match="is expiring"):
        run(front.send(KeepAlive(a, [])))


def test_reopening_session_renews_its_lease(cluster: LockCluster, front: MasterStub, monkeypatch: Patch) -> None:
    """Regression test: the lease expired between applying the entry and responding that the session was alive."""
    monkeypatch.setattr(front, "now", lambda: cluster.now)
    apply = front.propose

    async def propose(command: Any) -> Any:
        result = await apply(command)
        # The response is delayed in the event loop.
        cluster.ticks(0.4)
        return result

    monkeypatch.setattr(front, "propose", propose)
    opened = run(front.send(OpenClient("a", "a", 1000)))
    cluster.ticks(0.8)
    assert run(front.send(OpenClient("a", "a", 1000))) == opened
    assert cluster.is_live(opened.client)


def test_keepalive_spanning_leader_change_is_not_confirmed(cluster: LockCluster, front: MasterStub) -> None:
    """The new leader does not know about the renewal."""
    a = cluster.open()

    async def barrier() -> None:
        cluster.new_leader()

    front.barrier = barrier  # type: ignore[method-assign]
    with pytest.raises(NotLeader):
        run(front.send(KeepAlive(a, [])))


def test_waiter_is_notified_immediately_on_grant(cluster: LockCluster, front: MasterStub) -> None:
    """Polling would add its interval to every handover."""
    a, b = cluster.open("a"), cluster.open("b")
    cluster.acquire(a)

    async def scenario() -> None:
        queued = await front.send(OperationRequest(b, 1, 1, Acquire("x", False, True, 0)))
        assert queued == OperationResponse(QueuePosition(0))
        waiting = asyncio.ensure_future(front.send(AwaitGrant(b, "x", 1, 4_000)))
        await asyncio.sleep(0)
        await front.send(OperationRequest(a, 2, 1, Release("x", 1)))
        granted = (await waiting).outcome
        assert isinstance(granted, LockGrant)
        assert (await front.send(AwaitGrant(b, "x", 1, 0))).outcome == granted
        assert (await front.send(AwaitGrant(a, "x", 1, 0))).outcome == ReleaseResult(False)

    run(scenario())


def test_unsuccessful_waiter_gets_response(cluster: LockCluster, front: MasterStub) -> None:
    """This covers a timeout, the end of the session and the loss of leadership."""
    a, b = cluster.open("a"), cluster.open("b")
    cluster.acquire(a)
    cluster.acquire(b)

    async def scenario() -> None:
        assert (await front.send(AwaitGrant(b, "x", 1, 1))).outcome == QueuePosition(0)
        first = asyncio.ensure_future(front.send(AwaitGrant(b, "x", 1, 4_000)))
        await asyncio.sleep(0)
        await front.propose(EndClient(b, True, "silent"))
        with pytest.raises(SessionEnded):
            await first
        c = cluster.open("c")
        cluster.acquire(c)
        second = asyncio.ensure_future(front.send(AwaitGrant(c, "x", 1, 4_000)))
        await asyncio.sleep(0)
        front.requests.on_leadership_lost()
        with pytest.raises(NotLeader):
            await second

    run(scenario())


def test_rejection_is_returned_and_repeated_on_retry(cluster: LockCluster, front: MasterStub) -> None:
    """A rejected operation must not succeed when the same request is retried."""
    a = cluster.open()
    message = OperationRequest(a, 1, 1, Acquire("", False, True, 0))
    for _ in range(2):
        with pytest.raises(RequestRefused, match="name"):
            run(front.send(message))


def test_locks_are_listed_and_force_released_with_reason(cluster: LockCluster, front: MasterStub) -> None:
    """The operator must see who holds each lock, and later who released it and why."""
    a, b = cluster.open("a"), cluster.open("b")
    held = cluster.acquire(a)
    cluster.acquire(b)
    found = run(front.send(ListLocks()))
    (info,) = found.locks
    assert (info.name, info.holders[0].owner, info.holders[0].token, info.waiting) == ("x", "a", held.token, 1)
    with pytest.raises(RequestRefused, match="reason"):
        run(front.send(ForceRelease("x", held.token, " ")))
    run(front.send(ForceRelease("x", held.token, "stuck")))
    run(front.send(ForceRelease("x", held.token, "stuck")))  # A retry after a lost response.
    with pytest.raises(RequestRefused, match="not held"):
        run(front.send(ForceRelease("x", held.token, "somebody else")))
    after = run(front.send(ListLocks("x")))
    assert after.forced[0].reason == "stuck" and after.locks[0].holders[0].owner == "b"


def test_lock_with_many_shared_holders_is_listed(cluster: LockCluster, front: MasterStub) -> None:
    """Regression test: the list exceeded a frame, so no lock was shown and this one could not be force-released."""
    service, a = cluster.state.service, cluster.open("somebody@somewhere.example:12345")
    for ticket in range(3 * OWNERS_SHOWN_MAX):
        request = Acquire("x", True, False, 0)
        service.names.acquire(a, ticket, request, owner=service.clients.live[a].owner, at_ms=0, limits=service.limits)
    found = run(front.send(ListLocks()))
    assert len(msgspec.msgpack.encode(found)) < FRAME_BYTES_MAX
    assert len(found.locks[0].holders) == OWNERS_SHOWN_MAX


def test_watch_returns_next_change_under_its_prefix(cluster: LockCluster, front: MasterStub) -> None:
    """Changes to other keys must not end the watch, and no change may be missed between two watches."""
    opened = run(front.send(OpenClient("a", "a", 1000)))
    a = opened.client

    async def put(sequence: int, key: str) -> None:
        await front.send(OperationRequest(a, sequence, 1, Transact([], [Put(key, b"v")], [])))

    async def scenario() -> None:
        watching = asyncio.ensure_future(front.send(WatchKeys("p/", 1, 4_000)))
        await asyncio.sleep(0)
        await put(1, "other")
        await asyncio.sleep(0)
        assert not watching.done()
        await put(2, "p/1")
        found = await watching
        assert ([change.key for change in found.changes], found.next) == (["p/1"], 3)
        assert (await front.send(WatchKeys("p/", 3, 1))).changes == []
        keys = await front.send(ReadKeys("p/"))
        assert [item.key for item in keys.items] == ["p/1"]

    run(scenario())


def test_expiry_of_session_with_many_keys_reaches_watchers(
    cluster: LockCluster, front: MasterStub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The deletions share one revision, which is too large for a single response."""
    monkeypatch.setattr("jobrunner.master.service.lock_handlers._PAGE_BYTES_MAX", 32_768)
    a, keys = cluster.open(), [f"{number:0100}" for number in range(640)]
    for first in range(0, 640, 64):
        puts: list[KeyStep] = [Put(key, b"", ephemeral=True) for key in keys[first : first + 64]]
        cluster.propose(RunOperation(a, first + 1, first + 1, Transact([], puts, [])))
    cluster.propose(EndClient(a, True, "silent"))
    seen: list[str] = []
    start = 11
    while len(seen) < len(keys):
        page = run(front.send(WatchKeys("", start, 0)))
        assert len(msgspec.msgpack.encode(page)) < 65_000
        assert all(change.value is None for change in page.changes)
        seen += [change.key for change in page.changes]
        start = page.next
    assert (seen, start) == (keys, 12)


def test_only_leader_serves_lock_requests(cluster: LockCluster, front: MasterStub) -> None:
    """A follower's view of a lock may be stale."""
    a = cluster.open()
    cluster.leads = False
    for message in (OpenClient("b", "b", 1000), KeepAlive(a, []), CloseClient(a), AwaitGrant(a, "x", 1, 1),
                    ListLocks(), ForceRelease("x", Token(1), "r"), ReadKeys(""), WatchKeys("", 1, 1),
                    OperationRequest(a, 1, 1, Release("x", 1))):  # fmt: skip
        with pytest.raises(JobrunnerError, match="not here"):
            run(front.send(message))


def test_transaction_with_oversized_response_is_rejected_before_applying(front: MasterStub) -> None:
    """Regression test: the client got an error although the keys had been deleted."""
    client = front.cluster.open()
    keys = [f"k{number}" for number in range(20)]

    def send(sequence: int, *steps: KeyStep) -> Any:
        return run(front.send(OperationRequest(client, sequence, sequence, Transact([], [*steps], []))))

    for number, key in enumerate(keys):
        send(number + 1, Put(key, bytes(65_000)))
    with pytest.raises(RequestRefused, match=r"20 steps take \d+ bytes"):
        send(100, *(Delete(key) for key in keys))
    assert list(front.state.service.keys.items) == keys
    found = send(101, *(Delete(key) for key in keys[:16]))
    assert len(msgspec.msgpack.encode(found)) < FRAME_BYTES_MAX
    assert list(front.state.service.keys.items) == keys[16:]
    assert not try_fast_path(
        OperationRequest(client, 102, 102, Transact([], [Get("a"), Get("b")], [])), pytest.fail, pytest.fail
    )


def test_lock_listing_is_paginated(cluster: LockCluster, front: MasterStub) -> None:
    client = cluster.open()
    names = [f"{number:03}" for number in range(101)]
    for sequence, name in enumerate(names, 1):
        cluster.acquire(client, sequence, name)
    first = run(front.send(ListLocks()))
    second = run(front.send(ListLocks(after=first.next)))
    assert [lock.name for lock in first.locks + second.locks] == names and second.next is None


def test_revocation_needs_neither_room_nor_session() -> None:
    cluster = LockCluster()
    cluster.propose(SetLockLimits(LockLimits(kv_bytes_max=0, sessions_max=0)))
    handlers = LockRequests(MasterStub(cluster)).handlers

    generations = []
    for _ in range(2):
        asyncio.run(handlers[RevokeTokens](RevokeTokens("ann")))
        generations.append(cluster.state.service.keys.items[generation_key("ann")].modified)

    assert generations == [1, 2]
