"""Incremental input: each file's rows reach a table exactly once. The tables' own libraries read the results."""

import json
import os
import shutil
import signal
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import s3fs
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.client.submission.requests import make_request
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.commit.registry import committer_at
from jobrunner.lakehouse.commit import loaded_files
from jobrunner.lakehouse.commit.directory import open_directory
from jobrunner.lakehouse.format.formats import load_snapshot
from jobrunner.lakehouse.loads import incremental
from jobrunner.support.errors import CommitRefused, SpecError, TaskError
from jobrunner.support.failpoints import NAMES
from jobrunner.support.settings.structs import Settings
from tests.integration.stores.connectors.test_table_jobs import SMALL, finish, start
from tests.support.formats.tables import KINDS, Lake, Process, TableWrite

PUBLISH = [name for name in NAMES if name.startswith("table.publish.")]
ON_DISK = [f"{kind}-disk" for kind in KINDS]
EVERYWHERE = [*ON_DISK, "delta-s3", pytest.param("iceberg-s3", marks=pytest.mark.extended)]


class Site:
    """A landing directory with files of one row each, and the table that they are loaded into."""

    def __init__(self, lake: Lake, landing: str) -> None:
        self.lake = lake
        self.landing = landing

    def put(self, name: str, text: str) -> None:
        open_directory(self.landing).put(name, text.encode())

    @property
    def is_local(self) -> bool:
        return "://" not in self.landing

    def deliver(self, *numbers: int) -> None:
        for number in numbers:
            self.put(f"{number}.json", json.dumps({"n": number}) + "\n")

    def source(self, pattern: str = "", **options: Any) -> Any:
        return jr.read_json(f"{self.landing}/{pattern}", incremental=True, **options)

    def write(self, dataset: Any, mode: str = "append", **options: Any) -> str:
        result = dataset.write(self.lake.name, self.lake.format(mode=mode), inline=True, **options)
        return result.report.outcome

    def load(self, mode: str = "append", **options: Any) -> str:
        return self.write(self.source(**options), mode)

    def stage(self, pattern: str = "") -> TableWrite:
        """Return a load that is ready to commit."""
        job = self.source(pattern).to_job(self.lake.format(mode="append"))
        graph = incremental.with_new_files(make_request(job, output=self.lake.name), Settings())
        write = self.lake.submit()
        write.plan = replace(write.plan, output=replace(write.plan.output, new_files=graph.commit_data()))
        files = graph.sources[0].incremental.files
        return write.run({"n": int(Path(file.url).stem)} for file in files)

    def numbers(self) -> list[int]:
        return sorted(row["n"] for row in self.lake.rows())

    def segments(self) -> list[str]:
        return [path for path in self.lake.files() if "/loaded/" in path and "/table-" not in path]


@pytest.fixture
def site(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_credentials: None
) -> Iterator[Site]:
    kind, store = getattr(request, "param", "delta-disk").split("-")
    if store == "disk":
        (tmp_path / "landing").mkdir()
        yield Site(Lake(kind, tmp_path), str(tmp_path / "landing"))
        return
    for name, value in request.getfixturevalue("seaweed_server").env.items():
        monkeypatch.setenv(name, value)
    s3fs.S3FileSystem.clear_instance_cache()
    root = f"s3://test/{uuid.uuid4().hex}"
    yield Site(Lake(kind, tmp_path, f"{root}/lake"), f"{root}/landing")
    s3fs.S3FileSystem.clear_instance_cache()


