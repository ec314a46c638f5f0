"""Datasets on a real cluster."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.cli.output.present import status_text
from jobrunner.testing.local import wait_until
from tests.support.crash_cluster import SETTINGS, cluster_for
from tests.support.pipelines.steps import generate
from tests.support.pipelines.tables import Tables

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 4))]
MEMORY = 300 << 20  # Of the whole worker, so a task cannot be retried with more.
Side = tuple[int, int]


@pytest.mark.parametrize("seed", SEEDS)
def test_generated_pipelines_agree_with_duckdb_while_worker_and_leader_are_killed(seed: int, tmp_path: Path) -> None:
    chance, tables, cases = random.Random(seed), Tables(tmp_path / "tables"), []
    for number in range(4):
        pipeline = generate(1_000 + 4 * seed + number, tables, steps=4, allows_failure=False)
        cases.append((pipeline.dataset(("typed", "python")[number % 2]), pipeline))
    gate, waiting = tmp_path / "gate", tmp_path / "waiting"

    def hold(row: Any) -> Any:
        while not gate.exists():
            waiting.touch()
            jr.task().progress()
            time.sleep(0.02)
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
        cleanup.callback(gate.touch)  # After a failure too, because the pool waits for its threads.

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


def test_status_names_functions_and_masters_find_a_misspelled_field(tmp_path: Path) -> None:
    @dataclass(frozen=True)
    class Sale:
        shop: str
        cents: int

    def parse(number: int) -> Sale:
        return Sale("ab"[number % 2], number)

    sales = jr.from_items(range(10)).map(parse)
    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster:
        where = cluster.directory
        assert sales.sort("cents", descending=True).take(2, cluster=where) == [parse(9), parse(8)]
        result = sales.groupby("shop").aggregate(total=jr.Sum("cents")).write_json(tmp_path / "out", cluster=where)
        with pytest.raises(jr.JobrunnerError, match="no record has the field 'cnets'"):
            sales.groupby("shop").aggregate(total=jr.Sum("cnets")).count(cluster=where)
    text = status_text(result.status)
    assert "map(parse) at test_datasets.py:" in text and "read 10 rows" in text and "wrote 2 rows" in text, text


def test_resume_reuses_the_stages_before_a_corrected_function(tmp_path: Path) -> None:
    """The correction adds a class, which changes the numbers by which the collected records refer to theirs."""

    @dataclass
    class Added:
        number: int

    @dataclass
    class Kept:
        number: int

    def crash(record: Kept) -> None:
        raise jr.Fatal("a bug")

    ordered = jr.from_items(range(4)).map(Kept).sort("number")
    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster:
        with pytest.raises(jr.TaskError, match="a bug"):
            ordered.map(crash).collect(cluster=cluster.directory)
        corrected = ordered.map(lambda record: (Added(record.number), record))
        assert corrected.collect(cluster=cluster.directory, resume=True) == [(Added(n), Kept(n)) for n in range(4)]
        assert cluster.client.job(cluster.client.jobs()[0].id).status().stages[0].reused == 2


@pytest.mark.parametrize(
    ("lefts", "rights"),
    [
        pytest.param((6_000, 100_000), (1, 1), marks=pytest.mark.extended),
        ((2, 1), (6_000, 100_000)),
        pytest.param((40, 10_000_000), (40, 10_000_000), marks=pytest.mark.extended),
    ],
    ids=["left", "right", "both"],
)
def test_join_key_with_more_data_than_a_task_may_hold(lefts: Side, rights: Side, tmp_path: Path) -> None:
    """A side is a number of records and the size of each. All have one key."""

    def side(name: str, count: int, size: int) -> jr.Dataset[dict[str, Any]]:
        return jr.from_items(range(count)).map(lambda n: {"k": 1, name: n, f"{name}_text": "x" * size})

    joined = side("left", *lefts).join(side("right", *rights), "k")
    products = joined.map(lambda row: (row["left"] + 1) * (row["right"] + 1)).groupby(bool).aggregate(sum=jr.Sum())
    with cluster_for(tmp_path, SETTINGS | {"worker.memory_bytes": MEMORY}, masters=1, workers=1, slots=1) as cluster:
        result = products.collect(cluster=cluster.directory, mappers=3)
    assert result == [{"key": True, "sum": sum(range(lefts[0] + 1)) * sum(range(rights[0] + 1))}]
