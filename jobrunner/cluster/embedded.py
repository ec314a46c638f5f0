"""The embedded cluster: masters and workers that are forked from one `jobrunner run` or program, and exit with it.

    command ─fork─► fork server: imports Arrow in the meantime (prefork.py)
        │ imports what it shares with masters and workers
        ├─fork─► supervisor: imports the rest of their modules, and waits
        │ start(directory) ───────────────►  ├─fork─► master 0..n
        │                                    ├─fork─► worker 0..n   (the first one uses that fork server)
        └ stop or death (closes the socket) ► terminates them all, then exits

"The command" is the process that owns the cluster: `jobrunner run`, or the user's program. It forks before it has an
event loop or threads. The children share the imported modules and so start quickly.
The supervisor restarts a dead process with the same identity and port.

All processes stay in the command's process group, so Ctrl-Z suspends them together and `fg` resumes them. Ctrl-C,
SIGHUP and `timeout` also reach all of them, but only the command reacts: it needs the masters to kill its job cleanly.
"""

import contextlib
import itertools
import logging
import os
import select
import shlex
import signal
import socket
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Self

import msgspec

from jobrunner.cluster.addresses import BindAddress
from jobrunner.cluster.directory import CLUSTER_FILE, ClusterDir, create_cluster_dir
from jobrunner.cluster.prefork import import_shared_modules, take_fork_server
from jobrunner.cluster.run_directory import RunDirectory, killed_runs
from jobrunner.cluster.web.access.run_link import run_link
from jobrunner.engine.resume.retention import cache_store, expire  # The finished work in the user's cache.
from jobrunner.protocol.rpc.address import split_address
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import ResumeSection, Settings
from jobrunner.support.system.files import VolatileFileSystem, remove_tree
from jobrunner.support.system.gc_pause import gc_paused
from jobrunner.support.system.imports import fast_imports
from jobrunner.support.system.portability import process_control, process_info, process_memory
from jobrunner.support.system.signals import signal_handler
from jobrunner.worker.process.forkserver import ForkServerHandle, open_stdio, start_fork_server
from jobrunner.worker.process.processes import redirect_to_null_except, run_child

if TYPE_CHECKING:
    from jobrunner.cluster.ray.job import RayWorkers

logger = logging.getLogger(__name__)

_STOP_GRACE_S = 3.0  # Grace period between SIGTERM and SIGKILL.
_CHECK_INTERVAL_S = 1.0  # Interval for checking that the cluster directory still exists.
_LISTEN_TIMEOUT_S = 0.5
_LISTEN_POLL_S = 0.004

# A cluster is replaced after this many jobs, because each job leaves records and logs.
_JOBS_MAX = 100

# Larger programs spawn the supervisor instead of forking it, because a fork would retain memory that they later free.
_FORKED_BYTES_MAX = 1 << 30
_RESTARTS_MAX = 100

# This many consecutive early exits are a crash loop.
_EARLY_EXITS_MAX = 5

_EARLY_EXIT_S = 10.0  # An exit within this time of starting is early.
_RESTART_DELAY_S = 0.2
_FINAL_STATUSES = (2, 5, 6, 7)  # SpecError, CorruptData, StorageFailed and LogTooNew, which a restart would repeat.

_launch_counter = itertools.count()


