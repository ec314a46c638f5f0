"""A slot: the child process that runs one job's attempts, one after another.

A slot has no session and never talks to a master. It may be killed at any moment, or may wake up after its attempt was
given to another worker. All that it writes carries the attempt's token, and counts only if a master accepts the token.
"""

import contextlib
import io
import os
import signal
import socket
import sys
import threading
import time
import traceback
from pathlib import Path
from tempfile import TemporaryDirectory
from types import FrameType

import msgspec

from jobrunner.errors import CommitRefused, JobrunnerError
from jobrunner.formats.text import TextWriter
from jobrunner.functions.reducers import Sum
from jobrunner.ids import AttemptId, JobId, StageName, Token, traceparent
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import CommitTaskDone, Denial, Ended, Failed, MapDone, OutputDone, Start
from jobrunner.runtime import ipc
from jobrunner.runtime.job_code import JobCode, load_code, load_plan
from jobrunner.runtime.user_code import describe_failure, original_error
from jobrunner.shuffle.files.blocks import block_path, read_index
from jobrunner.shuffle.files.runs import FileRun
from jobrunner.shuffle.kernels.columns import plain_columns
from jobrunner.shuffle.map_side.writer import MapOutputWriter
from jobrunner.shuffle.reduce_side.fetch import LostOutput
from jobrunner.shuffle.reduce_side.reduce import reduce_rows
from jobrunner.shuffle.timing import stopwatch
from jobrunner.spec.plan_values import ShufflePlan
from jobrunner.system import children
from jobrunner.worker.core.attempts import USER_KINDS
from jobrunner.worker.core.slots import is_tiny
from jobrunner.worker.process.commit_task import ProgressTicker, check_paths, explain_failure, run_commit_task
from jobrunner.worker.process.processes import keep_freed_memory, return_freed_memory
from jobrunner.worker.resources import GRACE_S, MEMORY_SIGNAL, VISIBLE_GPUS, memory_message, tree_bytes

_POLL_S = 0.0005
_POLLS_MAX = 10_000  # A process that user code has started may write for ever. The slot does not wait for that.


class SlotProcess:
    """Runs attempts that arrive on the socket `attempts`, and reports to the agent on the socket `agent`.

    Without `code`, it imports `code_file` at the first attempt. Without a file too, it runs only commit tasks.
    """

    def __init__(
        self,
        agent: socket.socket,
        attempts: socket.socket,
        *,
        code: JobCode | None,
        code_file: str = "",
    ) -> None:
        self._agent: ipc.MessageSocket[ipc.ExecuteAttempt] = ipc.MessageSocket(agent, ipc.ExecuteAttempt)
        self._attempts = attempts
        self._code = code
        self._stages = code.by_stage() if code is not None else {}
        self._code_file = code_file
        self._memory_bytes = 0  # Limit of the attempt. 0 while none runs, or once it got its MemoryError.
        self._heap_limit = 0  # The limit to which malloc was last adapted.
        self._spent = False  # The attempt may have left state in this process.
        self._returned_memory_at = -GRACE_S
        self._ticker: ProgressTicker | None = None
        self._plan: JobPlan | None = None  # Of the current attempt, once it is loaded.

    def serve(self) -> None:
        """Run attempts until the agent closes its end. After a failure or a stateful attempt, wait to be killed."""
        signal.signal(MEMORY_SIGNAL, self._on_memory_signal)
        decode = msgspec.msgpack.Decoder(ipc.ExecuteAttempt).decode
        while data := self._attempts.recv(ipc.ATTEMPT_BYTES_MAX):
            ended = self._execute(decode(data))
            wait_for_reader()
            self._agent.send(ended)
            if isinstance(ended, ipc.LostInput) or isinstance(ended.report, Failed) or ended.spent:
                self._agent.receive_one()
                return

    def _execute(self, run: ipc.ExecuteAttempt) -> ipc.Finished | ipc.LostInput:
        began = time.perf_counter()
        try:
            if run.gpus:  # CUDA reads this when the process uses a GPU for the first time.
                os.environ[VISIBLE_GPUS] = ",".join(run.gpus)
            self._memory_bytes = run.memory_bytes
            if run.memory_bytes != self._heap_limit:
                self._heap_limit = run.memory_bytes
                keep_freed_memory(run.memory_bytes)
            try:
                report = self._run(run)
            finally:
                self._memory_bytes = 0
            run_us = int((time.perf_counter() - began) * 1_000_000)
            return ipc.Finished(_measured(report, run_us), run_us, self._spent)
        except LostOutput as error:
            return ipc.LostInput(run.start.token, list(error.lost), error.kind, str(error))
        except BaseException as error:
            failed = _failed(run, error, int((time.perf_counter() - began) * 1_000))
            if self._code is not None and not self._code.plan.attempt.show_record:
                failed = msgspec.structs.replace(failed, record="")
            if failed.cause in (EndCause.STORAGE, EndCause.INPUT_CHANGED):
                failed = msgspec.structs.replace(failed, denials=self._explain(run.start, original_error(error)))
            return ipc.Finished(failed)

    def _explain(self, start: Start, error: BaseException) -> tuple[Denial, ...]:
        """Return the paths that an attempt has failed for, if this host cannot access them."""
        return () if start.check is None or self._plan is None else explain_failure(start, self._plan, error)

    def _run(self, run: ipc.ExecuteAttempt) -> Ended:
        start, self._plan = run.start, None

        def progress() -> None:
            self._agent.send(ipc.ProgressMade(start.token))

        if start.kind not in USER_KINDS:
            self._ticker = self._ticker or ProgressTicker()
            with self._ticker.calling(progress):
                self._plan = load_plan(run.plan)
                return _refuse_without_access(start, self._plan) or self._commit(run, self._plan)
        os.environ["TRACEPARENT"] = traceparent(start.attempt.job, start.attempt.stage)
        if self._code is None or self._code.plan_file != run.plan:
            self._code = load_code(self._code_file, run.plan) if self._code is None else self._code.for_job(run.plan)
            self._stages = self._code.by_stage()
        self._plan = self._code.plan
        if refusal := _refuse_without_access(start, self._plan):
            return refusal
        stage = self._stages[start.reads if start.kind is TaskKind.MERGE else start.attempt.stage]
        self._spent = stage.stateful and start.kind is not TaskKind.MERGE  # A merge runs no user code.
        may_share = not self._spent and is_tiny(stage.plan)
        company = _company() if may_share else 0
        report = stage.run_attempt(run, progress, lambda: self._agent.send(ipc.InputFetched(start.token)))
        self._spent |= may_share and _company() > company  # The next attempt may belong to another job.
        return report

    def _commit(self, run: ipc.ExecuteAttempt, plan: JobPlan) -> CommitTaskDone | Failed:
        """Run a commit task. A refusal would fail the job, so it counts only if this host can write the output."""
        done = run_commit_task(run, plan)
        if done.outcome == "refused" and (denials := self._explain(run.start, CommitRefused(done.detail))):
            return Failed(done.attempt, done.token, EndCause.STORAGE, done.detail, denials=denials)
        return done

    def _on_memory_signal(self, number: int, frame: FrameType | None) -> None:
        """Raise MemoryError in the user's code if the attempt still has too much memory."""
        if tree_bytes(os.getpid()) > self._memory_bytes > 0 and time.monotonic() - self._returned_memory_at >= GRACE_S:
            return_freed_memory()
            self._returned_memory_at = time.monotonic()
        size = tree_bytes(os.getpid())
        if size <= self._memory_bytes:
            return  # The memory belonged to the attempt before, or was freed and only kept for later.
        limit, self._memory_bytes = self._memory_bytes, 0  # Only once: a second error could hit the code that reports.
        if limit:
            raise MemoryError(memory_message(size, limit))


