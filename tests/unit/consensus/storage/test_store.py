"""Tests for the durable log: crash recovery, corruption detection and durability.

Where possible, tests run on both the real file system and the simulated disk, which also validates the simulation.
"""

import os
import struct
import zlib
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core.messages import Entry, EntryKind
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.consensus.storage.segment import HEADER_BYTES
from jobrunner.consensus.storage.store import LogStore, init_store, read_identity
from jobrunner.support.errors import CorruptData, LogTooNew, SpecError, StorageFailed
from tests.support.consensus.disk import MEMBER, MEMBERS, SETTINGS, SMALL, Disk, contents, crash_disk, data, disk, save
from tests.support.consensus.faulty_files import FaultyDisk, FaultyFiles

__all__ = ["disk"]  # Fixtures.


def write_and_sync(store: LogStore, one: SaveRequest) -> None:
    store.write(one)
    store.sync()


# --- persistence ---


def test_new_member_starts_with_committed_configuration(disk: Disk) -> None:
    """A member cannot count a quorum without the first entry."""
    entries, state = disk.reopen()
    assert [entry.kind for entry in entries] == [EntryKind.CONFIG]
    assert state == HardState(1, None, 1)
    identity = read_identity(disk.directory, disk.files)
    assert (identity.cluster_id, identity.member, identity.master_id) == ("c", MEMBER, 1)


def test_saves_survive_reopen(disk: Disk) -> None:
    """The term, vote, commit index and entries of a save form one record."""
    disk.write(save(data(2), data(3)), save(term=4, vote=MEMBER), save(data(4, 4), term=4, vote=MEMBER, commit=3))
    entries, state = disk.reopen()
    assert [entry.data for entry in entries[1:]] == [b"entry 2", b"entry 3", b"entry 4"]
    assert state == HardState(4, MEMBER, 3)


def test_overwritten_suffix_never_reappears(disk: Disk) -> None:
    """The old entries remain in the file, intact and with valid checksums."""
    old = [data(index, 1, b"ghost") for index in range(2, 8)]
    disk.write(save(*old), save(data(3, 2)), save(data(4, 2)))
    for _ in range(2):
        entries, _ = disk.reopen()
        assert [(entry.index, entry.term) for entry in entries] == [(1, 1), (2, 1), (3, 2), (4, 2)]
        assert b"ghost" not in [entry.data for entry in entries[2:]]


def test_full_segment_is_rotated(disk: Disk) -> None:
    """Segments can only be deleted whole."""
    disk.write(*(save(data(index)) for index in range(2, 30)), settings=SMALL)
    assert len([name for name in disk.files.list(disk.directory) if name.endswith(".log")]) > 3
    entries, _ = disk.reopen(SMALL)
    assert [entry.index for entry in entries] == list(range(1, 30))


def test_read_spans_segments_and_skips_overwritten_entries(disk: Disk) -> None:
    """A lagging follower needs entries that are no longer cached."""
    saves = [save(data(index), data(index + 1)) for index in range(2, 30, 2)]
    disk.write(*saves, save(data(11, 2), data(12, 2)), save(data(13, 2)), settings=SMALL)
    for settings in (SMALL, replace(SMALL, cache_bytes_max=1)):
        store = disk.open(settings)
        read = store.read(2, 13, 1 << 20)
        assert [(entry.index, entry.term) for entry in read] == [(i, 1 if i < 11 else 2) for i in range(2, 14)]
        assert [entry.index for entry in store.read(10, 13, 1)] == [10]
        store.close()


def test_drop_prefix_deletes_whole_segments(disk: Disk) -> None:
    """Only entries that a snapshot covers may be deleted."""
    disk.write(*(save(data(index)) for index in range(2, 30)), settings=SMALL)
    store = disk.open(SMALL)
    before = disk.files.list(disk.directory)
    store.drop_prefix(15)
    assert len(disk.files.list(disk.directory)) < len(before)
    assert [entry.index for entry in store.read(16, 29, 1 << 20)] == list(range(16, 30))
    store.write(save(data(30)))
    store.sync()
    store.drop_prefix(1_000)
    assert len([name for name in disk.files.list(disk.directory) if name.endswith(".log")]) == 1
    store.close()
    with pytest.raises(CorruptData, match=r"00000001\.log is missing"):
        disk.open(SMALL)


# --- torn tails ---


