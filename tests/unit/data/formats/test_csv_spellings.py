"""The spellings of None, numbers and dates: their defaults, their options by column, and the advice for them."""

import re
from datetime import date, datetime
from pathlib import Path

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.data.formats.registry import describe_format, input_format, load_format
from jobrunner.data.formats.textual import csv_sampling

COUNTRIES = "code,people,day\nDE,83.5,2026-01-02\nNA, NA,N/A\nNULL,NULL,\n"


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def saved(text, name="a.csv", **options):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)
    return jr.read_csv(name, **options)


def columns_of(dataset):
    return dataset.to_arrow(inline=True).to_pydict()


def test_na_is_none_except_among_text(caplog):
    assert columns_of(saved(COUNTRIES)) == {
        "code": ["DE", "NA", "NULL"],
        "people": [83.5, None, None],
        "day": [date(2026, 1, 2), None, None],
    }
    assert not caplog.messages


@pytest.mark.parametrize("null_values", [[], ["-"], {"people": []}, {"": ["-"]}])
def test_null_values_replace_the_default(null_values):
    assert columns_of(saved(COUNTRIES, null_values=null_values))["people"] == ["83.5", " NA", "NULL"]


def test_null_values_of_one_column_leave_the_default_of_others():
    columns = columns_of(saved(COUNTRIES, null_values={"code": ["NULL"]}))
    assert columns["code"] == ["DE", "NA", None]
    assert columns["people"] == [83.5, None, None]


def test_na_stays_in_a_column_that_is_declared_or_that_the_program_parses():
    with pytest.raises(jr.JobrunnerError, match=r"null_values=\{'x': \['NA'\]\}"):
        saved("x\n1\nNA\n", types={"x": "int64"}).collect(inline=True)
    assert columns_of(saved("x\n1\nNA\n").select(x=jr.col("x").str.replace_all("NA", "0"))) == {"x": ["1", "0"]}


def test_na_outside_the_sample_is_none(monkeypatch):
    monkeypatch.setattr(csv_sampling, "SAMPLE_BYTES", 800)
    monkeypatch.setattr(csv_sampling, "SAMPLE_BLOCK_BYTES", 100)
    rows = saved("x\n" + "1\n" * 2_345 + "NA\n" + "1\n" * 9_000)
    assert rows.aggregate(x=jr.Sum("x")).collect(inline=True) == [{"x": 11_345}]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"decimal": {"y": ","}}, "decimal= names 'y', which the CSV input lacks"),
        ({"decimal": {"x": ";"}}, "decimal= must be"),
        ({"null_values": {"x": "NA"}}, "null_values= must be a list"),
        ({"null_values": "NA"}, "null_values= must be a list"),
        ({"date_format": {"x": "%Y"}}, "date_format= needs a day"),
    ],
)
def test_wrong_option_is_refused(options, message):
    with pytest.raises(jr.SpecError, match=message):
        saved("x\n1\n", **options).collect(inline=True)


def test_options_survive_a_plan_and_the_command_line():
    format = jr.Csv(null_values={"a": ["-"]}, decimal={"b": ","}, date_format={"c": "%d/%m/%Y"})
    assert load_format(describe_format(format)) == format
    assert input_format("csv:null_values=-,?,decimal=,") == jr.Csv(null_values=["-", "?"], decimal=",")


@pytest.mark.parametrize(
    ("texts", "options", "expected"),
    [
        (["5", "NA", "-"], {}, [5, None, None]),
        (["5", "?", "-"], {"null_values": ["?"]}, [5, None, None]),
        (['"1,250"', "NA", "7"], {}, [1250, None, 7]),
        (["02/03/2026", "NA", "01/03/2026"], {}, [date(2026, 3, 2), None, date(2026, 3, 1)]),
        (["120", "02", "NA"], {}, [120, 2, None]),
        (["02/03/2026 9:30", "", ""], {}, [datetime(2026, 3, 2, 9, 30), None, None]),
    ],
)
def test_following_the_advice_changes_only_its_column(texts, options, expected):
    others = {"phone": ["612 345 678", "699 111 222", "655 000 111"], "mark": ["-", "NA", "x"], "n": ["1", "?", "3"]}
    lines = map(",".join, zip(texts, *others.values(), strict=True))
    before = columns_of(saved("\n".join(["x,phone,mark,n", *lines]), **options))
    for _ in range(3):
        try:
            columns_of(jr.read_csv("a.csv", **options).sort("x"))
        except jr.SpecError as error:
            options = options | eval(
                f"dict({re.search(r'pass ((, )?\w+=\{.*?\})+', str(error))[0].removeprefix('pass ')})"
            )
    assert columns_of(jr.read_csv("a.csv", **options)) == before | {"x": expected}


