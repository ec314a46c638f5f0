"""The zeros behind the last record of a log: room for the next ones, and never taken for anything else.

A process that is killed leaves them; one that ends cuts them off.
"""

import errno
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from jobrunner.errors import CorruptData, StorageFailed
from jobrunner.files import RealFiles
from jobrunner.raft.core.ready import Save
from jobrunner.raft.storage.segment import FRAME_BYTES, PREALLOCATED_BYTES, SECTOR
from tests.support.raft_disk import MEMBER, SETTINGS, SMALL, Disk, contents, crash_disk, data, disk, save

__all__ = ["disk"]  # The fixture.
NARROW = replace(SETTINGS, segment_bytes_max=4_096)


def killed(disk: Disk, *saves: Save) -> bytes:
    """What the log of a process holds that wrote these and was killed."""
    store = disk.open(NARROW)
    for one in saves:
        store.write(one)
        store.sync()
    content = disk.bytes_of(disk.path(1))
    store.close()
    disk.put(disk.path(1), content)
    return content


def test_records_after_the_first_change_no_size(disk: Disk) -> None:
    """With every new size a file system syncs its own tables too, which takes as long again as the record."""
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


def test_a_segment_is_never_longer_than_it_may_be_for_its_room(disk: Disk) -> None:
    """The limit is what operators reckon with."""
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


def test_what_a_killed_process_wrote_is_read_and_its_room_is_cut(disk: Disk) -> None:
    """T30, with room: nothing of it is an error, and nothing that comes later lies behind it."""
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
def test_a_record_of_which_some_sectors_were_not_written_is_torn(disk: Disk, size: int) -> None:
    """Each sector of an unsynced write may be on the disk or not; all before it was synced."""
    for before in range(2, 9):  # So that its head lies anywhere in a sector, also across two.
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


def test_a_flipped_bit_before_the_room_is_damage_and_one_in_it_changes_nothing(disk: Disk) -> None:
    """The last record that was synced must not be taken for one that was never whole because zeros follow it."""
    content = killed(disk, save(data(2)), save(data(3)), save(data(4)))
    end = len(content.rstrip(b"\0"))
    for offset in [*range(end), *range(end, end + 8), len(content) - 1]:
        damaged = bytearray(content)
        damaged[offset] ^= 4
        disk.put(disk.path(1), bytes(damaged))
        if offset < end or offset < end // SECTOR * SECTOR + SECTOR:  # Nothing tells the rest of its sector from it.
            with pytest.raises(CorruptData) as error:
                disk.open(NARROW)
            assert error.value.fields["offset"] <= offset
        else:
            assert [entry.index for entry in disk.reopen(NARROW)[0]] == [1, 2, 3, 4]


@pytest.mark.parametrize("free", [0, 10, 200, 5_000])
def test_a_disk_that_is_full_ends_the_log_where_no_room_is_left(free: int) -> None:
    """What goes over room needs no space of the disk. What was synced is there again, and goes on with space."""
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
    assert store.log.last_index in (11, 12)  # It had space for the record, perhaps, and none for the room behind it.
    store.write(save(data(store.log.last_index + 1)))
    store.sync()
    store.close()
    assert len(disk.reopen()[0]) in (12, 13)


@pytest.mark.parametrize("part", [1, 5, 30])
def test_a_record_that_stops_half_way_over_room_is_taken_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: int
) -> None:
    """A limit on the size of files stops a write at any byte: with zeros behind it in its sector that is no torn tail,
    and a master whose disk was full once would be refused for ever as damaged."""
    disk = Disk(str(tmp_path / "master-1"), RealFiles())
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


def test_room_in_an_older_segment_is_none_of_its_records(disk: Disk) -> None:
    """A crash between the segment of an installed snapshot and the end of the older ones leaves them as they were;
    zeros in the place of records that were synced are found by the segment that follows."""
    disk.write(*(save(data(index)) for index in range(2, 30)), settings=SMALL)
    content = disk.bytes_of(disk.path(2))
    disk.put(disk.path(2), content + bytes(3 * FRAME_BYTES))
    assert [entry.index for entry in disk.reopen(SMALL)[0]] == list(range(1, 30))
    last = content.rindex(b"JRF1")
    disk.put(disk.path(2), content[:last] + bytes(len(content) - last))
    with pytest.raises(CorruptData, match=r"00000003\.log does not continue"):
        disk.open(SMALL)
