"""Finds workers on which tasks fail or crawl. They get no new attempts for a while.

A worker is blamed only for what another one has done better:

- Tasks failed there and finished elsewhere.
- A second attempt of a task that ran there was faster.
- Other workers cannot fetch its map output.
- Attempts usually take SLOW_PACE times as long there as elsewhere.

So a job with a bug, or with a large partition, keeps no worker from working. At most a third of the workers are avoided
at once. Each time in a row lasts twice as long as the one before.
"""

import math
from collections.abc import Collection, Iterable

import msgspec

from jobrunner.clock import update_median
from jobrunner.ids import SessionId

SLOW_PACE = 3.0
FAULTS_MAX = 3.0
_FORGIVEN = 0.2  # Part of the blame for failed tasks that each finished task takes away.
_DOUBLED_MAX = 4


class WorkerRecord(msgspec.Struct):
    pace: float = 1.0  # Usual run time of its attempts, relative to that of all attempts of their stage.
    faults: float = 0.0  # Tasks that failed there and finished elsewhere.
    doubled: int = 0
    avoided_s: float = 0.0  # How long it was avoided the last time.
    until: float = -math.inf


class WorkerHealth:
    def __init__(self, avoid_s: float) -> None:
        """`avoid_s` is how long a worker is avoided the first time. With 0 no worker is ever avoided."""
        self._avoid_s = avoid_s
        self._workers = 0
        self._records: dict[SessionId, WorkerRecord] = {}
        self._reasons: dict[SessionId, str] = {}  # Of avoided workers.
        self._earliest = math.inf  # No avoided worker may get attempts again before.
        self._changed: dict[SessionId, None] = {}

    def is_avoided(self, session: SessionId) -> bool:
        return session in self._reasons

    @property
    def avoids_any(self) -> bool:
        return bool(self._reasons)

    def release(self, sessions: Iterable[SessionId]) -> None:
        """Stop avoiding these workers, because a job can run on no other."""
        for id in filter(self.is_avoided, sessions):
            self._end(id)

    def pace(self, session: SessionId) -> float:
        record = self._records.get(session)
        return record.pace if record is not None else 1.0

    def reasons(self, now: float) -> dict[SessionId, str]:
        """Tell people why workers are avoided, and for how long."""
        return {
            id: f"{reason}; gets no new tasks for {max(0, round(self._records[id].until - now))} s"
            for id, reason in self._reasons.items()
        }

    def changes(self, now: float) -> dict[SessionId, None]:
        """Return the workers that are avoided or not avoided any more, since the last call."""
        if now >= self._earliest:
            for id in [id for id in self._reasons if self._records[id].until <= now]:
                self._end(id)
            self._earliest = min((self._records[id].until for id in self._reasons), default=math.inf)
        changed, self._changed = self._changed, {}
        return changed

    def follow(self, sessions: Collection[SessionId]) -> None:
        """Forget all other workers. If too few are left, avoid fewer."""
        self._workers = len(sessions)
        self._records = {id: record for id, record in self._records.items() if id in sessions}
        self._reasons = {id: reason for id, reason in self._reasons.items() if id in sessions}
        for id in list(self._reasons)[self._workers // 3 :]:
            self._end(id)

    # --- what happened -----------------------------------------------------------------------------------------------

    def finished(self, session: SessionId, pace: float, now: float) -> None:
        """Take in that an attempt took `pace` times as long as usual."""
        record = self._records.setdefault(session, WorkerRecord())
        record.pace = min(SLOW_PACE, update_median(record.pace, pace))
        record.faults *= 1 - _FORGIVEN
        if record.pace >= SLOW_PACE:
            self._avoid(session, record, "tasks take several times as long there", now)

    def overtaken(self, session: SessionId, task: str, now: float) -> None:
        """Take in that a second attempt of a task was faster than the one at this worker."""
        record = self._records.setdefault(session, WorkerRecord())
        record.pace = SLOW_PACE
        self._avoid(session, record, f"another worker overtook it at {task}", now)

    def failed(self, session: SessionId, task: str, now: float) -> None:
        """Take in that a task finished at another worker after it had failed here."""
        record = self._records.setdefault(session, WorkerRecord())
        record.faults += 1
        if record.faults >= FAULTS_MAX:
            self._avoid(session, record, f"tasks fail there and finish elsewhere, such as {task}", now)

    def unreachable(self, session: SessionId, reason: str, now: float) -> None:
        """Record that other workers cannot fetch map output from this one."""
        self._avoid(session, self._records.setdefault(session, WorkerRecord()), f"it {reason}", now)

    def _avoid(self, session: SessionId, record: WorkerRecord, reason: str, now: float) -> None:
        if session in self._reasons or not self._avoid_s or len(self._reasons) >= self._workers // 3:
            return
        was_good = now - record.until > record.avoided_s
        record.doubled = 0 if was_good else min(record.doubled + 1, _DOUBLED_MAX)
        record.avoided_s = self._avoid_s * 2**record.doubled
        record.until, record.faults = now + record.avoided_s, 0.0
        self._reasons[session] = reason
        self._earliest = min(self._earliest, record.until)
        self._changed[session] = None

    def _end(self, session: SessionId) -> None:
        del self._reasons[session]
        self._changed[session] = None
