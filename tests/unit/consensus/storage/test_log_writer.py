"""Tests for the log writer, which syncs inline on a fast disk and in a thread on a slow one."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.messages import Entry, EntryKind, Member
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.consensus.storage.log_writer import (
    LOOP_SAVE_BYTES_MAX,
    SLOW_SYNC_S,
    THREAD_SAVES_MAX,
    DurableSave,
    LogWriter,
)
from jobrunner.consensus.storage.store import LogStore, init_store
from jobrunner.support.errors import StorageFailed
from jobrunner.support.ids import MemberId

ME = MemberId("m1")


class Rig:
    """A writer on a real directory, with a fake clock on which each sync takes `sync_s`."""

    def __init__(self, directory: Path) -> None:
        init_store(str(directory), cluster_id="c", member=ME, master_id=0, members=(Member(ME, 0, "h:1"),))
        self.store = LogStore.open(str(directory), ConsensusSettings())
        self.time = 0.0
        self.sync_s = 0.0
        self.broken = False
        self.failed: list[BaseException] = []
        self.saved: list[DurableSave] = []
        self._index = 1
        self._sync = self.store.sync
        self.store.sync = self.sync  # type: ignore[method-assign]
        self.writer = LogWriter(self.store, self, on_saved=self.saved.append, on_failed=self.failed.append)

    def now(self) -> float:
        return self.time

    def sync(self) -> None:
        if self.broken:
            raise StorageFailed("the disk is gone")
        self._sync()
        self.time += self.sync_s

    def save(self, size: int = 8) -> bool:
        """Submit a save and return whether it completed inline."""
        self._index += 1
        entry = Entry(self._index, 1, EntryKind.DATA, bytes(size))
        return self.writer.save(SaveRequest(HardState(1, None, 1), (entry,)), ()) is not None

    async def save_there(self, size: int = 8) -> None:
        """Submit a save that must go to the thread, and wait for it."""
        before = len(self.saved)
        assert not self.save(size)
        await until(lambda: len(self.saved) > before)

    async def close(self) -> None:
        assert await self.writer.stop(10)
        self.store.close()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0)


def play(directory: Path, body: Callable[[Rig], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        rig = Rig(directory)
        await body(rig)
        await rig.close()

    asyncio.run(main())


def test_fast_disk_is_synced_inline(tmp_path: Path) -> None:
    """A round trip to the thread would cost more than the sync itself."""

    async def body(rig: Rig) -> None:
        assert [rig.save() for _ in range(3)] == [True] * 3 and rig.saved == []

    play(tmp_path, body)
    again = LogStore.open(str(tmp_path), ConsensusSettings())
    assert again.log.last_index == 4
    again.close()


def test_inline_syncs_back_off_on_slow_disk(tmp_path: Path) -> None:
    """A 10 ms disk would otherwise delay heartbeats, reads and responses on every save."""

    async def body(rig: Rig) -> None:
        rig.sync_s = SLOW_SYNC_S
        for between in (1, 2, 4, 8, 16, 32, THREAD_SAVES_MAX, THREAD_SAVES_MAX):
            assert rig.save()
            for _ in range(between):
                await rig.save_there()
        rig.sync_s = 0.0
        assert rig.save() and rig.save()
        rig.sync_s = SLOW_SYNC_S
        assert rig.save()
        # One slow sync sends one save to the thread.
        await rig.save_there()
        assert rig.save()

    play(tmp_path, body)


def test_no_inline_write_while_thread_is_busy(tmp_path: Path) -> None:
    """Concurrent writers would interleave their frames."""

    async def body(rig: Rig) -> None:
        rig.writer.drop_prefix(0)
        assert not rig.save() and not rig.save()
        await until(lambda: len(rig.saved) == 2)
        assert rig.save()

    play(tmp_path, body)


def test_large_saves_and_saves_during_snapshot_use_thread(tmp_path: Path) -> None:
    """Both would block the event loop for too long."""

    async def body(rig: Rig) -> None:
        await rig.save_there(LOOP_SAVE_BYTES_MAX)
        rig.writer.writing_snapshot = True
        await rig.save_there()
        rig.writer.writing_snapshot = False
        assert rig.save()

    play(tmp_path, body)


@pytest.mark.parametrize("here", [True, False])
def test_failed_sync_is_reported_and_never_completes(tmp_path: Path, here: bool) -> None:
    """Reporting a failed save as durable would lose an acknowledged write."""

    async def body(rig: Rig) -> None:
        rig.broken, rig.writer.writing_snapshot = True, not here
        if here:
            with pytest.raises(StorageFailed):
                rig.save()
        else:
            assert not rig.save()
            await until(lambda: rig.failed)
            assert [type(error) for error in rig.failed] == [StorageFailed]
        assert rig.saved == []

    play(tmp_path, body)
