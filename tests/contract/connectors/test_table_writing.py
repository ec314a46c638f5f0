"""What jobs write to Delta and Iceberg tables, as Polars and the tables' libraries read it, and what they refuse."""

import json
import shutil
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import numpy as np
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, write_deltalake
from pyiceberg.transforms import BucketTransform
from pyiceberg.types import LongType, StringType

import jobrunner as jr
from jobrunner import SpecError
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.commit.registry import committer_at
from jobrunner.connectors.iceberg import catalog as iceberg_catalog
from jobrunner.data.formats.outputs import BadOutput
from jobrunner.data.formats.registry import input_format, output_format
from jobrunner.support.errors import CommitRefused
from jobrunner.support.settings.structs import Settings
from jobrunner.testing import run_inline
from tests.support.formats.tables import KINDS, Lake, in_order

ROW = {
    "text": "ü", "n": 1, "x": 0.5, "flag": True, "data": b"\0", "day": date(2026, 1, 2), "price": Decimal("1.25"),
    "local": datetime(2026, 1, 2, 3), "instant": datetime(2026, 1, 2, 3, tzinfo=timezone(timedelta(hours=2))),
    "small": np.uint8(200), "large": 2**63, "nested": {"items": [{"a": 1}], "name": "n"},
}  # fmt: skip
ONE = [{"day": "a", "n": 1}]


@pytest.fixture(params=KINDS)
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> Lake:
    return Lake(request.param, tmp_path)


@pytest.fixture
def delta(tmp_path: Path) -> Lake:
    return Lake("delta", tmp_path)


@pytest.fixture
def iceberg(tmp_path: Path) -> Lake:
    return Lake("iceberg", tmp_path)


def assert_all_read(lake: Lake, rows: list[dict[str, Any]]) -> None:
    found = lake.rows()
    assert found == lake.read() == in_order(jr.open_output(lake.location))
    assert in_order(lake.polars().collect().to_dicts()) == found
    assert len(found) == len(rows) and all(row in found for row in rows)


def test_types_survive_creating_and_appending(lake: Lake) -> None:
    lake.write([ROW], "error")
    lake.write([{"n": 2, "x": 3}, ROW])
    assert_all_read(lake, [ROW, ROW, dict.fromkeys(ROW) | {"n": 2, "x": 3.0}])
    assert jr.open_output(lake.location).columns == list(ROW)
    lake.assert_clean()


@pytest.mark.parametrize("permutation", [None, [1, 0]])
def test_declared_tensors_are_stored_as_nested_lists(lake: Lake, permutation: list[int] | None) -> None:
    schema = {"n": pa.int64(), "image": pa.fixed_shape_tensor(pa.uint8(), [2, 3], permutation=permutation)}
    image = np.arange(6, dtype=np.uint8).reshape(2, 3).transpose(permutation or [0, 1])
    rows = jr.from_items([{"n": 1, "image": image}, {"n": 2, "image": None}]).map(dict, schema=schema)
    rows.write(lake.name, format=lake.format(), inline=True)
    rows.write(lake.name, format=lake.format(mode="append"), inline=True)
    lake.write(rows.to_arrow(inline=True))
    assert_all_read(lake, [{"n": 1, "image": image.tolist()}, {"n": 2, "image": None}] * 3)


def test_maps_are_written_from_rows_and_batches(lake: Lake) -> None:
    def batch(item: pa.DataType, value: Any) -> pa.Table:
        return pa.table({"m": pa.array([[("skipped", None)], [("k", value)], None], pa.map_(pa.string(), item))})[1:]

    lake.write(batch(pa.struct({"a": pa.int64(), "b": pa.list_(pa.string())}), {"a": 1, "b": ["x"]}))
    lake.write([{"m": {"k": {"a": 2}}}])
    lake.write(batch(pa.struct({"a": pa.int32()}), {"a": 3}))
    items = [{"a": 1, "b": ["x"]}, {"a": 2, "b": None}, {"a": 3, "b": None}]
    rows = in_order({"m": [("k", item)]} for item in items)
    assert lake.read() == in_order([{"m": {"k": item}} for item in items] + [{"m": None}] * 2)
    # pyiceberg reads a null map of structs as empty.
    assert [row for row in lake.rows() if row["m"]] == rows
    with pytest.raises(BadOutput, match=r"'m\.c': the schema has no such field"):
        lake.write(batch(pa.struct({"a": pa.int64(), "c": pa.int64()}), {"a": 4, "c": 5}))
    with pytest.raises(BadOutput, match=r"'m\.a': it is string"):
        lake.write(batch(pa.struct({"a": pa.string()}), {"a": "6"}))


