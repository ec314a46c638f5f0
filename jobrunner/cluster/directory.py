"""The cluster directory: the files that commands and daemons use to find a cluster.

DIR/cluster.toml  settings                      DIR/token            the cluster's secret (0600)
DIR/cluster.json  addresses, pids: ClusterFile  DIR/master-N/        a master's log, snapshots and identity
DIR/lock          held while DIR is modified    DIR/worker-N/        a worker's map output and attempts
DIR/seeds         on Ray: masters' addresses    DIR/master-N.old-M/  directories of replaced masters
"""

import errno
import fcntl
import os
import random
import secrets
import shutil
import socket
import stat
import sys
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from jobrunner.cluster.web.access.session_salt import SESSION_SALT_FILE
from jobrunner.consensus.core.interfaces import GroupRules
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.core.quorums import Quorums, quorums_of
from jobrunner.consensus.core.snapshot import Snapshot
from jobrunner.consensus.storage.store import BOOTSTRAP_FILE, MEMBER_FILE, init_store, read_identity
from jobrunner.master.config import check_new_group, check_same_rules
from jobrunner.protocol.host import default_slots, is_loopback, ui_address
from jobrunner.protocol.rpc.address import canonical_host, family_of, join_address, split_address
from jobrunner.protocol.rpc.tls import certificates_of
from jobrunner.protocol.rpc.token_guard import read_token_file
from jobrunner.protocol.values import ReservedSlot
from jobrunner.support.errors import CorruptData, SpecError
from jobrunner.support.format_versions import refuse_newer_format
from jobrunner.support.ids import MemberId
from jobrunner.support.settings.cluster_file import NONE_NAMED, NamedSettings, dump_toml
from jobrunner.support.settings.loader import read_settings
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import FileSystem, RealFileSystem, write_atomically
from jobrunner.support.system.ownership import other_writers
from jobrunner.support.system.portability.process_info import process_alive, process_start_time

CLUSTER_FILE = "cluster.json"
TOKEN_FILE = "token"
SETTINGS_FILE = "cluster.toml"
SEEDS_FILE = "seeds"
DEFAULT_NAME = ".jobrunner"
# Below the ephemeral port range, so a restarted daemon finds its port still free.
_PORTS = range(20_000, 32_000)
_RESERVE_TIMEOUT_S = 0.2
_LOCK_POLL_S = 0.02
_KEPT_ON_DISK = ("lost+found", "master-")  # Prefixes of the names on a master's own disk that are not its files.


class Daemon(msgspec.Struct, forbid_unknown_fields=True):
    """A master's or worker's entry in cluster.json, including its most recently started process."""

    id: int
    address: str  # Advertised host:port.
    argv: list[str]
    member: str = ""  # A master's UUID. A worker's UUID is stored in its own directory.
    pid: int = 0  # 0 if never started.
    started: int = 0  # Start time in clock ticks since boot. With the pid, it identifies the process.
    founded: bool = False  # The master's directory was created. If it is now missing, the master must not vote.
    joins: bool = False  # The master was added to a running group, so it starts with an empty log.
    listen: str = ""  # The host:port that a master binds, if it differs from `address` (for example behind NAT).

    @property
    def cluster_directory(self) -> Path:
        """The cluster directory from which the daemon was last started."""
        return Path(self.argv[self.argv.index("--config") + 1]).parent

    def move_to(self, directory: Path) -> None:
        """Point the command line at `directory` and this interpreter, since either may have moved."""
        self.argv[0] = sys.executable
        self.argv[self.argv.index("--config") + 1] = str(directory.absolute() / SETTINGS_FILE)

    @property
    def bound(self) -> tuple[str, int]:
        """The host and port that the daemon binds."""
        return split_address(self.listen or self.address)

    @property
    def alive(self) -> bool:
        return bool(self.pid) and process_alive(self.pid) and process_start_time(self.pid) == self.started


