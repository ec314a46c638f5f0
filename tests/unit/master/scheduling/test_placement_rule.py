"""Retries, speculation and copies follow one rule, whatever a task requests."""

import pytest
from msgspec.structs import replace

from jobrunner.master.state.commands import DrainWorkers
from jobrunner.master.views.avoidance import with_avoided_workers
from jobrunner.master.views.jobs import job_status
from jobrunner.protocol.client import WorkRetention
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import Capacity, EndCause, HostInfo, ResourceRequest
from jobrunner.support.ids import SessionId
from tests.support.masters.fake_cluster import JOB, MAP, FakeCluster, run_slowly

WORKER = Capacity(milli_cpus=2000, gpus=1)
ON_GPU = ResourceRequest(milli_gpus=1000)
# Each request fills a worker with so many slots.
for_each_request = pytest.mark.parametrize(
    ("resources", "slots"), [(ResourceRequest(), 1), (ON_GPU, 2), (ResourceRequest(milli_cpus=2000), 2)]
)


def settle(cluster: FakeCluster) -> None:
    for _ in range(6):
        cluster.tick()
        cluster.finish_all("setup")


def start(
    resources: ResourceRequest, slots: int, *, maps: int, workers: int = 2
) -> tuple[FakeCluster, list[SessionId]]:
    cluster = FakeCluster()
    sessions = [cluster.register(number, slots=slots, capacity=WORKER) for number in range(workers)]
    cluster.submit(maps=maps, reduces=1, resources=resources)
    settle(cluster)
    return cluster, sessions


def tasks_on(cluster: FakeCluster, session: SessionId) -> list[int]:
    return [start.attempt.partition for start in cluster.held[session].values()]


def end_task_on(cluster: FakeCluster, session: SessionId, *, fails: bool) -> int:
    [attempt] = cluster.held[session].values()
    if fails:
        cluster.fail(session, attempt, EndCause.STORAGE)
    else:
        cluster.finish(session, attempt)
    settle(cluster)
    return attempt.attempt.partition


def status_of(cluster: FakeCluster) -> JobStatus:
    status = job_status(cluster.state, cluster.state.jobs[JOB])
    rule = cluster.leader.placement_rule(cluster.state, cluster.now)
    return with_avoided_workers(cluster.state, status, rule, cluster.leader.health.reasons(cluster.now))


@for_each_request
def test_retry_waits_for_a_busy_worker_even_under_a_new_leader(resources: ResourceRequest, slots: int) -> None:
    cluster, (sick, healthy) = start(resources, slots, maps=2)
    failed = end_task_on(cluster, sick, fails=True)
    cluster.new_leader()
    settle(cluster)

    assert tasks_on(cluster, sick) == []
    [row] = status_of(cluster).excluded
    assert str(row) == f"worker 0 on h (w0) is avoided by map/{failed}, which failed there: boom"

    end_task_on(cluster, healthy, fails=False)
    assert tasks_on(cluster, healthy) == [failed]


@for_each_request
def test_waiting_retry_does_not_block_other_tasks(resources: ResourceRequest, slots: int) -> None:
    cluster, (first, _) = start(resources, slots, maps=3)
    end_task_on(cluster, first, fails=True)
    assert tasks_on(cluster, first) == [2]


@for_each_request
def test_wait_for_a_busy_worker_has_a_limit(resources: ResourceRequest, slots: int) -> None:
    cluster, (first, _) = start(resources, slots, maps=2)
    failed = end_task_on(cluster, first, fails=True)
    for cluster.now, tasks in [(599, []), (601, [failed])]:
        settle(cluster)
        assert tasks_on(cluster, first) == tasks


def test_retry_does_not_wait_for_a_worker_that_is_too_small() -> None:
    cluster, (only,) = start(ON_GPU, 2, maps=1, workers=1)
    cluster.register(1)
    end_task_on(cluster, only, fails=True)
    assert tasks_on(cluster, only) == [0]
    assert status_of(cluster).excluded == ()


@for_each_request
def test_retry_prefers_another_machine_to_another_worker(resources: ResourceRequest, slots: int) -> None:
    cluster, (sick, _, remote) = start(resources, slots, maps=1, workers=3)
    live = cluster.state.sessions.live
    live[remote] = replace(live[remote], host=HostInfo("other", "b", "n"))
    end_task_on(cluster, sick, fails=True)
    assert tasks_on(cluster, remote) == [0]


@for_each_request
def test_straggler_gets_a_second_attempt(resources: ResourceRequest, slots: int) -> None:
    cluster, (slow, fast) = start(resources, slots, maps=2)
    end_task_on(cluster, fast, fails=False)
    cluster.leader._stragglers.record_run_time(JOB, MAP, 0, 1_000)
    run_slowly(cluster, slow, 5_000)
    assert tasks_on(cluster, fast) == tasks_on(cluster, slow) == [0]


def test_avoided_worker_gets_the_tasks_that_fit_no_other() -> None:
    cluster = FakeCluster()
    with_gpu = cluster.register(0, capacity=WORKER)
    cluster.register(1)
    cluster.register(2)
    cluster.tick()
    cluster.leader.health.record_overtaken(with_gpu, "map/7", cluster.now)
    cluster.submit(maps=1, resources=ON_GPU)
    assert "is avoided: a speculative attempt" in str(status_of(cluster).excluded[0])

    settle(cluster)
    assert tasks_on(cluster, with_gpu) == [0]


@for_each_request
def test_output_is_copied_to_a_worker_whose_slots_are_all_busy(resources: ResourceRequest, slots: int) -> None:
    cluster, (leaving, busy) = start(resources, slots, maps=6)
    job = cluster.state.jobs[JOB]
    job.submit = replace(job.submit, keeps=WorkRetention.WORKERS)
    for _ in range(5):
        end_task_on(cluster, leaving, fails=False)
    cluster.propose(DrainWorkers([leaving], True, "notice"))

    for count in (2, 2, 1):
        settle(cluster)
        copies = [start for start in cluster.held[busy].values() if start.earlier]
        assert len(copies) == count
        for copy in copies:
            cluster.finish(busy, copy)
    assert job.stages[MAP].outputs == {busy: 5}