@pytest.mark.parametrize(
    ("row", "partition_by", "words"),
    [
        ({"t": date(2026, 1, 2), "t_day": 1}, ["day(t)"], "t_day"),
        ({"a.b": 1, "a": {"b": 2}}, [], r"a\.b"),
        ({"n": 1}, ["bucket(2, n)", "bucket(4, n)"], "only one of bucket"),
    ],
)
def test_iceberg_table_that_cannot_be_created_does_not_block_the_abort(
    iceberg: Lake, row: dict[str, Any], partition_by: list[str], words: str
) -> None:
    job = iceberg.submit(partition_by=partition_by).run([row])
    with pytest.raises(CommitRefused, match=words):
        job.publish()
    assert job.abort() == "withdrawn" and iceberg.files() == []
    with pytest.raises(SpecError, match=words):
        iceberg.submit(partition_by=partition_by, schema=pa.Table.from_pylist([row]).schema)


def test_iceberg_files_of_a_dropped_partition_column_are_not_overwritten(iceberg: Lake) -> None:
    iceberg.write(ONE, partition_by=["day"])
    iceberg.table().update_spec().remove_field("day").commit()
    iceberg.table().update_schema().delete_column("day").commit()
    with pytest.raises(SpecError, match=r"dropped column \(day\)"):
        iceberg.submit("overwrite")
    iceberg.write([{"n": 2}])
    assert iceberg.read() == [{"n": 1}, {"n": 2}]


def test_partition_values_are_read_back_and_replaced(lake: Lake) -> None:
    texts = [*(f"a{chr(code)}b" for code in range(32, 127) if not chr(code).isalnum()), "ü", "NULL", "%20", "01", None]
    for n in (1, 2):
        rows = [{"text": text, "day": date(2026, 1, 2), "part": -1, "n": n} for text in texts]
        lake.write(rows, "overwrite_partitions", partition_by=["text", "day", "part"])
    lake.write([other := {"text": None, "day": None, "part": -1, "n": 3}], "overwrite_partitions")
    assert_all_read(lake, [*rows, other])
    assert lake.polars().filter(pl.col("text").is_null()).collect().height == 2
    assert lake.polars().filter(pl.col("text") == "a/b").collect().height == 1
    with pytest.raises(BadOutput, match="readers take for null"):
        lake.write([{"text": "", "day": None, "part": 1, "n": 1}])


@pytest.mark.parametrize(("mode", "left"), [("append", ONE), ("overwrite", []), ("overwrite_partitions", ONE)])
def test_job_without_rows(lake: Lake, mode: str, left: list[Any]) -> None:
    lake.write(ONE, partition_by=["day"])
    lake.write([], mode)
    assert lake.rows() == lake.read() == left
    lake.assert_clean()


