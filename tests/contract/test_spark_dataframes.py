"""The Spark column of docs/dataframes.md, run by PySpark."""

import json
from pathlib import Path

import pytest

from tests.support.docs.dataframes import OPERATIONS, OTHER, TABLE, check_rows
from tests.support.programs.spark import FILES_PYTHON, needs_spark, run_spark

PROGRAM = f"""
import json
from pyspark.sql import functions as F

df = spark.createDataFrame({TABLE.to_pylist()}, "k string, v double")
other = spark.createDataFrame({OTHER.to_pylist()}, "k string, name string, v double")
sources = {[operation.spark for operation in OPERATIONS]}
with open("results.json", "w") as file:
    json.dump([[row.asDict() for row in eval(source).collect()] for source in sources], file)
"""


@pytest.mark.extended
@needs_spark(FILES_PYTHON)
def test_operations_agree_with_spark(tmp_path: Path) -> None:
    run_spark(FILES_PYTHON, PROGRAM, tmp_path, {})
    results = json.loads((tmp_path / "results.json").read_text())
    for operation, rows in zip(OPERATIONS, results, strict=True):
        check_rows(operation, rows)
