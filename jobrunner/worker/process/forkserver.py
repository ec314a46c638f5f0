"""Fork servers: processes with preloaded modules, from which a slot starts within milliseconds.

    worker ─fork, before any event loop or thread─► base fork server: imports jobrunner and Arrow
                                                       ├─fork─► slots for commit tasks
                                                       ├─fork─► slots that import a job's modules themselves
                                                       ├─fork─► a job's fork server: imports its modules ─fork─► slots
                                                       └─fork─► the pandas server ─fork─► a job's fork server ─► ...

A fork server is single-threaded. It handles the agent's requests and reports child exits. When the agent exits, a fork
server kills all its descendants and exits. When a fork server dies, its children are killed. User code never runs in
the base fork server.
"""

import contextlib
import faulthandler
import gc
import io
import os
import selectors
import signal
import socket
import sys
import time
import warnings
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

import msgspec

from jobrunner.engine.functions.context import IN_TASK
from jobrunner.engine.runtime import ipc
from jobrunner.support.system.gc_pause import gc_paused
from jobrunner.support.system.portability import machine_info, process_control, process_info
from jobrunner.support.system.streams import flush_stdio
from jobrunner.worker.process import processes
from jobrunner.worker.process.pandas_server import InheritedPandas
from jobrunner.worker.process.thread_pools import missing_thread_variables
from jobrunner.worker.resources import MEMORY_SIGNAL

if TYPE_CHECKING:
    from jobrunner.engine.runtime.job_code import JobCode

# Preloaded for modules that define a `Job`. Datasets do not need them.
JOB_MODULES = ("jobrunner.client.job",)

_FORK_BACKOFF_S = 0.2

# How long a fork server that exits waits for its descendants to end.
_CLEANUP_S = 10.0
_CLEANUP_POLL_S = 0.001

# Fallback in case user code replaces the SIGCHLD handler that normally wakes the loop.
_POLL_S = 5.0

_NUMPY_DISABLED = "NPY_DISABLE_CPU_FEATURES"
_AVX_512 = "X86_V4 AVX512_SKX AVX512_CLX AVX512_CNL AVX512_ICL AVX512_SPR"

# The version of a file of each library that the base fork server has imported, by path.
_preloaded_files: dict[str, tuple[int, int] | None] = {}


class ForkServerHandle(msgspec.Struct, frozen=True):
    """The agent's handle to the base fork server. Any other process that inherits it must call `close`."""

    connection: socket.socket
    pid: int
    one_job: bool

    def close(self) -> None:
        self.connection.close()


def start_fork_server(
    *, one_job: bool = False, may_fork: bool = False, preload: Sequence[str] = ()
) -> ForkServerHandle:
    """Start the base fork server, which imports its modules in parallel with the caller.

    Call this before the process has an event loop or threads. With `one_job`, the agent keeps no spare fork server
    ready for a second job. The server is a fresh interpreter unless `may_fork` is set: a fork starts sooner, but
    inherits this process's hash seed and modules. `preload` names modules to import instead of JOB_MODULES.
    """
    agent_end, server_end = socket.socketpair()
    main = partial(processes.run_child, partial(_base_main, server_end, preload))
    pid = process_control.start_process(main, may_fork=may_fork)
    server_end.close()
    return ForkServerHandle(agent_end, pid, one_job)


def take_stdio(out: int, err: int) -> None:
    """Redirect stdout to `out`, stderr to `err`, and stdin to /dev/null."""
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.dup2(out, 1)
    os.dup2(err, 2)
    for fd in {null, out, err} - {0, 1, 2}:
        os.close(fd)


def open_stdio() -> None:
    """Open new stream objects on descriptors 0, 1 and 2, because the inherited ones may hold buffered text.

    The streams are line-buffered, so a crash loses no complete line.
    """
    sys.stdin = io.TextIOWrapper(io.BufferedReader(io.FileIO(0, closefd=False)), encoding="utf-8")
    for fd, name in ((1, "stdout"), (2, "stderr")):
        raw = io.BufferedWriter(io.FileIO(fd, "w", closefd=False))
        setattr(sys, name, io.TextIOWrapper(raw, encoding="utf-8", errors="backslashreplace", line_buffering=True))


