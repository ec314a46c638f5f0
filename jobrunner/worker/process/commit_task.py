"""Commit tasks (set up, publish, retract and clean up a job's output) and path access checks. No user code runs here.

A worker that was presumed dead may repeat a commit task, even concurrently with another worker. The output committer
tolerates this.
"""

import errno
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec

from jobrunner.commit.committer import retract_job
from jobrunner.commit.directory.disk import PERMANENT_ERRORS
from jobrunner.commit.registry import committer_for
from jobrunner.data.storage.filesystem import InputChanged, check_unchanged, map_urls
from jobrunner.data.storage.mounts import ON_OVERLAY, is_on_overlay, may_hang, read_mounts
from jobrunner.data.storage.urls import is_local, is_object_store, local_path, scheme_of, shown_url
from jobrunner.engine.planner.plan import JobPlan, path_of_file
from jobrunner.engine.resume.stores import checkpoint_store
from jobrunner.engine.runtime import ipc
from jobrunner.engine.shipping.variables import stored_env
from jobrunner.protocol.secret_masking import mask_values, secret_values
from jobrunner.protocol.values import OUTPUT_PATH, DenialKind, TaskKind
from jobrunner.protocol.worker import CommitOutcome, CommitTaskResult, Denial, Start, Winners
from jobrunner.support.errors import CommitRefused, JobrunnerError, StagingGone, StorageFailed
from jobrunner.support.spec.plan_values import InputFile, is_external

_PROGRESS_S = 5.0
_ACCESS_VALID_S = 5.0

# Another worker may run as another user.
_HOST_SPECIFIC_ERRORS = (errno.EACCES, errno.EPERM, errno.EROFS)

# By job, until when the access check of its setup task is valid.
_access_valid_until: dict[str, float] = {}


def run_commit_task(run: ipc.ExecuteAttempt, plan: JobPlan) -> CommitTaskResult:
    """Run one commit task. Raises StorageFailed, CorruptData or OSError for retryable failures."""
    start = run.start
    committer = committer_for(plan)
    outcome = CommitOutcome.DONE
    detail = ""
    report = None

    try:
        if start.kind is TaskKind.SETUP:
            committer.set_up()
            _access_valid_until.clear()
            _access_valid_until[plan.job] = time.monotonic() + _ACCESS_VALID_S
        elif start.kind is TaskKind.PUBLISH:
            winners = msgspec.msgpack.decode(run.outputs[0].read(), type=Winners, strict=False)
            report = committer.publish(winners)
            _delete_checkpoint(plan)
        elif start.kind is TaskKind.RETRACT:
            outcome, report = retract_job(committer, plan)
        else:
            assert start.kind is TaskKind.CLEANUP, start.kind
            if not committer.clean_up():
                # The job's marker file is missing, so this host may not see its storage.
                committer.prove_access()
    except CommitRefused as error:
        if start.kind is TaskKind.PUBLISH and getattr(error.__cause__, "errno", None) in _HOST_SPECIFIC_ERRORS:
            raise StorageFailed(error.message, url=plan.output.url) from error
        outcome = CommitOutcome.REFUSED
        detail = mask_values(str(error), secret_values(plan.params, os.environ, env=stored_env(plan.large_blobs)))

    return CommitTaskResult(start.attempt, start.token, outcome, detail, report=report)


def _delete_checkpoint(plan: JobPlan) -> None:
    """Delete the work that a published job no longer needs. A failure is only logged, because the job has succeeded."""
    if plan.resume is not None and plan.resume.checkpoint:
        store = checkpoint_store(plan.resume.checkpoint)
        try:
            for lineage in store.superseded_by(plan.resume.lineage):
                store.delete(lineage)
        except (OSError, JobrunnerError) as error:
            print(f"jobrunner: cannot delete the checkpoint: {error}", file=sys.stderr)