@pytest.mark.parametrize(("rows", "words"), [([], "no rows"), ([{"n": 1, "note": None}], "'note' has no values")])
def test_new_table_of_unknown_types_needs_a_schema(lake: Lake, rows: list[Any], words: str) -> None:
    job = lake.submit().run(rows)
    with pytest.raises(CommitRefused, match=f"{words}.*schema="):
        job.publish()
    assert job.abort() == "withdrawn" and lake.files() == []
    lake.write(rows, schema=pa.schema([("n", "int8"), ("note", "string")]))
    assert lake.rows() == rows


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"id": "1"}, "'id'.*string"),
        ({"id": 1.5}, "'id'"),
        ({"id": 2**40}, "'id'"),
        ({"id": None}, "'id'.*nulls"),
        ({"tags": {"a": 1}}, "'id'.*nulls"),
        ({"id": 1, "new": 1}, "'new'.*no such field"),
        ({"id": 1, "tags": {"a": None}}, "null"),
        ({"id": 1, "at": datetime(2026, 1, 1)}, "'at'"),
    ],
)
def test_row_that_does_not_fit_the_table_names_its_field(lake: Lake, row: dict[str, Any], words: str) -> None:
    tags = pa.map_(pa.string(), pa.field("value", pa.int64(), False))
    schema = pa.schema([pa.field("id", "int32", False), ("tags", tags), ("at", pa.timestamp("us", "UTC"))])
    lake.write([{"id": 1, "tags": {"a": 1}}], schema=schema)
    with pytest.raises(BadOutput, match=words):
        lake.write([row])


@pytest.mark.parametrize(
    ("rows", "words"),
    [
        ([{"a": timedelta(1)}], "no type for column 'a'"),
        ([{"a": 1, "A": 1}], "differ only in case"),
        (pa.table({"a": pa.array([1], pa.timestamp("ns"))}), "'a'.*does not fit"),
    ],
)
def test_values_that_tables_cannot_store_are_refused(lake: Lake, rows: Any, words: str) -> None:
    with pytest.raises(BadOutput, match=words):
        lake.write(rows)


@pytest.mark.parametrize(
    ("mode", "options", "words"),
    [
        ("error", {}, "exists; set mode"),
        ("append", {"partition_by": ["day"]}, "must match the partitioning .* none, not day"),
        ("overwrite_partitions", {}, "has no partitions"),
        ("overwrite", {"schema": pa.schema([("n", "string")])}, "'n' has the type int64"),
        ("append", {"schema": pa.schema([("new", "string")])}, "no column 'new'; schema_mode="),
    ],
)
def test_options_that_contradict_the_table_are_refused(lake: Lake, mode: str, options: Any, words: str) -> None:
    lake.write(ONE)
    files = lake.files()
    with pytest.raises(SpecError, match=words):
        lake.submit(mode, **options)
    assert lake.files() == files


def test_table_that_changes_during_the_job(lake: Lake) -> None:
    """A new nullable column is harmless. A table with other types is not."""
    created = lake.submit().run([{"day": 1}])
    lake.write(ONE)
    with pytest.raises(CommitRefused, match="'day' has the type string"):
        created.publish()
    assert created.abort() == "withdrawn"
    appended = lake.submit().run(ONE)
    if lake.kind == "delta":
        write_deltalake(lake.name, pa.table({"new": pa.array([], "int64")}), mode="append", schema_mode="merge")
    else:
        lake.table().update_schema().add_column("new", LongType()).commit()
    appended.finish()
    assert lake.rows() == [ONE[0] | {"new": None}] * 2


def test_verify_finds_changed_and_missing_files(lake: Lake) -> None:
    lake.write(ONE)
    file = next(Path(lake.location).glob("**/part-*"))
    report = committer_at(lake.location).verify(lake.location)
    assert (report.ok, report.parts, report.records) == (True, 1, 1)
    file.write_bytes(file.read_bytes()[::-1])
    assert "checksum" in committer_at(lake.location).verify(lake.location).problems[0]
    file.unlink()
    assert "missing" in committer_at(lake.location).verify(lake.location).problems[0]


# --- Delta ------------------------------------------------------------------------------------------------------------


def edit_log(lake: Lake, edit: Any) -> None:
    """Change the first commit. `edit` receives its actions by kind."""
    path = Path(lake.name, "_delta_log", f"{0:020}.json")
    actions = {kind: body for line in path.read_text().splitlines() for kind, body in json.loads(line).items()}
    edit(actions)
    path.write_text("\n".join(json.dumps({kind: body}) for kind, body in actions.items()))


