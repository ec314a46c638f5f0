"""JobHandle and JobResult: monitor a submitted job, read its output, or inspect its failure."""

import asyncio
import contextlib
import logging
import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from jobrunner.client.remote.cluster_connection import LONG_POLL_MS, OVERRUN_S, ClusterConnection, deadline_after
from jobrunner.client.remote.notebook import notebook_progress, output_html
from jobrunner.client.remote.visibility import wait_until_visible
from jobrunner.cluster.run_directory import is_temporary_output
from jobrunner.commit.open_output import open_output
from jobrunner.commit.reader import manifest_of
from jobrunner.commit.registry import committer_at
from jobrunner.data.storage.filesystem import open_input
from jobrunner.data.storage.options import DEFAULT_STORAGE, StorageOptions
from jobrunner.data.storage.urls import compression_of
from jobrunner.protocol.client import (
    NO_ACCESS_ERROR,
    AttemptInfo,
    AttemptList,
    GetAttempts,
    GetHistory,
    GetJob,
    JobState,
    KillJob,
    PrioritizeJob,
    WaitJob,
)
from jobrunner.protocol.operations import by_operation, names_for_reuse
from jobrunner.protocol.rerun import rerun_of
from jobrunner.protocol.run_report import RunReport, describe_no_op_run, with_cache_counts
from jobrunner.protocol.status import STORE_DELAY, JobHistory, JobStatus, trial_warning_of
from jobrunner.protocol.values import TaskKind, parse_priority
from jobrunner.support.encoding.terminal import escape_controls
from jobrunner.support.errors import (
    ClusterUnavailable,
    CorruptData,
    JobEnded,
    JobKilled,
    JobrunnerError,
    SpecError,
    TaskError,
)
from jobrunner.support.ids import JobId, RecordPosition, StageName, TaskId
from jobrunner.support.public_calls import NoPublicConstructor, private_constructor, public_methods
from jobrunner.support.spec.file_counts import bad_input_warnings
from jobrunner.support.spec.params import unread_warnings
from jobrunner.support.spelling import option

logger = logging.getLogger(__name__)

ENDED = frozenset({JobState.COMMITTED, JobState.FAILED, JobState.KILLED})

# The `Provenance.owners` of each job that this process has submitted, until it sees the job end.
temporary_inputs: dict[JobId, object] = {}

# How long to wait for a job's cleanup before checking whether a worker is still running it.
CLEAN_UP_S = 10.0

# Each lasts CLEAN_UP_S, so a running cleanup gets one hour.
_CLEAN_UP_INTERVALS_MAX = 360

_CLEAN_UP_ATTEMPTS_MAX = 2

# No job's status reaches this version, so WaitJob waits for the job to finish.
_UNREACHABLE_VERSION = (1 << 63) - 1

_SLOW_SETUP_S = 1.0
_WATCH_MS = 200  # Polling interval of `watch`.

# Longer records are truncated in error messages.
_RECORD_BYTES_MAX = 200


@dataclass(frozen=True, slots=True)
class JobResult:
    """The result of a committed job, returned by `Job.run`, `JobHandle.wait` and a dataset's `write` methods.

        result = job.run(input="books/", output="counts")
        for line in result.results():
            print(line)

    Use `jobrunner.open_output(result.output)` to read the output as pairs or as an Arrow table.

    Attributes:
        status: The final status of the job, with its stages and their timings.
    """

    status: JobStatus
    _storage: StorageOptions = field(default=DEFAULT_STORAGE, init=False, compare=False)

    def __repr__(self) -> str:
        return f"JobResult({self.id}, {self.status.state.value}, output={self.output!r})"

    def _repr_html_(self) -> str | None:
        """Render the first output rows as HTML for a notebook."""
        with self._storage.applied():
            return output_html(self.status)

    @property
    def id(self) -> JobId:
        """The id of this run, which `Client.job` and `jobrunner status` accept."""
        return self.status.id

    @property
    def output(self) -> str:
        """Path or URL of the output directory."""
        return self.status.output

    @property
    def report(self) -> RunReport:
        """The rows that the job has read and written, the table's version, and whether this run has committed."""
        assert self.status.report is not None
        return with_cache_counts(self.status.report, self.status.counters)

    @property
    def counters(self) -> dict[str, int]:
        """The job's final counter values, by name."""
        return dict(self.status.counters)

    def results(self) -> Iterator[str]:
        """Yield the output lines in part order, without line terminators.

        Raises SpecError for a binary format, and CorruptData if parts are missing or the output has been replaced.
        """
        with self._storage.applied():
            return output_lines(self.status)


