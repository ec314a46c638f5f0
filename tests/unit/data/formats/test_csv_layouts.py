"""Delimited files as people save them: each gives the right table, or a message that names the cause."""

import csv
import gzip
import io
import random
import re
from datetime import date, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.data.formats.read_context import warn_once

ROWS = [{"item": "bolt", "stock": 4}, {"item": "nut", "stock": 17}]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    warn_once.cache_clear()


def saved(text, name="a.csv", **options):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_bytes(text.encode())
    return jr.read_csv(name, **options)


def column(values, **options):
    return saved("id;x\n" + "".join(f"{number};{value}\n" for number, value in enumerate(values)), **options)


def values_of(dataset):
    return [row["x"] for row in dataset.collect()]


@pytest.mark.parametrize(
    "text",
    [
        "item;stock\nbolt;4\nnut;17\n",
        "item\tstock\nbolt\t4\nnut\t17\n",
        "item|stock\r\nbolt|4\r\nnut|17\r\n",
        "sep=:\nitem:stock\nbolt:4\nnut:17\n",
        "Inventory\nitem;stock\nbolt;4\nnut;17\n",
        "Inventory, hall 2\n\nitem;stock\nbolt;4\nnut;17\n",
        "Inventory,\n,\nitem,stock\nbolt,4\nnut,17\n",
        "# from, the, scanner\n# hall 2\nitem,stock\nbolt,4\nnut,17\n",
        "Hall:;2\n\nitem;stock\nbolt;4\nnut;17\n",
        "item | stock\nbolt | 4\nnut  | 17\n",
        "  \n item ,stock\nbolt,4\n \t\nnut,17\n  ",
        'item, stock\n"bolt", 4\nnut,   "17"\n',
    ],
)
def test_layout_is_inferred_by_datasets_and_jobs(text, caplog):
    assert saved(text).collect() == ROWS
    assert len(caplog.messages) <= 1
    assert all(message.startswith("inferred: ") for message in caplog.messages)
    jr.Job(map=lambda row: [(row["item"], row["stock"])], input_format="csv").run(
        input="a.csv", output="o", inline=True
    )
    assert sorted(jr.open_output("o")) == [("bolt", "4"), ("nut", "17")]


@pytest.mark.parametrize(
    ("text", "options", "first_row"),
    [
        ("sizes\nS;M\nM;L\n", {}, {"sizes": "S;M"}),
        ("sizes\n\nS;M\nM;L\n", {}, {"sizes": None}),
        (",size\nhat,none\ncap,5\nbag,6\n", {}, {"f0": "hat", "size": "none"}),
        ("#id,a,b\nx,,y\nz,u,v\n", {}, {"#id": "x", "a": None, "b": "y"}),
        (",size\n\nhat,S\n\ncap,M\n", {}, {"f0": "hat", "size": "S"}),
        ("#,size\na,S\nb,M\n", {}, {"#": "a", "size": "S"}),
        ('" a",b\n x,y\n', {}, {" a": " x", "b": "y"}),
        ("#name,team,\nAnn,red,late\nBob,blue,\n", {}, {"#name": "Ann", "team": "red", "f2": "late"}),
        ("#name,age,\nAnn,3,late\nBob,4,\n", {}, {"#name": "Ann", "age": 3, "f2": "late"}),
        ("job,who,,\n\nmop,Ann,a,b\ndust,Cy,c,d\n", {}, {"job": "mop", "who": "Ann", "f2": "a", "f3": "b"}),
        ("town,2025,2026,note\nGraz,1,2,x\n", {}, {"town": "Graz", "2025": 1, "2026": 2, "note": "x"}),
        ("town,2025,\nGraz,1,\n", {}, {"town": "Graz", "2025": 1, "f2": None}),
        ("town,2025,note\nGraz,1.5,x\n", {}, {"town": "Graz", "2025": 1.5, "note": "x"}),
        ("town,2025,2026\nGraz,1,2\n", {}, {"town": "Graz", "2025": 1, "2026": 2}),
        ("a,b,c\nx,y\n1,2\n3,4\n", {"ragged": "fill"}, {"a": "x", "b": "y", "c": None}),
        ("id,a;b;c\n1,x;y;z\n", {}, {"id": 1, "a;b;c": "x;y;z"}),
        ("item;price, net\nbolt;2,5\n", {}, {"item": "bolt", "price, net": 2.5}),
        ("a;b\n1;2\n", {"delimiter": ","}, {"a;b": "1;2"}),
        ("1;2\n", {"names": ["line"]}, {"line": "1;2"}),
        ("1;2,5\n3;4,5\n", {"names": ["a", "b"]}, {"a": 1, "b": 2.5}),
        ("Title,\na,b\n1,2\n", {"header": True}, {"Title": "a", "f1": "b"}),
        ("Title,\na,b\n1,2\n", {"skip_rows": 0}, {"Title": "a", "f1": "b"}),
    ],
)
def test_nothing_is_inferred_without_proof_or_against_an_option(text, options, first_row):
    assert saved(text, **options).collect()[0] == first_row


