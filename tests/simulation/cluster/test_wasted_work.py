"""Simulated runs that count what overlap and small disks cost: model loads, expensive tasks, and failed jobs."""

from collections import Counter
from collections.abc import Sequence
from random import Random

import pytest
from msgspec.structs import replace

from jobrunner.master.apply import disk_space
from jobrunner.master.state import jobs
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.protocol.client import StageSpec
from jobrunner.protocol.stage_graph import StageGraph
from jobrunner.protocol.values import ResourceRequest
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.structs import SessionSection, Settings
from tests.simulation.cluster.client import GIB, SimJob
from tests.simulation.cluster.faults import ControlFaults, Load
from tests.simulation.cluster.world import ControlWorld
from tests.simulation.consensus.world import MS
from tests.simulation.traces import play_seeds, with_seeds
from tests.support.masters.stage_graphs import ONE_TO_ONE, SHUFFLE, long_chain, stage

FILE = "cluster/test_wasted_work.py"
SETTINGS = Settings(session=SessionSection(ttl_ms=400, heartbeat_ms=50))
BOUND_US = 120_000 * MS
OUTPUT_BYTES = 10  # Of every task.

PLAIN_REQUESTS = (ResourceRequest(), ResourceRequest(), ResourceRequest(milli_cpus=2_000))
MODEL_REQUESTS = (
    ResourceRequest(milli_gpus=1_000),
    ResourceRequest(milli_gpus=1_000),
    ResourceRequest(milli_gpus=2_000),
    ResourceRequest(memory_bytes=3 * GIB),
    ResourceRequest(milli_cpus=3_000),
    ResourceRequest(),
)


def start(seed: int, stages: Sequence[StageSpec], *, disk_bytes: int | None = None) -> tuple[ControlWorld, JobRecord]:
    """Submit one job to a cluster without faults."""
    world = ControlWorld(seed, faults=ControlFaults(), load=Load(users=(0, 0)), cluster=SETTINGS, members=1)
    for worker in world.workers.values():
        worker.disk_bytes = disk_bytes
        worker.core.slot_attempts_max = 1_000
    assert world.run_until(BOUND_US, lambda: all(worker.core.session for worker in world.workers.values()))

    id = job_id_from_number(seed)
    world.submit(SimJob(id, "/out", maps=1, reduces=0, fickle=False, failures_max=4, given_stages=tuple(stages)))
    state = world.masters[0].state
    assert world.run_until(BOUND_US, lambda: id in state.jobs)
    return world, state.jobs[id]


def commit(world: ControlWorld, job: JobRecord) -> None:
    assert world.run_until(BOUND_US, lambda: job.ended), "the job does not end"
    world.finish()
    assert job.phase is JobPhase.COMMITTED_CLEAN, job.error


def draw_pipeline(rng: Random, tasks: int = 24) -> list[StageSpec]:
    """Return one or two chains in which models and plain functions alternate, and a stage that joins them."""
    stages: list[StageSpec] = []
    ends = []
    for branch in range(rng.choice((1, 1, 2))):
        is_model = rng.random() < 0.3
        spec = stage(f"b{branch}-0", tasks, first_split=branch * tasks)
        for number in range(1, rng.randint(2, 5)):
            requests = MODEL_REQUESTS if is_model else PLAIN_REQUESTS
            stages.append(replace(spec, resources=rng.choice(requests), is_expensive=is_model))
            spec = stage(f"b{branch}-{number}", tasks, (spec.name, ONE_TO_ONE))
            is_model = not is_model
        ends.append((stages[-1].name, SHUFFLE))
    return [*stages, stage("join", 2, *ends, output="main")]


def loads_max(world: ControlWorld, spec: StageSpec) -> int:
    """Return the number of processes in which a stage runs if it has the cluster to itself."""
    request = spec.resources
    width = max(1, request.milli_cpus // 1_000, request.memory_bytes // GIB)
    processes = 0
    for worker in world.workers.values():
        count = worker.slots_max // width
        processes += min(count, 1_000 * len(worker.gpus) // request.milli_gpus) if request.milli_gpus else count
    return processes


def compare_with_stages_in_turn(seed: int) -> ControlWorld:
    stages = draw_pipeline(Random(seed))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jobs, "pipelined_edges", lambda stages: ())
        in_turn, job = start(seed, stages)
        commit(in_turn, job)
    world, job = start(seed, stages)
    commit(world, job)

    # By luck, the run in turn may have left a slot unused.
    one_per_process = Counter({spec.name: loads_max(world, spec) for spec in stages if spec.is_expensive})
    assert world.model_loads <= in_turn.model_loads | one_per_process, (world.model_loads, in_turn.model_loads)
    assert world.expensive_attempts <= in_turn.expensive_attempts
    return world


@with_seeds(usual=4, extended=100)
def test_overlap_repeats_no_more_loads_and_expensive_tasks_than_stages_in_turn(seeds: range) -> None:
    marks = play_seeds(compare_with_stages_in_turn, seeds, file=FILE)
    assert marks["stages overlapped"] or len(seeds) == 1


@pytest.mark.extended
def test_seeds_catch_models_that_overlap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StageGraph, "readers_in_turn", [])
    with pytest.raises(AssertionError, match="Counter"):
        play_seeds(compare_with_stages_in_turn, range(1, 20), file=FILE)


def lose_all_workers_but_one(seed: int, tasks: int = 8) -> ControlWorld:
    """Run a loop whose rounds each take a third of a disk, and lose the other workers at a random, late moment."""
    rng = Random(seed)
    stages = [replace(spec, is_expensive=rng.random() < 0.1) for spec in long_chain(14, tasks)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk_space, "_EXPENSIVE_BYTES_MIN", OUTPUT_BYTES)
        world, job = start(seed, stages, disk_bytes=3 * tasks * OUTPUT_BYTES)
        late = job.stages[rng.choice(stages[-4:]).name]
        assert world.run_until(BOUND_US, lambda: late.started > 0), job.error
        for worker in list(world.workers.values())[1:]:
            worker.crash(power=False)
        commit(world, job)
    return world


@with_seeds(usual=1, extended=30)
def test_job_that_fits_on_one_worker_survives_the_loss_of_the_others(seeds: range) -> None:
    play_seeds(lose_all_workers_but_one, seeds, file=FILE)


def test_seeds_catch_later_rounds_that_keep_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_space, "_stages_after", lambda job, stage: [])
    with pytest.raises(AssertionError, match="no space"):
        play_seeds(lose_all_workers_but_one, range(1, 20), file=FILE)
