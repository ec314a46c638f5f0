"""The option `schema_mode`, and loads whose columns or inferred types vary. Other engines read the results."""

import json
from collections.abc import Callable
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, Field, write_deltalake
from pyiceberg.transforms import IdentityTransform
from pyiceberg.types import LongType, StringType

import jobrunner as jr
from jobrunner import SpecError, TaskError
from jobrunner.connectors.iceberg import catalog as iceberg_catalog
from jobrunner.data.formats.outputs import BadOutput
from jobrunner.data.formats.registry import output_format
from jobrunner.support.errors import CommitRefused
from tests.support.formats.tables import KINDS, Lake, Process, Row, in_order

OLD = [{"day": "a", "n": 1}, {"day": "b", "n": 2}]
NEW = [{"day": "b", "n": 3, "at": datetime(2026, 1, 2, 3)}, {"day": "c", "n": 4, "at": None}]
MakeDataset = Callable[[list[Row]], jr.Dataset[Any]]


@pytest.fixture(params=KINDS)
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> Lake:
    return Lake(request.param, tmp_path)


@pytest.fixture(params=["typed", "python"])
def dataset(request: pytest.FixtureRequest) -> MakeDataset:
    if request.param == "typed":
        return lambda rows: jr.from_arrow(pa.Table.from_pylist(rows))
    return jr.from_items


def load(lake: Lake, rows: jr.Dataset[Any], mode: str = "append", **options: Any) -> None:
    rows.write(lake.name, lake.format(mode=mode, **options), inline=True)


def columns(lake: Lake) -> list[str]:
    return [field.name for field in lake.table().schema().fields]


def assert_rows(lake: Lake, rows: list[Row]) -> None:
    expected = in_order(dict.fromkeys(columns(lake)) | row for row in rows)
    assert lake.rows() == lake.read() == in_order(lake.polars().collect().to_dicts()) == expected


def add_column(lake: Lake, name: str, kind: str) -> None:
    if lake.kind == "delta":
        lake.table().alter.add_columns(Field(name, kind))
    else:
        lake.table().update_schema().add_column(name, {"long": LongType(), "string": StringType()}[kind]).commit()


@pytest.mark.parametrize(("mode", "kept"), [("append", OLD), ("overwrite", []), ("overwrite_partitions", OLD[:1])])
@pytest.mark.ci_cases("delta-typed-*", "iceberg-python-*")
def test_merge_adds_columns(lake: Lake, dataset: MakeDataset, mode: str, kept: list[Row]) -> None:
    lake.write(OLD, partition_by=["day"])
    load(lake, dataset([{"at": row["at"], **row} for row in NEW]), mode, schema_mode="merge")
    assert columns(lake) == ["day", "n", "at"]
    assert_rows(lake, kept + NEW)
    lake.assert_clean()


@pytest.mark.ci_cases("delta-python", "iceberg-typed")
def test_merge_adds_fields_to_structs(lake: Lake, dataset: MakeDataset) -> None:
    lake.write([{"s": {"a": 1.5}, "items": [{"a": 1}]}])
    new = {"s": {"b": "x", "a": 2, "none": None}, "items": [{"b": {"c": 1}, "none": None}], "t": {"u": [1], "v": None}}
    load(lake, dataset([new, {"s": None, "items": [], "t": None}]), schema_mode="merge")
    old = {"s": {"a": 1.5, "b": None}, "items": [{"a": 1, "b": None}]}
    assert_rows(
        lake, [old, {"s": {"a": 2.0, "b": "x"}, "items": [{"a": None, "b": {"c": 1}}], "t": {"u": [1]}}, {"items": []}]
    )


def test_values_of_a_map_get_no_new_fields(lake: Lake) -> None:
    def schema(*names: str) -> pa.Schema:
        return pa.schema({"m": pa.map_(pa.string(), pa.struct(dict.fromkeys(names, pa.int64())))})

    lake.write([{"m": {"k": {"a": 1}}}], schema=schema("a"))
    with pytest.raises(BadOutput, match=r"'m\.b'.*values of a map"):
        lake.write([{"m": {"k": {"b": 2}}}], schema_mode="merge")
    with pytest.raises(SpecError, match=r"'m\.value\.b'"):
        lake.submit(schema_mode="merge", schema=schema("b"))


@pytest.mark.ci_cases("delta-typed", "iceberg-python")
def test_column_of_only_none_is_added_with_its_first_value(lake: Lake, dataset: MakeDataset) -> None:
    for number in (1, 2):
        load(lake, dataset([{"n": number, "note": None}]), schema_mode="merge")
        assert columns(lake) == ["n"]
    load(lake, dataset([{"n": 3, "note": 0.5}]), schema_mode="merge")
    assert_rows(lake, [{"n": 1}, {"n": 2}, {"n": 3, "note": 0.5}])


