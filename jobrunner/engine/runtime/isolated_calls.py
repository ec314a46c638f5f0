"""Calls of a function in a child process, so that a crash or a hang costs one record instead of the task.

    slot: reads, counts, writes ───records────► child: holds the function, and calls it
                                ◄──the result, counter increments and rows for named outputs──

A function is isolated if it has a timeout, or if an earlier attempt crashed. If a call times out or crashes twice, a
proxy in the slot raises an exception, so `on_error` and `retries` apply as usual. Each function has its own child,
which makes one call at a time and serves the slot's later tasks too.

A round trip costs as much as a hundred cheap calls, so a request may hold many records. The child puts their results
in a ResultBuffer until a call fails, is slow, or has other effects than counting. That call is the request's last, and
gets the response. No finished call is therefore repeated after a crash, and each call is timed alone.
"""

import contextlib
import faulthandler
import inspect
import os
import pickle
import signal
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, ItemsView, Iterable, Iterator, KeysView, ValuesView
from functools import partial
from itertools import groupby, repeat
from multiprocessing.connection import Connection
from operator import attrgetter
from typing import Any

import msgspec
from msgspec.structs import replace

from jobrunner.data.columns.arrow import copy_if_table
from jobrunner.engine.functions import pickling, random_numbers
from jobrunner.engine.functions.background import busy_threads
from jobrunner.engine.functions.context import PROGRESS_S, SplitInfo, Task, UnknownSplit, named_output, running, task
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.engine.functions.slot_state import close_slot_state
from jobrunner.engine.functions.timing import FunctionTimer
from jobrunner.engine.functions.traits import is_async, traits_of, user_functions
from jobrunner.engine.functions.user_function import UserFunction, call_and_await, function_label, until_exhausted
from jobrunner.engine.program.checks.process_reuse import may_use_files
from jobrunner.engine.resume.task.opened_files import ReadSet, observer
from jobrunner.engine.runtime.cursor import CursorMark, RecordCursor
from jobrunner.engine.runtime.interrupts import failing_if_interrupted
from jobrunner.engine.runtime.job_code import JobCode, StageCode
from jobrunner.engine.runtime.record_errors import may_be_caused_by_record
from jobrunner.engine.runtime.result_buffer import ResultBuffer
from jobrunner.engine.runtime.temporary_files import TemporaryFiles, use_temporary_directory
from jobrunner.engine.runtime.unawaited import detecting_unawaited_coroutines
from jobrunner.engine.runtime.user_code import (
    FailureReport,
    IsolatedError,
    describe_failure,
    original_error,
    retry_after_s,
    summary_with_causes,
)
from jobrunner.engine.shipping.loading.open_files import flush_each, flush_job_buffers, open_files
from jobrunner.protocol.values import EndCause, IsolationLevel
from jobrunner.support.ids import AttemptId
from jobrunner.support.spec import params
from jobrunner.support.system.forker import Forker
from jobrunner.support.system.signals import EXTERNAL_SIGNALS, signal_name
from jobrunner.support.system.streams import flush_stdio

# A first crash may be the delayed effect of an earlier record, so the call is repeated once.
_CRASHES_MAX = 2

_HOOKS = ("setup", "close", "set_up_again")
_PREFETCH_RECORDS_MAX = 1_024
_PREFETCH_BYTES = 1 << 20

# After this long, a child starts no further call of a request.
_REQUEST_S = 0.1

_EXIT_POLL_S = 0.002
_LAZY_RESULTS = (Iterator, ItemsView, KeysView, ValuesView)

# They skip the slow tests for other types.
_PLAIN_TYPES = frozenset({dict, list, tuple, str, int, float, bool})

_NO_ITEMS_OR_COUNTERS = pickle.NONE * 2
_MUST_PICKLE = "its records and results must be picklable; merge the functions that exchange this value"


