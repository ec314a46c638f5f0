"""The leader's adapter between the replicated state and external services: notification sinks and lock services."""

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING

from jobrunner.master.external_locks.table import ExternalLockTable
from jobrunner.master.leader.controller import Controller
from jobrunner.master.notifications.outbox import Notification
from jobrunner.master.service.handlers import Master, RequestDispatcher
from jobrunner.master.state.commands import RecordExternalLock, RecordNotification
from jobrunner.support.errors import JobrunnerError, NotLeader

if TYPE_CHECKING:
    from jobrunner.master.external_locks.holder import ExternalLockReport, LockHolder


async def send_notifications(master: Master, requests: RequestDispatcher, controller: Controller) -> None:
    """Send notifications until `controller` loses leadership."""
    # Lazy: most clusters have no sinks.
    from jobrunner.master.notifications.sender import NotificationSender

    def is_leader() -> bool:
        try:
            return master.require_leader() is controller
        except NotLeader:
            return False

    async def record(notification: Notification, problem: str) -> None:
        await master.propose(RecordNotification(notification.job, notification.sink, notification.event, problem))

    sender = NotificationSender(
        master.settings.notify,
        outbox=lambda: master.state.outbox,
        is_leader=is_leader,
        execute=requests.handle,
        record=record,
        now=master.now,
        output_table=lambda job: master.state.jobs[job].submit.output_table,
    )
    await sender.run()


# For each lock service, the leader runs a LockHolder thread that takes the jobs' locks, and logs what it reports.
#
# state.external_locks ─► LockHolder thread ─► report ─► changes only ─► RecordExternalLock ─► state.external_locks

logger = logging.getLogger(__name__)


class LockHolders:
    def __init__(self, master: Master) -> None:
        self._master = master
        self._loop = asyncio.get_running_loop()
        self._lock_holders: dict[str, LockHolder] = {}
        self._recording: dict[str, asyncio.Task[None]] = {}  # At most one pending entry per lock service.
        self._seen_version = -1

    def update(self, table: ExternalLockTable) -> None:
        """Pass the locks that jobs currently need to the holders. This is cheap if nothing has changed."""
        if table.version == self._seen_version:
            return
        self._seen_version = table.version
        services = {lock.lock_service: None for lock in table.locks.values()}
        for lock_service in [lock_service for lock_service in self._lock_holders if lock_service not in services]:
            self._lock_holders.pop(lock_service).stop()
        for lock_service in services:
            holder = self._lock_holders.get(lock_service)
            if holder is None:
                # Lazy: most jobs have no external lock.
                from jobrunner.master.external_locks.holder import LockHolder

                forward = partial(self._forward_report, lock_service)
                holder = self._lock_holders[lock_service] = LockHolder(lock_service, forward)
            holder.set_desired(table.sessions.get(lock_service, ""), table.of(lock_service))

    def stop(self) -> None:
        """Detach from all sessions, so that the next leader can resume them."""
        for holder in self._lock_holders.values():
            holder.stop()
        self._lock_holders.clear()
        for task in self._recording.values():
            task.cancel()

    def _forward_report(self, lock_service: str, report: "ExternalLockReport") -> None:
        """Forward a report from the holder's thread to the event loop."""
        try:
            self._loop.call_soon_threadsafe(self._on_report, lock_service, report)
        except RuntimeError:
            # The loop is closed, so the process is exiting.
            self._lock_holders.clear()

    def _on_report(self, lock_service: str, report: "ExternalLockReport") -> None:
        table = self._master.state.external_locks
        changes = [response for response in report.responses if table.is_change(response)]
        has_changes = bool(changes) or report.session != table.sessions.get(lock_service, "")
        if has_changes and lock_service in self._lock_holders and lock_service not in self._recording:
            command = RecordExternalLock(lock_service, report.session, changes)
            self._recording[lock_service] = self._loop.create_task(self._record(command))

    async def _record(self, command: RecordExternalLock) -> None:
        try:
            await self._master.propose(command)
        except JobrunnerError as error:
            # The holder will report again.
            logger.info("%s: %s", type(command).__name__, error)
        finally:
            del self._recording[command.lock_service]
