"""The Ray actor that supervises one master or worker, and the copying of cluster files to its node.

    Ray ──places, restarts──► DaemonActor ──starts, watches──► jobrunner master | worker

The daemon is a child process because it must fork before it has threads. It exits with the actor.

If Ray restarts an actor on a node that has the daemon's directory, the daemon keeps its identity. Otherwise the actor
fetches the cluster's files from other actors: a worker starts with an empty directory, and a master joins as a new
member that replaces the lost one.

For a new cluster, `make_first_master` creates each master's directory. No master runs until `start` delivers a
cluster.json recording that all of them exist.
"""

import contextlib
import json
import logging
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from jobrunner.cluster.directory import (
    CLUSTER_FILE,
    SEEDS_FILE,
    SETTINGS_FILE,
    TOKEN_FILE,
    ClusterDir,
    ClusterFile,
    Daemon,
    daemon_argv,
    free_ports,
    locked,
    set_aside,
    write_private,
)
from jobrunner.cluster.members import new_member, replace_lost_master, wait_for_quorum
from jobrunner.cluster.ray.head import import_ray
from jobrunner.consensus.storage.store import MEMBER_FILE
from jobrunner.protocol.host import is_loopback
from jobrunner.protocol.rpc.address import join_address
from jobrunner.protocol.rpc.tls import certificates_of
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import CorruptData, JobrunnerError, LogTooNew, SpecError, StorageFailed
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.loader import read_settings
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import make_directories
from jobrunner.support.system.hash_seed import environment_with_hash_seed
from jobrunner.support.system.ownership import other_writers_along
from jobrunner.support.system.portability import parent_death_hook

# --- node files ------------------------------------------------------------------------------------------------------
# Each node gets cluster.toml, cluster.json and token, plus ca.pem, cert.pem and key.pem with TLS, all mode 0600.

FILES = (SETTINGS_FILE, TOKEN_FILE, CLUSTER_FILE)
LOCK_S = 30.0  # How long to wait for another actor's lock on the node's directory.
_CERTIFICATES = {"tls_ca": "ca.pem", "tls_cert": "cert.pem", "tls_key": "key.pem"}  # Setting -> file name.


def files_to_send(cluster: ClusterDir) -> dict[str, bytes]:
    """Return the operator's cluster files and the configured certificates. Raises SpecError."""
    files = {name: (cluster.path / name).read_bytes() for name in FILES}
    section = cluster.settings().cluster
    if certificates_of(section) is not None:
        for setting, name in _CERTIFICATES.items():
            path = Path(getattr(section, setting))
            try:
                files[name] = path.read_bytes()
            except OSError as error:
                raise SpecError(f"cluster.{setting}: {path} cannot be read: {error.strerror}") from None
    return files


def read_files(home: Path) -> dict[str, bytes]:
    """Return a node's cluster files, or an empty dict if any are missing or another user may have written them."""
    if not all((home / name).exists() for name in FILES) or other_writers_along(home):
        return {}
    present = [*FILES, *(name for name in _CERTIFICATES.values() if (home / name).exists())]
    return {name: (home / name).read_bytes() for name in present}


def cluster_file(files: dict[str, bytes]) -> ClusterFile:
    return msgspec.json.decode(files[CLUSTER_FILE], type=ClusterFile)


def is_bootstrapped(files: dict[str, bytes]) -> bool:
    """Return True if all masters' directories have been created, so that daemons may run with these files."""
    return bool(files) and all(daemon.founded or daemon.joins for daemon in cluster_file(files).masters)


def check_home(home: Path) -> None:
    """Raise SpecError if another user could exchange a node's directory, with its token, settings and code."""
    if reason := other_writers_along(home):
        raise SpecError(f"ray.directory: {reason}; allowed: a directory that only you and root can change")


def make_home(home: Path) -> None:
    """Create a node's directory and those above it, for this user alone. Raises SpecError."""
    try:
        check_home(home)
        make_directories(home, levels=len(home.parts))
        check_home(home)  # Another user may have been faster.
    except OSError as error:
        raise SpecError(f"ray.directory: cannot create {home}: {error.strerror}") from None


