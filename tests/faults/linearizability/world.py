"""A cluster of real processes behind a partitioning proxy, with clients that record their operations."""

import itertools
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from jobrunner.cluster.directory import ClusterDir, create_cluster_dir, locked
from jobrunner.protocol.status import MasterInfo
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.system.portability.process_info import process_start_time
from jobrunner.testing.local import LocalCluster, wait_until
from tests.faults.linearizability.checker import Operation, check
from tests.faults.linearizability.client import STOP
from tests.faults.linearizability.history import JOBS, KEYS, LINES, LOCKS, WINNERS, History
from tests.faults.linearizability.models import JobModel, KeyModel, LockModel, WinnerModel
from tests.faults.linearizability.proxy import Network

ROOT = Path(__file__).parents[3]
# Short leases, frequent snapshots and segment rotation, and so little log retention that a brief outage needs a
# snapshot.
SETTINGS: dict[str, object] = {
    "session.ttl_ms": 2000, "session.heartbeat_ms": 200, "input.split_files_max": 1,
    "cluster.start_timeout_ms": 120_000,
    "raft.snapshot_entries": 100, "raft.trailing_entries": 20, "raft.segment_bytes_max": 65_536,
}  # fmt: skip


@dataclass
class World:
    cluster: LocalCluster
    network: Network
    history: Path
    seed: str
    clients: dict[str, "subprocess.Popen[bytes]"] = field(default_factory=dict)
    started: int = 0

    def infos(self) -> list[MasterInfo]:
        """Return the status of each responding master, bypassing the proxy."""
        found = []
        for daemon in self.cluster.masters:
            url = f"http://{daemon.listen}/member"
            request = urllib.request.Request(url, headers={"Authorization": f"Bearer {self.cluster._cluster.token}"})
            try:
                with urllib.request.urlopen(request, timeout=0.5) as answer:
                    found.append(msgspec.json.decode(answer.read(), type=MasterInfo))
            except OSError, urllib.error.URLError:
                continue
        return found

    def leader(self) -> int:
        """Wait for a leader, and return the id of the one with the highest epoch."""
        return self._leader_info().id

    def _leader_info(self) -> MasterInfo:
        found: list[MasterInfo] = []

        def leads() -> bool:
            found[:] = sorted((info for info in self.infos() if info.role == "leader"), key=lambda info: info.epoch)
            return bool(found)

        wait_until(leads, what="a leader")
        return found[-1]

    def wait_healthy(self) -> None:
        """Wait until all masters are running and have caught up with a leader."""
        index, count = self._leader_info().commit_index, len(self.cluster.masters)
        wait_until(lambda: sum(info.applied_index >= index for info in self.infos()) == count, what="catch-up")

    def replace_disk(self, master_id: int) -> None:
        """Restart a master whose directory is gone, and wait until it replaces the lost member."""
        directory = self.cluster.directory
        lost = self.cluster._cluster.master(master_id)
        with (directory / f"new-{master_id}.log").open("ab") as log:
            process = subprocess.Popen([*lost.argv, "--init"], stdout=log, stderr=log, start_new_session=True)

        def has_joined() -> bool:
            info = self.cluster.status()
            roles = sorted(one.role for one in info.masters)
            is_whole = roles[-1] == "leader" and len(roles) == len(self.cluster.masters)
            return is_whole and lost.member not in {one.member for one in info.masters}

        wait_until(
            lambda: self.cluster._cluster.master(master_id).member != lost.member, what="a new member's directory"
        )
        self.network.know(self.cluster._cluster.master(master_id).member, master_id)
        wait_until(has_joined, what="a replacement for the lost member")
        with locked(directory, wait_s=10):
            cluster = self.cluster._cluster
            daemon = cluster.master(master_id)
            daemon.pid, daemon.started = process.pid, process_start_time(process.pid)
            cluster.write()

    def start_client(self) -> str:
        name = f"c{self.started}"
        self.started += 1
        words = [str(self.cluster.directory), str(self.history), name, self.seed]
        log = open(self.history / f"{name}.log", "wb")  # noqa: SIM115 - the process's own.
        command = [sys.executable, "-m", "tests.faults.linearizability.client", *words]
        self.clients[name] = subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log)
        log.close()
        return name

    def kill_client(self, name: str) -> None:
        process = self.clients.pop(name)
        process.kill()
        process.wait()

    def stop_clients(self) -> None:
        (self.history / STOP).touch()
        for name, process in self.clients.items():
            try:
                process.send_signal(signal.SIGCONT)
                process.wait(90)
            except subprocess.TimeoutExpired:
                self.kill_client(name)
                raise
            assert process.returncode == 0, (self.history / f"{name}.log").read_text()
        self.clients.clear()

    # --- verification
    # ----------------------------------------------------------------------------------------------------

    def check(self) -> Counter[str]:
        """Check the history of the stopped clients against the models. Return the counts of `count_operations`."""
        history = History(self.history)
        for family, model in ((KEYS, KeyModel()), (LOCKS, LockModel()), (WINNERS, WinnerModel()), (JOBS, JobModel())):
            check(model, history.operations[family])
        check_exclusion(history)
        return count_operations(history)


