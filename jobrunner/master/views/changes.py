"""The change feed: which jobs have changed after a log index.

Event streams poll it several times per second. Tracking starts with the first request, so earlier changes are unknown.
"""

from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.protocol.status import (
    Changes,
    JobChange,
    StageChange,
)
from jobrunner.support.ids import JobId

# With more changed jobs than this, the client must reload instead.
_CHANGED_JOBS_MAX = 1_000


class ChangeLog:
    def __init__(self) -> None:
        self._first_index = -1  # Log index at the first request.
        self._versions: dict[JobId, int] = {}
        self._changed: dict[JobId, int] = {}  # Index at which each change was detected, which may lag slightly.
        self._event_count = -1  # Number of events in the cluster event log.
        self._events_changed_at = 0

    def since(self, state: MasterState, index: int, after: int) -> Changes:
        """Return the changes after log index `after`. `index` is the last entry applied to `state`."""
        self._update(state, index)
        ids = [id for id, changed in self._changed.items() if changed > after and id in state.jobs]
        if after < self._first_index or len(ids) > _CHANGED_JOBS_MAX:
            return Changes(index, reset=True)
        return Changes(index, tuple(_job_change(state.jobs[id]) for id in ids), cluster=self._events_changed_at > after)

    def _update(self, state: MasterState, index: int) -> None:
        if self._first_index < 0:
            self._first_index = index
        versions = self._versions
        for id, job in state.jobs.items():
            if versions.get(id) != job.version:
                versions[id] = job.version
                self._changed[id] = index
        if len(versions) > len(state.jobs):
            for id in [id for id in versions if id not in state.jobs]:
                del versions[id], self._changed[id]
        if self._event_count != state.event_log.count:
            self._event_count = state.event_log.count
            self._events_changed_at = index


def _job_change(job: JobRecord) -> JobChange:
    stages = [
        StageChange(
            name=stage.spec.name,
            tasks=stage.spec.tasks,
            done=stage.done,
            running=len(stage.running),
            failed=stage.fault_count,
        )
        for stage in job.stages.values()
    ]
    return JobChange(job.submit.job, job.version, job.state, stages)
