"""The cluster directory: the files by which commands and daemons find a cluster.

DIR/cluster.toml  settings                      DIR/token            the cluster's secret (0600)
DIR/cluster.json  addresses, pids: ClusterFile  DIR/master-N/        a master's log, snapshots and identity
DIR/lock          held while DIR is changed     DIR/worker-N/        a worker's map output and attempts
                                                DIR/master-N.old-M/  directories of masters that were replaced
"""

import fcntl
import random
import secrets
import shutil
import socket
import sys
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from jobrunner.errors import CorruptData, SpecError
from jobrunner.files import write_atomically
from jobrunner.host import default_slots, is_loopback, pages_address
from jobrunner.ids import MemberId
from jobrunner.raft.core.messages import Member
from jobrunner.raft.core.snapshot import Snapshot
from jobrunner.raft.storage.store import FOUNDING_FILE, MEMBER_FILE, init_store, read_identity
from jobrunner.rpc.address import canonical_host, join_address, split_address
from jobrunner.rpc.tls import certificates_of
from jobrunner.spec.settings import Settings
from jobrunner.spec.settings_file import dump_toml, read_settings
from jobrunner.system import process_alive, process_started

CLUSTER_FILE, TOKEN_FILE, SETTINGS_FILE = "cluster.json", "token", "cluster.toml"
# Systems give higher ports to outgoing connections. With these, a stopped daemon finds its port free again.
_PORTS = range(20_000, 32_000)
_LOCK_POLL_S = 0.02


class Daemon(msgspec.Struct):
    """A master or worker in cluster.json, with the process that was started last."""

    id: int
    address: str  # host:port where others reach it.
    argv: list[str]
    member: str = ""  # A master's uuid. A worker's uuid is in its own directory.
    pid: int = 0  # 0: it was never started.
    started: int = 0  # Clock ticks from boot to the start. Pid and ticks together name one process.
    start_time: str = ""  # The same for people.
    founded: bool = False  # The master's directory was made. If it is missing now, the master must not vote again.
    joins: bool = False  # The master was added to a running group: it begins without a log and gets that of the others.
    listen: str = ""  # host:port that a master binds, if others reach it elsewhere, as behind a NAT.

    @property
    def home(self) -> Path:
        """The cluster directory in which the daemon was started last."""
        return Path(self.argv[self.argv.index("--config") + 1]).parent

    def move_to(self, directory: Path) -> None:
        """Let the daemon start in `directory` with this Python. People move directories, and upgrade Python."""
        self.argv[0] = sys.executable
        self.argv[self.argv.index("--config") + 1] = str(directory.absolute() / SETTINGS_FILE)

    @property
    def bound(self) -> tuple[str, int]:
        """Host and port that the daemon binds."""
        return split_address(self.listen or self.address)

    @property
    def port(self) -> int:
        """The port that the daemon binds."""
        return self.bound[1]

    @property
    def alive(self) -> bool:
        return bool(self.pid) and process_alive(self.pid) and process_started(self.pid) == self.started


class RayClusterRef(msgspec.Struct):
    """The Ray cluster that runs the daemons."""

    address: str  # host:port of Ray's GCS.
    namespace: str
    head_pid: int = 0  # The Ray head that was started for this cluster. 0: Ray ran before.
    head_started: int = 0  # Clock ticks from boot to its start.
    bundles: list[int] = []  # The placement group's bundle of each master.


class ClusterFile(msgspec.Struct):
    """The content of cluster.json."""

    cluster_id: str
    hash_seed: int  # PYTHONHASHSEED of all workers: a task that runs again must give the same output.
    masters: list[Daemon]
    workers: list[Daemon]
    slots: int  # Of each worker, unless `worker.slots` is set. 0: each worker counts its own machine's CPUs.
    ray: RayClusterRef | None = None  # None: the cluster runs without Ray.


