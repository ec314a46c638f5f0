"""Each test follows the advice in a load's error, and checks the resulting table. The jobs run in this process.

Advice about one feature is mostly tested with that feature.
"""

import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import write_deltalake
from pyiceberg import manifest
from pyiceberg.table.update.snapshot import _FastAppendFiles

import jobrunner as jr
from jobrunner.lakehouse.commit import loaded_files
from jobrunner.lakehouse.format import formats
from tests.contract.connectors.test_table_evolution import add_column
from tests.contract.connectors.test_table_reading import append
from tests.support.formats.iceberg_deletes import delete_keys
from tests.support.formats.tables import KINDS, Lake, Row, before_next_commit, in_order

OLD = [{"day": "a", "n": 1}]
NEW = [{"day": "b", "n": 2}]
INLINE: dict[str, Any] = {"inline": True, "slots": 1, "settings": {"attempt.failures_max": 1}}


@pytest.fixture(params=KINDS)
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> Lake:
    return Lake(request.param, tmp_path)


@pytest.fixture
def delta(tmp_path: Path) -> Lake:
    return Lake("delta", tmp_path)


@pytest.fixture
def iceberg(tmp_path: Path) -> Lake:
    return Lake("iceberg", tmp_path)


@pytest.fixture
def landing(tmp_path: Path) -> Path:
    """A directory with one file, which has the rows `OLD`."""
    directory = tmp_path / "landing"
    directory.mkdir()
    pq.write_table(pa.Table.from_pylist(OLD), directory / "old.parquet")
    return directory