@pytest.mark.extended
def test_tasks_that_find_different_columns_agree(lake: Lake, tmp_path: Path) -> None:
    lake.write([{"n": 0, "price": 0.5}])
    rows = [{"n": 1, "price": 1}, {"n": 2, "a": None, "b": 1}, {"n": 3, "a": "x"}, {"n": 4, "b": 2.5}]
    (tmp_path / "in").mkdir()
    for row in rows:
        (tmp_path / f"in/{row['n']}.jsonl").write_text(json.dumps(row))
    text = "delta:mode=append,schema_mode=merge"
    assert output_format(text) == jr.Delta(mode="append", schema_mode="merge")
    with pytest.raises(SpecError, match="must be 'merge' or 'overwrite'"):
        output_format("delta:schema_mode=add")
    format = lake.format(mode="append", schema_mode="merge")
    job = jr.Job(map=lambda row: [row], input_format="jsonl", output_format=format)
    result = job.run(input=tmp_path / "in", output=lake.name, mappers=4, slots=2)
    assert result.status.stages[0].tasks == 4
    assert_rows(lake, [{"n": 0, "price": 0.5}, rows[0] | {"price": 1.0}, rows[1] | {"b": 1.0}, *rows[2:]])
    query = f"select sum(b), max(a) from read_parquet('{lake.location}/**/*.parquet', union_by_name = true)"
    assert duckdb.sql(query).fetchall() == [(3.5, "x")]


@pytest.mark.parametrize(
    ("row", "options", "words"),
    [
        ({"n": 1, "note": "x"}, {}, "'note'.*schema_mode"),
        ({"n": 1, "note": "x"}, {"mode": "overwrite"}, "'note'.*schema_mode"),
        ({"s": {"b": 1}}, {}, r"'s\.b'.*schema_mode"),
        ({"n": 1}, {"schema": pa.schema({"n": "int64", "note": "string"})}, "'note'.*schema_mode"),
        ({"N": 1}, {"schema_mode": "merge"}, "'n' and 'N' differ only in case"),
        ({"s": {"A": 1}}, {"schema_mode": "merge"}, r"'s\.a' and 's\.A' differ only in case"),
        ({"n": "x", "note": "x"}, {"schema_mode": "merge"}, "'n'.*string"),
        ({"s": 1, "note": "x"}, {"schema_mode": "merge"}, "'s'"),
        ({"n": 1}, {"mode": "overwrite", "schema_mode": "overwrite"}, "'day'"),
    ],
)
@pytest.mark.ci_cases("delta-python-*", "iceberg-typed-*")
def test_rows_that_cannot_fit_change_nothing(
    lake: Lake, dataset: MakeDataset, row: Row, options: dict[str, Any], words: str
) -> None:
    lake.write([{"day": "a", "n": 1, "s": {"a": 1}}], partition_by=["day"])
    before = lake.files()
    if options.get("schema_mode") != "overwrite":
        row = {"day": "a", **row}
    errors: Any = SpecError  # Before any work, if the schema is known.
    if dataset == jr.from_items:
        errors = jr.JobrunnerError
    with pytest.raises(errors, match=words):
        load(lake, dataset([row]), **options)
    assert lake.files() == before


@pytest.mark.ci_cases("delta-python", "iceberg-typed")
def test_overwrite_replaces_the_schema_and_keeps_history(lake: Lake, dataset: MakeDataset) -> None:
    old = [{"day": "a", "n": 1, "gone": 1, "note": "x"}]
    lake.write(old, partition_by=["day"])
    pinned = {"version": 0}
    if lake.kind == "iceberg":
        pinned = {"snapshot": lake.table().current_snapshot().snapshot_id}
    new = [{"n": "one", "at": datetime(2026, 1, 2), "day": "b", "note": None}]
    load(lake, dataset(new), "overwrite", schema_mode="overwrite")
    assert columns(lake) == list(new[0])
    lake.write([{"day": "c", "note": "y", "gone": "back"}], schema_mode="merge")
    assert_rows(lake, [*new, {"day": "c", "note": "y", "gone": "back"}])
    assert lake.read(**pinned) == old
    lake.write([], "overwrite", schema_mode="overwrite")
    assert_rows(lake, [])
    assert columns(lake) == [*new[0], "gone"]