def _refuse_without_access(start: Start, plan: JobPlan) -> Failed | None:
    """Check the paths that the masters ask for. Return the attempt's end if this host cannot access one of them."""
    denials = check_paths(start, plan) if start.check else ()
    message = "; ".join(denial.reason for denial in denials)
    return Failed(start.attempt, start.token, EndCause.NO_ACCESS, message, denials=denials) if denials else None


def _company() -> int:
    """Count the threads and processes that live beside this thread."""
    return threading.active_count() + len(children())


def wait_for_reader() -> None:
    """Flush stdout and stderr and wait until the agent has read them, so that it knows which attempt wrote them."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except (OSError, ValueError):  # User code may have closed it.
            pass
    for _ in range(_POLLS_MAX):
        if not (ipc.has_unread_bytes(1) or ipc.has_unread_bytes(2)):
            return
        time.sleep(_POLL_S)


def _measured(report: Ended, run_us: int) -> Ended:
    """Add to the report how long the attempt ran, and how much it read."""
    ran_ms = -(-run_us // 1_000)
    if isinstance(report, MapDone | OutputDone):
        return msgspec.structs.replace(report, ran_ms=ran_ms, read_bytes=stopwatch.read_bytes)
    return msgspec.structs.replace(report, ran_ms=ran_ms)


def _failed(run: ipc.ExecuteAttempt, error: BaseException, ran_ms: int) -> Failed:
    failure = describe_failure(error)
    if not failure.traceback and not isinstance(original_error(error), JobrunnerError):
        traceback.print_exception(error)  # It may be a bug of jobrunner: the attempt's log shows it.
    start = run.start
    return Failed(
        start.attempt, start.token, failure.cause, failure.message, traceback=failure.traceback, place=failure.position,
        record=failure.record, ran_ms=ran_ms,
    )  # fmt: skip


# --- warm-up ---------------------------------------------------------------------------------------------------------


def warm_up(directory: str) -> None:
    """Count some words while the slot waits for a job, so that the job's first attempt starts faster.

    A forked process shares its memory with its parent, and the system copies a page when one of them first writes to
    it. This does the copying early. The files go into `directory`, which the agent empties if this process is killed.
    """
    plan = ShufflePlan(
        reducers=1, hash_version=1, buffer_bytes_max=1 << 26, merge_runs_max=64, batch_rows_max=16_384,
        fetch_bytes_max=1 << 20, fetch_retries_max=1, fetch_timeout_ms=1_000, compression="none",
    )  # fmt: skip
    with contextlib.suppress(OSError), TemporaryDirectory(dir=directory) as name:  # A full disk does not matter.
        attempt, token = AttemptId(JobId("warm-up"), StageName("map"), 0, 0), Token(1)
        path = block_path(Path(name), attempt, token)
        writer = MapOutputWriter(name, path, attempt, token, 1, plan, Sum())
        writer.add((f"word{number % 700}", 1) for number in range(2_000))
        writer.finish()
        index = read_index(path)
        for rows in reduce_rows([FileRun(path, index.offsets[0], index.lengths[0])], Sum(), plan, Path(name)):
            columns = plain_columns(rows)
            assert columns is not None
            TextWriter(io.BytesIO()).write_columns(*columns)
