"""Invariants of locks, sessions and the key-value store, across the log, responses and clients' local views.

They are checked on the first master to apply each entry, on every response to a client, and on every step that a client
takes under a lock according to its own clock.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from jobrunner.client.remote.lease import LeaseState
from jobrunner.master.locks.service import LockService
from jobrunner.master.state.commands import AnyCommand, BeginClient, EndClient, EndDelay, ForceReleaseLock, RunOperation
from jobrunner.master.state.model import MasterState
from jobrunner.protocol.locks import AnyOutcome, KeyChange, KeyChanges, KeyPage, KeyValue
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import ClientId, Token
from tests.simulation.consensus.history import Broken

if TYPE_CHECKING:
    from tests.simulation.cluster.lock_user import Held, LockUser
    from tests.simulation.cluster.world import ControlWorld

Ticket = tuple[ClientId, int]

# A fast master clock can shorten a delay by this factor.
SLOWEST = 0.9


@dataclass(frozen=True)
class _Before:
    """The state before an entry is applied."""

    lines: dict[str, list[Ticket]]
    held: dict[str, dict[Ticket, tuple[bool, int]]]  # (shared, delay)
    last_token: int
    service: str


class LockHistory:
    def __init__(self, world: ControlWorld) -> None:
        self._world = world
        self.revision = 0  # As of the latest entry applied by any master.
        self._changes: list[KeyChange] = []
        self._items: dict[int, list[KeyValue]] = {0: []}  # By revision.
        self._outcomes: dict[tuple[ClientId, int], str] = {}
        self._sessions: dict[str, ClientId] = {}  # By key; never removed.
        self._ended: set[ClientId] = set()
        self._forced: set[Token] = set()
        self._used: dict[str, Token] = {}  # Highest token used for exclusive work under each lock.
        self._peak = 0
        self._closed: dict[str, tuple[int, Token]] = {}  # End of the lock delay, and the failed holder's token.
        self._before = _Before({}, {}, 0, "")

    def before(self, state: MasterState) -> None:
        """Capture the state before the latest entry is applied."""
        names = state.service.names
        self._before = _Before(
            {name: list(lock.waiters) for name, lock in names.locks.items()},
            {name: {ticket: (place.shared, place.delay_ms) for ticket, place in lock.holders.items()}
             for name, lock in names.locks.items()},
            state.locks.last_token, _outline(state.service),
        )  # fmt: skip

    def applied(self, state: MasterState, command: AnyCommand, result: object) -> None:
        """Check the state after the latest entry was applied."""
        service = state.service
        if isinstance(command, RunOperation):
            self._once(state, command, result)
        elif isinstance(command, BeginClient) and not isinstance(result, JobrunnerError):
            self._began(command, result)
        elif isinstance(command, EndClient) and result is True:
            self._ended.add(command.client)
            if command.failed:
                self._world.mark("lock session expired")
                self._close(command.client)
        elif isinstance(command, ForceReleaseLock) and not isinstance(result, JobrunnerError):
            self._world.mark("lock force-released")
            self._forced.add(command.token)
        elif isinstance(command, EndDelay) and result is True:
            self._world.mark("lock delay expired")
        self._check_grants(service)
        self._note_changes(service)

    def _once(self, state: MasterState, command: RunOperation, result: object) -> None:
        """Check that a request is applied at most once, and never after its session has ended."""
        key, text = (command.client, command.sequence), repr(result)
        if isinstance(result, JobrunnerError):
            return
        if command.client in self._ended or command.client not in self._sessions.values():
            raise Broken(f"{command} was applied for an ended or unknown session: {result}")
        if key in self._outcomes:
            self._world.mark("request repeated")
            if self._outcomes[key] != text:
                raise Broken(f"request {key} returned {self._outcomes[key]}, but its retry returned {text}")
            if _outline(state.service) != self._before.service or state.locks.last_token != self._before.last_token:
                raise Broken(f"request {key} was applied again on retry: {command}")
        self._outcomes[key] = text

    def _began(self, command: BeginClient, result: object) -> None:
        known = self._sessions.setdefault(command.key, result)  # type: ignore[arg-type]
        if known != result and known not in self._ended:
            raise Broken(f"the session of {command.key} changed from {known} to {result}")
        self._sessions[command.key] = result  # type: ignore[assignment]

    def _close(self, client: ClientId) -> None:
        """Record the lock delays of a failed holder."""
        for name, holders in self._before.held.items():
            for (holder, _), (_, delay_ms) in holders.items():
                if holder == client and delay_ms:
                    until_us = self._world.now_us + int(delay_ms * 1000 * SLOWEST)
                    self._closed[name] = (max(until_us, self._closed.get(name, (0, 0))[0]), Token(0))

    def _check_grants(self, service: LockService) -> None:
        """Check that tokens increase, grants are FIFO, and no lock is granted during its delay."""
        fresh: list[int] = []
        for name, lock in service.names.locks.items():
            known = self._before.held.get(name, {})
            new = [ticket for ticket in lock.holders if ticket not in known]
            fresh += [lock.holders[ticket].token for ticket in new]
            line = [one for one in self._before.lines.get(name, []) if one in lock.waiters or one in lock.holders]
            served = [ticket for ticket in line if ticket in lock.holders]
            if line[: len(served)] != served or any(one not in line for one in new if lock.waiters and line):
                raise Broken(f"lock {name}: {new} were served, but the wait queue was {line}")
            if new and not all(lock.holders[one].shared for one in new):
                until_us = self._closed.get(name, (0, Token(0)))[0]
                if self._world.now_us < until_us:
                    raise Broken(
                        f"lock {name} is granted {until_us - self._world.now_us} us before its delay has expired"
                    )
        if any(token <= self._peak for token in fresh) or len(set(fresh)) != len(fresh):
            raise Broken(f"locks were granted with tokens {fresh}, but {self._peak} was already issued")
        self._peak = max([self._peak, *fresh])

    def _note_changes(self, service: LockService) -> None:
        keys = service.keys
        if keys.revision == self.revision:
            return
        if keys.revision != self.revision + 1:
            raise Broken(f"one entry advanced the revision from {self.revision} to {keys.revision}")
        self.revision = keys.revision
        kept = [change for change in keys.history if change.revision == self.revision]
        self._changes += kept
        self._items[self.revision] = sorted(keys.items.values(), key=lambda item: item.key)

    def answered(self, client: ClientId, sequence: int, outcome: AnyOutcome) -> None:
        known = self._outcomes.get((client, sequence))
        if known is None or known != repr(outcome):
            raise Broken(f"client {client} received {outcome} for request {sequence}, but the log has {known}")

    def read(self, who: str, floor: int, answer: KeyPage) -> None:
        """Check a read. `floor` is the latest revision at the time of the request."""
        if answer.revision < floor:
            raise Broken(f"{who} reads revision {answer.revision}, but {floor} existed before the request")
        if answer.items != self._items[answer.revision]:
            raise Broken(f"{who} read items that never existed at revision {answer.revision}: {answer.items}")
        self._world.mark("linearizable read")

    def watched(self, who: str, revision: int, answer: KeyChanges) -> None:
        """Check that a watch returns each change in [revision, answer.next) exactly once."""
        there = [one for one in self._changes if max(1, revision) <= one.revision < answer.next]
        if answer.changes != there:
            raise Broken(f"{who} watched revisions {revision} to {answer.next}: got {answer.changes}, expected {there}")
        if there:
            self._world.mark("changes watched")

    def believes(self, user: LockUser, held: Held) -> None:
        """Check a grant that a client received under a valid lease."""
        self._world.mark("lock granted")
        self._check_alone(user, held)

    def uses(self, user: LockUser, held: Held) -> None:
        """Check a step of protected work, taken right after the client checked its lease."""
        self._check_alone(user, held)
        if held.token in self._forced:
            return
        if self._used.get(held.name, 0) > held.token:
            raise Broken(f"{user.name} works under token {held.token} of {held.name}, after {self._used[held.name]}")
        if not held.shared:
            self._used[held.name] = held.token

    def _check_alone(self, user: LockUser, held: Held) -> None:
        """Check that no other client believes it holds the lock, unless both share it or one grant was revoked."""
        if held.token in self._forced:
            return
        for other in self._world.users:
            for its in other.held.values() if other is not user and other.running else ():
                sharing = its.shared and held.shared
                if its.name != held.name or sharing or its.token in self._forced:
                    continue
                if other.lease.state(other.now) is LeaseState.HELD:
                    raise Broken(f"{user.name} and {other.name} both hold {held.name}: {held.token}, {its.token}")

    def notified_of_expiry(self, token: Token) -> None:
        if token not in self._forced:
            raise Broken(f"a client was notified that token {token} is lost, but it was not revoked")


def _outline(service: LockService) -> str:
    """Format the state that an operation may change, excluding cached responses."""
    locks = {
        name: (list(lock.holders.items()), list(lock.waiters), list(lock.delays), lock.job)
        for name, lock in service.names.locks.items()
    }
    return f"{locks} {service.keys.revision} {service.clients.version}"
