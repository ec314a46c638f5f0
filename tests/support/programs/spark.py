"""Programs that run in real Spark, for extended tests.

Iceberg publishes its jars for an older Spark than the newest, so tables have a Python of their own.
"""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.support.programs import hadoop
from tests.support.stores.catalogs import ICEBERG_VERSION

FILES_PYTHON = "JOBRUNNER_SPARK_PYTHON"
TABLES_PYTHON = "JOBRUNNER_SPARK_TABLES_PYTHON"

_TABLE_JARS = (
    f"org.apache.iceberg:iceberg-spark-runtime-4.1_2.13:{ICEBERG_VERSION}",
    "io.delta:delta-spark_4.1_2.13:4.4.1",
    "io.delta:delta-storage:4.4.1",
    "io.delta:delta-kernel-api:4.4.1",
    "org.xerial:sqlite-jdbc:3.50.3.0",
    # These precede the Hadoop 3.4.2 of that Spark, which does not run on Java 25.
    "org.apache.hadoop:hadoop-client-api:3.5.0",
    "org.apache.hadoop:hadoop-client-runtime:3.5.0",
)
_SETTINGS = {
    "spark.master": "local[1]",
    "spark.ui.enabled": "false",
    # The optimizing compiler never pays off here.
    "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1",
    "spark.log.level": "OFF",
    "spark.sql.shuffle.partitions": "1",
}


def needs_spark(variable: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(variable not in os.environ, reason=f"set {variable} to a Python that has PySpark")


def table_settings(catalog: Mapping[str, str]) -> dict[str, str]:
    """Return the settings for Delta, and for an Iceberg catalog named `lake` that has these properties."""
    extensions = (
        "io.delta.sql.DeltaSparkSessionExtension,org.apache.iceberg.spark.extensions.IcebergSparkSessionExtensions"
    )
    return {
        "spark.driver.extraClassPath": hadoop.class_path((), alone=_TABLE_JARS),
        "spark.sql.extensions": extensions,
        "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
        "spark.databricks.delta.snapshotPartitions": "1",
        # On Java 25, the Arrow that Iceberg bundles cannot allocate memory.
        "spark.sql.iceberg.vectorization.enabled": "false",
        "spark.sql.catalog.lake": "org.apache.iceberg.spark.SparkCatalog",
        **{f"spark.sql.catalog.lake.{name}": value for name, value in catalog.items()},
    }


def run_spark(variable: str, program: str, directory: Path, settings: Mapping[str, str]) -> None:
    """Run a program that has a session in `spark`, with the Python that an environment variable names."""
    session = f"spark = SparkSession.builder.config(map={ {**_SETTINGS, **settings}!r}).getOrCreate()"
    text = f"from pyspark.sql import SparkSession\n{session}\n{program}"
    python = os.environ[variable]
    environment = {**os.environ, "SPARK_LOCAL_IP": "127.0.0.1", "PYSPARK_PYTHON": python}
    subprocess.run([python, "-c", text], cwd=directory, env=environment, check=True)
