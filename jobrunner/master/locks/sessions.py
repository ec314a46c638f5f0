"""Session tables for workers and clients.

A worker session belongs to one process of one worker directory. For both worker and client sessions, the leader tracks
keepalives in memory, and only a log entry ends a session.

Source: Burrows, The Chubby lock service, OSDI 2006, section 2.8.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import count

import msgspec

from jobrunner.master.locks.limits import LockLimits
from jobrunner.protocol.locks import AnyOutcome
from jobrunner.protocol.values import Capacity, HostInfo, Place
from jobrunner.support.errors import RequestRefused, SessionEnded
from jobrunner.support.ids import ClientId, SessionId

# The reason recorded when a worker drains itself. That drain ends with the session.
STOPPING = "it is shutting down"


class WorkerSession(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The registration of one worker process."""

    id: SessionId
    directory: str  # The UUID of the worker's directory, which outlives the process.
    process: str  # A UUID that the process generated when it started.
    name: int  # The worker id. See SessionTable.choose_worker_id.
    address: str
    pid: int
    host: HostInfo
    slots: int
    capacity: Capacity = Capacity()

    @property
    def place(self) -> Place:
        if self.capacity.reserved is not None:
            return self.capacity.reserved.place
        # Cloned machines may share a hostname.
        ip, _, _ = self.address.rpartition(":")
        return Place(machine=f"{self.host.hostname} {ip}", part=self.directory)


class SessionTable:
    """Live sessions, and the last session of each directory that has no live one."""

    def __init__(self) -> None:
        self.live: dict[SessionId, WorkerSession] = {}
        self.by_directory: dict[str, SessionId] = {}
        self.lost: dict[str, WorkerSession] = {}  # By directory, for `cluster status`.
        # Drain reasons by directory, so that an operator's drain survives a worker restart.
        self.draining: dict[str, str] = {}
        self._number_counts: Counter[int] = Counter()  # Live sessions per worker id.

    def restore_live(self, sessions: Iterable[WorkerSession]) -> None:
        """Replace the live sessions with those of a snapshot."""
        self.live = {session.id: session for session in sessions}
        self._number_counts = Counter(session.name for session in self.live.values())

    def find_process(self, directory: str, process: str) -> WorkerSession | None:
        """Return this process's live session, or None. A process retries its registration if the response was lost."""
        session = self.live.get(self.by_directory.get(directory, SessionId(-1)))
        if session is not None and session.process == process:
            return session
        return None

    def latest(self, directory: str) -> WorkerSession | None:
        """Return the live session of a directory, or else its last one."""
        return self.live.get(self.by_directory.get(directory, SessionId(-1))) or self.lost.get(directory)

    def choose_worker_id(self, directory: str, requested: int, is_same_machine: Callable[[WorkerSession], bool]) -> int:
        """Choose the id for a worker of this directory that asks for `requested`.

        Each machine may number its workers from 0. If a worker on another host has the id, use this directory's
        previous id or a free one.
        """
        previous = self.latest(directory)
        preferred = requested
        if previous is not None:
            preferred = previous.name

        # Fast path: the search below scans all workers.
        if not self._number_counts[preferred]:
            return preferred
        others = (worker for worker in self.live.values() if worker.directory != directory)
        taken = {worker.name for worker in others if not is_same_machine(worker)}
        if previous is not None and previous.name not in taken:
            return previous.name
        if requested not in taken:
            return requested
        return next(number for number in count() if number not in taken)

    def register(self, session: WorkerSession) -> WorkerSession | None:
        """Add a session. Return the live session of the same directory that it replaces, if any."""
        replaced = self.live.pop(self.by_directory.get(session.directory, SessionId(-1)), None)
        if replaced is not None:
            self._number_counts[replaced.name] -= 1
            self._end_own_drain(replaced)
        self._number_counts[session.name] += 1
        self.live[session.id] = session
        self.by_directory[session.directory] = session.id
        self.lost.pop(session.directory, None)
        return replaced

    def end(self, id: SessionId) -> WorkerSession | None:
        """End a session and return it, or None if it has already ended."""
        session = self.live.pop(id, None)
        if session is not None:
            self._number_counts[session.name] -= 1
            self.by_directory.pop(session.directory, None)
            self.lost[session.directory] = session
            self._end_own_drain(session)
        return session

    def _end_own_drain(self, session: WorkerSession) -> None:
        if self.is_stopping(session.directory):
            del self.draining[session.directory]

    def is_stopping(self, directory: str) -> bool:
        """Return whether the worker of this directory drains because it is about to stop."""
        return self.draining.get(directory) == STOPPING

    def is_draining(self, session: WorkerSession) -> bool:
        return session.directory in self.draining

    def are_all_draining(self) -> bool:
        """Return whether every live worker is draining. True if there are none."""
        return len(self.draining) >= len(self.live) and all(map(self.is_draining, self.live.values()))

    def drain(self, session: WorkerSession, *, on: bool, reason: str) -> None:
        if not on:
            self.draining.pop(session.directory, None)
        elif self.is_stopping(session.directory) or not self.is_draining(session):
            self.draining[session.directory] = reason

    def forget_lost(self, directory: str) -> None:
        if self.lost.pop(directory, None) is not None:
            self.draining.pop(directory, None)


