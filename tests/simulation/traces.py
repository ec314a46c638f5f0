"""Run digests for detecting nondeterminism: two runs of one seed must have the same digest.

    python -m tests.simulation.traces raft:1 paxos:2 control:1

This prints one line per run. The digest covers all recorded events and counts, every machine's final state, and the
next random number, which changes if the number of draws does.
"""

import logging
import math
import os
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256
from random import Random

import pytest

from tests.simulation.cluster.faults import ControlFaults, Load
from tests.simulation.cluster.history import state_bytes
from tests.simulation.cluster.world import HOSTS_BOUND_US, ControlWorld
from tests.simulation.consensus.faults import Faults
from tests.simulation.consensus.variants import RAFT, Variant, draw_paxos
from tests.simulation.consensus.world import MS, ConsensusWorld


def play_raft(seed: int) -> ConsensusWorld:
    """Simulate a Raft group under faults, then check that it makes progress."""
    world = ConsensusWorld(seed)
    world.play(2_000 * MS)
    world.settle()
    return world


def play_paxos(seed: int) -> ConsensusWorld:
    """Do the same for Paxos, with majorities or flexible quorums. A preferred leader must lead in the end."""
    rng = Random(f"faults {seed}")
    faults = replace(Faults.draw(rng), ballots=rng.choice((0, 0, 5)))
    world = ConsensusWorld(seed, draw_paxos(seed), faults=faults)
    world.play(2_000 * MS)
    world.settle()
    world.await_preferred_leader()
    return world


def play_control(seed: int, variant: Variant = RAFT, *, notices: bool = False) -> ControlWorld:
    """Simulate the control plane, then check that every job ends."""
    world = ControlWorld(seed, variant, notices=notices)
    world.play_all()
    world.finish()
    assert not world.stopped, f"healthy masters were ordered to stop: {world.stopped}"
    return world


def play_control_on_paxos(seed: int) -> ControlWorld:
    return play_control(seed, draw_paxos(seed))


def play_hosts(seed: int) -> ControlWorld:
    """Simulate separate hosts, some of which permanently lack paths or links."""
    world = ControlWorld(seed, hosts=True)
    world.play_all()
    world.finish(HOSTS_BOUND_US)
    return world


def play_restores(seed: int) -> ControlWorld:
    """Simulate a short burst of jobs on failing workers. One master leaves most of the time to shadow.py."""
    rng = Random(f"restores {seed}")
    has_hosts = rng.random() < 0.1
    faults = ControlFaults(
        worker_crashes=6,
        mass_crashes=1,
        fetch_crashes=0.2,
        worker_stops=3,
        worker_pauses=2,
        wipes=0.5,
        low_disks=1,
        kills=1,
        failures=0.1,
        corruption=0.05,
        refusals=0.2,
        slow=0.1,
        fickle=0.3,
        user_crashes=2,
        clock_jumps=1,
    ).some(rng, always=("worker_crashes",))
    if has_hosts:
        faults = faults.with_hosts(rng)

    load = replace(
        Load.draw(rng),
        jobs=(1, 2),
        users=rng.choice(((0, 0), (0, 0), (0, 2))),
        balanced=rng.random() < 0.1,
    )
    if load.balanced:
        load = replace(load, maps=(4,), reduces=(5,))
    elif rng.random() < 0.1:  # Enough tasks to be queued at the workers.
        load = replace(load, jobs=(1, 1), maps=(20,))

    world = ControlWorld(seed, faults=faults, load=load, members=1, snapshots=False, hosts=has_hosts)
    # There is no other master.
    world.control.comparing = False
    world.play_all(500 * MS)
    world.finish(HOSTS_BOUND_US)
    world.marks["shadow restored"] = world.control.replica.restores
    return world


def play_notifications(seed: int) -> ControlWorld:
    """Simulate a cluster that delivers job notifications at least once."""
    return play_control(seed, notices=True)


def with_seeds(*, usual: int, extended: int, divisor: int = 1) -> pytest.MarkDecorator:
    """Give a test its `seeds`: a few, and more in an extended case. JOBRUNNER_SEEDS / `divisor` replaces both."""
    first = int(os.environ.get("JOBRUNNER_SEED", "1"))

    def case(count: int, *marks: pytest.MarkDecorator) -> object:
        timeout = pytest.mark.timeout(300 + 20 * count)
        return pytest.param(range(first, first + count), id=str(count), marks=[timeout, *marks])

    if "JOBRUNNER_SEEDS" in os.environ:
        count = math.ceil(int(os.environ["JOBRUNNER_SEEDS"]) / divisor)
        return pytest.mark.parametrize("seeds", [case(count)])
    return pytest.mark.parametrize("seeds", [case(usual), case(extended, pytest.mark.extended)])


def play_seeds(play: Callable[[int], ConsensusWorld], seeds: range, *, file: str = "") -> Counter[str]:
    """Run each seed and return the total event counts. A failure reports its seed and how to reproduce it."""
    marks: Counter[str] = Counter()
    # Stores log a warning for every torn record that they repair.
    logging.disable(logging.WARNING)
    try:
        for seed in seeds:
            marks.update(play(seed).marks)
    except Exception as error:
        file = file or f"{'consensus' if play in (play_raft, play_paxos) else 'cluster'}/test_seeds.py"
        again = f"JOBRUNNER_SEED={seed} JOBRUNNER_SEEDS=1 pytest tests/simulation/{file}"
        raise AssertionError(f"seed {seed}: {type(error).__name__}: {error}\nreproduce with: {again}") from error
    finally:
        logging.disable(logging.NOTSET)
    return marks


def digest(world: ConsensusWorld) -> str:
    machines = [(node.member, node.chain, sorted(node.keys.items())) for node in world.nodes.values()]
    states = [state_bytes(node.state) for node in world.masters] if isinstance(world, ControlWorld) else []
    seen = (world.trace, sorted(world.marks.items()), machines, states, world.now_us, world.rng.random())
    return sha256(repr(seen).encode()).hexdigest()


if __name__ == "__main__":
    logging.disable(logging.ERROR)
    plays = {"raft": play_raft, "paxos": play_paxos, "control": play_control, "hosts": play_hosts}
    for run in sys.argv[1:]:
        kind, _, seed = run.partition(":")
        print(run, digest(plays[kind](int(seed))), flush=True)
