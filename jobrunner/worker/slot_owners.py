"""Decides whose slots an attempt uses, and which slots nobody needs any more.

A job has slots of its own. Tiny jobs with the same code share them: such jobs often come one after another, and most
of their time would go into new processes. Like the attempts of one job, they share only slots without state.
"""

from collections.abc import Callable, Container

from jobrunner.ids import SlotOwner
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.worker import FOLLOWERS_MAX

_UNUSED_S = 5.0  # Shared slots wait so long for the next job with their code.


def is_tiny(plan: JobPlan) -> bool:
    """Return whether a job has one map and few reduces, so that it may come as one chain."""
    tasks = [stage.tasks for stage in plan.stages]
    return tasks[0] == 1 and max(tasks) <= FOLLOWERS_MAX


class SlotOwners:
    def __init__(self, *, can_share: bool) -> None:
        self._can_share = can_share
        self._used_at: dict[SlotOwner, float] = {}  # Only owners that are shared.

    def owner(self, plan: JobPlan) -> SlotOwner:
        """Return the owner of the slots that run the job's attempts. Side files would change with the job."""
        return plan.code if self._can_share and is_tiny(plan) and not plan.brings_files else plan.job

    def use(self, owner: SlotOwner, now: float) -> None:
        """Remember that jobs which share slots need them `now` (monotonic seconds)."""
        self._used_at[owner] = now

    def take_unused(self, now: float, busy: Callable[[], Container[SlotOwner]]) -> list[SlotOwner]:
        """Return the shared owners that have had nothing to do for long, and forget them."""
        old = [owner for owner, used_at in self._used_at.items() if now - used_at > _UNUSED_S]
        known = busy() if old else ()
        unused = [owner for owner in old if owner not in known]
        for owner in unused:
            del self._used_at[owner]
        return unused
