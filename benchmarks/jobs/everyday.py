"""Benchmark of ordinary Python jobs against a one-process script, a hand-written process pool and PySpark's RDDs.

    python -m benchmarks.everyday DATA_DIR [JOB ...] [--events 4000000] [--rounds 3] [--spark PYTHON] [--base TREE]

All sides call the functions of everyday_jobs.py. Runs alternate, are timed from process start to exit, and must write
the same lines. jobrunner's time includes a cold start of three masters. The pool has two processes, keeps everything in
memory, and has no checksums or recovery. The input is generated in DATA_DIR on first use. TREE is a checkout of another
version of jobrunner, installed in its own `.venv`.
"""

import argparse
import csv
import gc
import gzip
import json
import multiprocessing
import os
import pickle
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any

from benchmarks.everyday_jobs import BASIC, RICH_TYPES, WORKLOADS, Pairs, Workload, generate

_PARTITIONS = 8


def records(path: Path, format: str) -> Iterator[Any]:
    """Read a file as a user would without jobrunner."""
    if format == "parquet":
        import pyarrow.parquet as pq

        return chain.from_iterable(batch.to_pylist() for batch in pq.ParquetFile(path).iter_batches())
    file = gzip.open(path, "rt") if path.suffix == ".gz" else open(path)  # noqa: SIM115 - read lazily
    return file if format == "text" else csv.DictReader(file) if format == "csv" else map(json.loads, file)


def _group(work: Workload, paths: Iterable[Path]) -> dict[Any, list[Any]]:
    groups = defaultdict(list)
    for path in paths:
        for record in records(path, work.format):
            for key, value in work.map(record):
                groups[key].append(value)
    return groups


def _reduce(work: Workload, key: Any, values: Iterable[Any]) -> Pairs:
    assert work.reduce is not None
    return work.reduce(key, iter(sorted(values) if work.sort_values else values))


def _write(path: Path, pairs: Pairs) -> None:
    with open(path, "w") as file:
        file.writelines(f"{key}\t{value}\n" for key, value in pairs)


def run_script(work: Workload, source: Path, output: Path) -> None:
    output.mkdir()
    paths = sorted(source.iterdir())
    if work.reduce is None:
        results = (work.map(record) for path in paths for record in records(path, work.format))
    else:
        results = (_reduce(work, key, values) for key, values in _group(work, paths).items())
    _write(output / "part-0", chain.from_iterable(results))


def pool_map(work: Workload, path: Path, scratch: Path) -> None:
    partitions: list[dict[Any, list[Any]]] = [{} for _ in range(_PARTITIONS)]
    for key, values in _group(work, [path]).items():
        if work.combine and len(values) > 1:
            values = [value for _, value in work.combine(key, values)]
        partitions[hash(key) % _PARTITIONS][key] = values  # Forked processes share the hash seed.
    for number, partition in enumerate(partitions):
        (scratch / f"block-{number}-{path.name}").write_bytes(pickle.dumps(partition, 5))


def pool_reduce(work: Workload, number: int, output: Path) -> None:
    groups: dict[Any, list[Any]] = defaultdict(list)
    for block in sorted(output.glob(f"block-{number}-*")):
        for key, values in pickle.loads(block.read_bytes()).items():
            groups[key] += values
    _write(output / f"part-{number}", chain.from_iterable(_reduce(work, key, groups[key]) for key in sorted(groups)))


def run_pool(work: Workload, source: Path, output: Path) -> None:
    if work.reduce is None:  # The only such job reads one gzip file, which a pool cannot divide.
        run_script(work, source, output)
        return
    gc.disable()
    output.mkdir()
    with multiprocessing.get_context("fork").Pool(2) as pool:
        pool.starmap(pool_map, [(work, path, output) for path in source.iterdir()], 1)
        pool.starmap(pool_reduce, [(work, number, output) for number in range(_PARTITIONS)], 1)


def run_jobrunner(work: Workload, source: Path, output: Path) -> None:
    from jobrunner import Job

    job = Job(
        map=work.map, reduce=work.reduce, combine=work.combine, sort_values=work.sort_values, input_format=work.format
    )
    job.run(input=str(source), output=str(output))


