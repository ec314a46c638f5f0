"""Log entries, and the messages that replicate them.

A message is a msgpack array that starts with its class tag. Unknown tags, missing fields and extra fields are rejected.
The connection identifies the sender, so messages do not. `term` is the sender's term.
"""

from enum import IntEnum
from typing import Annotated

import msgspec

from jobrunner.support.errors import CorruptData, RequestRefused
from jobrunner.support.ids import MemberId

Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)]

# Added to the size of each entry, so that size limits also bound empty entries.
ENTRY_OVERHEAD_BYTES = 32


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
        payload = ""
        if self.kind == EntryKind.DATA and len(self.data) <= 24:
            payload = f" {repr(self.data).removeprefix('b')}"
        elif self.kind == EntryKind.DATA:
            payload = f" {len(self.data)} bytes"
        elif self.kind == EntryKind.CONFIG:
            payload = f" {decode_configuration(self)}"
        return f"{self.term}/{self.index} {self.kind.name}{payload}"


class Member(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A member: the UUID of its data directory, its master id (a small user-facing number), and its address."""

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


class ConsensusMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A message between members. Each subclass has its own tag, which no other protocol uses."""

    term: Count

    @property
    def append(self) -> "Append | None":
        """The entries that this message carries, if any."""
        return None


class Append(ConsensusMessage, frozen=True, tag=5):
    """Entries that follow (prev_index, prev_term) in the leader's log. An empty append only checks log matching."""

    prev_index: Count
    prev_term: Count
    commit: Count  # May be beyond `entries`, which shows a follower how far behind it is.
    entries: tuple[Entry, ...]

    @property
    def append(self) -> "Append":
        return self


class AppendReply(ConsensusMessage, frozen=True, tag=6):
    """The follower's response to Append.

    If accepted, the logs match up to `index` and the follower's copy is durable. If rejected, `index` is the
    `prev_index` that did not match, and the follower's entries after (`hint_index`, `hint_term`) cannot match either.
    """

    index: Count
    rejected: bool = False
    hint_index: Count = 0
    hint_term: Count = 0


class Heartbeat(ConsensusMessage, frozen=True, tag=7):
    """A heartbeat from the leader.

    `commit` never exceeds what the follower has acknowledged, because its later entries may conflict. `round` numbers
    the heartbeats for linearizable reads and is echoed in the reply.
    """

    commit: Count
    round: Count = 0


class HeartbeatReply(ConsensusMessage, frozen=True, tag=8):
    """The response to a heartbeat. Also sent to a stale leader, which steps down on seeing the higher term."""

    round: Count = 0


class TimeoutNow(ConsensusMessage, frozen=True, tag=9):
    """A leadership transfer: the receiver is up to date and must start an election immediately."""


class SnapshotChunk(ConsensusMessage, frozen=True, tag=10):
    """A chunk of the leader's snapshot, for a follower whose next entry has been compacted."""

    index: Count
    snapshot_term: Count
    offset: Count
    size: Count  # Size of the whole snapshot.
    crc: Count  # Checksum of `data`.
    data: bytes


class Resignation(ConsensusMessage, frozen=True, tag=12):
    """An announcement that the leader of this term has stepped down, so an election may start immediately."""


class SnapshotReply(ConsensusMessage, frozen=True, tag=11):
    """A request for the snapshot bytes from `offset` on. An AppendReply acknowledges the complete, durable snapshot."""

    index: Count
    offset: Count


LeaderMessage = Append | Heartbeat | SnapshotChunk | TimeoutNow
FollowerMessage = AppendReply | HeartbeatReply | SnapshotReply
ReplicationMessage = Append | AppendReply | LeaderMessage | FollowerMessage | Resignation  # The most frequent first.

_encoder = msgspec.msgpack.Encoder()
_configuration_decoder = msgspec.msgpack.Decoder(Configuration)


def encode_message(message: ConsensusMessage) -> bytes:
    return _encoder.encode(message)


def decode_message(decoder: "msgspec.msgpack.Decoder[ConsensusMessage]", data: bytes) -> ConsensusMessage:
    """Decode a message with a protocol's `decoder`.

    Raises RequestRefused if it is malformed or violates the protocol.
    """
    try:
        message = decoder.decode(data)
    except msgspec.MsgspecError as error:
        raise RequestRefused(f"not a consensus message: {error}") from None
    if (append := message.append) is not None:
        index = append.prev_index
        term = append.prev_term
        for entry in append.entries:
            if entry.index != index + 1 or not term <= entry.term <= append.term:
                raise RequestRefused(f"not a consensus message: entry {entry} cannot follow {term}/{index}")
            index = entry.index
            term = entry.term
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
