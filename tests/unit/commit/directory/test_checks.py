"""Output validation at submission, and `recover` on file systems."""

import os
from pathlib import Path

import pytest
from fsspec.implementations.memory import MemoryFileSystem

from jobrunner.commit.directory import checks
from jobrunner.commit.directory.checks import canonical_output, check_output
from jobrunner.commit.directory.disk import PosixDisk, RetryPolicy
from jobrunner.commit.directory.maintenance import recover
from jobrunner.commit.manifest import CommitRecord, encode_record
from jobrunner.commit.nesting import refuse_nested
from jobrunner.commit.reader import verify_output
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.protocol.worker import Winners
from jobrunner.support.errors import CorruptData, SpecError
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.spec.plan_values import FileMode
from tests.support.commits.commit_fixtures import (
    beside,
    contents,
    make_commit,
    no_sleep,
    prepare,
    run_attempt,
    run_job,
    set_up,
)


def refused(url: Path | str, *inputs: Path | str, mode: str = "error") -> str:
    with pytest.raises(SpecError) as caught:
        check_output(str(url), mode, [str(path) for path in inputs])  # type: ignore[arg-type]
    message = str(caught.value)
    assert message.startswith("output:") and "\n" not in message
    return message


def test_output_path_is_canonicalized(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two spellings of the same directory would take different path locks."""
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")
    monkeypatch.chdir(tmp_path)
    expected = str(tmp_path.resolve() / "real" / "out")
    for url in ("real/out", "link/out/", f"file://{tmp_path}/link/../real/./out", f"{tmp_path}/real/out"):
        assert canonical_output(url) == expected
    assert check_output("link/out", "error") == expected


def test_absent_or_empty_output_is_accepted(tmp_path: Path) -> None:
    """Setup creates any missing parents."""
    (tmp_path / "empty").mkdir()
    for name in ("empty", "absent", "a/b/c"):
        assert check_output(str(tmp_path / name), "error", [str(tmp_path / "in")]) == str(tmp_path.resolve() / name)
    assert os.listdir(tmp_path) == ["empty"]


def test_existing_output_is_replaced_only_on_request(tmp_path: Path) -> None:
    """The default must never destroy results, and the error explains how to opt in."""
    run_job(make_commit(tmp_path / "out"))
    assert 'use mode="overwrite"' in refused(tmp_path / "out")
    check_output(str(tmp_path / "out"), "overwrite")


def test_output_with_foreign_files_is_not_replaced(tmp_path: Path) -> None:
    """Files that a user added next to the parts would be deleted with them."""
    run_job(make_commit(tmp_path / "out"))
    (tmp_path / "out" / "notes.txt").write_text("mine")
    assert "holds notes.txt, which no job wrote there" in refused(tmp_path / "out", mode="overwrite")


def test_output_with_user_files_in_bad_records_is_not_replaced(tmp_path: Path) -> None:
    """Users are likely to save corrected records there."""
    commit = make_commit(tmp_path / "out")
    set_up(commit)
    commit.publish(Winners([run_attempt(commit, 0, bad="{}\n")], {}))
    commit.clean_up()
    check_output(str(tmp_path / "out"), "overwrite")
    (tmp_path / "out" / "_bad_records" / "mended.csv").write_text("mine")
    assert "holds _bad_records/mended.csv, which no job" in refused(tmp_path / "out", mode="overwrite")


def test_foreign_output_is_rejected_with_or_without_replace(tmp_path: Path) -> None:
    """Accidentally using `--mode overwrite` on a home directory must be harmless."""
    (tmp_path / "file").write_text("")
    (tmp_path / "dir").mkdir()
    (tmp_path / "dir" / "x").write_text("")
    (tmp_path / "dangling").symlink_to(tmp_path / "dir" / "x")
    for mode in ("error", "overwrite"):
        assert "is a file" in refused(tmp_path / "file", mode=mode)
        assert "is a file" in refused(tmp_path / "dangling", mode=mode)
        assert "exists and is not empty" in refused(tmp_path / "dir", mode=mode)
    assert "replaces only jobrunner outputs" in refused(tmp_path / "dir", mode="overwrite")
    assert "is a file" in refused(tmp_path / "file" / "out")


def test_nested_input_and_output_are_rejected(tmp_path: Path) -> None:
    """The next run would read this run's results, or a replacement would delete the input."""
    data = tmp_path / "data"
    data.mkdir()
    (data / "a.txt").write_text("")
    run_job(make_commit(tmp_path / "out"))
    (tmp_path / "out" / "in").mkdir()
    assert "is inside the input" in refused(data / "out", data)
    assert "is also an input" in refused(data / "new", data / "new")
    assert "is inside" in refused(tmp_path / "out", tmp_path / "out" / "in", mode="overwrite")
    assert "is inside" in refused(tmp_path / "out", f"file://{tmp_path}/out/in/*.txt", mode="overwrite")
    assert "matches the input" in refused(data / "out", data / "*")
    assert "matches the input" in refused(data / "x" / "out", data / "**" / "*.txt")
    check_output(str(data / "out"), "error", [str(data / "a.txt"), str(data / "*.txt"), "s3://bucket/data"])
    check_output(str(tmp_path / "data2"), "error", [str(data)])


def test_unwritable_parent_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The job must fail at submission, not after all maps have run."""
    monkeypatch.setattr(checks.os, "access", lambda path, mode: False)
    assert f"no permission to write in {tmp_path}" in refused(tmp_path / "a" / "out")


def test_write_protected_output_is_not_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A directory without write permission cannot be moved, so publication would fail after all the work."""
    output = tmp_path.resolve() / "out"
    run_job(make_commit(output))
    monkeypatch.setattr(checks.os, "access", lambda path, mode: path != str(output))
    assert f"no permission to write in {output}" in refused(output, mode="overwrite")


def test_output_inside_another_output_is_rejected(tmp_path: Path) -> None:
    """Replacing the outer output would delete the committed inner one."""
    run_job(make_commit(tmp_path / "out"))
    assert f"is inside {tmp_path.resolve()}/out, the output of" in refused(tmp_path / "out" / "a" / "b")
    (tmp_path / "_SUCCESS").write_text("")  # Written by another program.
    check_output(str(tmp_path / "new"), "error")


def test_mount_point_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty container volume looks valid, but a rename cannot replace it, so the job would fail at commit."""
    (tmp_path / "volume").mkdir()
    monkeypatch.setattr(checks.os.path, "ismount", lambda path: path.endswith("/volume"))
    assert "is a mount point" in refused(tmp_path / "volume")
    check_output(str(tmp_path / "volume" / "out"), "error")


def test_invalid_local_path_is_rejected() -> None:
    assert "is not a local path" in refused("s3://bucket/out")
    assert "is not the path of a directory" in refused("")
    assert "is not UTF-8" in refused("/tmp/\udcff/out")
    assert "is too long" in refused("/tmp/" + "x" * 240)
    assert "is not the absolute path of a directory below /" in refused("/")


RETRY = RetryPolicy(2, 1, no_sleep)


def test_recover_keeps_undecided_staging_directory(tmp_path: Path) -> None:
    """It may belong to a running job."""
    commit = make_commit(tmp_path / "out")
    prepare(commit)
    found = recover(str(tmp_path / "out"), retry=RETRY)
    assert [one.outcome for one in found] == [RecoveryOutcome.UNDECIDED]
    staging = os.path.basename(commit.paths.staging)
    assert beside(tmp_path / "out") == [staging, f"{staging}-check"]
    assert recover(commit.paths.trash, retry=RETRY)[0].outcome is RecoveryOutcome.UNDECIDED


def decided(output: Path, number: int, winners: Winners, mode: FileMode = "error") -> str:
    """Run job `number` until its COMMIT.json is written, and return its staging directory."""
    commit = make_commit(output, number)
    record = CommitRecord(commit.paths.job, str(output), mode, winners.winners, counters={}, inputs=[])
    PosixDisk().write_new(commit.paths.record, encode_record(record))
    return commit.paths.staging


def test_recover_publishes_decided_job_and_refuses_foreign_output(tmp_path: Path) -> None:
    """If two clusters write the same output, the first wins and the other's staging directory is kept."""
    output = tmp_path / "out"
    first = decided(output, 1, prepare(make_commit(output, 1)))
    second = decided(output, 2, prepare(make_commit(output, 2)))
    assert recover(second, retry=RETRY)[0].outcome is RecoveryOutcome.PUBLISHED
    published = contents(output)
    found = recover(str(output), retry=RETRY)
    assert [(one.outcome, one.job[-1]) for one in found] == [(RecoveryOutcome.REFUSED, "1")]
    assert "exists" in found[0].detail and os.path.exists(first)
    assert contents(output) == published


def test_recover_handles_different_mount_point(tmp_path: Path) -> None:
    """The record contains the path used on the lost cluster's hosts."""
    (tmp_path / "old").mkdir()
    decided(tmp_path / "old" / "out", 1, prepare(make_commit(tmp_path / "old" / "out", 1)))
    os.rename(tmp_path / "old", tmp_path / "new")
    assert recover(str(tmp_path / "new" / "out"), retry=RETRY)[0].outcome is RecoveryOutcome.PUBLISHED
    assert set(contents(tmp_path / "new" / "out")) == {"_SUCCESS", "part-00000.txt", "part-00001.txt"}


def test_recover_does_not_replace_output_of_newer_job(tmp_path: Path) -> None:
    """The job may have been rerun elsewhere after its masters were lost, while `gc` still suggests recovering it."""
    output = tmp_path / "out"
    stage = decided(output, 1, prepare(make_commit(output, 1)), mode="overwrite")
    run_job(make_commit(output, 2))
    found = recover(str(output), retry=RETRY)[0]
    assert found.outcome is RecoveryOutcome.REFUSED and f"delete {stage}" in found.detail
    assert verify_output(str(output)).job == job_id_from_number(2)


@pytest.mark.parametrize("since", ["replaced", "removed"])
def test_recover_cleans_up_after_published_output_is_gone(tmp_path: Path, since: str) -> None:
    """`gc` leaves decided jobs to `recover`, so refusing would leak the staging files forever."""
    output = tmp_path / "out"
    commit = make_commit(output, 1)
    winners = prepare(commit)
    commit.publish(winners)
    if since == "replaced":
        run_job(make_commit(output, 2, mode="overwrite"))
    else:
        os.rename(output, tmp_path / "out-of-the-way")
    before = [name for name in os.listdir(tmp_path) if not name.startswith(".")]
    assert recover(str(output), retry=RETRY)[0].outcome is RecoveryOutcome.PUBLISHED
    assert os.listdir(tmp_path) == before


def test_recover_does_not_restore_replaced_output(tmp_path: Path) -> None:
    """An interrupted cleanup may hold part of the old output, and the new output may have been moved since."""
    output = tmp_path / "out"
    run_job(make_commit(output, 1))
    commit = make_commit(output, 2, mode="overwrite")
    commit.publish(prepare(commit))
    os.rename(commit.paths.staging, commit.paths.trash)
    os.rename(output, tmp_path / "kept")
    recover(str(output), retry=RETRY)
    assert os.listdir(tmp_path) == ["kept"]


def test_recover_finishes_interrupted_retraction_or_cleanup(tmp_path: Path) -> None:
    """Without masters, nothing else would delete the trash."""
    output = tmp_path / "out"
    commit = make_commit(output)
    prepare(commit)
    os.rename(commit.paths.staging, commit.paths.trash)
    assert recover(str(output), retry=RETRY)[0].outcome is RecoveryOutcome.WITHDRAWN
    assert beside(output) == [] and not output.exists()


def test_recover_stops_at_corrupt_record(tmp_path: Path) -> None:
    """Publishing the readable portion would produce a partial output."""
    output = tmp_path / "out"
    stage = Path(decided(output, 1, prepare(make_commit(output, 1))))
    record = (stage / "COMMIT.json").read_bytes()
    (stage / "COMMIT.json").write_bytes(record[:-20])
    with pytest.raises(CorruptData, match="is damaged"):
        recover(str(output), retry=RETRY)
    (stage / "COMMIT.json").write_bytes(record.replace(b"0000000001", b"0000000002"))
    with pytest.raises(CorruptData, match="belongs to j-"):
        recover(str(output), retry=RETRY)


@pytest.mark.parametrize("call", ["info", "ls"])
def test_ancestor_may_be_forbidden_but_not_failing(call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object, **options: object) -> None:
        raise error

    monkeypatch.setattr(MemoryFileSystem, call, fail)
    error = OSError("Forbidden: b/lake/o")  # As gcsfs raises it.
    refuse_nested("memory://lake/team/out")
    error = OSError("Slow down")
    with pytest.raises(OSError, match="Slow down"):
        refuse_nested("memory://lake/team/out")
