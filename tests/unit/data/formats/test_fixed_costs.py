"""Tiny files and short columns do not pay the fixed costs of large ones, and give the same results."""

import io
from unittest.mock import Mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.data.formats.csv import arrow_rows, columns
from jobrunner.data.formats.readers import path_value
from jobrunner.data.formats.tabular import parquet, parquet_groups
from jobrunner.data.formats.tabular.parquet_groups import RowGroupReader, open_parquet
from jobrunner.data.formats.textual import csv_head
from jobrunner.data.formats.values import text_types
from jobrunner.dataset.lowering import on_tables
from jobrunner.dataset.operators.tables import sorting
from jobrunner.dataset.operators.tables.batches import with_tiny_joined
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.plan_values import InputFile


@pytest.fixture
def arrow_splits_tiny_blocks():
    """Keep the real limit."""


def spy_on(monkeypatch, owner, name):
    spy = Mock(wraps=getattr(owner, name))
    monkeypatch.setattr(owner, name, spy)
    return spy


def parquet_of(table):
    file = io.BytesIO()
    pq.write_table(table, file)
    return file


def test_tiny_parquet_file_is_read_once(monkeypatch):
    table = pa.table({"id": [1, 2], "text": ["a" * 200, "b" * 200]})
    file = parquet_of(table)
    source = open_parquet(file)
    file.close()
    reopen = spy_on(monkeypatch, parquet_groups, "open_parquet")

    assert list(RowGroupReader(file, source, None).read(0, 100)) == table.to_batches()
    assert not reopen.called


def test_tiny_parquet_file_that_repeats_a_long_value_is_read_in_pieces(monkeypatch):
    monkeypatch.setattr(parquet_groups, "_BATCH_BYTES_MAX", 1 << 20)
    file = parquet_of(pa.table({"text": ["a" * 100_000] * 100}))

    batches = list(RowGroupReader(file, open_parquet(file), None).read(0, 100))

    assert sum(map(len, batches)) == 100
    assert max(batch.nbytes for batch in batches) < 1 << 20


def test_tiny_csv_file_does_not_start_the_reader_of_arrow(tmp_path, monkeypatch):
    read_table = spy_on(monkeypatch, arrow_rows, "_read_table")
    (tmp_path / "a.csv").write_text('n,text\n1,""\n,\n')

    assert jr.read_csv(tmp_path).collect(inline=True) == [{"n": 1, "text": ""}, {"n": None, "text": None}]
    assert not read_table.called


def test_short_csv_columns_of_one_type_are_converted_together(tmp_path, monkeypatch):
    convert = spy_on(monkeypatch, columns, "_convert")
    rows = [{f"n{number}": number * row or None for number in range(50)} | {"x": row / 2} for row in range(40)]
    lines = [rows[0], *(["NA" if value is None else str(value) for value in row.values()] for row in rows)]
    (tmp_path / "a.csv").write_text("".join(",".join(line) + "\n" for line in lines))

    assert jr.read_csv(tmp_path, types={"n0": "int8"}, null_values={"n0": ["NA"]}).collect(inline=True) == rows
    assert convert.call_count == 3


def test_csv_columns_of_one_type_keep_their_own_spellings_and_categories(tmp_path):
    (tmp_path / "a.csv").write_text("a,b,c,d\n0,0,x,y\n1,2,x,z\n")
    categories = pa.dictionary(pa.int32(), pa.string())

    rows = jr.read_csv(tmp_path, null_values={"a": ["0"]}, types={"c": categories, "d": categories})
    table = rows.to_arrow(inline=True)

    assert table.select(["a", "b"]).to_pydict() == {"a": [None, 1], "b": [0, 2]}
    assert table["c"].chunk(0).dictionary.to_pylist() == ["x"]


def test_bad_value_among_csv_columns_of_one_type_has_its_own_place(tmp_path):
    (tmp_path / "a.csv").write_text("a,b\n1,2\n3,x\n5,6\n")
    rows = jr.read_csv(tmp_path, types={"a": "int64", "b": "int64"})

    with pytest.raises(jr.JobrunnerError, match=r"line 3.*column b: 'x' is not a valid int64"):
        rows.collect(inline=True)