class ClusterDir(msgspec.Struct, frozen=True):
    """The content of a cluster directory."""

    path: Path
    file: ClusterFile
    token: str

    @classmethod
    def read(cls, path: Path) -> "ClusterDir":
        """Read a cluster directory. Raises SpecError if there is no cluster in `path`."""
        try:
            file = msgspec.json.decode((path / CLUSTER_FILE).read_bytes(), type=ClusterFile)
            token = (path / TOKEN_FILE).read_text().strip()
        except (FileNotFoundError, NotADirectoryError) as error:
            raise SpecError(f"{path} is not a cluster directory: no {Path(str(error.filename)).name}") from None
        except PermissionError as error:
            raise SpecError(f"{path}: {error.strerror}: {error.filename}") from None
        except msgspec.MsgspecError as error:
            raise SpecError(f"{path / CLUSTER_FILE} is damaged: {error}") from None
        return cls(path, file, token)

    @property
    def cluster_id(self) -> str:
        return self.file.cluster_id

    @property
    def addresses(self) -> list[str]:
        """The addresses of the masters."""
        return [daemon.address for daemon in self.file.masters]

    def check_original(self) -> None:
        """Raise SpecError if this is a copy of a cluster directory that still exists.

        The daemons write to the original, so the masters' logs in the copy are old.
        """
        for daemon in (*self.file.masters, *self.file.workers):
            if not daemon.pid:  # It was not started from here.
                continue
            home = daemon.home
            if not (home / CLUSTER_FILE).exists() or home.samefile(self.path):
                continue
            if ClusterDir.read(home).cluster_id == self.cluster_id:
                raise SpecError(
                    f"{self.path} is a copy of the cluster directory {home}, which its masters and workers use: give "
                    f"--dir {home}. To copy a cluster: jobrunner masters backup, then jobrunner masters restore"
                )

    def settings(self) -> Settings:
        return read_settings(self.path / SETTINGS_FILE)

    def worker_slots(self, settings: Settings) -> int:
        """Return the slots of a worker that runs on this machine with `settings`."""
        if self.file.ray is not None and self.file.slots:  # Ray has reserved so many CPUs.
            return self.file.slots
        return default_slots(settings, workers=len(self.file.workers), slots=settings.worker.slots or self.file.slots)

    def write(self) -> None:
        write_private(self.path / CLUSTER_FILE, msgspec.json.format(msgspec.json.encode(self.file)) + b"\n")

    def members(self) -> dict[MemberId, tuple[int, str]]:
        return {MemberId(daemon.member): (daemon.id, daemon.address) for daemon in self.file.masters}

    def master(self, slot: int) -> Daemon:
        """Return the master with this number. Raises SpecError if there is none."""
        for daemon in self.file.masters:
            if daemon.id == slot:
                return daemon
        slots = ", ".join(str(daemon.id) for daemon in self.file.masters)
        raise SpecError(f"master: found {slot}, allowed: {slots} (masters of this cluster)")

    def has_member(self, slot: int) -> bool:
        """Return True if master `slot` has its identity and log here."""
        return (self.path / f"master-{slot}" / MEMBER_FILE).exists()

    def recall_member(self, slot: int) -> bool:
        """Correct the uuid of master `slot` in `file`, so that it is that of the directory here.

        They differ if another member has replaced a lost one, and somebody then put back the first cluster.json.
        Returns False if the directory was made here and is missing. Raises SpecError if it is of another cluster.
        """
        daemon, directory = self.master(slot), self.path / f"master-{slot}"
        if not self.has_member(slot):
            return not daemon.founded
        identity = read_identity(str(directory))
        if identity.cluster_id != self.cluster_id:
            raise SpecError(
                f"{directory} belongs to cluster {identity.cluster_id}, {self.path / CLUSTER_FILE} to cluster "
                f"{self.cluster_id}: give each cluster a directory of its own"
            )
        if identity.member != daemon.member:
            daemon.member, daemon.joins, daemon.founded = identity.member, True, True
        return True

    def first_members(self) -> tuple[Member, ...]:
        """Return the masters with which the group begins."""
        return tuple(Member(MemberId(m.member), m.id, m.address) for m in self.file.masters if not m.joins)

    def init_master(self, slot: int) -> None:
        """Make the directory of one master if it does not exist. Call `write` after it, so that cluster.json says so.

        Raises CorruptData if the directory was made before and is missing.
        """
        self.settle()
        daemon, directory = self.master(slot), self.path / f"master-{slot}"
        if not self.has_member(slot):
            if daemon.founded:
                remedy = f"put a new one in its place: jobrunner masters add --replace {slot} --dir {self.path}"
                if len(self.file.masters) == 1:
                    remedy = "it was the only one: restore a backup (jobrunner masters restore) to a new directory"
                raise CorruptData(
                    f"{directory} is not what it was: it has no {MEMBER_FILE}. Without its log this master may not "
                    f"vote again; {remedy}"
                )
            self.make_member(slot, directory)
        daemon.founded = True

    def make_member(self, slot: int, directory: Path, begin: Snapshot | None = None) -> None:
        """Write identity and empty log of master `slot` to `directory`. `begin`: the state of a restored cluster."""
        daemon = self.master(slot)
        init_store(
            str(directory), cluster_id=self.cluster_id, member=MemberId(daemon.member), slot=slot,
            members=() if daemon.joins else self.first_members(), snapshot=begin,
        )  # fmt: skip

    # To replace the masters' directories in one step, a command first makes the new ones under temporary names. Then it
    # replaces cluster.json, which decides. `settle` does the rest. If the command is killed, the next one does it.

    def staged(self, slot: int) -> Path:
        """Return the temporary name of a master's new directory."""
        return self.path / f".master-{slot}.{self.master(slot).member}"

    def drop_staged(self) -> None:
        """Delete new directories of a command that was killed before it replaced cluster.json."""
        for path in self.path.glob(".master-*.*"):
            shutil.rmtree(path)

    def settle(self) -> None:
        """Rename new directories to their final names. The old directories are kept under other names."""
        for daemon in self.file.masters:
            staged, final = self.staged(daemon.id), self.path / f"master-{daemon.id}"
            if staged.is_dir():
                set_aside(final)
                staged.rename(final)


