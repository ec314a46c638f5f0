"""The load on three real masters from thousands of simulated workers, over real sockets.

The job has 25 maps and 2 reduces for each worker. One machine plays all workers, so intervals and timeouts are
stretched. That does not change the CPU time of an event, and the idle load is converted back to the default intervals.
This benchmark uses internal modules, so `--base` needs a tree that has the same ones.
"""

from benchmarks.runner.definition import Benchmark, Figures, Side, Trial


def with_jobrunner(trial: Trial) -> Figures:
    from benchmarks.cluster.simulated_workers import Load, run_load

    workers = trial.size
    has_job = trial.workload == "job"
    load = Load(
        has_job=has_job,
        workers=workers,
        slots=4,
        maps=25 * workers,
        reduces=2 * workers,
        # The cluster finishes about 1,000 maps per second, whatever its size.
        map_s=workers / 250,
        reduce_s=workers / 500,
        stretch=10 if has_job else 2,
        # Two heartbeats of each worker in a large cluster.
        idle_s=max(1, workers / 125),
    )
    return run_load(trial.output, load)


BENCHMARK = Benchmark(
    workloads=["idle", "job"],
    sides=[Side("jobrunner", with_jobrunner)],
    unit="workers",
    size=2_000,
    tiny_size=10,
    rounds=1,
)
