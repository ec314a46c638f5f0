"""The interface between a Raft member and its process: state machine, transport, and status."""

from enum import StrEnum
from typing import Protocol

import msgspec

from jobrunner.clock import DurationCounts
from jobrunner.ids import Epoch, MemberId
from jobrunner.raft.core.messages import Member


class Machine(Protocol):
    """The replicated state machine. If `apply` returns an exception, the proposer gets it. Raising one is fatal."""

    def apply(self, index: int, epoch: int, data: bytes) -> object:
        """Apply a committed proposal. Every member applies all of them in the same order.

        After a restart, a member applies everything after its newest snapshot again.
        """
        ...

    def snapshot(self) -> bytes | bytearray:
        """Return the state after the last applied entry. Later changes of the state must not change these bytes."""
        ...

    def restore(self, data: bytes | bytearray) -> None:
        """Replace the state by the result of `snapshot`, here or on another member. Raises CorruptData, LogTooNew."""
        ...

    def leading(self, epoch: int) -> None:
        """This member leads `epoch` and has applied everything that was committed before it."""
        ...

    def following(self, epoch: int, leader: MemberId | None) -> None:
        """The epoch or its leader changed, and this member does not lead. None: the leader is not known."""
        ...


class Transport(Protocol):
    def send(self, to: MemberId, message: bytes, bulk: bool) -> None:
        """Send without blocking. Drop what cannot be sent, and call the driver's `report_unreachable`."""
        ...


class RoleName(StrEnum):
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"  # Gets the log but does not vote. Also a member that was removed, or is not added yet.


class Members(msgspec.Struct, frozen=True):
    """The group according to this member's log.

    A new group counts as soon as it is in the log. Until it is `committed`, it may still be withdrawn. `leaving` are
    members that were removed a moment ago and must still hear of it; only the leader knows them. A member that a
    committed group does not name at all was removed for ever: its process should end.
    """

    index: int  # The log entry that made this group; `expected` of a change refers to it. 0: the first group.
    committed: bool
    voters: tuple[Member, ...] = ()
    learners: tuple[Member, ...] = ()
    leaving: tuple[Member, ...] = ()

    @property
    def reachable(self) -> tuple[Member, ...]:
        """All members that this one may have to send to."""
        return (*self.voters, *self.learners, *self.leaving)

    def find(self, member: MemberId) -> Member | None:
        return next((one for one in self.reachable if one.id == member), None)


class FollowerStatus(msgspec.Struct, frozen=True):
    """A follower's state as the leader knows it."""

    member: MemberId
    match: int  # The follower has the log up to here, durably.
    state: str  # probe, replicate or snapshot.
    answered_ms: int | None  # Time since its last answer. None: no answer yet.
    caught_up: bool  # If true, a learner can be promoted.


class RaftStatus(msgspec.Struct, frozen=True):
    role: RoleName
    epoch: Epoch
    leader: MemberId | None
    commit_index: int
    applied_index: int
    last_index: int
    members: Members
    followers: tuple[FollowerStatus, ...] = ()  # Only the leader knows them.
    behind: int = 0  # Committed entries that this member has not applied yet, as far as it knows.
    disk_hangs: bool = False  # A write has taken longer than `sync_hang_ms`, and is not done.


class RaftUsage(msgspec.Struct, frozen=True):
    """What this member has done since it started, and the size of its log."""

    elections: int
    log_bytes: int
    sync_times: DurationCounts


# --- settings: a class of its own, so that Raft does not depend on the configuration ---------------------------------


class RaftSettings(msgspec.Struct, frozen=True):
    heartbeat_ms: int = 50
    election_ms: int = 500  # Shortest silence before an election. The longest is twice this.
    append_bytes_max: int = 65_536  # Larger messages go over the bulk connection.
    bulk_bytes_max: int = 786_432  # Also the largest proposal.
    inflight_max: int = 64
    inflight_bytes_max: int = 4_194_304
    proposals_bytes_max: int = 67_108_864
    segment_bytes_max: int = 16_777_216
    cache_bytes_max: int = 33_554_432
    queue_bytes_max: int = 8_388_608  # For the transport. Raft itself does not queue messages.
    sync_hang_ms: int = 5_000
    # A snapshot is due when this many bytes of entries were applied since the last one,
    snapshot_bytes: int = 4_194_304
    snapshot_entries: int = 100_000  # or this many entries.
    snapshot_piece_bytes: int = 262_144
    # Entries that stay in the log after a snapshot, so that a slow follower needs no snapshot.
    trailing_entries: int = 10_000
