"""Simulated runs in which an operator drains and resumes workers, under all other faults."""

from random import Random

import msgspec

from jobrunner.protocol.cluster import DrainStatus, DrainWorker
from tests.simulation.cluster.world import ControlWorld
from tests.simulation.consensus.world import MS

SEEDS = range(1, 5)
WORKERS_MAX = 6
PLAY_US = 3_000 * MS


def test_jobs_end_when_workers_are_drained_and_resumed() -> None:
    """A drain that is partial, repeated or reverted by a new leader could starve a job of workers."""
    assert set().union(*map(play_drains, SEEDS)) == {True, False}


def play_drains(seed: int) -> set[bool]:
    """Run one seed. Return the draining states that the responses reported."""
    world, rng = ControlWorld(seed), Random(f"drain {seed}")
    drained: set[int] = set()
    responses: list[msgspec.Struct] = []

    def ask(number: int, *, on: bool) -> None:
        client = rng.choice(world.clients)
        client.caller.ask(DrainWorker(number, on, "a new kernel"), responses.append, lambda error: None)

    def operate() -> None:
        number = rng.randrange(WORKERS_MAX)
        drained.add(number)
        ask(number, on=rng.random() < 0.7)

    def resume() -> None:
        for number in drained:
            ask(number, on=False)

    for _ in range(12):
        world.at(rng.randint(0, PLAY_US), operate)
    world.play_all(PLAY_US)
    # Repeat, to cover workers that register late.
    for turn in range(100):
        world.at(turn * 200 * MS, resume)
    world.finish()
    return {answer.draining for answer in responses if isinstance(answer, DrainStatus)}
