"""Timers for worker leases, client leases and lock delays.

Only the leader tracks these deadlines. When one expires, the leader ends the session or delay through the log.

Deadlines are not replicated, so a new leader restarts them all. If the leader's process is paused, every deadline is
extended by the length of the pause.
"""

from collections.abc import Hashable, Iterable, Iterator, Mapping
from math import inf
from typing import Generic, TypeVar

from jobrunner.master.locks.limits import LockLimits
from jobrunner.master.locks.service import LockService
from jobrunner.master.state.commands import AnyCommand, EndClient, EndDelay, SetLockLimits
from jobrunner.support.ids import ClientId, SessionId, Token
from jobrunner.support.settings.structs import SessionSection

HEARTBEATS_PER_S_MAX = 500  # From all workers together.


def heartbeat_ms_of(section: SessionSection, workers: int) -> int:
    """Return the worker heartbeat interval, which grows with the number of workers to limit the leader's load."""
    return max(section.heartbeat_ms, workers * 1000 // HEARTBEATS_PER_S_MAX)


def beacon_ms_of(section: SessionSection, workers: int) -> int:
    """Return the interval at which the leader tells a worker that it still leads. It grows with the cluster too."""
    return max(section.beacon_ms, workers * 1000 // HEARTBEATS_PER_S_MAX)


K = TypeVar("K", bound=Hashable)


class Deadlines(Generic[K]):
    """Deadlines with per-key durations, in seconds on the caller's monotonic clock."""

    def __init__(self) -> None:
        self.at: dict[K, float] = {}
        self._earliest = inf  # A lower bound on the deadlines, so that most calls of `due` return immediately.

    def track_only(self, durations_ms: Mapping[K, float], now: float) -> None:
        """Track exactly these keys. New ones get their full duration."""
        self.at = {key: self.at.get(key, now + duration / 1000) for key, duration in durations_ms.items()}
        self._earliest = min(self.at.values(), default=inf)

    def renew(self, key: K, duration_ms: float, now: float) -> None:
        if key in self.at:
            self.at[key] = now + duration_ms / 1000

    def extend_all(self, seconds: float) -> None:
        self.at = {key: at + seconds for key, at in self.at.items()}
        self._earliest += seconds

    def due(self, now: float) -> list[K]:
        if now < self._earliest:
            return []
        self._earliest = min(self.at.values(), default=inf)
        return [key for key, at in self.at.items() if at <= now]


class Leases:
    """Worker session deadlines, in seconds on the caller's monotonic clock."""

    def __init__(self, ttl_s: float) -> None:
        self.ttl_s = ttl_s  # Applies to future grants and renewals.
        self._deadlines: Deadlines[SessionId] = Deadlines()
        self._exited: dict[SessionId, str] = {}  # The reason for each session whose process has exited.

    def track_only(self, sessions: Iterable[SessionId], now: float) -> None:
        """Track exactly these sessions. New ones get a full lease."""
        self._deadlines.track_only(dict.fromkeys(sessions, 1000 * self.ttl_s), now)
        self._exited = {id: reason for id, reason in self._exited.items() if id in self._deadlines.at}

    def renew(self, session: SessionId, now: float) -> None:
        self._deadlines.renew(session, 1000 * self.ttl_s, now)
        self._exited.pop(session, None)

    def give_up(self, session: SessionId, reason: str) -> None:
        """Mark a session as lost before its lease expires, because its process has exited."""
        if session in self._deadlines.at:
            self._exited[session] = reason

    def extend_all(self, seconds: float) -> None:
        self._deadlines.extend_all(seconds)

    def lost(self, now: float) -> list[tuple[SessionId, str]]:
        """Return the sessions to end, each with a human-readable reason."""
        expired = list(self._exited.items())
        for id in self._deadlines.due(now):
            if id not in self._exited:
                expired.append((id, f"no heartbeat for {self.ttl_s:g} s"))
        return expired

    def remaining(self, session: SessionId, now: float) -> float:
        return self._deadlines.at.get(session, now) - now


class LockTimers:
    """Deadlines of client sessions and lock delays.

    `limits` come from the leader's settings. None keeps the limits in the state unchanged.
    """

    def __init__(self, limits: LockLimits | None = None) -> None:
        self._limits = limits
        self._clients: Deadlines[ClientId] = Deadlines()
        self._delays: Deadlines[Token] = Deadlines()
        self._version = -1  # The version of the table of client sessions that `_clients` reflects.
        self._delayed: dict[Token, str] = {}  # The lock name of each delay in `_delays`.
        self._ending: set[ClientId] = set()

    def renew(self, service: LockService, client: ClientId, now: float) -> None:
        """Renew a client's lease, unless its expiry has already been proposed."""
        session = service.clients.live.get(client)
        if session is not None and client not in self._ending:
            self._clients.renew(client, session.ttl_ms, now)

    def is_ending(self, client: ClientId) -> bool:
        """Return whether the client's expiry has been proposed. If so, its session must not be reported as alive."""
        return client in self._ending

    def extend_all(self, seconds: float) -> None:
        self._clients.extend_all(seconds)
        self._delays.extend_all(seconds)

    def proposals(self, service: LockService, now: float) -> Iterator[tuple[str, AnyCommand]]:
        """Yield the commands that are due, each with a deduplication key."""
        self._sync_deadlines(service, now)
        for client in self._clients.due(now):
            self._ending.add(client)
            ttl_s = service.clients.live[client].ttl_ms / 1000
            yield f"end client {client}", EndClient(client, True, f"no keepalive for {ttl_s:g} s")
        for token in self._delays.due(now):
            yield f"end delay {token}", EndDelay(token)
        if self._limits is not None and service.limits != self._limits:
            yield "lock limits", SetLockLimits(self._limits)

    def _sync_deadlines(self, service: LockService, now: float) -> None:
        if self._version != service.clients.version:
            self._version = service.clients.version
            live = service.clients.live
            self._clients.track_only({id: session.ttl_ms for id, session in live.items()}, now)
            self._ending = {id for id in self._ending if id in live}
        if self._delayed != service.names.delayed:
            self._delayed = dict(service.names.delayed)
            delays = {token: service.names.locks[name].delays[token].delay_ms for token, name in self._delayed.items()}
            self._delays.track_only(delays, now)