def test_iceberg_keeps_comments_and_the_columns_of_its_sort_order(tmp_path: Path) -> None:
    lake = Lake("iceberg", tmp_path)
    lake.write(OLD)
    lake.table().update_schema().update_column("n", doc="a count").commit()
    lake.table().update_sort_order().asc("day", IdentityTransform()).commit()
    lake.write(NEW, schema_mode="merge")
    assert lake.table().schema().find_field("n").doc == "a count"
    with pytest.raises(SpecError, match="lack the column 'day'"):
        lake.submit("overwrite", schema_mode="overwrite", schema=pa.schema({"n": "int64"}))
    lake.write([{"day": "d"}], "overwrite", schema_mode="overwrite")
    assert lake.rows() == [{"day": "d"}]


@pytest.mark.parametrize("mode", ["append", "overwrite"])
def test_delta_keeps_comments_and_features(tmp_path: Path, mode: str) -> None:
    lake = Lake("delta", tmp_path)
    schema = pa.schema([("day", "string"), pa.field("n", "int64", False, {"comment": "a count"})])
    write_deltalake(lake.name, pa.Table.from_pylist(OLD, schema), configuration={"delta.enableChangeDataFeed": "true"})
    lake.write(NEW, mode, schema_mode="merge")
    field = lake.table().schema().fields[1]
    assert (field.metadata, field.nullable) == ({"comment": "a count"}, False)
    assert set(lake.table().protocol().writer_features) >= {"changeDataFeed", "timestampNtz"}


def test_dropped_iceberg_column_does_not_lend_its_values(tmp_path: Path) -> None:
    lake = Lake("iceberg", tmp_path)
    lake.write(OLD)
    lake.table().update_schema().delete_column("n").commit()
    lake.write([{"day": "c", "n": 3}], schema_mode="merge")
    assert_rows(lake, [{"day": "a"}, {"day": "b"}, {"day": "c", "n": 3}])


@pytest.mark.parametrize(("name", "kind"), [("x", "long"), ("x", "string"), ("X", "long"), ("other", "long")])
def test_column_that_another_writer_adds_meanwhile(lake: Lake, name: str, kind: str) -> None:
    lake.write(OLD)
    new = [{"day": "c", "n": 3, "x": 4}]
    job = lake.submit(schema_mode="merge").run(new)
    add_column(lake, name, kind)
    if (name, kind) == ("x", "long") or (lake.kind, name) == ("delta", "other"):
        job.finish()
        assert_rows(lake, OLD + new)
        return
    with pytest.raises(CommitRefused, match=r"changed while the job ran.*'x'"):
        job.publish()
    assert job.abort() == "withdrawn" and columns(lake) == ["day", "n", name]
    assert_rows(lake, OLD)


def test_iceberg_column_added_during_the_commit_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lake = Lake("iceberg", tmp_path)
    lake.write(OLD)
    job = lake.submit(schema_mode="merge").run([{"x": 4}])
    set_schema = iceberg_catalog._schema_updates
    monkeypatch.setattr(
        iceberg_catalog, "_schema_updates", lambda *given: (add_column(lake, "other", "long"), set_schema(*given))[1]
    )
    with pytest.raises(CommitRefused, match="field id of the new column 'x'"):
        job.publish()
    assert columns(lake) == ["day", "n", "other"]


@pytest.mark.ci_cases("overwrite-kill", "overwrite_partitions-pause")
@pytest.mark.parametrize("action", ["kill", "pause"])
@pytest.mark.parametrize("mode", ["overwrite", "overwrite_partitions"])
def test_delta_publisher_that_stops_between_its_commits(tmp_path: Path, mode: str, action: str) -> None:
    lake = Lake("delta", tmp_path)
    lake.write(OLD[1:], partition_by=["day"])
    job = lake.submit(mode, reads=True, schema_mode="merge").run(NEW)
    with Process(job.publish, f"table.schema.prepared={action}") as first:
        first.wait() if action == "kill" else first.wait_until_paused()
        assert_rows(lake, OLD[1:])
        job.publish()
        if action == "pause":
            first.resume()
            assert first.wait() == 0
    assert DeltaTable(lake.name).version() == 2
    assert_rows(lake, NEW)


def test_failed_job_changes_no_schema(lake: Lake) -> None:
    lake.write(OLD)
    with pytest.raises(TaskError):
        load(lake, jr.from_items([1, 0]).map(lambda n: {"x": 1 / n}), schema_mode="merge")
    assert lake.submit(schema_mode="merge").run(NEW).abort() == "withdrawn"
    assert columns(lake) == ["day", "n"] and lake.version() == (lake.kind == "iceberg")