def test_tail_torn_at_any_byte_is_truncated(disk: Disk) -> None:
    disk.write(save(data(2)), save(data(3), term=2, vote=MEMBER))
    whole = disk.bytes_of(disk.path(1))
    disk.write(save(data(4, 2), data(5, 2), term=2, vote=MEMBER))
    longer = disk.bytes_of(disk.path(1))
    for length in range(len(whole), len(longer)):
        disk.put(disk.path(1), longer[:length])
        entries, state = disk.reopen()
        assert [entry.index for entry in entries] == [1, 2, 3] and state == HardState(2, MEMBER, 1)
        assert disk.bytes_of(disk.path(1)) == whole
        disk.write(save(data(4, 3)))
        assert [(entry.index, entry.term) for entry in disk.reopen()[0]][3:] == [(4, 3)]


def test_tail_with_zeroed_sector_is_torn(disk: Disk) -> None:
    """The file size may become durable before the data, leaving a sector of zeros."""
    disk.write(save(data(2)))
    whole = disk.bytes_of(disk.path(1))
    disk.write(save(data(3, 1, b"x" * 2_000)))
    longer = bytearray(disk.bytes_of(disk.path(1)))
    holes = [(len(whole), len(longer)), (1_024, 1_536), (len(whole), 512), (2_048, len(longer))]
    for begin, end in holes:
        torn = bytearray(longer)
        torn[begin:end] = bytes(end - begin)
        disk.put(disk.path(1), bytes(torn))
        assert [entry.index for entry in disk.reopen()[0]] == [1, 2]


def test_any_bit_flip_is_reported_as_corruption(disk: Disk) -> None:
    """Silently dropping a synced entry, as SQLite's WAL does, would let a member vote with an incomplete log."""
    disk.write(save(data(2)), save(data(3)), save(data(4)))
    whole = disk.bytes_of(disk.path(1))
    for offset in range(len(whole)):
        damaged = bytearray(whole)
        damaged[offset] ^= 4
        disk.put(disk.path(1), bytes(damaged))
        with pytest.raises(CorruptData, match="offset") as error:
            disk.open()
        assert error.value.fields["path"] == disk.path(1) and error.value.fields["offset"] <= offset
        assert disk.bytes_of(disk.path(1)) == bytes(damaged)


def test_hole_before_valid_record_is_corruption(disk: Disk) -> None:
    """Only the last write can be torn. A later record proves that this one was durable."""
    disk.write(save(data(2, 1, b"x" * 2_000)))
    disk.write(save(data(3)))
    content = bytearray(disk.bytes_of(disk.path(1)))
    content[1_024:1_536] = bytes(512)
    disk.put(disk.path(1), bytes(content))
    with pytest.raises(CorruptData):
        disk.open()


def test_torn_record_with_embedded_frames_is_torn(disk: Disk, tmp_path: Path) -> None:
    """User data may contain anything, so a frame inside a payload does not prove that the record was durable."""
    other = Disk(str(tmp_path / "other"), disk.files)
    init_store(other.directory, cluster_id="c", member=MEMBERS[1].id, master_id=2, members=MEMBERS, files=disk.files)
    disk.write(save(data(2)))
    disk.write(save(data(3, 1, other.bytes_of(other.path(1)))))
    content = disk.bytes_of(disk.path(1))
    disk.put(disk.path(1), content[:-3])
    assert [entry.index for entry in disk.reopen()[0]] == [1, 2]


@pytest.mark.parametrize("number", [1, 2])
def test_torn_record_in_older_segment_is_corruption(disk: Disk, number: int) -> None:
    """A segment is synced before the next one is created."""
    disk.write(*(save(data(index)) for index in range(2, 30)), settings=SMALL)
    content = disk.bytes_of(disk.path(number))
    disk.put(disk.path(number), content[:-1])
    with pytest.raises(CorruptData, match=f"{number:08d}.log"):
        disk.open(SMALL)


# --- other corruption ---


@pytest.mark.parametrize("number", [1, 2, 3])
def test_missing_segment_is_corruption(disk: Disk, number: int) -> None:
    """Its entries were acknowledged."""
    disk.write(*(save(data(index)) for index in range(2, 40)), settings=SMALL)
    disk.files.unlink(disk.path(number))
    with pytest.raises(CorruptData, match=f"{number:08d}.log is missing"):
        disk.open(SMALL)


