"""Messages for administering workers and master membership. All requests are idempotent.

An *elastic* worker has a varying number of slots, which an external scheduler such as Ray reserves on demand.
"""

from jobrunner.protocol.values import Message, Place, ResourceRequest, Value
from jobrunner.support.ids import Natural, SessionId


class GetSlots(Message, frozen=True):
    """Request the number of attempts that can run concurrently. The response is SlotCount."""


class SlotCount(Message, frozen=True):
    """The total slots of all live workers that are not draining, or the slots that an elastic cluster may get."""

    count: int
    spans_hosts: bool = True  # False if all of those workers are known to run on one machine.


class NewTemporaryUrl(Message, frozen=True):
    """Request an unused output URL under the cluster's `output.temporary_url`. The response is TemporaryUrl."""


class TemporaryUrl(Message, frozen=True):
    url: str  # "" if `output.temporary_url` is not set.
    ttl_ms: int = 0  # The cluster's `output.temporary_ttl_ms`.


class DrainWorker(Message, frozen=True):
    """Start (`on`) or stop draining a worker. The response is DrainStatus.

    Raises RequestRefused if no live worker has this id.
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
    """Stop listing lost workers with this id.

    The response is Ack. Raises RequestRefused if only a live worker has it.
    """

    worker: int


class SlotKind(Value, frozen=True):
    """What a task needs of its slot: these resources, outside the `avoided` places."""

    request: ResourceRequest
    avoided: frozenset[Place] = frozenset()

    def allows(self, place: Place) -> bool:
        return place not in self.avoided and Place(place.machine) not in self.avoided


class Shortage(Value, frozen=True):
    """The reason why there is no slot of this kind."""

    kind: SlotKind
    reason: str


class ScaleWorkers(Message, frozen=True):
    """Set the slot counts of elastic workers. The response is SlotDemand.

    Slots in use are not taken away. Their worker gets no new tasks for as long as the scaler repeats its request.
    """

    slots: list[tuple[SessionId, Natural]]
    planned_slots: Natural  # The slot count that the leader should report in response to GetSlots.
    shortages: list[Shortage]
    # Tasks should stop waiting for these, and avoid fewer places. A kind that avoids no place cannot be kept on
    # standby, so a model that needs it should not overlap with other stages.
    unavailable: frozenset[SlotKind] = frozenset()


class WorkerUsage(Value, frozen=True, array_like=True):
    session: SessionId
    name: int  # The N of worker-N.
    slots: int
    used: int  # The slots that have an attempt.
    is_needed: bool  # The worker has attempts, or files that may still be read.
    has_finished_work: bool  # If a running job fails, a resumed run could reuse this worker's files.
    is_draining: bool
    is_avoided: bool  # It gets no tasks, because it is faulty or slow.


class SlotDemand(Message, frozen=True):
    """The slots that tasks could use, and the live elastic workers."""

    # The number of running or runnable tasks. A running task counts toward the kind that avoids no place.
    tasks: list[tuple[SlotKind, int]]
    workers: list[WorkerUsage]
    # The relative fair share of the jobs behind each request. It is empty unless several jobs compete.
    weights: list[tuple[ResourceRequest, float]]
    # Overlapping stages wait for each other, and would have to load their models again if they lost their last slot.
    standby: tuple[SlotKind, ...] = ()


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
    """Promote a learner to voter.

    The response is MasterList. Raises ClusterUnavailable until the learner has caught up.
    """

    member: str


class RemoveMaster(Message, frozen=True):
    """Remove a master permanently. The response is MasterList."""

    member: str


MasterMessage = GetMasters | MasterList | AddMaster | PromoteMaster | RemoveMaster
