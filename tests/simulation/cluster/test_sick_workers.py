"""Simulated runs with sick workers, among jobs with different requests, while the leader keeps changing."""

from random import Random

import pytest

from jobrunner.master.scheduling.placement_rule import PlacementRule
from jobrunner.master.state.job_lifecycle import JobPhase
from tests.simulation.cluster.client import GIB, SimJob
from tests.simulation.cluster.faults import ControlFaults, Load, Sickness
from tests.simulation.cluster.worker import SimWorker
from tests.simulation.cluster.world import HOSTS_BOUND_US, ControlWorld
from tests.simulation.consensus.world import MS

FAULTS = ControlFaults(crashes=0.3, transfers=1, duplicates=0.1)
LOAD = Load(jobs=(8, 8), outputs=1 << 40, users=(0, 0), graphs=0.3)
# The sick workers of a run. Some jobs fail at a task's second failure, so only one of these workers fails tasks.
AILMENTS = [
    (Sickness.FAILS_ALL,),
    (Sickness.FAILS_GPU_TASKS,),
    (Sickness.ONE_BAD_GPU,),
    (Sickness.SLOW,),
    (Sickness.FAILS_ALL, Sickness.SLOW),
    (Sickness.FAILS_GPU_TASKS, Sickness.SLOW),
]


def can_finish(worker: SimWorker, job: SimJob) -> bool:
    """Return whether a worker is large and healthy enough for all tasks of a job, and sees its input."""
    working_gpus = len(worker.gpus)
    if worker.sickness is Sickness.FAILS_GPU_TASKS:
        working_gpus = 0
    elif worker.sickness is Sickness.ONE_BAD_GPU:
        working_gpus = len(worker.gpus[1:])

    request = job.resources
    slots = max(request.milli_cpus / 1000, request.memory_bytes / GIB)
    fits = slots <= worker.slots_max and request.milli_gpus <= 1000 * working_gpus
    splits = range(sum(stage.tasks for stage in job.stages if stage.reads_splits))
    sees_input = all(worker.world.hosts.sees_split(worker.name, job.id, split) for split in splits)
    return fits and sees_input and worker.sickness is not Sickness.FAILS_ALL


def play(seed: int) -> tuple[list[SimJob], set[Sickness]]:
    """Run one seed. Return the jobs that failed despite a healthy worker, and the sicknesses that attempts have met."""
    world = ControlWorld(seed, faults=FAULTS, load=LOAD, members=3, large_workers=1 + seed % 5 // 2)
    workers = list(world.workers.values())
    ailments = AILMENTS[seed % len(AILMENTS)]
    for worker, sickness in zip(Random(seed).sample(workers, len(ailments)), ailments, strict=True):
        worker.sickness = sickness

    while not all(worker.core.session for worker in workers):
        world.run(50 * MS)
    world.play_all(2_000 * MS)
    world.finish(HOSTS_BOUND_US)

    jobs = [job for client in world.clients for job in client.jobs]
    failed = [job for job in jobs if world.control.newest[job.id] is not JobPhase.COMMITTED_CLEAN]
    met = {worker.sickness for worker in workers if worker.sickness and worker.sick_attempts}
    return [job for job in failed if any(can_finish(worker, job) for worker in workers)], met


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 120), marks=pytest.mark.extended)])
def test_every_job_commits_for_which_a_healthy_worker_exists(seeds: range) -> None:
    all_met = set()
    for seed in seeds:
        wrongly_failed, met = play(seed)
        assert not wrongly_failed, f"seed {seed}"
        all_met |= met
    assert all_met == set(Sickness)


def test_seeds_catch_retries_that_take_any_free_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PlacementRule, "_failed_places", lambda *arguments: frozenset())
    assert any(play(seed)[0] for seed in range(4))
