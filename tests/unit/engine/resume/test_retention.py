"""The limits on finished work in a directory."""

import os
import time
from pathlib import Path

import pytest

from jobrunner.engine.resume import retention
from jobrunner.engine.resume.stores import DirectoryStore, scope_of
from jobrunner.support.settings.structs import ResumeSection

LARGE_BYTES = 200 << 20  # More than any full disk spares. The files are sparse.


def lineage(root: Path, number: int, *sizes: int, age_s: float = 0, output: str = "out") -> Path:
    path = root / f"{scope_of('ann', output)}{number:020x}"
    path.mkdir(parents=True)
    (path / "run.jsonl").write_bytes(b"\nrecord")
    for at, size in enumerate(sizes):
        with open(path / f"run.1.{at}", "wb") as file:
            file.truncate(size)
    os.utime(path, (time.time() - age_s,) * 2)
    return path


def sizes(path: Path) -> list[int]:
    return sorted(file.stat().st_size for file in path.glob("run.1.*"))


@pytest.fixture(autouse=True)
def roomy_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "is_disk_nearly_full", lambda path: False)


def test_size_limit_deletes_oldest_work_first_and_no_more_than_needed(tmp_path: Path) -> None:
    old, middle, new = (lineage(tmp_path, at, 1_000, 3_000, age_s=age) for at, age in enumerate((30, 20, 10)))
    retention.prune(str(tmp_path), ResumeSection(bytes_max=6_000))
    assert (old.exists(), sizes(middle), sizes(new)) == (False, [1_000], [1_000, 3_000])


@pytest.mark.parametrize("delete", [retention.prune, retention.expire])
def test_work_expires(tmp_path: Path, delete: object) -> None:
    old, new = lineage(tmp_path, 1, 10, age_s=7_200), lineage(tmp_path, 2, 10)
    assert callable(delete)
    delete(str(tmp_path), ResumeSection(expiry_ms=3_600_000))
    assert (old.exists(), new.exists()) == (False, True)


def test_short_disk_deletes_all_but_the_files_of_running_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failed, running = lineage(tmp_path, 1, LARGE_BYTES), lineage(tmp_path, 2, 10, LARGE_BYTES)
    os.link(running / "run.1.0", tmp_path / "block")
    monkeypatch.setattr(retention, "is_disk_nearly_full", lambda path: True)
    retention.prune(str(tmp_path), ResumeSection())
    assert (failed.exists(), sizes(running)) == (False, [10])


def test_full_disk_does_not_cost_work_that_takes_a_few_kilobytes(tmp_path: Path) -> None:
    answers, shuffle = lineage(tmp_path, 1, 5_000, age_s=60), lineage(tmp_path, 2, LARGE_BYTES)
    retention.prune(str(tmp_path), ResumeSection(), is_full=True)
    assert (answers.exists(), shuffle.exists()) == (True, False)


def test_expensive_work_survives_a_full_disk_and_is_named(tmp_path: Path) -> None:
    paid, cheap = lineage(tmp_path, 1, LARGE_BYTES), lineage(tmp_path, 2, LARGE_BYTES)
    (paid / f"j-1{retention.EXPENSIVE}").touch()
    retention.prune(str(tmp_path), ResumeSection(), is_full=True)
    assert (sizes(paid), cheap.exists()) == ([LARGE_BYTES], False)
    assert retention.describe_expensive_work(str(tmp_path)).startswith(
        "200 MiB of that disk keep the expensive work of job j-1:"
    )


def test_full_disk_costs_the_cheap_stages_of_a_job_with_expensive_ones(tmp_path: Path) -> None:
    paid = lineage(tmp_path, 1, LARGE_BYTES + 1)
    with open(paid / "run.2.0", "wb") as cheap:
        cheap.truncate(LARGE_BYTES)
    retention.mark_expensive(str(paid), "j-1", ["run.1.0"])
    retention.prune(str(tmp_path), ResumeSection(), is_full=True)
    assert (sizes(paid), (paid / "run.2.0").exists()) == ([LARGE_BYTES + 1], False)


def test_size_limit_deletes_cheap_work_before_older_expensive_work(tmp_path: Path) -> None:
    paid, cheap = lineage(tmp_path, 1, 1_000), lineage(tmp_path, 2, 1_000)
    (paid / f"j-1{retention.EXPENSIVE}").touch()
    os.utime(paid, (time.time() - 60,) * 2)
    retention.prune(str(tmp_path), ResumeSection(bytes_max=1_500))
    assert (sizes(paid), sizes(cheap)) == ([1_000], [])


def test_commit_supersedes_only_earlier_work_for_its_output(tmp_path: Path) -> None:
    names = [lineage(tmp_path, number).name for number in range(3)]
    lineage(tmp_path, 0, output="other")
    assert DirectoryStore(str(tmp_path)).superseded_by(names[1]) == names[:2]


def test_work_moves_into_private_cache_and_journals_are_joined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    cached = lineage(Path(retention.create_cache()), 1)
    lineage(tmp_path / "run", 1, 10, 20)
    retention.move_to_cache(str(tmp_path / "run"), ResumeSection())
    assert (sizes(cached), (cached / "run.jsonl").read_bytes()) == ([10, 20], b"\nrecord\nrecord")
    assert cached.parent.stat().st_mode & 0o777 == 0o700
