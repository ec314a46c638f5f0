"""Messages about the workers as a whole, and about the group of masters.

All of them can be repeated. A change that was made before is not made again.
"""

import msgspec

from jobrunner.clock import rfc3339
from jobrunner.protocol.client import ClusterEventLog, ClusterInfo
from jobrunner.protocol.locks import LockInfo, LockList, LockOwner
from jobrunner.protocol.values import Message, Value
from jobrunner.protocol.views import Time, View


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


# --- cluster views ---------------------------------------------------------------------------------------------------
# The JSON in which people and programs see clusters and locks, as views.py has it for jobs.

# --- clusters --------------------------------------------------------------------------------------------------------


class MasterView(View, frozen=True):
    """A master. `role` is leader, follower, candidate, learner or down.

    `level` is the newest format of the log that it understands. 99 of 100 syncs of its disk take at most `sync_ms`.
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


class LoadView(View, frozen=True):
    """What the processes of a worker use, and what its host has left. 0: unknown."""

    memory_bytes: int
    memory_max_bytes: int
    disk_free_bytes: int
    disk_total_bytes: int
    load: float


class WorkerView(View, frozen=True):
    """A worker. `state` is live, suspect, lost, draining or avoided, and `reason` says why.

    `running` has the ids of attempts. `needed` counts map outputs on a draining worker that are still needed.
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


class ClusterView(View, frozen=True):
    """The cluster. `leader` is the id of the master that leads, or null. `jobs` counts jobs by state."""

    cluster_id: str
    leader: int | None
    epoch: int
    masters: list[MasterView]
    workers: list[WorkerView]
    jobs: dict[str, int]


def cluster_view(info: ClusterInfo) -> ClusterView:
    return msgspec.convert(info, ClusterView, from_attributes=True)


class ClusterEventView(View, frozen=True):
    """Something that happened to a worker or a master."""

    at: Time
    who: str
    what: str
    cause: str | None


class ClusterEventsView(View, frozen=True):
    """What happened to workers and masters, in order. `dropped` counts older events, which are no longer kept.

    `next` is the value of `after` for the next page, or null at the end.
    """

    events: list[ClusterEventView]
    dropped: int
    next: int | None


def cluster_events_view(found: ClusterEventLog) -> ClusterEventsView:
    events = [ClusterEventView(rfc3339(one.at_ms), one.who, one.what, one.cause or None) for one in found.events]
    return ClusterEventsView(events, found.dropped, found.events[-1].number if found.more else None)


class DrainingView(View, frozen=True):
    """The work that a worker still has to do. It may be stopped when it is drained."""

    draining: bool
    drained: bool
    running: int
    needed: int


class LeaderView(View, frozen=True):
    """The id of the master that leads now."""

    leader: int


# --- locks -----------------------------------------------------------------------------------------------------------


class OwnerView(View, frozen=True):
    """Who holds a lock, waits for it, or held it. `token` is the fencing token, null for who waits."""

    owner: str
    client: int
    token: int | None
    shared: bool
    since: Time
    age_s: float


class LockView(View, frozen=True):
    """A lock. `mode` is exclusive, shared, closed (its holder failed) or free (the next holder is about to get it).

    `job` is the id of the job that holds the lock. `waiting` counts all who wait, and `waiters` has the first of them.
    While the lock is closed, `closed_after` has the holders that failed.
    """

    name: str
    mode: str
    job: str | None
    holders: list[OwnerView]
    waiting: int
    waiters: list[OwnerView]
    closed_after: list[OwnerView]


class ForcedView(View, frozen=True):
    """A lock that an operator has taken away."""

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
    forced = [ForcedView(one.name, one.owner, one.token, one.reason, rfc3339(one.at_ms)) for one in found.forced]
    locks = [_lock_view(info, found.now_ms) for info in found.locks]
    return LocksView(locks, forced, found.locks[-1].name if found.more else None)


def _lock_view(info: LockInfo, now_ms: int) -> LockView:
    holders, waiters, delays = (
        [_owner_view(owner, now_ms) for owner in owners] for owners in (info.holders, info.waiters, info.delays)
    )
    return LockView(info.name, mode_of(info), info.job or None, holders, info.waiting, waiters, delays)


def _owner_view(owner: LockOwner, now_ms: int) -> OwnerView:
    since, age = rfc3339(owner.since_ms), age_s(owner, now_ms)
    return OwnerView(owner.owner, owner.client, owner.token or None, owner.shared, since, age)


def mode_of(info: LockInfo) -> str:
    """Return the `mode` of LockView."""
    if info.job:
        return "exclusive"
    if info.holders:
        return "shared" if info.holders[0].shared else "exclusive"
    return "closed" if info.delays else "free"


def age_s(owner: LockOwner, now_ms: int) -> float:
    """Return how long somebody holds the lock or waits for it. Never negative, although the masters' clocks differ."""
    return max(0, now_ms - owner.since_ms) / 1000