@pytest.mark.parametrize(
    ("text", "message", "options"),
    [
        ("bolt,4.5\nnut,17\n", r"line 1: '4.5'.*names=", {"names": ["item", "stock"]}),
        ("bolt,4\nnut,17\n", r"line 1: '4'.*names=", {"names": ["item", "stock"]}),
        ("bolt,1990\nnut,1985\n", r"line 1: '1990'.*names=", {"names": ["item", "year"]}),
        ("bolt,2000,red\nnut,350,blue\n", r"line 1: '2000'.*names=", {"names": ["item", "stock", "color"]}),
        ('item;stock\nbolt;4;"\n"\nnut;17; \n', 'line 2 .*ragged="fill"', {"ragged": "fill"}),
        ("item,stock\nbolt,4\nnut\n", 'line 3 .*ragged="fill"', {"ragged": "fill"}),
        ("Inventory\nitem,size\nbolt,S\nnut,M\n", "line 2 .*skip_rows=", {"skip_rows": 1}),
        ('item,size\n"bolt,S\nnut,M\n', 'line 2 .*not closed.*quote=""', {"quote": ""}),
    ],
)
def test_refusal_names_the_line_and_an_option_that_helps(text, message, options):
    with pytest.raises(jr.JobrunnerError, match=f"a.csv, {message}"):
        saved(text).collect()
    assert [row["item"].strip('"') for row in saved(text, **options).collect()] == ["bolt", "nut"]


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("item,stock\nbolt,4\n,\nnut,17\n", "line 3: this row is empty"),
        ("item,stock\nbolt,4\nnut,17\nTotal,21\n", "line 4: the row with 'Total' may hold totals"),
        ("item,stock\nTotal,21\nbolt,4\nnut,17\n", "line 2: the row with 'Total' may hold totals"),
        ("item,stock\nbolt,4\nnut,17\nSUM:,21\nSource: us,\n", "line 4: the row with 'SUM:' may hold totals"),
        ('hall;item;stock\n1;bolt;4\n1;"Bolt total";4\n2;nut;17\n', "line 3: the row with 'Bolt total' may hold"),
        ("item,stock\nbolt,4\nnut,17\nTotal stock,21\n", "line 4: the row with 'Total stock' may hold totals"),
        ("item;a|b\nbolt;c|d\nnut;e|f\n", "line 1: both ';' and '|' could separate the fields"),
        ("job,who,,,,\n\na,b,c,d,e,f\ng,h,i,j,k,l\n", "line 1 is skipped as a title"),
        ("sizes\n\nS;M\n", "line 1 is skipped as a title"),
        ("item,2025\nnut,17\n", "line 1: '2025' looks like a value"),
    ],
)
def test_row_that_may_be_no_data_is_reported(text, warning, caplog):
    saved(text).count()
    assert warning in caplog.text


@pytest.mark.parametrize("label", ["Total", " Grand total: ", "SUMME"])
def test_row_of_totals_is_not_added_to_its_rows(label):
    text = f"item,x\nbolt,4\nnut,17\n{label},21\n"
    with pytest.raises(jr.SpecError, match=r"a.csv, line 4: .*filter.*types=\{'x': 'int64'\}"):
        saved(text).select("x").aggregate(x=jr.Sum("x")).collect()
    assert values_of(saved(text).filter(jr.col("item").is_in(["bolt", "nut"])).aggregate(x=jr.Sum("x"))) == [21]
    assert values_of(saved(text, types={"x": "int64"}).aggregate(x=jr.Sum("x"))) == [42]
    assert values_of(saved(text).sort("x")) == [4, 17, 21]