def write_files(home: Path, files: dict[str, bytes], *, overwrite: bool = False) -> None:
    """Write the files to a node's directory. A founded cluster's files are replaced only with `overwrite`.

    A node's actors share the directory, so another actor may have modified the files. Certificate paths in the settings
    are rewritten for this node. cluster.json is written last because it marks a cluster directory. Raises SpecError.
    """
    make_home(home)
    with locked(home, wait_s=LOCK_S):
        if not overwrite and is_bootstrapped(read_files(home)):
            return
        for name in sorted(files, key=lambda name: name == CLUSTER_FILE):
            write_private(home / name, files[name])
            if name == SETTINGS_FILE and set(_CERTIFICATES.values()) <= set(files):
                settings = with_certificates_in(read_settings(home / name), home)
                write_private(home / name, dump_toml(settings).encode())


def with_certificates_in(settings: Settings, directory: Path) -> Settings:
    paths = {setting: str((directory / name).absolute()) for setting, name in _CERTIFICATES.items()}
    section = msgspec.structs.replace(settings.cluster, **paths)
    return msgspec.structs.replace(settings, cluster=section)


# --- daemon ----------------------------------------------------------------------------------------------------------

logger = logging.getLogger(__name__)

# Exit statuses that a restart would only repeat.
FINAL_STATUSES = frozenset({CorruptData.exit_status, StorageFailed.exit_status, LogTooNew.exit_status})
_BACKOFF = Backoff(first_s=0.1, max_s=5.0)
_STOP_S = 15.0  # Grace period between SIGTERM and SIGKILL.
_CALL_TIMEOUT_S = 5.0  # Timeout for calls to other actors.
_CHECK_S = 1.0  # Interval for polling for the cluster's files.


class DaemonSpec(msgspec.Struct, frozen=True):
    """The daemon that an actor runs. Ray passes this to the actor on every start."""

    cluster_id: str
    role: str  # "master", "worker" or "scaler"
    number: int
    root: str  # Directory on the node. {node} is replaced with the node id.
    siblings: list[str]  # Names of the master actors, which can supply the cluster's files.
    namespace: str

    def name_of(self) -> str:
        return actor_name(self.cluster_id, self.role, self.number)


class DaemonStatus(msgspec.Struct, frozen=True):
    """The state of a daemon, for `cluster status`."""

    node: str
    host: str
    actor_pid: int
    pid: int  # 0 if not running.
    starts: int
    status: int | None  # Last exit status.
    member: str = ""  # A master's UUID, which changes if its node is lost.
    address: str = ""  # A master's address, which changes with its UUID.


def home_of(root: str, node: str, cluster_id: str) -> Path:
    """Return the cluster's directory on a node. Raises ValueError, KeyError or IndexError for an invalid `root`."""
    return Path(root.format(node=node, uid=os.geteuid())) / cluster_id


def remove_home(home: Path) -> None:
    """Delete the cluster's directory on a node. It is renamed first, because an actor may still be writing seeds."""
    with contextlib.suppress(OSError):  # Another actor on this node was first.
        renamed = home.rename(home.with_suffix(".deleted"))
        shutil.rmtree(renamed, ignore_errors=True)


def connect_timeout_s(cluster: ClusterDir) -> float:
    """Return how long an actor tries to reach the masters before it asks Ray for their addresses again."""
    return cluster.settings().limits.connect_timeout_ms / 2000


def actor_name(cluster_id: str, role: str, number: int) -> str:
    return f"jobrunner-{cluster_id[:12]}-{role}-{number}"


def _ask_masters(names: Iterable[str], namespace: str, method: str) -> Iterator[Any]:
    """Call a method of each master actor in turn, and yield the results of those that respond."""
    ray = import_ray()
    for name in names:
        try:
            actor = ray.get_actor(name, namespace=namespace)
            result = ray.get(getattr(actor, method).remote(), timeout=_CALL_TIMEOUT_S)
        except (ValueError, ray.exceptions.RayError, TimeoutError):
            continue
        yield result


