"""The session interface that every lock service implements.

Locks belong to a session, which expires unless it is renewed. Any process that knows the session id, such as a new
leader, can resume it.
"""

from typing import Protocol

from jobrunner.master.external_locks.address import ExternalLockAddress
from jobrunner.support.ids import JobId

# The lock service releases the locks after this long without a heartbeat.
TTL_S = 30

CALL_S = 5.0  # Timeout for one call.


class ExternalLockError(Exception):
    """The lock service rejected a request. The message is user-facing. A retry may succeed unless `is_final` is set."""

    def __init__(self, message: str, *, is_final: bool = False) -> None:
        super().__init__(message)
        self.is_final = is_final


class ExternalSessionEnded(Exception):
    """The session has expired or was closed, and all its locks are released."""


class ExternalSession(Protocol):
    """A session with a lock service. Calls block for up to about CALL_S.

    Every method may raise ExternalSessionEnded, ExternalLockError, or a library exception for transient failures.
    """

    id: str  # Keep it secret: anyone who knows it can resume the session.

    def renew(self) -> None:
        """Keep the session alive."""
        ...

    def take(self, lock: str, job: JobId) -> str | None:
        """Acquire the lock or join its queue. Return a description of the holder, or None if it is this session.

        Call this periodically: it also detects a lost lock.
        """
        ...

    def release(self, lock: str, job: JobId) -> None:
        """Release the lock or leave its queue. Idempotent."""
        ...

    def end(self) -> None:
        """End the session, releasing all its locks."""
        ...

    def disconnect(self) -> None:
        """Close all connections. The session stays alive and can be resumed until it expires."""
        ...


def read_secret(address: ExternalLockAddress) -> str:
    """Return the contents of the `auth` file, or "". It is reread on every call to allow secret rotation."""
    path = address.options.get("auth")
    if not path:
        return ""
    try:
        with open(path, encoding="utf-8") as file:
            return file.read().strip()
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or type(error).__name__
        raise ExternalLockError(f"cannot read the auth file: {reason}", is_final=True) from None