@public_methods
class JobHandle(NoPublicConstructor):
    """A handle to a job on a running cluster.

        handle = client.submit(job, input="books/", output="counts")
        result = handle.wait()

    Use `client.job(ID)` to get a handle for a previously submitted job. The attribute `id` holds that id.
    """

    _created_by = "Client.submit() or Client.job()"

    def _initialize(self, connection: ClusterConnection, job: JobId, storage: StorageOptions) -> None:
        self.id = job
        self._storage = storage
        self._connection = connection
        self._has_waited_for_output = False
        self._shown_remedies = set[str]()
        self._commit_seen_at = math.inf

    def __repr__(self) -> str:
        return f"JobHandle({self.id})"

    def status(self, *, stale: bool = False) -> JobStatus:
        """Return the job's current state, stages, counters and error.

        With `stale`, any master may respond: the response may be out of date, but does not require a leader.
        Raises UnknownJob if the cluster has no record of the job.
        """
        status = self._connection.call(GetJob(self.id, stale), JobStatus)
        _release_inputs_if_ended(status)
        _delete_sentinel_if_no_access(status, self._storage)
        return status

    def wait(self, timeout: float | None = None) -> JobResult:
        """Wait for the job to finish and return its result.

        Args:
            timeout: Seconds to wait. None waits indefinitely. Without a leader, the wait may take three seconds more.

        Raises:
            TaskError: The job failed.
            JobKilled: The job was killed.
            TimeoutError: The job has not finished in time, or no leader has answered. The job is not stopped.
            ClusterUnavailable: No leader has answered for `limits.connect_timeout_ms`, and the timeout has not expired.
        """
        with notebook_progress(self._connection.ui_url) as on_status:
            status = wait_for_end(self, on_status, timeout)
        return self._result(status)

    async def _await_result(self) -> JobResult:
        """Wait as `wait` does, from another event loop."""
        status = await self._connection.run_async(self._final_status(math.inf))

        # These steps may read files, but do not need the masters.
        await asyncio.to_thread(self._check_output, status, math.inf)
        return await asyncio.to_thread(self._result, status)

    def _result(self, status: JobStatus) -> JobResult:
        return result_for_python(
            status, self._connection.options, storage=self._storage, is_resumable=not trial_warning_of(status)
        )

    def ended(self, timeout: float | None = None, *, cleanup: bool = False) -> JobStatus:
        """Wait for the job to finish and return its final status, whether it committed, failed or was killed.

        With `cleanup`, also wait until its temporary files next to the output are deleted. Raises TimeoutError after
        `timeout` seconds.
        """
        deadline = deadline_after(timeout)
        status = self._connection.run(self._final_status(deadline, cleanup=cleanup))
        if not _has_ended(status, cleanup=cleanup):
            raise TimeoutError(f"job {self.id} is {status.state} after {timeout:g} s")
        self._check_output(status, deadline)
        return status

    def watch(self, timeout: float | None = None) -> Iterator[JobStatus]:
        """Yield the job's status whenever it changes, polling every 0.2 s. The last item is the final status.

        Raises TimeoutError after `timeout` seconds.
        """
        last_version: object = None
        for status in self._poll_statuses(timeout):
            version = (status.version, status.waiting_for, [advice.kind for advice in status.advice])
            if version != last_version:
                last_version = version
                yield status

    def _poll_statuses(self, timeout: float | None) -> Iterator[JobStatus]:
        """Like `watch`, but also yield an unchanged status, so that a display can update its clock."""
        deadline = deadline_after(timeout)
        wait_ms = 0
        while True:
            status = self._connection.run(self._poll(wait_ms, deadline))
            wait_ms = _WATCH_MS
            self._check_output(status, deadline)
            yield status

            if status.state in ENDED:
                return
            if time.monotonic() >= deadline:
                raise TimeoutError(f"job {self.id} is {status.state} after {timeout:g} s")

    async def _final_status(self, deadline: float, *, cleanup: bool = False) -> JobStatus:
        """Return the status when the job has ended, or else at the monotonic time `deadline`."""
        while True:
            status = await self._poll(LONG_POLL_MS, deadline, cleanup=cleanup)
            if _has_ended(status, cleanup=cleanup):
                return status
            if (status.waiting_for or "").startswith(STORE_DELAY):
                logger.warning("job %s is waiting for %s", self.id, status.waiting_for)
            if time.monotonic() >= deadline:
                return status

    async def _poll(self, wait_ms: int, deadline: float, *, cleanup: bool = False) -> JobStatus:
        """Return the status at the job's end or after `wait_ms`. Raises TimeoutError without a leader at `deadline`."""
        request = WaitJob(self.id, _UNREACHABLE_VERSION, wait_ms, cleanup)
        try:
            status = await self._connection.poll(request, JobStatus, deadline=deadline)
        except ClusterUnavailable as error:
            if time.monotonic() < deadline:
                raise
            raise TimeoutError(f"the state of job {self.id} is unknown: {error}") from error

        _release_inputs_if_ended(status)
        for advice in status.advice:
            # The user may want to restart now.
            if advice.kind == "uneven_calls" and advice.remedy not in self._shown_remedies:
                self._shown_remedies.add(advice.remedy)
                logger.warning("%s", advice)
        return status

    def _check_output(self, status: JobStatus, deadline: float) -> None:
        """Wait until this host sees a committed output, or clean up one that no worker could access."""
        _delete_sentinel_if_no_access(status, self._storage)
        if status.state is JobState.COMMITTED and not self._has_waited_for_output:
            self._commit_seen_at = min(self._commit_seen_at, time.monotonic())
            wait_until_visible(status, since=self._commit_seen_at, deadline=deadline + OVERRUN_S)
            self._has_waited_for_output = True

    def kill(self, reason: str = "killed by its owner") -> JobStatus:
        """Kill the job and return its status. `reason` appears in the status and in JobKilled.

        Has no effect if the job has finished or is already publishing its output. If publication is still waiting for
        an external lock, it is aborted, and the job is killed unless its output was already published.
        Raises UnknownJob if the cluster has no record of the job.
        """
        try:
            return self._connection.call(KillJob(self.id, reason), JobStatus)
        except JobEnded:
            return self.status()

    def prioritize(self, priority: str) -> JobStatus:
        """Change the priority of a queued or running job, and return its status. Has no effect on a finished job.

        `priority` is "very-high", "high", "normal", "low" or "very-low"; any other value raises SpecError.
        Raises UnknownJob if the cluster has no record of the job.
        """
        return self._connection.call(PrioritizeJob(self.id, parse_priority(priority)), JobStatus)

    def counters(self) -> dict[str, int]:
        """Return the job's current counter values by name, excluding failed and lost attempts."""
        return self.status().counters

    def results(self) -> Iterator[str]:
        """Yield the output lines in part order, without line terminators.

        Raises SpecError if the job has not committed, and CorruptData if parts are missing or another job has replaced
        the output.
        """
        with self._storage.applied():
            return output_lines(self.status())

    def attempts(self, task: TaskId | None = None, *, failed_only: bool = False) -> list[AttemptInfo]:
        """Return the job's running, unsuccessful and accepted attempts, in start order.

        `task` restricts the list to one task, and `failed_only` to unsuccessful attempts.
        """
        pages = self._connection.pages(GetAttempts(self.id, task, failed_only), AttemptList)
        # Two pages may share an attempt.
        attempts = {info.attempt: info for page in pages for info in page.attempts}
        return sorted(attempts.values(), key=lambda info: info.token)

    def history(self, task: TaskId | None = None) -> JobHistory:
        """Return the event history of the job, or of one `task`, with timestamps and reasons.

        Raises UnknownJob if the cluster has no record of the job.
        """
        pages = list(self._connection.pages(GetHistory(self.id, task), JobHistory))
        return replace(pages[-1], events=[event for page in pages for event in page.events])