@pytest.mark.parametrize("site", EVERYWHERE, indirect=True)
@pytest.mark.ci_cases("*-disk")
def test_each_file_is_loaded_once(site: Site) -> None:
    assert site.load() == "nothing new"
    assert site.write(site.source("*.json")) == "nothing new"
    site.put("_upload.tmp", "{")
    assert site.load() == "nothing new"
    assert site.lake.files() == []
    site.deliver(5, 6)
    assert site.load() == "committed"
    version = site.lake.version()
    assert site.load() == "nothing new" and site.lake.version() == version
    site.deliver(1)
    if site.is_local:
        os.utime(f"{site.landing}/1.json", (1, 1))
    open_directory(site.landing).delete("5.json")
    assert site.write(site.source("*.json")) == "committed"
    assert site.numbers() == [1, 5, 6]

    site.put("6.json", '{"n": 7}\n')
    site.deliver(8)
    with pytest.raises(SpecError, match=r"landing/6\.json has changed since it was loaded .*on_changed"):
        site.load()
    assert site.load(on_changed="skip") == "committed"
    assert site.numbers() == [1, 5, 6, 8]
    site.lake.assert_clean()


@pytest.mark.parametrize("site", ON_DISK, indirect=True)
def test_only_incremental_overwrite_resets_record(site: Site) -> None:
    site.deliver(1, 2)
    site.load()
    site.write(jr.read_json(site.landing), "overwrite")
    site.write(jr.from_items([{"n": 0}]))
    assert site.load() == "nothing new"
    os.rename(f"{site.landing}/2.json", f"{site.landing}/_2.json")
    site.put("1.json", '{"n": 11}\n')
    assert site.load("overwrite") == "committed"
    assert site.numbers() == [11] and len(site.segments()) == 1
    os.rename(f"{site.landing}/_2.json", f"{site.landing}/2.json")
    site.load()
    assert site.numbers() == [2, 11]


def test_missing_path_is_refused_unless_it_was_loaded(site: Site) -> None:
    site.put("day/1.json", '{"n": 1}\n')
    site.deliver(2)
    named = jr.read_json([f"{site.landing}/day", f"{site.landing}/2.json"], incremental=True)
    site.write(named)
    shutil.rmtree(site.landing)
    assert site.write(named) == "nothing new"
    with pytest.raises(SpecError, match="dya: No such file"):
        site.write(site.source("dya"))


