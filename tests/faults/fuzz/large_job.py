"""A fuzzer run of one job with many stages, which meets each kind of loss when most of its work is done."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

import msgspec
from msgspec.structs import replace

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.group.backup import reset_for_new_group
from jobrunner.master.state.commands import DrainWorkers, EndSession
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.state.tasks import COMMIT_KINDS, DIGEST_MASK, AssignedAttempt
from jobrunner.protocol import client, worker
from jobrunner.protocol.cluster import GetSlots
from jobrunner.protocol.values import (
    BalancingRule,
    Capacity,
    DenialKind,
    EndCause,
    HostInfo,
    OutputFile,
    PartitionWeight,
    TaskKind,
    Weights,
)
from jobrunner.support.ids import SessionId, job_id_from_number
from jobrunner.support.spec.notes import AttemptNotes, CallCounts
from tests.faults.fuzz.campaign import Campaign
from tests.support.masters.invariants import check_state

JOB = job_id_from_number(1)
_WORKERS = 2
_LATE = 0.9  # The share of the stages that is complete before a fault.

# Only a job with failed calls and provisional errors needs the checks that compare stages with each other.
_NOTES = AttemptNotes(
    phase_us={"read": 5, "fetch": 9},
    calls={"parse": CallCounts(records=1_000, failed=1, reason="ValueError")},
    provisional_errors={"id": "no record has the field id"},
    dismissed=("id",),
)


class LargeJobRun(Campaign):
    """`measure` wraps each step that would block a master's event loop, and gets its name."""

    def __init__(
        self,
        stages: list[client.StageSpec],
        *,
        seed: int,
        measure: Callable[[str], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        super().__init__(seed, validated=True)
        self._stages = stages
        self._measure = measure
        self._processes = 0
        self._blocks: dict[SessionId, list[worker.BlockOffer]] = {}

    @property
    def job(self) -> JobRecord:
        return self.master.state.jobs[JOB]

    def run_with_faults(self) -> None:
        asyncio.run(self._run_with_faults())

    async def _run_with_faults(self) -> None:
        for number in range(_WORKERS):
            await self._register(number)
        await self._submit()

        faults = [self._lose_all_disks, self._restart_worker, self._drain_worker, self._restore_backup, self._deny]
        self._rng.shuffle(faults)
        for fault in faults:
            while sum(stage.complete for stage in self.job.stages.values()) < _LATE * len(self._stages):
                await self._round()
            await fault()
            await self._check()

            # The new leader has only a snapshot.
            self.master.state = decode_state(encode_state(self.master.state))
            self.master.elect()
            await self._round()
            await self._check()

        while not self.job.cleaned_up:
            await self._round()
        await self._check()

    async def _request(self, message: msgspec.Struct) -> object:
        with self._measure(type(message).__name__):
            return await self._ask(message)

    async def _register(self, number: int) -> SessionId:
        self._processes += 1
        host = HostInfo(f"host{number}", "boot", "pids")
        # Many stages of a wide job then end in one report, and some are left for later.
        slots = max(1, len(self._stages) // 40)
        message = worker.RegisterWorker(f"dir{number}", str(self._processes), number, f"host{number}:1", 1, host, slots)
        await self._request(replace(message, capacity=Capacity(1_000 * slots, slots << 30)))
        return self.master.state.sessions.by_directory[f"dir{number}"]

    async def _submit(self) -> None:
        rule = BalancingRule(sides=((0,),))
        stages = [replace(spec, balancing=rule) if spec.kind is TaskKind.REDUCE else spec for spec in self._stages]
        blobs = {blob_hash(data): data for data in (b"plan", b"code")}
        plan, code = blobs
        job = client.SubmitJob(JOB, "large", "/out", plan, code, stages, 4, 1, keeps=client.WorkRetention.WORKERS)
        await self._request(client.SubmitWithBlobs(job, blobs))

    # --- progress ----------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        master = self.master
        master.seconds += 0.3
        for session in master.state.sessions.live:
            master.controller.on_heartbeat(self._peers.heartbeat(session), master.seconds)
        with self._measure("tick"):
            master.tick()

    async def _round(self) -> None:
        """Assign tasks, and finish all that have their input."""
        self._tick()
        assert self.job.error is None, self.job.error
        assigned = self.master.state.assigned.by_session
        results = {session: self._results(session) for session in assigned}
        for session, items in results.items():
            if items:
                await self._request(worker.Report(session, items, 100_000 * len(items)))

    def _results(self, session: SessionId) -> list[worker.Ended]:
        items = []
        for running in self.master.state.assigned.by_session[session].values():
            job, stage = self.master.state.records_of(running.attempt)
            if not stage.needs_input(running.attempt.partition) or not job.input_lost(stage, running.attempt.partition):
                items.append(self._result(running))
        return items

    def _result(self, running: AssignedAttempt) -> worker.Ended:
        attempt, token = running.attempt, running.token
        if running.kind in COMMIT_KINDS:
            return worker.CommitTaskResult(attempt, token, worker.CommitOutcome.DONE)

        job, stage = self.master.state.records_of(attempt)
        input_digest = job.input_digest(stage, attempt.partition)
        assert input_digest is not None
        if stage.spec.final:
            files = [OutputFile("main", f"part-{attempt.partition}", 1, 10, "crc32:0")]
            return worker.OutputResult(attempt, token, files, input_digest, {}, notes=_NOTES)

        digest = (7 * input_digest + attempt.partition + 1) & DIGEST_MASK
        weights = Weights((PartitionWeight(0, 900, 9),))
        block = worker.BlockOffer(attempt, token, digest, 1, 10, input_digest=input_digest, notes=_NOTES)
        self._blocks.setdefault(running.session, []).append(block)
        return worker.MapResult(attempt, token, digest, 1, 10, {}, input_digest, weights, notes=_NOTES)

    async def _check(self) -> None:
        check_state(self.master.state)
        self.master.check_replica()
        with self._measure("views"):
            await self._check_views(with_metrics=True)
            await self._ask(GetSlots())

    # --- faults ------------------------------------------------------------------------------------------------------

    async def _lose_all_disks(self) -> None:
        for session in list(self.master.state.sessions.live):
            with self._measure("EndSession"):
                self.master.apply(EndSession(session, "lost"))
        for number in range(_WORKERS):
            await self._register(number)

    async def _restart_worker(self) -> None:
        blocks = self._blocks.get(self.master.state.sessions.by_directory["dir0"], [])
        await self._request(worker.OfferBlocks(await self._register(0), blocks))

    async def _drain_worker(self) -> None:
        session = self.master.state.sessions.by_directory["dir1"]
        self.master.apply(DrainWorkers([session], on=True, reason="maintenance"))
        self._tick()
        await self._check()
        self.master.apply(DrainWorkers([session], on=False, reason=""))

    async def _restore_backup(self) -> None:
        master = self.master
        with self._measure("restore"):
            master.state = decode_state(encode_state(master.state))
            reset_for_new_group(master.state, master.wall_ms())
        master.replica = decode_state(encode_state(master.state))
        master.elect()
        for number in range(_WORKERS):
            await self._register(number)

    async def _deny(self) -> None:
        """Exclude a worker from the input, after which each task is checked against each worker."""
        self._tick()
        assert self.job.phase is JobPhase.RUNNING
        running = next(iter(self.master.state.assigned.by_token.values()))
        denial = worker.Denial(1, DenialKind.TEMPORARY, "is not mounted")
        failure = worker.AttemptFailure(running.attempt, running.token, EndCause.NO_ACCESS, "", denials=(denial,))
        await self._request(worker.Report(running.session, [failure], 0))
