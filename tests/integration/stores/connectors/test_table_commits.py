"""Exactly-once commits to Delta and Iceberg tables, with processes that are killed, paused and raced.

Every case runs on the local disk and on a real S3 server. The tables' own libraries read the results.
"""

import contextlib
import os
import shutil
import signal
import sqlite3
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import s3fs

import jobrunner as jr
from jobrunner.client.submission.leftovers import clean_up_leftovers
from jobrunner.commit.committer import retract_job
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.commit.registry import committer_at
from jobrunner.connectors.iceberg import catalog as iceberg_catalog
from jobrunner.lakehouse.format.formats import open_table
from jobrunner.lakehouse.format.table import JobMark, JobOutcome, TableChange
from jobrunner.protocol.run_report import RunReport, as_repeat
from jobrunner.support.errors import CommitRefused, CorruptData, RequestRefused, StagingGone, StorageFailed
from jobrunner.support.failpoints import NAMES
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.structs import Settings
from tests.support.formats.tables import KINDS, Lake, Process, TableWrite, in_order

PLACES = [f"{kind}-{store}" for kind in KINDS for store in ("disk", "s3")]
MODES = ["error", "append", "overwrite", "overwrite_partitions"]
PUBLISH = [name for name in NAMES if name.startswith("table.publish.")]
ABORT = [name for name in NAMES if name.startswith(("table.abort.", "table.cleanup."))]

OLD = [{"day": "a", "n": 1}, {"day": "b", "n": 2}]
NEW = [{"day": "b", "n": 3}, {"day": "c", "n": 4}]
LATER = [{"day": "b", "n": 5}]
AFTER = {"error": NEW, "append": OLD + NEW, "overwrite": NEW, "overwrite_partitions": OLD[:1] + NEW}


def matrix(*axes: list[str], ci: list[str]) -> list[Any]:
    """Return the combinations with PLACES. All are `extended` but those of `ci`, which have the last word of a step.

    S3 is slow, so there each step is combined with only one mode.
    """
    cases = []
    for case in product(PLACES, *axes):
        is_in_ci = " ".join(word.rpartition(".")[2] for word in case) in ci
        if (
            is_in_ci
            or "disk" in case[0]
            or len({axis.index(one) for axis, one in zip(axes, case[1:], strict=True)}) <= 1
        ):
            cases.append(pytest.param(*case, marks=() if is_in_ci else pytest.mark.extended))
    assert sum(not case.marks for case in cases) == len(ci)
    return cases


@pytest.fixture
def lake(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_credentials: None
) -> Iterator[Lake]:
    kind, store = request.param.split("-")
    if store == "disk":
        yield Lake(kind, tmp_path)
        return
    for name, value in request.getfixturevalue("amazon_server").env.items():
        monkeypatch.setenv(name, value)
    s3fs.S3FileSystem.clear_instance_cache()
    yield Lake(kind, tmp_path, f"s3://test/{uuid.uuid4().hex}")
    s3fs.S3FileSystem.clear_instance_cache()


def ready(lake: Lake, mode: str) -> TableWrite:
    """Return a job that is ready to commit, and has the files of a losing attempt. Mode "error" has no table yet."""
    if mode != "error":
        lake.write(OLD, partition_by=["day"])
    job = lake.submit(mode, partition_by=["day"]).run(NEW)
    job.attempt([{"day": "b", "n": -1}], attempt=1)
    return job


@pytest.mark.parametrize(
    ("lake", "step", "mode"),
    matrix(PUBLISH, MODES, ci=["delta-disk after append", "iceberg-s3 after error"]),
    indirect=["lake"],
)
def test_successor_of_killed_publisher_commits_once(lake: Lake, step: str, mode: str) -> None:
    job = ready(lake, mode)
    assert Process(job.publish, f"{step}=kill").wait() == -signal.SIGKILL
    job.publish()
    job.finish()
    job.publish()
    assert lake.rows() == in_order(AFTER[mode])
    assert lake.version() == (mode != "error") + (lake.kind == "iceberg")
    lake.assert_clean()