def test_file_has_one_identity(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site.deliver(1)
    site.load()
    monkeypatch.chdir(tmp_path)
    os.symlink("landing", "link")
    for url in ("landing", "link/", f"file://{site.landing}/../landing/1.json"):
        assert site.write(jr.read_files(url, incremental=True).map(lambda file: {"n": file.size})) == "nothing new"


@pytest.mark.parametrize(
    ("site", "step", "has_table"),
    [
        *(("delta-disk", step, True) for step in PUBLISH),
        ("iceberg-disk", "table.publish.before", False),
        ("iceberg-disk", "table.publish.after", False),
        ("delta-s3", "table.publish.before", True),
    ],
    indirect=["site"],
)
@pytest.mark.ci_cases("delta-disk-table.publish.after-True", "iceberg-disk-table.publish.before-False")
def test_run_after_lost_cluster_loads_once(site: Site, step: str, has_table: bool) -> None:
    site.deliver(1)
    if has_table:
        site.load()
    site.deliver(2)
    assert Process(site.stage().publish, f"{step}=kill").wait() == -signal.SIGKILL
    site.deliver(3)
    site.load()
    location = committer_at(site.lake.location).open_location(site.lake.location)
    assert RecoveryOutcome.PUBLISHED not in [one.outcome for one in location.recover()]
    for leftover in location.leftovers():
        assert not leftover.is_decided
        location.delete(leftover)
    assert site.load() == "nothing new"
    assert site.numbers() == [1, 2, 3] and len(site.segments()) == 1
    site.lake.assert_clean()


def test_recover_commits_record_with_rows(site: Site) -> None:
    site.deliver(1)
    Process(site.stage().publish, "table.publish.before=kill").wait()
    location = committer_at(site.lake.location).open_location(site.lake.location)
    assert [one.outcome for one in location.recover()] == [RecoveryOutcome.PUBLISHED]
    assert site.load() == "nothing new" and site.numbers() == [1]


@pytest.mark.parametrize(
    ("site", "has_table"),
    [("delta-disk", False), ("delta-s3", True), ("iceberg-disk", False), ("iceberg-disk", True)],
    indirect=["site"],
)
@pytest.mark.ci_cases("delta-disk-*", "iceberg-disk-True")
def test_racing_runs_conflict_only_on_same_file(site: Site, has_table: bool) -> None:
    """All three have checked the same version of the table."""
    site.deliver(0)
    if has_table:
        site.load()
    site.deliver(1, 2, 3)
    jobs = [site.stage("[12].json"), site.stage("2.json"), site.stage("3.json")]
    processes = [Process(job.publish, "table.publish.before=pause") for job in jobs]
    for step in (Process.wait_until_paused, Process.resume):
        for process in processes:
            step(process)
    statuses = [process.wait() for process in processes]
    assert statuses in ([0, 3, 0], [3, 0, 0])
    for job in jobs:
        job.abort()
    assert site.numbers() == [0] * has_table + [1] * (statuses[0] == 0) + [2, 3]
    site.load()
    assert site.numbers() == [0, 1, 2, 3] and len(site.segments()) <= 2
    site.lake.assert_clean()


def test_late_run_fails_without_commit(site: Site) -> None:
    site.deliver(1)
    late = site.stage()
    site.load()
    with pytest.raises(CommitRefused, match=r"another job loaded .*/1\.json .* run the job again"):
        late.publish()
    assert late.abort() == "withdrawn"
    assert site.lake.version() == 0
    assert site.load() == "nothing new" and site.numbers() == [1]


@pytest.mark.parametrize("command", [["mv", "1.json", "moved.json"], ["gzip", "1.json"]])
def test_late_run_fails_if_its_file_was_loaded_under_another_name(site: Site, command: list[str]) -> None:
    site.deliver(1)
    late = site.stage()
    subprocess.run(command, cwd=site.landing, check=True)
    site.load()
    with pytest.raises(CommitRefused, match="another job loaded"):
        late.publish()


def test_reader_follows_record_that_another_job_has_merged(site: Site) -> None:
    site.deliver(1)
    site.load()
    address = jr.Delta().open_sink().address(site.lake.name)
    stale = load_snapshot(address)
    site.deliver(2)
    site.load()
    assert len(loaded_files.read_loaded_files(address, stale).entries()) == 2


def test_record_stays_in_few_segments_and_keeps_large_one(site: Site) -> None:
    site.deliver(*range(100, 200))
    site.load()
    (large,) = site.segments()
    for night in range(12):
        site.deliver(night)
        site.stage().finish()
        assert large in site.segments() and len(site.segments()) <= 4
    assert site.load() == "nothing new"
    assert site.numbers() == [*range(12), *range(100, 200)]


def test_record_outlives_maintenance_of_delta(site: Site) -> None:
    for number in (1, 2, 3):
        site.deliver(number)
        site.load()
    site.lake.table().restore(1)
    site.lake.table().alter.set_table_properties({"delta.logRetentionDuration": "interval 0 seconds"})
    site.lake.table().optimize.compact()
    site.lake.table().vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False, full=True)
    site.lake.table().create_checkpoint()
    site.lake.table().cleanup_metadata()
    assert f"_delta_log/{2:020d}.json" not in site.lake.files()
    site.deliver(4)
    site.load()
    assert site.numbers() == [1, 2, 4]


@pytest.mark.parametrize("site", ["iceberg-disk"], indirect=True)
def test_record_outlives_maintenance_of_iceberg(site: Site) -> None:
    for number in (1, 2, 3):
        site.deliver(number)
        site.load()
    table = site.lake.table()
    table.manage_snapshots().rollback_to_snapshot(table.snapshots()[1].snapshot_id).commit()
    table.overwrite(table.scan().to_arrow())
    old = [one.snapshot_id for one in table.snapshots() if one.snapshot_id != table.current_snapshot().snapshot_id]
    table.maintenance.expire_snapshots().by_ids(old).commit()
    site.deliver(4)
    site.load()
    assert site.numbers() == [1, 2, 4]


