"""The cost of a slow worker to a job, measured deterministically in simulated time."""

import pytest

from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import (
    CommitOutcome,
    CommitTaskResult,
    HeldAttempt,
    MapResult,
    OutputResult,
    Start,
    WorkerHeartbeat,
)
from jobrunner.support.ids import Epoch, SessionId
from tests.support.masters.fake_cluster import JOB, FakeCluster

STEP_S = 0.05

# Other kinds take one time step.
SECONDS = {TaskKind.MAP: 3.0, TaskKind.REDUCE: 1.0}


class TimedCluster(FakeCluster):
    """A cluster of single-slot workers whose attempts take simulated time. Worker 0 can be slower than the others."""

    def __init__(self, workers: int, *, slowdown: float = 1.0) -> None:
        super().__init__()
        self._speeds = {self.register(number, slots=1): 1.0 for number in range(workers)}
        self._speeds[min(self._speeds)] = 1 / slowdown
        self._ran_s: dict[int, float] = {}

    def run_for(self, maps: int, reduces: int) -> float:
        """Run a job and return its duration in seconds."""
        self.submit(maps=maps, reduces=reduces)
        begun = self.now
        while self.job != JobState.COMMITTED:
            assert self.now - begun < 1_000
            if round((self.now - begun) / STEP_S) % round(1 / STEP_S) == 0:
                for session in self.held:
                    self.heartbeat(session)
            self.tick(beats=False)
            self.now += STEP_S
            for session, held in self.held.items():
                for start in list(held.values())[:1]:
                    self._advance(session, start)
        return self.now - begun

    def heartbeat(self, session: SessionId) -> None:
        held = [
            HeldAttempt(start.token, start.token in self._ran_s, run_ms=int(1000 * self._ran_s.get(start.token, 0)))
            for start in self.held[session].values()
        ]
        self.leader.on_heartbeat(WorkerHeartbeat(session, Epoch(self.epoch), self.sequence[session], held), self.now)

    def _advance(self, session: SessionId, start: Start) -> None:
        """Advance an attempt by one time step, and report it if it finishes."""
        ran_s = self._ran_s[start.token] = self._ran_s.get(start.token, 0.0) + STEP_S
        if ran_s * self._speeds[session] < SECONDS.get(start.kind, 0.0):
            return
        self.finish(session, start)
        item: MapResult | OutputResult | CommitTaskResult = CommitTaskResult(
            start.attempt, start.token, CommitOutcome.DONE
        )
        if start.kind in SECONDS:
            item = MapResult(start.attempt, start.token, 0, 0, 0, {})
        self.leader.on_report(session, [item], int(ran_s * 1e6) if start.kind in SECONDS else 0, self.now)


@pytest.mark.parametrize("maps", [8, 15, 16, 17, 40])
@pytest.mark.parametrize("reduces", [1, 4])
def test_one_tenfold_slower_worker_of_four_adds_little_time(maps: int, reduces: int) -> None:
    """Without speculation, it would delay both the map and the reduce stage by ten task durations."""
    without = TimedCluster(3).run_for(maps, reduces)
    with_slow = TimedCluster(4, slowdown=10).run_for(maps, reduces)
    assert with_slow < 1.15 * without, f"{with_slow:.1f} s with the slow worker, {without:.1f} s without"


def test_slow_worker_stays_avoided_for_next_job() -> None:
    """Each job would otherwise have to rediscover it."""
    cluster = TimedCluster(4, slowdown=10)
    cluster.run_for(16, 4)
    assert [info for info in cluster.leader.health.reasons(cluster.now).values() if "speculative attempt" in info], JOB