class ProgressTicker:
    """A thread that reports progress periodically. Commit tasks can be long, and the committer has its own timeouts.

    All tasks of a slot share one thread, because starting a thread takes as long as a short task.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._progress: Callable[[], None] | None = None
        threading.Thread(target=self._tick, name="progress", daemon=True).start()

    @contextmanager
    def calling(self, progress: Callable[[], None]) -> Iterator[None]:
        """Call `progress` every few seconds until the context exits."""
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


# Slots check that this host can access a job's paths, before an attempt and after a failure.
#
# Path 0 is the output, and path N is `plan.input_paths[N - 1]`. The committer verifies access to the output. For an
# input, one file must have the size and version that the submitter saw, since a file of the same name may be stale.

# A mount that is unresponsive for this long is treated as missing.
MOUNT_TIMEOUT_S = 20.0

# Not access errors: the storage would be full for any worker.
_NO_SPACE_ERRORS = (errno.ENOSPC, errno.EDQUOT)

# These stores already retry each request.
_SCHEMES_CHECKED_ONCE = ("file", "s3", "gs", "abfs")

# Path number, a URL under it, and a function that raises on failure.
_Check = tuple[int, str, Callable[[], None]]


def check_paths(start: Start, plan: JobPlan) -> tuple[Denial, ...]:
    """Return the paths among `start.check` that this host cannot access."""
    # Bit N is set if path N must be checked.
    path_mask = start.check
    checks = [_input_check(number, file) for number, file in enumerate(plan.path_files, 1) if path_mask >> number & 1]
    if path_mask >> OUTPUT_PATH & 1:
        # Setup and cleanup verify access themselves, and a recent verification on an object store is still valid.
        is_recent = time.monotonic() < _access_valid_until.get(plan.job, 0)
        is_verified = is_object_store(plan.output.url) and (
            start.kind in (TaskKind.SETUP, TaskKind.CLEANUP) or is_recent
        )
        checks.append(_output_check(plan, thorough=False, is_verified=is_verified))
    return _run_checks(checks, plan)


def explain_failure(start: Start, plan: JobPlan, error: BaseException) -> tuple[Denial, ...]:
    """Return the paths of a failed attempt that this host cannot access. If there are none, the task is at fault."""
    stage = plan.find_stage(start.attempt.stage)
    inputs = dict[int, InputFile]()
    # A plan with a `listing` omits its splits. The task's own split is read separately, which may have failed.
    is_split_known = plan.listing is None or plan.own_split is not None
    if is_split_known and (split := plan.split_for(start.attempt)):
        numbered = zip(split.file_numbers, split.files, strict=True)
        inputs = {number: file for number, file in numbered if is_external(file)}
    if isinstance(error, InputChanged):
        changed = [file for file in inputs if inputs[file].url == error.fields["url"]]
        return tuple(_denial(path_of_file(plan.input_paths, file), error) for file in changed[:1])
    candidates = list(inputs)
    if isinstance(error, OSError) and error.filename:
        candidates = [file for file in inputs if inputs[file].url.endswith(str(error.filename))] or candidates
    checks = [_input_check(path_of_file(plan.input_paths, file), inputs[file]) for file in candidates[:1]]
    if stage is None or stage.final:
        checks.append(_output_check(plan, thorough=True))  # Also tests the staging directory and remote stores.
    return _run_checks(checks, plan)


def _output_check(plan: JobPlan, *, thorough: bool, is_verified: bool = False) -> _Check:
    def check() -> None:
        committer = committer_for(plan)
        if not is_verified:
            committer.prove_access()
        if not plan.output.is_on_overlay and is_on_overlay(plan.output.url):
            raise StagingGone(f"{plan.output.url} {ON_OVERLAY}", url=plan.output.url)
        committer.check_writable(thorough=thorough)

    return OUTPUT_PATH, plan.output.url, check


def _input_check(path: int, file: InputFile) -> _Check:
    def check() -> None:
        check_unchanged(file)
        if is_local(file.url):
            os.close(os.open(local_path(file.url), os.O_RDONLY))

    return path, file.url, check


def _run_checks(checks: list[_Check], plan: JobPlan) -> tuple[Denial, ...]:
    """Run the checks, using threads for network mounts because a system call on a dead mount never returns.

    The other checks need no deadline, because requests to stores have their own timeouts.
    """
    results: dict[int, Denial | None] = {}

    def run(path_check: _Check) -> None:
        path, url, check = path_check
        tries = 1 if scheme_of(url) in _SCHEMES_CHECKED_ONCE else plan.output_settings.publish_attempts_max
        results[path] = _check_with_retries(path, check, tries, plan.output_settings.retry_ms / 1000)

    mounts = read_mounts()
    on_mounts = {
        path: (path, url, check) for path, url, check in checks if is_local(url) and may_hang(local_path(url), mounts)
    }
    threads = [threading.Thread(target=run, args=(check,), name="access", daemon=True) for check in on_mounts.values()]
    deadline = time.monotonic() + MOUNT_TIMEOUT_S
    for thread in threads:
        thread.start()
    other_checks = [(path, url, check) for path, url, check in checks if path not in on_mounts]
    list(map_urls(run, other_checks, urls=[url for _, url, _ in other_checks]))
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    timeout_denials = {
        path: Denial(path, DenialKind.TEMPORARY, f"{url}: no response for {MOUNT_TIMEOUT_S:g} s")
        for path, url, _ in checks
    }
    return tuple(denial for _, denial in sorted((timeout_denials | results).items()) if denial is not None)


def _check_with_retries(path: int, check: Callable[[], None], tries: int, pause_s: float) -> Denial | None:
    while True:
        try:
            check()
            return None
        except Exception as error:
            # Each storage library raises its own exception types.
            if isinstance(error, OSError) and error.errno in _NO_SPACE_ERRORS:
                return None
            denial = _denial(path, error)
            tries -= 1
            if denial.kind is not DenialKind.TEMPORARY or not tries:
                return denial
        time.sleep(pause_s)


def _denial(path: int, error: Exception) -> Denial:
    if isinstance(error, InputChanged):
        kind = DenialKind.MISSING if error.fields["is_missing"] else DenialKind.CHANGED
        return Denial(path, kind, error.fields["how"])
    text = str(error)
    is_definite = isinstance(error, JobrunnerError | FileNotFoundError | PermissionError)
    if isinstance(error, OSError):
        if error.filename and error.strerror:
            text = f"{error.filename}: {error.strerror}"
        is_definite |= error.errno in PERMANENT_ERRORS - {errno.EIO}
    reason = shown_url(" ".join(text.split())).encode(errors="backslashreplace").decode()
    return Denial(path, DenialKind.DEFINITE if is_definite else DenialKind.TEMPORARY, reason)