@pytest.mark.parametrize(
    ("lake", "step", "mode"),
    matrix(PUBLISH[::-1], MODES, ci=["delta-disk before overwrite", "iceberg-disk before append"]),
    indirect=["lake"],
)
def test_zombie_does_not_commit_again(lake: Lake, step: str, mode: str) -> None:
    job = ready(lake, mode)
    with Process(job.publish, f"{step}=pause") as zombie:
        zombie.wait_until_paused()
        job.finish()
        lake.write(LATER)
        version = lake.version()
        zombie.resume()
        assert zombie.wait() == 0
    assert lake.rows() == in_order(AFTER[mode] + LATER) and lake.version() == version
    assert lake.kind == "delta" or not lake.orphaned_manifests()
    lake.assert_clean()


@pytest.mark.parametrize(
    ("lake", "step", "mode"),
    matrix(PUBLISH, MODES[::-1], ci=["delta-disk before error", "iceberg-disk before overwrite_partitions"]),
    indirect=["lake"],
)
def test_abort_fences_zombie(lake: Lake, step: str, mode: str) -> None:
    job, is_committed = ready(lake, mode), step == "table.publish.after"
    with Process(job.publish, f"{step}=pause") as zombie:
        zombie.wait_until_paused()
        assert job.abort() == ("published" if is_committed else "withdrawn")
        zombie.resume()
        assert zombie.wait() == (0 if is_committed else 3)
    if mode == "error" and not is_committed:
        # The aborted job is not in the way.
        lake.write(OLD, "error", partition_by=["day"])
    assert lake.rows() == in_order(AFTER[mode] if is_committed else OLD)
    lake.assert_clean()


@pytest.mark.parametrize(("lake", "step"), matrix(ABORT, ci=["delta-disk before"]), indirect=["lake"])
def test_killed_abort_is_repeated(lake: Lake, step: str) -> None:
    job = ready(lake, "overwrite")
    with Process(job.publish, "table.publish.before=pause") as zombie:
        zombie.wait_until_paused()
        assert Process(job.abort, f"{step}=kill").wait() == -signal.SIGKILL
        assert job.abort() == "withdrawn"
        zombie.resume()
        assert zombie.wait() == 3
    assert lake.rows() == OLD
    lake.assert_clean()


@pytest.mark.parametrize(("lake", "step"), matrix(ABORT[:2], ci=["iceberg-disk before"]), indirect=["lake"])
def test_publisher_that_overtakes_abort_keeps_its_files(lake: Lake, step: str) -> None:
    job = ready(lake, "append")
    with Process(job.publish, "table.publish.before=pause") as publisher:
        publisher.wait_until_paused()
        with Process(job.abort, f"{step}=pause") as aborter:
            aborter.wait_until_paused()
            publisher.resume()
            assert publisher.wait() == 0
            aborter.resume()
            assert aborter.wait() == 0
    assert lake.rows() == in_order(OLD + NEW)
    lake.assert_clean()


@pytest.mark.parametrize(
    ("lake", "mode"), matrix(MODES, ci=["delta-disk overwrite_partitions", "iceberg-disk append"]), indirect=["lake"]
)
def test_racing_jobs_each_commit_once(lake: Lake, mode: str) -> None:
    """Two jobs, each with two publishers, have all loaded the same version. For appends, there is no table yet."""
    if mode.startswith("overwrite"):
        lake.write(OLD[:1], partition_by=["day"])
    rows = [[{"day": "new", "n": number}] for number in range(2)]
    jobs = [lake.submit(mode, partition_by=["day"]).run(some) for some in rows]
    processes = [Process(job.publish, "table.publish.before=pause") for job in jobs * 2]
    for step in (Process.wait_until_paused, Process.resume):
        for process in processes:
            step(process)
    statuses = [process.wait() for process in processes]
    outcomes = [job.abort() for job in jobs]
    if mode == "error":
        assert sorted(outcomes) == ["published", "withdrawn"] and sorted(statuses) == [0, 0, 3, 3]
        assert lake.rows() == rows[outcomes.index("published")]
    else:
        assert outcomes == ["published"] * 2 and statuses == [0] * 4
        kept = OLD[:1] if mode == "overwrite_partitions" else []
        assert lake.rows() in ([rows[0] + rows[1]] if mode == "append" else [kept + some for some in rows])
    lake.assert_clean()


