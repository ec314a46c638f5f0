"""Mutants of locks, client sessions, the key-value store, snapshots and reads."""

from collections.abc import Hashable, Mapping
from functools import partial
from typing import Any

import msgspec

from jobrunner.client.remote.lease import Lease
from jobrunner.master.leader.leases import Deadlines, LockTimers
from jobrunner.master.locks.limits import LockLimits
from jobrunner.master.locks.named_locks import LockRequest, NamedLock, NamedLocks
from jobrunner.master.locks.service import LockService
from jobrunner.master.locks.sessions import ClientTable
from jobrunner.master.service.lock_handlers import LockRequests
from jobrunner.master.state import snapshot
from jobrunner.protocol.locks import AnyOutcome, KeepAlive, KeepAliveResponse, KeyPage, ReadKeys
from jobrunner.support.errors import SessionEnded
from jobrunner.support.ids import ClientId, Token
from jobrunner.support.settings.structs import Settings
from tests.simulation.cluster.faults import ControlFaults, Load, TightLocksSection
from tests.simulation.cluster.mutants import Mutant, Patch, Profile
from tests.simulation.consensus.world import MS

MASTERS = Profile(
    ControlFaults(
        loss=0.1, duplicates=0.2, late=0.1, delay_us=(50, 2_000), crashes=2, pauses=1, cuts=2, breaks=1, transfers=1,
        user_crashes=1, user_pauses=1,
    ),
    Load(),
)  # fmt: skip
USERS = Profile(
    ControlFaults(
        loss=0.1, duplicates=0.1, late=0.1, late_us=300_000, pauses=2, cuts=2, user_crashes=2, user_pauses=1,
        drift=0.04,
    ),
    Load(),
    swarm=False,
)  # fmt: skip
# Many waiters for one lock, some of which crash while queued.
CROWD = Profile(
    ControlFaults(loss=0.05, user_crashes=3, user_pauses=1),
    Load(jobs=(0, 0), users=(5, 5), locks=("a",), sharing=0, locking=0.9), ("user_crashes",),
    Settings(locks=TightLocksSection(ttl_ms=400)), members=1,
)  # fmt: skip
# A deposed leader that has not yet failed its quorum check, and clients that still use it.
DEPOSED = Profile(
    ControlFaults(delay_us=(50, 2_000), cuts=1, cut_us=(600 * MS, 1_200 * MS), half_open=1, drift=0.045),
    Load(jobs=(0, 0), users=(9, 9), locks=("a", "b", "c"), delays_ms=(0,), sharing=0, holds=30, locking=0.9),
    ("cuts", "cut_us", "half_open"), Settings(locks=TightLocksSection(ttl_ms=400)), members=3,
    play_ms=8_000,
)  # fmt: skip
READERS = Profile(
    ControlFaults(delay_us=(50, 2_000), cuts=2, half_open=1, pauses=1),
    Load(jobs=(0, 0), users=(5, 5), locking=0, reading=0.5), ("cuts", "half_open"), members=3, play_ms=8_000,
)  # fmt: skip
# Paused clients with slow responses, queued for one lock.
SLOW = Profile(
    ControlFaults(late=0.6, late_us=170_000, user_pauses=6, user_crashes=0.5, drift=0.045),
    Load(jobs=(0, 0), users=(5, 5), locks=("a",), delays_ms=(0,), sharing=0, holds=14, locking=0.9),
    ("late", "user_pauses", "drift"), Settings(locks=TightLocksSection(ttl_ms=400)), members=1,
    play_ms=10_000,
)  # fmt: skip
LINE = Profile(
    ControlFaults(crashes=2, pauses=1, cuts=1, user_crashes=1, transfers=1),
    Load(jobs=(0, 1), users=(5, 5), locks=("a",), sharing=0, holds=6, locking=0.8),
    ("crashes",),
)


def _without_restore_check(patch: Patch) -> None:
    """Disable the check on taking a snapshot, so that the downstream effects of a bad one become visible."""
    from tests.simulation.cluster.history import ControlHistory

    patch.setattr(ControlHistory, "encoded", lambda self, master, index, data: None)


