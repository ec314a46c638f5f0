"""Reading Delta and Iceberg tables that other programs wrote. Features that the libraries cannot write are handmade."""

import json
import math
import shutil
import struct
import zlib
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import quote
from uuid import UUID

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pyroaring
import pytest
from deltalake import write_deltalake
from pyiceberg import manifest
from pyiceberg.table.update.snapshot import _FastAppendFiles
from pyiceberg.typedef import Record
from pyiceberg.types import IcebergType, LongType, StringType

import jobrunner as jr
from jobrunner import Delta, ReadContext, SpecError, compact, open_output
from jobrunner.commit.registry import committer_at
from jobrunner.data.formats.readers import open_split
from jobrunner.lakehouse.format.scan import make_scan, pack_deletions, read_scan, stored_as
from jobrunner.lakehouse.format.scan_file import ScanFile
from jobrunner.support.errors import BadInput
from tests.support.formats.format_io import hide_last_page
from tests.support.formats.tables import KINDS, Lake, before_next_commit, in_order
from tests.support.programs.spark import TABLES_PYTHON, needs_spark, run_spark, table_settings

NOON = datetime(2026, 1, 2, 12, 0, 0, 5, UTC)
TYPED = pa.table({
    "text": ["a b/%ü=+", None], "day": [date(1, 1, 1), date(2026, 1, 2)], "time": [NOON, None],
    "price": [Decimal("1.50"), Decimal("-2.25")], "flag": [True, False], "n": [1, 2],
    "nested": [{"items": [{"x": 1}, None]}, None],
    "map": pa.array([[("k", 1)], None], pa.map_(pa.string(), pa.int64())),
})  # fmt: skip
NUMBERS = pa.table({"n": range(1_000)})


def append(lake: Lake, rows: pa.Table, partition_by: tuple[str, ...] = (), **options: Any) -> None:
    """Append with the table's own library."""
    if lake.kind == "delta":
        write_deltalake(lake.name, rows, mode="append", partition_by=list(partition_by) or None, **options)
        return
    catalog = lake.open_catalog()
    catalog.create_namespace_if_not_exists("shop")
    table = catalog.create_table_if_not_exists(lake.name, rows.schema)
    for name in partition_by:
        table.update_spec().add_identity(name).commit()
    table.append(rows)


def delta_by_hand(lake: Lake, fields: list[Any], files: dict[str, Any], features: list[str], **metadata: Any) -> None:
    """Write a log with one commit. `files` has the additional fields of each file's action."""
    protocol = {"minReaderVersion": 3, "minWriterVersion": 7, "readerFeatures": features, "writerFeatures": features}
    table = {"id": "t", "format": {"provider": "parquet", "options": {}}, "partitionColumns": [], "configuration": {}}
    table |= {"schemaString": json.dumps({"type": "struct", "fields": fields}), **metadata}
    actions: list[Any] = [{"protocol": protocol}, {"metaData": table}]
    for name, more in files.items():
        add = {"path": quote(name), "size": Path(lake.name, name).stat().st_size, "partitionValues": {}}
        actions.append({"add": add | {"modificationTime": 0, "dataChange": True} | more})
    Path(lake.name, "_delta_log").mkdir()
    Path(lake.name, "_delta_log", f"{0:020}.json").write_text("\n".join(map(json.dumps, actions)))


def column(name: str, kind: Any, number: int = 0) -> dict[str, Any]:
    mapping = {"delta.columnMapping.id": number, "delta.columnMapping.physicalName": f"col-{number}"}
    return {"name": name, "type": kind, "nullable": True, "metadata": mapping if number else {}}


@pytest.fixture(params=KINDS)
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> Lake:
    return Lake(request.param, tmp_path)


@pytest.fixture
def delta(tmp_path: Path) -> Lake:
    lake = Lake("delta", tmp_path, str(tmp_path / "a lake ü"))
    Path(lake.name).mkdir(parents=True)
    return lake