def set_aside(directory: Path) -> Path | None:
    """Rename a master's directory, so that nobody starts it again. Return the new name, or None if it was empty."""
    if not directory.exists():
        return None
    with suppress(OSError):
        (directory / FOUNDING_FILE).unlink()  # A directory that holds only this file was never used.
        directory.rmdir()
        return None
    number = 1
    while (aside := directory.with_name(f"{directory.name}.old-{number}")).exists():
        number += 1
    directory.rename(aside)
    return aside


def create_cluster_dir(
    path: Path,
    settings: Settings,
    *,
    workers: int,
    slots: int,
    hash_seed: int | None = None,
    addresses: Sequence[str] = (),
    begin: Callable[[ClusterDir], None] = lambda made: None,
) -> ClusterDir:
    """Make the files of a new cluster in `path`, which may hold only its certificates. Start nothing. Raises SpecError.

    `addresses`: host:port of each master. Without them, free ports on `cluster.host`. `begin`: called before
    cluster.json is written. If it fails, the directory is no cluster directory. `slots`: of each worker, in place of
    `worker.slots`. With 0, each worker decides when it starts.
    """
    own = ["lock", SETTINGS_FILE, TOKEN_FILE]
    if (certificates := Path(settings.cluster.tls_ca).parent).parent == path.absolute():
        own.append(certificates.name)
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        foreign = [entry.name for entry in path.iterdir() if entry.name not in own]
    except OSError as error:
        raise SpecError(f"cannot use {path} as a cluster directory: {error.strerror or error}") from None
    if foreign:
        raise SpecError(f"{path} is not empty and not a cluster directory (it holds {foreign[0]!r}): choose another")
    host = canonical_host(settings.cluster.host)
    pages_address(settings.web)
    check_hosts([host, *(address.rpartition(":")[0] for address in addresses)], settings)
    ports = free_ports(host, workers if addresses else settings.cluster.masters + workers)
    if not addresses:
        addresses = [join_address(host, ports.pop()) for _ in range(settings.cluster.masters)]
    masters = [
        Daemon(n, address, _argv("master", path, n), member=uuid.uuid4().hex) for n, address in enumerate(addresses)
    ]
    seed = random.SystemRandom().randrange(1, 1 << 32) if hash_seed is None else hash_seed
    file = ClusterFile(uuid.uuid4().hex, seed, masters, [], slots)
    directory = ClusterDir(path, file, secrets.token_hex(32))
    for port in ports:
        add_worker(directory, port=port)
    write_private(path / TOKEN_FILE, directory.token.encode() + b"\n")
    if slots and settings.worker.slots:
        settings = msgspec.structs.replace(settings, worker=msgspec.structs.replace(settings.worker, slots=slots))
    write_private(path / SETTINGS_FILE, dump_toml(settings).encode())
    begin(directory)
    directory.write()
    return directory


