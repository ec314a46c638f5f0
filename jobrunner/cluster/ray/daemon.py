"""The actors that run one worker or master, each in its own copy of the cluster directory.

    Ray ──places──► WorkerActor | MasterActor ──starts, restarts──► jobrunner worker | master

The daemon is a child process because it must fork before it has threads. It exits with the actor. A worker's directory
is deleted unless a new actor takes it over. A master's stays, so that the same member can start on that node again.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from pathlib import Path

import msgspec

from jobrunner.cluster.directory import (
    CLUSTER_FILE,
    SETTINGS_FILE,
    TOKEN_FILE,
    ClusterDir,
    ClusterFile,
    create_master_directory,
    daemon_argv,
    free_ports,
    write_private,
)
from jobrunner.cluster.ray.head import import_ray
from jobrunner.cluster.ray.janitor import delete_after_exit, reaches_any, take_over
from jobrunner.cluster.ray.pool import ResourceGrant
from jobrunner.cluster.web.access.session_salt import SESSION_SALT_FILE, read_session_salt
from jobrunner.protocol.rpc.address import join_address
from jobrunner.protocol.rpc.tls import certificates_of
from jobrunner.protocol.values import ReservedSlot
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import CorruptData, LogTooNew, SpecError, StorageFailed
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import make_directories, remove_tree
from jobrunner.support.system.hash_seed import environment_with_hash_seed
from jobrunner.support.system.ownership import other_writers_along
from jobrunner.support.system.portability.process_control import parent_death_hook

_CERTIFICATES = {"tls_ca": "ca.pem", "tls_cert": "cert.pem", "tls_key": "key.pem"}  # File names by setting.
# The exit statuses of a master that a restart would only repeat.
_FINAL_STATUSES = frozenset(error.exit_status for error in (SpecError, CorruptData, StorageFailed, LogTooNew))
_BACKOFF = Backoff(first_s=0.1, max_s=5.0)
_STOP_GRACE_S = 5.0  # Grace period between SIGTERM and SIGKILL.

# The total size of the logs that a worker returns after a failed job.
_LOG_BYTES_MAX = 16 << 20

# --- files -----------------------------------------------------------------------------------------------------------


class ClusterFiles(msgspec.Struct, frozen=True):
    """The content of a cluster directory and of its certificates, for sending to a node."""

    file: ClusterFile
    settings: Settings
    secrets: dict[str, bytes]  # By file name.

    @classmethod
    def read(cls, cluster: ClusterDir) -> "ClusterFiles":
        """Read the files of a cluster. Raises SpecError if a certificate cannot be read."""
        settings = cluster.settings()
        secrets = {TOKEN_FILE: cluster.token.encode(), SESSION_SALT_FILE: read_session_salt(cluster.path).encode()}
        if certificates_of(settings.cluster) is not None:
            for setting, name in _CERTIFICATES.items():
                path = Path(getattr(settings.cluster, setting))
                try:
                    secrets[name] = path.read_bytes()
                except OSError as error:
                    raise SpecError(f"cluster.{setting}: {path} cannot be read: {error.strerror}") from None
        return cls(cluster.file, settings, secrets)

    def __repr__(self) -> str:
        # Ray shows the arguments of calls in some errors.
        return f"ClusterFiles({self.file.cluster_id})"

    def write(self, directory: Path) -> ClusterDir:
        """Create a copy that only this user can read. Raises SpecError."""
        try:
            check_daemon_directory(directory)
            make_directories(directory, levels=len(directory.parts))
            # Another user may have created the directory first.
            check_daemon_directory(directory)
        except OSError as error:
            raise SpecError(f"ray.directory: cannot create {directory}: {error.strerror}") from None
        settings = self.settings
        if certificates_of(settings.cluster) is not None:
            settings = with_certificates_in(settings, directory)
        for name, content in self.secrets.items():
            write_private(directory / name, content)
        write_private(directory / SETTINGS_FILE, dump_toml(settings).encode())
        write_private(directory / CLUSTER_FILE, msgspec.json.encode(self.file))
        return ClusterDir.read(directory)


def with_certificates_in(settings: Settings, directory: Path) -> Settings:
    paths = {setting: str((directory / name).absolute()) for setting, name in _CERTIFICATES.items()}
    section = msgspec.structs.replace(settings.cluster, **paths)
    return msgspec.structs.replace(settings, cluster=section)


def check_daemon_directory(directory: Path) -> None:
    """Raise SpecError if another user could replace a daemon's directory, with its token, settings and code."""
    if reason := other_writers_along(directory):
        raise SpecError(f"ray.directory: {reason}; choose a directory that only you and root can change")


