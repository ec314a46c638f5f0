"""Formats in and out: each record once whatever the pieces, and columns written as the pairs they are."""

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

from jobrunner import Csv, JsonLines, Parquet, Records, SpecError
from jobrunner.errors import BadInput
from jobrunner.formats import table_writers
from jobrunner.formats.input_formats import open_batches, open_records
from jobrunner.formats.output_formats import open_writer
from jobrunner.formats.text import BadOutput
from jobrunner.spec import formats
from jobrunner.spec.plan_values import InputFile, InputPlan, OutputPlan, Piece


def read(path: Path, shape: Any, cuts: list[int] | None = None) -> tuple[list[Any], list[Any]]:
    """Records one by one, and rows of batches, of pieces that cover the file."""
    found = path.stat()
    files = [InputFile(str(path), found.st_size, found.st_mtime_ns)]
    borders = sorted({0, found.st_size, *(cut % (found.st_size + 1) for cut in cuts or [])})
    pieces = [Piece(0, start, end - start) for start, end in itertools.pairwise(borders)]
    words = InputPlan(shape, "replace", 1 << 22)
    records = [record for some in open_records(words, files, pieces, {}) for record in some]
    rows = [row for batch in open_batches(words, files, pieces, {}).batches() for row in batch.to_pylist()]
    return records, rows


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 40), st.lists(st.integers(0, 400), max_size=4))
def test_fixed_records_are_read_once(tmp_path_factory: pytest.TempPathFactory, count: int, cuts: list[int]) -> None:
    """A record across a border would be lost, doubled or cut in two."""
    path = tmp_path_factory.getbasetemp() / "records"
    data = [b"%07d" % number for number in range(count)]
    path.write_bytes(b"".join(data))
    records, rows = read(path, Records(7), cuts)
    assert records == data and [row["record"] for row in rows] == data
    pairs, rows = read(path, Records(7, 3), cuts)
    assert pairs == [(record[:3], record[3:]) for record in data]
    assert [(row["key"], row["value"]) for row in rows] == pairs


def test_a_file_that_is_no_whole_number_of_records_is_refused(tmp_path: Path) -> None:
    """A torn file would shift every record behind the tear."""
    (tmp_path / "x").write_bytes(b"1234567")
    with pytest.raises(BadInput, match="not a multiple of the record length 5"):
        read(tmp_path / "x", Records(5))


@settings(max_examples=30, deadline=None)
@given(st.lists(st.integers(0, 99), max_size=12), st.lists(st.integers(0, 400), max_size=4))
def test_rows_of_csv_are_read_once(
    tmp_path_factory: pytest.TempPathFactory, numbers: list[int], cuts: list[int]
) -> None:
    """The names are in the first line only, and a piece may begin anywhere."""
    path = tmp_path_factory.getbasetemp() / "rows.csv"
    path.write_text("name,amount\n" + "".join(f'"a, {number}",{number}\n\n' for number in numbers))
    records, rows = read(path, Csv(types={"amount": "float64"}), cuts)
    assert records == rows == [{"name": f"a, {number}", "amount": float(number)} for number in numbers]


def rows_of(text: str) -> list[list[str]] | None:
    """Rows of CSV by a grammar of our own, blank lines left out; None if it is none."""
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


@settings(max_examples=200, deadline=None)
@given(
    st.lists(st.sampled_from(["a", ",", ",", '"', '"b,"', '"\n"', "\r", "\r\n", "\n", "é"]), max_size=20),
    st.lists(st.integers(0, 400), max_size=3),
    st.booleans(),
)
def test_rows_of_csv_are_those_of_its_grammar(
    tmp_path_factory: pytest.TempPathFactory, parts: list[str], cuts: list[int], multiline: bool
) -> None:
    """A quote left open would make one row of two, a line end in quotes two of one: wrong records, and no error."""
    path = tmp_path_factory.getbasetemp() / "any.csv"
    text = "a,b\n" + "".join(parts)
    path.write_bytes(text.encode())
    rows = rows_of(text)
    shape = Csv(multiline=multiline)
    if rows is not None and {2} == set(map(len, rows)):
        expected = [dict(zip("ab", row, strict=True)) for row in rows[1:]]
        try:
            assert read(path, shape, [] if multiline else cuts) == (expected, expected)
        except BadInput:  # A file must not be cut inside of quotes, and whoever does so says it.
            assert not multiline and cuts and re.search('"[^"]*[\r\n][^"]*"', text)
    else:
        with pytest.raises(BadInput):
            read(path, shape, [] if multiline else cuts)


