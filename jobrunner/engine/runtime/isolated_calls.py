"""Calls of a function in a child process, so that a crash or a hang costs one record instead of the task.

    slot: reads, counts, writes ──one record──► child: holds the function, and calls it
                                ◄──the result, counter increments and rows for named outputs──

A function is isolated if it has a timeout, or if an earlier attempt crashed. If a call times out or crashes twice, a
proxy in the slot raises an exception, so `on_error` and `retries` apply as usual. Each function has its own child,
which makes one call at a time and serves the slot's later tasks too.
"""

import contextlib
import faulthandler
import inspect
import os
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, ItemsView, Iterable, Iterator, KeysView, ValuesView
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import msgspec
from msgspec.structs import replace

from jobrunner.data.columns.arrow import copy_if_table
from jobrunner.engine.functions import pickling, random_numbers
from jobrunner.engine.functions.context import PROGRESS_S, SplitInfo, Task, UnknownSplit, named_output, running, task
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.engine.functions.slot_state import close_slot_state
from jobrunner.engine.functions.timing import FunctionTimer
from jobrunner.engine.functions.traits import is_async, user_functions
from jobrunner.engine.functions.user_function import UserFunction, call_and_await, function_label, until_exhausted
from jobrunner.engine.resume.task.opened_files import ReadSet, observer
from jobrunner.engine.runtime.job_code import JobCode, StageCode
from jobrunner.engine.runtime.record_errors import may_be_caused_by_record
from jobrunner.engine.runtime.temporary_files import TemporaryFiles, use_temporary_directory
from jobrunner.engine.runtime.user_code import (
    FailureReport,
    IsolatedError,
    describe_failure,
    detecting_unawaited_coroutines,
)
from jobrunner.protocol.values import EndCause, IsolationLevel
from jobrunner.support.ids import AttemptId
from jobrunner.support.spec import params
from jobrunner.support.system.forker import Forker
from jobrunner.support.system.signals import EXTERNAL_SIGNALS, signal_name

_CRASHES_MAX = 2  # A first crash may be the delayed effect of an earlier record, so the call is repeated once.
_HOOKS = ("setup", "close", "set_up_again")
_EXIT_POLL_S = 0.002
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
    method: _BeginTask | str  # "call", or one of _HOOKS.
    argument: bytes
    split: SplitInfo | UnknownSplit | None
    temporary_directory: str = ""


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
    counters: dict[str, int] = {}
    named_rows: list[bytes] = []
    dependencies: _Dependencies | None = None  # None if they have not changed.


class _ProcessEndedError(Exception):
    def __init__(self, description: str, *, is_timeout: bool = False) -> None:
        super().__init__(description)
        self.is_timeout = is_timeout


def _functions_of(code: JobCode) -> list[object]:
    stages = code.functions.stages.values()
    return [function for stage in stages for function in stage.user_functions()]


def _dump(pickler: pickling.RowPickler, value: object) -> bytes:
    try:
        return pickler.dump(copy_if_table(value))  # The pickle of a slice would include the whole table.
    except BadValue as error:
        raise _cannot_isolate(f"{_MUST_PICKLE}: {error}") from None


def _load(data: bytes) -> Any:
    try:
        (value,) = pickling.load_rows(data)
    except MemoryError:
        raise
    except Exception as error:  # It is not the function's error, so `on_error` must not skip the record.
        raise _cannot_isolate(f"{_MUST_PICKLE}: {error}") from None
    return value


def _cannot_isolate(requirement: str) -> IsolatedError:
    message = f"after a crash, and with timeout=, a function runs in another process, so {requirement}"
    # Reporting a crash makes the masters switch isolation off again for the next attempt.
    return IsolatedError(FailureReport(EndCause.EXCEPTION, message, "", is_crash=True))


# --- in the slot -----------------------------------------------------------------------------------------------------