class ForkServer:
    """The main loop of a fork server."""

    def __init__(
        self, agent: ipc.MessageSocket[ipc.ToForkServer], handle: Callable[["ForkServer", ipc.ForkServerRequest], None]
    ) -> None:
        """`handle` is called for each fork or import request."""
        self.agent = agent
        self._handle = handle
        self._pids: dict[int, int] = {}  # By child id.
        self._orphan_sources: set[int] = set()  # Live children whose orphans are reparented to this process.
        self._helpers: frozenset[int] = frozenset()  # Processes started by the job's modules at import.
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_reader.setblocking(False)
        self._wakeup_writer.setblocking(False)

    def serve(self, agent_pid: int) -> None:
        """Serve until the agent exits, then kill all descendants."""
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        selector = selectors.DefaultSelector()
        selector.register(self.agent.socket, selectors.EVENT_READ, self._handle_requests)
        selector.register(self._wakeup_reader, selectors.EVENT_READ, self._drain)
        agent_pidfd = process_control.open_pid(agent_pid)
        if agent_pidfd is not None:
            # False ends the loop.
            selector.register(agent_pidfd, selectors.EVENT_READ, lambda: False)
        running = True
        if self.agent.waiting:  # Requests that were received, but not yet handled.
            running = self._handle_requests()
        try:
            while running:
                running = all(key.data() for key, _ in selector.select(_POLL_S))
                self._reap()
        finally:
            self._kill_all()

    def fork(self, child: int, main: Callable[[], None], fds: Sequence[int], *, leaves_orphans: bool) -> None:
        """Run `main` in a child process with the id `child`, and close the parent's copies of `fds`.

        `leaves_orphans` means that the child runs user code whose orphans are reparented to this process.
        """
        try:
            die_with_parent = process_control.parent_death_hook()
            pid = os.fork()
        except OSError as error:
            # The machine or container has reached its process limit.
            failure = ipc.ChildExited(child, 1, 0, f"no process could be started: {error}")
            with contextlib.suppress(OSError):
                self.agent.send(failure)
            for fd in fds:
                os.close(fd)

            # Back off, because the agent retries immediately.
            time.sleep(_FORK_BACKOFF_S)
            return
        if pid == 0:

            def run() -> None:
                die_with_parent()
                main()

            processes.run_child(run)
        with contextlib.suppress(OSError):
            os.setpgid(pid, pid)
        self._pids[child] = pid
        if leaves_orphans:
            self._orphan_sources.add(child)

        # The agent has exited, which the loop will detect.
        with contextlib.suppress(OSError):
            self.agent.send(ipc.ChildForked(child, pid))
        for fd in fds:
            os.close(fd)

    def keep_helpers(self) -> None:
        """Exempt processes started at import from orphan cleanup, because they belong to the job, not to a slot."""
        self._helpers = frozenset(process_info.children()) - set(self._pids.values())

    def _handle_requests(self) -> bool:
        """Handle the agent's requests. Return False if the agent has exited."""
        try:
            requests = self.agent.receive()
        except ConnectionError:
            requests = None
        for request in requests or ():
            if isinstance(request, ipc.KillChild):
                if request.child in self._pids:
                    process_control.kill_group(self._pids[request.child])
            elif isinstance(request, ipc.WarnChild):
                if request.child in self._pids:
                    os.kill(self._pids[request.child], MEMORY_SIGNAL)
            elif not isinstance(request, ipc.AgentHello):
                self._handle(self, request)
        return requests is not None

    def _drain(self) -> bool:
        with contextlib.suppress(BlockingIOError):
            while self._wakeup_reader.recv(4096):
                pass
        return True

    def _reap(self) -> None:
        """Report exits, and kill the orphans of dead children.

        An orphan's original parent is unknown, so orphans are killed only when no live child could have created them.
        Their deaths wake the loop again, which then handles their own orphans.
        """
        exits = processes.reap()
        for exit_ in exits:
            child = next((child for child, pid in self._pids.items() if pid == exit_.pid), None)
            if child is not None:
                del self._pids[child]
                self._orphan_sources.discard(child)
                # The agent has exited, which the loop will detect.
                with contextlib.suppress(OSError):
                    self.agent.send(ipc.ChildExited(child, exit_.status, exit_.signal))
        if exits and not self._orphan_sources:
            orphans = set(process_info.children()) - self._helpers - set(self._pids.values())
            process_control.send_signal(process_control.except_trackers(orphans), signal.SIGKILL)

    def _kill_all(self) -> None:
        for pid in self._pids.values():
            process_control.kill_group(pid)

        # Orphans of killed processes are reparented here and may have children too. Resource trackers then exit.
        deadline = time.monotonic() + _CLEANUP_S
        while (survivors := process_info.children()) and time.monotonic() < deadline:
            process_control.send_signal(process_control.except_trackers(survivors), signal.SIGKILL)
            time.sleep(_CLEANUP_POLL_S)
            processes.reap()
        process_control.send_signal(survivors, signal.SIGKILL)


