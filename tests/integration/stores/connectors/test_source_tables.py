"""Tables as incremental sources, which deltalake and pyiceberg append to, change, roll back and clean up."""

import os
import shutil
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.client.submission.requests import make_request
from jobrunner.lakehouse.loads.incremental import with_new_files
from jobrunner.support.errors import CommitRefused, SpecError
from jobrunner.support.settings.structs import Settings
from tests.support.formats.tables import KINDS, Lake, TableWrite, before_next_commit

START_AGAIN = 'mode="overwrite", which also replaces the rows from other sources'


def rows(*numbers: int, day: str = "mon", **more: Any) -> pa.Table:
    return pa.Table.from_pylist([{"n": number, "day": day, **more} for number in numbers])


class Chain:
    """A table that is partitioned by day and starts with the rows 1 and 2, and the table that it is loaded into."""

    def __init__(self, kind: str, home: Path, name: str = "raw") -> None:
        self.is_delta = kind == "delta"
        self.raw = Lake(kind, home, table=name)
        self.clean = Lake("delta", home, table="clean")
        self.create(1, 2)

    def create(self, *numbers: int) -> None:
        self.raw.write(rows(*numbers), partition_by="day")

    def append(self, *numbers: int, **columns: Any) -> None:
        new = rows(*numbers, **columns)
        if self.is_delta:
            write_deltalake(self.raw.name, new, mode="append", schema_mode="merge")
        else:
            self.raw.table().update_schema().union_by_name(new.schema).commit()
            self.raw.table().append(new)

    def compact(self) -> None:
        jr.compact(self.raw.name, format=self.raw.format())

    def expire(self) -> None:
        """Keep only the history of the latest commit."""
        table = self.raw.table()
        if self.is_delta:
            table.create_checkpoint()
            for version in range(table.version()):
                Path(f"{self.raw.name}/_delta_log/{version:020}.json").unlink(missing_ok=True)
        else:
            table.maintenance.expire_snapshots().by_ids([one.snapshot_id for one in table.snapshots()[:-1]]).commit()

    def data_files(self) -> list[Path]:
        return list(Path(self.raw.location).rglob("*.parquet"))

    def source(self, **options: Any) -> Any:
        options.setdefault("incremental", True)
        if self.is_delta:
            return jr.read_delta(self.raw.name, **options)
        return jr.read_iceberg(self.raw.name, catalog=self.raw.catalog, **options)

    def write(self, dataset: Any, mode: str = "append", **options: Any) -> list[int]:
        dataset.write_delta(self.clean.name, mode=mode, schema_mode="merge", inline=True, **options)
        return self.numbers()

    def load(self, mode: str = "append", **options: Any) -> list[int]:
        return self.write(self.source(**options), mode)

    def numbers(self) -> list[int]:
        return sorted(row["n"] for row in self.clean.rows())

    def stage(self, *numbers: int) -> TableWrite:
        """Return a load of these rows that is ready to commit."""
        job = self.source().to_job(self.clean.format(mode="append"))
        graph = with_new_files(make_request(job, output=self.clean.name), Settings())
        write = self.clean.submit()
        write.plan = replace(write.plan, output=replace(write.plan.output, new_files=graph.commit_data()))
        return write.run(rows(*numbers))


@pytest.fixture(params=KINDS)
def chain(request: pytest.FixtureRequest, tmp_path: Path) -> Chain:
    chain = Chain(request.param, tmp_path)
    assert chain.load() == [1, 2]
    return chain


def test_later_runs_open_only_appended_files(chain: Chain) -> None:
    assert chain.load() == [1, 2] and chain.clean.version() == 0
    assert chain.source().count(inline=True) == 2
    for path in chain.data_files():
        path.unlink()
    chain.append(3)
    chain.append(4, day="tue", shop="Oslo")
    assert chain.load() == [1, 2, 3, 4]
    assert chain.clean.rows()[2:] == [{"n": 3, "day": "mon", "shop": None}, {"n": 4, "day": "tue", "shop": "Oslo"}]


@pytest.mark.ci_cases("delta")
def test_job_with_a_map_function_reads_only_new_rows(chain: Chain) -> None:
    chain.append(3)
    job = jr.Job(map=lambda row: [row], input_format=chain.raw.format(), output_format=jr.Delta(mode="append"))
    job.run(input=chain.raw.name, output=chain.clean.name, incremental=True, inline=True)
    assert chain.load() == [1, 2, 3]