def test_word_for_totals_is_found_in_a_column_that_is_not_read(caplog):
    assert values_of(saved("item,x\nTotal,4\nbolt,4\n", columns=["x"]).aggregate(x=jr.Sum("x"))) == [8]
    assert "line 2: the row with 'Total'" in caplog.text


def test_word_for_totals_within_other_text_is_no_label(caplog):
    saved('note,x\n"a,total,b",1\nthe sum of all fears,2\nsummer,3\nTotal,\n').count()
    assert not caplog.messages


@pytest.mark.parametrize(
    "rows", [[{" a": "x", "0.5": 1.5}], [{"line": "id;n"}, {"line": "1;2"}], [{"a|b": "c|d"}], [{"2.5": 1}, {"2.5": 2}]]
)
def test_own_output_is_read_as_written(rows):
    jr.from_items(rows).write_csv("out", inline=True)
    assert jr.read_csv("out").collect() == rows


def test_spreadsheets_and_web_pages_are_told_apart_from_csv():
    with pytest.raises(jr.SpecError, match="web page"):
        saved("<!DOCTYPE html>\n<p>Sign in</p>\n").collect()
    Path("a.xlsx").write_bytes(b"PK\x03\x04" + bytes(26) + b"[Content_Types].xml")
    with pytest.raises(jr.SpecError, match=r"save it as CSV.*docs/recipes/workbooks\.md"):
        jr.read_csv("a.xlsx").collect()


def test_too_many_columns_and_too_deep_nesting_are_refused():
    with pytest.raises(jr.SpecError, match=r"a\.csv, line 1: .*100000 columns"):
        saved("a," * 100_000 + "b\n").collect()
    for depth in (49, 600):
        Path("a.jsonl").write_text('{"a": ' + "[" * depth + "1" + "]" * depth + "}\n")
        with pytest.raises(jr.JobrunnerError, match=r"(?s)'a': more than 48 levels.*from .*/a\.jsonl"):
            jr.read_json("a.jsonl").write_parquet("out", inline=True)


@pytest.mark.parametrize("wrapped", ["%s", '{"scores": %s}'])
def test_json_whose_names_are_data_is_refused_before_it_gets_a_cell_for_each(wrapped):
    Path("a.jsonl").write_text("".join(wrapped % f'{{"user{number}": 1}}' + "\n" for number in range(40_000)))
    with pytest.raises(jr.JobrunnerError, match="more than 4000 different names"):
        jr.read_json("a.jsonl").write_parquet("out", inline=True)
    job = jr.Job(map=jr.batch(lambda batch: batch), input_format="jsonl")
    with pytest.raises(jr.JobrunnerError, match="100000 columns"):
        job.run(input="a.jsonl", output="out", inline=True)


# --- numbers and dates -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("texts", "options", "expected"),
    [
        (["1.250,75", "3", "-0,5", ""], {}, [1250.75, 3.0, -0.5, None]),
        (["1,250.75", "3"], {}, [1250.75, 3.0]),
        (["1\u202f250,75"], {}, [1250.75]),
        (["2,0", "2,25"], {}, [2.0, 2.25]),
        (["12,50", "3,5", "7,05"], {}, [12.5, 3.5, 7.05]),
        ([*["1,250"] * 6, "1,250.5"], {}, [*[1250.0] * 6, 1250.5]),
        (["2,5", "NA"], {}, [2.5, None]),
        (["1.250", "7"], {"decimal": {"x": ","}}, [1250, 7]),
        (["1.250", "7"], {"decimal": ","}, [1250, 7]),
        (["1.250", "7"], {"decimal": "."}, [1.25, 7.0]),
        (["1.250", "0.125"], {}, [1.25, 0.125]),
        (["7,25"], {"decimal": ",", "types": {"x": "float64"}}, [7.25]),
        (["13.1.2025", "2.3.2025"], {}, [date(2025, 1, 13), date(2025, 3, 2)]),
        (["1/13/2025 1:05 PM", "2/3/2025"], {}, [datetime(2025, 1, 13, 13, 5), datetime(2025, 2, 3)]),
        (["5 May 2025", "6 June 2025"], {}, [date(2025, 5, 5), date(2025, 6, 6)]),
        (["2025-3-2"], {}, [date(2025, 3, 2)]),
        (["02/03/25"], {"date_format": "%d/%m/%y"}, [date(2025, 3, 2)]),
        (["20250302"], {"date_format": "%Y%m%d"}, [date(2025, 3, 2)]),
    ],
)
def test_notation_is_read_if_stated_or_proven(texts, options, expected):
    assert list(map(repr, values_of(column(texts, **options)))) == list(map(repr, expected))


