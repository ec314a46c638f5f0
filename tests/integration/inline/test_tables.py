"""Datasets with a schema, run in this process. The operators on Python values give the expected values and order."""

import math
import random
import statistics
import traceback
import tracemalloc
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.dataset.operators.tables import joins
from jobrunner.dataset.operators.tables.batches import row_bytes
from jobrunner.engine.functions.context import Task
from jobrunner.engine.runtime import progress
from jobrunner.testing import run_inline
from tests.support.formats.arrow_columns import COLUMNS

c = jr.col
SPILLING = {"shuffle.buffer_bytes_max": 65_536}
Source = Callable[..., jr.Dataset[Any]]


@pytest.fixture
def source(tmp_path: Path) -> Source:
    """A function that stores columns in `files` Arrow files, and returns their dataset."""
    numbers = count()

    def stored(*, files: int = 1, **columns: Any) -> jr.Dataset[Any]:
        table = pa.table(columns)
        directory = tmp_path / f"table{next(numbers)}"
        directory.mkdir()
        size = max(1, -(-len(table) // files))
        for number in range(files):
            with pa.ipc.new_file(directory / f"{number}.arrow", table.schema) as writer:
                writer.write(table.slice(number * size, size))
        return jr.read(directory, "arrow")

    return stored


def collect(dataset: jr.Dataset[Any], **options: Any) -> list[Any]:
    return dataset.collect(inline=True, **{"slots": 2, **options})


def as_records(dataset: jr.Dataset[Any]) -> jr.Dataset[Any]:
    return dataset.map(lambda row: row)


def failure(dataset: jr.Dataset[Any]) -> str:
    with pytest.raises(jr.TaskError) as caught:
        collect(dataset)
    cause = "".join(traceback.format_exception(caught.value.__cause__))
    return "\n".join([cause, str(caught.value), *getattr(caught.value, "__notes__", ())])


def stage_names(dataset: jr.Dataset[Any]) -> list[str]:
    return [stage.name for stage in dataset.to_job("parquet")._graph.compiled().stages]


# --- types -----------------------------------------------------------------------------------------------------------


def test_carried_columns_of_all_types_keep_their_types_and_values(source: Source) -> None:
    # A function cannot receive a map with a repeated key.
    rows = source(n=[2, 0, 1], **COLUMNS).drop("repeated_keys")
    keys = source(n=[0, 1, 2, 2])
    carried = rows.filter(lambda row: True).join(keys, "n", how="left", broadcast=False).distinct("n").sort("n")
    assert carried.schema == rows.schema
    result = carried.to_arrow(inline=True, slots=2, reducers=2)
    assert result.schema == rows.schema
    assert result.to_pylist() == rows.to_arrow(inline=True).take([1, 2, 0]).to_pylist()


def test_schema_follows_every_operation(source: Source) -> None:
    sales = source(shop=pa.array([1], pa.int8()), price=pa.array([2], pa.decimal128(9, 2)), tags=[["a"]])
    assert sales.explode("tags").rename({"tags": "tag"}).drop("price").sample(0.5).limit(1).schema == pa.schema(
        {"shop": pa.int8(), "tag": pa.string()}
    )

    totals = sales.groupby(["shop", c("shop") + 1]).aggregate(
        sum=jr.Sum("price"), mean=jr.Mean("price"), top=jr.TopK(2, "price"), first=jr.First("tags"), n=jr.Count()
    )
    assert totals.schema == pa.schema(
        {
            "shop": pa.int8(),
            "key_1": pa.int64(),
            "sum": pa.decimal128(38, 2),
            "mean": pa.float64(),
            "top": pa.list_(pa.decimal128(9, 2)),
            "first": pa.list_(pa.string()),
            "n": pa.int64(),
        }
    )
    assert totals.to_arrow(inline=True).schema == totals.schema

    assert sales.union(source(shop=[300], note=["x"])).schema.types[::3] == [pa.int64(), pa.string()]
    assert sales.sort(len).distinct(len).schema == sales.schema
    assert sales.map(dict).schema is sales.groupby(len).aggregate().schema is jr.from_items([{"a": 1}]).schema is None


def test_declared_schema_types_the_results_of_functions() -> None:
    schema = pa.schema({"n": pa.int8(), "note": pa.string()})
    numbers = jr.from_items([1, 2])
    rows = [{"n": 1, "note": None}, {"n": 2, "note": None}]
    for dataset in (
        numbers.map(lambda n: {"n": n}, schema=schema),
        numbers.flat_map(lambda n: [{"n": n}], schema=schema),
        numbers.groupby(int).map_groups(lambda n, _: {"n": n}, schema=schema),
        numbers.map(lambda n: {"n": n}).map_batches(lambda batch: batch, schema=schema),
    ):
        assert dataset.to_arrow(inline=True) == pa.Table.from_pylist(rows, schema)
    assert "the record was {'n': 200}" in failure(numbers.map(lambda n: {"n": n * 100}, schema=schema))


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda rows: rows.select("cent"), r"select at test_tables.py:\d+: .*'cent'.*'cents'"),
        (lambda rows: rows.drop("cent"), "'cent'"),
        (lambda rows: rows.rename({"cents": "shop"}), "which exists"),
        (lambda rows: rows.filter(c("cents")), "write a comparison"),
        (lambda rows: rows.filter(c("shop") > 1), "string"),
        (lambda rows: rows.explode("shop"), "must be a list"),
        (lambda rows: rows.sort("tags"), "explode"),
        (lambda rows: rows.sort(), "name a key"),
        (lambda rows: rows.aggregate(n=jr.Sum("shop")), "needs numbers"),
        (lambda rows: rows.aggregate(n=jr.Max()), "name a field"),
        (lambda rows: rows.join(rows, "shop"), "suffix="),
        (lambda rows: rows.join(rows, "shop", "cents", how="semi"), "nothing would match"),
        (lambda rows: rows.join(jr.from_items([]), "shops"), "left side: .*'shops'"),
        (lambda rows: rows.union(rows.select(shop="cents")), "string in one dataset and int64"),
        (lambda rows: rows.select(c("cents") * 2), "needs a name"),
        (lambda rows: rows.with_columns(n=len), "apply"),
        (lambda rows: rows.sample(10), "from 0 to 1"),
        (lambda rows: rows.map(dict, schema=["a"]), "pyarrow.Schema"),
    ],
)
def test_wrong_name_or_type_is_refused_before_any_work(mistake: Source, message: str, source: Source) -> None:
    with pytest.raises(jr.SpecError, match=message):
        mistake(source(shop=["a"], cents=[1], tags=[[1]])).explain()


