"""What the optimizer and the compiler must leave unchanged: the rows, and the file that a function sees."""

import cProfile
import random
from functools import reduce
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from benchmarks.components.long_plans import PLANS
from jobrunner.dataset.loads import deferred
from jobrunner.dataset.plan import estimates
from tests.integration.inline.test_dataset import collect

c = jr.col


@pytest.mark.parametrize(
    "choose",
    [
        lambda rows: rows.sample(0.2),
        lambda rows: rows.limit(5),
        lambda rows: rows.distinct("even"),
        lambda rows: rows.sort("even").limit(5),
    ],
)
def test_chosen_rows_do_not_depend_on_the_columns_used_later(choose: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(estimates, "TABLE_BYTES_MAX", 10_000)
    left = jr.from_arrow(pa.table({"id": range(49, -1, -1)})).with_columns(even=c("id") % 2 == 0)
    right = jr.from_arrow(pa.table({"id": range(50), "notes": ["x" * 1_000] * 50}))
    joined = left.join(right, on="id", how="left")
    assert "(broadcast)" in joined.select("id").explain() and "(broadcast)" not in joined.explain()
    assert collect(choose(joined).select("id")) == [{"id": row["id"]} for row in collect(choose(joined))]


@pytest.mark.parametrize(("count", "offset"), [(3, 4), (5, 18), (0, 2), (2, 20), (2**63 - 1, 17)])
@pytest.mark.parametrize("is_typed", [True, False])
def test_limit_skips_its_offset(count: int, offset: int, is_typed: bool) -> None:
    items = [{"n": n} for n in range(20)]
    rows = jr.from_items(items).map(dict, schema=pa.schema({"n": "int64"}) if is_typed else None)
    assert collect(rows.limit(count, offset=offset), mappers=4) == items[offset:][:count]
    assert collect(rows.sort("n", descending=True).limit(count, offset), mappers=4) == items[::-1][offset:][:count]


def test_small_collected_aggregate_needs_no_sample_for_its_order() -> None:
    counts = jr.from_items(range(9, 0, -1)).groupby(lambda n: n // 4).aggregate(n=jr.Count())
    assert collect(counts) == [{"key": 0, "n": 3}, {"key": 1, "n": 4}, {"key": 2, "n": 2}]
    assert counts.explain().count("wrote") == 2


def test_small_aggregate_of_a_table_is_sorted_where_it_is_merged() -> None:
    counts = jr.from_arrow(pa.table({"key": ["b", None, "a", "b"]})).groupby("key").aggregate(n=jr.Count())
    assert collect(counts, mappers=3) == [{"key": None, "n": 1}, {"key": "a", "n": 1}, {"key": "b", "n": 2}]
    assert counts.explain().count("wrote") == 2


def test_aggregate_of_a_join_of_small_tables_is_not_assumed_to_be_small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(estimates, "TABLE_BYTES_MAX", 10_000)
    side = jr.from_arrow(pa.table({"key": [0] * 50, "a": range(50)}))
    pairs = side.join(side.rename({"a": "b"}), "key").groupby(["a", "b"]).aggregate(n=jr.Count())
    assert len(collect(pairs, reducers=4, mappers=1)) == 2_500
    assert "4 tasks" in pairs.explain()


def test_stages_grow_linearly_with_rounds_of_split_and_union() -> None:
    rows = jr.from_arrow(pa.table({"n": range(6)}))
    for round in range(30):
        rows = rows.filter(c("n") == round).union(rows.filter(c("n") != round))
        if round == 4:
            assert [row["n"] for row in collect(rows)] == [4, 3, 2, 1, 0, 5]
    assert len(rows.to_job()._graph.compiled().stages) < 15 * 30


@pytest.mark.parametrize(
    "rows", [jr.from_arrow(pa.table({"n": [0]})), jr.from_items([{"n": 0}])], ids=["table", "items"]
)
@pytest.mark.extended
def test_long_chain_does_not_overflow_the_stack(rows: jr.Dataset[Any]) -> None:
    for _ in range(1_000):
        rows = rows.with_columns(n=c("n") + 1)
    assert collect(rows) == [{"n": 1_000}]


@pytest.mark.parametrize("rows", [jr.from_arrow(pa.table({"n0": [0]})), jr.from_items([{"n0": 0}])])
def test_neighbouring_projections_need_only_one_stage(rows: jr.Dataset[Any]) -> None:
    for step in range(60):
        rows = rows.with_columns(next=c(f"n{step}") + 1).rename({"next": f"n{step + 1}"}).drop(f"n{step}")

    assert len(rows.to_job()._graph.compiled().stages) == 1
    assert collect(rows) == [{"n60": 60}]


@pytest.mark.parametrize("plan", ["with_columns, chained", "with_columns, no schema", "union", "union, no schema"])
def test_calls_of_planning_grow_in_proportion_to_the_plan(plan: str) -> None:
    def count_calls(steps: int) -> int:
        source, extend = PLANS[plan]
        dataset = reduce(extend, range(steps), source)
        with cProfile.Profile() as profile:
            dataset.explain()
        return sum(entry.callcount for entry in profile.getstats())

    count_calls(70)  # Imports modules.
    assert count_calls(210) < 3.5 * count_calls(70)


def test_expression_may_reuse_its_parts_many_times() -> None:
    doubled = c("n")
    for _ in range(40):
        doubled = doubled + doubled
    assert collect(jr.from_arrow(pa.table({"n": [1]})).select(n=doubled)) == [{"n": 2**40}]


def test_plan_is_compiled_once_for_a_run(tmp_path: Path) -> None:
    with mock.patch.object(deferred, "compile_plan", wraps=deferred.compile_plan) as compile_plan:
        job = jr.read_csv(tmp_path / "in.csv", incremental=True).to_job(jr.Delta(mode="append"))
        (tmp_path / "in.csv").write_text("n\n1\n")
        # The second run has nothing new.
        for _ in range(2):
            job.run(output=tmp_path / "table", reducers=2, inline=True)
    assert compile_plan.call_count == 1


def files_of(directory: Path, format: str) -> jr.Dataset[Any]:
    for name in "abc":
        if format == "parquet":
            pq.write_table(pa.table({"name": [name] * 2}), directory / name)
        else:
            texts = {"csv": f"name\n{name}\n{name}\n", "jsonl": f'{{"name": "{name}"}}\n' * 2}
            (directory / name).write_text(texts[format])
    return jr.read(directory, format)


def with_file(row: dict[str, Any]) -> dict[str, Any]:
    return row | {"file": Path(jr.task().split.path).name}  # type: ignore[union-attr]


@pytest.mark.parametrize("format", ["csv", "jsonl", "parquet"])
def test_function_after_a_source_with_two_uses_sees_its_file(tmp_path: Path, format: str) -> None:
    rows = files_of(tmp_path, format)
    found = collect(rows.map(with_file).join(rows, on="name", how="semi"), mappers=1, slots=1)
    assert found == [{"name": name, "file": name} for name in "aabbcc"]


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.map(dict, schema=pa.schema({"name": "string"})),
        lambda rows: rows.map(dict).map_batches(lambda batch: batch, batch_size=3),
        lambda rows: rows.sort("name"),
        lambda rows: rows.map(dict).sample(1.0),
    ],
)
def test_file_that_is_no_longer_known_is_an_error(tmp_path: Path, step: Any) -> None:
    with pytest.raises(jr.TaskError, match="include_file_paths="):
        collect(step(files_of(tmp_path, "csv")).map(with_file), mappers=1, slots=1)


@pytest.mark.parametrize("has_schema", [False, True])
def test_two_limits_see_the_same_sort_by_a_function(has_schema: bool) -> None:
    table = pa.table({"n": range(100)})
    rows = jr.from_arrow(table) if has_schema else jr.from_items(table.to_pylist())
    mixed = rows.sort(lambda row: random.random())
    halves = mixed.limit(50).union(mixed.limit(50, offset=50))
    assert sorted(row["n"] for row in collect(halves)) == list(range(100))
