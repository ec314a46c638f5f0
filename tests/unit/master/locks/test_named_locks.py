"""Named locks and client sessions: modes, wait queues, tokens, delays and retries."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from jobrunner.master.locks.named_locks import FORCED_KEPT_MAX
from jobrunner.protocol.locks import (
    Acquire,
    LockConflict,
    LockGrant,
    OperationRefusal,
    QueuePosition,
    Release,
    ReleaseResult,
)
from jobrunner.support.errors import RequestRefused, SessionEnded
from jobrunner.support.ids import ClientId, Token, job_id_from_number
from tests.support.masters.lock_fakes import LockHarness

JOB, OTHER = job_id_from_number(1), job_id_from_number(2)


@pytest.fixture
def bench() -> LockHarness:
    return LockHarness(waiters_max=3, locks_max=4, sessions_max=5, unacknowledged_max=8)


def test_lock_is_granted_in_fifo_order_with_increasing_tokens(bench: LockHarness) -> None:
    """FIFO order prevents starvation, and increasing tokens let a store fence off the previous holder."""
    a, b, c = bench.client("a"), bench.client("b"), bench.client("c")
    first, granted = bench.lock(a)
    assert isinstance(granted, LockGrant)
    second, third = bench.lock(b), bench.lock(c)
    assert [second[1], third[1]] == [QueuePosition(0), QueuePosition(1)]
    assert bench.unlock(a, first) == ReleaseResult(True)
    assert bench.service.names.granted == [(b, second[0])]
    assert bench.token(c, third[0]) is None
    token = bench.token(b, second[0])
    assert token is not None and token > granted.token
    assert bench.unlock(b, second[0]) == ReleaseResult(True)
    last = bench.token(c, third[0])
    assert last is not None and last > token


def test_retried_acquire_returns_same_token(bench: LockHarness) -> None:
    """A lost response must not leave a client waiting behind itself."""
    a = bench.client("a")
    ticket, granted = bench.lock(a)
    assert bench.send(a, Acquire("x", False, True, 0), sequence=ticket) == granted
    assert len(bench.service.names.locks["x"].holders) == 1


def test_delayed_duplicate_acquire_does_not_retake_released_lock(bench: LockHarness) -> None:
    """The lock would never be released."""
    a = bench.client("a")
    ticket, _ = bench.lock(a)
    bench.unlock(a, ticket)
    assert isinstance(bench.send(a, Acquire("x", False, True, 0), sequence=ticket), LockGrant)  # The cached response.
    assert "x" not in bench.service.names.locks
    bench.send(a, Release("x", ticket), lowest=3)
    with pytest.raises(RequestRefused, match="abandoned"):
        bench.send(a, Acquire("x", False, True, 0), sequence=ticket, lowest=1)
    assert "x" not in bench.service.names.locks


def test_two_requests_of_one_session_are_mutually_exclusive(bench: LockHarness) -> None:
    """Two threads of one program are two holders."""
    a = bench.client("a")
    first, granted = bench.lock(a)
    second, outcome = bench.lock(a)
    assert isinstance(granted, LockGrant) and outcome == QueuePosition(0)
    bench.unlock(a, first)
    assert bench.token(a, second) is not None


def test_failed_try_acquire_names_holder_and_does_not_queue(bench: LockHarness) -> None:
    """If it were queued, it would later acquire a lock that no caller is waiting for."""
    a, b = bench.client("a"), bench.client("b")
    ticket, _ = bench.lock(a)
    assert bench.lock(b, wait=False)[1] == LockConflict("a")
    bench.unlock(a, ticket)
    assert not bench.service.names.locks


def test_readers_share_lock_and_queued_writer_blocks_later_readers(bench: LockHarness) -> None:
    """Otherwise a stream of readers would starve the writer."""
    a, b, w, c = (bench.client(name) for name in "abwc")
    one, two = bench.lock(a, shared=True), bench.lock(b, shared=True)
    assert isinstance(one[1], LockGrant) and isinstance(two[1], LockGrant) and two[1].token > one[1].token
    writer, later = bench.lock(w), bench.lock(c, shared=True)
    assert writer[1] == QueuePosition(0) and later[1] == QueuePosition(1)
    assert bench.lock(c, shared=True, wait=False)[1] == LockConflict("a")
    bench.unlock(a, one[0])
    assert bench.token(w, writer[0]) is None
    bench.unlock(b, two[0])
    assert bench.token(w, writer[0]) is not None and bench.token(c, later[0]) is None
    bench.unlock(w, writer[0])
    assert bench.token(c, later[0]) is not None


def test_cancelled_writer_unblocks_readers_behind_it(bench: LockHarness) -> None:
    """Otherwise they would wait although no holder conflicts with them."""
    a, w, c = (bench.client(name) for name in "awc")
    bench.lock(a, shared=True)
    writer, reader = bench.lock(w), bench.lock(c, shared=True)
    assert bench.unlock(w, writer[0]) == ReleaseResult(False)
    assert bench.token(c, reader[0]) is not None


def test_failed_holder_blocks_lock_until_delay_ends(bench: LockHarness) -> None:
    """A write by the old holder may still be in flight."""
    a, b = bench.client("a"), bench.client("b")
    _, granted = bench.lock(a, delay=1000)
    waiting, _ = bench.lock(b)
    assert isinstance(granted, LockGrant)
    bench.end(a)
    assert bench.token(b, waiting) is None
    assert bench.end_delay(Token(999)) is False
    assert bench.end_delay(granted.token) is True
    assert bench.token(b, waiting) is not None
    assert bench.end_delay(granted.token) is False


def test_release_and_clean_close_skip_lock_delay(bench: LockHarness) -> None:
    """An orderly handover must not incur the delay."""
    a, b = bench.client("a"), bench.client("b")
    bench.lock(a, delay=1000)
    waiting, _ = bench.lock(b, delay=1000)
    bench.end(a, failed=False)
    assert bench.token(b, waiting) is not None
    bench.unlock(b, waiting)
    assert not bench.service.names.locks


def test_failed_reader_delays_only_writers(bench: LockHarness) -> None:
    """A late read cannot harm other readers."""
    a, w, c = (bench.client(name) for name in "awc")
    bench.lock(a, shared=True, delay=1000)
    bench.end(a)
    assert isinstance(bench.lock(c, shared=True)[1], LockGrant)
    assert bench.lock(w)[1] == QueuePosition(0)


def test_waiter_is_dequeued_when_its_session_ends(bench: LockHarness) -> None:
    """etcd issue 11456: a waiter with an expired lease believed that it held the lock."""
    a, b, c = (bench.client(name) for name in "abc")
    held, _ = bench.lock(a)
    mine, _ = bench.lock(b)
    bench.lock(b)
    last, _ = bench.lock(c)
    bench.end(b)
    bench.unlock(a, held)
    assert bench.token(b, mine) is None
    assert bench.token(c, last) is not None
    with pytest.raises(SessionEnded):
        bench.lock(b)


def test_ended_session_is_not_granted_its_own_lock(bench: LockHarness) -> None:
    """The session both holds and awaits the lock, so ending it must not grant the lock to its own waiter."""
    a = bench.client("a")
    bench.lock(a)
    bench.lock(a)
    bench.end(a)
    assert not bench.service.names.locks


def test_forced_release_applies_once_and_starts_lock_delay(bench: LockHarness) -> None:
    """The holder may be alive, and learns of the release only at its next keepalive."""
    a, b = bench.client("a"), bench.client("b")
    ticket, granted = bench.lock(a, delay=500)
    waiting, _ = bench.lock(b)
    assert isinstance(granted, LockGrant)
    assert bench.service.names.tokens(a) == {granted.token}
    bench.service.names.force("x", granted.token, "stuck", 7)
    bench.check()
    assert bench.service.names.tokens(a) == set()
    assert [(f.name, f.owner, f.reason) for f in bench.service.names.forced] == [("x", "a", "stuck")]
    with pytest.raises(RequestRefused, match="not held under token"):
        bench.service.names.force("x", granted.token, "again", 8)
    assert bench.unlock(a, ticket) == ReleaseResult(False)
    bench.end_delay(granted.token)
    assert bench.token(b, waiting) is not None


def test_forced_release_history_is_bounded(bench: LockHarness) -> None:
    a = bench.client("a")
    for number in range(1, FORCED_KEPT_MAX + 10):
        outcome = bench.send(a, Acquire("x", False, True, 0), lowest=number)
        assert isinstance(outcome, LockGrant)
        bench.service.names.force("x", outcome.token, str(number), 0)
    assert len(bench.service.names.forced) == FORCED_KEPT_MAX


def test_output_lock_excludes_both_jobs_and_clients(bench: LockHarness) -> None:
    """Two writers would mix their files in one directory."""
    a, names = bench.client("a"), bench.service.names
    assert names.reserve("output:/o", JOB) == ""
    assert names.reserve("output:/o", JOB) == ""
    assert names.reserve("output:/o", OTHER) == f"job {JOB}"
    assert bench.lock(a, "output:/o", wait=False)[1] == LockConflict(f"job {JOB}")
    with pytest.raises(RequestRefused, match="kill the job"):
        names.force("output:/o", Token(1), "", 0)
    ticket, outcome = bench.lock(a, "output:/o")
    assert outcome == QueuePosition(0)
    names.unreserve("output:/o", OTHER, 0)
    assert bench.token(a, ticket, "output:/o") is None
    names.unreserve("output:/o", JOB, 0)
    bench.check()
    assert bench.token(a, ticket, "output:/o") is not None
    assert names.reserve("output:/o", OTHER) == "a"


def test_exceeding_limit_is_rejected_without_side_effects(bench: LockHarness) -> None:
    """A client in a loop must not fill the masters' memory."""
    clients = [bench.client(name) for name in "abcde"]
    with pytest.raises(RequestRefused, match="5 sessions are open"):
        bench.client("f")
    for client in clients[:4]:
        bench.lock(client)
    refused = bench.lock(clients[4])[1]
    assert isinstance(refused, OperationRefusal) and "3 clients are waiting" in refused.reason
    for name in ("y", "z", "u"):
        bench.lock(clients[4], name)
    assert "there are 4 locks" in bench.lock(clients[4], "v")[1].reason
    for name, delay in (("", 0), ("n" * 1025, 0), ("x", -1), ("x", 10**9)):
        assert isinstance(bench.lock(clients[0], name, delay=delay)[1], OperationRefusal)
    for ttl_ms in (1, 10**9):
        with pytest.raises(RequestRefused, match="ttl"):
            bench.service.open("k", "o", ttl_ms)