# --- the same values in the same order as for Python values ----------------------------------------------------------


def random_columns(rows: int, seed: int) -> dict[str, pa.Array]:
    chance = random.Random(seed)
    return {
        "k": pa.array([chance.choice([None, 7, chance.randrange(rows)]) for _ in range(rows)], pa.int32()),
        "x": pa.array([chance.choice([None, math.nan, -0.0, 0.0, -1.5, math.inf]) for _ in range(rows)]),
        "text": pa.array([chance.choice([None, "", "é" * 40, f"{chance.random()}"]) for _ in range(rows)]),
        "n": pa.array(range(rows)),
    }


PIPELINES: dict[str, Callable[[Any, Any], Any]] = {
    "sort": lambda left, _: left.sort(["x", "text"], descending=[True, False]),
    "top": lambda left, _: left.sort("k").filter(c("n") > 5).select("n").limit(20),
    "distinct": lambda left, _: left.sort("text").distinct(["x", "k"]),
    "aggregate": lambda left, _: left.groupby("k").aggregate(
        rows=jr.Count(),
        texts=jr.CountDistinct("text"),
        first=jr.First("text"),
        largest=jr.Max("text"),
        least=jr.Min(c("x") + 1),
        sum=jr.Sum("n"),
        median=jr.Quantile("n", 0.3),
    ),
    "total": lambda left, _: left.aggregate(median=jr.Quantile("n", 0.5), all=jr.Collect("k"), x=jr.Max("x")),
    "groups": lambda left, _: left.groupby("k").map_groups(
        lambda k, rows: [(k, [row["n"] for row in rows])], "text", True
    ),
    "outer": lambda left, right: left.join(right.limit(40), ["k", "text"], how="outer", suffix="_r"),
    "anti": lambda left, right: left.join(right, ["text", "x"], how="anti", broadcast=False),
    "sample": lambda left, right: left.union(right).sample(0.1, seed=3),
}


@pytest.mark.parametrize("name", PIPELINES)
def test_tables_that_spill_agree_with_python_values(name: str, source: Source) -> None:
    left = source(files=2, **random_columns(3_000, seed=1))
    right = source(**random_columns(2_000, seed=2))
    expected = collect(PIPELINES[name](as_records(left), as_records(right)), slots=1)
    assert repr(collect(PIPELINES[name](left, right), settings=SPILLING)) == repr(expected)


@pytest.mark.parametrize("how", ["inner", "left", "outer", "semi", "anti"])
def test_join_of_a_key_whose_rows_exceed_the_buffer(how: str, source: Source) -> None:
    left = source(k=[1, None, 2, 1, 4], l=range(5))
    right = source(k=[1] * 500 + [None, 3, 2], r=[f"{n:0200}" for n in range(503)])
    joined = left.join(right, "k", how=how, broadcast=False)
    expected = as_records(left).join(as_records(right), "k", how=how, broadcast=False)
    assert collect(joined, settings=SPILLING, slots=1) == collect(expected, slots=1)


