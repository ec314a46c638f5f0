"""Benchmark of splitting a skewed partition, on Zipf-distributed data.

    python -m benchmarks.skew [--values 6000000] [--maps 16] [--reducers 8] [--slots 2] [--rounds 3]
                                     [--zipf 1.5] [--range 20]

The job counts distinct values (`Distinct()`), which a combiner cannot shrink, so a hot key makes a large partition.
With a Zipf exponent of 2.5, one key has three quarters of the values. The value domain is `range` times the number of
values per map. Below 1, most values occur in several maps, so merging a subset of the maps leaves less to reduce.

Each round runs the job with and without splitting, in embedded single-master clusters, and checks that the outputs are
equal. Prints JSON with each job's duration, its largest and median partition sizes, and the total duration of all
attempts. The gain is limited by the CPUs that would otherwise idle during the large reduce, so run this on an idle
machine.
"""

import argparse
import hashlib
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner import Distinct, Job, batch


@batch
def pairs(lines: pa.RecordBatch) -> pa.Table:
    """Generate (Zipf key, value) pairs. Each line holds a seed, a count, the Zipf exponent and the domain size."""
    tables = []
    for line in lines.column("line").to_pylist():
        seed, number, exponent, most = line.split()
        chance, count = np.random.default_rng(int(seed)), int(number)
        keys = np.minimum(chance.zipf(float(exponent), count), 1000)
        tables.append(pa.table({"key": keys, "value": chance.integers(0, int(most), count)}))
    return pa.concat_tables(tables)


job = Job(map=pairs, reduce=Distinct(), name="skew")


def run(data: Path, output: Path, asked: argparse.Namespace, *, factor: int) -> dict[str, Any]:
    command = [
        sys.executable, "-m", "jobrunner", "run", __file__, str(data), "--output", str(output), "--json",
        "--reducers", str(asked.reducers), "--slots", str(asked.slots), "--masters", "1",
        "--set", "input.split_files_max=1", "--set", f"shuffle.split_factor={factor}",
        "--set", "shuffle.split_bytes_min=1000000",
    ]  # fmt: skip
    status = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL).stdout)
    begun, ended = (np.datetime64(status[word].rstrip("Z")) for word in ("submitted_at", "finished_at"))
    heaviest = status["skew"]["partitions"][0]
    return {
        "seconds": float((ended - begun) / np.timedelta64(1, "ms")) / 1000,
        "attempt_seconds": {
            kind: round(sum(phase["seconds"] for phase in phases.values()), 2)
            for kind, phases in status["phases"].items()
        },
        "parts": heaviest["parts"],
        "largest_bytes": heaviest["bytes"],
        "median_bytes": status["skew"]["median_bytes"],
        "heaviest_key": status["skew"]["keys"][0],
        "output": hashlib.sha256(b"".join(path.read_bytes() for path in sorted(output.glob("part-*")))).hexdigest(),
    }


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in (("values", 6_000_000), ("maps", 16), ("reducers", 8), ("slots", 2), ("rounds", 3)):
        words.add_argument(f"--{name}", type=int, default=default)
    words.add_argument("--zipf", type=float, default=1.5)
    words.add_argument("--range", type=float, default=20)
    asked = words.parse_args()
    runs: dict[str, list[dict[str, Any]]] = {"split": [], "whole": []}
    with tempfile.TemporaryDirectory(prefix="skew-") as directory:
        data = Path(directory, "in")
        data.mkdir()
        count = asked.values // asked.maps
        for number in range(asked.maps):
            line = f"{number} {count} {asked.zipf} {max(1, int(asked.range * count))}\n"
            (data / f"{number:03}.txt").write_text(line)
        for number in range(asked.rounds):
            for name, factor in (("split", 3), ("whole", 0)):
                runs[name].append(run(data, Path(directory, f"{name}-{number}"), asked, factor=factor))
    outputs = {one["output"] for each in runs.values() for one in each}
    assert len(outputs) == 1, f"outputs differ: {outputs}"
    medians = {name: statistics.median(one["seconds"] for one in each) for name, each in runs.items()}
    print(json.dumps({"median_seconds": medians, "ratio": medians["split"] / medians["whole"], "runs": runs}, indent=2))


if __name__ == "__main__":
    main()
