"""A chaos test with real masters, workers and clients under seeded random faults.

    JOBRUNNER_SEED=7 JOBRUNNER_CHAOS_SECONDS=3600 pytest -m extended tests/faults/linearizability/test_chaos.py -s

Client histories are checked against the models, watch events against the writes, and job outputs for correctness.
"""

import os
import random
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.faults.linearizability.background import Jobs, Watch
from tests.faults.linearizability.faults import FAULTS, chaos
from tests.faults.linearizability.history import History
from tests.faults.linearizability.world import count_operations, world
from tests.support.clusters.crash_cluster import make_text
from tests.support.clusters.crash_faults import SEED
from tests.support.clusters.protocols import FLEXIBLE, PAXOS, RAFT

SECONDS = float(os.environ.get("JOBRUNNER_CHAOS_SECONDS", "1"))  # Rounded up to whole rounds of all faults, 45 s each.
KINDS = ("get", "put", "cas", "swap", "delete", "acquire", "release", "status", "seen", "line", "waiter")

# On a busy machine, clients complete too few operations in one round.
EXTRA_ROUNDS_MAX = 3


def too_rare(kinds: Counter[str]) -> list[str]:
    return [kind for kind in KINDS if kinds[kind] <= 5]


@pytest.mark.timeout(SECONDS * 2 + 600)
@pytest.mark.parametrize(
    ("masters", "settings"),
    [
        pytest.param(3, RAFT, id="raft"),
        pytest.param(3, PAXOS, id="paxos"),
        pytest.param(5, FLEXIBLE, id="flexible"),
    ],
)
@pytest.mark.extended
def test_guarantees_hold_under_chaos(tmp_path: Path, masters: int, settings: dict[str, object]) -> None:
    """Combines the faults that other tests cover individually."""
    again = f"JOBRUNNER_SEED={SEED} JOBRUNNER_CHAOS_SECONDS={SECONDS:g} pytest -m extended {Path(__file__).name}"
    print(f"to repeat: {again}")
    text = make_text(tmp_path / "in", files=8, lines=60, slow=2)

    with world(tmp_path, seed=SEED, masters=masters, settings=settings) as running:
        for _ in range(3):
            running.start_client()
        watch, jobs = Watch(running.cluster.directory), Jobs(running.cluster.directory, text, tmp_path)
        watch.start()
        jobs.start()

        rng = random.Random(SEED)
        fired = chaos(running, rng, until=time.monotonic() + SECONDS)
        for _ in range(EXTRA_ROUNDS_MAX):
            if not too_rare(count_operations(History(running.history))):
                break
            fired += chaos(running, rng, until=time.monotonic() + 1)

        running.wait_healthy()
        done = jobs.end()
        running.stop_clients()
        kinds = running.check()
        watch.end(running.history)

    print(f"faults {dict(fired)}, {done} jobs, operations {dict(sorted(kinds.items()))}")
    assert set(fired) == {fault.__name__ for fault in FAULTS}
    assert not too_rare(kinds), f"too few operations got a response: {kinds}"
    assert done >= 1