@pytest.fixture
def iceberg(tmp_path: Path) -> Lake:
    return Lake("iceberg", tmp_path)


@pytest.mark.parametrize("partition_by", [(), ("text", "day", "time", "price", "flag")])
def test_values_and_partition_values_keep_their_types(lake: Lake, partition_by: tuple[str, ...]) -> None:
    append(lake, TYPED, partition_by)
    assert lake.read() == in_order(TYPED.to_pylist(maps_as_pydicts="strict"))
    assert lake.read(columns=["flag"]) == [{"flag": False}, {"flag": True}]
    assert open_output(lake.name, format=lake.format()).arrow().schema.names == TYPED.schema.names
    with pytest.raises(SpecError, match="no column 'nope'; its columns are text, day"):
        lake.read(columns=["nope"])


def test_mappers_divide_a_single_row_group(lake: Lake) -> None:
    append(lake, NUMBERS)
    splits = lake.format().splits([lake.name], ReadContext(tasks=4))
    firsts = [next(iter(open_split(lake.format(), split, ReadContext())))[0] for split in splits]
    assert firsts == [{"n": n} for n in (0, 250, 500, 750)] and lake.read(tasks=4) == in_order(NUMBERS.to_pylist())


def test_splits_pin_the_snapshot(lake: Lake) -> None:
    append(lake, pa.table({"n": [1, 2]}))
    pinned = {"version": 0} if lake.kind == "delta" else {"snapshot": lake.table().current_snapshot().snapshot_id}
    (split,) = lake.format().splits([lake.name], ReadContext())
    lake.table().delete("n = 1")
    append(lake, pa.table({"n": [3]}))
    assert list(open_split(lake.format(), split, ReadContext())) == [[{"n": 1}, {"n": 2}]]
    assert (lake.read(), lake.read(**pinned)) == ([{"n": 2}, {"n": 3}], [{"n": 1}, {"n": 2}])
    with pytest.raises(SpecError, match=r"(?i)version|snapshot"):
        lake.read(**dict.fromkeys(pinned, 99))


def test_table_that_is_named_twice_is_read_once(lake: Lake) -> None:
    lake.write([{"n": 1}])
    assert len(list(lake.format().splits([lake.name, f"{lake.location}/"], ReadContext()))) == 1


def test_empty_and_missing_tables(lake: Lake, tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="does not exist"):
        lake.read()
    assert list(tmp_path.iterdir()) == []
    append(lake, NUMBERS.slice(0, 0))
    assert lake.read() == []


@pytest.mark.parametrize("split_bytes", [700, 3_000, 1 << 20])
def test_delta_deletion_vector_applies_across_splits(
    delta: Lake, split_bytes: int, caplog: pytest.LogCaptureFixture
) -> None:
    deleted = [0, 99, 100, 555, 800]
    pq.write_table(NUMBERS, f"{delta.name}/a b.parquet", row_group_size=100)
    pq.write_table(pa.table({"n": [-1]}), f"{delta.name}/c.parquet")
    data = struct.pack("<I", 1681511377) + pyroaring.BitMap64(deleted).serialize()
    vector = Path(delta.root).with_name("vector.bin")
    vector.write_bytes(b"\1" + struct.pack(">I", len(data)) + data + struct.pack(">I", zlib.crc32(data)))
    found = {"storageType": "p", "pathOrInlineDv": vector.as_uri(), "offset": 1, "sizeInBytes": len(data)}
    more = {"deletionVector": found | {"cardinality": len(deleted)}, "stats": '{"numRecords":1000}'}
    delta_by_hand(delta, [column("n", "long")], {"a b.parquet": more, "c.parquet": {}}, ["deletionVectors"])
    assert (
        delta.read(split_bytes)
        == delta.read(tasks=37)
        == in_order({"n": n} for n in range(-1, 1_000) if n not in deleted)
    )
    assert (len(list(Delta().splits([delta.name], ReadContext(split_bytes=split_bytes)))) > 2) == (split_bytes < 9_000)
    assert compact(delta.name).files_kept == 2 and "1 files with deletion vectors" in caplog.text