@pytest.mark.parametrize("has_function", [False, True])
@pytest.mark.parametrize("format", ["csv", "jsonl", "parquet"])
@pytest.mark.ci_cases("delta-*-False", "iceberg-jsonl-True")
def test_files_of_one_night_with_different_columns(lake: Lake, tmp_path: Path, format: str, has_function: bool) -> None:
    lake.write([{"n": 0, "price": 0.5}])
    rows = [{"n": 1, "price": 2}, {"tip": 3, "price": 2.5, "n": 2}, {"n": 3}]
    (tmp_path / "in").mkdir()
    for row in rows:
        path = tmp_path / f"in/{row['n']}.{format}"
        if format == "parquet":
            pq.write_table(pa.Table.from_pylist([row]), path)
        elif format == "jsonl":
            path.write_text(json.dumps(row))
        else:
            path.write_text(f"{','.join(row)}\n{','.join(map(str, row.values()))}\n")
    new = jr.read(tmp_path / "in", format)
    if has_function:
        new = new.map(dict)
    load(lake, new, schema_mode="merge")
    assert_rows(lake, [{"n": 0, "price": 0.5}, {"n": 1, "price": 2.0}, *rows[1:]])


def test_csv_takes_the_types_of_the_table(lake: Lake, tmp_path: Path) -> None:
    old = {"n": 1, "zip": "007", "delay": 5, "price": Decimal("1.25"), "at": datetime(2026, 1, 1, 3), "day": date.min}
    schema = pa.Table.from_pylist([old]).schema
    lake.write([old], schema=schema)
    path = tmp_path / "night.csv"
    path.write_text("n,zip,delay,price,at,day\n2,1.50,,2.10,2026-01-02,\n")
    load(lake, jr.read_csv(path).filter(jr.col("n") > 1))
    assert_rows(lake, [old, {"n": 2, "zip": "1.50", "price": Decimal("2.10"), "at": datetime(2026, 1, 2)}])
    # The filter must see what `show` would.
    with pytest.raises(SpecError, match="'zip'"):
        load(lake, jr.read_csv(path).filter(jr.col("zip") > 1))
    path.write_text("n,delay\n3,007\n")
    with pytest.raises(jr.TaskError, match="'delay': '007'"):
        load(lake, jr.read_csv(path))


def test_empty_csv_column_passes_through_functions(lake: Lake, tmp_path: Path) -> None:
    lake.write([{"n": 1, "delay": 5, "note": "x"}])
    path = tmp_path / "night.csv"
    path.write_text("n,delay,note\n2,,\n")
    load(lake, jr.read_csv(path).map(dict))
    load(lake, jr.read_csv(path).map_batches(lambda batch: batch))
    assert_rows(lake, [{"n": 1, "delay": 5, "note": "x"}, *2 * [{"n": 2, "note": None}]])


@pytest.mark.ci_cases("delta")
def test_incremental_merges_of_csv_whose_columns_and_types_vary(lake: Lake, tmp_path: Path) -> None:
    nights = [
        "id,zip,price,delay\n1,007,1.5,3\n2,008,2.5,4\n",
        "id,zip,price,delay,tip\n2,123,2,,7\n",
        "zip,id,tip\n1.50,3,\n",
    ]
    (tmp_path / "in").mkdir()
    for night, text in enumerate(nights):
        (tmp_path / f"in/{night}.csv").write_text(text)
        load(lake, jr.read_csv(tmp_path / "in", incremental=True), "merge", on="id", schema_mode="merge")
    first = {"id": 1, "zip": "007", "price": 1.5, "delay": 3}
    assert_rows(lake, [first, {"id": 2, "zip": "123", "price": 2.0, "tip": 7}, {"id": 3, "zip": "1.50"}])


@pytest.mark.parametrize("schema_mode", ["merge", "overwrite"])
def test_imported_files_may_have_new_columns(tmp_path: Path, schema_mode: str) -> None:
    lake = Lake("iceberg", tmp_path)
    old = {"id": 1, "stops": [{"city": "Oslo"}]}
    new = {"id": 2, "stops": [{"city": "Lima", "days": 3}], "guide": {"name": "Ann"}}

    def add_file(row: dict[str, Any]) -> None:
        path = f"{tmp_path}/{row['id']}.parquet"
        pq.write_table(pa.Table.from_pylist([row]), path)
        lake.table().add_files([path])

    lake.write([old])
    add_file(old)
    lake.write([new], "overwrite", schema_mode=schema_mode)
    add_file(new)
    assert lake.read() == lake.rows() == [new, new]


def test_one_error_names_all_unfit_columns(tmp_path: Path) -> None:
    lake = Lake("delta", tmp_path)
    waits = pa.array([1], pa.duration("us"))
    unfit = jr.from_arrow(pa.table({"a": waits, "id": [1], "b": waits}))
    for _table in ("new", "existing"):
        with pytest.raises(jr.SpecError, match=r"'a'.*'b'"):
            unfit.write_delta(lake.name, mode="append", inline=True)
        lake.write([{"a": 1, "id": 1}])
