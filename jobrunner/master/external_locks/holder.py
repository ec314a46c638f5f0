"""A background thread that holds the jobs' locks at one lock service.

    desired locks and session (from the log) ─► every second: acquire each lock ─► report ─► leader updates the log

The thread makes no decisions. It keeps reporting the lock service's state, and the leader reconciles the log with it.
"""

import logging
import socket
import threading
import time
from collections.abc import Callable, Mapping

import msgspec
from msgspec.structs import replace

from jobrunner.master.external_locks.address import ExternalLockAddress, parse_external_lock
from jobrunner.master.external_locks.session import (
    CALL_S,
    TTL_S,
    ExternalLockError,
    ExternalSession,
    ExternalSessionEnded,
)
from jobrunner.master.external_locks.table import ExternalLock, ExternalLockResponse
from jobrunner.protocol.status import ExternalLockState
from jobrunner.support.ids import JobId

logger = logging.getLogger(__name__)

_POLL_S = 1.0
_HOLDER_CHARS_MAX = 200  # Limit on the lock service's description of a lock's holder.


def open_session(address: ExternalLockAddress, id: str) -> ExternalSession:
    """Resume the session `id`, or create a new one if `id` is ""."""
    if address.kind == "zookeeper":
        from jobrunner.master.external_locks.zookeeper import ZooKeeperSession

        return ZooKeeperSession(address, id)
    if address.kind == "etcd":
        from jobrunner.master.external_locks.etcd import EtcdSession

        return EtcdSession(address, id)
    from jobrunner.master.external_locks.consul import ConsulSession

    return ConsulSession(address, id)


class ExternalLockReport(msgspec.Struct, frozen=True):
    """The session that holds the locks ("" if none), and the state of each lock according to the lock service."""

    session: str
    responses: list[ExternalLockResponse] = []


class LockHolder:
    """A polling thread, started by the first call to `set_desired`. It calls `report` after every poll."""

    def __init__(
        self,
        lock_service: str,
        report: Callable[[ExternalLockReport], None],
        open_session: Callable[[ExternalLockAddress, str], ExternalSession] = open_session,
    ) -> None:
        self._address = parse_external_lock(lock_service)
        self._report = report
        self._open = open_session
        self._session: ExternalSession | None = None
        self._desired: tuple[str, Mapping[JobId, ExternalLock]] = ("", {})
        self._changed = threading.Event()
        self._stopped = False
        self._problem = ""  # Continues the status message "the lock NAME at SERVICE, ...".
        self._responded_at = time.monotonic()
        self._thread = threading.Thread(target=self._run, name=f"lock holder {self._address.shown}", daemon=True)

    def set_desired(self, session: str, locks: Mapping[JobId, ExternalLock]) -> None:
        """Set the session and the locks to hold. `locks` must not be mutated afterwards."""
        self._desired = session, locks
        self._changed.set()

        # Start only now: without the session id, the thread would open a new session.
        if not self._thread.ident:
            self._thread.start()

    def stop(self) -> None:
        """Signal the thread to disconnect without ending the session. Does not wait for the thread."""
        self._stopped = True
        self._changed.set()

    def _run(self) -> None:
        while not self._stopped:
            self._changed.clear()
            report = self.poll(*self._desired)
            if not self._stopped:
                self._report(report)
                self._changed.wait(_POLL_S)
        self._disconnect()

    def poll(self, id: str, locks: Mapping[JobId, ExternalLock]) -> ExternalLockReport:
        """Poll the lock service once for each lock."""
        try:
            if self._session is None or (id and self._session.id != id):
                self._disconnect()
                self._session = self._open(self._address, id)
            if self._session.id != id:
                # A session must be in the log before it holds a lock.
                return ExternalLockReport(self._session.id)
            self._session.renew()
            report = self._reconcile_locks(self._session, locks)
            self._problem = ""
            self._responded_at = time.monotonic()
            return report
        except ExternalSessionEnded:
            self._disconnect()
            return ExternalLockReport("")
        except Exception as error:
            # Each library has its own exceptions. A later poll may succeed.
            self._disconnect()
            return self._report_failure(error, id, locks)

    def _report_failure(self, error: Exception, id: str, locks: Mapping[JobId, ExternalLock]) -> ExternalLockReport:
        # A retry cannot succeed.
        is_final = isinstance(error, ExternalLockError) and error.is_final
        has_session = id and time.monotonic() - self._responded_at < TTL_S
        if not has_session and all(lock.is_over for lock in locks.values()):
            # No job needs its lock any more.
            return ExternalLockReport("", [ExternalLockResponse(job, None) for job in locks])
        previous_problem = self._problem
        if isinstance(error, ExternalLockError):
            self._problem = f"which rejects the request: {error}"
        elif not previous_problem:
            # Keep the first reason, because each new reason would add a log entry.
            self._problem = self._explain(error)
        if self._problem != previous_problem:
            logger.warning("%s: %s", self._address.shown, self._problem)
        # Rotate the hosts, so that the next poll tries another server.
        self._address = replace(self._address, hosts=(*self._address.hosts[1:], self._address.hosts[0]))
        return ExternalLockReport(
            id, [ExternalLockResponse(job, ExternalLockState.IN_DOUBT, self._problem, is_final) for job in locks]
        )

    def _explain(self, error: Exception) -> str:
        """Describe a lock service failure. Library messages are not used, since they may be long or contain secrets."""
        try:
            socket.create_connection(self._address.hosts[0], CALL_S).close()
        except OSError as reason:
            return f"which cannot be reached: {reason.strerror or reason}"
        return f"which returned an invalid response: {type(error).__name__}"

    def _reconcile_locks(self, session: ExternalSession, locks: Mapping[JobId, ExternalLock]) -> ExternalLockReport:
        responses = []
        job_by_lock: dict[str, JobId] = {}
        for job, lock in sorted(locks.items(), key=lambda item: not item[1].is_over):  # Releases first.
            name = self._address.lock_name(lock.output)
            if lock.is_over:
                # Its job has been cleaned up.
                session.release(name, job)
                # The state None means released.
                responses.append(ExternalLockResponse(job, None))
            elif name in job_by_lock:
                # Outputs that differ only in `/` and `:` share a lock, and a session can queue for it only once.
                detail = f"held by jobrunner job {job_by_lock[name]}"
                responses.append(ExternalLockResponse(job, ExternalLockState.WAITING, detail))
            else:
                job_by_lock[name] = job
                holder = session.take(name, job)  # None if this session now holds the lock.
                if holder is not None:
                    holder = " ".join(holder.split())[:_HOLDER_CHARS_MAX] or "another client"
                    responses.append(ExternalLockResponse(job, ExternalLockState.WAITING, f"held by {holder}"))
                else:
                    responses.append(ExternalLockResponse(job, ExternalLockState.HELD))

        if job_by_lock:
            return ExternalLockReport(session.id, responses)

        session.end()
        self._session = None
        return ExternalLockReport("", responses)

    def _disconnect(self) -> None:
        session = self._session
        self._session = None
        if session is not None:
            try:
                session.disconnect()
            except Exception as error:
                logger.info("%s: %s", self._address.shown, type(error).__name__)