class _BeginTask(msgspec.Struct, frozen=True):
    """A request to prepare a function. The response is a UserFunction whose _HOOKS are True or None."""

    attempt: AttemptId
    scratch: str
    function: int  # The function's position in the result of `_functions_of`.
    prepare: Callable[[Any], UserFunction]
    class_order: tuple[Any, int]  # How the slot numbers the job's classes in pickles. The child must do the same.
    observer_arguments: dict[str, Any]  # The options for recording which files the function reads.
    resize_pools: Callable[[], None] | None  # Sets the sizes of the child's thread pools.
    stream: int = 0  # Part of the random seed, so that the children of a task get different numbers.


class _ChildRequest(msgspec.Struct, frozen=True):
    method: _BeginTask | str  # "call", "busy_threads", "flush", or one of _HOOKS.
    arguments: bytes  # One pickled row for each call.
    split: SplitInfo | UnknownSplit | None
    temporary_directory: str = ""
    duration_s: float = 0.0  # The time in which further calls may start.


class _Dependencies(msgspec.Struct, frozen=True):
    """What a child's results depend on, for `resume`."""

    files: ReadSet
    params_read: set[str]
    used_generators: tuple[bool, ...]  # Whether each of the global random number generators was used.


class _ChildResponse(msgspec.Struct):
    """The outcome of a request. A child sends None instead to report progress."""

    value: bytes = b""
    items: list[bytes] | None = None  # The items of a lazy result. `value` is then the generator's return value.
    failure: FailureReport | None = None
    is_record_error: bool = False  # The record may have caused the failure, so `on_error` and `retries` apply.
    retry_after_s: float = 0.0
    counters: dict[str, int] = {}
    named_rows: list[bytes] = []
    dependencies: _Dependencies | None = None  # None if they have not changed.


class _PrefetchedRecord(msgspec.Struct, frozen=True, gc=False):
    pickled: bytes
    split: SplitInfo | UnknownSplit | None
    mark: CursorMark


class _ProcessEndedError(Exception):
    def __init__(self, description: str, *, is_timeout: bool = False) -> None:
        super().__init__(description)
        self.is_timeout = is_timeout


def _functions_of(code: JobCode) -> list[object]:
    stages = code.functions.stages.values()
    return [function for stage in stages for function in stage.user_functions()]


def _dump(pickler: pickling.RowPickler, value: object) -> bytes:
    # For a line of text, starting a pickler would take longer than many functions do.
    if type(value) is str and len(value) < _PREFETCH_BYTES:
        encoded = value.encode("utf-8", "surrogatepass")
        return pickle.BINUNICODE + len(encoded).to_bytes(4, "little") + encoded

    try:
        # The pickle of a slice would include the whole table.
        return pickler.dump(value if type(value) in _PLAIN_TYPES else copy_if_table(value))
    except BadValue as error:
        raise _cannot_isolate(f"{_MUST_PICKLE}: {error}") from None


def _load(data: bytes) -> Any:
    (value,) = _load_all(data)
    return value


def _load_all(data: bytes) -> list[Any]:
    try:
        return pickling.load_rows(data)
    except MemoryError:
        raise
    except Exception as error:
        # It is not the function's error, so `on_error` must not skip the record.
        raise _cannot_isolate(f"{_MUST_PICKLE}: {error}") from None


def _cannot_isolate(requirement: str) -> IsolatedError:
    message = f"after a crash, and with timeout=, a function runs in another process, so {requirement}"
    # Reporting a crash makes the masters switch isolation off again for the next attempt.
    return IsolatedError(FailureReport(EndCause.EXCEPTION, message, "", is_crash=True))


# --- in the slot -----------------------------------------------------------------------------------------------------


