"""Datasets, run in this process. tests/contract/test_datasets.py compares generated pipelines with DuckDB."""

import asyncio
import json
import math
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import reduce
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.data.storage.blobs import BlobSpools
from jobrunner.engine.planner.workloads import workloads_of
from jobrunner.engine.program.checks.process_reuse import may_leave_state
from jobrunner.engine.resume.submitter.job_fingerprints import JobCodeFingerprints
from jobrunner.engine.shipping.bundle import pickle_code
from jobrunner.engine.shipping.packing.pickling import pack_job, snapshot_of

ORDERS = [
    {"customer": "ann", "cents": 5},
    {"customer": "bob", "cents": None},
    {"customer": None, "cents": 7},
    {"customer": "ann", "cents": 2},
]
both_joins = pytest.mark.parametrize("broadcast", [False, True])


def collect(dataset: jr.Dataset[Any], **options: Any) -> list[Any]:
    return dataset.collect(inline=True, **{"slots": 2, **options})


def failure(dataset: jr.Dataset[Any]) -> str:
    """Return everything that the error of a run shows."""
    with pytest.raises(jr.TaskError) as caught:
        collect(dataset)
    cause = "".join(traceback.format_exception(caught.value.__cause__))
    return "\n".join([cause, str(caught.value), *getattr(caught.value, "__notes__", ())])


def write(path: Path, text: str) -> Path:
    path.write_text(text)
    return path


def stage_names(dataset: jr.Dataset[Any]) -> list[str]:
    return [stage.name for stage in dataset.to_job()._graph.compiled().stages]


@dataclass
class Sale:
    shop: str
    cents: int


# --- stages ----------------------------------------------------------------------------------------------------------


def parse(line: str) -> int:
    return int(line)


def is_odd(number: int) -> bool:
    return number % 2 == 1


def test_narrow_steps_are_fused_and_combined_before_the_shuffle(tmp_path: Path) -> None:
    numbers = jr.read_text(write(tmp_path / "a", "".join(f"{n}\n" for n in range(100)))).map(parse).filter(is_odd)
    totals = numbers.groupby(lambda n: n % 4).aggregate(total=jr.Sum(), count=jr.Count())
    assert stage_names(totals) == ["1-parse-is_odd", "2-aggregate"]
    assert "filter(is_odd) at test_dataset.py:" in totals.explain() and "reads 290 bytes in 1 file" in totals.explain()
    assert totals.count(inline=True) == 2
    assert "read 100 rows, 290 bytes; wrote 2 rows" in totals.explain()
    assert collect(totals) == [{"key": 1, "total": 1225, "count": 25}, {"key": 3, "total": 1275, "count": 25}]


def test_explain_counts_the_records_that_take_reads_and_returns() -> None:
    numbers = jr.from_items(range(100))
    assert numbers.take(5, inline=True, mappers=1) == [0, 1, 2, 3, 4]
    assert "read 5 rows" in numbers.explain() and numbers.explain().count("wrote 5 rows") == 2


def test_dataset_used_twice_is_computed_once(tmp_path: Path) -> None:
    def counted(number: int) -> dict[str, int]:
        jr.counter("calls").add()
        return {"n": number}

    rows = jr.from_items(range(5)).map(counted)
    pipeline = rows.join(rows.filter(lambda row: row["n"] > 2), on="n", broadcast=True).union(rows.sort("n"))
    result = pipeline.map(lambda row: row["n"]).write_text(tmp_path / "out", inline=True)
    assert list(jr.open_output(result.output)) == list("3401234")
    assert result.counters["calls"] == 5


def test_small_local_side_is_broadcast_by_default(tmp_path: Path) -> None:
    orders, small = jr.read_json("orders"), jr.read_csv(write(tmp_path / "a.csv", "customer\nann\n"))
    assert "(shuffle)" not in orders.join(small.filter(bool), on="customer").explain()
    many = jr.read_csv(write(tmp_path / "b.csv", "customer\n" + "a\n" * 300_000))
    for joined in (orders.join(many, "customer"), orders.join(small.map(dict), "customer"),
                   orders.join(small, "customer", broadcast=False)):  # fmt: skip
        assert "(shuffle)" in joined.explain()