def test_a_quoted_field_may_be_long(tmp_path: Path) -> None:
    """Python's reader has a limit of its own, which a file would meet after hours."""
    (tmp_path / "x").write_text('a\n"' + "x" * 200_000 + '"\n')
    records, rows = read(tmp_path / "x", Csv())
    assert records == rows == [{"a": "x" * 200_000}]


def test_a_row_with_too_few_fields_is_placed(tmp_path: Path) -> None:
    """`list index out of range` in a file of a gigabyte helps nobody."""
    (tmp_path / "x").write_text("1;2\n\n3\n")
    with pytest.raises(BadInput, match="the line at byte 5: 1 fields, expected 2"):
        read(tmp_path / "x", Csv(columns=("a", "b"), delimiter=";"))


def test_json_lines_are_values(tmp_path: Path) -> None:
    """A blank line at the end is common; one that is no JSON is placed."""
    path = tmp_path / "x.jsonl"
    path.write_text('{"a": 1}\n\n{"a": 2}\n')
    assert read(path, JsonLines(), [3, 11]) == ([{"a": 1}, {"a": 2}], [{"a": 1}, {"a": 2}])
    path.write_text('{"a": 1}\n1, 2\n')
    with pytest.raises(BadInput, match="the line at byte 9"):
        read(path, JsonLines())


def test_undecodable_bytes_in_json_are_replaced_as_in_text(tmp_path: Path) -> None:
    """One bad byte would fail a job that was told to replace it, or give a batch that is no text."""
    path = tmp_path / "x.jsonl"
    path.write_bytes(b'{"a": "\xff"}\n \n{"a": "b"}\n')
    assert read(path, JsonLines()) == ([{"a": "\ufffd"}, {"a": "b"}],) * 2


def test_json_lines_that_a_job_wrote_are_read_by_the_next(tmp_path: Path) -> None:
    """The next job would call its line malformed, or see two."""
    path = tmp_path / "x.jsonl"
    pairs = [("big", 1 << 70), ("line", "a\r\n\u2028b")]
    path.write_bytes(written(JsonLines(), pairs))
    words = InputPlan(JsonLines(), "replace", 1 << 20)
    files = [InputFile(str(path), path.stat().st_size, path.stat().st_mtime_ns)]
    records = [record for some in open_records(words, files, [Piece(0, 0, files[0].bytes)], {}) for record in some]
    assert [(record["key"], record["value"]) for record in records] == pairs


@pytest.mark.parametrize("value", [math.nan, -math.inf, [{"a": math.inf}], "\udcff"])
def test_what_json_has_no_text_for_is_refused(value: Any) -> None:
    """Of NaN and half a character some readers make a failure, others nothing at all, and do not say so."""
    with pytest.raises(
        BadOutput,
        match=r"\('mean', .*cannot be written as JSON: (JSON has no NaN|it contains undecodable .*input\.encoding)",
    ):
        written(JsonLines(), [("mean", value)])


def test_row_groups_are_read_once(tmp_path: Path) -> None:
    """Pieces are cut without a look into the file: a row group in two of them would be counted twice."""
    path = tmp_path / "x.parquet"
    table = pa.table({"a": list(range(1_000)), "b": [str(n) for n in range(1_000)]})
    pa.parquet.write_table(table, path, row_group_size=100)
    expected = [{"b": str(n)} for n in range(1_000)]
    assert read(path, Parquet(columns=("b",)), [500, 3_000, 3_001, 9_000]) == (expected, expected)
    with pytest.raises(BadInput, match="has no column c"):
        read(path, Parquet(columns=("c",)))


