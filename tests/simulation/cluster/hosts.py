"""Multi-host faults: per-worker views of storage, one-way link failures, and tasks that kill their worker.

These faults persist after the others are healed, so jobs must terminate despite them. The real commit steps run, on
in-memory disks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from random import Random
from typing import TYPE_CHECKING, Any
from zlib import crc32

from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.manifest import decode_manifest
from jobrunner.data.formats.textual.text import Text
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.protocol.values import OUTPUT_PATH, DenialKind
from jobrunner.protocol.worker import Denial, Winners
from jobrunner.support.errors import CommitRefused, StagingGone
from jobrunner.support.ids import AttemptId, JobId, Token
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.plan_values import CommitPlan, OutputPlan
from tests.simulation.cluster.faults import ControlFaults
from tests.simulation.cluster.outputs import Outputs
from tests.simulation.consensus.history import Broken
from tests.simulation.consensus.world import MS
from tests.support.commits.disk import CommitDisk, Node

if TYPE_CHECKING:
    from tests.simulation.cluster.world import ControlWorld


class Hosts:
    """Each worker's storage and connectivity. Worker 0 has no lasting faults, because some jobs fit only there."""

    def __init__(self, world: ControlWorld, seed: int, faults: ControlFaults) -> None:
        self._world, self._seed, self._faults = world, seed, faults
        self.rng = Random(f"hosts {seed}")
        self._outages: dict[str, int] = {}  # Number of overlapping mount outages per worker.
        self.hindered: dict[JobId, set[str]] = {}  # Workers on which each job hit a missing path or link.

    def _is_drawn(self, share: float, *what: object) -> bool:
        return crc32(repr((self._seed, what)).encode()) % 1000 < 1000 * share

    def has_mount(self, worker: str) -> bool:
        is_missing = worker != "w0" and self._is_drawn(self._faults.missing_mounts, "mount", worker)
        return not (is_missing or self._outages.get(worker))

    def unmount(self, worker: str, duration_us: int) -> None:
        self._outages[worker] = self._outages.get(worker, 0) + 1
        self._world.mark("mount lost")
        self._world.at(duration_us, lambda: self._outages.update({worker: self._outages[worker] - 1}))

    def sees_split(self, worker: str, job: JobId, partition: int) -> bool:
        hosts = self._world.job(job).hosts(partition)
        if any(host.is_private for host in hosts):
            return worker == hosts[0].name
        return worker == "w0" or not self._is_drawn(self._faults.missing_inputs, "input", worker, job, partition)

    def reaches(self, reader: str, source: str) -> bool:
        return not (
            self._is_drawn(self._faults.closed_ports, "port", source)
            or self._is_drawn(self._faults.broken_links, "link", reader, source)
        )

    def is_deadly(self, attempt: AttemptId) -> bool:
        """Return whether a task kills each worker that runs it."""
        job = self._world.job(attempt.job)
        stage = job.stages[crc32(job.id.encode()) // 7 % len(job.stages)].name
        return (attempt.stage, attempt.partition) == (stage, 0) and self._is_drawn(self._faults.deadly, job.id)

    def denials(self, worker: str, job: JobId, paths: int) -> tuple[Denial, ...]:
        """Check paths as a slot does. Each split is a separate input path."""
        maps = range(self._world.job(job).maps)
        found = [Denial(n + 1, DenialKind.MISSING, "is gone") for n in maps
                 if paths >> n + 1 & 1 and not self.sees_split(worker, job, n)]  # fmt: skip
        if paths >> OUTPUT_PATH & 1 and not self._world.outputs.at(worker).has_access(job):
            found.append(Denial(OUTPUT_PATH, DenialKind.DEFINITE, "is not mounted"))
        if found:
            self.hinder(job, worker)
            self._world.mark("path denied")
        return tuple(found)

    def hinder(self, job: JobId, *workers: str) -> None:
        self.hindered.setdefault(job, set()).update(workers)


class _Interrupted(BaseException):
    """Interrupts a publisher before its last rename."""


class _HostDisk:
    """The disk at the output's mount point, as one host sees it. The mount may disappear between two operations."""

    must_verify = False

    def __init__(self, current: Callable[[], CommitDisk], stop_before: str) -> None:
        self._current, self._stop_before = current, stop_before

    def rename(self, source: str, target: str) -> None:
        if target == self._stop_before:
            raise _Interrupted
        self._current().rename(source, target)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._current(), name)