def test_stage_functions_do_not_depend_on_lines_or_later_steps() -> None:
    first = jr.read_text("a").map(parse).groupby(is_odd).map_groups(max)
    second = jr.read_text("a").map(parse).groupby(is_odd).map_groups(min).map(str)
    one, other = (dataset.to_job()._graph.compiled().stages[0].functions for dataset in (first, second))
    assert pickle_code(one.map) == pickle_code(other.map)
    assert not may_leave_state([one.map, one.reduce])


def test_union_of_more_datasets_than_a_stage_has_edges_keeps_order() -> None:
    many = reduce(jr.Dataset.union, [jr.from_items([n, n + 100]) for n in range(14)])
    assert many.take(27, inline=True, slots=1) == [one for n in range(14) for one in (n, n + 100)][:27]


def test_reducers_sets_the_number_of_files_without_a_shuffle(tmp_path: Path) -> None:
    result = jr.from_items(range(300)).write_text(tmp_path / "out", reducers=3, slots=2, inline=True)
    assert [bool(part.records) for part in jr.open_output(result.output).parts] == [True] * 3
    assert list(result.results()) == list(map(str, range(300)))


# --- functions -------------------------------------------------------------------------------------------------------


def test_class_is_set_up_once_per_slot_and_closed_after_a_limit(tmp_path: Path) -> None:
    class Scale:
        def setup_slot(self) -> None:
            jr.counter("loads").add()
            self.factor = 10

        def __call__(self, number: int) -> int:
            return number * self.factor

        def close(self) -> None:
            jr.counter("closes").add()

    scaled = jr.from_items(range(9)).map(Scale()).limit(2)
    result = scaled.write_text(tmp_path / "out", inline=True, mappers=3)
    assert (list(result.results()), result.counters["loads"], result.counters["closes"]) == (["0", "10"], 1, 3)
    (workload,) = workloads_of(jr.read_text("a").map(parse).map(Scale).to_job()._graph.compiled())
    assert workload.rule.tasks_min(lambda: 4) >= 4


def test_async_functions_overlap_and_keep_order() -> None:
    class Meet:
        async def setup(self) -> None:
            self.barrier = asyncio.Barrier(4)

        async def __call__(self, number: int) -> int:
            await self.barrier.wait()
            return number

    async def keeps(number: int) -> bool:
        return number > 4

    async def twice(number: int) -> Any:
        yield number
        yield -number

    numbers = jr.from_items(range(8)).map(Meet, concurrency=4).filter(keeps).flat_map(twice, rate_limit=1e6)
    assert collect(numbers, mappers=1) == [5, -5, 6, -6, 7, -7]


def test_map_batches_limits_rows_and_keeps_arrow_types(tmp_path: Path) -> None:
    pq.write_table(pa.table({"x": pa.array(range(5), pa.int8())}), tmp_path / "a.parquet")

    def describe(batch: Any) -> Any:
        return pa.table({"rows": [len(batch)], "type": [str(batch["x"].type)]})

    direct = (
        jr.read_parquet(tmp_path / "a.parquet").map_batches(lambda batch: batch).map_batches(describe, batch_size=3)
    )
    assert collect(direct) == [{"rows": 3, "type": "int8"}, {"rows": 2, "type": "int8"}]


@pytest.mark.parametrize("maps", [False, True])
def test_arrow_types_reach_the_output(tmp_path: Path, maps: bool) -> None:
    """Columns named key and value are not mistaken for pairs."""
    table = pa.table({"key": pa.array(range(5), pa.int8()), "value": pa.array([0.5] * 5, pa.float32())})
    pq.write_table(table, tmp_path / "a.parquet")
    dataset = jr.read_parquet(tmp_path / "a.parquet")
    dataset = dataset.map_batches(lambda batch: batch) if maps else dataset
    result = dataset.write_parquet(tmp_path / "out", inline=True)
    assert pq.read_table(tmp_path / "out") == table and list(jr.open_output(result.output)) == table.to_pylist()
    assert "wrote 5 rows" in dataset.explain()


