"""The interface between a member and its host process: state machine, transport, status and settings."""

from enum import StrEnum
from typing import Protocol

import msgspec

from jobrunner.consensus.core.messages import Member
from jobrunner.support.ids import Epoch, MemberId
from jobrunner.support.system.clock import DurationCounts


class StateMachine(Protocol):
    """The replicated state machine. If `apply` returns an exception, the proposer gets it. Raising is fatal."""

    def apply(self, index: int, epoch: int, data: bytes) -> object:
        """Apply a committed proposal. Every member applies the same proposals in the same order.

        After a restart, a member reapplies everything after its latest snapshot.
        """
        ...

    def snapshot(self) -> bytes | bytearray:
        """Serialize the state as of the last applied entry. Later state changes must not affect the result.

        The next call may reuse the returned buffer, because the driver saves each snapshot before it requests another.
        """
        ...

    def restore(self, data: bytes | bytearray) -> None:
        """Replace the state with a snapshot taken by any member. Raises CorruptData or LogTooNew."""
        ...

    def on_leading(self, epoch: int) -> None:
        """Handle becoming the leader of `epoch`. All entries from earlier epochs have been applied."""
        ...

    def on_following(self, epoch: int, leader: MemberId | None) -> None:
        """Handle a change of epoch or leader while not leading. `leader` is None if unknown."""
        ...


class Transport(Protocol):
    def send(self, to: MemberId, message: bytes, bulk: bool) -> None:
        """Send without blocking. On failure, drop the message and call the driver's `report_unreachable`."""
        ...


class RoleName(StrEnum):
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"  # Receives the log but does not vote. Also a removed or not yet added member.


class MemberList(msgspec.Struct, frozen=True):
    """The membership according to the local log.

    A configuration takes effect as soon as it is in the log, but may be rolled back until it is `committed`. `leaving`
    lists recently removed members that still need to learn of their removal; only the leader tracks them. A member that
    is absent from a committed configuration was removed permanently, and its process should exit.
    """

    index: int  # Log index of this configuration (0 for the initial one).
    committed: bool
    voters: tuple[Member, ...] = ()
    learners: tuple[Member, ...] = ()
    leaving: tuple[Member, ...] = ()

    @property
    def reachable(self) -> tuple[Member, ...]:
        """All members that this member may need to send to."""
        return (*self.voters, *self.learners, *self.leaving)


class FollowerStatus(msgspec.Struct, frozen=True):
    """The leader's view of a follower."""

    member: MemberId
    silent_ms: int | None  # Time since its last response, or None if there was none.
    caught_up: bool  # If true, a learner can be promoted.


class ConsensusStatus(msgspec.Struct, frozen=True):
    role: RoleName
    epoch: Epoch
    leader: MemberId | None
    commit_index: int
    applied_index: int
    last_index: int
    members: MemberList
    followers: tuple[FollowerStatus, ...] = ()  # Empty except on the leader.
    behind: int = 0  # Entries known to be committed but not yet applied locally.
    disk_hangs: bool = False  # A write has been in flight for longer than `sync_hang_ms`.


class ConsensusUsage(msgspec.Struct, frozen=True):
    """Metrics since process start, and the size of the log."""

    elections: int
    log_bytes: int
    sync_times: DurationCounts


class GroupRules(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings that all members must share and that never change. The host process interprets `protocol`."""

    protocol: str = "raft"
    commit_quorum: int = 0  # As in ConsensusSettings.


class ConsensusSettings(msgspec.Struct, frozen=True):
    heartbeat_ms: int = 50
    election_ms: int = 500  # Minimum election timeout. A protocol may wait up to twice this.
    append_bytes_max: int = 65_536  # Larger messages use a separate "bulk" connection.
    bulk_bytes_max: int = 786_432  # Also the size limit for a proposal. It must fit in a frame of the transport.
    inflight_max: int = 64  # Unacknowledged append messages per follower.
    inflight_bytes_max: int = 4_194_304
    proposals_bytes_max: int = 67_108_864  # Uncommitted bytes before proposals are refused.
    segment_bytes_max: int = 16_777_216
    cache_bytes_max: int = 33_554_432  # Recent entries in memory. Older ones are read from disk.
    sync_hang_ms: int = 5_000  # A member whose write takes this long stops leading and campaigning.
    snapshot_bytes: int = 4_194_304  # Take a snapshot after applying this many bytes of entries.
    snapshot_entries: int = 100_000  # Also take a snapshot after this many entries.
    snapshot_chunk_bytes: int = 262_144
    trailing_entries: int = 10_000  # Kept after a snapshot, so that a slow follower can catch up from the log.
    # Voters that must store an entry, or 0 for a majority. Safety requires that all members always use the same value.
    commit_quorum: int = 0
    preferred_leaders: tuple[int, ...] = ()  # Master ids, most preferred first.