def test_a_damaged_row_group_is_placed(tmp_path: Path) -> None:
    """`Corrupt snappy compressed data` in one of a thousand files helps nobody."""
    path = tmp_path / "x.parquet"
    pa.parquet.write_table(pa.table({"a": [str(n * n) for n in range(1_000)]}), path)
    data = bytearray(path.read_bytes())
    data[100:120] = b"\xff" * 20
    path.write_bytes(data)
    with pytest.raises(BadInput, match=r"x\.parquet: invalid Parquet data at byte 4: "):
        read(path, Parquet())


def written(shape: Any, pairs: Any, *, count: int | None = None) -> bytes:
    file = io.BytesIO()
    writer = open_writer(OutputPlan("/o", "error", shape, ""), file)
    writer.write_pairs(pairs)
    writer.close()
    assert writer.records == (len(pairs) if count is None else count)
    return file.getvalue()


def test_pairs_become_rows() -> None:
    """What other programs read is a contract."""
    pairs = [("a", ("x,y", 1.5)), (("b", 2), None)]
    assert written(Csv(), pairs) == b'a,"x,y",1.5\nb,2,\n'
    assert [json.loads(line) for line in written(JsonLines(), pairs).splitlines()] == [
        {"key": "a", "value": ["x,y", 1.5]}, {"key": ["b", 2], "value": None},
    ]  # fmt: skip
    assert written(formats.Lines(), [("a", None), (b"b", "c\t")]) == b"a\nbc\t\n"
    assert written(Records(3), [(b"a", b"bc"), (b"def", None)]) == b"abcdef"
    table = pa.parquet.read_table(io.BytesIO(written(Parquet(), [("a", 1), ("b", 2)])))
    assert table.to_pylist() == [{"key": "a", "value": 1}, {"key": "b", "value": 2}]
    assert pa.ipc.open_file(written(formats.Arrow(), [])).read_all().num_rows == 0


@pytest.mark.parametrize(("first", "later"), [(1, "12"), ("a", 1), (1, True), (1, 0.5), ({"a": 1}, {"a": 1, "b": 2})])
def test_values_of_another_type_are_refused_however_late_they_come(
    monkeypatch: pytest.MonkeyPatch, first: Any, later: Any
) -> None:
    """Behind the first row group they would be made to fit: text read as a number, a dict without its new field."""
    monkeypatch.setattr(table_writers, "_ROWS", 4_096)
    with pytest.raises(BadOutput, match="a column must have one type"):
        written(Parquet(), [("k", first)] * 4_096 + [("k", later)])


def test_values_that_fit_are_written_however_late_they_come(monkeypatch: pytest.MonkeyPatch) -> None:
    """A field that is missing, an int among floats and an empty list lose nothing."""
    monkeypatch.setattr(table_writers, "_ROWS", 4_096)
    for first, later, read_back in (({"a": 1, "b": 2}, {"a": 1}, {"a": 1, "b": None}), (0.5, 1, 1.0), ([1], [], [])):
        table = pa.parquet.read_table(io.BytesIO(written(Parquet(), [("k", first)] * 4_096 + [("k", later)])))
        assert table.column("value")[-1].as_py() == read_back


@pytest.mark.parametrize("held", [1, 1 << 25])
def test_a_column_may_begin_with_many_nones(monkeypatch: pytest.MonkeyPatch, held: int) -> None:
    """None sorts first: a job with that key would fail as soon as it had more pairs than a row group."""
    monkeypatch.setattr(table_writers, "_ROWS", 4_096)
    monkeypatch.setattr(table_writers, "_HELD_BYTES", held)
    pairs = [(None, 1)] * 10_000 + [("a", 2)] * 5_000
    if held == 1:  # No more than this is kept in memory for it.
        with pytest.raises(BadOutput, match="string, int64 after pairs of types null, int64"):
            written(Parquet(), pairs)
        return
    for shape, read_all in (
        (Parquet(), pa.parquet.read_table),
        (formats.Arrow(), lambda f: pa.ipc.open_file(f).read_all()),
    ):
        for some in (pairs, pairs[:10_000]):
            table = read_all(io.BytesIO(written(shape, some)))
            assert [tuple(row.values()) for row in table.to_pylist()] == some


