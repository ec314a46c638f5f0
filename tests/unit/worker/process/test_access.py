"""Path access checks on a real file system, and the client's grouping of input files into paths."""

import errno
import os
import shutil
import threading
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from jobrunner import Job, Sum
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.commit.registry import committer_for
from jobrunner.data.storage import mounts
from jobrunner.data.storage.filesystem import changed_error
from jobrunner.engine.planner.plan import JobPlan, Splits, group_inputs, path_of_file
from jobrunner.protocol.values import INPUT_PATHS_MAX, DenialKind, TaskKind
from jobrunner.protocol.worker import Denial, Start
from jobrunner.support.ids import AttemptId, Hash, StageName, Token
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.spec.plan_values import InputFile
from jobrunner.worker.process import commit_task
from tests.support.inline.splits import sized_splits

ALL = 0b111


@pytest.fixture
def plan(tmp_path: Path) -> JobPlan:
    for name in ("a/1.txt", "a/2.txt", "b/1.txt", "shared/keep"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("word\n")
    job = Job(map=str.split, reduce=Sum())
    request = make_request(job, input=[tmp_path / "a", tmp_path / "b"], output=tmp_path / "shared/out")
    plan = prepare(request, checked_settings({"input.split_files_max": 1}), slots=lambda: 1, one_host=True).plan
    committer_for(plan).write_sentinel()
    return plan


def start_of(plan: JobPlan, kind: TaskKind = TaskKind.MAP, partition: int = 0, check: int = ALL) -> Start:
    return Start(AttemptId(plan.job, StageName(kind), partition, 0), Token(1), kind, Hash(""), check=check)


def test_check_detects_empty_mount_point_and_stale_copy(plan: JobPlan, tmp_path: Path) -> None:
    assert [path.url for path in plan.input_paths] == [f"{tmp_path}/a", f"{tmp_path}/b/1.txt"]
    assert commit_task.check_paths(start_of(plan), plan) == ()
    shutil.rmtree(tmp_path / "shared")
    (tmp_path / "shared").mkdir()
    os.utime(tmp_path / "b/1.txt", (1, 1))
    output, stale = commit_task.check_paths(start_of(plan), plan)
    assert (output.path, output.kind) == (0, DenialKind.DEFINITE) and "the submitter saw" in output.reason
    assert (stale.path, stale.kind, stale.reason) == (2, DenialKind.CHANGED, f"{tmp_path}/b/1.txt: was written again")
    assert commit_task.check_paths(start_of(plan, check=0b010), plan) == ()
    assert os.listdir(tmp_path / "shared") == []


def test_overlay_fails_check_unless_submitter_also_uses_it(
    plan: JobPlan, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    mounts.MOUNTS.write_text(f"/dev/sda / ext4 rw 0 0\noverlay {tmp_path}/shared overlay rw 0 0\n")
    below, above = (replace(plan, output=replace(plan.output, is_on_overlay=one)) for one in (False, True))
    (denial,) = commit_task.check_paths(start_of(plan), below)
    assert denial.path == 0 and "overlay" in denial.reason
    assert commit_task.check_paths(start_of(plan), above) == ()


@pytest.mark.parametrize("is_linked", [False, True])
def test_hung_mount_causes_temporary_denial(
    plan: JobPlan, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_linked: bool
) -> None:
    point = tmp_path / ("elsewhere" if is_linked else "a")
    if is_linked:
        (tmp_path / "a").symlink_to((tmp_path / "a").rename(point))
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    mounts.MOUNTS.write_text(f"/dev/sda / ext4 rw 0 0\nfiles:/ {point} nfs rw 0 0\n")
    responses = threading.Event()
    monkeypatch.setattr(commit_task, "MOUNT_TIMEOUT_S", 0.01)
    monkeypatch.setattr(commit_task, "check_unchanged", lambda file: responses.wait())
    (denial,) = commit_task.check_paths(start_of(plan, check=0b010), plan)
    responses.set()
    assert (denial.path, denial.kind) == (1, DenialKind.TEMPORARY) and "no response" in denial.reason


def test_failure_counts_as_denial_only_if_task_path_is_inaccessible(plan: JobPlan, tmp_path: Path) -> None:
    full, reduce = OSError(errno.ENOSPC, "No space left"), start_of(plan, TaskKind.REDUCE)
    assert (
        commit_task.explain_failure(start_of(plan), plan, full) == commit_task.explain_failure(reduce, plan, full) == ()
    )
    gone = changed_error(f"{tmp_path}/a/2.txt", "is gone", is_missing=True)
    (denial,) = commit_task.explain_failure(start_of(plan, partition=1), plan, gone)
    assert (denial.path, denial.kind) == (1, DenialKind.MISSING)
    shutil.rmtree(tmp_path / "shared")
    assert commit_task.explain_failure(start_of(plan), plan, full) == ()
    assert [denial.path for denial in commit_task.explain_failure(reduce, plan, full)] == [0]


FILES = st.lists(st.tuples(st.lists(st.sampled_from("abcdefg"), max_size=3), st.integers(0, 30)), max_size=80)


@given(FILES, st.integers(1, 40), st.integers(1, 4))
def test_input_paths_list_exactly_the_maps_that_read_them(
    drawn: list[tuple[list[str], int]], split_bytes: int, files_max: int
) -> None:
    files = [InputFile("/".join(["", "in", *parts, str(n)]), size, 0) for n, (parts, size) in enumerate(drawn)]
    splits = Splits.pack(sized_splits([file.bytes for file in files], split_bytes=split_bytes, files_max=files_max))
    paths = group_inputs(files, splits)
    assert len(paths) <= INPUT_PATHS_MAX and all(files[path.file].bytes for path in paths)
    for partition, ranges in enumerate(splits):
        read = {path_of_file(paths, file_range.file) for file_range in ranges}
        assert read == {number for number, path in enumerate(paths, 1) if path.first <= partition < path.last}
        assert all(
            files[file_range.file].url.startswith(paths[path_of_file(paths, file_range.file) - 1].url)
            for file_range in ranges
        )


def test_many_directories_are_grouped_by_parent_input() -> None:
    files = [InputFile(f"{root}/day={day}/part", 1, 0) for root in ("/mnt/a", "s3://b/logs") for day in range(500)]
    paths = group_inputs(files, Splits.pack(sized_splits([1] * len(files), split_bytes=1, files_max=1)))
    assert [(path.url, path.first, path.last) for path in paths] == [("/mnt/a", 0, 500), ("s3://b/logs", 500, 1000)]


@pytest.mark.parametrize(
    ("number", "tries", "kind"),
    [(errno.ENOSPC, 1, None), (errno.EROFS, 1, DenialKind.DEFINITE), (errno.EIO, 3, DenialKind.TEMPORARY)],
)
def test_only_a_transient_error_is_retried_and_a_full_disk_is_no_denial(
    number: int, tries: int, kind: DenialKind | None
) -> None:
    calls = []

    def check() -> None:
        calls.append(number)
        raise OSError(number, "no", "/out")

    denial = commit_task._check_with_retries(0, check, tries=3, pause_s=0)
    assert len(calls) == tries
    assert denial == (kind and Denial(0, kind, "/out: no"))
