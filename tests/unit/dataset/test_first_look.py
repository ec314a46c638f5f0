"""What a new user meets first: the display of a dataset, its inferred types, and the errors of first attempts."""

import os
import traceback
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.data.formats.textual import csv_schema
from jobrunner.dataset.api import local_execution, results
from jobrunner.dataset.expressions.arguments import literal_value


@pytest.fixture(params=["csv", "json"])
def flights(request: pytest.FixtureRequest, tmp_path: Path) -> jr.Dataset:
    path = tmp_path / "flights"
    if request.param == "csv":
        path.write_text("origin,delay\n" + "".join(f"EWR,{delay}\n" for delay in range(5_000)))
        return jr.read_csv(path)
    path.write_text("".join(f'{{"origin": "EWR", "delay": {delay}}}\n' for delay in range(5_000)))
    return jr.read_json(path)


@pytest.mark.parametrize(
    ("query", "value", "reads_all"),
    [
        (lambda rows: rows.groupby("origin").aggregate(n=jr.Count()), 5_000, True),
        (lambda rows: rows.sort("delay", descending=True), 4_999, True),
        (lambda rows: rows.select(n=jr.Max("delay").over("origin")), 4_999, True),
        (lambda rows: rows.limit(2_000).groupby("origin").aggregate(n=jr.Count()), 2_000, False),
        (lambda rows: rows.union(rows), 3, False),
        (lambda rows: rows.repartition(2), 3, True),
    ],
)
def test_display_has_true_rows_or_none(
    flights: jr.Dataset, query: Callable[[jr.Dataset], jr.Dataset], value: int, *, reads_all: bool
) -> None:
    cell = f"<td>{value}</td>"
    html = query(flights)._repr_html_()
    assert cell in html
    assert html.startswith("<p>"), "the caption comes first"

    with mock.patch.object(local_execution, "_DISPLAY_BYTES_MAX", 100):
        html = query(flights)._repr_html_()
    assert (cell not in html) == ("show()" in html) == reads_all


def test_display_gives_up_at_its_time_limit_but_actions_do_not(flights: jr.Dataset) -> None:
    last = flights.filter(jr.col("delay") == 4_999)
    with mock.patch.object(results, "_PREVIEW_S", 0):
        assert "not ready" in last._repr_html_()
        assert "not ready" in last.sort("delay")._repr_html_()
        assert last.count(inline=True) == 1


def test_csv_is_sampled_again_only_if_it_or_its_options_change(tmp_path: Path) -> None:
    path = tmp_path / "large.csv"
    path.write_text("code\n" + "123456789\n" * 110_000)
    with mock.patch.object(csv_schema, "take_sample", wraps=csv_schema.take_sample) as sample:
        assert jr.read_csv(path).schema == jr.read_csv(path).schema == pa.schema({"code": pa.int64()})
    assert sample.call_count == 1
    assert jr.read_csv(path, null_values=["123456789"]).schema != pa.schema({"code": pa.int64()})

    before = path.stat()
    path.write_text("code\n" + "abcdefghi\n" * 110_000)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert jr.read_csv(path).schema == pa.schema({"code": pa.string()})


def test_traceback_of_inline_failure_ends_in_the_function() -> None:
    def invert(number: int) -> float:
        return 1 / number

    with pytest.raises(jr.TaskError) as raised:
        jr.from_items([1, 0]).map(invert).collect(inline=True)

    *_, (frame, _) = traceback.walk_tb(raised.tb)
    assert frame.f_locals == {"number": 0}
    assert isinstance(raised.value.__cause__, ZeroDivisionError)


def test_subclasses_of_dates_are_constants() -> None:
    class Day(date):
        pass

    class Moment(datetime):
        pass

    constants = literal_value([Day(2027, 1, 3), Moment(2027, 1, 3, 4, tzinfo=UTC, fold=1)])
    assert repr(constants) == repr([date(2027, 1, 3), datetime(2027, 1, 3, 4, tzinfo=UTC, fold=1)])


@pytest.mark.parametrize(
    ("name", "ours"),
    [
        ("from_pandas", "from_arrow"),
        ("from_numpy", "from_arrow"),
        ("Avg", "Mean"),
        ("top_k", "TopK"),
        ("Summ", "Sum"),
        ("write_csv", "rows.write_"),
        ("sql", "read_database"),
    ],
)
def test_unknown_name_suggests_ours(name: str, ours: str) -> None:
    with pytest.raises(AttributeError, match=f"; .*{ours}") as raised:
        getattr(jr, name)
    assert "Polars" not in str(raised.value)


def test_display_has_the_rows_of_polars_expressions() -> None:
    pl = pytest.importorskip("polars")
    rows = jr.from_arrow(pa.table({"n": [1, 20]})).filter(pl.col("n") > 1)

    assert "<td>40</td>" in rows.select(double=pl.col("n") * 2)._repr_html_()
    assert "runs your functions" in rows.map(dict)._repr_html_()


def test_display_formats_values_as_show_does() -> None:
    html = jr.from_arrow(pa.table({"day": [date(2027, 1, 3)], "rate": [Decimal("0E-8")]}))._repr_html_()
    assert "<td>2027-01-03</td><td>0.00000000</td>" in html