def node_directory(pattern: str, node: str = "") -> Path:
    """Return `ray.directory` for a node, by default this one. Raises ValueError, KeyError or IndexError."""
    node = node or import_ray().get_runtime_context().get_node_id()
    return Path(pattern.format(node=node, uid=os.geteuid()))


def master_cluster_directory(pattern: str, member: str) -> Path:
    return node_directory(pattern) / f"master-{member}"


def temporary_node_directory(files: ClusterFiles, role: str) -> Path:
    """Return a new path on this node, which is deleted when this process ends."""
    directory = node_directory(files.settings.ray.directory) / f"{role}-{uuid.uuid4().hex}"
    delete_after_exit(directory)
    return directory


def listening_host(settings: Settings) -> str:
    if settings.ray.bind == "loopback":
        return "127.0.0.1"
    return str(import_ray().util.get_node_ip_address())


# --- processes -------------------------------------------------------------------------------------------------------


class DaemonStatus(msgspec.Struct, frozen=True):
    """The state of a daemon, for `cluster status`."""

    node: str
    host: str
    actor_pid: int
    pid: int  # 0 if not running.
    starts: int
    status: int | None  # Last exit status.
    has_ended: bool = False  # It will not be restarted.
    member: str = ""  # A master's UUID.
    address: str = ""  # A master's address.


class _DaemonProcess:
    """A child process that is restarted until `is_final(exit status)` is true. `ended` then resolves to the reason."""

    def __init__(self, role: str, cluster_directory: Path, number: int, is_final: Callable[[int], bool]) -> None:
        self.ended: Future[str] = Future()
        self.log = cluster_directory / f"{role}-{number}" / f"{role}.log"
        self._argv = daemon_argv(role, cluster_directory, number)
        self._is_final = is_final
        self._process: subprocess.Popen[bytes] | None = None
        self._starts = 0
        self._status: int | None = None
        self._stopping = threading.Event()

    def start(self, *options: str, directory: Path, variables: Mapping[str, str]) -> None:
        path = os.pathsep.join(entry for entry in sys.path if entry)  # Includes Ray's runtime environment.
        environment = {**environment_with_hash_seed(), **variables, "PYTHONPATH": path}
        self._argv += options
        # The kernel kills the daemon when its parent thread exits, so that must not be the thread of an actor call.
        threading.Thread(target=self._supervise, args=(directory, environment), daemon=True).start()

    def status(self) -> DaemonStatus:
        ray = import_ray()
        process = self._process
        return DaemonStatus(
            node=ray.get_runtime_context().get_node_id(),
            host=ray.util.get_node_ip_address(),
            actor_pid=os.getpid(),
            pid=process.pid if process is not None and process.returncode is None else 0,
            starts=self._starts,
            status=self._status,
            has_ended=self.ended.done(),
        )

    def stop(self) -> None:
        """Stop the daemon without draining it, and do not restart it."""
        self._stopping.set()
        if (process := self._process) is not None:
            # A daemon that is still starting may ignore SIGINT.
            process.send_signal(signal.SIGTERM)
            process.send_signal(signal.SIGINT)
            with contextlib.suppress(TimeoutError):
                self.ended.result(_STOP_GRACE_S)
            process.kill()

    def _supervise(self, directory: Path, environment: Mapping[str, str]) -> None:
        quick_exits = 0
        try:
            while not self._stopping.is_set():
                began_at = time.monotonic()
                self._status = self._run(directory, environment)
                if self._is_final(self._status):
                    break
                quick_exits = quick_exits + 1 if time.monotonic() - began_at < _BACKOFF.max_s else 0
                self._stopping.wait(_BACKOFF.pause_s(quick_exits))
            _, _, last_line = self.log.read_text(errors="replace").strip().rpartition("\n")
            self.ended.set_result(f"it exited with status {self._status}: {last_line}")
        except OSError as error:
            # Its directory has been deleted.
            self.ended.set_result(str(error))

    def _run(self, directory: Path, environment: Mapping[str, str]) -> int:
        self.log.parent.mkdir(mode=0o700, exist_ok=True)
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                self._argv,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                cwd=directory,
                start_new_session=True,
                preexec_fn=parent_death_hook(),  # noqa: PLW1509 - it takes no lock and imports nothing.
            )
        self._starts += 1
        return self._process.wait()


