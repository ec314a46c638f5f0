"""A fake cluster with lock clients and their request handlers."""

import asyncio
from collections.abc import Awaitable
from typing import Any

from jobrunner.master.leader.controller import Controller
from jobrunner.master.service.handlers import RequestDispatcher
from jobrunner.master.state.commands import BeginClient, RunOperation
from jobrunner.protocol.locks import (
    Acquire,
)
from jobrunner.support.errors import NotLeader
from jobrunner.support.ids import ClientId
from jobrunner.support.settings.structs import Settings
from tests.support.masters.fake_cluster import FakeCluster


class LockCluster(FakeCluster):
    """A FakeCluster with lock clients and a simulated clock."""

    def __init__(self) -> None:
        super().__init__()
        self.leads = True
        self.barriers = 0

    def open(self, key: str = "a", ttl_ms: int = 1000) -> ClientId:
        return ClientId(self.propose(BeginClient(key, key, ttl_ms)))  # type: ignore[call-overload]

    def acquire(self, client: ClientId, sequence: int = 1, name: str = "x", *, delay: int = 0) -> Any:
        return self.propose(RunOperation(client, sequence, 1, Acquire(name, False, True, delay)))

    def ticks(self, seconds: float, *, heartbeat: ClientId | None = None) -> None:
        """Advance time in ticks, applying the leader's proposals."""
        end = self.now + seconds
        while self.now < end:
            self.now = round(self.now + 0.1, 3)
            if heartbeat is not None:
                self.leader.lock_timers.renew(self.state.service, heartbeat, self.now)
            for proposal in self.leader.tick(self.state, self.now)[0]:
                self.propose(proposal.command)
                self.leader.proposal_completed(proposal.key)

    def is_live(self, client: ClientId) -> bool:
        return client in self.state.service.clients.live


class MasterStub:
    """The master interface that RequestDispatcher needs, backed by a LockCluster."""

    def __init__(self, cluster: LockCluster) -> None:
        self.cluster, self.state, self.settings = cluster, cluster.state, Settings()
        self.requests = RequestDispatcher(self)  # type: ignore[arg-type]

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    def wall_ms(self) -> int:
        return 5

    def require_leader(self) -> Controller:
        if not self.cluster.leads:
            raise NotLeader("not here", leader="")
        return self.cluster.leader

    async def propose(self, command: Any) -> Any:
        self.require_leader()
        try:
            return self.cluster.propose(command)
        finally:
            self.requests.applied()

    async def barrier(self) -> None:
        self.require_leader()
        self.cluster.barriers += 1

    def wake(self) -> None:
        pass

    async def send(self, message: Any) -> Any:
        return await self.requests.handle(message)


def run(work: Awaitable[Any]) -> Any:
    async def bounded() -> Any:
        return await asyncio.wait_for(work, 60)

    return asyncio.run(bounded())