def column_rule(key: str, value: Any) -> Any:
    def edit(actions: Any) -> None:
        schema = json.loads(actions["metaData"]["schemaString"])
        schema["fields"][1]["metadata"][key] = value
        actions["metaData"]["schemaString"], actions["protocol"]["minWriterVersion"] = json.dumps(schema), 4

    return lambda lake: edit_log(lake, edit)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda lake: lake.table().alter.add_constraint({"positive": "n > 0"}), "CHECK constraint positive"),
        (lambda lake: lake.table().alter.set_table_properties({"delta.appendOnly": "true"}), "appendOnly"),
        (column_rule("delta.generationExpression", "1"), "generated value in column n"),
        (column_rule("delta.invariants", '{"expression":{"expression":"n > 0"}}'), "invariant in column n"),
        (
            lambda lake: edit_log(lake, lambda log: log["protocol"].update(minWriterVersion=7, writerFeatures=["odd"])),
            "writer feature odd",
        ),
        (
            lambda lake: edit_log(lake, lambda log: log["add"].update(path=log["add"]["path"].replace("-", "%2D"))),
            "escapes that deltalake cannot handle",
        ),
    ],
)
def test_delta_table_with_rules_that_would_be_broken_is_refused(delta: Lake, change: Any, words: str) -> None:
    write_deltalake(delta.name, pa.Table.from_pylist(ONE))
    change(delta)
    with pytest.raises(SpecError, match=words):
        delta.submit("overwrite")


def test_delta_constraint_that_is_added_during_the_job_stops_the_commit(delta: Lake) -> None:
    delta.write(ONE)
    job = delta.submit().run([{"n": -1}])
    delta.table().alter.add_constraint({"positive": "n > 0"})
    with pytest.raises(CommitRefused, match="CHECK constraint"):
        job.publish()


def test_delta_column_mapping_is_refused(delta: Lake) -> None:
    write_deltalake(delta.name, pa.Table.from_pylist(ONE), configuration={"delta.columnMapping.mode": "name"})
    with pytest.raises(SpecError, match="column mapping"):
        delta.submit()


def test_delta_removes_every_path_that_passes_the_check(delta: Lake) -> None:
    from deltalake.transaction import AddAction

    delta.write(ONE)
    names = [f"a{chr(code)}b" for code in [*range(32, 127), 0xFC] if chr(code) != "/"]
    table = delta.table()
    table.create_write_transaction([AddAction(name, 1, {}, 0, True, "{}") for name in names], "append", table.schema())
    delta.write(ONE, "overwrite")
    assert delta.rows() == ONE


@pytest.mark.parametrize("feature", ["delta.enableChangeDataFeed", "delta.enableDeletionVectors"])
def test_delta_table_of_another_writer_survives_maintenance(delta: Lake, feature: str) -> None:
    rows = pa.table({"day": ["a b", "c"], "n": [0, 0]})
    write_deltalake(delta.name, rows, partition_by=["day"], configuration={feature: "true"})
    for mode in ("overwrite_partitions", "append"):
        job = delta.submit(mode).run([{"day": "a b", "n": 1}])
        job.finish()
    delta.table().optimize.compact()
    delta.table().create_checkpoint()
    delta.table().vacuum(0, dry_run=False, enforce_retention_duration=False, full=True)
    assert delta.rows() == delta.read() == [{"day": "a b", "n": 1}] * 2 + [{"day": "c", "n": 0}]
    assert delta.table().transaction_version(job.plan.job) == 1
    delta.assert_clean()


def test_delta_does_not_adopt_a_directory_with_other_files(delta: Lake) -> None:
    Path(delta.name).mkdir(parents=True)
    Path(delta.name, "mine.parquet").touch()
    with pytest.raises(SpecError, match=r"neither a Delta table nor empty \(it has mine"):
        delta.submit("overwrite")
    assert not DeltaTable.is_deltatable(delta.name)


# --- Iceberg ----------------------------------------------------------------------------------------------------------


