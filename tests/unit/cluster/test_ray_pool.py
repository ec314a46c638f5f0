"""The scaling rules together with the masters' real state and scheduler, on a model of Ray."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from jobrunner.cluster.ray.pool import PoolLimits, PoolWorker, RayNode, ResourceGrant, WorkerPool
from jobrunner.master.state.commands import DrainWorkers, EndSession, ResizeWorkers
from jobrunner.master.views.demand import slot_demand
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import Capacity, EndCause, ReservedSlot, ResourceRequest, TaskKind
from jobrunner.support.ids import SessionId
from tests.support.masters.fake_cluster import JOB, FakeCluster

GIB = 1 << 30
ON_GPU = ResourceRequest(milli_gpus=500)


class ElasticCluster:
    def __init__(self, seed: int = 0, **limits: int) -> None:
        self.masters = FakeCluster()
        self.pool = WorkerPool(PoolLimits(**limits))
        self.nodes = {name: RayNode({"CPU": 3, "memory": 8 * GIB, "GPU": name != "a"}) for name in "abc"}
        self.sessions: dict[PoolWorker, SessionId] = {}
        self.random = random.Random(seed)
        self._now = 0.0

    def reserved(self, node: str | None = None) -> Counter[str]:
        total = Counter[str]()
        for worker in self.pool.workers:
            for reservation in worker.reservations if node in (None, worker.grant.node) else ():
                total.update(self.pool.limits.bundle(reservation.request))
        return total

    def step(self, count: int = 1) -> None:
        """Let so many seconds pass. The leader also assigns tasks between the scaler's look and its decision."""
        for _ in range(count):
            self._now += 1
            self.masters.propose(ResizeWorkers(self.pool.resizes()))
            demand = slot_demand(self.masters.state, now_ms=1 << 40)
            self.masters.tick()
            self.pool.observe(demand, self._now)
            self._grant()
            self.pool.adjust(demand, self.nodes, self._now)
            self._update_sessions()
            self.masters.tick()
            self.masters.finish_all("setup")
            self._check()

    def _grant(self) -> None:
        for reservation in list(self.pool.pending):
            name = reservation.node or self.random.choice(list(self.nodes))
            needed = self.reserved(name) + Counter(self.pool.limits.bundle(reservation.request))
            if needed <= Counter(self.nodes[name].total) and self.nodes[name].removal_in_s is None:
                gpus = ("0",) if reservation.request.milli_gpus else ()
                self.pool.granted(reservation, ResourceGrant(name, gpus), self._now)

    def _update_sessions(self) -> None:
        for worker in [worker for worker in self.sessions if worker not in self.pool.workers]:
            session = self.sessions.pop(worker)
            self.masters.propose(EndSession(session, "stopped"))
            self.masters.state.sessions.lost.clear()  # Unlike real workers, these reuse their directories.
            self.masters.state.sessions.draining.pop(f"dir{worker.number}", None)
            del self.masters.held[session]
        for worker in self.pool.workers:
            if worker not in self.sessions:
                slot = ReservedSlot(worker.request, worker.request.memory_bytes or GIB, retry_bytes_max=3 * GIB)
                capacity = Capacity(gpus=len(worker.grant.gpus), reserved=slot)
                self.sessions[worker] = self.masters.register(worker.number, slots=0, capacity=capacity)
            if worker.is_leaving:
                self.masters.propose(DrainWorkers([self.sessions[worker]], True, "notice"))

    def _check(self) -> None:
        state = self.masters.state
        for worker, session in self.sessions.items():
            assert state.sessions.live[session].slots <= len(worker.reservations) <= (self.pool.limits.slots or 3)
            for attempt in state.assigned.by_session[session].values():
                if attempt.kind in (TaskKind.MAP, TaskKind.REDUCE):
                    assert worker.reservations and attempt.size.milli_gpus == worker.request.milli_gpus
        nodes = {worker.grant.node for worker in self.pool.workers if worker.reservations and not worker.is_leaving}
        assert len(nodes) <= (self.pool.limits.workers_max or 3)

    def run_until_idle(self, *, losses: int = 0) -> None:
        for _ in range(300):
            self.step()
            if not self.masters.state.active and not self.pool.members():
                return
            for session, starts in self.masters.held.items():
                for start in list(starts.values()):
                    if self.random.random() < 0.3 and not self.masters.waits(start):
                        self.masters.finish(session, start)
            if losses and self.pool.workers and self.random.random() < 0.15:
                losses -= 1
                self.pool.lost(self.random.choice(self.pool.members()))
        pytest.fail(f"the job is {self.masters.job}, with {self.pool.members()}")


