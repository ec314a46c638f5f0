"""What keepers need of every kind of guard: a session that holds locks, and dies with its owner.

Locks belong to a session. Whoever knows the session can go on with it, and so can a new leader.
"""

from typing import Protocol

from jobrunner.external_locks.address import ExternalLockAddress
from jobrunner.ids import JobId

TTL_S = 30  # A guard gives the locks away after this time without a sign of life.
CALL_S = 5.0  # Longest wait for one answer.


class ExternalLockError(Exception):
    """The guard did not do what was asked. The message is for people. It may do so later, unless `is_final`."""

    def __init__(self, message: str, *, is_final: bool = False) -> None:
        super().__init__(message)
        self.is_final = is_final


class ExternalSessionEnded(Exception):
    """The guard does not know the session any more. All its locks are free."""


class ExternalSession(Protocol):
    """A session at a guard. Calls block, for CALL_S or so.

    All of them raise ExternalSessionEnded, ExternalLockError, and errors of the library for all that time may mend.
    """

    id: str  # A secret.

    def renew(self) -> None:
        """Keep the session alive."""
        ...

    def take(self, lock: str, job: JobId) -> str:
        """Take the lock, or wait for it in line. Return "" if the session has it, or else who has it.

        Call this again and again: it also finds out whether the lock was lost.
        """
        ...

    def release(self, lock: str, job: JobId) -> None:
        """Release the lock, or leave its line. Do nothing if the session has neither."""
        ...

    def end(self) -> None:
        """End the session, so that all its locks are free."""
        ...

    def leave(self) -> None:
        """Close all connections. The session lives on, until somebody else goes on with it or its time is over."""
        ...


def read_secret(address: ExternalLockAddress) -> str:
    """Return what the file of the option `auth` holds, or "". Read it each time, so that it can be changed."""
    path = address.options.get("auth")
    if not path:
        return ""
    try:
        with open(path, encoding="utf-8") as file:
            return file.read().strip()
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or type(error).__name__
        raise ExternalLockError(f"the file of its option auth cannot be read: {reason}", is_final=True) from None
