"""JSON input with a schema, and JSON files that are not one value to a line."""

import gzip
import io
import json
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import cycle
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from jobrunner import JsonLines
from jobrunner.data.formats.read_context import BadRecord, ReadContext
from jobrunner.data.formats.registry import describe_format, load_format, output_format
from jobrunner.data.formats.textual.json_documents import DocumentLines
from jobrunner.data.formats.values.batches import batch_of_rows
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.support.errors import BadInput, SpecError
from tests.support.formats.format_io import read_file

ROWS = [{"a": 'x\\"],\n{\\', "b": [1, {"c": []}]}, {"a": "é", "b": None}, {}]
SCHEMA = pa.schema([pa.field("n", "int8", nullable=False), ("x", "float32"), ("m", pa.map_(pa.string(), pa.int64()))])


def write(path: Path, text: str) -> Path:
    path.parent.mkdir(exist_ok=True)
    data = text.encode()
    path.write_bytes(gzip.compress(data) if path.suffix == ".gz" else data)
    return path


@pytest.mark.parametrize("name", ["a.json", "a.json.gz", "a"])
@pytest.mark.parametrize(
    "text",
    [
        json.dumps(ROWS),
        "\ufeff\n" + json.dumps(ROWS, indent=2).replace("\n", "\r\n") + "\n",
        "[" + ",\n".join(map(json.dumps, ROWS)) + "]",
        "\n".join(json.dumps(row, indent=1) for row in ROWS),
    ],
    ids=["compact", "indented", "one to a line", "indented objects"],
)
def test_document_gives_its_values(tmp_path: Path, name: str, text: str) -> None:
    assert read_file(JsonLines(), write(tmp_path / name, text), split_bytes=7) == ROWS


@pytest.mark.parametrize(
    ("name", "text", "values"),
    [
        ("a.json", "[]", []),
        ("a.json", "[1, [2]]\n", [1, [2]]),
        ("a.json", '[{"a": "["}]\n[{}]\n', [[{"a": "["}], [{}]]),
        ("a.jsonl", "[{}]\n", [[{}]]),
        ("a", "[1, 2]\n", [[1, 2]]),
    ],
)
def test_lines_that_are_arrays(tmp_path: Path, name: str, text: str, values: list[object]) -> None:
    assert read_file(JsonLines(), write(tmp_path / name, text)) == values


@pytest.mark.parametrize("size", [1, 2, 3, 7])
def test_conversion_is_the_same_for_any_reads(size: int) -> None:
    lines = DocumentLines(io.BytesIO(json.dumps(ROWS, indent=1).encode()), "a", is_array=True, offset=0)
    text = b"".join(iter(lambda: lines.read(size), b""))
    assert [json.loads(line) for line in text.splitlines() if line.strip()] == ROWS


def test_long_array_is_read_in_pieces(tmp_path: Path) -> None:
    rows = [{"a": "x" * 1_000}] * 3_000
    assert read_file(JsonLines(), write(tmp_path / "a.json", json.dumps(rows)), line_bytes_max=2_000) == rows


@pytest.mark.parametrize(
    ("text", "why"),
    [("[\n1,\n2", "ends inside"), ("[\n1]\n[2]", "more follows"), ('[\n"a\n"]', "string"), ("{\n}}", "closes nothing")],
)
def test_broken_document_cannot_be_skipped(tmp_path: Path, text: str, why: str) -> None:
    with pytest.raises(BadInput, match=why) as caught:
        read_file(JsonLines(), write(tmp_path / "a.json", text))
    assert not isinstance(caught.value, BadRecord)


def test_bad_item_of_array_is_bad_record(tmp_path: Path) -> None:
    path = write(tmp_path / "a.json", '[{"a": 1},{"a": x},{"a": 3}]')
    offsets: list[int] = []
    rows = read_file(JsonLines(), path, skip_record=lambda position, *_: offsets.append(position.offset))
    assert (rows, offsets) == ([{"a": 1}, {"a": 3}], [10])


def test_schema_gives_typed_batches_and_rows(tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", '{"x": 1, "n": 1.0, "m": {"k": 2}}\n\n{"n": 2}\n')
    format = load_format(describe_format(JsonLines(schema=SCHEMA)))
    assert format.table_schema([], ReadContext()) == SCHEMA
    (batch,) = read_file(format, path, batches=True)
    assert batch.schema.types == SCHEMA.types
    rows = [{"n": 1, "x": 1.0, "m": {"k": 2}}, {"n": 2, "x": None, "m": None}]
    assert batch.to_pylist(maps_as_pydicts="strict") == read_file(format, path) == rows
    assert read_file(format.with_columns(pa.schema([])), path) == [{}, {}]
    row_count, size = format.open_source().table_size([stat_input(str(path))], SCHEMA, ReadContext())
    assert row_count >= 2
    assert size >= batch.nbytes


def test_text_stands_for_times_and_numbers_for_decimals(tmp_path: Path) -> None:
    fields = {"day": pa.date32(), "at": pa.list_(pa.timestamp("us", "UTC")), "price": pa.decimal128(30, 2), "x": "f8"}
    text = '{"at": ["2026-01-02T03:00:00Z"], "price": 12345678901234567890.1, "x": 0.5}\n{"price": "2", "day": null}'
    first, second = read_file(JsonLines(schema=pa.schema(fields)), write(tmp_path / "day=2026-01-02" / "a", text))
    at = datetime(2026, 1, 2, 3, tzinfo=UTC)
    assert first == {"day": date(2026, 1, 2), "at": [at], "price": Decimal("12345678901234567890.10"), "x": 0.5}
    assert second == {"day": None, "at": None, "price": 2, "x": None}


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ('{"n": 128}', "field 'n'"),
        ('{"n": 1.5}', "field 'n'"),
        ('{"n": "1"}', "field 'n'"),
        ('{"n": true}', "field 'n'"),
        ("{}", "field 'n'"),
        ('{"n": 1, "y": 1}', "field 'y'"),
        ("[1]", "requires an object"),
    ],
)
def test_misfit_of_schema_is_bad_record(tmp_path: Path, line: str, why: str) -> None:
    path = write(tmp_path / "a.jsonl", f'{{"n": 1}}\n{line}\n{{"n": 3}}\n')
    format = JsonLines(schema=SCHEMA)
    with pytest.raises(BadRecord, match=f"at byte 9: .*{why}"):
        read_file(format, path, batches=True)
    skipped: list[Any] = []
    rows = read_file(format.with_columns(pa.schema([])), path, skip_record=lambda _, text, __: skipped.append(text))
    assert (len(rows), skipped) == (2, [line])


