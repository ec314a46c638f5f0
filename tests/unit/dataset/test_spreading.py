"""Spreading rows over tasks: before expensive functions, for joins that multiply them, and with `repartition`."""

import json
import math
import tempfile
import threading
from collections import Counter, defaultdict
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.dataset.planning import branches, estimates, spreading
from jobrunner.master.service.validation import STAGES_MAX

TABLE = pa.table({"id": pa.array(range(200), pa.int16()), "parts": [[0] * 40] + [[]] * 199})
SOURCES = {"table": jr.from_arrow(TABLE), "records": jr.from_items(TABLE.to_pylist())}
IS_EARLY = jr.col("id") < 40
RUN = {"inline": True, "slots": 1}
MISSING = object()

each_source = pytest.mark.parametrize("rows", SOURCES.values(), ids=SOURCES)


def with_task(row):
    return {"id": row["id"], "task": jr.task().partition}


def task_sizes(rows) -> list[int]:
    return list(Counter(row["task"] for row in rows).values())


UNBALANCING = {
    "filter": lambda rows: rows.filter(IS_EARLY),
    "function": lambda rows: rows.filter(lambda row: row["id"] < 40),
    "explode": lambda rows: rows.explode("parts"),
    "flat_map": lambda rows: rows.flat_map(lambda row: ({"id": id} for id in range(len(row["parts"])))),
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


# --- records that cannot leave their task ----------------------------------------------------------------------------


class Unloadable(Exception):
    def __init__(self, first: int, second: int) -> None:
        super().__init__(first + second)


def with_attachment(kind: str, id: int):
    if kind == "temporary file":
        with tempfile.NamedTemporaryFile() as file:
            yield {"id": id, "attached": Path(file.name)}
    elif kind == "scratch file":
        path = Path(jr.task().scratch_directory, "page")
        path.touch()
        yield {"id": id, "attached": path}
    else:
        values = {"": None, "lock": threading.Lock(), "sentinel": MISSING, "unloadable": Unloadable(1, 2)}
        yield {"id": id, "attached": values[kind]}


def is_usable(row) -> bool:
    attached = row["attached"]
    return attached.exists() if isinstance(attached, Path) else type(attached) is not object or attached is MISSING


def partly_local(kind: str) -> jr.Dataset:
    return jr.from_items(range(12)).flat_map(lambda id: with_attachment(kind if id in (3, 10) else "", id))


@pytest.mark.parametrize("kind", ["lock", "sentinel", "unloadable", "temporary file", "scratch file"])
def test_record_that_cannot_move_is_processed_in_place(kind: str) -> None:
    results = partly_local(kind).map(lambda row: (row["id"], is_usable(row)), retries=1).collect(**RUN, mappers=2)
    assert results == [(id, True) for id in range(12)]


class Label:
    def __init__(self, name: object) -> None:
        self.name = name


SPAM = Label("spam")


def test_constant_in_a_record_keeps_its_identity() -> None:
    rows = jr.from_items([1]).flat_map(lambda _: [{"labels": [SPAM]}])
    assert rows.map(lambda row: SPAM in row["labels"], retries=1).collect(**RUN, mappers=2) == [True]


def test_instances_of_a_plain_class_are_spread() -> None:
    labels = jr.from_items([2]).flat_map(lambda count: map(Label, range(count)))
    assert labels.map(lambda _: jr.task().partition, retries=1).collect(**RUN, mappers=2) == [0, 1]


def test_records_that_share_a_value_are_spread_as_copies() -> None:
    """No rule can tell whether a function only reads the value, so the documentation promises only its content."""

    def pages(count: int):
        languages = ["en"]
        return ({"page": page, "languages": languages} for page in range(count))

    def with_german(row):
        row["languages"].append("de")
        return jr.task().partition, row["languages"]

    results = jr.from_items([4]).flat_map(pages).map(with_german, retries=1).collect(**RUN, mappers=2)
    assert results == [(task, ["en", "de"]) for task in (0, 0, 1, 1)]


LATER_STEPS = {
    "select": lambda rows: rows.select("id"),
    "aggregate": lambda rows: rows.aggregate(total=jr.Sum("id")),
    "sort": lambda rows: rows.sort("id", descending=True).select("id"),
    "join": lambda rows: rows.join(SOURCES["table"], on="id", broadcast=True).select("id", "parts"),
    "shuffled join": lambda rows: rows.join(SOURCES["records"], on="id", broadcast=False).select("parts"),
    "batches": lambda rows: rows.select("id").map_batches(lambda batch: batch),
    "another function": lambda rows: rows.map(lambda row: row["id"], retries=1),
}


@pytest.mark.parametrize("step", LATER_STEPS)
def test_results_need_not_be_picklable_either(step: str) -> None:
    plain, spread = (partly_local("lock").filter(is_usable, retries=retries) for retries in (0, 1))
    assert LATER_STEPS[step](spread).collect(**RUN, mappers=2) == LATER_STEPS[step](plain).collect(**RUN, mappers=2)


def test_unpicklable_rows_are_counted_and_written(tmp_path: Path) -> None:
    rows = jr.from_items([1, 2]).flat_map(lambda id: [defaultdict(lambda: 0, id=id)]).filter(bool, retries=1)
    assert rows.count(**RUN) == 2
    rows.write_json(tmp_path / "out", **RUN)
    assert list(jr.open_output(tmp_path / "out")) == [{"id": 1}, {"id": 2}]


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


def test_record_that_stays_in_its_task_keeps_its_line(tmp_path: Path) -> None:
    (tmp_path / "in").write_text("6\n7\n8\n")
    rows = jr.read_text(tmp_path / "in").flat_map(lambda line: with_attachment("lock", int(line)))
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
    pairs = partly_local("lock").join(sales.select("item", "day"), on="id", right_on="item", broadcast=True)
    assert "spread(after flat_map)" in pairs.explain()
    assert pairs.select("id").collect(inline=True, slots=2) == [{"id": id} for id in range(10) for _ in range(20)]


def test_function_before_a_spread_join_gets_no_copies(sales: jr.Dataset) -> None:
    def next_item(shared: list[int]):
        return {"item": shared.pop()}

    pairs = (
        jr.from_items([[3, 4]])
        .flat_map(lambda items: [items, items])
        .map(next_item)
        .join(sales, on="item", broadcast=True)
    )
    assert "spread(after map)" in pairs.explain()
    assert {row["item"] for row in pairs.collect(**RUN)} == {3, 4}


def test_shuffled_join_of_a_large_input_fills_the_slots(sales: jr.Dataset, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(estimates.Estimates, "source_rows", lambda self, node: 10**9)
    pairs = last_day(sales).join(last_day(sales), on="item", suffix="_2", broadcast=False)
    result = pairs.write_json(tmp_path / "out", inline=True, slots=2, settings={"shuffle.coalesce_bytes": 10_000})
    assert result.status.stages[-1].tasks == 2


# --- unions ----------------------------------------------------------------------------------------------------------


def union_of_maps(sources: int) -> jr.Dataset:
    days = [jr.from_items([2 * day, 2 * day + 1]).map(lambda id: {"id": id}) for day in range(sources)]
    return jr.Dataset.union(*days)


def test_grouping_a_year_of_sources_stays_within_the_limit_of_stages() -> None:
    plan = union_of_maps(365).groupby("id").aggregate(rows=jr.Count()).explain()
    stages = [line for line in plan.splitlines() if not line.startswith(" ")]
    assert len(stages) <= STAGES_MAX


def test_sources_that_are_merged_without_a_sample_keep_their_order(monkeypatch) -> None:
    monkeypatch.setattr(branches, "_SAMPLED_BRANCHES_MAX", 5)
    rows = union_of_maps(13).filter(IS_EARLY)
    assert rows.aggregate(ids=jr.Collect("id")).collect(inline=True, reducers=3) == [{"ids": list(range(26))}]
    assert rows.with_row_index("index").collect(**RUN) == [{"index": id, "id": id} for id in range(26)]
