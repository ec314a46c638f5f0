"""The columns and types of CSV input."""

import gzip
import io
import zipfile
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner import Csv
from jobrunner.data.formats.read_context import BadRecord, ReadContext, ignore_record
from jobrunner.data.formats.readers import open_range
from jobrunner.data.formats.registry import describe_format, load_format
from jobrunner.data.formats.textual import csv_sampling
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.support.errors import BadInput, SpecError
from tests.support.formats.format_io import read_file


def write(path: Path, data: str | bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data.encode() if isinstance(data, str) else data)
    return path


def zipped(**members: str) -> bytes:
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, text in members.items():
            archive.writestr(name, text)
    return data.getvalue()


def schema_of(format: Csv, *paths: Path) -> Any:
    return format.table_schema([stat_input(str(path)) for path in paths], ReadContext())


def both_ways(format: Csv, path: Path, **context: Any) -> list[dict[str, Any]]:
    """Read a file as rows and as batches, with the format that a worker would get."""
    format = load_format(describe_format(format))
    rows = read_file(format, path, **context)
    batches = read_file(format, path, batches=True, **context)
    assert [row for batch in batches for row in batch.to_pylist()] == rows
    return rows


def typed(format: Csv, path: Path, **context: Any) -> list[dict[str, Any]]:
    return both_ways(format.with_columns(schema_of(format, path)), path, **context)


@pytest.fixture
def small_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(csv_sampling, "SAMPLE_BYTES", 800)
    monkeypatch.setattr(csv_sampling, "SAMPLE_BLOCK_BYTES", 100)
    monkeypatch.setattr("jobrunner.data.formats.textual.blocks.HEAD_BYTES", 100)


# Python parses text with escapes, and Arrow the rest.
@pytest.mark.parametrize("escape", ["", "\\"])
def test_inferred_types_and_nulls(tmp_path: Path, escape: str) -> None:
    text = 'n,x,ok,day,at,zip,s\n1,1,true,2026-01-02,2026-01-02T03:00:00Z,007,\\\\\n,"2.5",NA,,NA,NA,\n'
    first, second = typed(Csv(null_values=["NA"], escape=escape), write(tmp_path / "a.csv", text))
    assert list(first.values())[:6] == [1, 1.0, True, date(2026, 1, 2), datetime(2026, 1, 2, 3, tzinfo=UTC), "007"]
    assert second == {"n": None, "x": 2.5, "ok": None, "day": None, "at": None, "zip": None, "s": None}