# --- the base fork server ---------------------------------------------------------------------------------------------


def _base_main(sock: socket.socket, preload: Sequence[str]) -> None:
    processes.begin_child([sock.fileno()])
    process_control.adopt_orphans()
    processes.keep_freed_memory()
    _limit_threads()

    # Whatever started this worker may have been running a task.
    os.environ.pop(IN_TASK, None)
    agent: ipc.MessageSocket[ipc.ToForkServer] = ipc.MessageSocket(sock, ipc.ToForkServer)
    with gc_paused():
        _import_numpy()
        _import_modules(preload)
    hello = agent.receive_one()
    if hello is not None:
        assert isinstance(hello, ipc.AgentHello), hello
        agent_pid = hello.agent
        ForkServer(agent, lambda server, request: _fork_from_base(server, request, agent_pid)).serve(agent_pid)


def _limit_threads() -> None:
    os.environ.update(dict.fromkeys(missing_thread_variables(), "1"))
    os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"


def _import_numpy() -> None:
    """Import numpy with AVX-512 disabled on Zen 4, where it sorts several times slower than AVX2.

    Only wheels from PyPI are known to run without AVX-512. A numpy that was compiled for this CPU would not start.
    See findings/numpy_sorts_slowly_on_zen_4.sh.
    """
    spec = find_spec("numpy")
    is_wheel = spec is not None and os.path.isdir(os.path.dirname(spec.origin or "") + ".libs")
    is_users_choice = _NUMPY_DISABLED in os.environ or "NPY_ENABLE_CPU_FEATURES" in os.environ
    if not is_wheel or is_users_choice or not machine_info.is_zen_4():
        return
    os.environ[_NUMPY_DISABLED] = _AVX_512
    try:
        # numpy warns about feature names that it does not know.
        with warnings.catch_warnings(action="ignore"):
            import numpy  # noqa: F401
    finally:
        # A task's subprocesses may use a different numpy build.
        del os.environ[_NUMPY_DISABLED]


