"""Knows which workers may get attempts, and finds the least loaded one.

Short attempts are assigned ahead: they wait at a worker, so that its slots need not wait for the masters. `depth` is
how many of them may wait for each slot. With depth 0, an attempt is only assigned to a free slot.
"""

from collections.abc import Callable, Iterable, Set
from heapq import heapify, heappop, heappush, heapreplace

import msgspec

from jobrunner.ids import JobId, SessionId, StageName

AHEAD_MAX = 8_192  # Attempts that wait at one worker. Its heartbeats list all of them, and must fit a frame.


def ahead_at(slots: int, depth: int) -> int:
    """Return how many attempts may wait at a worker, with `depth` for each slot."""
    return min(slots * depth, AHEAD_MAX)


def refill_at(slots: int, depth: int) -> int:
    """Return how many attempts a worker has at most when it gets more.

    Then half of those that waited have begun. So one entry of the log can assign many.
    """
    return slots - 1 + ahead_at(slots, depth) // 2


def workers_to_avoid(
    failed: set[SessionId], *, among: Iterable[SessionId], barred: Set[SessionId] = frozenset()
) -> set[SessionId]:
    """Return where a task must not run: at `barred` workers, and where it has `failed` unless no other one is left."""
    has_other = bool(failed) and any(id not in failed and id not in barred for id in among)
    return failed | barred if has_other else set(barred)


class HeldWorker(msgspec.Struct, frozen=True):
    """The task that a worker is held for: it gets nothing else until this task fits."""

    job: JobId
    stage: StageName
    partition: int


class WorkerRoom:
    """Workers that may get attempts, and how many slots their attempts need. Commit tasks need none.

    A placement counts at once. What the state says replaces this when it has changed.
    """

    def __init__(self) -> None:
        self.slots_of: dict[SessionId, int] = {}
        self.slots = 0  # Of all these workers.
        self.free: dict[SessionId, int] = {}  # Attempts of workers with a free slot.
        self.full: dict[SessionId, int] = {}  # Attempts of the others.
        self.held: dict[SessionId, HeldWorker] = {}  # Workers that wait until a task fits that needs several slots.

    def update(self, id: SessionId, slots: int, attempts: int) -> None:
        if id not in self.slots_of:
            self.slots_of[id] = slots
            self.slots += slots
        if attempts < slots:
            self.free[id] = attempts
            self.full.pop(id, None)
        else:
            self.full[id] = attempts
            self.free.pop(id, None)

    def remove(self, id: SessionId) -> None:
        """Remove a worker that has ended, or that drains."""
        self.slots -= self.slots_of.pop(id, 0)
        self.free.pop(id, None)
        self.full.pop(id, None)
        self.held.pop(id, None)

    def free_slots(self) -> dict[SessionId, int]:
        """Return the number of free slots of each worker that has some and is not held."""
        return {id: self.slots_of[id] - used for id, used in self.free.items() if id not in self.held}

    def is_held_for(self, job: JobId) -> bool:
        return any(task.job == job for task in self.held.values())

    def attempts(self, id: SessionId) -> int:
        used = self.free.get(id)
        return self.full[id] if used is None else used


class LeastLoaded:
    """Gives out places for attempts: for each one, the least loaded worker with room for it.

    Several of these, with other depths, may look at one WorkerRoom.
    """

    def __init__(self, room: WorkerRoom, depth: int, runs_short: Callable[[SessionId], bool]) -> None:
        """Attempts wait only at workers for which `runs_short` is true: elsewhere no slot may be free for hours."""
        self._room, self._depth, self._runs_short = room, depth, runs_short
        self.fills = False  # When no slot is free, one worker gets all that may wait there before the next gets any.
        slots_of = room.slots_of
        self._heap = [(used - slots_of[id], id) for id, used in room.free.items()]
        if depth:
            self._heap += [
                (used - slots, id) for id, used in room.full.items() if used <= refill_at(slots := slots_of[id], depth)
            ]
        if room.held:
            self._heap = [entry for entry in self._heap if entry[1] not in room.held]
        heapify(self._heap)

    def __bool__(self) -> bool:
        """Return whether there may be room."""
        return bool(self._heap)

    def count(self) -> int:
        """Return how many attempts there is room for, at most."""
        return sum(ahead_at(self._room.slots_of[id], self._depth) - over for over, id in self._heap)

    def take(
        self, refuses: Callable[[SessionId], bool] | None = None, *, first: SessionId | None = None
    ) -> SessionId | None:
        """Return the worker for one more attempt, or None. `refuses` tells at which workers it must not run.

        If `first` has a free slot, it comes before all others.
        """
        heap, room, passed = self._heap, self._room, []
        if first in room.free and first not in room.held and not (refuses is not None and refuses(first)):
            room.update(first, room.slots_of[first], room.free[first] + 1)  # `heap` is corrected when it is looked at.
            return first
        chosen = None
        while heap and chosen is None:
            over, id = heap[0]
            if id in room.held:
                heappop(heap)
                continue
            slots, used = room.slots_of[id], room.attempts(id)
            most = ahead_at(slots, self._depth)
            if used - slots != over:  # It got an attempt from another one of these.
                if used - slots < most:
                    heapreplace(heap, (used - slots, id))
                else:
                    heappop(heap)
            elif over >= 0 and not self._runs_short(id):
                heappop(heap)
            elif refuses is not None and refuses(id):
                passed.append(heappop(heap))
            else:
                chosen = id
                room.update(id, slots, used + 1)
                if over + 1 >= most:
                    heappop(heap)
                elif self.fills and over >= 0:
                    heap[0] = over + 1, id  # It stays on top until it is popped.
                else:
                    heapreplace(heap, (over + 1, id))
        for entry in passed:
            heappush(heap, entry)
        return chosen