def test_text_without_inference(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", "a,b\n1,2\n,\n")
    assert typed(Csv(infer_types=False, types={"b": "int8"}), path) == [{"a": "1", "b": 2}, {"a": "", "b": None}]
    assert both_ways(Csv(), path) == [{"a": "1", "b": "2"}, {"a": "", "b": ""}]
    assert both_ways(Csv(null_values=["", "2"]), path) == [{"a": "1", "b": None}, {"a": None, "b": None}]
    with pytest.raises(SpecError, match="only for read_csv"):
        read_file(Csv(infer_types=True), path)


def test_any_type_can_be_declared(tmp_path: Path) -> None:
    path = write(tmp_path / "day=2026-01-02" / "rate=0.1" / "a.csv", "price,id\n1.5,007\n")
    format = Csv(types={"price": pa.decimal128(5, 2), "id": pa.int16(), "day": "date32", "rate": pa.decimal128(2, 1)})
    assert schema_of(format, path) == pa.schema([("price", pa.decimal128(5, 2)), ("id", pa.int16())])
    assert both_ways(format, path) == [
        {"day": date(2026, 1, 2), "rate": Decimal("0.1"), "price": Decimal("1.50"), "id": 7}
    ]
    for wrong in ("number", int):
        with pytest.raises(SpecError, match="of column 'a' must be a pyarrow type"):
            Csv(types={"a": wrong})


def test_files_are_united_by_name(tmp_path: Path) -> None:
    texts = ["a,b\n1,1\n", "", "c,b\n", "c,a\nx,1.5\n"]
    paths = [write(tmp_path / f"{number}.csv", text) for number, text in enumerate(texts)]
    assert schema_of(Csv(), *paths) == pa.schema([("a", "float64"), ("b", "int64"), ("c", "string")])
    assert schema_of(Csv(columns=["c", "b"]), *paths).names == ["c", "b"]
    assert schema_of(Csv(), paths[1]) is None


@pytest.mark.usefixtures("small_sample")
def test_column_of_one_among_many_files_is_found_and_typed(tmp_path: Path) -> None:
    paths = [write(tmp_path / f"{number}.csv", "a\n" + "1\n" * 20) for number in range(70)]
    write(paths[1], "a,b\n1,2\n")
    assert schema_of(Csv(), *paths) == pa.schema([("a", "int64"), ("b", "int64")])


@pytest.mark.usefixtures("small_sample")
def test_sample_includes_end_of_file_unless_rows_span_lines(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", "a,b\n" + "1,x\n" * 5_000 + "1.5,x\n")
    assert schema_of(Csv(), path).field("a").type == pa.float64()
    write(path, "a,b\n" + '1,"x\nx,x\nx,x"\n' * 5_000)
    assert schema_of(Csv(), path).field("a").type == pa.int64()


@pytest.mark.parametrize(
    ("value", "advice"),
    [("1.5", "types={'a': 'float64'}"), ("007", "types={'a': 'string'}"), ("-", "null_values={'a': ['-']}")],
)
@pytest.mark.parametrize("context", [{}, {"batches": True, "split_bytes": 9}, {"skip_record": ignore_record}])
def test_later_misfit_fails_with_place_and_fix(tmp_path: Path, value: str, advice: str, context: Any) -> None:
    path = write(tmp_path / "a.csv", f"b,a\nx,1\n\nx,2\nx,3\nx,{value}\n")
    with pytest.raises(BadInput) as caught:
        read_file(Csv().with_columns(pa.schema([("a", "int64")])), path, **context)
    assert not isinstance(caught.value, BadRecord)
    assert f"{path}, line 6 at byte 17: column 'a': {value!r} does not fit int64" in str(caught.value)
    assert advice in str(caught.value)


@pytest.mark.parametrize(
    ("first", "type_name"),
    [(9_007_199_254_740_993, "int64"), (-1, "int64"), (1.5, "float64"), (1e20, "float64"), (10**19, "float64")],
)
def test_advice_for_a_word_among_numbers_keeps_the_numbers(tmp_path, caplog, first, type_name):
    path = write(tmp_path / "a.csv", f"id,x\n{first},a\n2,b\n3,c\n4,d\n5,e\noops,f\n")

    assert schema_of(Csv(), path).field("id").type == pa.string()
    assert f"types={{'id': {type_name!r}}} and on_error='skip'" in caplog.text

    rows = jr.read_csv(path, types={"id": type_name}, on_error="skip").collect(inline=True, max_error_rate=0.5)
    assert [row["id"] for row in rows] == [first, 2, 3, 4, 5]


def test_only_scanned_columns_are_converted(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", "a,b\n1,x\n2,3\n")
    format = Csv(types={"b": "int64"})
    only_a = format.with_columns(pa.schema([("a", "int64"), ("absent", "int64")]))
    assert both_ways(only_a, path) == [{"a": 1}, {"a": 2}]
    assert both_ways(format.with_columns(pa.schema([])), path) == [{}, {}]
    assert [row["a"] for row in both_ways(only_a, path, skip_record=ignore_record)] == [2]


def test_columns_select_and_names_name(tmp_path: Path) -> None:
    path = write(tmp_path / "shop=1" / "a.csv", "user,country,age\nann,no,5\n")
    (row,) = both_ways(Csv(columns=["country", "user"]), path)
    assert list(row.items()) == [("country", "no"), ("user", "ann")]
    assert both_ways(Csv(columns=["shop"]), path) == [{"shop": "1"}]
    assert both_ways(Csv(names=["u", "c", "a"], columns=["a"], header=True), path) == [{"a": "5"}]
    for check in (schema_of, read_file):
        with pytest.raises(SpecError, match=r"columns= names 'u', which the CSV input lacks.*names= gives names"):
            check(Csv(columns=["u"]), path)
        with pytest.raises(SpecError, match="for files without a header"):
            check(Csv(names=["country", "user", "age"]), path)


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("a.tsv", b"a\tb\n1\tx,y\n"),
        ("a.TSV.gz", gzip.compress(b"a\tb\n1\tx,y\n", mtime=0)),
        ("a.csv", 'a,b\n1,"x,y"\n'.encode("utf-16")),
        ("a.csv.zip", zipped(**{"d/": "", "d/a.csv": 'a,b\n1,"x,y"\n', "__MACOSX/d/._a.csv": "\0"})),
    ],
    ids=["tsv", "gzip", "utf-16", "zip"],
)
def test_tabs_and_compression(tmp_path: Path, name: str, data: bytes) -> None:
    path = write(tmp_path / name, data)
    assert typed(Csv(), path, split_bytes=4) == [{"a": 1, "b": "x,y"}]


def test_delimiter_overrides_extension(tmp_path: Path) -> None:
    assert both_ways(Csv(delimiter=","), write(tmp_path / "a.tsv", "a,b\n1,\t\n")) == [{"a": "1", "b": "\t"}]


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (zipped(a="a\n", b="b\n"), "holds 2 files"),
        (zipped(a="a\n")[:-5], "not a zip"),
        (zipped(a="PAR1\x15"), "Parquet"),
    ],
    ids=["two", "truncated", "binary"],
)
def test_other_zip_archives_are_refused(tmp_path: Path, data: bytes, why: str) -> None:
    with pytest.raises(SpecError, match=why):
        schema_of(Csv(), write(tmp_path / "a.zip", data))


