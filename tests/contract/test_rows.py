"""Rows as output: capturing, one schema, declared schemas and partitions, from the job's function to `open_output`."""

import dataclasses
import enum
import json
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pydantic
import pytest

import jobrunner as jr
from jobrunner.commit.reader import verify_output
from jobrunner.data.formats.values.batches import batches_of
from jobrunner.data.formats.values.row_buffer import RowBuffer
from jobrunner.data.storage.partition_columns import partition_directory
from jobrunner.support.errors import CommitRefused, TaskError
from jobrunner.support.spec.column_types import merge_schemas
from jobrunner.testing import run_inline
from tests.support.inline.local_jobs import run_locally

FORMATS = ["parquet", "arrow", "csv", "jsonl"]


def table_of(rows: Iterable[Any], format: Any = None, bytes_max: int = 1 << 25) -> Any:
    buffer = RowBuffer(format or jr.Parquet(), bytes_max=bytes_max)
    buffer.add_all(rows)
    return pa.Table.from_batches([batch for _, some in buffer.parts() for batch in some], buffer.file_schema())


def write(directory: Path, tasks: list[list[Any]], format: Any, name: str = "out", **options: Any) -> jr.Output:
    """Run a job in which task N yields `tasks[N]`."""
    job = jr.Job(map=lambda line: tasks[int(line)], output_format=format)
    return run_locally(job, directory, [str(number) for number in range(len(tasks))], name, **options)


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass(slots=True)
class Point:
    y: int
    x: float


class Order(pydantic.BaseModel):
    number: int
    at: Point
    colour: Colour


VALUES = {
    "text": 'é,"\r\n', "empty": "", "none": None, "flag": True, "int": -3, "large": 1 << 70, "float": 0.1,
    "bytes": b"\xff\\", "day": date(1, 1, 1), "time": time(1, 2), "naive": datetime(1969, 1, 2, 3, 4, 5, 6),
    "zoned": datetime(2026, 7, 1, tzinfo=ZoneInfo("Europe/Berlin")), "decimal": Decimal("1.50"), "list": [1, None],
    "nested": {"z": [{"at": date(2026, 1, 1)}], "a": 1},
}  # fmt: skip


@pytest.mark.parametrize("format", FORMATS)
def test_values_and_field_order_round_trip(tmp_path: Path, format: str) -> None:
    output = write(tmp_path, [[VALUES, {}]], format)
    assert list(output) == [VALUES, dict.fromkeys(VALUES)]
    assert [list(row) for row in output] == [output.columns] * 2 == [list(VALUES)] * 2
    assert verify_output(output.url).ok


def test_dataclasses_and_models_become_columns_in_declared_order() -> None:
    table = table_of([Order(number=1, at=Point(2, 3.5), colour=Colour.RED), {"at": Point(4, 5)}])
    assert table.schema == pa.schema(
        {"number": pa.int64(), "at": pa.struct({"y": pa.int64(), "x": pa.float64()}), "colour": pa.string()}
    )
    assert table["colour"].to_pylist() == ["red", None]
    assert table_of([Point(1, 2.5)]).to_pylist() == [{"y": 1, "x": 2.5}]


def test_numpy_values_keep_their_types() -> None:
    row = {"f": np.float32(0.5), "i": np.int8(1), "b": np.True_, "v": np.ones(2, "f4"), "m": np.ones((1, 2), "u2")}
    table = table_of([row, {"v": np.ones(0, "f4")}])
    lists = [pa.list_(pa.float32()), pa.list_(pa.list_(pa.uint16()))]
    assert table.schema.types == [pa.float32(), pa.int8(), pa.bool_(), *lists]
    assert table["v"].to_pylist() == [[1, 1], []]


@pytest.mark.parametrize("format", FORMATS)
def test_reused_objects_are_captured_when_yielded(tmp_path: Path, format: str) -> None:
    def reuse(line: str) -> Iterator[Any]:
        flat, inner, vector = {"n": 0}, [0], np.zeros(1, int)
        nested = {"inner": {"list": inner}, "vector": vector}
        for number in range(3):
            flat["n"] = inner[0] = vector[0] = number
            yield from (flat, nested)

    rows = list(run_locally(jr.Job(map=reuse, output_format=format), tmp_path, ["x"]))
    assert [row["n"] for row in rows[::2]] == [0, 1, 2]
    assert [(row["inner"]["list"], row["vector"]) for row in rows[1::2]] == [([n], [n]) for n in range(3)]


