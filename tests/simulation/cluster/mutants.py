"""Mutants of jobs, workers and masters. Each violates one rule that a real system has broken.

`python -m tests.simulation.cluster.mutants [SEEDS [NAMES]]` prints how many seeds detect each. Mutants of locks,
sessions and snapshots are in `lock_mutants.py`.
"""

import logging
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random
from typing import Any

import msgspec
import pytest

from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.master.apply import access, lost_output, state_machine, transitions, worker_blame
from jobrunner.master.leader import reconciler
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.leader.leases import Leases
from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.locks.table import LockTable, PackedWinners
from jobrunner.master.scheduling.lending import SlotLending
from jobrunner.master.scheduling.scheduler import Placer
from jobrunner.master.state import jobs
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import AssignmentIndex, MasterState
from jobrunner.master.state.tasks import DELETED, AssignedAttempt, StageRecord, TaskEvent, TaskState
from jobrunner.master.views import worker_status
from jobrunner.protocol import balancing, map_outputs
from jobrunner.protocol.client import EdgeKind, SubmitJob
from jobrunner.protocol.stage_graph import StageGraph
from jobrunner.protocol.values import EndCause, PartitionShare, Place, TaskKind
from jobrunner.protocol.worker import OutputResult, Verdict
from jobrunner.support.ids import Epoch, SessionId, StageName, Token
from jobrunner.support.settings.structs import LimitsSection, SessionSection, Settings, WorkerSection
from jobrunner.worker.core import attempts
from jobrunner.worker.core.actions import Action
from jobrunner.worker.core.attempts import AttemptTable
from jobrunner.worker.core.slots import SlotChoice
from tests.simulation.cluster.faults import BUSY, ControlFaults, Load
from tests.simulation.cluster.world import ControlWorld
from tests.simulation.consensus.world import MS

Patch = pytest.MonkeyPatch


@dataclass(frozen=True)
class Profile:
    """The conditions that expose a mutant. Each seed uses all faults, or a subset that includes `always`."""

    faults: ControlFaults
    load: Load | None = None  # None: drawn from the seed.
    always: tuple[str, ...] = ()
    cluster: Settings | None = None
    members: int | None = None
    play_ms: int = 3_000
    swarm: bool = True
    hosts: bool = False
    attempt_timeout_s: float = ControlWorld.attempt_timeout_s