def _import_modules(preload: Sequence[str] = ()) -> None:
    """Preload the modules that slots and jobs need, and warm up functions whose first call is slow."""
    import multiprocessing.forkserver  # noqa: F401 - `load_code` configures it.

    import numpy
    import pyarrow
    import pyarrow.compute

    import jobrunner.data.columns.arrow
    import jobrunner.data.formats.textual.text
    import jobrunner.data.formats.values.types
    import jobrunner.data.storage.compression
    import jobrunner.engine.runtime.map_task
    import jobrunner.engine.runtime.reduce_task
    import jobrunner.engine.shipping.loading.process_settings
    import jobrunner.worker.process.commit_task
    import jobrunner.worker.process.slot
    from jobrunner.engine.shipping.bundle import Bundle
    from jobrunner.engine.shipping.loading.restore import SavedJob
    from jobrunner.protocol.worker import MapOutputs, Winners

    _preloaded_files.update((path, _version_of_file(path)) for path in (numpy.__file__, pyarrow.__file__))

    # The default follows OMP_NUM_THREADS, and each thread needs its own buffers.
    pyarrow.set_cpu_count(1)
    for name in preload or JOB_MODULES:
        # The submitter reports missing optional dependencies.
        with contextlib.suppress(ImportError):
            import_module(name)
    # Build the column from a numpy array, because pyarrow tries to import pandas when it is given a list.
    # See findings/arrow_imports_pandas.sh.
    numbers = jobrunner.data.columns.arrow.number_column(numpy.array([1, 2, 3]))
    table = pyarrow.table({"key": pyarrow.compute.cast(numbers, pyarrow.string()), "value": numbers})
    jobrunner.data.columns.arrow.aggregate("sum", *table.columns)
    pyarrow.compute.cast(table["value"], pyarrow.float64())
    for kind in (ipc.ExecuteAttempt, MapOutputs, Winners, Bundle, SavedJob):
        msgspec.msgpack.Decoder(kind)
    gc.freeze()
    # Tasks hold thousands of records at once. With the default thresholds, the collector would scan them many times.
    gc.set_threshold(5_000, 10, 50)


def _fork_from_base(server: ForkServer, request: ipc.ForkServerRequest, agent_pid: int) -> None:
    # The child's socket to the agent, its stdout and its stderr.
    fds = server.agent.take_fds(3)
    if isinstance(request, ipc.StartForkServer):
        server.fork(request.child, lambda: _job_server_main(fds, agent_pid), fds, leaves_orphans=False)
    else:
        assert isinstance(request, ipc.ForkSlot), request
        fds += server.agent.take_fds(1)  # The socket on which the slot receives attempts.
        main = partial(_slot_main, request, fds, fresh=True)
        server.fork(request.child, main, fds, leaves_orphans=bool(request.imports))


# --- a job's fork server, or the pandas server ------------------------------------------------------------------------


def _job_server_main(fds: list[int], agent_pid: int, pandas: InheritedPandas | None = None) -> None:
    agent_fd, out, err = fds
    sock = socket.socket(fileno=agent_fd)
    take_stdio(out, err)
    if pandas is not None:
        pandas.begin_job()
    _serve_job(sock, agent_pid, pandas)


def _serve_job(
    sock: socket.socket, agent_pid: int, pandas: InheritedPandas | None, *received: ipc.ToForkServer
) -> None:
    processes.begin_child([sock.fileno()])
    process_control.adopt_orphans()
    open_stdio()
    code: JobCode | None = None

    def handle(server: ForkServer, request: ipc.ForkServerRequest) -> None:
        nonlocal code, pandas
        if isinstance(request, ipc.ImportModules):
            code = _import_job(server.agent, request, pandas, partial(_serve_job, sock, agent_pid, None, request))
            server.keep_helpers()
        elif isinstance(request, ipc.ForkSlot):
            slot_fds = server.agent.take_fds(4)
            server.fork(request.child, lambda: _slot_main(request, slot_fds, code), slot_fds, leaves_orphans=True)
        elif isinstance(request, ipc.ImportPandas):
            _limit_time(request.import_timeout_ms / 1000)
            pandas = InheritedPandas()
            _limit_time(0)
        else:
            fds = server.agent.take_fds(3)
            server.fork(request.child, lambda: _job_server_main(fds, agent_pid, pandas), fds, leaves_orphans=False)

    agent: ipc.MessageSocket[ipc.ToForkServer] = ipc.MessageSocket(sock, ipc.ToForkServer)
    agent.waiting += received
    ForkServer(agent, handle).serve(agent_pid)


