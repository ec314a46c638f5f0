"""Per-follower replication progress.

In PROBE, the leader searches for the last matching entry, one message at a time. In REPLICATE, it pipelines appends:
`next` advances on send, up to a limit on in-flight messages. `match` never decreases.

Source: etcd-io/raft, tracker/.
"""

from collections import deque
from enum import StrEnum

import msgspec

from jobrunner.consensus.core.snapshot import SnapshotReader

_NEVER_MS = -(1 << 30)  # A time long before the engine started.


class ProgressState(StrEnum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"  # The follower's next entry has been compacted.


class Progress(msgspec.Struct):
    """The replication state of one follower. `match` is always less than `next`."""

    next: int
    match: int = 0
    state: ProgressState = ProgressState.PROBE
    snapshot: SnapshotReader | None = None  # In SNAPSHOT: the snapshot being sent.
    offset: int = 0  # In SNAPSHOT: the next byte to send.
    paused: bool = False  # In PROBE and SNAPSHOT: wait for a response before sending more.
    # In REPLICATE: (last index, bytes) of each in-flight message.
    inflight: deque[tuple[int, int]] = msgspec.field(default_factory=deque)
    inflight_bytes: int = 0
    # True if the in-flight messages use the connection for large messages, which may overtake or trail the other one.
    bulk: bool = False
    advanced_ms: int = 0  # Time of the last acknowledgement, or of the first send after an idle period.
    loss_checked_ms: int = _NEVER_MS  # Time of the last probe for lost messages.
    heartbeat_round: int = 0  # The highest heartbeat round acknowledged.
    heard_ms: int = _NEVER_MS  # Time of the last response of any kind.
    catch_up_index: int = 0  # The leader's last index when this catch-up round began. Reaching it ends the round.
    catch_up_begun_ms: int = 0  # Start time of the current round.
    catch_up_ms: int | None = None  # Duration of the previous round.

    def may_send(self, inflight_max: int, inflight_bytes_max: int) -> bool:
        """Return whether flow control allows another message, regardless of its size."""
        if self.state is not ProgressState.REPLICATE:
            return not self.paused
        return len(self.inflight) < inflight_max and self.inflight_bytes < inflight_bytes_max

    def is_caught_up(self, last_index: int, now_ms: int, *, within_ms: int) -> bool:
        """Return whether the follower has the whole log, or completes catch-up rounds within `within_ms`."""
        if self.state is not ProgressState.REPLICATE or now_ms - self.heard_ms >= within_ms:
            return False
        rounds_are_short = (
            self.catch_up_ms is not None
            and self.catch_up_ms < within_ms
            and now_ms - self.catch_up_begun_ms < within_ms
        )
        return rounds_are_short or self.match >= last_index

    def sent(self, last_index: int, *, bytes: int, bulk: bool, now_ms: int) -> None:
        """Record a sent message with entries up to `last_index`. In PROBE it may be empty."""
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
        """Record an acknowledgement of `index`. `last_index` is the leader's. Delayed messages never undo progress."""
        if index >= self.catch_up_index:
            if self.catch_up_index:
                self.catch_up_ms = now_ms - self.catch_up_begun_ms
            else:
                self.catch_up_ms = None
            self.catch_up_index = last_index
            self.catch_up_begun_ms = now_ms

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
        """Handle a rejected append after `prev_index` by retrying from `next_guess`.

        A delayed rejection must not lower `next` below what the follower has since acknowledged (openraft#1500).
        """
        if self.state is ProgressState.REPLICATE:
            if prev_index > self.match:
                self.probe()
        elif self.state is ProgressState.PROBE and prev_index == self.next - 1:
            self.next = max(min(prev_index, next_guess), self.match + 1)
            self.paused = False

    def send_snapshot(self, snapshot: SnapshotReader, now_ms: int) -> None:
        self.state = ProgressState.SNAPSHOT
        self.snapshot = snapshot
        self.offset = 0
        self.paused = False
        self.advanced_ms = now_ms
        self._forget_inflight()

    def resume_snapshot(self, index: int, offset: int, now_ms: int) -> None:
        """Resume the snapshot transfer at `offset`. Replies about another snapshot are ignored."""
        if self.snapshot is not None and self.snapshot.index == index and offset < self.snapshot.size:
            self.offset = offset
            self.paused = False
            self.advanced_ms = now_ms

    def probe(self, *, paused: bool = False) -> None:
        """Fall back to probing, because in-flight messages may be lost. A probe in progress continues."""
        if self.state is ProgressState.REPLICATE:
            self.state = ProgressState.PROBE
            self.next = self.match + 1
            self._forget_inflight()
        self.paused = paused

    def _forget_inflight(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0