def test_iceberg_files_have_field_ids(iceberg: Lake) -> None:
    iceberg.write([{"a": 1, "s": {"x": [1], "y": "old"}, "b": "old"}])
    iceberg.table().update_schema().delete_column("b").delete_column("s.y").rename_column("a", "c").commit()
    iceberg.table().update_schema().add_column("b", StringType()).add_column(("s", "y"), StringType()).commit()
    iceberg.write([new := {"c": 2, "s": {"x": [], "y": "new"}, "b": "new"}])
    assert_all_read(iceberg, [{"c": 1, "s": {"x": [1], "y": None}, "b": None}, new])
    assert all(
        b"PARQUET:field_id" in pq.read_schema(path).field(0).metadata
        for path in Path(iceberg.location).glob("**/part-*")
    )


def test_iceberg_uuids_are_written_as_they_are_read(iceberg: Lake) -> None:
    rows = [{"id": UUID(int=7)}, {"id": None}]
    iceberg.write(rows, schema=pa.schema([("id", pa.uuid())]))
    iceberg.write(iceberg.read())
    assert iceberg.rows() == iceberg.read() == in_order(rows * 2)
    with pytest.raises(BadOutput, match=r"'id'.*not a UUID"):
        iceberg.write([{"id": "7"}])


def test_iceberg_copied_directory_is_not_taken_for_the_table(iceberg: Lake, tmp_path: Path) -> None:
    iceberg.write(ONE)
    with pytest.raises(SpecError, match="is a copy"):
        jr.open_output(shutil.copytree(iceberg.location, tmp_path / "copy"))


def test_iceberg_transforms_agree_with_filters(iceberg: Lake) -> None:
    """A file in the wrong partition would be skipped by a filter."""
    times = [datetime(1969, 12, 31, 23, 59, tzinfo=UTC), datetime(2026, 3, 1, tzinfo=UTC), None]
    rows = [{"id": n - 3, "at": at, "on": at and at.date(), "name": f"né{n}"} for n, at in enumerate(times * 2)]
    partition_by = ["day(at)", "month(on)", "bucket(4, id)", "truncate(2, name)"]
    iceberg.write(rows, partition_by=partition_by)
    iceberg.write(rows[:2], "overwrite_partitions", partition_by=partition_by)

    assert [str(field.transform) for field in iceberg.table().spec().fields] == [
        "day",
        "month",
        "bucket[4]",
        "truncate[2]",
    ]

    bucket = BucketTransform(4).transform(LongType())
    kept = [
        row
        for row in rows[2:]
        if all((row["at"], bucket(row["id"])) != (one["at"], bucket(one["id"])) for one in rows[:2])
    ]
    assert_all_read(iceberg, rows[:2] + kept)

    for row in rows[:2] + kept:
        when = f"at = '{row['at'].isoformat()}' and \"on\" = '{row['on']}'" if row["at"] else "at is null"
        found = iceberg.table().scan(f"id = {row['id']} and name = '{row['name']}' and {when}")
        assert found.to_arrow().to_pylist() == [row]


def test_iceberg_partitions_do_not_depend_on_statistics(iceberg: Lake) -> None:
    iceberg.write(ONE, partition_by=["day"])
    iceberg.table().transaction().set_properties({"write.metadata.metrics.default": "none"}).commit_transaction()
    iceberg.write([{"day": "b", "n": 2}, {"day": None, "n": 3}])
    assert [iceberg.table().scan(rule).to_arrow()["n"].to_pylist() for rule in ("day = 'b'", "day is null")] == [
        [2],
        [3],
    ]


def test_iceberg_bounds_are_dropped_if_a_row_group_has_none(tmp_path: Path) -> None:
    pq.write_table(pa.table({"s": ["a", "z" * 10_000], "n": [1, None]}), tmp_path / "f", row_group_size=1)
    assert list(iceberg_catalog._unbounded_columns(pq.read_metadata(tmp_path / "f"))) == ["s"]