new_job_handle = private_constructor(JobHandle, JobHandle._initialize)


# AsyncClient offers this method, which is not public on a handle.
await_result = JobHandle._await_result


def _has_ended(status: JobStatus, *, cleanup: bool) -> bool:
    return status.state in ENDED and (status.cleaned_up or not cleanup)


def wait_while_cleaning_up(handle: JobHandle) -> JobStatus:
    """Wait for the cleanup of an ended job for as long as a worker is busy with it. Raises TimeoutError.

    A cleanup attempt fails if its store stops responding, so a running attempt is making progress.
    """
    for interval in range(_CLEAN_UP_INTERVALS_MAX):
        with contextlib.suppress(TimeoutError):
            return handle.ended(CLEAN_UP_S, cleanup=True)
        attempts = handle.attempts(TaskId(handle.id, StageName(TaskKind.CLEANUP.value), 0))
        is_running = any(attempt.state == "running" for attempt in attempts)
        if not is_running or len(attempts) > _CLEAN_UP_ATTEMPTS_MAX:
            break
        if interval == 0:
            logger.warning("job %s: has ended, and is still deleting its temporary files", handle.id)
    return handle.ended(0, cleanup=True)


def _release_inputs_if_ended(status: JobStatus) -> None:
    if status.state in ENDED:
        temporary_inputs.pop(JobId(status.id), None)


