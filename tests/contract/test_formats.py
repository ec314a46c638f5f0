"""Input and output formats: each record is read once under any split, and columns are written like pairs."""

import csv
import io
import itertools
import json
import math
import re
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner import Csv, FixedLength, JsonLines, Parquet, SpecError
from jobrunner.data.formats.outputs import BadOutput
from jobrunner.data.formats.tabular.arrow_ipc import Arrow
from jobrunner.data.formats.textual.text import Lines, Text
from jobrunner.data.formats.values import pairs as table_pairs
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan
from tests.support.formats.format_io import record_batches, record_lists


def read(path: Path, shape: Any, cuts: list[int] | None = None) -> tuple[list[Any], list[Any]]:
    """Read byte ranges that cover the file, and return both the records and the batch rows."""
    found = path.stat()
    files = [InputFile(str(path), found.st_size, found.st_mtime_ns)]
    borders = sorted({0, found.st_size, *(cut % (found.st_size + 1) for cut in cuts or [])})
    ranges = [FileRange(0, start, end - start) for start, end in itertools.pairwise(borders)]
    words = InputPlan(shape, errors="replace", line_bytes_max=1 << 22)
    records = [record for some in record_lists(words, files, ranges, {}) for record in some]
    rows = [row for batch in record_batches(words, files, ranges, {}) for row in batch.to_pylist()]
    return records, rows


@settings(max_examples=30)
@given(st.integers(0, 40), st.lists(st.integers(0, 400), max_size=4))
def test_fixed_length_records_are_read_once(
    tmp_path_factory: pytest.TempPathFactory, count: int, cuts: list[int]
) -> None:
    """A record that spans a split boundary must not be lost, duplicated or cut in two."""
    path = tmp_path_factory.getbasetemp() / "records"
    data = [b"%07d" % number for number in range(count)]
    path.write_bytes(b"".join(data))
    records, rows = read(path, FixedLength(7), cuts)
    assert records == data and [row["record"] for row in rows] == data
    pairs, rows = read(path, FixedLength(7, 3), cuts)
    assert pairs == [(record[:3], record[3:]) for record in data]
    assert [(row["key"], row["value"]) for row in rows] == pairs


def test_file_with_partial_record_is_rejected(tmp_path: Path) -> None:
    """Missing bytes would misalign every later record."""
    (tmp_path / "x").write_bytes(b"1234567")
    with pytest.raises(BadInput, match="not a multiple of the record length 5"):
        read(tmp_path / "x", FixedLength(5))


@settings(max_examples=30)
@given(st.lists(st.integers(0, 99), max_size=12), st.lists(st.integers(0, 400), max_size=4))
def test_csv_rows_are_read_once(tmp_path_factory: pytest.TempPathFactory, numbers: list[int], cuts: list[int]) -> None:
    """Only the first line has the column names, and a split may start anywhere."""
    path = tmp_path_factory.getbasetemp() / "rows.csv"
    path.write_text("name,amount\n" + "".join(f'"a, {number}",{number}\n\n' for number in numbers))
    records, rows = read(path, Csv(types={"amount": "float64"}), cuts)
    assert records == rows == [{"name": f"a, {number}", "amount": float(number)} for number in numbers]


def rows_of(text: str) -> list[list[str]] | None:
    """Parse CSV with an independent grammar, skipping blank lines. Return None if it is invalid."""
    rows: list[list[str]] = []
    at, row = 0, []
    while at < len(text) or row:
        found = re.compile('"((?:[^"]|"")*)"(?=[,\r\n]|$)|(?!")[^,\r\n]*').match(text, at)
        if found is None:
            return None
        row.append(found[1].replace('""', '"') if found[0].startswith('"') else found[0])
        end = re.compile(",|\r\n|\r|\n|$").match(text, found.end())
        assert end is not None
        at = end.end()
        if end[0] != ",":
            if row != [""] or found[0]:
                rows.append(row)
            row = []
    return rows