def test_request_beyond_unacknowledged_limit_is_not_applied(bench: LockHarness) -> None:
    """Cached responses are replicated state, so a client that never acknowledges them must be stopped."""
    a = bench.client("a")
    for _ in range(8):
        bench.send(a, Release("x", 1))
    with pytest.raises(RequestRefused, match="8 unacknowledged"):
        bench.lock(a)
    assert not bench.service.names.locks
    assert isinstance(bench.send(a, Acquire("x", False, True, 0), lowest=9), LockGrant)


def test_opening_session_is_idempotent(bench: LockHarness) -> None:
    """Otherwise a lost response would leak a session that counts toward sessions_max until it expires."""
    assert bench.client("a") == bench.client("a")
    assert bench.end(bench.client("a")) is True
    assert bench.end(ClientId(1)) is False


class LockMachine(RuleBasedStateMachine):
    """Any sequence of operations preserves the invariants, FIFO grants, and increasing tokens per lock."""

    @initialize()
    def begin(self) -> None:
        self.bench = LockHarness()
        self.clients = [self.bench.client(name) for name in "abc"]
        self.tickets: list[tuple[ClientId, int, str]] = []
        self.seen: dict[str, int] = {}
        self.known: set[int] = set()

    def look(self) -> None:
        self.bench.check()
        for name, lock in self.bench.service.names.locks.items():
            fresh = sorted(place.token for place in lock.holders.values() if place.token not in self.known)
            assert all(token > self.seen.get(name, 0) for token in fresh)
            self.known.update(fresh)
            self.seen[name] = max([self.seen.get(name, 0), *fresh])

    @rule(who=st.integers(0, 2), name=st.sampled_from("xy"), shared=st.booleans(), wait=st.booleans(),
          delay=st.sampled_from([0, 5]))  # fmt: skip
    def acquire(self, who: int, name: str, shared: bool, wait: bool, delay: int) -> None:
        client = self.clients[who]
        line = self.waiting(name)
        ticket, outcome = self.bench.lock(client, name, shared=shared, wait=wait, delay=delay)
        if isinstance(outcome, LockGrant):
            assert not line, "granted ahead of the wait queue"
        self.tickets.append((client, ticket, name))
        self.look()

    def waiting(self, name: str) -> list[tuple[ClientId, int]]:
        lock = self.bench.service.names.locks.get(name)
        return list(lock.waiters) if lock is not None else []

    @precondition(lambda self: self.tickets)
    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        client, ticket, name = data.draw(st.sampled_from(self.tickets))
        before = [place for place in self.waiting(name) if place != (client, ticket)]
        self.bench.unlock(client, ticket, name)
        after = self.waiting(name)
        assert before[len(before) - len(after) :] == after, "granted out of order"
        self.look()

    @rule(who=st.integers(0, 2), failed=st.booleans())
    def end(self, who: int, failed: bool) -> None:
        old = self.clients[who]
        self.bench.end(old, failed=failed)
        self.tickets = [ticket for ticket in self.tickets if ticket[0] != old]
        self.clients[who] = self.bench.client(f"{'abc'[who]}{old}")
        self.look()

    @precondition(lambda self: self.bench.service.names.delayed)
    @rule()
    def end_delay(self) -> None:
        self.bench.end_delay(next(iter(self.bench.service.names.delayed)))
        self.look()


LockMachine.TestCase.settings = settings(max_examples=60, stateful_step_count=40)
TestLockMachine = LockMachine.TestCase


def test_listing_shows_mode_and_age(bench: LockHarness) -> None:
    """Operators need these to diagnose a blocked waiter."""
    names = bench.service.names
    a, b = bench.client("a"), bench.client("b")
    bench.lock(a, shared=True, delay=1000)
    bench.lock(b)
    (holder,) = names.locks["x"].holders.values()
    (info,) = names.infos("", "", holder.since_ms + 60_000)
    assert (info.mode, info.job, info.holders[0].age_s, info.waiters[0].token) == ("shared", None, 60.0, None)
    bench.end(a)
    (info,) = names.infos("", "", -1)
    assert (info.mode, info.delayed_by[0].age_s) == ("closed", 0)
    names.reserve("y", JOB)
    (info,) = names.infos("y", "", 0)
    assert (info.mode, info.job) == ("exclusive", JOB)
