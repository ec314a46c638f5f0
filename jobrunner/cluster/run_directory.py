"""The temporary directory of one `jobrunner run`. If the run is killed, the next run deletes it.

A marker file, `temporary`, holds the state of a `RunDirectory`:

    State   Marker      Entered by                      Once its processes are gone
    kept    absent      `create`, `mark_kept`           it stays, for example with the logs of a failure
    idle    empty       `mark_temporary`, `forget_job`  it may be deleted
    busy    a `RunJob`  `record_job`                    it may be deleted, and so may the job's staged files

Every process of a run holds a shared lock on the directory for its lifetime, and all of the job's masters are among
them. So whoever gets the exclusive lock has proven that the job is dead, and may clean up.

Finished work (task output that a resumed run can reuse) is hard-linked into the user's cache. If the cache is on
another file system, the work stays in this directory, and moves to the cache only if the job does not commit.
"""

import contextlib
import fcntl
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import msgspec

from jobrunner.data.storage.spill import spill_directory
from jobrunner.data.storage.temporary import temporary_name
from jobrunner.data.storage.urls import is_local
from jobrunner.engine.resume.retention import FINISHED, cache_store, create_cache, move_to_cache, prune
from jobrunner.protocol.host import same_pid_space, this_host
from jobrunner.protocol.values import HostInfo
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import ResumeSection
from jobrunner.support.system.files import remove_tree, write_atomically
from jobrunner.support.system.portability.process_info import process_alive

_PREFIX = "jobrunner-"
_RESULT_PREFIX = f"{_PREFIX}result-"
_MARKER = "temporary"

# A killed run's processes briefly outlive the command.
_EXIT_TIMEOUT_S = 10.0

_POLL_S = 0.05
# How long to keep the record of a killed job on an object store, so that a later run to the same output can clean up.
_RECORD_KEPT_S = 30 * 86_400

_open_outputs = set[str]()


class RunJob(msgspec.Struct, frozen=True):
    """A run's job. `output` is canonical."""

    job: JobId
    output: str
    host: HostInfo
    pid: int  # The command's pid.


class RunDirectory(msgspec.Struct, frozen=True):
    """The directory of one run. All of its state is on disk, so any process can make this object from the path."""

    path: Path

    @classmethod
    def create(cls, prefix: str = _PREFIX) -> "RunDirectory":
        """Create a directory, which other runs leave alone. Call `lock` before `mark_temporary`."""
        return cls(Path(tempfile.mkdtemp(prefix=prefix, dir=spill_directory())))

    @property
    def _marker(self) -> Path:
        return self.path / _MARKER

    def lock(self) -> int:
        """Lock the directory for this process and its children. Return the descriptor, which the caller must close."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)

        # On a file system without locks, no directory is ever deleted.
        with contextlib.suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_SH)
        return descriptor

    def mark_temporary(self) -> None:
        """Allow later runs to delete the directory once no process holds it."""
        self._marker.touch(mode=0o600)

    def record_job(self, job: JobId, output: str) -> None:
        """Record the job before it is submitted."""
        data = msgspec.json.encode(RunJob(job=job, output=output, host=this_host(), pid=os.getpid()))

        # Without the record, the next run only reports the job's files.
        with contextlib.suppress(OSError):
            write_atomically(str(self._marker), data, sync_file=False, sync_name=False)

    def recorded_job(self) -> RunJob | None:
        """Return the job of a busy directory, or None."""
        try:
            # Any user can create a directory in /tmp.
            if self.path.lstat().st_uid != os.getuid():
                return None
            return msgspec.json.decode(self._marker.read_bytes(), type=RunJob)
        except OSError, msgspec.MsgspecError:
            return None

    def forget_job(self) -> None:
        """Clear the record of the job once its staged files have been handled."""
        with contextlib.suppress(OSError):
            os.truncate(self._marker, 0)

    def mark_kept(self) -> None:
        """Prevent later runs from deleting the directory."""
        self._marker.unlink(missing_ok=True)

    def finished_work_directories(self) -> tuple[str, ...]:
        """Return the directories in which the run's workers keep finished work (`AgentConfig.finished`)."""
        in_run = str(self.path / FINISHED)
        try:
            in_cache = create_cache()
        except OSError:
            return (in_run,)

        # A link fails if the cache is on another file system.
        probe = os.path.join(in_cache, f".probe-{os.getpid()}")
        try:
            os.link(self._marker, probe)
        except OSError:
            return in_run, in_cache
        os.unlink(probe)
        return (in_cache,)

    def save_finished_work(self, limits: ResumeSection) -> None:
        """Move the finished work of a run that has ended to the user's cache, and apply the cache's limits."""
        move_to_cache(str(self.path / FINISHED), limits)

        # Delete hard links before pruning.
        for leftover in (self.path / FINISHED, *self.path.glob("worker-*/blocks/*")):
            remove_tree(str(leftover))
        prune(cache_store().url, limits)

    def delete_if_idle(self) -> None:
        """Delete the directory as its last process exits, unless it holds something for the user or a later run."""
        with contextlib.suppress(OSError):
            if not self._marker.stat().st_size:
                shutil.rmtree(self.path)

    def delete_if_killed(self, *, keep_record: bool = False) -> bool:
        """Delete a killed run's directory, and the staged files of a local output. Return whether it is gone.

        `keep_record` keeps the record of a job on an object store, for a later run that has the store's credentials.
        """
        with self.claim() as is_killed, contextlib.suppress(FileNotFoundError):
            if is_killed:
                self._delete(keep_record=keep_record)
        return not self.path.exists()

    def _delete(self, *, keep_record: bool) -> None:
        move_to_cache(str(self.path / FINISHED), ResumeSection())

        # The marker is deleted last, so that the next run can finish an interrupted cleanup.
        for entry in self.path.iterdir():
            if entry != self._marker:
                remove_tree(str(entry))

        job = self.recorded_job()
        if job is not None and is_local(job.output):
            _discard_staged(job)
        elif job is not None and keep_record:
            age_s = time.time() - self._marker.stat().st_mtime
            if age_s < _RECORD_KEPT_S:
                return
        remove_tree(str(self.path))

    @contextlib.contextmanager
    def claim(self) -> Iterator[bool]:
        """Yield whether the run was killed. If so, no other process can lock or delete the directory in the block."""
        try:
            descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        except OSError:
            # It belongs to another user, or is gone.
            yield False
            return

        try:
            yield _lock_if_abandoned(descriptor) and not self._ran_on_another_machine()
        finally:
            os.close(descriptor)

    def _ran_on_another_machine(self) -> bool:
        """Return whether the run was on another machine, whose locks may not be visible on a shared file system."""
        job = self.recorded_job()
        host = this_host()
        if job is None or (host.boot_id and job.host.boot_id == host.boot_id):
            return False
        return job.host.hostname != host.hostname


