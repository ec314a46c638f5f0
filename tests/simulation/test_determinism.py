"""A seed reproduces its run exactly in any process, so that failures can be debugged."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

FIRST = int(os.environ.get("JOBRUNNER_SEED", "1"))
ROOT = Path(__file__).parents[2]
RUNS = [f"{kind}:{FIRST + n}" for kind, count in (("raft", 12), ("paxos", 8), ("control", 4)) for n in range(count)]


def traces(runs: list[str], *, hash_seed: int) -> "subprocess.Popen[str]":
    env = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    command = [sys.executable, "-m", "tests.simulation.traces", *runs]
    return subprocess.Popen(command, cwd=ROOT, env=env, stdout=subprocess.PIPE, text=True)


@pytest.mark.parametrize("runs", [RUNS[::4], pytest.param(RUNS, marks=pytest.mark.extended)], ids=["some", "all"])
def test_seed_reproduces_run_exactly(runs: list[str]) -> None:
    """Set order, clocks, hashes and earlier runs must not leak in, so use both orders and two hash seeds."""
    ones, others = traces(runs, hash_seed=1), traces(runs[::-1], hash_seed=2)
    found = [dict(line.split() for line in process.communicate()[0].splitlines()) for process in (ones, others)]
    assert (ones.returncode, others.returncode) == (0, 0)
    assert list(found[0]) == runs
    assert found[0] == found[1]
