"""Benchmark of a word count on 4 workers, one of them ten times slower, against the other 3 alone.

    python -m benchmarks.straggler [INPUT...] [--rounds 3] [--python PATH]... [--spark PATH]

The slow worker's agent and slot processes are stopped (SIGSTOP) for 90 ms of every 100. Each `--python` names the
interpreter of another build to interleave with this one. `--spark` names one with PySpark, which runs the same number
of executors with speculation. All outputs must have the same word total. Times run from submission until the output is
published, on a cluster warmed up by a small job.

Without INPUT, 16 maps and 4 reduces sleep for 2 s and 0.5 s in short steps. They use no CPU, so this isolates the cost
of scheduling even on a busy machine.
"""

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from jobrunner import Job, Sum
from jobrunner.testing.local import LocalCluster

_STOPPED_S, _RUNNING_S = 0.09, 0.01
_CASES = {"3 workers": (3, False), "4 workers, one slow": (4, True)}


def words(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        yield word, 1


def wait(line: str) -> Iterator[tuple[str, int]]:
    """Sleep for 10 ms per line."""
    time.sleep(0.01)
    yield line, 1


def wait_at_end(key: str, values: Iterator[int]) -> Iterator[tuple[str, int]]:
    time.sleep(0.01)
    yield key, sum(values)


counting = Job(map=words, reduce=Sum())
waiting = Job(map=wait, reduce=wait_at_end)


def make_lines(directory: Path) -> list[str]:
    """Write 16 files of 200 lines, with 200 distinct lines in all."""
    directory.mkdir()
    for number in range(16):
        (directory / f"{number:02}.txt").write_text("".join(f"{line}\n" for line in range(200)))
    return [str(directory)]


def family(pid: int) -> list[int]:
    """Return a process and its descendants. This must be cheap, because it runs ten times per second."""
    pids = [pid]
    for parent in pids:
        with suppress(OSError):
            for thread in os.listdir(f"/proc/{parent}/task"):
                pids += map(int, Path(f"/proc/{parent}/task/{thread}/children").read_text().split())
    return pids


def send(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


@contextmanager
def slowed(worker: int) -> Iterator[None]:
    """Throttle a worker's process and its descendants to a tenth of the time."""
    done = threading.Event()

    def stop_and_go() -> None:
        while not done.is_set():
            pids = family(worker)
            send(pids, signal.SIGSTOP)
            time.sleep(_STOPPED_S)
            send(pids, signal.SIGCONT)
            time.sleep(_RUNNING_S)

    thread = threading.Thread(target=stop_and_go)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def count_words(output: Path) -> int:
    """Sum the counts of a finished output, which is the number of words of the input."""
    return sum(int(line.rpartition(b"\t")[2]) for part in output.glob("part-*") for line in part.open("rb"))


def run_once(inputs: list[str], *, masters: int, workers: int, slots: int, slow: bool) -> dict[str, object]:
    with tempfile.TemporaryDirectory(prefix="jobrunner-straggler-") as name:
        root = Path(name)
        (root / "small.txt").write_text("a b\n" * 100)
        job, settings = counting, {}
        if not inputs:
            job, inputs, settings = waiting, make_lines(root / "in"), {"input.split_files_max": 1}
        directory = root / "cluster"
        with LocalCluster(masters, workers, slots, settings=settings, directory=directory) as cluster:
            cluster.client.submit(job, input=[root / "small.txt"], output=root / "small").wait(60)
            time.sleep(1)
            with slowed(cluster.workers[-1].pid) if slow else nullcontext():
                begun_at = time.monotonic()
                handle = cluster.client.submit(job, input=inputs, output=root / "out", reducers=4)
                handle.wait(900)
                seconds = time.monotonic() - begun_at
            attempts = {stage.name: stage.attempts.get("superseded", 0) for stage in handle.status().stages}
            return {"seconds": seconds, "words": count_words(root / "out"), "superseded": attempts}


def run_spark(python: str, inputs: list[str], *, executors: int, slow: bool) -> dict[str, object]:
    with tempfile.TemporaryDirectory(prefix="jobrunner-straggler-") as name:
        output = Path(name) / "out"
        script = [python, str(Path(__file__).with_name("straggler_spark.py")), str(executors), str(output), *inputs]
        environ = {**os.environ, "PYSPARK_PYTHON": python, "SPARK_LOCAL_IP": "127.0.0.1", "SPARK_LOCAL_DIRS": name}
        with subprocess.Popen(script, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environ) as spark:
            assert spark.stdin is not None and spark.stdout is not None
            assert spark.stdout.readline() == "ready\n"
            commands = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in family(spark.pid)}
            found = [pid for pid, command in commands.items() if b"ExecutorBackend" in command]
            assert len(found) == executors
            with slowed(found[-1]) if slow else nullcontext():
                spark.stdin.write("\n")
                spark.stdin.flush()
                seconds = float(spark.stdout.readline())
        return {"seconds": seconds, "words": count_words(output)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("input", nargs="*", help="text files")
    parser.add_argument("--rounds", type=int, default=3, help="rounds per build and case (default 3)")
    parser.add_argument("--masters", type=int, default=3, help="number of masters (default 3)")
    parser.add_argument("--slots", type=int, default=1, help="slots per worker (default 1)")
    parser.add_argument("--python", action="append", default=[], help="interpreter of another build")
    parser.add_argument("--spark", help="interpreter that has PySpark; needs INPUT")
    parser.add_argument("--case", choices=_CASES, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.case:
        workers, slow = _CASES[options.case]
        masters, slots = options.masters, options.slots
        print(json.dumps(run_once(options.input, masters=masters, workers=workers, slots=slots, slow=slow)))
        return 0
    seconds: dict[tuple[str, str], list[float]] = {}
    found: set[object] = set()
    builds = [sys.executable, *options.python, *([options.spark] if options.spark else [])]
    for number in range(options.rounds):
        for python in builds:
            for case, (workers, slow) in _CASES.items():
                if python == options.spark:
                    result = run_spark(python, options.input, executors=workers, slow=slow)
                else:
                    cluster = ["--masters", str(options.masters), "--slots", str(options.slots)]
                    command = [python, __file__, *options.input, *cluster, "--case", case]
                    result = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
                seconds.setdefault((python, case), []).append(result["seconds"])
                found.add(result["words"])
                print(f"round {number}, {python}, {case}: {result}", flush=True)
    assert len(found) == 1, f"outputs differ: {found} words"
    print(f"on {os.cpu_count()} CPUs, medians of {options.rounds}:")
    for python in builds:
        alone, with_slow = (statistics.median(seconds[python, case]) for case in _CASES)
        print(f"{python}: {alone:.1f} s on 3 workers, {with_slow:.1f} s with a slow one: {with_slow / alone:.2f} x")
    return 0


if __name__ == "__main__":
    sys.exit(main())
