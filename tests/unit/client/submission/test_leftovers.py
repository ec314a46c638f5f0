"""Handling of files that other jobs have staged for a run's output."""

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from jobrunner.client.submission.leftovers import clean_up_leftovers
from jobrunner.cluster import run_directory
from jobrunner.cluster.run_directory import RunDirectory, killed_runs
from jobrunner.commit.directory.disk import PosixDisk
from jobrunner.commit.directory.maintenance import DirectoryLocation, recover
from jobrunner.commit.directory.staging import move_to_trash
from jobrunner.protocol.host import this_host
from jobrunner.support.errors import CommitRefused, StorageFailed
from jobrunner.support.failpoints import arm
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.structs import Settings
from tests.support.commits.commit_fixtures import beside, contents, make_commit, open_location, prepare, run_job

KILLED, NEXT = job_id_from_number(2), job_id_from_number(3)


@pytest.fixture
def output(tmp_path: Path) -> Path:
    (tmp_path / "data").mkdir()
    return tmp_path / "data" / "out"


@pytest.fixture
def run(tmp_path: Path, output: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory left by a killed run of job KILLED."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    path = tmp_path / "jobrunner-run"
    path.mkdir()
    RunDirectory(path).record_job(KILLED, str(output))
    return path


def stop_replacement_at(point: str, output: Path) -> dict[str, str]:
    """Commit an output, then stop job KILLED at `point` while it replaces it. Return the old output's files."""
    run_job(make_commit(output, 1))
    old, commit = contents(output), make_commit(output, 2, mode="overwrite")
    winners = prepare(commit)
    arm(f"{point}=error")
    try:
        with pytest.raises((StorageFailed, CommitRefused)):
            commit.publish(winners)
    finally:
        arm("")
    return old


def test_undecided_replacement_is_deleted_silently(run: Path, output: Path, caplog: pytest.LogCaptureFixture) -> None:
    old = stop_replacement_at("commit.record.temp", output)
    (output.parent.parent / "link").symlink_to(output.parent)
    clean_up_leftovers(str(output.parent.parent / "link" / "out"), NEXT, Settings())
    assert (beside(output), contents(output), caplog.text) == ([], old, "")


@pytest.mark.parametrize("doubt", ["alive", "kept", "gone", "other machine"])
def test_possibly_running_job_is_only_reported(
    run: Path, output: Path, doubt: str, caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest
) -> None:
    prepare(commit := make_commit(output, 2))
    if doubt == "alive":
        held = RunDirectory(run).lock()
        request.addfinalizer(lambda: os.close(held))
    elif doubt == "kept":
        RunDirectory(run).mark_kept()
    elif doubt == "gone":
        run.rename(run.with_name("elsewhere"))
    else:
        with pytest.MonkeyPatch.context() as patch:
            other = msgspec.structs.replace(this_host(), hostname="other", boot_id="other")
            patch.setattr(run_directory, "this_host", lambda: other)
            RunDirectory(run).record_job(KILLED, str(output))
    RunDirectory(run).delete_if_killed()
    clean_up_leftovers(str(output), NEXT, Settings())
    assert os.listdir(commit.paths.attempts)
    assert commit.paths.staging in caplog.text and f"`jobrunner gc {output} --delete`" in caplog.text


def test_run_waits_for_remaining_processes_of_killed_run(
    run: Path, output: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare(make_commit(output, 2))
    held = RunDirectory(run).lock()
    monkeypatch.setattr(run_directory, "process_alive", lambda _: False)
    monkeypatch.setattr(run_directory.time, "sleep", lambda _: os.close(held))
    clean_up_leftovers(str(output), NEXT, Settings())
    assert beside(output) == []


def test_job_known_to_cluster_is_not_reported(run: Path, output: Path, caplog: pytest.LogCaptureFixture) -> None:
    prepare(make_commit(output, 1))
    clean_up_leftovers(str(output), NEXT, Settings(), lambda job: job == job_id_from_number(1))
    assert beside(output) and not caplog.text


@pytest.mark.parametrize("point", ["commit.record.after", "commit.replace.moved", "commit.publish.before"])
def test_decided_commit_is_kept_for_recover(
    run: Path, output: Path, point: str, caplog: pytest.LogCaptureFixture
) -> None:
    stop_replacement_at(point, output)
    clean_up_leftovers(str(output), NEXT, Settings())
    assert f"`jobrunner recover {output}`" in caplog.text
    assert [(one.job, one.outcome) for one in recover(str(output))] == [(KILLED, "published")]


@pytest.mark.parametrize("point", ["commit.cleanup.trash", "commit.cleanup.after"])
def test_job_that_died_in_its_cleanup_needs_no_record(
    output: Path, point: str, caplog: pytest.LogCaptureFixture
) -> None:
    run_job(make_commit(output, 1))
    commit = make_commit(output, 2, mode="overwrite")
    commit.publish(prepare(commit))
    new = contents(output)
    arm(f"{point}=error")
    try:
        with pytest.raises(StorageFailed):
            commit.clean_up()
    finally:
        arm("")
    assert beside(output)
    clean_up_leftovers(str(output), NEXT, Settings())
    assert (beside(output), contents(output), caplog.text) == ([], new, "")


@pytest.mark.parametrize("is_removed", [False, True])
def test_killed_run_that_has_published_is_deleted(
    run: Path, output: Path, is_removed: bool, caplog: pytest.LogCaptureFixture
) -> None:
    stop_replacement_at("commit.publish.after", output)
    if is_removed:
        shutil.rmtree(output)
    clean_up_leftovers(str(output), NEXT, Settings())
    assert (beside(output), output.exists(), caplog.text) == ([], not is_removed, "")


def test_directories_of_a_stale_setup_are_deleted_once_the_sentinel_is_gone(output: Path) -> None:
    """The setup of a job that is killed just after its submission may run after the job's cleanup."""
    commit = make_commit(output, 2)
    commit.write_sentinel()
    commit.set_up()
    clean_up_leftovers(str(output), NEXT, Settings())
    assert sorted(os.listdir(commit.paths.staging)) == ["attempts", "commit", "tmp"]
    commit.delete_sentinel()
    clean_up_leftovers(str(output), NEXT, Settings())
    assert beside(output) == []


def test_link_in_a_trash_directory_is_not_followed(output: Path, tmp_path: Path) -> None:
    unrelated = tmp_path / "unrelated" / "output"
    unrelated.mkdir(parents=True)
    (unrelated / "notes").touch()
    paths = make_commit(output, 2).paths
    commit = Path(paths.trashed(paths.commit))
    (commit / "a" / "old").mkdir(parents=True)
    (commit / "b" / "final").mkdir(parents=True)
    (commit / "b" / "old").symlink_to(unrelated.parent)
    clean_up_leftovers(str(output), NEXT, Settings())
    assert os.listdir(unrelated) == ["notes"]
    assert not output.exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create another user's files")
def test_leftovers_of_another_user_are_only_reported(output: Path, caplog: pytest.LogCaptureFixture) -> None:
    staging = make_commit(output, 2).paths.staging
    os.mkdir(staging)
    os.chown(staging, 1234, 1234)
    clean_up_leftovers(str(output), NEXT, Settings())
    assert os.path.isdir(staging)
    assert KILLED in caplog.text


def test_old_output_in_trash_of_killed_retraction_is_kept(run: Path, output: Path) -> None:
    old = stop_replacement_at("commit.replace.moved", output)
    move_to_trash(make_commit(output, 2).paths, PosixDisk())
    assert RunDirectory(run).delete_if_killed()
    assert [one.is_decided for one in open_location(str(output)).leftovers()] == [True], (
        "gc would delete an undecided commit"
    )
    recover(str(output))
    assert contents(output) == old


def test_commit_decided_during_deletion_is_kept(output: Path) -> None:
    class LatePublisher(PosixDisk):
        def rename(self, source: str, target: str) -> None:
            if target == commit.paths.trash:
                arm("commit.replace.moved=error")
                with suppress(StorageFailed, CommitRefused):
                    commit.publish(winners)
                arm("")
            super().rename(source, target)

    run_job(make_commit(output, 1))
    commit = make_commit(output, 2, mode="overwrite")
    winners = prepare(commit)
    DirectoryLocation(str(output), LatePublisher()).discard(KILLED)
    assert [(one.job, one.outcome) for one in recover(str(output))] == [(KILLED, "published")]


def test_other_runs_delete_local_files_and_keep_record_for_remote_store(run: Path, output: Path) -> None:
    prepare(make_commit(output, 2))
    on_store = run.with_name("jobrunner-store")
    (on_store / "worker-0").mkdir(parents=True)
    RunDirectory(on_store).record_job(NEXT, "s3://bucket/out")
    assert [killed.delete_if_killed(keep_record=True) for killed in killed_runs()] == [True, False]
    assert beside(output) == [] and os.listdir(on_store) == ["temporary"]