@pytest.mark.parametrize(
    ("texts", "message"),
    [
        (["5", "120", "#REF!"], "line 4.*'#REF!'.*null_values="),
        (["5", "NA", "n/a", "120"], r"line 4.*'n/a'.*null_values=\{'x': \['NA', 'n/a'\]\}"),
        ([*["12,407"] * 6, "3,75"], "line 8.*'3,75' is unlike most values, such as '12,407'"),
        (["12,407", "13,420", "3,75"], "line 4.*'3,75' is unlike"),
        ([*["12,407"] * 30, "3,75", "1,2500"], "line 32.*'3,75' is unlike"),
        ([*["12.407"] * 6, "3.75"], "line 8.*'3.75' is unlike"),
        (["3,4", "5", "10,20"], "line 4.*'10,20' may be a list"),
        (["1,1", "1,10"], "line 3.*'1,10' may be a list"),
        (["120", "02", "7"], "line 3.*'02'.*types="),
        (["10:15", "9:30"], "line 3.*'9:30'"),
        (["10:15 AM", "02:00 PM"], "line 2.*'10:15 AM'"),
        (["Sep 2026", "December 2026"], "line 2.*'Sep 2026'"),
        (["12/2025", "01/2026"], "line 2.*'12/2025'"),
        (["5", "12x", "120"], "line 3.*'12x'.*null_values="),
        (["5", "120", "<5", ">900"], "line 4.*'<5'"),
        (["5", "120", "tbd", "open"], "line 4.*'tbd'"),
        (["5", "120", "open", "open", "open"], "line 4.*'open'"),
        (["5", "120", "1" * 25], "line 4.*'111"),
        (["５", "１２０"], "line 2.*'５'"),
        (["1. Februar 2025", "3. Januar 2025"], "line 2.*'1. Februar 2025'"),
        (["5", "(30)", "120"], r"line 3.*'\(30\)'.*types="),
        (["$5", "$120"], r"line 2.*'\$5'.*cast"),
        (["7", "1.250"], "line 3.*'1.250'.*decimal=.'x': ','"),
        (["1,250", "7"], "line 2.*'1,250'.*decimal="),
        (["02/03/2025", "01/04/2025"], "line 2.*date_format=.'x': '%d/%m/%Y'. or date_format=.'x': '%m/%d/%Y'"),
        (["2025-03-02", "later", "2025-03-01"], "line 3.*'later'"),
        (["13/03/25", "01/04/25"], "line 2.*date_format=.'x': '%d/%m/%y'"),
        (["13/03/2025", "31/02/2025", "14/03/2025"], "line 3.*'31/02/2025'"),
    ],
)
def test_ambiguous_column_is_passed_on_but_never_ordered(texts, message, caplog):
    rows = column(texts)
    assert values_of(rows) == texts
    assert "a.csv" in caplog.text
    for ordered in (
        lambda: rows.sort("x"),
        lambda: rows.aggregate(x=jr.Sum("x")),
        lambda: rows.select(y=jr.when(jr.col("x") != "NA").then(jr.col("x"))).sort("y"),
        lambda: rows.select(y=jr.col("x") + jr.col("x")),
        lambda: rows.rename({"x": "y"}).filter(jr.col("y").fill_null("") > "5"),
        lambda: rows.select("id").join(rows, on="id").groupby("id").aggregate(x=jr.Max("x")),
    ):
        with pytest.raises(jr.SpecError, match=f"a.csv, {message}"):
            ordered().collect()
    assert values_of(column(texts, types={"x": "string"}).sort("x")) == sorted(texts)


