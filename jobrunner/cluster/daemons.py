"""Foreground entry points for one master or worker, as started by systemd, Kubernetes or `cluster up`."""

import contextlib
import fcntl
import itertools
import logging
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from jobrunner.cluster.addresses import BindAddress, master_address, worker_address
from jobrunner.cluster.directory import (
    CLUSTER_FILE,
    ClusterDir,
    create_cluster_dir,
    create_master_directory,
    daemon_argv,
    locked,
    prepare_joining,
    set_aside,
)
from jobrunner.consensus.storage.store import MEMBER_FILE, is_unused
from jobrunner.master.config import MasterConfig, consensus_settings
from jobrunner.protocol.host import ui_address
from jobrunner.protocol.secret_masking import sanitize
from jobrunner.protocol.values import Capacity
from jobrunner.support.errors import RESTART_STATUS, CorruptData, JobrunnerError, SpecError, StorageFailed
from jobrunner.support.ids import MemberId
from jobrunner.support.settings.loader import override_worker, read_settings
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.directory_watch import check_own_directory, run_in_own_directory
from jobrunner.support.system.event_loop import run_loop
from jobrunner.support.system.gc_freezing import with_short_gc_pauses
from jobrunner.support.system.gc_pause import gc_paused
from jobrunner.support.system.hash_seed import has_hash_seed

if TYPE_CHECKING:
    from jobrunner.cluster.web.servers.master_handler import MasterWebHandler
    from jobrunner.cluster.web.servers.worker_handler import WorkerWebHandler
    from jobrunner.worker.process.forkserver import ForkServerHandle


# Several daemons may start from one directory concurrently.
_LOCK_TIMEOUT_S = 10.0

# With Python's default, a busy event loop would delay the log writer's thread.
SWITCH_INTERVAL_S = 0.0005


class _SanitizingFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return sanitize(super().format(record))


def start_logging() -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_SanitizingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=os.environ.get("JOBRUNNER_LOG", "INFO").upper(), handlers=[handler], force=True)


def import_http() -> None:
    """Import the HTTP modules now, so that a daemon's first request is not delayed."""
    with gc_paused():
        import jobrunner.protocol.rpc.http  # noqa: F401


def load_master_web() -> "type[MasterWebHandler]":
    from jobrunner.cluster.web.servers.master_handler import MasterWebHandler

    return MasterWebHandler


def load_worker_web() -> "type[WorkerWebHandler]":
    from jobrunner.cluster.web.servers.worker_handler import WorkerWebHandler

    return WorkerWebHandler


def serve_master_of(directory: ClusterDir, master_id: int, address: BindAddress, *, handle_sigint: bool) -> int:
    """Run master `master_id` of a cluster directory in this process, and return its exit status.

    Raises JobrunnerError if the master cannot start or continue.
    """
    with gc_paused():
        from jobrunner.master.service.server import serve_master
        from jobrunner.protocol.rpc.listener import raise_descriptor_limit

    raise_descriptor_limit()
    sys.setswitchinterval(SWITCH_INTERVAL_S)

    # Prefer the UUID in master-N/ to the one in cluster.json.
    directory.refresh_member(master_id)
    config = _master_config(directory, master_id)
    serving = serve_master(config, address.host, address.port, load_web=load_master_web, handle_sigint=handle_sigint)
    file = config.directory / MEMBER_FILE

    # The wrappers keep garbage collection pauses short, and stop the master if its directory disappears.
    try:
        status = run_loop(with_short_gc_pauses(run_in_own_directory(serving, file, config.member)))
        # Report a deleted directory if that was the cause.
        if status:
            check_own_directory(str(file), config.member)
        return status
    except CorruptData:
        _reopen_deleted_log(directory, file)
        raise


