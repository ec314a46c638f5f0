"""The scaling rules together with the masters' real state and scheduler, on a model of Ray."""

import random
from collections import Counter
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from jobrunner.cluster.ray.nodes import LabelConstraint, PendingRequest, RayBundle, RayNode, RayView, combined, in_group
from jobrunner.cluster.ray.placement import CallerGroup
from jobrunner.cluster.ray.pool import PoolLimits, PoolWorker, ResourceGrant, SlotReservation, WorkerPool
from jobrunner.master.state.commands import DrainWorkers, EndSession, Prioritize, ResizeWorkers
from jobrunner.master.views.demand import slot_demand
from jobrunner.protocol.client import JobState
from jobrunner.protocol.cluster import ScaleWorkers
from jobrunner.protocol.values import Capacity, DenialKind, EndCause, Priority, ReservedSlot, ResourceRequest, TaskKind
from jobrunner.protocol.worker import AttemptFailure, Denial
from jobrunner.support.ids import SessionId, job_id_from_number
from tests.support.masters.fake_cluster import JOB, FakeCluster
from tests.support.masters.stage_graphs import ONE_TO_ONE, stage
from tests.support.masters.step_cluster import Chain

GIB = 1 << 30
ON_GPU = ResourceRequest(milli_gpus=500)


class ElasticCluster:
    def __init__(self, seed: int = 0, **limits: int) -> None:
        self.masters = FakeCluster()
        self.pool = WorkerPool(PoolLimits(**limits))
        self.nodes = {name: RayNode({"CPU": 3, "memory": 8 * GIB, "GPU": name != "a"}) for name in "abc"}
        self.sessions: dict[PoolWorker, SessionId] = {}
        self.random = random.Random(seed)
        self.packs = False  # Whether Ray fills the first node first, instead of choosing any.
        self.has_autoscaler = False
        self.tenants: list[PendingRequest] = []  # What other tenants wait for. A test removes a request to serve it.
        self.taken: set[str] = set()  # Nodes that other tenants fill.
        self._unreserved: set[PoolWorker] = set()  # Workers whose tasks have outlived a reservation.
        self._now = 0.0

    def reserved(self, node: str | None = None) -> Counter[str]:
        total = Counter[str]()
        for worker in self.pool.workers:
            for reservation in worker.reservations if node in (None, worker.grant.node) else ():
                total.update(self.pool.limits.resources(reservation.request))
        return total

    def view(self) -> RayView:
        nodes = {}
        for name, node in self.nodes.items():
            free = {} if name in self.taken else combined(node.total, self.reserved(name), sign=-1)
            nodes[name] = replace(node, free=free)
        return RayView(nodes, self.tenants, has_autoscaler=self.has_autoscaler)

    def lose(self, member: PoolWorker | SlotReservation) -> None:
        self._unreserved.update(worker for worker in self.pool.workers if member in worker.reservations)
        self.pool.lost(member)

    def work(self, seconds: int, is_sick: Callable[[PoolWorker], bool] = lambda worker: False) -> None:
        """Let tasks of one second run. Those in the slots of sick workers fail."""
        for _ in range(seconds):
            for worker, session in self.sessions.items():
                for start in list(self.masters.held[session].values()):
                    if is_sick(worker) and start.kind is TaskKind.MAP:
                        self.masters.fail(session, start, EndCause.STORAGE)
                    else:
                        self.masters.finish(session, start)
            # The leader refills slots long before the scaler looks again.
            self.masters.tick()
            self.masters.tick()
            self.step()

    def step(self, count: int = 1) -> None:
        """Let so many seconds pass. The leader also assigns tasks between the scaler's look and its decision."""
        for _ in range(count):
            self._now += 1
            self.masters.now = self._now
            scaling = ScaleWorkers(self.pool.resizes(), 9, [], self.pool.refused)
            self.masters.leader.on_scaling(scaling, self._now)
            self.masters.propose(ResizeWorkers(scaling.slots))
            demand = slot_demand(self.masters.state, self.masters.leader, now=self._now, now_ms=1 << 40)
            self.masters.tick()
            self.pool.observe(demand, self._now)
            self._grant()
            self.pool.adjust(demand, self.view(), self._now)
            self._update_sessions()
            self.masters.tick()
            self.masters.finish_all("setup")
            self._check()

    def _grant(self) -> None:
        for reservation in list(self.pool.pending):
            bundle = self.pool.bundle(reservation.request)
            with_room = [name for name, node in self.view().nodes.items() if node.has_room_for(bundle)]
            allowed = [
                name for name in with_room if reservation.node in ("", name) and name not in reservation.excluded_nodes
            ]
            name = min(allowed, default="") if self.packs else self.random.choice(list(self.nodes))
            if name in allowed:
                gpus = (self._free_gpu(name),) if reservation.request.milli_gpus else ()
                self.pool.granted(reservation, ResourceGrant(name, gpus), self._now)

    def _free_gpu(self, node: str) -> str:
        used = Counter[ResourceGrant]()
        for worker in self.pool.workers:
            used[worker.grant] += worker.request.milli_gpus * len(worker.reservations)
        return next(gpu for gpu in "012" if used[ResourceGrant(node, (gpu,))] < 1000)

    def _update_sessions(self) -> None:
        for worker in [worker for worker in self.sessions if worker not in self.pool.workers]:
            session = self.sessions.pop(worker)
            self.masters.propose(EndSession(session, "stopped"))
            # Unlike real workers, these reuse their directories.
            self.masters.state.sessions.lost.clear()
            self.masters.state.sessions.draining.pop(f"dir{worker.number}", None)
            del self.masters.held[session]
        for worker in self.pool.workers:
            if worker not in self.sessions:
                slot = ReservedSlot(
                    worker.request, worker.request.memory_bytes or GIB, retry_bytes_max=3 * GIB, place=worker.place
                )
                capacity = Capacity(gpus=len(worker.grant.gpus), reserved=slot)
                self.sessions[worker] = self.masters.register(worker.number, slots=0, capacity=capacity)
            if worker.is_leaving:
                self.masters.propose(DrainWorkers([self.sessions[worker]], True, "notice"))

    def _check(self) -> None:
        state = self.masters.state
        for worker, session in self.sessions.items():
            if worker in self._unreserved and state.sessions.live[session].slots > len(worker.reservations):
                continue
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
                self.lose(self.random.choice(self.pool.members()))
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