def test_schema_is_only_for_input() -> None:
    with pytest.raises(SpecError, match="only for input"):
        output_format(JsonLines(schema=SCHEMA))
    with pytest.raises(SpecError, match=r"must be a pyarrow\.Schema"):
        JsonLines(schema=["a"])


def test_values_are_those_of_converted_rows(tmp_path: Path) -> None:
    schema = pa.schema({"i": "uint64", "f": "float32", "s": "large_string", "l": pa.list_(pa.struct({"b": "bool"}))})
    rows = [{"i": 2**64 - 1, "f": 0.1, "s": "é", "l": [{"b": True}, {}, None]}, {"i": 1.0, "f": float("-inf")}, {}]
    path = write(tmp_path / "a.jsonl", "\n".join(map(json.dumps, rows)) + "\n")
    assert read_file(JsonLines(schema=schema), path, batches=True) == [batch_of_rows(rows, schema)]


def test_array_in_utf_16_has_one_record_for_each_item(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('[{"n": 1}, {"n": 2}]', "utf-16")
    assert read_file("jsonl", tmp_path / "a.json") == [{"n": 1}, {"n": 2}]


def test_declared_number_type_applies_inside_objects(tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", '{"a": {"b": 2.0}}\n')
    assert repr(read_file(JsonLines(types={"a": "int64"}), path)) == "[{'a': {'b': 2}}]"


@pytest.mark.parametrize("name", ["a", "a.gz"])
@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize("separators", [[""], [" "], ["\n", "", "", "\r\n"]])
def test_concatenated_objects(tmp_path: Path, name: str, indent: int | None, separators: list[str]) -> None:
    rows = [*ROWS, {"a": '}{"a": 1}'}, {"a": float("inf")}] * 2
    texts = (json.dumps(row, indent=indent, ensure_ascii=False) for row in rows)
    path = write(tmp_path / name, "".join(map(str.__add__, texts, cycle(separators))))
    assert read_file(JsonLines(), path, split_bytes=7) == rows


def test_concatenated_objects_may_exceed_the_limit_of_a_line(tmp_path: Path) -> None:
    rows = [{"n": number, "a": "}{" * 500} for number in range(5_000)]
    path = write(tmp_path / "a", "".join(map(json.dumps, rows)))
    assert read_file(JsonLines(), path, line_bytes_max=2 << 20, split_bytes=1_500_000) == rows


def test_concatenated_objects_are_skipped_one_by_one(tmp_path: Path) -> None:
    path = write(tmp_path / "a", '{"n":1}{"n":"x"}{"n":3}{"n\n{"n":4,"a":"}{\n{"n":5}')
    skipped: dict[int, str] = {}
    format = JsonLines(types={"n": "int64"})
    rows = read_file(format, path, skip_record=lambda position, text, _: skipped.update({position.offset: text}))
    assert rows == [{"n": 1}, {"n": 3}, {"n": 5}]
    assert skipped == {7: '{"n":"x"}', 23: '{"n', 27: '{"n":4,"a":"}{'}


@pytest.mark.parametrize(("before", "after"), [(1, 1), (0, 1), (0, 2), (2, 2)])
@pytest.mark.parametrize("malformed", ['{"n":', '{"n', '{"n":x}', '{"n":[1,', '{"n":1}}'])
def test_malformed_object_takes_no_other_with_it(tmp_path: Path, malformed: str, before: int, after: int) -> None:
    path = write(tmp_path / "a", '{"n":1}' * before + malformed + '{"n":2}' * after)
    with pytest.raises(BadInput, match="cannot be skipped"):
        read_file(JsonLines(), path, skip_record=lambda *_: None)


@pytest.mark.parametrize("separator", [",", "xx"])
def test_objects_with_text_between_them_are_not_one_bad_record(tmp_path: Path, separator: str) -> None:
    path = write(tmp_path / "a", '{"n":0}\n{"n":1}' + separator + '{"n":2}\n{"n":3}\n')
    with pytest.raises(BadInput, match=r"at byte 8 .*cannot be skipped"):
        read_file(JsonLines(), path, skip_record=lambda *_: None)