def _master_config(directory: ClusterDir, master_id: int) -> MasterConfig:
    settings = directory.settings()
    # Validate before anything starts; raises SpecError.
    ui_address(settings.web)
    directory.check_rules(settings)
    return MasterConfig(
        cluster_id=directory.cluster_id,
        cluster_token=directory.token,
        directory=directory.path / f"master-{master_id}",
        master_id=master_id,
        member=MemberId(directory.master(master_id).member),
        members=directory.members(),
        settings=settings,
        slots=directory.file.slots,
        files=directory.log_files,
    )


def serve_worker_of(
    directory: ClusterDir,
    number: int,
    settings: Settings,
    address: BindAddress,
    fork_server: "ForkServerHandle",
    *,
    handle_sigint: bool,
    # Where to keep task output for resumed runs. Defaults to worker-N/finished.
    finished: tuple[str, ...] = (),
) -> int:
    """Run worker `number` of a cluster directory in this process, using an already started fork server.

    Return the exit status, which is RESTART_STATUS if the worker's directory is a copy of another worker's, or was
    deleted while the cluster directory remains.
    """
    with gc_paused():
        from jobrunner.protocol.rpc.listener import raise_descriptor_limit
        from jobrunner.worker.daemon.agent import run_worker_process
        from jobrunner.worker.directory import IDENTITY_FILE, AgentConfig
        from jobrunner.worker.resources import find_gpus, worker_capacity

    # Affects only this process: user code inherits the old limit from the fork server.
    raise_descriptor_limit()
    worker_directory = directory.path / f"worker-{number}"
    worker_directory.mkdir(mode=0o700, exist_ok=True)
    file = directory.file

    # `reserved` is set only for a worker on Ray, whose slots are added on demand.
    if file.reserved is None:
        slots = directory.worker_slots(settings)
        capacity, gpus = worker_capacity(settings, slots=slots, number=number, workers=max(1, len(file.workers)))
    else:
        slots = 0
        gpus = find_gpus(setting="")
        capacity = Capacity(gpus=len(gpus), reserved=file.reserved)

    config = AgentConfig(
        cluster_id=directory.cluster_id,
        cluster_token=directory.token,
        masters=tuple(directory.addresses),
        settings=settings,
        directory=str(worker_directory),
        cluster_dir=str(directory.path),
        name=number,
        slots=slots,
        capacity=capacity,
        gpus=gpus,
        host=address.host,
        port=address.port,
        advertised_host=address.advertised_host,
        advertised_port=address.advertised_port,
        ignore_interrupt=not handle_sigint,
        finished=finished,
    )

    status = run_worker_process(config, fork_server, load_worker_web)
    if status and _reopen_deleted_log(directory, worker_directory / IDENTITY_FILE):
        text = "%s was deleted while it was in use: this worker restarts with an empty directory"
        logging.getLogger(__name__).warning(text, worker_directory)
        return RESTART_STATUS
    return status


def _reopen_deleted_log(cluster: ClusterDir, file: Path) -> bool:
    """Return True if the daemon's directory containing `file` was deleted but the cluster directory remains.

    The daemon's log was deleted with it, so redirect further output to a new log at the same path.
    """
    if file.exists() or not (cluster.path / CLUSTER_FILE).exists():
        return False
    if os.fstat(2).st_nlink == 0:
        # Stderr is a file that has been deleted.
        redirect_to_log(file.parent)
    return True


