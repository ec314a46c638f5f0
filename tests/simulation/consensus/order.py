"""Per-member invariants: index ordering and monotonicity.

    compacted ≤ snapshot ≤ applied ≤ committed ≤ last

Within a process, the term, the vote within a term, and the commit and applied indexes never regress. Across restarts,
neither does the latest snapshot, nor any key of the state machine once the member has reapplied its log.
`history.History` checks that the term and vote survive restarts.

Source: openraft, tests-turmoil/src/invariants (state_ordering, monotonic, sm_monotonic).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from jobrunner.consensus.core.engine import Engine
from jobrunner.support.ids import MemberId


class Broken(AssertionError):
    """An invariant violation."""


@dataclass
class Order:
    """The high-water marks observed for one member."""

    member: MemberId
    term: int = 0
    vote: MemberId | None = None
    commit: int = 0  # Reset on restart, like `applied`.
    applied: int = 0
    snapshot: int = 0
    keys: dict[bytes, int] = field(default_factory=dict)  # The entry that last wrote each key.
    keys_index: int = 0  # The applied index that `keys` corresponds to.

    def started(self, engine: Engine) -> None:
        """Record a restart. Only the snapshot is checked here; `History` checks the rest of the disk."""
        self.term, self.vote, self.commit, self.applied = engine.term, engine.vote, 0, 0
        self.check(engine)

    def check(self, engine: Engine) -> None:
        """Check the invariants after an event."""
        if engine.term < self.term:
            raise Broken(f"{self.member} went back from term {self.term} to {engine.term}")
        if engine.term == self.term and self.vote is not None and engine.vote != self.vote:
            raise Broken(f"{self.member} had voted in term {self.term} for {self.vote}, and now for {engine.vote}")
        self.term, self.vote = engine.term, engine.vote
        self.applied = self._risen("applied", self.applied, engine.applied_index)
        self._risen("commit", self.commit, engine.commit_index)
        self.snapshot = self._risen("snapshot", self.snapshot, _snapshot_index(engine))
        self._check_indexes(engine)

    def _risen(self, what: str, before: int, now: int) -> int:
        if now < before:
            raise Broken(f"{self.member} went back from {what} {before} to {now}")
        return now

    def _check_indexes(self, engine: Engine) -> None:
        log = engine.log
        indexes = {
            "compacted": log.first_index - 1, "snapshot": _snapshot_index(engine), "applied": engine.applied_index,
            "committed": engine.commit_index, "last": log.last_index,
        }  # fmt: skip
        values = list(indexes.values())
        if sorted(values) != values:
            raise Broken(f"{self.member}: indexes out of order: {indexes}")

    def check_keys(self, index: int, keys: Mapping[bytes, int]) -> None:
        """Check that every known key still exists at `index`, written by the same entry or a later one."""
        if index < self.keys_index:
            return
        for key, written in self.keys.items():
            if keys.get(key, 0) < written:
                now = keys.get(key, "gone")
                raise Broken(f"{self.member}: key {key!r}, written by entry {written}, is {now} after entry {index}")
        self.keys, self.keys_index = dict(keys), index


def _snapshot_index(engine: Engine) -> int:
    return engine.snapshot.index if engine.snapshot is not None else 0