def test_stage_that_has_learned_its_memory_gets_larger_reservations() -> None:
    cluster = ElasticCluster()
    cluster.masters.submit(maps=40, reduces=0)
    cluster.step(20)
    for session, start in cluster.masters.running("map")[:2]:
        cluster.masters.fail(session, start, cause=EndCause.MEMORY)

    limits = {}
    for _ in range(40):
        cluster.step(15)
        limits |= {start.attempt.partition: start.size.memory_bytes for _, start in cluster.masters.running("map")}
        cluster.masters.finish_all("map")
    assert (limits[2], limits[39]) == (GIB, 2 * GIB)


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


def test_first_worker_starts_before_most_reservations() -> None:
    cluster = ElasticCluster()
    cluster.packs = True
    cluster.masters.submit(maps=1000)
    cluster.step(2)
    assert (len(cluster.pool.workers), cluster.reserved()["CPU"], cluster.pool.pending) == (1, 2, [])
    cluster.step(2)
    assert cluster.reserved()["CPU"] == 9


def test_lost_reservation_costs_one_slot_and_no_work() -> None:
    cluster = started(nodes="a", maps=20, reduces=1)
    cluster.work(2)
    [worker] = cluster.pool.workers
    cluster.taken.add("a")
    cluster.lose(worker.reservations[0])
    cluster.work(4)
    assert len(cluster.masters.running("map")) <= worker.slots == 2

    cluster.run_until_idle()
    assert cluster.masters.state.jobs[JOB].stages["map"].ends == {EndCause.DONE: 20}


def test_step_runs_only_on_nodes_with_its_labels() -> None:
    cluster = ElasticCluster()
    cluster.nodes["c"] = replace(cluster.nodes["c"], labels={"kind": "A10G"})
    cluster.masters.submit(maps=9, reduces=9, map_resources=ResourceRequest(labels=(("kind", "in(T4, A10G)"),)))
    cluster.step(20)
    assert cluster.reserved()["CPU"] == cluster.reserved("c")["CPU"] == 3


def test_placement_groups_are_counted_once() -> None:
    group = "f" * 36
    node = RayNode({"CPU": 3, **in_group({"CPU": 2}, group), **in_group({"CPU": 2}, f"0_{group}")})
    assert node.outside_groups()["CPU"] == 1


# --- sick places -----------------------------------------------------------------------------------------------------


def started(
    *, nodes: str, maps: int, reduces: int = 0, request: ResourceRequest = ResourceRequest(), **limits: int
) -> ElasticCluster:
    """Return a cluster whose job has begun, with one node for each letter. The job fails at a task's second failure."""
    cluster = ElasticCluster(**limits)
    cluster.packs = True
    cluster.nodes = {name: RayNode({"CPU": 3, "GPU": 2, "memory": 8 * GIB}) for name in nodes}
    cluster.masters.submit(maps=maps, reduces=reduces, map_resources=request, failures_max=2)
    cluster.step(8)
    return cluster


