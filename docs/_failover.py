"""The README's pictures, drawn from recorded runs.

    python -m benchmarks.figures failover
    python -m benchmarks.figures speed DATA_DIR --spark PYTHON_WITH_PYSPARK
    python -m benchmarks.figures draw

The first two commands run jobs, check their output, and write a record to docs/_images/NAME.json. The third draws each
record as NAME.svg beside it, and needs matplotlib. Measure speed only on an idle machine.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from jobrunner import JobHandle

IMAGES = Path(__file__).parents[1] / "docs" / "_images"

_FILES = 24
_WORKERS = 3
_ROUNDS = 3
_EVENTS = 2_000_000
_EVERYDAY = {"sessions": "Sessions of each user", "daily-sales": "Sales by day, from CSV"}
_TABLES = {"comments": "Python on a column", "sort": "Sort of 6 million rows", "q3": "TPC-H query 3"}
_SIDES = {"script": "One-process script", "pool": "Process pool", "spark": "PySpark", "duckdb": "DuckDB"}
_BLUE, _GREEN, _RED, _GRAY = "#2f6fba", "#2e8b57", "#c8372d", "#a9b0b8"


# --- recording --------------------------------------------------------------------------------------------------------


def record_failover() -> dict[str, object]:
    """Run a job while its leader and then a worker are killed. Its tasks sleep, so that each is wide enough to see."""
    from jobrunner import Job
    from jobrunner.testing import LocalCluster

    def words(line):
        time.sleep(0.8)
        return [(word, 1) for word in line.split()]

    def add(word, ones):
        time.sleep(0.03)
        yield word, sum(ones)

    line = " ".join(f"word{number}" for number in range(90))
    settings = {"input.split_files_max": 1}
    with (
        tempfile.TemporaryDirectory() as scratch,
        LocalCluster(workers=_WORKERS, slots=1, settings=settings) as cluster,
    ):
        source = Path(scratch, "input")
        source.mkdir()
        for number in range(_FILES):
            (source / f"{number}.txt").write_text(line + "\n")
        handle = cluster.client.submit(Job(map=words, reduce=add), input=source, output=Path(scratch, "counts"))
        _wait_for_maps(handle, _FILES // 4)
        leader_killed = time.time()
        cluster.kill_leader()
        _wait_for_maps(handle, 2 * _FILES // 3)
        earlier = handle.attempts()  # The final list omits the finished maps whose output is lost.
        worker_killed = time.time()
        cluster.kill_worker(_WORKERS - 1)
        lines = list(handle.wait().results())
        committed = time.time()
        final = {one.attempt: one for one in handle.attempts()}
    known = {one.attempt: one for one in earlier} | final
    attempts = [one for one in known.values() if one.attempt.stage in ("map", "reduce") and one.ended_ms]
    if sorted(text.strip() for text in lines) != sorted(f"{word}\t{_FILES}" for word in line.split()):
        sys.exit("the output is wrong")
    start = min(one.began_ms for one in attempts) / 1000
    rows = [
        {
            "worker": one.worker_id,
            "stage": one.attempt.stage,
            "attempt": one.attempt.attempt,
            "is_used": one.state == "done" and one.attempt in final,
            "began_s": round(one.began_ms / 1000 - start, 3),
            "ended_s": round(one.ended_ms / 1000 - start, 3),
        }
        for one in attempts
    ]
    moments = {"leader killed": leader_killed, "worker killed": worker_killed, "output committed": committed}
    return {"attempts": rows, "events_s": {name: round(at - start, 3) for name, at in moments.items()}}


def _wait_for_maps(handle: JobHandle, count: int) -> None:
    for status in handle.watch(timeout=120):
        if status.stages[0].done >= count:
            return


def record_speed(data: Path, spark: str) -> dict[str, object]:
    """Time five workloads with jobrunner and its alternatives, and return the seconds of each round."""
    from benchmarks import everyday

    seconds: dict[str, dict[str, list[float]]] = {}
    events = everyday.generated(data, _EVENTS)
    pythons = dict.fromkeys(("jobrunner", "script", "pool"), sys.executable) | {"spark": spark}
    for name in _EVERYDAY:
        digests = set()
        for side in [*pythons] * _ROUNDS:
            elapsed, digest = everyday.measure(pythons[side], side, name, events)
            seconds.setdefault(name, {}).setdefault(side, []).append(round(elapsed, 3))
            digests.add(digest)
        if len(digests) > 1:
            sys.exit(f"{name}: the outputs differ")
    with tempfile.NamedTemporaryFile("r") as log:
        options = ["--sides", "jobrunner,polars", "--rounds", str(_ROUNDS), "--log", log.name]
        subprocess.run([sys.executable, "-m", "benchmarks.tpch", data / "tpch", *_TABLES, *options], check=True)
        for run in map(json.loads, log):
            seconds.setdefault(run["workload"], {}).setdefault(run["side"], []).append(round(run["wall_s"], 3))
    versions = {name: version(name) for name in ("duckdb", "polars")}
    program = "import pyspark; print(pyspark.__version__)"
    versions["pyspark"] = subprocess.check_output([spark, "-c", program], text=True).strip()
    return {"cpus": os.cpu_count(), "versions": versions, "seconds": seconds}


# --- drawing ----------------------------------------------------------------------------------------------------------


def draw_failover(record: dict) -> None:
    from matplotlib import pyplot
    from matplotlib.patches import Patch

    _, axes = pyplot.subplots(figsize=(9, 2.3), layout="constrained")
    colors = {"map": _BLUE, "map, run again": "#e69f00", "reduce": _GREEN, "lost": _GRAY}
    for attempt in record["attempts"]:
        kind = attempt["stage"]
        if not attempt["is_used"]:
            kind = "lost"
        elif kind == "map" and attempt["attempt"]:
            kind = "map, run again"
        width = attempt["ended_s"] - attempt["began_s"]
        axes.barh(attempt["worker"], width, left=attempt["began_s"], height=0.6, color=colors[kind], edgecolor="white")
    for name, at in record["events_s"].items():
        color = _RED
        if "killed" not in name:
            color = _GREEN
        axes.axvline(at, color=color, linestyle="--")
        axes.text(at, 1.03, name, color=color, ha="center", transform=axes.get_xaxis_transform())
    axes.set_yticks(range(_WORKERS), [f"worker {number}" for number in range(_WORKERS)])
    axes.set_xlabel("seconds")
    handles = [Patch(color=color, label=label) for label, color in colors.items()]
    axes.legend(handles=handles, loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
    _tidy(axes)


def draw_speed(record: dict) -> None:
    from matplotlib import pyplot

    titles = _EVERYDAY | _TABLES
    figure, panels = pyplot.subplots(2, 3, figsize=(9, 3.6), layout="constrained")
    *used, spare = panels.flat
    for axes, (name, title) in zip(used, titles.items(), strict=True):
        medians = {side: statistics.median(times) for side, times in record["seconds"][name].items()}
        sides = sorted(medians, key=medians.__getitem__)
        for side in sides:
            label = _SIDES.get(side, side.capitalize())
            color = _GRAY
            if side == "jobrunner":
                label = side
                color = _BLUE
            axes.bar_label(axes.barh(label, medians[side], color=color), fmt="%.1f s", padding=2)
        axes.set_title(title, loc="left", fontsize="medium")
        axes.set_xlim(0, 1.3 * max(medians.values()))
        axes.xaxis.set_visible(False)
        _tidy(axes)
        axes.spines["bottom"].set_visible(False)
    spare.axis("off")
    spare.text(
        0, 0.5, f"From process start to exit,\non {record['cpus']} CPUs. Medians of {_ROUNDS} runs.", va="center"
    )
    figure.get_layout_engine().set(hspace=0.12)


def _tidy(axes: Axes) -> None:
    axes.invert_yaxis()
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(left=False)


def draw() -> None:
    from matplotlib import pyplot

    pyplot.rcParams |= {"svg.hashsalt": "jobrunner", "font.size": 9}  # The same record gives the same file.
    functions = {"failover": draw_failover, "speed": draw_speed}
    for record in IMAGES.glob("*.json"):
        functions[record.stem](json.loads(record.read_text()))
        pyplot.savefig(record.with_suffix(".svg"), metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("failover")
    commands.add_parser("draw")
    speed = commands.add_parser("speed")
    speed.add_argument("data", type=Path)
    speed.add_argument("--spark", metavar="PYTHON", required=True)
    options = parser.parse_args()
    if options.command == "draw":
        draw()
        return
    if options.command == "speed":
        record = record_speed(options.data.resolve(), options.spark)
    else:
        record = record_failover()
    (IMAGES / f"{options.command}.json").write_text(json.dumps(record, indent=1) + "\n")


if __name__ == "__main__":
    main()