@pytest.mark.parametrize("how", ["inner", "left", "semi", "anti"])
def test_side_that_only_seemed_small_is_not_held(how: str, source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    left = source(k=[1, None, 2, 1, 4, 3], l=range(6))
    right = source(k=[1] * 500 + [None, 3, 2, 3], r=[f"{n:0200}" for n in range(504)])
    expected = collect(left.join(right, "k", how=how, broadcast=True))
    monkeypatch.setattr("jobrunner.dataset.lowering.joins.BROADCAST_MEMORY_BYTES_MAX", 0)
    in_passes = Mock(wraps=joins._join_in_passes)
    monkeypatch.setattr(joins, "_join_in_passes", in_passes)
    assert collect(left.join(right, "k", how=how), settings=SPILLING) == expected
    assert in_passes.called


@pytest.mark.parametrize(
    ("left", "right", "matches"),
    [
        (pa.array([1, 2], pa.int8()), pa.array([2, 2**40]), [1]),
        (pa.array([2**53 + 1, 2]), pa.array([2.0**53, 2.0]), [1]),
        (pa.array([-1, 1]), pa.array([2**64 - 1, 1], pa.uint64()), [1]),
        (pa.array([Decimal("1.50"), Decimal("2.00")]), pa.array([2]), [1]),
        (pa.array([math.nan, -0.0, None], pa.float32()), pa.array([0.0, -math.nan, None]), [0, 1]),
        (pa.array(["a", "b"]).dictionary_encode(), pa.array(["b"], pa.large_string()), [1]),
        (pa.array([1, 2], pa.timestamp("s", "Asia/Tokyo")), pa.array([2_000], pa.timestamp("ms", "UTC")), [1]),
    ],
)
def test_keys_of_different_types_match_by_value(
    left: pa.Array, right: pa.Array, matches: list[int], source: Source
) -> None:
    joined = source(k=left, n=range(len(left))).join(source(k=right), "k")
    assert joined.schema.field("k").type == left.type or pa.types.is_dictionary(left.type)
    assert [row["n"] for row in collect(joined, slots=1)] == matches


@pytest.mark.parametrize("kind", [pa.large_string(), pa.dictionary(pa.int32(), pa.large_string())])
def test_equal_keys_with_long_offsets_meet_in_one_task(kind: pa.DataType, source: Source) -> None:
    words = [f"word {number % 7}" for number in range(70)]
    counts = source(word=pa.array(words, kind), files=3).groupby("word").aggregate(n=jr.Count())
    assert collect(counts, reducers=5, mappers=3) == [{"word": word, "n": 10} for word in words[:7]]


def test_limit_of_zero_after_a_sort(source: Source) -> None:
    assert collect(source(n=[3, 1, 2], files=2).sort("n").limit(0)) == []


def test_intervals_cross_a_shuffle_as_python_values(source: Source) -> None:
    rows = source(n=[2, 0, 1], interval=COLUMNS["interval"])
    assert collect(as_records(rows).sort("n")) == collect(rows.sort("n"))


def test_dictionaries_may_have_a_null_among_their_entries(source: Source) -> None:
    first, second = (pa.array(words).dictionary_encode(null_encoding="encode") for words in (["b", None], [None, "a"]))
    counts = source(word=first).union(source(word=second)).groupby("word").aggregate(n=jr.Count())
    assert collect(counts, reducers=1) == [{"word": None, "n": 2}, {"word": "a", "n": 1}, {"word": "b", "n": 1}]


@pytest.mark.parametrize("format", ["parquet", "arrow"])
def test_struct_with_a_required_field_may_become_null(format: str, source: Source, tmp_path: Path) -> None:
    points = pa.array([{"x": 1}], pa.struct([pa.field("x", pa.int8(), nullable=False)]))
    joined = source(n=[0, 1]).join(source(n=[0], point=points), "n", how="left")
    result = joined.sort("n", descending=True).aggregate(first=jr.First("point"), all=jr.Collect("point"))
    result.write(tmp_path / "out", format, inline=True)
    assert pa.table(jr.open_output(tmp_path / "out")).to_pylist() == [{"first": None, "all": [None, {"x": 1}]}]


def test_sums_are_exact_or_fail(source: Source) -> None:
    largest = Decimal("9" * 36 + ".99")
    rows = source(
        files=2,
        n=[2**63 - 1, 2**63 - 1, -(2**63), 1 - 2**63],
        d=pa.array([largest, largest, largest.copy_negate(), None], pa.decimal128(38, 2)),
        t=pa.array([1, 2, None, 4], pa.duration("s")),
    )
    totals = rows.aggregate(n=jr.Sum("n"), d=jr.Sum("d"), t=jr.Sum("t"), mean=jr.Mean("d"))
    assert collect(totals) == [{"n": -1, "d": largest, "t": timedelta(seconds=7), "mean": 1e36 / 3}]
    assert "n=Sum(field='n') is 18446744073709551614" in failure(rows.limit(2).aggregate(n=jr.Sum("n")))
    assert "overflows decimal128(38, 2)" in failure(rows.limit(2).aggregate(d=jr.Sum("d")))


@pytest.mark.parametrize("has_schema", [True, False])
def test_total_of_no_rows_is_one_row(has_schema: bool, source: Source) -> None:
    rows = source(n=[1])
    if not has_schema:
        rows = as_records(rows)
    reducers = {"rows": jr.Count(), "sum": jr.Sum("n"), "kinds": jr.CountDistinct("n"), "all": jr.Collect("n")}
    totals = rows.filter(c("n") > 1).aggregate(**reducers, median=jr.Quantile("n", 0.5), mean=jr.Mean("n"))
    assert collect(totals) == [{"rows": 0, "sum": None, "kinds": 0, "all": [], "median": None, "mean": None}]


# --- failures --------------------------------------------------------------------------------------------------------


def test_expression_fails_only_for_rows_that_reach_it(source: Source) -> None:
    rows = source(a=[6, 7], b=[2, 0])
    keys = source(a=[6])
    assert "the record was {'a': 7, 'b': 0}" in failure(rows.with_columns(q=c("a") // c("b")).filter(c("b") != 0))
    for protected in (rows.filter(c("b") != 0), rows.join(keys, "a"), rows.limit(1)):
        assert collect(protected.filter(c("a") // c("b") > 1), slots=1) == [{"a": 6, "b": 2}]


def test_exception_in_an_applied_function_shows_its_line_and_row(source: Source) -> None:
    text = failure(source(b=[2, 0]).select(q=jr.apply(lambda b: 1 / b, "b", type="float64")))
    assert "ZeroDivisionError" in text and "lambda b: 1 / b" in text and "the record was {'b': 0}" in text


def test_filter_that_changes_its_row_is_refused(source: Source) -> None:
    assert "do that with map()" in failure(source(a=[1], b=[2]).filter(lambda row: row.pop("a")))


# --- planning --------------------------------------------------------------------------------------------------------


def test_filters_and_columns_reach_the_scans(tmp_path: Path, source: Source) -> None:
    for day in (1, 2, 3):
        (tmp_path / f"sales/day={day}").mkdir(parents=True)
        pq.write_table(
            pa.table({"shop": [1, 2], "cents": [day, 10], "note": ["a", "b"]}), tmp_path / f"sales/day={day}/a.parquet"
        )
    sales = jr.read_parquet(tmp_path / "sales").with_columns(double=c("cents") * 2).rename({"day": "date"})
    joined = sales.join(source(shop=[1, 2], city=["x", "y"]), "shop").filter((c("date") == 2) & (c("city") == "x"))
    total = joined.aggregate(total=jr.Sum("double"))
    text = total.explain()
    assert "columns (3 of 4): shop, cents, day" in text and "files: 1 read, 2 skipped" in text
    assert "filters: col('city') == 'x'" in text.replace('"', "'")
    assert collect(total) == [{"total": 4}]


def test_no_filter_moves_across_a_function(source: Source, tmp_path: Path) -> None:
    def counted(value: object) -> bool:
        jr.counter("calls").add()
        return True

    rows = source(n=[1, 2, 3])
    for earlier in (rows.filter(counted), rows.with_columns(b=jr.apply(counted, "n", type="bool")), rows.sort(counted)):
        result = earlier.filter(c("n") > 2).write_json(tmp_path / "out", inline=True, slots=1, mode="overwrite")
        assert result.counters["calls"] == 3


def test_filter_stays_after_a_join_that_adds_nulls(source: Source) -> None:
    left = source(k=[1, 2])
    right = source(k=[1], r=["a"])
    for how in ("left", "outer"):
        assert collect(left.join(right, "k", how=how).filter(c("r").is_null()), slots=1) == [{"k": 2, "r": None}]


def test_small_side_is_broadcast_without_a_hint(source: Source) -> None:
    small = source(k=[1])
    unknown = jr.from_items([{"k": 1}]).map(dict, schema=small.schema)
    for how in ("inner", "left", "semi", "anti", "outer"):
        assert ("(broadcast)" in unknown.join(small, "k", how=how).explain()) == (how != "outer")
        assert ("(shuffle)" not in small.join(unknown, "k", how=how).explain()) == (how == "inner")
    assert "(broadcast)" in as_records(unknown).join(small, "k").explain()


def test_limit_after_the_sort_of_an_aggregate_needs_no_ranges(source: Source) -> None:
    totals = source(k=[1, 2, 2]).groupby("k").aggregate(n=jr.Count())
    assert len(stage_names(totals.sort("n").with_columns(m=c("n") + 1).limit(1))) == 3


@pytest.mark.parametrize("parts", [1, 3])
def test_reducers_divides_batches_evenly_in_order(parts: int, source: Source, tmp_path: Path) -> None:
    rows = source(files=2, n=pa.array(range(9), pa.int8())).map_batches(lambda batch: batch)
    output = jr.open_output(rows.write_parquet(tmp_path / "out", reducers=parts, inline=True).output)
    assert [part.records for part in output.parts] == [9 // parts] * parts
    assert pq.read_table(tmp_path / "out") == pa.table({"n": pa.array(range(9), pa.int8())})


# --- batches and results ---------------------------------------------------------------------------------------------


def test_numpy_batches_are_exact_and_may_be_reused(source: Source) -> None:
    class Embed:
        def setup(self) -> None:
            self.buffer = np.zeros((1, 2))

        def __call__(self, arrays: dict[str, Any]) -> dict[str, Any]:
            self.buffer[:] = arrays["x"][0]
            return {"n": arrays["n"], "vector": self.buffer}

    rows = source(n=[2**60 + 1, None], x=[1.0, 2.0]).map_batches(Embed, batch_size=1, batch_format="numpy")
    assert rows.limit(2).to_arrow(inline=True).to_pydict() == {"n": [2**60 + 1, None], "vector": [[1, 1], [2, 2]]}


def test_pandas_batches_keep_integers_with_nulls(source: Source) -> None:
    pytest.importorskip("pandas")
    rows = source(n=[2**60 + 1, None, 3]).map_batches(lambda frame: frame[frame.index < 2], batch_format="pandas")
    frame = rows.to_pandas(inline=True)
    assert list(frame.columns) == ["n"] and str(frame["n"].dtype) == "Int64" and frame["n"][0] == 2**60 + 1


def test_expressions_keep_batches_without_a_schema_in_arrow(source: Source) -> None:
    batches = source(n=pa.array([1, 2], pa.int8()), tags=[[1], [2, 3]]).map_batches(lambda batch: batch)
    table = batches.filter(c("n") > 1).explode("tags").rename({"n": "m"}).to_arrow(inline=True)
    assert table == pa.table({"m": pa.array([2, 2], pa.int8()), "tags": [2, 3]})
    assert "no record has the field 'm'" in failure(batches.select("m"))


def test_show_starts_no_cluster_for_a_plain_scan(
    source: Source, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("jobrunner.client.launch.run.run_embedded")
    rows = source(day=[date(2026, 1, day) for day in (1, 2, 3)], at=[datetime(2026, 1, 1, tzinfo=UTC)] * 3)
    rows.filter(c("day") > date(2026, 1, 1)).select("day").show(1)
    text = capsys.readouterr().out
    assert "date32" in text and "2026-01-02" in text and "2026-01-03" not in text


def test_notebook_shows_rows_only_without_calling_a_function(source: Source) -> None:
    def fail(row: object) -> Iterator[object]:
        raise AssertionError

    rows = source(**{"<n>": [12345]})
    assert "12345" in rows._repr_html_() and "12345" in rows.sort("<n>")._repr_html_()
    html = rows.filter(fail)._repr_html_()
    assert "12345" not in html and "&lt;n&gt;" in html and "int64" in html and "filter(fail)" in html


def test_failure_in_a_batch_does_not_quote_another_row(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("b\n1\n0\n")
    rows = jr.read_csv(path)
    for failing in (rows.select(q=1 // c("b")), rows.map(lambda row: 1 // row["b"])):
        assert f"it read '0' of {path} at byte 4\nthe record was {{'b': 0}}" in failure(failing)
    failing = rows.map_batches(lambda batch: batch).select(q=1 // c("b"))
    assert f"it read {path}\nthe record was {{'b': 0}}" in failure(failing)


def _fails_at_zero(row: dict[str, Any]) -> float:
    return 1 / row["divisor"]


async def _awaits_zero(row: dict[str, Any]) -> float:
    return 1 / row["divisor"]


@pytest.mark.parametrize(
    "failing",
    [
        lambda rows: rows.map(_fails_at_zero),
        lambda rows: rows.filter(c("id") % 2 == 0).map(_awaits_zero),
        lambda rows: rows.filter(_fails_at_zero).aggregate(n=jr.Count()),
        lambda rows: rows.filter(lambda row: row["id"] > 9).aggregate(total=jr.Sum(1 / c("divisor"))),
        lambda rows: rows.select(q=jr.apply(lambda divisor: 1 / divisor, "divisor", type="float64")),
        lambda rows: rows.map(dict).with_columns(q=1 / c("divisor")),
        lambda rows: rows.with_columns(word=c("text").str.split(" ")).explode("word").filter(1 / c("divisor") > 0),
        lambda rows: rows.join(jr.from_arrow(pa.table({"id": [5, 1_300, 5]})), "id").map(_fails_at_zero),
    ],
)
def test_failure_names_the_position_of_its_row(failing: Source, tmp_path: Path) -> None:
    text = "id,divisor,text\n" + "".join(f"{number},{int(number != 1_300)},a b\n" for number in range(1_500))
    (tmp_path / "rows.csv").write_text(text)
    assert f"rows.csv at byte {text.index('1300,')}\n" in failure(failing(jr.read_csv(tmp_path / "rows.csv")))
    table = jr.read_csv(tmp_path / "rows.csv").to_arrow(inline=True)
    pq.write_table(table, tmp_path / "rows.parquet", row_group_size=200)
    assert "rows.parquet at row 1301\n" in failure(failing(jr.read_parquet(tmp_path / "rows.parquet")))


def test_limit_computes_no_columns_of_later_rows(source: Source) -> None:
    quotients = source(x=[1, 2, 0]).select(q=2 / c("x"), r=jr.apply(lambda x: 2 // x, "x", type="int64"))
    assert collect(quotients.limit(2)) == [{"q": 2.0, "r": 2}, {"q": 1.0, "r": 1}]
    kept = source(x=[1] * 9 + [0]).filter(jr.apply(lambda x: 2 / x > 0, "x", type="bool"))
    assert collect(kept.limit(2)) == [{"x": 1}] * 2


def test_show_names_the_row_that_fails(source: Source) -> None:
    with pytest.raises(jr.TaskError, match=r"the record was {'x': 0}"):
        source(x=[1, 0]).select(q=2 / c("x")).show()


def test_column_with_the_planners_prefix_is_refused(source: Source) -> None:
    with pytest.raises(jr.SpecError, match=r"'__jobrunner_1'.*reserved"):
        collect(source(__jobrunner_1=[1], x=[2]).sort("x"))


@pytest.mark.parametrize("kind", ["map", "apply"])
def test_large_results_of_a_function_make_small_batches(kind: str, source: Source) -> None:
    numbers = source(n=range(400))
    texts = numbers.select(text=jr.apply(lambda _: "x" * 100_000, "n", type="string"))
    if kind == "map":
        texts = numbers.map(lambda _: {"text": "x" * 100_000}, schema=pa.schema({"text": "string"}))
    sizes = [row["rows"] for row in collect(texts.map_batches(lambda batch: {"rows": [len(batch)]}), settings=SPILLING)]
    assert sum(sizes) == 400 and max(sizes) <= 100


@pytest.mark.parametrize("batch_format", ["numpy", "pandas"])
def test_unchanged_batches_keep_their_values_and_declared_types(batch_format: Any, source: Source) -> None:
    pytest.importorskip("pandas")
    large = 2**62 + 1
    rows = source(
        items=[[large, None], None],
        nested=[{"items": [large, None]}, None],
        entries=pa.array([[("a", large), ("b", None)], None], pa.map_(pa.string(), pa.int64())),
        time=pa.array([1, None], pa.timestamp("ms", "Europe/Paris")),
        price=pa.array([Decimal("1.50"), None], pa.decimal128(10, 2)),
    )
    unchanged = rows.map_batches(lambda batch: batch, batch_format=batch_format, schema=rows.schema)
    assert unchanged.to_arrow(inline=True) == rows.to_arrow(inline=True)


@pytest.mark.parametrize("first", [date(2026, 1, 1), datetime(2026, 1, 1)])
def test_times_of_a_frame_lose_no_hour_or_zone(first: date, source: Source) -> None:
    pd = pytest.importorskip("pandas")
    times = [first, datetime(2026, 1, 1, 5, tzinfo=UTC)]
    with pytest.raises(jr.SpecError, match=r"from_arrow: .*'time'"):
        jr.from_arrow(pd.DataFrame({"time": times}))
    assert "'time'" in failure(source(x=[1]).map_batches(lambda _: pd.DataFrame({"time": times})))


def test_index_that_repeats_a_column_adds_none(source: Source) -> None:
    pytest.importorskip("pandas")
    indexed = source(x=[7]).map_batches(lambda frame: frame.set_index("x", drop=False), batch_format="pandas")
    assert collect(indexed) == [{"x": 7}]


def test_value_that_pandas_cannot_hold_is_named(source: Source) -> None:
    pytest.importorskip("pandas")
    with pytest.raises(jr.NonRetryableError, match="pandas cannot hold a value"):
        source(day=pa.array([2**30], pa.date32())).to_pandas(inline=True)


def test_counting_the_nulls_of_an_array_does_not_change_it(source: Source) -> None:
    lookup = pa.record_batch({"x": [1, None, 3], "y": [{"a": 1}, {"a": None}, None]}).slice(1)
    assert collect(source(n=[0]).map(lambda _: [column.null_count for column in lookup.columns])) == [[1, 1]]


@pytest.mark.parametrize("kind", ["reads a group", "reads a sorted group", "flat_map", "map_groups", "map_batches"])
def test_slow_function_reports_progress_for_each_record(
    kind: str, source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `next_step`, every step counts as slow. The function notes the number of reports before each record."""
    reports = Mock()
    monkeypatch.setattr(Task, "progress", reports)
    monkeypatch.setattr(progress, "next_step", lambda size, seconds: 1)

    def reads(key: object, rows: Iterator[object]) -> list[dict[str, int]]:
        return [{"reports": reports.call_count} for _ in rows]

    def yields(*_: object) -> Iterator[dict[str, int]]:
        return ({"reports": reports.call_count} for _ in range(5))

    one = source(k=[1]).limit(1)
    five = source(k=[1] * 5)
    slow = {
        "reads a group": five.groupby("k").map_groups(reads),
        "reads a sorted group": as_records(five).groupby("k").map_groups(reads, sort_by="k"),
        "flat_map": one.flat_map(yields),
        "map_groups": one.groupby("k").map_groups(yields),
        "map_batches": one.map_batches(lambda _: (pa.RecordBatch.from_pylist([row]) for row in yields())),
    }
    assert collect(slow[kind].aggregate(different=jr.CountDistinct("reports"))) == [{"different": 5}]


def _union_of(mode: str, first: pa.Array, second: pa.Array) -> pa.Array:
    """Return a union of four rows, which alternate between two members of four values."""
    codes = pa.array([5, 7, 5, 7], pa.int8())
    if mode == "sparse":
        return pa.UnionArray.from_sparse(codes, [first, second], type_codes=[5, 7])
    offsets = pa.array(range(4), pa.int32())
    return pa.UnionArray.from_dense(codes, offsets, [first, second], type_codes=[5, 7])


def _joined_on_python_values(column: pa.Array, keys: list[int]) -> pa.Table:
    left = jr.from_arrow(pa.table({"left_key": keys}))
    right = jr.from_arrow(pa.table({"key": range(len(column)), "value": column}))
    joined = left.join(right, lambda row: row["left_key"], lambda row: row["key"], how="left")
    return joined.to_arrow(inline=True)


@pytest.mark.parametrize("mode", ["dense", "sparse"])
@pytest.mark.parametrize("keys", [[0, 1, 2, 3, 9], [1], [1, 9], [9]])
def test_join_on_python_values_keeps_a_union_column(mode: str, keys: list[int]) -> None:
    union = _union_of(mode, pa.array([1, 2, None, 4], pa.int32()), pa.array(["a", "b", "c", "d"]))
    expected = {0: 1, 1: "b", 2: None, 3: "d", 9: None}
    table = _joined_on_python_values(union, keys)
    table.validate(full=True)
    assert table["value"].type == union.type
    assert table["value"].to_pylist() == [expected[key] for key in keys]


def test_join_on_python_values_refuses_to_guess_the_member_of_a_union() -> None:
    union = _union_of("dense", pa.array([1, 2, 3, 4], pa.int32()), pa.array([5, 6, 7, 8], pa.int64()))
    with pytest.raises(jr.TaskError, match=r"field 'value'.*matches 2 members of the union.*drop\(\) the column"):
        _joined_on_python_values(union, [0, 1])


@pytest.mark.parametrize(("how", "side"), [("left", "right"), ("outer", "left")])
def test_outer_joins_refuse_a_column_that_cannot_be_null(how: str, side: str) -> None:
    union = _union_of("dense", pa.array([1, 2, 3, 4]), pa.array(["a", "b", "c", "d"]))
    structs = pa.StructArray.from_arrays([union], ["inner"])
    rows = jr.from_arrow(pa.table({"key": range(4), "value": structs}))
    assert rows.join(rows, "key", suffix="_other").count(inline=True) == 4
    with pytest.raises(jr.SpecError, match=f"{side} side: the column 'value' .* cannot be null; drop"):
        rows.join(rows, "key", how=how, suffix="_other").explain()


def test_cast_to_an_unknown_zone_is_refused_before_the_job() -> None:
    times = jr.from_arrow(pa.table({"time": [datetime(2013, 1, 1, tzinfo=UTC)]}))
    with pytest.raises(jr.SpecError, match="the time zone 'New_York' is unknown"):
        times.select(local=jr.col("time").cast("timestamp[us, tz=New_York]")).explain()


def test_cast_to_a_zone_as_a_schema_prints_it_gives_local_hours() -> None:
    times = jr.from_arrow(pa.table({"time": [datetime(2013, 1, 1, 10, tzinfo=UTC)]}))
    local = jr.col("time").cast("timestamp[us, tz=America/New_York]")
    assert times.select(hour=local.dt.hour()).collect(inline=True) == [{"hour": 5}]


def test_text_beside_a_time_with_a_zone_suggests_a_constant_that_works() -> None:
    times = jr.from_arrow(pa.table({"time": [datetime(2026, 2, 1, tzinfo=UTC)]}))
    with pytest.raises(jr.SpecError, match=r"datetime\(2026, 1, 31, tzinfo=UTC\)"):
        times.filter(jr.col("time") > "2026-01-31").count(inline=True)
    assert times.filter(jr.col("time") > datetime(2026, 1, 31, tzinfo=UTC)).count(inline=True) == 1


# --- nothing that is only carried or reduced leaves Arrow ------------------------------------------------------------


def nanoseconds(*values: int | None) -> pa.Array:
    """Return times that fail the job if they become Python values."""
    return pa.array(values, pa.timestamp("ns"))


@pytest.mark.parametrize("broadcast", [True, False])
@pytest.mark.parametrize(
    "keys",
    [
        pa.array([1.0, 2.0**53, 0.5, None]),
        pa.array([1, 2**64 - 1, 7, None], pa.uint64()),
        pa.array([True, False, False, None]),
    ],
)
def test_numbers_of_different_types_join_exactly(keys: pa.Array, broadcast: bool) -> None:
    left = jr.from_arrow(pa.table({"id": [1, 2**53 + 1, -1, None], "at": nanoseconds(1, 2, 3, 4)}))
    joined = left.join(jr.from_arrow(pa.table({"id": keys})), on="id", broadcast=broadcast)
    assert joined.to_arrow(inline=True).equals(pa.table({"id": [1], "at": nanoseconds(1)}))


@pytest.mark.parametrize(("how", "kept"), [("semi", [1, 3]), ("anti", [2, 4])])
def test_table_is_filtered_by_records_without_a_schema(how: Any, kept: list[int]) -> None:
    left = jr.from_arrow(pa.table({"id": [1, 2, 1, None], "at": nanoseconds(1, 2, 3, 4)}))
    joined = left.join(jr.from_items([{"id": 1.0}, {"id": None}]), on="id", how=how)
    assert joined.to_arrow(inline=True)["at"].combine_chunks().equals(nanoseconds(*kept))


def test_join_on_python_values_carries_a_union() -> None:
    union = pa.UnionArray.from_sparse(pa.array([0, 1], pa.int8()), [pa.array([1, 2]), pa.array(["a", "b"])])
    left = jr.from_arrow(pa.table({"id": [1, 2], "value": union}))
    joined = left.join(jr.from_arrow(pa.table({"n": [1, 2]})), lambda row: row["id"], "n")
    assert joined.to_arrow(inline=True)["value"].to_pylist() == [1, "b"]


def test_every_reducer_takes_nanoseconds() -> None:
    times = nanoseconds(3, None, 1, 3)
    lists = pa.ListArray.from_arrays([0, 1, 1, 3, 4], times)
    table = pa.table({"at": times, "took": times.view(pa.duration("ns")), "all": lists})
    reducers = {
        "top": jr.TopK(2, "at"),
        "mean": jr.Mean("took"),
        "max": jr.Max("all"),
        "lists": jr.CountDistinct("all"),
    }
    found = (
        jr.from_arrow(table).aggregate(**reducers, rows=jr.CountDistinct(), whole=jr.Collect()).to_arrow(inline=True)
    )
    assert found["top"][0].values.equals(nanoseconds(3, 3)) and found["max"][0].values.equals(nanoseconds(3))
    assert (found["mean"][0].value, found["lists"][0].as_py(), found["rows"][0].as_py()) == (2, 3, 3)
    assert pa.Table.from_struct_array(found["whole"][0].values).equals(table)
    assert jr.from_arrow(table).distinct().count(inline=True) == 3


def test_sum_of_the_widest_decimals_never_wraps() -> None:
    rows = jr.from_arrow(pa.table({"x": pa.array([10**76 - 1] * 12, pa.decimal256(76, 0))}))
    with pytest.raises(jr.TaskError, match="overflows"):
        rows.aggregate(total=jr.Sum("x")).collect(inline=True)


def test_deviation_of_large_values_keeps_its_digits() -> None:
    values = [1e15 + n % 7 for n in range(100)]
    expected = pytest.approx(statistics.stdev(values), rel=1e-12)
    table = jr.from_arrow(pa.table({"k": [0] * 101 + [1], "x": [None, *values, 5.0]}))
    for rows in (table, table.map(dict)):
        found = rows.groupby("k").aggregate(std=jr.Std("x")).collect(inline=True, mappers=3)
        assert found == [{"k": 0, "std": expected}, {"k": 1, "std": None}]
    job = jr.Job(map=lambda value: [(value > 5, value)], reduce=jr.Std())
    assert run_inline(job, [*values, 5]) == [(False, None), (True, expected)]


@pytest.mark.parametrize("groups", [3, 300, 10**9])
@pytest.mark.ci_cases("3", "1000000000")
def test_groups_are_right_however_rarely_keys_repeat(groups: int) -> None:
    chance = random.Random(0)
    rows = [{"a": (key := chance.randrange(groups) << 8), "b": -key, "c": key, "x": n % 997} for n in range(9_000)]
    table = pa.Table.from_pylist(rows)
    batches = jr.from_arrow(table).map_batches(lambda batch: batch, batch_size=100, schema=table.schema)
    reducers = {"top": jr.TopK(3, "x"), "first": jr.First("x"), "total": jr.Sum("x"), "values": jr.CountDistinct("x")}
    options: Any = {"inline": True, "mappers": 1, "settings": {"shuffle.buffer_bytes_max": 65_536}}
    found, expected = (one.groupby("a", "b", "c").aggregate(**reducers) for one in (batches, jr.from_items(rows)))
    assert found.collect(**options) == expected.collect(inline=True)


@pytest.mark.parametrize("is_typed", [True, False])
def test_top_rows_that_outgrow_the_buffer_spill(is_typed: bool) -> None:
    rows = [{"score": n * 7 % 10, "text": str(n) * 3_000} for n in range(100)]
    table = pa.Table.from_pylist(rows)
    batches = jr.from_arrow(table).map_batches(lambda batch: batch, 5, schema=table.schema if is_typed else None)
    found = batches.sort("score").limit(25).collect(inline=True, settings={"shuffle.buffer_bytes_max": 65_536})
    assert found == sorted(rows, key=lambda row: row["score"])[:25]


def test_measuring_lists_takes_no_memory_for_each_item() -> None:
    images = pa.FixedSizeListArray.from_arrays(pa.repeat(pa.scalar(0, pa.uint8()), 3_000_000), 3_000)
    tracemalloc.start()
    sizes = row_bytes(pa.record_batch({"pixels": images}))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 3_000 <= sizes[0] < 3_100 and peak < images.nbytes
