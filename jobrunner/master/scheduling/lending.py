"""Lending: an attempt that waits for lost input lends its slots to the tasks that recompute lost output.

    worker:  reduce 7 ── fetches ──► waits ······························ fetches the rest ──► reduces
                                       └─► map 3, in the borrowed slot ──┘

A job may borrow only as many slots as its own waiting attempts hold, so it stays within its share and its limits. The
slots may come from a waiting attempt of any job. An attempt that cannot lend is restarted (see leader/reconciler.py).

The replicated state counts a borrower as queued, but its worker runs it in place of a waiting attempt. The leader
learns from heartbeats which attempts are waiting, and does not replicate that.
"""

from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping

import msgspec

from jobrunner.master.scheduling.capacity import WorkerCapacity
from jobrunner.master.scheduling.fair_share import OpenJob
from jobrunner.master.scheduling.placement_rule import PlacementRule
from jobrunner.master.state.commands import Placement
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import slots_for, task_resource_request
from jobrunner.master.state.tasks import StageRecord
from jobrunner.protocol.worker import HeldAttempt
from jobrunner.support.ids import JobId, SessionId, StageName, Token

# Tasks skipped per stage and tick because no worker has enough available slots.
_SKIPPED_MAX = 16


class _Lender(msgspec.Struct, frozen=True):
    """The slots of one worker's waiting attempts."""

    by_stage: Counter[tuple[JobId, StageName]]
    credit: Counter[JobId]  # For each job, the slots that its attempts lend minus the slots that they borrow.


class SlotLending:
    """The workers with waiting attempts, and the placement of tasks in their slots."""

    def __init__(self, capacity: WorkerCapacity) -> None:
        self._capacity = capacity
        self._lenders: dict[SessionId, _Lender] = {}

    def update(self, state: MasterState, session: SessionId, waiting: Mapping[Token, HeldAttempt]) -> None:
        """Recount a worker's lent slots. `waiting` holds the attempts that were waiting at its last heartbeat."""
        if not waiting and session not in self._lenders:
            return
        lender = _Lender(Counter(), Counter())
        for running in state.assigned.by_session[session].values():
            task = running.attempt
            waiting_attempt = waiting.get(running.token)
            if waiting_attempt is not None:
                lender.by_stage[task.job, task.stage] += running.size.slots
            # An attempt that is queued behind waiting attempts holds no slot, so it has none to lend.
            if waiting_attempt is not None and waiting_attempt.running:
                lender.credit[task.job] += running.size.slots
            elif waiting_attempt is None and running.is_borrowing:
                lender.credit[task.job] -= running.size.slots
        if lender.by_stage or lender.credit:
            self._lenders[session] = lender
        else:
            self._lenders.pop(session, None)

    def retain_workers(self, sessions: Container[SessionId]) -> None:
        self._lenders = {id: lender for id, lender in self._lenders.items() if id in sessions}

    def place(
        self,
        state: MasterState,
        rule: PlacementRule,
        jobs: Iterable[OpenJob],
        placed: Collection[Placement],
        count_max: int,
    ) -> list[Placement]:
        """Place up to `count_max` tasks that recompute lost output, other than those already `placed` in this tick."""
        placements: list[Placement] = []
        if not self._lenders:
            return placements

        for open_job in jobs:
            job = open_job.job
            stages = [stage for stage in open_job.stages if _may_borrow(job, stage)]
            if not stages:
                continue

            credit = sum(lender.credit[job.submit.job] for lender in self._lenders.values())
            for stage in stages:
                count = min(credit, count_max - len(placements))
                # The credit is negative if lenders stopped waiting while borrowers still run.
                if count <= 0:
                    break

                key = (job.submit.job, stage.spec.name)
                # The placements of this tick are not applied yet, so their tasks still look open.
                placed_tasks = {other.partition for other in placed if (other.job, other.stage) == key}
                candidates = job.next_tasks(stage, count + len(placed_tasks) + _SKIPPED_MAX)
                tasks = [task for task in candidates if task not in placed_tasks]
                for placement, slots in self._place_tasks(state, rule, job, stage, tasks, slots_max=count):
                    placements.append(placement)
                    credit -= slots
        return placements

    def _place_tasks(
        self,
        state: MasterState,
        rule: PlacementRule,
        job: JobRecord,
        stage: StageRecord,
        tasks: list[int],
        *,
        slots_max: int,
    ) -> Iterator[tuple[Placement, int]]:
        """Yield placements and their slot counts. The last may exceed `slots_max`, so that multi-slot tasks can run."""
        capacity = self._capacity
        available = self._available_slots((job.submit.job, stage.spec.name))
        skipped = 0
        for partition in tasks:
            if slots_max <= 0 or not available or skipped >= _SKIPPED_MAX:
                return

            resources = task_resource_request(job, stage, partition, state.assigned.shapes)
            excluded = rule.excluded(job, stage, partition)
            needed = ((id, slots_for(resources, state.assigned.shape_of(id))) for id in available if id not in excluded)
            chosen = next(((id, slots) for id, slots in needed if 0 < slots <= available[id]), None)
            if chosen is None:
                skipped += 1
                continue

            id, slots = chosen
            remaining_slots = available.pop(id) - slots
            if remaining_slots:
                # Reinsert the worker last, to spread the new output over the workers.
                available[id] = remaining_slots
            capacity.update(id, capacity.slots_of[id], capacity.load_of(id) + slots)
            self._lenders.setdefault(id, _Lender(Counter(), Counter()))  # So that `update` counts the borrower.
            slots_max -= slots
            yield Placement(job.submit.job, stage.spec.name, partition, id, is_borrowing=True), slots

    def _available_slots(self, borrower: tuple[JobId, StageName]) -> dict[SessionId, int]:
        """Return the slots that a stage can use on each worker, including free slots beyond the job's slot limit."""
        capacity = self._capacity
        available = {}
        for id in (*self._lenders, *capacity.free):
            if id not in capacity.slots_of:
                continue
            slots = capacity.slots_of[id] - capacity.load_of(id)
            if (lender := self._lenders.get(id)) is not None:
                # A stage never borrows from itself. If the borrower had to wait too, it would lend the same slot to the
                # next task, and the processes on this worker would pile up without limit.
                slots += lender.by_stage.total() - lender.by_stage[borrower]
            if slots > 0:
                available[id] = slots
        return available


def _may_borrow(job: JobRecord, stage: StageRecord) -> bool:
    """Return whether a stage's open tasks recompute lost output, and would not have to wait themselves."""
    # Waiting readers cannot deadlock the cluster, even if they fill every slot. The earliest stage with lost output has
    # all its input, so its tasks can borrow those slots and finish.
    return stage.was_complete and not job.incomplete_parents(stage) and job.may_lend()
