"""Raft messages and log entries.

A message is a msgpack array that starts with its class tag. Unknown tags, missing fields and extra fields are rejected.
The connection identifies the sender, so messages do not. `term` is the sender's term, except in a pre-vote, which
refers to the next term without starting it.
"""

from enum import IntEnum
from typing import Annotated

import msgspec

from jobrunner.errors import CorruptData, Refused
from jobrunner.ids import MemberId

Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)]

ENTRY_OVERHEAD_BYTES = 32  # Added to the size of each entry, so that empty entries count too.


class EntryKind(IntEnum):
    CONFIG = 1  # The members, as a `Configuration`. The first entry of every log.
    NOOP = 2  # A new leader's first entry. Committing it commits all earlier entries.
    DATA = 3  # A proposal.


class Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    index: Count
    term: Count
    kind: EntryKind
    data: bytes = b""

    @property
    def size(self) -> int:
        return len(self.data) + ENTRY_OVERHEAD_BYTES

    def __str__(self) -> str:
        shown = ""
        if self.kind == EntryKind.DATA:
            shown = " " + (repr(self.data)[1:] if len(self.data) <= 24 else f"{len(self.data)} bytes")
        elif self.kind == EntryKind.CONFIG:
            shown = f" {decode_configuration(self)}"
        return f"{self.term}/{self.index} {self.kind.name}{shown}"


class Member(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A member: the UUID of its directory, its master id (`master_id`, a small user-facing number), and its address."""

    id: MemberId
    master_id: Count
    address: str


class Configuration(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The payload of a CONFIG entry. Learners receive the log but do not vote."""

    voters: tuple[Member, ...]
    learners: tuple[Member, ...] = ()

    def __str__(self) -> str:
        voters = " ".join(member.id for member in self.voters)
        return voters + "".join(f" +{member.id}" for member in self.learners)


class PreVoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """A query whether the receiver would vote for the sender in `term`. It changes neither term nor vote.

    If the receiver's log is ahead, the reply carries the data after the sender's last entry. The sender already has
    `offset` bytes of the snapshot at `snapshot_index`.
    """

    term: Count
    last_index: Count
    last_term: Count
    snapshot_index: Count = 0
    offset: Count = 0

    def __str__(self) -> str:
        return f"PreVoteRequest term={self.term} last={self.last_term}/{self.last_index}"


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=3, forbid_unknown_fields=True):
    """A request for a vote. `transfer` marks an election requested by the leader, which bypasses leader stickiness."""

    term: Count
    last_index: Count
    last_term: Count
    transfer: bool = False

    def __str__(self) -> str:
        shown = " transfer" if self.transfer else ""
        return f"VoteRequest term={self.term} last={self.last_term}/{self.last_index}{shown}"


class VoteReply(msgspec.Struct, frozen=True, array_like=True, tag=4, forbid_unknown_fields=True):
    term: Count
    granted: bool

    def __str__(self) -> str:
        return f"VoteReply term={self.term} {'granted' if self.granted else 'refused'}"


class Append(msgspec.Struct, frozen=True, array_like=True, tag=5, forbid_unknown_fields=True):
    """Entries that follow (prev_index, prev_term) in the leader's log. An empty append only checks log matching."""

    term: Count
    prev_index: Count
    prev_term: Count
    commit: Count
    entries: tuple[Entry, ...]

    def __str__(self) -> str:
        entries = ", ".join(str(entry) for entry in self.entries)
        return f"Append term={self.term} prev={self.prev_term}/{self.prev_index} commit={self.commit} [{entries}]"


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag=6, forbid_unknown_fields=True):
    """The follower's response to Append.

    If accepted, the logs match up to `index` and the follower's copy is durable. If rejected, `index` is the
    `prev_index` that did not match, and the follower's entries after (`hint_index`, `hint_term`) cannot match either.
    """

    term: Count
    index: Count
    rejected: bool = False
    hint_index: Count = 0
    hint_term: Count = 0

    def __str__(self) -> str:
        if self.rejected:
            return f"AppendReply term={self.term} rejected={self.index} hint={self.hint_term}/{self.hint_index}"
        return f"AppendReply term={self.term} match={self.index}"


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, tag=7, forbid_unknown_fields=True):
    """A heartbeat from the leader.

    `commit` never exceeds what the follower has acknowledged, because its later entries may conflict. `round` numbers
    the heartbeats for linearizable reads and is echoed in the reply.
    """

    term: Count
    commit: Count
    round: Count = 0

    def __str__(self) -> str:
        return f"Heartbeat term={self.term} commit={self.commit}" + (f" round={self.round}" if self.round else "")


