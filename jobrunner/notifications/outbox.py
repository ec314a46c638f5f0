"""Notices that no sink has taken yet: a part of the replicated state.

Source: the transactional outbox. Richardson, Microservices Patterns, section 3.3.7.
"""

import msgspec

from jobrunner.ids import JobId
from jobrunner.spec.settings import NotificationEvent

TRIES_MAX = 8


class Notification(msgspec.Struct, frozen=True, array_like=True):
    """An event of a job for one sink."""

    sink: str
    job: JobId
    event: NotificationEvent
    at_ms: int  # When it happened.
    tries: int = 0  # How often it was sent in vain.


class NotificationOutbox(msgspec.Struct, array_like=True):
    """`wanted` has the events that each sink is told, as the leader's settings say.

    A notice leaves if its sink has taken it, after TRIES_MAX tries, and when its job is forgotten.
    """

    wanted: dict[str, tuple[NotificationEvent, ...]] = {}
    pending: dict[JobId, list[Notification]] = {}  # The notices of a job in their order.
    given_up: dict[str, int] = {}  # Number of notices by sink.

    def set_wanted(self, wanted: dict[str, tuple[NotificationEvent, ...]]) -> None:
        """Use these sinks from now on. Drop the notices that none of them wants."""
        self.wanted = wanted
        for job, notices in list(self.pending.items()):
            self._keep(job, [one for one in notices if one.event in wanted.get(one.sink, ())])

    def add(self, job: JobId, event: str, at_ms: int) -> None:
        """Add a notice for each sink that wants to know."""
        for sink, events in self.wanted.items():
            for wanted in events:
                if wanted == event:
                    self.pending.setdefault(job, []).append(Notification(sink, job, wanted, at_ms))

    def record(self, job: JobId, sink: str, event: NotificationEvent, problem: str) -> bool:
        """Take in the answer to a try: "" or a problem. Return True if the notice is given up."""
        notices = self.pending.get(job, [])
        found = [one for one in notices if (one.sink, one.event) == (sink, event)]
        if not found:
            return False  # An earlier leader has recorded it.
        one, failed = found[0], bool(problem)
        if failed and one.tries + 1 < TRIES_MAX:
            notices[notices.index(one)] = msgspec.structs.replace(one, tries=one.tries + 1)
            return False
        self._keep(job, [other for other in notices if other is not one])
        if failed:
            self._count_given_up(one.sink)
        return failed

    def forget(self, job: JobId) -> None:
        """Give up the notices of a job that is forgotten: nothing is left to tell about it."""
        for notice in self.pending.pop(job, []):
            self._count_given_up(notice.sink)

    def _keep(self, job: JobId, notices: list[Notification]) -> None:
        if notices:
            self.pending[job] = notices
        else:
            del self.pending[job]

    def _count_given_up(self, sink: str) -> None:
        self.given_up[sink] = self.given_up.get(sink, 0) + 1