def redirect_to_log(daemon_directory: Path) -> None:
    """Append this process's stdout and stderr to the log in a daemon's directory, such as master-0/master.log."""
    role, _, _ = daemon_directory.name.partition("-")
    daemon_directory.mkdir(mode=0o700, exist_ok=True)
    log = os.open(daemon_directory / f"{role}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(log, 1)
    os.dup2(log, 2)
    # The log itself gets descriptor 0, 1 or 2 if that standard stream was closed.
    if log > 2:
        os.close(log)


def run_master(config: Path, master_id: int, *, init: bool, join: bool, bind: str | None = None) -> int:
    """Implement `jobrunner master --config DIR/cluster.toml --id N [--init | --join] [--bind ADDRESS]`."""
    start_logging()
    path = config.parent
    if init and not (path / CLUSTER_FILE).exists():
        with locked(path, wait_s=_LOCK_TIMEOUT_S):
            if not (path / CLUSTER_FILE).exists():
                if config.exists():
                    settings = read_settings(config)
                else:
                    settings = Settings()
                create_cluster_dir(path, settings, workers=0, slots=0)

    directory = ClusterDir.read(path)
    settings = _master_settings(directory, bind)
    # Check the consensus settings before master-N/ is created or renamed.
    directory.check_rules(settings)
    if (init or join) and not _make_member(path, master_id, settings, join=join):
        return 0

    directory = ClusterDir.read(path)
    address = master_address(directory.master(master_id), settings)
    import_http()
    return run_logged(lambda: serve_master_of(directory, master_id, address, handle_sigint=True))


def _master_settings(directory: ClusterDir, bind: str | None) -> Settings:
    """Return the cluster's settings with `bind` applied. `master_address` validates that address later."""
    settings = directory.settings()
    bind = bind or os.environ.get("JOBRUNNER_CLUSTER__BIND", settings.cluster.bind)
    return replace(settings, cluster=replace(settings.cluster, bind=bind))


def _make_member(path: Path, master_id: int, settings: Settings, *, join: bool) -> bool:
    """Create master-N/ with an identity and a log, if missing, for a master started by hand or by a service manager.

    A master that lost its disk has forgotten its votes and must not vote under its old identity, so query the other
    masters. If they are all new too, bootstrap a new group; otherwise join as a new member. Return False if the process
    was requested to stop before they responded.
    """
    with locked(path, wait_s=_LOCK_TIMEOUT_S):
        directory = ClusterDir.read(path)
        is_new = join and all(master.id != master_id for master in directory.file.masters)
        is_lost = not is_new and not directory.refresh_member(master_id)
        is_only_master = len(directory.file.masters) == 1
        if join or (is_lost and not is_only_master):
            prepare_joining(directory, master_id)
            return True
        if is_only_master or (directory.has_member(master_id) and not _is_unused(directory, master_id)):
            create_master_directory(directory, directory.master(master_id))
            return True
    with gc_paused():
        from jobrunner.consensus.core.admission import Admission
        from jobrunner.master.group.bootstrap import wait_admission

    address = master_address(directory.master(master_id), settings)
    config = _master_config(directory, master_id)
    admission = run_loop(wait_admission(config, address.host, address.port))
    with locked(path, wait_s=_LOCK_TIMEOUT_S):
        directory = ClusterDir.read(path)
        if admission is Admission.JOIN:
            logging.getLogger(__name__).warning("master %d has lost its log: it joins as a new member", master_id)
            set_aside(directory.path / f"master-{master_id}")
            prepare_joining(directory, master_id)
        elif admission is Admission.BOOTSTRAP:
            create_master_directory(directory, directory.master(master_id))
    return admission is not Admission.WAIT


def _is_unused(directory: ClusterDir, master_id: int) -> bool:
    """Return True if no master has yet run in this member directory of a restored or recovered cluster.

    Such a directory does not prove that the master is new: an operator may have copied it again after a disk loss.
    """
    return is_unused(str(directory.path / f"master-{master_id}"), consensus_settings(directory.settings()))


class WorkerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `jobrunner worker` that override the settings of the same name in [worker]."""

    host: str | None = None
    port: int | None = None
    bind: str | None = None
    slots: int | None = None


def run_worker(config: Path, number: int | None, options: WorkerOptions, *, preload: Sequence[str]) -> int:
    """Implement `jobrunner worker --config DIR/cluster.toml [--id N] [--host HOST] ...`.

    If `number` is None, pick an unused worker directory. `preload` names further modules to import once for all jobs.
    """
    directory = ClusterDir.read(config.parent)
    if number is not None and number < 0:
        raise SpecError(f"--id must be at least 0, not {number}")
    start_logging()
    from jobrunner.worker.process.forkserver import JOB_MODULES, start_fork_server

    settings = _worker_settings(directory, number, options)
    address = worker_address(directory, settings)

    # Fork only if this process has the tasks' hash seed.
    fork_server = start_fork_server(may_fork=has_hash_seed(), preload=(*JOB_MODULES, *preload))
    # Claim the number after the fork, so that no child inherits the lock.
    number = _claim_number(directory, number)
    import_http()
    status = run_logged(lambda: serve_worker_of(directory, number, settings, address, fork_server, handle_sigint=True))
    if status == RESTART_STATUS:
        _restart_worker(directory, number, options)
    return status


def _worker_settings(directory: ClusterDir, number: int | None, options: WorkerOptions) -> Settings:
    """Return the cluster's settings with command-line and environment overrides applied to [worker]."""
    settings = directory.settings()
    environ = dict(os.environ)
    if number is not None and number < len(directory.file.workers):
        # `cluster up` chose this worker's address and already wrote its environment overrides to cluster.toml.
        host, port = directory.file.workers[number].bound
        settings = replace(settings, worker=replace(settings.worker, host=host, port=port))
        environ = {}
    settings = override_worker(settings, {"port": options.port, "slots": options.slots}, environ)
    # `worker_address` validates the addresses, so they skip the settings validator, which is slow to start.
    worker = settings.worker
    return replace(settings, worker=replace(worker, host=options.host or worker.host, bind=options.bind or worker.bind))


def _restart_worker(directory: ClusterDir, number: int, options: WorkerOptions) -> None:
    argv = daemon_argv("worker", directory.path, number)
    for name, value in msgspec.structs.asdict(options).items():
        if value is not None:
            argv += [f"--{name}", str(value)]
    os.execv(sys.executable, argv)


def _claim_number(directory: ClusterDir, requested_number: int | None) -> int:
    """Lock a worker directory for the life of this process and return its number.

    If `requested_number` is None, prefer directories with map output, so that the output is reused or deleted.
    """
    if requested_number is not None:
        # If the directory is in use, the worker fails as it starts.
        _claim(directory, requested_number)
        return requested_number

    # Lower numbers are reserved for `cluster up`.
    first_number = len(directory.file.workers)
    worker_directories = {path.parent.parent for path in directory.path.glob("worker-*/blocks/*")}
    names = [worker_directory.name.removeprefix("worker-") for worker_directory in worker_directories]
    with_output = sorted(int(name) for name in names if name.isdecimal() and int(name) >= first_number)
    candidates = itertools.chain(with_output, itertools.count(first_number))
    return next(number for number in candidates if _claim(directory, number))


def _claim(directory: ClusterDir, number: int) -> bool:
    """Lock worker-`number`. Return False if another worker or cluster owns it.

    Raises StorageFailed, whose exit status makes a supervisor try again: the disk may not be mounted yet.
    """
    from jobrunner.worker.directory import is_available

    path = directory.path / f"worker-{number}"
    problem = f"cannot use {path} as a worker's directory"
    if path.is_symlink() and not path.exists():
        raise StorageFailed(f"{problem}: it links to {path.readlink()}, which does not exist; mount its disk")
    if path.is_dir() and not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        raise StorageFailed(f"{problem}: no permission to write there; mount its disk, and chown it to this user")

    try:
        path.mkdir(mode=0o700, exist_ok=True)
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if is_available(str(path), directory.cluster_id):
                return True
    except OSError as error:
        raise StorageFailed(f"{problem}: {error.strerror}") from None
    os.close(descriptor)
    return False


def run_logged(run: Callable[[], int]) -> int:
    """Run a daemon and return its exit status, logging any fatal error as the last line."""
    try:
        return run()
    except JobrunnerError as error:
        logging.getLogger(__name__).critical("%s", error)
        return error.exit_status
    except msgspec.MsgspecError as error:
        logging.getLogger(__name__).critical("damaged file: %s", error)
        return CorruptData.exit_status