class HeartbeatReply(msgspec.Struct, frozen=True, array_like=True, tag=8, forbid_unknown_fields=True):
    """The response to a heartbeat, or to any message from a stale leader, which the higher term makes step down."""

    term: Count
    round: Count = 0

    def __str__(self) -> str:
        return f"HeartbeatReply term={self.term}" + (f" round={self.round}" if self.round else "")


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=9, forbid_unknown_fields=True):
    """A leadership transfer: the receiver has the whole log and must start an election immediately."""

    term: Count

    def __str__(self) -> str:
        return f"TimeoutNow term={self.term}"


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=10, forbid_unknown_fields=True):
    """A chunk of the leader's snapshot, for a follower whose next entry has been compacted."""

    term: Count
    index: Count
    snapshot_term: Count
    offset: Count
    size: Count  # Size of the whole snapshot.
    crc: Count  # Checksum of `data`.
    data: bytes

    def __str__(self) -> str:
        end = self.offset + len(self.data)
        return f"SnapshotChunk term={self.term} {self.snapshot_term}/{self.index} {self.offset}-{end} of {self.size}"


class PreVoteReply(msgspec.Struct, frozen=True, array_like=True, tag=2, forbid_unknown_fields=True):
    """The response to a pre-vote. `term` is the requested term if granted, and otherwise the voter's own term.

    If the requester's log is behind, `term` is also the requested term, `missing` carries the data that it lacks, and
    the voter's log ends at (last_term, last_index). See `catch_up.py`.
    """

    term: Count
    granted: bool
    missing: Append | SnapshotChunk | None = None
    last_index: Count = 0
    last_term: Count = 0

    def __str__(self) -> str:
        missing = f": lacks {self.missing}" if self.missing is not None else ""
        return f"PreVoteReply term={self.term} {'granted' if self.granted else 'refused'}{missing}"


class Resignation(msgspec.Struct, frozen=True, array_like=True, tag=12, forbid_unknown_fields=True):
    """An announcement that the leader of this term has stepped down, so an election may start immediately."""

    term: Count

    def __str__(self) -> str:
        return f"Resignation term={self.term}"


class SnapshotReply(msgspec.Struct, frozen=True, array_like=True, tag=11, forbid_unknown_fields=True):
    """A request for the snapshot bytes from `offset` on. An AppendReply acknowledges the complete, durable snapshot."""

    term: Count
    index: Count
    offset: Count

    def __str__(self) -> str:
        return f"SnapshotReply term={self.term} index={self.index} from={self.offset}"


Message = (
    PreVoteRequest | PreVoteReply | VoteRequest | VoteReply | Append | AppendReply | Heartbeat | HeartbeatReply
    | TimeoutNow | SnapshotChunk | SnapshotReply | Resignation
)  # fmt: skip

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)
_configuration_decoder = msgspec.msgpack.Decoder(Configuration)


def encode_message(message: Message) -> bytes:
    return _encoder.encode(message)


def decode_message(data: bytes) -> Message:
    """Decode a message. Raises Refused if it is malformed or violates the protocol."""
    try:
        message = _decoder.decode(data)
    except msgspec.MsgspecError as error:
        raise Refused(f"not a Raft message: {error}") from None
    append = message.missing if isinstance(message, PreVoteReply) else message
    if isinstance(append, Append):
        index, term = append.prev_index, append.prev_term
        for entry in append.entries:
            if entry.index != index + 1 or not term <= entry.term <= append.term:
                raise Refused(f"not a Raft message: entry {entry} cannot follow {term}/{index}")
            index, term = entry.index, entry.term
    return message


def config_entry(index: int, term: int, configuration: Configuration) -> Entry:
    """Build a CONFIG entry. Its encoding does not depend on the order of the members."""

    def ordered(members: tuple[Member, ...]) -> tuple[Member, ...]:
        return tuple(sorted(members, key=lambda member: (member.master_id, member.id)))

    data = Configuration(ordered(configuration.voters), ordered(configuration.learners))
    return Entry(index, term, EntryKind.CONFIG, _encoder.encode(data))


def first_entry(members: tuple[Member, ...]) -> Entry:
    """Build the first entry of a new group's log."""
    return config_entry(1, 1, Configuration(members))


def decode_configuration(entry: Entry) -> Configuration:
    """Decode a CONFIG entry. Raises CorruptData."""
    assert entry.kind == EntryKind.CONFIG, entry
    try:
        return _configuration_decoder.decode(entry.data)
    except msgspec.MsgspecError as error:
        raise CorruptData(f"the members in log entry {entry.index} cannot be read: {error}") from None