# Each request is applied at most once, however often it is retried.
#
#     (client, sequence, lowest) ──► refuse if below `lowest`; else return the cached response, or apply and cache
#
# `lowest` is the sequence number of the oldest request that the client still waits for. Earlier responses are dropped.
# An ended session's requests are refused. Otherwise a delayed request could acquire a lock that is never released.
#
# Source: Ongaro, Consensus: Bridging Theory and Practice, 2014, section 6.3.


class ClientSession(msgspec.Struct, forbid_unknown_fields=True):
    """A client session. Requests below `lowest` are refused. `responses` caches later responses by sequence number."""

    id: ClientId
    key: str  # Chosen by the client, so that a retried request to open the session finds it again.
    owner: str
    ttl_ms: int
    lowest: int = 1
    responses: dict[int, AnyOutcome] = msgspec.field(default_factory=dict)


class ClientTable:
    """Live client sessions."""

    def __init__(self) -> None:
        self.live: dict[ClientId, ClientSession] = {}
        self.by_key: dict[str, ClientId] = {}
        self.version = 0  # Incremented when a session opens or ends.

    def check_open(self, key: str, owner: str, ttl_ms: int, limits: LockLimits) -> None:
        """Raise RequestRefused if this session may not be opened."""
        if not limits.ttl_ms_min <= ttl_ms <= limits.ttl_ms_max:
            raise RequestRefused(f"the ttl must be from {limits.ttl_ms_min} to {limits.ttl_ms_max} ms, not {ttl_ms} ms")
        if not key or max(len(key.encode()), len(owner.encode())) > limits.name_bytes_max:
            raise RequestRefused(f"a session's key or owner is empty or longer than {limits.name_bytes_max} bytes")
        if len(self.live) >= limits.sessions_max:
            raise RequestRefused(f"{len(self.live)} sessions are open, which is the limit")

    def open(self, session: ClientSession) -> None:
        self.live[session.id] = session
        self.by_key[session.key] = session.id
        self.version += 1

    def end(self, id: ClientId) -> ClientSession | None:
        """End a session and return it, or None if it has already ended."""
        session = self.live.pop(id, None)
        if session is not None:
            del self.by_key[session.key]
            self.version += 1
        return session

    def session(self, id: ClientId) -> ClientSession:
        if id not in self.live:
            raise SessionEnded(f"the session of client {id} has ended")
        return self.live[id]

    def find_response(self, id: ClientId, sequence: int, lowest: int, limits: LockLimits) -> AnyOutcome | None:
        """Return a request's cached response, or None if the caller must apply it and then call `save_response`.

        Raises SessionEnded, RequestRefused.
        """
        session = self.session(id)
        if lowest > session.lowest:
            session.lowest = lowest
            for acknowledged in [number for number in session.responses if number < lowest]:
                del session.responses[acknowledged]
        if sequence < session.lowest:
            raise RequestRefused(f"request {sequence} of client {id} was abandoned: the lowest is now {session.lowest}")
        cached = session.responses.get(sequence)
        if cached is None and len(session.responses) >= limits.unacknowledged_max:
            raise RequestRefused(f"client {id} has {len(session.responses)} unacknowledged requests")
        return cached

    def save_response(self, id: ClientId, sequence: int, response: AnyOutcome) -> None:
        self.live[id].responses[sequence] = response
