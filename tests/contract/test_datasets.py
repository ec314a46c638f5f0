"""Generated Dataset pipelines against DuckDB, in this process. tests/faults/crash runs some on a failing cluster."""

import pytest

from tests.support.pipelines.comparison import compare
from tests.support.pipelines.nights import compare_loads
from tests.support.pipelines.tables import Tables

SEEDS = [*range(20), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(20, 1_000))]


@pytest.fixture(scope="module")
def tables(tmp_path_factory: pytest.TempPathFactory) -> Tables:
    return Tables(tmp_path_factory.mktemp("tables"))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.ci_cases("[0-3]")
def test_pipeline_agrees_with_duckdb_on_batches_and_on_python_values(seed: int, tables: Tables) -> None:
    compare(seed, tables)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.ci_cases("[0-3]")
def test_three_nights_give_the_same_table_as_one_load(seed: int, tables: Tables) -> None:
    pytest.importorskip("deltalake")
    compare_loads(seed, tables)