@pytest.mark.parametrize("mode", ["name", "id"])
def test_delta_column_mapping(delta: Lake, mode: str) -> None:
    """The columns were renamed, one was dropped and added again, and a nested one is new."""

    def stored(number: int, kind: Any) -> pa.Field:
        return pa.field(
            f"col-{number}" if mode == "name" else f"x{number}", kind, metadata={"PARQUET:field_id": str(number)}
        )

    inner = pa.list_(pa.struct([stored(4, pa.int32())]))
    schema = pa.schema([stored(1, pa.int64()), stored(2, pa.int64()), stored(3, inner)])
    pq.write_table(pa.table([[1], [2], [[(4,)]]], schema=schema), f"{delta.name}/a.parquet")
    items = {"type": "struct", "fields": [column("new", "string", 6), column("old", "integer", 4)]}
    fields = [column("a b", "long", 1), column("again", "long", 5), column("day", "date", 7)]
    fields.append(column("list", {"type": "array", "elementType": items, "containsNull": True}, 3))
    settings = {"delta.columnMapping.mode": mode, "delta.columnMapping.maxColumnId": "7"}
    files = {"a.parquet": {"partitionValues": {"col-7": "2026-01-02"}}}
    delta_by_hand(delta, fields, files, ["columnMapping"], configuration=settings, partitionColumns=["day"])
    assert delta.read() == [{"a b": 1, "again": None, "day": date(2026, 1, 2), "list": [{"new": None, "old": 4}]}]


def test_delta_column_mapping_of_deltalake(delta: Lake) -> None:
    append(delta, TYPED, ("text",), configuration={"delta.columnMapping.mode": "name"})
    assert delta.read() == in_order(TYPED.to_pylist(maps_as_pydicts="strict"))


def test_delta_added_columns_are_null_in_old_files(delta: Lake) -> None:
    append(delta, pa.table({"s": [{"a": 1}]}))
    append(delta, pa.table({"s": [{"a": 2, "b": "x"}], "n": [3]}), schema_mode="merge")
    assert delta.read() == in_order([{"s": {"a": 1, "b": None}, "n": None}, {"s": {"a": 2, "b": "x"}, "n": 3}])


def test_delta_unknown_reader_feature_is_refused(delta: Lake) -> None:
    delta_by_hand(delta, [column("n", "long")], {}, ["fromTheFuture"])
    with pytest.raises(SpecError, match="fromTheFuture"):
        delta.read()


def test_file_that_differs_from_the_log_fails(delta: Lake) -> None:
    append(delta, NUMBERS)
    pq.write_table(NUMBERS.slice(1), next(Path(delta.name).glob("*.parquet")))
    with pytest.raises(BadInput, match="999 rows"):
        delta.read()


def test_iceberg_schema_evolution_follows_field_ids(iceberg: Lake) -> None:
    append(iceberg, pa.table({"a": pa.array([1], "int32"), "b": ["dropped"], "s": [{"x": 1}]}))
    with iceberg.table().update_schema() as update:
        update.rename_column("a", "c").delete_column("b").rename_column("s.x", "y")
    with iceberg.table().update_schema() as update:
        update.update_column("c", LongType()).add_column("b", StringType()).add_column(("s", "x"), LongType())
    assert iceberg.read() == [{"c": 1, "s": {"y": 1, "x": None}, "b": None}]


