"""Consensus drivers on real directories, connected by an in-memory transport."""

import asyncio
import random
import struct
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.interfaces import ConsensusSettings, RoleName
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.driver import Driver
from jobrunner.consensus.raft.engine import RaftEngine
from jobrunner.consensus.storage.store import LogStore, init_store
from jobrunner.support.ids import MemberId
from jobrunner.support.system.clock import SystemClock

SETTINGS = ConsensusSettings(heartbeat_ms=20, election_ms=150)
DEADLINE_SECONDS = 60.0
# No election or transfer times out within a test, even on a busy machine.
LONG_TIMEOUTS = ConsensusSettings(heartbeat_ms=20, election_ms=int(2000 * DEADLINE_SECONDS))
T = TypeVar("T")


@dataclass
class Counter:
    """A state machine that adds numbers, rejects negative ones, and crashes on anything else."""

    total: int = 0
    applied: list[int] = field(default_factory=list)
    heard: list[tuple[str, int]] = field(default_factory=list)

    def apply(self, index: int, epoch: int, data: bytes) -> object:
        (number,) = struct.unpack("<q", data)
        if number < 0:
            return ValueError("negative")
        self.total += number
        self.applied.append(number)
        return self.total

    def snapshot(self) -> bytes:
        return struct.pack("<q", self.total)

    def restore(self, data: bytes) -> None:
        (self.total,) = struct.unpack("<q", data)

    def on_leading(self, epoch: int) -> None:
        self.heard.append(("leading", epoch))

    def on_following(self, epoch: int, leader: MemberId | None) -> None:
        self.heard.append(("following", epoch))


class Group:
    """Members by id, and the links between them."""

    def __init__(
        self, directory: Path, count: int, settings: ConsensusSettings = SETTINGS, protocol: type[Engine] = RaftEngine
    ) -> None:
        self.settings, self.protocol = settings, protocol
        self.members = tuple(
            Member(MemberId(f"m{master_id}"), master_id, f"h{master_id}:1") for master_id in range(1, count + 1)
        )
        self.directory = directory
        self.drivers: dict[MemberId, Driver] = {}
        self.machines: dict[MemberId, Counter] = {}
        self.fatal: list[BaseException] = []
        self.cut: set[MemberId] = set()
        for member in self.members:
            init_store(
                str(directory / member.id),
                cluster_id="c",
                member=member.id,
                master_id=member.master_id,
                members=self.members,
            )

    async def start(self, member: MemberId, *, campaign: bool = False, store: LogStore | None = None) -> Driver:
        store = store or LogStore.open(str(self.directory / member), self.settings)
        machine = self.machines[member] = Counter()
        driver = self.drivers[member] = Driver(
            protocol=self.protocol,
            store=store, machine=machine, transport=Link(self, member), settings=self.settings, clock=SystemClock(),
            rng=random.Random(member), on_fatal=self.fatal.append, on_members=lambda _: None, on_completed=lambda: None,
        )  # fmt: skip
        await driver.start(campaign=campaign)
        for other in self.drivers:
            if other != member:
                driver.peer_connected(other)
                self.drivers[other].peer_connected(member)
        return driver

    async def kill(self, member: MemberId) -> None:
        """Simulate a process exit, closing its connections."""
        await self.drivers.pop(member).stop()
        for driver in self.drivers.values():
            driver.peer_disconnected(member)

    async def leader(self) -> Driver:
        """Return the driver whose state machine was notified of leadership."""

        def found() -> Driver | None:
            for member, driver in self.drivers.items():
                heard = self.machines[member].heard
                if (
                    driver.status().role is RoleName.LEADER
                    and heard
                    and heard[-1] == ("leading", driver.status().epoch)
                ):
                    return driver
            return None

        return await until(found)


class Link:
    def __init__(self, group: Group, sender: MemberId) -> None:
        self.group, self.sender = group, sender

    def send(self, to: MemberId, message: bytes, bulk: bool) -> None:
        group = self.group
        if to not in group.drivers or {to, self.sender} & group.cut:
            if self.sender in group.drivers:
                group.drivers[self.sender].report_unreachable(to)
            return
        receiver = group.drivers[to]
        asyncio.get_running_loop().call_soon(receiver.receive, self.sender, message)


async def until(found: Callable[[], T | None]) -> T:
    """Wait for a condition, with a deadline."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not (value := found()):
            await asyncio.sleep(0.002)
        return value


def add(number: int) -> bytes:
    return struct.pack("<q", number)


def play(
    protocol: type[Engine],
    directory: Path,
    count: int,
    body: Callable[[Group], Coroutine[Any, Any, None]],
    settings: ConsensusSettings = SETTINGS,
) -> None:
    """Run `body` on a started group, then stop the remaining members."""

    async def run() -> None:
        group = Group(directory, count, settings, protocol)
        try:
            for place, member in enumerate(group.members):
                await group.start(member.id, campaign=place == 0)
            await body(group)
        finally:
            for driver in group.drivers.values():
                await driver.stop()

    asyncio.run(run())