@pytest.mark.parametrize("site", ON_DISK, indirect=True)
def test_table_in_directory_of_dropped_one_starts_anew(site: Site) -> None:
    site.deliver(1)
    site.load()
    if site.lake.kind == "delta":
        shutil.rmtree(f"{site.lake.location}/_delta_log")
    else:
        site.lake.open_catalog().drop_table(site.lake.name)
        shutil.rmtree(f"{site.lake.location}/metadata")
    site.write(jr.from_items([{"n": 0}]))
    site.load()
    assert site.numbers() == [0, 1]


@pytest.mark.parametrize(
    ("site", "damage"),
    [("delta-disk", "deleted"), ("delta-disk", "cut"), ("delta-disk", "swapped"), ("iceberg-disk", "unset")],
    indirect=["site"],
)
def test_damaged_record_is_refused_until_overwrite(site: Site, damage: str) -> None:
    site.deliver(1, 2, 3)
    site.load()
    site.deliver(4)
    site.load()

    directory = open_directory(site.lake.location)
    older, newer = sorted(site.segments(), key=lambda path: int(Path(path).name))
    if damage == "deleted":
        shutil.rmtree(f"{site.lake.location}/_jobrunner")
    elif damage == "cut":
        directory.put(older, directory.read(older)[:-1])
    elif damage == "swapped":
        directory.put(newer, directory.read(older))
    else:
        names = ("jobrunner.loaded.record", "jobrunner.loaded.segment")
        site.lake.table().transaction().remove_properties(*names).commit_transaction()

    with pytest.raises(SpecError, match=r'has lost its record of loaded files.*mode="overwrite"'):
        site.load()
    (problem,) = committer_at(site.lake.location).verify(site.lake.location).problems
    assert "has lost its record" in problem

    site.load("overwrite")
    assert site.load() == "nothing new" and site.numbers() == [1, 2, 3, 4]