@pytest.mark.parametrize("bytes_max", [1, 1 << 25])
def test_schema_widens_within_a_part(bytes_max: int) -> None:
    early = {"id": 1, "null": None, "nested": {"b": []}, "last": np.int8(1)}
    late = {"id": 1.5, "null": "x", "new": date(2026, 1, 1), "nested": {"a": 1, "b": [2]}, "last": 1 << 40}
    table = table_of([early] * 100 + [late], bytes_max=bytes_max)
    assert table.column_names == list(late)
    assert table.to_pylist() == [early | {"new": None, "nested": {"a": None, "b": []}}] * 100 + [late]


@pytest.mark.parametrize("format", FORMATS)
def test_schema_widens_across_parts(tmp_path: Path, format: str) -> None:
    output = write(tmp_path, [[], [{"a": 1, "c": None}], [{"a": 0.5, "b": "x", "c": True}], []], format)
    rows = [{"a": 1, "b": None, "c": None}, {"a": 0.5, "b": "x", "c": True}]
    assert list(output) == output.arrow().to_table().to_pylist() == rows
    parts = sorted(Path(output.url).glob("part-*"))
    if format == "parquet":
        assert {pq.read_schema(part) for part in parts} == {pa.schema({"a": "f8", "b": "string", "c": "bool"})}
    if format == "csv":
        assert [part.read_text() for part in parts] == ["a,b,c\n", "a,b,c\n1,,\n", "a,b,c\n0.5,x,true\n", "a,b,c\n"]
    if format == "jsonl":
        assert [json.loads(line) for line in output.lines()] == [{"a": 1, "c": None}, rows[1]]


def test_merged_schema_is_stable() -> None:
    """The masters rerun a task until its schema equals the job's."""
    one, other = (
        '{"a":"int8","c":{"y":"null"},"v":["list","float32"]}',
        '{"c":{"x":"str","y":"int"},"b":"uint8","a":"uint8"}',
    )
    merged = merge_schemas(one, other)
    assert merged == '{"b":"uint8","a":"int","c":{"x":"str","y":"int"},"v":["list","float32"]}'
    assert merge_schemas(merged, one) == merge_schemas(merged, other) == merged
    assert merge_schemas('["str","int"]', one) == one
    assert merge_schemas(one, '{"a":"str"}') is None


def test_csv_without_header_and_with_one_column(tmp_path: Path) -> None:
    rows = [{"a": "x;y"}, {"a": None}, {"a": ""}, {"a": "\udcff"}]
    output = write(tmp_path, [rows], jr.Csv(delimiter=";", header=False))
    assert Path(output.path(output.parts[0])).read_bytes() == b'"x;y"\n\n""\n\xff\n'
    assert list(output) == rows


def test_empty_dicts_are_null_in_parquet(tmp_path: Path) -> None:
    assert list(write(tmp_path, [[{"a": {}, "b": [{"c": {}}]}]], "parquet")) == [{"a": None, "b": [{"c": None}]}]


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([{"a": {"b": 1}}, {"a": {"b": "x"}}], "field 'a.b' has values of type int and of type str"),
        ([{"a": 1}] * 50 + [{"a": True}], "field 'a' has values of type int and of type bool"),
        ([{"a": (1 << 53) + 1}, {"a": 0.5}], "field 'a': a value does not fit the type double"),
        ([{"a": datetime(2026, 1, 1)}, {"a": datetime(2026, 1, 1, tzinfo=UTC)}], "field 'a'.*time zone"),
        ([{"a": {1, 2}}], "field 'a'.*set"),
        ([{"a": "\udcff"}], "field 'a'.*undecodable"),
        ([{1: 2}], "names must be strings"),
        ([{}], "no fields"),
        ([{"a": {str(number): 1 for number in range(4_001)}}], "field 'a': more than 4000 different names"),
        ([{"a": 1}, ("a", 1)], "either rows or"),
        ([("a", 1), {"a": 1}], "must not yield pairs too"),
        ([{"a": 1}, 5], "a row is a dict"),
        ([Decimal(1).as_tuple()], r"yield its \._asdict"),
    ],
)
def test_invalid_rows_name_the_function_and_the_problem(rows: list[Any], message: str) -> None:
    def convert(line: str) -> list[Any]:
        return rows

    with pytest.raises(TaskError, match=f"map function .*convert.*{message}"):
        run_inline(jr.Job(map=convert, output_format="parquet"), ["x"], mappers=1)


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize("order", [1, -1])
def test_rows_and_pairs_in_different_tasks_are_an_error(tmp_path: Path, format: str, order: int) -> None:
    with pytest.raises(TaskError, match=r"map function .*lambda.*either rows or"):
        write(tmp_path, [[{"a": 1}], [("a", 1)]][::order], format)


