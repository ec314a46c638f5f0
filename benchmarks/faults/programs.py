"""The job in each system: a function, a shuffle, a second function, and an overwrite of the output.

The job without a shuffle writes a new output, in the mode with which the system can resume. Each system but Sail
has two workers with two slots each, and all keep their default retries. A second run is the same program.
"""

import os
import re
from collections.abc import Callable
from pathlib import Path

from benchmarks.faults.job import FAULTS, PARTS, row_function
from benchmarks.runner import peers
from benchmarks.runner.definition import Trial

WORKERS = 2
SLOTS = 2
CLUSTER_DIRECTORY = "cluster"
# The held call would get a speculative attempt before the fault. The other systems start none by default.
SETTINGS = {"attempt.speculation_percent": 0}

_OBJECT_STORE_BYTES = 200 << 20


def _checkpoints(trial: Trial) -> str:
    return str(trial.output.with_name("checkpoints"))


def _jobrunner_worker_pid() -> int:
    """Return the process that holds the lock on the directory of this task's worker."""
    import jobrunner as jr

    directory = next(path for path in Path(jr.task().scratch_directory).parents if path.name.startswith("worker-"))
    inode = (directory / "directory.json").stat().st_ino
    return int(re.search(rf"(\d+) \w+:\w+:{inode} ", Path("/proc/locks").read_text())[1])


def _spark_executor_pid() -> int:
    """Return the parent of the daemon that has forked this Python process."""
    status = Path(f"/proc/{os.getppid()}/status").read_text()
    return int(re.search(r"PPid:\s+(\d+)", status)[1])


def _ray_node_pid() -> int:
    return int(os.environ["RAY_RAYLET_PID"])


def _run_jobrunner(trial: Trial, **options: object) -> None:
    import jobrunner as jr

    rows = jr.read_parquet(trial.data)
    rows = rows.select(id=jr.apply(row_function(trial, "first", _jobrunner_worker_pid), "id", type="int64"))
    if FAULTS[trial.workload].shuffles:
        rows = rows.repartition(PARTS)
        rows = rows.select(id=jr.apply(row_function(trial, "second", _jobrunner_worker_pid), "id", type="int64"))
    rows.write_parquet(trial.output, mode="overwrite", mappers=PARTS, resume=True, **options)


def with_jobrunner(trial: Trial) -> None:
    _run_jobrunner(trial, workers=WORKERS, slots=SLOTS, settings=SETTINGS)


def on_running_cluster(trial: Trial) -> None:
    _run_jobrunner(trial, cluster=trial.output.with_name(CLUSTER_DIRECTORY), checkpoint=_checkpoints(trial))


def _spark_function(trial: Trial, stage: str, worker_pid: Callable[[], int]):
    from pyspark.sql.functions import udf

    # The optimizer may move or repeat a deterministic function.
    function = udf(row_function(trial, stage, worker_pid), "long").asNondeterministic()
    return function("id").alias("id")


def _spark_rows(spark, trial: Trial, worker_pid: Callable[[], int]):
    rows = spark.read.parquet(str(trial.data)).select(_spark_function(trial, "first", worker_pid))
    if FAULTS[trial.workload].shuffles:
        rows = rows.checkpoint().repartition(PARTS, "id").select(_spark_function(trial, "second", worker_pid))
    return rows


def _spark_cluster(trial: Trial, more_settings: dict[str, str]):
    """Start Spark with executors in processes of their own."""
    import pyspark

    os.environ.update(SPARK_HOME=str(Path(pyspark.__file__).parent), SPARK_SCALA_VERSION="2.13")
    settings = {
        "spark.master": f"local-cluster[{WORKERS},{SLOTS},1024]",
        "spark.checkpoint.dir": _checkpoints(trial),
        "spark.sql.files.minPartitionNum": str(PARTS),
    }
    return peers.spark_session(settings | more_settings)


def with_spark(trial: Trial) -> None:
    spark = _spark_cluster(trial, {})
    rows = _spark_rows(spark, trial, _spark_executor_pid)
    rows.write.parquet(str(trial.output), mode="overwrite")


