"""Refusals and errors of a commit to a directory. tests/contract/test_committers.py has the common properties."""

import errno
import os
from pathlib import Path

import pytest

from jobrunner.commit.manifest import decode_manifest
from jobrunner.support.errors import CommitRefused, CorruptData, StagingGone, StorageFailed
from tests.support.commits.commit_fixtures import (
    FaultyDisk,
    beside,
    contents,
    make_commit,
    prepare,
    run_job,
    set_up,
)


@pytest.fixture
def output(tmp_path: Path) -> Path:
    return tmp_path / "results" / "out"


def job_of(directory: Path) -> str:
    return decode_manifest((directory / "_SUCCESS").read_bytes(), where="").job


def test_empty_directory_is_replaced_without_replace_option(output: Path) -> None:
    """Users often create the output directory in advance."""
    output.mkdir(parents=True)
    run_job(make_commit(output))
    assert job_of(output).endswith("1")


def test_replacement_also_removes_files_added_by_hand(output: Path) -> None:
    run_job(make_commit(output), 3)
    (output / "notes.txt").write_text("by hand")
    run_job(make_commit(output, 2, mode="overwrite"), 2)
    assert set(contents(output)) == {"_SUCCESS", "part-00000.txt", "part-00001.txt"}
    assert job_of(output).endswith("2") and beside(output) == []


def state_of(path: Path) -> tuple[int, ...]:
    """Return the stat fields that a modification would change. Access time is excluded, since listing updates it."""
    found = os.lstat(path)
    return found.st_ino, found.st_mode, found.st_size, found.st_mtime_ns, found.st_ctime_ns


@pytest.mark.parametrize("mode", ["error", "overwrite"])
@pytest.mark.parametrize("foreign", ["file", "directory", "spark", "dangling link", "link"])
def test_foreign_output_is_refused_and_untouched(output: Path, foreign: str, mode: str) -> None:
    """Files that a third party created during the job must be preserved."""
    commit = make_commit(output, mode=mode)  # type: ignore[arg-type]
    winners = prepare(commit)

    elsewhere = output.parent / "elsewhere"
    if foreign == "file":
        output.write_text("mine")
    elif foreign == "dangling link":
        output.symlink_to(elsewhere)
    elif foreign == "link":
        elsewhere.mkdir()
        output.symlink_to(elsewhere)
    else:
        output.mkdir()
        (output / ("_SUCCESS" if foreign == "spark" else "data")).write_text("")
    before = state_of(output)

    with pytest.raises(CommitRefused, match="not a jobrunner output"):
        commit.publish(winners)

    assert commit.retract() == "withdrawn"
    commit.clean_up()
    assert state_of(output) == before
    assert [name for name in beside(output) if name != "elsewhere"] == []


def test_retraction_restores_replaced_output(output: Path) -> None:
    """A failed job must not destroy the previous results."""
    run_job(make_commit(output, 1))
    before = contents(output)
    full = FaultyDisk(lambda name, path: OSError(errno.EROFS, "") if (name, path) == ("rename", str(output)) else None)
    commit = make_commit(output, 2, mode="overwrite", disk=full)
    winners = prepare(commit)
    with pytest.raises(CommitRefused, match="Read-only file system"):
        commit.publish(winners)
    assert not output.exists()
    commit = make_commit(output, 2, mode="overwrite")
    assert commit.retract() == "withdrawn"
    assert commit.retract() == "withdrawn"
    commit.clean_up()
    assert contents(output) == before and beside(output) == []


def test_replaced_output_is_set_aside_if_its_path_is_occupied(output: Path) -> None:
    """Deleting it with the trash would lose both outputs, and restoring it would destroy the foreign one."""
    run_job(make_commit(output, 1))
    before = contents(output)
    full = FaultyDisk(lambda name, path: OSError(errno.EROFS, "") if (name, path) == ("rename", str(output)) else None)
    commit = make_commit(output, 2, mode="overwrite", disk=full)
    with pytest.raises(CommitRefused):
        commit.publish(prepare(commit))
    output.mkdir()
    (output / "foreign").write_text("")
    commit = make_commit(output, 2, mode="overwrite")
    assert commit.retract() == "withdrawn"
    commit.clean_up()
    assert contents(output) == {"foreign": ""}
    assert contents(commit.paths.fallback_output) == before


def test_retraction_after_successful_rename_reports_published(output: Path) -> None:
    """If the rename succeeded but its sync failed, FAILED would contradict what readers see."""
    parent = str(output.parent)
    winners = prepare(make_commit(output))
    broken = FaultyDisk(
        lambda name, path: OSError(errno.EIO, "") if (name, path) == ("sync_directory", parent) else None
    )
    with pytest.raises(CommitRefused, match="Input/output error"):
        make_commit(output, disk=broken).publish(winners)
    assert make_commit(output).retract() == "published"
    assert set(contents(output)) == {"_SUCCESS", "part-00000.txt", "part-00001.txt"}