def snapshot_without_responses(patch: Patch) -> None:
    """After a restore, a retried request is applied twice."""
    _without_restore_check(patch)
    right = snapshot._restore_service

    def restore(service: LockService, found: Any) -> None:
        right(service, found)
        for session in service.clients.live.values():
            session.responses.clear()

    patch.setattr(snapshot, "_restore_service", restore)


def snapshot_without_sessions(patch: Patch) -> None:
    """After a restore, all sessions are gone and their locks are never released."""
    _without_restore_check(patch)
    right = snapshot._restore_service

    def restore(service: LockService, found: Any) -> None:
        right(service, found)
        service.clients.live.clear()
        service.clients.by_key.clear()

    patch.setattr(snapshot, "_restore_service", restore)


def token_counter_falls_on_restore(patch: Patch) -> None:
    """Tokens of earlier holders are reissued."""
    _without_restore_check(patch)
    right = snapshot._restore

    def restore(saved: Any) -> Any:
        state = right(saved)
        state.locks.last_token = max(0, state.locks.last_token - 5)
        return state

    patch.setattr(snapshot, "_restore", restore)


def request_applied_twice(patch: Patch) -> None:
    """A request whose response was lost takes effect twice."""
    right = ClientTable.find_response

    def find_response(
        self: ClientTable, id: ClientId, sequence: int, lowest: int, limits: LockLimits
    ) -> AnyOutcome | None:
        right(self, id, sequence, lowest, limits)
        return None

    patch.setattr(ClientTable, "find_response", find_response)


def dead_client_stays_queued(patch: Patch) -> None:
    """A lock is granted to a waiter whose lease has expired, and is never released."""

    def end_client(self: NamedLocks, client: ClientId, at_ms: int, *, failed: bool) -> None:
        places = self.of_client.get(client, {})
        for ticket, name in list(places.items()):
            held = self.locks[name].holders.pop(ticket, None)
            if held is not None:
                del places[ticket]
                if failed:
                    self._delay(name, self.locks[name], held, at_ms)
                self._grant_waiters(name, self.locks[name], at_ms)
        if not places:
            self.of_client.pop(client, None)

    patch.setattr(NamedLocks, "end_client", end_client)


def wait_queue_is_lifo(patch: Patch) -> None:
    """A waiter can starve."""

    def grant_waiters(self: NamedLocks, name: str, lock: NamedLock, at_ms: int) -> None:
        while lock.waiters:
            ticket, place = next(reversed(lock.waiters.items()))
            if not lock.is_free(shared=place.shared):
                return
            del lock.waiters[ticket]
            self._grant(name, lock, place, at_ms)
            self.granted.append(ticket)
        if not lock.holders and not lock.delays and lock.job is None:
            del self.locks[name]

    patch.setattr(NamedLocks, "_grant_waiters", grant_waiters)


def eviction_by_local_clock(patch: Patch) -> None:
    """Each master expires sessions independently, so one applies a request that another refuses."""
    right, count = LockService.run, iter(range(10**9))

    def run(self: LockService, client: ClientId, *rest: Any) -> AnyOutcome:
        if next(count) % 50 == 49:
            raise SessionEnded(f"the session of client {client} has ended")
        return right(self, client, *rest)

    patch.setattr(LockService, "run", run)


def new_leader_gives_clients_no_full_lease(patch: Patch) -> None:
    """Every failover revokes the locks of clients that sent a keepalive recently."""
    right = Deadlines.track_only

    def track_only(self: Deadlines[Hashable], durations_ms: Mapping[Hashable, int], now: float) -> None:
        fresh = not self.at
        right(self, durations_ms, now)
        if fresh:
            self.at = {key: at - durations_ms[key] * 0.7 / 1000 for key, at in self.at.items()}
            self._first = 0.0

    right_init = LockTimers.__init__

    def init(self: Any, limits: LockLimits | None = None) -> None:
        right_init(self, limits)
        # The workers' leases stay correct.
        for deadlines in (self._clients, self._delays):
            deadlines.track_only = partial(track_only, deadlines)

    patch.setattr(LockTimers, "__init__", init)