HARD = Profile(
    ControlFaults(
        loss=0.05, duplicates=0.1, late=0.1, delay_us=(50, 2_000), crashes=1, pauses=0.5, cuts=1, breaks=1,
        transfers=0.5, worker_crashes=1.5, worker_pauses=1.5, kills=0.3, failures=0.05, refusals=0.1, slow=0.1,
    ),
    Load(),
)  # fmt: skip
STALE = Profile(
    ControlFaults(worker_cuts=3, worker_crashes=2.5, worker_pauses=2, wipes=1, loss=0.1, slow=1, fickle=1),
    Load(jobs=(8, 8), maps=(3, 4), reduces=(3, 4), empty=0, users=(0, 0)), ("worker_cuts", "fickle", "slow"),
    Settings(session=SessionSection(ttl_ms=400, heartbeat_ms=50), worker=WorkerSection(queue_max=0)), members=1,
    play_ms=8_000,
)  # fmt: skip
# Temporarily partitioned workers with unreported results.
SILENT = Profile(
    ControlFaults(worker_cuts=2, worker_pauses=1, loss=0.25, slow=0.4),
    Load(jobs=(8, 8), maps=(1, 2), reduces=(4,), empty=0, users=(0, 0)), ("worker_cuts", "loss"),
    Settings(session=SessionSection(ttl_ms=400, heartbeat_ms=50), worker=WorkerSection(queue_max=0)), members=1,
    play_ms=8_000,
)  # fmt: skip
FORGETFUL = Profile(
    ControlFaults(loss=0.15, worker_cuts=1), Load(jobs=(6, 6), users=(0, 0)), ("loss",),
    Settings(session=SessionSection(ttl_ms=800, heartbeat_ms=100), limits=LimitsSection(jobs_kept_max=1)), members=1,
    play_ms=5_000,
)  # fmt: skip
# Multi-step jobs with worker churn.
CHAINS = Profile(
    ControlFaults(worker_crashes=3, worker_pauses=1, wipes=1, slow=0.3, fickle=0.5),
    Load(jobs=(10, 10), maps=(2, 3), reduces=(2, 3), empty=0, users=(0, 0)), ("worker_crashes", "wipes", "fickle"),
    Settings(session=SessionSection(ttl_ms=400, heartbeat_ms=50), worker=WorkerSection(queue_max=0)), members=1,
    play_ms=8_000,
)  # fmt: skip
# The same for jobs whose stages are not linear.
GRAPHS = replace(CHAINS, load=Load(jobs=(8, 8), maps=(2, 3), reduces=(2, 3), empty=0, users=(0, 0), graphs=1.0))
# The same for jobs whose partitions are coalesced or split.
BALANCED = replace(
    CHAINS,
    faults=ControlFaults(worker_crashes=1.5, worker_pauses=0.5, wipes=1, slow=0.1, fickle=0.2),
    load=Load(jobs=(5, 5), maps=(4, 6), reduces=(5, 8), empty=0, users=(0, 0), balanced=True),
    play_ms=4_000,
)
# Long jobs on disks that run low.
LOW_DISKS = replace(
    CHAINS,
    faults=ControlFaults(
        worker_crashes=1.5, worker_stops=1, wipes=0.7, low_disks=1, failures=0.02, loss=0.02, fickle=0.3
    ),
    load=Load(jobs=(3, 3), maps=(3,), reduces=(3,), users=(0, 0), shapes=("long_chain", "stacked_diamonds")),
    play_ms=3_000,
    swarm=False,
)
# More concurrent jobs than the workers have capacity for.
MORNING = Profile(
    ControlFaults(worker_crashes=1, worker_pauses=1, loss=0.05),
    Load(**BUSY, empty=0, users=(0, 0)),  # type: ignore[arg-type]
    members=1, play_ms=600,
)  # fmt: skip
# Slow attempts, which trigger speculative ones.
SLOW = Profile(
    ControlFaults(worker_crashes=1, slow=0.6, fickle=1),
    Load(jobs=(8, 8), maps=(4, 6), reduces=(3, 4), empty=0, users=(0, 0)), ("slow", "fickle"),
    Settings(session=SessionSection(ttl_ms=400, heartbeat_ms=50), worker=WorkerSection(queue_max=0)), members=1,
    play_ms=8_000,
)  # fmt: skip
# Short attempts, which are queued at their workers.
QUEUED = Profile(
    ControlFaults(worker_crashes=2), Load(jobs=(2, 2), maps=(20,), reduces=(2,), users=(0, 0)),
    cluster=Settings(session=SessionSection(ttl_ms=400, heartbeat_ms=50)), members=1, play_ms=500, swarm=False,
)  # fmt: skip
# Jobs that compete for outputs.
GUARDED = Profile(ControlFaults(worker_crashes=1), Load(jobs=(8, 8), users=(0, 0), guarded=1.0), members=1)
STOPS = Profile(ControlFaults(pauses=4, worker_pauses=1), Load(), ("pauses",))


def _on_hosts(jobs: int, outputs: int = 6, play_ms: int = 3_000, **faults: float) -> Profile:
    load = Load(jobs=(jobs, jobs), maps=(2, 3), reduces=(2, 3), outputs=outputs, empty=0, users=(0, 0))
    return Profile(ControlFaults(**faults), load, members=1, play_ms=play_ms, swarm=False, hosts=True)


