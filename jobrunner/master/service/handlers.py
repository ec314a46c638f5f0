"""Handlers for worker and client requests.

A paused or partitioned leader may have been deposed without knowing it, so reads wait for the read barrier, in which a
quorum confirms its leadership. Reads with `stale` skip the barrier, and any master serves them.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol

import msgspec

from jobrunner.master.group.membership import GroupMembership
from jobrunner.master.leader.leases import heartbeat_ms_of
from jobrunner.master.leader.reconciler import WorkerReconciler
from jobrunner.master.locks.sessions import STOPPING
from jobrunner.master.service.lock_handlers import LockRequests, StateAccess
from jobrunner.master.service.validation import validate, validate_result, without_invalid_weights
from jobrunner.master.state import commands
from jobrunner.master.state.model import MasterState
from jobrunner.master.views import history, tasks, winners, worker_status
from jobrunner.master.views import jobs as views
from jobrunner.master.views.avoidance import with_avoided_workers
from jobrunner.master.views.changes import ChangeLog
from jobrunner.master.views.demand import slot_demand, with_shortage
from jobrunner.master.views.map_outputs import PART_BYTES, MapOutputsCache
from jobrunner.master.views.wait_reasons import with_throttling, without_quorum
from jobrunner.protocol import client as client_protocol
from jobrunner.protocol import worker as worker_protocol
from jobrunner.protocol.cluster import (
    AddMaster,
    DrainStatus,
    DrainWorker,
    ForgetWorker,
    GetMasters,
    GetSlots,
    MasterList,
    PromoteMaster,
    RemoveMaster,
    ScaleWorkers,
    SlotCount,
    SlotDemand,
)
from jobrunner.protocol.locations import check_locations
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.rpc.channel import FRAME_BYTES_MAX, PAGE_BYTES
from jobrunner.protocol.status import Changes, GetChanges, JobList, JobStatus, MasterInfo
from jobrunner.protocol.values import DEFAULT_QUEUE
from jobrunner.support.errors import JobEnded, NotLeader, RequestRefused, SessionEnded
from jobrunner.support.ids import Hash, JobId, SessionId

_ENVELOPE_BYTES = 1_024  # Size of a response, excluding the job status in it.

# Batches per heartbeat interval in a large cluster: one every 50 ms for 2,000 workers.
_HEARTBEAT_BATCHES = 80

_SLOW_FUNCTION_POLL_S = 1.0


class Master(StateAccess, Protocol):
    """The interface of the master process that request handlers use."""

    @property
    def membership(self) -> GroupMembership: ...

    async def transfer(self, master_id: int) -> int:
        """Transfer leadership to this master id and return the leader's id.

        Raises NotLeader, RequestRefused, ClusterUnavailable.
        """
        ...

    def wake(self) -> None:
        """Schedule a controller tick."""
        ...

    def own_info(self) -> MasterInfo: ...
    async def cluster_info(self, after: int | None) -> msgspec.Struct: ...


class _Waiter(msgspec.Struct, eq=False):
    job: JobId
    version: int  # The request is answered once the job's version exceeds this, or the job ends.
    cleaned_up: bool  # The job counts as ended only after its cleanup.
    future: asyncio.Future[None]


class RequestDispatcher:
    def __init__(self, master: Master) -> None:
        self._master = master
        self._waiters: set[_Waiter] = set()
        self._locks = LockRequests(master)
        self._changes = ChangeLog()
        self._map_outputs_cache = MapOutputsCache(PART_BYTES)

        # The requests that only read the state. Each has the field `stale`.
        self._reads: dict[type, Callable[[MasterState, Any], msgspec.Struct]] = {
            worker_protocol.GetMapOutputs: self._map_outputs_cache.part,
            worker_protocol.GetWinners: lambda state, message: winners.winners(state, message.job, message.offset),
            client_protocol.GetJob: self._get_job,
            client_protocol.ListJobs: self._list_jobs,
            client_protocol.FindJobs: lambda state, message: views.find_jobs(state, message.prefix),
            client_protocol.GetAttempts: partial(tasks.attempt_list, bytes_max=PAGE_BYTES),
            client_protocol.GetHistory: history.job_history,
            client_protocol.GetColumns: tasks.task_columns,
            client_protocol.GetClusterEvents: history.cluster_events,
        }

        self._handlers: dict[type, Callable[[Any], Awaitable[msgspec.Struct]]] = {
            **dict.fromkeys(self._reads, self._read),
            worker_protocol.RegisterWorker: self._register,
            worker_protocol.WorkerHeartbeat: self._heartbeat,
            worker_protocol.DrainSession: self._drain_session,
            worker_protocol.LeaveCluster: self._leave,
            worker_protocol.Report: self._report,
            # Map output that a worker already has on its disk.
            worker_protocol.OfferBlocks: self._offer,
            worker_protocol.ReportLostOutput: self._lost_output,
            # Calls of a user's function under a rate limit.
            worker_protocol.ReserveCalls: self._reserve_calls,
            client_protocol.HaveBlobs: self._have_blobs,
            client_protocol.PutBlob: self._put_blob,
            client_protocol.SubmitJob: lambda message: self._submit(message, {}),
            client_protocol.SubmitWithBlobs: lambda message: self._submit(message.job, message.blobs),
            client_protocol.KillJob: self._kill,
            client_protocol.PrioritizeJob: self._prioritize,
            client_protocol.WaitJob: self._wait_job,
            GetChanges: self._get_changes,
            GetSlots: self._get_slots,
            ScaleWorkers: self._scale_workers,  # From the autoscaler of elastic workers.
            DrainWorker: self._drain_worker,
            ForgetWorker: self._forget_worker,
            client_protocol.GetCluster: self._get_cluster,
            client_protocol.TransferLeadership: self._transfer,
            **dict.fromkeys((GetMasters, AddMaster, PromoteMaster, RemoveMaster), self._handle_membership),
            **self._locks.handlers,
        }

    async def handle(self, message: msgspec.Struct) -> msgspec.Struct:
        handler = self._handlers.get(type(message))
        if handler is None:
            raise RequestRefused(f"{type(message).__name__} is not a request to a master")
        return await handler(validate(message))

    async def _read(self, message: Any) -> msgspec.Struct:
        if not message.stale:
            await self._master.barrier()
        return self._reads[type(message)](self._master.state, message)

    # --- workers -----------------------------------------------------------------------------------------------------

    async def _register(self, message: worker_protocol.RegisterWorker) -> worker_protocol.Registration:
        controller = self._master.require_leader()
        existing = self._master.state.sessions.find_process(message.directory, message.process)
        if existing is not None:
            # A retry: the lease must not expire before the response is sent.
            controller.leases.renew(existing.id, self._master.now())

        session: SessionId = await self._master.propose(
            commands.RegisterSession(
                directory=message.directory,
                process=message.process,
                name=message.name,
                address=message.address,
                pid=message.pid,
                host=message.host,
                slots=message.slots,
                capacity=message.capacity,
            )
        )

        # Renew the lease again, because a process that is retrying its registration sends no heartbeats yet.
        controller.leases.renew(session, self._master.now())
        session_settings = self._master.settings.session
        heartbeat_ms = heartbeat_ms_of(session_settings, len(self._master.state.sessions.live))
        return worker_protocol.Registration(session, controller.epoch, heartbeat_ms)

    async def _heartbeat(self, message: worker_protocol.WorkerHeartbeat) -> worker_protocol.WorkerHeartbeatAck:
        controller = self._master.require_leader()
        await self._check_session(message.session)
        now = self._master.now()
        controller.on_heartbeat(message, now)
        session_settings = self._master.settings.session
        heartbeat_ms = heartbeat_ms_of(session_settings, len(self._master.state.sessions.live))
        # A large cluster: batch heartbeats to share a read barrier.
        if heartbeat_ms > session_settings.heartbeat_ms:
            batch_s = heartbeat_ms / 1000 / _HEARTBEAT_BATCHES
            await asyncio.sleep(batch_s - now % batch_s)
            if self._master.require_leader() is not controller:
                raise NotLeader("this master was elected again after the heartbeat had arrived", leader="")
        self._master.wake()
        # A deposed leader must not acknowledge, so that the worker looks for the new leader.
        await self._master.barrier()
        return worker_protocol.WorkerHeartbeatAck(controller.epoch, heartbeat_ms)

    async def _drain_session(self, message: worker_protocol.DrainSession) -> DrainStatus:
        await self._master.barrier()
        await self._check_session(message.session)
        sessions = self._master.state.sessions
        if not sessions.is_draining(sessions.live[message.session]):
            await self._master.propose(commands.DrainWorkers([message.session], True, STOPPING))
            self._master.wake()
        return worker_status.draining(self._master.state, [message.session])

    async def _leave(self, message: worker_protocol.LeaveCluster) -> Ack:
        await self._master.propose(commands.LeaveSession(message.session, "it was shut down"))
        return Ack()

    async def _check_session(self, session: SessionId) -> None:
        """Raise SessionEnded if the session has ended.

        The worker then stops all its attempts, so the barrier first rules out that this master's state is stale.
        """
        if session not in self._master.state.sessions.live:
            await self._master.barrier()
        if session not in self._master.state.sessions.live:
            raise SessionEnded(f"session {session} has ended")

    async def _report(self, message: worker_protocol.Report) -> worker_protocol.ReportResponse:
        controller = self._master.require_leader()
        jobs = self._master.state.jobs
        items = [validate_result(jobs.get(result.attempt.job), result) for result in message.items]
        verdicts = await self._master.propose(commands.EndAttempts(message.session, items))
        controller.on_report(message.session, message.items, message.run_us, self._master.now())
        return worker_protocol.ReportResponse(verdicts)

    async def _offer(self, message: worker_protocol.OfferBlocks) -> worker_protocol.OfferResponse:
        jobs = self._master.state.jobs
        blocks = [without_invalid_weights(jobs.get(block.attempt.job), block) for block in message.blocks]
        return worker_protocol.OfferResponse(await self._master.propose(commands.Offer(message.session, blocks)))

    async def _lost_output(self, message: worker_protocol.ReportLostOutput) -> Ack:
        self._master.require_leader()
        await self._check_session(message.session)
        if message.kind is worker_protocol.LossKind.UNREACHABLE:
            controller = self._master.require_leader()
            if not controller.is_link_broken(self._master.state, message.reader, message.lost):
                # The reader keeps trying, and reports again.
                return Ack()
        await self._master.propose(commands.LoseOutput(message.reader, message.lost, message.kind))
        return Ack()

    async def _reserve_calls(self, message: worker_protocol.ReserveCalls) -> worker_protocol.CallsReserved:
        # Without the barrier, a deposed leader and its successor could both grant calls.
        await self._master.barrier()
        if message.job not in self._master.state.active:
            raise JobEnded(f"job {message.job} has ended")
        controller = self._master.require_leader()
        reservation = controller.rate_limits.reserve(message, self._master.now(), self._master.wall_ms())
        return worker_protocol.CallsReserved(reservation.delay_s, reservation.count)

    async def _get_slots(self, message: GetSlots) -> SlotCount:
        if planned_slots := self._master.require_leader().scaling.planned_slots:  # Set by the autoscaler.
            return SlotCount(planned_slots)
        sessions = self._master.state.sessions
        workers = [worker for worker in sessions.live.values() if not sessions.is_draining(worker)]
        machines = {worker.place.machine for worker in workers}
        return SlotCount(sum(worker.slots for worker in workers), spans_hosts=len(machines) != 1)

    async def _scale_workers(self, message: ScaleWorkers) -> SlotDemand:
        self._master.require_leader().on_scaling(message, self._master.now())
        # The scaler repeats a request until busy slots become free. Those repeats must not fill the log.
        state = self._master.state
        resizes = [(id, slots) for id, slots in message.slots if state.assigned.can_resize(id, slots)]
        if resizes:
            await self._master.propose(commands.ResizeWorkers(resizes))
        else:
            await self._master.barrier()
        self._master.wake()

        leader = self._master.require_leader()
        return slot_demand(self._master.state, leader, now=self._master.now(), now_ms=self._master.wall_ms())

    async def _drain_worker(self, message: DrainWorker) -> DrainStatus:
        await self._master.barrier()
        state = self._master.state
        sessions = [session for session in state.sessions.live.values() if session.name == message.worker]
        if not sessions:
            ids = sorted({session.name for session in state.sessions.live.values()})
            listed = ", ".join(map(str, ids[:50])) or "none"
            raise RequestRefused(f"there is no live worker {message.worker} (live workers: {listed})")
        is_change = any(state.sessions.is_draining(session) != message.on for session in sessions)
        if is_change or any(state.sessions.is_stopping(session.directory) for session in sessions):
            await self._master.propose(
                commands.DrainWorkers([session.id for session in sessions], message.on, message.reason)
            )
            self._master.wake()
        return worker_status.draining(state, [session.id for session in sessions])

    async def _forget_worker(self, message: ForgetWorker) -> Ack:
        await self._master.barrier()
        sessions = self._master.state.sessions
        lost = [directory for directory, session in sessions.lost.items() if session.name == message.worker]
        if lost:
            await self._master.propose(commands.ForgetWorkers(lost))
        elif any(session.name == message.worker for session in sessions.live.values()):
            raise RequestRefused(f"worker {message.worker} is live: drain it and stop it first")
        return Ack()

    # --- clients -----------------------------------------------------------------------------------------------------

    async def _have_blobs(self, message: client_protocol.HaveBlobs) -> client_protocol.MissingBlobs:
        self._master.require_leader().touch_blobs(message.hashes, self._master.now())  # Postpones their expiry.
        stored = self._master.state.blobs.complete
        return client_protocol.MissingBlobs([hash for hash in message.hashes if hash not in stored])

    async def _put_blob(self, message: client_protocol.PutBlob) -> Ack:
        self._master.require_leader()
        self._check_blob(message.total)
        await self._master.propose(commands.PutChunk(message.hash, message.offset, message.total, message.data))
        return Ack()

    def _check_blob(self, total_bytes: int) -> None:
        limits = self._master.settings.limits
        if total_bytes > limits.job_bytes_max:
            raise RequestRefused(
                f"a blob of {total_bytes} bytes is too large: limits.job_bytes_max is {limits.job_bytes_max}"
            )

    async def _submit(
        self, message: client_protocol.SubmitJob, blobs: dict[Hash, bytes]
    ) -> client_protocol.SubmitResponse:
        self._master.require_leader()
        limits = self._master.settings.limits
        for data in blobs.values():
            self._check_blob(len(data))
        size = sum(blob.bytes for blob in message.large_blobs)
        if size > limits.job_data_bytes_max:
            raise RequestRefused(
                f"the job has {size} bytes of data: limits.job_data_bytes_max is {limits.job_data_bytes_max}"
            )
        for spec in message.stages:
            if spec.tasks > limits.tasks_max:
                raise RequestRefused(
                    f"stage {spec.name} has {spec.tasks} tasks: limits.tasks_max is {limits.tasks_max}"
                )

        # A run with nothing to do needs no slot or lock.
        if message.report is not None:
            return client_protocol.SubmitResponse(message.job, await self._master.propose(commands.Submit(message)))
        if message.job not in self._master.state.jobs:
            self._check_new_job(message)
        for spec in message.stages:
            if not spec.locations:
                continue
            stored_blob = self._master.state.blobs.complete.get(spec.locations)
            for data in filter(None, (blobs.get(spec.locations), stored_blob)):
                check_locations(data, splits=spec.tasks)
        if lock_service := message.lock_service or self._master.settings.output.external_lock:
            from jobrunner.master.external_locks.address import check_external_lock  # Lazy: rarely needed.

            check_external_lock(lock_service, message.output)
            message = msgspec.structs.replace(message, lock_service=lock_service)
        is_existing: bool = await self._master.propose(commands.Submit(message, blobs))
        return client_protocol.SubmitResponse(message.job, is_existing)

    def _check_new_job(self, message: client_protocol.SubmitJob) -> None:
        state = self._master.state
        settings = self._master.settings
        queues = {DEFAULT_QUEUE: None} | settings.queues
        if message.queue not in queues:
            raise RequestRefused(f"there is no queue {message.queue!r}; the queues are {', '.join(queues)}")
        for spec in message.stages:
            if text := worker_status.explain_unsatisfiable(state, spec.resources):
                raise RequestRefused(f"job {message.job}: {text}")
        if len(state.active) >= settings.limits.jobs_running_max:
            raise RequestRefused(f"{len(state.active)} jobs are already running, which reaches limits.jobs_running_max")

    async def _kill(self, message: client_protocol.KillJob) -> JobStatus:
        await self._master.propose(commands.Kill(message.job, message.reason))
        return self._status(message.job)

    async def _prioritize(self, message: client_protocol.PrioritizeJob) -> JobStatus:
        await self._master.propose(commands.Prioritize(message.job, message.priority))
        return self._status(message.job)

    def _get_job(self, state: MasterState, message: client_protocol.GetJob) -> JobStatus:
        status = self._status(message.job)
        if message.wants_script and (script := state.job(message.job).submit.script):
            return msgspec.structs.replace(status, command=script)
        return status

    def _status(self, job: JobId) -> JobStatus:
        try:
            workers: Mapping[SessionId, WorkerReconciler] | None = self._master.require_leader().workers
        except NotLeader:
            workers = None
        state = self._master.state
        now_ms = time.time_ns() // 1_000_000
        slow_function = self._slow_function(job)
        status = views.job_status(state, state.job(job), workers=workers, now_ms=now_ms, slow_function=slow_function)
        return self._status_for_client(status)

    def _slow_function(self, job: JobId) -> worker_protocol.SlowFunction | None:
        try:
            return self._master.require_leader().slow_functions.get(job)
        except NotLeader:
            return None

    def _status_for_client(self, status: JobStatus) -> JobStatus:
        """Trim a status to fit in a frame, and add the wait reasons that are not in the replicated state."""
        return views.fit_status(self._with_leader_view(status), FRAME_BYTES_MAX - _ENVELOPE_BYTES)

    def _with_leader_view(self, status: JobStatus) -> JobStatus:
        try:
            controller = self._master.require_leader()
        except NotLeader as error:
            # Another master leads. Otherwise, report that there is no quorum.
            if error.fields["leader"]:
                return status
            return without_quorum(status)

        state = self._master.state
        now = self._master.now()
        rule = controller.placement_rule(state, now)
        status = with_avoided_workers(state, status, rule, unhealthy=controller.health.reasons(now))
        status = with_shortage(state, status, controller.scaling.shortages, rule)
        return with_throttling(status, controller.rate_limits.throttling(status.id, now))

    async def _wait_job(self, message: client_protocol.WaitJob) -> JobStatus:
        self._master.require_leader()
        if message.job not in self._master.state.jobs:
            # A deposed leader may have missed the submission.
            await self._master.barrier()
        waiter = _Waiter(message.job, message.version, message.cleaned_up, asyncio.get_running_loop().create_future())
        if not self._should_wake(waiter):
            self._waiters.add(waiter)
            try:
                async with asyncio.timeout(message.timeout_ms / 1000):
                    await self._until_woken(waiter)
            except TimeoutError:
                self._master.require_leader()
            finally:
                self._waiters.discard(waiter)
        return self._status(message.job)

    async def _until_woken(self, waiter: _Waiter) -> None:
        """Also return once the job has a slow function, since the user may want to restart. No log entry says that."""
        slow_function = self._slow_function(waiter.job)
        while not waiter.future.done() and self._slow_function(waiter.job) == slow_function:
            await asyncio.wait([waiter.future], timeout=_SLOW_FUNCTION_POLL_S)
        if waiter.future.done():
            waiter.future.result()

    def _should_wake(self, waiter: _Waiter) -> bool:
        job = self._master.state.jobs.get(waiter.job)
        if job is None:
            return True
        if job.version > waiter.version:
            return True
        if waiter.cleaned_up:
            return job.cleaned_up
        return job.ended

    def applied(self) -> None:
        """Wake requests that are waiting for a log entry."""
        self._locks.applied()

    def changed(self) -> None:
        """Wake requests whose awaited job has changed."""
        self._map_outputs_cache.keep_active(self._master.state)
        for waiter in list(self._waiters):
            if not waiter.future.done() and self._should_wake(waiter):
                waiter.future.set_result(None)

    def on_leadership_lost(self) -> None:
        """Fail all waiting requests with NotLeader, so that clients retry on the new leader."""
        self._locks.on_leadership_lost()
        for waiter in list(self._waiters):
            if not waiter.future.done():
                waiter.future.set_exception(NotLeader("this master is no longer the leader", leader=""))

    def _list_jobs(self, state: MasterState, message: client_protocol.ListJobs) -> JobList:
        page = views.job_list(state, message)
        return msgspec.structs.replace(page, jobs=[self._status_for_client(status) for status in page.jobs])

    async def _get_changes(self, message: GetChanges) -> Changes:
        index = self._master.own_info().applied_index
        return self._changes.since(self._master.state, index, message.after)

    async def _get_cluster(self, message: client_protocol.GetCluster) -> msgspec.Struct:
        if not message.stale:
            await self._master.barrier()
        return await self._master.cluster_info(message.after)

    async def _handle_membership(self, message: GetMasters | AddMaster | PromoteMaster | RemoveMaster) -> MasterList:
        return await self._master.membership.handle(message)

    async def _transfer(self, message: client_protocol.TransferLeadership) -> client_protocol.TransferResponse:
        return client_protocol.TransferResponse(await self._master.transfer(message.master))
