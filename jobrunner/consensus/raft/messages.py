"""The messages of Raft's elections. In a pre-vote, `term` refers to the next term without starting it."""

from jobrunner.consensus.core.messages import Append, ConsensusMessage, Count, SnapshotChunk


class PreVoteRequest(ConsensusMessage, frozen=True, tag=1):
    """A query whether the receiver would vote for the sender in `term`. It changes neither term nor vote.

    If the receiver's log is ahead, the reply carries the data after the sender's last entry. The sender already has
    `offset` bytes of the snapshot at `snapshot_index`.
    """

    last_index: Count
    last_term: Count
    snapshot_index: Count = 0
    offset: Count = 0


class PreVoteReply(ConsensusMessage, frozen=True, tag=2):
    """The response to a pre-vote. `term` is the requested term if granted, and otherwise the voter's own term.

    If the requester's log is behind, `term` is also the requested term, `missing` carries the data that it lacks, and
    the voter's log ends at (last_term, last_index). See `catch_up.py`.
    """

    granted: bool
    missing: Append | SnapshotChunk | None = None
    last_index: Count = 0
    last_term: Count = 0

    @property
    def append(self) -> Append | None:
        if not isinstance(self.missing, Append):
            return None
        return self.missing


class VoteRequest(ConsensusMessage, frozen=True, tag=3):
    """A request for a vote. `transfer` means that the leader asked for the election, so its followers may vote too."""

    last_index: Count
    last_term: Count
    transfer: bool = False


class VoteReply(ConsensusMessage, frozen=True, tag=4):
    granted: bool


ElectionMessage = PreVoteRequest | PreVoteReply | VoteRequest | VoteReply