def test_name_in_camel_case_suggests_our_method() -> None:
    with pytest.raises(AttributeError, match="use to_pandas"):
        jr.from_items([]).toPandas()  # type: ignore[attr-defined]


def test_show_after_repartition(flights: jr.Dataset, capsys: pytest.CaptureFixture[str]) -> None:
    flights.repartition(2).filter(jr.col("delay") > 40).show(1)
    assert capsys.readouterr().out.split()[-2:] == ["EWR", "41"]


@pytest.mark.parametrize("method", ["map", "map_batches"])
def test_display_has_the_materialized_results_of_a_function(method: str) -> None:
    mapped = getattr(jr.from_items([{"n": 41}]), method)(lambda value: value)
    stored = mapped.materialize(inline=True)

    assert "<td>41</td>" in stored._repr_html_()
    assert "<td>82</td>" in stored.union(stored).aggregate(total=jr.Sum("n"))._repr_html_()


@pytest.mark.parametrize(("name", "problem"), [("typo.txt", "No such file"), ("*.typo", "match")])
def test_display_of_an_aggregate_names_a_missing_input(tmp_path: Path, name: str, problem: str) -> None:
    html = jr.read_text(tmp_path / name).aggregate(n=jr.Count())._repr_html_()
    assert problem in html
    assert "show()" not in html


@pytest.fixture
def with_late_fields(tmp_path: Path) -> Path:
    (tmp_path / "1.jsonl").write_text('{"id": 1, "user": {"name": "a"}}\n' * 20)
    (tmp_path / "2.jsonl").write_text('{"id": 2, "user": {"name": "b", "age": 3}, "late": 4}\n')
    return tmp_path


@pytest.mark.parametrize("field", [jr.col("late"), jr.col("user").struct.field("age")], ids=["top", "nested"])
def test_display_finds_a_field_that_the_first_rows_lack(with_late_fields: Path, field: jr.Expression) -> None:
    html = jr.read_json(with_late_fields).select("id", value=field)._repr_html_()
    assert html.count("<tr><td>1</td><td>None</td></tr>") == 10


FIRST_ROWS = {
    "take": lambda rows: rows.select("late").take(1),
    "select after limit": lambda rows: rows.limit(1).select("late").collect(),
    "on a cluster": lambda rows: rows.select("late").take(1, masters=1, slots=1),
}


@pytest.mark.parametrize("action", FIRST_ROWS)
def test_field_that_only_the_first_rows_lack_is_a_warning(
    with_late_fields: Path, action: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert FIRST_ROWS[action](jr.read_json(with_late_fields)) == [{"late": None}]
    assert "only the first records were read, and none of them has the field 'late'" in caplog.text


def test_trial_warns_of_a_late_field(with_late_fields: Path, caplog: pytest.LogCaptureFixture) -> None:
    rows = jr.read_json(with_late_fields / "*.jsonl").select("late")
    rows.write_json(with_late_fields / "out", limit=2, inline=True)
    assert list(jr.open_output(with_late_fields / "out")) == [{"late": None}] * 2
    assert "none of them has the field 'late'" in caplog.text


TYPO = jr.col("typo") > 5
BESIDE_A_LIMIT = {
    "broadcast": lambda rows, first: rows.filter(TYPO).join(first, on="id", how="semi", broadcast=True),
    "shuffle": lambda rows, first: rows.filter(TYPO).join(first, on="id", how="semi", broadcast=False),
    "after the join": lambda rows, first: rows.join(first, on="id", how="semi", broadcast=False).filter(TYPO),
    "union": lambda rows, first: rows.filter(TYPO).union(first),
}


@pytest.mark.parametrize("plan", BESIDE_A_LIMIT)
def test_limit_of_another_source_hides_no_missing_field(with_late_fields: Path, plan: str) -> None:
    rows = BESIDE_A_LIMIT[plan](jr.read_json(with_late_fields), jr.read_json(with_late_fields).limit(1))
    with pytest.raises(jr.TaskError, match="no record has the field 'typo'"):
        rows.collect(inline=True)


def test_missing_field_fails_if_a_limit_has_left_nothing_unread(with_late_fields: Path) -> None:
    rows = jr.read_json(with_late_fields)
    for first_rows in (rows.select("typo").limit(100), rows.sort("id").select("typo").limit(1)):
        with pytest.raises(jr.TaskError, match="no record has the field 'typo'"):
            first_rows.collect()


def test_display_of_a_trial_says_so(tmp_path: Path) -> None:
    total = jr.from_items(range(100)).aggregate(n=jr.Count())

    assert "first 5 records" in total.write_parquet(tmp_path / "some", limit=5, inline=True)._repr_html_()
    assert "limited" not in total.write_parquet(tmp_path / "all", inline=True)._repr_html_()


def test_refusal_of_a_temporal_constant_gives_its_reason() -> None:
    pd = pytest.importorskip("pandas")

    class Period(timedelta):
        pass

    with pytest.raises(jr.SpecError, match="subclass of timedelta"):
        jr.lit(Period(days=1))
    for value in (pd.Timestamp(1), pd.Timedelta(1)):
        with pytest.raises(jr.SpecError, match="has nanoseconds"):
            jr.lit(value)
