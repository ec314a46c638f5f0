"""Tests for the preallocated zeros after the last log record.

A clean shutdown truncates them; a killed process leaves them in place.
"""

import errno
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core.ready import SaveRequest
from jobrunner.consensus.storage.segment import FRAME_BYTES, PREALLOCATED_BYTES, SECTOR
from jobrunner.support.errors import CorruptData, StorageFailed
from jobrunner.support.system.files import RealFileSystem
from tests.support.consensus.disk import MEMBER, SETTINGS, SMALL, Disk, contents, crash_disk, data, disk, save

__all__ = ["disk"]  # The fixture.
NARROW = replace(SETTINGS, segment_bytes_max=4_096)


def killed(disk: Disk, *saves: SaveRequest) -> bytes:
    """Return the log contents left by a process that wrote these saves and was killed."""
    store = disk.open(NARROW)
    for one in saves:
        store.write(one)
        store.sync()
    content = disk.bytes_of(disk.path(1))
    store.close()
    disk.put(disk.path(1), content)
    return content


def test_writes_into_preallocated_space_keep_file_size(disk: Disk) -> None:
    """Growing the file forces a metadata sync, which doubles the cost of a write."""
    store = disk.open()
    sizes = []
    for index in range(2, 12):
        store.write(save(data(index)))
        store.sync()
        sizes.append(len(disk.bytes_of(disk.path(1))))
    assert len(set(sizes)) == 1 and sizes[0] > PREALLOCATED_BYTES
    store.close()
    assert len(disk.bytes_of(disk.path(1))) < 2_000
    assert [entry.index for entry in disk.reopen()[0]] == list(range(1, 12))


def test_preallocation_respects_segment_size_limit(disk: Disk) -> None:
    store = disk.open(NARROW)
    for index in range(2, 200):
        store.write(save(data(index)))
    names = [name for name in disk.files.list(disk.directory) if name.endswith(".log")]
    assert len(names) > 2
    for number in range(1, len(names) + 1):
        assert len(disk.bytes_of(disk.path(number))) < NARROW.segment_bytes_max + 200
    store.sync()
    store.close()
    assert [entry.index for entry in disk.reopen(NARROW)[0]] == list(range(1, 200))


def test_reopen_after_kill_keeps_records_and_truncates_preallocation(disk: Disk) -> None:
    """The zeros are not an error, and later records must not be written after them."""
    content = killed(disk, save(data(2)), save(data(3), term=2, vote=MEMBER))
    assert len(content) == NARROW.segment_bytes_max and content.endswith(bytes(1_000))
    store = disk.open(NARROW)
    assert [entry.index for entry in contents(store)] == [1, 2, 3] and store.state.vote == MEMBER
    assert len(disk.bytes_of(disk.path(1))) < 1_000
    store.write(save(data(4, 2), term=2, vote=MEMBER))
    store.sync()
    store.close()
    assert [entry.index for entry in disk.reopen()[0]] == [1, 2, 3, 4]