def test_iceberg_partition_evolution(iceberg: Lake) -> None:
    iceberg.write(ONE)
    job = iceberg.submit().run(ONE)
    iceberg.table().update_spec().add_identity("day").commit()
    with pytest.raises(CommitRefused, match="partitioning"):
        job.publish()
    with pytest.raises(SpecError, match="earlier partitioning"):
        iceberg.submit("overwrite_partitions")
    iceberg.write(ONE)
    assert_all_read(iceberg, ONE * 2)
    iceberg.write(ONE, "overwrite")
    iceberg.write(ONE, "overwrite_partitions")
    assert_all_read(iceberg, ONE)


def test_iceberg_version_1_is_read_but_not_written(iceberg: Lake) -> None:
    (catalog := iceberg.open_catalog()).create_namespace("shop")
    rows = pa.Table.from_pylist(ONE)
    catalog.create_table(iceberg.name, rows.schema, properties={"format-version": "1"}).append(rows)
    assert iceberg.read() == ONE
    with pytest.raises(SpecError, match="format version 1"):
        iceberg.submit()


@pytest.mark.parametrize(
    "catalog",
    ["postgresql://me:hunter2@db/x", {"uri": "http://c", "token": "hunter2"}, {"s3.secret-access-key": "hunter2"}],
)
def test_iceberg_catalog_with_a_secret_is_refused(catalog: Any) -> None:
    with pytest.raises(SpecError, match=r"\.pyiceberg\.yaml") as caught:
        jr.Iceberg(catalog=catalog)
    assert "hunter2" not in str(caught.value)


def test_iceberg_catalogs_resolve_without_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name, value in {"URI": "postgresql://me:hunter2@db/x", "TOKEN": "hunter2", "WAREHOUSE": "s3://b/w"}.items():
        monkeypatch.setenv(f"PYICEBERG_CATALOG__PROD__{name}", value)
    assert jr.Iceberg(catalog="prod").open_sink().address("a.b").catalog == {"name": "prod", "warehouse": "s3://b/w"}
    for catalog in (None, "./warehouse", tmp_path / "warehouse", "sqlite:///warehouse/catalog.db"):
        assert jr.Iceberg(catalog=catalog).open_sink().address("a.b").catalog_file == f"{tmp_path}/warehouse/catalog.db"
    with pytest.raises(SpecError, match="'prdo' is not configured; use prod"):
        jr.Iceberg(catalog="prdo").open_sink().address("a.b")
    with pytest.raises(SpecError, match=r"namespace\.table"):
        jr.Iceberg().open_sink().address("sales")


# --- submission -------------------------------------------------------------------------------------------------------


def test_names_take_options() -> None:
    assert output_format("delta:mode=append,partition_by=a,b") == jr.Delta(mode="append", partition_by=["a", "b"])
    assert input_format("delta:version=3") == jr.Delta(version=3)
    assert input_format("csv:header=false,delimiter=,") == jr.Csv(header=False, delimiter=",")
    assert output_format("iceberg:partition_by=day(t),bucket(4, id)") == jr.Iceberg(
        partition_by=["day(t)", "bucket(4, id)"]
    )
    for text, words in (
        ("delta:mood=append", "mood=append"),
        ("delta:mode=add", "'error', 'app"),
        ("delta:version=1", "input"),
    ):
        with pytest.raises(SpecError, match=words):
            output_format(text)


@pytest.mark.parametrize(
    ("fields", "options", "words"),
    [
        ({}, {"mode": "overwrite_all"}, "overwrite_partitions.*overwrite_all"),
        ({"outputs": {"rejects": "jsonl"}}, {}, "cannot have named outputs"),
        ({"outputs": {"rejects": "delta"}, "output_format": "jsonl"}, {}, "cannot have named outputs"),
        ({"reduce": jr.Sum()}, {}, "only rows"),
    ],
)
def test_job_is_refused_before_any_work(lake: Lake, tmp_path: Path, fields: Any, options: Any, words: str) -> None:
    def submit() -> None:
        job = jr.Job(map=lambda n: [{"n": n}], **{"output_format": lake.format(), **fields})
        prepare(make_request(job, items=[1], output=lake.name, **options), Settings(), slots=lambda: 1)

    with pytest.raises(SpecError, match=words):
        submit()
    assert list(tmp_path.iterdir()) == []