class FunctionProcesses:
    """The child processes of one slot. Create this object before the slot runs its first task."""

    def __init__(self, load_code: Callable[[], JobCode], private: Iterable[socket.socket], temporary: str) -> None:
        """`private` are the slot's own sockets, which the children must not inherit."""
        self.results = ResultBuffer()
        self.forker = Forker(lambda connection: _FunctionServer(connection, load_code(), self.results).serve(), private)
        self.temporary_files = TemporaryFiles(temporary)
        # The pid and connection of each child, by the function's position and its occurrence number within a task.
        self.children: dict[tuple[int, int], tuple[int, Connection]] = {}
        self.next_stream = 0  # Part of the random seed of the current task's next child.
        self._load_code = load_code
        self._prepared_positions: list[int] = []
        self._proxies: list[_FunctionProxy] = []  # Those of the current attempt.
        self._stage_function: object = None
        self._level = IsolationLevel.NONE
        self._resize_pools: Callable[[], None] | None = None

    def begin_attempt(
        self, stage: StageCode, level: IsolationLevel, *, resize_pools: Callable[[], None] | None
    ) -> None:
        # The children of another stage would only take memory from this one.
        if stage.function is not self._stage_function and not stage.reuse_processes:
            while self.children:
                _, (pid, _) = self.children.popitem()
                self.forker.kill(pid)

        self._stage_function = stage.function
        self.next_stream = 0
        self._prepared_positions = []
        self._proxies = []
        self._level = level
        if level and len(user_functions(stage.function)) == 1:
            self._level = IsolationLevel.ALL
        self._resize_pools = resize_pools

    def busy_threads(self) -> list[str]:
        """Name the threads that the attempt must still wait for in its children."""
        return [name for proxy in self._proxies for name in proxy.busy_threads()]

    def flush(self) -> None:
        """Let the children of this attempt flush the job's files and logs."""
        for proxy in self._proxies:
            proxy.flush()

    def close(self) -> None:
        """Let each child run `close_slot()`, and wait for it."""
        for _, connection in self.children.values():
            with contextlib.suppress(EOFError, OSError):
                connection.send(None)
                connection.recv()

    def prepare(
        self, function: object, role: str, prepare: Callable[[Any], UserFunction], timeout_s: float, limits: CallLimits
    ) -> UserFunction:
        """Return `prepare(function)`, or a proxy for it if the function must be isolated."""
        is_concurrent = limits.in_threads or (is_async(function) and limits.concurrency != 1)
        needed_level = IsolationLevel.ALL if is_concurrent else IsolationLevel.SEQUENTIAL
        if not timeout_s and self._level < needed_level:
            return prepare(function)

        position = [id(other) for other in _functions_of(self._load_code())].index(id(function))
        self._prepared_positions.append(position)
        begin = _BeginTask(
            attempt=task().attempt_id,
            scratch=task().scratch,
            function=position,
            prepare=partial(_prepare_filter, prepare) if role == "filter" else prepare,
            class_order=pickling.class_order(),
            observer_arguments=observer.arguments(),
            resize_pools=self._resize_pools,
        )
        proxy = _FunctionProxy(self, (position, self._prepared_positions.count(position)), begin, timeout_s)
        self._proxies.append(proxy)
        prepared = FunctionTimer(function_label(function, role), is_setup=True).call(proxy.prepare)
        if timeout_s and role != "map_batches" and not limits.rate and self._may_prefetch():
            return replace(prepared, prefetch=proxy.prefetch)
        return prepared

    def _may_prefetch(self) -> bool:
        """Return False if a limit may need no further call, or if functions may pass each record on in one file."""
        if traits_of(self._stage_function).stops_early:
            return False
        functions = user_functions(self._stage_function)
        return len(functions) == 1 or sum(map(may_use_files, functions)) <= 1


