"""The operations in docs/dataframes.md give what pandas and Polars give, and their users' habits get useful errors."""

import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.dataset.api.spellings import DATASET_FIXES, GROUP_FIXES
from tests.support.docs.dataframes import OPERATIONS, OTHER, TABLE, check_rows, names_for_datasets

pd = pytest.importorskip("pandas")


@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda operation: operation.ours)
def test_operation_agrees_with_pandas(operation):
    frame = eval(operation.pandas, {"pd": pd, "df": TABLE.to_pandas(), "other": OTHER.to_pandas()})
    check_rows(operation, pa.Table.from_pandas(frame, preserve_index=False).to_pylist())


@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda operation: operation.ours)
def test_operation_agrees_with_polars(operation):
    pl = pytest.importorskip("polars")
    frame = eval(operation.polars, {"pl": pl, "c": pl.col, "df": pl.DataFrame(TABLE), "other": pl.DataFrame(OTHER)})
    check_rows(operation, frame.to_dicts())


@pytest.mark.parametrize(
    ("slip", "advice"),
    [
        ("ds.head()", "show()"),
        ("ds.describe()", "to_pandas().describe()"),
        ("ds.drop_nulls()", "is_not_null()"),
        ("ds.order_by('v')", "sort(key)"),
        ("ds.sort('k', 'v')", "put them in one list"),
        ("ds.sort(c('v').desc())", "descending=True"),
        ("ds.aggregate(mean=jr.Mean('k')).schema", "cast() it"),
        ("other.join(ds, on='name').schema", "only 'k', 'v'; name its key with right_on="),
        ("c('v').dt.tz_convert", "use convert_time_zone()"),
        ("ds.with_column", "with_columns("),
        ("ds.coalesce", "reducers="),
        ("jr.read_csv('nothing.csv').schema", "nothing.csv"),
        ("jr.read_parquet('nothing/').select('a').schema", "nothing"),
        ("jr.read_delta('nothing').schema", "nothing"),
        ("ds.join(other, on='k', how='full')", "write 'outer'"),
        ("ds.join(other, on='k', how='right')", "swap the sides"),
        ("ds.join(other, on='k', how='cross')", "takes no key"),
        ("ds.join(other)", 'how="cross"'),
        ("ds.pivot", "one reducer for each new column"),
        ("ds.groupby('k').pivot", "one reducer for each new column"),
        ("ds.crossJoin", 'how="cross"'),
        ("ds.select(x=jr.Sum('v'))", "use it in aggregate(), or add .over(key)"),
        ("c('v') / jr.Sum('v')", ".over(key)"),
        ("(c('v') - c('v').shift()).over", "directly after shift()"),
        ("c('v').rolling_mean", "map_groups("),
        ("""c('k') + f"-{c('v')}" """, "jr.concat_str()"),
        ("ds.cache", "materialize()"),
        ("ds.persist", "materialize()"),
        ("ds.merge", "join("),
        ("ds.groupby('k').agg", "aggregate("),
        ("ds['v']", 'col("name")'),
        ("ds.filter('v > 1')", "an expression such as"),
        ("ds.join(df, on='k')", "from_arrow()"),
        ("jr.from_items(df)", "from_arrow()"),
        ("c('v').astype", "cast("),
        ("c('v').isna", "is_null()"),
        ("ds.select(month=c('v').dt.month)", "month is a method; call it with parentheses"),
        ("ds.filter(c('v').is_null)", "is_null is a method; call it with parentheses"),
        ("c('v').cast('float')", '"float64"'),
        ("jr.read_csv('a.csv', types={'v': 'float'})", '"float64"'),
        ("jr.read_csv('a.csv', sep=';')", "use delimiter="),
        ("jr.read_csv('a.csv', delimeter=';')", "did you mean delimiter?"),
        ("ds.sort('v', ascending=False)", "use descending="),
        ("ds.join(other, left_on='k', right_on='name')", "use on="),
    ],
)
def test_slip_names_the_fix(slip, advice):
    with pytest.raises((AttributeError, TypeError, jr.SpecError), match=re.escape(advice)):
        eval(slip, names_for_datasets() | {"df": TABLE.to_pandas()})


def test_no_advice_is_for_a_method_that_exists():
    assert not DATASET_FIXES.keys() & set(dir(jr.Dataset))
    assert not GROUP_FIXES.keys() & set(dir(jr.GroupedDataset))


def test_narrow_floats_can_still_be_asked_for(tmp_path):
    (tmp_path / "a.csv").write_text("v,w\n0.5,1\n")
    table = jr.read_csv(tmp_path / "a.csv", types={"v": pa.float32(), "w": "float32"}).to_arrow(inline=True)
    assert table.schema.types == [pa.float32(), pa.float32()]