@pytest.mark.parametrize("method", ["write_parquet", "write_csv", "write_json"])
def test_rows_are_written_by_partition(tmp_path: Path, method: str) -> None:
    totals = jr.from_items(ORDERS).groupby("customer").aggregate(orders=jr.Count())
    getattr(totals.union(totals.limit(1)), method)(tmp_path / "out", partition_by=["orders"], inline=True, slots=2)
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == ["_SUCCESS", "orders=1", "orders=2"]
    assert len(list(jr.open_output(tmp_path / "out"))) == 4


def test_k_means_step_needs_no_conversion_of_numpy_values(tmp_path: Path) -> None:
    centers = np.array([[0.0, 0.0], [9.0, 9.0]])
    points = jr.from_items(np.array([[0, 1], [1, 0], [8, 8]], np.float32))
    means = points.groupby(lambda point: ((centers - point) ** 2).sum(axis=1).argmin()).aggregate(center=jr.Mean())
    assert np.array([row["center"] for row in collect(means)]).tolist() == [[0.5, 0.5], [8.0, 8.0]]
    assert len(list(jr.open_output(means.write_parquet(tmp_path / "out", inline=True).output))) == 2


def test_records_of_any_type_come_back_from_collect() -> None:
    values = [Sale("a", 1), {1, 2}, None, [1], (1,), {"a": [1]}, Decimal("1.5"), b"\n"]
    assert collect(jr.from_items(values)) == values
    assert len(collect(jr.from_items([*values, *values, Decimal("1.50"), {"a": [1.0]}]).distinct())) == len(values)


# --- groups and order ------------------------------------------------------------------------------------------------


def test_reducers_with_a_field_skip_none_and_missing_values() -> None:
    totals = jr.from_items([*ORDERS, {"customer": "bob"}]).groupby("customer")
    reducers: Any = {"sum": jr.Sum, "mean": jr.Mean, "min": jr.Min, "max": jr.Max, "kinds": jr.CountDistinct}
    rows = collect(
        totals.aggregate(n=jr.Count(), **{name: kind("cents") for name, kind in reducers.items()}), mappers=5
    )
    assert [list(row.values()) for row in rows] == [
        [None, 1, 7, 7.0, 7, 7, 1],
        ["ann", 2, 7, 3.5, 2, 5, 2],
        ["bob", 2, None, None, None, None, 0],
    ]


def test_reducers_without_a_field_receive_records_in_order() -> None:
    sales = [Sale("a", 3), Sale("a", 1), Sale("a", 2)]
    groups = jr.from_items(sales).groupby("shop").aggregate(first=jr.First(), all=jr.Collect(), sum=jr.Sum("cents"))
    assert collect(groups) == [{"shop": "a", "first": sales[0], "all": sales, "sum": 6}]


def test_distinct_count_counts_a_value_of_several_tasks_once() -> None:
    counts = jr.from_items([*range(30), *range(10, 40)]).groupby(lambda n: 0).aggregate(n=jr.CountDistinct())
    assert collect(counts, mappers=6) == [{"key": 0, "n": 40}]


@pytest.mark.parametrize("descending", [False, True])
def test_sort_orders_prefixes_and_puts_none_last(descending: bool) -> None:
    for ordered in (["", "a", "a\0", "a\0b", "ab"], [-1.5, -1, 0, 1, 1.25, 2**70], [(), (1,), (1, 2), (2,)]):
        result = collect(jr.from_items([None, *ordered[::-1], None]).sort(descending=descending))
        assert result == [*(ordered[::-1] if descending else ordered), None, None]