def _lock_if_abandoned(descriptor: int) -> bool:
    """Try to lock a directory exclusively, and return whether it is this user's, unused and not kept."""
    try:
        if os.fstat(descriptor).st_uid != os.getuid():
            return False
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return stat.S_ISREG(os.stat(_MARKER, dir_fd=descriptor, follow_symlinks=False).st_mode)
    except OSError:
        return False


def _discard_staged(job: RunJob) -> None:
    from jobrunner.commit.registry import committer_at

    # The next run to this output will report the files.
    with contextlib.suppress(JobrunnerError, OSError):
        committer_at(job.output).open_location(job.output).discard(job.job)


def _all_runs(prefix: str) -> list[RunDirectory]:
    # Earlier releases have used the usual directory even if it is in memory.
    parents = {spill_directory(), tempfile.gettempdir()}
    return [RunDirectory(path) for parent in sorted(parents) for path in sorted(Path(parent).glob(f"{prefix}*"))]


def killed_runs(prefix: str = _PREFIX) -> list[RunDirectory]:
    """Return the directories of this user's killed runs. They are not claimed, so they may come into use again."""
    killed = []
    for run in _all_runs(prefix):
        with run.claim() as is_killed:
            if is_killed:
                killed.append(run)
    return killed


def killed_runs_of(output: str) -> Iterator[tuple[RunDirectory, JobId]]:
    """Claim and yield each killed run that wrote to `output`, with its job. Wait for any that is still exiting."""
    deadline = time.monotonic() + _EXIT_TIMEOUT_S
    for run in _all_runs(_PREFIX):
        while (record := run.recorded_job()) is not None and record.output == output:
            with run.claim() as is_killed:
                if is_killed:
                    yield run, record.job
                    break

            is_exiting = same_pid_space(record.host) and not process_alive(record.pid)
            if not is_exiting or time.monotonic() > deadline:
                break
            time.sleep(_POLL_S)


def save_killed_runs(limits: ResumeSection) -> None:
    """Move the finished work of all killed runs to the user's cache."""
    for run in _all_runs(_PREFIX):
        with run.claim() as is_killed:
            if is_killed:
                run.save_finished_work(limits)


def is_temporary_output(url: str) -> bool:
    """Return whether `url` is a temporary output, either on a cluster or from a `temporary_output` that is open."""
    return bool(temporary_name(url)) or os.path.exists(os.path.join(os.path.dirname(url), _MARKER))


def is_own_temporary_output(url: str) -> bool:
    """Return whether `url` is from a `temporary_output` that this process has open."""
    return url in _open_outputs


@contextlib.contextmanager
def temporary_output() -> Iterator[str]:
    """Yield a temporary output directory for a job whose result is printed or collected."""
    with locked_temporary_directory() as directory:
        url = os.path.join(directory, "out")
        _open_outputs.add(url)
        try:
            yield url
        finally:
            _open_outputs.remove(url)


@cache
def _delete_killed_results() -> None:
    """Delete the temporary outputs of killed processes, once per process.

    Embedded clusters do this too, but inline runs have no cluster.
    """
    for run in killed_runs(_RESULT_PREFIX):
        run.delete_if_killed(keep_record=True)


@contextlib.contextmanager
def locked_temporary_directory(writer: tuple[JobId, str] | None = None) -> Iterator[Path]:
    """Yield a temporary directory, which a later run deletes if this process is killed.

    That run also deletes the staged files of `writer`: a job of this process, and its output.
    """
    _delete_killed_results()

    run = RunDirectory.create(_RESULT_PREFIX)
    lock = run.lock()
    try:
        run.mark_temporary()
        if writer is not None:
            run.record_job(*writer)
        yield run.path
    finally:
        remove_tree(str(run.path))
        os.close(lock)
