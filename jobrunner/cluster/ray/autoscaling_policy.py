"""The pure scaling policy for Ray: how many workers to run, and which ones to stop.

the queue grows      ──► resume draining workers ──► start more, up to `most`
a worker is idle     ──► drain ──► its map output is no longer needed ──► stop
its node is draining ──► drain ──► as above, or the deadline is near ──► stop (move, if the count is fixed)
"""

import math
from collections.abc import Collection

import msgspec


class ScalingLimits(msgspec.Struct, frozen=True):
    least: int
    most: int
    slots: int  # Per worker.
    idle_s: float  # A worker is removed after being idle this long.
    leave_s: float = 0.0  # Stop a worker this long before its node is removed, even if attempts are running.


class ScaledWorker(msgspec.Struct, frozen=True):
    """A worker that has an actor."""

    number: int
    live: bool = False  # Registered with the masters. False while starting or waiting for a node.
    running: int = 0  # Running attempts.
    needed: int = 0  # Map outputs that reduce tasks still need. Known only while draining.
    draining: bool = False  # True only for drains requested by the autoscaler.
    idle_s: float = 0.0  # Time spent idle or without a node.
    node_draining: bool = False
    left_s: float = math.inf  # Time until its node is removed, if Ray gave a deadline.

    def may_stop(self, leave_s: float) -> bool:
        """Return True if the worker is no longer needed or its node is about to be removed."""
        is_drained = self.draining and not self.running and not self.needed
        is_out_of_time = self.node_draining and self.left_s <= leave_s
        return self.live and (is_drained or is_out_of_time)


class ScalingPlan(msgspec.Struct, frozen=True):
    """The desired number of workers, and which ones to start, resume, drain, stop and move."""

    wanted: int
    start: list[int] = msgspec.field(default_factory=list)
    resume: list[int] = msgspec.field(default_factory=list)
    drain: list[int] = msgspec.field(default_factory=list)
    stop: list[int] = msgspec.field(default_factory=list)
    move: list[int] = msgspec.field(default_factory=list)  # Stopped, then restarted by Ray on other nodes.


def plan_workers(workers: Collection[ScaledWorker], queued: int, limits: ScalingLimits) -> ScalingPlan:
    """Plan for an autoscaled cluster. `queued` is the number of tasks waiting only for slots."""
    running = sum(worker.running for worker in workers)
    needed = math.ceil((running + queued) / limits.slots)
    wanted = min(limits.most, max(limits.least, needed))
    plan = ScalingPlan(wanted, drain=_to_drain(workers))
    remaining = [worker for worker in workers if not worker.node_draining and not worker.draining]
    missing = wanted - len(remaining)
    if missing > 0:
        resumable = [
            worker.number for worker in workers if worker.draining and worker.live and not worker.node_draining
        ]
        plan.resume.extend(sorted(resumable)[:missing])
        taken = {worker.number for worker in workers}
        free = [number for number in range(len(taken) + missing) if number not in taken]
        plan.start.extend(free[: missing - len(plan.resume)])
    for worker in workers:
        if worker.may_stop(limits.leave_s) and worker.number not in plan.resume:
            plan.stop.append(worker.number)
    idle = [worker for worker in remaining if not worker.running and worker.idle_s >= limits.idle_s]
    idle.sort(key=lambda worker: worker.number, reverse=True)
    surplus = max(0, -missing)
    for worker in idle[:surplus]:
        if worker.live:
            plan.drain.append(worker.number)
        else:
            plan.stop.append(worker.number)
    return plan


def plan_moves(workers: Collection[ScaledWorker], leave_s: float) -> ScalingPlan:
    """Plan for a fixed-size cluster, whose workers only move off draining nodes."""
    movable = [worker.number for worker in workers if worker.node_draining and worker.may_stop(leave_s)]
    return ScalingPlan(len(workers), drain=_to_drain(workers), move=movable)


def _to_drain(workers: Collection[ScaledWorker]) -> list[int]:
    """Return the workers that still accept tasks although their nodes are draining."""
    return [worker.number for worker in workers if worker.node_draining and worker.live and not worker.draining]


def better_leader(leader: int | None, followers: Collection[int], draining: Collection[int]) -> int | None:
    """Return the master that should take over from a leader on a draining node, or None for no change.

    Masters on draining nodes remain voters, and are replaced only once they are lost.
    """
    remaining = sorted(set(followers) - set(draining))
    if leader in draining and remaining:
        return remaining[0]
    return None