def run_spark(work: Workload, source: Path, output: Path) -> None:
    from pyspark import SparkConf, SparkContext

    os.environ |= {"PYSPARK_PYTHON": sys.executable, "PYTHONPATH": os.getcwd()}
    context = SparkContext("local[2]", conf=SparkConf().set("spark.ui.enabled", "false"))
    paths, combine = sorted(source.iterdir()), work.combine
    pairs = context.parallelize(paths, len(paths)).flatMap(lambda path: records(path, work.format)).flatMap(work.map)
    if combine is not None:
        pairs = pairs.reduceByKey(lambda left, right: next(combine(None, (left, right)))[1], 4)
        pairs = pairs.flatMap(lambda pair: _reduce(work, pair[0], [pair[1]]))
    elif work.reduce is not None:
        pairs = pairs.groupByKey(4).flatMap(lambda group: _reduce(work, *group))
    pairs.map(lambda pair: f"{pair[0]}\t{pair[1]}").saveAsTextFile(str(output))


SIDES = {"jobrunner": run_jobrunner, "base": run_jobrunner, "script": run_script, "pool": run_pool, "spark": run_spark}


def generated(directory: Path, events: int) -> Path:
    """Return the directory with the input of this size, which is generated on first use."""
    data = directory.resolve() / str(events)
    if not (data / "complete").exists():
        generate(data, events)
        (data / "complete").touch()
    return data


def measure(python: str, side: str, name: str, data: Path) -> tuple[float, int]:
    """Run one side in a new process. Return its seconds, and an order-independent hash of its lines."""
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "out")
        command = [python, "-m", "benchmarks.everyday", str(data), name, "--run", side, str(output)]
        # Another version must not import this tree's package, so all sides start beside a copy of the benchmarks.
        shutil.copytree(Path(__file__).parent, Path(directory, "benchmarks"))
        started = time.perf_counter()
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        seconds = time.perf_counter() - started
        if done.returncode:
            sys.exit(f"{side} failed on {name}: {done.stderr[-2_000:]}")
        return seconds, sum(sum(map(hash, part.read_bytes().splitlines())) for part in output.glob("part-*"))


def compare(name: str, pythons: dict[str, str], data: Path, rounds: int, slow_rounds: int) -> dict[str, float]:
    """Print a job's median times, and return the median ratio of jobrunner's time to that of each other side."""
    seconds, digests = defaultdict(list), set()
    for number in range(rounds):
        for side, python in pythons.items():
            if side in ("jobrunner", "base", "pool") or number < slow_rounds:
                elapsed, digest = measure(python, side, name, data)
                seconds[side].append(elapsed)
                digests.add(digest)
    if len(digests) > 1:
        sys.exit(f"{name}: the outputs differ")
    ratios = {
        side: statistics.median(ours / theirs for ours, theirs in zip(seconds["jobrunner"], times, strict=False))
        for side, times in seconds.items()
        if side != "jobrunner"
    }
    medians = "  ".join(f"{side} {statistics.median(times):5.1f} s" for side, times in seconds.items())
    print(f"{name:16}{medians}", *(f"  /{side} {ratio:.2f}" for side, ratio in ratios.items()), flush=True)
    return ratios


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("jobs", nargs="*", default=list(WORKLOADS), help=", ".join(WORKLOADS))
    parser.add_argument("--events", type=int, default=4_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--sides", default="script,pool", help="what to compare jobrunner with (default: %(default)s)")
    parser.add_argument("--spark", metavar="PYTHON", help="also compare with PySpark, using this interpreter")
    parser.add_argument("--base", type=Path, metavar="TREE", help="also compare with this version of jobrunner")
    parser.add_argument("--slow-rounds", type=int, help="fewer rounds for the script and PySpark")
    parser.add_argument("--run", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        work = WORKLOADS[options.jobs[0]]
        SIDES[options.run[0]](work, options.data / work.input, Path(options.run[1]))
        return
    data = generated(options.data, options.events)
    sides = filter(None, options.sides.split(","))
    pythons = dict.fromkeys(["jobrunner", *sides], sys.executable)
    if options.spark:
        pythons["spark"] = options.spark
    if options.base:
        pythons["base"] = str(options.base.resolve() / ".venv/bin/python")
    slow_rounds = options.slow_rounds or options.rounds
    ratios = {name: compare(name, pythons, data, options.rounds, slow_rounds) for name in options.jobs}
    for title, names in (("basic", BASIC), ("rich types", RICH_TYPES)):
        for side in list(pythons)[1:]:
            if some := [ratios[name][side] for name in names if name in ratios]:
                mean = statistics.geometric_mean(some)
                print(f"{title}: jobrunner/{side}: geometric mean {mean:.2f}, worst {max(some):.2f}")


if __name__ == "__main__":
    main()
