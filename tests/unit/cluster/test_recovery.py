"""Backup restore and quorum-loss recovery, tested on directories without running any daemons."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from jobrunner.cli.app import make_app
from jobrunner.cluster.directory import (
    CLUSTER_FILE,
    ClusterDir,
    assign_new_member_id,
    create_cluster_dir,
    prepare_joining,
)
from jobrunner.cluster.recovery import Recovery, restore_cluster
from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.storage.store import LogStore, read_identity, replay
from jobrunner.master.group.backup import state_of
from jobrunner.master.state.snapshot import decode_state
from jobrunner.support.errors import CorruptData, SpecError
from jobrunner.support.settings.structs import ClusterSection, Settings
from jobrunner.support.system.portability.process_info import process_start_time
from jobrunner.worker.directory import open_directory, write_new_identity
from tests.support.fakes.cli import invoke
from tests.support.masters.logs import NOW_MS, write_log

SETTINGS = Settings(cluster=ClusterSection(masters=3))


def make(path: Path, *, odd: int | None = None) -> ClusterDir:
    """Create three masters, each with one more key in its log than the previous one.

    Logs with three keys end with an entry that stops master `odd`.
    """
    cluster = create_cluster_dir(path, SETTINGS, workers=1, slots=2)
    for master_id in range(3):
        cluster.init_master(master_id)
        write_log(
            cluster, master_id, keys=master_id + 1, stops=cluster.file.masters[odd].member if odd is not None else ""
        )
    for daemon in cluster.file.masters:
        # Simulate an added or replacement master.
        daemon.joins = daemon.id == 1
    cluster.write()
    return cluster


def keys_of(path: Path) -> list[str]:
    """Return the keys in the initial state of the member at `path`."""
    found: list[bytes] = []
    replay(str(path), ConsensusSettings(), restore=found.append, apply=lambda index, data: None)
    return list(decode_state(found[0]).service.keys.items)


def test_best_surviving_log_is_chosen(tmp_path: Path) -> None:
    """If an acknowledged entry survives anywhere, it is in the longest log of the newest term."""
    cluster = make(tmp_path / "c")
    shutil.rmtree(cluster.path / "master-2")
    found = Recovery(cluster.path)
    assert [master.log is not None for master in found.masters] == [True, True, False]
    assert (found.best.master_id, found.has_quorum) == (1, True)
    assert list(state_of(found.backup(), "b").service.keys.items) == ["key0", "key1"]


def test_diverged_master_is_not_used_for_recovery(tmp_path: Path) -> None:
    """Its corruption would spread to all the new masters."""
    cluster = make(tmp_path / "c", odd=2)
    shutil.rmtree(cluster.path / "master-0")
    found = Recovery(cluster.path)
    assert found.best.master_id == 1
    assert "entry 4" in found.masters[2].problem
    assert not found.has_quorum, "the diverged master may have formed a quorum for entries that only its log has"
    assert list(state_of(found.backup(), "b").service.keys.items) == ["key0", "key1"]
    said = CliRunner().invoke(make_app(), ["masters", "recover", "--dir", str(cluster.path)])
    assert said.exit_code == 2
    assert "master 2: cannot be used" in said.output
    assert "entry 6 of epoch 2" in said.output and "recovering from master 1" in said.output


def test_diverged_master_log_still_counts_towards_quorum(tmp_path: Path) -> None:
    """Otherwise the operator would be warned of data loss and might restore an older backup instead."""
    cluster = make(tmp_path / "c", odd=1)
    shutil.rmtree(cluster.path / "master-0")
    write_log(cluster, 1, keys=3, stops=cluster.file.masters[1].member)
    found = Recovery(cluster.path)
    assert (found.best.master_id, found.has_quorum, bool(found.masters[1].problem)) == (2, True, True)


def test_backup_is_required_if_only_diverged_master_survives(tmp_path: Path) -> None:
    """There is no way to tell which parts of its state are correct."""
    cluster = make(tmp_path / "c", odd=2)
    for master_id in range(2):
        shutil.rmtree(cluster.path / f"master-{master_id}")
    with pytest.raises(CorruptData, match=r"master 2: its state differed.*Restore a backup"):
        Recovery(cluster.path)


def test_new_masters_start_from_end_of_best_log(tmp_path: Path) -> None:
    """New ids fence off the old masters, and unchanged addresses let clients find the new ones."""
    before = make(tmp_path / "c")
    shutil.rmtree(before.path / "master-2")
    damage(before.path / "master-1" / "00000001.log")
    found = Recovery(before.path)
    assert not found.has_quorum and "acknowledged to clients" in found.losses()
    found.make_new_group(NOW_MS)
    after = ClusterDir.read(before.path)
    assert after.addresses == before.addresses and after.cluster_id != before.cluster_id
    assert not {daemon.member for daemon in after.file.masters} & {daemon.member for daemon in before.file.masters}
    for master_id in range(3):
        place = after.path / f"master-{master_id}"
        identity = read_identity(str(place))
        assert (identity.cluster_id, identity.member) == (after.cluster_id, after.file.masters[master_id].member)
        assert keys_of(place) == ["key0"]
    assert sorted(path.name for path in after.path.glob("master-*.old-*")) == ["master-0.old-1", "master-1.old-1"]


@pytest.fixture(params=["link", "mount"])
def with_own_disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ClusterDir]:
    """Provide a cluster whose master 1 has its log on a disk of its own."""
    cluster = make(tmp_path / "c")
    place = cluster.path / "master-1"
    disk = place.rename(tmp_path / "disk")
    (disk / "lost+found").mkdir()
    if request.param == "link":
        place.symlink_to(disk)
        yield cluster
        return

    place.mkdir()
    if sys.platform != "linux" or subprocess.run(["mount", "--bind", disk, place], check=False).returncode:
        pytest.skip("needs root on Linux, to mount a directory")
    yield cluster
    subprocess.run(["umount", "--lazy", place], check=True)


def test_replaced_and_recovered_master_stays_on_its_own_disk(with_own_disk: ClusterDir, tmp_path: Path) -> None:
    cluster, disk = with_own_disk, tmp_path / "disk"
    first_member = cluster.master(1).member
    assign_new_member_id(cluster, cluster.master(1))
    prepare_joining(cluster, 1)
    assert read_identity(str(disk)).member == cluster.master(1).member != first_member

    Recovery(cluster.path).make_new_group(NOW_MS)
    assert read_identity(str(disk)).member == ClusterDir.read(cluster.path).master(1).member
    assert keys_of(disk) == ["key0", "key1", "key2"]
    assert read_identity(str(disk / "master-1.old-1")).member == first_member
    assert (disk / "lost+found").is_dir() and not list(cluster.path.glob(".master-*"))


@pytest.mark.long
@pytest.mark.parametrize("has_own_disk", [False, True])
def test_interrupted_recovery_is_complete_or_repeatable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_own_disk: bool
) -> None:
    """A crash during recovery must not make the cluster unrecoverable."""
    origin = make(tmp_path / "origin").path
    for step in range(100):
        path = tmp_path / str(step)
        shutil.copytree(origin, path)
        if has_own_disk:
            disk = (path / "master-2").rename(tmp_path / f"disk-{step}")
            (path / "master-2").symlink_to(disk)
        if not _killed_at(path, step, monkeypatch):
            assert step > 5
            return
        found = Recovery(path)
        found.make_new_group(NOW_MS)
        cluster = ClusterDir.read(path)
        cluster.install_staged()
        for daemon in cluster.file.masters:
            assert keys_of(path / f"master-{daemon.id}") == ["key0", "key1", "key2"]
            assert read_identity(str(path / f"master-{daemon.id}")).member == daemon.member
        assert not list(path.glob(".master-*"))


def _killed_at(path: Path, step: int, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Run a fresh recovery that crashes at rename number `step`. Return False if it finished first."""
    real, count = os.rename, 0

    def rename(*args: object, **more: object) -> None:
        nonlocal count
        count += 1
        if count > step:
            raise KeyboardInterrupt
        real(*args, **more)  # type: ignore[arg-type]

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", rename)
        try:
            Recovery(path).make_new_group(NOW_MS)
        except KeyboardInterrupt:
            return True
    return False


