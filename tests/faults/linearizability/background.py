"""Background workloads for the chaos test: jobs with verified outputs, and a watch that must miss no change."""

import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from jobrunner import Client, ClusterUnavailable
from jobrunner.commit.reader import verify_output
from jobrunner.protocol.client import JobState
from jobrunner.protocol.locks import KeyChange
from tests.faults.linearizability.history import KEYS, History
from tests.support.clusters.crash_cluster import Text, check_no_temporary_files, read_counts
from tests.support.jobs.crash_jobs import slow_reduce

T = TypeVar("T")

_JOB_S = 120.0
_LAST_KEY = "the last key"


class _Background(threading.Thread):
    """A stoppable thread whose exception is re-raised by `finish`."""

    def __init__(self, name: str, work: Callable[[], None]) -> None:
        super().__init__(name=name, daemon=True)
        self.stopping = threading.Event()
        self._work = work
        self._error: BaseException | None = None

    def run(self) -> None:
        try:
            self._work()
        except BaseException as error:
            self._error = error

    def finish(self, timeout_s: float) -> None:
        self.stopping.set()
        self.join(timeout_s)
        if self._error is not None:
            raise self._error
        assert not self.is_alive(), f"{self.name} did not stop"


class Jobs:
    """Sequential word count jobs, each resubmitted under the same id until it is accepted."""

    def __init__(self, cluster: Path, text: Text, root: Path) -> None:
        self._cluster = cluster
        self._text = text
        self._root = root
        self._done = 0
        self._thread = _Background("jobs", self._run)
        self.start = self._thread.start

    def end(self) -> int:
        """Wait for the running job to finish, and return the number of verified jobs."""
        self._thread.finish(_JOB_S)
        return self._done

    def _run(self) -> None:
        with Client.from_dir(self._cluster) as client:
            while not self._thread.stopping.is_set():
                output = self._root / f"out-{self._done}" / "out"
                output.parent.mkdir()
                params = {"map_s": 0.2, "reduce_s": 0.2}
                job_id = str(uuid.uuid4())
                handle = _with_retries(
                    lambda output=output, job_id=job_id, params=params: client.submit(  # type: ignore[misc]
                        slow_reduce, input=[self._text.directory], output=output, reducers=3, params=params,
                        job_id=job_id,
                    )
                )  # fmt: skip
                status = _with_retries(lambda handle=handle: handle.ended(_JOB_S, cleanup=True))  # type: ignore[misc]
                assert status.state == JobState.COMMITTED, status
                assert read_counts(output) == self._text.counts
                report = verify_output(str(output))
                assert report.ok, report.problems
                check_no_temporary_files(output)
                self._done += 1


def _with_retries(work: Callable[[], T]) -> T:
    deadline = time.monotonic() + _JOB_S
    while True:
        try:
            return work()
        except ClusterUnavailable:
            if time.monotonic() > deadline:
                raise


class Watch:
    """A watch that reads every change from the first revision on, across leader changes."""

    def __init__(self, cluster: Path) -> None:
        self._cluster = cluster
        self._changes: list[KeyChange] = []
        self._thread = _Background("watch", self._run)
        self.start = self._thread.start

    def _run(self) -> None:
        with Client.from_dir(self._cluster) as client:
            while True:
                after = self._changes[-1].revision + 1 if self._changes else 1
                try:
                    for change in client.kv.watch("", revision=after):
                        self._changes.append(change)
                        if change.key == _LAST_KEY:
                            return
                except ClusterUnavailable:
                    # Each revision is a single change here, so none is split.
                    continue

    def end(self, history: Path) -> None:
        """Check that the watch saw every write exactly once and in order. Call this after all writers have stopped."""
        with Client.from_dir(self._cluster) as client:
            _with_retries(lambda: client.kv.put(_LAST_KEY, b""))
        self._thread.finish(60)
        revisions = [change.revision for change in self._changes]
        assert revisions == list(range(1, len(revisions) + 1)), "revisions have gaps or duplicates"
        told = {(change.key, change.revision): change.value for change in self._changes}
        written: set[tuple[str, bytes]] = set()
        for each in History(history).operations[KEYS]:
            value, revision = _written(each.kind, each.input, each.output)
            if value is not None and (revision is not None or each.is_open):
                written.add((each.key, value))
            if value is not None and revision is not None:
                assert told.get((each.key, revision)) == value, f"the watch missed {each}"
        for change in self._changes[:-1]:
            assert change.value is None or (change.key, change.value) in written, f"no client wrote {change}"


def _written(kind: str, given: Any, output: Any) -> tuple[bytes | None, int | None]:
    """Return the value that a request tried to write, and its revision if it succeeded."""
    if kind == "cas":
        return given[1].encode(), output
    if kind in ("put", "swap"):
        return given.encode(), output[2] if isinstance(output, tuple) else output
    return None, None