class FunctionProcesses:
    """The child processes of one slot. Create this object before the slot runs its first task."""

    def __init__(self, load_code: Callable[[], JobCode], private: Iterable[socket.socket], temporary: str) -> None:
        """`private` are the slot's own sockets, which the children must not inherit."""
        self.forker = Forker(lambda connection: _FunctionServer(connection, load_code()).serve(), private)
        self.temporary_files = TemporaryFiles(temporary)
        # The pid and connection of each child, by the function's position and its occurrence number within a task.
        self.children: dict[tuple[int, int], tuple[int, Connection]] = {}
        self.next_stream = 0  # Part of the random seed of the current task's next child.
        self._load_code = load_code
        self._prepared_positions: list[int] = []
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
        self._level = level
        if level and len(user_functions(stage.function)) == 1:
            self._level = IsolationLevel.ALL
        self._resize_pools = resize_pools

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
        return FunctionTimer(function_label(function, role), is_setup=True).call(proxy.prepare)


class _FunctionProxy:
    """The slot's stand-in for one function in one task. It restarts the child process when necessary."""

    def __init__(self, processes: FunctionProcesses, key: tuple[int, int], begin: _BeginTask, timeout_s: float) -> None:
        self._processes = processes
        self._key = key
        self._begin = begin
        self._timeout_s = timeout_s
        self._task = task()
        self._pickler = pickling.RowPickler(transient=True)

    def prepare(self) -> UserFunction:
        self._function = self._start(is_restart=False)
        hooks = {name: partial(self._call_hook, name) for name in _HOOKS if getattr(self._function, name)}
        return replace(self._function, call=self._call, is_isolated=True, **hooks)

    def _start(self, *, is_restart: bool) -> UserFunction:
        processes = self._processes
        if self._key in processes.children:
            pid, connection = processes.children[self._key]
            if connection.poll():  # An idle child sends nothing, so this is EOF: the child has died between tasks.
                del processes.children[self._key]
                processes.forker.kill(pid)
        if self._key not in processes.children:
            processes.children[self._key] = processes.forker.start()
        if self._timeout_s:  # Random stream 0 is reserved for the functions without a timeout, which run in the slot.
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
            message = f"the function {ended} while it was being {'closed' if method == 'close' else 'set up'}"
            raise IsolatedError(FailureReport(EndCause.EXITED, message, "")) from None
        response.is_record_error = False
        if is_restart:  # The first setup has already reported its counters and rows.
            response.counters = {}
            response.named_rows = []
        return self._result_of(response)

    def _call(self, record: object) -> Any:
        request = _ChildRequest("call", _dump(self._pickler, record), self._task.split)
        crashes = 0
        while True:
            if self._key not in self._processes.children:
                self._start(is_restart=True)
                if self._function.setup:
                    self._call_hook("setup", is_restart=True)
            try:
                return self._result_of(self._exchange(request, self._timeout_s))
            except _ProcessEndedError as ended:
                crashes += 1
                if ended.is_timeout or crashes == _CRASHES_MAX or self._function.close:
                    raise self._record_error(ended) from None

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
            connection.send(replace(request, temporary_directory=temporary_files.directory))

        waited_s = 0.0
        status = None
        while status is None and (not timeout_s or waited_s < timeout_s):
            began = time.monotonic()
            try:
                if connection.poll(min(PROGRESS_S, timeout_s - waited_s) if timeout_s else PROGRESS_S):
                    response: _ChildResponse | None = connection.recv()
                    self._task.progress()
                    if response is not None:
                        return response
            except (EOFError, OSError):
                time.sleep(_EXIT_POLL_S)
            waited_s += min(time.monotonic() - began, 2 * PROGRESS_S)  # A longer gap means that we were suspended.
            if timeout_s:
                self._task.progress()
            status = forker.poll(pid)  # EOF is not reliable: a grandchild may keep the connection open.
        del self._processes.children[self._key]
        if status is None:
            forker.kill(pid)
        temporary_files.delete_files_of_call()

        if status is None:
            raise _ProcessEndedError(f"took longer than timeout={timeout_s:g} s", is_timeout=True)
        if -status in EXTERNAL_SIGNALS:  # No record is to blame, so the attempt ends as it would without a child.
            os.kill(os.getpid(), signal.SIGKILL)
        cause = signal_name(-status) if status < 0 else f"status {status}"
        raise _ProcessEndedError(f"ended its process with {cause}")

    def _result_of(self, response: _ChildResponse) -> Any:
        for name, amount in response.counters.items():
            self._task.counter(name).add(amount)
        for name, row in map(_load, response.named_rows):
            named_output(name).write(row)
        if response.dependencies is not None:
            observer.add(response.dependencies.files)
            self._task.parameters.note_reads(response.dependencies.params_read)
            random_numbers.note_used_generators(response.dependencies.used_generators)
        if response.failure is not None:
            raise IsolatedError(response.failure, is_record_error=response.is_record_error)
        if response.items is not None:
            return _replay_generator(response.items, _load(response.value))
        return _load(response.value)


