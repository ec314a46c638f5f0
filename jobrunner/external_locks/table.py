"""Which jobs hold or want a lock at a guard: a part of the replicated state.

    WAITING ──► HELD ◄──► IN_DOUBT: the guard does not answer, or a new leader has not asked it yet
       ▲         │           │
       └─────────┴───────────┘ the session has ended, or somebody else has the lock

Only while the lock is HELD, work on the output's path may begin.
"""

from enum import StrEnum

import msgspec

from jobrunner.ids import JobId


class ExternalLockState(StrEnum):
    WAITING = "waiting"
    HELD = "held"
    IN_DOUBT = "in doubt"  # It was held when the guard last answered this leader, or the one before.


class ExternalLock(msgspec.Struct, frozen=True, array_like=True):
    """The lock of a job's output."""

    guard: str  # URL.
    output: str
    since_ms: int  # Since when the job has the lock, or lacks it.
    state: ExternalLockState = ExternalLockState.WAITING
    detail: str = ""  # "held by host-7", or why nobody knows: "which cannot be reached".
    is_over: bool = False  # The job is cleaned up: the lock can be released.

    def after(self, state: ExternalLockState, detail: str, at_ms: int) -> "ExternalLock":
        """Return the lock after an answer of the guard."""
        if state == ExternalLockState.IN_DOUBT and self.state == ExternalLockState.WAITING:
            state = self.state
        is_same = (state == ExternalLockState.HELD) == (self.state == ExternalLockState.HELD)
        since_ms = self.since_ms if is_same else at_ms
        return msgspec.structs.replace(self, state=state, detail=detail, since_ms=since_ms)


class ExternalLockResponse(msgspec.Struct, frozen=True, array_like=True):
    """What a guard says about the lock of a job. `state` None: it is released."""

    job: JobId
    state: ExternalLockState | None
    detail: str = ""
    is_final: bool = False  # The guard refuses, and will do so again: a wrong password, for example.


class ExternalLockTable(msgspec.Struct, array_like=True):
    sessions: dict[str, str] = {}  # By guard. A session is a secret: whoever has it can release the locks.
    locks: dict[JobId, ExternalLock] = {}  # In the order of submission.
    version: int = 0  # Changes with every change.

    def of(self, guard: str) -> dict[JobId, ExternalLock]:
        return {job: lock for job, lock in self.locks.items() if lock.guard == guard}

    def put(self, job: JobId, lock: ExternalLock) -> None:
        self.locks[job] = lock
        self.version += 1

    def finish(self, job: JobId) -> None:
        """Let the leader release the lock of a job, if it has one."""
        if job in self.locks:
            self.put(job, msgspec.structs.replace(self.locks[job], is_over=True))

    def remove(self, job: JobId) -> None:
        del self.locks[job]
        self.version += 1

    def begin_session(self, guard: str, session: str) -> None:
        """Use this session from now on. "": there is none."""
        self.sessions.pop(guard, None)
        if session:
            self.sessions[guard] = session
        self.version += 1

    def is_news(self, answer: ExternalLockResponse) -> bool:
        """Return whether the table does not say so yet."""
        lock = self.locks.get(answer.job)
        if lock is None or answer.state is None:
            return lock is not None
        return lock.after(answer.state, answer.detail, lock.since_ms) != lock
