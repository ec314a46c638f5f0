"""The judgement of mounts, and what follows if it was wrong. tests/faults/mounts has real ones."""

import math
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

import jobrunner as jr
from jobrunner.client.remote import visibility
from jobrunner.commit.file_systems import check_file_system
from jobrunner.protocol.worker import CommitOutcome
from jobrunner.support.errors import CommitRefused, SpecError
from jobrunner.support.settings.structs import OutputSection
from tests.support.commits.commit_fixtures import make_commit, prepare
from tests.support.commits.destinations import rows_with, write

SetMounts = Callable[..., None]


@pytest.fixture
def set_mounts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SetMounts:
    def set_mounts(*lines: str) -> None:
        table = tmp_path / "mounts"
        table.write_text("".join(f"{line} rw 0 0\n" for line in ("/dev/sda / ext4", *lines)))
        monkeypatch.setattr("jobrunner.data.storage.mounts.MOUNTS", table)

    return set_mounts


@pytest.mark.parametrize(
    "line",
    [
        r"mfs\043server:9421 /lake fuse",
        "ceph-fuse /lake fuse.ceph-fuse",
        "grpcfuse /lake fuse.grpcfuse",
        "/dev/sdb1 /lake fuseblk",
        "share /lake virtiofs",
        "/lake /lake fuse.bindfs",
        "bucket /lake/out2 fuse.gcsfuse",
    ],
)
def test_known_mount_is_accepted(line: str, set_mounts: SetMounts) -> None:
    set_mounts(line)
    check_file_system("/lake/out", OutputSection())


@pytest.mark.parametrize(
    ("lines", "name", "point"),
    [
        (["mountpoint-s3 /lake fuse"], "fuse.mountpoint-s3", "/lake"),
        (["/dev/fuse /lake fuse"], "fuse", "/lake"),
        (["glusterfs /lake fuse.gcsfuse"], "fuse.gcsfuse", "/lake"),
        ([r"s3: /my\040bucket fuse.rclone", r"/my\040bucket/a /lake fuse.gocryptfs"], "fuse.rclone", "/my bucket"),
    ],
)
def test_other_fuse_mount_must_be_trusted(lines: list[str], name: str, point: str, set_mounts: SetMounts) -> None:
    set_mounts(*lines)
    with pytest.raises(SpecError, match=f"type {name}, .* add {point} to"):
        check_file_system("/lake/out", OutputSection(trusted_mounts="/"))
    check_file_system("/lake/out", OutputSection(trusted_mounts=point))


def test_worker_judges_its_own_mount(tmp_path: Path, set_mounts: SetMounts) -> None:
    set_mounts(f"submitter: {tmp_path} fuse.sshfs")
    with pytest.raises(SpecError, match="sshfs"):
        make_commit(tmp_path / "out").check_writable(thorough=False)


@pytest.mark.parametrize("damage", [Path.unlink, lambda part: part.write_text("")], ids=["missing", "truncated"])
def test_successor_does_not_accept_half_of_an_output(damage: Callable[[Path], object], tmp_path: Path) -> None:
    commit = make_commit(tmp_path / "out")
    winners = prepare(commit)
    commit.publish(winners)
    damage(tmp_path / "out/part-00001.txt")

    with pytest.raises(CommitRefused, match="lacks part-00001"):
        commit.publish(winners)
    assert commit.retract() is CommitOutcome.WITHDRAWN
    assert commit.stored_commit() is None


def test_repeat_does_not_accept_half_of_an_output(tmp_path: Path) -> None:
    output = write("parquet", rows_with(1), tmp_path, inline=True, job_id="night").output
    Path(output, "part-00000.parquet").unlink()
    with pytest.raises(SpecError, match="lacks part-00000"):
        write("parquet", rows_with(1), tmp_path, inline=True, job_id="night")


@pytest.mark.parametrize(("kind", "cached"), [("parquet", "days/out"), ("delta", "tables/sales/_delta_log")])
def test_submitter_waits_until_it_sees_its_commit(
    kind: str,
    cached: str,
    tmp_path: Path,
    set_mounts: SetMounts,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    write(kind, rows_with(1), tmp_path, inline=True)
    shutil.copytree(tmp_path / cached, tmp_path / "old")
    status = write(kind, rows_with(2), tmp_path, mode="overwrite", inline=True).status
    (tmp_path / cached).rename(tmp_path / "new")
    (tmp_path / "old").rename(tmp_path / cached)
    set_mounts(f"server: {tmp_path} fuse.sshfs")

    with pytest.raises(TimeoutError, match="has committed"):
        visibility.wait_until_visible(status, since=math.inf, deadline=0)
    visibility.wait_until_visible(status, since=-math.inf, deadline=math.inf)
    assert "may read old data" in caplog.text

    def expire_cache(seconds: float) -> None:
        shutil.rmtree(tmp_path / cached)
        (tmp_path / "new").rename(tmp_path / cached)

    monkeypatch.setattr(visibility, "time", SimpleNamespace(monotonic=lambda: 0, sleep=expire_cache))
    visibility.wait_until_visible(status, since=0, deadline=math.inf)
    assert [row["id"] for row in jr.open_output(status.output)] == [2]
