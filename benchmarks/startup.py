"""Latency breakdown of a tiny job: a cold `jobrunner run` with three masters, and a job on a running cluster.

    python -m benchmarks.startup [--rounds 10] [--masters 3]

Cold times run from process start until the job is planned (including imports, forks and the input check), until
`_SUCCESS` exists, and until the command exits. Warm times run from submission until each event in the job's history and
until wait() returns, both for jobs after a pause and for back-to-back jobs.

Prints the median and the best; `cpu` is the total user and system time of all processes. An uncounted first round
compiles the modules, as pip does on installation.
"""

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from datetime import datetime
from pathlib import Path

from benchmarks.wordcount_python import gen
from jobrunner.support.system.clock import parse_rfc3339
from jobrunner.testing.local import LocalCluster

EXAMPLE = Path(__file__).parents[1] / "examples" / "wordcount.py"

_PAUSE_S = 0.4  # Long enough for a worker to get ready for the next job.

Phases = dict[str, list[float]]


def cold(root: Path, source: Path, number: int, masters: int, phases: Phases) -> None:
    output = root / f"cold-{number}"
    command = [sys.executable, "-m", "jobrunner", "run", str(EXAMPLE), str(source), "--output", str(output), "--json"]
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    began = time.time()
    result = subprocess.run([*command, "--masters", str(masters)], capture_output=True, text=True, check=False)
    ended = time.time()
    assert result.returncode == 0, result.stderr
    status = json.loads(result.stdout)
    phases["planned"].append(_seconds(status["submitted_at"]) - began)
    phases["_SUCCESS"].append((output / "_SUCCESS").stat().st_mtime - began)
    phases["ended"].append(ended - began)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    phases["cpu"].append(after.ru_utime + after.ru_stime - used.ru_utime - used.ru_stime)


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp()


def warm(cluster: LocalCluster, root: Path, source: Path, number: int, phases: Phases) -> None:
    began = time.time()
    handle = cluster.client.submit(gen, input=[source], output=root / f"warm-{number}", reducers=1)
    phases["submit returned"].append(time.time() - began)
    handle.wait()
    phases["wait returned"].append(time.time() - began)
    for event in handle.history().events:
        where = f"{event.task.partition('/')[0]} " if event.task else ""
        phases[f"  {where}{event.what}"].append(max(0.0, parse_rfc3339(event.at) / 1000 - began))


def show(title: str, phases: Phases) -> None:
    print(title)
    for name, seconds in sorted(phases.items(), key=lambda item: statistics.median(item[1])):
        print(f"  {name:28}{1000 * statistics.median(seconds):7.0f} ms   best {1000 * min(seconds):.0f}")


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("--rounds", type=int, default=10)
    words.add_argument("--masters", type=int, default=3)
    asked = words.parse_args()
    os.environ.setdefault("PYTHONPATH", str(Path(__file__).parents[1]))
    with tempfile.TemporaryDirectory(prefix="jobrunner-startup-") as name:
        root = Path(name)
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        os.environ["PYTHONPYCACHEPREFIX"] = str(root / "compiled")
        source = root / "in.txt"
        source.write_text("the quick brown fox jumps over the lazy dog\n" * 230)
        phases: Phases = defaultdict(list)
        cold(root, source, asked.rounds, asked.masters, defaultdict(list))
        for number in range(asked.rounds):
            cold(root, source, number, asked.masters, phases)
        show("cold, from the start of the process until", phases)
        with LocalCluster(asked.masters, 1, 2) as cluster:
            warm(cluster, root / "first", source, 0, defaultdict(list))
            for how, pause_s in (("by itself", _PAUSE_S), ("right behind another one", 0.0)):
                phases = defaultdict(list)
                for number in range(asked.rounds):
                    time.sleep(pause_s)
                    warm(cluster, root / how, source, number, phases)
                show(f"a job {how} on a running cluster, from the call of submit until", phases)


if __name__ == "__main__":
    main()