def test_pruned_struct_follows_field_ids(iceberg: Lake) -> None:
    append(iceberg, pa.table({"s": [{"a": 1, "x": 2, "items": [{"p": 3}, {"p": 4}]}, None]}))
    iceberg.table().update_schema().rename_column("s.x", "y").commit()
    with iceberg.table().update_schema() as update:
        update.add_column(("s", "x"), LongType()).add_column(("s", "items", "element", "q"), LongType())

    items = jr.read(iceberg.name, iceberg.format()).unnest("s").explode("items").unnest("items")
    assert items.select("x", "y", "q").collect(inline=True) == [{"x": None, "y": 2, "q": None}] * 2


@pytest.mark.parametrize("kind", KINDS)
def test_unused_nested_field_is_not_read(kind: str, tmp_path: Path) -> None:
    lake = Lake(kind, tmp_path)
    lake.write([{"s": {"body": "text", "items": [{"x": 1, "y": 2}]}}])
    (path,) = Path(lake.location).rglob("*.parquet")
    body = pq.read_metadata(path).row_group(0).column(0)
    with path.open("r+b") as file:
        file.seek(body.data_page_offset)
        file.write(bytes(8))

    rows = jr.read(lake.name, lake.format()).unnest("s")
    assert rows.explode("items").unnest("items").select("y").collect(inline=True) == [{"y": 2}]
    with pytest.raises(jr.JobrunnerError, match=path.name):
        rows.select("body").collect(inline=True)


def test_iceberg_file_without_ids_uses_the_name_mapping(iceberg: Lake, tmp_path: Path) -> None:
    append(iceberg, pa.table({"a": [1]}))
    pq.write_table(pa.table({"a": [2]}), tmp_path / "plain.parquet")
    iceberg.table().add_files([str(tmp_path / "plain.parquet")])
    iceberg.table().update_schema().rename_column("a", "b").commit()
    assert iceberg.read() == [{"b": 1}, {"b": 2}]
    iceberg.table().transaction().remove_properties("schema.name-mapping.default").commit_transaction()
    with pytest.raises(BadInput, match="no field ids"):
        iceberg.read()


def add_deletes(lake: Lake, rows: pa.Table | bytes, content: manifest.DataFileContent, *partition: object) -> None:
    """Commit a delete file, which pyiceberg has no interface for."""

    class Writer(manifest.ManifestWriterV2):
        def content(self) -> manifest.ManifestContent:
            return manifest.ManifestContent.DELETES

    class Deletes(_FastAppendFiles):
        def new_manifest_writer(self, spec: Any) -> Any:
            return Writer(spec, self.schema(), self.new_manifest_output(), self.snapshot_id, "null")

    path = Path(lake.location, "deletes.parquet")
    format = manifest.FileFormat.PARQUET
    if isinstance(rows, bytes):
        format = manifest.FileFormat.PUFFIN
        path = path.with_name(f"{zlib.crc32(rows)}.puffin")
        path.write_bytes(rows)
    else:
        pq.write_table(rows, path)
    file = manifest.DataFile.from_args(
        content=content, file_path=str(path), file_format=format, record_count=len(rows),
        partition=Record(*partition), file_size_in_bytes=path.stat().st_size,
    )  # fmt: skip
    with (table := lake.table()).transaction() as transaction, Deletes("append", transaction, table.io) as snapshot:
        snapshot.append_data_file(file)


def test_iceberg_position_deletes_apply_across_splits(iceberg: Lake) -> None:
    append(iceberg, pa.table({"n": [-1]}))
    iceberg.table().transaction().set_properties({"write.parquet.row-group-limit": "100"}).commit_transaction()
    append(iceberg, NUMBERS)
    path = next(task.file.file_path for task in iceberg.table().scan().plan_files() if task.file.record_count > 1)
    deleted = [0, 99, 100, 555, 999]
    add_deletes(iceberg, pa.table({"file_path": [path] * 5, "pos": deleted}), manifest.DataFileContent.POSITION_DELETES)
    expected = in_order({"n": n} for n in range(-1, 1_000) if n not in deleted)
    assert iceberg.read(1_000) == iceberg.read() == iceberg.rows() == expected
    assert compact(iceberg.name, iceberg.format()).files_removed == 2
    assert iceberg.read() == iceberg.rows() == expected


