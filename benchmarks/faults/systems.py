"""What a reader sees after a worker, a function or the driver has failed, and how much work is repeated."""

from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.faults import programs
from benchmarks.faults.injection import System, run_trial
from benchmarks.faults.job import FAULTS, PARTS, Action
from benchmarks.faults.tables import full_tables
from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Figures, Launch, Side, Trial

_WITHOUT_WORKERS = [name for name, fault in FAULTS.items() if fault.action is not Action.KILL_WORKER]

_SYSTEMS = [
    System(Side("jobrunner", programs.with_jobrunner)),
    System(Side("jobrunner cluster", programs.on_running_cluster), needs_cluster=True),
    System(Side("Spark", programs.with_spark, peers.SPARK)),
    System(Side("Spark with Delta", programs.with_spark_and_delta, peers.SPARK_WITH_DELTA), writes_delta=True),
    System(Side("Ray Data", programs.with_ray_data, peers.RAY)),
    System(Side("Dask", programs.with_dask, peers.DASK)),
    System(Side("Daft", programs.with_daft, peers.DAFT_ON_RAY)),
    System(Side("Sail", programs.with_sail, peers.SAIL, workloads=_WITHOUT_WORKERS)),
]


def generate(data: Path, rows: int) -> None:
    for part in range(PARTS):
        pq.write_table(pa.table({"id": range(part, rows, PARTS)}), data / f"{part}.parquet")


def supervise(side: Side, trial: Trial, launch: Launch) -> Figures:
    # With --base, a side has another name.
    system = next(system for system in _SYSTEMS if system.side.run is side.run)
    return run_trial(system, trial, launch)


BENCHMARK = Benchmark(
    workloads=list(FAULTS),
    sides=[system.side for system in _SYSTEMS],
    unit="rows",
    size=8_000,
    tiny_size=800,
    rounds=1,
    generate=generate,
    supervise=supervise,
    tabulate=full_tables,
)