@pytest.mark.parametrize(
    ("lake", "step"), matrix(PUBLISH, ci=["iceberg-disk recorded", "delta-disk loaded"]), indirect=["lake"]
)
def test_recover_and_gc_after_losing_the_cluster(lake: Lake, step: str) -> None:
    job, is_decided = ready(lake, "overwrite_partitions"), step != "table.publish.loaded"
    Process(job.publish, f"{step}=kill").wait()
    location = committer_at(lake.location).open_location(lake.location)
    assert [(one.job, one.is_decided) for one in location.leftovers()] == [(job.plan.job, is_decided)]
    outcomes = [one.outcome for one in location.recover()]
    assert outcomes == [RecoveryOutcome.PUBLISHED if is_decided else RecoveryOutcome.UNDECIDED]
    for leftover in location.leftovers():
        location.delete(leftover)
    assert lake.rows() == in_order(AFTER["overwrite_partitions"] if is_decided else OLD)
    lake.assert_clean()


@pytest.mark.parametrize("lake", PLACES[::2], indirect=True)
def test_recover_does_not_overwrite_newer_commits(lake: Lake) -> None:
    Process(ready(lake, "overwrite").publish, "table.publish.before=kill").wait()
    lake.write(LATER)
    location = committer_at(lake.location).open_location(lake.location)
    (result,), (leftover,) = location.recover(), location.leftovers()
    assert result.outcome is RecoveryOutcome.REFUSED and "newer commits" in result.detail and not leftover.is_decided
    location.delete(leftover)
    assert lake.rows() == OLD + LATER
    lake.assert_clean()


@pytest.mark.parametrize("lake", PLACES[::2], indirect=True)
def test_zombie_is_refused_after_rollback(lake: Lake) -> None:
    """The table is again at the snapshot that the zombie has loaded."""
    job = ready(lake, "append")
    before = lake.table()
    with Process(job.publish, "table.publish.before=pause") as zombie:
        zombie.wait_until_paused()
        job.abort()
        lake.write(LATER)
        if lake.kind == "delta":
            lake.table().restore(before.version())
        else:
            lake.table().manage_snapshots().rollback_to_snapshot(before.current_snapshot().snapshot_id).commit()
        zombie.resume()
        assert zombie.wait() == 3
    assert lake.rows() == OLD


@pytest.mark.parametrize("lake", ["iceberg-disk"], indirect=True)
def test_pyiceberg_does_not_repeat_a_stale_commit(lake: Lake) -> None:
    lake.write(OLD)
    table = iceberg_catalog.IcebergCatalog(lake.format().open_sink().address(lake.name))
    first = table.load()
    assert first is not None
    lake.write(LATER)
    with pytest.raises(Exception, match=r"has changed|sequence number"):
        first.commit(JobMark("j-stale", JobOutcome.COMMITTED, uuid.uuid4()), TableChange("append", []))
    assert lake.version() == 2


@pytest.mark.parametrize("lake", ["delta-disk", "iceberg-disk"], indirect=True)
def test_versions_outlive_restoring_and_expiry(lake: Lake) -> None:
    lake.write(OLD)
    before = lake.table()
    table = open_table(lake.format().open_sink().address(lake.name))
    assert table.load().version_of("a") is None
    for job, versions in [("j-first", {"a": 1, "b": 2**63 - 1}), ("j-second", {"a": 0})]:
        table.load().commit(
            JobMark(job, JobOutcome.COMMITTED, uuid.uuid4()), TableChange("append", [], versions=versions)
        )
    if lake.kind == "delta":
        lake.write(LATER)
        lake.table().restore(before.version())
        lake.table().alter.set_table_properties({"delta.logRetentionDuration": "interval 0 seconds"})
        lake.table().create_checkpoint()
        lake.table().cleanup_metadata()
    else:
        lake.table().manage_snapshots().rollback_to_snapshot(before.current_snapshot().snapshot_id).commit()
        lake.table().maintenance.expire_snapshots().older_than(datetime.now(UTC)).commit()
    assert [table.load().version_of(name) for name in "abc"] == [0, 2**63 - 1, None]


