"""Generated Dataset pipelines against DuckDB, in this process. tests/faults/crash runs some on a failing cluster."""

import random
from pathlib import Path

import pytest

from tests.support.generated_pipelines import Pipelines

SEEDS = [*range(60), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(60, 400))]


@pytest.mark.parametrize("seed", SEEDS)
def test_pipeline_agrees_with_duckdb_for_any_number_of_tasks(seed: int, tmp_path: Path) -> None:
    chance = random.Random(seed)
    dataset, expected = Pipelines(seed, tmp_path).generate(chance.randint(1, 5))
    settings = {"input.split_files_max": chance.choice([1, 2]), "shuffle.batch_rows_max": chance.choice([16, 16_384])}
    assert dataset.collect(inline=True, slots=chance.randint(1, 4), settings=settings) == expected, dataset.explain()
    if seed % 4 == 0:  # Here shuffles partition by hash.
        assert dataset.count(inline=True, slots=3) == len(expected), dataset.explain()
