"""Iceberg's equality deletes, compared with a model of the specification, and in the extended tests with Spark."""

import json
import random
from datetime import date
from decimal import Decimal

import pyarrow as pa
import pytest
from pyiceberg.types import LongType

import jobrunner as jr
from jobrunner.lakehouse.format import equality_deletes, scan
from tests.support.formats.iceberg_deletes import delete_keys
from tests.support.formats.tables import Lake, before_next_commit, in_order
from tests.support.programs.spark import TABLES_PYTHON, needs_spark, run_spark, table_settings

SCHEMA = pa.schema({"serial": pa.int64(), "shop": pa.string(), "id": pa.int32(), "code": pa.string()})
VALUES = {"shop": ["north", "south", None], "id": [1, 2, 3, 40, None], "code": ["a", "b", None]}


@pytest.fixture
def lake(tmp_path):
    return Lake("iceberg", tmp_path)


def create(lake, schema):
    catalog = lake.open_catalog()
    catalog.create_namespace_if_not_exists("shop")
    return catalog.create_table(lake.name, schema)


def dataset(lake, **options):
    return jr.read_iceberg(lake.name, catalog=lake.catalog, **options)


def random_history(lake, seed):
    """Append and delete while the partitioning changes, and then rename a key. Return the live serials."""
    chance = random.Random(seed)
    table = create(lake, SCHEMA)
    live = []  # Each row, with the id of its partition spec.
    for step in range(14):
        if step in (4, 10):
            update = table.update_spec()
            (update.add_identity("shop") if step == 4 else update.remove_field("shop")).commit()
        spec = table.spec()
        drawn = [{name: chance.choice(values) for name, values in VALUES.items()} for _ in range(6)]
        if step % 2 == 0:
            rows = [row | {"serial": 10 * step + number} for number, row in enumerate(drawn)]
            table.append(pa.Table.from_pylist(rows, SCHEMA))
            live += [(row, spec.spec_id) for row in rows]
            continue

        names = chance.choice([["id"], ["id", "code"], ["shop", "id", "code"]])
        keys = [{name: row[name] for name in names} for row in drawn[: len(names) ** 2]]
        partition = [chance.choice(VALUES["shop"])] if spec.fields else []
        delete_keys(table, pa.Table.from_pylist(keys, pa.schema(map(SCHEMA.field, names))), *partition)
        live = [
            (row, spec_id)
            for row, spec_id in live
            if {name: row[name] for name in names} not in keys
            or (partition and (spec_id, row["shop"]) != (spec.spec_id, partition[0]))
        ]

    table.update_schema().rename_column("id", "key").commit()
    return [row for row, _ in live]


@pytest.mark.parametrize("seed", range(4))
def test_deletes_follow_sequence_numbers_partitions_and_nulls(lake, seed, monkeypatch):
    live = random_history(lake, seed)
    # Spark 4.1 with Iceberg 1.12 cannot read the table after this change.
    lake.table().update_schema().update_column("key", LongType()).commit()
    # The deletes outlive their column, even if another one takes its name.
    lake.table().update_schema().delete_column("code").commit()
    lake.table().update_schema().add_column("code", LongType()).commit()
    if seed % 2:
        monkeypatch.setattr(equality_deletes, "_KEY_BYTES_MAX", 1)
        monkeypatch.setattr(scan, "_KEPT_KEY_BYTES_MAX", 1)

    def serials(rows):
        return sorted(row["serial"] for row in rows)

    assert serials(lake.read()) == serials(live)
    assert serials(lake.read(tasks=50)) == serials(live)
    assert dataset(lake).count(inline=True) == len(live)
    northern = dataset(lake).filter(jr.col("shop") == "north").select("serial").collect(inline=True)
    assert serials(northern) == serials(row for row in live if row["shop"] == "north")

    jr.compact(lake.name, lake.format())
    assert serials(lake.read()) == serials(live)


@pytest.mark.parametrize(
    "values",
    [
        pa.array([date(2026, 1, 1), date(1, 1, 1)]),
        pa.array([Decimal("1.50"), Decimal("-2.25")]),
        pa.array([True, False]),
        pa.array([b"\x00" * 16, b"\xff" * 16], pa.uuid()),
        pa.array([1, 2], pa.timestamp("us", "UTC")),
        pa.array(["x" * 40 + "a", "x" * 40 + "b"]),
    ],
    ids=lambda values: str(values.type),
)
def test_types_of_keys(lake, values):
    rows = pa.table({"key": values, "n": [1, 2]})
    table = create(lake, rows.schema)
    table.append(rows)
    delete_keys(table, rows.select(["key"]).slice(0, 1))
    assert dataset(lake).select("n").collect(inline=True) == [{"n": 2}]


