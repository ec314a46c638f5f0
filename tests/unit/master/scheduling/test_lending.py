"""Attempts that wait for lost input keep running, and lend their slots to the tasks that recompute it."""

import msgspec
import pytest

from jobrunner.master.state.commands import DrainWorkers, EndSession
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import Capacity, EndCause, ResourceRequest
from jobrunner.protocol.worker import Verdict
from jobrunner.support.ids import AttemptId, SessionId, job_id_from_number
from tests.support.masters.fake_cluster import JOB, MAP, REDUCE, FakeCluster, finish_maps, start_job, waiting_for

OTHER = job_id_from_number(8)


def lose(cluster: FakeCluster, session: SessionId) -> None:
    del cluster.held[session]
    cluster.propose(EndSession(session, "gone"))
    settle(cluster)


def settle(cluster: FakeCluster) -> None:
    for _ in range(3):
        cluster.tick()


def reduce_ends(cluster: FakeCluster) -> dict[str, int]:
    return cluster.state.jobs[JOB].stages[REDUCE].ends


@pytest.mark.parametrize("slots_max", [0, 2])
def test_maps_rerun_in_the_only_slot_while_its_reducer_waits(slots_max: int) -> None:
    cluster = FakeCluster()
    first, second = cluster.register(0, slots=1), cluster.register(1, slots=1)
    cluster.submit(maps=4, reduces=2)
    job = cluster.state.jobs[JOB]
    job.submit = msgspec.structs.replace(job.submit, slots_max=slots_max)
    cluster.run_stage("setup")
    cluster.run_stage("map")
    (waiter,) = cluster.held[second].values()
    lose(cluster, first)
    assert "1 running, waiting for 2 of the outputs of map to be recomputed" in str(waiting_for(cluster.state, job))
    for _ in range(2):
        assert [session for session, _ in cluster.running("map")] == [second]
        cluster.finish_all("map")
        settle(cluster)
    assert cluster.finish(second, waiter) is Verdict.WON
    assert EndCause.LOST_INPUT not in reduce_ends(cluster)


def test_reducer_that_has_all_its_input_lends_nothing() -> None:
    cluster = FakeCluster()
    first, second = start_job(cluster, maps=4, reduces=4)
    finish_maps(cluster)
    cluster.ready.add(next(iter(cluster.held[second])))
    lose(cluster, first)
    assert len(cluster.running("map")) == 1


def test_other_jobs_do_not_get_the_lent_slots() -> None:
    """Their tasks could run for hours, while the reducers have all that they need."""
    cluster = FakeCluster()
    first, _ = start_job(cluster, maps=4, reduces=4)
    finish_maps(cluster)
    cluster.submit(maps=9, job=OTHER, output="/other")
    cluster.run_stage("setup")
    lose(cluster, first)
    cluster.finish(*cluster.running("map")[0])
    settle(cluster)
    assert [start.attempt.job for _, start in cluster.running("map")] == [JOB]


def test_reducers_start_once_all_lost_maps_are_running() -> None:
    cluster = FakeCluster()
    first, _ = start_job(cluster, maps=4, reduces=4)
    finish_maps(cluster)
    lose(cluster, first)
    third = cluster.register(2)
    settle(cluster)
    assert [start.attempt.stage for start in cluster.held[third].values()] == [REDUCE, REDUCE]
    assert not cluster.state.jobs[JOB].stages[MAP].complete


def test_reducer_with_a_gpu_is_restarted_because_its_maps_need_that_too() -> None:
    cluster = FakeCluster()
    first, _ = (cluster.register(number, capacity=Capacity(gpus=1)) for number in range(2))
    cluster.submit(maps=2, reduces=2, resources=ResourceRequest(milli_gpus=1000))
    cluster.run_stage("setup")
    cluster.run_stage("map")
    lose(cluster, first)
    assert reduce_ends(cluster)[EndCause.LOST_INPUT] == 1
    assert cluster.running("map") and not cluster.running("reduce")
    cluster.run()
    assert cluster.job is JobState.COMMITTED


def test_reducers_give_up_their_slots_if_the_lost_maps_need_a_gpu() -> None:
    cluster = FakeCluster()
    first, _ = (cluster.register(number, capacity=Capacity(gpus=1)) for number in range(2))
    cluster.submit(maps=2, reduces=4, map_resources=ResourceRequest(milli_gpus=1000))
    cluster.run_stage("setup")
    cluster.run_stage("map")
    cluster.tick()
    assert len(cluster.running("reduce")) == 4, "they need no GPU"
    lose(cluster, first)
    assert cluster.running("map") and not cluster.running("reduce")
    cluster.run()
    assert cluster.job is JobState.COMMITTED


def test_waiting_reducer_does_not_hold_up_a_drain() -> None:
    cluster = FakeCluster()
    first, second = start_job(cluster, maps=4, reduces=4)
    finish_maps(cluster)
    cluster.propose(DrainWorkers([second], True, ""))
    lose(cluster, first)
    assert not cluster.held[second]


def test_waiting_reducers_start_again_if_a_map_gives_other_output() -> None:
    cluster = FakeCluster()
    first, _ = start_job(cluster, maps=4, reduces=4)
    finish_maps(cluster)
    lose(cluster, first)
    cluster.finish(*cluster.running("map")[0], digest=99)
    assert reduce_ends(cluster)[EndCause.LOST_INPUT] == 2


def test_borrowers_may_outlast_the_attempts_that_lent_their_slots() -> None:
    cluster = FakeCluster()
    first, _ = (cluster.register(number, slots=32) for number in range(2))
    cluster.submit(maps=128, reduces=64)
    cluster.run_stage("setup")
    cluster.run_stage("map")
    lose(cluster, first)
    assert len(cluster.running("map")) == 32
    cluster.finish(*cluster.running("map")[0], digest=99)
    settle(cluster)
    assert len(cluster.running("map")) == 32 and not cluster.running("reduce")
    cluster.run()
    assert cluster.job is JobState.COMMITTED


def test_silent_worker_is_no_broken_link() -> None:
    """Otherwise the first readers that find a dead worker would lose their blocks, and be barred from the job."""
    cluster = FakeCluster()
    first, second = start_job(cluster, maps=4, reduces=4)
    finish_maps(cluster)
    reader = next(iter(cluster.held[second].values())).attempt
    maps = cluster.state.jobs[JOB].stages[MAP]
    lost = [AttemptId(JOB, MAP, partition, 0) for partition in maps.outputs_at(first)]
    for _ in range(2):
        cluster.heartbeat(second)
        assert not cluster.leader.is_link_broken(cluster.state, reader, lost)
    cluster.heartbeat(first)
    assert cluster.leader.is_link_broken(cluster.state, reader, lost)


def test_borrower_of_the_whole_worker_alone_is_blamed_for_its_loss() -> None:
    cluster = FakeCluster()
    first, second = cluster.register(0, slots=1), cluster.register(1, slots=1)
    cluster.submit(maps=4, reduces=2)
    cluster.run_stage("setup")
    cluster.run_stage("map")
    (waiter,) = cluster.held[second].values()
    lose(cluster, first)
    ((_, borrower),) = cluster.running("map")
    lose(cluster, second)
    job = cluster.state.jobs[JOB]
    assert job.losses_of(job.stages[MAP], borrower.attempt.partition)
    assert not job.losses_of(job.stages[REDUCE], waiter.attempt.partition)