@pytest.mark.parametrize(
    "texts",
    [
        ["80331", "01067", "n/a"],
        ["0171234567", "030123456", "110"],
        ["09:30", "24:00"],
        ["Mark 12", "Market 10"],
        ["2025-03-02 10:00:00.123456789", "2025-03-02 09:00:00.123456781"],
        ["20-45-77", "40-47-84"],
        ["1" * 25, "2" * 20],
        [*map(str, range(5, 25)), "12a", "7b"],
        ["900", "1200", "A-7"],
        ["1", "10", "2", "X", "Y"],
        ["1.2", "1.10", "1.2.3"],
        ["192.168.100.200", "10.0.0.1", "10.0.0.2"],
        ["+4930123456", "+12025550100"],
    ],
)
def test_codes_are_sorted_as_text(texts):
    assert values_of(column(texts).sort("x")) == sorted(texts)


def test_column_that_the_job_parses_itself_stays_text(caplog):
    days = column(["13/03/2025"]).rename({"x": "day"}).select(x=jr.col("day").str.to_date("%d/%m/%Y"))
    assert values_of(days) == [date(2025, 3, 13)]
    assert values_of(column(["2,5"]).select(x=jr.col("x").str.replace_all(",", ".").cast("float64")).sort("x")) == [2.5]
    assert all(message.endswith("delimiter=';'") for message in caplog.messages)


def test_one_line_shows_what_was_inferred(caplog):
    saved("day,x\n2025-01-13,2.5\n").collect()
    saved("day;x\n13.01.2025;2,5\n", delimiter=";", decimal=",", date_format="%d.%m.%Y").collect()
    assert not caplog.messages
    saved("Report\nday;x\n13.01.2025;2,5\n").collect()
    (message,) = caplog.messages
    assert message.endswith(
        "a.csv is read with delimiter=';', skip_rows=1, date_format='%d.%m.%Y' for 'day', decimal=',' for 'x'"
    )


def test_value_in_another_notation_is_a_bad_record():
    options = {"decimal": ",", "types": {"x": "float64"}}
    assert values_of(column(["1,5", "2.5"], on_error="skip", **options)) == [1.5]
    with pytest.raises(jr.JobrunnerError, match=r"line 2 .*decimal=\{'x': ','\}"):
        column(["1,5"], types={"x": "float64"}).collect()


@pytest.mark.parametrize("write_options", [{}, {"on_error": "skip"}])
def test_load_remembers_notations(write_options):
    pytest.importorskip("deltalake")

    def load(name, row):
        saved(f"day;price\n{row}\n", f"in/{name}.csv")
        jr.read_csv("in", incremental=True).write_delta("table", mode="append", inline=True, **write_options)

    load("1", "13/01/2025;2,5")
    load("2", "02/03/2025;1.250")
    rows = jr.read_delta("table").sort("day").collect()
    assert rows == [{"day": date(2025, 1, 13), "price": 2.5}, {"day": date(2025, 3, 2), "price": 1250.0}]
    with pytest.raises(jr.SpecError, match=r"date_format=.'day': '%m/%d/%Y'"):
        load("3", "01/14/2025;1")


# --- several files ---------------------------------------------------------------------------------------------------


def save_as(format, name, row):
    Path("in").mkdir(exist_ok=True)
    table = pa.Table.from_pylist([row])
    if format == "parquet":
        pq.write_table(table, f"in/{name}")
    elif format == "arrow":
        with pa.ipc.new_file(f"in/{name}", table.schema) as writer:
            writer.write_table(table)
    elif format == "jsonl":
        Path("in", name).write_text(str(row).replace("'", '"'))
    else:
        Path("in", name).write_text(f"{','.join(row)}\n{','.join(map(str, row.values()))}\n")


@pytest.mark.parametrize("format", ["csv", "jsonl", "parquet", "arrow"])
@pytest.mark.parametrize("other", [{"id": 2, "Net Price": 5}, {"nr": 2, "preis": 5}])
def test_file_with_other_names_is_refused(format, other):
    save_as(format, "first", {"id": 1, "net_price": 3})
    save_as(format, "second", other)
    with pytest.raises(jr.SpecError, match="in/second"):
        jr.read("in", format).aggregate(x=jr.Sum("net_price")).collect()