@contextlib.contextmanager
def rejecting_commits(home: Path) -> Iterator[None]:
    with contextlib.closing(sqlite3.connect(home / "catalog.db")) as catalog:
        for event in ("insert", "update"):
            catalog.execute(
                f"create trigger no_{event} before {event} on iceberg_tables begin select raise(abort, 'frozen'); end"
            )
        yield
        catalog.executescript("drop trigger no_insert; drop trigger no_update")


@pytest.mark.parametrize("lake", ["iceberg-disk"], indirect=True)
@pytest.mark.parametrize("mode", ["error", "append"])
def test_job_is_withdrawn_if_the_catalog_rejects_all_commits(lake: Lake, mode: str, tmp_path: Path) -> None:
    job = ready(lake, mode)
    lake.open_catalog()
    with rejecting_commits(tmp_path):
        with pytest.raises(CommitRefused, match="cannot commit"):
            job.publish()
        assert job.abort() == "withdrawn"
    with pytest.raises(StagingGone):
        job.publish()
    assert not [path for path in lake.files() if job.plan.job in path]
    assert lake.rows() == OLD if mode == "append" else not lake.open_catalog().table_exists(lake.name)


@pytest.mark.parametrize("lake", ["iceberg-disk"], indirect=True)
def test_abort_needs_its_fence_while_a_publisher_may_commit(lake: Lake, tmp_path: Path) -> None:
    job = ready(lake, "append")
    with Process(job.publish, "table.publish.before=pause") as zombie:
        zombie.wait_until_paused()
        with rejecting_commits(tmp_path):
            with pytest.raises(CommitRefused):
                job.publish()
            for step in (job.committer.retract, job.committer.clean_up):
                with pytest.raises(StorageFailed, match="cannot commit"):
                    step()
        zombie.resume()
        assert zombie.wait() == 0
    assert job.abort() == "published" and lake.rows() == in_order(OLD + NEW)
    lake.assert_clean()


@pytest.mark.parametrize("lake", ["iceberg-disk"], indirect=True)
def test_advice_for_a_table_dropped_during_its_commit_ends_the_job(lake: Lake) -> None:
    job = ready(lake, "append")
    Process(job.publish, "table.publish.after=kill").wait()
    lake.open_catalog().drop_table(lake.name)
    with pytest.raises(StorageFailed, match="if it is gone") as refusal:
        job.abort()
    Path(str(refusal.value).partition("gone, delete ")[2]).unlink()
    assert job.abort() == "withdrawn"
    shutil.rmtree(lake.location)
    lake.write(NEW)
    assert lake.rows() == NEW


@pytest.mark.parametrize("lake", ["iceberg-disk"], indirect=True)
def test_files_of_a_commit_are_kept_while_the_table_has_another_name(lake: Lake) -> None:
    job = ready(lake, "append")
    Process(job.publish, "table.publish.after=kill").wait()
    catalog = lake.open_catalog()
    catalog.rename_table(lake.name, "shop.renamed")
    for step in (job.committer.retract, job.committer.clean_up):
        with pytest.raises(StorageFailed, match="renamed, dropped or replaced"):
            step()
    catalog.rename_table("shop.renamed", lake.name)
    assert job.abort() == "published" and lake.rows() == in_order(OLD + NEW)
    lake.assert_clean()


