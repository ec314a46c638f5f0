"""Detection of faulty or slow workers, which are *avoided*: for a while, they get no new tasks of any job.

A worker is judged only by comparison with other workers:

- Tasks failed on it and succeeded elsewhere.
- A speculative attempt beat one of its attempts.
- Other workers cannot fetch its map output.
- Its attempts typically take SLOWDOWN_MAX times as long as elsewhere.

A buggy job or a large partition therefore never gets a worker avoided. At most a third of the workers are avoided at a
time, and a worker that misbehaves again soon afterwards is avoided for twice as long as before.
"""

import math
from collections.abc import Collection, Iterable

import msgspec

from jobrunner.support.backoff import Backoff
from jobrunner.support.ids import SessionId
from jobrunner.support.system.clock import update_median

SLOWDOWN_MAX = 3.0
FAILURES_MAX = 3.0
_FAILURE_DECAY = 0.2  # The fraction by which each finished task reduces the fault score.
_AVOID_FACTOR_MAX = 16  # The longest period of avoidance, as a multiple of the first.


class WorkerRecord(msgspec.Struct):
    slowdown: float = 1.0  # Typical run time of its attempts, relative to all attempts of the same stage.
    faults: float = 0.0  # Decaying count of tasks that failed here and succeeded elsewhere.
    doublings: int = 0  # How often the period of avoidance has doubled.
    avoided_s: float = 0.0  # Duration of the last period of avoidance.
    avoided_until: float = -math.inf


class WorkerHealth:
    def __init__(self, avoid_s: float) -> None:
        """Avoid a worker for `avoid_s` seconds the first time. 0 disables avoidance."""
        self._avoid_s = avoid_s
        self._worker_count = 0
        self._records: dict[SessionId, WorkerRecord] = {}
        self._reasons: dict[SessionId, str] = {}  # Why each worker is currently avoided.
        self._earliest_expiry = math.inf  # No period of avoidance ends before this time.
        self._changed: dict[SessionId, None] = {}

    def is_avoided(self, session: SessionId) -> bool:
        return session in self._reasons

    @property
    def avoids_any(self) -> bool:
        return bool(self._reasons)

    def release(self, sessions: Iterable[SessionId]) -> None:
        """Stop avoiding these workers, because a job cannot run anywhere else."""
        for id in filter(self.is_avoided, sessions):
            self._stop_avoiding(id)

    def slowdown(self, session: SessionId) -> float:
        record = self._records.get(session)
        if record is None:
            return 1.0
        return record.slowdown

    def reasons(self, now: float) -> dict[SessionId, str]:
        """Describe why each worker is avoided, and for how long."""
        return {
            id: f"{reason}; gets no new tasks for {max(0, round(self._records[id].avoided_until - now))} s"
            for id, reason in self._reasons.items()
        }

    def changes(self, now: float) -> dict[SessionId, None]:
        """Return the workers whose avoidance has started or ended since the last call."""
        if now >= self._earliest_expiry:
            for id in [id for id in self._reasons if self._records[id].avoided_until <= now]:
                self._stop_avoiding(id)
            self._earliest_expiry = min((self._records[id].avoided_until for id in self._reasons), default=math.inf)
        changed = self._changed
        self._changed = {}
        return changed

    def retain_workers(self, sessions: Collection[SessionId]) -> None:
        """Forget the workers that are not in `sessions`, and keep avoiding at most a third of the rest."""
        self._worker_count = len(sessions)
        self._records = {id: record for id, record in self._records.items() if id in sessions}
        self._reasons = {id: reason for id, reason in self._reasons.items() if id in sessions}
        for id in list(self._reasons)[self._worker_count // 3 :]:
            self._stop_avoiding(id)

    def record_success(self, session: SessionId, slowdown: float, now: float) -> None:
        """Record a finished attempt. `slowdown` is its run time divided by the stage's typical run time."""
        record = self._records.setdefault(session, WorkerRecord())
        record.slowdown = min(SLOWDOWN_MAX, update_median(record.slowdown, slowdown))
        record.faults *= 1 - _FAILURE_DECAY
        if record.slowdown >= SLOWDOWN_MAX:
            self._avoid(session, record, "tasks run several times slower than on other workers", now)

    def record_overtaken(self, session: SessionId, task: str, now: float) -> None:
        record = self._records.setdefault(session, WorkerRecord())
        record.slowdown = SLOWDOWN_MAX
        self._avoid(session, record, f"a speculative attempt on another worker beat it at {task}", now)

    def record_failure(self, session: SessionId, task: str, now: float) -> None:
        """Record that a task succeeded on another worker after failing on this one."""
        record = self._records.setdefault(session, WorkerRecord())
        record.faults += 1
        if record.faults >= FAILURES_MAX:
            self._avoid(session, record, f"tasks fail on it but succeed elsewhere, such as {task}", now)

    def record_unreachable(self, session: SessionId, reason: str, now: float) -> None:
        """Record that other workers cannot fetch map output from this one."""
        self._avoid(session, self._records.setdefault(session, WorkerRecord()), f"it {reason}", now)

    def _avoid(self, session: SessionId, record: WorkerRecord, reason: str, now: float) -> None:
        if session in self._reasons or not self._avoid_s or len(self._reasons) >= self._worker_count // 3:
            return
        had_recovered = now - record.avoided_until > record.avoided_s
        if had_recovered:
            record.doublings = 0
        else:
            record.doublings += 1
        backoff = Backoff(first_s=self._avoid_s, max_s=_AVOID_FACTOR_MAX * self._avoid_s)
        record.avoided_s = backoff.pause_s(record.doublings)
        record.avoided_until = now + record.avoided_s
        record.faults = 0.0
        self._reasons[session] = reason
        self._earliest_expiry = min(self._earliest_expiry, record.avoided_until)
        self._changed[session] = None

    def _stop_avoiding(self, session: SessionId) -> None:
        del self._reasons[session]
        self._changed[session] = None