def test_damaged_iceberg_deletes_bring_no_rows_back(iceberg: Lake) -> None:
    append(iceberg, NUMBERS)
    (task,) = iceberg.table().scan().plan_files()
    deletes = pa.table({"file_path": [task.file.file_path], "pos": [0]})
    add_deletes(iceberg, deletes, manifest.DataFileContent.POSITION_DELETES)
    hide_last_page(Path(iceberg.location, "deletes.parquet"))
    with pytest.raises(BadInput, match=r"deletes\.parquet.*records 1"):
        iceberg.read()


def test_iceberg_row_that_is_deleted_during_a_compaction_stays_deleted(
    iceberg: Lake, monkeypatch: pytest.MonkeyPatch
) -> None:
    append(iceberg, pa.table({"n": [1, 2]}))
    (task,) = iceberg.table().scan().plan_files()
    append(iceberg, pa.table({"n": [3]}))
    deletes = pa.table({"file_path": [task.file.file_path], "pos": [0]})
    before_next_commit(
        iceberg, monkeypatch, lambda: add_deletes(iceberg, deletes, manifest.DataFileContent.POSITION_DELETES)
    )
    assert compact(iceberg.name, iceberg.format()).files_removed == 0
    assert iceberg.rows() == [{"n": 2}, {"n": 3}]


@pytest.mark.parametrize("kind", [pa.float32(), pa.float64()])
def test_iceberg_deletes_apply_in_the_partition_nan(iceberg: Lake, kind: pa.DataType) -> None:
    """A delete file for several data files is found by its partition, and NaN does not equal NaN."""
    rows = pa.table({"n": [1, 2], "rate": pa.array([math.nan] * 2, kind)})
    append(iceberg, rows[:0], ("rate",))
    table, paths = iceberg.table(), [f"{iceberg.location}/{number}.parquet" for number in range(2)]
    with table.transaction() as transaction, transaction.update_snapshot().fast_append() as snapshot:
        for path in paths:
            pq.write_table(rows.cast(table.schema().as_arrow()), path)
            file = manifest.DataFile.from_args(
                content=manifest.DataFileContent.DATA, file_path=path, file_format=manifest.FileFormat.PARQUET,
                partition=Record(math.nan), record_count=2, file_size_in_bytes=Path(path).stat().st_size,
            )  # fmt: skip
            snapshot.append_data_file(file)
    deletes = pa.table({"file_path": paths, "pos": [1, 1]})
    add_deletes(iceberg, deletes, manifest.DataFileContent.POSITION_DELETES, math.nan)
    assert iceberg.read(columns=["n"]) == [{"n": 1}, {"n": 1}]


@pytest.mark.parametrize("nested", [False, True])
def test_iceberg_variant_is_refused_by_name(iceberg: Lake, nested: bool) -> None:
    append(iceberg, pa.table({"n": [1], "v": [[True] if nested else True]}))
    metadata = Path(iceberg.table().metadata_location.removeprefix("file://"))
    metadata.write_text(metadata.read_text().replace('"boolean"', '"variant"'))
    with pytest.raises(SpecError, match="column of the type VARIANT"):
        iceberg.read()


def test_delta_variant_is_refused_if_it_is_read(delta: Lake) -> None:
    encoded = {"metadata": b"\x01\x00\x00", "value": b"\x0c\x07"}
    pq.write_table(pa.table({"n": [1], "v": [encoded], "nested": [[{"v": encoded}]]}), f"{delta.name}/a.parquet")
    inner = {"type": "struct", "fields": [column("v", "variant")]}
    nested = {"type": "array", "elementType": inner, "containsNull": True}
    fields = [column("n", "long"), column("v", "variant"), column("nested", nested)]
    delta_by_hand(delta, fields, {"a.parquet": {}}, ["variantType"])
    assert delta.read(columns=["n"]) == [{"n": 1}]
    with pytest.raises(SpecError, match=r"column nested has the type VARIANT.*columns="):
        delta.read(columns=["n", "nested"])
    with pytest.raises(SpecError, match="column v has the type VARIANT"):
        list(open_output(delta.name))
    assert committer_at(delta.name).verify(delta.name).problems == []


