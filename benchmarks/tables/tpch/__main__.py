"""TPC-H, pipelines that mix tables with Python, and selective reads: datasets compared with DuckDB, Polars and Daft.

    python -m benchmarks.tpch DATA_DIR [WORKLOAD ...] [--scale 1] [--rounds 3] [--sides jobrunner,polars]
                              [--python SIDE=PYTHON ...] [--memory 512MiB] [--log FILE]

Each side runs in a new process, writes its answer as Parquet, and is timed from start to exit. The sides take turns,
and the first answer of each must equal DuckDB's. The table has the median wall time in seconds, the median CPU time of
the whole process tree in brackets, and the ratio of the wall time to DuckDB's. Linux only.

    jobrunner   datasets with expressions, including the cold start of a cluster
    cluster     the same on a running cluster; the CPU time is only the submitter's
    rows        datasets with row functions
    duckdb, polars, daft

To compare two builds, give a side a label: --sides rows,rows@old --python rows@old=OLD/.venv/bin/python
"""

import argparse
import contextlib
import ctypes
import json
import multiprocessing
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TypeVar

from benchmarks.tpch.answers import Answer, is_same, read_answer
from benchmarks.tpch.timed import OUT_OF_MEMORY, PEERS
from benchmarks.tpch.workloads import SIX_QUERIES, SQL, TPCH, WITH_EVERY_SIDE, WORKLOADS, split_workload

T = TypeVar("T")

WORKLOADS_OF = {
    "duckdb": WORKLOADS,
    "jobrunner": WORKLOADS,
    "cluster": WORKLOADS,
    "rows": WITH_EVERY_SIDE,
    "polars": WITH_EVERY_SIDE,
    "daft": tuple(SQL),
}
GROUPS = {"six": SIX_QUERIES, "tpch": tuple(TPCH), "common": WITH_EVERY_SIDE, "all": WORKLOADS}
_PR_SET_CHILD_SUBREAPER = 36


@dataclass
class Run:
    is_correct: bool
    wall_s: float
    cpu_s: float
    process_mib_peak: int  # Resident memory of the largest process.
    out_of_memory: int  # Attempts.
    load: float


Runs = dict[str, list[Run]]  # By side.


def engine_of(side: str) -> str:
    return side.partition("@")[0]


def in_child(function: Callable[..., T], *arguments: object) -> T:
    """Call a function in another process. This one must stay small, because children inherit its peak of memory."""
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("fork")) as pool:
        return pool.submit(function, *arguments).result()


def prepare_tables(data: Path, workloads: list[str], scale: float | None) -> None:
    from benchmarks.tpch.data import prepare

    prepare(data, workloads, scale)


@contextlib.contextmanager
def running_cluster(python: str, directory: Path) -> Iterator[None]:
    command = [python, "-m", "jobrunner", "cluster"]
    subprocess.run([*command, "up", "--dir", directory, "--workers=1"], check=True, stdout=subprocess.DEVNULL)
    try:
        yield
    finally:
        subprocess.run([*command, "down", "--dir", directory], check=True, stdout=subprocess.DEVNULL)


def measure(command: list[str], log: Path) -> Run:
    """Run a command, and wait for all its descendants."""
    redirections = [
        (os.POSIX_SPAWN_OPEN, 1, log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644),
        (os.POSIX_SPAWN_DUP2, 1, 2),
    ]
    started = time.perf_counter()
    pid = os.posix_spawnp(command[0], command, os.environ, file_actions=redirections)
    _, status, usage = os.wait4(pid, 0)
    wall_s = time.perf_counter() - started
    usages = [usage]
    with contextlib.suppress(ChildProcessError):
        while True:
            usages.append(os.wait3(0)[2])
    return Run(
        is_correct=status == 0,
        wall_s=wall_s,
        cpu_s=sum(one.ru_utime + one.ru_stime for one in usages),
        process_mib_peak=max(one.ru_maxrss for one in usages) >> 10,
        out_of_memory=sum(map(int, re.findall(rf"{OUT_OF_MEMORY}(\d+)", log.read_text()))),
        load=os.getloadavg()[0],
    )


def command_of(side: str, workload: str, output: Path, options: argparse.Namespace) -> list[str]:
    engine = engine_of(side)
    command = [options.pythons[side], "-m", "benchmarks.tpch.timed", engine, workload, str(options.data), str(output)]
    if engine == "cluster":
        command.append(f"cluster={Path.cwd() / side}")
    if options.memory and engine not in PEERS:
        command.append(f"memory={options.memory}")
    return command


