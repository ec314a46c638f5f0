"""Masters, locks and the key-value store under single process, network and disk faults.

tests/faults/linearizability combines these faults at random; here each is a named case with an expected outcome.
"""

import asyncio
import resource
import signal
import statistics
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import pytest

from jobrunner import Client, ClusterUnavailable, JobrunnerError, OutcomeUnknown, RevisionCompacted
from jobrunner.client.remote.kv import Delete, Put
from jobrunner.protocol.rpc.channel import FRAME_BYTES_MAX
from jobrunner.testing.local import wait_until
from tests.faults.crash import hostile
from tests.faults.linearizability import faults
from tests.faults.linearizability.proxy import OTHERS
from tests.faults.linearizability.world import World, end_of, world
from tests.support.preloading.forked_python import FORKED_PYTHON

# Twice the default, so that a busy machine does not cause spurious elections.
ELECTION_S = 1.0

# Generous for a busy machine; an election takes two or three seconds.
FEW_S = 30.0


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, protocol: dict[str, object]) -> Iterator[World]:
    settings = {"locks.history_bytes_max": 16_384, "raft.segment_bytes_max": 1_048_576,
                "raft.election_ms": int(1000 * ELECTION_S)}  # fmt: skip
    with world(tmp_path_factory.mktemp("consensus"), seed="consensus", workers=0, settings=settings | protocol) as made:
        yield made


@pytest.fixture
def running(shared: World) -> World:
    """Return three masters that are in sync, regardless of what the previous test did."""
    shared.network.heal()
    shared.cluster.start_missing(wait=False)
    shared.wait_healthy()
    return shared


@contextmanager
def new_client(running: World, *slots: int, past_proxy: bool = False) -> Iterator[Client]:
    """Yield a client that is configured with only these masters."""
    masters = [running.cluster.masters[master_id] for master_id in slots or (0, 1, 2)]
    addresses = [daemon.listen if past_proxy else daemon.address for daemon in masters]
    settings = {"limits.connect_timeout_ms": 60_000, "limits.call_timeout_ms": 30_000}
    with Client(addresses, token=running.cluster._cluster.token, settings=settings) as client:
        yield client


def put(client: Client, key: str, value: str) -> int:
    item = client.kv.put(key, value)
    assert item is not None
    return item.modified


# --- paused, partitioned and replaced leaders -------------------------------------------------------------------------


@pytest.mark.parametrize("fault", [faults.leader_isolated, faults.leader_deaf, faults.leader_mute])
def test_partitioned_leader_is_replaced(running: World, fault: faults.Fault) -> None:
    """In a one-way partition, a leader that can send but not receive must not lead forever without committing."""
    before = running.leader()
    with new_client(running) as client:
        put(client, "cut", "before")
        with faults.under(running, fault):
            cut_at = time.monotonic()
            put(client, "cut", "after")
            assert time.monotonic() - cut_at < FEW_S
            assert running.leader() != before
        running.wait_healthy()
        item = client.kv.get("cut")
        assert item is not None and item.value == b"after"