def test_segment_from_another_member_is_corruption(disk: Disk, tmp_path: Path) -> None:
    """A file copied from another member contains that member's votes."""
    other = Disk(str(tmp_path / "other"), disk.files)
    init_store(other.directory, cluster_id="c", member=MEMBERS[1].id, master_id=2, members=MEMBERS, files=disk.files)
    disk.put(disk.path(1), other.bytes_of(other.path(1)))
    with pytest.raises(CorruptData, match="belongs to member"):
        disk.open()


@pytest.mark.parametrize(
    "wrong",
    [
        save(data(9)),
        save(data(2, 1), data(4, 1)),
        save(data(1, 2)),
        save(term=1, commit=7),
        save(term=3, vote=MEMBERS[1].id),
        SaveRequest(HardState(3, MEMBER, 1), (data(4, 4),)),
        save(data(4, 1), term=2),
    ],
    ids=["gap", "gap inside", "committed", "commit beyond", "second vote", "term above", "term back"],
)
def test_inconsistent_records_are_corruption(disk: Disk, wrong: SaveRequest) -> None:
    """The checksums are valid, but no correct member could have written this sequence."""
    disk.write(save(data(2), data(3), term=3, vote=MEMBER))
    disk.write(wrong)
    with pytest.raises(CorruptData, match="cannot follow"):
        disk.open()


def test_directory_with_lost_state_is_rejected(disk: Disk) -> None:
    """The member would vote again, having forgotten its earlier votes."""
    path = os.path.join(disk.directory, "member.json")
    identity = disk.bytes_of(path)
    disk.files.unlink(path)
    with pytest.raises(CorruptData, match="must not vote again"):
        disk.open()
    disk.put(path, identity)
    disk.files.unlink(disk.path(1))
    with pytest.raises(CorruptData, match="must not vote again"):
        disk.open()
    disk.put(path, b"{")
    with pytest.raises(CorruptData, match=r"member\.json is damaged"):
        disk.open()


def test_directory_cannot_be_initialized_twice(disk: Disk) -> None:
    """A second initial entry would create a different group with the same name."""
    with pytest.raises(SpecError, match="already"):
        disk.init()


def test_directory_lock_is_exclusive(disk: Disk) -> None:
    """Two writers of one log would be two members sharing one vote."""
    store = disk.open()
    with pytest.raises(SpecError, match="in use") as error:
        disk.open()
    assert disk.directory in str(error.value)
    store.close()
    disk.open().close()


def test_log_with_newer_version_is_left_unchanged(disk: Disk) -> None:
    """An older release would misread it and might report corruption."""
    content = bytearray(disk.bytes_of(disk.path(1)))
    struct.pack_into("<H", content, 6, 2)
    struct.pack_into("<I", content, HEADER_BYTES - 4, zlib.crc32(bytes(content[: HEADER_BYTES - 4])))
    disk.put(disk.path(1), bytes(content))
    with pytest.raises(LogTooNew, match="version 2"):
        disk.open()


# --- simulated crashes ---


@pytest.mark.parametrize("lose_all", [True, False])
def test_init_is_atomic_under_crashes(lose_all: bool) -> None:
    """A partially initialized member must not vote, and `init_store` must be safe to retry."""
    for steps in range(1, 20):
        for seed in range(5):
            simulated, disk = crash_disk(seed, lose_all=lose_all)
            whole = not _init_until(simulated, steps)
            simulated.crash()
            try:
                disk.init()
            except SpecError:
                pass
            assert len(disk.reopen()[0]) == 1
            assert not whole or "member.json" in disk.files.list("/d")


def _init_until(simulated: FaultyDisk, steps: int) -> bool:
    """Run `init_store`, crashing at file operation number `steps`. Return whether it crashed."""

    class Cut(Exception):
        pass

    class Counting(FaultyFiles):
        left = steps

        def _count(self) -> None:
            self.left -= 1
            if self.left == 0:
                raise Cut

        def create(self, path: str):  # type: ignore[no-untyped-def]
            self._count()
            return super().create(path)

        def rename(self, old: str, new: str) -> None:
            self._count()
            super().rename(old, new)

        def sync_dir(self, directory: str) -> None:
            self._count()
            super().sync_dir(directory)

    try:
        init_store("/d", cluster_id="c", member=MEMBER, master_id=1, members=MEMBERS, files=Counting(simulated))
    except Cut:
        return True
    return False


