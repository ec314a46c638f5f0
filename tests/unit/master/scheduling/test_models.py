"""A model that overlaps its decoder loads early, takes no slot from it, and always has its next task."""

import pytest
from msgspec.structs import replace

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.state.commands import LEVEL, PutChunk, RaiseLevel, Submit
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.protocol.client import SubmitJob
from jobrunner.protocol.values import Capacity, ResourceRequest
from jobrunner.support.ids import job_id_from_number
from tests.support.masters.fake_cluster import JOB, FakeCluster
from tests.support.masters.stage_graphs import ONE_TO_ONE, stage
from tests.support.masters.step_cluster import Chain

GPU = ResourceRequest(milli_gpus=1000)


class Inference(Chain):
    """Workers with two slots each, which run `decode`, `model` and `label`."""

    def __init__(self, gpus=(1,), *, tasks=40, request=GPU, level=LEVEL, slots_max=0):
        FakeCluster.__init__(self, level=level)
        self.output_bytes = 10
        self.sessions = [
            self.register(number, slots=2, capacity=Capacity(2_000, 2 << 30, count))
            for number, count in enumerate(gpus)
        ]
        stages = [
            stage("decode", tasks),
            replace(stage("model", tasks, ("decode", ONE_TO_ONE)), resources=request, is_expensive=True),
            stage("label", tasks, ("model", ONE_TO_ONE), output="main"),
        ]
        for data in (b"plan", b"code"):
            self.propose(PutChunk(blob_hash(data), 0, len(data), data))
        submit = SubmitJob(JOB, "top", "/out", blob_hash(b"plan"), blob_hash(b"code"), stages, 4, 1)
        self.propose(Submit(replace(submit, slots_max=slots_max)))
        self.run_stage("setup")

    def counts(self):
        """Return the attempts of the three stages, once the leader has nothing more to assign."""
        for _ in range(6):
            self.tick()
        return [len(self.running(name)) for name in ("decode", "model", "label")]

    def end_first(self, name):
        self.counts()
        session, start = self.running(name)[0]
        del self.held[session][start.token]
        self.report(session, self.result(start))

    def preloaded(self):
        self.counts()
        return [(self.sessions.index(session), preload.processes) for session, preload in self.preloads]


@pytest.mark.parametrize(
    ("options", "preloaded"),
    [
        ({"gpus": (0, 1, 2)}, [(1, 1), (2, 2)]),
        ({"gpus": (1,), "request": ResourceRequest(milli_gpus=250)}, [(0, 2)]),
        ({"gpus": (2, 2), "tasks": 3}, [(0, 2), (1, 1)]),
        ({"gpus": (2, 2), "slots_max": 1}, [(0, 1)]),
        ({"gpus": (0,), "tasks": 1, "request": ResourceRequest(memory_bytes=1 << 30)}, [(0, 1)]),
        ({"gpus": (0,), "request": ResourceRequest(memory_bytes=1 << 30)}, []),
        ({"level": 2}, []),
    ],
)
def test_model_is_preloaded_once_in_the_processes_that_will_get_tasks(options, preloaded):
    assert Inference(**options).preloaded() == preloaded


def test_only_task_runs_where_its_model_was_loaded():
    cluster = Inference((1, 1, 1), tasks=1)
    ((worker, _),) = cluster.preloaded()
    cluster.end_first("decode")
    cluster.counts()
    assert [session for session, _ in cluster.running("model")] == [cluster.sessions[worker]]


def test_model_runs_beside_the_slots_with_one_more_task_queued():
    cluster = Inference()
    cluster.end_first("decode")
    assert cluster.counts() == [2, 1, 0]
    assert [start.size.slots for _, start in cluster.running("model")] == [0]

    for _ in range(2):
        cluster.end_first("decode")
        assert cluster.counts() == [2, 2, 0]
    for _ in range(2):
        cluster.end_first("decode")
    assert cluster.counts() == [0, 2, 0]


def test_last_ready_task_is_not_queued_while_another_gpu_may_be_free_sooner():
    cluster = Inference((1, 1), tasks=3)
    cluster.end("decode")
    assert cluster.counts() == [0, 2, 0]


@pytest.mark.parametrize("hindrance", ["slots_max", "memory", "other job"])
def test_model_takes_a_slot_where_slots_are_counted(hindrance):
    request = replace(GPU, memory_bytes=1 << 30) if hindrance == "memory" else GPU
    cluster = Inference(slots_max=2 * (hindrance == "slots_max"), request=request)
    if hindrance == "other job":
        cluster.submit(job=job_id_from_number(8), output="/other", resources=ResourceRequest(milli_gpus=8_000))
        cluster.run_stage("setup")
    cluster.end_first("decode")
    assert cluster.counts() == [1, 1, 0]


def test_model_pauses_for_the_next_step_only_below_level_3():
    cluster = Inference(level=2, slots_max=2, tasks=2)
    cluster.end("decode")
    cluster.end_first("model")
    assert cluster.table("model").is_ahead

    cluster.propose(RaiseLevel(3))
    assert not decode_state(encode_state(cluster.state)).jobs[JOB].stages["model"].is_ahead
    assert cluster.counts() == [0, 1, 1]