@settings(max_examples=200)
@given(
    st.lists(st.sampled_from(["a", ",", ",", '"', '"b,"', '"\n"', "\r", "\r\n", "\n", "é"]), max_size=20),
    st.lists(st.integers(0, 400), max_size=3),
    st.booleans(),
)
def test_csv_rows_match_reference_grammar(
    tmp_path_factory: pytest.TempPathFactory, parts: list[str], cuts: list[int], multiline: bool
) -> None:
    """An unterminated quote could silently merge two rows, and a quoted newline could split one."""
    path = tmp_path_factory.getbasetemp() / "any.csv"
    text = "a,b\n" + "".join(parts)
    path.write_bytes(text.encode())
    rows = rows_of(text)
    shape = Csv(multiline=multiline)
    if rows is not None and {2} == set(map(len, rows)):
        expected = [dict(zip("ab", row, strict=True)) for row in rows[1:]]
        try:
            assert read(path, shape, [] if multiline else cuts) == (expected, expected)
        except BadInput:
            # A split inside a quoted field must be reported.
            assert not multiline and cuts and re.search('"[^"]*[\r\n][^"]*"', text)
    else:
        with pytest.raises(BadInput):
            read(path, shape, [] if multiline else cuts)


def test_long_quoted_field_is_read(tmp_path: Path) -> None:
    """Python's csv module has its own field size limit, which a job could hit after hours."""
    (tmp_path / "x").write_text('a\n"' + "x" * 200_000 + '"\n')
    records, rows = read(tmp_path / "x", Csv())
    assert records == rows == [{"a": "x" * 200_000}]


def test_short_row_error_reports_position(tmp_path: Path) -> None:
    """A bare `list index out of range` is useless for a gigabyte file."""
    (tmp_path / "x").write_text("1;2\n\n3\n")
    with pytest.raises(BadInput, match="at byte 5: 1 field, expected 2"):
        read(tmp_path / "x", Csv(names=("a", "b"), delimiter=";"))


def test_json_lines_are_parsed_as_values(tmp_path: Path) -> None:
    """A trailing blank line is skipped; invalid JSON is reported with its position."""
    path = tmp_path / "x.jsonl"
    path.write_text('{"a": 1}\n\n{"a": 2}\n')
    assert read(path, JsonLines(), [3, 11]) == ([{"a": 1}, {"a": 2}], [{"a": 1}, {"a": 2}])
    path.write_text('{"a": 1}\n1, 2\n')
    with pytest.raises(BadInput, match="at byte 9"):
        read(path, JsonLines())


def test_undecodable_bytes_in_json_are_replaced_as_in_text(tmp_path: Path) -> None:
    """Otherwise one bad byte would fail a job despite errors=replace, or produce a batch with invalid UTF-8."""
    path = tmp_path / "x.jsonl"
    path.write_bytes(b'{"a": "\xff"}\n \n{"a": "b"}\n')
    assert read(path, JsonLines()) == ([{"a": "\ufffd"}, {"a": "b"}],) * 2


def test_json_lines_output_round_trips(tmp_path: Path) -> None:
    """Otherwise the next job would reject the line as malformed, or read it as two."""
    path = tmp_path / "x.jsonl"
    pairs = [("big", 1 << 70), ("line", "a\r\n\u2028b")]
    path.write_bytes(written(JsonLines(), pairs))
    words = InputPlan(JsonLines(), errors="replace", line_bytes_max=1 << 20)
    files = [InputFile(str(path), path.stat().st_size, path.stat().st_mtime_ns)]
    records = [record for some in record_lists(words, files, [FileRange(0, 0, files[0].bytes)], {}) for record in some]
    assert [(record["key"], record["value"]) for record in records] == pairs


@pytest.mark.parametrize("value", [math.nan, -math.inf, [{"a": math.inf}]])
def test_values_not_representable_in_json_are_rejected(value: Any) -> None:
    """Some readers fail on NaN, and others drop it silently."""
    with pytest.raises(
        BadOutput,
        match=r"\('mean', .*cannot be written as JSON: JSON has no NaN",
    ):
        written(JsonLines(), [("mean", value)])


def test_row_groups_are_read_once(tmp_path: Path) -> None:
    """Splits are planned without reading the file, so a row group must belong to exactly one."""
    path = tmp_path / "x.parquet"
    table = pa.table({"a": list(range(1_000)), "b": [str(n) for n in range(1_000)]})
    pa.parquet.write_table(table, path, row_group_size=100)
    expected = [{"b": str(n)} for n in range(1_000)]
    assert read(path, Parquet(columns=("b",)), [500, 3_000, 3_001, 9_000]) == (expected, expected)
    with pytest.raises(BadInput, match="has no column c"):
        read(path, Parquet(columns=("c",)))


