"""Sequential log writer: syncs on the event loop while the disk is fast, and in a thread otherwise.

On a fast disk, a sync takes less time than a round trip to a thread. While the loop is blocked, the other members
process the same entries, and incoming messages are batched into the next save.

After a slow sync, the next save goes to the thread, and then the loop tries again. If that is also slow, the next two
saves go to the thread, then four, and so on. Saves that are known to be slow always use the thread: large ones, those
concurrent with a snapshot write, and snapshot installations.

A disk that hangs on the loop freezes this member like SIGSTOP, and the others elect a new leader. A disk that hangs in
the thread makes a leader step down (`Engine.tick`). Nothing is written after a failed write.
"""

import asyncio
import queue
import threading
from collections.abc import Callable
from functools import partial

import msgspec

from jobrunner.consensus.core.ready import OutgoingMessage, SaveRequest
from jobrunner.consensus.storage.snapshot_store import StoredSnapshot
from jobrunner.consensus.storage.store import LogStore
from jobrunner.support.system.clock import Clock, DurationCounts

SLOW_SYNC_S = 0.004

# At most this many saves are sent to the thread after a slow sync.
THREAD_SAVES_MAX = 64

# Larger saves use the thread.
LOOP_SAVE_BYTES_MAX = 262_144


class DurableSave(msgspec.Struct, frozen=True):
    """A synced write of Raft state and entries, the messages to send `after` it, and any snapshot that it installed."""

    save: SaveRequest
    after: tuple[OutgoingMessage, ...]
    stored: StoredSnapshot | None = None


class LogWriter:
    """The log writer of one member. All methods must be called on the loop's thread.

    Both callbacks run on the loop, and only for work done in the thread. `on_failed` is called at most once. Set
    `writing_snapshot` while another thread writes a snapshot to the same disk.
    """

    def __init__(
        self,
        store: LogStore,
        clock: Clock,
        *,
        on_saved: Callable[[DurableSave], None],
        on_failed: Callable[[BaseException], None],
    ) -> None:
        self.writing_snapshot = False
        self.sync_times = DurationCounts()  # Excludes snapshot installations.
        self._store = store
        self._clock = clock
        self._on_saved = on_saved
        self._on_failed = on_failed
        self._thread_saves_left = 0
        self._next_thread_saves = 1  # How many saves go to the thread after the next slow sync.
        self._queued = 0  # The thread's number of unfinished work items. The loop may write only while it is 0.
        self._loop = asyncio.get_running_loop()
        # Each item is a save with its messages, an index for `drop_prefix`, or None to stop the thread.
        self._work: queue.SimpleQueue[tuple[SaveRequest, tuple[OutgoingMessage, ...]] | int | None] = (
            queue.SimpleQueue()
        )
        self._thread = threading.Thread(target=self._run_thread, name="log-writer", daemon=True)
        self._thread.start()

    def save(self, save: SaveRequest, after: tuple[OutgoingMessage, ...]) -> DurableSave | None:
        """Make `save` durable. Return None if it was queued, in which case `on_saved` follows. Raises StorageFailed."""
        if self._needs_thread(save):
            self._queued += 1
            self._work.put((save, after))
            return None
        if self._write(save) < SLOW_SYNC_S:
            self._next_thread_saves = 1
        else:
            self._thread_saves_left = self._next_thread_saves
            self._next_thread_saves = min(self._next_thread_saves * 2, THREAD_SAVES_MAX)
        return DurableSave(save, after)

    def drop_prefix(self, index: int) -> None:
        """Delete the log up to `index`, which a snapshot must cover."""
        self._queued += 1
        self._work.put(index)

    async def stop(self, timeout_s: float) -> bool:
        """Finish all queued work. Return False if that takes longer than `timeout_s`."""
        self._work.put(None)
        await asyncio.to_thread(self._thread.join, timeout_s)
        return not self._thread.is_alive()

    def _needs_thread(self, save: SaveRequest) -> bool:
        if self._queued or self.writing_snapshot or save.snapshot is not None:
            return True
        if self._thread_saves_left:
            self._thread_saves_left -= 1
            return True
        return sum(entry.size for entry in save.entries) > LOOP_SAVE_BYTES_MAX

    def _run_thread(self) -> None:
        while (work := self._work.get()) is not None:
            try:
                done = self._perform(work)
            except BaseException as error:
                self._call_on_loop(partial(self._on_failed, error))
                return
            self._call_on_loop(partial(self._finished, done))

    def _perform(self, work: tuple[SaveRequest, tuple[OutgoingMessage, ...]] | int) -> DurableSave | None:
        if isinstance(work, int):
            self._store.drop_prefix(work)
            return None
        save, after = work
        if save.snapshot is not None:
            return DurableSave(save, after, self._store.install(save))
        self._write(save)
        return DurableSave(save, after)

    def _write(self, save: SaveRequest) -> float:
        """Write and sync `save`, and return the duration in seconds. Never called concurrently."""
        started_at = self._clock.now()
        self._store.write(save)
        self._store.sync()
        duration_s = self._clock.now() - started_at
        self.sync_times.add(duration_s)
        return duration_s

    def _finished(self, done: DurableSave | None) -> None:
        self._queued -= 1
        if done is not None:
            self._on_saved(done)

    def _call_on_loop(self, report: Callable[[], None]) -> None:
        try:
            self._loop.call_soon_threadsafe(report)
        except RuntimeError:
            # The loop is closed, so the result is no longer needed.
            pass
