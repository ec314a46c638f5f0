"""The replicated outbox of undelivered notifications.

Source: the transactional outbox. Richardson, Microservices Patterns, section 3.3.7.
"""

import msgspec

from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import NotificationEvent

TRIES_MAX = 8


class Notification(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A job event addressed to one sink: a configured webhook or OpenLineage endpoint."""

    sink: str
    job: JobId
    event: NotificationEvent
    at_ms: int  # Time of the event.
    tries: int = 0  # Failed delivery attempts.


class NotificationOutbox(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Pending notifications. `wanted` holds each sink's subscribed events, from the leader's settings.

    A notification is removed on delivery, after TRIES_MAX failed attempts, or when its job is purged.
    """

    wanted: dict[str, tuple[NotificationEvent, ...]] = {}
    pending: dict[JobId, list[Notification]] = {}  # In event order.
    given_up: dict[str, int] = {}  # Number of dropped notifications by sink.

    def set_subscriptions(self, subscriptions: dict[str, tuple[NotificationEvent, ...]]) -> None:
        """Replace the subscriptions, and drop pending notifications that no longer match."""
        self.wanted = subscriptions
        for job, notifications in list(self.pending.items()):
            subscribed = [entry for entry in notifications if entry.event in subscriptions.get(entry.sink, ())]
            self._set_pending(job, subscribed)

    def add(self, job: JobId, event: str, at_ms: int) -> None:
        """Add a notification for each sink that subscribes to `event`."""
        for sink, events in self.wanted.items():
            for subscribed_event in events:
                if subscribed_event == event:
                    self.pending.setdefault(job, []).append(Notification(sink, job, subscribed_event, at_ms))

    def record(self, job: JobId, sink: str, event: NotificationEvent, problem: str) -> bool:
        """Record a delivery attempt (`problem` is "" on success). Return True if retries are now exhausted."""
        notifications = self.pending.get(job, [])
        matching = [entry for entry in notifications if (entry.sink, entry.event) == (sink, event)]
        if not matching:
            return False  # Already recorded by an earlier leader.
        notification = matching[0]
        failed = bool(problem)
        if failed and notification.tries + 1 < TRIES_MAX:
            position = notifications.index(notification)
            notifications[position] = msgspec.structs.replace(notification, tries=notification.tries + 1)
            return False
        self._set_pending(job, [other for other in notifications if other is not notification])
        if failed:
            self._count_given_up(notification.sink)
        return failed

    def forget(self, job: JobId) -> None:
        """Drop the notifications of a purged job, whose status is no longer available."""
        for notification in self.pending.pop(job, []):
            self._count_given_up(notification.sink)

    def _set_pending(self, job: JobId, notifications: list[Notification]) -> None:
        if notifications:
            self.pending[job] = notifications
        else:
            del self.pending[job]

    def _count_given_up(self, sink: str) -> None:
        self.given_up[sink] = self.given_up.get(sink, 0) + 1
