"""Simulated runs with scarce slots and preemption, under all other faults."""

from random import Random

import pytest
from msgspec.structs import replace

from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import AssignedAttempt
from jobrunner.protocol.values import EndCause
from jobrunner.support.settings.structs import LimitsSection, SharingSection
from tests.simulation.cluster.faults import Load, draw_settings
from tests.simulation.cluster.world import ControlWorld
from tests.simulation.consensus.history import Broken
from tests.simulation.consensus.world import MS

SEEDS = range(1, 7)
CROWD = Load(jobs=(5, 7), maps=(1, 4, 8), reduces=(0, 2, 4), outputs=1_000, users=(0, 0))


class CrowdedWorld(ControlWorld):
    """A world in which half of the tasks run much longer than the preemption timeout."""

    def task_us(self, *, is_map: bool = False) -> int:
        return self.rng.randint(200 * MS, 600 * MS) if self.rng.random() < 0.5 else super().task_us(is_map=is_map)


def play_crowded(seed: int) -> ControlWorld:
    settings = draw_settings(Random(f"crowd {seed}"))
    settings = replace(settings, limits=LimitsSection(), sharing=SharingSection(aging_ms=1_000, preempt_ms=30))
    world = CrowdedWorld(seed, load=CROWD, cluster=settings)
    world.play_all(3_000 * MS)
    world.finish()
    return world


def test_attempts_are_preempted_and_every_job_ends() -> None:
    """After each entry, the world checks that only a task's own failures count against it."""
    preempted = [play_crowded(seed).marks["attempt preempted"] for seed in SEEDS]
    assert sum(map(bool, preempted)) >= len(SEEDS) // 2, preempted


def test_counting_preemption_as_failure_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the test above would not prove that preemption uses none of a task's retries."""
    drop = MasterState.drop_attempt

    def charge(state: MasterState, running: AssignedAttempt, cause: EndCause, reason: str, **more: int) -> None:
        drop(state, running, cause, reason, **more)
        if "below its share" in reason:
            task = running.attempt
            faults = state.jobs[task.job].stages[task.stage].faults
            faults[task.partition] = faults.get(task.partition, 0) + 1

    monkeypatch.setattr(MasterState, "drop_attempt", charge)
    with pytest.raises(Broken, match=r"faults (are )?charged"):
        list(map(play_crowded, SEEDS))