def test_distinct_treats_equal_timedeltas_as_one() -> None:
    pd = pytest.importorskip("pandas")
    durations = [timedelta(days=1), pd.Timedelta(days=1), pd.Timedelta(days=1, nanoseconds=1)]
    assert collect(jr.from_items(durations).distinct()) == durations[::2]


# --- joins -----------------------------------------------------------------------------------------------------------


@both_joins
def test_join_pairs_records_that_are_not_rows_and_merges_dataclasses(broadcast: bool) -> None:
    words = jr.from_items(["a", "bb", "ccc"]).join(jr.from_items([1.0, 2]), len, float, "left", broadcast=broadcast)
    assert collect(words) == [("a", 1.0), ("bb", 2), ("ccc", None)]
    sales = jr.from_items([Sale("a", 1)]).join(jr.from_items([Sale("a", 2)]), "shop", suffix="_r", broadcast=broadcast)
    assert collect(sales) == [{"shop": "a", "cents": 1, "cents_r": 2}]


@both_joins
def test_nat_joins_nothing_and_sorts_last(broadcast: bool) -> None:
    days = jr.from_items([{"day": day, "n": n} for n, day in enumerate(np.array(["NaT", "2026-01-01"], "M8[D]"))])
    joined = days.join(days, "day", how="left", suffix="_r", broadcast=broadcast).sort("day")
    assert [(row["n"], row["n_r"]) for row in collect(joined)] == [(1, 1), (0, None)]


@both_joins
def test_join_keys_match_as_in_a_dict(broadcast: bool) -> None:
    left = jr.from_items([{"k": key, "n": n} for n, key in enumerate([1, b"1", True, None, math.nan])])
    right = jr.from_items([{"k": key} for key in (1.0, None, float("nan"))])
    assert [row["n"] for row in collect(left.join(right, "k", broadcast=broadcast), mappers=10)] == [0, 2, 4]


@both_joins
def test_unmatched_row_has_fields_of_an_empty_side(broadcast: bool, tmp_path: Path) -> None:
    nobody = jr.read_csv(write(tmp_path / "a.csv", "customer,country\n"))
    joined = jr.from_items(ORDERS[:1]).join(nobody, "customer", how="left", broadcast=broadcast)
    assert collect(joined) == [{"customer": "ann", "cents": 5, "country": None}]


@both_joins
def test_unmatched_row_has_fields_of_a_computed_side_without_records(broadcast: bool) -> None:
    customers = jr.from_items(["ann", "", "bob"]).map(lambda name: {"customer": name, "land": "x"} if name else None)
    nobody, known = customers.filter(bool).filter(lambda row: False), jr.from_items([{"customer": "eve", "land": "y"}])
    joined_sides = known.join(jr.from_items([{"customer": "bob"}]), "customer")
    for side, fields in ((nobody, None), (joined_sides, None), (nobody.map(dict), ["land"])):
        joined = jr.from_items(ORDERS[:1]).join(side, "customer", how="left", broadcast=broadcast, right_fields=fields)
        assert collect(joined, mappers=4) == [{"customer": "ann", "cents": 5, "land": None}]
    assert collect(nobody.join(jr.from_items(ORDERS[:1]), "customer", how="outer")) == [ORDERS[0] | {"land": None}]


@both_joins
def test_dropped_records_neither_add_fields_to_a_side_with_records_nor_clash(broadcast: bool) -> None:
    side = jr.from_items([{"customer": "ann", "cents": 0}, {"customer": "bob", "land": "x"}]).map(dict)

    def joined(keeps: Any) -> list[Any]:
        orders = jr.from_items(ORDERS[:1])
        return collect(orders.join(side.filter(keeps), "customer", how="left", broadcast=broadcast), mappers=4)

    assert joined(lambda row: "land" in row) == joined(lambda row: False) == [ORDERS[0] | {"land": None}]