REPLACEMENTS = _on_hosts(12, outputs=1, play_ms=10_000, unmounts=1)
MOUNTS = _on_hosts(3, missing_mounts=0.6, missing_inputs=0.3)
LINKS = _on_hosts(2, closed_ports=0.5, broken_links=0.7)
DEADLY = _on_hosts(2, deadly=0.7)
ALL_DEADLY = _on_hosts(3, play_ms=500, deadly=1)
# Workers that are lost for good while reducers fetch.
SPOT = Profile(
    ControlFaults(fetch_crashes=0.3, wipes=1),
    Load(jobs=(6, 6), maps=(3, 4), reduces=(3,), empty=0, users=(0, 0)),
    cluster=Settings(session=SessionSection(ttl_ms=400, heartbeat_ms=50)), members=1, play_ms=1_200, swarm=False,
)  # fmt: skip
IMPATIENT_SPOT = replace(SPOT, attempt_timeout_s=0.2)  # Just enough for a reducer that does not wait.
FICKLE_SPOT = replace(SPOT, faults=replace(SPOT.faults, fickle=1, fetch_crashes=0.5), play_ms=2_500)
CROWDED_SPOT = replace(
    SPOT,
    faults=replace(SPOT.faults, slow=0.4),
    load=Load(jobs=(3, 3), maps=(8,), reduces=(8,), empty=0, users=(0, 0)),
    play_ms=3_000,
)
MASS_LOSSES = replace(SPOT, faults=ControlFaults(mass_crashes=2, slow=0.5))
SCALE_DOWN = replace(SPOT, faults=ControlFaults(worker_stops=4, slow=0.2))


@dataclass(frozen=True)
class Mutant:
    """A mutant. `apply` applies it. `expected` is a regex for the expected failure, or "" for any."""

    apply: Callable[[Patch], None]
    expected: str = ""
    profile: Profile = HARD
    first: int = 1  # The first seed to try, known to detect it so that the test is fast.


def finding(seed: int, profile: Profile) -> str | None:
    """Run a seed, and return its failure message or None."""
    draw = Random(f"mutant {seed}")
    faults = profile.faults.some(draw, profile.always) if profile.swarm else profile.faults
    try:
        world = ControlWorld(
            seed, faults=faults, load=profile.load, cluster=profile.cluster,
            members=profile.members, hosts=profile.hosts,
        )  # fmt: skip
        world.attempt_timeout_s = profile.attempt_timeout_s
        world.play_all(profile.play_ms * MS)
        world.finish((30_000 if profile.hosts else 6_000) * MS)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return None


def attempt_jumps_the_queue(patch: Patch) -> None:
    """A snapshot does not restore that order, so a restarted master blames other tasks for the loss of the worker."""
    right = AssignmentIndex._take_slots

    def take_slots(self: AssignmentIndex, running: AssignedAttempt, submit: SubmitJob) -> None:
        right(self, running, submit)
        if running.token in self.queued.get(running.session, ()):
            self.queued[running.session].move_to_end(running.token, last=False)

    patch.setattr(AssignmentIndex, "_take_slots", take_slots)


def command_reads_order_of_index(patch: Patch) -> None:
    """A restored master has the same jobs in `begun`, but in another order."""
    right = lost_output.worker_lost

    def worker_lost(state: MasterState, session: WorkerSession, reason: str, **options: bool) -> None:
        right(state, session, f"{reason} during {', '.join(state.started)}", **options)

    patch.setattr(lost_output, "worker_lost", worker_lost)


def _without(claims: PackedWinners, partition: int) -> PackedWinners:
    rest = PackedWinners()
    for other, claim in claims.items():
        if other != partition:
            rest.add(other, claim)
    return rest


def winner_removed_with_session(patch: Patch) -> None:
    """Output that readers may have seen is replaced."""
    right = lost_output.worker_lost

    def worker_lost(state: MasterState, session: WorkerSession, reason: str, **options: bool) -> None:
        right(state, session, reason)
        for (id, stage), winners in state.locks.winners.items():
            for partition in [p for p, claim in winners.items() if claim.session == session.id]:
                if (job := state.active.get(id)) is not None and not job.ended:
                    state.locks.winners[id, stage] = _without(state.locks.winners[id, stage], partition)
                    table = job.stages[stage]
                    table.state[partition] = TaskState.OPEN
                    table.done -= 1
                    table.reopened.append(partition)

    patch.setattr(lost_output, "worker_lost", worker_lost)


