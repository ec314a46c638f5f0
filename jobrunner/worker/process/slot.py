"""The slot: a child process that runs one job's attempts, or commit tasks, sequentially.

A slot has no session and never contacts a master. It may be killed at any time, or resume after its attempt was
reassigned. Everything it writes carries the attempt's token and takes effect only if a master accepts that token.
"""

import os
import select
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING

import msgspec

from jobrunner.data.storage.options import StorageOptions
from jobrunner.data.storage.retries import report_delays_to
from jobrunner.data.storage.traffic import traffic
from jobrunner.engine.functions.background import busy_threads, end_main_thread, wait_for_threads
from jobrunner.engine.functions.context import PROGRESS_S, task
from jobrunner.engine.functions.rate_limit import CallLimits, Reservation
from jobrunner.engine.functions.slot_state import close_slot_state, consecutive_failures, set_permit_source
from jobrunner.engine.functions.traits import has_slot_close
from jobrunner.engine.functions.user_function import set_isolation
from jobrunner.engine.planner.plan import JobPlan, with_own_split
from jobrunner.engine.resume.retention import room_on_filled_disk
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.interrupts import failing_if_interrupted, interrupt
from jobrunner.engine.runtime.job_code import JobCode, StageCode, load_code, load_plan, load_whole_plan
from jobrunner.engine.runtime.preloading import preload
from jobrunner.engine.runtime.record_errors import report_waits_to
from jobrunner.engine.runtime.slow_functions import slow_function
from jobrunner.engine.runtime.temporary_files import keep_pool_sockets_in
from jobrunner.engine.runtime.user_code import IsolatedError, describe_failure, original_error
from jobrunner.engine.shipping.loading.gpus import gpus
from jobrunner.engine.shipping.loading.open_files import flush_job_buffers
from jobrunner.engine.shipping.variables import set_variables, stored_env
from jobrunner.engine.shuffle.reduce_side.fetch import LostOutput, MissingOutputs, OutputTracker
from jobrunner.engine.shuffle.timing import stopwatch
from jobrunner.protocol.map_outputs import ExpectedOwners
from jobrunner.protocol.secret_masking import sanitize
from jobrunner.protocol.status import STORE_DELAY
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import (
    AttemptFailure,
    CommitOutcome,
    CommitTaskResult,
    Denial,
    Ended,
    MapOutputs,
    MapResult,
    OutputResult,
    ReserveCalls,
    Start,
)
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.errors import ClusterUnavailable, CommitRefused, JobrunnerError, NonRetryableError
from jobrunner.support.ids import Token
from jobrunner.support.spec.notes import TEXT_CHARS_MAX
from jobrunner.support.system.disk_limit import set_disk_limit
from jobrunner.support.system.streams import flush_stdio
from jobrunner.worker.core.attempts import USER_KINDS
from jobrunner.worker.process.commit_task import ProgressTicker, check_paths, explain_failure, run_commit_task
from jobrunner.worker.process.processes import keep_freed_memory, return_freed_memory
from jobrunner.worker.process.thread_pools import limit_polars_threads, resize_thread_pools
from jobrunner.worker.resources import (
    GRACE_S,
    MEMORY_SIGNAL,
    attempt_bytes,
    memory_message,
)

if TYPE_CHECKING:
    from jobrunner.engine.runtime.isolated_calls import FunctionProcesses

_ACCESS_CHECK_TTL_S = 0.25

# How long the report of a wait for a thread holds.
_THREAD_DELAY_S = 1.0


