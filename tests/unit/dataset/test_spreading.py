"""Spreading rows over tasks: before expensive functions, for joins that multiply them, and with `repartition`."""

import json
import math
import threading
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.dataset.lowering import branches, spreading
from jobrunner.dataset.operators.records.grouping import MapGroups
from jobrunner.dataset.plan import estimates
from jobrunner.engine.graph.builder import GraphBuilder
from jobrunner.engine.graph.stages import graph_of
from jobrunner.master.service.validation import STAGES_MAX

TABLE = pa.table({"id": pa.array(range(200), pa.int16()), "parts": [[0] * 40] + [[]] * 199})
SOURCES = {"table": jr.from_arrow(TABLE), "records": jr.from_items(TABLE.to_pylist())}
IS_EARLY = jr.col("id") < 40
RUN = {"inline": True, "slots": 1}

each_source = pytest.mark.parametrize("rows", SOURCES.values(), ids=SOURCES)


def with_task(row):
    return {"id": row["id"], "task": jr.task().partition}


def task_sizes(rows) -> list[int]:
    return list(Counter(row["task"] for row in rows).values())


UNBALANCING = {
    "filter": lambda rows: rows.filter(IS_EARLY),
    "filter before a function": lambda rows: rows.filter(IS_EARLY).filter(bool),
    "explode": lambda rows: rows.explode("parts"),
    "filter after a shuffle": lambda rows: rows.map(dict).sort(lambda row: row["id"]).filter(IS_EARLY),
    "join": lambda rows: rows.join(rows.select("id").filter(IS_EARLY), on="id", broadcast=True),
    "union": lambda rows: jr.Dataset.union(*(rows.filter(jr.col("id") // 5 == part) for part in range(8))),
}


@each_source
@pytest.mark.parametrize("step", UNBALANCING)
def test_expensive_calls_are_divided_evenly(rows: jr.Dataset, step: str) -> None:
    rows = UNBALANCING[step](rows)
    placed = rows.map(with_task, retries=1)
    assert "spread(after " in placed.explain()

    results = placed.collect(**RUN, mappers=4)
    assert [row["id"] for row in results] == [row["id"] for row in rows.collect(**RUN)]
    assert task_sizes(results) == [10] * 4


def test_number_of_files_does_not_limit_expensive_calls(tmp_path: Path) -> None:
    SOURCES["table"].filter(IS_EARLY).map(with_task, retries=1).write_json(tmp_path / "out", reducers=1, **RUN)
    assert task_sizes(jr.open_output(tmp_path / "out")) == [4] * 10
    assert len(list(tmp_path.glob("out/part*"))) == 1


@each_source
def test_repartition_keeps_rows_order_and_types(rows: jr.Dataset) -> None:
    rows = rows.filter(IS_EARLY).sort("id", descending=True).with_columns(half=(jr.col("id") / 3).cast("float32"))
    assert rows.repartition(3).to_arrow(**RUN) == rows.to_arrow(**RUN)
    assert rows.repartition(3).take(2, **RUN) == rows.take(2, **RUN)
    assert task_sizes(rows.repartition(3).map(with_task, retries=1).collect(**RUN)) == [14, 13, 13]
    assert task_sizes(rows.repartition().map(with_task).collect(inline=True, slots=2)) == [20, 20]


@pytest.mark.parametrize("count", [0, "id", True])
def test_repartition_refuses_a_bad_count(count) -> None:
    with pytest.raises(jr.SpecError, match="repartition"):
        SOURCES["table"].repartition(count)


def test_fields_of_dropped_records_stay_known() -> None:
    rows = jr.from_items([{"id": 1}, {"id": 50, "note": "late"}]).filter(IS_EARLY)
    for spread in (rows.repartition(2), rows.filter(bool, retries=1)):
        assert spread.select("note").collect(**RUN) == [{"note": None}]


def test_load_may_sample_and_repartition_new_rows(tmp_path: Path) -> None:
    pytest.importorskip("deltalake")
    for night in range(2):
        (tmp_path / f"{night}.csv").write_text(f"id\n{night}\n99\n")
        new = jr.read_csv(tmp_path / "*.csv", incremental=True).sample(1).repartition(2)
        new.filter(IS_EARLY).map(dict, retries=1).write_delta(tmp_path / "out", mode="append", **RUN)
    assert sorted(row["id"] for row in jr.open_output(tmp_path / "out")) == [0, 1]


# --- rows from the user's code ----------------------------------------------------------------------------------------


class Latest(jr.Aggregate):
    def start(self, value):
        return value

    def merge(self, first, second):
        return second


FROM_USER_CODE = {
    "filter": lambda rows: rows.filter(bool),
    "flat_map": lambda rows: rows.flat_map(lambda row: [row]),
    "map": lambda rows: rows.map(dict),
    "map_batches": lambda rows: rows.map_batches(lambda batch: batch, schema=TABLE.schema),
    "apply": lambda rows: rows.with_columns(id=jr.apply(abs, "id", type="int64")),
    "map_groups": lambda rows: rows.groupby("id").map_groups(lambda key, group: group),
    "aggregate": lambda rows: rows.groupby("id").aggregate(parts=Latest("parts")),
    "union": lambda rows: rows.map(dict).union(rows.map(dict)),
    "files": lambda rows: jr.read_files(__file__),
}


@each_source
@pytest.mark.parametrize("step", FROM_USER_CODE)
def test_rows_from_user_code_are_not_spread(rows: jr.Dataset, step: str) -> None:
    plan = FROM_USER_CODE[step](rows).filter(IS_EARLY).explode("parts").map(with_task, retries=1)
    assert "spread(" not in plan.explain()
    calls = graph_of(plan.to_job("jsonl")).compiled().description.uneven_calls.values()
    assert {call.partition(" at ")[0] for call in calls} == {"map(with_task)"}


def test_expensive_function_runs_in_step_with_its_generator(tmp_path: Path) -> None:
    def pages(document: str):
        for page in (1, 2):
            (tmp_path / "page").write_text(f"{document} {page}")
            yield {"path": str(tmp_path / "page")}

    texts = jr.from_items(["lease", "will"]).flat_map(pages).map(lambda row: Path(row["path"]).read_text(), retries=1)
    assert texts.collect(**RUN) == ["lease 1", "lease 2", "will 1", "will 2"]


def test_repartition_spreads_rows_from_user_code() -> None:
    listed = jr.from_items([40]).flat_map(lambda count: ({"id": id} for id in range(count)))
    placed = listed.repartition().map(with_task, retries=1)
    assert task_sizes(placed.collect(**RUN, mappers=4)) == [10] * 4
    assert not graph_of(placed.to_job("jsonl")).compiled().description.uneven_calls


def with_lock(id: int) -> list[dict[str, object]]:
    return [{"id": id, "lock": threading.Lock()}]


# --- places in the input ---------------------------------------------------------------------------------------------


def refuse_seven(row):
    return {"id": 1 // (row["id"] - 7)}


@pytest.mark.parametrize("schema", [None, TABLE.schema], ids=["records", "table"])
def test_spread_records_keep_their_file_and_line(schema: pa.Schema | None, tmp_path: Path) -> None:
    (tmp_path / "in").write_text("\n".join(map(json.dumps, TABLE.to_pylist())))
    pq.write_table(TABLE[:40], tmp_path / "wanted")
    rows = jr.read_json(tmp_path / "in", schema=schema).join(jr.read_parquet(tmp_path / "wanted"), on="id", how="semi")

    for spread in (rows, rows.repartition(2), rows.repartition(2).filter(IS_EARLY)):
        results = spread.map(refuse_seven, concurrency=2, on_error="keep")
        results.write_json(tmp_path / "out", mode="overwrite", mappers=2, **RUN)
        (bad,) = jr.open_output(tmp_path / "out", name="bad_records")
        assert (bad["file"], bad["line"]) == (str(tmp_path / "in"), 8)

    with pytest.raises(jr.TaskError, match=str(tmp_path / "in") + r"(:8|.* line 8| at byte)"):
        rows.map(refuse_seven, concurrency=2).collect(**RUN)


def test_repartitioned_record_keeps_its_line(tmp_path: Path) -> None:
    (tmp_path / "in").write_text("6\n7\n8\n")
    rows = jr.read_text(tmp_path / "in").flat_map(lambda line: with_lock(int(line)))
    results = rows.map(with_task, retries=1).repartition(2).map(refuse_seven, on_error="keep")
    results.write_json(tmp_path / "out", mappers=2, **RUN)
    assert [bad["line"] for bad in jr.open_output(tmp_path / "out", name="bad_records")] == [2]


def test_batch_knows_its_file_if_it_did_before(tmp_path: Path) -> None:
    def with_file(batch):
        return {"id": batch["id"], "file": [Path(jr.task().split.path).name] * len(batch)}

    for id in range(3):
        (tmp_path / str(id)).write_text(f'{{"id": {id}}}\n' * 5)
    rows = jr.read_json(tmp_path).filter(IS_EARLY).map_batches(with_file, retries=1)
    results = rows.collect(**RUN, mappers=2, settings={"input.split_files_max": 1})
    assert results == [{"id": id, "file": str(id)} for id in range(3) for _ in range(5)]


def test_whole_files_can_be_read_after_a_filter(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("text")
    files = jr.read_files(tmp_path).filter(lambda file: file.size)
    assert files.map(lambda file: file.read(), retries=1).collect(**RUN) == [b"text"]


# --- joins -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("format", "rows", "group", "broadcast", "tasks"),
    [
        ("parquet", 4000, 10, None, 8),
        ("parquet", 4000, 10, False, 4),
        ("json", 1000, 10, None, 4),
        ("json", 1000, 1, None, 1),
        ("csv", 4000, 1, None, 1),
        ("parquet", 4000, 1, None, 1),
        ("parquet", 100, 10, None, 1),
    ],
)
def test_only_a_join_that_may_multiply_rows_fills_the_slots(format, rows, group, broadcast, tasks, tmp_path) -> None:
    items = jr.from_items([{"basket": item // group, "item": item} for item in range(rows)])
    getattr(items, f"write_{format}")(tmp_path / "in", **RUN)
    items = getattr(jr, f"read_{format}")(tmp_path / "in")

    pairs = items.join(items, on="basket", suffix="_2", broadcast=broadcast)
    assert pairs.write_parquet(tmp_path / "out", inline=True, slots=4).status.stages[-1].tasks == tasks
    assert len(pa.table(jr.open_output(tmp_path / "out"))) == rows * group


@pytest.fixture(params=["parquet", "json"])
def sales(request, tmp_path: Path, monkeypatch) -> jr.Dataset:
    """Ten days with two baskets of ten items each, which count as much work."""
    monkeypatch.setattr(spreading, "_TASK_ROWS", 16)
    monkeypatch.setattr(spreading, "_TASK_RECORDS", 16)

    rows = jr.from_items([{"id": id, "basket": id // 10, "item": id % 10, "day": id // 20} for id in range(200)])
    getattr(rows, f"write_{request.param}")(tmp_path / "sales", **RUN)
    return getattr(jr, f"read_{request.param}")(tmp_path / "sales")


def last_day(sales: jr.Dataset) -> jr.Dataset:
    return sales.filter(jr.col("day") == 9)


def exploded(sales: jr.Dataset) -> jr.Dataset:
    return jr.from_arrow(pa.table({"basket": [0, 1], "item": [list(range(10))] * 2})).explode("item")


def joined(left: jr.Dataset, right: jr.Dataset, **options) -> jr.Dataset:
    return left.join(right, suffix="_2", broadcast=True, **options)


MULTIPLYING_JOINS = {
    "self-join": lambda sales: joined(last_day(sales), last_day(sales), on="basket"),
    "filter": lambda sales: joined(last_day(sales), sales, on="item", how="left"),
    "limit": lambda sales: joined(sales.limit(20), sales, on="item"),
    "explosion": lambda sales: joined(exploded(sales), sales, on="item"),
    "exploded self-join": lambda sales: joined(exploded(sales), exploded(sales), on="basket"),
    "cross": lambda sales: joined(last_day(sales), sales, how="cross"),
}


@pytest.mark.parametrize("join", MULTIPLYING_JOINS)
def test_multiplying_join_is_divided_evenly(sales: jr.Dataset, join: str, monkeypatch) -> None:
    pairs = MULTIPLYING_JOINS[join](sales)
    placed = pairs.map(lambda row: {"task": jr.task().partition}).collect(inline=True, slots=2)
    assert task_sizes(placed) == [len(placed) // 2] * 2

    rows = pairs.collect(inline=True, slots=2)
    monkeypatch.setattr(spreading, "_MATCHES_MIN", math.inf)
    assert rows == pairs.collect(inline=True, slots=2)


def first_of_each_basket(sales: jr.Dataset) -> jr.Dataset:
    return sales.filter(jr.row_number().over("basket", order_by="id") == 1)


UNSPREAD_JOINS = {
    "unique key": lambda sales: joined(last_day(sales), sales, on="id"),
    "few matches": lambda sales: joined(last_day(sales), sales, on=["day", "item"]),
    "unknown key": lambda sales: joined(last_day(sales), sales.map(dict), on="basket"),
    "grouped": lambda sales: joined(last_day(sales), sales.distinct("basket"), on="basket"),
    "window": lambda sales: joined(last_day(sales), first_of_each_basket(sales), on="basket"),
    "filtered lookup": lambda sales: joined(exploded(sales), last_day(sales), on="item"),
    "one row": lambda sales: joined(last_day(sales), sales.aggregate(total=jr.Count()), how="cross"),
    "semi": lambda sales: last_day(sales).join(sales, on="basket", how="semi", broadcast=True),
    "shuffled": lambda sales: last_day(sales).join(sales, on="basket", suffix="_2", broadcast=False),
    "even input": lambda sales: joined(sales, sales, on="basket"),
    "before a limit": lambda sales: joined(last_day(sales), sales, on="basket").limit(3),
}


@pytest.mark.parametrize("join", UNSPREAD_JOINS)
def test_other_joins_get_no_additional_stage(sales: jr.Dataset, join: str) -> None:
    assert "spread(after " not in UNSPREAD_JOINS[join](sales).explain()


def test_rows_that_a_key_filter_leaves_are_spread(sales: jr.Dataset, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(estimates, "TABLE_BYTES_MAX", 0)
    pq.write_table(pa.table({"basket": [id // 10 for id in range(200)], "day": range(200)}), tmp_path / "baskets")
    baskets = jr.read_parquet(tmp_path / "baskets")
    assert "spread(after join)" in joined(baskets, baskets.filter(jr.col("day") >= 190), on="basket").explain()


def test_join_takes_unpicklable_records_in_their_task(sales: jr.Dataset) -> None:
    rows = jr.from_items(range(12)).flat_map(with_lock)
    pairs = rows.join(sales.select("item", "day"), on="id", right_on="item", broadcast=True)
    assert "spread(" not in pairs.explain()
    assert pairs.select("id").collect(inline=True, slots=2) == [{"id": id} for id in range(10) for _ in range(20)]


def test_shuffled_join_of_a_large_input_fills_the_slots(sales: jr.Dataset, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(estimates.Estimates, "source_rows", lambda self, node: 10**9)
    pairs = last_day(sales).join(last_day(sales), on="item", suffix="_2", broadcast=False)
    result = pairs.write_json(tmp_path / "out", inline=True, slots=2, settings={"shuffle.coalesce_bytes": 10_000})
    assert result.status.stages[-1].tasks == 2


# --- unions ----------------------------------------------------------------------------------------------------------


def union_of_maps(sources: int) -> jr.Dataset:
    days = [jr.from_items([2 * day, 2 * day + 1]).map(lambda id: {"id": id}) for day in range(sources)]
    return jr.Dataset.union(*days)


@pytest.mark.parametrize("sources", [250, 700])
def test_grouping_many_sources_stays_within_the_limit_of_stages(sources: int) -> None:
    plan = union_of_maps(sources).groupby("id").aggregate(rows=jr.Count()).explain()
    stages = [line for line in plan.splitlines() if not line.startswith(" ")]
    assert len(stages) <= STAGES_MAX


def test_sources_that_are_merged_without_a_count_keep_their_order(monkeypatch) -> None:
    monkeypatch.setattr(branches, "_EVEN_BRANCHES_MAX", 5)
    rows = union_of_maps(13).filter(IS_EARLY)
    assert rows.aggregate(ids=jr.Collect("id")).collect(inline=True, reducers=3) == [{"ids": list(range(26))}]
    assert rows.with_row_index("index").collect(**RUN) == [{"index": id, "id": id} for id in range(26)]


def test_only_map_groups_shuffles_pairs() -> None:
    rows = union_of_maps(13).filter(IS_EARLY).with_row_index("index").shuffle(seed=1).limit(20)
    counts = rows.union(rows).groupby(lambda row: row["id"] % 2).aggregate(ids=jr.Collect("id"))
    with patch.object(GraphBuilder, "reduce", autospec=True, side_effect=GraphBuilder.reduce) as reduce:
        counts.groupby("key").map_groups(lambda key, group: group).explain()

    functions = [call.args[2] for call in reduce.call_args_list]
    assert [type(function.operators[0]) for function in functions if function.takes != "stored"] == [MapGroups]
