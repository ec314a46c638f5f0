"""The messages of ballot leader election and of the prepare phase. `term` is the sender's promised ballot."""

from jobrunner.consensus.core.messages import Append, ConsensusMessage, Count, Member, SnapshotChunk


class LogReport(ConsensusMessage, frozen=True):
    """A message that states where the sender's log ends. `last_term` is the ballot of its last entry."""

    last_index: Count
    last_term: Count

    @property
    def end(self) -> tuple[int, int]:
        """A sort key that is greater for a more up-to-date log."""
        return self.last_term, self.last_index


class BallotRequest(LogReport, frozen=True, tag=21):
    """The heartbeat of a member that is looking for a leader. It does not change anyone's ballot."""


class BallotReply(LogReport, frozen=True, tag=22):
    """The response to a BallotRequest. It proves that the link works both ways, and that the sender can promise."""

    available: bool  # The sender neither has a leader nor expects one.
    # Enough members for an election quorum have recently told the sender that they have no leader either.
    quorum_connected: bool  # Stays true during the prepare phase, because a slow disk delays the sender's Prepare.
    voters: tuple[Member, ...]  # According to the sender's log.
    election_quorum: Count


class Prepare(LogReport, frozen=True, tag=23):
    """A request to reject all ballots below `term`."""


class Promise(LogReport, frozen=True, tag=24):
    """A durable promise. The sender's log cannot change until it hears of a leader or a higher ballot."""

    decided: Count  # The sender's commit index.


class SuffixRequest(ConsensusMessage, frozen=True, tag=25):
    """A request for the next piece of the log of a member that has promised. The fields say where to continue."""

    after_index: Count
    after_term: Count
    snapshot_index: Count
    offset: Count  # The bytes already received of the snapshot at `snapshot_index`.


class Suffix(ConsensusMessage, frozen=True, tag=26):
    """The response to SuffixRequest."""

    piece: Append | SnapshotChunk

    @property
    def append(self) -> Append | None:
        return self.piece.append


ElectionMessage = BallotRequest | BallotReply | Prepare | Promise | SuffixRequest | Suffix
