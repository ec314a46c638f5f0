"""The in-memory log: the terms of all entries and a cache of recent entries. Older entries are read from the store.

    first ........ cached_first ........ durable ........ unsaved_first ........ last
    └ read from the store ┘└──────── in memory ─────────────────────────────────────┘
                                          └ being written ┘└ for the next write ┘

At most one write is in flight. If `truncate` removes an entry that is being written, it also lowers the index that this
write covers. Otherwise the completed write would make the replacement entry appear durable.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Sequence
from operator import itemgetter

from jobrunner.consensus.core.membership import Memberships
from jobrunner.consensus.core.messages import Entry, EntryKind

ReadOlder = Callable[[int, int, int], list[Entry]]  # (first, last, bytes_max) -> at least one entry, from `first` on.
_first_of_run = itemgetter(0)


class Log:
    """Entries `first_index` to `last_index`. Index 0 with term 0 is the position before the first entry."""

    def __init__(self, *, read_older: ReadOlder, cache_bytes_max: int) -> None:
        self._read_older = read_older
        self._cache_bytes_max = cache_bytes_max
        self._runs: list[tuple[int, int]] = []  # (first index, term) of each run of entries of the same term.
        self._sizes = array("I")  # Size of each entry in bytes, from `first_index` on.
        self._cached: list[Entry] = []
        self._cached_first = 1
        self._cached_bytes = 0
        self.first_index = 1
        self.last_index = 0
        # Term of the entry before `first_index`, if known. A snapshot covers that entry.
        self._term_before_first: int | None = 0
        self.memberships = Memberships()  # The configurations in this log.
        self.durable_index = 0  # The last entry that this member has written and synced.
        self._unsaved_first = 1
        self._saving_last = 0

    @property
    def last_term(self) -> int:
        if self._runs:
            return self._runs[-1][1]
        return self._term_before_first or 0

    def term_at(self, index: int) -> int | None:
        """Return the term at `index`, which may be just before the first entry, or None if it is unknown."""
        if index == self.first_index - 1:
            return self._term_before_first
        if not self.first_index <= index <= self.last_index:
            return None
        if index >= self._runs[-1][0]:
            return self._runs[-1][1]
        return self._runs[bisect_right(self._runs, index, key=_first_of_run) - 1][1]

    def matches(self, index: int, term: int) -> bool:
        return self.term_at(index) == term

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a log with this last entry is at least as up to date as this log (Raft thesis, 3.6.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def is_behind(self, last_index: int, last_term: int) -> bool:
        """Return whether a log with this last entry is strictly more up to date than this log."""
        return (last_term, last_index) > (self.last_term, self.last_index)

    def conflict_hint(self, index: int, term: int) -> tuple[int, int]:
        """Return (index, term) of the last entry up to `index` with a term of at most `term`, or (0, 0).

        Leader and follower both use it, so each round of the search skips a whole term (etcd-io/raft,
        findConflictByTerm).
        """
        index = min(index, self.last_index)
        position = bisect_right(self._runs, index, key=_first_of_run) - 1
        while position >= 0 and index >= self.first_index:
            first, run_term = self._runs[position]
            if run_term <= term:
                return index, run_term
            index = first - 1
            position -= 1
        before_first = self.first_index - 1
        if index >= before_first > 0 and self._term_before_first is not None and self._term_before_first <= term:
            return before_first, self._term_before_first
        return 0, 0

    def append(self, entry: Entry) -> None:
        assert entry.index == self.last_index + 1, (entry, self.last_index)
        assert entry.term >= self.last_term, (entry, self.last_term)
        if not self._runs or entry.term != self.last_term:
            self._runs.append((entry.index, entry.term))
        self._sizes.append(entry.size)
        self._cached.append(entry)
        self._cached_bytes += entry.size
        self.last_index = entry.index
        if entry.kind is EntryKind.CONFIG:
            self.memberships.add(entry)

    def splice(self, entries: Sequence[Entry], *, committed: int) -> None:
        """Append `entries`, which must follow an existing entry, truncating only on conflict.

        A delayed message that repeats known entries must not remove the entries after them (akka-raft#66).
        """
        for entry in entries:
            if entry.index <= self.last_index:
                if self.matches(entry.index, entry.term):
                    continue
                assert entry.index > committed, f"entry {entry} would replace a committed one ({committed})"
                self.truncate(entry.index)
            self.append(entry)

    def truncate(self, index: int) -> None:
        """Remove `index` and all entries after it."""
        assert self.first_index <= index <= self.last_index, (index, self.last_index)
        while self._runs and self._runs[-1][0] >= index:
            self._runs.pop()
        kept_count = max(index - self._cached_first, 0)
        self._cached_bytes -= sum(entry.size for entry in self._cached[kept_count:])
        del self._cached[kept_count:]
        self._cached_first = min(self._cached_first, index)
        del self._sizes[index - self.first_index :]
        self.last_index = index - 1
        self.memberships.truncate(index)
        self.durable_index = min(self.durable_index, index - 1)
        self._unsaved_first = min(self._unsaved_first, index)
        self._saving_last = min(self._saving_last, index - 1)

    def slice(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return at least one entry from `first` to `last`, up to `bytes_max`. May stop at the cache boundary."""
        assert self.first_index <= first <= last <= self.last_index, (first, last, self.last_index)
        if first < self._cached_first:
            return self._read_older(first, min(last, self._cached_first - 1), bytes_max)
        entries: list[Entry] = []
        for position in range(first - self._cached_first, last - self._cached_first + 1):
            entry = self._cached[position]
            bytes_max -= entry.size
            if entries and bytes_max < 0:
                break
            entries.append(entry)
        return entries

    @property
    def has_unsaved(self) -> bool:
        return self._unsaved_first <= self.last_index

    def take_unsaved(self) -> tuple[Entry, ...]:
        """Return the entries for the next write. Call `mark_saved` once they are durable, before taking more."""
        entries = tuple(self._cached[self._unsaved_first - self._cached_first :])
        self._unsaved_first = self.last_index + 1
        self._saving_last = self.last_index
        return entries

    def mark_saved(self) -> None:
        """Mark the entries from the last `take_unsaved` as durable."""
        self.durable_index = max(self.durable_index, self._saving_last)

    def mark_loaded(self) -> None:
        """Mark all entries as durable after loading them from the store."""
        self._unsaved_first = self.last_index + 1
        self.durable_index = self._saving_last = self.last_index

    def index_before_tail(self, index: int, *, entries_max: int, bytes_max: int) -> int:
        """Return the index just before the longest sequence of entries that ends at `index` and fits both limits."""
        first = max(index - entries_max, self.first_index - 1)
        while index > first and self._sizes[index - self.first_index] <= bytes_max:
            bytes_max -= self._sizes[index - self.first_index]
            index -= 1
        return index

    def compact(self, index: int) -> None:
        """Remove all entries up to `index`. A durable snapshot must cover them."""
        if index < self.first_index:
            return
        assert index <= self.durable_index, (index, self.durable_index)
        self._term_before_first = self.term_at(index)
        self.memberships.compact(index)
        del self._sizes[: index + 1 - self.first_index]
        self.first_index = index + 1
        first_run = bisect_right(self._runs, self.first_index, key=_first_of_run) - 1
        del self._runs[: max(first_run, 0)]
        if self._runs and self.last_index == index:
            self._runs.clear()
        dropped_count = min(max(self.first_index - self._cached_first, 0), len(self._cached))
        self._cached_bytes -= sum(entry.size for entry in self._cached[:dropped_count])
        del self._cached[:dropped_count]
        self._cached_first = max(self._cached_first, self.first_index)

    def reset(self, index: int, term: int | None) -> None:
        """Clear the log and restart it after a snapshot at `index` with `term` (None if unknown).

        The caller sets the snapshot's configuration with `memberships.start_after_snapshot`.
        """
        self._runs.clear()
        del self._sizes[:]
        self._cached.clear()
        self._cached_bytes = 0
        self.memberships.truncate(0)
        self._term_before_first = term
        self.first_index = self._cached_first = self._unsaved_first = index + 1
        self.last_index = self.durable_index = self._saving_last = index

    def set_term_before_first(self, term: int) -> None:
        self._term_before_first = term

    def trim_cache(self, index: int) -> None:
        """Evict the oldest cached entries, up to `index`, if the cache is over its limit."""
        if self._cached_bytes <= self._cache_bytes_max:
            return
        index = min(index, self.durable_index)
        # Evict in batches, because each eviction shifts the whole list.
        goal_bytes = self._cache_bytes_max * 3 // 4
        dropped_count = 0
        for entry in self._cached:
            if entry.index > index or self._cached_bytes <= goal_bytes:
                break
            self._cached_bytes -= entry.size
            dropped_count += 1
        del self._cached[:dropped_count]
        self._cached_first += dropped_count