def add_worker(directory: ClusterDir, *, port: int) -> Daemon:
    number = len(directory.file.workers)
    host = directory.file.masters[0].address.rpartition(":")[0]
    daemon = Daemon(number, f"{host}:{port}", _argv("worker", directory.path, number))
    directory.file.workers.append(daemon)
    return daemon


def add_master_entry(directory: ClusterDir, slot: int) -> Daemon:
    """Add a master that will join the running group to `file`. Write nothing yet."""
    host = directory.file.masters[0].address.rpartition(":")[0]
    address = f"{host}:{free_ports(host, 1)[0]}"
    daemon = Daemon(slot, address, _argv("master", directory.path, slot), member=uuid.uuid4().hex, joins=True)
    directory.file.masters.append(daemon)
    directory.file.masters.sort(key=lambda one: one.id)
    return daemon


def prepare_joining(directory: ClusterDir, slot: int) -> None:
    """Make what is missing of a master that will join the group: its entry in cluster.json and its directory.

    If only its directory is missing, the master gets a new uuid.
    """
    daemon = next((one for one in directory.file.masters if one.id == slot), None)
    if daemon is None:
        daemon = add_master_entry(directory, slot)
    elif not directory.has_member(slot):
        renew_master(directory, daemon)
    make_directory(directory, daemon)


def renew_master(directory: ClusterDir, daemon: Daemon) -> None:
    """Replace a lost master in cluster.json by a new member with the same number and address. Keep the old directory.

    Raises SpecError if the old master's process is alive.
    """
    if daemon.alive:
        raise SpecError(
            f"master {daemon.id} does not answer, but its process lives: end it first (kill -9 {daemon.pid})"
        )
    daemon.member, daemon.joins, daemon.founded, daemon.pid = uuid.uuid4().hex, True, False, 0
    directory.write()
    set_aside(directory.path / f"master-{daemon.id}")


def make_directory(directory: ClusterDir, daemon: Daemon) -> None:
    """Make a master's directory. cluster.json names the member before, and says after it that the directory exists."""
    directory.write()
    directory.init_master(daemon.id)
    directory.write()


def _argv(role: str, path: Path, number: int) -> list[str]:
    config = str(path.absolute() / SETTINGS_FILE)
    return [sys.executable, "-m", "jobrunner", role, "--config", config, "--id", str(number)]


def check_hosts(hosts: Iterable[str], settings: Settings) -> None:
    """Raise SpecError for a host that other machines can reach, unless TLS is configured."""
    for host in hosts:
        if not is_loopback(host) and certificates_of(settings.cluster) is None:
            raise SpecError(
                f"{host} is not loopback, which needs TLS: set cluster.tls_ca, cluster.tls_cert and cluster.tls_key "
                "(`jobrunner cluster certificates DIR` makes them)"
            )


def write_private(path: Path, data: bytes) -> None:
    """Replace a file that only its owner may read. After a power cut, the old one may be there."""
    write_atomically(str(path), data, sync_name=False)


def free_ports(host: str, count: int) -> list[int]:
    """Return ports on which nobody listens now. Raises SpecError if there are not enough."""
    ports: list[int] = []
    host = canonical_host(host)
    for port in random.SystemRandom().sample(_PORTS, min(len(_PORTS), 200 + 20 * count)):
        if len(ports) == count:
            break
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError:
                continue
            ports.append(port)
    if len(ports) < count:
        raise SpecError(f"no {count} free ports on {host} between {_PORTS.start} and {_PORTS.stop}")
    return ports


@contextmanager
def locked(path: Path, *, wait_s: float = 0.0) -> Iterator[None]:
    """Lock the directory, so that no other command changes it.

    Raises SpecError if another command still has the lock after `wait_s`, or if the directory cannot be written.
    """
    deadline = time.monotonic() + wait_s
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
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
