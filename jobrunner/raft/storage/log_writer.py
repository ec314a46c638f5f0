"""Makes saves durable, one after another: in the event loop while the disk is fast, otherwise in a thread.

A sync of a fast disk takes less time than handing the save to a thread and back. While the loop waits for the disk, the
other members work on the same entries, and arriving messages become part of the next save.

A slow sync sends the next save to the thread. Then the loop tries one save again. If that is slow too, the next two
saves go to the thread, then four, and so on. Some saves are known to be slow and always go to the thread: large ones,
saves while a snapshot is being written, and snapshots from the leader.

A disk that hangs during a sync in the loop stops this member like a SIGSTOP, and the others elect a new leader. A disk
that hangs in the thread makes a leader step down (`Engine.tick`). After a failed write nothing more is written.
"""

import asyncio
import queue
import threading
from collections.abc import Callable
from functools import partial

import msgspec

from jobrunner.clock import Clock, DurationCounts
from jobrunner.raft.core.ready import Save, Send
from jobrunner.raft.storage.snapshot_store import StoredSnapshot
from jobrunner.raft.storage.store import Store

SLOW_SECONDS = 0.004
THREAD_SAVES_MAX = 64  # Saves that go to the thread after a slow one: first 1, doubled each time.
LOOP_BYTES_MAX = 262_144


class DurableSave(msgspec.Struct, frozen=True):
    """A save that is durable, the messages that waited for it, and the snapshot that it installed, if any."""

    save: Save
    after: tuple[Send, ...]
    stored: StoredSnapshot | None = None


class LogWriter:
    """Writes the saves of one member. All methods belong to the loop's thread.

    Both callbacks run in the loop, and only for work of the thread. `on_failed` is called at most once. Set
    `writing_snapshot` while another thread writes a snapshot to the same disk.
    """

    def __init__(
        self,
        store: Store,
        clock: Clock,
        *,
        on_saved: Callable[[DurableSave], None],
        on_failed: Callable[[BaseException], None],
    ) -> None:
        self.writing_snapshot = False
        self.sync_times = DurationCounts()  # Of saves without a snapshot.
        self._store = store
        self._clock = clock
        self._on_saved = on_saved
        self._on_failed = on_failed
        self._thread_saves_left = 0  # Saves that still go to the thread.
        self._next_thread_saves = 1
        self._queued = 0  # Work that the thread has not finished. Until then, nobody else may write.
        self._loop = asyncio.get_running_loop()
        self._work: queue.SimpleQueue[tuple[Save, tuple[Send, ...]] | int | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._write_and_sync, name="raft-storage", daemon=True)
        self._thread.start()

    def save(self, save: Save, after: tuple[Send, ...]) -> DurableSave | None:
        """Make `save` durable. Return None if the thread does it, which then calls `on_saved`. Raises StorageFailed."""
        if self._needs_thread(save):
            self._queued += 1
            self._work.put((save, after))
            return None
        if self._write(save) < SLOW_SECONDS:
            self._next_thread_saves = 1
        else:
            self._thread_saves_left = self._next_thread_saves
            self._next_thread_saves = min(self._next_thread_saves * 2, THREAD_SAVES_MAX)
        return DurableSave(save, after)

    def drop_prefix(self, index: int) -> None:
        """Delete the log up to `index`, which a snapshot covers."""
        self._queued += 1
        self._work.put(index)

    async def stop(self, timeout_s: float) -> bool:
        """Finish all work. Return False if the disk takes longer than `timeout_s`."""
        self._work.put(None)
        await asyncio.to_thread(self._thread.join, timeout_s)
        return not self._thread.is_alive()

    def _needs_thread(self, save: Save) -> bool:
        if self._queued or self.writing_snapshot or save.snapshot is not None:
            return True
        if self._thread_saves_left:
            self._thread_saves_left -= 1
            return True
        return sum(entry.size for entry in save.entries) > LOOP_BYTES_MAX

    def _write_and_sync(self) -> None:
        """Run the thread."""
        while (item := self._work.get()) is not None:
            try:
                done = self._do(item)
            except BaseException as error:
                self._call(partial(self._on_failed, error))
                return
            self._call(partial(self._finished, done))

    def _do(self, item: tuple[Save, tuple[Send, ...]] | int) -> DurableSave | None:
        if isinstance(item, int):
            self._store.drop_prefix(item)
            return None
        save, after = item
        if save.snapshot is not None:
            return DurableSave(save, after, self._store.install(save))
        self._write(save)
        return DurableSave(save, after)

    def _write(self, save: Save) -> float:
        """Write to the disk. Return the seconds it took. Loop and thread never write at the same time."""
        begun = self._clock.now()
        self._store.write(save)
        self._store.sync()
        took_s = self._clock.now() - begun
        self.sync_times.add(took_s)
        return took_s

    def _finished(self, done: DurableSave | None) -> None:
        self._queued -= 1
        if done is not None:
            self._on_saved(done)

    def _call(self, report: Callable[[], None]) -> None:
        try:
            self._loop.call_soon_threadsafe(report)
        except RuntimeError:
            pass  # The loop is closed, so nobody waits for the report.