def token_counter_rewinds(patch: Patch) -> None:
    """Two attempts write under the same name."""
    right = state_machine.apply_entry

    def apply_entry(state: MasterState, entry: Any) -> Any:
        if entry.epoch > state.epoch:
            state.locks.last_token = max(0, state.locks.last_token - 3)  # As if it were not replicated.
        return right(state, entry)

    patch.setattr(state_machine, "apply_entry", apply_entry)


def state_depends_on_the_process(patch: Patch) -> None:
    """Masters issue different tokens for the same log, as if they depended on set order."""
    count = iter(range(10**9))

    def next_token(self: LockTable) -> Token:
        self.last_token += 1 + next(count) % 7 // 6
        return Token(self.last_token)

    patch.setattr(LockTable, "next_token", next_token)


def new_leader_gives_no_full_lease(patch: Patch) -> None:
    """Every failover expires workers that were healthy under the old leader."""
    right = Controller.__init__

    def init(self: Controller, epoch: Epoch, now: float, limits: LeaderLimits) -> None:
        right(self, epoch, now, limits)
        track_only = self.leases.track_only
        self.leases.track_only = lambda sessions, at: track_only(sessions, min(at, now - limits.ttl_s * 0.7))  # type: ignore[method-assign]

    patch.setattr(Controller, "__init__", init)


def leader_pause_counts_against_leases(patch: Patch) -> None:
    """Suspending and resuming the leader expires all workers."""
    patch.setattr(Leases, "extend_all", lambda self, seconds: None)


def lost_workers_attempts_are_charged(patch: Patch) -> None:
    """A job fails because of cluster faults."""
    right = MasterState.drop_attempt

    def drop_attempt(
        state: MasterState, running: AssignedAttempt, cause: EndCause, reason: str, *, worker_id: int | None = None
    ) -> None:
        right(state, running, cause, reason, worker_id=worker_id)
        if cause == EndCause.LOST_WORKER:
            table = state.jobs[running.attempt.job].stage(running.attempt.stage)
            assert table is not None
            partition = running.attempt.partition
            table.faults.setdefault(partition, []).append(Place("lost"))
            table.ends[EndCause.EXCEPTION] = table.ends.get(EndCause.EXCEPTION, 0) + 1
            table.ends[cause] -= 1

    patch.setattr(MasterState, "drop_attempt", drop_attempt)


def task_reopens_despite_speculative_attempt(patch: Patch) -> None:
    """Losing one of two concurrent attempts starts an unnecessary third."""

    def end_running(
        self: MasterState, job: JobRecord, stage: StageRecord, running: AssignedAttempt, cause: EndCause
    ) -> None:
        stage.end_running(running, cause)
        self.assigned.remove(running, job.submit)
        stage.transition(running.attempt.partition, TaskEvent.ENDED)
        job.version += 1

    patch.setattr(MasterState, "end_running", end_running)


def second_winner(patch: Patch) -> None:
    """An attempt that was declared lost replaces the winner."""

    def seal(self: LockTable, job: Any, stage: Any, partition: int, claim: Any) -> Any:
        self.winners[job, stage] = _without(self.winners.get((job, stage), PackedWinners()), partition)
        self.winners[job, stage].add(partition, claim)
        return claim

    right = transitions._seal

    def again(
        state: MasterState, job: JobRecord, table: StageRecord, reporter: SessionId, item: OutputResult
    ) -> Verdict:
        verdict = right(state, job, table, reporter, item)
        if verdict is Verdict.LOST and job.state == "running":
            winner = state.locks.winner(item.attempt.job, item.attempt.stage, item.attempt.partition)
            if winner is not None:
                claim = type(winner)(item.attempt.attempt, item.token, reporter, item.files, item.input_digest)
                state.locks.seal(item.attempt.job, item.attempt.stage, item.attempt.partition, claim)
                return Verdict.WON
        return verdict

    patch.setattr(LockTable, "seal", seal)
    patch.setattr(transitions, "_seal", again)


