#!/usr/bin/env bash
# pyiceberg returns rows that Spark has deleted from an Iceberg table, if they are in the partition NaN.
# With write.delete.granularity=partition, Spark writes one position delete file for several data files. pyiceberg looks
# that file up by the partition's value, and NaN equals nothing. Spark itself, and other partitions, are right.
# Observed with the versions below, on Python 3.11, Java 17 and Linux. Requires PyPI, Java and Maven Central through mvn.
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyspark==4.1.4 pyiceberg==0.12.0 pyarrow==27.0.0
mvn -B -q dependency:copy -Dartifact=org.apache.iceberg:iceberg-spark-runtime-4.1_2.13:1.12.0 -DoutputDirectory="$here/jars"
SPARK_LOCAL_IP=127.0.0.1 SPARK_HOME=$here/packages/pyspark PYTHONPATH=packages python3 - <<'PYTHON'
import os

from pyiceberg.table import StaticTable
from pyspark.sql import SparkSession

spark = SparkSession.builder.config(map={
    "spark.master": "local[1]", "spark.ui.enabled": "false", "spark.driver.extraClassPath": "jars/*",
    "spark.sql.extensions": "org.apache.iceberg.spark.extensions.IcebergSparkSessionExtensions",
    "spark.sql.catalog.lake": "org.apache.iceberg.spark.SparkCatalog", "spark.sql.catalog.lake.type": "hadoop",
    "spark.sql.catalog.lake.warehouse": os.getcwd(), "spark.sql.shuffle.partitions": "1",
}).getOrCreate()
properties = "'write.delete.mode'='merge-on-read', 'write.delete.granularity'='partition'"
found = {}
for name, rate in {"half": "0.5", "nan": "NaN"}.items():
    table = f"lake.shop.{name}"
    spark.sql(f"create table {table} (id long, rate double) partitioned by (rate) tblproperties ({properties})")
    for first in (1, 3):
        spark.sql(f"insert into {table} select id, double('{rate}') from range({first}, {first + 2})")
    spark.sql(f"delete from {table} where id in (2, 4)")
    found[rate] = {
        "Spark": sorted(row.id for row in spark.table(table).collect()),
        "pyiceberg": sorted(StaticTable.from_metadata(os.path.abspath(f"shop/{name}")).scan().to_arrow()["id"].to_pylist()),
    }
print(found)
assert found == {"0.5": {"Spark": [1, 3], "pyiceberg": [1, 3]}, "NaN": {"Spark": [1, 3], "pyiceberg": [1, 2, 3, 4]}}
PYTHON