def test_output_inside_a_table_is_refused(lake: Lake) -> None:
    """The table would lack the rows, and a vacuum would delete them."""
    lake.write(ONE, partition_by=["day"])

    def submit(path: str, format: Any) -> None:
        job = jr.Job(map=lambda n: [{"n": n}], output_format=format)
        prepare(make_request(job, items=[1], output=f"{lake.location}/{path}"), Settings(), slots=lambda: 1)

    for path, format in (("day=b", "parquet"), ("data/day=b", "csv"), ("data/inner", "delta")):
        with pytest.raises(SpecError, match=f"is inside {lake.location}, an? {lake.kind.title()} table"):
            submit(path, format)
    submit("_exports/today", "parquet")


def test_iceberg_names_and_transforms_are_checked_before_any_work(iceberg: Lake) -> None:
    for text in ("week(t)", "bucket(id, 4)", "bucket(0, id)"):
        with pytest.raises(SpecError, match=r"partition_by= must be .*bucket\(N, c\)"):
            iceberg.format(partition_by=[text])
    assert list(map(str, iceberg.format(partition_by=["days(t)"]).open_sink().partition_fields())) == ["day(t)"]
    iceberg.name = "lake.shop.sales"
    with pytest.raises(SpecError, match=r"in a SQL catalog must be named namespace\.table"):
        iceberg.submit()


def test_trial_creates_a_table_but_does_not_change_one(lake: Lake) -> None:
    job = jr.Job(map=lambda n: [{"n": n}], output_format=lake.format(mode="append"))
    request = make_request(job, items=[1, 2], output=lake.name, limit=1)
    assert prepare(request, Settings(), slots=lambda: 1).plan.output.format.target.mode == "error"
    lake.write(ONE)
    with pytest.raises(SpecError, match=r"exists, and a trial with limit="):
        prepare(request, Settings(), slots=lambda: 1)


def test_run_inline_touches_no_table(lake: Lake, tmp_path: Path) -> None:
    job = jr.Job(map=lambda line: [{"day": line, "n": 1}], output_format=lake.format(partition_by=["day"]))
    assert run_inline(job, ["a"]) == ONE and list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", ["write.data.path", "write.folder-storage.path", "write.location-provider.impl"])
def test_iceberg_table_with_its_data_elsewhere_is_refused(name: str, tmp_path: Path) -> None:
    lake = Lake("iceberg", tmp_path)
    lake.write([{"n": 1}])
    job = lake.submit().run([{"n": 2}])
    lake.table().transaction().set_properties({name: str(tmp_path / "elsewhere")}).commit_transaction()
    with pytest.raises(SpecError, match=name):
        lake.submit()
    with pytest.raises(CommitRefused, match=name):
        job.publish()
    assert job.abort() == "withdrawn" and lake.read() == [{"n": 1}]
    lake.table().transaction().remove_properties(name).commit_transaction()
    lake.write([{"n": 2}])
    assert lake.rows() == [{"n": 1}, {"n": 2}]


def test_iceberg_table_with_only_its_metadata_elsewhere_is_written(tmp_path: Path) -> None:
    """Nothing has created the table's directory yet."""
    lake = Lake("iceberg", tmp_path)
    catalog = lake.open_catalog()
    catalog.create_namespace("shop")
    properties = {
        "write.metadata.path": str(tmp_path / "elsewhere"),
        "write.data.path": f"file://{lake.location}/data/",
    }
    catalog.create_table(lake.name, pa.schema({"n": pa.int64()}), properties=properties)
    lake.write([{"n": 1}])
    assert lake.rows() == [{"n": 1}] and list(tmp_path.glob("elsewhere/snap-*.avro"))


