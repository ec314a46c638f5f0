#!/usr/bin/env bash
# In Spark, CREATE OR REPLACE TABLE delta.`PATH` with the table's own columns succeeds, but commits nothing, so the old
# rows stay. The same statement empties a table that is named in the catalog. Seen: {'path': 1, 'name': 0} rows.
# Observed with the versions below, on Python 3.11, Java 17 and Linux. Requires PyPI, Java and Maven Central through mvn.
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyspark==4.1.4
for name in delta-spark_4.1_2.13 delta-storage delta-kernel-api; do
    mvn -B -q dependency:copy -Dartifact=io.delta:$name:4.4.1 -DoutputDirectory="$here/jars"
done
SPARK_LOCAL_IP=127.0.0.1 SPARK_HOME=$here/packages/pyspark PYTHONPATH=packages python3 - <<'PYTHON'
import os

from pyspark.sql import SparkSession

spark = SparkSession.builder.config(map={
    "spark.master": "local[1]", "spark.ui.enabled": "false", "spark.driver.extraClassPath": "jars/*",
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension", "spark.databricks.delta.snapshotPartitions": "1",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
}).getOrCreate()
found = {}
for kind, table in {"path": f"delta.`{os.getcwd()}/sales`", "name": "orders"}.items():
    spark.sql(f"create table {table} (id long) using delta")
    spark.sql(f"insert into {table} values (1)")
    spark.sql(f"create or replace table {table} (id long) using delta")
    found[kind] = len(spark.table(table).collect())
spark.stop()
print(found)
assert found == {"path": 1, "name": 0}
PYTHON
