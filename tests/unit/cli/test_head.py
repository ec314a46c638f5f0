"""`jobrunner head`, and the text of a table."""

import gzip
import zipfile
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

import jobrunner as jr
from jobrunner.cli.app import make_app
from jobrunner.dataset.api.display import format_table


def head(*arguments):
    result = CliRunner().invoke(make_app("head"), ["head", *map(str, arguments)])
    assert result.exit_code == 0, result.output
    return [line.split() for line in result.output.splitlines() if not line.startswith("--")]


def test_format_follows_extension(tmp_path):
    (tmp_path / "day=2026-01-02").mkdir()
    pq.write_table(pa.table({"n": [1, 2, 3]}), tmp_path / "day=2026-01-02/a.parquet")
    heading = [["n", "day"], ["int64", "date32[day]"]]
    assert head(tmp_path, "-n", 2) == [*heading, ["1", "2026-01-02"], ["2", "2026-01-02"]]
    assert head(tmp_path, "-n", 0) == heading
    (tmp_path / "a.csv.gz").write_bytes(gzip.compress(b"n,text\n1,a\n"))
    (tmp_path / "a.jsonl").write_text('{"n": 1, "text": "a"}\n')
    (tmp_path / "a.dat").write_text("n;text\n1;a\n")
    with zipfile.ZipFile(tmp_path / "a.csv.zip", "w") as archive:
        archive.writestr("a.csv", "n,text\n1,a\n")
    for arguments in (["a.csv.gz"], ["a.csv.zip"], ["a.jsonl"], ["a.dat", "--format", "csv:delimiter=;"]):
        assert head(tmp_path / arguments[0], *arguments[1:]) == [["n", "text"], ["int64", "string"], ["1", "a"]]
    assert head(tmp_path / "a.dat") == [["record"], ["string"], ["n;text"], ["1;a"]]


def test_skipped_record_is_reported(tmp_path, caplog):
    (tmp_path / "a.csv").write_text("id,cents\n1,250\n2,9,90\n")
    assert ["1", "250"] in head(tmp_path / "a.csv", "--set", "input.bad_records=skip")
    assert "1 bad record skipped" in caplog.text


@pytest.mark.parametrize("format", ["parquet", "jsonl", "csv"])
def test_output_has_its_types(tmp_path, format):
    jr.Job(map=lambda n: [("007", n)], output_format=format).run(items=[1], output=tmp_path / "out", inline=True)
    assert head(tmp_path / "out") == [["key", "value"], ["string", "int64"], ["007", "1"]]


def test_text_output_of_dataset_has_its_types(tmp_path):
    table = pa.table({"price": pa.array([Decimal("0.5")], pa.decimal128(5, 2))})
    jr.from_arrow(table).write_json(tmp_path / "out", inline=True)
    assert head(tmp_path / "out") == [["price"], ["decimal128(5,", "2)"], ["0.50"]]
    assert head(tmp_path / "out", "-n", 0) == [["price"], ["decimal128(5,", "2)"]]


def test_table_is_found_by_its_log(tmp_path):
    deltalake = pytest.importorskip("deltalake")
    deltalake.write_deltalake(tmp_path, pa.table({"n": [1]}))
    deltalake.write_deltalake(tmp_path, pa.table({"n": [2]}), mode="overwrite")
    assert head(tmp_path) == [["n"], ["int64"], ["2"]]
    assert head(tmp_path, "--format", "delta:version=0")[-1] == ["1"]


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("missing.csv", "No such file"),
        ("a.parquet", "invalid Parquet data"),
        ("a.jsonl", "line 1"),
        ("missing", "No such file"),
    ],
)
def test_bad_input_gets_one_line(tmp_path, name, problem):
    for extension in ("parquet", "jsonl"):
        (tmp_path / f"a.{extension}").write_text("text")
    result = CliRunner().invoke(make_app("head"), ["head", str(tmp_path / name)])
    assert result.exit_code == 2 and problem in result.output and result.output.count("\n") == 1


def test_columns_are_aligned():
    table = pa.table({"name": ["茶", None], "price": pa.array([Decimal("2.5"), 0], pa.decimal128(12, 8))})
    assert format_table(table, width=80).splitlines() == [
        "name    price",
        "string  decimal128(12, 8)",
        "------  -----------------",
        "茶             2.50000000",
        "None           0.00000000",
    ]


def test_any_table_fits_and_is_printable():
    table = pa.table({
        "a\x1b[2J": ["\x1b]0;title\x07\n\u202e" + "long" * 100],
        "time": pa.array([1], pa.timestamp("ns")),
        "times": pa.array([[1]], pa.list_(pa.timestamp("ns"))),
        "far": pa.array([(1 << 31) - 1], pa.date32()),
        "data": [b"\x00\xff"],
    })  # fmt: skip
    lines = format_table(table, width=50).splitlines()
    assert all(len(line) <= 50 and line.isprintable() for line in lines)
    assert "\n".join(lines).count("00:00:00.000000001") == 2


def test_cache_shows_its_answers_without_failures(tmp_path):
    def invert(number):
        return 12 // number

    rows = jr.from_items([0, 3, 4, 4]).map(invert, cache=tmp_path / "answers", on_error="skip")
    assert rows.collect(inline=True) == [4, 3, 3]
    heading, _, *shown = head(tmp_path / "answers")[:4]
    assert heading[0] == "answer" and sorted(row[0] for row in shown) == ["3", "4"]
