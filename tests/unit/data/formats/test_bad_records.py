"""Every reader skips exactly the bad records, under any split, and reports their file, offset and line."""

import itertools
import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner import Csv, JsonLines, Parquet, Text
from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.readers import open_file_range
from jobrunner.support.errors import BadInput, NonRetryableError
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan
from tests.support.formats.format_io import record_batches

CSV = b'id,name\n1,a\n2\n3,"b\nc"\n4,d,e\n\n5,f\n'


def flushed(bad: BadRecords) -> list[dict[str, Any]]:
    rows: list[dict[str, str]] = []
    bad.store = rows.extend
    bad.flush()
    return [json.loads(row["json"]) for row in rows]


def read(
    path: Path,
    shape: InputFormat,
    cuts: tuple[int, ...] = (),
    *,
    most: int = 1_000,
    plain: bool = True,
    errors: Any = "strict",
) -> tuple[list[Any], list[dict[str, Any]]]:
    """Return the records and the kept bad records, asserting that both readers agree.

    `plain`: positions are byte offsets in the file itself.
    """
    found = path.stat()
    files = [InputFile(str(path), found.st_size, found.st_mtime_ns)]
    ends = sorted({0, found.st_size, *cuts})
    ranges = [FileRange(0, start, end - start) for start, end in itertools.pairwise(ends)]
    words = InputPlan(shape, errors=errors, line_bytes_max=1 << 20, bad_records="keep", bad_records_max=most)

    bad, bad_of_batches, placed = BadRecords(words), BadRecords(words), []
    records = []
    data = path.read_bytes()
    for file_range in ranges:
        reader = open_file_range(words, files, file_range, {}, bad.unread)
        for some in reader:
            records += some
            placed += [reader.position(number) for number in range(len(some))]

    rows = [
        row
        for file_range in ranges
        for some in record_batches(words, files, [file_range], {}, bad_of_batches.unread)
        for row in some.to_pylist()
    ]
    assert rows == ([{"line": line} for line in records] if isinstance(shape, Text) else records)
    kept = flushed(bad)
    assert kept == flushed(bad_of_batches)

    for record, place in zip(records, placed, strict=True) if plain else ():
        assert place is not None
        value = record if isinstance(record, str) else str(next(iter(record.values())))
        assert value.encode() in data[place.offset : place.offset + len(value) + 20], (record, place)
    return records, kept


def test_rows_with_wrong_field_count_are_skipped(tmp_path: Path) -> None:
    """One truncated row must not fail a long job."""
    path = tmp_path / "in.csv"
    path.write_bytes(CSV)
    records, bad = read(path, Csv())
    assert [row["id"] for row in records] == ["1", "3", "5"]
    assert [(one["byte"], one["line"], one["record"]) for one in bad] == [(12, 3, "2"), (22, 6, "4,d,e")]
    assert bad[0]["file"] == str(path) and bad[0]["reason"] == "1 field, expected 2"


def test_invalid_json_lines_are_skipped(tmp_path: Path) -> None:
    """A killed writer can leave a partial line."""
    path = tmp_path / "in.jsonl"
    path.write_bytes(b'{"a": 1}\n{"a": \n\n{"a": 2}\n{"a": "\xff"}')
    records, bad = read(path, JsonLines())
    assert records == [{"a": 1}, {"a": 2}]
    assert [(one["line"], one["record"]) for one in bad] == [(2, '{"a": '), (5, '{"a": "\\xff"}')]


def test_undecodable_lines_are_skipped_in_strict_mode(tmp_path: Path) -> None:
    """Without a skip policy, `strict` fails the job."""
    path = tmp_path / "in.txt"
    path.write_bytes(b"a\nb\xff\nc\n")
    records, bad = read(path, Text())
    assert records == ["a", "c"] and [one["line"] for one in bad] == [2]


