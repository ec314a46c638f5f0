"""The temporary directory of one `jobrunner run`. If the run is killed, the next run deletes it.

Every process of a run holds a lock on the directory for its lifetime. The `temporary` file marks the directory as
disposable once the lock is free. A failed run deletes that file to keep its directory.

Finished work (task output that a resumed run can reuse) is hard-linked into the user's cache. If the cache is on
another file system, the work stays in this directory, and moves to the cache only if the job does not commit.

`temporary` also records the run's job and output. All of the job's masters ran in this directory, so a free lock proves
that the job is dead and its staged files can be deleted.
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

from jobrunner.data.storage.temporary import temporary_name
from jobrunner.data.storage.urls import is_local
from jobrunner.engine.resume.retention import FINISHED, cache_store, create_cache, move_to_cache, prune
from jobrunner.protocol.host import same_pid_space, this_host
from jobrunner.protocol.values import HostInfo
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import ResumeSection
from jobrunner.support.system.files import remove_tree, write_atomically
from jobrunner.support.system.portability import process_alive

PREFIX = "jobrunner-"
_RESULT_PREFIX = f"{PREFIX}result-"
TEMPORARY = "temporary"
_EXIT_TIMEOUT_S = 10.0  # A killed run's processes briefly outlive the command.
_POLL_S = 0.05
# How long to keep the record of a killed job on an object store, so that a later run to the same output can clean up.
_RECORD_KEPT_S = 30 * 86_400


class RunJob(msgspec.Struct, frozen=True):
    """A run's job. `output` is canonical."""

    job: JobId
    output: str
    host: HostInfo
    pid: int  # The command's pid.


def lock_directory(path: Path) -> int:
    """Lock the directory for this process and its children. Return the descriptor, which the caller must close."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    with contextlib.suppress(OSError):  # On a file system without locks, no directory is ever deleted.
        fcntl.flock(descriptor, fcntl.LOCK_SH)
    return descriptor


def mark_temporary(path: Path) -> None:
    """Allow later runs to delete the directory once no process holds it."""
    (path / TEMPORARY).touch(mode=0o600)


def record_job(path: Path, job: JobId, output: str) -> None:
    """Record a temporary directory's job before it is submitted."""
    data = msgspec.json.encode(RunJob(job=job, output=output, host=this_host(), pid=os.getpid()))
    with contextlib.suppress(OSError):  # Without the record, the next run only reports the job's files.
        write_atomically(str(path / TEMPORARY), data, sync_file=False, sync_name=False)


def job_of_run(path: Path) -> RunJob | None:
    """Return the record written by `record_job`, or None."""
    try:
        if path.lstat().st_uid != os.getuid():  # Any user can create a directory in /tmp.
            return None
        return msgspec.json.decode((path / TEMPORARY).read_bytes(), type=RunJob)
    except (OSError, msgspec.MsgspecError):
        return None


def forget_job(path: Path) -> None:
    """Clear the record of a run's job once its staged files have been handled."""
    with contextlib.suppress(OSError):
        os.truncate(path / TEMPORARY, 0)


def delete_if_no_job(path: Path) -> None:
    """Delete a temporary directory that records no job, and so holds nothing for a later run."""
    with contextlib.suppress(OSError):
        if not (path / TEMPORARY).stat().st_size:
            shutil.rmtree(path)


def mark_kept(path: Path) -> None:
    """Prevent later runs from deleting the directory."""
    (path / TEMPORARY).unlink(missing_ok=True)


def finished_work_directories(path: Path) -> tuple[str, ...]:
    """Return the directories in which a run's workers keep finished work (`AgentConfig.finished`)."""
    in_run = str(path / FINISHED)
    try:
        cache = create_cache()
    except OSError:
        return (in_run,)
    probe = os.path.join(cache, f".probe-{os.getpid()}")
    try:
        os.link(path / TEMPORARY, probe)  # Fails if the cache is on another file system.
    except OSError:
        return in_run, cache
    os.unlink(probe)
    return (cache,)


def save_finished_work(path: Path, limits: ResumeSection) -> None:
    """Move the finished work of a run that has ended to the user's cache, and apply the cache's limits."""
    move_to_cache(str(path / FINISHED), limits)
    for leftover in (path / FINISHED, *path.glob("worker-*/blocks/*")):  # Delete hard links before pruning.
        remove_tree(str(leftover))
    prune(cache_store().url, limits)


def save_killed_runs(limits: ResumeSection) -> None:
    for path in killed_runs():
        with _locked_if_killed(path) as is_killed:
            if is_killed:
                save_finished_work(path, limits)