@pytest.mark.parametrize("size", [10, 480, 1_100])
def test_record_with_unwritten_sectors_is_torn(disk: Disk, size: int) -> None:
    """Any sector of an unsynced write may be missing from the disk. All earlier data was synced."""
    # Vary the frame head's position within and across sectors.
    for before in range(2, 9):
        begin = len(killed(disk, save(data(before, text=b"y" * 37))).rstrip(b"\0"))
        content = killed(disk, save(data(before + 1, text=b"x" * size)))
        end = len(content.rstrip(b"\0"))
        sectors = sorted({place // SECTOR for place in range(begin, end)})
        for kept in range((1 << len(sectors)) - 1):
            torn = bytearray(content)
            for position, sector in enumerate(sectors):
                if not kept >> position & 1:
                    start, stop = max(sector * SECTOR, begin), min((sector + 1) * SECTOR, end)
                    torn[start:stop] = bytes(stop - start)
            disk.put(disk.path(1), bytes(torn))
            assert [entry.index for entry in disk.reopen(NARROW)[0]][-1] == before, (before, kept)


def test_bit_flip_is_corruption_in_records_but_harmless_in_preallocation(disk: Disk) -> None:
    """The last synced record must not be mistaken for a torn one just because zeros follow it."""
    content = killed(disk, save(data(2)), save(data(3)), save(data(4)))
    end = len(content.rstrip(b"\0"))
    for offset in [*range(end), *range(end, end + 8), len(content) - 1]:
        damaged = bytearray(content)
        damaged[offset] ^= 4
        disk.put(disk.path(1), bytes(damaged))
        # The last sector counts as part of the record.
        if offset < end or offset < end // SECTOR * SECTOR + SECTOR:
            with pytest.raises(CorruptData) as error:
                disk.open(NARROW)
            assert error.value.fields["offset"] <= offset
        else:
            assert [entry.index for entry in disk.reopen(NARROW)[0]] == [1, 2, 3, 4]


@pytest.mark.parametrize("free", [0, 10, 200, 5_000])
def test_full_disk_fails_write_once_preallocation_is_used_up(free: int) -> None:
    """Synced records survive, and writes resume once space is freed."""
    simulated, disk = crash_disk(1)
    disk.init()
    store = disk.open()
    store.write(save(data(2)))
    store.sync()

    simulated.bytes_free = free
    for index in range(3, 12):
        store.write(save(data(index, text=b"x" * 7_000)))
        store.sync()
    with pytest.raises(StorageFailed):
        store.write(save(data(12, text=b"x" * 7_000)))
    store.close()

    simulated.crash()
    simulated.bytes_free = None
    store = disk.open()
    assert contents(store)[:11] == [contents(store)[0], data(2), *(data(n, text=b"x" * 7_000) for n in range(3, 12))]
    # The record may have fit without its preallocation.
    assert store.log.last_index in (11, 12)

    store.write(save(data(store.log.last_index + 1)))
    store.sync()
    store.close()
    assert len(disk.reopen()[0]) in (12, 13)


@pytest.mark.parametrize("part", [1, 5, 30])
def test_partial_write_into_preallocation_is_rolled_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: int
) -> None:
    """A file size limit can stop a write at any byte.

    Followed by zeros in the same sector, that does not look like a torn tail, so the log would be rejected as corrupt.
    """
    disk = Disk(str(tmp_path / "master-1"), RealFileSystem())
    disk.init()
    store = disk.open()
    store.write(save(data(2)))
    store.sync()
    write = os.pwrite

    def limited(fd: int, content: bytes, offset: int) -> int:
        monkeypatch.setattr(os, "pwrite", refused)
        return write(fd, content[:part], offset)

    def refused(fd: int, content: bytes, offset: int) -> int:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))

    monkeypatch.setattr(os, "pwrite", limited)
    with pytest.raises(StorageFailed):
        store.write(save(data(3)))
    monkeypatch.undo()
    store.close()
    assert [entry.index for entry in disk.reopen()[0]] == [1, 2]


def test_preallocation_in_older_segment_is_ignored(disk: Disk) -> None:
    """A crash during snapshot installation leaves older segments untruncated.

    If zeros have replaced synced records instead, the next segment's seed reveals it.
    """
    disk.write(*(save(data(index)) for index in range(2, 30)), settings=SMALL)
    content = disk.bytes_of(disk.path(2))
    disk.put(disk.path(2), content + bytes(3 * FRAME_BYTES))
    assert [entry.index for entry in disk.reopen(SMALL)[0]] == list(range(1, 30))
    last = content.rindex(b"JRF1")
    disk.put(disk.path(2), content[:last] + bytes(len(content) - last))
    with pytest.raises(CorruptData, match=r"00000003\.log does not continue"):
        disk.open(SMALL)