# --- actors ----------------------------------------------------------------------------------------------------------


class WorkerSpec(msgspec.Struct, frozen=True):
    number: int
    slot: ReservedSlot  # The resource request and the memory limits of each slot.
    grant: ResourceGrant  # The node, GPUs and thread count that Ray has assigned.
    directory: str  # The name of its directory on the node.


class WorkerActor:
    """The Ray actor that runs one worker process.

    If the process or the actor is killed, the worker restarts, and keeps its map output. If the worker exits by itself,
    it is replaced.
    """

    def __init__(self, files: ClusterFiles, spec: WorkerSpec) -> None:
        self._spec = spec
        self._directory = node_directory(files.settings.ray.directory) / spec.directory
        files.file.reserved = spec.slot
        try:
            self._masters = files.write(self._directory).addresses
            take_over(self._directory, self._masters)
        except OSError:
            remove_tree(str(self._directory))
            raise

        working_directory = self._directory
        if "working_dir" in import_ray().get_runtime_context().runtime_env:
            # Tasks expect the files of the runtime environment there.
            working_directory = Path.cwd()
        variables = {"CUDA_VISIBLE_DEVICES": ",".join(spec.grant.gpus), "OMP_NUM_THREADS": spec.grant.threads}
        self._daemon = _DaemonProcess("worker", self._directory, spec.number, is_final=lambda status: status >= 0)
        self._daemon.start("--host", listening_host(files.settings), directory=working_directory, variables=variables)

    async def describe(self) -> WorkerSpec:
        return self._spec

    async def status(self) -> DaemonStatus:
        return self._daemon.status()

    async def wait(self) -> str:
        """Wait until the worker has exited, and return the reason."""
        return await asyncio.shield(asyncio.wrap_future(self._daemon.ended))

    async def reaches_masters(self) -> bool:
        return await asyncio.to_thread(reaches_any, self._masters)

    async def logs(self) -> dict[str, bytes]:
        """Return the worker's logs and job files, by their paths in a cluster directory."""
        logs = {}
        bytes_left = _LOG_BYTES_MAX
        for path in (self._daemon.log, *self._directory.glob("jobs/**/*")):
            # The worker may be deleting old files.
            with contextlib.suppress(FileNotFoundError):
                if path.is_file() and path.stat().st_size < bytes_left:
                    content = logs[str(path.relative_to(self._directory))] = path.read_bytes()
                    bytes_left -= len(content)
        return logs

    async def stop(self) -> None:
        """Stop the worker and delete its files."""
        self._daemon.stop()
        remove_tree(str(self._directory))


class MasterActor:
    """One member of the masters' group. It runs as soon as its directory exists, and never moves to another node."""

    def __init__(self, settings: Settings, number: int, member: str) -> None:
        self._settings = settings
        self._number = number
        self._member = member
        self._address = ""
        self._directory = master_cluster_directory(settings.ray.directory, member)
        self._daemon = _DaemonProcess("master", self._directory, number, is_final=_FINAL_STATUSES.__contains__)
        if (self._directory / CLUSTER_FILE).exists():
            self._start()

    def choose_address(self) -> str:
        host = listening_host(self._settings)
        (port,) = free_ports(host, 1)
        return join_address(host, port)

    def create(self, files: ClusterFiles) -> None:
        """Create the new member that `files` describe, and start it."""
        cluster = files.write(self._directory)
        create_master_directory(cluster, cluster.master(self._number))
        self._start()

    def status(self) -> DaemonStatus:
        return msgspec.structs.replace(self._daemon.status(), member=self._member, address=self._address)

    def stop(self, deletes: bool = False) -> None:
        self._daemon.stop()
        if deletes:
            remove_tree(str(self._directory))

    def _start(self) -> None:
        check_daemon_directory(self._directory)
        self._address = ClusterDir.read(self._directory).master(self._number).address
        self._daemon.start(directory=self._directory, variables={})
