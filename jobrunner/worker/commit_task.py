"""Runs commit tasks: set up, publish, retract and clean up a job's output. They run no user code.

A worker that was thought dead may repeat a commit task, even while another worker runs it. The output committer allows
this.
"""

import errno
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec

from jobrunner.commit.committer import committer_for
from jobrunner.errors import CommitRefused, StorageFailed
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import CommitTaskDone, Winners
from jobrunner.worker import ipc

_PROGRESS_S = 5.0
_OF_THIS_HOST = (errno.EACCES, errno.EPERM, errno.EROFS)  # Another worker may run as another user.


def run_commit_task(run: ipc.ExecuteAttempt, plan: JobPlan) -> CommitTaskDone:
    """Run one commit task. Raises StorageFailed, CorruptData or OSError if it may succeed when it is tried again."""
    start = run.start
    committer = committer_for(plan)
    outcome, detail = "done", ""
    try:
        if start.kind is TaskKind.SETUP:
            committer.set_up()
        elif start.kind is TaskKind.PUBLISH:
            committer.publish(msgspec.msgpack.decode(run.outputs.read(), type=Winners, strict=False))
        elif start.kind is TaskKind.RETRACT:
            outcome = committer.retract()
        else:
            assert start.kind is TaskKind.CLEANUP, start.kind
            if not committer.clean_up() and plan.output.has_sentinel:
                committer.prove_access()
    except CommitRefused as error:
        if start.kind is TaskKind.PUBLISH and getattr(error.__cause__, "errno", None) in _OF_THIS_HOST:
            raise StorageFailed(error.message, url=plan.output.url) from error
        outcome, detail = "refused", str(error)
    return CommitTaskDone(start.attempt, start.token, outcome, detail)


class ProgressTicker:
    """Reports progress all the time. A commit task may work long on many files, and the committer has its own limits.

    One thread serves all tasks of a slot: to start one takes as long as a short task.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._progress: Callable[[], None] | None = None
        threading.Thread(target=self._tick, name="progress", daemon=True).start()

    @contextmanager
    def calling(self, progress: Callable[[], None]) -> Iterator[None]:
        """Call `progress` every few seconds, and never after the context has ended."""
        self._progress = progress
        try:
            yield
        finally:
            with self._lock:
                self._progress = None

    def _tick(self) -> None:
        while True:
            time.sleep(_PROGRESS_S)
            with self._lock:
                if self._progress is not None:
                    self._progress()
