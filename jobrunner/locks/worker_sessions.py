"""Sessions of workers.

A session belongs to one process of one worker directory. The leader tracks its keepalives in memory. Only a log entry
ends the session.

Source: Burrows, The Chubby lock service, OSDI 2006, section 2.8.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import count

import msgspec

from jobrunner.ids import SessionId
from jobrunner.protocol.values import Capacity, HostInfo


class WorkerSession(msgspec.Struct, frozen=True):
    """One process of a worker's directory, as it registered."""

    id: SessionId
    directory: str
    process: str
    name: int  # The number of the worker. See SessionTable.free_number.
    address: str
    pid: int
    host: HostInfo
    slots: int
    capacity: Capacity = Capacity()


class SessionTable:
    """Live sessions, and the last session of each directory that has no live one."""

    def __init__(self) -> None:
        self.live: dict[SessionId, WorkerSession] = {}
        self.by_directory: dict[str, SessionId] = {}
        self.lost: dict[str, WorkerSession] = {}  # By directory, for `cluster status`.
        # Reasons by directory. A draining worker gets no new attempts, whichever process it has.
        self.draining: dict[str, str] = {}
        self._number_counts: Counter[int] = Counter()  # How many live sessions have each number.

    def restore_live(self, sessions: Iterable[WorkerSession]) -> None:
        """Replace the live sessions with those of a snapshot."""
        self.live = {session.id: session for session in sessions}
        self._number_counts = Counter(session.name for session in self.live.values())

    def find_process(self, directory: str, process: str) -> WorkerSession | None:
        """Return the live session of this process, or None. A process registers again if the reply was lost."""
        session = self.live.get(self.by_directory.get(directory, SessionId(-1)))
        return session if session is not None and session.process == process else None

    def free_number(self, directory: str, wanted: int, is_same_machine: Callable[[WorkerSession], bool]) -> int:
        """Return the number for a worker of this directory that calls itself worker-`wanted`.

        Each machine may count its workers from 0. So if a worker of another host has the number, it gets a free one,
        or the one that it had before.
        """
        before = self.live.get(self.by_directory.get(directory, SessionId(-1))) or self.lost.get(directory)
        preferred = before.name if before is not None else wanted
        if not self._number_counts[preferred]:  # The search below reads all workers.
            return preferred
        taken = {one.name for one in self.live.values() if one.directory != directory and not is_same_machine(one)}
        if before is not None and before.name not in taken:
            return before.name
        return wanted if wanted not in taken else next(number for number in count() if number not in taken)

    def register(self, session: WorkerSession) -> WorkerSession | None:
        """Add a session. Return the live session of the same directory that it replaces, if any."""
        replaced = self.live.pop(self.by_directory.get(session.directory, SessionId(-1)), None)
        if replaced is not None:
            self._number_counts[replaced.name] -= 1
        self._number_counts[session.name] += 1
        self.live[session.id] = session
        self.by_directory[session.directory] = session.id
        self.lost.pop(session.directory, None)
        return replaced

    def end(self, id: SessionId) -> WorkerSession | None:
        """End a session and return it, or None if it has ended before."""
        session = self.live.pop(id, None)
        if session is not None:
            self._number_counts[session.name] -= 1
            self.by_directory.pop(session.directory, None)
            self.lost[session.directory] = session
        return session

    def is_draining(self, session: WorkerSession) -> bool:
        return session.directory in self.draining

    def all_drain(self) -> bool:
        """Return whether every live worker drains. True if there is none."""
        return len(self.draining) >= len(self.live) and all(map(self.is_draining, self.live.values()))

    def drain(self, session: WorkerSession, *, on: bool, reason: str) -> None:
        if on:
            self.draining.setdefault(session.directory, reason)
        else:
            self.draining.pop(session.directory, None)

    def forget_lost(self, directory: str) -> None:
        if self.lost.pop(directory, None) is not None:
            self.draining.pop(directory, None)