@pytest.mark.parametrize("lake", ["delta-disk"], indirect=True)
def test_commit_deletes_no_entry_of_the_log(lake: Lake) -> None:
    """A late request could write that version again, and its sender would take the response for a commit."""
    lake.write(OLD)
    lake.table().alter.set_table_properties(
        {"delta.logRetentionDuration": "interval 0 seconds", "delta.checkpointInterval": "1"}
    )
    entries = [path for path in lake.files() if path.startswith("_delta_log/0")]
    for _ in range(2):
        lake.write(NEW)
    assert set(entries) <= set(lake.files())


@pytest.mark.parametrize(
    ("lake", "step"),
    matrix(["table.publish.after", *ABORT[2:]], ci=["delta-disk after", "iceberg-disk deleted", "delta-s3 settled"]),
    indirect=["lake"],
)
@pytest.mark.ci_cases("*-disk-*")
def test_next_job_deletes_the_staging_files_of_a_committed_job(
    lake: Lake, step: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """No record of the killed run is needed, and a job that is still running keeps its files."""
    job = ready(lake, "append")
    running = lake.submit().run(LATER)
    assert Process(job.finish, f"{step}=kill").wait() == -signal.SIGKILL
    clean_up_leftovers(lake.name, job_id_from_number(99), Settings(), format=lake.format())
    assert job.plan.job not in caplog.text and running.plan.job in caplog.text
    running.finish()
    assert lake.rows() == in_order(OLD + NEW + LATER) and not list(tmp_path.glob("catalog.db.j-*"))
    lake.assert_clean()


@pytest.mark.parametrize("lake", PLACES[::2], indirect=True)
def test_inline_job_deletes_empty_staging_directories(lake: Lake) -> None:
    lake.write(OLD)
    staging = Path(lake.location, "_jobrunner/table/staging")
    (staging / job_id_from_number(1) / "attempts").mkdir(parents=True)
    job = jr.Job(map=lambda row: [row], output_format=lake.format(mode="append"))
    job.run(items=LATER, output=lake.name, inline=True)
    assert not list(staging.iterdir())


@pytest.mark.parametrize("lake", PLACES[::2], indirect=True)
def test_killed_run_is_discarded_once_its_abort_has_begun(lake: Lake) -> None:
    job = ready(lake, "append")
    location = committer_at(lake.location).open_location(lake.location)
    Process(job.publish, "table.publish.before=kill").wait()
    location.discard(job.plan.job)
    assert [one.is_decided for one in location.leftovers()] == [True]
    Process(job.abort, "table.abort.before=kill").wait()
    location.discard(job.plan.job)
    assert lake.rows() == OLD
    lake.assert_clean()


@pytest.mark.parametrize("lake", matrix(ci=["iceberg-disk"]), indirect=True)
def test_failed_job_leaves_no_trace(lake: Lake) -> None:
    job = ready(lake, "error")
    with job.committer.open_attempt(1, 0, 999) as paused:
        paused.create("day=z/part-00001.parquet").write(b"zombie")
        with pytest.raises(RequestRefused, match="has run before"):
            job.attempt(NEW)
        assert [job.committer.clean_up(), job.committer.clean_up()] == [True, False]
        with pytest.raises((StagingGone, FileNotFoundError)):
            paused.seal()
    for step in (job.publish, job.committer.set_up, lambda: job.attempt(NEW)):
        with pytest.raises(StagingGone):
            step()
    assert lake.files() == [] and not os.path.exists(lake.location)
    job = ready(lake, "append")
    version = lake.version()
    assert job.abort() == "withdrawn" and lake.version() == version
    lake.assert_clean()


@pytest.mark.parametrize("lake", PLACES[::2], indirect=True)
def test_missing_or_damaged_file_is_not_committed(lake: Lake) -> None:
    job = ready(lake, "overwrite")
    victim = next(Path(lake.location).glob(f"**/{job.plan.job}/day=c/*"))
    for damage in (lambda: victim.write_bytes(victim.read_bytes()[:-1]), victim.unlink):
        damage()
        with pytest.raises(CorruptData, match=victim.name):
            job.publish()
    assert job.abort() == "withdrawn" and lake.rows() == OLD


@pytest.mark.parametrize("lake", PLACES[::2], indirect=True)
def test_overwriting_own_input_does_not_lose_a_concurrent_append(lake: Lake) -> None:
    lake.write(OLD)
    job = lake.submit("overwrite", reads=True).run(NEW)
    lake.write(LATER)
    version = lake.version()
    with pytest.raises(CommitRefused, match="changed after the job read it"):
        job.publish()
    assert job.abort() == "withdrawn" and (lake.rows(), lake.version()) == (OLD + LATER, version)
    lake.write(lake.read() + NEW, "overwrite", reads=True)
    assert lake.rows() == in_order(OLD + LATER + NEW)


@pytest.mark.parametrize("lake", ["iceberg-disk"], indirect=True)
def test_host_without_the_sqlite_catalog_takes_no_part(lake: Lake, tmp_path: Path) -> None:
    """It sees the data files, but would create a catalog of its own and report success."""
    job = ready(lake, "error")
    for path in tmp_path.glob("catalog.db*"):
        path.unlink()
    for step in (job.committer.set_up, job.publish, job.committer.retract, job.committer.clean_up):
        with pytest.raises(StagingGone, match="SQLite catalog"):
            step()
    assert not list(tmp_path.glob("catalog.db*"))


# --- keys ---


def version_of(lake: Lake) -> int:
    return lake.table().version() if lake.kind == "delta" else lake.table().current_snapshot().snapshot_id


def end_of(job: TableWrite) -> RunReport:
    """Take a job through its remaining steps, as its masters would."""
    try:
        report = job.committer.publish(job.winners)
    except CommitRefused:
        outcome, report = retract_job(job.committer, job.plan)
        assert outcome == "published"
    job.committer.clean_up()
    return report


@pytest.mark.parametrize(
    ("lake", "step", "mode"),
    matrix(
        PUBLISH,
        MODES,
        ci=[
            "delta-disk loaded error",
            "delta-disk after append",
            "iceberg-disk before append",
            "iceberg-s3 after error",
        ],
    ),
    indirect=["lake"],
)
@pytest.mark.ci_cases("delta-disk-*.loaded-error", "delta-disk-*.after-append", "iceberg-disk-*.before-append")
def test_repeat_of_killed_publisher_commits_once(lake: Lake, step: str, mode: str) -> None:
    if mode != "error":
        lake.write(OLD, partition_by=["day"])
    first = lake.submit(mode, partition_by=["day"], key="night").run(NEW)
    assert Process(first.publish, f"{step}=kill").wait() == -signal.SIGKILL
    found = lake.find_commit("night")
    assert (found is None) == step.endswith("loaded")
    report = found.report if found else end_of(lake.submit(mode, partition_by=["day"], key="night").run(NEW))
    assert (report.rows_inserted, report.table_version) == (2, version_of(lake))
    # Its masters were only paused.
    assert as_repeat(end_of(first)) == as_repeat(report)
    assert lake.rows() == in_order(AFTER[mode]) and version_of(lake) == report.table_version
    lake.assert_clean()


@pytest.mark.parametrize(
    ("lake", "step", "mode"),
    matrix(PUBLISH, MODES, ci=["delta-disk before append", "iceberg-disk after append", "iceberg-disk before error"]),
    indirect=["lake"],
)
def test_two_clusters_with_one_key_commit_once(lake: Lake, step: str, mode: str) -> None:
    if mode != "error":
        lake.write(OLD, partition_by=["day"])
    first, second = [lake.submit(mode, partition_by=["day"], key="night").run(NEW) for _ in range(2)]
    winner = first if step.endswith("after") else second
    with Process(first.publish, f"{step}=pause") as paused:
        paused.wait_until_paused()
        reports = {second: end_of(second)}
        paused.resume()
        assert paused.wait() == (0 if winner is first else 3)
    reports[first] = end_of(first)
    assert as_repeat(reports[first]) == as_repeat(reports[second])
    assert [job for job, report in reports.items() if report.outcome == "committed"] == [winner]
    assert lake.rows() == in_order(AFTER[mode])
    lake.assert_clean()


@pytest.mark.parametrize("lake", PLACES[::2], indirect=True)
def test_table_remembers_keys_after_its_history_is_gone(lake: Lake) -> None:
    report = end_of(lake.submit(key="monday").run(OLD))
    assert lake.submit(key="failed").run(LATER).abort() == "withdrawn"
    end_of(lake.submit(key="tuesday").run(NEW))

    table = lake.table()
    if lake.kind == "delta":
        table.alter.set_table_properties({"delta.logRetentionDuration": "interval 0 seconds"})
        table.optimize.compact()
        table.vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False, full=True)
        table.create_checkpoint()
        table.cleanup_metadata()
        assert not any(path.endswith(f"{0:020}.json") for path in lake.files())
    else:
        table.overwrite(table.scan().to_arrow())
        table.maintenance.expire_snapshots().older_than(datetime.now(UTC) + timedelta(days=1)).commit()
        assert len(lake.table().snapshots()) == 1

    assert lake.find_commit("monday").report == report
    assert lake.find_commit("failed") is None

    shutil.rmtree(Path(lake.location, "_jobrunner"))
    lost = lake.find_commit("monday")
    assert (lost.key, lost.report.rows_inserted) == (None, None)