def test_file_that_changes_after_listing_is_not_recorded(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.deliver(1)
    with monkeypatch.context() as patch:
        encode = incremental.encode_files
        patch.setattr(incremental, "encode_files", lambda *a, **k: site.put("1.json", '{"n": 10}\n') or encode(*a, **k))
        with pytest.raises(TaskError, match=r"has grown.* leave it out.*inputs must not change"):
            site.load()
    site.load()
    assert site.numbers() == [10]


def test_files_without_rows_are_recorded_and_old_ones_stay_closed(site: Site) -> None:
    def load() -> str:
        return site.write(jr.read_parquet(site.landing, incremental=True).filter(jr.col("n") > 0))

    site.put("empty.parquet", "")
    # No table can be created without columns.
    assert load() == "nothing new"
    pq.write_table(pa.table({"n": [1]}), f"{site.landing}/a.parquet")
    assert load() == "committed"
    status = os.stat(f"{site.landing}/a.parquet")
    site.put("a.parquet", "x" * status.st_size)
    os.utime(f"{site.landing}/a.parquet", ns=(status.st_atime_ns, status.st_mtime_ns))
    for name, numbers in {"skipped": [-1], "rowless": [], "other": [2]}.items():
        pq.write_table(pa.table({"n": pa.array(numbers, pa.int64())}), f"{site.landing}/{name}.parquet")
        assert (load(), load()) == ("committed", "nothing new")
    site.put("later.parquet", "")
    assert (load(), load()) == ("committed", "nothing new")
    assert site.numbers() == [1, 2]


@pytest.mark.parametrize("options", [{"mode": "append"}, {"mode": "merge", "on": "n", "schema_mode": "merge"}])
@pytest.mark.parametrize("site", ON_DISK, indirect=True)
@pytest.mark.ci_cases("delta-disk-options0", "iceberg-disk-options1")
def test_first_files_without_rows_wait_for_table(
    site: Site, options: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    def load() -> tuple[str, int]:
        positive = site.source().filter(lambda row: row["n"] > 0)
        report = positive.write(site.lake.name, site.lake.format(**options), inline=True, job_id="first").report
        return report.outcome, report.rows_read

    site.deliver(0)
    assert load() == ("nothing new", 1)
    assert "gave no rows" in caplog.text and site.lake.files() == []
    site.deliver(1)
    assert load() == ("committed", 2)
    assert site.write(site.source().filter(lambda row: row["n"] > 0)) == "nothing new" and site.numbers() == [1]


def test_limit_that_would_leave_rows_unread_is_refused(site: Site) -> None:
    site.deliver(1, 2, 3)
    with pytest.raises(SpecError, match=r"combined with limit\(1\)"):
        site.write(site.source().map(dict).limit(1), per_run=True)
    assert site.lake.files() == []
    largest = site.source().sort("n", descending=True).limit(1)
    site.write(largest.union(jr.from_items([{"n": 7}, {"n": 8}]).limit(1)), per_run=True)
    assert site.numbers() == [3, 7]


def test_csv_of_quiet_night_fits_table(site: Site) -> None:
    nights = {
        "n,code,price,unused\n": "nothing new",
        "n,code,price,unused\n1,A1,1.5,1\n": "committed",
        "n,code,price,unused\r\n": "committed",
        "n,code,price,unused\n2,17,2,1\n": "committed",
        "n,code,price,unused\n3,,,1\n": "committed",
    }
    rows = jr.read_csv(site.landing, incremental=True).filter(jr.col("unused") > 0).drop("unused")
    for number, (text, outcome) in enumerate(nights.items()):
        site.put(f"{number}.csv", text)
        assert site.write(rows) == outcome
    found = sorted((row["n"], row["code"] or None, row["price"]) for row in site.lake.rows())
    assert found == [(1, "A1", 1.5), (2, "17", 2.0), (3, None, None)]


@pytest.mark.parametrize("site", ON_DISK, indirect=True)
def test_record_is_committed_with_new_columns_and_key(site: Site) -> None:
    def load(job_id: str) -> str:
        format = site.lake.format(mode="append", schema_mode="merge")
        return site.source().write(site.lake.name, format, job_id=job_id, inline=True).report.outcome

    site.deliver(1)
    load("monday")
    site.put("2.json", '{"n": 2, "note": "new"}\n')
    outcomes = [load(day) for day in ("monday", "tuesday", "wednesday")]
    assert outcomes == [
        "already committed",
        "committed",
        "nothing new",
    ]
    assert site.lake.rows() == [{"n": 1, "note": None}, {"n": 2, "note": "new"}]


@pytest.mark.parametrize("site", ON_DISK, indirect=True)
@pytest.mark.ci_cases("delta-disk")
def test_merge_records_files_even_if_they_change_nothing(site: Site) -> None:
    format = site.lake.format(mode="merge", on="n", sequence_by="at")
    rows = jr.read_csv(site.landing, incremental=True)
    for number, text in enumerate(["1,1\n2,1\n", "2,5\n", "2,3\n", ""]):
        site.put(f"{number}.csv", f"n,at\n{text}")
        outcomes = [rows.write(site.lake.name, format, inline=True).report.outcome for _ in range(2)]
        assert outcomes == ["committed", "nothing new"]
    assert site.lake.rows() == [{"n": 1, "at": 1}, {"n": 2, "at": 5}]


def test_other_sources_are_read_in_full(site: Site, tmp_path: Path) -> None:
    (tmp_path / "names.csv").write_text("n,name\n1,one\n2,two\n3,three\n")
    new = site.source("?.json").union(jr.read_csv(f"{site.landing}/*.csv", incremental=True))
    joined = new.join(jr.read_csv(tmp_path / "names.csv"), on="n")
    site.deliver(1)
    site.write(joined)
    assert site.write(joined) == "nothing new"
    site.put("2.csv", "n\n2\n")
    site.write(joined)
    assert site.lake.rows() == [{"n": 1, "name": "one"}, {"n": 2, "name": "two"}]
    site.write(jr.read_csv(tmp_path / "names.csv", incremental=True))
    assert site.numbers() == [1, 1, 2, 2, 3]


@pytest.mark.parametrize("pattern", ["", "*.json"])
def test_file_that_arrives_between_listings_reaches_both_sources(
    site: Site, pattern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    list_inputs = incremental.list_inputs
    arriving = iter(range(2, 100))

    def list_then_deliver(*arguments: Any, **options: Any) -> Any:
        listing = list_inputs(*arguments, **options)
        site.deliver(next(arriving))
        return listing

    both = site.source().union(site.source(pattern).map(lambda row: {"n": -row["n"]}))
    site.deliver(1)
    with monkeypatch.context() as patch:
        patch.setattr(incremental, "list_inputs", list_then_deliver)
        site.write(both)
    site.write(both)
    last = next(arriving) - 1
    assert site.numbers() == [number for number in range(-last, last + 1) if number]


def test_looking_at_dataset_reads_all_and_records_nothing(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    rows = jr.read_csv(site.landing, incremental=True)
    site.put("1.csv", "n\n41\n")
    site.write(rows)
    site.put("2.csv", "n\n42\n")
    rows.show()
    assert "41" in capsys.readouterr().out
    assert rows.count(inline=True) == 2 and rows.take(5, inline=True) == [{"n": 41}, {"n": 42}]
    site.write(rows)
    assert "files: 1 read" in rows.explain()
    assert site.numbers() == [41, 42]


def test_input_of_job_may_be_incremental(site: Site, tmp_path: Path) -> None:
    (tmp_path / "always.json").write_text('{"n": 0}\n')
    inputs = [jr.Input(tmp_path / "always.json", "jsonl"), jr.Input(site.landing, "jsonl", incremental=True)]
    job = jr.Job(map=lambda row: [row], inputs=inputs, output_format=jr.Delta(mode="append"))
    with pytest.raises(SpecError, match="appended again"):
        job.run(output=site.lake.name, inline=True)
    for number in (1, 2):
        site.deliver(number)
        job.run(output=site.lake.name, inline=True, per_run=True)
    assert site.numbers() == [0, 0, 1, 2]


JOB = """
import os
import jobrunner as jr

def check(row):
    if row["n"] == 3 and os.path.exists(os.environ["BROKEN"]):
        raise jr.NonRetryableError("broken")
    return row

job = jr.read_csv("elsewhere").map(check).to_job(jr.Delta(mode="append"))
"""


def test_command_resumes_and_says_when_nothing_is_new(site: Site, tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(JOB)
    broken = tmp_path / "broken"
    run = ["run", "job.py", "landing", "--incremental", "--output", site.lake.name, "--set", "input.split_files_max=1"]
    site.put("1.csv", "n\n1\n")
    finish(start(tmp_path, *run, "--inline", BROKEN=str(broken)))
    site.put("2.csv", "n\n2\n")
    site.put("3.csv", "n\n3\n")
    broken.touch()
    finish(start(tmp_path, *run, *SMALL, BROKEN=str(broken)), status=1)
    broken.unlink()
    site.put("4.csv", "n\n4\n")
    assert "1 of 3 tasks can be reused" in finish(start(tmp_path, *run, *SMALL, "--resume", BROKEN=str(broken)))
    assert "no new files" in finish(start(tmp_path, *run, *SMALL, "--resume", BROKEN=str(broken)))
    assert site.numbers() == [1, 2, 3, 4]


# --- which files count as loaded -------------------------------------------------------------------------------------

REGION = jr.col("region")
IN_EU = REGION == "eu"
NUMBERS = jr.from_arrow(pa.table({"n": [1]}))


def deliver_row(site: Site, directory: str, kind: str, **row: Any) -> None:
    name = f"{directory}/{row['n']}.{kind}"
    site.put(name, json.dumps(row) if kind == "json" else f"{','.join(row)}\n{','.join(map(str, row.values()))}\n")
    if kind == "parquet":
        pq.write_table(pa.Table.from_pylist([row]), f"{site.landing}/{name}")


@pytest.mark.parametrize("kind", ["csv", "json", "parquet"])
def test_ruled_out_partition_waits_for_later_load(site: Site, kind: str) -> None:
    new = getattr(jr, f"read_{kind}")(site.landing, incremental=True)
    deliver_row(site, "region=eu", kind, n=1)
    deliver_row(site, "region=7", kind, n=2)
    deliver_row(site, "region=8", kind, n=3, other="a column that the table lacks")
    assert site.write(new.filter(REGION == "7")) == "committed"
    assert site.write(new.filter(IN_EU)) == "committed"
    assert site.write(new.filter(IN_EU)) == "nothing new"
    assert site.numbers() == [1, 2]


def recorded(site: Site, dataset: Any) -> list[int]:
    request = make_request(dataset.to_job(site.lake.format(mode="append")), output=site.lake.name, per_run=True)
    record = loaded_files.LoadedFiles(1, incremental.with_new_files(request, Settings()).commit_data().blocks)
    return sorted(int(Path(url).stem) for url in record.entries())


@pytest.mark.parametrize(
    ("build", "numbers"),
    [
        (lambda new: new.filter(IN_EU).union(new.filter(REGION == "us")), [1, 2]),
        (lambda new: new.filter(IN_EU).union(new), [1, 2, 3]),
        (lambda new: new.filter(IN_EU & (jr.col("n") > 5)), [1]),
        (lambda new: new.filter(IN_EU | (jr.col("n") > 5)), [1, 2, 3]),
        (lambda new: new.filter(REGION.is_null()), [3]),
        (lambda new: new.filter(bool).select(area=REGION.str.to_uppercase()).filter(jr.col("area") == "US"), [2]),
        (lambda new: new.with_columns(region=jr.col("n").cast("string")).filter(IN_EU), [1, 2, 3]),
        (lambda new: new.map(dict).filter(IN_EU), [1, 2, 3]),
        (lambda new: new.distinct("n").filter(IN_EU), [1, 2, 3]),
        (lambda new: new.sort("n").limit(1).filter(IN_EU), [1, 2, 3]),
        (lambda new: new.distinct().groupby("region").aggregate(n=jr.Count()).filter(IN_EU), [1]),
        (lambda new: NUMBERS.join(new, on="n", suffix="_new").filter(IN_EU), [1]),
        (lambda new: new.filter(IN_EU).select("n").join(new, on="n", how="left").filter(REGION.is_null()), [1, 2, 3]),
        (lambda new: new.join(new, on="n", how="semi").filter(IN_EU), [1, 2, 3]),
    ],
)
def test_file_is_recorded_unless_every_use_rules_it_out(site: Site, build: Any, numbers: list[int]) -> None:
    for number, directory in enumerate(["region=eu", "region=us", "other"], 1):
        deliver_row(site, directory, "json", n=number)
    assert recorded(site, build(site.source())) == numbers


@pytest.mark.parametrize("kind", ["csv", "json", "parquet"])
def test_own_column_takes_precedence_over_directory(site: Site, kind: str) -> None:
    deliver_row(site, "day=2/region=us", kind, n=1, region="eu")
    deliver_row(site, "day=2/region=us", kind, n=2, region="us")
    deliver_row(site, "day=1/region=us", kind, n=3, region="eu")
    new = getattr(jr, f"read_{kind}")(site.landing, incremental=True)
    assert recorded(site, new.filter(IN_EU & (jr.col("day") > 1))) == [1]


def test_directory_may_move_behind_link(site: Site, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    landing = Path(site.landing)
    site.deliver(1)
    site.load()
    landing.symlink_to(landing.rename(tmp_path / "second"))
    site.deliver(2)
    late = site.stage()
    landing.unlink()
    landing.symlink_to((tmp_path / "second").rename(tmp_path / "third"))
    site.load()
    with pytest.raises(CommitRefused, match="another job loaded"):
        late.publish()
    landing.unlink()
    (tmp_path / "third").rename(landing)
    assert site.load() == "nothing new" and site.numbers() == [1, 2]
    landing.symlink_to(landing.rename(tmp_path / "fourth"))
    site.put("2.json", '{"n": 22}')
    assert site.load() == "committed" and "count as new" in caplog.text


def test_join_of_different_incremental_sources_is_refused(site: Site) -> None:
    paid = site.source("orders*").map(dict).join(site.source("payments*").distinct(), on="n")
    with pytest.raises(SpecError, match=r"different incremental sources.*read_delta"):
        site.write(paid)


@pytest.mark.parametrize("site", ON_DISK, indirect=True)
def test_emptied_table_is_reported(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.deliver(1)
    site.load()
    assert site.load() == "nothing new" and "is empty" not in caplog.text
    table = site.lake.table()
    if site.lake.kind == "delta":
        table.create(site.lake.name, table.schema(), mode="overwrite")
    else:
        table.delete()
    assert site.load() == "nothing new"
    assert "is empty" in caplog.text and 'mode="overwrite"' in caplog.text
    site.load("overwrite")
    assert site.numbers() == [1]


def test_advice_for_a_changed_file_loads_the_correction(site: Site) -> None:
    site.deliver(1)
    site.load()
    site.put("1.json", '{"n": 22}\n')
    with pytest.raises(SpecError, match=r'"skip".* loses .*"load".* doubles .*"overwrite".* loses'):
        site.load()
    assert site.load(on_changed="load") == "committed" and site.numbers() == [1, 22]
    assert site.load() == "nothing new"


def test_advice_for_two_incremental_sides_joins_rows_of_different_runs(site: Site, tmp_path: Path) -> None:
    site.put("orders.json", '{"n": 1}\n{"n": 2}\n')
    for number in (1, 2):
        site.put(f"payments{number}.json", json.dumps({"n": number}))
        site.source("orders*").write_delta(tmp_path / "orders", mode="append", inline=True)
        site.write(site.source("payments*").join(jr.read_delta(tmp_path / "orders"), on="n"))
    assert site.numbers() == [1, 2]


def test_column_that_looks_like_a_suffixed_join_key_rules_out_no_file(site: Site) -> None:
    for day in (1, 2):
        deliver_row(site, f"day={day}", "json", n=day, day_end=2)
    joined = jr.from_arrow(pa.table({"day": [1, 2]})).join(site.source(), on="day", suffix="_end")
    assert recorded(site, joined.filter(jr.col("day_end") == 2)) == [1, 2]


def test_link_to_a_loaded_file_from_a_new_partition_is_refused(site: Site, tmp_path: Path) -> None:
    target = tmp_path / "stock.json"
    target.write_text('{"n": 5}')
    first, second = (Path(site.landing, f"day={day}", "stock.json") for day in (1, 2))
    first.parent.mkdir()
    first.symlink_to(target)
    assert (site.load(), site.load()) == ("committed", "nothing new")
    second.parent.mkdir()
    second.symlink_to(target)
    with pytest.raises(SpecError, match="replace that link with a copy"):
        site.load()
    second.unlink()
    shutil.copy(target, second)
    assert site.load() == "committed" and site.numbers() == [5, 5]


def test_link_that_a_filter_rules_out_does_not_count_as_loaded(site: Site, tmp_path: Path) -> None:
    (tmp_path / "stock.json").write_text('{"n": 5}')
    for region in ("eu", "us"):
        os.mkdir(f"{site.landing}/region={region}")
        os.symlink(tmp_path / "stock.json", f"{site.landing}/region={region}/stock.json")
    assert site.write(site.source().filter(IN_EU)) == "committed"
    with pytest.raises(SpecError, match="replace that link with a copy"):
        site.load()
    assert (site.load("overwrite"), site.load()) == ("committed", "nothing new")
    assert site.numbers() == [5, 5]