def test_text_formats_refuse_rows_with_the_fix(tmp_path: Path) -> None:
    with pytest.raises(TaskError, match=r'Text writes only .*use output_format="parquet"'):
        write(tmp_path, [[{"a": 1}]], "text")


def test_returned_model_is_not_mistaken_for_pairs() -> None:
    with pytest.raises(TaskError, match="yield row"):
        run_inline(jr.Job(map=lambda line: Order(number=1, at=Point(1, 1), colour=Colour.RED)), ["x"])


def test_batch_function_keeps_any_columns(tmp_path: Path) -> None:
    columns = {
        "small": pa.array([1, None], pa.int16()),
        "at": pa.array([1_000, 2_000], pa.timestamp("ns")),
        "price": pa.array([Decimal("1.5"), None], pa.decimal128(5, 2)),
        "vector": pa.array([[1], [2]], pa.list_(pa.float32(), 1)),
        "map": pa.array([[("a", 1)], None], pa.map_(pa.string(), pa.int8())),
    }
    first = pa.table(columns | {"name": pa.array(["a", "b"]).dictionary_encode()})
    tables = [first.slice(0, 0), first, pa.table({"name": pa.array(["c"], pa.large_string())})]
    job = jr.Job(map=jr.batch(lambda lines: tables[int(lines[0][0].as_py())]), output_format="parquet")
    table = run_locally(job, tmp_path, ["0", "1", "2"]).arrow().to_table()
    assert table["name"].to_pylist() == ["a", "b", "c"]
    assert table.select(list(columns)).slice(0, 2).equals(pa.table(columns))


def test_batches_with_other_precisions_and_units_widen(tmp_path: Path) -> None:
    at = datetime(2026, 1, 1, tzinfo=UTC)
    rows = [{"price": Decimal(text), "at": at, "naive": datetime(2026, 1, 1)} for text in ("1.5", "10.25")]
    schemas = [
        pa.schema({"price": pa.decimal128(*digits), "at": pa.timestamp(unit, "UTC"), "naive": pa.timestamp(unit)})
        for digits, unit in (((2, 1), "s"), ((4, 2), "ns"))
    ]
    tables = [pa.Table.from_pylist([row], schema) for row, schema in zip(rows, schemas, strict=True)]
    job = jr.Job(map=jr.batch(lambda lines: tables[int(lines[0][0].as_py())]), output_format="parquet")
    assert list(run_locally(job, tmp_path, ["0", "1"])) == rows


def test_integers_beside_floats_in_csv_are_read_back_exactly(tmp_path: Path) -> None:
    rows = [{"a": (1 << 60) + 1}, {"a": 1e300}, {"a": float("inf")}]
    assert list(write(tmp_path, [rows[:1], rows[1:]], "csv")) == rows


def test_json_lines_keep_text_and_time_zones_in_arrow(tmp_path: Path) -> None:
    row = {"n": 1, "k": "a", "text": "2026-01-01", "at": VALUES["zoned"], "naive": VALUES["naive"]}
    table = write(tmp_path, [[row], [{"k": "b"}]], jr.JsonLines(partition_by="k")).arrow().to_table()
    assert table.to_pylist() == [row, dict.fromkeys(row) | {"k": "b"}]


def test_json_lines_keep_nested_text_and_large_integers_in_arrow(tmp_path: Path) -> None:
    text = "2026-01-01T10:00:00+02:00"
    rows = [
        {"hash": number, "texts": [text], "inner": {"text": text, "at": VALUES["zoned"]}} for number in (-1, 2**64 - 1)
    ]
    assert write(tmp_path, [rows[:1], rows[1:]], "jsonl").arrow().to_table().to_pylist() == rows


def test_infinite_decimals_in_csv_are_read_back(tmp_path: Path) -> None:
    rows = [{"a": Decimal("-Infinity")}, {"a": Decimal("1.5")}]
    assert list(write(tmp_path, [rows], "csv")) == rows


def test_missing_values_of_pandas_are_null() -> None:
    pd = pytest.importorskip("pandas")
    rows = [{"at": pd.NaT, "n": pd.NA}, {"at": pd.Timestamp("2026-01-01"), "n": 1}]
    assert table_of(rows).to_pylist() == [{"at": None, "n": None}, rows[1]]