class Sqlite:
    """A database whose table `t` is loaded."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def run(self, statement: str) -> list[tuple[object, ...]]:
        with closing(sqlite3.connect(self._path, isolation_level=None)) as connection:
            return connection.execute(statement).fetchall()

    def load(self, rows: jr.Dataset, table: str = "t", **options: Any) -> None:
        rows.write_database(f"sqlite:///{self._path}", table, **options, **INLINE)


@pytest.fixture
def db(tmp_path: Path) -> Sqlite:
    return Sqlite(tmp_path / "shop.db")


def load(lake: Lake, rows: jr.Dataset, mode: str = "append", **options: Any) -> None:
    rows.write(lake.name, lake.format(mode=mode, **options), **INLINE)


def racing(rows: list[Row], change: Callable[[], object]) -> jr.Dataset:
    """Return a dataset during whose job another writer makes a change."""

    def interfere(items: list[Row]) -> list[Row]:
        change()
        return items

    return jr.from_items([rows]).flat_map(interfere)


# --- "run the job again" ---------------------------------------------------------------------------------------------


@pytest.mark.extended
def test_partitioning_that_changes_during_a_load(iceberg: Lake) -> None:
    iceberg.write(OLD)
    with pytest.raises(jr.JobrunnerError, match=r"partitioning .* run the job again"):
        load(iceberg, racing(NEW, lambda: iceberg.table().update_spec().add_identity("day").commit()))
    load(iceberg, jr.from_items(NEW))
    assert iceberg.rows() == OLD + NEW
    assert iceberg.table().scan("day = 'b'").to_arrow().to_pylist() == NEW


@pytest.mark.extended
def test_column_that_appears_during_a_load(iceberg: Lake) -> None:
    iceberg.write(OLD)
    new = [NEW[0] | {"x": 3}]
    with pytest.raises(jr.JobrunnerError, match=r"'x'.* run the job again"):
        load(iceberg, racing(new, lambda: add_column(iceberg, "other", "long")), schema_mode="merge")
    load(iceberg, jr.from_items(new), schema_mode="merge")
    assert iceberg.rows() == [OLD[0] | {"other": None, "x": None}, new[0] | {"other": None}]


def test_table_that_appears_during_a_merge(delta: Lake) -> None:
    rival = pa.Table.from_pylist([*OLD, {"day": "b", "n": 0}])
    with pytest.raises(jr.JobrunnerError, match=r"another writer added .* run the job again"):
        load(delta, racing(NEW, lambda: append(delta, rival)), "merge", on="day")
    load(delta, jr.from_items(NEW), "merge", on="day")
    assert delta.rows() == OLD + NEW


@pytest.mark.extended
def test_table_that_changes_between_two_scans_of_a_job(iceberg: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    iceberg.write(OLD)
    # Scans with equal addresses would share one snapshot.
    alias = iceberg.catalog | {"echo": "false"}
    both = jr.read_iceberg(iceberg.name, catalog=iceberg.catalog).union(jr.read_iceberg(iceberg.name, catalog=alias))
    load_snapshot = formats.load_snapshot

    def load_and_append(*arguments: Any) -> object:
        monkeypatch.undo()
        snapshot = load_snapshot(*arguments)
        append(iceberg, pa.Table.from_pylist(NEW))
        return snapshot

    monkeypatch.setattr(formats, "load_snapshot", load_and_append)
    with pytest.raises(jr.SpecError, match="changed while the job was planned: run the job again"):
        load(iceberg, both, "overwrite")
    load(iceberg, both, "overwrite")
    assert iceberg.rows() == OLD * 2 + NEW * 2


@pytest.mark.extended
def test_columns_that_change_during_a_compaction(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    lake.write(OLD)
    lake.write(NEW)
    replacement = [{"day": 1, "n": 3}, {"day": 2, "n": 4}]

    def replace_columns() -> None:
        lake.write(replacement[:1], "overwrite", schema_mode="overwrite")
        lake.write(replacement[1:])

    before_next_commit(lake, monkeypatch, replace_columns)
    with pytest.raises(jr.JobrunnerError, match="changed during the compaction: run it again"):
        jr.compact(lake.name, lake.format())
    assert jr.compact(lake.name, lake.format()).files_added == 1
    assert lake.rows() == replacement


def test_record_of_loaded_files_that_keeps_changing(
    delta: Lake, landing: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = jr.read_parquet(landing, incremental=True)
    load(delta, source)
    pq.write_table(pa.Table.from_pylist(NEW), landing / "new.parquet")
    with monkeypatch.context() as patch:
        patch.setattr(loaded_files, "_READS_MAX", 0)
        with pytest.raises(jr.SpecError, match=r"keep replacing .* run the job again"):
            load(delta, source)
    load(delta, source)
    assert delta.rows() == OLD + NEW


def test_database_column_that_changes_during_a_load(db: Sqlite) -> None:
    db.run("CREATE TABLE t (day text, n integer)")

    def change_type() -> None:
        db.run("ALTER TABLE t DROP n")
        db.run("ALTER TABLE t ADD n real")

    with pytest.raises(jr.JobrunnerError, match="'n' changed while the job ran; run the job again"):
        db.load(racing(NEW, change_type), mode="append")
    db.load(jr.from_items(NEW), mode="append")
    assert db.run("SELECT day, n, typeof(n) FROM t") == [("b", 2.0, "real")]


# --- incremental loads -----------------------------------------------------------------------------------------------


def test_lost_record_of_loaded_files_is_restored(delta: Lake, landing: Path, tmp_path: Path) -> None:
    source = jr.read_parquet(landing, incremental=True)
    load(delta, source)
    record = Path(delta.location, "_jobrunner")
    backup = record.rename(tmp_path / "backup")
    pq.write_table(pa.Table.from_pylist(NEW), landing / "new.parquet")
    with pytest.raises(jr.SpecError, match=r"lost its record .* restore"):
        load(delta, source)
    shutil.copytree(backup, record, dirs_exist_ok=True)
    load(delta, source)
    assert delta.rows() == OLD + NEW


def test_lost_record_of_loaded_files_is_replaced_without_losing_rows(lake: Lake, landing: Path) -> None:
    source = jr.read_parquet(landing, incremental=True)
    load(lake, source)
    shutil.rmtree(Path(lake.location, "_jobrunner"))
    pq.write_table(pa.Table.from_pylist(NEW), landing / "new.parquet")
    with pytest.raises(jr.SpecError, match=rf"lost its record .* rows.union\(jr.read_{lake.kind}\(table\)\)"):
        load(lake, source)

    (landing / "old.parquet").unlink()
    table = jr.read_delta(lake.name) if lake.kind == "delta" else jr.read_iceberg(lake.name, catalog=lake.catalog)
    load(lake, source.union(table), "overwrite")
    load(lake, source)
    assert lake.rows() == OLD + NEW


def test_incremental_load_needs_another_mode(delta: Lake, landing: Path) -> None:
    source = jr.read_parquet(landing, incremental=True)
    with pytest.raises(jr.SpecError, match="needs the mode append or merge"):
        load(delta, source, "overwrite_partitions", partition_by=["day"])
    load(delta, source, "append", partition_by=["day"])
    load(delta, source, "append", partition_by=["day"])
    assert delta.rows() == OLD


def test_database_is_loaded_incrementally(db: Sqlite, landing: Path) -> None:
    db.load(jr.read_parquet(landing, incremental=True), mode="append")
    pq.write_table(pa.Table.from_pylist(NEW), landing / "new.parquet")
    db.load(jr.read_parquet(landing, incremental=True), mode="append")
    assert db.run("SELECT * FROM t ORDER BY day") == [("a", 1), ("b", 2)]


# --- the options of a write ------------------------------------------------------------------------------------------


def test_modes_and_types_of_a_table(delta: Lake) -> None:
    nulls = jr.from_items([1]).map(lambda item: {"day": None, "n": None})
    with pytest.raises(jr.JobrunnerError, match="with schema="):
        load(delta, nulls)
    load(delta, nulls, schema=pa.schema({"day": "string", "n": "int64"}))
    with pytest.raises(jr.SpecError, match="set mode to append"):
        load(delta, jr.from_items(OLD), "error")
    load(delta, jr.from_items(OLD), "append")
    assert delta.rows() == in_order([*OLD, {"day": None, "n": None}])
    with pytest.raises(jr.SpecError, match='has no partitions; use "overwrite"'):
        load(delta, jr.from_items(NEW), "overwrite_partitions")
    load(delta, jr.from_items(NEW), "overwrite")
    assert delta.rows() == NEW


def test_new_column_needs_schema_mode_merge(delta: Lake) -> None:
    delta.write(OLD)
    new = jr.from_arrow(pa.table({"day": ["a"], "n": [1], "x": [3]}))
    with pytest.raises(jr.SpecError, match='schema_mode="merge" adds columns in any mode'):
        load(delta, new, "merge", on="day", schema_mode="overwrite")
    with pytest.raises(jr.SpecError, match='schema_mode="merge"'):
        load(delta, new, "merge", on="day")
    load(delta, new, "merge", on="day", schema_mode="merge")
    assert delta.rows() == [OLD[0] | {"x": 3}]


def test_view_and_mode_of_a_database(db: Sqlite) -> None:
    db.load(jr.from_items(OLD))
    db.run("CREATE VIEW v AS SELECT * FROM t")
    with pytest.raises(jr.SpecError, match="is a view; name a table"):
        db.load(jr.from_items(NEW), "v", mode="append")
    with pytest.raises(jr.SpecError, match="set mode to append"):
        db.load(jr.from_items(NEW))
    db.load(jr.from_items(NEW), mode="append")
    assert db.run("SELECT * FROM v") == [("a", 1), ("b", 2)]


def test_database_times_as_numbers_and_as_text(db: Sqlite) -> None:
    db.run("CREATE TABLE t (at datetime UNIQUE, n integer)")
    db.run("INSERT INTO t VALUES (86400, 1)")
    new = jr.from_arrow(pa.table({"at": [datetime(1970, 1, 2)], "n": [2]}))
    with pytest.raises(jr.JobrunnerError, match="convert them to one spelling"):
        db.load(new, mode="merge", on="at")
    db.run("UPDATE t SET at = datetime(at, 'unixepoch')")
    db.load(new, mode="merge", on="at")
    assert db.run("SELECT * FROM t") == [("1970-01-02 00:00:00", 2)]


# --- sources that another engine must repair -------------------------------------------------------------------------


def test_delta_source_that_is_partitioned_by_a_binary_column(delta: Lake) -> None:
    original = pa.table({"n": [1], "shard": [b"a"]})
    append(delta, original, ("shard",))
    with pytest.raises(jr.SpecError, match="from its original data, partitioned by a string"):
        delta.read()
    # A copy through deltalake would have wrong values.
    assert delta.rows() != original.to_pylist()
    as_text = original.cast(pa.schema({"n": "int64", "shard": "string"}))
    write_deltalake(delta.name, as_text, mode="overwrite", schema_mode="overwrite", partition_by=["shard"])
    assert delta.read() == [{"n": 1, "shard": "a"}]


def drop_manifests(iceberg: Lake, content: manifest.ManifestContent) -> None:
    """Remove all data files or all delete files, as another engine's maintenance does. pyiceberg has no interface."""

    class Removal(_FastAppendFiles):
        def _existing_manifests(self) -> list[manifest.ManifestFile]:
            return [listed for listed in super()._existing_manifests() if listed.content != content]

    table = iceberg.table()
    with table.transaction() as transaction:
        Removal("append", transaction, table.io).commit()