def seal_ignores_input_digest(patch: Patch) -> None:
    """Partitions are built from different outputs of one map, so keys are lost or duplicated."""
    patch.setattr(transitions, "_input_is_current", lambda job, table, input_digest: True)


def worker_forgets_its_result_with_its_session(patch: Patch) -> None:
    """A worker deletes the files of its own winning attempt."""
    right = AttemptTable.session_ended

    def session_ended(self: AttemptTable) -> list[Action]:
        actions = right(self)
        reports = self.reports(100)
        return actions + self.verdicts(reports, [Verdict.LOST] * len(reports))

    patch.setattr(AttemptTable, "session_ended", session_ended)


def job_evicted_before_workers_are_notified(patch: Patch) -> None:
    """Map output leaks on workers' disks, because its job is no longer known."""
    patch.setattr(Controller, "_is_forgotten_by_workers", lambda self, job: True)


def lost_upstream_output_not_recomputed(patch: Patch) -> None:
    """Outputs that were lost while unneeded are not recomputed when they are needed again."""
    patch.setattr(lost_output, "rerun_inputs", lambda state, job, table, partitions: None)


def deleted_output_is_not_recomputed(patch: Patch) -> None:
    """Only the output of lost workers is recomputed when it is needed again."""
    right = lost_output._lost_outputs
    patch.setattr(
        lost_output,
        "_lost_outputs",
        lambda state, stage, among: right(state, stage, among) - {*stage.outputs_at(DELETED)},
    )


def downstream_keeps_stale_results(patch: Patch) -> None:
    """A rerun map produces different rows, but later steps keep results derived from the old ones."""
    patch.setattr(JobRecord, "dependents", JobRecord.readers)
    patch.setattr(StageRecord, "forget_output", lambda self, partition: None)


def whole_queue_is_set_up(patch: Patch) -> None:
    """Every queued job has processes on a worker, which exhausts its process limit."""
    patch.setattr(Placer, "_startable_job_count", lambda self: 1_000)


def publication_needs_no_lock(patch: Patch) -> None:
    """A replacement publisher starts while another client holds the lock."""
    patch.setattr(jobs, "NEEDS_LOCK", {TaskKind.SETUP})


def missing_files_prove_that_nothing_was_published(patch: Patch) -> None:
    """A worker without the mount refuses or retracts a publication that another worker started."""

    def trusting(step: Callable[..., Any]) -> Callable[..., Any]:
        def run(self: DirectoryCommitter, *arguments: object) -> Any:
            self.prove_access = lambda: None  # type: ignore[method-assign]
            return step(self, *arguments)

        return run

    def check_only_before_commit(job: JobRecord, kind: TaskKind, session: SessionId, *, is_first: bool) -> int:
        is_blind = kind in (TaskKind.PUBLISH, TaskKind.RETRACT)
        return 0 if is_blind else access.paths_to_check(job, kind, session, is_first=is_first)

    patch.setattr(DirectoryCommitter, "publish", trusting(DirectoryCommitter.publish))
    patch.setattr(DirectoryCommitter, "retract", trusting(DirectoryCommitter.retract))
    patch.setattr(reconciler, "paths_to_check", check_only_before_commit)


def all_workers_see_the_same_files(patch: Patch) -> None:
    """One worker without a mount fails jobs that the others could run."""
    patch.setattr(reconciler, "paths_to_check", lambda job, kind, session, is_first: 0)
    patch.setattr(access, "deny", lambda *arguments: False)


def all_workers_reach_each_other(patch: Patch) -> None:
    """Unfetchable map output is recomputed on arbitrary workers indefinitely."""

    def rerun(state: MasterState, job: JobRecord, reader: SessionId, sources: list[SessionId]) -> None:
        for source in sources:
            list(lost_output._rerun_outputs_at(state, job, source))

    patch.setattr(access, "cut_off", rerun)


