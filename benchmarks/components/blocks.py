"""The cost of a block: a shuffle among many maps and reducers, with only four pairs in each block.

Three workers exchange the blocks. The CPU time is that of all the cluster's processes, so it includes the cost of the
tasks and of the pairs.
"""

import hashlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from benchmarks.runner.definition import Benchmark, Figures, Side, Trial

_PAIRS_PER_BLOCK = 4


def generate(directory: Path, tasks: int) -> None:
    """Write a range of numbers for each map."""
    each = tasks * _PAIRS_PER_BLOCK
    for number in range(tasks):
        (directory / f"{number:06}.txt").write_text(f"{number * each} {(number + 1) * each}\n")


def pairs(line: str) -> Iterator[tuple[str, str]]:
    first, end = map(int, line.split())
    for number in range(first, end):
        yield f"{number:010}", hashlib.sha1(b"%d" % number).hexdigest()


def only_value(key: str, values: Iterator[str]) -> Iterator[tuple[str, str]]:
    (value,) = values
    yield key, value


def _cpu_s(cluster) -> float:
    """Return the CPU time of a cluster's processes, including those that have exited."""
    import psutil

    seconds = 0.0
    for daemon in (*cluster.masters, *cluster.workers):
        parent = psutil.Process(daemon.pid)
        for process in (parent, *parent.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                seconds += times.user + times.system + times.children_user + times.children_system
    return seconds


def with_jobrunner(trial: Trial) -> Figures:
    from jobrunner import Job
    from jobrunner.testing import LocalCluster

    job = Job(map=pairs, reduce=only_value)
    blocks = trial.size**2
    settings = {"input.split_files_max": 1, "shuffle.compression": "lz4"}
    with LocalCluster(masters=3, workers=3, slots=1, settings=settings) as cluster:
        before_s = _cpu_s(cluster)
        result = cluster.client.submit(job, input=trial.data, output=trial.output, reducers=trial.size).wait()
        assert [stage.tasks for stage in result.status.stages] == [trial.size, trial.size]
        expected = [f"{key}\t{value}" for key, value in pairs(f"0 {blocks * _PAIRS_PER_BLOCK}")]
        assert sorted(result.results()) == expected
        cpu_s = _cpu_s(cluster) - before_s
    return {"CPU time of the job, s": cpu_s, "CPU time for each block, ms": 1000 * cpu_s / blocks}


BENCHMARK = Benchmark(
    workloads=["shuffle"],
    sides=[Side("jobrunner", with_jobrunner)],
    unit="maps and as many reducers",
    size=500,
    tiny_size=4,
    rounds=1,
    generate=generate,
)