def with_spark_and_delta(trial: Trial) -> None:
    spark = _spark_cluster(trial, peers.delta_settings())
    if FAULTS[trial.workload].shuffles:
        rows = _spark_rows(spark, trial, _spark_executor_pid)
        rows.write.save(str(trial.output), format="delta", mode="overwrite")
        return

    # Only a stream resumes in another application. It commits each file, and stops when it has read them all.
    files = spark.readStream.schema("id long").option("maxFilesPerTrigger", 1).parquet(str(trial.data))
    rows = files.select(_spark_function(trial, "first", _spark_executor_pid))
    writer = rows.writeStream.trigger(availableNow=True)
    stream = writer.start(str(trial.output), format="delta", checkpointLocation=_checkpoints(trial))
    stream.awaitTermination()


def with_sail(trial: Trial) -> None:
    # This mode has stages and retries, but its workers are threads of this process.
    os.environ["SAIL_MODE"] = "local-cluster"
    os.environ["SAIL_EXECUTION__DEFAULT_PARALLELISM"] = str(PARTS)
    os.environ["SAIL_EXECUTION__CHECKPOINT__PATH"] = f"file://{_checkpoints(trial)}"
    with peers.sail_session() as spark:
        rows = _spark_rows(spark, trial, os.getpid)
        rows.write.parquet(str(trial.output), mode="overwrite")


def _start_ray() -> None:
    """Start a head that runs no tasks, and a node for each worker."""
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    import ray
    from ray.cluster_utils import Cluster

    # The trial kills the nodes. If they stopped at exit, before the driver has disconnected, it would fail.
    cluster = Cluster(shutdown_at_exit=False)
    for cpus in [0, *[SLOTS] * WORKERS]:
        cluster.add_node(num_cpus=cpus, object_store_memory=_OBJECT_STORE_BYTES, include_dashboard=False)
    ray.init(cluster.address)


def with_ray_data(trial: Trial) -> None:
    # Otherwise one task reads all these small files, whatever override_num_blocks says, and no checkpoint can help.
    os.environ.update(RAY_DATA_PARQUET_BIN_PACKING_BYTES="1", RAY_DATA_PARQUET_FOOTER_NUM_ACTORS="1")
    _start_ray()
    import ray.data
    from ray.data.checkpoint import CheckpointConfig

    first = row_function(trial, "first", _ray_node_pid)
    second = row_function(trial, "second", _ray_node_pid)
    shuffles = FAULTS[trial.workload].shuffles
    if not shuffles:
        context = ray.data.DataContext.get_current()
        context.checkpoint_config = CheckpointConfig(id_column="id", checkpoint_path=_checkpoints(trial))

    rows = ray.data.read_parquet(str(trial.data))
    rows = rows.map(lambda row: {"id": first(row["id"])})
    if shuffles:
        rows = rows.repartition(PARTS, keys=["id"]).map(lambda row: {"id": second(row["id"])})
    # An overwrite would delete the rows that the checkpoint skips.
    rows.write_parquet(str(trial.output), mode=ray.data.SaveMode.OVERWRITE if shuffles else ray.data.SaveMode.APPEND)


def with_daft(trial: Trial) -> None:
    import daft

    # Daft's default runner has neither workers nor checkpoints.
    _start_ray()
    daft.set_runner_ray()

    def call(stage: str) -> daft.Expression:
        function = daft.func(row_function(trial, stage, _ray_node_pid), return_dtype=daft.DataType.int64())
        return function(daft.col("id")).alias("id")

    if FAULTS[trial.workload].shuffles:
        rows = daft.read_parquet(str(trial.data)).select(call("first"))
        rows = rows.repartition(PARTS, "id").select(call("second"))
        rows.write_parquet(str(trial.output), write_mode="overwrite")
        return

    store = daft.CheckpointStore(f"file://{_checkpoints(trial)}")
    rows = daft.read_parquet(str(trial.data), checkpoint=daft.CheckpointConfig(store=store, on="id"))
    # An overwrite would delete the rows that the checkpoint skips.
    rows.select(call("first")).write_parquet(str(trial.output), write_mode="append")


def with_dask(trial: Trial) -> None:
    import dask.dataframe
    from distributed import Client

    def apply(rows: dask.dataframe.DataFrame, stage: str) -> dask.dataframe.DataFrame:
        return rows.map(row_function(trial, stage, os.getpid), meta={"id": "int64"})

    with Client(n_workers=WORKERS, threads_per_worker=SLOTS, dashboard_address=None):
        rows = apply(dask.dataframe.read_parquet(trial.data), "first")
        if FAULTS[trial.workload].shuffles:
            rows = apply(rows.shuffle("id", npartitions=PARTS), "second")
        rows.to_parquet(trial.output, overwrite=True, write_index=False)
