"""The README's picture of a job that loses its leader and a worker.

    pip install matplotlib && python docs/_failover.py

It runs the job on a real cluster, checks the output, and draws the attempts in docs/_images/failover.svg.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from jobrunner import JobHandle

PICTURE = Path(__file__).parent / "_images/failover.svg"

_FILES = 24
_WORKERS = 3
_BLUE, _GREEN, _RED, _GRAY = "#2f6fba", "#2e8b57", "#c8372d", "#a9b0b8"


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
        final = {status.attempt: status for status in handle.attempts()}
    known = {status.attempt: status for status in earlier} | final
    attempts = [status for status in known.values() if status.attempt.stage in ("map", "reduce") and status.ended_ms]
    if sorted(text.strip() for text in lines) != sorted(f"{word}\t{_FILES}" for word in line.split()):
        sys.exit("the output is wrong")
    start = min(status.began_ms for status in attempts) / 1000
    rows = [
        {
            "worker": status.worker_id,
            "stage": status.attempt.stage,
            "attempt": status.attempt.attempt,
            "is_used": status.state == "done" and status.attempt in final,
            "began_s": round(status.began_ms / 1000 - start, 3),
            "ended_s": round(status.ended_ms / 1000 - start, 3),
        }
        for status in attempts
    ]
    moments = {"leader killed": leader_killed, "worker killed": worker_killed, "output committed": committed}
    return {"attempts": rows, "events_s": {name: round(at - start, 3) for name, at in moments.items()}}


def _wait_for_maps(handle: JobHandle, count: int) -> None:
    for status in handle.watch(timeout=120):
        if status.stages[0].done >= count:
            return


def draw_failover(record: dict) -> None:
    from matplotlib import pyplot
    from matplotlib.patches import Patch

    pyplot.rcParams["font.size"] = 9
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
    axes.invert_yaxis()
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(left=False)
    pyplot.savefig(PICTURE, metadata={"Date": None})


if __name__ == "__main__":
    draw_failover(record_failover())
