"""Faults for a real cluster, injected in a seeded random order.

Each fault is a generator: the code before its `yield` injects the fault, and the code after it recovers.
"""

import random
import resource
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from jobrunner.cluster.directory import Daemon
from jobrunner.support.errors import JobrunnerError
from jobrunner.testing.local import wait_until
from tests.faults.linearizability.client import LOCK_TTL_S
from tests.faults.linearizability.proxy import OTHERS
from tests.faults.linearizability.world import World, end_of

Fault = Callable[[World, random.Random], Iterator[None]]


def _follower(world: World, rng: random.Random) -> int:
    return rng.choice(_peers(world, world.leader()))


def _peers(world: World, *master_ids: int) -> list[int]:
    return [daemon.id for daemon in world.cluster.masters if daemon.id not in master_ids]


# --- processes -------------------------------------------------------------------------------------------------------


def _killed(world: World, master_id: int) -> Iterator[None]:
    world.cluster.kill_master(master_id)
    yield
    world.cluster.start_missing(wait=False)


def leader_killed(world: World, rng: random.Random) -> Iterator[None]:
    return _killed(world, world.leader())


def follower_killed(world: World, rng: random.Random) -> Iterator[None]:
    return _killed(world, _follower(world, rng))


def _stopped(world: World, master_id: int) -> Iterator[None]:
    pids = world.cluster.pause(world.cluster.masters[master_id])
    yield
    world.cluster.resume(pids)


def leader_stopped(world: World, rng: random.Random) -> Iterator[None]:
    return _stopped(world, world.leader())


def follower_stopped(world: World, rng: random.Random) -> Iterator[None]:
    return _stopped(world, _follower(world, rng))


def leader_killed_while_another_is_stopped(world: World, rng: random.Random) -> Iterator[None]:
    """Lose the quorum temporarily, so that recovery needs the suspended master's log."""
    follower = _follower(world, rng)
    pids = world.cluster.pause(world.cluster.masters[follower])
    leader = world.leader()
    world.cluster.kill_master(leader)
    yield
    world.cluster.resume(pids)
    world.cluster.start_missing(wait=False)


def worker_killed(world: World, rng: random.Random) -> Iterator[None]:
    world.cluster.kill_worker(0)
    yield
    world.cluster.start_missing(wait=False)


# --- the network -----------------------------------------------------------------------------------------------------


def leader_isolated(world: World, rng: random.Random) -> Iterator[None]:
    """Partition the leader from all masters and clients, in both directions."""
    leader = world.leader()
    world.network.cut(*((leader, each) for each in (*_peers(world, leader), OTHERS)))
    world.network.cut(*((each, leader) for each in (*_peers(world, leader), OTHERS)))
    yield
    world.network.heal(drop=rng.random() < 0.5)


def leader_cut_from_masters(world: World, rng: random.Random) -> Iterator[None]:
    """Partition the leader from its peers only. Clients still reach it and must not get stale data."""
    leader = world.leader()
    for each in _peers(world, leader):
        world.network.cut((leader, each), (each, leader))
    yield
    world.network.heal(drop=rng.random() < 0.5)


def leader_and_follower_cut_from_masters(world: World, rng: random.Random) -> Iterator[None]:
    """Partition two masters from the rest. If they are a commit quorum, the rest must not elect a leader."""
    pair = world.leader(), _follower(world, rng)
    world.network.cut(
        *(flow for one in pair for other in _peers(world, *pair) for flow in ((one, other), (other, one)))
    )
    yield
    world.network.heal(drop=rng.random() < 0.5)


def leader_deaf(world: World, rng: random.Random) -> Iterator[None]:
    """Drop all traffic to the leader."""
    leader = world.leader()
    world.network.cut(*((each, leader) for each in (*_peers(world, leader), OTHERS)))
    yield
    world.network.heal(drop=rng.random() < 0.5)


def leader_mute(world: World, rng: random.Random) -> Iterator[None]:
    """Drop all traffic from the leader. It may execute requests but cannot respond."""
    leader = world.leader()
    world.network.cut(*((leader, each) for each in (*_peers(world, leader), OTHERS)))
    yield
    world.network.heal(drop=rng.random() < 0.5)


def one_link_cut(world: World, rng: random.Random) -> Iterator[None]:
    """Cut the link between two masters, sometimes in one direction only."""
    one, other = rng.sample(_peers(world), 2)
    world.network.cut((one, other), *([(other, one)] if rng.random() < 0.7 else []))
    yield
    world.network.heal(drop=rng.random() < 0.5)


def clients_cut_from_leader(world: World, rng: random.Random) -> Iterator[None]:
    leader = world.leader()
    world.network.cut((OTHERS, leader), (leader, OTHERS))
    yield
    world.network.heal()


# --- disks -----------------------------------------------------------------------------------------------------------