@pytest.mark.parametrize("format", ["csv", "jsonl", "parquet", "arrow"])
def test_job_compares_files_beyond_the_sample(format, monkeypatch):
    monkeypatch.setattr("jobrunner.data.formats.file_checks._SAMPLE_MAX", 2)
    for number in range(7):
        save_as(format, f"{number}", {"id": 1, "Price" if number == 3 else "price": 3})
    job = jr.Job(map=lambda row: [(0, row.get("price"))], input_format=format)
    with pytest.raises(jr.SpecError, match=r"'Price' in .*in/3"):
        job.run(input="in", output="out", inline=True)


def test_task_compares_a_remote_file_that_the_submitter_has_not_opened(monkeypatch):
    monkeypatch.setattr("jobrunner.data.formats.textual.jsonl.cheap_to_open", lambda files: files[:1])
    monkeypatch.setattr("jobrunner.data.formats.textual.jsonl.is_local", lambda url: False)
    save_as("jsonl", "1", {"id": 1, "price": 3})
    save_as("jsonl", "2", {"id": 2})
    total = jr.read_json("in").aggregate(x=jr.Sum("price"))
    assert total.collect(inline=True) == [{"x": 3}]
    save_as("jsonl", "3", {"id": 3, "Price": 5})
    with pytest.raises(jr.JobrunnerError, match=r"'Price' in .*in/3"):
        total.collect(inline=True)


def test_type_of_a_column_that_no_file_has_is_refused(monkeypatch):
    monkeypatch.setattr("jobrunner.data.formats.file_checks._SAMPLE_MAX", 2)
    for number in range(7):
        save_as("csv", f"{number}", {"id": 1, "price": 3})
    job = jr.Job(map=lambda row: [(0, row["price"])], input_format=jr.Csv(types={"prize": "int64"}))
    with pytest.raises(jr.SpecError, match="types= names 'prize'"):
        job.run(input="in", output="out", inline=True)


@pytest.mark.parametrize(
    ("format", "read"),
    [
        ("csv", jr.read_csv),
        ("jsonl", jr.read_json),
        ("parquet", jr.read_parquet),
        ("arrow", lambda url, columns: jr.read(url, jr.Arrow(columns=columns))),
    ],
)
def test_columns_option_decides_which_spellings_matter(format, read):
    save_as(format, "first", {"id": 1, "price": 3})
    save_as(format, "second", {"id": 2, "Price": 5})
    assert read("in", columns=["id"]).count() == 2
    assert values_of(read("in", columns=["price", "Price"]).select(x=jr.coalesce("price", "Price"))) == [3, 5]
    with pytest.raises(jr.SpecError, match="'Price'"):
        read("in", columns=["price"]).collect()


@pytest.mark.parametrize("format", ["csv", "jsonl", "parquet"])
def test_new_file_of_a_load_must_spell_columns_as_before(format):
    pytest.importorskip("deltalake")
    prices = jr.read("in", format, incremental=True).select("id", "price")
    save_as(format, "first", {"id": 1, "price": 3})
    prices.write_delta("table", mode="append", inline=True)
    save_as(format, "second", {"id": 2, "Price": 5})
    with pytest.raises(jr.SpecError, match=r"'Price' in .*in/second"):
        prices.write_delta("table", mode="append", inline=True)


# --- random tables ---------------------------------------------------------------------------------------------------


def random_file(rng, rows, *, date_format, decimal):
    """Return a table in a random layout."""
    delimiter = rng.choice(",;\t|")
    line_end = rng.choice(["\n", "\r\n"])
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    text = io.StringIO()
    writer = csv.writer(text, delimiter=delimiter, lineterminator=line_end, quoting=quoting)
    titles = [
        "",
        f"sep={delimiter}\n",
        "Report\n",
        "Report, final\n\n",
        "# a\n# b\n",
        f"Report{delimiter * 3}\n",
        " \n",
    ]
    text.write(rng.choice(titles).replace("\n", line_end))
    padding = rng.choice(["", " "]) if quoting == csv.QUOTE_MINIMAL else ""
    writer.writerow(name + padding for name in rows[0])
    for row in rows:
        price = f"{row['price']:,.2f}" if rng.random() < 0.5 else f"{row['price']:.2f}"
        if decimal == ",":
            price = price.translate(str.maketrans(",.", ".,"))
        writer.writerow([row["id"], row["note"], row["day"].strftime(date_format), price])
        text.write(rng.choice(["", "", "", line_end, "  " + line_end]))
    data = text.getvalue().encode(rng.choice(["utf-8", "utf-8", "utf-8-sig", "utf-16"]))
    return gzip.compress(data) if rng.random() < 0.3 else data


