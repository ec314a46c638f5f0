"""Benchmark of a cluster on Ray against Ray Data and plain Ray tasks: startup, word count and failure recovery.

    python -m benchmarks.on_ray --peers PEERS [--python PYTHON] [--mib 128] [--nodes 1 2 4] [--rounds 3]
                                      [--only start words losses]

All nodes run on this machine, so more nodes add no CPUs; the benchmark shows their overhead. PEERS is the directory of
the other frameworks' scripts (with peer_ray.py), and PYTHON an interpreter that has those frameworks. Without PEERS,
only jobrunner runs. Every output is verified against an independent count.

The sides alternate in each round. A job is timed from submission by a Python client to completion, excluding startup.
Prints the median, minimum and maximum in seconds, and the ratio of our median to theirs, by number of nodes.
"""

import argparse
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from benchmarks.ray_losses import measure_losses
from benchmarks.wordcount_python import count as word_counter
from jobrunner.client.remote.client import Client
from tests.integration.ray.nodes import Nodes, RayCluster

PARTS = ("start", "words", "losses")
PEERS = {"Ray tasks, by hand": "w1core", "Ray Data, map_batches": "w1mb"}


class Rows(dict[str, list[float]]):
    """The timings for each table row, also logged to stderr as they are measured."""

    def add(self, name: str, seconds: float) -> None:
        print(f"{seconds:8.2f} s  {name}", file=sys.stderr, flush=True)
        self.setdefault(name, []).append(seconds)

    def timed(self, name: str, work: Callable[[], object]) -> None:
        began = time.monotonic()
        work()
        self.add(name, time.monotonic() - began)

    def median(self, name: str) -> float:
        return statistics.median(self[name])


class Words:
    """Eight text files with natural-language word frequencies, and their expected counts."""

    def __init__(self, directory: Path, mib: int) -> None:
        self.directory = directory
        directory.mkdir()
        words = [f"word{n}" for n in range(1, 20_001)]
        chances = [1 / n for n in range(1, 20_001)]
        chance = random.Random(1)
        block = "".join(" ".join(chance.choices(words, chances, k=12)) + "\n" for _ in range(12_000))
        times = max(1, mib * (1 << 20) // 8 // len(block))
        for number in range(8):
            with (directory / f"{number}.txt").open("w") as file:
                file.writelines([block] * times)
        self.counts = {word: 8 * times * count for word, count in Counter(block.split()).items()}

    def check(self, output: Path) -> None:
        """Raise SystemExit if the output is wrong."""
        found: Counter[str] = Counter()
        for path in output.iterdir():
            if path.name[0] not in "._":
                for line in path.read_text().splitlines():
                    word, _, count = line.partition("\t")
                    found[word] += int(count)
        if found != self.counts:
            raise SystemExit(f"{output}: wrong word counts")


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("--peers", type=Path, help="directory of the other frameworks' scripts")
    words.add_argument("--python", default=sys.executable, help="interpreter that runs them")
    words.add_argument("--mib", type=int, default=128, help="of text")
    words.add_argument("--nodes", type=int, nargs="+", default=[1, 2, 4])
    words.add_argument("--rounds", type=int, default=3)
    words.add_argument("--only", choices=PARTS, nargs="+", default=list(PARTS), help="parts to measure")
    asked = words.parse_args()
    home = Path(tempfile.mkdtemp(prefix="jobrunner-bench-ray-"))
    rows = Rows()
    try:
        data = Words(home / "words", asked.mib)
        for turn in range(asked.rounds):
            for count in asked.nodes:
                on_nodes(home / f"{turn}-{count}", data, count, asked.only, rows)
                if asked.peers and "words" in asked.only:
                    for name in PEERS:
                        peer(asked, name, data, home / "peer", count, rows)
    finally:
        shutil.rmtree(home, ignore_errors=True)
    show(asked, rows)


def on_nodes(home: Path, data: Words, count: int, only: list[str], rows: Rows) -> None:
    """Measure startup, two word counts, failures (if there are enough nodes) and shutdown."""
    home.mkdir()
    began = time.monotonic()
    nodes = Nodes(count)
    rows.add(f"start: Ray itself, head and {count} nodes", time.monotonic() - began)
    masters = 3 if count >= 3 else 1
    cluster = RayCluster(home, nodes.address, masters=masters, workers=min(2, count), settings={
        "input.split_files_max": 10_000, "worker.slots": 1 if count > 1 else 2})  # fmt: skip
    try:
        rows.timed(f"start: cluster up --ray, {masters} masters, {count} nodes", cluster.up)
        if "words" in only:
            for kind in ("first job", "second job"):
                output = home / kind.replace(" ", "-")
                rows.timed(our_row(count, kind), lambda: word_count(cluster, data, output))  # noqa: B023 - run at once.
                data.check(output)
        if "losses" in only and masters == 3:
            measure_losses(cluster, nodes, rows)
        rows.timed(f"start: cluster down, {count} nodes", cluster.down)
    finally:
        nodes.close()


def our_row(count: int, kind: str) -> str:
    return f"word count, {count} nodes: jobrunner, {kind} of a running cluster"


def peer_row(count: int, name: str) -> str:
    return f"word count, {count} nodes: {name}, in a running Ray"


def word_count(cluster: RayCluster, data: Words, output: Path) -> None:
    with Client.from_dir(cluster.directory) as client:
        client.submit(word_counter, input=str(data.directory), output=output, reducers=4).wait()


def peer(asked: argparse.Namespace, name: str, data: Words, output: Path, count: int, rows: Rows) -> None:
    """Record the peer's self-reported job time, which like ours excludes startup."""
    argv = [asked.python, str(asked.peers / "peer_ray.py"), PEERS[name], "--input", str(data.directory)]
    argv += ["--output", str(output), "--object-store-gib", "1", "--nodes", str(count)]
    found = subprocess.run(argv, check=True, capture_output=True, text=True)
    rows.add(peer_row(count, name), json.loads(found.stdout.splitlines()[-1])["job_s"])
    data.check(output)
    shutil.rmtree(output)


def show(asked: argparse.Namespace, rows: Rows) -> None:
    print(f"{asked.mib} MiB, median (least to most) of {asked.rounds}; load {os.getloadavg()[0]:.1f} on "
          f"{os.cpu_count()} CPUs")  # fmt: skip
    for name, seconds in sorted(rows.items()):
        print(f"{rows.median(name):8.2f} s  ({min(seconds):.2f} to {max(seconds):.2f})  {name}")
    for count in asked.nodes:
        for name in PEERS:
            if peer_row(count, name) in rows:
                ratios = [rows.median(our_row(count, kind)) / rows.median(peer_row(count, name))
                          for kind in ("first job", "second job")]  # fmt: skip
                print(f"{count} nodes, jobrunner to {name}: {ratios[0]:.2f} first job, {ratios[1]:.2f} second job")


if __name__ == "__main__":
    main()
