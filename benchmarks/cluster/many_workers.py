"""Benchmark of three real masters with up to thousands of simulated workers, over real sockets. Linux only.

    python -m benchmarks.many_workers idle|job|losses [--base TREE] [--rounds N] [--workers N] ...

idle: the leader's load without a job.
job: stalls of the masters' event loops, changes of leader, the CPU time for map locations, and `cluster status`.
losses: the time of a reduce stage while workers vanish and are replaced, and of the same stage without losses.

TREE is a checkout of another version, such as e70c36e1. Its .venv is used if it has one. The versions take turns, and
medians and ratios are printed.

One machine cannot be thousands, so --stretch makes all intervals and timeouts longer. That does not change the CPU time
of an event, and idle load is converted back.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

import msgspec

from benchmarks.simulated_workers import Load

HERE = Path(__file__).resolve().parents[1]
Figures = dict[str, float]

_LARGE = Load(
    mode="job",
    workers=2_000,
    slots=16,
    maps=200_000,
    reduces=5_000,
    map_s=40.0,
    reduce_s=10.0,
    stretch=10,
    idle_s=10.0,
    lose_every_s=0.0,
    limit_s=300.0,
    seed=0,
)
DEFAULTS = {
    "idle": msgspec.structs.replace(_LARGE, mode="idle", stretch=2, idle_s=16.0),
    "job": _LARGE,
    "losses": msgspec.structs.replace(
        _LARGE,
        mode="losses",
        workers=20,
        slots=4,
        maps=400,
        reduces=80,
        map_s=4.0,
        reduce_s=40.0,
        stretch=2,
        lose_every_s=15.0,
    ),
}


def run_once(tree: Path, load: Load) -> Figures:
    python = tree / ".venv/bin/python"
    if tree == HERE or not python.exists():
        python = Path(sys.executable)
    script = HERE / "benchmarks/simulated_workers.py"
    with tempfile.TemporaryDirectory() as directory:
        command = [python, "-P", script, "run", Path(directory, "cluster"), msgspec.json.encode(load)]
        environment = {**os.environ, "PYTHONPATH": str(tree)}
        output = subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE).stdout
    return json.loads(output.splitlines()[-1])


def run_round(tree: Path, load: Load) -> Figures:
    figures = run_once(tree, load)
    if load.mode == "losses":
        usual_s = run_once(tree, msgspec.structs.replace(load, lose_every_s=0.0))["reduce stage, s"]
        figures["reduce stage without losses, s"] = usual_s
        figures["multiple of the usual time"] = figures["reduce stage, s"] / usual_s
    return figures


def print_table(rounds: dict[Path, list[Figures]]) -> None:
    """Print the median of each figure for each tree, and the ratio of the first tree to the second."""
    header = [f"Median of {len(rounds[HERE])}", "This tree"]
    for tree in list(rounds)[1:]:
        header += [str(tree), "Ratio"]
    print(f"| {' | '.join(header)} |\n|{'---|' * len(header)}")
    for name in rounds[HERE][0]:
        ours, *others = (median(figures[name] for figures in runs) for runs in rounds.values())
        cells = [name, f"{ours:.4g}"]
        for other in others:
            ratio = ""
            if other:
                ratio = f"{ours / other:.3f}"
            cells += [f"{other:.4g}", ratio]
        print(f"| {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mode", choices=DEFAULTS)
    parser.add_argument("--base", type=Path)
    parser.add_argument("--rounds", type=int, default=1)
    fields = [field for field in msgspec.structs.fields(Load) if field.name != "mode"]
    for field in fields:
        parser.add_argument(f"--{field.name.replace('_', '-')}", type=field.type)
    options = vars(parser.parse_args())
    given = {field.name: options[field.name] for field in fields if options[field.name] is not None}
    load = msgspec.structs.replace(DEFAULTS[options["mode"]], **given)
    rounds: dict[Path, list[Figures]] = {HERE: []}
    if options["base"] is not None:
        rounds[options["base"].resolve()] = []
    for number in range(options["rounds"]):
        for tree, runs in rounds.items():
            runs.append(run_round(tree, msgspec.structs.replace(load, seed=load.seed + number)))
            print(f"{tree}: {runs[-1]}", file=sys.stderr, flush=True)
    print_table(rounds)


if __name__ == "__main__":
    main()
