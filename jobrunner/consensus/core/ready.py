"""Output of the engine: messages to send, one record to save, messages to send after the save, confirmed reads."""

import msgspec

from jobrunner.consensus.core.messages import ConsensusMessage, Entry
from jobrunner.consensus.core.roles import ReadState
from jobrunner.consensus.core.snapshot import Snapshot
from jobrunner.support.ids import MemberId


class ProposalId(msgspec.Struct, frozen=True):
    """A proposal's identity. It is applied if and only if the entry committed at `index` has this `term`."""

    term: int
    index: int


class OutgoingMessage(msgspec.Struct, frozen=True):
    to: MemberId
    message: ConsensusMessage
    bulk: bool = False  # Use the separate connection for large messages.


class HardState(msgspec.Struct, frozen=True):
    """A member's persistent state besides its entries. `vote` applies to `term`."""

    term: int
    vote: MemberId | None
    commit: int  # Not needed for safety, but speeds up restarts.


class SaveRequest(msgspec.Struct, frozen=True):
    """An atomically written record. `entries` replace all stored entries from their first index on."""

    state: HardState
    entries: tuple[Entry, ...]
    snapshot: Snapshot | None = None  # Received snapshot. Replaces the log and the state; `entries` is empty.


class Ready(msgspec.Struct, frozen=True):
    send_now: tuple[OutgoingMessage, ...] = ()
    save: SaveRequest | None = None
    after_persist: tuple[OutgoingMessage, ...] = ()
    reads: tuple[ReadState, ...] = ()  # Linearizable reads for which a quorum has confirmed the leadership.
