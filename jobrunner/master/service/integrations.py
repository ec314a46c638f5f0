"""The leader's glue between the replicated state and external services: notification sinks and lock services."""

import asyncio
import logging
from functools import partial

from jobrunner.errors import JobrunnerError, NotLeader
from jobrunner.external_locks.holder import ExternalLockReport, LockHolder
from jobrunner.external_locks.table import ExternalLockTable
from jobrunner.master.leader.controller import Controller
from jobrunner.master.service.handlers import Master, Requests
from jobrunner.master.state.commands import RecordExternalLock, RecordNotification
from jobrunner.notifications.outbox import Notification


async def send_notifications(master: Master, requests: Requests, controller: Controller) -> None:
    """Send notifications until `controller` loses leadership."""
    from jobrunner.notifications.sender import NotificationSender  # Lazy: most clusters have no sinks.

    def leads() -> bool:
        try:
            return master.leading() is controller
        except NotLeader:
            return False

    async def record(notification: Notification, problem: str) -> None:
        await master.propose(RecordNotification(notification.job, notification.sink, notification.event, problem))

    sender = NotificationSender(
        master.settings.notify, outbox=lambda: master.state.outbox, leads=leads, ask=requests.handle, record=record,
        now=master.now,
    )  # fmt: skip
    await sender.run()


# --- external locks --------------------------------------------------------------------------------------------------
# The leader runs one LockHolder per lock service, and records their reports in the log.
#
# state.external_locks ─► LockHolder thread ─► report ─► changes only ─► RecordExternalLock ─► state.external_locks

logger = logging.getLogger(__name__)


class LockHolders:
    def __init__(self, master: Master) -> None:
        self._master = master
        self._loop = asyncio.get_running_loop()
        self._lock_holders: dict[str, LockHolder] = {}
        self._recording: dict[str, asyncio.Task[None]] = {}  # At most one pending entry per lock service.
        self._seen = -1

    def update(self, table: ExternalLockTable) -> None:
        """Pass the locks that jobs currently need to the holders. This is cheap if nothing has changed."""
        if table.version == self._seen:
            return
        self._seen = table.version
        services = {lock.guard: None for lock in table.locks.values()}
        for guard in [guard for guard in self._lock_holders if guard not in services]:
            self._lock_holders.pop(guard).stop()
        for guard in services:
            holder = self._lock_holders.get(guard)
            if holder is None:
                holder = self._lock_holders[guard] = LockHolder(guard, partial(self._forward_report, guard))
            holder.want(table.sessions.get(guard, ""), table.of(guard))

    def stop(self) -> None:
        """Detach from all sessions, so that the next leader can resume them."""
        for holder in self._lock_holders.values():
            holder.stop()
        self._lock_holders.clear()
        for task in self._recording.values():
            task.cancel()

    def _forward_report(self, guard: str, report: ExternalLockReport) -> None:
        """Forward a report from the holder's thread to the event loop."""
        try:
            self._loop.call_soon_threadsafe(self._on_report, guard, report)
        except RuntimeError:  # The loop is closed, so the process is exiting.
            self._lock_holders.clear()

    def _on_report(self, guard: str, report: ExternalLockReport) -> None:
        table = self._master.state.external_locks
        changes = [response for response in report.responses if table.is_change(response)]
        has_changes = bool(changes) or report.session != table.sessions.get(guard, "")
        if has_changes and guard in self._lock_holders and guard not in self._recording:
            command = RecordExternalLock(guard, report.session, changes)
            self._recording[guard] = self._loop.create_task(self._record(command))

    async def _record(self, command: RecordExternalLock) -> None:
        try:
            await self._master.propose(command)
        except JobrunnerError as error:  # The holder will report again.
            logger.info("%s: %s", type(command).__name__, error)
        finally:
            del self._recording[command.guard]