def test_iceberg_equality_deletes_without_keys_are_refused(iceberg: Lake) -> None:
    append(iceberg, NUMBERS)
    add_deletes(iceberg, pa.table({"n": [1]}), manifest.DataFileContent.EQUALITY_DELETES)
    with pytest.raises(SpecError, match="names no key column"):
        iceberg.read()


def test_iceberg_partition_values_that_pyiceberg_rounds_are_never_used(iceberg: Lake, tmp_path: Path) -> None:
    rows = pa.table({"n": [1], "rate": [0.1]})
    append(iceberg, rows, ("rate",))
    assert iceberg.read() == rows.to_pylist()
    pq.write_table(rows, tmp_path / "imported.parquet")
    iceberg.table().add_files([str(tmp_path / "imported.parquet")])
    with pytest.raises(SpecError, match="partition column rate, a double"):
        iceberg.read()


def test_delta_binary_partition_values_that_deltalake_escapes_are_refused(tmp_path: Path) -> None:
    lake = Lake("delta", tmp_path)
    append(lake, pa.table({"n": [1], "shard": [b"a"]}), ("shard",))
    with pytest.raises(SpecError, match="partitioned by the binary column shard"):
        lake.read()


def test_dates_in_sparks_legacy_calendar_are_converted(tmp_path: Path) -> None:
    lake = Lake("delta", tmp_path)
    Path(lake.name).mkdir(parents=True)
    shutil.copy(Path(__file__).parents[2] / "data/spark_files/old-legacy-micros.parquet", Path(lake.name, "a.parquet"))
    types = {"day": "date", "at": "timestamp"}
    fields = [{"name": name, "type": kind, "nullable": True, "metadata": {}} for name, kind in types.items()]
    delta_by_hand(lake, fields, {"a.parquet": {}}, [])
    assert {"day": date(1, 1, 1), "at": datetime(1, 1, 1, 20, 17, 40, 500_000, UTC)} in lake.read()


def test_deleted_rows_do_not_count_if_no_stored_column_is_read(tmp_path: Path) -> None:
    pq.write_table(pa.table({"n": [1, 2, 3]}), tmp_path / "a")
    deletions = pack_deletions(np.array([True, False]))
    key = UUID(int=7)
    file = ScanFile(str(tmp_path / "a"), bytes=0, records=3, deletion_vector=deletions, defaults={"key": key.bytes})
    assert sum(map(len, read_scan(make_scan([], [file])))) == 2
    (batch,) = read_scan(make_scan([stored_as(pa.field("key", pa.uuid()), ["key"])], [file]))
    assert batch.to_pydict() == {"key": [key, key]}


def puffin(data_file: str, deleted: list[int]) -> bytes:
    data = struct.pack("<I", 1681511377) + pyroaring.BitMap64(deleted).serialize()
    blob = struct.pack(">I", len(data)) + data + struct.pack(">I", zlib.crc32(data))
    entry = {"type": "deletion-vector-v1", "fields": [], "snapshot-id": -1, "sequence-number": -1}
    entry |= {"offset": 4, "length": len(blob), "properties": {"referenced-data-file": data_file}}
    footer = json.dumps({"blobs": [entry]}).encode()
    return b"PFA1" + blob + b"PFA1" + footer + struct.pack("<II", len(footer), 0) + b"PFA1"


