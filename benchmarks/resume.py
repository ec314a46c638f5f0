"""What resuming saves, and what keeping finished work costs a job that succeeds.

    python -m benchmarks.resume [--map-seconds 60] [--mib 256] [--tasks 20000] [--rounds 5] [--only resume|keep]

resume  A job with `--map-seconds` of map work (wall time, on all CPUs) fails on a typo in its reducer. After the fix,
        `--resume` is compared with a fresh run.
keep    Jobs run with the default settings and with resume.bytes_max=0, in alternating order: a word count and a
        map-only job on `--mib` of text, `--tasks` tasks that do nothing, and a tiny job, cold and on a cluster.

Times are medians from process start to exit, and `cpu` is the user and system time of all processes.
Outputs are compared.
"""

import argparse
import hashlib
import os
import random
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.wordcount_python import gen
from jobrunner import Client
from jobrunner.support.settings.structs import ResumeSection
from jobrunner.support.system import portability
from jobrunner.testing.local import LocalCluster

JOBS = """
import hashlib
import jobrunner as jr

def stretch(line):
    yield line[:2], hashlib.pbkdf2_hmac("sha256", line.encode(), b"salt", jr.param("iterations", 1)).hex()

def smallest(key, values):
    yield key, min(values)

def words(line):
    return line.split()

expensive = jr.Job(map=stretch, reduce=smallest)
count = jr.Job(map=words, reduce=jr.Count())
upper = jr.Job(map=lambda line: [(line.upper(), len(line))])
nothing = jr.Job(map=lambda line: None, reduce=jr.Sum())
"""
_LINES = 100_000
_WARM_JOBS = 40  # Per round.

Times = tuple[float, float]  # Wall and CPU seconds.


def run(home: Path, *words: str, status: int = 0) -> Times:
    """Run a job with the output `out`."""
    shutil.rmtree(home / "out", ignore_errors=True)
    argv = [sys.executable, "-m", "jobrunner", "run", *words, "--output", "out"]
    before, began = resource.getrusage(resource.RUSAGE_CHILDREN), time.perf_counter()
    result = subprocess.run(argv, cwd=home, capture_output=True, text=True, check=False)
    wall, after = time.perf_counter() - began, resource.getrusage(resource.RUSAGE_CHILDREN)
    assert result.returncode == status, result.stderr
    return wall, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def checksum(output: Path) -> str:
    content = hashlib.sha256()
    for part in sorted(output.glob("part-*")):
        content.update(part.read_bytes())
    return content.hexdigest()


def resume(home: Path, map_seconds: float) -> None:
    (home / "lines.txt").write_text("".join(f"{number * 7919 % 100_003:06}\n" for number in range(_LINES)))
    began = time.process_time()
    hashlib.pbkdf2_hmac("sha256", b"line", b"salt", 200_000)
    per_line_s = map_seconds * portability.cpu_count() / _LINES
    iterations = max(1, round(per_line_s / (time.process_time() - began) * 200_000))
    words = ["jobs.py:expensive", "lines.txt", "--mappers", "16", "--param", f"iterations={iterations}"]
    (home / "jobs.py").write_text(JOBS.replace("min(values)", "minimum(values)"))
    failed, _ = run(home, *words, status=1)
    (home / "jobs.py").write_text(JOBS)
    resumed, _ = run(home, *words, "--resume")
    expected = checksum(home / "out")
    fresh, _ = run(home, *words)
    assert checksum(home / "out") == expected
    print(f"failed after {failed:.2f} s; resumed {resumed:.2f} s, fresh {fresh:.2f} s: {resumed / fresh:.3f}")


def compare(name: str, rounds: int, measure: Callable[[bool], tuple[Times, str]]) -> None:
    """Print a row. `measure` takes whether to keep work, and also returns the output's checksum."""
    times: dict[bool, list[Times]] = {True: [], False: []}
    outputs = {measure(True)[1]}  # Not counted: it fills the page cache.
    for number in range(rounds):
        for keeps in (True, False) if number % 2 else (False, True):
            taken, output = measure(keeps)
            times[keeps].append(taken)
            outputs.add(output)
    assert len(outputs) == 1, name
    cells = []
    for on, off in zip(zip(*times[True], strict=True), zip(*times[False], strict=True), strict=True):
        kept, plain = statistics.median(on), statistics.median(off)
        cells.append(f"{kept:.4g} s | {plain:.4g} s | {kept / plain:.3f}")
    print(f"| {name} | {' | '.join(cells)} |", flush=True)


def cold(home: Path, *words: str) -> Callable[[bool], tuple[Times, str]]:
    def measure(keeps: bool) -> tuple[Times, str]:
        bytes_max = ResumeSection().bytes_max if keeps else 0  # Both sides pay for the validation of --set.
        return run(home, *words, "--set", f"resume.bytes_max={bytes_max}"), checksum(home / "out")

    return measure


def warm(home: Path, cluster: LocalCluster) -> Callable[[bool], tuple[Times, str]]:
    """Measure one of many tiny jobs. The CPU time is the submitter's."""

    def measure(keeps: bool) -> tuple[Times, str]:
        walls, outputs = [], Path(tempfile.mkdtemp(dir=home))
        with Client.from_dir(cluster.directory, settings={} if keeps else {"resume.bytes_max": 0}) as client:
            cpu = time.process_time()
            for number in range(_WARM_JOBS):
                began = time.perf_counter()
                client.submit(gen, input=home / "tiny.txt", output=outputs / str(number), reducers=1).wait()
                walls.append(time.perf_counter() - began)
            return (statistics.median(walls), (time.process_time() - cpu) / _WARM_JOBS), checksum(outputs / "0")

    return measure


def keep(home: Path, mib: int, tasks: int, rounds: int) -> None:
    generator = random.Random(1)
    vocabulary = [f"word{number}" for number in range(50_000)]
    block = "".join(" ".join(generator.choices(vocabulary, k=10)) + "\n" for _ in range(11_000)).encode()[: 1 << 20]
    with open(home / "text.txt", "wb") as file:
        file.writelines([block] * mib)
    (home / "tiny.txt").write_bytes(block[:4_096])
    (home / "tasks.txt").write_text("a\n" * tasks)
    (home / "jobs.py").write_text(JOBS)
    print("| Job | Keeping | Not keeping | Ratio | CPU, keeping | CPU, not keeping | Ratio |\n" + "|---" * 7 + "|")
    compare(f"word count, {mib} MiB", rounds, cold(home, "jobs.py:count", "text.txt"))
    compare(f"map-only, {mib} MiB", rounds, cold(home, "jobs.py:upper", "text.txt"))
    compare(f"{tasks} empty tasks", rounds, cold(home, "jobs.py:nothing", "tasks.txt", "--set", "input.split_bytes=2"))
    compare("tiny, cold", 2 * rounds, cold(home, "jobs.py:count", "tiny.txt"))
    with LocalCluster(workers=1, directory=home / "cluster") as cluster:
        compare("tiny, on a running cluster", rounds, warm(home, cluster))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--map-seconds", type=float, default=60)
    parser.add_argument("--mib", type=int, default=256)
    parser.add_argument("--tasks", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", choices=["resume", "keep"])
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="resume-benchmark-") as directory:
        home = Path(directory)
        os.environ |= {"XDG_CACHE_HOME": str(home / "cache"), "TMPDIR": directory}
        if options.only != "keep":
            resume(home, options.map_seconds)
        if options.only != "resume":
            keep(home, options.mib, options.tasks, options.rounds)


if __name__ == "__main__":
    main()
