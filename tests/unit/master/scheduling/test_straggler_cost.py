"""What a slow worker costs a job, in simulated time: with no process and no clock, so the result is always the same."""

import pytest

from jobrunner.ids import Epoch, SessionId
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import CommitTaskDone, HeldAttempt, MapDone, OutputDone, Start, WorkerHeartbeat
from tests.support.fake_cluster import JOB, FakeCluster

STEP_S = 0.05
SECONDS = {TaskKind.MAP: 3.0, TaskKind.REDUCE: 1.0}  # The others take one step.


class TimedCluster(FakeCluster):
    """Workers of one slot whose attempts take time. Worker 0 may be slower than the others."""

    def __init__(self, workers: int, *, pace: float = 1.0) -> None:
        super().__init__()
        self._speeds = {self.register(number, slots=1): 1.0 for number in range(workers)}
        self._speeds[min(self._speeds)] = 1 / pace
        self._ran_s: dict[int, float] = {}

    def run_for(self, maps: int, reduces: int) -> float:
        """Run a job. Return its seconds."""
        self.submit(maps=maps, reduces=reduces)
        begun = self.now
        while self.job != JobState.COMMITTED:
            assert self.now - begun < 1_000
            if round((self.now - begun) / STEP_S) % round(1 / STEP_S) == 0:
                for session in self.held:
                    self.beat(session)
            self.tick(beats=False)
            self.now += STEP_S
            for session, held in self.held.items():
                for start in list(held.values())[:1]:
                    self._go_on(session, start)
        return self.now - begun

    def beat(self, session: SessionId) -> None:
        held = [
            HeldAttempt(start.token, start.token in self._ran_s, run_ms=int(1000 * self._ran_s.get(start.token, 0)))
            for start in self.held[session].values()
        ]
        self.leader.on_heartbeat(WorkerHeartbeat(session, Epoch(self.epoch), self.sequence[session], held), self.now)

    def _go_on(self, session: SessionId, start: Start) -> None:
        """Run an attempt for one step, and report it if it is done."""
        ran_s = self._ran_s[start.token] = self._ran_s.get(start.token, 0.0) + STEP_S
        if ran_s * self._speeds[session] < SECONDS.get(start.kind, 0.0):
            return
        self.finish(session, start)
        item: MapDone | OutputDone | CommitTaskDone = CommitTaskDone(start.attempt, start.token, "done")
        if start.kind in SECONDS:
            item = MapDone(start.attempt, start.token, 0, 0, 0, {})
        self.leader.reported(session, [item], int(ran_s * 1e6) if start.kind in SECONDS else 0, self.now)


@pytest.mark.parametrize("maps", [8, 15, 16, 17, 40])
@pytest.mark.parametrize("reduces", [1, 4])
def test_one_of_four_workers_that_is_ten_times_slower_costs_little(maps: int, reduces: int) -> None:
    """It would hold the job for ten times as long as a task takes, twice."""
    without = TimedCluster(3).run_for(maps, reduces)
    with_slow = TimedCluster(4, pace=10).run_for(maps, reduces)
    assert with_slow < 1.15 * without, f"{with_slow:.1f} s, {without:.1f} s without it"


def test_the_next_job_finds_the_slow_worker_avoided() -> None:
    """Each job would learn it anew."""
    cluster = TimedCluster(4, pace=10)
    cluster.run_for(16, 4)
    assert [info for info in cluster.leader.health.reasons(cluster.now).values() if "overtook" in info], JOB