@both_joins
def test_join_warns_of_unknown_fields(broadcast: bool, caplog: pytest.LogCaptureFixture) -> None:
    nothing = jr.from_items([1]).flat_map(lambda number: [])
    for fields in ([], None):
        joined = jr.from_items(ORDERS).join(nothing, "customer", how="left", broadcast=broadcast, right_fields=fields)
        assert len(collect(joined)) == len(ORDERS)
        assert ("list them in right_fields=" in caplog.text) == (fields is None)


@both_joins
def test_one_join_does_not_hide_the_mistake_of_another(broadcast: bool) -> None:
    good = jr.from_items(ORDERS).join(jr.from_items([{"customer": "ann", "a": "1"}]), "customer", broadcast=broadcast)
    misspelled = good.join(jr.from_items([{"Customer": "ann"}]), "customer", broadcast=broadcast)
    assert "join #2, right side: no record has the field 'customer'" in failure(misspelled)
    texts = jr.from_items(ORDERS).join(jr.from_items(["ann"]), lambda row: row["customer"], str, broadcast=broadcast)
    assert "join #2: the key is text on the right" in failure(
        texts.join(jr.from_items(["2"]), len, str, broadcast=broadcast)
    )


@both_joins
@pytest.mark.parametrize(("left", "right"), [(("a",), "a"), ("a", b"a"), (date(2026, 1, 2), datetime(2026, 1, 2))])
def test_keys_that_cannot_match_are_an_error(broadcast: bool, left: Any, right: Any) -> None:
    joined = jr.from_items([{"k": left}]).join(jr.from_items([{"k": right}]), "k", broadcast=broadcast)
    assert "nothing would match" in failure(joined)


@both_joins
@pytest.mark.parametrize("rights", [1, 2])
def test_function_may_modify_the_values_of_joined_records(broadcast: bool, rights: int) -> None:
    def grow(record: Any) -> list[int]:
        left, right = record if isinstance(record, tuple) else (record["l"], record["r"])
        left.append(0)
        right.append(0)
        return [len(left), len(right)]

    rows = jr.from_items([{"k": 1, "l": [0]} for _ in range(3)]), [{"k": 1, "r": [0]} for _ in range(rights)], "k"
    lists = jr.from_items([[0] for _ in range(3)]), [[0] for _ in range(rights)], len
    for left, right, key in (rows, lists):
        joined = left.join(jr.from_items(right), key, broadcast=broadcast)
        assert collect(joined.map(grow), mappers=1) == [[2, 2]] * 3 * rights


@both_joins
@pytest.mark.parametrize("key", [7, date(2026, 1, 2)])
def test_text_key_against_number_or_date_names_types(broadcast: bool, key: Any, tmp_path: Path) -> None:
    texts = jr.read_csv(write(tmp_path / "a.csv", f"id,a\n{key},x\n"), infer_types=False)
    others = jr.from_items([{"id": key, "a": "x"}])
    assert 'types={"id": "int64"}' in failure(others.join(texts, ["a", "id"], broadcast=broadcast))
    assert 'types={"id": "int64"}' in failure(texts.join(others, "id", suffix="_r", broadcast=broadcast))


@both_joins
def test_name_clash_names_field_suffix_and_line(broadcast: bool) -> None:
    text = failure(jr.from_items(ORDERS).join(jr.from_items(ORDERS), "customer", broadcast=broadcast))
    assert "field 'cents'" in text and "suffix=" in text and "how='inner') at test_dataset.py:" in text


@pytest.mark.parametrize("repeats", [1, 2])
def test_broadcast_join_before_aggregate_drops_only_unused_fields(repeats: int) -> None:
    customers = jr.from_items([{"customer": name, "land": "x", "note": 1} for name in ("ann", "bob", None)] * repeats)

    def by(field: str, orders: list[Any] = ORDERS) -> jr.Dataset[Any]:
        return jr.from_items(orders).join(customers, "customer", broadcast=True).groupby(field).aggregate(n=jr.Count())

    assert collect(by("land"), mappers=1) == [{"land": "x", "n": 3 * repeats}]
    assert "'land', 'note'" in failure(by("lnad"))
    assert "both sides have the field 'note'" in failure(by("land", [*ORDERS * 5, ORDERS[0] | {"note": 2}]))


