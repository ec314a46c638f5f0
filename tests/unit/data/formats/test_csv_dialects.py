"""Escapes, stray quotes, lines before the header, and headers with blank or equal cells."""

import gzip
import re
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.support.errors import BadInput
from tests.support.formats.format_io import read_file

DATABASE_TEXT: dict[str, Any] = {"delimiter": "\t", "quote": "", "escape": "\\"}
PAIRS = st.lists(st.lists(st.none() | st.text('\\\n\r\t",Nn0\0é', max_size=4), min_size=2, max_size=2), max_size=6)


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def rows_in(text: str, format: jr.Csv, **options: Any) -> list[Any]:
    """Return the rows on which the readers of dicts and of batches agree."""
    path = Path("a.csv")
    path.write_bytes(text.encode())
    rows = read_file(format, path, **options)
    batches = read_file(format, path, batches=True, **options)
    assert [row for batch in batches for row in batch.to_pylist()] == rows
    return rows


def as_mariadb(value: str | None) -> str:
    return "\\N" if value is None else re.sub(r"[\\\t\n]", r"\\\g<0>", value).replace("\0", "\\0")


def as_spark(value: str | None) -> str:
    if value and re.search('[",\r\n]', value):
        return '"' + re.sub(r'[\\"]', r"\\\g<0>", value) + '"'
    return value or ""


@settings(max_examples=100)
@given(PAIRS, st.integers(1, 20), st.booleans())
def test_escaped_fields_are_read_or_the_split_is_refused(
    pairs: list[list[Any]], split_bytes: int, is_spark: bool
) -> None:
    if is_spark:
        pairs = [[value or "" for value in pair] for pair in pairs]
        text = "".join(",".join(map(as_spark, pair)) + "\n" for pair in pairs)
        format = jr.Csv(escape="\\")
    else:
        text = "".join("\t".join(map(as_mariadb, pair)) + "\n" for pair in pairs)
        format = jr.Csv(null_values=["\\N"], **DATABASE_TEXT)
    text = f"a{format.delimiter or ','}b\n{text}"
    expected = [{"a": a, "b": b} for a, b in pairs]

    assert rows_in(text, format) == expected
    try:
        assert rows_in(text, format, split_bytes=split_bytes) == expected
    except BadInput:
        assert format.open_source().quotes_newlines([stat_input("a.csv")])


def test_sample_of_escaped_line_breaks_lets_tasks_share_a_file() -> None:
    rows = [{"id": number, "note": "x" * 200 + "\n1\t" * 5} for number in range(6_000)]
    Path("a.tsv").write_text("".join(f"{row['id']}\t{as_mariadb(row['note'])}\n" for row in rows))
    exported = jr.read_csv("a.tsv", names=["id", "note"], **DATABASE_TEXT)
    assert exported.sort("id").collect(inline=True, mappers=5) == rows


@pytest.mark.parametrize(
    ("line", "options"), [('"C:\\new"', {"escape": "\\"}), ("\\x41", DATABASE_TEXT), ("a\\Nb", DATABASE_TEXT)]
)
def test_unknown_escape_is_a_bad_record(line: str, options: dict[str, Any]) -> None:
    Path("a.csv").write_text(f"a\n1\n{line}\n2\n")
    with pytest.raises(BadInput, match=r"byte 4.*unknown escape"):
        read_file(jr.Csv(**options), Path("a.csv"))
    assert jr.read_csv("a.csv", on_error="skip", **options).collect(inline=True) == [{"a": 1}, {"a": 2}]


@pytest.mark.parametrize("split_bytes", [1_000, 8])
@pytest.mark.parametrize("batches", [True, False])
@pytest.mark.parametrize("line_end", ["\n", "\r"])
def test_quoted_line_break_in_tsv_needs_an_option(line_end: str, batches: bool, split_bytes: int) -> None:
    path = Path("a.tsv")
    path.write_bytes(line_end.join(["id\ttitle", '1\t"Heroes', "2\tLow", '3\t12"', ""]).encode())
    with pytest.raises(BadInput, match=r'quote="".*multiline=True'):
        read_file(jr.Csv(), path, batches=batches, split_bytes=split_bytes, skip_record=lambda *_: None)
    assert len(read_file(jr.Csv(quote=""), path)) == 3
    assert len(read_file(jr.Csv(multiline=True), path)) == 1


