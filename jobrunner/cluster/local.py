"""`cluster up` and `cluster down`: local daemons that outlive the command.

These daemons are unsupervised. Rerunning `cluster up` on the same directory restarts any that are not running, with the
same identity and port.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from jobrunner.cluster.directory import (
    CLUSTER_FILE,
    SETTINGS_FILE,
    ClusterDir,
    Daemon,
    add_worker,
    create_cluster_dir,
    end_browser_sessions,
    free_ports,
    locked,
)
from jobrunner.cluster.run_directory import RunDirectory
from jobrunner.engine.shipping.loading.importing import refuse_during_import
from jobrunner.protocol.discovery import connect_masters
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.status import ClusterInfo, WorkerState, fetch_cluster_info
from jobrunner.support.errors import (
    ClusterUnavailable,
    CorruptData,
    JobrunnerError,
    LogTooNew,
    SpecError,
    StorageFailed,
)
from jobrunner.support.settings.cluster_file import NONE_NAMED, NamedSettings
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.hash_seed import environment_with_hash_seed
from jobrunner.support.system.portability.process_info import process_start_time

_POLL_S = 0.05
_STOP_GRACE_S = 10.0  # Grace period between SIGTERM and SIGKILL.


def cluster_up(
    directory: Path, settings: Settings, *, workers: int, slots: int | None, named: NamedSettings = NONE_NAMED
) -> ClusterDir:
    """Start a cluster, or its missing daemons, and return once it accepts jobs.

    An existing cluster keeps its masters, settings and slots, but gains workers if `workers` is larger. Raises
    SpecError (bad directory, port or consensus settings) or ClusterUnavailable (no leader in time) with the reason from
    the logs, after stopping the daemons that this call started. If there is a leader although some daemons fail
    to start, the others keep running and the error notes this.
    """
    # A worker that imports the user's script must not start another cluster.
    refuse_during_import()

    directory = directory.absolute()
    with locked(directory):
        if (directory / CLUSTER_FILE).exists():
            cluster = ClusterDir.read(directory)
            cluster.check_local()
            cluster.check_rules(settings)
            # If a killed `jobrunner run` left this directory, later runs must not delete it.
            RunDirectory(directory).mark_kept()
            _add_workers(cluster, workers)
        else:
            cluster = create_cluster_dir(directory, settings, workers=workers, slots=slots or 0, named=named)

        # Move into place any master directories that an interrupted recovery has left.
        cluster.install_staged()
        for daemon in cluster.file.masters:
            if not daemon.founded:
                # Its data directory has never been created.
                cluster.init_master(daemon.id)
        cluster.write()

        started: list[Daemon] = []
        try:
            started = start_missing(cluster)
            problems = wait_until_ready(cluster)
        except BaseException:
            stop_daemons(started)
            raise

    if problems:
        first, *others = problems
        for other in others:
            first.add_note(str(other))
        first.add_note(
            f"the other daemons keep running; to start what is missing: jobrunner cluster up --dir {directory}"
        )
        raise first
    return cluster


def ignored_options(cluster: ClusterDir, settings: Settings, *, workers: int | None, slots: int | None) -> list[str]:
    """Return one line for each option or setting that an existing cluster ignores.

    `workers` is None if the user did not specify it.
    """
    current = cluster.settings()
    lines = []

    def compare(name: str, *, requested: int | None, actual: int) -> None:
        if requested not in (None, actual):
            lines.append(f"{name}: stays {actual}, not {requested}")

    if settings.cluster.masters != current.cluster.masters:
        compare("masters", requested=settings.cluster.masters, actual=len(cluster.file.masters))
    compare("workers", requested=workers, actual=len(cluster.file.workers))
    requested_slots = slots or settings.worker.slots
    if requested_slots:
        compare("slots of each worker", requested=requested_slots, actual=cluster.worker_slots(current))
    requested_sections = msgspec.to_builtins(settings)
    remedy = f"to change it, edit {SETTINGS_FILE} between `cluster down` and `cluster up`"
    for section, values in msgspec.to_builtins(current).items():
        for key, value in values.items():
            # Queues and notification sinks may be absent.
            requested = requested_sections[section].get(key, value)
            if requested != value and (section, key) not in _COUNT_SETTINGS:
                lines.append(f"{section}.{key}: stays {value}, not {requested}; {remedy}")
    return lines


_COUNT_SETTINGS = {("cluster", "masters"), ("cluster", "workers"), ("worker", "slots")}  # Stored in cluster.json.


def _add_workers(cluster: ClusterDir, workers: int) -> None:
    missing = workers - len(cluster.file.workers)
    if missing > 0:
        for port in free_ports(cluster.local_host, missing):
            add_worker(cluster, port=port)
        cluster.write()


# --- processes -------------------------------------------------------------------------------------------------------


def start_missing(cluster: ClusterDir) -> list[Daemon]:
    """Start and return the daemons that are not running."""
    missing = [("master", daemon) for daemon in cluster.file.masters if not daemon.alive]
    missing += [("worker", daemon) for daemon in cluster.file.workers if not daemon.alive]
    start_daemons(cluster, missing)
    return [daemon for _, daemon in missing]


# A daemon starts as a shell that waits for a line on stdin and then execs. The command writes that line once the pid is
# in cluster.json; if the command dies first, the shell exits. No daemon can therefore run unrecorded.
_WAIT_THEN_EXEC_SCRIPT = 'read -r line && exec "$@" </dev/null'


def start_daemons(cluster: ClusterDir, daemons: Sequence[tuple[str, Daemon]]) -> None:
    """Start (role, daemon) pairs in the background, recording their pids in cluster.json before they run."""
    try:
        for role, daemon in daemons:
            _prepare_daemon(cluster, role, daemon)
        cluster.write()
        for _, daemon in daemons:
            process = _CHILDREN[daemon.pid]
            assert process.stdin is not None
            with contextlib.suppress(BrokenPipeError), process.stdin as pipe:  # `_check_startup` reports exits.
                pipe.write(b"\n")
    except BaseException:  # Including Ctrl-C.
        stop_daemons([daemon for _, daemon in daemons])
        raise


def _prepare_daemon(cluster: ClusterDir, role: str, daemon: Daemon) -> None:
    """Start the shell that will exec the daemon."""
    # Update the daemon's command line, in case the directory or the interpreter has moved.
    daemon.move_to(cluster.path)
    daemon_directory = cluster.path / f"{role}-{daemon.id}"
    daemon_directory.mkdir(mode=0o700, exist_ok=True)

    # Without the seed, a worker would have to re-execute itself.
    env = environment_with_hash_seed()
    with open(daemon_directory / f"{role}.log", "ab") as log:
        process = subprocess.Popen(
            ["/bin/sh", "-c", _WAIT_THEN_EXEC_SCRIPT, "sh", *daemon.argv],
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            env=env,
            cwd=str(cluster.path),
            start_new_session=True,
        )
    daemon.pid = process.pid
    daemon.started = process_start_time(process.pid)
    _CHILDREN[process.pid] = process


# Daemons started by this process, by pid. Only the parent can read their exit status.
_CHILDREN: dict[int, "subprocess.Popen[bytes]"] = {}


def _exit_status(daemon: Daemon) -> int | None:
    """Return the exit status of a daemon started by this process, or None if it is running or not a child."""
    process = _CHILDREN.get(daemon.pid)
    if process is None:
        return None
    return process.poll()


def _has_newly_dead_daemon(cluster: ClusterDir) -> bool:
    """Return True if a daemon that an earlier command started has exited since `start_missing` saw it alive."""
    daemons = [*cluster.file.masters, *cluster.file.workers]
    return any(not daemon.alive and daemon.pid not in _CHILDREN for daemon in daemons)


# --- waiting for the cluster -----------------------------------------------------------------------------------------


def wait_until_ready(cluster: ClusterDir) -> list[JobrunnerError]:
    """Wait until there is a leader and all daemons have joined.

    Return an error for each daemon that exited or did not join in time although there is a leader. Raise if
    no leader is elected in time, or if too many masters have exited.
    """
    timeout_s = cluster.settings().cluster.start_timeout_ms / 1000
    waiting = _wait_until_ready(cluster, timeout_s)
    if asyncio._get_running_loop() is None:
        return asyncio.run(waiting)

    # This thread already runs a loop, as in a notebook.
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, waiting).result()


def masters_of(cluster: ClusterDir) -> MasterClient:
    """Return a client for the cluster's masters, which the caller must close."""
    return connect_masters(
        cluster.addresses, cluster_id=cluster.cluster_id, cluster_token=cluster.token, settings=cluster.settings()
    )


