"""The workers that must not run some tasks of one job. This is data: access.py has the rules that change it.

A task needs paths, and may need the network:

    task                            paths                       network
    map that reads the job's input  the inputs of its split
    task that reads map output                                  reaches all workers that store map output
    task that stores map output                                 is reachable
    final task, commit task         the output

A path that no worker has confirmed counts as needed by every task. So no work starts on a job that cannot finish.
"""

from itertools import islice

import msgspec

from jobrunner.ids import AttemptId, SessionId
from jobrunner.locks.worker_sessions import WorkerSession
from jobrunner.protocol.worker import Denial

LISTED_MAX = 100  # Workers in a status, and workers that a job remembers after its end or after their loss.
SOURCES_MAX = 16  # A worker that cannot reach more workers than this is cut off, whichever they are.


class Requirement(msgspec.Struct, frozen=True):
    """What a task needs of its worker. `paths` is a bit mask (see OUTPUT_PATH)."""

    paths: int
    fetches: bool = False
    serves: bool = False


class DeniedWorker(msgspec.Struct, array_like=True):
    """A worker with the paths that it cannot access, and the attempt that has last reported one."""

    session: WorkerSession
    attempt: AttemptId
    denials: dict[int, Denial] = {}
    paths: int = 0  # The keys of `denials` as a bit mask.
    may_retry: bool = False  # The worker gets tasks again, and checks the paths before them.


class CutOffWorker(msgspec.Struct, array_like=True):
    """A worker with the workers whose map output it could not fetch."""

    session: WorkerSession
    sources: list[WorkerSession] = []


class Exclusions(msgspec.Struct, array_like=True):
    """While the job is active, `denied`, `cut_off` and `unreachable` have only live sessions."""

    denied: dict[SessionId, DeniedWorker] = {}
    confirmed: int = 0  # Paths that a worker in `denied` could access.
    # Directories of workers that the job has lost, with the paths that they could not access. They may come back.
    absent: dict[str, int] = {}
    cut_off: dict[SessionId, CutOffWorker] = {}
    unreachable: list[SessionId] = []  # Sources in `cut_off` that store no map output, so their readers can go on.
    network_retries: int = 0

    @property
    def has_any(self) -> bool:
        return bool(self.denied or self.cut_off)

    def allows(self, session: SessionId, needed: Requirement, *, with_retries: bool = True) -> bool:
        """Return whether a worker may run a task. `with_retries`: also if it has to check its paths again first."""
        worker = self.denied.get(session)
        if worker is not None and worker.paths & needed.paths and not (with_retries and worker.may_retry):
            return False
        if needed.serves and session in self.unreachable:
            return False
        reader = self.cut_off.get(session) if needed.fetches else None
        if reader is None:
            return True
        return len(reader.sources) <= SOURCES_MAX and all(source.id in self.unreachable for source in reader.sources)

    def barred(self, needed: Requirement) -> set[SessionId]:
        """Return the workers that must not get a task now."""
        return {id for id in (*self.denied, *self.cut_off, *self.unreachable) if not self.allows(id, needed)}

    def trimmed(self) -> "Exclusions":
        """Return what the status of an ended job shows."""
        denied, cut_off = dict(islice(self.denied.items(), LISTED_MAX)), dict(islice(self.cut_off.items(), LISTED_MAX))
        sources = {source.id for reader in cut_off.values() for source in reader.sources}
        return Exclusions(denied, cut_off=cut_off, unreachable=[id for id in self.unreachable if id in sources])