def test_no_type_is_tried_on_a_column_of_words(monkeypatch):
    parse = spy_on(monkeypatch, text_types, "_parse")

    assert text_types.infer_type(pa.array([None, " total", "1"])) == pa.string()
    assert not parse.called


@pytest.mark.parametrize(
    ("texts", "expected"),
    [(["NaN", "1.5"], "double"), (["Infinity", "1.5"], "double"), ([" .5"], "double"), (["", "FALSE"], "bool")],
)
def test_typed_column_may_start_without_a_digit(texts, expected):
    assert str(text_types.infer_type(pa.array(texts))) == expected


def test_sort_partitions_the_rows_of_many_tiny_files_at_once(tiny_files, tmp_path, monkeypatch):
    row_codes = spy_on(monkeypatch, sorting, "row_codes")
    rows = [{"key": number * 7 % 5, "id": number} for number in range(40)]

    tiny_files.sort("key").write_parquet(tmp_path / "out", inline=True, mappers=2, reducers=3)

    assert list(jr.open_output(tmp_path / "out")) == sorted(rows, key=lambda row: row["key"])
    assert 0 < row_codes.call_count <= 6


@pytest.fixture
def tiny_files(tmp_path):
    (tmp_path / "in").mkdir()
    for number in range(40):
        pq.write_table(pa.table({"key": [number * 7 % 5], "id": [number]}), tmp_path / "in" / f"{number:02}.parquet")
    return jr.read_parquet(tmp_path / "in")


@pytest.mark.parametrize(("has_function", "opens"), [(False, 40), (True, 80)])
def test_sort_opens_many_tiny_files_once_unless_resume_needs_its_stages(
    tiny_files, tmp_path, monkeypatch, has_function, opens
):
    monkeypatch.setattr(on_tables, "_MANY_FILES", 40)
    open_parquet = spy_on(monkeypatch, parquet, "open_parquet")
    rows = tiny_files.sort("key").map(dict) if has_function else tiny_files.sort("key")

    rows.write_parquet(tmp_path / "out", inline=True, mappers=2, reducers=3)

    assert open_parquet.call_count == opens
    assert [row["id"] for row in jr.open_output(tmp_path / "out")] == sorted(range(40), key=lambda id: id * 7 % 5)


def test_only_tiny_batches_with_equal_metadata_are_joined():
    tiny = pa.record_batch({"n": [1]})
    marked = tiny.replace_schema_metadata({"unit": "m"})
    large = pa.record_batch({"n": range(10_000)})
    categorical = pa.record_batch({"n": pa.array(["a"]).dictionary_encode()})

    joined = list(with_tiny_joined([tiny, tiny, marked, marked, large, large, categorical, categorical]))

    assert list(map(len, joined)) == [2, 2, 10_000, 10_000, 1, 1]
    assert joined[1].schema.metadata == {b"unit": b"m"}


def test_misspelt_type_is_reported_without_the_secrets_of_the_url(monkeypatch):
    monkeypatch.setattr(csv_head, "open_input", lambda file: io.BytesIO(b"ID\n1"))
    file = InputFile("https://me:secret@example.org/a.csv", 4, -1)
    format = jr.Csv(types={"id": "int64"})
    reader = format.read(io.BytesIO(b"ID\n1"), jr.ByteRange(file, 0, file.bytes, jr.ReadContext()))

    with pytest.raises(BadInput, match=r"https://me:\*\*\*@example.org/a.csv: types= names 'id'"):
        list(reader)


def test_bad_partition_value_is_reported_without_the_secrets_of_the_url():
    file = InputFile("https://me:secret@example.org/day=x/a.csv", 4, -1)
    format = Mock(**{"open_source.return_value.path_texts.return_value": {"day": "x"}})

    with pytest.raises(BadInput, match=r"https://me:\*\*\*@example.org/day=x/a.csv: column day in its path"):
        path_value(format, file, "day", pa.int64())