def test_iceberg_source_that_is_partitioned_by_a_double(iceberg: Lake, tmp_path: Path) -> None:
    rows = pa.table({"n": [1], "rate": [0.1]})
    append(iceberg, rows.slice(0, 0), ("rate",))
    pq.write_table(rows, tmp_path / "imported.parquet")
    iceberg.table().add_files([str(tmp_path / "imported.parquet")])
    advice = "drop that partition field and rewrite all data files"
    with pytest.raises(jr.SpecError, match=advice):
        iceberg.read()
    iceberg.table().update_spec().remove_field("rate").commit()
    with pytest.raises(jr.SpecError, match=advice):
        iceberg.read()
    drop_manifests(iceberg, manifest.ManifestContent.DATA)
    append(iceberg, rows)
    assert iceberg.read() == rows.to_pylist()


def test_iceberg_source_with_equality_deletes_on_a_nested_field(iceberg: Lake) -> None:
    append(iceberg, pa.table({"key": [{"n": 1}, {"n": 2}]}))
    delete_keys(iceberg.table(), pa.table({"key": [{"n": 1}]}), ids=[2])
    with pytest.raises(jr.SpecError, match=r"nested field.*compact the table.*dangling delete files"):
        iceberg.read()
    drop_manifests(iceberg, manifest.ManifestContent.DATA)
    drop_manifests(iceberg, manifest.ManifestContent.DELETES)
    append(iceberg, pa.table({"key": [{"n": 2}]}))
    assert iceberg.read() == [{"key": {"n": 2}}]
