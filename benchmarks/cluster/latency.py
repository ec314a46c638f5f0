"""The overhead of a job and of a task on a cluster that is already running.

Each task returns the number 1, and the job adds them up. jobrunner also reads a file, replicates each step on three
masters, and commits an output. The other sides only call functions.
"""

import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from statistics import median

from benchmarks.runner import peers
from benchmarks.runner.definition import CPUS, Benchmark, Figures, Side, Trial

_SMALL_JOBS = 21


def one(_: object) -> int:
    return 1


def _measure(run_job: Callable[[int], int], trial: Trial) -> Figures:
    """Time a function that runs a job with a given number of tasks, and returns their sum."""

    def milliseconds(tasks: int) -> float:
        started = time.perf_counter()
        total = run_job(tasks)
        assert total == tasks, f"{total} of {tasks} tasks were counted"
        return 1000 * (time.perf_counter() - started)

    milliseconds(10 * CPUS)  # Starts processes and connections.
    return {
        "A job with one task, ms": median(milliseconds(1) for _ in range(_SMALL_JOBS)),
        "A task of a large job, ms": milliseconds(trial.size) / trial.size,
    }


def with_jobrunner(trial: Trial) -> Figures:
    from benchmarks.jobs.scripts.count_job import job
    from jobrunner.testing import LocalCluster

    line = "x\n"
    numbers = count()

    def run_job(tasks: int) -> int:
        source = Path(f"{next(numbers)}.txt")
        source.write_text(line * tasks)
        handle = cluster.client.submit(job, input=source, output=trial.output / source.stem, reducers=1)
        result = handle.wait()
        assert result.status.stages[0].tasks == tasks
        (counted,) = result.results()
        return int(counted.split()[1])

    with LocalCluster(masters=3, workers=1, slots=CPUS, settings={"input.split_bytes": len(line)}) as cluster:
        return _measure(run_job, trial)


def with_pool(trial: Trial) -> Figures:
    import multiprocessing

    with multiprocessing.get_context("fork").Pool(CPUS) as pool:
        return _measure(lambda tasks: sum(pool.map(one, range(tasks), chunksize=1)), trial)


def with_ray(trial: Trial) -> Figures:
    with peers.ray_cluster():
        import ray

        task = ray.remote(one)
        return _measure(lambda tasks: sum(ray.get([task.remote(number) for number in range(tasks)])), trial)


def with_dask(trial: Trial) -> Figures:
    with peers.dask_client() as client:
        return _measure(lambda tasks: sum(client.gather(client.map(one, range(tasks), pure=False))), trial)


BENCHMARK = Benchmark(
    workloads=["overhead"],
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Process pool", with_pool, peers.PLAIN_PYTHON),
        Side("Ray", with_ray, peers.RAY),
        Side("Dask", with_dask, peers.DASK),
    ],
    unit="tasks",
    size=2_000,
    tiny_size=20,
)