def count_operations(history: History) -> Counter[str]:
    """Count operations by kind. Also check the wait queues, and count as "waiter" those that kept their position."""
    looks = sorted(history.operations[LINES], key=lambda each: each.key)
    waiters = sum(check_wait_queues(group) for _, group in itertools.groupby(looks, key=lambda each: each.key))
    kinds = Counter(waiter=waiters)
    for operations in history.operations.values():
        kinds.update(f"{each.kind}{' unknown' if each.is_open else ''}" for each in operations)
    return kinds


def check_exclusion(history: History) -> None:
    """Check that only shared holders ever believed they held a lock concurrently, and that fencing tokens increase."""
    for name, intervals in history.beliefs().items():
        for one, other in itertools.combinations(intervals, 2):
            (_, until, token, shared), (since, _, later, also) = one, other
            if not (shared and also):
                assert until <= since, f"{name}: the holders of tokens {token} and {later} overlap at {since:.6f}"
                assert token < later, f"{name}: token {later} was granted after {token}"


def check_wait_queues(looks: Iterable[Operation]) -> int:
    """Check FIFO order between observations of one lock's queue. Return the number of waiters seen twice.

    Waiters present in both must keep their order, and any new holder must have been ahead of them.
    """
    seen, ordered = 0, sorted(looks, key=lambda each: each.call)
    for number, later in enumerate(ordered):
        before = [one for one in ordered[:number] if one.returned <= later.call]
        if not before:
            continue
        earlier = max(before, key=lambda one: one.returned)
        (line, holders), (then, now) = _line(earlier), _line(later)
        staying = [waiter for waiter in line if waiter in then]
        seen += len(staying)
        assert staying == [waiter for waiter in then if waiter in line], f"waiters were reordered: {earlier}, {later}"
        ahead = {client for client, _ in line[: line.index(staying[0])]} if staying else set()
        overtook = [client for client, token in now if token not in dict(holders).values() and client not in ahead]
        assert not (staying and overtook), f"{overtook} overtook {staying}: {earlier}, {later}"
    return seen


def _line(look: Operation) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
    """Return the waiters as (client, since) and the holders as (client, token)."""
    assert isinstance(look.output, tuple)
    waiters, holders = look.output
    return [tuple(each) for each in waiters], [tuple(each) for each in holders]


@contextmanager
def world(
    path: Path, *, seed: str, masters: int = 3, workers: int = 1, settings: Mapping[str, object] | None = None,
    program: str = "",
) -> Iterator[World]:  # fmt: skip
    """Run a cluster behind its own proxy, printing the logs if the test fails.

    `program` is Python source that every daemon runs at startup to patch itself.
    """
    directory, history = path / "cluster", path / "history"
    history.mkdir(parents=True)
    resolved = checked_settings({**SETTINGS, **(settings or {}), "cluster.masters": masters})
    made = create_cluster_dir(directory, resolved, workers=workers, slots=2)

    network = Network({daemon.member: daemon.id for daemon in made.file.masters})
    for daemon in made.file.masters:
        daemon.listen = daemon.address
        daemon.address = network.listen(daemon.id, daemon.bound)
    if program:
        run_program(made, program)
    made.write()

    cluster = LocalCluster(masters, workers, settings=resolved, directory=directory)
    running = World(cluster, network, history, seed)
    try:
        cluster.up()
        yield running
    except BaseException:
        print(f"seed {seed}")
        print(cluster.logs())
        for log in sorted(history.glob("*.log")):
            print(f"--- {log.name}\n{log.read_text()[-1000:]}")
        raise
    finally:
        network.heal()
        for name in list(running.clients):
            running.kill_client(name)
        cluster.close()
        network.close()


def run_program(made: ClusterDir, program: str) -> None:
    """Make every daemon run this source at startup. The cluster must not be running yet."""
    for daemon in (*made.file.masters, *made.file.workers):
        python, module = daemon.argv[0], daemon.argv[2:4]
        assert module == ["-m", "jobrunner"], daemon.argv
        daemon.argv = [python, "-c", f"{program}\nfrom jobrunner.cli import main\nmain()\n", *daemon.argv[4:]]


def end_of(pid: int, *, timeout_s: float) -> int | None:
    """Wait for a child daemon and return its exit status (negative for a signal), or None on timeout."""

    def status() -> "os.waitid_result | None":
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT | os.WNOHANG)

    try:
        wait_until(status, timeout_s=timeout_s)
    except TimeoutError:
        return None
    found = status()
    assert found is not None
    return found.si_status if found.si_code == os.CLD_EXITED else -found.si_status
