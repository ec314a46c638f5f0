"""Messages about the workers as a whole, and about the group of masters.

All of them can be repeated. A change that was made before is not made again.
"""

from jobrunner.protocol.values import Message, Value


class GetSlots(Message, frozen=True):
    """Ask how many attempts can run at once. The answer is Slots."""


class Slots(Message, frozen=True):
    """Slots of all workers that are alive and do not drain."""

    count: int


class DrainWorker(Message, frozen=True):
    """Give this worker no new attempts (`on`), or give it some again. The answer is Draining.

    Raises Refused if no live worker has this number.
    """

    worker: int
    on: bool = True
    reason: str = ""


class Draining(Message, frozen=True):
    """The work that a draining worker still has to do."""

    draining: bool
    running: int
    needed: int  # Map outputs that a task may still read.

    @property
    def drained(self) -> bool:
        return self.draining and not self.running and not self.needed


class ForgetWorker(Message, frozen=True):
    """Stop listing the lost workers with this number. The answer is Ack. Raises Refused if only a live one has it."""

    worker: int


WorkerMessage = GetSlots | Slots | DrainWorker | Draining | ForgetWorker


# --- messages about the group of masters: who belongs to it, and its changes ------------------------------------------


class MasterMember(Value, frozen=True):
    """A master of the group. `member` is the uuid of its directory."""

    id: int
    member: str
    address: str
    votes: bool  # False: a learner, which gets the log and does not count for a majority yet.


class GetMasters(Message, frozen=True):
    """Ask the leader for the group."""


class MasterList(Message, frozen=True):
    """The group after the log entry at `index`. Masters push it to clients and workers when the group changes."""

    index: int
    masters: list[MasterMember]


class AddMaster(Message, frozen=True):
    """Add a master with a new directory as a learner. The answer is MasterList."""

    id: int
    member: str
    address: str


class PromoteMaster(Message, frozen=True):
    """Let a learner vote. The answer is MasterList. Raises Unavailable until the learner has caught up."""

    member: str


class RemoveMaster(Message, frozen=True):
    """Remove a master for ever. The answer is MasterList."""

    member: str


MasterMessage = GetMasters | MasterList | AddMaster | PromoteMaster | RemoveMaster
