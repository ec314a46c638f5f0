"""Plans that divide a hot key among tasks give the same rows, types and order as the plain plans."""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from decimal import Decimal
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner import col as c
from jobrunner.dataset.operators.tables import windows
from jobrunner.dataset.plan.estimates import Estimates
from jobrunner.dataset.rules import optimizer
from jobrunner.dataset.rules.used_columns import prune_columns

Step = Callable[[jr.Dataset], jr.Dataset]

PLAIN_DECISIONS = [prune_columns]
SCHEMA = pa.schema({"id": "int64", "key": "string", "x": "float64", "n": "int64"})
ROWS = st.tuples(
    st.sampled_from(["hot", "hot", "hot", "", None]),
    st.sampled_from([None, math.nan, 0.0, 1.5, -2.0]),
    st.sampled_from([None, 1, 2, 3]),
)


class Digits(jr.Aggregate):
    """The values as text, in their order."""

    def start(self, value: object) -> str:
        return str(value)

    def merge(self, left: str, right: str) -> str:
        return left + right


def z_score(rows: jr.Dataset) -> jr.Dataset:
    centered = rows.with_columns(gap=c("n") * 4 - jr.Max("n").over("key"))
    return centered.with_columns(z=c("gap") / jr.Mean(c("gap") * c("gap")).over("key").sqrt())


def repeated_totals(rows: jr.Dataset) -> jr.Dataset:
    for _ in range(6):
        rows = rows.with_columns(n=jr.Sum("n").over("x") % 7 + c("id"))
    return rows


STEPS: dict[str, Step] = {
    "total": lambda rows: rows.with_columns(total=jr.Sum("n").over(), rows=jr.Count().over()),
    "totals by key": lambda rows: rows.with_columns(mean=jr.Mean("x").over("key"), low=jr.Min("n").over("key")),
    "totals by two keys": lambda rows: rows.filter(jr.Count("n").over("key", "x") > 1),
    "unused total": lambda rows: rows.select(a=jr.Max("key").over("x"), b=jr.Count().over("x")).drop("b"),
    "nested totals": lambda rows: rows.with_columns(gap=jr.Max(c("n") - jr.Min("n").over()).over()),
    "totals in two calls": lambda rows: rows.with_columns(a=jr.Sum("n").over("x")).with_columns(
        b=jr.Max("id").over("x")
    ),
    "z-score": z_score,
    "repeated totals": repeated_totals,
    "filter between totals": lambda rows: rows.filter(c("n") < jr.Max("n").over(c("id") % 3, "key")).with_columns(
        left=jr.Count().over(c("id") % 3, "key")
    ),
    "totals by swapped keys": lambda rows: rows.with_columns(a=jr.Count().over("key", "x")).with_columns(
        b=jr.Sum("a").over("x", "key")
    ),
    "totals by a changed key": lambda rows: rows.with_columns(n=jr.Count().over("n") % 2).with_columns(
        b=jr.Count().over("n")
    ),
    "shift by a renamed key": lambda rows: (
        rows.with_columns(a=jr.Count().over("key")).rename({"key": "k"}).with_columns(b=c("id").shift().over("k"))
    ),
    "shared totals": lambda rows: (first := rows.with_columns(a=jr.Count().over("key"))).union(
        first.with_columns(a=jr.Sum("a").over("key"))
    ),
    "row number": lambda rows: rows.with_columns(place=jr.row_number().over(order_by=["x", "key"], descending=True)),
    "position": lambda rows: rows.with_columns(place=jr.row_number().over()),
    "rank": lambda rows: rows.with_columns(place=jr.rank().over(order_by="x")),
    "top rows": lambda rows: rows.with_columns(r=jr.row_number().over("key", order_by="x")).filter(c("r") <= 2),
    "top rows beside a product": lambda rows: rows.with_columns(
        r=jr.row_number().over("key", order_by="x"), x=c("n") * 2
    ).filter(c("r") <= 2),
    "first rows": lambda rows: rows.filter(jr.row_number().over().is_in([1, 3])),
    "top ranks": lambda rows: rows.filter(jr.rank().over("x", order_by="n", descending=True) < 3),
    "either rank": lambda rows: rows.with_columns(r=jr.rank().over("key", order_by="x")).filter(
        (c("r") == 4) | (jr.lit(2) > c("r"))
    ),
    "rank or value": lambda rows: rows.filter((jr.row_number().over("key", order_by="x") == 1) | (c("n") == 2)),
    "second rank": lambda rows: rows.filter(jr.dense_rank().over("key", order_by="x") == 2),
    "rank and total": lambda rows: rows.select(r=jr.rank().over("key", order_by="x"), m=jr.Count().over("key")).filter(
        c("r") == 1
    ),
    "replaced rank": lambda rows: (
        rows.with_columns(r=jr.rank().over("key", order_by="x")).with_columns(r=c("n")).filter(c("r") == 1)
    ),
    "distinct": lambda rows: rows.aggregate(values=jr.CountDistinct("x")),
    "distinct without a key": lambda rows: rows.aggregate(
        a=jr.CountDistinct("x"), ids=jr.Collect("id"), b=jr.CountDistinct("key")
    ),
    "distinct by key": lambda rows: rows.groupby("x").aggregate(keys=jr.CountDistinct("key"), rows=jr.Count()),
    "distinct by two keys": lambda rows: rows.groupby(["key", "x"]).aggregate(
        a=jr.CountDistinct("n"), b=jr.CountDistinct("n"), whole=jr.CountDistinct()
    ),
    "distinct among few groups": lambda rows: rows.groupby("key").aggregate(values=jr.CountDistinct("x")),
    "distinct in small groups": lambda rows: rows.groupby("id").aggregate(values=jr.CountDistinct("n")),
    "distinct beside a user's aggregate": lambda rows: rows.groupby("key").aggregate(
        ids=Digits("id"), values=jr.CountDistinct("x")
    ),
    "distinct among others": lambda rows: rows.groupby("key").aggregate(
        a=jr.CountDistinct("x"),
        b=jr.CountDistinct("n"),
        ids=jr.Collect("id"),
        first=jr.First("n"),
        half=jr.Quantile("x", 0.5),
    ),
}


