"""Equal bytes in different shapes, through sources, a function, a shuffle, writers and results, at two sizes.

The peer is pyarrow, DuckDB, deltalake, or a process pool.
"""

import ctypes
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, BenchmarkError, Figures, Launch, Peer, Samples, Side, Table, Trial
from benchmarks.runner.resources import memory_bytes
from benchmarks.runner.rounds import stop
from benchmarks.sweep import shape_data
from benchmarks.sweep.shape_names import SCALES, entries
from benchmarks.sweep.shape_programs import EMPTY_TASKS, OUTPUT, TASKS_PER_MB, with_jobrunner, with_peer

_PR_SET_CHILD_SUBREAPER = 36
_SAMPLE_S = 0.1
_PER_TASK = "each: CPU, ms"

# Below this, a ratio mostly compares the starts of two programs.
_LONG_S = 2


def supervise(side: Side, trial: Trial, launch: Launch) -> Figures:
    """Run both sizes. Return the CPU time and the peak memory of all processes."""
    # Processes that outlive the program would otherwise take their CPU time with them.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    directory = trial.output.parent
    figures = {}
    for scale, share in SCALES.items():
        tasks = max(1, int(TASKS_PER_MB * trial.size * share))
        process = launch({"SCALE": scale, "TASKS": str(tasks), "TMPDIR": str(directory)})
        try:
            cpu_s, peak_bytes = _wait_for_all(process.pid, directory)
        finally:
            stop(process)
        figures[f"{trial.workload} {scale}: CPU, s"] = cpu_s
        figures[f"{trial.workload} {scale}: memory, MB"] = peak_bytes / 1e6

        if trial.workload != EMPTY_TASKS:
            output = trial.output.rename(trial.output.with_name(f"{OUTPUT}-{scale}"))
            _check_rows(trial, scale, output)

    if trial.workload == EMPTY_TASKS:
        # The difference leaves out the start of the program.
        more_s = figures[f"{EMPTY_TASKS} whole: CPU, s"] - figures[f"{EMPTY_TASKS} tenth: CPU, s"]
        figures[f"{EMPTY_TASKS} {_PER_TASK}"] = 1000 * more_s / (TASKS_PER_MB * trial.size * (1 - SCALES["tenth"]))
    return figures


def _wait_for_all(program: int, directory: Path) -> tuple[float, int]:
    cpu_s = 0.0
    peak_bytes = 0
    with suppress(ChildProcessError):
        while True:
            pid, status, usage = os.wait4(-1, os.WNOHANG)
            if pid == program and status:
                raise BenchmarkError(f"status {os.waitstatus_to_exitcode(status)}")
            if pid:
                cpu_s += usage.ru_utime + usage.ru_stime
            else:
                peak_bytes = max(peak_bytes, memory_bytes(directory))
                time.sleep(_SAMPLE_S)
    return cpu_s, peak_bytes


def _check_rows(trial: Trial, scale: str, output: Path) -> None:
    from pyarrow import parquet

    shape, _, way = trial.workload.partition(".")
    expected = sum(parquet.read_metadata(path).num_rows for path in (trial.data / scale / shape / "parquet").iterdir())
    parts = [path for path in output.rglob("*") if path.is_file() and path.name.startswith("part")]
    if output.is_file():
        rows = int(output.read_text())
    elif way == "group":
        # The sums of all groups add up to that of the ids.
        rows = sum(sum(parquet.read_table(path, columns=["id"])["id"].to_pylist()) for path in parts)
        expected = expected * (expected - 1) // 2
    elif way in ("write_json", "write_csv"):
        rows = sum(path.read_bytes().count(b"\n") - (way == "write_csv") for path in parts)
    else:
        rows = sum(parquet.read_metadata(path).num_rows for path in output.rglob("*.parquet"))
    if rows != expected:
        raise BenchmarkError(f"the output has {rows} rows, not {expected}")


def tabulate(samples: Samples, sides: Sequence[str]) -> list[Table]:
    """Return a summary, and all entries. Those that lose the most seconds to the peer come first."""
    ours, peer = sides[:2]

    def figure(name: str, label: str, side: str = ours) -> float:
        return median(samples[f"{name} {label}"][side])

    def seconds(name: str, side: str = ours) -> float:
        return figure(name, "whole: CPU, s", side)

    def growth(name: str) -> float:
        return seconds(name) / figure(name, "tenth: CPU, s")

    names = list(dict.fromkeys(label.partition(" ")[0] for label in samples))
    shapes = sorted(set(names) - {EMPTY_TASKS}, key=lambda name: seconds(name, peer) - seconds(name))
    long_ratios = [seconds(name) / seconds(name, peer) for name in shapes if seconds(name, peer) >= _LONG_S]
    summary = [
        ["", "jobrunner"],
        ["Entries", str(len(shapes))],
        ["Worst growth for ten times the data", f"{max(map(growth, names)):.1f}"],
        [f"Worst ratio where the peer needs {_LONG_S} s", f"{max(long_ratios, default=0):.2f}"],
    ]
    if EMPTY_TASKS in names:
        summary.append(["CPU time of an empty task, ms", f"{figure(EMPTY_TASKS, _PER_TASK):.2f}"])

    table = [["Entry", "CPU, s", "Peer", "Ratio", "Growth", "Memory, MB", "Peer"]]
    for name in shapes:
        times = [seconds(name), seconds(name, peer), seconds(name) / seconds(name, peer), growth(name)]
        memory = [figure(name, "whole: memory, MB", side) for side in (ours, peer)]
        table.append([name, *(f"{value:.2f}" for value in times), *(f"{value:.0f}" for value in memory)])
    return [summary, table]


BENCHMARK = Benchmark(
    workloads=[*entries(), EMPTY_TASKS],
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Peer", with_peer, Peer(packages=(*peers.DUCKDB.packages, *peers.DELTALAKE.packages))),
    ],
    unit="MB",
    size=25,
    tiny_size=1,
    rounds=1,
    generate=shape_data.generate,
    supervise=supervise,
    tabulate=tabulate,
    published_rows=5,
)