def test_corrupt_row_group_error_reports_position(tmp_path: Path) -> None:
    """A bare `Corrupt snappy compressed data` is useless among a thousand files."""
    path = tmp_path / "x.parquet"
    pa.parquet.write_table(pa.table({"a": [str(n * n) for n in range(1_000)]}), path)
    data = bytearray(path.read_bytes())
    data[100:120] = b"\xff" * 20
    path.write_bytes(data)
    with pytest.raises(BadInput, match=r"x\.parquet: invalid Parquet data at byte 4: "):
        read(path, Parquet())


def written(shape: Any, pairs: Any, *, count: int | None = None) -> bytes:
    file = io.BytesIO()
    writer = shape.open(file, "")
    assert writer.write_pairs(pairs) == (len(pairs) if count is None else count)
    writer.close()
    return file.getvalue()


def test_pairs_are_written_as_rows() -> None:
    """Other programs depend on the output format."""
    pairs = [("a", ("x,y", 1.5)), (("b", 2), None)]
    assert written(Csv(), pairs) == b'a,"x,y",1.5\nb,2,\n'
    assert [json.loads(line) for line in written(JsonLines(), pairs).splitlines()] == [
        {"key": "a", "value": ["x,y", 1.5]}, {"key": ["b", 2], "value": None},
    ]  # fmt: skip
    assert written(Lines(), [("a", None), (b"b", "c\t")]) == b"a\nbc\t\n"
    assert written(FixedLength(3), [(b"a", b"bc"), (b"def", None)]) == b"abcdef"
    table = pa.parquet.read_table(io.BytesIO(written(Parquet(), [("a", 1), ("b", 2)])))
    assert table.to_pylist() == [{"key": "a", "value": 1}, {"key": "b", "value": 2}]
    assert pa.ipc.open_file(written(Arrow(), [])).read_all().num_rows == 0


@pytest.mark.parametrize(("first", "later"), [(1, "12"), ("a", 1), (1, True)])
def test_incompatible_type_in_later_row_group_is_rejected(
    monkeypatch: pytest.MonkeyPatch, first: Any, later: Any
) -> None:
    """Coercing such values would turn strings into numbers."""
    monkeypatch.setattr(table_pairs, "_BATCH_PAIRS", 4_096)
    with pytest.raises(BadOutput, match="a column must have one type"):
        written(Parquet(), [("k", first)] * 4_096 + [("k", later)])


def test_compatible_values_in_later_row_group_are_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """Missing and new fields, ints among floats and an empty list all convert losslessly."""
    monkeypatch.setattr(table_pairs, "_BATCH_PAIRS", 4_096)
    for first, later, read_back in (
        ({"a": 1, "b": 2}, {"a": 1}, {"a": 1, "b": None}),
        ({"a": 1}, {"timedelta_s": 2}, {"a": None, "timedelta_s": 2}),
        (0.5, 1, 1.0),
        (1, 0.5, 0.5),
        ([1], [], []),
    ):
        table = pa.parquet.read_table(io.BytesIO(written(Parquet(), [("k", first)] * 4_096 + [("k", later)])))
        assert table.column("value")[-1].as_py() == read_back


@pytest.mark.parametrize("held", [1, 1 << 25])
def test_column_may_start_with_many_nones(monkeypatch: pytest.MonkeyPatch, held: int) -> None:
    """None sorts first, so a job with that key would fail once it had more pairs than a row group."""
    monkeypatch.setattr(table_pairs, "_BATCH_PAIRS", 4_096)
    monkeypatch.setattr(table_pairs, "_BUFFER_BYTES_MAX", held)
    pairs = [(None, 1)] * 10_000 + [("a", 2)] * 5_000
    for shape, read_all in (
        (Parquet(), pa.parquet.read_table),
        (Arrow(), lambda f: pa.ipc.open_file(f).read_all()),
    ):
        for some in (pairs, pairs[:10_000]):
            table = read_all(io.BytesIO(written(shape, some)))
            assert [tuple(row.values()) for row in table.to_pylist()] == some


@given(st.lists(st.tuples(*[st.text(st.sampled_from('a,"\r\n \x85'), max_size=4)] * 2), max_size=4))
def test_csv_output_round_trips_any_string(pairs: list[tuple[str, str]]) -> None:
    """An unquoted CR would be mistaken for part of the line terminator, or for the end of the row."""
    text = written(Csv(), pairs).decode()
    assert [tuple(row) for row in csv.reader(io.StringIO(text, newline=""), strict=True)] == pairs


