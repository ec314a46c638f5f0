"""Placement of tasks that need several slots, extra memory or GPUs, without starvation."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.master.state.resources import slots_for
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.wait_reasons import wait_reason
from jobrunner.master.views.worker_status import explain_unsatisfiable
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import AttemptSize, Capacity, EndCause, ResourceRequest
from jobrunner.protocol.worker import Start
from jobrunner.support.ids import JobId, SessionId, job_id_from_number
from tests.support.masters.fake_cluster import JOB, FakeCluster, cluster  # noqa: F401

GIB = 1 << 30
OTHER = job_id_from_number(8)
WORKER = Capacity(4_000, 8 * GIB)


def start(cluster: FakeCluster, job: JobId = JOB, **more: object) -> None:  # noqa: F811
    cluster.submit(job=job, output=f"/{job}", **more)  # type: ignore[arg-type]
    for _ in range(3):
        cluster.tick()
        cluster.finish_all("setup")
    cluster.tick()
    cluster.tick()


def running(cluster: FakeCluster, job: JobId = JOB) -> list[tuple[SessionId, Start]]:  # noqa: F811
    return [(id, one) for id, one in cluster.running("map") if one.attempt.job == job]


def test_slot_count_follows_resource_request() -> None:
    """A slot is a share of its worker, so too few slots would let the worker run out of memory."""
    shape = 4, WORKER
    assert slots_for(ResourceRequest(), shape) == slots_for(ResourceRequest(1_000, 2 * GIB), shape) == 1
    assert (
        slots_for(ResourceRequest(milli_cpus=1_001), shape)
        == slots_for(ResourceRequest(memory_bytes=2 * GIB + 1), shape)
        == 2
    )
    assert slots_for(ResourceRequest(memory_bytes=8 * GIB), shape) == 4
    assert (
        slots_for(ResourceRequest(memory_bytes=8 * GIB + 1), shape)
        == slots_for(ResourceRequest(milli_gpus=1000), shape)
        == 0
    )
    assert slots_for(ResourceRequest(9_000, 99 * GIB), (4, Capacity())) == 1, "the worker's capacity is unknown"
    assert str(ResourceRequest(1_500, GIB // 2, 1000)) == "1.5 cpus, 0.5 GiB and 1 gpu"


def test_wide_tasks_do_not_oversubscribe_worker(cluster: FakeCluster) -> None:  # noqa: F811
    """Two tasks that each need 3 of 4 slots must not share a worker."""
    workers = [cluster.register(number, slots=4, capacity=WORKER) for number in range(2)]
    start(cluster, maps=4, resources=ResourceRequest(memory_bytes=5 * GIB))
    assert sorted(id for id, _ in running(cluster)) == workers
    assert {one.size for _, one in running(cluster)} == {AttemptSize(3, 5 * GIB)}
    assert cluster.state.assigned.slots.jobs == {JOB: 6}
    assert encode_state(decode_state(encode_state(cluster.state))) == encode_state(cluster.state)
    cluster.run()
    assert cluster.job == JobState.COMMITTED


def test_wide_task_is_not_starved_by_short_ones(cluster: FakeCluster) -> None:  # noqa: F811
    """Without a reservation, short tasks would take each freed slot and two would never be free at once."""
    cluster.register(0, slots=2, capacity=Capacity(2_000, 2 * GIB))
    start(cluster, maps=40, reduces=1)
    start(cluster, OTHER, maps=1, reduces=0, resources=ResourceRequest(milli_cpus=2_000))
    for _ in range(8):
        cluster.finish(*running(cluster)[0]) if running(cluster) else None
        cluster.tick()
        cluster.tick()
        if running(cluster, OTHER):
            break
    assert running(cluster, OTHER) and not running(cluster)


def test_other_tasks_run_while_one_waits_for_gpu(cluster: FakeCluster) -> None:  # noqa: F811
    """GPUs are scarce and their tasks are long."""
    with_gpus = cluster.register(0, slots=4, capacity=Capacity(4_000, 8 * GIB, 2))
    cluster.register(1, slots=4, capacity=WORKER)
    start(cluster, maps=3, reduces=1, resources=ResourceRequest(milli_gpus=1000))
    assert [id for id, _ in running(cluster)] == [with_gpus] * 2
    start(cluster, OTHER, maps=9, reduces=1)
    assert len(running(cluster, OTHER)) >= 4
    cluster.run()
    assert cluster.job == JobState.COMMITTED and cluster.state.jobs[OTHER].state == JobState.COMMITTED


def test_out_of_memory_task_is_retried_with_double_memory(cluster: FakeCluster) -> None:  # noqa: F811
    """A partition's size is often unknown in advance, so only a failure with a whole worker is charged."""
    cluster.register(0, slots=4, capacity=WORKER)
    start(cluster, maps=1, reduces=1, failures_max=4)
    seen = []
    while cluster.job == JobState.RUNNING:
        (session, one), *_ = running(cluster)
        seen.append((one.size.slots, one.size.memory_bytes // GIB, cluster.state.jobs[JOB].stages["map"].fault_count))  # type: ignore[index]
        assert one.needs_fresh_process == (len(seen) == 4)
        cluster.fail(session, one, EndCause.MEMORY)
        cluster.tick()
        cluster.tick()
    assert seen == [(1, 0, 0), (2, 4, 0), (4, 8, 0), (4, 8, 1)]
    assert cluster.job == JobState.FAILED


@pytest.mark.parametrize(("hungry", "last_gib"), [({0, 1}, 4), ({0}, 0)])
def test_stage_learns_from_two_tasks(hungry: set[int], last_gib: int, cluster: FakeCluster) -> None:  # noqa: F811
    """One large task says nothing about the others, even if it has to grow twice."""
    cluster.register(0, slots=4, capacity=WORKER)
    start(cluster, maps=40, reduces=1)
    needed_gib = {partition: 8 if partition == 0 else 4 for partition in hungry}
    given_gib = {}
    while 39 not in given_gib:
        for session, one in running(cluster):
            partition = one.attempt.partition
            given_gib[partition] = one.size.memory_bytes // GIB
            if given_gib[partition] < needed_gib.get(partition, 0):
                cluster.fail(session, one, EndCause.MEMORY)
        cluster.finish_all("map")
        cluster.tick()
    assert given_gib[39] == last_gib


def test_job_that_fits_no_worker_reports_it(cluster: FakeCluster) -> None:  # noqa: F811
    """It would otherwise wait forever while appearing to be next."""
    resources = ResourceRequest(memory_bytes=64 * GIB)
    assert explain_unsatisfiable(cluster.state, resources) == "", "there are no workers yet"
    cluster.register(0, slots=4, capacity=WORKER)
    start(cluster, resources=resources)
    reason = wait_reason(cluster.state, cluster.state.jobs[JOB])
    assert reason is not None and reason.text == "a worker with 64 GiB for each task"
    assert reason.behind == "the workers have 4 cpus and 8 GiB"
    assert (
        explain_unsatisfiable(cluster.state, resources)
        == "each task needs 64 GiB, but the workers have 4 cpus and 8 GiB"
    )
    cluster.register(1, slots=1, capacity=Capacity(1_000, 64 * GIB))
    assert explain_unsatisfiable(cluster.state, resources) == ""
    cluster.run()
    assert cluster.job == JobState.COMMITTED


NEEDS = st.builds(
    ResourceRequest,
    st.sampled_from([0, 1_000, 2_500]),
    st.sampled_from([0, GIB, 3 * GIB, 8 * GIB]),
    st.sampled_from([0, 0, 500, 1000, 2000]),
)
SHAPES = st.tuples(st.integers(1, 4), st.integers(0, 2))


@given(st.lists(SHAPES, min_size=1, max_size=3), st.lists(st.tuples(NEEDS, st.integers(1, 5)), min_size=1, max_size=4))
def test_no_worker_is_oversubscribed_and_every_job_finishes(
    shapes: list[tuple[int, int]], jobs: list[tuple[ResourceRequest, int]]
) -> None:
    """This must hold for any mix of resource requests. `propose` checks the slots after each entry."""
    cluster = FakeCluster()  # noqa: F811
    cluster.register(99, slots=4, capacity=Capacity(4_000, 8 * GIB, 2))
    for number, (slots, gpus) in enumerate(shapes):
        cluster.register(number, slots=slots, capacity=Capacity(1_000 * slots, 2 * GIB * slots, gpus))

    ids = [job_id_from_number(number + 1) for number in range(len(jobs))]
    for id, (resources, maps) in zip(ids, jobs, strict=True):
        cluster.submit(job=id, output=f"/{id}", maps=maps, reduces=1, resources=resources)

    for _ in range(400):
        cluster.tick()
        for id, session in cluster.state.sessions.live.items():
            assert cluster.state.assigned.milli_gpus.get(id, 0) <= 1000 * session.capacity.gpus
            sized = [
                one.size.slots for one in cluster.state.assigned.by_session[id].values() if one.size != AttemptSize()
            ]
            assert sum(sized) <= session.slots

        for stage in ("setup", "map", "reduce", "publish", "cleanup"):
            for one in cluster.running(stage)[:2]:
                cluster.finish(*one)
        if not cluster.state.active:
            break

    assert {cluster.state.jobs[id].state for id in ids if id in cluster.state.jobs} <= {JobState.COMMITTED}
    assert not cluster.state.active