def test_values_of_wrong_type_are_skipped(tmp_path: Path) -> None:
    """For example, n/a in a numeric column."""
    path = tmp_path / "in.csv"
    path.write_bytes(b"id,n\na,1\nb,n/a\nc,3\n")
    records, bad = read(path, Csv(types={"n": "int64"}))
    assert records == [{"id": "a", "n": 1}, {"id": "c", "n": 3}]
    assert bad[0]["reason"] == "column n: 'n/a' is not a valid int64"


def test_undecodable_bytes_in_numeric_column_are_skipped(tmp_path: Path) -> None:
    """Locating the bad row must not itself fail the job."""
    path = tmp_path / "in.csv"
    path.write_bytes(b"id,n\na,1\nb,\xff\nc,\n")
    records, bad = read(path, Csv(types={"n": "int64"}), errors="surrogateescape")
    assert records == [{"id": "a", "n": 1}, {"id": "c", "n": None}]
    assert bad[0]["reason"] == "column n: '\\udcff' is not a valid int64"


def test_row_with_stray_quote_is_skipped(tmp_path: Path) -> None:
    """Python's `csv` rejects such a row."""
    path = tmp_path / "in.csv"
    path.write_bytes(b'id,name\n1,"a"b\n2,"b"\n')
    records, bad = read(path, Csv())
    assert [row["id"] for row in records] == ["2"] and bad[0]["line"] == 2


@pytest.mark.parametrize(
    "data",
    [
        # The multiline field could be part of row 1.
        b'id,name\n1,"a"b\n2,"c\nd"\n',
        b'id,name\n1,"a\n2,b\n3,c\n',
    ],
)
def test_row_with_unknown_end_is_never_skipped(tmp_path: Path, data: bytes) -> None:
    """The following rows could be misparsed."""
    path = tmp_path / "in.csv"
    path.write_bytes(data)
    with pytest.raises(BadInput):
        read(path, Csv())


def test_exceeding_bad_record_limit_fails(tmp_path: Path) -> None:
    """A file in the wrong format has only bad records, and would otherwise silently produce empty output."""
    path = tmp_path / "in.jsonl"
    path.write_bytes(b"no json\n" * 3)
    assert len(read(path, JsonLines(), most=3)[1]) == 3
    with pytest.raises(
        NonRetryableError,
        match=r"more than input.bad_records_max = 2 bad records; the last one is the record at .*, byte 16",
    ):
        read(path, JsonLines(), most=2)


@given(st.lists(st.sampled_from(["1,a", "2,é", '3,"x,y"', "4", "5,a,b", "", '"6",z']), max_size=30), st.data())
@settings(max_examples=75)
def test_skipping_is_independent_of_splits(
    tmp_path_factory: pytest.TempPathFactory, lines: list[str], data: st.DataObject
) -> None:
    """Records next to a skipped one must be neither lost nor duplicated."""
    path = tmp_path_factory.mktemp("cuts") / "in.csv"
    text = "id,name\n" + "".join(f"{line}\n" for line in lines)
    path.write_text(text)
    size = len(text.encode())
    cuts = tuple(data.draw(st.lists(st.integers(0, size), max_size=4)))
    records, bad = read(path, Csv(), cuts)
    expected = [(number, line) for number, line in enumerate(lines, 2) if line in ("4", "5,a,b")]
    assert [(one["line"], one["record"]) for one in bad] == expected
    assert len(records) == sum(line not in ("4", "5,a,b", "") for line in lines)


def test_non_json_record_is_kept_as_repr() -> None:
    """A map function's record can be any object."""
    bad = BadRecords(InputPlan(Parquet(), errors="strict", line_bytes_max=0))
    for number, record in enumerate([{"a": "\udcff"}, "\udcff", {"a": 1 << 70, "b": {1, 2}}]):
        bad.failed(ErrorPolicy("keep"), RecordPosition("a.parquet", number), record, "ValueError: no")
    records = [row["record"] for row in flushed(bad)]
    assert records[0] == {"a": "\\udcff"} and records[1] == "\\udcff" and "1180591620717411303424" in str(records[2])