async def _wait_until_ready(cluster: ClusterDir, timeout_s: float) -> list[JobrunnerError]:
    masters = masters_of(cluster)
    deadline = time.monotonic() + timeout_s
    # Keep calls short, because dead daemons are noticed only between requests.
    call_timeout_s = cluster.settings().probe_timeout_s / 3
    # None while there is no leader.
    missing: list[str] | None = None

    try:
        while time.monotonic() < deadline:
            _check_startup(cluster)
            if cluster.file.ray is None and _has_newly_dead_daemon(cluster):
                start_missing(cluster)

            try:
                info = await fetch_cluster_info(lambda request: masters.call(request, deadline_s=call_timeout_s))
            except ClusterUnavailable:
                missing = None
                _check_startup(cluster, has_leader=False)
                continue

            missing = _describe_unjoined(cluster, info)
            if not missing:
                # A daemon may have exited during the request.
                return _check_startup(cluster)
            await asyncio.sleep(_POLL_S)
    finally:
        await masters.close()

    if missing is None:
        raise ClusterUnavailable(f"no leader elected after {timeout_s:g} s: see {cluster.path}/master-*/master.log")
    late: list[JobrunnerError] = [ClusterUnavailable(f"{text} after {timeout_s:g} s") for text in missing]
    return [*_check_startup(cluster), *late]