class _FunctionProxy:
    """The slot's stand-in for one function in one task. It restarts the child process when necessary."""

    def __init__(self, processes: FunctionProcesses, key: tuple[int, int], begin: _BeginTask, timeout_s: float) -> None:
        self._processes = processes
        self._key = key
        self._begin = begin
        self._timeout_s = timeout_s
        self._task = task()
        self._pickler = pickling.RowPickler(transient=True)
        # The outcomes of the last request that `_call` has yet to return: those in the buffer, and then the last one.
        self._buffered = deque[object]()
        self._last_outcome: _ChildResponse | _ProcessEndedError | None = None

    def prepare(self) -> UserFunction:
        self._function = self._start(is_restart=False)
        hooks = {name: partial(self._call_hook, name) for name in _HOOKS if getattr(self._function, name)}
        return replace(self._function, call=self._call, is_isolated=True, **hooks)

    def busy_threads(self) -> list[str]:
        return self._call_hook("busy_threads") or []

    def flush(self) -> None:
        self._call_hook("flush")

    def _start(self, *, is_restart: bool) -> UserFunction:
        processes = self._processes
        if self._key in processes.children:
            pid, connection = processes.children[self._key]
            # An idle child sends nothing, so this is EOF: the child has died between tasks.
            if connection.poll():
                del processes.children[self._key]
                processes.forker.kill(pid)
        if self._key not in processes.children:
            processes.children[self._key] = processes.forker.start()

        # Random stream 0 is reserved for the functions without a timeout, which run in the slot.
        if self._timeout_s:
            processes.next_stream = max(processes.next_stream, 1)
        begin = replace(self._begin, stream=processes.next_stream)
        processes.next_stream += 1
        function: UserFunction = self._call_hook(begin, is_restart=is_restart)
        return function

    def _call_hook(self, method: _BeginTask | str, *, is_restart: bool = False) -> Any:
        # The child has been killed, and the next call sets up a new one.
        if self._key not in self._processes.children:
            return None

        try:
            response = self._exchange(_ChildRequest(method, b"", self._task.split), timeout_s=0)
        except _ProcessEndedError as ended:
            step = "closed" if method in ("close", "busy_threads", "flush") else "set up"
            message = f"the function {ended} while it was being {step}"
            raise IsolatedError(FailureReport(EndCause.EXITED, message, "")) from None
        response.is_record_error = False
        # The first setup has already reported its counters and rows.
        if is_restart:
            response.counters = {}
            response.named_rows = []
        return self._result_of(response)

    def prefetch(self, records: Iterator[object]) -> Iterator[tuple[int, Iterator[object]]]:
        """For each request, yield copies of the records with buffered results, and then of the last one."""
        current = self._task
        cursor: RecordCursor = current.cursor or RecordCursor()
        timer = FunctionTimer(self._function.label)
        request_size = 1

        def with_cursor(entries: list[_PrefetchedRecord]) -> Iterator[object]:
            copies = _load_all(b"".join([entry.pickled for entry in entries]))
            for entry, record in zip(entries, copies, strict=True):
                cursor.pinned = entry.mark
                yield record

        for entries in self._read_ahead(records, cursor):
            split_before = current.split
            pinned_before = cursor.pinned
            for split, group in groupby(entries, key=attrgetter("split")):
                current.split = split
                waiting = list(group)
                while waiting:
                    cursor.pinned = waiting[0].mark
                    timer.call(self._request_calls, b"".join([entry.pickled for entry in waiting[:request_size]]))
                    succeeded = len(self._buffered)
                    if succeeded:
                        yield succeeded, with_cursor(waiting[:succeeded])
                    yield 0, with_cursor([waiting[succeeded]])

                    del waiting[: succeeded + 1]
                    request_size = 2 * succeeded + 2

            current.split = split_before
            cursor.pinned = pinned_before

    def _read_ahead(self, records: Iterator[object], cursor: RecordCursor) -> Iterator[list[_PrefetchedRecord]]:
        """Yield growing lists. Their sizes must not depend on timing, as they decide the order of other calls."""
        entries = []
        size_bytes = 0
        length = 1
        for record in records:
            pickled = _dump(self._pickler, record)
            entries.append(_PrefetchedRecord(pickled, self._task.split, cursor.mark()))
            size_bytes += len(pickled)
            if len(entries) == length or size_bytes >= _PREFETCH_BYTES:
                yield entries
                entries = []
                size_bytes = 0
                length = min(2 * length, _PREFETCH_RECORDS_MAX)
        yield entries

    def _call(self, record: object) -> Any:
        if self._buffered:
            return self._buffered.popleft()

        crashes = 0
        while True:
            if self._last_outcome is None:
                self._request_calls(_dump(self._pickler, record))
            outcome = self._last_outcome
            self._last_outcome = None
            if isinstance(outcome, _ChildResponse):
                return self._result_of(outcome)

            assert outcome is not None
            crashes += 1
            if outcome.is_timeout or crashes == _CRASHES_MAX or self._function.close:
                raise self._record_error(outcome)

    def _request_calls(self, arguments: bytes) -> None:
        """Have the child make the first of these calls, and perhaps more. Store their outcomes."""
        if self._key not in self._processes.children:
            self._start(is_restart=True)
            if self._function.setup:
                self._call_hook("setup", is_restart=True)

        # A call that returns just before it is killed must be the request's last, or the next one would be blamed.
        request = _ChildRequest("call", arguments, self._task.split, duration_s=min(_REQUEST_S, self._timeout_s))
        try:
            self._last_outcome = self._exchange(request, self._timeout_s)
        except _ProcessEndedError as ended:
            self._last_outcome = ended

        rows = _load_all(self._processes.results.take())
        for value, items, counters in zip(rows[::3], rows[1::3], rows[2::3], strict=True):
            self._buffered.append(value if items is None else _replay_generator(items, value))
            if counters:
                self._add_counts(counters)

        # The child can no longer tell whether those calls have drawn random numbers.
        if rows and isinstance(self._last_outcome, _ProcessEndedError):
            random_numbers.note_used_generators(repeat(True))

    def _record_error(self, ended: _ProcessEndedError) -> IsolatedError:
        message = f"{'TimeoutError' if ended.is_timeout else 'ProcessCrash'}: {self._function.name} {ended}"
        if self._function.close:
            message += "; the record cannot be skipped or retried, because close() would miss the earlier ones"
        return IsolatedError(FailureReport(EndCause.EXCEPTION, message, ""), is_record_error=not self._function.close)

    def _exchange(self, request: _ChildRequest, timeout_s: float) -> _ChildResponse:
        """Send a request and wait for the response. Raises _ProcessEndedError if the child exits or times out."""
        forker = self._processes.forker
        pid, connection = self._processes.children[self._key]
        temporary_files = self._processes.temporary_files
        temporary_files.begin_call()
        with contextlib.suppress(ConnectionError):
            connection.send(replace(request, temporary_directory=temporary_files.short_directory))

        waited_s = 0.0
        status = None
        while status is None and (not timeout_s or waited_s < timeout_s):
            began = time.monotonic()
            try:
                if connection.poll(min(PROGRESS_S, timeout_s - waited_s) if timeout_s else PROGRESS_S):
                    response: _ChildResponse | None = connection.recv()
                    self._task.progress()
                    if response is not None:
                        return self._unless_broken(response)
            except EOFError, OSError:
                time.sleep(_EXIT_POLL_S)
            # A longer gap means that we were suspended.
            waited_s += min(time.monotonic() - began, 2 * PROGRESS_S)
            waited_s = min(waited_s, self._processes.results.call_duration_s())
            if timeout_s:
                self._task.progress()

            # EOF is not reliable: a grandchild may keep the connection open.
            status = forker.poll(pid)
        del self._processes.children[self._key]
        if status is None:
            forker.kill(pid)
        temporary_files.delete_files_of_call()

        if status is None:
            raise _ProcessEndedError(f"took longer than timeout={timeout_s:g} s", is_timeout=True)

        # No record is to blame for an external signal, so the attempt ends as it would without a child.
        if -status in EXTERNAL_SIGNALS:
            os.kill(os.getpid(), signal.SIGKILL)
        cause = signal_name(-status) if status < 0 else f"status {status}"
        raise _ProcessEndedError(f"ended its process with {cause}")

    def _unless_broken(self, response: _ChildResponse) -> _ChildResponse:
        """Return a response, or end a child whose CUDA context is broken and raise _ProcessEndedError."""
        failure = response.failure
        if failure is None or failure.cause is not EndCause.EXITED:
            return response
        pid, _ = self._processes.children.pop(self._key)
        self._processes.forker.kill(pid)
        self._processes.temporary_files.delete_files_of_call()
        # The log must show the line, as it does for any other crash.
        print(failure.traceback, end="", file=sys.stderr)
        first_line, _, _ = failure.message.partition("\n")
        raise _ProcessEndedError(f"broke its CUDA context with {first_line}")

    def _add_counts(self, counters: dict[str, int]) -> None:
        for name, amount in counters.items():
            self._task.counter(name).add(amount)

    def _result_of(self, response: _ChildResponse) -> Any:
        self._add_counts(response.counters)
        for name, row in map(_load, response.named_rows):
            named_output(name).write(row)
        if response.dependencies is not None:
            observer.add(response.dependencies.files)
            self._task.parameters.note_reads(response.dependencies.params_read)
            random_numbers.note_used_generators(response.dependencies.used_generators)
        if response.failure is not None:
            raise IsolatedError(
                response.failure, is_record_error=response.is_record_error, retry_after_s=response.retry_after_s
            )
        if response.items is not None:
            return _replay_generator(map(_load, response.items), _load(response.value))
        return _load(response.value)