SCHEMA = pa.schema(
    [
        pa.field("id", pa.int32(), nullable=False), ("price", pa.decimal128(5, 2)), ("score", pa.float32()),
        ("tags", pa.map_(pa.int8(), pa.string())), ("vector", pa.list_(pa.float32(), 2)), ("at", pa.timestamp("ms")),
        ("inner", pa.struct([pa.field("x", pa.uint8(), nullable=False)])), ("kind", pa.dictionary("int8", "string")),
    ],
    {"owner": "me"},
)  # fmt: skip


def test_declared_schema_is_the_schema_of_every_part(tmp_path: Path) -> None:
    full = {"price": 3, "id": 1, "score": 0.5, "tags": {1: "a"}, "vector": [1, 2.5], "inner": {"x": 1}, "kind": "k"}
    output = write(tmp_path, [[], [full, {"id": 2.0, "at": datetime(2026, 1, 1)}]], jr.Parquet(schema=SCHEMA))
    assert all(pq.read_schema(output.path(part)).equals(SCHEMA) for part in output.parts)
    blank = dict.fromkeys(SCHEMA.names)
    assert list(output) == [blank | full | {"tags": {1: "a"}}, blank | {"id": 2, "at": datetime(2026, 1, 1)}]


@pytest.mark.parametrize(
    "misfit",
    [{"id": None}, {"id": "1"}, {"id": 1.5}, {"id": 1 << 31}, {"id": True}, {"other": 1}, {"price": Decimal("0.001")},
     {"price": 0.5}, {"score": 1e300}, {"vector": [1]}, {"at": date(2026, 1, 1)}, {"kind": 1},
     {"at": datetime(2026, 1, 1, tzinfo=UTC)}, {"at": datetime(2026, 1, 1, microsecond=1)}, {"inner": {}},
     {"inner": {"x": -1}}, {"tags": {"a": "b"}}, {"score": 2**24 + 1}, {"score": Decimal(2**24 + 1)}],
    ids=str,
)  # fmt: skip
def test_row_that_does_not_fit_the_schema_names_the_field(misfit: dict[str, Any]) -> None:
    with pytest.raises(TaskError, match=f"field '{next(iter(misfit))}"):
        table_of([{"id": 1}, {"id": 1} | misfit], jr.Parquet(schema=SCHEMA))


def test_rows_and_reduces_do_not_import_pandas() -> None:
    """pyarrow imports it, if installed, to convert some arguments. That takes longer than a short task."""
    code = (
        "import sys, datetime as d, jobrunner as jr; from jobrunner.testing import run_inline; "
        "job = jr.Job(map=lambda line: [(line, 1)], reduce=lambda key, values: [(key, sum(values))]); "
        "assert run_inline(job, ['a', 'b', 'a']) == [('a', 2), ('b', 1)]; "
        "row = {'a': 1, 'b': 'x', 'c': [0.5, None], 'd': d.date.today(), 'e': d.datetime.now(), 'f': {'g': True}}; "
        "[run_inline(jr.Job(map=lambda line: [row, {'a': 0.5, 'd': None}], output_format=kind(partition_by='d')), 'x') "
        "for kind in (jr.Parquet, jr.Csv, jr.JsonLines)]; print('pandas' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "False\n"


# --- partitions ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "text"),
    [("a b/c=%", "a%20b%2Fc%3D%25"), ("ü~.-_", "ü~.-_"), (None, "__HIVE_DEFAULT_PARTITION__"), (-1, "-1"),
     (date(2026, 1, 2), "2026-01-02")],
)  # fmt: skip
def test_partition_directory_spelling(value: Any, text: str) -> None:
    assert partition_directory("k", value) == f"k={text}"


@pytest.mark.parametrize("value", ["", "__HIVE_DEFAULT_PARTITION__", "x" * 300, 1.5, True, datetime(2026, 1, 1), [1]])
@pytest.mark.parametrize("format", [jr.Parquet, jr.JsonLines])
def test_ambiguous_partition_values_are_refused(format: Any, value: Any) -> None:
    with pytest.raises(TaskError, match="partition_by: field 'k'"):
        table_of([{"k": value, "v": 1}], format(partition_by=["k"]))


@pytest.mark.parametrize("format", [jr.Parquet, jr.Csv, jr.JsonLines])
def test_field_that_a_partition_column_would_hide_is_refused(format: Any) -> None:
    """DuckDB ignores case, and would return only the value in the directory's name."""
    with pytest.raises(TaskError, match="'date' and 'Date' differ only in case"):
        table_of([{"Date": "1 May 2026, 10:00", "date": "2026-05-01"}], format(partition_by="date"))
    with pytest.raises(jr.SpecError, match="'date' and 'Date' differ only in case"):
        jr.Parquet(schema=pa.schema({"Date": pa.string(), "date": pa.date32()}), partition_by="date")


