"""A model of the shared file system, which tracks each job's staged, published and retracted output.

Commit steps are atomic here, since crashes within them are tested on the real code. This model checks who runs them and
when.
"""

from collections.abc import Callable

from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.protocol.worker import Winners
from jobrunner.support.ids import AttemptId, JobId, Token
from tests.simulation.consensus.history import Broken

Parts = tuple[tuple[int, int], ...]  # (partition, token) of each winner.


class Outputs:
    """The shared file system. `decided` returns a job's phase as of the latest entry applied by any master."""

    def __init__(self, decided: Callable[[JobId], JobPhase | None], mark: Callable[[str], None]) -> None:
        self._decided, self._mark = decided, mark
        self._at: dict[str, JobId] = {}  # The job whose output is at each path.
        self._aside: dict[JobId, tuple[str, JobId]] = {}  # The old output that each replacing job has moved aside.
        self._stages: set[JobId] = set()
        self._gone: set[JobId] = set()  # Jobs whose staging directory was permanently trashed.
        self._staged: set[tuple[JobId, int, int]] = set()
        self.published: dict[JobId, Parts] = {}

    def at(self, worker: str) -> "Outputs":
        """Return the file system as a worker sees it."""
        return self

    def submit(self, job: JobId) -> None:
        """Record that a job is about to be submitted."""

    def has_access(self, job: JobId) -> bool:
        return True

    def set_up(self, job: JobId) -> str:
        if job in self._gone:
            return "refused"
        self._stages.add(job)
        return "done"

    def stage(self, attempt: AttemptId, token: Token) -> bool:
        """Stage an attempt's files. Return False if the staging directory does not exist."""
        job, partition = attempt.job, attempt.partition
        if job not in self._stages:
            return False
        if (job, partition, token) in self._staged:
            raise Broken(f"{job}: partition {partition} is staged twice under token {token}")
        self._staged.add((job, partition, token))
        return True

    def delete(self, attempt: AttemptId, token: Token) -> None:
        self._staged.discard((attempt.job, attempt.partition, token))

    def move_old(self, job: JobId, path: str, winners: Winners, *, replace: bool) -> str:
        """Run the first step of a publication: clear the path of other jobs' output, or return "refused"."""
        there = self._at.get(path)
        if job in self.published or there is None or there == job or job not in self._stages:
            return "done"
        if not replace:
            return "refused"
        self._aside[job] = (path, self._at.pop(path))
        self._mark("output moved aside")
        return "done"

    def publish(self, job: JobId, path: str, winners: Winners) -> str:
        parts = tuple((winner.partition, int(winner.token)) for winner in winners.winners)
        if job in self.published:
            if parts != self.published[job]:
                raise Broken(f"{job}: {parts} is published over {self.published[job]}")
            return "done"
        if job not in self._stages:
            return "refused"
        if self._decided(job) not in (JobPhase.COMMITTING, JobPhase.RETRACTING):
            raise Broken(f"{job}: published while {self._decided(job)}")
        if path in self._at:
            raise Broken(f"{job}: published over the output of {self._at[path]}")
        missing = [part for part in parts if (job, *part) not in self._staged]
        if missing:
            raise Broken(f"{job}: the files of winners (partition, token) {missing} are gone")
        self.published[job], self._at[path] = parts, job
        return "done"

    def retract(self, job: JobId) -> str:
        self.clean_up(job)
        if job not in self.published and job in self._aside:
            path, old = self._aside.pop(job)
            if path in self._at:
                raise Broken(f"{job} restored {old} to {path}, which holds {self._at[path]}")
            self._at[path] = old
            self._mark("replaced output restored")
        return "published" if job in self.published else "withdrawn"

    def clean_up(self, job: JobId) -> str:
        self._gone.add(job)
        self._stages.discard(job)
        return "done"

    def check_failed(self, job: JobId) -> None:
        """Check a job that ended without publishing."""
        if job in self._aside:
            raise Broken(f"{job} ended unpublished, but the old output was not restored")

    def check_end(self) -> None:
        """Check that cleanup is complete, and that old output was moved aside only if it was replaced."""
        for job, (path, old) in self._aside.items():
            if job not in self.published:
                raise Broken(f"{job} was not published, but the output of {old} at {path} is gone")