@pytest.mark.parametrize("lake", PLACES[::2], indirect=True)
def test_job_that_never_starts_leaves_no_sentinel(lake: Lake) -> None:
    lake.write(OLD)
    rejected = lake.submit("append")
    unseen = lake.submit("append")
    location = committer_at(lake.location).open_location(lake.location)
    rejected.committer.delete_sentinel()
    assert [one.job for one in location.leftovers()] == [unseen.plan.job]
    location.delete_lone_sentinel(unseen.plan.job)
    assert lake.rows() == OLD
    lake.assert_clean()


@pytest.mark.parametrize("lake", PLACES[::2], indirect=True)
def test_append_is_not_resumed_after_its_commit(lake: Lake) -> None:
    first = ready(lake, "append")
    second = lake.submit("append", partition_by=["day"])
    second.committer.check_resumable([first.plan.job])
    first.publish()
    with pytest.raises(jr.SpecError, match="nothing to resume"):
        second.committer.check_resumable([first.plan.job])


@pytest.mark.parametrize("lake", ["delta-s3", "iceberg-s3"], indirect=True)
@pytest.mark.ci_cases("delta-s3")
def test_append_that_spans_a_compaction_commits(lake: Lake) -> None:
    lake.write(OLD, partition_by=["day"])
    lake.write(NEW)
    running = lake.submit().run(LATER)
    assert jr.compact(lake.location) == jr.CompactionReport(files_removed=2, files_added=1, files_kept=2)
    running.finish()
    assert lake.rows() == in_order(OLD + NEW + LATER)
    lake.assert_clean()


@pytest.mark.parametrize("lake", ["iceberg-s3"], indirect=True)
def test_table_keeps_the_scheme_of_its_warehouse(lake: Lake, tmp_path: Path) -> None:
    """By default, Hadoop has a file system for s3a://, but none for s3://."""
    lake = Lake("iceberg", tmp_path, lake.root.replace("s3://", "s3a://"))
    lake.write(OLD)
    lake.write(NEW)
    jr.from_items([{"day": "z", "n": 1}]).write(lake.name, lake.format(mode="merge", on="n"), inline=True)
    assert jr.compact(lake.name, lake.format()).files_added == 1

    location = committer_at(lake.location)
    assert location.verify(lake.location).problems == []
    table = lake.table()
    paths = [table.metadata_location, table.location(), table.current_snapshot().manifest_list]
    paths += [manifest.manifest_path for manifest in table.current_snapshot().manifests(table.io)]
    paths += [task.file.file_path for task in table.scan().plan_files()]
    assert {path.partition("://")[0] for path in paths} == {"s3a"}
    assert lake.rows() == lake.read() == in_order([{"day": "z", "n": 1}, OLD[1], *NEW])