def writer_beside_readers(patch: Patch) -> None:
    """An exclusive lock is granted while shared holders exist."""

    def is_free(self: NamedLock, *, shared: bool) -> bool:
        standing: list[LockRequest] = [*self.holders.values(), *self.delays.values()]
        return self.job is None and all(place.shared for place in standing)

    patch.setattr(NamedLock, "is_free", is_free)


def grant_keeps_its_old_token(patch: Patch) -> None:
    """Fencing rejects the new holder's work."""
    right = NamedLocks._grant

    def grant(self: NamedLocks, name: str, lock: NamedLock, place: LockRequest, at_ms: int) -> Token:
        token = right(self, name, lock, place, at_ms)
        ticket = (place.client, place.ticket)
        lock.holders[ticket] = msgspec.structs.replace(lock.holders[ticket], token=Token(max(1, token - 4)))
        return lock.holders[ticket].token

    patch.setattr(NamedLocks, "_grant", grant)


def read_without_barrier(patch: Patch) -> None:
    """A deposed leader serves stale reads."""

    async def read(self: LockRequests, message: ReadKeys) -> KeyPage:
        self._master.require_leader()
        return self._service.keys.read(message.prefix, exact=message.exact, after=message.after, bytes_max=1 << 20)

    patch.setattr(LockRequests, "_read", read)


def keepalive_without_quorum(patch: Patch) -> None:
    """A deposed leader confirms a lock that has been granted to another client."""

    async def keep_alive(self: LockRequests, message: KeepAlive) -> KeepAliveResponse:
        leader = self._master.require_leader()
        leader.lock_timers.renew(self._service, message.client, self._master.now())
        self._service.clients.session(message.client)
        held = self._service.names.tokens(message.client)
        return KeepAliveResponse([token for token in message.held if token not in held])

    patch.setattr(LockRequests, "_keep_alive", keep_alive)


def lease_measured_from_response(patch: Patch) -> None:
    """A slow response makes a client's lease outlast the masters'."""
    right = Lease.confirmed
    patch.setattr(Lease, "confirmed", lambda self, sent_at, now: right(self, sent_at=now, now=now))


def snapshot_reverses_wait_queue(patch: Patch) -> None:
    """After a restore, the wait queue is reversed."""
    _without_restore_check(patch)
    right = snapshot._restore_named_locks

    def restore(names: NamedLocks, found: Any) -> None:
        right(names, found)
        for lock in names.locks.values():
            lock.waiters = dict(reversed(lock.waiters.items()))

    patch.setattr(snapshot, "_restore_named_locks", restore)


def lock_delay_skipped(patch: Patch) -> None:
    """A failed holder's in-flight write arrives after the next holder has started."""
    patch.setattr(NamedLocks, "_delay", lambda self, name, lock, place, at_ms: None)


LOCK_MUTANTS = {
    one.apply.__name__: one
    for one in (
        Mutant(snapshot_without_responses, profile=MASTERS, first=4),
        Mutant(snapshot_without_sessions, profile=MASTERS, first=4),
        Mutant(token_counter_falls_on_restore, profile=MASTERS, first=4),
        Mutant(request_applied_twice, "applied again|its retry returned", MASTERS, first=2),
        Mutant(dead_client_stays_queued, profile=CROWD),
        Mutant(wait_queue_is_lifo, "were served, but the wait queue was", CROWD),
        Mutant(eviction_by_local_clock, "restored replica|result diverged|state diverged|masters differ", MASTERS),
        Mutant(new_leader_gives_clients_no_full_lease, "of uptime, but the lease is", MASTERS),
        Mutant(writer_beside_readers, profile=USERS, first=2),
        Mutant(grant_keeps_its_old_token, "token", MASTERS, first=9),
        Mutant(read_without_barrier, "reads revision", READERS, first=4),
        Mutant(keepalive_without_quorum, "both hold|after", DEPOSED, first=5),
        Mutant(lease_measured_from_response, "both hold|after", SLOW, first=4),
        Mutant(
            snapshot_reverses_wait_queue,
            "restored replica|state diverged|snapshot diverged|were served|result diverged",
            LINE,
            first=8,
        ),
        Mutant(lock_delay_skipped, "before its delay has expired", USERS, first=14),
    )
}