@pytest.mark.parametrize("losses", [0, 3])
@pytest.mark.parametrize("limits", [{}, {"workers_max": 1}, {"workers_max": 2, "slots": 2}, {"idle_s": 0}])
@pytest.mark.parametrize("maps", [ON_GPU, ResourceRequest()])
@pytest.mark.ci_cases("maps0-*-3", "maps1-*-0")
def test_tasks_run_in_reservations_and_all_are_returned(maps: ResourceRequest, limits: dict, losses: int) -> None:
    for seed in range(4):
        cluster = ElasticCluster(seed, **limits)
        cluster.masters.submit(maps=9, reduces=12, map_resources=maps)
        cluster.run_until_idle(losses=losses)
        assert cluster.masters.job is JobState.COMMITTED
        assert losses or cluster.masters.state.jobs[JOB].stages["map"].ends[EndCause.DONE] == 9


def test_workers_with_map_output_give_back_their_cpus_and_gpus() -> None:
    cluster = ElasticCluster()
    cluster.masters.submit(maps=4, reduces=1, map_resources=ON_GPU)
    cluster.step(20)
    assert cluster.reserved() == {"CPU": 4, "GPU": 2}
    cluster.masters.finish_all("map")
    cluster.step(20)
    assert cluster.reserved() == {"CPU": 1}
    assert len(cluster.pool.workers) == 3 and cluster.masters.running("reduce")


def test_task_that_runs_out_of_memory_gets_a_larger_reservation_up_to_a_limit() -> None:
    cluster = ElasticCluster()
    cluster.masters.submit(maps=1, reduces=0, failures_max=1)
    for reserved_gib, limit_gib in [(0, 1), (2, 2), (3, 3)]:
        cluster.step(15)
        [(session, start)] = cluster.masters.running("map")
        assert (cluster.reserved()["memory"], start.size.memory_bytes) == (reserved_gib * GIB, limit_gib * GIB)
        cluster.masters.fail(session, start, cause=EndCause.MEMORY)
    assert cluster.masters.job is JobState.FAILED


def test_worker_with_notice_is_replaced_at_once_and_stops_before_the_deadline() -> None:
    cluster = ElasticCluster(workers_max=1)
    cluster.masters.submit(maps=1, reduces=0)
    cluster.step(8)
    [first] = cluster.pool.workers
    for removal_in_s, is_there in [(30, True), (4, False)]:
        cluster.nodes[first.grant.node] = replace(cluster.nodes[first.grant.node], removal_in_s=removal_in_s)
        cluster.step(8)
        assert (first in cluster.pool.workers, cluster.reserved()["CPU"]) == (is_there, 1 + is_there)
    assert cluster.masters.running("map")


def test_pending_requests_are_bounded_so_that_ray_adds_no_useless_nodes() -> None:
    for limits, pending in [({}, 64), ({"workers_max": 2}, 2), ({"workers_max": 2, "slots": 4}, 8)]:
        cluster = ElasticCluster(**limits)
        cluster.nodes = {"head": RayNode({})}
        cluster.masters.submit(maps=1000)
        cluster.step(2)
        assert len(cluster.pool.pending) == pending
