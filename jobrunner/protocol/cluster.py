"""Messages for administering workers and master membership. All requests are idempotent.

An *elastic* worker has a varying number of slots, which an external scheduler such as Ray reserves on demand.
"""

from jobrunner.protocol.values import Message, ResourceRequest, Value
from jobrunner.support.ids import Natural, SessionId


class GetSlots(Message, frozen=True):
    """Request the number of attempts that can run concurrently. The response is SlotCount."""


class SlotCount(Message, frozen=True):
    """The total slots of all live workers that are not draining, or the slots that an elastic cluster may get."""

    count: int


class NewTemporaryUrl(Message, frozen=True):
    """Request an unused output URL under the cluster's `output.temporary_url`. The response is TemporaryUrl."""


class TemporaryUrl(Message, frozen=True):
    url: str  # "" if `output.temporary_url` is not set.


class DrainWorker(Message, frozen=True):
    """Start (`on`) or stop draining a worker. The response is DrainStatus.

    Raises Refused if no live worker has this id.
    """

    worker: int
    on: bool = True
    reason: str = ""


class DrainStatus(Message, frozen=True):
    """The remaining work of a worker. It is safe to stop once `drained` is true.

    `needed` counts the map outputs that a task may still read.
    """

    draining: bool
    running: int
    needed: int
    drained: bool


class ForgetWorker(Message, frozen=True):
    """Stop listing lost workers with this id. The response is Ack. Raises Refused if only a live worker has it."""

    worker: int


class Shortage(Value, frozen=True):
    """The reason why tasks with this resource request have no slot."""

    request: ResourceRequest
    reason: str


class ScaleWorkers(Message, frozen=True):
    """Set the slot counts of elastic workers. Slots in use are not taken away. The response is SlotDemand."""

    slots: list[tuple[SessionId, Natural]]
    planned_slots: Natural  # The slot count that the leader should report in response to GetSlots.
    shortages: list[Shortage]


class WorkerUsage(Value, frozen=True, array_like=True):
    session: SessionId
    name: int  # The N of worker-N.
    slots: int
    used: int  # The slots that have an attempt.
    is_needed: bool  # The worker has attempts, or files that may still be read.
    is_draining: bool


class SlotDemand(Message, frozen=True):
    """The number of running or runnable tasks for each resource request, and the live elastic workers."""

    tasks: list[tuple[ResourceRequest, int]]
    workers: list[WorkerUsage]


WorkerMessage = (
    GetSlots
    | SlotCount
    | NewTemporaryUrl
    | TemporaryUrl
    | DrainWorker
    | DrainStatus
    | ForgetWorker
    | ScaleWorkers
    | SlotDemand
)


# --- master membership -----------------------------------------------------------------------------------------------


class MasterMember(Value, frozen=True):
    """A master of the group. `member` is the uuid of its directory."""

    id: int
    member: str
    address: str
    votes: bool  # False for a learner, which replicates the log but does not count toward a quorum.


class GetMasters(Message, frozen=True):
    """Request the current membership from the leader."""


class MasterList(Message, frozen=True):
    """The membership as of log index `index`. Masters push it to clients and workers on every change."""

    index: int
    masters: list[MasterMember]


class AddMaster(Message, frozen=True):
    """Add a master with a fresh directory as a learner. The response is MasterList."""

    id: int
    member: str
    address: str


class PromoteMaster(Message, frozen=True):
    """Promote a learner to voter. The response is MasterList. Raises Unavailable until the learner has caught up."""

    member: str


class RemoveMaster(Message, frozen=True):
    """Remove a master permanently. The response is MasterList."""

    member: str


MasterMessage = GetMasters | MasterList | AddMaster | PromoteMaster | RemoveMaster