def test_invalid_partitioning_is_refused() -> None:
    for names in (["_k"], ["a b"], ["k", "k"], ["k", "K"], [""], [1]):
        with pytest.raises(jr.SpecError, match="partition column"):
            jr.Csv(partition_by=names)  # type: ignore[arg-type]
    with pytest.raises(jr.SpecError, match="partition by 'score' of type float"):
        jr.Parquet(schema=SCHEMA, partition_by="score")
    with pytest.raises(jr.SpecError, match="partition_by needs rows"):
        jr.Job(map=str.split, reduce=jr.Count(), output_format=jr.Parquet(partition_by="key"))
    with pytest.raises(TaskError, match="partition_by needs rows"):
        run_inline(jr.Job(map=lambda line: [(line, 1)], output_format=jr.Parquet(partition_by="key")), "x")
    with pytest.raises(TaskError, match="no row has the field 'dya'"):
        table_of([{"day": 1, "v": 1}], jr.Parquet(partition_by="dya"))


@pytest.mark.parametrize("format", [jr.Parquet, jr.Csv, jr.JsonLines])
def test_partition_columns_keep_their_types(tmp_path: Path, format: Any) -> None:
    rows = [
        {"n": 7, "v": "a", "day": date(2026, 1, 2), "zip": "01234"},
        {"n": None, "v": "b", "day": date(2026, 1, 3), "zip": "a.b"},
        {"n": None, "v": "c", "day": date(2026, 1, 3), "zip": "a_b"},
    ]
    output = write(tmp_path, [rows[:1], [], rows[1:]], format(partition_by=["day", "n", "zip"]))
    assert output.parts[0].name == f"day=2026-01-02/n=7/zip=01234/part-00000{format.extension}"
    assert list(output) == output.arrow().to_table().to_pylist() == rows
    assert output.columns == list(rows[0]) and verify_output(output.url).ok
    for number, (below, count) in enumerate([("", 3), ("/day=2026-01-02", 1), ("/**/part-*", 3)]):
        function = jr.batch(lambda batch: batch) if number == 2 else lambda row: [row]
        job = jr.Job(map=function, input_format=format(), output_format="arrow")
        assert list(run_locally(job, tmp_path, output.url + below, f"again-{number}")) == rows[:count]
    (tmp_path / "out/day=2026-01-02/n=7/stray").write_text("{}")
    assert verify_output(output.url).problems == ["day=2026-01-02/n=7/stray is not in the manifest"]
    with pytest.raises(jr.SpecError, match="n=7/stray"):
        write(tmp_path, [rows], "jsonl", mode="overwrite_all")


def test_many_partitions_need_few_open_files_and_one_file_each(tmp_path: Path) -> None:
    """The rows pass through the spool several times, and every time each partition has some."""
    buffer = RowBuffer(jr.Parquet(partition_by="k"), bytes_max=1 << 14)
    before = len(os.listdir("/dev/fd"))
    buffer.add_all({"k": number % 100, "v": number} for number in range(10_000))
    assert len(os.listdir("/dev/fd")) == before + 1
    parts = {directory: [batch["v"].to_pylist() for batch in batches] for directory, batches in buffer.parts()}
    assert parts == {f"k={k}/": [list(range(k, 10_000, 100))] for k in range(100)}


def by_day_and_shop(line: str) -> Iterator[tuple[tuple[int, int], int]]:
    if line == "bad":
        raise ValueError(line)
    return (((day, shop), 1) for day in range(3) for shop in range(20))


def daily(key: tuple[int, int], counts: Iterable[int]) -> Iterator[dict[str, Any]]:
    late = {"total": 0.5, "at": date(2026, 1, 1)} if key == (2, 7) else {}
    yield {"day": key[0], "shop": key[1], "total": sum(counts)} | late


DAILY = [{"at": None} | row for key, _ in by_day_and_shop("") for row in daily(key, [1])]