@pytest.mark.parametrize("seed", range(60))
def test_random_table_in_random_layouts(seed, caplog):
    rng = random.Random(seed)
    notes = ["plain", "a, b", "c;d", "e|f", 'say "g"', "größer", "h\ti"]
    days = rng.choice([5, 300])
    rows = [
        {
            "id": number,
            "note": rng.choice(notes),
            "day": date(2025, 2, 1) + timedelta(rng.randrange(days)),
            "price": rng.randrange(-5_000, 900_000) / 100,
        }
        for number in range(rng.randrange(3, 90))
    ]
    date_format = rng.choice(["%Y-%m-%d", "%d/%m/%Y", "%m/%d/%Y", "%d.%m.%Y", "%d %b %Y"])
    decimal = rng.choice(".,")
    files = rng.randint(1, 3)
    Path("in").mkdir()
    for number in range(files):
        Path(f"in/{number}.csv").write_bytes(
            random_file(rng, rows[number::files], date_format=date_format, decimal=decimal)
        )

    def read(**options):
        settings = {"input.split_bytes": rng.choice([7, 60, 400, 1 << 20])}
        return jr.read_csv("in", **options).sort(["day", "id"]).collect(inline=True, settings=settings)

    expected = sorted(rows, key=lambda row: (row["day"], row["id"]))
    if date_format[1] != "Y" and "%b" not in date_format and all(row["day"].day <= 12 for row in rows):
        with pytest.raises(jr.SpecError, match=f"line .*date_format=.'day': '{date_format}'"):
            read()
        assert read(date_format=date_format) == expected
    else:
        assert read() == expected
        assert all(re.search("not splittable|^inferred: |only other files show", text) for text in caplog.messages)


def test_notation_of_one_layout_proves_nothing_about_another():
    saved("id;x\n1;1,5\n", "in/1.csv")
    saved("id,x\n2,7\n", "in/2.csv")
    assert values_of(jr.read_csv("in")) == [1.5, 7]
    saved("id,x\n3,1.250\n", "in/3.csv")
    with pytest.raises(jr.SpecError, match=r"another delimiter.*decimal=.'x': ','.*union"):
        jr.read_csv("in").collect()


def test_totals_above_an_empty_row_are_not_added():
    rows = saved("name;x\na;10\nb;20\nc;5\nTotal;35\n;\n")
    with pytest.raises(jr.SpecError, match="may hold totals"):
        rows.aggregate(x=jr.Sum("x")).collect()


def test_advice_for_a_word_among_local_dates_keeps_the_dates():
    days = ["28.02.2026", "27.02.2026", "26.02.2026", "25.02.2026", "open"]
    with pytest.raises(jr.SpecError, match=r"date_format=.'x': '%d.%m.%Y'. and on_error='skip'"):
        column(days).sort("x").collect()
    assert len(values_of(column(days, types={"x": "date32"}, date_format="%d.%m.%Y", on_error="skip"))) == 4


def test_file_that_proves_no_notation_is_named(caplog):
    saved("id,x\n1,03/02/2026\n", "in/london.csv")
    saved("id,x\n2,01/28/2026\n3,02/03/2026\n", "in/reno.csv")
    jr.read_csv("in").count()
    warning, inferred = caplog.messages
    assert re.match(r".*/london\.csv: only other files .*date_format=", warning)
    assert "reno.csv is read with date_format='%m/%d/%Y'" in inferred


def test_month_without_rows_may_have_a_title():
    saved("January\n\nday;x\n2026-01-05;3\n", "in/1.csv")
    saved("February\n\nday;x\n", "in/2.csv")
    assert values_of(jr.read_csv("in")) == [3]

    # Without the empty line, this could be one column of lists.
    saved("March\nday;x\n", "in/3.csv")
    with pytest.raises(jr.SpecError, match=r"3\.csv, line 2 .*skip_rows=1, delimiter=';'"):
        jr.read_csv("in").collect()
    assert values_of(jr.read_csv("in", skip_rows=1, delimiter=";")) == [3]
