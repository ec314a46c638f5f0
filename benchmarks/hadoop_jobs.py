"""Benchmark of unchanged Hadoop Streaming and mrjob word counts against the runners that they were written for.

    python -m benchmarks.hadoop_jobs DATA_DIR [streaming] [mrjob] [--mib 64] [--rounds 3] [--slow-rounds 1]

Runs alternate, are timed from process start to exit, and must write the same lines. jobrunner's time includes a cold
start of three masters. Every side may use all CPUs: the input has one file for each, and Hadoop gets as many concurrent
maps and reducers. Streaming's default of one reducer is measured too. mrjob's local runner is slow, so it runs only in
the first `--slow-rounds`.
"""

import argparse
import os
import random
import resource
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import accumulate
from pathlib import Path

from tests.support.programs import hadoop

CPUS = os.cpu_count() or 1
SCRIPTS = {
    "map.py": """\
import sys

for line in sys.stdin:
    for word in line.split():
        print(f"{word}\\t1")
""",
    "reduce.py": """\
import sys

current, total = None, 0
for line in sys.stdin:
    word, count = line.split("\\t")
    if word != current:
        if current is not None:
            print(f"{current}\\t{total}")
        current, total = word, 0
    total += int(count)
if current is not None:
    print(f"{current}\\t{total}")
""",
    "word_count.py": """\
from mrjob.job import MRJob


class WordCount(MRJob):
    def mapper(self, _, line):
        for word in line.split():
            yield word, 1

    def combiner(self, word, counts):
        yield word, sum(counts)

    def reducer(self, word, counts):
        yield word, sum(counts)


if __name__ == "__main__":
    WordCount.run()
""",
}


def generate(directory: Path, mib: int) -> None:
    """Write lines of 5 to 15 words, with Zipf's distribution over 200,000 words. Frequent words are shorter."""
    rng, letters = random.Random(0), "etaoinshrdlcumwfgypbvk"
    words = ["".join(rng.choices(letters, k=rng.randint(1, 4) + len(str(rank)))) for rank in range(200_000)]
    weights = list(accumulate(1 / rank for rank in range(1, len(words) + 1)))
    partial = directory.with_suffix(".partial")
    partial.mkdir(parents=True, exist_ok=True)
    for number in range(CPUS):
        with open(partial / f"{number}.txt", "w") as file:
            size = 0
            while size < (mib << 20) // CPUS:
                size += file.write(" ".join(rng.choices(words, cum_weights=weights, k=rng.randint(5, 15))) + "\n")
    partial.rename(directory)


def sides(workload: str, source: Path) -> dict[str, list[str]]:
    """Return the command of each side. It writes parts to the directory `out`."""
    python, jobrunner = sys.executable, [sys.executable, "-m", "jobrunner"]
    if workload == "mrjob":
        local = ["-r", "local", "--no-conf", "-q", "--no-bootstrap-mrjob", "--output-dir", "out"]
        return {
            "jobrunner": [*jobrunner, "mrjob", "word_count.py", str(source), "--output", "out", "--", "--no-conf"],
            "mrjob -r local": [python, "word_count.py", *local, str(source)],
        }
    mapper, reducer = f"{python} map.py", f"{python} reduce.py"
    streaming = ["-input", str(source), "-output", "out", "-mapper", mapper, "-reducer", reducer]
    one_reducer = [*jobrunner, "streaming", *streaming]
    streaming += ["-numReduceTasks", str(CPUS)]
    pipeline = f"mkdir out; cat {shlex.quote(str(source))}/* | {mapper} | LC_ALL=C sort | {reducer} > out/part-00000"
    commands = {"jobrunner": [*jobrunner, "streaming", *streaming], "jobrunner, one reducer": one_reducer}
    commands["shell pipeline"] = ["sh", "-c", pipeline]
    if hadoop.is_available():
        java = ["java", "-cp", hadoop.class_path(alone=hadoop.STREAMING), "org.apache.hadoop.streaming.HadoopStreaming"]
        properties = [f"mapreduce.local.{side}.tasks.maximum={CPUS}" for side in ("map", "reduce")]
        properties += ["mapreduce.task.io.sort.mb=400", "mapreduce.client.completion.pollinterval=50"]
        properties += ["mapreduce.client.progressmonitor.pollinterval=50", "fs.local.block.size=134217728"]
        commands["Hadoop's local runner"] = [*java, *(f"-D{text}" for text in properties), *streaming]
    return commands


def measure(command: list[str], home: Path) -> tuple[float, float, list[bytes]]:
    """Return the elapsed seconds, the CPU seconds of the processes that were waited for, and the sorted output."""
    shutil.rmtree(home / "out", ignore_errors=True)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    before, started = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]), time.perf_counter()
    result = subprocess.run(command, cwd=home, env=environment, capture_output=True, text=True, check=False)
    seconds, cpu = time.perf_counter() - started, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    assert result.returncode == 0, result.stderr[-3000:]
    return seconds, cpu, sorted(b"".join(map(Path.read_bytes, home.glob("out/part-*"))).splitlines())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("workloads", nargs="*", default=["streaming", "mrjob"])
    parser.add_argument("--mib", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--slow-rounds", type=int, default=1)
    arguments = parser.parse_args()
    source = arguments.data.absolute() / f"words-{arguments.mib}"
    if not source.exists():
        generate(source, arguments.mib)
    print(
        f"| Word count of {arguments.mib} MiB | Runner | Median | CPU | Relative to jobrunner |\n|---|---|---|---|---|"
    )
    with tempfile.TemporaryDirectory() as name:
        for file, text in SCRIPTS.items():
            Path(name, file).write_text(text)
        for workload in arguments.workloads:
            commands, times, expected = sides(workload, source), dict[str, list[tuple[float, float]]](), None
            for number in range(arguments.rounds):
                for side, command in commands.items():
                    if side != "mrjob -r local" or number < arguments.slow_rounds:
                        seconds, cpu, lines = measure(command, Path(name))
                        expected = expected or lines
                        assert lines and lines == expected, f"{side} wrote different lines"
                        times.setdefault(side, []).append((seconds, cpu))
            medians = {side: list(map(statistics.median, zip(*runs, strict=True))) for side, runs in times.items()}
            for side, (seconds, cpu) in medians.items():
                ratio = seconds / medians["jobrunner"][0]
                print(f"| {workload} | {side} | {seconds:.1f} s | {cpu:.1f} s | {ratio:.2f} |", flush=True)


if __name__ == "__main__":
    main()