def test_output_removed_before_report_is_refused_immediately(output: Path) -> None:
    """If the publisher died after its rename and the user deleted the output, COMMITTED would be wrong."""
    commit = make_commit(output)
    winners = prepare(commit)
    commit.publish(winners)
    os.rename(output, output.parent / "mine")
    with pytest.raises(CommitRefused, match="was published but has since been removed"):
        commit.publish(winners)
    assert commit.retract() == "withdrawn"


def test_full_disk_is_retried_with_delay_then_refused(output: Path) -> None:
    """Space may be freed, but retrying forever would hold the path lock forever."""
    pauses: list[float] = []
    full = FaultyDisk(lambda name, path: OSError(errno.ENOSPC, "", path) if name == "write_new" else None)
    winners = prepare(make_commit(output))
    commit = make_commit(output, disk=full, sleep=pauses.append)
    with pytest.raises(CommitRefused, match=r"No space left on device.*\(tried 3 times\)"):
        commit.publish(winners)
    assert pauses == [0.5, 0.5]
    make_commit(output).publish(winners)
    assert job_of(output).endswith("1")


def test_transient_full_disk_succeeds_on_retry(output: Path) -> None:
    errors = [OSError(errno.ENOSPC, ""), OSError(errno.ESTALE, "")]
    disk = FaultyDisk(lambda name, path: errors.pop() if errors and name == "write_new" else None)
    commit = make_commit(output, disk=disk)
    commit.publish(prepare(commit))
    assert job_of(output).endswith("1")


@pytest.mark.parametrize("number", [errno.EACCES, errno.EROFS, errno.EPERM])
def test_permission_error_is_refused_immediately(output: Path, number: int) -> None:
    """Retrying a permanent error would only delay the failure."""
    pauses: list[float] = []
    disk = FaultyDisk(lambda name, path: OSError(number, "", path) if path == str(output) else None)
    commit = make_commit(output, disk=disk, sleep=pauses.append)
    winners = prepare(commit)
    with pytest.raises(CommitRefused, match=os.strerror(number)):
        commit.publish(winners)
    assert pauses == []


def test_winner_file_with_wrong_size_is_corruption(output: Path) -> None:
    """_SUCCESS would list bytes that do not exist."""
    commit = make_commit(output)
    winners = prepare(commit)
    path = os.path.join(commit.paths.attempt(partition=0, attempt=0, token=100), "_part-00000_txt.jr")
    os.truncate(path, 3)
    with pytest.raises(CorruptData, match="has 3 bytes, not"):
        commit.publish(winners)


@pytest.mark.parametrize("obstacle", ["file", "dangling link"])
def test_setup_fails_if_parent_cannot_be_created(output: Path, obstacle: str) -> None:
    """The job fails before any user code runs. A file there already fails the search for the sentinel."""
    commit = make_commit(output)
    commit.write_sentinel()
    if obstacle == "file":
        output.parent.write_text("")
    else:
        output.parent.symlink_to("nowhere")
    with pytest.raises((CommitRefused, NotADirectoryError), match=r"Not a directory|No such file"):
        commit.set_up()


def test_setup_is_refused_if_rename_replaces_nonempty_directory(output: Path) -> None:
    """Publication depends on this, so it is checked before any work is done."""

    class ReplacingDisk(FaultyDisk):
        def rename(self, source: str, target: str) -> None:
            if os.path.isdir(target):
                self.remove_tree(target)
            super().rename(source, target)

    with pytest.raises(CommitRefused, match="replaces a directory that is not empty"):
        set_up(make_commit(output, disk=ReplacingDisk(lambda name, path: None)))


def test_attempt_after_cleanup_creates_nothing(output: Path) -> None:
    """`makedirs` in a stale attempt would leak directories next to the user's output."""
    commit = make_commit(output)
    set_up(commit)
    commit.clean_up()
    with pytest.raises(StagingGone, match=r"staging directory .* is gone: it was deleted, the job has finished"):
        commit.open_attempt(0, 0, 1)
    assert beside(output) == []


def test_cleanup_fails_if_deletion_fails_and_can_be_retried(output: Path) -> None:
    """Reporting success too early would release the path while the staging directory still exists."""
    commit = make_commit(output)
    winners = prepare(commit)
    commit.publish(winners)
    fault = FaultyDisk(lambda name, path: OSError(errno.EACCES, "") if name == "rename" else None)
    with pytest.raises(StorageFailed, match="cannot clean up after"):
        make_commit(output, disk=fault).clean_up()
    commit.clean_up()
    assert beside(output) == []


def test_cleanup_handles_staging_directory_next_to_trash(output: Path) -> None:
    """A stale setup can recreate the staging directory while the trash is being deleted."""
    commit = make_commit(output)
    prepare(commit)
    os.rename(commit.paths.staging, commit.paths.trash)
    commit.set_up()
    commit.clean_up()
    assert beside(output) == []


def test_cleanup_without_staging_directory_succeeds(output: Path) -> None:
    """A job killed while queued is cleaned up like any other."""
    before = sorted(output.parent.rglob("*"))
    make_commit(output).clean_up()
    assert sorted(output.parent.rglob("*")) == before