class RayClusterRef(msgspec.Struct, forbid_unknown_fields=True):
    """The Ray cluster that runs the daemons."""

    address: str  # host:port of Ray's GCS.
    namespace: str
    head_pid: int = 0  # The Ray head started for this cluster, or 0 if Ray was already running.
    head_started: int = 0  # The head's start time in clock ticks since boot.


class ClusterFile(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The content of cluster.json."""

    cluster_id: str
    masters: list[Daemon]
    workers: list[Daemon]
    slots: int  # Per worker, unless `worker.slots` is set. If 0, each worker counts its machine's CPUs.
    ray: RayClusterRef | None = None  # None unless the masters run on Ray.
    reserved: ReservedSlot | None = None  # The resources of each slot. Set only in a Ray worker's copy of the file.
    consensus: str = "raft"  # `consensus` and `commit_quorum` are fixed when the cluster is created.
    commit_quorum: int = 0

    @classmethod
    def new(cls, settings: Settings, masters: list[Daemon], *, slots: int) -> "ClusterFile":
        """Return the file of a new cluster, with a random id and no workers."""
        section = settings.cluster
        return cls(
            cluster_id=uuid.uuid4().hex,
            masters=masters,
            workers=[],
            slots=slots,
            consensus=section.consensus,
            commit_quorum=section.commit_quorum,
        )

    @property
    def rules(self) -> GroupRules:
        return GroupRules(self.consensus, self.commit_quorum)

    def quorums(self, masters: int) -> Quorums:
        """Return the quorums that this cluster has with this number of voting masters."""
        return quorums_of(masters, self.commit_quorum)


class ClusterDir(msgspec.Struct, frozen=True):
    path: Path
    file: ClusterFile
    token: str
    seeds: tuple[str, ...] = ()  # Where the masters were last seen. On Ray, they move between nodes.
    log_files: FileSystem | None = None  # For the masters' logs. By default, the real file system.

    @classmethod
    def read(cls, path: Path) -> "ClusterDir":
        """Read a cluster directory. Raises SpecError if there is no cluster in `path`, or it is not safe to use."""
        try:
            check_writers(path, is_new=False)
            file = msgspec.json.decode((path / CLUSTER_FILE).read_bytes(), type=ClusterFile)
            token = read_token_file(path / TOKEN_FILE)
            seeds = []
            if (path / SEEDS_FILE).exists():
                seeds = (path / SEEDS_FILE).read_text().split()
        except (FileNotFoundError, NotADirectoryError) as error:
            raise SpecError(f"{path} is not a cluster directory: no {Path(str(error.filename)).name}") from None
        except PermissionError as error:
            raise SpecError(f"{path}: {error.strerror}: {error.filename}") from None
        except msgspec.MsgspecError as error:
            refuse_newer_format(error, str(path / CLUSTER_FILE))
            raise SpecError(f"{path / CLUSTER_FILE} is damaged: {error}") from None
        return cls(path, file, token, tuple(seeds))

    @property
    def cluster_id(self) -> str:
        return self.file.cluster_id

    @property
    def addresses(self) -> list[str]:
        """The masters' addresses."""
        recorded = [daemon.address for daemon in self.file.masters]
        return list(dict.fromkeys([*recorded, *self.seeds]))

    @property
    def local_host(self) -> str:
        """The first master's host, which is also used for daemons added on this machine."""
        host, _, _ = self.file.masters[0].address.rpartition(":")
        return host

    def check_local(self) -> None:
        """Raise SpecError if the cluster runs on Ray, or if this is a copy of a cluster directory that still exists.

        The daemons write to the original, so the masters' logs in the copy are stale.
        """
        if self.file.ray is not None:
            fix = "its masters are replaced automatically, and `jobrunner cluster up --ray` starts what is missing"
            raise SpecError(f"the cluster in {self.path} runs on Ray: {fix}")
        for daemon in (*self.file.masters, *self.file.workers):
            if not daemon.pid:  # Never started from this directory.
                continue
            source = daemon.cluster_directory
            if not (source / CLUSTER_FILE).exists() or source.samefile(self.path):
                continue
            if ClusterDir.read(source).cluster_id == self.cluster_id:
                raise SpecError(
                    f"{self.path} is a copy of the cluster directory {source}, which its masters and workers use: give "
                    f"--dir {source}. To copy a cluster: jobrunner masters backup, then jobrunner masters restore"
                )

    def settings(self) -> Settings:
        return read_settings(self.path / SETTINGS_FILE)

    def check_rules(self, settings: Settings) -> None:
        """Raise SpecError if `settings` name another consensus protocol or commit quorum than this cluster's."""
        check_same_rules(settings.cluster, self.file.rules, self.path / CLUSTER_FILE)

    def worker_slots(self, settings: Settings) -> int:
        return default_slots(settings, workers=len(self.file.workers), slots=settings.worker.slots or self.file.slots)

    def write(self) -> None:
        write_private(self.path / CLUSTER_FILE, msgspec.json.format(msgspec.json.encode(self.file)) + b"\n")

    def members(self) -> dict[MemberId, tuple[int, str]]:
        return {MemberId(daemon.member): (daemon.id, daemon.address) for daemon in self.file.masters}

    def master(self, master_id: int) -> Daemon:
        for daemon in self.file.masters:
            if daemon.id == master_id:
                return daemon
        ids = ", ".join(str(daemon.id) for daemon in self.file.masters)
        raise SpecError(f"this cluster has no master {master_id}; its masters are {ids}")

    def has_member(self, master_id: int) -> bool:
        """Return True if this directory contains the identity and log of master `master_id`."""
        return (self.path / f"master-{master_id}" / MEMBER_FILE).exists()

    def refresh_member(self, master_id: int) -> bool:
        """Update the UUID of master `master_id` in `file` to match its local member directory.

        They differ if a lost member was replaced and the original cluster.json was later restored. Return False if the
        member directory was created here but is missing. Raises SpecError if it belongs to another cluster.
        """
        daemon = self.master(master_id)
        directory = self.path / f"master-{master_id}"
        if not self.has_member(master_id):
            return not daemon.founded
        identity = read_identity(str(directory))
        if identity.cluster_id != self.cluster_id:
            raise SpecError(
                f"{directory} belongs to cluster {identity.cluster_id}, {self.path / CLUSTER_FILE} to cluster "
                f"{self.cluster_id}: give each cluster a directory of its own"
            )
        if identity.member != daemon.member:
            daemon.member = identity.member
            daemon.joins = True
            daemon.founded = True
        return True

    def initial_members(self) -> tuple[Member, ...]:
        founders = [daemon for daemon in self.file.masters if not daemon.joins]
        return tuple(Member(MemberId(daemon.member), daemon.id, daemon.address) for daemon in founders)

    def init_master(self, master_id: int) -> None:
        """Create a master's directory if it does not exist. Call `write` afterwards to record this in cluster.json.

        Raises CorruptData if the directory was created earlier and is now missing.
        """
        self.install_staged()
        daemon = self.master(master_id)
        directory = self.path / f"master-{master_id}"
        if not self.has_member(master_id):
            if daemon.founded:
                remedy = f"replace it: jobrunner masters add --replace {master_id} --dir {self.path}"
                if len(self.file.masters) == 1:
                    remedy = "it was the only one: restore a backup (jobrunner masters restore) to a new directory"
                raise CorruptData(
                    f"{directory} is incomplete: it has no {MEMBER_FILE}. Without its log this master may not "
                    f"vote again; {remedy}"
                )
            self.make_member(master_id, directory)
        daemon.founded = True

    def make_member(self, master_id: int, directory: Path, snapshot: Snapshot | None = None) -> None:
        """Write a master's identity and an empty log. `snapshot` is a restored cluster's initial state."""
        daemon = self.master(master_id)
        members = self.initial_members()
        if daemon.joins:
            # It learns the members from the log.
            members = ()
        init_store(
            str(directory),
            cluster_id=self.cluster_id,
            member=MemberId(daemon.member),
            master_id=master_id,
            members=members,
            snapshot=snapshot,
            rules=self.file.rules,
            files=self.log_files,
        )

    # The masters' directories are replaced atomically: new ones are staged under temporary names, replacing
    # cluster.json is the commit point, and `install_staged` renames them. After a crash, the next command calls it.

    def staged(self, master_id: int) -> Path:
        return self.path / f".master-{master_id}.{self.master(master_id).member}"

    def drop_staged(self) -> None:
        """Delete directories staged by a command that was killed before it replaced cluster.json."""
        for path in self.path.glob(".master-*.*"):
            shutil.rmtree(path)

    def install_staged(self) -> None:
        """Rename staged directories into place, keeping the old ones under other names."""
        for daemon in self.file.masters:
            staged = self.staged(daemon.id)
            final = self.path / f"master-{daemon.id}"
            if staged.is_dir():
                set_aside(final)
                if final.exists():
                    _move_to_own_disk(staged, final)
                else:
                    staged.rename(final)


def _move_to_own_disk(staged: Path, directory: Path) -> None:
    """Move a staged directory's files to another file system. Safe to repeat after a crash and `set_aside`."""
    # The identity comes last, because no master starts without it.
    for file in sorted(staged.iterdir(), key=lambda file: file.name == MEMBER_FILE):
        write_atomically(str(directory / file.name), file.read_bytes())

    # A staged directory that came back after a power failure would replace a log that is in use.
    copied = staged.rename(f"{staged}.copied")
    RealFileSystem().sync_dir(str(staged.parent))
    shutil.rmtree(copied)


def set_aside(directory: Path) -> Path | None:
    """Rename a master's directory so that it cannot be restarted. Return the new path, or None if it was empty.

    A mount point or a link stays in place, and its contents move into a subdirectory.
    """
    if not directory.exists():
        return None
    with suppress(OSError):
        # A directory that holds only this file was never used.
        (directory / BOOTSTRAP_FILE).unlink()
        directory.rmdir()
        return None

    if directory.is_symlink():
        return _set_contents_aside(directory)
    try:
        return directory.rename(_unused_old_path(directory, parent=directory.parent))
    except OSError as error:
        # Unlike `is_mount`, this also detects a bind mount.
        if error.errno != errno.EBUSY:
            raise
    return _set_contents_aside(directory)


def _set_contents_aside(directory: Path) -> Path | None:
    entries = [entry for entry in directory.iterdir() if not entry.name.startswith(_KEPT_ON_DISK)]
    if not entries:
        return None

    old = _unused_old_path(directory, parent=directory)
    old.mkdir(mode=0o700)
    # The identity goes first, so that no master can start with a part of its log after a crash.
    for entry in sorted(entries, key=lambda entry: entry.name != MEMBER_FILE):
        entry.rename(old / entry.name)
    return old


def _unused_old_path(directory: Path, *, parent: Path) -> Path:
    number = 1
    while (path := parent / f"{directory.name}.old-{number}").exists():
        number += 1
    return path


def create_cluster_dir(
    path: Path,
    settings: Settings,
    *,
    workers: int,
    slots: int,
    addresses: Sequence[str] = (),
    named: NamedSettings = NONE_NAMED,
    initialize: Callable[[ClusterDir], None] = lambda directory: None,
) -> ClusterDir:
    """Create a new cluster's files in `path`, without starting anything. Raises SpecError.

    `path` may already contain the cluster's certificates. `addresses` is each master's host:port, by default free ports
    on `cluster.host`. `initialize` is called before cluster.json is written, so no cluster exists if it fails.
    `slots` overrides `worker.slots`; if it is 0, each worker decides at startup. The `named` settings are stored even
    if they have their defaults.
    """
    check_new_group(settings.cluster, len(addresses) or settings.cluster.masters)
    claim_directory(path, settings)

    host = canonical_host(settings.cluster.host)
    ui_address(settings.web)  # Only validates the setting.
    check_hosts([host, *(address.rpartition(":")[0] for address in addresses)], settings)
    if addresses:
        ports = free_ports(host, workers)
    else:
        ports = free_ports(host, settings.cluster.masters + workers)
        addresses = [join_address(host, ports.pop()) for _ in range(settings.cluster.masters)]

    masters = [
        Daemon(number, address, daemon_argv("master", path, number), member=uuid.uuid4().hex)
        for number, address in enumerate(addresses)
    ]
    file = ClusterFile.new(settings, masters, slots=slots)
    directory = ClusterDir(path, file, secrets.token_hex(32))
    for port in ports:
        add_worker(directory, port=port)

    write_private(path / TOKEN_FILE, directory.token.encode() + b"\n")
    if slots and settings.worker.slots:
        worker = msgspec.structs.replace(settings.worker, slots=slots)
        settings = msgspec.structs.replace(settings, worker=worker)
    write_private(path / SETTINGS_FILE, dump_toml(settings, named).encode())
    initialize(directory)
    directory.write()
    return directory


def end_browser_sessions(path: Path) -> None:
    """Make the masters that start from now on refuse all earlier sessions."""
    write_private(path / SESSION_SALT_FILE, secrets.token_hex(16).encode())


def claim_directory(path: Path, settings: Settings, *, own_files: Iterable[str] = ()) -> None:
    """Create a new cluster's directory. Raises SpecError if it holds anything but files of an interrupted creation."""
    expected = ["lock", SETTINGS_FILE, TOKEN_FILE, *own_files]
    certificates = Path(settings.cluster.tls_ca).parent
    if certificates.parent == path.absolute():
        expected.append(certificates.name)
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        check_writers(path, is_new=True)
        unknown = [entry.name for entry in path.iterdir() if entry.name not in expected]
    except OSError as error:
        raise SpecError(f"cannot use {path} as a cluster directory: {error.strerror or error}") from None
    if unknown:
        raise SpecError(f"{path} is not empty and not a cluster directory (it holds {unknown[0]!r}): choose another")


def add_worker(directory: ClusterDir, *, port: int) -> None:
    number = len(directory.file.workers)
    daemon = Daemon(number, f"{directory.local_host}:{port}", daemon_argv("worker", directory.path, number))
    directory.file.workers.append(daemon)


def add_master_entry(directory: ClusterDir, master_id: int) -> Daemon:
    """Add an entry for a joining master to `file`, without writing it."""
    (port,) = free_ports(directory.local_host, 1)
    address = f"{directory.local_host}:{port}"
    daemon = Daemon(
        master_id, address, daemon_argv("master", directory.path, master_id), member=uuid.uuid4().hex, joins=True
    )
    directory.file.masters.append(daemon)
    directory.file.masters.sort(key=lambda master: master.id)
    return daemon


def prepare_joining(directory: ClusterDir, master_id: int) -> None:
    """Create a joining master's cluster.json entry and directory, if missing.

    If only the directory is missing, the master gets a new UUID.
    """
    daemon = next((master for master in directory.file.masters if master.id == master_id), None)
    if daemon is None:
        daemon = add_master_entry(directory, master_id)
    elif not directory.has_member(master_id):
        assign_new_member_id(directory, daemon)
    create_master_directory(directory, daemon)


def assign_new_member_id(directory: ClusterDir, daemon: Daemon) -> None:
    """Replace a lost master in cluster.json with a new member that has the same id and address.

    The old directory is kept. Raises SpecError if the old master's process is alive.
    """
    if daemon.alive:
        raise SpecError(
            f"master {daemon.id} is not responding, but its process is alive: kill it first (kill -9 {daemon.pid})"
        )
    daemon.member = uuid.uuid4().hex
    daemon.joins = True
    daemon.founded = False
    daemon.pid = 0
    directory.write()
    set_aside(directory.path / f"master-{daemon.id}")


def create_master_directory(directory: ClusterDir, daemon: Daemon) -> None:
    """Record the member in cluster.json, create its directory, and then record that the directory exists."""
    directory.write()
    directory.init_master(daemon.id)
    directory.write()


def daemon_argv(role: str, path: Path, number: int) -> list[str]:
    config = str(path.absolute() / SETTINGS_FILE)
    return [sys.executable, "-P", "-m", "jobrunner", role, "--config", config, "--id", str(number)]


def check_hosts(hosts: Iterable[str], settings: Settings) -> None:
    """Raise SpecError for any non-loopback host unless TLS is configured."""
    for host in hosts:
        if not is_loopback(host) and certificates_of(settings.cluster) is None:
            raise SpecError(
                f"{host} is not loopback, which needs TLS: set cluster.tls_ca, cluster.tls_cert and cluster.tls_key "
                "(`jobrunner cluster certificates DIR` creates them)"
            )


def check_writers(path: Path, *, is_new: bool) -> None:
    """Raise SpecError if another user could replace the token, settings and code in a cluster directory.

    A user who names an existing directory trusts its owner and its group, such as a service account. The default
    directory gets no such trust, because the current directory may be shared.
    """
    reason = other_writers(path)
    if not reason:
        return
    is_trusted = not is_new and path.name != DEFAULT_NAME
    mode = path.stat().st_mode
    # Kubernetes mounts a Secret like this. The sticky bit protects its files from those who have a writable mount.
    is_sealed = mode & stat.S_ISVTX and os.statvfs(path).f_flag & os.ST_RDONLY
    if not is_trusted or (mode & stat.S_IWOTH and not is_sealed):
        raise SpecError(f"cannot use {path} as a cluster directory: {reason}; make it private, or choose another")


def write_private(path: Path, data: bytes) -> None:
    """Atomically replace a file, readable only by its owner. A power failure may restore the old contents."""
    write_atomically(str(path), data, sync_name=False)


def free_ports(host: str, count: int) -> list[int]:
    """Return unused ports, which no other call returns for about a minute. Raises SpecError if there are too few."""
    ports: list[int] = []
    host = canonical_host(host)
    tries_max = min(len(_PORTS), 200 + 20 * count)
    for port in random.SystemRandom().sample(_PORTS, tries_max):
        if len(ports) == count:
            break
        if _reserve_port(host, port):
            ports.append(port)
    if len(ports) < count:
        raise SpecError(f"cannot find {count} free ports on {host} between {_PORTS.start} and {_PORTS.stop}")
    return ports


def _reserve_port(host: str, port: int) -> bool:
    """Leave a connection in TIME_WAIT on a port, or return False if the port is in use or reserved.

    A daemon binds its port seconds after it was chosen, and another command must not choose it meanwhile. TIME_WAIT
    blocks this probe, but not servers, which set SO_REUSEADDR before they bind.
    """
    with socket.socket(family_of(host)) as probe:
        try:
            probe.bind((host, port))
        except OSError:
            return False

        # A firewall may block the connection, but the port is still free.
        with suppress(OSError):
            # On Linux, a server can reuse the port only if this socket also sets SO_REUSEADDR.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.settimeout(_RESERVE_TIMEOUT_S)
            probe.listen()
            with socket.create_connection((host, port), _RESERVE_TIMEOUT_S):
                accepted, _ = probe.accept()
                # The side that closes first enters TIME_WAIT.
                accepted.close()
    return True


@contextmanager
def locked(path: Path, *, wait_s: float = 0.0) -> Iterator[None]:
    """Lock the directory against changes by other commands.

    Raises SpecError if the lock is still held after `wait_s` or the directory is not writable.
    """
    deadline = time.monotonic() + wait_s
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        check_writers(path, is_new=not (path / CLUSTER_FILE).exists())
        lock = open(path / "lock", "w")  # noqa: SIM115  closed below
    except OSError as error:
        raise SpecError(f"cannot use {path} as a cluster directory: {error.strerror}") from None
    with lock as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    raise SpecError(f"{path} is in use: another command is changing this cluster") from None
                time.sleep(_LOCK_POLL_S)
        yield
