"""The workloads of benchmarks/tables/tpch on small tables, in this process, against DuckDB."""

from pathlib import Path

import pytest

from benchmarks.runner.definition import Trial
from benchmarks.tables.tpch.answers import is_same, read_answer
from benchmarks.tables.tpch.data import generator_path, prepare
from benchmarks.tables.tpch.sides import connect_duckdb, dataset_of, with_duckdb
from benchmarks.tables.tpch.workloads import SQL, TPCH, WORKLOADS, split_workload

SCALE = 0.01

pytestmark = pytest.mark.skipif(generator_path() is None, reason="tpchgen-cli is not installed")


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("tpch")
    prepare(directory, TPCH, SCALE)
    return directory


@pytest.mark.ci_cases("q1", "q3", "q9", "q13", "q17", "q21")
@pytest.mark.parametrize("query", TPCH)
def test_query_gives_the_rows_of_duckdb_in_their_order(query: str, data: Path) -> None:
    expected = connect_duckdb(query, data).sql(SQL[query])
    dataset = dataset_of(query, data)
    assert dataset.schema.names == expected.columns
    found = [tuple(row.values()) for row in dataset.collect(inline=True, slots=2)]
    assert is_same(found, expected.fetchall()), dataset.explain()


@pytest.mark.parametrize("workload", [name for name in WORKLOADS if name not in TPCH])
@pytest.mark.extended
def test_workload_writes_the_rows_of_duckdb(workload: str, data: Path, tmp_path: Path) -> None:
    query, _ = split_workload(workload)
    prepare(data, [workload], SCALE)
    with_duckdb(Trial(workload=workload, size=0, data=data, output=tmp_path / "expected"))
    dataset_of(workload, data).write_parquet(tmp_path / "found", inline=True, slots=2)
    assert is_same(read_answer(query, tmp_path / "found"), read_answer(query, tmp_path / "expected"))