def test_own_tsv_may_have_quoted_line_breaks() -> None:
    rows = [{"note": "call\nback", "day": 1}]
    jr.from_items(rows).write("out", jr.Csv(delimiter="\t", partition_by=["day"]), inline=True)
    assert jr.read_csv("out/day=1", delimiter="\t").collect(inline=True) == rows

    Path("out/other.tsv").write_text('note\n"call\nback"\n')
    with pytest.raises(BadInput, match="multiline=True"):
        read_file(jr.Csv(), Path("out/other.tsv"))


@pytest.mark.parametrize("preamble", ['Report "Q1\nof, a, shop\n', "\ufeff\r\ntitle\r\n\r\n", "one\rtwo\r"])
def test_skipped_lines_may_span_splits(preamble: str) -> None:
    text = f"{preamble}a,b\n1,2\n3,4\n"
    expected = [{"a": "1", "b": "2"}, {"a": "3", "b": "4"}]
    for split_bytes in range(1, len(text)):
        assert rows_in(text, jr.Csv(skip_rows=2), split_bytes=split_bytes) == expected
    assert rows_in(text, jr.Csv(skip_rows=100)) == []


def test_lines_are_skipped_in_each_file() -> None:
    Path("a.csv").write_text("title\n1,2\n", encoding="utf-16")
    Path("b.csv.gz").write_bytes(gzip.compress(b"x" * 100_000 + b"\n3,4\n"))
    rows = jr.read_csv(["a.csv", "b.csv.gz"], skip_rows=1, names=["a", "b"]).sort("a").collect(inline=True)
    assert rows == [{"a": 1, "b": 2}, {"a": 3, "b": 4}]


@pytest.mark.parametrize("skip_rows", [-1, True, "1", [0]])
def test_skip_rows_must_be_a_count(skip_rows: Any) -> None:
    with pytest.raises(jr.SpecError, match="skip_rows="):
        jr.read_csv("a.csv", skip_rows=skip_rows)


def test_blank_header_cells_are_named_by_position() -> None:
    assert rows_in(",a, ,\n1,2,3,4\n", jr.Csv()) == [{"f0": "1", "a": "2", "f2": "3", "f3": "4"}]


def test_repeated_names_are_numbered(caplog: pytest.LogCaptureFixture) -> None:
    expected = {"x": "a", "x_3": "b", "x_2": "c", "x_4": "d", "f4_2": "e", "f4": "f"}
    assert rows_in("x,x,x_2,x,,f4\na,b,c,d,e,f\n", jr.Csv()) == [expected]
    assert jr.read_csv("a.csv", columns=["x_3"]).collect(inline=True) == [{"x_3": "b"}]
    assert "a.csv, line 1: the header repeats names, so they are numbered: 'x_3', 'x_4'" in caplog.text


def test_empty_field_at_the_end_of_a_file_is_none_after_a_quoted_one() -> None:
    Path("a.csv").write_text('a,b\nx,y\n"z",')
    assert jr.read_csv("a.csv").collect(inline=True)[1] == {"a": "z", "b": None}


@pytest.mark.parametrize(
    ("field", "kind", "encoding"),
    [(b"\\x4142", "binary", ""), (b"\xff", "binary", ""), (b"\xe9", "binary", "latin-1"), (b"\\x00", pa.binary(4), "")],
)
def test_ambiguous_bytes_are_refused(field: bytes, kind: Any, encoding: str) -> None:
    path = Path("a.csv")
    format = jr.Csv(types={"hash": kind}, encoding=encoding)
    path.write_bytes(b"hash\nabcd\n")
    assert read_file(format, path) == [{"hash": b"abcd"}]

    path.write_bytes(b"hash\nabcd\n" + field + b"\n")
    with pytest.raises(BadInput, match="byte 10: column hash"):
        read_file(format, path, errors="surrogateescape", skip_record=lambda *_: None)


@pytest.mark.parametrize("split_bytes", [8, 16, 1_000])
def test_row_keeps_a_byte_order_mark_wherever_a_split_starts(split_bytes: int, tmp_path: Path) -> None:
    path = tmp_path / "joined.csv"
    path.write_text("\ufeffname,n\n" + "\ufeffxy,1\n" * 8)
    rows = jr.read_csv(path).collect(inline=True, settings={"input.split_bytes": split_bytes})
    assert rows == [{"name": "\ufeffxy", "n": 1}] * 8
