"""Where a save is made durable: here while the disk is quick, in a thread when it is not; one at a time in both."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from jobrunner.errors import StorageFailed
from jobrunner.ids import MemberId
from jobrunner.raft.core.interfaces import RaftSettings
from jobrunner.raft.core.messages import Entry, EntryKind, Member
from jobrunner.raft.core.ready import HardState, Save
from jobrunner.raft.storage.log_writer import LOOP_BYTES_MAX, SLOW_SECONDS, THREAD_SAVES_MAX, DurableSave, LogWriter
from jobrunner.raft.storage.store import Store, init_store

ME = MemberId("m1")


class Rig:
    """A writer on a real directory, whose syncs take as long by its clock as `sync_s` says."""

    def __init__(self, directory: Path) -> None:
        init_store(str(directory), cluster_id="c", member=ME, slot=0, members=(Member(ME, 0, "h:1"),))
        self.store = Store.open(str(directory), RaftSettings())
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

    def wall(self) -> float:
        return self.time

    def sync(self) -> None:
        if self.broken:
            raise StorageFailed("the disk is gone")
        self._sync()
        self.time += self.sync_s

    def save(self, size: int = 8) -> bool:
        """Whether it was made durable here."""
        self._index += 1
        entry = Entry(self._index, 1, EntryKind.DATA, bytes(size))
        return self.writer.save(Save(HardState(1, None, 1), (entry,)), ()) is not None

    async def save_there(self, size: int = 8) -> None:
        """One that the thread must make."""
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


def test_a_quick_disk_is_synced_here_and_what_was_saved_is_there(tmp_path: Path) -> None:
    """The way through the thread costs more than such a sync, on every member, for every write."""

    async def body(rig: Rig) -> None:
        assert [rig.save() for _ in range(3)] == [True] * 3 and rig.saved == []

    play(tmp_path, body)
    again = Store.open(str(tmp_path), RaftSettings())
    assert again.log.last_index == 4
    again.close()


def test_a_slow_disk_is_tried_here_less_and_less_often(tmp_path: Path) -> None:
    """A disk of ten milliseconds would hold up heartbeats, reads and answers at every save."""

    async def body(rig: Rig) -> None:
        rig.sync_s = SLOW_SECONDS
        for between in (1, 2, 4, 8, 16, 32, THREAD_SAVES_MAX, THREAD_SAVES_MAX):
            assert rig.save()
            for _ in range(between):
                await rig.save_there()
        rig.sync_s = 0.0
        assert rig.save() and rig.save()
        rig.sync_s = SLOW_SECONDS
        assert rig.save()
        await rig.save_there()  # One hiccup of a quick disk costs one save in the thread.
        assert rig.save()

    play(tmp_path, body)


def test_nothing_is_written_here_while_the_thread_has_something_to_do(tmp_path: Path) -> None:
    """Two writers of one file would mix their frames."""

    async def body(rig: Rig) -> None:
        rig.writer.drop_prefix(0)
        assert not rig.save() and not rig.save()
        await until(lambda: len(rig.saved) == 2)
        assert rig.save()

    play(tmp_path, body)


def test_large_saves_and_those_beside_a_snapshot_go_to_the_thread(tmp_path: Path) -> None:
    """Both are known to take longer than the loop may be held up."""

    async def body(rig: Rig) -> None:
        await rig.save_there(LOOP_BYTES_MAX)
        rig.writer.writing_snapshot = True
        await rig.save_there()
        rig.writer.writing_snapshot = False
        assert rig.save()

    play(tmp_path, body)


@pytest.mark.parametrize("here", [True, False])
def test_a_failed_sync_is_reported_and_never_called_done(tmp_path: Path, here: bool) -> None:
    """A save that is called durable and is not loses an acknowledged write."""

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
