"""A cluster with failpoints and an input, which the tests of one module share. Each test runs its own word count."""

import itertools
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from jobrunner.client.job import Job
from jobrunner.client.remote.handle import JobHandle
from jobrunner.protocol.status import JobStatus
from jobrunner.support.ids import JobId
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import SETTINGS, Text, check_output, cluster_for, make_text
from tests.support.clusters.crash_faults import ENDED, Faults, make_ready
from tests.support.jobs.crash_jobs import slow_reduce, wordcount


@dataclass
class Testbed:
    """Jobs with local paths. A subclass moves their input and output to a store."""

    __test__ = False
    cluster: LocalCluster
    faults: Faults
    text: Text
    root: Path
    gates: dict[JobId, Path] = field(default_factory=dict)
    cases: Iterator[int] = field(default_factory=itertools.count)

    @classmethod
    @contextmanager
    def running(
        cls,
        root: Path,
        settings: Mapping[str, object] = SETTINGS,
        *,
        files: int = 2,
        lines: int = 50,
        **options: object,
    ) -> Iterator[Self]:
        """Start a cluster in `root`, with the `options` of LocalCluster."""
        faults = Faults(root / "faults")
        text = make_text(root / "in", files=files, lines=lines)
        with cluster_for(root, settings, env=faults.env, **options) as cluster:
            yield cls(cluster, faults, text, root)

    def ready(self, *, workers: int | None = None) -> Self:
        """Undo the previous test's faults. With `workers`, wait only for that many of them."""
        self.faults.clear()
        make_ready(self.cluster, workers=workers)
        return self

    # --- storage -----------------------------------------------------------------------------------------------------

    def new_output(self) -> Any:
        """Return an output path in a fresh directory."""
        directory = self.root / f"case-{next(self.cases)}"
        directory.mkdir()
        return directory / "out"

    def urls(self, output: Any) -> tuple[str, str]:
        """Return the URLs of the input and of this output."""
        return str(self.text.directory), str(output)

    def check_output(self, status: JobStatus) -> None:
        """Assert that the output is correct and complete, with no leftovers."""
        check_output(self.cluster, status, self.text)

    # --- jobs --------------------------------------------------------------------------------------------------------

    def submit(self, output: Any = None, *, replace: bool = False, job: Job = wordcount, **options: Any) -> JobHandle:
        input_url, output_url = self.urls(output or self.new_output())
        options = {"reducers": 3, "mode": "overwrite" if replace else "error"} | options
        return self.cluster.client.submit(job, input=[input_url], output=output_url, **options)

    def submit_armed(self, point: str, action: str) -> JobHandle:
        """Arm the failpoint `point` and submit a job that will reach it."""
        replace = point == "commit.replace.moved"
        output = self.new_output()
        if replace:
            self.submit(output).ended(120, cleanup=True)
        self.faults.arm(point, action)
        return self.submit(output, replace=replace)

    def submit_slow(self, *, map_s: float = 0.0, reduce_s: float = 0.0, gate: str = "") -> JobHandle:
        """Submit maps of 3 * map_s and 4 reduces of 3 * reduce_s in total. Stage `gate` blocks until `open_gate`."""
        output = self.new_output()
        params: dict[str, object] = {"map_s": map_s, "reduce_s": reduce_s}
        if gate:
            params[f"{gate}_gate"] = str(output.with_name("gate"))
        handle = self.submit(output, job=slow_reduce, reducers=4, params=params)
        self.gates[handle.id] = output.with_name("gate")
        return handle

    def submit_until(self, stage: str, *, map_s: float = 0.0, reduce_s: float = 0.0, gate: str = "reduce") -> JobHandle:
        """Submit a job and wait until `stage` is running. The job cannot finish before `open_gate`."""
        handle = self.submit_slow(map_s=map_s, reduce_s=reduce_s, gate=gate)
        wait_until(lambda: has_started(handle.status(), stage), what=f"the start of {stage}")
        return handle

    def open_gate(self, handle: JobHandle) -> None:
        self.gates[handle.id].touch()

    def check(self, handle: JobHandle) -> JobStatus:
        """Let a job finish, and check its output."""
        if handle.id in self.gates:
            self.open_gate(handle)
        status = handle.ended(240, cleanup=True)
        self.check_output(status)
        return status


def has_started(status: JobStatus, stage: str) -> bool:
    """Return whether the stage has started attempts and the job has not ended."""
    assert status.state not in ENDED, f"the job ended before the fault was injected: {status}"
    return any(each.running or each.done for each in status.stages if each.name == stage)


def assert_nothing_was_redone(status: JobStatus) -> None:
    """Assert that each task had exactly one attempt."""
    for stage in status.stages:
        assert stage.attempts["started"] == stage.tasks, f"{stage.name}: {stage.attempts} for {stage.tasks} tasks"