def no_task_is_blamed_for_a_lost_worker(patch: Patch) -> None:
    """A task that kills its worker is retried indefinitely."""
    patch.setattr(lost_output, "count_loss", lambda state, session, attempts: None)


def only_first_consumer_needs_output(patch: Patch) -> None:
    """Lost output of a shared parent is not recomputed once its first consumer has finished with it."""
    right = JobRecord.edges_from
    patch.setattr(JobRecord, "edges_from", lambda self, name: right(self, name)[:1])


def broadcast_edge_is_no_dependency(patch: Patch) -> None:
    """A stage keeps results that it computed from broadcast output that has since been replaced."""

    def dependents(self: JobRecord, name: StageName) -> list[StageRecord]:
        found = [name]
        for other, stage in self.stages.items():
            if any(edge.source in found and edge.kind != EdgeKind.BROADCAST for edge in stage.spec.edges):
                found.append(other)
        return [self.stages[other] for other in found[1:]]

    patch.setattr(JobRecord, "dependents", dependents)


def waiting_readers_keep_their_slots(patch: Patch) -> None:
    """Readers fill all slots, and wait for maps that can never run."""
    patch.setattr(SlotLending, "place", lambda *arguments: [])


def waiting_readers_keep_their_gpus(patch: Patch) -> None:
    """The same with GPUs, which a process cannot lend."""
    patch.setattr(reconciler, "_must_not_wait", lambda state, running: False)


def loss_restarts_waiting_readers(patch: Patch) -> None:
    """Each lost worker costs all the blocks that readers have fetched."""
    patch.setattr(reconciler, "_must_not_wait", lambda state, running: True)


def reader_resumes_without_a_slot(patch: Patch) -> None:
    """A reader and the map in its slot run at once, with the memory of one."""
    patch.setattr(attempts, "room_to_resume", lambda slots, width, slots_max: SlotChoice())


def waiting_counts_as_hanging(patch: Patch) -> None:
    """Readers time out, and are charged, while their maps rerun."""
    right = AttemptTable.tick

    def tick(self: AttemptTable, now: float) -> list[Action]:
        before = {token: one.progress_at for token, one in self._attempts.items() if one.is_waiting}
        actions = right(self, now)
        for token, progress_at in before.items():
            attempt = self._attempts[token]
            slot = self._slots[attempt.slot]
            attempt.progress_at = progress_at
            if attempt.is_waiting and now - progress_at > attempt.timeout_s and not slot.is_dying:
                slot.end = (EndCause.TIMEOUT, "no progress")
                actions.append(self._kill(attempt.slot, "no progress"))
        return actions

    patch.setattr(AttemptTable, "tick", tick)


def reader_combines_old_and_new_output(patch: Patch) -> None:
    """A reader keeps the block of a map whose rerun gave other rows, and reports the digest of the new ones."""
    right = lost_output._restart

    def restart(state: MasterState, job: JobRecord, stage: StageRecord, tasks: range, *, reason: str) -> None:
        # Longer jobs would break other invariants first.
        if len(job.stages) > 2:
            right(state, job, stage, tasks, reason=reason)

    patch.setattr(lost_output, "_restart", restart)
    patch.setattr(map_outputs, "replaced_outputs", lambda before, after, numbers: [])


def checkpointed_output_is_recomputed(patch: Patch) -> None:
    """Output that readers could take from the checkpoint costs new attempts."""
    right = lost_output.worker_lost

    def worker_lost(state: MasterState, session: WorkerSession, reason: str, **options: bool) -> None:
        right(state, session, reason, **options)
        for job in state.active.values():
            if job.phase == JobPhase.RUNNING:
                list(lost_output._rerun_outputs_at(state, job, session.id))

    patch.setattr(lost_output, "worker_lost", worker_lost)


def mass_loss_blames_tasks(patch: Patch) -> None:
    """After two mass losses, each task gets a whole worker."""
    for module in (lost_output, worker_blame):
        patch.setattr(module, "excuse_mass_loss", lambda state, interrupted, is_independent: None)