def _replay_generator(items: list[bytes], returned: object) -> Generator[object, None, object]:
    yield from map(_load, items)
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
    def __init__(self, connection: Connection, code: JobCode) -> None:
        self._connection = connection
        self._code = code
        self._send_lock = threading.Lock()  # The function's threads may report progress.
        self._is_calling = False
        self._task_scope = contextlib.ExitStack()
        self._named_rows = deque[bytes]()

    def serve(self) -> None:
        faulthandler.enable(file=2, all_threads=False)  # The attempt's log then shows the line that has crashed.
        request: _ChildRequest | None
        while (request := self._connection.recv()) is not None:
            if isinstance(request.method, _BeginTask):
                self._enter_task(request.method)
            task().split = request.split
            use_temporary_directory(request.temporary_directory)
            self._is_calling = True
            try:
                with observer.observing(**self._observer_arguments), detecting_unawaited_coroutines():
                    response = self._response_for(self._run(request))
            except BaseException as error:
                response = _ChildResponse(
                    failure=describe_failure(error), is_record_error=may_be_caused_by_record(error)
                )
            self._add_effects(response)
            self._send(response)

        close_slot_state()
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

    def _run(self, request: _ChildRequest) -> object:
        if isinstance(request.method, _BeginTask):
            begin = request.method
            if begin.resize_pools is not None:
                begin.resize_pools()
            function = self._function = begin.prepare(_functions_of(self._code)[begin.function])
            return replace(function, call=None, **{name: getattr(function, name) and True for name in _HOOKS})
        method = getattr(self._function, request.method)
        if request.argument:
            method = partial(method, _load(request.argument))
        return call_and_await(method) if self._function.is_async else method()

    def _response_for(self, result: object) -> _ChildResponse:
        """Pickle a result. An iterator is exhausted here, because advancing it runs the function's code."""
        if not isinstance(result, Iterator | ItemsView | KeysView | ValuesView) or hasattr(result, "read"):
            return _ChildResponse(_dump(self._pickler, result))
        items = result if inspect.isgenerator(result) else until_exhausted(result)
        dumped: list[bytes] = []
        while True:
            try:
                item = next(items)
            except StopIteration as end:
                return _ChildResponse(_dump(self._pickler, end.value), dumped)
            dumped.append(_dump(self._pickler, item))
            task().progress()

    def _add_effects(self, response: _ChildResponse) -> None:
        totals = {name: counter.value for name, counter in task().counters.items()}
        response.counters = {name: value - self._reported_counts.get(name, 0) for name, value in totals.items()}
        self._reported_counts = totals
        while self._named_rows:
            response.named_rows.append(self._named_rows.popleft())
        dependencies = _Dependencies(observer.reads, set(params.names_read), random_numbers.peek_used_generators())
        if dependencies != self._dependencies:
            response.dependencies = self._dependencies = dependencies
