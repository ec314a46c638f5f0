"""The pinned versions of the other systems, and their settings for one machine."""

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from benchmarks.runner.definition import CPUS, ROOT, Peer

NUMPY = "numpy==2.6.0"
_ARROW = ("pyarrow==27.0.0", NUMPY)
PANDAS = "pandas==3.1.2"
_PANDAS = (*_ARROW, PANDAS)
_MAVEN = ("java", "javac", "mvn")

PLAIN_PYTHON = Peer(packages=_ARROW)
DISKCACHE = Peer(packages=("diskcache==5.6.3", *_ARROW))
JOBLIB = Peer(packages=("joblib==1.6.0", *_ARROW))
DUCKDB = Peer(packages=("duckdb==2.0.1", *_ARROW))
POLARS = Peer(packages=("polars==2.2.0",))
DELTALAKE = Peer(packages=("deltalake==1.8.0", *_ARROW))
DELTALAKE_WITH_POLARS = Peer(packages=("deltalake==1.8.0", *POLARS.packages))
TABLE_LIBRARIES = Peer(packages=(*DELTALAKE.packages, "pyiceberg[sql-sqlite]==0.12.0"))
DAFT = Peer(packages=("daft==0.7.26",))
DAFT_ON_RAY = Peer(packages=("daft[ray]==0.7.26", "ray==2.59.0", "pyarrow==25.0.1"))  # The newest that it allows.
DATATROVE = Peer(packages=("datatrove==0.10.1", "orjson==3.13.0", "regex==2027.1.8"))
DASK = Peer(packages=("dask==2027.1.0", "distributed==2027.1.0", *_PANDAS))
# Without aiohttp, the threads of Ray Data race to import a part of fsspec that needs it, and a job fails now and then.
# Ray Data imports typing-extensions without requiring it.
RAY = Peer(packages=("ray[data]==2.61.0", "aiohttp==3.14.5", "typing-extensions==4.16.0", *_PANDAS))
SPARK = Peer(packages=("pyspark==4.3.0", "psutil==7.2.2", *_ARROW), programs=("java",))
# Sail is tested with these versions of its client.
SAIL = Peer(packages=("pysail==0.7.2", "pyspark-client==4.2.0", "pandas==2.3.3", "pyarrow==24.0.0", "numpy==2.6.0"))
SPARK_WITH_DELTA = Peer(
    packages=("pyspark==4.3.0",),
    lone_jars=(
        "io.delta:delta-spark_4.3_2.13:4.5.0",
        "io.delta:delta-storage:4.5.0",
        "io.delta:delta-kernel-api:4.5.0",
    ),
    programs=_MAVEN,
)
HADOOP = Peer(
    jars=("org.apache.hadoop:hadoop-client-minicluster:3.5.0",),
    java_sources=(ROOT / "benchmarks/jobs/HadoopJobs.java",),
    programs=_MAVEN,
)
HADOOP_STREAMING = Peer(
    jars=HADOOP.jars,
    lone_jars=("org.apache.hadoop:hadoop-streaming:2.10.2", "commons-cli:commons-cli:1.2"),
    programs=_MAVEN,
)
MRJOB = Peer(packages=("mrjob==0.7.4", "standard-distutils==3.11.9", "standard-pipes==3.13.0"))
ETCD = Peer(packages=("grpcio==1.86.1", "grpcio-tools==1.86.1"), programs=("etcd",))
PSQL = Peer(programs=("psql",))

_HEAP = f"{2 * CPUS}g"


def become(*command: object) -> None:
    """Replace the timed process with a command."""
    words = list(map(str, command))
    os.execvp(words[0], words)


def become_jobrunner(*arguments: object) -> None:
    become(sys.executable, "-m", "jobrunner", *arguments)


def become_hadoop(main_class: str, *arguments: object) -> None:
    """Run a job in Hadoop's local runner, which is cheaper than a cluster: one JVM, without HDFS or YARN."""
    properties = {
        "hadoop.tmp.dir": os.path.abspath("hadoop"),
        "mapreduce.local.map.tasks.maximum": CPUS,
        "mapreduce.local.reduce.tasks.maximum": CPUS,
        "mapreduce.job.reduces": CPUS,
        # A map spills only once.
        "mapreduce.task.io.sort.mb": 400,
        "fs.local.block.size": 128 << 20,
        # The default would add up to 5 s.
        "mapreduce.client.completion.pollinterval": 50,
        "mapreduce.client.progressmonitor.pollinterval": 50,
    }
    options = [f"-D{name}={value}" for name, value in properties.items()]
    become("java", f"-Xmx{_HEAP}", "-XX:+UseParallelGC", main_class, *options, *arguments)


def spark_session(more_settings: Mapping[str, str] | None = None):
    from pyspark.sql import SparkSession

    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    settings = {
        "spark.master": f"local[{CPUS}]",
        "spark.driver.memory": _HEAP,
        # Python's groups stay in memory.
        "spark.python.worker.memory": "2g",
        # The default of 200 is for clusters.
        "spark.sql.shuffle.partitions": CPUS,
        "spark.local.dir": os.path.abspath("spark"),
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
    }
    settings.update(more_settings or {})
    return SparkSession.builder.config(map=settings).getOrCreate()


def delta_settings() -> dict[str, str]:
    """Return the settings of a Spark session that writes Delta tables."""
    return {
        "spark.driver.extraClassPath": os.environ["CLASSPATH"],
        "spark.executor.extraClassPath": os.environ["CLASSPATH"],
        "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
        "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
        "spark.databricks.delta.snapshotPartitions": "1",
    }


@contextmanager
def sail_session():
    """Start Sail in this process, and yield a PySpark session that is connected to it."""
    from pysail.spark import SparkConnectServer
    from pyspark.sql import SparkSession

    server = SparkConnectServer()
    server.start()
    host, port = server.listening_address
    spark = SparkSession.builder.remote(f"sc://{host}:{port}").getOrCreate()
    try:
        yield spark
    finally:
        spark.stop()
        server.stop()


def dask_client():
    """Start a process for each CPU, because Python functions hold the GIL."""
    from distributed import Client

    return Client(n_workers=CPUS, threads_per_worker=1, dashboard_address=None)


@contextmanager
def ray_cluster(cpus: int = CPUS, gpus: int | None = None) -> Iterator[None]:
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    import ray

    with ray.init(address="local", num_cpus=cpus, num_gpus=gpus, include_dashboard=False):
        yield


@contextmanager
def ray_data(cpus: int = CPUS, gpus: int | None = None):
    """Start Ray, and yield the module `ray.data`."""
    with ray_cluster(cpus, gpus):
        import ray.data

        context = ray.data.DataContext.get_current()
        context.enable_progress_bars = False
        # The default of 200 is for clusters.
        context.default_hash_shuffle_parallelism = CPUS
        yield ray.data


def write_ray_lines(dataset, output: Path) -> None:
    """Write a dataset of Ray Data as tab-separated lines."""
    from pyarrow import csv

    # A function, because they cannot be pickled.
    def options() -> dict[str, object]:
        return {"write_options": csv.WriteOptions(include_header=False, delimiter="\t", quoting_style="none")}

    dataset.write_csv(str(output), arrow_csv_args_fn=options)
