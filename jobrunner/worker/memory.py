"""Limits the memory of attempts.

    agent, at each tick: a slot and its children are above the limit ─► WarnChild ─► slot
                         still above after a second, or above twice the limit ─► the slot is killed
    slot, when warned:   returns freed memory to the system; if it is still above the limit, raises MemoryError

The slot is warned first because its MemoryError tells the user the traceback and the record.
Mapped block files do not count: the system can drop them. Pages that a slot shares with its fork server do count.
"""

import signal
from collections.abc import Iterable, Iterator

import msgspec

from jobrunner.ids import Token
from jobrunner.system import machine_bytes, private_bytes, processors, recent_children

MEMORY_SIGNAL = signal.SIGUSR2
GRACE_S = 1.0  # From the warning to the kill, so that the slot can report its error.
_SHARE = 0.75  # Of the machine's memory, for attempts. Masters, agents and the page cache need the rest.


class Watched(msgspec.Struct, frozen=True):
    """A running attempt. `limit` is in bytes, 0 for none. `pid` is None while it is not known."""

    slot: int
    token: Token
    pid: int | None
    limit: int


class MemoryWatch:
    """Finds attempts above their limit, and remembers which were warned."""

    def __init__(self) -> None:
        self._warned: dict[Token, float] = {}  # Time of the first warning, in monotonic seconds.

    def look(self, running: Iterable[Watched], now: float) -> Iterator[tuple[Watched, int | None]]:
        """Give out the attempts above their limit. Call this at each tick.

        With None, the attempt must be warned, perhaps again. With its size in bytes, it must be killed.
        """
        before, self._warned = self._warned, {}
        for watched in running:
            size = tree_bytes(watched.pid) if watched.pid and watched.limit else 0
            if size <= watched.limit:
                continue
            warned = self._warned[watched.token] = before.get(watched.token, now)
            late = size >= 2 * watched.limit or now - warned >= GRACE_S
            yield watched, size if late else None


def memory_message(size: int, limit: int) -> str:
    """Return the error message for the user."""
    return (
        f"the attempt has {size / (1 << 20):,.0f} MiB of memory, more than it may have: {limit} bytes "
        "(attempt.memory_bytes, or the slot's share of worker.memory_bytes)"
    )


def memory_share(worker_bytes: int, *, slots: int) -> int:
    """Return the limit of each slot in bytes, or 0 if the size of the machine's memory is not known."""
    if worker_bytes:
        return worker_bytes // slots
    return int(machine_bytes() * _SHARE) // max(slots, processors())  # Other workers may run on this machine.


def tree_bytes(pid: int) -> int:
    """Return the private memory of a process and its descendants, or 0 if it is gone or not known."""
    return private_bytes(pid) + sum(map(tree_bytes, recent_children(pid)))