def _enter_environment(code_file: str, *, restart: Callable[[], None], on_install: Callable[[], None]) -> None:
    """Use the job's requirements. If they replace a preloaded library, run `restart` in a fresh interpreter."""
    from jobrunner.engine.shipping.loading.environment import enter_environment

    enter_environment(code_file, on_install=on_install, on_conflict=partial(_restart_interpreter, restart))


def _restart_interpreter(main: Callable[[], None]) -> None:
    process_control.restart_process(partial(processes.run_child, partial(_restarted_main, main)))


def _version_of_file(path: str) -> tuple[int, int] | None:
    """Return a value that changes when the file is installed again."""
    with contextlib.suppress(OSError):
        status = os.stat(path)
        return status.st_ino, status.st_mtime_ns
    return None


def _restarted_main(main: Callable[[], None]) -> None:
    processes.keep_freed_memory()
    with gc_paused():
        _import_numpy()
        _import_modules()
    main()


def _import_job(
    agent: ipc.MessageSocket[ipc.ToForkServer],
    request: ipc.ImportModules,
    pandas: InheritedPandas | None,
    restart: Callable[[], None],
) -> "JobCode | None":
    """Import a job's modules and report the result. Return None if the import failed."""
    from jobrunner.engine.runtime.job_code import load_code
    from jobrunner.engine.runtime.user_code import describe_failure

    result: ipc.ModulesImported | ipc.ImportFailed
    code = None
    try:
        # Otherwise the job would run with the NumPy or Arrow that was installed when the worker started.
        if any(_version_of_file(path) != version for path, version in _preloaded_files.items()):
            _restart_interpreter(restart)
        if request.has_requirements:
            _enter_environment(request.code, restart=restart, on_install=partial(agent.send, ipc.InstallationBegun()))
        # Otherwise `torch.cuda.is_available()` would start CUDA, and each slot would have to repeat the import.
        os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
        _limit_time(request.import_timeout_ms / 1000)
        code = load_code(request.code, request.plan)
        result = ipc.ModulesImported(process_info.thread_count(), code.open_files)
    except BaseException as error:
        failure = describe_failure(error)
        result = ipc.ImportFailed(failure.cause, failure.message, failure.traceback)
    _limit_time(0)
    flush_stdio()
    if pandas is not None:
        pandas.check_modules()
    agent.send(result)
    return code


def _limit_time(seconds: float) -> None:
    """Arm SIGALRM to kill this process after `seconds`, with a traceback on stderr. 0 disarms it."""
    if seconds:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        faulthandler.register(signal.SIGALRM, file=2, all_threads=False, chain=True)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    if not seconds:
        faulthandler.unregister(signal.SIGALRM)


# --- a slot -----------------------------------------------------------------------------------------------------------


def _slot_main(request: ipc.ForkSlot, fds: list[int], code: "JobCode | None" = None, *, fresh: bool = False) -> None:
    """Run a slot. `fresh` reopens the standard streams, which a job's fork server has already done for its slots."""
    from jobrunner.worker.process.slot import SlotProcess

    agent_fd, out, err, attempts_fd = fds
    sock = socket.socket(fileno=agent_fd)
    attempts = socket.socket(fileno=attempts_fd)
    take_stdio(out, err)
    processes.begin_child([sock.fileno(), attempts.fileno()])
    if fresh:
        open_stdio()
    if request.imports and request.imports.has_requirements:
        restart = partial(_restarted_slot_main, request, sock, attempts)
        _enter_environment(request.imports.code, restart=restart, on_install=lambda: None)
    SlotProcess(sock, attempts, code=code, code_file=request.imports.code if request.imports else "").serve()


def _restarted_slot_main(request: ipc.ForkSlot, sock: socket.socket, attempts: socket.socket) -> None:
    _slot_main(request, [sock.detach(), 1, 2, attempts.detach()], fresh=True)
