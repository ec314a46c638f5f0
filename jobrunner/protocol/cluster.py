"""Messages for administering workers and master membership, and the JSON views of clusters and locks.

All requests are idempotent.
"""

import msgspec

from jobrunner.protocol.client import ClusterEventLog, ClusterInfo, ConsensusInfo
from jobrunner.protocol.locks import LockInfo, LockList, LockOwner
from jobrunner.protocol.values import Message, Value
from jobrunner.protocol.views import Time, View
from jobrunner.system.clock import rfc3339


class GetSlots(Message, frozen=True):
    """Request the number of attempts that can run concurrently. The response is Slots."""


class Slots(Message, frozen=True):
    """Total slots of all live workers that are not draining."""

    count: int


class DrainWorker(Message, frozen=True):
    """Start (`on`) or stop draining a worker. The response is Draining.

    Raises Refused if no live worker has this id.
    """

    worker: int
    on: bool = True
    reason: str = ""


class Draining(Message, frozen=True):
    """The remaining work of a draining worker."""

    draining: bool
    running: int
    needed: int  # Map outputs that a task may still read.

    @property
    def drained(self) -> bool:
        return self.draining and not self.running and not self.needed


class ForgetWorker(Message, frozen=True):
    """Stop listing lost workers with this id. The response is Ack. Raises Refused if only a live one matches."""

    worker: int


WorkerMessage = GetSlots | Slots | DrainWorker | Draining | ForgetWorker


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


# The public JSON form of clusters and locks follows. views.py defines the same for jobs.

# --- clusters --------------------------------------------------------------------------------------------------------


class MasterView(View, frozen=True):
    """A master. `role` is leader, follower, candidate, learner or down.

    `level` is the newest log format that it supports. `sync_ms` is the 99th percentile of its disk sync latency.
    `missing_blobs` counts the files of active jobs' shipped data that it has yet to copy from other masters.
    """

    id: int
    member: str
    address: str
    pid: int | None
    role: str
    epoch: int
    commit_index: int
    applied_index: int
    level: int
    sync_ms: float | None
    missing_blobs: int


class LoadView(View, frozen=True):
    """A worker's resource usage and its host's free resources. 0 means unknown."""

    memory_bytes: int
    memory_max_bytes: int
    disk_free_bytes: int
    disk_total_bytes: int
    load: float


class WorkerView(View, frozen=True):
    """A worker. `state` is live, suspect, lost, draining or avoided, and `reason` explains it.

    `running` lists attempt ids. `needed` counts map outputs on a draining worker that are still needed.
    """

    id: int
    address: str
    pid: int
    host: str
    slots: int
    state: str
    running: list[str]
    needed: int
    reason: str
    load: LoadView | None


class ConsensusView(View, frozen=True):
    """The masters' consensus protocol (raft or paxos), its quorums among the voters, and the failures they survive.

    Writes continue if `follower_failures_max` masters other than the leader fail. A new leader is elected if any
    `failures_max` masters fail. No acknowledged write is lost with `lost_disks_max` lost disks.
    """

    protocol: str
    voters: int
    commit_quorum: int
    election_quorum: int
    preferred_leaders: list[int]
    failures_max: int
    follower_failures_max: int
    lost_disks_max: int


def consensus_view(info: ConsensusInfo) -> ConsensusView:
    return ConsensusView(
        **msgspec.structs.asdict(info), failures_max=max(0, info.voters - info.election_quorum),
        follower_failures_max=max(0, info.voters - info.commit_quorum), lost_disks_max=info.commit_quorum - 1,
    )  # fmt: skip


class ClusterView(View, frozen=True):
    """The cluster. `leader` is the leader's master id, or null. `jobs` counts jobs by state."""

    cluster_id: str
    leader: int | None
    epoch: int
    masters: list[MasterView]
    workers: list[WorkerView]
    jobs: dict[str, int]
    consensus: ConsensusView