def test_iceberg_deletion_vectors_apply_also_to_new_rows(iceberg: Lake, tmp_path: Path) -> None:
    append(iceberg, pa.table({"n": [-1]}))
    new = jr.read_iceberg(iceberg.name, catalog=iceberg.catalog, incremental=True, on_changed="skip")
    copy = Lake("delta", tmp_path, table="copy")
    new.write_delta(copy.name, mode="append", inline=True)
    append(iceberg, NUMBERS[:4])
    path = next(task.file.file_path for task in iceberg.table().scan().plan_files() if task.file.record_count > 1)
    for deleted in ([2], [0, 2]):
        add_deletes(iceberg, puffin(path, deleted), manifest.DataFileContent.POSITION_DELETES)
    new.write_delta(copy.name, mode="append", inline=True)
    assert iceberg.read() == iceberg.rows() == copy.rows() == [{"n": -1}, {"n": 1}, {"n": 3}]


def test_iceberg_defaults_fill_only_the_files_that_lack_the_field(iceberg: Lake) -> None:
    append(iceberg, pa.table({"n": [1, 2], "inner": [{"a": 1}, None]}))
    defaults = {"text": "x", "day": date(2026, 1, 2), "time": NOON, "price": Decimal("1.50"), "flag": False}
    defaults |= {"rate": 0.5, "raw": b"ab", "key": UUID(int=7)}
    kinds = ["string", "date", "timestamptz", "decimal(5,2)", "boolean", "double", "binary", "uuid"]
    with iceberg.table().update_schema() as update:
        update.add_column(("inner", "b"), LongType(), default_value=7)
        for (name, value), kind in zip(defaults.items(), kinds, strict=True):
            update.add_column(name, IcebergType.model_validate(kind), default_value=value)
    iceberg.write([{"n": 3}])
    table = jr.read_iceberg(iceberg.name, catalog=iceberg.catalog)
    old = [{"n": 1, "inner": {"a": 1, "b": 7}} | defaults, {"n": 2, "inner": None} | defaults]
    assert table.filter(jr.col("text") == "x").collect(inline=True) == old


@pytest.mark.extended
@pytest.mark.timeout(1800)
@needs_spark(TABLES_PYTHON)
def test_newer_features_agree_with_spark(tmp_path: Path) -> None:
    settings = table_settings({"type": "hadoop", "warehouse": str(tmp_path)})
    delta = Lake("delta", tmp_path)
    timed = "'delta.enableInCommitTimestamps'='true', 'delta.feature.vacuumProtocolCheck'='supported'"
    vectors = "'format-version'='3', 'write.delete.mode'='merge-on-read'"
    statements = [
        f"CREATE TABLE delta.`{delta.name}` (f double) USING delta TBLPROPERTIES ({timed})",
        f"CREATE TABLE lake.shop.v3 (id long) PARTITIONED BY (truncate(5, id)) TBLPROPERTIES ({vectors})",
        "INSERT INTO lake.shop.v3 SELECT * FROM range(10)",
        "DELETE FROM lake.shop.v3 WHERE id IN (1, 7)",
        "DELETE FROM lake.shop.v3 WHERE id = 3",
    ]
    run_spark(TABLES_PYTHON, f"for statement in {statements}: spark.sql(statement)", tmp_path, settings)

    iceberg = Lake("iceberg", tmp_path)
    iceberg.open_catalog().create_namespace("shop")
    iceberg.open_catalog().register_table(iceberg.name, str(max(tmp_path.glob("shop/v3/metadata/v*.json"))))
    assert [row["id"] for row in iceberg.read()] == [0, 2, 4, 5, 6, 8, 9]

    for value in (1.5, math.nan):
        delta.write([{"f": value}])
    compact(delta.name)
    program = (
        f"assert spark.sql('SELECT * FROM delta.`{delta.name}` WHERE f > 5').count() == 1\n"
        f"assert spark.sql('DESCRIBE HISTORY delta.`{delta.name}`').count() == 4"
    )
    run_spark(TABLES_PYTHON, program, tmp_path, settings)