def _replay_generator(items: Iterable[object], returned: object) -> Generator[object, None, object]:
    yield from items
    return returned


# --- in the child ----------------------------------------------------------------------------------------------------


def _prepare_filter(prepare: Callable[[Any], UserFunction], function: object) -> UserFunction:
    """Prepare a filter to return a bool, because a result such as a regular expression's match cannot be pickled."""
    prepared = prepare(function)

    def call(record: object) -> bool:
        before = record.copy() if isinstance(record, dict) else {}
        is_kept = bool(call_and_await(partial(prepared.call, record)))
        after = record if isinstance(record, dict) else {}
        if after.keys() != before.keys() or any(after[name] is not before[name] for name in after):
            raise _cannot_isolate("a filter's changes to its row would be lost; make them in a map()")
        return is_kept

    return replace(prepared, call=call)


class _FunctionServer:
    def __init__(self, connection: Connection, code: JobCode, results: ResultBuffer) -> None:
        self._connection = connection
        self._results = results
        self._code = code
        self._send_lock = threading.Lock()  # The function's threads may report progress.
        self._is_calling = False
        self._task_scope = contextlib.ExitStack()
        self._named_rows = deque[bytes]()
        self._files = open_files()  # They are flushed after each call, because the next one may end this process.

    def serve(self) -> None:
        # The attempt's log then shows the line that has crashed.
        faulthandler.enable(file=2, all_threads=False)
        request: _ChildRequest | None
        while (request := self._connection.recv()) is not None:
            if isinstance(request.method, _BeginTask):
                self._enter_task(request.method)
            task().split = request.split
            use_temporary_directory(request.temporary_directory)
            self._is_calling = True
            try:
                with (
                    observer.observing(**self._observer_arguments),
                    detecting_unawaited_coroutines(),
                    failing_if_interrupted(),
                ):
                    response = self._run(request)
                    flush_each(self._files)
            except BaseException as error:
                failure = describe_failure(error)
                # The message may become the reason of a kept record, which has no traceback.
                failure = msgspec.structs.replace(failure, message=summary_with_causes(original_error(error)))
                response = _ChildResponse(
                    failure=failure, is_record_error=may_be_caused_by_record(error), retry_after_s=retry_after_s(error)
                )
            flush_stdio()
            self._add_effects(response)
            self._send(response)

        close_slot_state()
        flush_job_buffers()
        self._connection.send(None)

    def _send(self, response: _ChildResponse | None = None) -> None:
        with self._send_lock:
            if self._is_calling:
                self._is_calling = response is None
                self._connection.send(response)

    def _enter_task(self, begin: _BeginTask) -> None:
        plan = self._code.plan
        self._task_scope.close()
        current = Task(begin.attempt, plan.params, begin.scratch, on_progress=self._send, plan=plan)
        current.write_named = lambda name, row: self._named_rows.append(_dump(pickling.RowPickler(), (name, row)))
        self._task_scope.enter_context(running(current))
        seed_task_id = begin.attempt.task
        if begin.stream:
            seed_task_id = replace(seed_task_id, stage=f"{seed_task_id.stage} {begin.stream}")
        random_numbers.seed_task(seed_task_id, plan.seeds)
        pickling.order_classes(*begin.class_order)
        self._pickler = pickling.RowPickler()
        self._observer_arguments = begin.observer_arguments
        self._reported_counts: dict[str, int] = {}
        self._dependencies: _Dependencies | None = None

    def _run(self, request: _ChildRequest) -> _ChildResponse:
        if isinstance(request.method, _BeginTask):
            begin = request.method
            if begin.resize_pools is not None:
                begin.resize_pools()
            function = self._function = begin.prepare(_functions_of(self._code)[begin.function])
            hooks = {name: getattr(function, name) and True for name in _HOOKS}
            return self._response_for(replace(function, call=None, **hooks))
        if request.method == "call":
            return self._make_calls(_load_all(request.arguments), request.duration_s)
        if request.method == "busy_threads":
            return self._response_for(busy_threads(only_pools=self._code.reuse_processes))
        if request.method == "flush":
            flush_job_buffers()
            return self._response_for(None)
        return self._response_for(getattr(self._function, request.method)())

    def _make_calls(self, records: list[object], duration_s: float) -> _ChildResponse:
        """Call the function for the first records. Return the response of the last call, and buffer the others."""
        call = self._call_async if self._function.is_async else self._function.call
        results = self._results
        counters = task().counters
        deadline = results.begin_call() + duration_s
        activity = observer.activity
        params_read = len(params.names_read)

        for record in records[:-1]:
            value, items = self._pickled(call(record))
            if self._files:
                flush_each(self._files)

            # Restart the clock first, so that the slot cannot blame the next record for this one's time.
            is_late = results.begin_call() >= deadline
            if is_late or self._named_rows or observer.activity != activity or len(params.names_read) != params_read:
                return _ChildResponse(value, items)
            if items is None and not counters and results.append(value + _NO_ITEMS_OR_COUNTERS):
                continue

            response = _ChildResponse(value, items)
            if not self._buffer(response):
                return response
        return self._response_for(call(records[-1]))

    def _call_async(self, record: object) -> object:
        return call_and_await(partial(self._function.call, record))

    def _buffer(self, response: _ChildResponse) -> bool:
        """Buffer a call's value, items and counter increments as three rows. Return False if they do not fit."""
        items = counters = pickle.NONE
        if response.items is not None:
            if sum(map(len, response.items)) > _PREFETCH_BYTES:
                return False
            items = b"".join([pickle.MARK, *response.items, pickle.LIST])
        if task().counters:
            self._add_counts(response)
            counters = self._pickler.dump(response.counters)
        return self._results.append(response.value + items + counters)

    def _response_for(self, result: object) -> _ChildResponse:
        return _ChildResponse(*self._pickled(result))

    def _pickled(self, result: object) -> tuple[bytes, list[bytes] | None]:
        """Return a response's value and items. An iterator is exhausted here, because that runs the function's code."""
        if type(result) in _PLAIN_TYPES or not isinstance(result, _LAZY_RESULTS) or hasattr(result, "read"):
            return _dump(self._pickler, result), None
        items = result if inspect.isgenerator(result) else until_exhausted(result)
        dumped: list[bytes] = []
        while True:
            try:
                item = next(items)
            except StopIteration as end:
                return _dump(self._pickler, end.value), dumped
            dumped.append(_dump(self._pickler, item))
            task().progress()

    def _add_counts(self, response: _ChildResponse) -> None:
        for name, counter in list(task().counters.items()):
            total = counter.value
            response.counters[name] = response.counters.get(name, 0) + total - self._reported_counts.get(name, 0)
            self._reported_counts[name] = total

    def _add_effects(self, response: _ChildResponse) -> None:
        self._add_counts(response)
        while self._named_rows:
            response.named_rows.append(self._named_rows.popleft())
        dependencies = _Dependencies(observer.reads, set(params.names_read), random_numbers.peek_used_generators())
        if dependencies != self._dependencies:
            response.dependencies = self._dependencies = dependencies