def test_compaction_adds_no_rows(chain: Chain) -> None:
    for number in (3, 4):
        chain.append(number)
        chain.compact()
    chain.append(5)
    assert chain.write(chain.source().filter(jr.col("n") != 4)) == [1, 2, 3, 5]
    chain.compact()
    assert chain.load() == chain.load() == [1, 2, 3, 5] and chain.clean.version() == 2
    chain.append(6)
    # The quiet run has recorded the compaction.
    chain.expire()
    assert chain.load() == [1, 2, 3, 5, 6]


def test_vacuumed_new_file_is_named(chain: Chain) -> None:
    chain.append(3)
    replaced = chain.data_files()
    chain.compact()
    for path in replaced:
        path.unlink()
    with pytest.raises(SpecError, match=f"has lost the file .*parquet.*{START_AGAIN}"):
        chain.load()
    assert chain.load("overwrite") == [1, 2, 3]


def test_only_the_history_after_the_recorded_version_is_needed(chain: Chain) -> None:
    chain.append(3)
    chain.expire()
    assert chain.load() == [1, 2, 3]
    chain.append(4)
    chain.append(5)
    chain.expire()
    with pytest.raises(SpecError, match=f"has lost the history.*{START_AGAIN}"):
        chain.load(on_changed="skip")
    assert chain.load("overwrite") == [1, 2, 3, 4, 5]


def test_deleted_partition_can_be_skipped(chain: Chain, caplog: pytest.LogCaptureFixture) -> None:
    chain.append(3)
    chain.raw.table().delete("day = 'mon'")
    chain.append(4, day="tue")
    with pytest.raises(SpecError, match=r'(?i)deleted by \w+ \d+ \(delete\).*on_changed="skip"'):
        chain.load()
    assert chain.load(on_changed="skip") == [1, 2, 4]
    assert "the output keeps them" in caplog.text


@pytest.mark.ci_cases("delta-update", "delta-own merge", "iceberg-delete", "iceberg-own overwrite")
@pytest.mark.parametrize("change", ["delete", "overwrite", "update", "own overwrite", "own merge"])
def test_rewritten_rows_cannot_be_skipped(chain: Chain, change: str) -> None:
    table = chain.raw.table()
    if change == "delete":
        table.delete("n = 1")
    elif change == "own overwrite":
        chain.raw.write(rows(1, 2), "overwrite")
    elif change == "own merge":
        jr.from_arrow(rows(2, 3)).write(chain.raw.name, chain.raw.format(mode="merge", on="n"), inline=True)
    elif chain.is_delta and change == "update":
        table.update({"n": "n + 1"})
    elif chain.is_delta:
        write_deltalake(table, rows(1, 2), mode="overwrite")
    elif change == "update":
        table.upsert(rows(1, 2, day="tue"), join_cols=["n"])
    else:
        table.overwrite(rows(1, 2))
    with pytest.raises(SpecError, match=f"has changed or rewritten rows in .*{START_AGAIN}"):
        chain.load(on_changed="skip")
    assert chain.load("overwrite") == chain.load() == sorted(row["n"] for row in chain.raw.rows())


def test_rollback_needs_an_overwrite(chain: Chain) -> None:
    chain.append(3)
    chain.load()
    table = chain.raw.table()
    if chain.is_delta:
        table.restore(0)
    else:
        table.manage_snapshots().rollback_to_snapshot(table.snapshots()[0].snapshot_id).commit()
    chain.append(4)
    with pytest.raises(SpecError, match=f"was rolled back.*{START_AGAIN}"):
        chain.load(on_changed="skip")
    assert chain.load("overwrite") == [1, 2, 4]
    chain.append(5)
    assert chain.load() == [1, 2, 4, 5]