@given(st.lists(st.tuples(*[st.text(st.sampled_from('a,"\r\n \x85'), max_size=4)] * 2), max_size=4))
def test_any_text_in_csv_is_read_as_it_was(pairs: list[tuple[str, str]]) -> None:
    """A CR at the end of a row would be taken for a part of its line end, one inside for a row's end."""
    text = written(Csv(), pairs).decode()
    assert [tuple(row) for row in csv.reader(io.StringIO(text, newline=""), strict=True)] == pairs


@pytest.mark.parametrize(
    "shape", [formats.Text(), formats.Lines(), Csv(), JsonLines(), Records(8), Parquet(), formats.Arrow()]
)
def test_a_value_that_changes_after_it_was_yielded_is_written_as_it_was(shape: Any) -> None:
    """A function that fills one dict again and again would write its last state everywhere."""

    def rows(fresh: bool) -> Iterator[tuple[str, Any]]:
        row: dict[str, int] = {}
        for i in range(9):
            if fresh:
                row = {}
            row["i"] = i
            yield "", row

    assert written(shape, rows(fresh=False), count=9) == written(shape, list(rows(fresh=True)))


@pytest.mark.parametrize("first", [[None, None], [1, 2], ["a"], [b"a"]])
def test_columns_decide_types_as_pairs_do(first: list[Any]) -> None:
    """Keys that are None come first: a batch of nothing else would leave no type for those that follow, and a batch of
    whole numbers none for 2.5."""
    for then in (["b"], [2.5], [None], [3]):
        outcomes = []
        for in_columns in (False, True):
            file = io.BytesIO()
            writer = open_writer(OutputPlan("/o", "error", Parquet(), ""), file)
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
    ("shape", "pair"), [(formats.Lines(), ("a\n", "b")), (Records(3), (b"a", b"b")), (JsonLines(), ("a", object()))]
)
def test_a_pair_that_does_not_fit_is_named(shape: Any, pair: Any) -> None:
    """A record of another length would shift all that follow."""
    with pytest.raises(BadOutput):
        written(shape, [pair])


texts = st.text(st.sampled_from("ab\t\n\\é"), max_size=3)


@settings(max_examples=50, deadline=None)
@given(
    st.sampled_from([formats.Text(), formats.Lines(), Records(4)]),
    st.lists(st.tuples(texts | st.just("ab"), texts | st.just("cd")), min_size=1, max_size=4),
    st.integers(0, 2),
)
def test_columns_are_written_as_their_pairs(shape: Any, pairs: list[Any], skipped: int) -> None:
    """The quick way must give the same bytes, or say that it cannot."""
    columns = [pa.array(["zz"] * skipped + list(column)).slice(skipped) for column in zip(*pairs, strict=True)]
    file = io.BytesIO()
    writer = open_writer(OutputPlan("/o", "error", shape, ""), file)
    if writer.write_columns(*columns):
        assert file.getvalue() == written(shape, pairs)
    else:
        assert file.getvalue() == b""


@pytest.mark.parametrize(
    "make", [lambda: Records(0), lambda: Records(5, 6), lambda: Csv(delimiter="ab"), lambda: Csv(columns=("a", "a"))]
)
def test_a_format_that_cannot_be_is_refused(make: Any) -> None:
    """Where it is written, not on a worker."""
    with pytest.raises(SpecError, match="found"):
        make()


def test_times_in_parquet_are_read_as_far_as_python_has_them(tmp_path: Path) -> None:
    """With pandas installed they would be of another type, and Spark's last day of all days a day in 1816."""
    path = tmp_path / "x.parquet"
    last = datetime(9999, 12, 31, 23, 59, 59)
    pa.parquet.write_table(pa.table({"at": [last, None]}), path, use_deprecated_int96_timestamps=True)
    assert read(path, Parquet()) == ([{"at": last}, {"at": None}],) * 2
    zoned = pa.timestamp("ns", "Europe/Paris")
    pa.parquet.write_table(pa.table({"at": pa.array([1_700_000_000_000_001_000], zoned)}), path)
    ((row,), _) = read(path, Parquet())
    assert type(row["at"]) is datetime and row["at"].isoformat() == "2023-11-14T23:13:20.000001+01:00"


