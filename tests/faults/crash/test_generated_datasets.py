"""Generated pipelines on a failing cluster. Workers import this module for each job, and with it DuckDB and pandas."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import cluster_for
from tests.support.jobs.gates import wait_at_gate
from tests.support.pipelines.steps import generate
from tests.support.pipelines.tables import Tables

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 4))]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.extended
def test_generated_pipelines_agree_with_duckdb_while_worker_and_leader_are_killed(seed: int, tmp_path: Path) -> None:
    chance, tables, cases = random.Random(seed), Tables(tmp_path / "tables"), []
    for number in range(4):
        pipeline = generate(1_000 + 4 * seed + number, tables, steps=4, allows_failure=False)
        cases.append((pipeline.dataset(("typed", "python")[number % 2]), pipeline))
    gate, waiting = tmp_path / "gate", tmp_path / "waiting"

    def hold(row: Any) -> Any:
        wait_at_gate(gate, waiting)
        return row

    # The longest pipeline that has records cannot end before the faults.
    cases.sort(key=lambda case: (bool(case[1].rows), len(case[0].explain())))
    cases[-1] = cases[-1][0].map(hold), cases[-1][1]
    with (
        cluster_for(tmp_path, masters=3, workers=2, slots=2) as cluster,
        ThreadPoolExecutor(len(cases)) as pool,
        ExitStack() as cleanup,
    ):
        where = cluster.directory
        results = [pool.submit(dataset.collect, reducers=chance.randint(2, 3), cluster=where) for dataset, _ in cases]
        held = results[-1]
        # After a failure too, because the pool waits for its threads.
        cleanup.callback(gate.touch)

        def tasks_done() -> int:
            return sum(stage.done for job in cluster.client.jobs() for stage in job.stages)

        for kill in (lambda: cluster.kill_worker(chance.randrange(2)), cluster.kill_leader):
            goal = tasks_done() + chance.randint(5, 10)
            wait_until(lambda goal=goal: tasks_done() >= goal or waiting.exists() or held.done(), what="progress")
            assert not held.done(), held.result()
            kill()
        gate.touch()
        cluster.start_missing()
        for result, (_, pipeline) in zip(results, cases, strict=True):
            pipeline.check_rows(result.result(180))