class DiskOutputs(Outputs):
    """Runs the real commit steps, and checks after each that the newest output of each path still exists."""

    def __init__(self, world: ControlWorld, outage_share: float) -> None:
        super().__init__(world.control.newest.get, world.mark)
        self._world, self._outage_share = world, outage_share
        self._shared, self._local = CommitDisk(), dict[str, CommitDisk]()
        self._worker = ""
        self._operations_left = -1  # Until the mount disappears mid-step.

    def at(self, worker: str) -> DiskOutputs:
        self._worker = worker
        return self

    def _disk(self) -> CommitDisk:
        hosts = self._world.hosts
        self._operations_left -= 1
        if self._operations_left == 0:
            hosts.unmount(self._worker, hosts.rng.randint(MS, 1_500 * MS))
            self._mark("mount lost during a commit step")
        return self._shared if hosts.has_mount(self._worker) else self._local.setdefault(self._worker, CommitDisk())

    def _committer(self, id: JobId, disk: Any = None, *, stop_before: str = "") -> DirectoryCommitter:
        job = self._world.job(id)
        output = OutputPlan(job.output, "overwrite" if job.replace else "error", Text(), "")
        disk = disk or _HostDisk(self._disk, stop_before)
        return DirectoryCommitter(
            CommitPlan(id, output, [], OutputSection(publish_attempts_max=3, retry_ms=1)),
            disk=disk,
            sleep=lambda seconds: None,
        )

    def _step(self, job: JobId, step: Callable[[], object]) -> str:
        """Run a commit step. Raises StorageFailed, or another error that fails an attempt."""
        rng = self._world.hosts.rng
        is_struck = self._world.faults.unmounts and rng.random() < self._outage_share
        self._operations_left = rng.randint(1, 40) if is_struck else -1
        try:
            outcome = step()
        except CommitRefused:
            outcome = "refused"
        finally:
            self._operations_left = -1
            self._look(job)
        return outcome if isinstance(outcome, str) else "done"

    def _look(self, id: JobId) -> None:
        path = self._world.job(id).output
        if id not in self.published and self._job_at(path) == id:
            if self._decided(id) not in (JobPhase.COMMITTING, JobPhase.RETRACTING):
                raise Broken(f"{id}: published while {self._decided(id)}")
            parts = decode_manifest(self._shared.read(f"{path}/_SUCCESS"), where=path).all_parts
            self.published[id], self._at[path] = tuple(sorted((part.partition, part.token) for part in parts)), id
        newest = self._at.get(path)
        if newest is not None and self._job_at(path) != newest:
            if newest not in _jobs_below(self._shared.root):
                raise Broken(f"the output of {newest} at {path} is gone, but {id} has not replaced it")
            self._mark("output moved aside")

    def _job_at(self, path: str) -> JobId | None:
        with contextlib.suppress(FileNotFoundError):
            return decode_manifest(self._shared.read(f"{path}/_SUCCESS"), where=path).job
        return None

    def submit(self, job: JobId) -> None:
        self._committer(job, self._shared).write_sentinel()

    def has_access(self, job: JobId) -> bool:
        with contextlib.suppress(StagingGone):
            self._committer(job).prove_access()
            return True
        return False

    def set_up(self, job: JobId) -> str:
        return self._step(job, self._committer(job).set_up)

    def stage(self, attempt: AttemptId, token: Token) -> bool:
        with contextlib.suppress(StagingGone):
            with self._committer(attempt.job).open_attempt(attempt.partition, attempt.attempt, token) as files:
                files.create(f"part-{attempt.partition}").write(bytes(token))
                return bool(files.seal())
        return False

    def delete(self, attempt: AttemptId, token: Token) -> None:
        self._committer(attempt.job).discard_attempt(attempt.partition, attempt.attempt, token)

    def move_old(self, job: JobId, path: str, winners: Winners, *, replace: bool) -> str:
        with contextlib.suppress(_Interrupted):
            return self._step(job, lambda: self._committer(job, stop_before=path).publish(winners))
        return "done"

    def publish(self, job: JobId, path: str, winners: Winners) -> str:
        return self._step(job, lambda: self._committer(job).publish(winners))

    def retract(self, job: JobId) -> str:
        return self._step(job, self._committer(job).retract)

    def clean_up(self, job: JobId) -> str:
        committer = self._committer(job)
        return self._step(job, lambda: committer.clean_up() or committer.prove_access())

    def check_failed(self, job: JobId) -> None:
        path = self._world.job(job).output
        if self._job_at(path) != self._at.get(path):
            raise Broken(f"{job} ended unpublished, but the output of {self._at[path]} was not restored at {path}")

    def check_end(self) -> None:
        for path, job in self._at.items():
            if self._job_at(path) != job:
                raise Broken(f"the output of {job} is not at {path}")


def _jobs_below(node: Node) -> Iterator[JobId]:
    """Yield the job of each manifest in a tree."""
    for name, below in node.seen.items():
        if name == "_SUCCESS":
            yield decode_manifest(below.data, where=name).job
        yield from _jobs_below(below)
