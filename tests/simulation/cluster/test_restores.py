"""The state machine is deterministic: neither a restore from a snapshot nor the process changes what a log gives."""

import os
import subprocess
import sys
from pathlib import Path

import msgspec

from tests.simulation.cluster.world import ControlWorld
from tests.simulation.traces import play_restores, play_seeds, with_seeds

ROOT = Path(__file__).parents[3]
LOGS_MAX = 200  # For each child process.


def digests_in_another_process(logs: list[list[bytes]]) -> list[str]:
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    child = subprocess.run(
        [sys.executable, "-m", "tests.simulation.cluster.shadow"],
        input=msgspec.msgpack.encode(logs),
        stdout=subprocess.PIPE,
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        check=True,
    )
    return child.stdout.decode().split()


@with_seeds(usual=20, extended=1_000)
def test_replicas_agree_after_restores_and_with_another_hash_seed(seeds: range) -> None:
    logs: list[list[bytes]] = []
    expected: list[str] = []

    def play(seed: int) -> ControlWorld:
        world = play_restores(seed)
        logs.append(world.control.replica.log)
        expected.append(world.control.replica.digest.hexdigest())
        return world

    for start in range(0, len(seeds), LOGS_MAX):
        batch = seeds[start : start + LOGS_MAX]
        marks = play_seeds(play, batch, file="cluster/test_restores.py")
        assert len(batch) < 10 or marks["shadow restored"] > len(batch)
        found = digests_in_another_process(logs)
        assert dict(zip(batch, found, strict=True)) == dict(zip(batch, expected, strict=True))
        logs.clear()
        expected.clear()
