"""Output of the engine: messages to send, one record to save, messages to send after the save, confirmed reads."""

import msgspec

from jobrunner.ids import MemberId
from jobrunner.raft.core.messages import Entry, Message
from jobrunner.raft.core.roles import ReadReady
from jobrunner.raft.core.snapshot import Snapshot


class ProposalId(msgspec.Struct, frozen=True):
    """Names a proposal. It is carried out if the entry committed at `index` has this `term`, and never otherwise."""

    term: int
    index: int


class Send(msgspec.Struct, frozen=True):
    to: MemberId
    message: Message
    bulk: bool = False


class HardState(msgspec.Struct, frozen=True):
    """Everything that a member must remember besides its entries. `vote` belongs to `term`."""

    term: int
    vote: MemberId | None
    commit: int  # Not needed for safety: it makes a restart faster.


class Save(msgspec.Struct, frozen=True):
    """A record that becomes durable as a whole. `entries` replace all stored entries from the first one's index on."""

    state: HardState
    entries: tuple[Entry, ...]
    snapshot: Snapshot | None = None  # From the leader. It replaces the whole log, then the state. `entries` is empty.


class Ready(msgspec.Struct, frozen=True):
    send_now: tuple[Send, ...] = ()
    save: Save | None = None
    after_persist: tuple[Send, ...] = ()
    reads: tuple[ReadReady, ...] = ()