def test_truncated_record_is_flagged(tmp_path: Path) -> None:
    """A prefix must not be mistaken for the whole record."""
    path = tmp_path / "in.jsonl"
    path.write_bytes(b'{"a": 1}\n{"a": "' + b"x" * 70_000 + b"\n{\n")
    cut, whole = read(path, JsonLines())[1]
    assert cut["is_cut"] and cut["record"].startswith('{"a": "xxx') and len(cut["record"]) == 65_536
    assert whole["record"] == "{" and "is_cut" not in whole


def test_kept_record_is_decoded_with_file_encoding(tmp_path: Path) -> None:
    path = tmp_path / "in.csv"
    path.write_bytes("id,n\nGr\u00f6\u00dfe\n".encode("latin-1"))
    assert read(path, Csv(encoding="latin-1"))[1][0]["record"] == "Gr\u00f6\u00dfe"


def test_line_numbers_continue_across_blocks(tmp_path: Path) -> None:
    """Lines are counted from the start of the file, a megabyte at a time."""
    path = tmp_path / "in.txt"
    path.write_bytes(b"x" * 99 + b"\n" * 30_001 + (b"y" * 99 + b"\n") * 30_000)
    bad = BadRecords(InputPlan(Text(), errors="strict", line_bytes_max=0))
    for line in (30_000, 50_000):
        bad.failed(ErrorPolicy("keep"), RecordPosition(str(path), 100 + 30_000 + (line - 30_000) * 100), "", "no")
    assert [row["line"] for row in flushed(bad)] == [30_002, 50_002]


@pytest.mark.parametrize("header", [b'id,"na"me', b"id,gr\xf6\xdfe"])
def test_bad_header_is_never_skipped(tmp_path: Path, header: bytes) -> None:
    """Otherwise the first data row would become the header and be lost."""
    path = tmp_path / "in.csv"
    path.write_bytes(header + b"\n1,a\n2,b\n")
    with pytest.raises(BadInput, match="byte"):
        read(path, Csv())


def test_escaped_newline_does_not_end_row(tmp_path: Path) -> None:
    """Splitting at every line around a row with a stray quote would lose one row and duplicate another."""
    path = tmp_path / "in.csv"
    for text in (b'2,"c\\\nd"', b'2,"c\\"\nd"'):
        path.write_bytes(b'id,n\n1,"a"b\n' + text + b"\n3,e\n4,f\n")
        with pytest.raises(BadInput, match="invalid CSV row"):
            read(path, Csv(escape="\\"))
    path.write_bytes(b'id,n\n1,"a"b\n2,"c\\"d"\n3,"e\\\\"\n4,f\n')
    records, bad = read(path, Csv(escape="\\"), plain=False)
    assert [row["n"] for row in records] == ['c"d', "e\\", "f"] and [one["line"] for one in bad] == [2]


@pytest.mark.parametrize("length", range(508, 516))
def test_crlf_across_block_boundary_counts_once(tmp_path: Path, length: int) -> None:
    """The first block ends after 512 bytes, possibly between CR and LF."""
    path = tmp_path / "in.csv"
    path.write_bytes(b"a,b\r\n".ljust(length, b"x") + b",\r\n\r\r\n2\r\n")
    assert read(path, Csv())[1][0]["line"] == 5


@pytest.mark.parametrize("encoding", ["utf-16", "utf-32", "utf-8-sig"])
def test_line_numbers_are_correct_in_every_encoding(tmp_path: Path, encoding: str) -> None:
    """Covers files that are transcoded while they are read."""
    path = tmp_path / "in.csv"
    path.write_bytes("id,n\n1,\u00e4\n2\n3,b\n4\n".encode(encoding))
    assert [one["line"] for one in read(path, Csv(), plain=False)[1]] == [3, 5]


def test_non_utf8_file_name_is_escaped(tmp_path: Path) -> None:
    """JSON cannot represent such a name, which must not fail the job."""
    path = tmp_path / "caf\udce9.csv"
    path.write_bytes(CSV)
    assert [one["file"] for one in read(path, Csv())[1]] == [f"{tmp_path}/caf\\udce9.csv"] * 2