def killed_runs(prefix: str = PREFIX) -> list[Path]:
    """Return the directories of this user's killed runs."""
    killed = []
    for path in sorted(Path(tempfile.gettempdir()).glob(f"{prefix}*")):
        with _locked_if_killed(path) as is_killed:
            if is_killed:
                killed.append(path)
    return killed


def killed_runs_of(output: str) -> Iterator[tuple[Path, RunJob]]:
    """Yield the directory and job of each killed run that wrote to `output`, waiting for any still exiting."""
    deadline = time.monotonic() + _EXIT_TIMEOUT_S
    for path in sorted(Path(tempfile.gettempdir()).glob(f"{PREFIX}*")):
        while (job := job_of_run(path)) is not None and job.output == output:
            with _locked_if_killed(path) as is_killed:
                if is_killed:
                    yield path, job
                    break
            is_exiting = same_pid_space(job.host) and not process_alive(job.pid)
            if not is_exiting or time.monotonic() > deadline:
                break
            time.sleep(_POLL_S)


def delete_killed_run(path: Path, *, keep_record: bool = False) -> bool:
    """Delete one of `killed_runs`, and its job's staged files for a local output, unless it is in use again.

    `keep_record` keeps the record of an object store job, which only a run with that store's credentials can clean up.
    Return False if any part of the directory remains.
    """
    with _locked_if_killed(path) as is_killed, contextlib.suppress(FileNotFoundError):
        if is_killed:
            move_to_cache(str(path / FINISHED), ResumeSection())
            for entry in path.iterdir():
                if entry.name != TEMPORARY:  # Deleted last, so that the next run can finish an interrupted cleanup.
                    remove_tree(str(entry))
            job = job_of_run(path)
            if job is not None and is_local(job.output):
                _discard_staged(job)
            elif job is not None and keep_record:
                age_s = time.time() - (path / TEMPORARY).stat().st_mtime
                if age_s < _RECORD_KEPT_S:
                    return False
            remove_tree(str(path))
    return not path.exists()


def _discard_staged(job: RunJob) -> None:
    from jobrunner.commit.registry import committer_at

    with contextlib.suppress(JobrunnerError, OSError):  # The next run to this output will report the files.
        committer_at(job.output).open_location(job.output).discard(job.job)


@contextlib.contextmanager
def _locked_if_killed(path: Path) -> Iterator[bool]:
    """Yield True if this is a killed run's directory, locking it against concurrent deletion."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except OSError:  # It belongs to another user, or is gone.
        yield False
        return
    try:
        yield _is_killed(descriptor) and not _ran_on_another_machine(path)
    finally:
        os.close(descriptor)


def _ran_on_another_machine(path: Path) -> bool:
    """Return whether the run was on another machine, whose locks may not be visible on a shared file system."""
    job = job_of_run(path)
    host = this_host()
    if job is None or (host.boot_id and job.host.boot_id == host.boot_id):
        return False
    return job.host.hostname != host.hostname


def _is_killed(descriptor: int) -> bool:
    try:
        if os.fstat(descriptor).st_uid != os.getuid():
            return False
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return stat.S_ISREG(os.stat(TEMPORARY, dir_fd=descriptor, follow_symlinks=False).st_mode)
    except OSError:  # The directory is locked or has no `temporary` file.
        return False


def is_temporary_output(url: str) -> bool:
    """Return whether `url` is a temporary output, either on a cluster or from a `temporary_output` that is open."""
    return bool(temporary_name(url)) or os.path.exists(os.path.join(os.path.dirname(url), TEMPORARY))


@contextlib.contextmanager
def temporary_output() -> Iterator[str]:
    """Yield a temporary output directory for a job whose result is printed or collected."""
    with locked_temporary_directory() as directory:
        yield os.path.join(directory, "out")


@cache
def _delete_killed_results() -> None:
    """Delete the temporary outputs of killed processes, once per process.

    Embedded clusters do this too, but inline runs have no cluster.
    """
    for path in killed_runs(_RESULT_PREFIX):
        delete_killed_run(path)


@contextlib.contextmanager
def locked_temporary_directory() -> Iterator[Path]:
    """Yield a temporary directory, which a later run deletes if this process is killed."""
    _delete_killed_results()
    directory = Path(tempfile.mkdtemp(prefix=_RESULT_PREFIX))
    lock = lock_directory(directory)
    try:
        mark_temporary(directory)
        yield directory
    finally:
        remove_tree(str(directory))
        os.close(lock)