def test_right_records_of_one_key_move_to_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """tests/faults/crash/test_datasets.py has skewed joins under a memory limit."""
    monkeypatch.setattr("jobrunner.dataset.operators.tables.joins.fits_in_memory", lambda stored: False)
    right = jr.from_items([{"k": k, "r": r, "note": "x" * 999 if r < 99 else r} for k in (1, 2) for r in range(150)])
    joined = jr.from_items([{"k": 1, "l": 0}, {"k": 1, "l": 1}]).join(right, "k", how="outer")
    rows = joined.collect(inline=True, settings={"shuffle.buffer_bytes_max": 65_536})
    assert [(row["l"], row["r"]) for row in rows] == [(left, r) for left in (0, 1, None) for r in range(150)]


# --- errors ----------------------------------------------------------------------------------------------------------


def test_error_shows_line_argument_and_source_record(tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", '{"n": 1}\n{"n": 2}\n{"n": 3}\n')
    text = failure(jr.read_json(path).map(lambda row: {"d": row["n"] - 2}).filter(lambda row: 1 / row["d"]))
    assert 'lambda row: 1 / row["d"]' in text and "jobrunner/dataset" not in text
    assert "the record was {'d': 0}" in text and f"{path} at byte 9" in text


@pytest.mark.parametrize("record", ["ab", [1, 2]])
def test_record_without_fields_cannot_be_a_row(record: Any, tmp_path: Path) -> None:
    with pytest.raises(jr.TaskError, match="give it a name with map"):
        jr.from_items([record]).write_json(tmp_path / "out", inline=True)


def test_field_is_an_error_only_if_no_record_has_it() -> None:
    text = failure(jr.from_items(ORDERS).groupby("customer").aggregate(total=jr.Sum("cnets")))
    assert "no record has the field 'cnets'" in text and "'customer', 'cents'" in text and "test_dataset.py:" in text
    old_and_new = jr.from_items([{"customer": "ann"}]).union(jr.from_items(ORDERS[:1]))
    assert collect(old_and_new.groupby("customer").aggregate(total=jr.Sum("cents"))) == [
        {"customer": "ann", "total": 5}
    ]
    again = jr.from_items(ORDERS).groupby("cents").aggregate().map(lambda row: {"n": 1}).groupby("cents").aggregate()
    assert "no record has the field 'cents'" in failure(again)


def test_function_of_an_earlier_iteration_is_refused_if_its_variable_has_changed() -> None:
    numbers, late, bound = jr.from_items([1]), [], []
    for step in (10, 20):
        late.append(numbers.map(lambda number: number + step))  # noqa: B023
        bound.append(numbers.map(lambda number, step=step: number + step))
        assert collect(late[-1]) == [1 + step]
    assert collect(bound[0].union(bound[1])) == [11, 21]
    with pytest.raises(
        jr.SpecError, match=r"test_dataset.py:\d+ .* step was 10, but would always run with 20.* step=step"
    ):
        collect(late[0])
    step = 30
    assert collect(late[1]) == [31], "one function may run repeatedly with new values"


def test_items_are_those_of_the_call() -> None:
    numbers = [1]
    dataset = jr.from_items(numbers)
    numbers.clear()
    assert collect(dataset) == [1]


def test_run_methods_ship_files(tmp_path: Path) -> None:
    words = jr.from_items(["word"]).map(lambda name: Path(jr.task().file(name)).read_text())
    files = [f"{write(tmp_path / 'a', 'hello')}#word"]
    assert collect(words, files=files, memory="1GiB") == ["hello"]
    assert list(words.write_text(tmp_path / "out", files=files, inline=True).results()) == ["hello"]


def stop(record: Any) -> Any:
    return next(iter(()))


@pytest.mark.parametrize(
    ("step", "message"),
    [
        (lambda rows: rows.map(stop), "StopIteration"),
        (lambda rows: rows.sort(stop), "StopIteration"),
        (lambda rows: rows.flat_map(lambda row: row), "expected records"),
        (lambda rows: rows.map_batches(lambda batch: batch.to_pylist()), "expected a pyarrow table"),
        (lambda rows: rows.map(json.dumps).groupby("cents").aggregate(), "record of type str has no field"),
        (lambda rows: rows.groupby("cents").aggregate(n=jr.Sum("customer")), 'types={"customer": "int64"}'),
        (lambda rows: rows.groupby("cents").aggregate(n=jr.Sum()), "name a field"),
        (lambda rows: rows.groupby("cents").map_groups(lambda key, rows: (key, 1)), "yield it"),
    ],
)
def test_mistake_in_a_task_fails_the_job(step: Callable[[Any], Any], message: str) -> None:
    assert message in failure(step(jr.from_items(ORDERS)))


def each(record: Any) -> Iterator[Any]:
    yield record


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda rows: rows.filter(each), "use flat_map"),
        (lambda rows: rows.map("cents"), "takes a function"),
        (lambda rows: rows.groupby([]), "a field name"),
        (lambda rows: rows.groupby("a").aggregate(a=jr.Count()), "the key already has the name"),
        (lambda rows: rows.groupby("a").aggregate(n=sum), "map_groups"),
        (lambda rows: rows.join(ORDERS, "a"), "from_items"),
        (lambda rows: rows.join(rows, "a", ["a", "b"]), "same number of fields"),
        (lambda rows: rows.join(rows, "a", how="right"), "swap the sides"),
        (lambda rows: rows.join(rows, "a", right_fields="b"), "a list of field names"),
        (lambda rows: rows.to_job(rate_limit=5), r"map\(fn, rate_limit="),
        (lambda rows: rows.to_job(on_error="skip"), "whole dataset; pass it to one call"),
        (lambda rows: rows.sort("a", descending=[True]), "descending"),
        (lambda rows: rows.limit(-1), "at least 0"),
        (lambda rows: collect(rows.map(lambda row: rows.count())), "a task cannot use a Dataset"),
        (lambda rows: jr.Job(map=each, reduce=jr.Sum("cents")), "only in Dataset"),
    ],
)
def test_invalid_argument_is_refused_before_any_work(mistake: Callable[[Any], Any], message: str) -> None:
    with pytest.raises(jr.SpecError, match=message):
        mistake(jr.from_items(ORDERS))


def test_preview_has_only_the_first_rows() -> None:
    html = jr.from_items({"<n>": n} for n in range(5_000))._repr_html_()
    assert html.count("<tr>") == 11 and "<th>&lt;n&gt;</th>" in html


def test_resume_sees_a_change_in_exactly_the_stage_that_has_it() -> None:
    def fingerprints(first: Any = lambda n: {"k": n}, key: str = "k", last: Any = lambda row: row) -> list[Any]:
        job = (
            jr.from_items([1])
            .map(first)
            .groupby(key)
            .aggregate(n=jr.Count())
            .map(last)
            .to_job("jsonl")
            ._graph.compiled()
        )
        snapshot = snapshot_of(job)
        code = pack_job(job, BlobSpools(1 << 20), snapshot=snapshot, bytes_max=1 << 20)
        return [stage.parts for stage in JobCodeFingerprints(job, snapshot, code).stages.values()]

    def changes(**edit: Any) -> list[bool]:
        return [old != new for old, new in zip(fingerprints(), fingerprints(**edit), strict=True)]

    assert changes() == [False, False]
    assert changes(first=lambda n: {"k": -n}) == [True, False]
    assert changes(last=lambda row: row | {"x": 1}) == [False, True]
    assert changes(key="other") == [True, True]