def test_size_of_small_file_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write(tmp_path / "a.csv.gz", gzip.compress(b"a,b\r" + b"1,\xe9\xe9\xe9\xe9\xe9\xe9\r" * 1_000))
    files = [stat_input(str(path))]
    format = Csv(encoding="latin-1")
    schema = schema_of(format, path)
    (batch,) = read_file(format.with_columns(schema), path, batches=True)
    rows, size = format.open_source().table_size(files, schema, ReadContext())
    assert len(batch) <= rows < 1_010
    assert batch.nbytes <= size < 3 * batch.nbytes
    monkeypatch.setattr("jobrunner.data.formats.textual.sizes.TEXT_BYTES_MAX", 1_000)
    assert format.open_source().table_size(files, schema, ReadContext()) is None


def test_size_bounds_a_file_in_utf_16(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", ("n\n" + "1\n" * 1_000).encode("utf-16"))
    rows, _ = Csv().open_source().table_size([stat_input(str(path))], schema_of(Csv(), path), ReadContext())
    assert rows >= 1_000


def test_selected_column_that_one_file_lacks_is_none(tmp_path: Path) -> None:
    file = stat_input(str(write(tmp_path / "a.csv", "\na,b\n1,2\n")))
    format = Csv(columns=["a", "c"])
    (rows,) = open_range(format, jr.ByteRange(file, 0, file.bytes, ReadContext()))
    (batch,) = open_range(format, jr.ByteRange(file, 0, file.bytes, ReadContext(batches=True))).batches()
    assert rows == batch.to_pylist() == [{"a": "1", "c": None}]


def test_header_in_another_encoding_names_the_option(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", "café\n1\n".encode("cp1252"))
    with pytest.raises(SpecError, match="encoding="):
        jr.read_csv(path).count()
    assert jr.read_csv(path, encoding="cp1252").collect() == [{"café": 1}]


def test_row_number_as_header_is_refused() -> None:
    """Taking pandas' header=0 for False would read the header as a row."""
    with pytest.raises(SpecError, match="header= must be True or False, not 0"):
        Csv(header=0)  # type: ignore[arg-type]