class EmbeddedCluster:
    """A running cluster whose processes were forked from this one, except for its workers if it has `ray_workers`.

    Leaving the `with` block stops it and deletes its files, unless `keep` was called.
    """

    def __init__(self, directory: ClusterDir, supervisor: socket.socket, pids: list[int], directory_lock: int) -> None:
        """Take ownership of `directory_lock`, the descriptor that marks the directory as in use until `stop`."""
        self.directory = directory.path
        self._run = RunDirectory(self.directory)
        self.cluster_id = directory.cluster_id
        self.token = directory.token
        self.addresses = directory.addresses
        self.ray_workers: RayWorkers | None = None
        self._cluster = directory
        self._is_kept = False
        self._committed_lineage = ""
        self._is_stopped = False
        self._is_between_jobs = False
        self._supervisor = supervisor
        self._pids = pids
        self._directory_lock = directory_lock
        self._retention: ResumeSection | None = None  # Limits on the work kept for resuming. None without a job.
        self._job_count = 0
        self._watcher: threading.Thread | None = None
        self._on_failure: Callable[[str], None] | None = None
        self._failure = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop()

    @property
    def is_deleted(self) -> bool:
        return not (self.directory / CLUSTER_FILE).exists()

    @property
    def settings(self) -> Settings:
        """The cluster's settings, including the paths of any TLS certificates."""
        return self._cluster.settings()

    @property
    def ui_url(self) -> str:
        """The sign-in link of the web UI, or "" if the masters need a client certificate, which browsers lack."""
        return "" if self.settings.cluster.tls_ca else run_link(self.addresses[0], self.token, 0)

    def web_ui_line(self) -> str:
        """Return a message that explains how to open the web UI."""
        if self.ui_url:
            return f"web UI: {self.ui_url}"
        return f"web UI: run `jobrunner ui --dir {shlex.quote(str(self.directory))}` on {self.settings.cluster.host}"

    def job_committed(self, lineage: str) -> None:
        """Mark saved work as obsolete: this job's, stored under the name `lineage`, and older work for its output."""
        self._committed_lineage = lineage

    def job_cleaned_up(self) -> None:
        """Record that the job has ended, and that the cluster has nothing left to do for it."""
        self._is_between_jobs = True

    def keep(self) -> None:
        """Keep the directory and its logs for debugging after the cluster stops."""
        self._is_kept = True
        self._run.mark_kept()
        if self.ray_workers is not None:
            self.ray_workers.scaler.save_logs()

    def begin_job(self, job: JobId, output: str) -> None:
        """Record the job in case this run is killed, and start cleaning up after earlier killed runs."""
        self._is_between_jobs = False
        self._run.record_job(job, output)
        self._job_count += 1
        self._retention = self.settings.resume
        threading.Thread(target=_delete_killed_runs, args=(self._retention,), name="killed-runs", daemon=True).start()

    def wait_for_masters(self) -> None:
        """Wait briefly until the masters listen, which is faster than letting the client fail and back off."""
        deadline = time.monotonic() + _LISTEN_TIMEOUT_S
        for address in self.addresses:
            while not _is_listening(address) and time.monotonic() < deadline:
                time.sleep(_LISTEN_POLL_S)

    def on_crash_loop(self, callback: Callable[[str], None]) -> None:
        """Call `callback` with the reason, from another thread, if the job can never finish.

        This happens if all workers are in a crash loop or the directory was deleted.
        """
        self._on_failure = callback
        if self._watcher is None:
            self._supervisor.settimeout(_CHECK_INTERVAL_S)
            self._watcher = threading.Thread(target=self._watch, name="crash-loop", daemon=True)
            self._watcher.start()
        elif self._failure:
            # The cluster failed while this job was being planned.
            callback(self._failure)

    def _watch(self) -> None:
        while not self._failure:
            try:
                name = self._supervisor.recv(4096).decode()
                if not name:
                    return
                self._failure = f"{name} failed to start: see {self.directory / name / 'worker.log'}"
            except TimeoutError:
                pass
            except OSError:
                return
            if self.is_deleted and not self._is_stopped:
                self._failure = f"{self.directory} was deleted"
        if on_failure := self._on_failure:
            on_failure(self._failure)

    @property
    def is_reusable(self) -> bool:
        """True if the last job is cleaned up, and the cluster can run another job."""
        is_running = self._watcher is not None and self._watcher.is_alive() and not self._is_stopped
        is_running = is_running and all(map(process_info.process_alive, self._pids))
        is_running = is_running and (self.ray_workers is None or self.ray_workers.scaler.is_alive)
        return is_running and self._is_between_jobs and self._job_count < _JOBS_MAX and not self.is_deleted

    def end_job(self) -> None:
        """Clean up after a job as `stop` does, but keep the cluster running."""
        self._save_or_delete_finished_work()
        self._run.forget_job()
        # An earlier job has failed, and its error names this directory.
        if self._is_kept:
            self._run.mark_kept()
        self._committed_lineage = ""
        self._retention = None
        self._on_failure = None

    def close_descriptors(self) -> None:
        """Close the descriptors that a forked child of the owner has inherited. The cluster keeps running."""
        if not self._is_stopped:
            self._supervisor.close()
            os.close(self._directory_lock)
            if self.ray_workers is not None:
                self.ray_workers.close_descriptors()

    def stop(self) -> None:
        """Terminate all processes, and delete the directory unless `keep` was called. Idempotent."""
        if self._is_stopped:
            return
        self._is_stopped = True
        # Signals must not interrupt the shutdown.
        with signal_handler(signal.SIG_IGN, signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if self.ray_workers is not None:
                self.ray_workers.stop()
            _stop_supervisor(self._supervisor, self._pids)
            if self._watcher is not None:
                # A process with threads cannot fork its next cluster.
                self._watcher.join(_CHECK_INTERVAL_S)
            self._save_or_delete_finished_work()
            if not self._is_kept:
                remove_tree(str(self.directory))
            os.close(self._directory_lock)

    def _save_or_delete_finished_work(self) -> None:
        if self._committed_lineage:
            with contextlib.suppress(OSError):
                for lineage in cache_store().superseded_by(self._committed_lineage):
                    cache_store().delete(lineage)
        elif self._retention is not None:
            self._run.save_finished_work(self._retention)


def _is_listening(address: str) -> bool:
    try:
        socket.create_connection(split_address(address), _LISTEN_TIMEOUT_S).close()
    except OSError:
        return False
    return True


class EmbeddedLauncher:
    """A handle to a pre-forked supervisor that is waiting to start a cluster."""

    def __init__(self, supervisor: socket.socket, pids: list[int]) -> None:
        self._supervisor = supervisor
        self._pids = pids  # The supervisor and any fork server, both children of this process.

    def start(
        self, settings: Settings, *, masters: int | None, workers: int, slots: int, ray: str | None = None
    ) -> EmbeddedCluster:
        """Create a cluster directory and start its processes. `masters` overrides the setting.

        With `ray`, workers run on the Ray cluster at that address ("" for the default), after a call of `join_ray`.
        Raises JobrunnerError, leaving no process running.
        """
        run = RunDirectory.create()
        path = run.path
        directory_lock = run.lock()
        try:
            section = msgspec.structs.replace(settings.cluster, masters=masters or settings.cluster.masters)
            settings = msgspec.structs.replace(settings, cluster=section)
            if ray is not None:
                from jobrunner.cluster.ray.job import RayWorkers
                from jobrunner.cluster.ray.placement import with_tls

                settings = with_tls(settings, path)
            directory = _without_syncs(create_cluster_dir(path, settings, workers=workers, slots=slots))
            for master_id in range(section.masters):
                directory.init_master(master_id)
            run.mark_temporary()
            self._supervisor.sendall(str(path).encode() + b"\n")
            cluster = EmbeddedCluster(directory, self._supervisor, self._pids, directory_lock)
            if ray is not None:
                cluster.ray_workers = RayWorkers(directory, ray)
        except BaseException as error:
            self.discard()
            remove_tree(str(path))
            os.close(directory_lock)
            if isinstance(error, OSError) and not isinstance(error, JobrunnerError):
                raise ClusterUnavailable(f"cannot start a cluster in {path}: {error}") from error
            raise
        return cluster

    def discard(self) -> None:
        """Terminate the supervisor and the fork server without starting a cluster."""
        process_control.send_signal(self._pids, signal.SIGKILL)
        _stop_supervisor(self._supervisor, self._pids)


def _without_syncs(directory: ClusterDir) -> ClusterDir:
    """Keep the masters from syncing their logs. A crash of the machine ends the command, and nothing restarts them."""
    return msgspec.structs.replace(directory, log_files=VolatileFileSystem())


def _delete_killed_runs(limits: ResumeSection) -> None:
    """Delete killed runs and expired work while the job runs. If this run exits first, the next one continues."""
    for run in killed_runs():
        if run.delete_if_killed(keep_record=True):
            logger.info("deleted %s, left by a killed run", run.path)
    expire(cache_store().url, limits)


def prefork_embedded(*, shares_hash_seed: bool, has_workers: bool = True) -> EmbeddedLauncher:
    """Fork the fork server and the supervisor. Call this before the process has an event loop.

    Each module is imported just before the first fork that shares it, so that imports run once and in parallel.
    If the process has other threads, as a notebook does, both children are fresh interpreters, which start more slowly.
    With `shares_hash_seed`, tasks are forks of this process if that is safe, and so inherit its modules too.
    """
    fork_server = take_fork_server(shares_hash_seed=shares_hash_seed) if has_workers else None
    may_fork = shares_hash_seed or process_memory.private_bytes(os.getpid()) < _FORKED_BYTES_MAX
    if may_fork and process_control.can_fork():
        with fast_imports():
            import_shared_modules()
            _import_for_rpc()
            # From the second cluster on, import here so that later supervisors inherit the modules.
            if next(_launch_counter):
                _import_for_daemons()
    command_end, supervisor_end = socket.socketpair()
    main = partial(run_child, partial(_supervisor_main, supervisor_end, fork_server, shares_hash_seed, os.getpid()))
    pid = process_control.start_process(main, close=[command_end], may_fork=may_fork)
    supervisor_end.close()
    if fork_server is None:
        return EmbeddedLauncher(command_end, [pid])
    fork_server.close()
    return EmbeddedLauncher(command_end, [pid, fork_server.pid])


def _supervisor_main(
    command: socket.socket, fork_server: ForkServerHandle | None, shares_hash_seed: bool, owner_pid: int
) -> int:
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        # The supervisor exits only when the command does.
        signal.signal(number, signal.SIG_IGN)

    # SIGINT may have been blocked during startup.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
    sockets = [command] if fork_server is None else [command, fork_server.connection]
    # Do not hold the program's pipes, ports and locks open.
    redirect_to_null_except([sock.fileno() for sock in sockets])
    with gc_paused():
        _import_for_rpc()
        _import_for_daemons(has_workers=fork_server is not None)
    return _Supervisor(command, fork_server, shares_hash_seed).run(owner_pid)


def _stop_supervisor(supervisor: socket.socket, pids: list[int]) -> None:
    """Close the socket to stop the supervisor, and wait for it and the fork server, which exits with its worker.

    Either one is killed if it does not exit in time. The supervisor's children then die with it.
    """
    with contextlib.suppress(OSError):
        supervisor.shutdown(socket.SHUT_RDWR)  # Wakes the thread of `on_crash_loop`.
    supervisor.close()
    for pid, timeout_s in zip(pids, (3 * _STOP_GRACE_S, _STOP_GRACE_S), strict=False):
        deadline = time.monotonic() + timeout_s
        with contextlib.suppress(ChildProcessError, ProcessLookupError):
            while os.waitpid(pid, os.WNOHANG) == (0, 0):
                if time.monotonic() > deadline:
                    os.kill(pid, signal.SIGKILL)
                time.sleep(0.001)


class _Child(msgspec.Struct):
    name: str
    main: Callable[[], int]
    restarts: int = 0
    started: float = 0.0
    early_exits: int = 0
    is_crash_looping: bool = False  # If so, it is not restarted.
    restart_at: float = 0.0  # Time of the next restart, or 0 for none.
    pid: int = 0  # 0 if not running.

    @property
    def is_worker(self) -> bool:
        return self.name.startswith("worker")


class _Supervisor:
    """The parent of the cluster's processes. It has no event loop or threads, so it can fork at any time."""

    def __init__(self, command: socket.socket, fork_server: ForkServerHandle | None, shares_hash_seed: bool) -> None:
        self._command = command
        self._shares_hash_seed = shares_hash_seed
        self._children: list[_Child] = []
        self._fork_server: ForkServerHandle | None = fork_server
        self._path = Path()
        self._work_caches: tuple[str, ...] = ()  # The directories in which workers keep finished work.
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()

    def run(self, owner_pid: int) -> int:
        signal.signal(signal.SIGCHLD, lambda *_: None)
        for sock in (self._wakeup_reader, self._wakeup_writer):
            sock.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        path = self._command.recv(4096)
        try:
            if path.endswith(b"\n"):
                self._start(Path(path[:-1].decode()))
                self._supervise(owner_pid)
        finally:
            self._stop_all()
            if self._fork_server is not None:
                self._fork_server.close()

        # The command may have been killed between two runs, leaving its directory behind.
        if self._children:
            RunDirectory(self._path).delete_if_idle()
        return 0

    def _start(self, path: Path) -> None:
        from jobrunner.cluster.daemons import import_http

        self._path = path

        # Children inherit the lock, so it is held while any of them is alive.
        run = RunDirectory(path)
        run.lock()

        directory = _without_syncs(ClusterDir.read(path))
        # The children inherit the parsed file.
        settings = directory.settings()
        if len(directory.file.workers) > 1 or settings.notify or settings.web.listen:
            # Import once for all children. Without these features, a cluster rarely uses HTTP.
            import_http()
        if settings.resume.bytes_max:
            self._work_caches = run.finished_work_directories()
        for daemon in directory.file.masters:
            self._children.append(_Child(f"master-{daemon.id}", partial(self._run_master, directory, daemon.id)))
        for daemon in directory.file.workers:
            self._children.append(_Child(f"worker-{daemon.id}", partial(self._run_worker, directory, daemon.id)))
        for child in self._children:
            self._fork(child)

    def _fork(self, child: _Child) -> None:
        die_with_parent = process_control.parent_death_hook()
        pid = os.fork()
        if pid == 0:

            def child_main() -> int:
                die_with_parent()
                _become_daemon(self._path, child.name, [self._command, self._wakeup_reader, self._wakeup_writer])
                return child.main()

            run_child(child_main)
        child.pid = pid
        child.started = time.monotonic()
        if child.name == "worker-0" and self._fork_server is not None:
            # The worker owns the fork server now, and starts a new one after a restart.
            self._fork_server.close()
            self._fork_server = None

    def _run_master(self, directory: ClusterDir, master_id: int) -> int:
        from jobrunner.cluster.daemons import run_logged, serve_master_of

        if self._fork_server is not None:
            self._fork_server.close()
        address = BindAddress(*directory.master(master_id).bound)
        return run_logged(lambda: serve_master_of(directory, master_id, address, handle_sigint=False))

    def _run_worker(self, directory: ClusterDir, number: int) -> int:
        from jobrunner.cluster.daemons import run_logged, serve_worker_of

        fork_server = self._fork_server or start_fork_server(one_job=True, may_fork=self._shares_hash_seed)
        address = BindAddress(*directory.file.workers[number].bound)

        def serve() -> int:
            settings = directory.settings()
            # This worker stops only with the whole cluster.
            worker = msgspec.structs.replace(settings.worker, grace_ms=0)
            settings = msgspec.structs.replace(settings, worker=worker)
            return serve_worker_of(
                directory, number, settings, address, fork_server, handle_sigint=False, finished=self._work_caches
            )

        return run_logged(serve)

    def _supervise(self, owner_pid: int) -> None:
        """Restart dead processes until the command closes its socket or dies."""
        # A fork of the command may hold the socket open.
        while os.getppid() == owner_pid:
            restart_times = [child.restart_at for child in self._children if not child.pid and child.restart_at]
            timeout_s = _CHECK_INTERVAL_S
            if restart_times:
                timeout_s = max(0.0, min(restart_times) - time.monotonic())
            if self._command in self._wait([self._command, self._wakeup_reader], timeout_s):
                return
            self._reap_children()
            for child in self._children:
                if not child.pid and child.restart_at and child.restart_at <= time.monotonic():
                    child.restart_at = 0.0
                    self._fork(child)

    def _wait(self, sockets: list[socket.socket], timeout_s: float | None) -> list[socket.socket]:
        """Wait for and return the readable sockets. `_wakeup_reader` becomes readable when a child exits."""
        ready, _, _ = select.select(sockets, [], [], timeout_s)
        with contextlib.suppress(BlockingIOError):
            self._wakeup_reader.recv(4096)
        return ready

    def _reap_children(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if not pid:
                return
            for child in self._children:
                if child.pid == pid:
                    self._schedule_restart(child, status)

    def _schedule_restart(self, child: _Child, status: int) -> None:
        """Handle the death of a child. `status` is from `waitpid`."""
        child.pid = 0
        # Otherwise a signal killed it.
        has_exited = os.WIFEXITED(status)
        if has_exited and time.monotonic() - child.started < _EARLY_EXIT_S:
            child.early_exits += 1
        else:
            child.early_exits = 0
        is_final = has_exited and os.WEXITSTATUS(status) in _FINAL_STATUSES
        if is_final or child.restarts == _RESTARTS_MAX or child.early_exits == _EARLY_EXITS_MAX:
            child.is_crash_looping = True
            self._report_crash_loop(child)
        else:
            child.restarts += 1
            child.restart_at = time.monotonic() + _RESTART_DELAY_S

    def _report_crash_loop(self, last: _Child) -> None:
        """Send the name of the last failed child to the command if all workers are in a crash loop."""
        if last.is_worker and all(child.is_crash_looping for child in self._children if child.is_worker):
            # The command is gone.
            with contextlib.suppress(OSError):
                self._command.sendall(last.name.encode())

    def _stop_all(self) -> None:
        """Stop workers with SIGTERM, so that they terminate their slots, and masters with SIGKILL.

        Masters have persisted everything they acknowledged, and there is no successor to transfer leadership to.
        """
        # Signal the workers first, since they take longest to exit.
        for child in reversed(self._children):
            if child.pid:
                os.kill(child.pid, signal.SIGTERM if child.is_worker else signal.SIGKILL)
                os.kill(child.pid, signal.SIGCONT)
        deadline = time.monotonic() + _STOP_GRACE_S
        self._reap_children()
        while time.monotonic() < deadline and any(child.pid for child in self._children):
            self._wait([self._wakeup_reader], _CHECK_INTERVAL_S)
            self._reap_children()
        for child in self._children:
            if child.pid:
                os.kill(child.pid, signal.SIGKILL)
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(child.pid, 0)


def _import_for_rpc() -> None:
    """Import the modules that the command shares with masters and workers."""
    import encodings.idna  # noqa: F401 - the first connection of each process would import it

    import jobrunner.cluster.directory
    import jobrunner.protocol.rpc.client  # noqa: F401
    from jobrunner.protocol.messages import message_decoder

    message_decoder()

    # The first conversion inspects the types of all settings.
    msgspec.convert({}, Settings)

    with contextlib.suppress(ImportError):
        import uvloop  # noqa: F401


def _import_for_daemons(*, has_workers: bool = True) -> None:
    import jobrunner.cluster.daemons
    import jobrunner.master.service.server
    from jobrunner.protocol.messages import message_decoder

    if has_workers:
        import jobrunner.worker.daemon.agent  # noqa: F401
    message_decoder(strict=True)


def _become_daemon(path: Path, name: str, close: list[socket.socket]) -> None:
    """Redirect stdout and stderr to the daemon's log, and reset signal handlers. SIGINT and SIGHUP stay ignored."""
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGTERM, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    for sock in close:
        sock.close()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    from jobrunner.cluster.daemons import redirect_to_log, start_logging

    redirect_to_log(path / name)
    # In a notebook, sys.stderr does not write to file descriptor 2.
    open_stdio()
    start_logging()