def losses_of_suspects_are_independent(patch: Patch) -> None:
    """Tasks that kill their workers excuse each other again and again."""
    for module in (lost_output, worker_blame):
        patch.setattr(module, "has_suspect_task", lambda state, attempts: False)


def stopped_worker_counts_as_crashed(patch: Patch) -> None:
    """Tasks that outlast the grace period are blamed for a scale-down."""
    right = lost_output.worker_lost

    def worker_lost(state: MasterState, session: WorkerSession, reason: str, **options: bool) -> None:
        state.sessions.drain(session, on=False, reason="")
        right(state, session, reason)

    patch.setattr(lost_output, "worker_lost", worker_lost)


def drain_ignores_map_output(patch: Patch) -> None:
    """A worker leaves as soon as it is idle, and its output is recomputed."""
    patch.setattr(worker_status, "outputs_needed", lambda state, session: 0)


def copy_of_locations_ignores_changes(patch: Patch) -> None:
    """A worker's cached locations get the new version, but keep the old rows."""
    patch.setattr(map_outputs, "_patched", lambda column, partitions, values: column)


def fallback_to_checkpoint_is_no_change(patch: Patch) -> None:
    """Cached locations still name the lost worker, so every reader waits for that to time out."""
    patch.setattr(lost_output, "_fall_back_to_checkpoint", lambda job, session: None)


def coalesced_task_reads_one_partition(patch: Patch) -> None:
    """The other partitions of its range are dropped."""
    patch.setattr(balancing, "_share", lambda own, first, last: PartitionShare(own.first, first, last))


def pieces_divide_both_sides(patch: Patch) -> None:
    """A left row misses the right rows of other maps."""
    right = balancing._hot_partitions

    def hot_partitions(*arguments: Any, **keywords: Any) -> list[balancing.Slice]:
        hot = right(*arguments, **keywords)
        return [msgspec.structs.replace(partition, edges=(0, 1, 2)[: len(partition.edges) + 1]) for partition in hot]

    patch.setattr(balancing, "_hot_partitions", hot_partitions)


def followers_keep_their_number_of_tasks(patch: Patch) -> None:
    """A map after a coalesced stage has tasks without a parent."""
    patch.setattr(StageGraph, "one_to_one_group", lambda graph, name: [name])


def slices_are_chosen_again_after_a_rerun(patch: Patch) -> None:
    """Finished tasks have read other slices than the remaining ones assume."""
    right = JobRecord.balance_readers

    def balance_readers(self: JobRecord, maps: StageRecord) -> None:
        for reduces in self.readers(maps.spec.name):
            if reduces.is_balanced and reduces.spec.balancing is not None and not reduces.spec.balancing.coalesces:
                # The sizes of the rerun show no hot key.
                reduces.slices = []
        right(self, maps)

    patch.setattr(JobRecord, "balance_readers", balance_readers)


