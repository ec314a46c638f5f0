"""A power cut on ext4, just after a commit. Unlike a simulated disk, this covers the writes of native libraries."""

from pathlib import Path

import pytest

import jobrunner as jr
from tests.support.commits.destinations import KINDS, read_ids, rows_with, write
from tests.support.programs.privileges import run


class LoopDisk:
    """ext4 in a file. The file holds only what has reached the device, so a copy is the disk after a power cut."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "disk"
        self._image = directory / "image"
        self.path.mkdir()
        run("mkfs.ext4", "-q", "-T", "default", self._image, "64M")
        self._mount()

    def _mount(self) -> None:
        # The journal's periodic commit would hide a missing sync.
        run("mount", "-o", "loop,commit=3600,noinit_itable", self._image, self.path)

    def cut_power(self) -> None:
        copy = self._image.with_name("copy")
        run("cp", "--sparse=always", self._image, copy)
        run("umount", "--lazy", self.path)
        copy.replace(self._image)
        self._mount()


@pytest.fixture
def disk(tmp_path: Path) -> LoopDisk:
    return LoopDisk(tmp_path)


def test_unsynced_files_are_lost(disk: LoopDisk) -> None:
    """Otherwise the other tests could not fail. Any program may sync all disks, so one loss is enough."""

    def is_lost(file: Path) -> bool:
        file.write_text("data")
        disk.cut_power()
        return not file.exists()

    assert any(is_lost(disk.path / name) for name in "abc")


@pytest.mark.parametrize("kind", KINDS)
def test_each_mode_is_durable(kind: str, disk: LoopDisk) -> None:
    nights = [("error", [1], [1]), ("overwrite", [2], [2])]
    if kind != "parquet":
        nights += [("append", [3], [2, 3])]

    for night, (mode, ids, expected) in enumerate(nights):
        for outcome in ("committed", "already committed"):
            result = write(kind, rows_with(*ids), disk.path, inline=True, job_id=f"night-{night}", mode=mode)
            disk.cut_power()
            assert result.report.outcome == outcome
            assert read_ids(kind, disk.path) == expected


@pytest.mark.parametrize("kind", ["delta", "iceberg", "sqlite"])
def test_merge_is_durable(kind: str, disk: LoopDisk) -> None:
    for ids in ([1], [1, 2]):
        write(kind, rows_with(*ids), disk.path, mode="merge", on=["id"], inline=True)
        disk.cut_power()
        assert read_ids(kind, disk.path) == ids


@pytest.mark.parametrize("kind", ["delta", "iceberg"])
def test_loads_and_compaction_are_durable(kind: str, disk: LoopDisk, tmp_path: Path) -> None:
    for night in (1, 2):
        (tmp_path / f"{night}.csv").write_text(f"id\n{night}\n")
        new_rows = jr.read_csv(f"{tmp_path}/*.csv", incremental=True)
        result = write(kind, new_rows, disk.path, mode="append", inline=True)
        disk.cut_power()

    for removed in (2, 0):
        assert jr.compact(result.output).files_removed == removed
        disk.cut_power()
        assert read_ids(kind, disk.path) == [1, 2]


def test_catalog_on_a_disk_of_its_own_is_durable(disk: LoopDisk, tmp_path: Path) -> None:
    """On the table's disk, the syncs of later files happen to cover the catalog too."""
    catalog = {"uri": f"sqlite:///{disk.path}/lake/catalog.db", "warehouse": str(tmp_path / "warehouse")}
    for ids in ([1], [2]):
        rows_with(*ids).write_iceberg("shop.sales", catalog=catalog, mode="overwrite", inline=True)
        disk.cut_power()
        assert read_ids("iceberg", disk.path) == ids