def compare(workload: str, options: argparse.Namespace) -> Runs:
    """Run the sides in turns. DuckDB is the first."""
    query, _ = split_workload(workload)
    output = Path.cwd() / "output"
    log = Path.cwd() / "log"
    runs: Runs = {side: [] for side in options.pythons if workload in WORKLOADS_OF[engine_of(side)]}
    answers: dict[str, Answer] = {}
    for _ in range(options.rounds):
        for side, earlier in runs.items():
            run = measure(command_of(side, workload, output, options), log)
            if not run.is_correct:
                print(f"{workload} failed with {side}:\n{log.read_text()[-2_000:]}", file=sys.stderr)
            elif side not in answers:
                answers[side] = in_child(read_answer, query, output)
                expected = answers.get("duckdb", [])
                run.is_correct = is_same(answers[side], expected)
                if not run.is_correct:
                    print(f"{workload} differs with {side}:\n{answers[side][:3]}\n{expected[:3]}", file=sys.stderr)
            shutil.rmtree(output, ignore_errors=True)
            earlier.append(run)
            if options.log:
                with options.log.open("a") as file:
                    print(json.dumps({"workload": workload, "side": side, **asdict(run)}), file=file)
    return runs


def ratio(runs: Runs, side: str) -> float | None:
    """Return a side's median time divided by DuckDB's, or None if the side has not run or has failed."""
    if side not in runs or not all(run.is_correct for run in runs[side]):
        return None
    reference_s = statistics.median(run.wall_s for run in runs["duckdb"])
    return statistics.median(run.wall_s for run in runs[side]) / reference_s


def cell(runs: Runs, side: str) -> str:
    if side not in runs:
        return ""
    if ratio(runs, side) is None:
        return "FAILED"
    wall_s = statistics.median(run.wall_s for run in runs[side])
    cpu_s = statistics.median(run.cpu_s for run in runs[side])
    text = f"{wall_s:.2f} ({cpu_s:.1f}) {ratio(runs, side):.2f} x"
    out_of_memory = sum(run.out_of_memory for run in runs[side])
    if out_of_memory:
        text += f", {out_of_memory} attempts OUT OF MEMORY"
    return text


def mean_cell(results: list[Runs], side: str) -> str:
    ratios = [ratio(runs, side) for runs in results]
    if None in ratios:
        return ""
    return f"{statistics.geometric_mean(ratios):.2f} x"


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def print_table(options: argparse.Namespace) -> bool:
    """Measure all workloads, and return whether all runs gave the correct answer without running out of memory."""
    sides = list(options.pythons)
    print_row("Workload", *sides, "Load")
    print_row(*["---"] * (len(sides) + 2))
    results = {}
    for workload in options.workloads:
        results[workload] = compare(workload, options)
        print_row(workload, *(cell(results[workload], side) for side in sides), f"{os.getloadavg()[0]:.1f}")
    for group, workloads in GROUPS.items():
        if results.keys() >= set(workloads):
            chosen = [results[workload] for workload in workloads]
            print_row(f"Geometric mean: {group}", *(mean_cell(chosen, side) for side in sides), "")
    all_runs = [run for runs in results.values() for of_side in runs.values() for run in of_side]
    return all(run.is_correct and not run.out_of_memory for run in all_runs)


def parse_options() -> argparse.Namespace:
    def absolute(path: str) -> Path:
        return Path(path).absolute()

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=absolute, help="where the tables are, or will be written")
    parser.add_argument("workloads", nargs="*", help=f"{' '.join(WORKLOADS)}, or a group: {' '.join(GROUPS)}")
    parser.add_argument("--scale", type=float, help="by default that of the existing tables, or else 1")
    parser.add_argument("--rounds", type=int, default=3, help="0 only writes the tables")
    parser.add_argument("--sides", default="jobrunner,polars", help="besides duckdb (default: %(default)s)")
    parser.add_argument("--python", action="append", default=[], metavar="SIDE=PYTHON", help="a side's interpreter")
    parser.add_argument("--memory", help="the memory of each of jobrunner's tasks, such as 512MiB")
    parser.add_argument("--log", type=absolute, help="append each run to this file, as JSON")
    options = parser.parse_intermixed_args()
    options.workloads = [workload for name in options.workloads or ["all"] for workload in GROUPS.get(name, [name])]
    for workload in options.workloads:
        if workload not in WORKLOADS:
            parser.error(f"unknown workload {workload!r}")
    options.pythons = dict.fromkeys(["duckdb", *options.sides.split(",")], sys.executable)
    for side in options.pythons:
        if engine_of(side) not in WORKLOADS_OF:
            parser.error(f"unknown side {side!r}; choose from {', '.join(WORKLOADS_OF)}")
    for choice in options.python:
        side, _, python = choice.partition("=")
        if side not in options.pythons or not shutil.which(python):
            parser.error(f"--python {choice}: expected one of the sides, '=' and an interpreter")
        options.pythons[side] = os.path.abspath(shutil.which(python))
    return options


def main() -> None:
    options = parse_options()
    in_child(prepare_tables, options.data, options.workloads, options.scale)
    if not options.rounds:
        return
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch), contextlib.ExitStack() as clusters:
        # In the repository's root, every interpreter would import this build of jobrunner instead of its own.
        shutil.copytree(Path(__file__).parent, "benchmarks/tpch")
        for side, python in options.pythons.items():
            if engine_of(side) == "cluster":
                clusters.enter_context(running_cluster(python, Path.cwd() / side))
        # From here on, orphans become children of this process, so that their CPU time is counted.
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        is_correct = print_table(options)
    if not is_correct:
        sys.exit(1)


if __name__ == "__main__":
    main()