def wait_for_end(
    handle: JobHandle, on_status: Callable[[JobStatus], None] | None, timeout_s: float | None = None
) -> JobStatus:
    """Return the job's final status. Raises TimeoutError after `timeout_s`."""
    if on_status is None:
        return handle.ended(timeout_s)
    for status in handle._poll_statuses(timeout_s):
        on_status(status)
    return status


def result_of(status: JobStatus, storage: StorageOptions) -> JobResult:
    """Return the result of a finished job. Raises TaskError if it failed and JobKilled if it was killed."""
    if status.state is JobState.COMMITTED:
        result = JobResult(status)
        object.__setattr__(result, "_storage", storage)
        return result

    error = status.error
    if status.state is JobState.KILLED:
        raise JobKilled(f"job {status.id} was killed" + (f": {error.message}" if error else ""), job=status.id)
    if error is None:
        raise TaskError(f"job {status.id} failed", job=status.id)
    where = ""
    if error.attempt or error.task:
        where = f" in {error.attempt or error.task}"
    raise TaskError(
        f"job {status.id} failed{where}: {error.message}",
        job=status.id,
        kind=error.kind,
        is_output_denied=_is_output_denied(status),
        task=error.task,
        attempt=error.attempt,
        traceback=error.traceback,
    )


def result_for_python(
    status: JobStatus, cluster_options: str, *, storage: StorageOptions, is_resumable: bool = True
) -> JobResult:
    """Return a finished job's result and log its warnings, or raise its error with notes. The CLI does not use this.

    `cluster_options` are the CLI options that select the cluster, such as "--dir .jobrunner".
    """
    try:
        result = result_of(status, storage)
    except (TaskError, JobKilled) as error:
        with storage.applied():
            _annotate_error(error, status, cluster_options, is_resumable=is_resumable)
        raise
    if reason := describe_no_op_run(status.report):
        logger.warning("%s", reason)
    for line in reuse_report(status):
        logger.warning("resume: %s", line)
    for line in bad_input_lines(status, keeps_output=not is_temporary_output(status.output)):
        logger.warning("%s", line)
    for warning in job_warnings(status):
        logger.warning("%s", warning)
    return result


def bad_input_lines(status: JobStatus, *, keeps_output: bool) -> Iterator[str]:
    """Yield the warnings about the records that a successful job has skipped or could not decode."""
    return bad_input_warnings(
        status.counters,
        bad_records=status.notes.bad_records,
        undecodable_lines=status.notes.undecodable_lines,
        failed_calls=status.notes.failed_calls,
        keeps_output=keeps_output,
    )


def job_warnings(status: JobStatus) -> Iterator[str]:
    """Yield a successful job's warnings: unused parameters, increased memory, slow setups, and those of tasks."""
    yield from unread_warnings(status.notes.params_read, status.notes.params_unset)
    for warning in status.notes.warnings:
        yield f"on a worker: {warning}"
    for stage in status.stages:
        if learned_mib := stage.learned_memory_bytes >> 20:
            yield (
                f"tasks of {stage.label or stage.name} ran out of memory, so the others started with "
                f"{learned_mib} MiB; {option('memory', f'{learned_mib}MiB')} saves the failed attempts"
            )
        for function in stage.functions:
            is_slow = function.setup_seconds >= max(_SLOW_SETUP_S, function.seconds / 2)
            if is_slow and stage.tasks > 1 and not function.has_slot_setup:
                yield (
                    f"{function.name} was set up anew for each of {stage.tasks} tasks, which took "
                    f"{function.setup_seconds:.1f} s: load its model in a method setup_slot(), which runs once per slot"
                )


def add_resume_note(error: BaseException, command: str = "", sources: Sequence[str] = ()) -> None:
    """Add a note to `error` on how to resume the job. `command` and `sources` are as `status` shows them."""
    rerun = rerun_of(command, sources)
    if rerun.resume_option and rerun.command:
        error.add_note(f"to resume it: {rerun.command}")
    elif rerun.resume_option:
        error.add_note(f"to reuse its finished tasks, run it again with {rerun.resume_option}")


