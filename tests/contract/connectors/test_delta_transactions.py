"""The application transactions of a Delta table, under checkpoints that expire them as Spark's do."""

import json
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import CommitProperties, DeltaTable, Transaction, write_deltalake

import jobrunner as jr
from jobrunner.connectors.delta.transactions import CHECKED, expiring_versions
from tests.support.programs.spark import TABLES_PYTHON, needs_spark, run_spark, table_settings

RETENTION = {"delta.setTransactionRetentionDuration": "interval 30 days"}


@pytest.fixture
def table(tmp_path: Path) -> Path:
    DeltaTable.create(tmp_path / "orders", pa.schema({"id": pa.int64()}), configuration=RETENTION)
    return tmp_path / "orders"


def append(table: Path, id: int) -> None:
    jr.from_items([{"id": id}]).write_delta(table, mode="append", job_id=f"night {id}", inline=True)


def load_new_files(table: Path, *ids: int) -> None:
    landing = table.with_name("landing")
    landing.mkdir(exist_ok=True)
    for id in ids:
        (landing / f"{id}.csv").write_text(f"id\n{id}\n")
    jr.read_csv(landing, incremental=True).write_delta(table, mode="append", inline=True)


def ids_in(table: Path) -> list[int]:
    return sorted(pa.table(DeltaTable(table).scan())["id"].to_pylist())


def entries(table: Path) -> Iterator[tuple[Path, list[dict]]]:
    for path in sorted(table.glob("_delta_log/*.json")):
        yield path, list(map(json.loads, path.read_text().splitlines()))


def remove_times(table: Path, *, since: int = 0) -> None:
    """Give the log's entries the form in which transactions have no time."""
    for path, actions in entries(table):
        if int(path.stem) >= since:
            kept = [action for action in actions if action.get("txn", {}).get("appId") != CHECKED]
            for action in kept:
                action.get("txn", {}).pop("lastUpdated", None)
            path.write_text("".join(f"{json.dumps(action)}\n" for action in kept))


def checkpoint(table: Path) -> Path:
    """Write a checkpoint, and delete the entries that it makes unnecessary."""
    DeltaTable(table).create_checkpoint()
    (table / "_delta_log/_last_checkpoint").unlink()
    for path, _ in list(entries(table))[:-1]:
        path.unlink()
    return max(table.glob("_delta_log/*.checkpoint.parquet"))


def expire_in_a_century(table: Path) -> None:
    path = checkpoint(table)
    actions = pq.read_table(path)
    cutoff_ms = (time.time() + 100 * 365 * 86_400) * 1000
    is_kept = [not txn or (txn["lastUpdated"] or 0) > cutoff_ms for txn in actions["txn"].to_pylist()]
    pq.write_table(actions.filter(is_kept), path)


def test_job_ids_and_loaded_files_outlast_a_checkpoint(table: Path) -> None:
    append(table, 1)
    load_new_files(table, 10)
    expire_in_a_century(table)
    append(table, 1)
    load_new_files(table, 11)
    assert ids_in(table) == [1, 10, 11]


@pytest.mark.parametrize("place", ["checkpoint", "entries", "entries after a protected one"])
def test_next_commit_protects_the_transactions_without_a_time(table: Path, place: str) -> None:
    append(table, 1)
    load_new_files(table, 10)
    load_new_files(table, 11)
    append(table, 2)
    remove_times(table, since=2 if place == "entries after a protected one" else 0)
    stream = CommitProperties(app_transactions=[Transaction("stream", 7)])
    write_deltalake(table, pa.table({"id": [0]}), mode="append", commit_properties=stream)
    if place == "checkpoint":
        checkpoint(table)

    append(table, 3)
    expire_in_a_century(table)
    for id in (1, 2, 3):
        append(table, id)
    load_new_files(table, 12)
    assert ids_in(table) == [0, 1, 2, 3, 10, 11, 12]
    assert DeltaTable(table).transaction_version("stream") is None


@pytest.mark.parametrize("kind", ["parts", "json", "parquet"])
def test_every_kind_of_checkpoint_is_read_unless_it_is_incomplete(tmp_path: Path, kind: str) -> None:
    def write(name: str, **versions: int) -> None:
        actions = [{"txn": {"appId": f"jobrunner.{key}", "version": version}} for key, version in versions.items()]
        if name.endswith(".json"):
            (tmp_path / name).write_text("\n".join(map(json.dumps, [{"sidecar": {}}, *actions])))
        else:
            pq.write_table(pa.Table.from_pylist([{"txn": None}, *actions]), tmp_path / name)

    if kind == "parts":
        write(f"{5:020}.checkpoint.{1:010}.{2:010}.parquet", a=1)
        write(f"{5:020}.checkpoint.{2:010}.{2:010}.parquet", b=1)
    else:
        write(f"{5:020}.checkpoint.{uuid.uuid4()}.{kind}", a=1, b=1)
    write(f"{6:020}.json", b=2)
    write(f"{6:020}.checkpoint.{1:010}.{2:010}.parquet", b=2)
    write(f"{7:020}.checkpoint.parquet", a=3, b=3)
    assert expiring_versions(str(tmp_path), 6, None) == {"jobrunner.a": 1, "jobrunner.b": 2}


@pytest.mark.extended
@needs_spark(TABLES_PYTHON)
def test_job_ids_outlast_a_checkpoint_of_spark(table: Path, tmp_path: Path) -> None:
    append(table, 1)
    remove_times(table)
    append(table, 2)
    program = f"""
spark.sql("ALTER TABLE delta.`{table}` SET TBLPROPERTIES ('delta.checkpointInterval' = '1')")
spark.sql("INSERT INTO delta.`{table}` VALUES (0)")
"""
    run_spark(TABLES_PYTHON, program, tmp_path, table_settings({}))
    assert list(table.glob("_delta_log/*.checkpoint.parquet"))
    for id in (1, 2, 3):
        append(table, id)
    assert ids_in(table) == [0, 1, 2, 3]