@pytest.mark.extended
def test_leadership_transfer_under_load_is_lossless_and_faster_than_election(running: World) -> None:
    """An operator transfers leadership repeatedly while clients increment counters."""
    stop = threading.Event()
    acked: list[float] = []
    unknown: list[JobrunnerError] = []

    def count(number: int) -> None:
        with new_client(running) as client:
            done = 0
            while not stop.is_set():
                try:
                    put(client, f"count/{number}/{done}", "1")
                except JobrunnerError as error:
                    unknown.append(error)
                acked.append(time.monotonic())
                done += 1

    threads = [threading.Thread(target=count, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    moved: list[float] = []
    with new_client(running) as operator:
        for _ in range(10):
            enough = len(acked) + 100
            wait_until(lambda enough=enough: len(acked) > enough, what="a hundred writes")  # type: ignore[misc]
            moved.append(time.monotonic())
            operator.transfer()
        time.sleep(ELECTION_S)
        stop.set()
        for thread in threads:
            thread.join(120)
        assert not unknown
        assert len(operator.kv.list("count/")) == len(acked)
    times = sorted(acked)
    gaps = [max(b - a for a, b in pairwise(times) if b > at and a < at + ELECTION_S) for at in moved]
    print(f"longest pause after each transfer: {[round(1000 * gap) for gap in gaps]} ms")
    assert statistics.median(gaps) < ELECTION_S


# --- snapshots -------------------------------------------------------------------------------------------------------


def test_follower_behind_compacted_log_catches_up_and_can_lead(running: World) -> None:
    """The follower installs a snapshot while writes continue, and ends up with the same state."""
    master_id = next(daemon.id for daemon in running.cluster.masters if daemon.id != running.leader())
    with new_client(running) as client:
        running.cluster.kill_master(master_id)
        for number in range(130):
            put(client, f"away/{number % 50}", f"{number}")
        running.cluster.start_missing(wait=False)
        for number in range(130, 160):
            put(client, f"away/{number % 50}", f"{number}")
        running.wait_healthy()
        assert client.transfer(master_id) == master_id
        values = {item.key: item.value for item in client.kv.list("away/")}
        assert values == {f"away/{number % 50}": str(number).encode() for number in range(110, 160)}


@pytest.mark.extended
def test_large_snapshots_cause_no_election(running: World) -> None:
    """Snapshots of 12 MB are taken repeatedly and sent to a follower while heartbeats and writes continue."""
    with new_client(running) as client:
        for part in range(20):
            values = [Put(f"large/{part}/{number}", bytes([97 + number]) * 60_000) for number in range(10)]
            client.kv.transact([], values)  # type: ignore[arg-type]
        leader = running.leader()
        epoch = max(info.epoch for info in running.infos())
        master_id = next(daemon.id for daemon in running.cluster.masters if daemon.id != leader)
        running.cluster.kill_master(master_id)
        for number in range(120):
            put(client, "small", str(number))
        running.cluster.start_missing(wait=False)
        for number in range(20):
            put(client, "small", str(number))
        running.wait_healthy()
        assert (running.leader(), max(info.epoch for info in running.infos())) == (leader, epoch)
        for part in range(20):
            client.kv.transact([], [Delete(f"large/{part}/{number}") for number in range(10)])


# --- disks -----------------------------------------------------------------------------------------------------------


def test_master_exits_on_full_disk_and_recovers(running: World) -> None:
    """It exits with a distinct status and message. The others continue, and its log is intact once space is freed."""
    leader = running.leader()
    daemon = running.cluster.masters[leader]
    told = running.cluster.directory / f"master-{leader}" / "master.log"
    faults.fill_disk(daemon, max(16_384, 2 * told.stat().st_size))
    with new_client(running) as client:
        for number in range(60):
            put(client, f"full/{number}", "x" * 8000)
        assert end_of(daemon.pid, timeout_s=FEW_S) == 6
        assert any("CRITICAL" in line and "StorageFailed" in line for line in told.read_text().splitlines())
        running.cluster.start_missing(wait=False)
        running.wait_healthy()
        assert len(client.kv.list("full/")) == 60


# --- locks and keys ---------------------------------------------------------------------------------------------------

BELIEVER = """
import sys, time
from jobrunner import Client, LockLost
with Client(sys.argv[1], token=sys.argv[2]) as client:
    while True:
        try:
            lock = client.lock("believed", ttl=2, delay=0)
            lock.acquire()
            break
        except LockLost:  # On a machine that was busy for the whole ttl.
            pass
    while True:
        now = time.monotonic()
        print(now, lock.state.value.replace(" ", "-"), lock.token, flush=True)
        time.sleep(0.002)
"""


def test_paused_holder_knows_its_lock_is_lost(running: World, tmp_path: Path) -> None:
    """A waiter has the lock by then, so the old holder must not consider it held even briefly after resuming."""
    addresses = ",".join(daemon.address for daemon in running.cluster.masters)
    command = [*FORKED_PYTHON, BELIEVER, addresses, running.cluster._cluster.token]
    with open(tmp_path / "lines", "wb") as lines, new_client(running) as client:
        holder = subprocess.Popen(command, stdout=lines)
        try:
            wait_until(lambda: b"held" in (tmp_path / "lines").read_bytes(), what="the holder's grant")
            holder.send_signal(signal.SIGSTOP)
            with client.lock("believed", ttl=5, timeout=30) as lock:
                granted_at = time.monotonic()
                holder.send_signal(signal.SIGCONT)
                wait_until(lambda: b"lost" in (tmp_path / "lines").read_bytes(), what="the holder to detect the loss")
                lock.check()
        finally:
            holder.kill()
            holder.wait()
    seen = [line.split() for line in (tmp_path / "lines").read_text().splitlines()[:-1]]
    after = [state for at, state, _ in seen if float(at) > granted_at]
    assert after and "held" not in after
    assert int(seen[0][2]) < lock.token


def test_lock_grant_is_idempotent_after_lost_response(running: World) -> None:
    """The new leader returns the same token for the retried request, and no waiter is queued."""
    leader = running.leader()
    with new_client(running) as client, new_client(running, leader, past_proxy=True) as witness:
        # The next lock reuses this session.
        client.lock("warm", ttl=20).acquire()
        witness.cluster()
        running.network.cut((leader, OTHERS))
        lock = client.lock("once", ttl=20)
        acquiring = threading.Thread(target=lock.acquire)
        acquiring.start()
        wait_until(lambda: witness.locks("once").locks, what="the grant")
        (granted,) = witness.locks("once").locks
        running.cluster.kill_master(leader)
        running.network.heal(drop=True)
        acquiring.join(FEW_S)
        assert lock.token == granted.holders[0].token
        (held,) = client.locks("once").locks
        assert [holder.token for holder in held.holders] == [lock.token]
        assert not held.waiters
        assert lock.release()


def test_watch_from_compacted_revision_fails_on_every_leader(running: World) -> None:
    """A watch must never skip changes silently."""
    with new_client(running) as client:
        first = put(client, "watched/0", "x" * 1000)
        for number in range(1, 40):
            put(client, f"watched/{number}", "x" * 1000)
        for _ in range(2):
            with pytest.raises(RevisionCompacted) as caught:
                next(client.kv.watch("watched/", revision=first))
            assert caught.value.fields["compacted"] >= first
            client.transfer()
        items = client.kv.list("watched/")
        changes = client.kv.watch("watched/", revision=max(item.modified for item in items) + 1)
        client.transfer()
        revision = put(client, "watched/next", "y")
        change = next(changes)
        assert (change.key, change.revision) == ("watched/next", revision)


def test_request_without_response_reports_unknown_outcome(running: World) -> None:
    """A request that may still be applied must never be reported as failed."""
    settings = {"limits.connect_timeout_ms": 600, "limits.call_timeout_ms": 300}
    addresses = [daemon.address for daemon in running.cluster.masters]
    with Client(addresses, token=running.cluster._cluster.token, settings=settings) as client:

        def is_answered() -> bool:
            try:
                return bool(put(client, "perhaps", "before"))
            except ClusterUnavailable:
                # The short timeout can expire on a busy machine.
                return False

        wait_until(is_answered, what="a timely response")
        # Requests arrive, responses do not.
        running.network.cut(*((each, OTHERS) for each in range(3)))
        with pytest.raises(OutcomeUnknown):
            put(client, "perhaps", "after")
        running.network.heal()
        running.wait_healthy()
        item = client.kv.get("perhaps")
        assert item is not None and item.value in (b"before", b"after")


# --- hostile frames --------------------------------------------------------------------------------------------------


def test_malformed_frames_close_only_their_connection(running: World, tmp_path: Path) -> None:
    """An unknown, incompatible or corrupt peer must not be able to stop a master or execute code."""
    leader, epoch = running.leader(), max(info.epoch for info in running.infos())
    daemon, token = running.cluster.masters[leader], running.cluster._cluster.token
    log = running.cluster.directory / f"master-{leader}" / "master.log"
    bomb, before, resident = tmp_path / "bomb", len(log.read_text()), resident_bytes(daemon.pid)

    with new_client(running) as client:
        put(client, "hostile", "before")
        for data in hostile.unauthenticated_payloads():
            assert hostile.send_raw(daemon.listen, data)[:12] in (b"", b"HTTP/1.0 400", b"HTTP/1.1 401")
        assert not logged_since(log, before), "an unauthenticated client could fill the disk with log messages"

        other = running.cluster.masters[(leader + 1) % 3].member
        limit = FRAME_BYTES_MAX
        frames = hostile.authenticated_frames(running.cluster._cluster.file, other, bomb, limit)
        for each in frames:
            asyncio.run(hostile.send_frames(daemon.listen, token, each))
        assert put(client, "hostile", "after")

    lines = logged_since(log, before)
    assert len([line for line in lines if "WARNING jobrunner.protocol.rpc" in line]) == len(frames), lines
    assert not [line for line in lines if "Traceback" in line or "ERROR" in line], lines
    assert not bomb.exists()
    assert resident_bytes(daemon.pid) < resident + 16 * limit
    running.wait_healthy()
    assert (running.leader(), max(info.epoch for info in running.infos())) == (leader, epoch)


def logged_since(log: Path, before: int) -> list[str]:
    """Return a master's log lines after offset `before`, except those about routine snapshots."""
    lines = log.read_text()[before:].splitlines()
    return [line for line in lines if line and " INFO jobrunner.consensus.driver: " not in line]


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize()