def leader_disk_full(world: World, rng: random.Random) -> Iterator[None]:
    """Limit the leader's file size so that its log hits the limit and it exits with status 6."""
    daemon = world.cluster.masters[world.leader()]
    size = _written(_newest_log(world.cluster.directory / f"master-{daemon.id}").read_bytes())
    fill_disk(daemon, min(size + 4096, 60_000))  # Less than a segment.
    status = end_of(daemon.pid, timeout_s=60)
    assert status == 6, f"a master with an unwritable log exited with status {status}"
    yield
    world.cluster.start_missing(wait=False)


def fill_disk(daemon: Daemon, limit: int) -> None:
    """Simulate a full disk by limiting the process's file size to `limit` bytes."""
    resource.prlimit(daemon.pid, resource.RLIMIT_FSIZE, (limit, limit))


def follower_damaged(world: World, rng: random.Random) -> Iterator[None]:
    """Flip a bit in a stopped follower's log. It must refuse to start, with status 5, while the others continue."""
    master_id = _follower(world, rng)
    world.cluster.kill_master(master_id)
    path = _largest_log(world.cluster.directory / f"master-{master_id}")
    good = path.read_bytes()
    place = _written(good) // 2
    path.write_bytes(good[:place] + bytes([good[place] ^ 0x10]) + good[place + 1 :])
    world.cluster.start_missing(wait=False)
    status = end_of(world.cluster.masters[master_id].pid, timeout_s=60)
    assert status == 5, f"a master with a corrupt log exited with status {status}"
    assert world.leader() != master_id
    yield
    path.write_bytes(good)
    world.cluster.start_missing(wait=False)


def follower_disk_lost(world: World, rng: random.Random) -> Iterator[None]:
    """Restart a follower with an empty disk and its original command line. It must join as a new member."""
    master_id = _follower(world, rng)
    world.cluster.kill_master(master_id)
    shutil.rmtree(world.cluster.directory / f"master-{master_id}")
    yield
    world.replace_disk(master_id)


def _written(log: bytes) -> int:
    """Return the length of the log without its preallocated zeros."""
    return len(log.rstrip(b"\0"))


def _newest_log(directory: Path) -> Path:
    return max((path for path in directory.glob("*.log") if path.stem.isdigit()), key=lambda path: int(path.stem))


def _largest_log(directory: Path) -> Path:
    return max((path for path in directory.glob("*.log") if path.stem.isdigit()), key=lambda path: path.stat().st_size)


# --- operators and clients -------------------------------------------------------------------------------------------


def leadership_transferred(world: World, rng: random.Random) -> Iterator[None]:
    """Transfer leadership several times under load."""
    for _ in range(3):
        try:
            world.cluster.client.transfer()
        except JobrunnerError:
            pass  # Rejected during a transfer.
        time.sleep(0.1)
    yield


def client_stopped(world: World, rng: random.Random) -> Iterator[None]:
    """Suspend a client beyond its lease. On resuming, it must not believe that it still holds its locks."""
    process = world.clients[rng.choice(sorted(world.clients))]
    process.send_signal(signal.SIGSTOP)
    time.sleep(LOCK_TTL_S + 0.5)
    yield
    process.send_signal(signal.SIGCONT)


def client_killed(world: World, rng: random.Random) -> Iterator[None]:
    world.kill_client(rng.choice(sorted(world.clients)))
    yield
    world.start_client()


FAULTS: list[Fault] = [
    leader_killed, follower_killed, leader_stopped, follower_stopped, leader_killed_while_another_is_stopped,
    worker_killed, leader_isolated, leader_cut_from_masters, leader_deaf, leader_mute, one_link_cut,
    clients_cut_from_leader, leader_disk_full, follower_damaged, follower_disk_lost, leadership_transferred,
    client_stopped, client_killed, leader_and_follower_cut_from_masters,
]  # fmt: skip


@contextmanager
def under(world: World, fault: Fault) -> Iterator[None]:
    """Keep a fault active for the duration of the block, recovering even on an exception."""
    course = fault(world, random.Random(1))
    next(course)
    try:
        yield
    finally:
        assert not list(course)


def strike(world: World, fault: Fault, rng: random.Random, *, hold_s: float) -> None:
    """Inject one fault, recover from it, and wait until the masters are healthy."""
    course = fault(world, rng)
    next(course)
    time.sleep(hold_s)
    for _ in course:
        raise AssertionError("a fault must yield exactly once")
    wait_until(lambda: len(world.infos()) == len(world.cluster.masters), what="all masters")


def chaos(world: World, rng: random.Random, *, until: float) -> Counter[str]:
    """Inject faults in shuffled rounds until the deadline. Return how often each was injected."""
    fired: Counter[str] = Counter()
    deck: list[Fault] = []
    while time.monotonic() < until or deck:
        if not deck:
            deck = rng.sample(FAULTS, len(FAULTS))
        fault = deck.pop()
        print(f"{time.monotonic():.3f} {fault.__name__}")
        strike(world, fault, rng, hold_s=rng.uniform(0.3, 2.0))
        fired[fault.__name__] += 1
        time.sleep(rng.uniform(0, 0.7))
    return fired
