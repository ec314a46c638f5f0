"""In-memory masters for tests of the lock API."""

import threading
import time
from collections.abc import Callable
from typing import Any

from jobrunner import ClusterUnavailable
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.service.handlers import RequestDispatcher
from jobrunner.master.state.commands import CommandEntry, EndClient
from jobrunner.master.state.model import MasterState
from jobrunner.protocol.locks import OperationRequest
from jobrunner.support.ids import Epoch
from jobrunner.support.settings.structs import Settings
from tests.support.masters.invariants import check_state

TTL = 1.0


class LeaseClock:
    """A replacement for `lease_now` that skips stalls, so that a busy machine cannot make a lease expire.

    It advances only when the client's background thread reads it, and by a limited step.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self._read_at = time.monotonic()

    def __call__(self) -> float:
        if threading.current_thread() is not threading.main_thread():
            before, self._read_at = self._read_at, time.monotonic()
            self.now += min(self._read_at - before, TTL / 25)
        return self.now


class FakeMasters:
    """A single master that is always the leader.

    `silent` ignores all requests, `deaf` ignores requests or operations of one class, and `doubled` executes every
    request twice.
    """

    settings = Settings()

    def __init__(self) -> None:
        self.state = MasterState()
        self.leader = Controller(Epoch(1), 0.0, LeaderLimits(5, 4, 3))
        self.requests = RequestDispatcher(self)  # type: ignore[arg-type]
        self.silent = self.doubled = False
        self.deaf: type | None = None
        self.asked: list[Any] = []

    def now(self) -> float:
        return 0.0

    def wall_ms(self) -> int:
        return 90_000

    def require_leader(self) -> Controller:
        return self.leader

    async def barrier(self) -> None:
        pass

    async def propose(self, command: Any) -> Any:
        return self.apply(command)

    def apply(self, command: Any) -> Any:
        result = apply_entry(self.state, CommandEntry(1, 1000, Epoch(1), command))
        check_state(self.state)
        self.requests.applied()
        if isinstance(result, Exception):
            raise result
        return result

    async def call(self, message: Any, *, deadline_s: float, timeout_s: float) -> Any:
        if self.silent or (self.deaf and isinstance(getattr(message, "operation", message), self.deaf)):
            raise ClusterUnavailable("nobody answers")
        self.asked.append(message)
        if self.doubled:
            await self.requests.handle(message)
        return await self.requests.handle(message)

    async def close(self) -> None:
        pass

    def sent(self, kind: type) -> list[Any]:
        return [
            each.operation
            for each in self.asked
            if isinstance(each, OperationRequest) and isinstance(each.operation, kind)
        ]

    def end_all(self) -> None:
        for client in list(self.state.service.clients.live):
            self.apply(EndClient(client, True, "silent"))


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)