def _describe_unjoined(cluster: ClusterDir, info: ClusterInfo) -> list[str]:
    # Match by pid, since a worker gets another id if its own is taken, for example by a session in a restored backup.
    joined = {
        worker.pid
        for worker in info.workers
        if worker.state in (WorkerState.LIVE, WorkerState.DRAINING, WorkerState.AVOIDED)
    }
    down = {master.member for master in info.masters if master.role == "down"}
    # Do not wait for masters started by an earlier command: they may be down for a long time.
    late = [("master", master) for master in cluster.file.masters if master.member in down and master.pid in _CHILDREN]
    late += [("worker", worker) for worker in cluster.file.workers if worker.pid not in joined]
    return [
        f"{role} {daemon.id} (pid {daemon.pid}) has not joined the cluster (see {_log_of(cluster, role, daemon)})"
        for role, daemon in late
        if _exit_status(daemon) is None
    ]


def _check_startup(cluster: ClusterDir, *, has_leader: bool = True) -> list[JobrunnerError]:
    """Return an error for each daemon that exited during startup. Raise if no quorum of masters remains."""
    masters = cluster.file.masters
    errors = _start_errors(cluster, "master", masters)
    quorums = cluster.file.quorums(len(masters))
    masters_needed = quorums.commit if has_leader else quorums.election
    if errors and len(masters) - len(errors) < masters_needed:
        if len(masters) > 1 and all(isinstance(error, CorruptData) for error in errors):
            errors[0].add_note("too few masters are intact to replace the others: see jobrunner masters recover")
        raise errors[0]
    return errors + _start_errors(cluster, "worker", cluster.file.workers)


def _start_errors(cluster: ClusterDir, role: str, daemons: Sequence[Daemon]) -> list[JobrunnerError]:
    errors = [start_error(cluster, role, daemon) for daemon in daemons]
    return [error for error in errors if error is not None]


def start_error(cluster: ClusterDir, role: str, daemon: Daemon) -> JobrunnerError | None:
    """Return an error with the exit status and last log message of a child daemon, or None if it is running."""
    status = _exit_status(daemon)
    if status is None:
        return None
    message = _last_message(_log_of(cluster, role, daemon))
    text = f"{role} {daemon.id} exited during startup (status {status}): {message}"
    if role == "master" and status == CorruptData.exit_status and "masters add --replace" not in text:
        text += f"; to replace it: jobrunner masters add --replace {daemon.id} --dir {cluster.path}"
    for error_class in (SpecError, CorruptData, StorageFailed, LogTooNew):
        if error_class.exit_status == status:
            return error_class(text)
    return ClusterUnavailable(text)


def _log_of(cluster: ClusterDir, role: str, daemon: Daemon) -> Path:
    return cluster.path / f"{role}-{daemon.id}" / f"{role}.log"


def _last_message(log: Path) -> str:
    lines = []
    with contextlib.suppress(OSError):
        lines = log.read_text(errors="replace").strip().splitlines()
    if not lines:
        return f"see {log}"
    for line in reversed(lines[-50:]):
        _, level, record = line.partition(" CRITICAL ")
        if level:
            # It follows the logger's name.
            _, _, message = record.partition(": ")
            return message
    return lines[-1]


# --- stopping --------------------------------------------------------------------------------------------------------


def cluster_down(directory: Path) -> list[str]:
    """Stop all daemons, workers first, and return a line for each one stopped. Raises SpecError."""
    directory = directory.absolute()
    cluster = ClusterDir.read(directory)
    cluster.check_local()
    with locked(directory):
        lines = []
        for role, daemons in (("worker", cluster.file.workers), ("master", cluster.file.masters)):
            running = [daemon for daemon in daemons if daemon.alive]
            stop_daemons(running)
            lines += [f"{role} {daemon.id} (pid {daemon.pid}) stopped" for daemon in running]
        end_browser_sessions(directory)
        return lines


def stop_daemons(daemons: list[Daemon]) -> None:
    """Stop daemons without draining them. Send SIGKILL after a grace period."""
    for daemon in daemons:
        # A daemon that is still starting may ignore SIGINT.
        _signal(daemon, signal.SIGTERM)
        _signal(daemon, signal.SIGINT)
        _signal(daemon, signal.SIGCONT)
    deadline = time.monotonic() + _STOP_GRACE_S
    while any(_alive(daemon) for daemon in daemons):
        if time.monotonic() > deadline:
            for daemon in daemons:
                _signal(daemon, signal.SIGKILL)
            deadline = float("inf")
        time.sleep(_POLL_S / 5)


def _signal(daemon: Daemon, number: signal.Signals) -> None:
    if daemon.alive:
        os.kill(daemon.pid, number)


def _alive(daemon: Daemon) -> bool:
    # Reap the child if it has exited; a zombie would still look alive.
    _exit_status(daemon)
    return daemon.alive