def sorted_rows(rows: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    return sorted(rows, key=lambda row: (row["day"], row["shop"]))


@pytest.mark.parametrize("format", [jr.Parquet, jr.Csv, jr.JsonLines])
def test_rows_of_all_reducers_share_one_file_per_partition(tmp_path: Path, format: Any) -> None:
    job = jr.Job(map=by_day_and_shop, reduce=daily, output_format=format(partition_by="day"), on_error="keep")
    output = run_locally(job, tmp_path, ["x", "bad"], reducers=4)
    assert (len(output.parts), len(output._manifest.bad_records)) == (3, 1)
    assert sorted_rows(output) == DAILY and verify_output(output.url).ok


def test_rows_of_a_map_after_a_shuffle_are_regrouped_with_its_named_outputs(tmp_path: Path) -> None:
    def to_row(pair: tuple[tuple[int, int], int]) -> Iterator[dict[str, Any]]:
        for row in daily(pair[0], [pair[1]]):
            jr.named_output("copy").write(row)
            yield row

    steps = [jr.Step(map=by_day_and_shop, reduce=jr.Sum()), jr.Step(map=to_row)]
    schema = pa.schema([pa.field("day", "int8", False), ("shop", "int8"), ("total", "float32"), ("at", "date32")])
    job = jr.Job(steps=steps, output_format=jr.Parquet(schema=schema, partition_by="day"), outputs={"copy": "csv"})
    main = run_locally(job, tmp_path, ["x"], reducers=4)
    copy = jr.open_output(main.url, name="copy")
    assert (len(main.parts), len(copy.parts)) == (3, 1) and sorted_rows(main) == sorted_rows(copy) == DAILY


def test_dataset_writes_one_file_per_partition(tmp_path: Path) -> None:
    counts = jr.from_items(DAILY).groupby(["day", "shop"]).aggregate(n=jr.Count())
    counts.union(counts.map(dict)).write_parquet(tmp_path / "out", partition_by="day", inline=True, slots=4)
    output = jr.open_output(tmp_path / "out")
    assert len(list(output)) == 120 and len(output.parts) == 6  # One for each side of the union.


def test_partition_function_decides_the_part_of_each_row(tmp_path: Path) -> None:
    format = jr.Parquet(partition_by="day")
    job = jr.Job(map=by_day_and_shop, reduce=daily, partition=lambda key, n: key[1] % n, output_format=format)
    assert len(run_locally(job, tmp_path, ["x"], reducers=2).parts) == 6


def test_large_partition_has_several_writers_and_small_batches() -> None:
    def batches(task: int) -> list[list[Any]]:
        buffer = RowBuffer(jr.Parquet(partition_by="k"), bytes_max=1 << 22)
        buffer.add_all({"k": min(number, 1), "n": number, "v": "x" * 10_000} for number in range(600))
        return list(map(list, buffer.regrouped(task, 4, 16 << 20)))

    sent, rows = list(map(batches, range(4))), dict[str, list[list[int]]]()
    assert sent[0] == batches(0) and max(len(data) for some in sent[0] for _, data in some) < 3 << 20
    for writer in range(4):
        buffer = RowBuffer(jr.Parquet(partition_by="k"))
        for serialized in (serialized for task in sent for serialized in task[writer]):
            buffer.add_serialized(serialized)
        for directory, batches in buffer.parts():
            rows.setdefault(directory, []).append([n for batch in batches for n in batch["n"].to_pylist()])
    assert rows == {"k=0/": [[0] * 4], "k=1/": [list(range(1, 600)) * 2] * 2}


def test_replace_refuses_to_drop_partitions(tmp_path: Path) -> None:
    def days(*numbers: int, format: Any = jr.Csv(partition_by="day"), mode: str = "overwrite") -> list[int]:
        rows = [{"day": number, "v": 0} for number in numbers]
        return [row["day"] for row in write(tmp_path, [rows], format, mode=mode)]

    assert (days(1), days(1, 2)) == ([1], [1, 2])
    with pytest.raises(
        CommitRefused, match=r"drop the partition day=1/.*overwrite_partitions.*each day.*overwrite_all"
    ):
        days(2, 3)
    with pytest.raises(jr.SpecError, match="drop the partition day=1/ and 1 more"):  # Known before any work.
        days(1, 2, format="csv")
    assert [row["day"] for row in jr.open_output(tmp_path / "out")] == [1, 2]
    assert (days(3, mode="overwrite_all"), days(mode="overwrite_all")) == ([3], [])
    assert verify_output(str(tmp_path / "out")).ok


# --- named outputs ---------------------------------------------------------------------------------------------------


def noting_map(record: Any) -> Iterator[tuple[str, int]]:
    word = record if isinstance(record, str) else record[0]
    jr.named_output("seen").write({"stage": jr.task().stage, "word": word})
    if word == "bad":
        raise ValueError(word)
    yield word, 1


def noting_reduce(word: str, counts: Iterable[int]) -> Iterator[tuple[str, int]]:
    jr.named_output("seen").write(pa.table({"stage": [jr.task().stage], "word": [word], "count": [sum(counts)]}))
    yield word, 1


def test_named_outputs_from_every_stage(tmp_path: Path) -> None:
    step = jr.Step(map=noting_map, reduce=noting_reduce)
    job = jr.Job(steps=[step, step], outputs={"seen": jr.Parquet(partition_by="stage"), "unused": "csv"})
    output = run_locally(job, tmp_path, ["a", "b", "a"], reducers=2)
    assert sorted(output) == [("a", 1), ("b", 1)]
    seen = list(jr.open_output(output.url, name="seen"))
    assert sorted(tuple(row.values()) for row in seen) == [
        ("1-map", "a", None), ("1-map", "a", None), ("1-map", "b", None), ("1-reduce", "a", 2), ("1-reduce", "b", 1),
        ("2-map", "a", None), ("2-map", "b", None), ("2-reduce", "a", 1), ("2-reduce", "b", 1),
    ]  # fmt: skip
    assert list(jr.open_output(output.url, name="unused")) == []
    assert sorted(os.listdir(output.url)) == ["_SUCCESS", "main", "seen", "unused"] and verify_output(output.url).ok
    named: dict[str, list[Any]] = {}
    assert run_inline(job, ["a", "b", "a"], outputs=named) == [("a", 1), ("b", 1)]
    assert sorted(map(str, named["seen"])) == sorted(map(str, seen)) and named["unused"] == []
    run_locally(job, tmp_path, ["c"], reducers=1, mode="overwrite")


@pytest.mark.parametrize("reduce", [None, jr.Sum()])
def test_named_outputs_together_with_bad_records(tmp_path: Path, reduce: Any) -> None:
    job = jr.Job(map=noting_map, reduce=reduce, on_error="keep", outputs={"seen": "jsonl"})
    output = run_locally(job, tmp_path, ["a", "bad", "b"], reducers=2 if reduce else None)
    assert sorted(output) == [("a", 1), ("b", 1)]
    assert sorted(row["word"] for row in jr.open_output(output.url, name="seen")) == ["a", "b", "bad"]
    (kept,) = Path(output.url).glob("_bad_records/*")
    assert json.loads(kept.read_text())["record"] == "bad"


def test_bad_records_need_one_side_task_and_leave_the_layout(tmp_path: Path) -> None:
    job = jr.Job(map=by_day_and_shop, reduce=daily, output_format="jsonl", on_error="keep")
    result = job.run(items=["bad", "x", "bad"], output=tmp_path / "out", inline=True, mappers=3, reducers=2)
    manifest = jr.open_output(result.output)._manifest
    assert sorted(os.listdir(result.output)) == ["_SUCCESS", "_bad_records", "part-00000.jsonl", "part-00001.jsonl"]
    assert [(part.name, part.records) for part in manifest.bad_records] == [("_bad_records/part-00002.jsonl", 2)]
    assert [schema.output for schema in manifest.row_schemas] == ["main"] and verify_output(result.output).ok


def test_bad_records_cannot_be_named_by_user_code() -> None:
    job = jr.Job(map=lambda line: jr.named_output("_bad_records").write({"json": line}), on_error="keep")
    with pytest.raises(jr.TaskError, match="no named output '_bad_records'"):
        run_inline(job, ["a"])


def test_inline_run_has_side_stages(tmp_path: Path) -> None:
    job = jr.Job(map=noting_map, reduce=jr.Sum(), outputs={"seen": "jsonl"})
    result = job.run(items=["a", "a"], output=tmp_path / "out", inline=True)
    assert len(list(jr.open_output(result.output, name="seen"))) == 2


def test_misuse_of_named_outputs_is_an_error() -> None:
    def partition(key: str, reducers: int) -> int:
        jr.named_output("seen").write({})
        return 0

    for function in ({"combine": noting_reduce}, {"partition": partition}):
        with pytest.raises(jr.NonRetryableError, match="from a combine or partition function"):
            run_inline(jr.Job(map=noting_map, reduce=noting_reduce, outputs={"seen": "jsonl"}, **function), "aaaa")
    with pytest.raises(jr.NonRetryableError, match="no named output 'seen'; declare it"):
        run_inline(jr.Job(map=noting_map, reduce=jr.Sum(), on_error="skip"), "a")
    with pytest.raises(TaskError, match="named output 'seen': expected a row"):
        run_inline(jr.Job(map=lambda line: jr.named_output("seen").write(line), outputs={"seen": "csv"}), "a")

    class Early:
        def __init__(self) -> None:
            jr.named_output("seen").write({"a": 1})

        def __call__(self, line: str) -> None: ...

    with pytest.raises(jr.NonRetryableError, match="written too early"):
        run_inline(jr.Job(map=Early, outputs={"seen": "csv"}), "a")
    for outputs in ({"main": "csv"}, {"a/b": "csv"}, {"seen": "text"}, ["seen"]):
        with pytest.raises(jr.SpecError, match=r"outputs= (cannot have the name|must be a dict)|writes only pairs"):
            jr.Job(map=noting_map, outputs=outputs)  # type: ignore[arg-type]


def test_input_sample_writes_no_named_rows() -> None:
    named: dict[str, list[Any]] = {}
    job = jr.Job(map=noting_map, reduce=jr.Sum(), partition=jr.TotalOrder(), outputs={"seen": "jsonl"})
    assert len(run_inline(job, "abc", outputs=named)) == len(named["seen"]) == 3


@pytest.mark.parametrize("format", FORMATS)
def test_an_output_is_an_arrow_stream(tmp_path: Path, format: str) -> None:
    rows = [{"n": 1, "word": "a"}, {"n": 2, "word": None}]
    assert pa.table(write(tmp_path, [rows[:1], [], rows[1:]], format)).to_pylist() == rows


def test_the_stream_of_pairs_has_keys_and_values(tmp_path: Path) -> None:
    assert pa.table(write(tmp_path, [[("a", 1)]], "parquet")).to_pylist() == [{"key": "a", "value": 1}]


@pytest.mark.parametrize("record", [{"n": 1}, ("n", 1)])
@pytest.mark.parametrize("codec", ["zstd", "gzip", "lz4", "brotli", "none"])
def test_parquet_compression(tmp_path: Path, codec: str, record: Any) -> None:
    output = write(tmp_path, [[record]], f"parquet:compression={codec}")
    found = pq.read_metadata(output.path(output.parts[0])).row_group(0).column(0).compression
    assert found.lower().startswith(codec.replace("none", "uncompressed"))
    assert list(output) == [record]


@pytest.mark.parametrize("options", [{"compression": "xz"}, {"max_file_bytes": 100}, {"max_file_bytes": "1GiB"}])
def test_invalid_parquet_options_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(jr.SpecError, match=f"{next(iter(options))}= must be"):
        jr.Parquet(**options)


@pytest.mark.parametrize("partition_by", [(), "day"])
def test_files_stay_below_their_limit_and_in_order(tmp_path: Path, partition_by: Any) -> None:
    random = np.random.default_rng(0)
    rows = [{"n": n, "data": random.bytes(40 if n % 1_000 else 9_000), "day": 1} for n in range(8_000)]
    format = jr.Parquet(max_file_bytes=1 << 16, partition_by=partition_by)
    output = write(tmp_path, [rows[:7_000], [], rows[7_000:]], format)
    names = [part.name for part in output.parts]
    assert names == sorted(names) and names[1].endswith("part-00000-00001.parquet")
    assert all(part.bytes <= 1 << 16 for part in output.parts) and len(names) < 16
    assert list(output) == rows
    assert verify_output(output.url).ok


def test_only_repetitive_columns_get_a_parquet_dictionary(tmp_path: Path) -> None:
    output = write(tmp_path, [[{"id": n, "kind": n % 7, "tags": ["a"]} for n in range(5_000)]], "parquet")
    group = pq.read_metadata(output.path(output.parts[0])).row_group(0)
    assert [group.column(number).has_dictionary_page for number in range(3)] == [False, True, True]


@pytest.mark.parametrize(
    "value",
    [
        np.float32(1.5), np.uint8(3), np.bool_(True), np.str_("a"), np.datetime64("2026-01-02"), np.ones(2, np.float32),
        np.ones((2, 2), np.int16), [np.int64(1), 2], {"vector": np.ones(1)}, Colour.RED, Point(1, 2.0), UUID(int=1),
        ("a", 1), [1, 2.5], 2**70, Decimal("1E+3"), bytearray(b"a"),
        Order(number=1, at=Point(1, 2.0), colour=Colour.RED),
    ],
    ids=repr,
)  # fmt: skip
def test_a_batch_accepts_what_an_output_accepts(value: Any) -> None:
    rows = [{"x": value}, {"x": None}, {"x": value}]
    (batch,) = batches_of(rows)
    assert pa.table(batch).equals(table_of(rows))


def test_objects_are_rows_of_a_batch() -> None:
    (batch,) = batches_of([Point(1, 2.0), {"y": 3}])
    assert batch.to_pydict() == {"y": [1, 3], "x": [2.0, None]}