def files_of_others(spec: DaemonSpec) -> dict[str, bytes]:
    """Return the cluster's files from the first master actor that has them, or an empty dict."""
    others = (name for name in spec.siblings if name != spec.name_of())
    return next(filter(None, _ask_masters(others, spec.namespace, "files")), {})


def record_masters(spec: DaemonSpec, home: Path) -> list[str]:
    """Ask the master actors for their addresses, store them as this node's seeds, and return them.

    The node's cluster.json may list only masters that have since been replaced. Blocks while Ray's head is down.
    """
    addresses = [status.address for status in _ask_masters(spec.siblings, spec.namespace, "status") if status.address]
    if addresses:
        with contextlib.suppress(OSError):  # The directory was deleted.
            write_private(home / SEEDS_FILE, "\n".join(addresses).encode())
    return addresses


class DaemonActor:
    """The actor class instantiated by placement.py. All methods are idempotent."""

    def __init__(self, spec: bytes) -> None:
        ray = import_ray()
        self._spec = msgspec.msgpack.decode(spec, type=DaemonSpec)
        self._node = ray.get_runtime_context().get_node_id()
        self._host = ray.util.get_node_ip_address()
        self._home = home_of(self._spec.root, self._node, self._spec.cluster_id)
        self._working_directory = self._home
        if self._spec.role == "worker" and "working_dir" in ray.get_runtime_context().runtime_env:
            # Ray has changed to the runtime environment's working directory, where tasks expect its files.
            self._working_directory = Path.cwd()
        self._process: subprocess.Popen[bytes] | None = None
        self._finder: threading.Thread | None = None
        self._starts = 0
        self._status: int | None = None
        self._wanted = threading.Event()
        self._stopping = threading.Event()
        self._was_replaced = False
        self._making_directory = threading.Lock()
        if self._has_directory():
            self._wanted.set()
        # The kernel kills the daemon when its parent thread exits, so this thread must live as long as the actor.
        threading.Thread(target=self._supervise, name="supervise", daemon=True).start()

    # --- called by the launcher and by other actors ------------------------------------------------------------------

    def reserve(self, host: str) -> tuple[str, int]:
        """Return the host and a free port. An empty `host` selects the node's address in Ray."""
        host = host or self._host
        return host, free_ports(host, 1)[0]

    def make_first_master(self, files: dict[str, bytes]) -> None:
        """Write a new cluster's files and create the master's directory. Does nothing after `start`."""
        with self._making_directory:
            if not self._wanted.is_set():
                make_home(self._home)
                shutil.rmtree(self._own, ignore_errors=True)  # An earlier `cluster up` may have failed midway.
                write_files(self._home, files, overwrite=True)
                ClusterDir.read(self._home).init_master(self._spec.number)

    def start(self, files: dict[str, bytes]) -> None:
        """Keep the daemon running. If its directory is not on this node, start it with a new identity."""
        make_home(self._home)
        if not self._has_directory() and not self._accept_first_master(files):
            self._start_new(files)
        self._wanted.set()

    def files(self) -> dict[str, bytes]:
        """Return the cluster's files on this node, or an empty dict unless the cluster is founded."""
        files = read_files(self._home)
        if not is_bootstrapped(files):
            return {}
        return files

    def status(self) -> DaemonStatus:
        process = self._process
        pid = 0
        if process is not None and process.poll() is None:
            pid = process.pid
        status = DaemonStatus(
            node=self._node,
            host=self._host,
            actor_pid=os.getpid(),
            pid=pid,
            starts=self._starts,
            status=self._status,
        )
        entry = self._entry()
        if entry is None:
            return status
        return msgspec.structs.replace(status, member=entry.member, address=entry.address)

    def stop(self) -> None:
        """Stop the daemon, with SIGKILL after a grace period, and do not restart it."""
        self._stopping.set()
        self._wanted.set()
        process = self._process
        if process is None or process.poll() is not None:
            return
        _stop_without_draining(process)
        try:
            process.wait(_STOP_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    def remove(self) -> None:
        """Delete the cluster's directory on this node. Call this only after all daemons have stopped."""
        remove_home(self._home)

    # --- the daemon --------------------------------------------------------------------------------------------------

    @property
    def _own(self) -> Path:
        return self._home / f"{self._spec.role}-{self._spec.number}"

    @property
    def _label(self) -> str:
        return f"{self._spec.role} {self._spec.number}"

    def _has_directory(self) -> bool:
        return bool(self.files()) and (self._spec.role == "worker" or (self._own / MEMBER_FILE).exists())

    def _accept_first_master(self, files: dict[str, bytes]) -> bool:
        """Write `files` and return True if their entry for this master matches what `make_first_master` created."""
        with self._making_directory:
            if self._spec.role != "master" or not (self._own / MEMBER_FILE).exists():
                return False
            entry = next(one for one in cluster_file(files).masters if one.id == self._spec.number)
            if not entry.founded:
                return False
            identity = json.loads((self._own / MEMBER_FILE).read_bytes())
            if identity["member"] != entry.member:
                return False
            write_files(self._home, files)
            return True

    def _entry(self) -> Daemon | None:
        """Return the entry of this master in the node's cluster.json."""
        if self._spec.role != "master" or not self._has_directory():
            return None
        return ClusterDir.read(self._home).master(self._spec.number)

    def _supervise(self) -> None:
        """Run the daemon and restart it when it exits, until the actor stops."""
        while not self._wanted.is_set():
            # After Ray restarts the actor on a new node, `start` is not called again.
            if self._was_restarted() and (files := files_of_others(self._spec)):
                self.start(files)
            self._wanted.wait(_CHECK_S)
        if self._spec.role == "master":
            self._replace_lost_master()
        quick_exits = 0
        while not self._stopping.is_set():
            if not self.files() and not self._recover_files():
                return
            began = time.monotonic()
            known = ClusterDir.read(self._home).addresses
            self._process = self._spawn()
            self._starts += 1
            self._find_masters(self._process, known)
            self._status = self._process.wait()
            # Another actor on this node may already have restored the files that they share. A master is then
            # replaced as damaged, which requires a quorum.
            was_deleted = not self.files() or (self._spec.role == "worker" and not self._log_path().exists())
            if was_deleted or (self._status == CorruptData.exit_status and self._replace_damaged()):
                continue
            if self._status in FINAL_STATUSES:
                logger.critical("%s exited with status %d: see %s", self._label, self._status, self._log_path())
                return
            if time.monotonic() - began > _BACKOFF.max_s:
                quick_exits = 0
            else:
                quick_exits += 1
            self._stopping.wait(_BACKOFF.pause_s(quick_exits))

    def _find_masters(self, process: "subprocess.Popen[bytes]", known: list[str]) -> None:
        """Update the seeds, and restart a worker that knows none of them.

        This runs in the background, because daemons must also restart while Ray's head is down.
        """

        def find() -> None:
            current = record_masters(self._spec, self._home)
            if self._spec.role == "worker" and current and not set(current) & set(known):
                _stop_without_draining(process)

        if self._finder is None or not self._finder.is_alive():
            self._finder = threading.Thread(target=find, name="find-masters", daemon=True)
            self._finder.start()

    def _start_new(self, files: dict[str, bytes]) -> None:
        """Write the cluster's files and, for a master, create a new member directory. Workers create their own."""
        with self._making_directory:
            if self._has_directory():
                return
            write_files(self._home, files)
            if self._spec.role == "master":
                set_aside(self._own)  # A directory may remain from a member that never ran.
                with locked(self._home, wait_s=LOCK_S):
                    cluster = ClusterDir.read(self._home)
                    host, _ = cluster.master(self._spec.number).bound
                    if not is_loopback(host):
                        host = self._host
                    (port,) = free_ports(host, 1)
                    daemon = new_member(cluster, self._spec.number, join_address(host, port))
                logger.warning("the directory of master %d is lost: it joins as member %s", daemon.id, daemon.member)

    def _recover_files(self) -> bool:
        """Start as if on a new node after the cluster's directory was deleted from this one.

        Return False if no other node has the cluster's files.
        """
        files = files_of_others(self._spec)
        if not files:
            logger.critical(
                "%s is not running: %s was deleted while it was in use, and no other node has the cluster's files",
                self._label,
                self._home,
            )
            return False
        logger.warning("%s was deleted while it was in use: %s starts with an empty directory", self._home, self._label)
        self._start_new(files)
        if self._spec.role == "master":
            self._replace_lost_master()
        return True

    def _replace_damaged(self) -> bool:
        """Replace a master that has a corrupt directory, or was removed from the group, with a new member.

        This is done only once, and only if the other masters have a quorum; otherwise the directory may be needed for
        recovery. The directory is kept under another name. Return False if nothing was done.
        """
        if self._spec.role != "master" or self._was_replaced or self._stopping.is_set():
            return False
        try:
            cluster = ClusterDir.read(self._home)
            wait_for_quorum(cluster, timeout_s=connect_timeout_s(cluster))
        except JobrunnerError as error:
            logger.warning(
                "master %d is not replaced, because the others are unreachable: %s", self._spec.number, error
            )
            return False
        with self._making_directory:
            aside = set_aside(self._own)
        logger.critical("master %d: its directory is kept as %s", self._spec.number, aside)
        self._was_replaced = True
        self._start_new({})
        self._replace_lost_master()
        return True

    def _replace_lost_master(self) -> None:
        """Start a thread that promotes a joining master and removes the lost member, retrying until it succeeds."""
        threading.Thread(target=self._vote_and_remove_lost, name="replace-lost-master", daemon=True).start()

    def _vote_and_remove_lost(self) -> None:
        cluster = ClusterDir.read(self._home)
        while cluster.master(self._spec.number).joins and not self._stopping.is_set():
            try:
                replace_lost_master(
                    cluster,
                    self._spec.number,
                    timeout_s=connect_timeout_s(cluster),
                    log=lambda line: logger.info("%s", line),
                )
                return
            except JobrunnerError as error:
                logger.warning("master %d is not a voter yet: %s", self._spec.number, error)
                self._stopping.wait(_BACKOFF.max_s)
                cluster = msgspec.structs.replace(cluster, seeds=tuple(record_masters(self._spec, self._home)))

    def _was_restarted(self) -> bool:
        ray = import_ray()
        with warnings.catch_warnings(action="ignore"):  # Ray uses its own deprecated API, and tells the driver.
            return bool(ray.get_runtime_context().was_current_actor_reconstructed)

    def _log_path(self) -> Path:
        return self._own / f"{self._spec.role}.log"

    def _spawn(self) -> "subprocess.Popen[bytes]":
        file = cluster_file(read_files(self._home))
        argv = daemon_argv(self._spec.role, self._home, self._spec.number)
        if self._spec.role == "worker":
            host = self._host
            if all(is_loopback(daemon.bound[0]) for daemon in file.masters):
                host = "127.0.0.1"
            argv += ["--host", host]
        path = os.pathsep.join(entry for entry in sys.path if entry)  # Includes Ray's runtime environment.
        env = environment_with_hash_seed() | {"PYTHONPATH": path}
        self._log_path().parent.mkdir(mode=0o700, exist_ok=True)
        with self._log_path().open("ab") as log:
            return subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=env,
                cwd=str(self._working_directory),
                start_new_session=True,
                preexec_fn=parent_death_hook(),  # noqa: PLW1509 - it takes no lock and imports nothing.
            )


def _stop_without_draining(process: "subprocess.Popen[bytes]") -> None:
    """Ask a daemon to stop at once. The autoscaler has already drained a worker that leaves a running cluster."""
    process.send_signal(signal.SIGTERM)  # A daemon that is still starting may ignore SIGINT.
    process.send_signal(signal.SIGINT)