@pytest.mark.parametrize("limits", [{}, {"slots": 1}, {"workers_max": 1}, {"workers_max": 2, "slots": 1}])
@pytest.mark.parametrize("resources", [ResourceRequest(), ON_GPU])
@pytest.mark.parametrize("maps", [1, 20])
def test_job_leaves_the_sick_node_that_ray_prefers(maps: int, resources: ResourceRequest, limits: dict) -> None:
    cluster = started(nodes="ab", maps=maps, request=resources, **limits)
    cluster.work(45, is_sick=lambda worker: worker.grant.node == "a")
    assert cluster.masters.job is JobState.COMMITTED


@pytest.mark.parametrize("milli_gpus", [500, 1000])
def test_single_task_leaves_the_bad_gpu_that_ray_prefers(milli_gpus: int) -> None:
    cluster = started(nodes="a", maps=1, request=ResourceRequest(milli_gpus=milli_gpus))
    cluster.work(20, is_sick=lambda worker: worker.grant.gpus == ("0",))
    assert cluster.masters.job is JobState.COMMITTED


def test_bug_fails_the_job_at_once_if_there_is_no_other_place() -> None:
    cluster = started(nodes="a", maps=1)
    cluster.work(4, is_sick=lambda worker: True)
    assert cluster.masters.job is JobState.FAILED


@pytest.mark.parametrize(("nodes", "has_autoscaler"), [("ab", False), ("a", True)])
def test_bug_fails_the_job_once_ray_has_failed_to_provide_another_place(nodes: str, has_autoscaler: bool) -> None:
    cluster = started(nodes=nodes, maps=1)
    cluster.taken.add("b")
    cluster.has_autoscaler = has_autoscaler
    cluster.work(28, is_sick=lambda worker: True)
    assert [reservation.excluded_nodes for reservation in cluster.pool.pending] == [{"a"}]
    cluster.work(12, is_sick=lambda worker: True)
    assert cluster.masters.job is JobState.FAILED


@pytest.mark.parametrize(("unmounted", "state"), [("a", JobState.COMMITTED), ("abcd", JobState.FAILED)])
def test_job_leaves_a_node_that_lacks_its_output(unmounted: str, state: JobState) -> None:
    cluster = started(nodes="abcd", maps=2)
    denials = (Denial(0, DenialKind.DEFINITE, "not mounted"),)
    cluster.taken.add("d")
    for _ in range(60):
        for worker, session in cluster.sessions.items():
            held = cluster.masters.held[session]
            while held and worker.grant.node in unmounted:
                token, start = held.popitem()
                cluster.masters.report(
                    session, AttemptFailure(start.attempt, token, EndCause.NO_ACCESS, "", denials=denials)
                )
        cluster.work(1)
    assert cluster.masters.job is state


# --- leases ----------------------------------------------------------------------------------------------------------

ONE_CPU = RayBundle({"CPU": 1})


@pytest.mark.parametrize(
    ("waiting", "kept"),
    [
        (PendingRequest([ONE_CPU]), 5),
        (PendingRequest([RayBundle({"CPU": 3, "GPU": 1})]), 3),
        (PendingRequest([ONE_CPU], count=1000), 3),
        (PendingRequest([ONE_CPU] * 6), 0),
        (PendingRequest([ONE_CPU], count=64, owner="peer", held_slots=2), 4),
        (PendingRequest([ONE_CPU], count=64, owner="peer", held_slots=5), 6),
        # None of these could use our slots.
        (PendingRequest([ONE_CPU] * 3, needs_separate_nodes=True), 6),
        (PendingRequest([RayBundle({"CPU": 4})]), 6),
        (PendingRequest([RayBundle({"GPU": 1})], count=9), 6),
        (PendingRequest([RayBundle({"CPU": 1}, frozenset([LabelConstraint.parse("zone", "z")]))]), 6),
    ],
)
def test_waiting_tenant_gets_its_share_between_tasks(waiting: PendingRequest, kept: int) -> None:
    cluster = started(nodes="ab", maps=500)
    cluster.tenants = [waiting]
    cluster.step(5)
    assert cluster.reserved()["CPU"] == len(cluster.masters.running("map")) == 6

    cluster.work(4)
    assert cluster.reserved()["CPU"] == kept
    assert bool(cluster.pool.pending) == (kept == 6)

    cluster.tenants = []
    cluster.work(8)
    assert cluster.reserved()["CPU"] == 6
    assert list(cluster.masters.state.jobs[JOB].stages["map"].ends) == [EndCause.DONE]


def test_job_that_returns_its_last_slot_keeps_its_work_and_asks_again() -> None:
    cluster = started(nodes="a", maps=40, reduces=1)
    cluster.tenants = [PendingRequest([ONE_CPU] * 3)]
    cluster.work(8)
    assert not cluster.reserved()

    cluster.work(150)
    assert cluster.masters.job is JobState.COMMITTED
    assert cluster.masters.state.jobs[JOB].stages["map"].started == 40