def test_table_that_was_replaced_by_an_empty_one_needs_an_overwrite(chain: Chain) -> None:
    schema = rows(1).schema
    if chain.is_delta:
        DeltaTable.create(chain.raw.name, schema, mode="overwrite")
    else:
        chain.raw.open_catalog().drop_table(chain.raw.name)
        chain.raw.open_catalog().create_table(chain.raw.name, schema, location=f"{chain.raw.location}-2")
    with pytest.raises(SpecError, match=f"was replaced.*{START_AGAIN}"):
        chain.load(on_changed="skip")
    assert chain.load("overwrite") == []
    chain.append(3)
    assert chain.load() == [3]


def test_moved_table_is_known_but_a_diverged_copy_is_not(tmp_path: Path) -> None:
    chain = Chain("delta", tmp_path)
    shutil.copytree(chain.raw.name, tmp_path / "lake/backup")
    chain.load()
    os.rename(chain.raw.name, tmp_path / "lake/moved")
    chain.raw = Lake("delta", tmp_path, table="moved")
    chain.append(3)
    assert chain.load() == [1, 2, 3]
    moved = chain.source()
    chain.raw = Lake("delta", tmp_path, table="backup")
    for number in (4, 5, 6):
        with pytest.raises(SpecError, match="rolled back, or replaced by a copy"):
            chain.load()
        chain.append(number)
    with pytest.raises(SpecError, match="has the id of"):
        chain.write(moved.union(chain.source()), "overwrite")
    chain.source(incremental=False).write_delta(tmp_path / "new", inline=True)
    both = moved.union(jr.read_delta(tmp_path / "new", incremental=True))
    assert chain.write(both, "overwrite") == chain.write(both) == [1, 1, 2, 2, 3, 4, 5, 6]


def test_of_two_runs_with_the_same_rows_one_commits(chain: Chain, tmp_path: Path) -> None:
    chain.append(3)
    first = chain.stage(3)
    second = chain.stage(3)
    other = Chain("delta", tmp_path, "other")
    other.load()
    first.finish()
    with pytest.raises(CommitRefused, match="another job loaded rows of"):
        second.publish()
    assert chain.load() == other.load() == [1, 1, 2, 2, 3]