def test_advice_for_clock_times_and_months_parses_them():
    for texts, latest in ("9:30\n14:00", datetime(2000, 1, 1, 14)), ("Sep 2026\nDec 2026", date(2026, 12, 1)):
        rows = saved(f"x\n{texts}\n")
        with pytest.raises(jr.SpecError) as caught:
            rows.sort("x").collect(inline=True)
        parsed = eval(re.search(r"as in (.*\.str\.\w+\(.*?\))", str(caught.value))[1], {"col": jr.col})
        assert rows.select(x=parsed).aggregate(x=jr.Max("x")).collect(inline=True) == [{"x": latest}]


# --- outputs ---------------------------------------------------------------------------------------------------------


def test_ambiguous_dates_are_refused_only_in_a_typed_output():
    days = saved("id,day\n1,12/01/2027\n")
    with pytest.raises(jr.SpecError, match=r"line 2: .*date_format=\{'day': '%d/%m/%Y'\}"):
        days.rename({"day": "sold"}).sort("id").write_parquet("out", inline=True)
    days.write_csv("text", inline=True)
    days.select("id").write_parquet("without", inline=True)
    days.select(month=jr.col("day").str.slice(3, 2), day="day").write_parquet("parsed", inline=True)
    jr.read_csv("a.csv", types={"day": "string"}).write_parquet("declared", inline=True)


@pytest.mark.parametrize("write_options", [{}, {"on_error": "skip"}])
def test_table_decides_about_ambiguous_dates_and_na(write_options):
    deltalake = pytest.importorskip("deltalake")
    for name, day in ("dates", date(2027, 1, 1)), ("texts", "unknown"):
        deltalake.write_deltalake(name, pa.table({"day": [day], "n": [1], "code": ["DE"]}))
    text = "day,n,code\n12/01/2027,NA,NA\n12/01/2027,5,49\n"

    with pytest.raises(jr.SpecError, match="date_format="):
        saved(text).write_delta("dates", mode="append", inline=True, **write_options)
    saved(text).write_delta("texts", mode="append", inline=True, **write_options)
    columns = columns_of(jr.read_delta("texts").sort("code"))
    assert columns == {"day": ["12/01/2027", "unknown", "12/01/2027"], "n": [5, 1, None], "code": ["49", "DE", "NA"]}


def test_load_keeps_its_types_on_a_night_with_only_na():
    pytest.importorskip("deltalake")
    for name, row in ("1", "13/01/2027,5"), ("2", "01/02/2027,NA"):
        saved(f"day,n\n{row}\n", f"in/{name}.csv")
        doubled = jr.read_csv("in", incremental=True).select("day", double=2 * jr.col("n"))
        doubled.write_delta("table", mode="append", inline=True)
    columns = columns_of(jr.read_delta("table").sort("day"))
    assert columns == {"day": [date(2027, 1, 13), date(2027, 2, 1)], "double": [10, None]}


def test_load_may_lack_a_column_that_an_option_names():
    pytest.importorskip("deltalake")
    for name, text in ("1", "id;x\n1;1.250\n"), ("2", "id\n2\n"):
        saved(text, f"in/{name}.csv")
        jr.read_csv("in", incremental=True, decimal={"x": ","}).write_delta("table", mode="append", inline=True)
    assert columns_of(jr.read_delta("table").sort("id"))["x"] == [1250, None]


def test_database_table_gets_none_for_na():
    jr.from_items([{"id": 1, "n": 5}]).write_database("sqlite:///a.db", "t", inline=True)
    saved("id,n\n2,NA\n3,7\n").write_database("sqlite:///a.db", "t", mode="append", inline=True)
    assert columns_of(jr.read_database("sqlite:///a.db", "t").sort("id"))["n"] == [5, None, 7]