def reuse_report(status: JobStatus) -> Iterator[str]:
    """Yield lines about the finished work that a job has reused or rejected."""
    operations = {str(stage.name): stage.operation for stage in status.stages if stage.operation}
    names = names_for_reuse(status.stages, operations)
    listed = [replace(stage, operation=names[stage.name]) for stage in status.stages if names[stage.name]]
    status = by_operation(replace(status, stages=listed)) if operations else status
    reused = [f"{stage.reused} of {stage.tasks} in {stage.name}" for stage in status.stages if stage.reused]
    if reused:
        yield f"reused finished tasks: {', '.join(reused)}"
    for stage in status.stages:
        for reason, count in stage.reruns.items():
            yield f"{stage.name}: {count} of the finished tasks ran again, because {reason}"


class WorkerTraceback(Exception):
    """A traceback of user code on a worker. It is set as an error's `__cause__`, so Python prints it first."""

    def __str__(self) -> str:
        return f"\n{self.args[0]}"


def _annotate_error(error: JobrunnerError, status: JobStatus, cluster_options: str, *, is_resumable: bool) -> None:
    """Annotate `error` with the failing record, how to replay and resume, and the remote traceback."""
    failure = status.error
    if failure is None:
        return
    if failure.input is not None:
        error.add_note(f"it read {_record_at(failure.input)}{failure.input}")
    add_failure_notes(error, status, cluster_options)
    if is_resumable:
        add_resume_note(error)
    if failure.traceback:
        error.__cause__ = WorkerTraceback(failure.traceback)
        # IPython calls this hook instead of printing jobrunner's internal frames.
        notes = getattr(error, "__notes__", ())
        lines = [failure.traceback.rstrip(), "", f"{type(error).__name__}: {error}", *notes]
        error.__dict__["_render_traceback_"] = partial(list, lines)


def add_failure_notes(error: JobrunnerError, status: JobStatus, cluster_options: str) -> None:
    """Add notes to `error`: the failing record, the stage's label if there is no traceback, and the replay command."""
    failure = status.error
    if failure is None:
        return
    if failure.record:
        error.add_note(f"the record was {escape_controls(failure.record)}")

    # Commit tasks run no user code and have no stage here, so they get no notes.
    for stage in status.stages:
        if stage.label and f"/{stage.name}/" in (failure.task or "") and not failure.traceback:
            error.add_note(f"stage {stage.name} runs {stage.label}")
        if f"/{stage.name}/" in (failure.attempt or ""):
            error.add_note(f"to replay it locally: jobrunner replay {failure.attempt} {cluster_options}".strip())


def _record_at(position: RecordPosition) -> str:
    """Format the record at `position` for an error message, as "'a,b' of ". Return "" unless it is printable text."""
    if position.offset < 0 or position.row or compression_of(position.url) or position.url.startswith("<"):
        return ""
    try:
        with open_input(position.url) as file:
            file.seek(position.offset)
            line = file.readline(_RECORD_BYTES_MAX)
        text = line.decode("utf-8", "ignore" if len(line) == _RECORD_BYTES_MAX else "strict").rstrip("\r\n")
    except OSError, UnicodeDecodeError:
        return ""
    if not text.isprintable():
        return ""
    return f"{text!r} of "


def output_lines(status: JobStatus) -> Iterator[str]:
    """Yield a job's output lines in part order.

    Raises SpecError if the job has not committed, and CorruptData if parts are missing or belong to another job.
    """
    if status.state is not JobState.COMMITTED:
        raise SpecError(f"job {status.id} is {status.state}, it has no output")
    try:
        output = open_output(status.output)
    except SpecError as error:
        if os.path.isfile(status.output):
            raise SpecError(f"{status.output} is a single file, which has no manifest; read it like any file") from None
        raise CorruptData(error.message, url=status.output) from error
    writer = status.id
    if status.report is not None and status.report.committed_by is not None:
        writer = status.report.committed_by

    # For a table, `lines` raises a clearer error.
    if output.job != writer and manifest_of(output).commit != "table":
        message = f"{status.output} is now the output of job {output.job}: that of job {writer} was replaced"
        raise CorruptData(message, url=status.output)
    return output.lines()


def _is_output_denied(status: JobStatus) -> bool:
    """Return whether a job has failed because no worker can access its output."""
    if status.error is None or status.error.kind != NO_ACCESS_ERROR:
        return False
    return any(worker.path and status.output.startswith(worker.path) for worker in status.excluded)


def _delete_sentinel_if_no_access(status: JobStatus, storage: StorageOptions) -> None:
    """If a job has failed because no worker can access its output, delete the sentinel that the submitter wrote.

    The sentinel is a marker with which workers verify that they see the same output. Normally a worker deletes it.
    """
    if not _is_output_denied(status):
        return
    with contextlib.suppress(OSError, JobrunnerError), storage.applied():
        committer_at(status.output).open_location(status.output).delete_lone_sentinel(status.id)
