"""Locality: finds the worker that has most of a task's input on its disk. If it has a free slot, the task goes there.

- A map of a later step reads the output of one task, which lies at one worker.
- A reduce reads a part of every map output. Mostly each worker has a similar share, and then any worker will do.

For maps that read the job's own input, see nearby_maps.py.
"""

from collections.abc import Container
from typing import TYPE_CHECKING

from jobrunner.ids import JobId, SessionId, StageName
from jobrunner.master.jobs import JobRecord
from jobrunner.master.state import MasterState
from jobrunner.master.tasks import Stage

_OUTPUTS_MAX = 10_000  # A stage with more outputs has them on many workers, and counting them takes long.


class InputLocator:
    """Only this leader remembers the answers. The next one counts again."""

    def __init__(self) -> None:
        self._holders: dict[tuple[JobId, StageName], tuple[int, SessionId]] = {}  # With the version of the outputs.
        self._hosts: HostDirectory | None = None

    def hosts(self, state: MasterState) -> "HostDirectory":
        """Return the workers and the open maps of each host."""
        if self._hosts is None:
            from jobrunner.master.nearby_maps import HostDirectory  # A cluster on one host never needs it.

            self._hosts = HostDirectory()
        self._hosts.follow(state)
        return self._hosts

    def nearest(self, job: JobRecord, stage: Stage, partition: int) -> SessionId:
        """Return the worker with more than half of a task's input, or 0. That worker may be lost."""
        source = job.source(stage, partition)
        if source is None:
            return SessionId(0)
        if stage.reads_same_partition:
            return SessionId(source.owner[partition] if partition < len(source.owner) else 0)
        key = job.submit.job, source.spec.name
        version, holder = self._holders.get(key, (-1, SessionId(0)))
        if version != source.version:
            holder = _main_holder(source)
            self._holders[key] = source.version, holder
        return holder

    def keep_only(self, jobs: Container[JobId]) -> None:
        """Forget all other jobs."""
        self._holders = {key: known for key, known in self._holders.items() if key[0] in jobs}
        if self._hosts is not None:
            self._hosts.keep_only(jobs)


def _main_holder(source: Stage) -> SessionId:
    """Return the worker with more than half of the bytes of a stage's output, or 0."""
    held: dict[int, int] = {}
    if len(source.owner) <= _OUTPUTS_MAX:
        for owner, size in zip(source.owner, source.bytes, strict=True):
            held[owner] = held.get(owner, 0) + size
    most = max(held, key=lambda owner: (held[owner], owner), default=0)
    return SessionId(most if most and 2 * held[most] > sum(held.values()) else 0)