@pytest.mark.parametrize("int96", [False, True])
def test_times_between_two_microseconds_are_refused_or_dropped(tmp_path: Path, int96: bool) -> None:
    """Cut without a word, two moments would be one key."""
    path = tmp_path / "x.parquet"
    fine = pa.array([1_700_000_000_000_000_001], pa.timestamp("ns"))
    pa.parquet.write_table(pa.table({"at": fine, "all": [[fine[0]]]}), path, use_deprecated_int96_timestamps=int96)
    with pytest.raises(BadInput, match=r"x\.parquet: column at: "):
        read(path, Parquet())
    moment = datetime(2023, 11, 14, 22, 13, 20)
    assert read(path, Parquet(nanoseconds="drop")) == ([{"at": moment, "all": [moment]}],) * 2


def test_columns_that_are_kept_in_directory_names_are_columns(tmp_path: Path) -> None:
    """Hive and Spark take them out of the files: a day would be missing in each record."""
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
        (Csv(columns=("x",), header=True), "a\n1\n", [{"x": "1"}]),
        (Csv(header=False), "1,2\n3,4\n", [{"f0": "1", "f1": "2"}, {"f0": "3", "f1": "4"}]),
        (Csv(), '"a\nb",c\n1,2\n', [{"a\nb": "1", "c": "2"}]),
        (Csv(quote=""), 'a,b\n5" pipe,"x\n', [{"a": '5" pipe', "b": '"x'}]),
        (Csv(escape="\\"), 'a,b\n"say \\"hi\\"",x\\,y\n', [{"a": 'say "hi"', "b": "x,y"}]),
        (Csv(ragged="fill"), "a,b\n1\n1,2,,\n", [{"a": "1", "b": None}, {"a": "1", "b": "2"}]),
        (Csv(encoding="latin-1"), "a\n\u00e9\n", [{"a": "\u00e9"}]),
        (Csv(types={"a": "int64", "b": "float64"}), "a,b\n 7,1e3\n,\n", [{"a": 7, "b": 1e3}, {"a": None, "b": None}]),
        (JsonLines(types={"a": "float64"}), '{"a": 1}\n{"a": [1, 2.5]}\n', [{"a": 1.0}, {"a": [1.0, 2.5]}]),
    ],
)
def test_what_a_format_says_is_what_is_read(tmp_path: Path, shape: Any, text: str, expected: list[Any]) -> None:
    """As Excel, MySQL and Spark write CSV; both kinds of functions get the same."""
    (tmp_path / "x").write_bytes(text.encode("latin-1" if shape.encoding else "utf-8"))
    records, rows = read(tmp_path / "x", shape)
    assert repr(records) == repr(rows) == repr(expected)


def test_a_header_may_be_as_wide_as_it_likes(tmp_path: Path) -> None:
    """Exports of measurements have a column a sensor: the names behind the first block were lost."""
    names = [f"sensor number {number} of the plant{' at the river' * 10}" for number in range(9_000)]
    (tmp_path / "x").write_text(",".join(names) + "\n" + ",".join(["1"] * len(names)) + "\n")
    records, _ = read(tmp_path / "x", Csv(), [1_400_000])
    assert records == [dict.fromkeys(names, "1")]


def test_a_number_that_is_none_is_placed(tmp_path: Path) -> None:
    """Arrow names a column, and neither the row nor the file."""
    (tmp_path / "x").write_text("a,b\n1,2\n3,\u0436\n")
    with pytest.raises(BadInput, match=r"x: the line at byte 8: column b: 'ж' is not a valid int64"):
        read(tmp_path / "x", Csv(types={"b": "int64"}))