def test_workers_keep_uuid_and_blocks(tmp_path: Path) -> None:
    """Otherwise their directories would be rejected and all map output recomputed."""
    cluster = make(tmp_path / "c")
    (cluster.path / "worker-0").mkdir(exist_ok=True)
    write_new_identity(str(cluster.path / "worker-0"), cluster.cluster_id, number=7)  # As for a copied directory.
    worker = open_directory(str(cluster.path / "worker-0"), cluster.cluster_id)
    with pytest.raises(SpecError, match="in use by a worker"):
        Recovery(cluster.path).make_new_group(NOW_MS)
    os.close(worker.lock)
    Recovery(cluster.path).make_new_group(NOW_MS)
    again = open_directory(worker.path, ClusterDir.read(cluster.path).cluster_id)
    assert (again.uuid, again.number) == (worker.uuid, 7)
    os.close(again.lock)


def test_recovery_is_rejected_while_cluster_is_running(tmp_path: Path) -> None:
    """Otherwise two groups would continue from the same log."""
    cluster = make(tmp_path / "c")
    store = LogStore.open(str(cluster.path / "master-1"), ConsensusSettings())
    with pytest.raises(SpecError, match="in use"):
        Recovery(cluster.path)
    store.close()
    daemon = cluster.file.masters[0]
    daemon.pid, daemon.started = os.getpid(), process_start_time(os.getpid())
    cluster.write()
    with pytest.raises(SpecError, match="cluster down"):
        Recovery(cluster.path)


