"""A simulated client of locks and the key-value store, modelled on those in `client/remote/`.

It keeps a session alive by its own clock, acquires and releases locks, and writes, reads and watches keys. It reports
its responses and local view to `LockHistory`, which checks them against the log.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from jobrunner.client.remote.lease import Lease, LeaseState
from jobrunner.protocol.locks import (
    Acquire,
    AnyOperation,
    AnyOutcome,
    AwaitGrant,
    CloseClient,
    Compare,
    Delete,
    KeepAlive,
    KeepAliveResponse,
    KeyChanges,
    KeyPage,
    LockGrant,
    OpenClient,
    OpenClientResponse,
    OperationRequest,
    OperationResponse,
    Put,
    QueuePosition,
    ReadKeys,
    Release,
    ReleaseResult,
    Transact,
    WatchKeys,
)
from jobrunner.protocol.messages import LeaderChanged
from jobrunner.support.errors import JobrunnerError, RevisionCompacted, SessionEnded
from jobrunner.support.ids import ClientId, Token
from tests.simulation.cluster.network import Actor, Caller
from tests.simulation.consensus.world import MS

if TYPE_CHECKING:
    from tests.simulation.cluster.world import ControlWorld

KEYS = ("k1", "k2", "k3")
EVER_US = 1 << 60
Then = Callable[[AnyOutcome], None]


@dataclass(frozen=True)
class Held:
    name: str
    shared: bool
    ticket: int
    token: Token


class LockUser(Actor):
    """A lock client. `closed` is set once it has permanently released everything."""

    def __init__(self, world: ControlWorld, name: str) -> None:
        super().__init__(world, name)
        self._sessions = 0
        self.closed = False

    @property
    def now(self) -> float:
        return self.world.local_us(self.name) / 1_000_000

    def start(self) -> None:
        self.begin()
        self.caller = Caller(self)
        self.held: dict[Token, Held] = {}
        self._begin_session()
        self._watch(0)

    def crash(self) -> None:
        self.end()
        self.held = {}
        self.world.note(f"{self.name} dies with what it holds")

    def pushed(self, message: msgspec.Struct) -> None:
        if isinstance(message, LeaderChanged):
            self.caller.leader_is(message.epoch, message.address)

    # --- the session -------------------------------------------------------------------------------------------------

    def _begin_session(self) -> None:
        self._sessions += 1
        number = self._sessions
        self.client, self.sequence, self._open = ClientId(0), 0, set[int]()
        self.held = {}
        ttl_ms = self.world.cluster_settings.locks.ttl_ms
        message, sent_at = OpenClient(f"{self.name}-{number}", self.name, ttl_ms), self.now

        def opened(answer: msgspec.Struct) -> None:
            assert isinstance(answer, OpenClientResponse)
            self.client = answer.client
            self.lease = Lease(ttl_ms / 1000, sent_at=sent_at, grace_s=ttl_ms / 1000)
            self._keep(number)
            self._work(number)

        self.lease = Lease(ttl_ms / 1000, sent_at=sent_at, grace_s=ttl_ms / 1000)
        self.caller.ask(message, opened, lambda error: self.later(100 * MS, self._begin_session))

    def _over(self, number: int) -> None:
        if number == self._sessions:
            self.world.mark("lock session lost")
            self.lease.ended()
            self._begin_session()

    def _keep(self, number: int) -> None:
        if number != self._sessions or self.closed:
            return
        if self.lease.state(self.now) is LeaseState.LOST:
            self._over(number)
            return
        sent_at, held = self.now, list(self.held)

        def kept(answer: msgspec.Struct) -> None:
            assert isinstance(answer, KeepAliveResponse)
            if number != self._sessions:
                return
            self.lease.confirmed(sent_at=sent_at, now=self.now)
            for token in answer.gone:
                if self.held.pop(token, None) is not None:
                    self.world.lock_history.notified_of_expiry(token)
            self.later(int(self.lease.keepalive_s * 1_000_000), lambda: self._keep(number))

        def refused(error: JobrunnerError) -> None:
            if isinstance(error, SessionEnded):
                self._over(number)
            else:
                self.later(20 * MS, lambda: self._keep(number))

        for_us = int(self.lease.ttl_s * 500_000)
        self.caller.ask(KeepAlive(self.client, held), kept, refused, timeout_us=for_us // 2, for_us=for_us)

    # --- requests ----------------------------------------------------------------------------------------------------

    def _ask(self, operation: AnyOperation, then: Then, failed: Callable[[], None], *, for_us: int = EVER_US) -> int:
        """Send an operation and return its sequence number. `failed` runs on refusal or an unknown outcome."""
        session, client = self._sessions, self.client
        self.sequence += 1
        sequence = self.sequence
        self._open.add(sequence)
        message = OperationRequest(client, sequence, min(self._open), operation)

        def answered(answer: msgspec.Struct) -> None:
            assert isinstance(answer, OperationResponse)
            self.world.lock_history.answered(client, sequence, answer.outcome)
            if session == self._sessions:
                self._open.discard(sequence)
                then(answer.outcome)

        def refused(error: JobrunnerError) -> None:
            if session != self._sessions:
                return
            self._open.discard(sequence)
            if isinstance(error, SessionEnded):
                self._over(session)
            else:
                failed()

        self.caller.ask(message, answered, refused, for_us=for_us)
        return sequence

    def _work(self, number: int) -> None:
        """Run operations one at a time until it is time to stop."""
        if number != self._sessions:
            return
        if self.world.now_us >= self.world.users_end_us:
            self._close()
            return
        load, what = self.world.load, self.world.rng.random()
        if what < load.locking:
            self._acquire(number)
        elif what < load.locking + load.reading:
            self._read(number)
        else:
            self._write(number)

    def _next(self, number: int) -> None:
        self.later(self.world.rng.randint(MS, 60 * MS), lambda: self._work(number))

    def _close(self) -> None:
        number = self._sessions

        def done() -> None:
            if number == self._sessions:
                self.closed = True
                self.held = {}

        self.caller.ask(CloseClient(self.client), lambda answer: done(), lambda error: done())

    # --- locks -------------------------------------------------------------------------------------------------------

    def _acquire(self, number: int) -> None:
        rng, load = self.world.rng, self.world.load
        shared, waits = rng.random() < load.sharing, rng.random() < 0.7
        request = Acquire(rng.choice(load.locks), shared, waits, rng.choice(load.delays_ms))
        for_us = rng.choice((EVER_US, EVER_US, 200 * MS))
        until_us = self.world.now_us + rng.choice((100, 600)) * MS

        def outcome(ticket: int, answer: AnyOutcome) -> None:
            if number != self._sessions:
                return
            if isinstance(answer, LockGrant):
                self._granted(number, Held(request.name, request.shared, ticket, answer.token))
            elif isinstance(answer, QueuePosition) and self.world.now_us < until_us:
                self._await(number, request.name, ticket, outcome)
            elif isinstance(answer, QueuePosition | ReleaseResult):
                self._give_up(number, request.name, ticket)
            else:
                self._next(number)

        ticket = self.sequence + 1

        def failed() -> None:
            self.world.mark("outcome of a request unknown")
            self._give_up(number, request.name, ticket)

        self._ask(request, lambda answer: outcome(ticket, answer), failed, for_us=for_us)

    def _await(self, number: int, name: str, ticket: int, outcome: Callable[[int, AnyOutcome], None]) -> None:
        def answered(answer: msgspec.Struct) -> None:
            assert isinstance(answer, OperationResponse)
            outcome(ticket, answer.outcome)

        def refused(error: JobrunnerError) -> None:
            if isinstance(error, SessionEnded):
                self._over(number)
            else:
                self._give_up(number, name, ticket)

        self.caller.ask(AwaitGrant(self.client, name, ticket, 150), answered, refused, timeout_us=400 * MS)

    def _give_up(self, number: int, name: str, ticket: int) -> None:
        if number == self._sessions:
            next_one = lambda: self._next(number)  # noqa: E731
            self._ask(Release(name, ticket), lambda answer: next_one(), next_one)

    def _granted(self, number: int, held: Held) -> None:
        """Accept a grant only under a valid lease."""
        state = self.lease.state(self.now)
        if number != self._sessions:
            return
        if state is LeaseState.LOST:
            self._over(number)
        elif state is LeaseState.IN_DOUBT:
            self.later(20 * MS, lambda: self._granted(number, held))
        else:
            self.held[held.token] = held
            self.world.lock_history.believes(self, held)
            self._hold(number, held, self.world.rng.randint(1, self.world.load.holds))

    def _hold(self, number: int, held: Held, steps: int) -> None:
        """Work under the lock, checking the lease before each step."""
        if number != self._sessions:
            return
        if held.token not in self.held or self.lease.state(self.now) is LeaseState.LOST:
            self._next(number)
            return
        if self.lease.state(self.now) is LeaseState.HELD:
            self.world.lock_history.uses(self, held)
        else:
            self.world.mark("lock in doubt")
        if steps:
            self.later(self.world.rng.randint(MS, 100 * MS), lambda: self._hold(number, held, steps - 1))
            return
        del self.held[held.token]
        self._give_up(number, held.name, held.ticket)

    # --- key-value store ---------------------------------------------------------------------------------------------

    def _write(self, number: int) -> None:
        rng = self.world.rng
        key, value = rng.choice(KEYS), f"{self.name}-{self._sessions}-{self.sequence}".encode()
        then: list[Put | Delete] = [Put(key, value, rng.random() < 0.3)]
        if rng.random() < 0.2:
            then = [Delete(key), Put(rng.choice(KEYS), value)]
        compares = [Compare(key, created=0)] if rng.random() < 0.2 else []
        for_us = rng.choice((EVER_US, EVER_US, 100 * MS))
        next_one = lambda: self._next(number)  # noqa: E731
        self._ask(Transact(compares, list(then), []), lambda answer: next_one(), next_one, for_us=for_us)

    def _read(self, number: int) -> None:
        floor = self.world.lock_history.revision

        def answered(answer: msgspec.Struct) -> None:
            assert isinstance(answer, KeyPage)
            self.world.lock_history.read(self.name, floor, answer)
            self._next(number)

        self.caller.ask(ReadKeys(""), answered, lambda error: self._next(number))

    def _watch(self, revision: int) -> None:
        """Watch all changes from `revision`."""
        if self.closed:
            return

        def answered(answer: msgspec.Struct) -> None:
            assert isinstance(answer, KeyChanges)
            self.world.lock_history.watched(self.name, revision, answer)
            self.later(MS, lambda: self._watch(answer.next))

        def refused(error: JobrunnerError) -> None:
            assert isinstance(error, RevisionCompacted), error
            self.world.mark("watch compacted")
            # A real client would re-read what it missed.
            fresh = self.world.lock_history.revision + 1
            self.later(10 * MS, lambda: self._watch(fresh))

        self.caller.ask(WatchKeys("", max(1, revision), 100), answered, refused, timeout_us=400 * MS)
