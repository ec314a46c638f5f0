"""The replicated table of external locks that jobs hold or are waiting for.

    WAITING ──► HELD ◄──► IN_DOUBT: the lock service is unreachable, or a new leader has not queried it yet
       ▲         │           │
       └─────────┴───────────┘ the session ended, or another client holds the lock

Work on the output path may start only while the lock is HELD.
"""

import msgspec

from jobrunner.protocol.status import ExternalLockState
from jobrunner.support.ids import JobId


class ExternalLock(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The external lock on a job's output."""

    lock_service: str  # URL of the lock service.
    output: str
    since_ms: int  # When the job acquired the lock or started waiting for it.
    state: ExternalLockState = ExternalLockState.WAITING
    detail: str = ""  # Such as "held by host-7" or "which cannot be reached".
    is_over: bool = False  # The job has been cleaned up, so the lock can be released.

    def after(self, state: ExternalLockState, detail: str, at_ms: int) -> "ExternalLock":
        """Return a copy updated with a response from the lock service."""
        if state == ExternalLockState.IN_DOUBT and self.state == ExternalLockState.WAITING:
            state = self.state
        was_held = self.state == ExternalLockState.HELD
        is_held = state == ExternalLockState.HELD
        since_ms = self.since_ms
        if is_held != was_held:
            since_ms = at_ms
        return msgspec.structs.replace(self, state=state, detail=detail, since_ms=since_ms)


class ExternalLockResponse(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The state of a job's lock according to the lock service. `state` is None once the lock is released."""

    job: JobId
    state: ExternalLockState | None
    detail: str = ""
    is_final: bool = False  # A permanent error, such as a wrong password.


class ExternalLockTable(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    sessions: dict[str, str] = {}  # By lock service URL. Secret: a session id is enough to release the locks.
    locks: dict[JobId, ExternalLock] = {}  # In submission order.
    version: int = 0  # Incremented on every change.

    def of(self, lock_service: str) -> dict[JobId, ExternalLock]:
        return {job: lock for job, lock in self.locks.items() if lock.lock_service == lock_service}

    def put(self, job: JobId, lock: ExternalLock) -> None:
        self.locks[job] = lock
        self.version += 1

    def finish(self, job: JobId) -> None:
        """Mark a job's lock, if any, for release by the leader."""
        if job in self.locks:
            self.put(job, msgspec.structs.replace(self.locks[job], is_over=True))

    def remove(self, job: JobId) -> None:
        del self.locks[job]
        self.version += 1

    def begin_session(self, lock_service: str, session: str) -> None:
        """Set the session for a lock service, or clear it if `session` is ""."""
        self.sessions.pop(lock_service, None)
        if session:
            self.sessions[lock_service] = session
        self.version += 1

    def is_change(self, response: ExternalLockResponse) -> bool:
        """Return whether recording this response would change the table."""
        lock = self.locks.get(response.job)
        if lock is None or response.state is None:
            return lock is not None
        return lock.after(response.state, response.detail, lock.since_ms) != lock