def test_error_suggests_backup_when_no_master_survives(tmp_path: Path) -> None:
    """The operator needs to know the remaining option."""
    cluster = make(tmp_path / "c")
    for master_id in range(3):
        damage(cluster.path / f"master-{master_id}" / "00000001.log")
    with pytest.raises(CorruptData, match=r"damaged record at offset \d+.*Restore a backup"):
        Recovery(cluster.path)


def test_restored_cluster_has_new_id_and_same_state(tmp_path: Path) -> None:
    """A clone with the same id would accept the original's workers and clients."""
    cluster = make(tmp_path / "c")
    backup = Recovery(cluster.path).backup()
    made = restore_cluster(backup, "b", tmp_path / "new", SETTINGS, workers=2, now_ms=backup.about.made_ms)
    read = ClusterDir.read(made.path)
    assert read.cluster_id != cluster.cluster_id and read.token != cluster.token
    assert read.file.slots == cluster.file.slots
    for daemon in read.file.masters:
        # Like `cluster up`; existing directories are unchanged.
        read.init_master(daemon.id)
        assert keys_of(read.path / f"master-{daemon.id}") == ["key0", "key1", "key2"]


def test_restore_rejects_existing_cluster_and_lagging_clock(tmp_path: Path) -> None:
    """A mistyped --dir must not destroy a cluster, and an old clock could reissue fencing tokens."""
    cluster = make(tmp_path / "c")
    backup = Recovery(cluster.path).backup()
    with pytest.raises(SpecError, match="not empty"):
        restore_cluster(backup, "b", cluster.path, SETTINGS, workers=0, now_ms=backup.about.made_ms)
    with pytest.raises(SpecError, match="clock"):
        restore_cluster(backup, "b", tmp_path / "n", SETTINGS, workers=0, now_ms=backup.about.made_ms - 1)
    assert not (tmp_path / "n" / CLUSTER_FILE).exists()


def test_log_from_a_clock_that_was_ahead_can_be_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = make(tmp_path / "c")
    now_ms = NOW_MS - 365 * 86_400_000
    monkeypatch.setattr("jobrunner.cluster.recovery.wall_ms", lambda: now_ms)
    with pytest.raises(SpecError, match="backup FILE --offline"):
        Recovery(cluster.path).make_new_group(now_ms)
    restored = restore_cluster(Recovery(cluster.path).backup(), "b", tmp_path / "n", SETTINGS, workers=0, now_ms=now_ms)
    assert keys_of(restored.path / "master-0") == ["key0", "key1", "key2"]


def test_wiped_master_is_not_recreated_with_same_identity(tmp_path: Path) -> None:
    """It would vote with an empty log, so a majority could lose committed entries."""
    cluster = make(tmp_path / "c")
    shutil.rmtree(cluster.path / "master-1")
    with pytest.raises(CorruptData, match="masters add --replace 1"):
        ClusterDir.read(cluster.path).init_master(1)


def damage(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 0xFF
    path.write_bytes(data)


def test_backup_restore_and_recover_report_as_json(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("cluster.recovery", "cli.commands.masters"):
        monkeypatch.setattr(f"jobrunner.{module}.wall_ms", lambda: NOW_MS + 60_000)
    cluster = make(tmp_path / "c")
    shutil.rmtree(cluster.path / "master-2")
    file = str(tmp_path / "backup")

    def report(*words: str) -> dict:
        return json.loads(invoke("masters", *words, "--json")[0])

    saved = report("backup", file, "--offline", "--dir", str(cluster.path))
    assert (saved["cluster_id"], saved["bytes"], saved["complete"]) == (cluster.cluster_id, os.path.getsize(file), True)
    restored = report("restore", file, "--dir", str(tmp_path / "new"), "--address", "127.0.0.1:1")
    assert restored["masters"] == ["127.0.0.1:1"] and keys_of(tmp_path / "new/master-0") == ["key0", "key1"]
    recovered = report("recover", "--yes", "--dir", str(cluster.path))
    assert (recovered["done"], recovered["from"], recovered["may_be_lost"]) == (True, 1, False)
    assert [master["usable"] for master in recovered["masters"]] == [True, True, False]