MUTANTS = {
    one.apply.__name__: one
    for one in (
        Mutant(
            winner_removed_with_session,
            "had a winner|without all partitions|lost their winners|sealed partitions hold",
            first=3,
        ),
        Mutant(token_counter_rewinds, "token", first=4),
        Mutant(state_depends_on_the_process),
        Mutant(new_leader_gives_no_full_lease, "of uptime, but the lease is", first=2),
        Mutant(leader_pause_counts_against_leases, "of uptime, but the lease is", STOPS, first=9),
        Mutant(lost_workers_attempts_are_charged, "faults are charged", first=2),
        Mutant(attempt_jumps_the_queue, "the restored replica", QUEUED, first=8),
        Mutant(command_reads_order_of_index, "the restored replica diverged", QUEUED, first=5),
        Mutant(task_reopens_despite_speculative_attempt, "running .* attempts", SLOW, first=5),
        Mutant(second_winner, "was won by token|sealed partitions hold", SILENT, first=6),
        Mutant(seal_ignores_input_digest, "different map outputs|from stale output", STALE, first=16),
        Mutant(worker_forgets_its_result_with_its_session, "are gone", SILENT, first=2),
        Mutant(job_evicted_before_workers_are_notified, "keeps blocks", FORGETFUL, first=47),
        Mutant(lost_upstream_output_not_recomputed, "which are gone", CHAINS, first=5),
        Mutant(deleted_output_is_not_recomputed, "which are gone", LOW_DISKS),
        Mutant(downstream_keeps_stale_results, "from stale output", CHAINS, first=5),
        Mutant(only_first_consumer_needs_output, "which are gone", GRAPHS, first=0),
        Mutant(broadcast_edge_is_no_dependency, "from stale output", GRAPHS, first=0),
        Mutant(coalesced_task_reads_one_partition, "exactly once", BALANCED),
        Mutant(pieces_divide_both_sides, "exactly once", BALANCED, first=2),
        Mutant(followers_keep_their_number_of_tasks, "", BALANCED),
        Mutant(slices_are_chosen_again_after_a_rerun, "exactly once", BALANCED, first=3),
        Mutant(whole_queue_is_set_up, "set up ahead of their turn", MORNING),
        Mutant(publication_needs_no_lock, "published without its lock", GUARDED, first=12),
        Mutant(
            missing_files_prove_that_nothing_was_published,
            "was not restored|its output is published",
            REPLACEMENTS,
            first=5,
        ),
        Mutant(all_workers_see_the_same_files, "faults are charged|no such fault", MOUNTS),
        Mutant(all_workers_reach_each_other, "without faults, still unfinished", LINKS, first=8),
        Mutant(no_task_is_blamed_for_a_lost_worker, "without faults, still unfinished", DEADLY, first=2),
        Mutant(waiting_readers_keep_their_slots, "without faults, still unfinished", SPOT),
        Mutant(waiting_readers_keep_their_gpus, "without faults, still unfinished", CROWDED_SPOT, first=2),
        Mutant(loss_restarts_waiting_readers, "could have waited", SPOT),
        Mutant(reader_resumes_without_a_slot, "oversubscribed", CROWDED_SPOT, first=10),
        Mutant(waiting_counts_as_hanging, "faults are charged", IMPATIENT_SPOT, first=16),
        Mutant(reader_combines_old_and_new_output, "a mix of old and new", FICKLE_SPOT, first=14),
        Mutant(checkpointed_output_is_recomputed, "despite its checkpoint", SPOT, first=2),
        Mutant(mass_loss_blames_tasks, "blamed for a mass loss", MASS_LOSSES, first=5),
        Mutant(losses_of_suspects_are_independent, "excused only by suspects", ALL_DEADLY),
        Mutant(stopped_worker_counts_as_crashed, "blamed for the announced loss", SCALE_DOWN, first=3),
        Mutant(drain_ignores_map_output, "although a job needs it", SCALE_DOWN),
        Mutant(copy_of_locations_ignores_changes, "stale location", SPOT, first=3),
        Mutant(fallback_to_checkpoint_is_no_change, "stale location", SPOT, first=2),
    )
}


def statistics(mutants: dict[str, Mutant], seeds: int) -> None:
    """Print how many seeds detect each mutant."""
    for name, one in mutants.items():
        with pytest.MonkeyPatch.context() as patch:
            one.apply(patch)
            found = [finding(seed, one.profile) for seed in range(1, seeds + 1)]
        seen = {seed: text for seed, text in enumerate(found, 1) if text is not None}
        other = {seed: text[:200] for seed, text in seen.items() if not re.search(one.expected, text)}
        print(
            f"{name}: found in {len(seen)} of {seeds} seeds, first in {list(seen)[:3]}; otherwise: {other}", flush=True
        )


if __name__ == "__main__":
    from tests.simulation.cluster.lock_mutants import LOCK_MUTANTS

    logging.disable(logging.WARNING)
    wanted = {**MUTANTS, **LOCK_MUTANTS}
    if len(sys.argv) > 2:
        wanted = {name: one for name, one in wanted.items() if re.search(sys.argv[2], name)}
    statistics(wanted, int(sys.argv[1]) if len(sys.argv) > 1 else 40)