@pytest.mark.parametrize(("partition", "message"), [("day(n)", "needs dates"), ("day(m)", "no column 'm'")])
def test_partition_transform_needs_a_fitting_column(iceberg: Lake, partition: str, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        iceberg.submit(schema=pa.schema({"n": "int64"}), partition_by=[partition])


def test_dictionaries_and_fixed_bytes_are_stored(lake: Lake) -> None:
    rows = [{"a": "x", "b": b"yz"}]
    lake.write(rows, schema=pa.schema({"a": pa.dictionary(pa.int32(), pa.string()), "b": pa.binary(2)}))
    assert lake.rows() == lake.read() == rows


def test_delta_in_commit_timestamps_keep_ascending(delta: Lake) -> None:
    future_ms = 4_000_000_000_000

    def enable(log: Any) -> None:
        features = ["vacuumProtocolCheck", "inCommitTimestamp"]
        log["protocol"].update(minReaderVersion=3, readerFeatures=features[:1])
        log["protocol"].update(minWriterVersion=7, writerFeatures=features)
        log["metaData"]["configuration"]["delta.enableInCommitTimestamps"] = "true"
        log["commitInfo"]["inCommitTimestamp"] = future_ms

    write_deltalake(delta.name, pa.Table.from_pylist(ONE))
    edit_log(delta, enable)
    delta.write(ONE)
    delta.write([ONE[0] | {"more": 1}], schema_mode="merge")
    delta.write(ONE, "overwrite")
    entries = sorted(Path(delta.name, "_delta_log").glob("*.json"))
    first_actions = [json.loads(entry.read_text().splitlines()[0]) for entry in entries]
    assert [action["commitInfo"]["inCommitTimestamp"] - future_ms for action in first_actions] == [0, 1, 2, 3, 4]


def test_advice_for_an_earlier_partitioning_keeps_other_partitions(iceberg: Lake) -> None:
    iceberg.write([{"day": "a", "n": 1}, {"day": "b", "n": 2}])
    iceberg.table().update_spec().add_identity("day").commit()
    with pytest.raises(SpecError, match="write it back"):
        iceberg.submit("overwrite_partitions")
    iceberg.write(iceberg.read(), "overwrite", reads=True)
    iceberg.write([{"day": "b", "n": 3}], "overwrite_partitions")
    assert iceberg.rows() == [{"day": "a", "n": 1}, {"day": "b", "n": 3}]


def test_advice_on_columns_leads_to_the_right_table(lake: Lake) -> None:
    def write(rows: jr.Dataset, **options: Any) -> None:
        rows.write(lake.name, lake.format(**options), inline=True)

    rows = jr.from_arrow(pa.table({"n": [1], "N": [2], "wait": [timedelta(seconds=3)], "note": [None]}))
    with pytest.raises(jr.JobrunnerError, match="rename one"):
        write(rows)
    rows = rows.rename({"N": "m"})
    with pytest.raises(jr.JobrunnerError, match="convert it to a number"):
        write(rows)
    rows = rows.map(lambda row: row | {"wait": row["wait"].seconds})
    with pytest.raises(jr.JobrunnerError, match="declare its type with schema="):
        write(rows)
    write(rows, schema=pa.schema({"n": "int64", "m": "int64", "wait": "int64", "note": "string"}))
    assert lake.rows() == [{"n": 1, "m": 2, "wait": 3, "note": None}]


def test_table_with_a_constraint_is_merged_from_another(delta: Lake, tmp_path: Path) -> None:
    delta.write(ONE)
    delta.table().alter.add_constraint({"positive": "n > 0"})
    with pytest.raises(SpecError, match="write to another table and merge it with another engine"):
        delta.submit()
    other = Lake("delta", tmp_path, table="other")
    other.write([{"day": "a", "n": 2}])
    delta.table().merge(pa.table(other.table().scan()), "s.day = t.day", "s", "t").when_matched_update_all().execute()
    assert delta.read() == [{"day": "a", "n": 2}]


def test_table_whose_path_would_be_misread_can_be_renamed(delta: Lake, tmp_path: Path) -> None:
    delta.write(ONE)
    escaped = Path(delta.name).rename(tmp_path / "a%20b")
    with pytest.raises(SpecError, match="rename it"):
        jr.from_items(ONE).write_delta(escaped, mode="append", inline=True)
    escaped.rename(delta.name)
    delta.write(ONE)
    assert delta.rows() == ONE * 2
