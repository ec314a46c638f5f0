"""The leader's knowledge of each follower, and counting of majorities.

In PROBE, the leader searches for the last shared entry, one message at a time. In REPLICATE, it sends entries ahead of
the answers: `next` rises when a message is sent, up to a limit of unanswered messages. `match` never falls.

Source: etcd-io/raft, tracker/ and quorum/.
"""

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum

import msgspec

from jobrunner.ids import MemberId
from jobrunner.raft.core.snapshot import SnapshotReader


class ProgressState(StrEnum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"  # The log no longer has the follower's next entry.


class VoteResult(StrEnum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(voters: int) -> int:
    """Return how many of `voters` are a majority."""
    return voters // 2 + 1


def quorum_index(matches: Iterable[int]) -> int:
    """Return the highest index that a majority holds. `matches` has one number for each voter."""
    ordered = sorted(matches, reverse=True)
    return ordered[majority(len(ordered)) - 1]


def tally(votes: Mapping[MemberId, bool], voters: Collection[MemberId]) -> VoteResult:
    """Count a vote. Votes of members that are not in `voters` do not count."""
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    refused = sum(1 for voter in voters if votes.get(voter) is False)
    needed = majority(len(voters))
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.LOST if len(voters) - refused < needed else VoteResult.PENDING


class Progress(msgspec.Struct):
    """The state of one follower. `match` is always less than `next`."""

    next: int
    match: int = 0
    state: ProgressState = ProgressState.PROBE
    snapshot: SnapshotReader | None = None  # In SNAPSHOT: what is being sent,
    offset: int = 0  # and from which byte on.
    paused: bool = False  # In PROBE and SNAPSHOT: wait for an answer before sending more.
    # In REPLICATE: (last index, bytes) of each unanswered message.
    inflight: deque[tuple[int, int]] = msgspec.field(default_factory=deque)
    inflight_bytes: int = 0
    # The unanswered messages took the bulk connection. Two connections do not keep an order between them.
    bulk: bool = False
    advanced_ms: int = 0  # When an acknowledgement last came, or when nothing was unanswered.
    loss_checked_ms: int = -(1 << 30)  # When an empty append last checked for lost messages.
    heartbeat_round: int = 0  # The highest heartbeat round that the follower answered.
    heard_ms: int = -(1 << 30)  # When the last answer of any kind came.
    catch_up_index: int = 0  # A learner catches up in rounds. Each round ends where the log ended when the round began.
    catch_up_begun_ms: int = 0  # When this round began,
    catch_up_ms: int | None = None  # and how long the last one took.

    def may_send(self, inflight_max: int, inflight_bytes_max: int) -> bool:
        """Return whether another message may be sent now. Its size does not matter."""
        if self.state is not ProgressState.REPLICATE:
            return not self.paused
        return len(self.inflight) < inflight_max and self.inflight_bytes < inflight_bytes_max

    def is_caught_up(self, last_index: int, now_ms: int, *, within_ms: int) -> bool:
        """Return whether the follower has everything, or needs less than `within_ms` for each round."""
        if self.state is not ProgressState.REPLICATE or now_ms - self.heard_ms >= within_ms:
            return False
        quick = (
            self.catch_up_ms is not None
            and self.catch_up_ms < within_ms
            and now_ms - self.catch_up_begun_ms < within_ms
        )
        return quick or self.match >= last_index

    def sent(self, last_index: int, *, bytes: int, bulk: bool, now_ms: int) -> None:
        """A message with entries up to `last_index` was sent. In PROBE it may have no entries."""
        if not self.inflight:
            self.advanced_ms = now_ms
        self.bulk = bulk
        if self.state is ProgressState.PROBE:
            self.paused = True
            return
        assert last_index >= self.next, (last_index, self)
        self.next = last_index + 1
        self.inflight.append((last_index, bytes))
        self.inflight_bytes += bytes

    def acked(self, index: int, now_ms: int, *, last_index: int) -> None:
        """The follower has the log up to `index`, and the leader's ends at `last_index`. Late messages lower
        nothing."""
        if index >= self.catch_up_index:
            self.catch_up_ms = now_ms - self.catch_up_begun_ms if self.catch_up_index else None
            self.catch_up_index, self.catch_up_begun_ms = last_index, now_ms
        if index > self.match:
            self.match = index
            self.advanced_ms = now_ms
        elif self.state is ProgressState.REPLICATE or index < self.match:
            return
        if self.snapshot is not None and index < self.snapshot.index:
            return
        if self.state is not ProgressState.REPLICATE:
            self.snapshot = None
            self.state = ProgressState.REPLICATE
            self.paused = False
            self._forget_inflight()
            self.next = self.match + 1
        self.next = max(self.next, self.match + 1)
        while self.inflight and self.inflight[0][0] <= index:
            self.inflight_bytes -= self.inflight.popleft()[1]

    def rejected(self, prev_index: int, next_guess: int) -> None:
        """An append after `prev_index` did not match: try again from `next_guess`.

        A late rejection must not lower `next` below what the follower has acknowledged since (openraft#1500).
        """
        if self.state is ProgressState.REPLICATE:
            if prev_index > self.match:
                self.probe()
        elif self.state is ProgressState.PROBE and prev_index == self.next - 1:
            self.next = max(min(prev_index, next_guess), self.match + 1)
            self.paused = False

    def send_snapshot(self, snapshot: SnapshotReader, now_ms: int) -> None:
        """Begin to send `snapshot`."""
        self.state, self.snapshot, self.offset = ProgressState.SNAPSHOT, snapshot, 0
        self.paused, self.advanced_ms = False, now_ms
        self._forget_inflight()

    def resume_snapshot(self, index: int, offset: int, now_ms: int) -> None:
        """The follower asks for the snapshot from `offset` on. Answers about another snapshot are ignored."""
        if self.snapshot is not None and self.snapshot.index == index and offset < self.snapshot.size:
            self.offset, self.paused, self.advanced_ms = offset, False, now_ms

    def probe(self, *, paused: bool = False) -> None:
        """Search again for the last shared entry, because unanswered messages may be lost. A running search goes on."""
        if self.state is ProgressState.REPLICATE:
            self.state = ProgressState.PROBE
            self.next = self.match + 1
            self._forget_inflight()
        self.paused = paused

    def _forget_inflight(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0