@pytest.mark.parametrize("shape", [Text(), Lines(), Csv(), JsonLines(), FixedLength(8), Parquet(), Arrow()])
def test_value_mutated_after_yield_is_written_as_yielded(shape: Any) -> None:
    """Otherwise a function that reuses one dict would write its final state everywhere."""

    def rows(fresh: bool) -> Iterator[tuple[str, Any]]:
        row: dict[str, int] = {}
        for i in range(9):
            if fresh:
                row = {}
            row["i"] = i
            yield "", row

    assert written(shape, rows(fresh=False), count=9) == written(shape, list(rows(fresh=True)))


@pytest.mark.parametrize("first", [[None, None], [1, 2], ["a"], [b"a"]])
def test_columns_infer_same_types_as_pairs(first: list[Any]) -> None:
    """A first batch of only None keys, or only integers, must not fix a type that later values do not fit."""
    for then in (["b"], [2.5], [None], [3]):
        outcomes = []
        for in_columns in (False, True):
            file = io.BytesIO()
            writer = Parquet().open(file, "")
            try:
                for some in (first, then):
                    if in_columns:
                        assert writer.write_columns(pa.array(some), pa.array(some))
                    else:
                        writer.write_pairs(zip(some, some, strict=True))
                writer.close()
                outcomes.append(pa.parquet.read_table(file))
            except BadOutput:
                outcomes.append(BadOutput)
        assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize(
    ("shape", "pair"), [(Lines(), ("a\n", "b")), (FixedLength(3), (b"a", b"b")), (JsonLines(), ("a", object()))]
)
def test_error_names_pair_that_does_not_fit_format(shape: Any, pair: Any) -> None:
    """A record of the wrong length would misalign all later ones."""
    with pytest.raises(BadOutput):
        written(shape, [pair])


texts = st.text(st.sampled_from("ab\t\n\\é"), max_size=3)


@settings(max_examples=50)
@given(
    st.sampled_from([Text(), Lines(), FixedLength(4)]),
    st.lists(st.tuples(texts | st.just("ab"), texts | st.just("cd")), min_size=1, max_size=4),
    st.integers(0, 2),
)
def test_columns_and_pairs_produce_same_bytes(shape: Any, pairs: list[Any], skipped: int) -> None:
    """The fast path must write the same bytes or decline."""
    columns = [pa.array(["zz"] * skipped + list(column)).slice(skipped) for column in zip(*pairs, strict=True)]
    file = io.BytesIO()
    writer = shape.open(file, "")
    if writer.write_columns(*columns):
        assert file.getvalue() == written(shape, pairs)
    else:
        assert file.getvalue() == b""


@pytest.mark.parametrize(
    "make",
    [lambda: FixedLength(0), lambda: FixedLength(5, 6), lambda: Csv(delimiter="ab"), lambda: Csv(columns=("a", "a"))],
)
def test_invalid_format_options_are_rejected(make: Any) -> None:
    """The error is raised at construction, not on a worker."""
    with pytest.raises(SpecError, match=r"= must be .*, not "):
        make()


def test_parquet_times_are_read_as_python_types(tmp_path: Path) -> None:
    """The types must not depend on pandas being installed, and Spark's maximum date must not wrap to 1816."""
    path = tmp_path / "x.parquet"
    last = datetime(9999, 12, 31, 23, 59, 59)
    pa.parquet.write_table(pa.table({"at": [last, None]}), path, use_deprecated_int96_timestamps=True)
    assert read(path, Parquet()) == ([{"at": last}, {"at": None}],) * 2
    zoned = pa.timestamp("ns", "Europe/Paris")
    pa.parquet.write_table(pa.table({"at": pa.array([1_700_000_000_000_001_000], zoned)}), path)
    ((row,), _) = read(path, Parquet())
    assert type(row["at"]) is datetime and row["at"].isoformat() == "2023-11-14T23:13:20.000001+01:00"


@pytest.mark.parametrize("int96", [False, True])
def test_sub_microsecond_times_are_rejected_or_truncated(tmp_path: Path, int96: bool) -> None:
    """Silent truncation would merge two timestamps into one key."""
    path = tmp_path / "x.parquet"
    fine = pa.array([1_700_000_000_000_000_001], pa.timestamp("ns"))
    pa.parquet.write_table(pa.table({"at": fine, "all": [[fine[0]]]}), path, use_deprecated_int96_timestamps=int96)
    with pytest.raises(BadInput, match=r"x\.parquet: column at: "):
        read(path, Parquet())
    moment = datetime(2023, 11, 14, 22, 13, 20)
    assert read(path, Parquet(nanoseconds="drop")) == ([{"at": moment, "all": [moment]}],) * 2