@pytest.fixture(autouse=True, scope="module")
def _no_input_is_small() -> Iterator[None]:
    with (
        mock.patch.object(Estimates, "has_few_rows", return_value=False),
        mock.patch.object(windows, "_ROWS_PER_KEPT_ROW", 1),
    ):
        yield


def source(kind: str, values: list[tuple[object, ...]], directory: Path) -> jr.Dataset:
    rows = [dict(zip(SCHEMA.names, (number, *row), strict=True)) for number, row in enumerate(values)]
    if kind == "records":
        return jr.from_items(rows)
    pq.write_table(pa.Table.from_pylist(rows, SCHEMA), directory / "rows.parquet", row_group_size=len(rows) // 16 + 1)
    return jr.read_parquet(directory / "rows.parquet")


@pytest.mark.parametrize("examples", [3, pytest.param(25, marks=pytest.mark.extended)])
@pytest.mark.parametrize("kind", ["table", "records"])
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.ci_cases(
    "*-table-*", "totals by key-*", "row number-*", "top ranks-*", "distinct by key-*", "*aggregate-*"
)
@pytest.mark.long
def test_divided_plan_equals_plain_plan(tmp_path: Path, step: str, kind: str, examples: int) -> None:
    @settings(max_examples=examples, deadline=None)
    @given(st.lists(ROWS, min_size=20, max_size=60), st.sampled_from(["plain", "sorted", "doubled", "empty"]))
    def check(values: list[tuple[object, ...]], start: str) -> None:
        rows = source(kind, values, tmp_path)
        starts = {"sorted": rows.sort("n"), "doubled": rows.union(rows), "empty": rows.filter(c("id") < 0)}
        result = STEPS[step](starts.get(start, rows))

        divided = result.to_arrow(inline=True, mappers=3, reducers=3)
        with mock.patch.object(optimizer, "DECISIONS", PLAIN_DECISIONS):
            plain = result.to_arrow(inline=True)
        assert (divided.schema, repr(divided.to_pylist())) == (plain.schema, repr(plain.to_pylist()))

    check()


EQUAL_KEYS = st.sampled_from([1, 1.0, True, Decimal(1), 0, -0.0, "1", None, math.nan, float("nan"), (1, 2), (1.0, 2)])


@pytest.mark.long
@settings(max_examples=10, deadline=None)
@given(st.lists(st.tuples(EQUAL_KEYS, EQUAL_KEYS | st.sampled_from([[1], {"a": 1}, {"a": 1.0}])), max_size=60))
def test_divided_distinct_count_compares_values_of_mixed_types(pairs: list[tuple[object, object]]) -> None:
    rows = jr.from_items([{"key": key, "value": value} for key, value in pairs])
    result = rows.groupby("key").aggregate(values=jr.CountDistinct("value"), first=jr.First("value"))

    divided = result.collect(inline=True, mappers=3, reducers=3)
    with mock.patch.object(optimizer, "DECISIONS", PLAIN_DECISIONS):
        assert repr(divided) == repr(result.collect(inline=True))


def task_number(value: object) -> int:
    return jr.task().partition


@pytest.mark.parametrize("kind", ["table", "records"])
@pytest.mark.parametrize(
    "step",
    [
        STEPS["total"],
        lambda rows: rows.with_columns(total=jr.Sum("n").over("key")),
        STEPS["row number"],
        lambda rows: rows.join(rows.select("key"), on="key", how="outer"),
    ],
    ids=["total", "totals by key", "row number", "null keys"],
)
def test_no_task_gets_most_rows(tmp_path: Path, step: Step, kind: str) -> None:
    rows = source(kind, [(None, 1.0, number) for number in range(4_000)], tmp_path)
    result = step(rows).with_columns(task=jr.apply(task_number, "id", type="int64"))
    result.write_parquet(tmp_path / "out", inline=True, slots=8, mappers=8)
    tasks = Counter(row["task"] for row in jr.open_output(tmp_path / "out") if row["id"] is not None)
    assert tasks.total() == 4_000 and max(tasks.values()) <= 2_100


@pytest.mark.parametrize("kind", ["table", "records"])
@pytest.mark.parametrize(
    "step", ["top rows", "top rows beside a product", "either rank", "distinct", "distinct among few groups"]
)
def test_last_shuffle_has_few_rows(tmp_path: Path, step: str, kind: str) -> None:
    rows = source(kind, [("hot", math.sqrt(number), 1) for number in range(8_000)], tmp_path)
    stages = STEPS[step](rows).write_parquet(tmp_path / "out", inline=True, slots=4, mappers=4).status.stages
    parents = {edge.source for edge in stages[-1].edges}
    assert 0 < sum(stage.bytes for stage in stages if stage.name in parents) < 16_000


@pytest.mark.parametrize("kind", ["table", "records"])
def test_expression_beside_a_rank_fails_for_a_row_that_is_filtered_out(tmp_path: Path, kind: str) -> None:
    rows = source(kind, [("hot", float(number), 50 - number) for number in range(100)], tmp_path)
    ranked = rows.select("id", r=jr.row_number().over("key", order_by="x"), share=100 // c("n"))
    with pytest.raises(jr.JobrunnerError, match="by zero"):
        ranked.filter(c("r") <= 2).collect(inline=True)


def test_bound_on_ranks_keeps_the_tasks_that_small_groups_need(tmp_path: Path) -> None:
    rows = source("table", [(f"{number:0100}", 1.0, 1) for number in range(30_000)], tmp_path)
    ranked = rows.with_columns(r=jr.rank().over("key", order_by="x"))
    settings = {"shuffle.buffer_bytes_max": 1 << 20}

    tasks = []
    for result in (ranked, ranked.filter(c("r") <= 3)):
        status = result.write_parquet(
            tmp_path / "out", inline=True, slots=2, mode="overwrite", settings=settings
        ).status
        tasks.append(status.stages[-1].tasks)
    assert tasks[0] == tasks[1] > 2


def test_reducers_in_several_calls_divide_one_shuffle_of_the_rows(tmp_path: Path) -> None:
    rows = source("table", [("hot", math.sqrt(number), 1) for number in range(8_000)], tmp_path)
    result = z_score(rows).with_columns(task=jr.apply(task_number, "id", type="int64"))
    stages = result.write_parquet(tmp_path / "out", inline=True, slots=8, mappers=8).status.stages
    assert sum(stage.bytes > 16_000 for stage in stages[:-1]) == 1

    tasks = Counter(row["task"] for row in jr.open_output(tmp_path / "out"))
    assert max(tasks.values()) <= 4_000


def counted(value: int) -> int:
    jr.counter("calls").add(1)
    return value


@pytest.mark.parametrize("kind", ["table", "records"])
def test_functions_are_called_once_for_each_row(tmp_path: Path, kind: str) -> None:
    rows = source(kind, [("hot", 1.0, number) for number in range(100)], tmp_path)
    value = jr.apply(counted, "n", type="int64")
    for result in (
        rows.with_columns(total=jr.Sum(value).over("key")),
        rows.with_columns(place=jr.row_number().over(order_by=value)),
        rows.with_columns(a=jr.Sum(value).over("key")).with_columns(b=jr.Max("a").over("key")),
        rows.with_columns(a=jr.Sum("n").over("key")).with_columns(n=value).with_columns(b=jr.Max("n").over("key")),
        rows.aggregate(values=jr.CountDistinct(value)),
        rows.groupby("key").aggregate(values=jr.CountDistinct(value), ids=Digits("id")),
    ):
        assert result.write_parquet(tmp_path / "out", inline=True, mode="overwrite").counters["calls"] == 100


@pytest.mark.parametrize("count", [1, 100], ids=["in the reduce task", "in the map task"])
def test_error_beside_a_distinct_count_names_the_group(count: int) -> None:
    class Failing(Digits):
        def start(self, value: object) -> str:
            raise KeyError(value)

    groups = jr.from_items([{"key": "hot", "n": 1}] * count).groupby("key")
    with pytest.raises(Exception, match="at key 'hot'"):
        groups.aggregate(values=jr.CountDistinct("n"), text=Failing("n")).collect(inline=True)


def test_distinct_count_names_a_value_that_it_cannot_compare() -> None:
    groups = jr.from_items([{"key": "hot", "n": 1j}]).groupby("key")
    with pytest.raises(Exception, match=r"values=CountDistinct\('n'\) cannot take 1j .* in the group 'hot'"):
        groups.aggregate(values=jr.CountDistinct("n")).collect(inline=True)


def test_reducer_beside_a_distinct_count_sees_each_state_of_a_reused_list() -> None:
    def refill(count: int) -> Iterator[dict[str, object]]:
        items = [0]
        for number in range(count):
            items[0] = number
            yield {"number": number, "items": items}

    totals = (
        jr.from_items([3]).flat_map(refill).aggregate(numbers=jr.CountDistinct("number"), lists=jr.Collect("items"))
    )
    assert totals.collect(inline=True) == [{"numbers": 3, "lists": [[0], [1], [2]]}]
