"""Fifteen ordinary jobs, in which every side calls the same Python functions.

The functions are in everyday_jobs.py. The pool is a small hand-written MapReduce, without checksums or recovery.
"""

import csv
import gc
import gzip
import json
import pickle
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any

from benchmarks.jobs import events
from benchmarks.jobs.everyday_jobs import WORKLOADS, Pairs, Workload
from benchmarks.runner import peers
from benchmarks.runner.answers import lines_in_any_order
from benchmarks.runner.definition import CPUS, Benchmark, Side, Trial

_PARTITIONS = 4 * CPUS


def records(path: Path, format: str) -> Iterator[Any]:
    """Read a file as a user would without jobrunner."""
    if format == "parquet":
        import pyarrow.parquet as pq

        return chain.from_iterable(batch.to_pylist() for batch in pq.ParquetFile(path).iter_batches())
    file = gzip.open(path, "rt") if path.suffix == ".gz" else open(path)  # noqa: SIM115 - read lazily
    if format == "csv":
        return csv.DictReader(file)
    if format == "jsonl":
        return map(json.loads, file)
    return file


def _map(work: Workload, path: Path) -> Pairs:
    return chain.from_iterable(map(work.map, records(path, work.format)))


def _reduce(work: Workload, key: Any, values: Iterable[Any]) -> Pairs:
    assert work.reduce is not None
    return work.reduce(key, iter(sorted(values) if work.sort_values else values))


def _write(path: Path, pairs: Pairs) -> None:
    with open(path, "w") as file:
        file.writelines(f"{key}\t{value}\n" for key, value in pairs)


def with_jobrunner(trial: Trial) -> None:
    from jobrunner import Job

    work = WORKLOADS[trial.workload]
    job = Job(
        map=work.map, reduce=work.reduce, combine=work.combine, sort_values=work.sort_values, input_format=work.format
    )
    job.run(input=trial.data / work.input, output=trial.output)


def _pool_map(work: Workload, path: Path) -> None:
    groups = defaultdict(list)
    for key, value in _map(work, path):
        groups[key].append(value)
    partitions = [{} for _ in range(_PARTITIONS)]
    for key, values in groups.items():
        if work.combine and len(values) > 1:
            values = [value for _, value in work.combine(key, values)]
        # Forked processes share the hash seed.
        partitions[hash(key) % _PARTITIONS][key] = values
    for number, partition in enumerate(partitions):
        Path(f"block-{number}-{path.name}").write_bytes(pickle.dumps(partition, pickle.HIGHEST_PROTOCOL))


def _pool_reduce(work: Workload, number: int, output: Path) -> None:
    groups = defaultdict(list)
    for block in Path().glob(f"block-{number}-*"):
        for key, values in pickle.loads(block.read_bytes()).items():
            groups[key] += values
    results = (_reduce(work, key, values) for key, values in groups.items())
    _write(output / f"part-{number}", chain.from_iterable(results))


def with_pool(trial: Trial) -> None:
    import multiprocessing

    work = WORKLOADS[trial.workload]
    paths = sorted((trial.data / work.input).iterdir())
    gc.disable()
    trial.output.mkdir()
    if work.reduce is None:
        (path,) = paths  # One gzip file, which a pool cannot divide.
        _write(trial.output / "part", _map(work, path))
        return
    with multiprocessing.get_context("fork").Pool(CPUS) as pool:
        pool.starmap(_pool_map, [(work, path) for path in paths], chunksize=1)
        pool.starmap(_pool_reduce, [(work, number, trial.output) for number in range(_PARTITIONS)], chunksize=1)


def with_spark(trial: Trial) -> None:
    work = WORKLOADS[trial.workload]
    paths = sorted((trial.data / work.input).iterdir())

    def combine(left: Any, right: Any) -> Any:
        _, value = next(work.combine(None, (left, right)))
        return value

    with peers.spark_session() as spark:
        # Python reads the files itself, which saves copying each record from the JVM.
        pairs = spark.sparkContext.parallelize(paths, len(paths)).flatMap(lambda path: _map(work, path))
        if work.combine:
            groups = pairs.reduceByKey(combine, CPUS).mapValues(lambda value: [value])
        else:
            groups = pairs.groupByKey(CPUS)
        results = groups.flatMap(lambda group: _reduce(work, *group))
        results.map(lambda pair: f"{pair[0]}\t{pair[1]}").saveAsTextFile(str(trial.output))


BENCHMARK = Benchmark(
    workloads=list(WORKLOADS),
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Process pool", with_pool, peers.PLAIN_PYTHON),
        Side("Spark", with_spark, peers.SPARK, workloads=["daily-sales", "sessions", "inverted-index"]),
    ],
    unit="events",
    size=1_000_000,
    tiny_size=4_000,
    generate=events.generate,
    answer=lines_in_any_order,
)