def test_partition_columns_are_added_to_records(tmp_path: Path) -> None:
    """Hive and Spark omit them from the files."""
    folder = tmp_path / "day=2026-12-20" / "shop=a%2Fb" / "till=__HIVE_DEFAULT_PARTITION__"
    folder.mkdir(parents=True)
    kept = {"day": "2026-12-20", "shop": "a/b", "till": None}
    (folder / "x.csv").write_text("a,shop\n1,own\n")
    assert read(folder / "x.csv", Csv()) == ([{**kept, "a": "1", "shop": "own"}],) * 2
    (folder / "x.jsonl").write_text('{"a": 1}\n{"shop": "own"}\n')
    records, rows = read(folder / "x.jsonl", JsonLines())
    assert records == [{**kept, "a": 1}, {**kept, "shop": "own"}]
    assert rows == [{**kept, "a": 1}, {**kept, "shop": "own", "a": None}]
    pa.parquet.write_table(pa.table({"a": [1, 2], "b": [3, 4]}), folder / "x.parquet")
    assert read(folder / "x.parquet", Parquet()) == ([{**kept, "a": 1, "b": 3}, {**kept, "a": 2, "b": 4}],) * 2
    assert read(folder / "x.parquet", Parquet(("a", "day"))) == ([{"a": n, "day": "2026-12-20"} for n in (1, 2)],) * 2
    assert read(folder / "x.parquet", Parquet(("day",))) == ([{"day": "2026-12-20"}] * 2,) * 2


@pytest.mark.parametrize(
    ("shape", "text", "expected"),
    [
        (Csv(), "a\n1\n\n2\n", [{"a": "1"}, {"a": ""}, {"a": "2"}]),
        (Csv(names=("x",), header=True), "a\n1\n", [{"x": "1"}]),
        (Csv(header=False), "1,2\n3,4\n", [{"f0": "1", "f1": "2"}, {"f0": "3", "f1": "4"}]),
        (Csv(), '"a\nb",c\n1,2\n', [{"a\nb": "1", "c": "2"}]),
        (Csv(quote=""), 'a,b\n5" pipe,"x\n', [{"a": '5" pipe', "b": '"x'}]),
        (Csv(escape="\\"), 'a,b\n"say \\"hi\\"",x\\y\n', [{"a": 'say "hi"', "b": "x\\y"}]),
        (Csv(ragged="fill"), "a,b\n1\n1,2,,\n", [{"a": "1", "b": None}, {"a": "1", "b": "2"}]),
        (Csv(encoding="latin-1"), "a\n\u00e9\n", [{"a": "\u00e9"}]),
        (Csv(types={"a": "int64", "b": "float64"}), "a,b\n 7,1e3\n,\n", [{"a": 7, "b": 1e3}, {"a": None, "b": None}]),
        (JsonLines(types={"a": "float64"}), '{"a": 1}\n{"a": [1, 2.5]}\n', [{"a": 1.0}, {"a": [1.0, 2.5]}]),
    ],
)
def test_format_options_control_parsing(tmp_path: Path, shape: Any, text: str, expected: list[Any]) -> None:
    """Covers the CSV dialects of Excel, MySQL and Spark, for both record and batch functions."""
    (tmp_path / "x").write_bytes(text.encode("latin-1" if shape.encoding else "utf-8"))
    records, rows = read(tmp_path / "x", shape)
    assert repr(records) == repr(rows) == repr(expected)


def test_header_longer_than_block_is_read(tmp_path: Path) -> None:
    """Measurement exports can have one column per sensor."""
    names = [f"sensor number {number} of the plant{' at the river' * 10}" for number in range(9_000)]
    (tmp_path / "x").write_text(",".join(names) + "\n" + ",".join(["1"] * len(names)) + "\n")
    records, _ = read(tmp_path / "x", Csv(), [1_400_000])
    assert records == [dict.fromkeys(names, "1")]


def test_invalid_number_error_reports_position(tmp_path: Path) -> None:
    """Arrow's own error names the column, but neither the row nor the file."""
    (tmp_path / "x").write_text("a,b\n1,2\n3,\u0436\n")
    with pytest.raises(BadInput, match=r"x, line 3 at byte 8: column b: 'ж' is not a valid int64"):
        read(tmp_path / "x", Csv(types={"b": "int64"}))