class SlotProcess:
    """The slot's main loop, which reads attempts from the `attempts` socket and reports on the `agent` socket.

    Without `code`, it imports `code_file` on the first attempt. With neither, it runs only commit tasks.
    """

    def __init__(
        self, agent: socket.socket, attempts: socket.socket, *, code: JobCode | None, code_file: str = ""
    ) -> None:
        self._agent: ipc.MessageSocket[ipc.SlotResponse] = ipc.MessageSocket(agent, ipc.SlotResponse)
        self._request_lock = threading.Lock()  # Held while a request to the agent awaits its response.
        self._waited_s = 0.0  # How long the current attempt has waited for input.
        self._attempts = attempts
        self._code = code
        self._stages = code.by_stage() if code is not None else {}
        self._code_file = code_file
        self._memory_bytes = 0  # The attempt's limit. 0 while idle or after MemoryError was raised.
        self._heap_limit = 0  # The limit for which malloc was last tuned.
        self._threads = 1
        self._resize_pools: Callable[[], None] | None = None
        self._function_processes: FunctionProcesses | None = None
        self._needs_new_process = False  # The attempt may have left state in this process, which must not be reused.
        self._needs_closing = False
        self._returned_memory_at = -GRACE_S
        self._ticker: ProgressTicker | None = None
        self._plan: JobPlan | None = None  # The current attempt's plan, once loaded.
        self._last_passed_check: tuple[str, int] | None = None  # The job and path mask of the last access check.
        self._last_check_at = 0.0

    def serve(self) -> None:
        """Run attempts until the agent ends the slot, as it does if one fails or may leave state behind."""
        signal.signal(MEMORY_SIGNAL, self._on_memory_signal)
        set_permit_source(self._reserve_calls)
        decode = msgspec.msgpack.Decoder(ipc.ExecuteAttempt).decode
        while data := self._attempts.recv(ipc.ATTEMPT_BYTES_MAX):
            run = decode(data)
            report_delays_to(partial(self._report_delay, run.start.token, STORE_DELAY))
            report_waits_to(partial(self._report_delay, run.start.token, ""))
            if run.start.is_preload:
                if self._preload(run):
                    continue
                break

            traffic_before = traffic.counts()
            ended = self._execute(run)
            if attempt_traffic := traffic.since(traffic_before):
                report = msgspec.structs.replace(ended.report, traffic=attempt_traffic)
                ended = msgspec.structs.replace(ended, report=report)
            flush_stdio()
            has_pandas = "pandas" in sys.modules
            self._agent.send(msgspec.structs.replace(ended, needs_closing=self._needs_closing, has_pandas=has_pandas))
            is_last = isinstance(ended.report, AttemptFailure) or ended.needs_new_process
            if is_last and not self._needs_closing:
                # Discard late rate limit grants for cancelled calls.
                while self._agent.receive() is not None:
                    pass
                return

        close_slot_state()
        flush_job_buffers()
        if self._function_processes is not None:
            self._function_processes.close()

    def _preload(self, run: ipc.ExecuteAttempt) -> bool:
        """Load a stage's models. Return False if that has failed, and may have left the process in any state."""
        set_disk_limit(run.disk_limit)
        try:
            gpus.assign(run.gpus)
            stage = self._load_stage(run)
            self._prepare_process(run, stage)
            preload(run, stage.plan, stage.function, partial(self._agent.send, ipc.ProgressMade(run.start.token)))
        except BaseException as error:
            print(f"the first task will load the model again: {describe_failure(error).message}", file=sys.stderr)
            return False
        finally:
            flush_stdio()
        self._agent.send(ipc.PreloadFinished(self._needs_closing))
        return True

    def _report_delay(self, token: Token, prefix: str, reason: str, seconds: float) -> None:
        self._agent.send(ipc.AttemptDelayed(token, prefix + reason[:TEXT_CHARS_MAX], seconds))

    def _reserve_calls(self, limits: CallLimits, count: int) -> Reservation:
        """Ask the leader, through the agent, to permit calls of a rate-limited function.

        Thread-safe. Raises NonRetryableError.
        """
        current = task()
        with self._request_lock:
            self._agent.send(ipc.CallsWanted(ReserveCalls(current.job, limits.group, limits.rate, count)))
            poll = select.poll()
            poll.register(self._agent.socket, select.POLLIN)
            while not poll.poll(PROGRESS_S * 1000):
                current.progress()
            grant = self._agent.receive_one()
        if grant is None:
            raise ClusterUnavailable("the worker has stopped")
        assert isinstance(grant, ipc.CallsGranted), grant
        if grant.refusal:
            raise NonRetryableError(f"rate_limit: the masters refuse to grant calls: {grant.refusal}")
        return Reservation(grant.delay_s, grant.count)

    def _wait_for_outputs(self, token: Token, missing: MissingOutputs) -> MapOutputs:
        """Wait for missing map outputs, and return the stage's locations. Meanwhile, other tasks may use this slot."""
        began = time.perf_counter()
        response = self._ask(ipc.InputWanted(token, missing.stage, missing.numbers, missing.lost, missing.kind))
        assert isinstance(response, ipc.InputLocated), response
        self._waited_s += time.perf_counter() - began
        return msgspec.msgpack.decode(response.outputs.read(), type=MapOutputs)

    def _note_transfer(self, token: Token, seconds: float) -> None:
        self._waited_s += seconds
        self._agent.send(ipc.InputArriving(token, seconds))

    def _find_moved(self, token: Token, expected: ExpectedOwners) -> list[int]:
        response = self._ask(ipc.InputStalled(token, expected))
        assert isinstance(response, ipc.InputMoved), response
        # The maps whose output is no longer on the expected worker.
        return response.numbers

    def _ask(self, request: ipc.InputWanted | ipc.InputStalled) -> ipc.SlotResponse:
        with self._request_lock:
            self._agent.send(request)
            response = self._agent.receive_one()
            # Skip late grants for an earlier attempt's calls.
            while isinstance(response, ipc.CallsGranted):
                response = self._agent.receive_one()
        if response is None:
            raise ClusterUnavailable("the worker has stopped")
        return response

    def _execute(self, run: ipc.ExecuteAttempt) -> ipc.AttemptFinished:
        self._waited_s = 0.0
        consecutive_failures.clear()
        consecutive_failures.update(run.consecutive_failures)
        set_disk_limit(run.disk_limit)
        started = time.perf_counter()

        try:
            gpus.assign(run.gpus)
            self._memory_bytes = run.memory_bytes
            if run.memory_bytes != self._heap_limit:
                self._heap_limit = run.memory_bytes
                keep_freed_memory(run.memory_bytes)

            try:
                with failing_if_interrupted():
                    report = self._run(run)
            finally:
                self._memory_bytes = 0

            run_us = int((time.perf_counter() - started) * 1_000_000)
            # The leader uses this time to find stragglers.
            work_us = run_us - int(self._waited_s * 1_000_000)
            return ipc.AttemptFinished(
                _with_measurements(report, run_us),
                run.start.kind,
                max(work_us, 0),
                self._needs_new_process,
                consecutive_failures=consecutive_failures,
            )
        except LostOutput as error:
            failure = AttemptFailure(run.start.attempt, run.start.token, EndCause.LOST_INPUT, str(error))
            return ipc.AttemptFinished(failure, run.start.kind)
        except BaseException as error:
            failure = _failure_report(run, error, int((time.perf_counter() - started) * 1_000))
            if self._code is not None and not self._code.plan.attempt.show_record:
                failure = msgspec.structs.replace(failure, record="")
            if failure.cause in (EndCause.STORAGE, EndCause.INPUT_CHANGED):
                failure = msgspec.structs.replace(failure, denials=self._explain(run.start, original_error(error)))

            # The attempt's own records are tried again, but it must not hide an outage by resetting the count.
            return ipc.AttemptFinished(failure, run.start.kind, consecutive_failures=run.consecutive_failures)

    def _explain(self, start: Start, error: BaseException) -> tuple[Denial, ...]:
        """Return the inaccessible paths that explain a failure, if any."""
        if self._plan is None:
            return ()
        with StorageOptions(self._plan.storage).applied():
            return explain_failure(start, self._plan, error)

    def _run(self, run: ipc.ExecuteAttempt) -> Ended:
        start = run.start
        self._plan = None

        if start.kind not in USER_KINDS:
            self._ticker = self._ticker or ProgressTicker()
            with self._ticker.calling(partial(self._agent.send, ipc.ProgressMade(start.token))):
                # The manifest lists the input files.
                if start.kind is TaskKind.PUBLISH:
                    self._plan = load_whole_plan(run.plan)
                else:
                    self._plan = load_plan(run.plan)

                # This slot runs the commit tasks of all jobs, so it must not outlive the credentials of one.
                env = stored_env(self._plan.large_blobs)
                set_variables(env)
                self._needs_new_process = bool(env)
                with StorageOptions(self._plan.storage).applied():
                    return _refuse_without_access(start, self._plan) or self._commit(run, self._plan)

        stage = self._load_stage(run)
        assert self._plan is not None
        if refusal := self._check_access(start, self._plan):
            return refusal

        self._prepare_process(run, stage)
        if run.split:
            # The plan omits its splits, so the agent has fetched this task's split to a file.
            with open(run.split, "rb") as file:
                self._plan = with_own_split(stage.plan, file.read())
            stage = msgspec.structs.replace(stage, plan=self._plan)

        def progress() -> None:
            slow = slow_function(stage.plan, stage.plan.stage(start.attempt.stage), stage.function)
            self._agent.send(ipc.ProgressMade(start.token, slow))

        tracker = OutputTracker(
            wait=partial(self._wait_for_outputs, start.token),
            moved=partial(self._find_moved, start.token),
            note_transfer=partial(self._note_transfer, start.token),
        )
        # In a process that the job reuses, a thread may serve later tasks too, and end only in `close_slot()`.
        after_calls = partial(self._wait_for_threads, start.token, only_pools=stage.reuse_processes)
        return stage.run_attempt(run, progress, tracker, after_calls=after_calls, flush=self._flush)

    def _load_stage(self, run: ipc.ExecuteAttempt) -> StageCode:
        if self._function_processes is None:
            plan = load_plan(run.plan) if self._code is None else self._code.plan
            limit_polars_threads(stage.resources.milli_cpus for stage in plan.stages)
            keep_pool_sockets_in(f"{run.temporary}/pools")
            self._prepare_isolation(run, plan)
        self._plan = self._loaded_code(run.plan).plan
        # The import, or `env=`, may have removed the variable.
        gpus.assign(run.gpus)
        return self._stages[run.start.attempt.stage]

    def _prepare_process(self, run: ipc.ExecuteAttempt, stage: StageCode) -> None:
        start = run.start
        self._needs_new_process = stage.stateful or bool(start.isolation)
        if stage.reuse_processes:
            self._needs_closing |= any(map(has_slot_close, stage.functions.user_functions()))

        threads = max(1, stage.plan.stage(start.attempt.stage).resources.milli_cpus // 1000)
        if threads != self._threads:
            self._threads = threads
            self._resize_pools = partial(resize_thread_pools, run.thread_variables, threads)
            self._resize_pools()

        if self._function_processes is not None:
            self._function_processes.begin_attempt(stage, start.isolation, resize_pools=self._resize_pools)

    def _wait_for_threads(self, token: Token, *, only_pools: bool) -> None:
        """Wait for what the calls have left running, here and in child processes. Raises NonRetryableError."""

        def find_busy() -> list[str]:
            names = busy_threads(only_pools=only_pools)
            if self._function_processes is not None:
                names += self._function_processes.busy_threads()
            return names

        def report(name: str) -> None:
            reason = f"its thread {name[:TEXT_CHARS_MAX]!r} to finish"
            self._agent.send(ipc.AttemptDelayed(token, reason, _THREAD_DELAY_S))

        if self._needs_new_process and not only_pools and find_busy():
            end_main_thread()
        wait_for_threads(find_busy, report)

    def _flush(self) -> None:
        if self._function_processes is not None:
            self._function_processes.flush()
        flush_job_buffers()

    def _loaded_code(self, plan_file: str) -> JobCode:
        if self._code is None:
            self._code = load_code(self._code_file, plan_file)
            self._stages = self._code.by_stage()
        return self._code

    def _prepare_isolation(self, run: ipc.ExecuteAttempt, plan: JobPlan) -> None:
        """Set up child processes for user code, if needed. Call this before the job's imports make forking unsafe."""
        # `isolation` is set if an earlier attempt of the task has crashed.
        if run.start.isolation or plan.has_timeouts:
            from jobrunner.engine.runtime.isolated_calls import FunctionProcesses  # Lazy: most jobs need none.

            slot_sockets = [self._agent.socket, self._attempts]
            self._function_processes = FunctionProcesses(
                partial(self._loaded_code, run.plan), slot_sockets, run.temporary
            )
            set_isolation(self._function_processes.prepare)

    def _check_access(self, start: Start, plan: JobPlan) -> AttemptFailure | None:
        """Check the requested paths, unless this slot has just done so.

        Masters stop requesting a check once it has passed, but they may queue many attempts before that.
        """
        check = (start.attempt.job, start.check)
        now = time.monotonic()
        if check == self._last_passed_check and now - self._last_check_at < _ACCESS_CHECK_TTL_S:
            return None
        refusal = _refuse_without_access(start, plan)
        self._last_passed_check = None if refusal else check
        self._last_check_at = now
        return refusal

    def _commit(self, run: ipc.ExecuteAttempt, plan: JobPlan) -> CommitTaskResult | AttemptFailure:
        """Run a commit task. If it is refused because this host lacks access, fail only the attempt, not the job."""
        result = run_commit_task(run, plan)
        if result.outcome != CommitOutcome.REFUSED:
            return result
        if denials := self._explain(run.start, CommitRefused(result.detail)):
            return AttemptFailure(result.attempt, result.token, EndCause.STORAGE, result.detail, denials=denials)
        return result

    def _on_memory_signal(self, number: int, frame: FrameType | None) -> None:
        """Raise MemoryError in user code if the attempt is still over its memory limit."""
        # Ignore further signals while this one is handled, and for good once the error is raised.
        limit = self._memory_bytes
        self._memory_bytes = 0
        if not limit:
            return

        size = attempt_bytes(os.getpid(), limit=limit)
        if size > limit and time.monotonic() - self._returned_memory_at >= GRACE_S:
            return_freed_memory()
            self._returned_memory_at = time.monotonic()
            size = attempt_bytes(os.getpid(), limit=limit)
        if size > limit:
            interrupt(MemoryError(memory_message(size, limit)))

        # The memory belonged to the previous attempt, or was only retained by the allocator.
        self._memory_bytes = limit


def _refuse_without_access(start: Start, plan: JobPlan) -> AttemptFailure | None:
    """Check the paths requested by the masters. Return a failure report if this host cannot access one of them."""
    if not start.check:
        return None
    denials = check_paths(start, plan)
    if not denials:
        return None
    message = "; ".join(denial.reason for denial in denials)
    return AttemptFailure(start.attempt, start.token, EndCause.NO_ACCESS, message, denials=denials)


def _with_measurements(report: Ended, run_us: int) -> Ended:
    ran_ms = divide_up(run_us, 1_000)
    if isinstance(report, MapResult | OutputResult):
        return msgspec.structs.replace(report, ran_ms=ran_ms, read_bytes=stopwatch.read_bytes)
    return msgspec.structs.replace(report, ran_ms=ran_ms)


def _failure_report(run: ipc.ExecuteAttempt, error: BaseException, ran_ms: int) -> AttemptFailure:
    failure = describe_failure(error)
    if not failure.traceback and not isinstance(original_error(error), JobrunnerError | IsolatedError | OSError):
        # Possibly a bug in jobrunner, so record it in the attempt's log.
        print(sanitize("".join(traceback.format_exception(error))), end="", file=sys.stderr)
    start = run.start
    return AttemptFailure(
        start.attempt,
        start.token,
        failure.cause,
        failure.message,
        traceback=failure.traceback,
        position=failure.position,
        record=failure.record,
        is_crash=failure.is_crash,
        ran_ms=ran_ms,
        free_bytes=room_on_filled_disk(original_error(error), run.directory),
    )