def test_tenant_does_not_wait_for_the_worker_with_the_longest_tasks() -> None:
    cluster = started(nodes="ab", maps=500)
    cluster.tenants = [PendingRequest([ONE_CPU])]
    [quick] = [session for worker, session in cluster.sessions.items() if worker.grant.node == "b"]
    for _ in range(16):
        for start in list(cluster.masters.held[quick].values()):
            cluster.masters.finish(quick, start)
        cluster.masters.tick()
        cluster.step()
    assert cluster.reserved("b")["CPU"] == 2


@pytest.mark.parametrize(("priority", "slots"), [(Priority.VERY_HIGH, 5), (Priority.NORMAL, 3), (Priority.LOW, 1)])
def test_jobs_with_different_requests_share_by_priority(priority: Priority, slots: int) -> None:
    cluster = started(nodes="ab", maps=1000)
    second = job_id_from_number(8)
    request = ResourceRequest(memory_bytes=GIB)
    cluster.masters.submit(job=second, output="/second", maps=1000, resources=request)
    cluster.masters.propose(Prioritize(second, priority))
    cluster.work(25)

    for _ in range(30):
        cluster.work(1)
        assert (cluster.pool.held_slots(request), cluster.reserved()["CPU"]) == (slots, 6)


def test_job_of_the_lowest_priority_gets_a_slot_by_aging() -> None:
    cluster = started(nodes="a", maps=1000, aging_s=20)
    second = job_id_from_number(8)
    cluster.masters.submit(job=second, output="/second", maps=1, reduces=0, resources=ON_GPU)
    cluster.masters.propose(Prioritize(second, Priority.VERY_LOW))
    for state in (JobState.RUNNING, JobState.COMMITTED):
        cluster.work(19)
        assert cluster.masters.state.jobs[second].state is state


@pytest.mark.parametrize(
    ("bundles", "caller", "slot", "fits"),
    [([2], 2, 1, False), ([2], 1, 1, True), ([1, 2], 1, 2, True), ([2, 1], 2, 2, False), ([1], 0, 1, True)],
)
def test_slot_must_fit_beside_the_caller(bundles: list[int], caller: int, slot: int, *, fits: bool) -> None:
    held = {"CPU": caller} if caller else {}
    group = CallerGroup("id", [{"CPU": cpus} for cpus in bundles], captures_children=True, caller_resources=held)
    assert group.fits_beside_caller({"CPU": slot}) == fits


def run_decoder_and_model(request: ResourceRequest, node: dict[str, float], **limits: int) -> tuple[int, bool]:
    """Return how many slots the model has been given in all, and whether it began before the decoder had finished."""
    cluster = ElasticCluster(**limits)
    cluster.packs = True
    cluster.nodes = {"a": RayNode(node)}
    masters = cluster.masters = Chain(
        [
            stage("decode", 24),
            replace(stage("score", 24, ("decode", ONE_TO_ONE), output="main"), resources=request, is_expensive=True),
        ],
        workers=0,
    )
    slots = set[SlotReservation]()
    has_overlapped = False
    for second in range(400):
        cluster.step()
        for worker, session in cluster.sessions.items():
            if worker.request == request:
                slots.update(worker.reservations[: len(masters.held[session])])
        has_overlapped |= bool(masters.table("score").started and not masters.table("decode").complete)
        masters.end("score")
        # The model is faster, so its slots are often idle.
        if second % 5 == 0:
            masters.end("decode")
        if masters.state.jobs[JOB].all_sealed():
            return len(slots), has_overlapped
    pytest.fail(f"the job is {masters.job}, with {cluster.pool.members()}")


@pytest.mark.parametrize(
    ("request_", "node", "limits", "outcome"),
    [
        (ResourceRequest(milli_cpus=2_000, milli_gpus=1_000), {"CPU": 2, "GPU": 1}, {}, (1, False)),
        (ResourceRequest(milli_gpus=1_000), {"CPU": 3, "GPU": 1}, {}, (1, True)),
        (ResourceRequest(milli_gpus=500), {"CPU": 3, "GPU": 1}, {}, (2, True)),
        (ResourceRequest(milli_gpus=500), {"CPU": 2, "GPU": 1}, {}, (2, False)),
        (ResourceRequest(milli_cpus=2_000), {"CPU": 3}, {}, (1, False)),
        (ResourceRequest(milli_gpus=1_000), {"CPU": 3, "GPU": 1}, {"workers_max": 1, "slots": 1}, (1, False)),
    ],
)
def test_model_overlaps_only_if_it_can_keep_its_slots(
    request_: ResourceRequest, node: dict[str, float], limits: dict[str, int], outcome: tuple[int, bool]
) -> None:
    assert run_decoder_and_model(request_, node, **limits) == outcome