def test_csv_takes_the_type_aliases_of_expressions(tmp_path):
    (tmp_path / "a.csv").write_text("price,time\n0.5,2026-01-02T03:00:00+01:00\n")
    types = {"price": "decimal(10, 2)", "time": "timestamp[us, tz=UTC]"}
    table = jr.read_csv(tmp_path / "a.csv", types=types).to_arrow(inline=True)
    assert table.schema.types == [pa.decimal128(10, 2), pa.timestamp("us", "UTC")]
    assert table.to_pylist() == [{"price": Decimal("0.50"), "time": datetime(2026, 1, 2, 2, tzinfo=UTC)}]


def test_advice_for_a_duration_works(tmp_path):
    waits = jr.from_arrow(pa.table({"wait": [timedelta(milliseconds=1500)]}))
    with pytest.raises(jr.SpecError, match=re.escape("col(name) / timedelta(seconds=1)")):
        waits.write_csv(tmp_path / "out", inline=True)
    waits.with_columns(wait=jr.col("wait") / timedelta(seconds=1)).write_csv(tmp_path / "out", inline=True)
    assert list(jr.open_output(tmp_path / "out")) == [{"wait": 1.5}]


def test_groupby_takes_several_fields() -> None:
    rows = jr.from_items([{"a": 1, "b": 1}, {"a": 1, "b": 2}, {"a": 1, "b": 2}])
    counts = rows.groupby("a", "b").aggregate(n=jr.Count())
    assert counts.collect(inline=True) == [{"a": 1, "b": 1, "n": 1}, {"a": 1, "b": 2, "n": 2}]
    with pytest.raises(jr.SpecError, match="groupby: the key must be"):
        rows.groupby(len, "b")


def test_distinct_takes_several_fields() -> None:
    rows = [{"a": 1, "b": 1, "c": 0}, {"a": 1, "b": 2, "c": 1}, {"a": 1, "b": 2, "c": 2}]
    assert jr.from_items(rows).distinct("a", "b").collect(inline=True) == rows[:2]
    for first in (None, len):
        with pytest.raises(jr.SpecError, match="distinct: the key must be"):
            jr.from_items(rows).distinct(first, "b")


def rows_of(items: list[dict[str, object]], *, has_schema: bool) -> jr.Dataset[dict[str, object]]:
    return jr.from_arrow(pa.Table.from_pylist(items)) if has_schema else jr.from_items(items)


@pytest.mark.parametrize("has_schema", [True, False])
def test_explode_can_keep_empty_lists(has_schema: bool) -> None:
    rows = rows_of([{"id": id, "v": v} for id, v in enumerate([[], [5, 6], None, [7]])], has_schema=has_schema)
    exploded = rows.explode("v", keep_empty=True).to_arrow()
    assert exploded.to_pydict() == {"id": [0, 1, 1, 2, 3], "v": [None, 5, 6, None, 7]}


@pytest.mark.parametrize("broadcast", [None, False])
@pytest.mark.parametrize("has_schema", [True, False])
def test_cross_join_gives_all_pairs(has_schema: bool, broadcast: bool | None) -> None:
    rows = rows_of([{"v": 1}, {"v": None}], has_schema=has_schema)
    pairs = rows.join(rows, how="cross", suffix="2", broadcast=broadcast)
    assert pairs.collect() == [{"v": left, "v2": right} for left in (1, None) for right in (1, None)]
    assert pairs.count() == 4


def test_path_in_json_columns_is_refused(tmp_path) -> None:
    (tmp_path / "rows.jsonl").write_text('{"data": {"a": 1}, "data.b": 2}\n{"data": null}\n')
    assert jr.read_json(tmp_path, columns=["data.b"]).collect() == [{"data.b": 2}, {"data.b": None}]
    with pytest.raises(jr.JobrunnerError, match=re.escape('col("data").struct.field("a")')):
        jr.read_json(tmp_path, columns=["data.a"]).collect()


def test_cross_join_is_shown_as_it_was_written() -> None:
    pairs = jr.from_items([{"a": 1}]).join(jr.from_items([{"b": 2}]), how="cross")
    assert "join(how='cross')" in pairs.explain()


def test_advice_for_melt_runs_in_one_stage() -> None:
    wide = jr.from_arrow(pa.table({"id": [1], "a": [2], "b": [3]}))
    with pytest.raises(AttributeError) as raised:
        wide.melt  # noqa: B018

    advice = str(raised.value).partition("; use ")[2]
    long = eval(f"wide.{advice}", {"wide": wide, "jr": jr, "columns": ["a", "b"]})
    assert long.collect() == [{"id": 1, "name": "a", "value": 2}, {"id": 1, "name": "b", "value": 3}]
    assert "\n2-" not in long.explain()
