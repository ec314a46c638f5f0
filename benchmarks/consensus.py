"""Benchmark of Paxos against Raft on real masters, and of Raft against an earlier tree.

    python -m benchmarks.consensus [--base TREE] [--only distance|local|partitions] [--dir DATA]

distance: five masters, three of which are a 40 ms round trip away from the leader and the fifth. A proxy adds the
delay. One client beside the leader writes sequentially.

local: three masters with majorities, under the lock load of tiny.py. Memory is the masters' total resident size after
the load. With --base, Raft in that tree is a third side.

partitions: the three scenarios of partial_partitions.py, with majorities. This requires root and `ip`.

The sides take turns in every round. Prints the median and range of the rounds, and the ratio of the median to Raft's.
"""

import argparse
import json
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from pathlib import Path

from benchmarks import partial_partitions as partitions
from benchmarks import tiny
from jobrunner.support.settings.structs import Settings
from jobrunner.testing.local import wait_until
from tests.faults.linearizability.world import SETTINGS, world
from tests.support.clusters.protocols import FLEXIBLE, PAXOS, RAFT

ROUND_TRIP_S = 0.040
NEAR, FAR = (0, 1), (2, 3, 4)
WRITES = 60
WATCH_S = 4.0  # After a cut.

Figures = dict[str, float]


def distant_writes(settings: dict[str, object], data: Path | None) -> Figures:
    # Instead of the chaos test's frequent snapshots.
    defaults = {path: attrgetter(path)(Settings()) for path in SETTINGS}
    with (
        tempfile.TemporaryDirectory(dir=data) as path,
        world(Path(path), seed="", masters=5, workers=0, settings=defaults | settings) as running,
    ):
        client, times = running.cluster.client, []
        running.wait_healthy()
        client.transfer(NEAR[0])
        wait_until(lambda: running.leader() == NEAR[0])
        running.network.delay(ROUND_TRIP_S / 2, *(flow for a in NEAR for b in FAR for flow in ((a, b), (b, a))))
        for number in range(5 + WRITES):
            began = time.perf_counter()
            client.kv.put(f"key{number}", b"x" * 128)
            times.append(time.perf_counter() - began)
        assert running.leader() == NEAR[0] and len(client.kv.list("key")) == len(times)
    return {"median write, ms": 1000 * statistics.median(times[5:])}


def local_writes(tree: Path, protocol: str) -> Figures:
    sets = [] if protocol == "raft" else ["--set", f"cluster.consensus={protocol}"]  # Earlier trees lack the setting.
    found = json.loads(tiny.run(tree, sys.executable, "-P", tiny.__file__, "lock-side", *sets))
    return {
        "writes/s, 1 client": 1000 / found["time/1"],
        "writes/s, 32 clients": 1000 / found["time/32"],
        "memory, MiB": found["memory"] / 2**20,
    }


def partitioned_writes(protocol: str, chance: random.Random, data: Path | None) -> Figures:
    start = partitions.start_jobrunner(partitions.ROOT, "--set", f"cluster.consensus={protocol}")
    service = partitions.Service(protocol, start, partitions.jobrunner_leader, partitions.jobrunner_put)
    return {f"{case}, s": partitions.measure(service, case, chance, data, WATCH_S)[0] for case in partitions.CASES}


def compare(sides: dict[str, Callable[[], Figures]], rounds: int) -> None:
    """Print a Markdown table. The first side is the reference, and the order is reversed in every other round."""
    results: dict[str, list[Figures]] = {name: [] for name in sides}
    for number in range(rounds):
        for name in list(sides)[:: -1 if number % 2 else 1]:
            results[name].append(sides[name]())
    reference = next(iter(results.values()))
    print(f"\n| {rounds} rounds | " + " | ".join(sides) + " |\n" + "|---" * (len(sides) + 1) + "|")
    for figure in reference[0]:
        cells = []
        for found in results.values():
            values = [one[figure] for one in found]
            median = statistics.median(values)
            ratio = median / statistics.median(one[figure] for one in reference)
            cell = f"{shown(median)} [{shown(min(values))}..{shown(max(values))}]"
            cells.append(cell if found is reference else f"{cell}, **{ratio:.2f}×**")
        print(f"| {figure} | " + " | ".join(cells) + " |", flush=True)


def shown(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--base", type=Path, help="source tree of an earlier version")
    parser.add_argument("--only", choices=["distance", "local", "partitions"])
    parser.add_argument("--dir", type=Path, help="data directory for distance and partitions; must not be a tmpfs")
    options = parser.parse_args()
    if options.only in (None, "distance"):
        clusters = {"Raft": RAFT, "Paxos": PAXOS, "Paxos, commit quorum 2": FLEXIBLE}
        compare({name: partial(distant_writes, settings, options.dir) for name, settings in clusters.items()}, 3)
    if options.only in (None, "local"):
        sides = {name: partial(local_writes, tiny.HERE, name.lower()) for name in ("Raft", "Paxos")}
        if options.base:
            sides["Raft before"] = partial(local_writes, options.base.resolve(), "raft")
        compare(sides, 9)
    if options.only in (None, "partitions"):
        cuts = {
            name: partial(partitioned_writes, name.lower(), random.Random(1), options.dir) for name in ("Raft", "Paxos")
        }
        compare(cuts, 3)


if __name__ == "__main__":
    main()