@pytest.mark.ci_cases("delta")
def test_tables_and_files_share_one_record(chain: Chain, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("n,day\n7,sun\n")
    both = chain.source().union(jr.read_csv(tmp_path / "*.csv", incremental=True))
    assert chain.write(both) == [1, 2, 7]
    chain.append(3)
    assert chain.write(both) == chain.write(both) == [1, 2, 3, 7]


@pytest.mark.ci_cases("delta")
def test_only_a_whole_table_can_be_joined(chain: Chain, tmp_path: Path) -> None:
    chain.append(3)
    with pytest.raises(SpecError, match="different incremental sources"):
        chain.write(chain.source().join(Chain("delta", tmp_path, "other").source(), on="n", how="semi"))
    counts = chain.source(incremental=False).groupby("day").aggregate(rows=jr.Count())
    chain.write(chain.source().join(counts, on="day"))
    assert chain.clean.rows()[2:] == [{"n": 3, "day": "mon", "rows": 3}]


def test_filter_that_has_left_out_partitions_must_stay(chain: Chain) -> None:
    mondays = chain.source().filter(jr.col("day") == "mon")
    chain.append(3, day="tue")
    chain.write(mondays)
    chain.append(4)
    assert chain.write(mondays) == chain.write(mondays) == [1, 2, 4]
    for other in (chain.source().filter(jr.col("day") == "tue"), chain.source()):
        with pytest.raises(SpecError, match=r"left out partitions.*overwrite"):
            chain.write(other)
    chain.append(5, day="tue")
    assert chain.write(chain.source(on_changed="skip")) == chain.load() == [1, 2, 4, 5]


def test_filter_that_has_left_out_no_partition_may_change(chain: Chain) -> None:
    for number, day in ((3, "tue"), (4, "wed")):
        chain.append(number, day=day)
        chain.write(chain.source().filter(jr.col("day") == day))
    assert chain.numbers() == [1, 2, 3, 4]


def test_source_cannot_be_the_output(chain: Chain) -> None:
    with pytest.raises(SpecError, match="is also the output"):
        chain.source().write(chain.raw.name, chain.raw.format(mode="append"), inline=True)


def restore(lake: Lake, commit: int) -> None:
    table = lake.table()
    if lake.kind == "delta":
        table.restore(commit)
    else:
        table.manage_snapshots().rollback_to_snapshot(table.snapshots()[commit].snapshot_id).commit()


def test_deletion_after_a_compaction_fails_only_if_it_may_hit_new_rows(chain: Chain) -> None:
    chain.append(3)
    chain.load()
    for number in (4, 5):
        chain.append(number, day="tue")
    chain.compact()
    chain.raw.table().delete("day = 'mon'")
    assert chain.load(on_changed="skip") == [1, 2, 3, 4, 5]
    chain.append(6, day="tue")
    chain.append(7)
    chain.compact()
    chain.raw.table().delete("day = 'tue'")
    with pytest.raises(SpecError, match=f"was compacted before .*{START_AGAIN}"):
        chain.load(on_changed="skip")
    assert chain.load("overwrite") == [7]


@pytest.mark.parametrize("kept", [0, 1])
def test_rollback_of_unread_commits_does_not_stop_the_reader(chain: Chain, kept: int) -> None:
    chain.append(3)
    chain.compact()
    chain.raw.table().delete("n = 1")
    restore(chain.raw, kept)
    chain.append(4)
    assert chain.load() == [1, 2, *[3] * kept, 4]


@pytest.mark.ci_cases("delta")
def test_restored_destination_is_refused_until_the_user_chooses(
    chain: Chain, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    chain.clean = Lake(chain.raw.kind, tmp_path, table="copy")

    def load(mode: str = "append", **options: str) -> list[int]:
        chain.source(**options).write(chain.clean.name, chain.clean.format(mode=mode), inline=True)
        return chain.numbers()

    load()
    chain.append(3)
    load()
    chain.clean.write(rows(9))
    restore(chain.clean, 1)
    assert load() == [1, 2, 3] and "was restored" not in caplog.text
    restore(chain.clean, 0)
    with pytest.raises(SpecError, match=r"was restored.*overwrite.*skip"):
        load()
    assert load(on_changed="skip") == [1, 2] and "was restored" in caplog.text
    caplog.clear()
    assert load("overwrite") == load() == [1, 2, 3] and "was restored" not in caplog.text


@pytest.mark.ci_cases("delta")
def test_quiet_run_leaves_a_newer_record_and_its_key(chain: Chain, monkeypatch: pytest.MonkeyPatch) -> None:
    chain.append(3)
    chain.load()
    chain.compact()

    def load_meanwhile() -> None:
        chain.append(4)
        chain.load()

    before_next_commit(chain.clean, monkeypatch, load_meanwhile)
    assert chain.write(chain.source(), job_id="night") == chain.load() == [1, 2, 3, 4]
    chain.append(5)
    assert chain.write(chain.source(), job_id="night") == [1, 2, 3, 4, 5]


@pytest.mark.ci_cases("delta")
def test_merging_load_starts_again(chain: Chain, tmp_path: Path) -> None:
    chain.clean = Lake(chain.raw.kind, tmp_path, table="latest")

    def load(mode: str) -> list[int]:
        format = chain.clean.format(mode=mode, on="day", sequence_by="n", delete_if="gone")
        chain.source().with_columns(gone=jr.col("n") == 9).write(chain.clean.name, format, inline=True)
        return chain.numbers()

    chain.append(3)
    chain.append(8, 9, day="tue")
    assert load("merge") == [3]
    chain.raw.table().delete("n = 3")
    assert load("overwrite") == [2]
    chain.append(4, day="wed")
    assert load("merge") == [2, 4]


@pytest.mark.ci_cases("delta")
def test_join_does_not_take_earlier_rows_for_missing(chain: Chain) -> None:
    chain.append(3)
    new = chain.source()
    full = jr.from_items([{"n": 1}, {"n": 3}])
    for left, right, how in [(full, new, "left"), (full.union(new), new, "anti"), (new, full, "outer")]:
        with pytest.raises(SpecError, match="read that side in full"):
            chain.write(left.join(right, on="n", how=how))
    checks = {"arrived": full.filter(jr.col("n") == 3).join(new, on="n", how="anti")}
    assert chain.write(full.join(new, on="n"), checks=checks) == [1, 2, 3]
    chain.write(full.join(chain.source(incremental=False), on="n", how="left"), "merge", on="n")
    assert chain.clean.rows() == rows(1, 2, 3).to_pylist()