@pytest.mark.parametrize("seed", range(120))
def test_power_loss_never_loses_synced_data(seed: int) -> None:
    """Mix overwrites, rotation, torn writes and holes at random, over several restarts."""
    rng = Random(seed)
    settings = SMALL if rng.random() < 0.5 else SETTINGS  # Without or with preallocation.
    simulated, disk = crash_disk(seed)
    disk.init()
    model = disk.reopen()[0]
    term = 1

    for _ in range(6):
        store = disk.open(settings)
        assert contents(store) == model
        for _ in range(rng.randint(0, 8)):
            term += rng.random() < 0.3
            first = rng.randint(max(2, len(model) - 2), len(model) + 1) if term > model[-1].term else len(model) + 1
            entries = tuple(
                data(index, term, bytes(rng.randint(0, 700)) + b"x")
                for index in range(first, first + rng.randint(1, 3))
            )
            last = save(*entries)
            store.write(last)

            if rng.random() < 0.2:
                simulated.crash()
                after = model_after(model, last)
                found = disk.reopen(settings)[0]
                assert found in (model, after)
                model = found
                break

            store.sync()
            model = model_after(model, last)
        else:
            simulated.crash()
            assert disk.reopen(settings)[0] == model
        term = max(term, model[-1].term)


def model_after(model: list[Entry], one: SaveRequest) -> list[Entry]:
    return [*model[: one.entries[0].index - 1], *one.entries]


def test_open_syncs_data_left_by_killed_process() -> None:
    """It may exist only in the page cache, so a power loss could erase it after it was acknowledged."""
    simulated, disk = crash_disk(1, lose_all=True)
    disk.init()
    store = disk.open()
    store.write(save(data(2)))
    simulated.kill()
    assert [entry.index for entry in disk.reopen()[0]] == [1, 2]
    simulated.crash()
    assert [entry.index for entry in disk.reopen()[0]] == [1, 2]


def test_open_rewrites_record_dropped_by_failed_sync() -> None:
    """The kernel marks pages clean even if writing them failed.

    A restarted member would read its last record from the cache, acknowledge it, and lose it on power loss.
    """
    simulated, disk = crash_disk(1, lose_all=True)
    disk.init()
    store = disk.open()
    write_and_sync(store, save(data(2)))
    store.write(save(data(3)))
    simulated.fail_syncs = True
    with pytest.raises(StorageFailed):
        store.sync()
    simulated.kill()
    # The disk is still failing, so the rewrite is dropped too.
    with pytest.raises(StorageFailed):
        disk.open()
    simulated.fail_syncs = False
    simulated.kill()
    assert [entry.index for entry in disk.reopen()[0]] == [1, 2, 3]
    simulated.crash()
    assert [entry.index for entry in disk.reopen()[0]] == [1, 2, 3]


def test_repeated_open_leaves_log_unchanged(disk: Disk) -> None:
    """Every start rewrites the last record in place, which must neither lose nor duplicate it."""
    store = disk.open()
    for index in range(2, 6):
        write_and_sync(store, save(data(index)))
    store.close()
    before = disk.bytes_of(disk.path(1))
    for _ in range(3):
        disk.open().close()
    assert disk.bytes_of(disk.path(1)) == before


@pytest.mark.parametrize("fault", ["sync", "space"])
def test_failed_write_or_sync_is_permanent(fault: str) -> None:
    """Rebello et al. 2020: the next sync may succeed although the data is lost."""
    simulated, disk = crash_disk(1)
    disk.init()
    store = disk.open()
    simulated.fail_syncs = fault == "sync"
    simulated.bytes_free = 10 if fault == "space" else None
    with pytest.raises(StorageFailed):
        write_and_sync(store, save(data(2)))
    simulated.fail_syncs, simulated.bytes_free = False, None
    with pytest.raises(StorageFailed):
        store.sync()
    with pytest.raises(StorageFailed):
        store.write(save(data(2)))
    simulated.kill()
    disk.open().close()


def test_zeroed_sector_before_a_valid_frame_is_corruption(disk: Disk) -> None:
    """It looks like a torn write, but truncating there would drop entries that were acknowledged."""
    disk.reopen()
    start = len(disk.bytes_of(disk.path(1)))
    disk.write(save(data(2, text=b"x" * 1_000)), save(data(3)))
    content = disk.bytes_of(disk.path(1))
    disk.put(disk.path(1), content[:start] + bytes(512 - start) + content[512:])
    with pytest.raises(CorruptData, match=f"offset {start}"):
        disk.reopen()