def customers(lake):
    rows = pa.table({"id": [1, 2, 3], "city": ["Oslo", "Rome", "Bern"]})
    table = create(lake, rows.schema)
    table.append(rows)
    delete_keys(table, pa.table({"id": [1]}))


def merge(lake, rows):
    rows.write_iceberg(lake.name, catalog=lake.catalog, mode="merge", on="id", inline=True)


def test_merge_brings_no_deleted_row_back_and_may_insert_a_deleted_key(lake):
    customers(lake)
    merge(lake, jr.from_items([{"id": 2, "city": "Lima"}]))
    assert lake.read() == in_order([{"id": 2, "city": "Lima"}, {"id": 3, "city": "Bern"}])
    merge(lake, jr.from_items([{"id": 1, "city": "Kyiv"}]))
    assert sorted(row["id"] for row in lake.read()) == [1, 2, 3]


def test_merge_is_refused_after_a_concurrent_delete_in_its_file(lake, monkeypatch):
    customers(lake)
    before_next_commit(lake, monkeypatch, lambda: delete_keys(lake.table(), pa.table({"id": [3]})))
    with pytest.raises(jr.JobrunnerError, match="another writer changed rows"):
        merge(lake, jr.from_items([{"id": 2, "city": "Lima"}]))
    assert lake.read() == [{"id": 2, "city": "Rome"}]


def test_compaction_keeps_a_concurrent_delete(lake, monkeypatch):
    customers(lake)
    lake.table().append(pa.table({"id": [4], "city": ["Riga"]}))
    before_next_commit(lake, monkeypatch, lambda: delete_keys(lake.table(), pa.table({"id": [3]})))
    jr.compact(lake.name, lake.format())
    assert sorted(row["id"] for row in lake.read()) == [2, 4]


def test_incremental_read_refuses_or_skips_a_delete(lake, tmp_path):
    def load(**options):
        dataset(lake, incremental=True, **options).write_delta(tmp_path / "copy", mode="append", inline=True)
        return sorted(row["id"] for row in jr.open_output(tmp_path / "copy"))

    customers(lake)
    assert load() == [2, 3]
    lake.table().append(pa.table({"id": [4, 5], "city": ["Riga", "Baku"]}))
    delete_keys(lake.table(), pa.table({"id": [4]}))
    with pytest.raises(jr.SpecError, match="were deleted by"):
        load()
    assert load(on_changed="skip") == [2, 3, 5]


@pytest.mark.extended
@pytest.mark.timeout(1800)
@needs_spark(TABLES_PYTHON)
def test_deletes_agree_with_spark(tmp_path):
    lakes = [Lake("iceberg", tmp_path, table=f"t{seed}") for seed in range(6)]
    for seed, lake in enumerate(lakes):
        random_history(lake, seed)
        if seed % 2:
            jr.compact(lake.name, lake.format())

    program = f"""
import json
tables = [spark.table("default." + name).collect() for name in {[lake.name for lake in lakes]!r}]
json.dump([[row.asDict() for row in rows] for rows in tables], open("rows.json", "w"))
"""
    catalog = {"type": "jdbc", "uri": f"jdbc:sqlite:{tmp_path}/catalog.db", "warehouse": lakes[0].root}
    settings = {name.replace(".lake", ".default"): value for name, value in table_settings(catalog).items()}
    run_spark(TABLES_PYTHON, program, tmp_path, settings)
    assert [lake.read() for lake in lakes] == list(map(in_order, json.loads((tmp_path / "rows.json").read_text())))


def test_deleted_keys_are_hashed_once_for_all_batches_and_files(lake, monkeypatch):
    table = create(lake, pa.schema({"id": pa.int64()}))
    for first in range(3):
        table.append(pa.table({"id": range(first, 60, 3)}))
    delete_keys(table, pa.table({"id": range(0, 60, 4)}))
    calls = []
    matching = equality_deletes._matching
    monkeypatch.setattr(equality_deletes, "_matching", lambda *arguments: calls.append(1) or matching(*arguments))
    monkeypatch.setattr(scan, "_BATCH_ROWS", 5)

    output = jr.open_output(lake.name, format=lake.format())
    assert sorted(row["id"] for row in output) == [id for id in range(60) if id % 4]
    assert len(calls) == 1