def cluster_view(info: ClusterInfo) -> ClusterView:
    consensus = consensus_view(info.consensus)
    return msgspec.convert(msgspec.structs.asdict(info) | {"consensus": consensus}, ClusterView, from_attributes=True)


class ClusterEventView(View, frozen=True):
    """A worker or master event."""

    at: Time
    who: str
    what: str
    cause: str | None


class ClusterEventsView(View, frozen=True):
    """Worker and master events, in order. `dropped` counts older events that were evicted.

    `next` is the value of `after` for the next page, or null at the end.
    """

    events: list[ClusterEventView]
    dropped: int
    next: int | None


def cluster_events_view(found: ClusterEventLog) -> ClusterEventsView:
    events = [ClusterEventView(rfc3339(one.at_ms), one.who, one.what, one.cause or None) for one in found.events]
    return ClusterEventsView(events, found.dropped, found.events[-1].number if found.more else None)


class DrainingView(View, frozen=True):
    """The remaining work of a worker. It is safe to stop once `drained` is true."""

    draining: bool
    drained: bool
    running: int
    needed: int


class LeaderView(View, frozen=True):
    """The master id of the current leader."""

    leader: int


# --- locks -----------------------------------------------------------------------------------------------------------


class OwnerView(View, frozen=True):
    """A current, waiting or former lock holder. `token` is the fencing token, or null for a waiter."""

    owner: str
    client: int
    token: int | None
    shared: bool
    since: Time
    age_s: float


class LockView(View, frozen=True):
    """A lock. `mode` is exclusive, shared, closed (in its lock delay) or free (about to be granted).

    `job` is the id of the job that holds the lock. `waiting` is the length of the wait queue, and `waiters` lists its
    first entries. While the lock is closed, `delayed_by` lists the failed holders.
    """

    name: str
    mode: str
    job: str | None
    holders: list[OwnerView]
    waiting: int
    waiters: list[OwnerView]
    delayed_by: list[OwnerView]


class ForcedView(View, frozen=True):
    """A lock that was force-released by an operator."""

    name: str
    owner: str
    token: int
    reason: str
    at: Time


class LocksView(View, frozen=True):
    """Locks by name. `next` is the value of `after` for the next page, or null at the end."""

    locks: list[LockView]
    forced: list[ForcedView]
    next: str | None


def locks_view(found: LockList) -> LocksView:
    forced = [
        ForcedView(name=one.name, owner=one.owner, token=one.token, reason=one.reason, at=rfc3339(one.at_ms))
        for one in found.forced
    ]
    locks = [_lock_view(info, found.now_ms) for info in found.locks]
    return LocksView(locks, forced, found.locks[-1].name if found.more else None)


def _lock_view(info: LockInfo, now_ms: int) -> LockView:
    holders, waiters, delays = (
        [_owner_view(owner, now_ms) for owner in owners] for owners in (info.holders, info.waiters, info.delays)
    )
    return LockView(
        name=info.name,
        mode=mode_of(info),
        job=info.job or None,
        holders=holders,
        waiting=info.waiting,
        waiters=waiters,
        delayed_by=delays,
    )


def _owner_view(owner: LockOwner, now_ms: int) -> OwnerView:
    since = rfc3339(owner.since_ms)
    age = age_s(owner, now_ms)
    return OwnerView(
        owner=owner.owner, client=owner.client, token=owner.token or None, shared=owner.shared, since=since, age_s=age
    )


def mode_of(info: LockInfo) -> str:
    """Return the `mode` of LockView."""
    if info.job:
        return "exclusive"
    if info.holders:
        if info.holders[0].shared:
            return "shared"
        return "exclusive"
    return "closed" if info.delays else "free"


def age_s(owner: LockOwner, now_ms: int) -> float:
    """Return how long the owner has held or awaited the lock, clamped to 0 because of clock skew between masters."""
    return max(0, now_ms - owner.since_ms) / 1000
