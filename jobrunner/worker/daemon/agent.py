"""The agent: a worker's long-lived process, which mediates between the masters and the child processes.

It performs the actions returned by `core/attempts.py`. It never blocks, and never runs or unpickles user code. A single
port serves block files and logs. If the agent is killed, its children die too. If the agent is suspended for too
long, its session expires. The masters then reject outdated results, and the agent deletes their files.
"""

import asyncio
import contextlib
import gc
import logging
import os
import signal
import time
import uuid
from collections import deque
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any

import msgspec

from jobrunner.data.storage.blobs import ARGUMENTS_BLOB, ENV_BLOB, SECRET_BLOBS
from jobrunner.data.storage.urls import is_local
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.resume.records import stored_name
from jobrunner.engine.resume.retention import FINISHED
from jobrunner.engine.runtime import ipc
from jobrunner.engine.shipping.variables import stored_env
from jobrunner.engine.shuffle.files.blocks import SUFFIX, block_file, delete_blocks, scan_blocks
from jobrunner.protocol.client import GetJob, JobState
from jobrunner.protocol.cluster import MasterList
from jobrunner.protocol.host import this_host
from jobrunner.protocol.messages import LeaderChanged, message_decoder
from jobrunner.protocol.rpc.address import join_address, split_address
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.server import LazyHandler, WebLoader
from jobrunner.protocol.rpc.tls import certificates_of
from jobrunner.protocol.rpc.transfer import BlobId
from jobrunner.protocol.secret_masking import mask_values, sanitize, secret_values
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import (
    RESERVE_TIMEOUT_S,
    AttemptFailure,
    BlockOffer,
    CallsReserved,
    Instruct,
    LossKind,
    MapResult,
    OutputResult,
    Preload,
    RegisterWorker,
    ReserveCalls,
    Start,
    Verdict,
)
from jobrunner.support.errors import (
    ClusterUnavailable,
    CorruptData,
    DirectoryCopied,
    JobEnded,
    JobrunnerError,
    LogTooNew,
    RequestRefused,
    UnknownJob,
)
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import AttemptId, JobId, Token
from jobrunner.support.system.disk_limit import set_disk_limit
from jobrunner.support.system.event_loop import run_loop
from jobrunner.worker.core import actions
from jobrunner.worker.core.attempts import USER_KINDS, AttemptTable
from jobrunner.worker.daemon.artifact_cache import ArtifactCache
from jobrunner.worker.daemon.input_waits import InputWaits
from jobrunner.worker.daemon.master_session import MasterSession, watch_load
from jobrunner.worker.daemon.server import WorkerParts, WorkerTotals, make_server
from jobrunner.worker.daemon.temporary_results import sweep_results
from jobrunner.worker.directory import (
    AgentConfig,
    Janitor,
    blob_file,
    delete_attempt,
    delete_files,
    delete_leftovers,
    drop_job,
    jobs_with_files,
    lacking_bytes,
    open_directory,
    split_file,
    write_new_identity,
)
from jobrunner.worker.logs.archive import LogArchive
from jobrunner.worker.logs.capture import AttemptLog, log_directory
from jobrunner.worker.logs.replay_files import keep_for_replay, replay_blobs, replay_file
from jobrunner.worker.process.forkserver import ForkServerHandle
from jobrunner.worker.process.pool import CLOSE_POLL_S, ImportFailure, Pool
from jobrunner.worker.process.thread_pools import missing_thread_variables
from jobrunner.worker.resources import MemoryWatch, WatchedAttempt, default_limit, memory_message

logger = logging.getLogger(__name__)

_TICK_S = 0.1

# Minimum timeout of commit tasks, since attempt.timeout_ms is meant for user code.
_COMMIT_TIMEOUT_S = 600.0

# Delay between retries of fetching an attempt's artifacts: its plan, code and input locations.
_RETRY_S = 0.5

# How long to wait for a killed slot to exit. Only a slot stuck on a dead mount takes longer.
_EXIT_WAIT_S = 30.0

# Maximum rejected fetches. Fetches that raise ClusterUnavailable are limited by time instead.
_REFUSALS_MAX = 60

# Buffered until the session starts. The leader resends any that are dropped.
_EARLY_INSTRUCTIONS_MAX = 64

# No user code runs after these.
_FINAL_TASK_KINDS = (TaskKind.PUBLISH, TaskKind.RETRACT, TaskKind.CLEANUP)

_IDLE_JOBS_MAX = 4  # Maximum number of idle jobs that may keep their processes.


class Agent:
    """The main object of a worker. Create it inside a running event loop, then await `run`."""

    def __init__(self, config: AgentConfig, fork_server: ForkServerHandle, load_web: WebLoader[WorkerParts]) -> None:
        self.config = config
        self.address = ""
        self._load_web = load_web
        self._settings = config.settings
        self._core = AttemptTable(
            config.slots,
            slot_attempts_max=config.settings.attempt.slot_attempts_max,
            gpus=config.gpus,
            retry_wait_s=config.settings.worker.retry_wait_ms / 1000,
        )

        self._directory = open_directory(config.directory, config.cluster_id)
        self._disk_limit = config.disk_limit
        set_disk_limit(self._disk_limit)
        self._blocks = Path(self._directory.below("blocks"))
        self._finished_work_roots = config.finished or (self._directory.below(FINISHED),)
        self._pool = Pool(fork_server, self)
        self._decoder = message_decoder()

        self._early_instructions: deque[Instruct] = deque(maxlen=_EARLY_INSTRUCTIONS_MAX)
        self._stopping: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._was_terminated = False
        self._tasks: set[asyncio.Task[None]] = set()

        # By job, what finished attempts pass on to the next ones, which may run in new processes.
        self._consecutive_failures: dict[JobId, list[dict[str, int]]] = {}
        self._scratch: dict[int, str] = {}  # Scratch directory of each slot that has run an attempt.
        self._importing: dict[Token, JobId] = {}  # Attempts that wait for the import of their job's modules.
        self._preparing: dict[Token, asyncio.Task[None]] = {}
        self._jobs_with_replay_blobs: set[JobId] = set()  # Unfinished jobs with blobs kept for `jobrunner replay`.

        self._memory = MemoryWatch(config.capacity.memory_bytes)
        self._thread_variables = missing_thread_variables()  # Names such as OMP_NUM_THREADS that the user has not set.
        self._actions: deque[actions.Action] = deque()  # The action at the front is the one in progress.
        self._slot_memory = default_limit(config.settings, config.capacity, config.slots)

        self._totals = WorkerTotals()
        self._log_store = LogArchive(config.settings, config.cluster_dir)
        self._server = make_server(
            config,
            self._totals,
            self._log_store,
            identity=self._directory.uuid,
            blocks=self._blocks,
            finished=self._finished_work_roots[0],
            masters=lambda: self._masters,
        )

    # --- lifecycle ---------------------------------------------------------------------------------------------------

    async def run(self) -> int:
        """Run until `stop` is called or a fatal error occurs. Return the exit status."""
        config = self.config
        delete_leftovers(self._directory)
        bound = await self._server.start(config.host, config.port)
        host, port = split_address(bound)
        self.address = join_address(config.advertised_host or host, config.advertised_port or port)

        self._masters = MasterClient(
            config.masters,
            cluster_id=config.cluster_id,
            cluster_token=config.cluster_token,
            role="worker",
            identity=self._directory.uuid,
            name=f"worker-{config.name}",
            number=config.name,
            decode=self._decoder.decode,
            on_push=self._on_push,
            settings=self._settings,
        )

        parts = WorkerParts(
            config=config, core=self._core, masters=self._masters, server=self._server, totals=self._totals
        )
        self._server.generation = parts.token_generation
        self._web_handler = self._server.frontend = LazyHandler(self._load_web, parts)

        self._artifacts = ArtifactCache(
            self._directory, self._masters, self._settings, config.cluster_dir, in_use=self._core.requests
        )
        jobs_max = self._settings.limits.jobs_kept_max + self._settings.limits.jobs_running_max
        self._janitor = Janitor(  # Deletes files in the background.
            config.cluster_dir,
            jobs_max=jobs_max,
            running=self._artifacts.jobs,
            has_ended=self._has_ended,
            finished=self._finished_work_roots,
            limits=self._settings.resume,
        )

        self._session = MasterSession(
            owner=self,
            core=self._core,
            masters=self._masters,
            hello=self._registration_request(),
            settings=self._settings,
            check_directory=self._directory.check,
        )
        self._input_waits = InputWaits(
            self._core, self._artifacts, perform=self.perform, may_retry=self._session.may_retry
        )

        logger.info("worker-%d serves at %s (bound to %s), %d slots", config.name, self.address, bound, config.slots)
        self._spawn(self._keep_session())
        self._spawn(self._janitor.run())
        self._spawn(sweep_results(self._masters, config.cluster_id, self._settings))  # Deletes old temporary outputs.
        self._spawn(self._tick())
        self._spawn(self._watch_memory())
        self._spawn(self._watch_disk())
        self._spawn(self._input_waits.run())
        self._spawn(watch_load(self._session, self._directory.path, config.capacity.memory_bytes))

        try:
            return await self._stopping
        finally:
            await self._shut_down()

    def _registration_request(self) -> RegisterWorker:
        config = self.config
        number = config.name if self._directory.number is None else self._directory.number
        return RegisterWorker(
            directory=self._directory.uuid,
            process=uuid.uuid4().hex,
            name=number,
            address=self.address,
            pid=os.getpid(),
            host=this_host(),
            slots=config.slots,
            capacity=config.capacity,
        )

    async def _keep_session(self) -> None:
        try:
            await self._session.run()
        except DirectoryCopied as error:
            logger.warning("%s: restarting with a new identity", error)
            write_new_identity(self._directory.path, self.config.cluster_id, error.fields.get("number"))
            self.stop(error.exit_status)

    def terminate(self) -> None:
        """Drain for up to worker.grace_ms, then stop. A second call stops at once."""
        is_stopping = self._was_terminated or self._stopping.done()
        if is_stopping or not self._settings.worker.grace_ms:
            self.stop()
        elif self._may_be_needed():
            self._was_terminated = True
            self._spawn(self._drain_and_stop())
        else:
            # Tell the masters, or this worker's number would still be taken when its replacement joins.
            self._session.is_drained = bool(self._masters.connected)
            self.stop()

    def _may_be_needed(self) -> bool:
        """Return whether this worker has attempts or files of a job. If not, it stops without asking the masters."""
        if not self._core.session:
            return False
        try:
            return bool(self._core.jobs() or jobs_with_files(self._directory))
        except OSError:
            # The directory is gone, so there is no output to hand over.
            return False

    async def _drain_and_stop(self) -> None:
        grace_s = self._settings.worker.grace_ms / 1000
        logger.info("draining for up to %g s; a second signal stops this worker at once", grace_s)
        try:
            async with asyncio.timeout(grace_s):
                await self._session.drain(holds_output=lambda: any(self._blocks.glob(f"*/*/*{SUFFIX}")))
        except TimeoutError:
            logger.warning("not drained within worker.grace_ms: other workers will redo what is left")
        self.stop()

    def stop(self, status: int = 0) -> None:
        """Make `run` return this exit status, unless it is already stopping."""
        if not self._stopping.done():
            self._stopping.set_result(status)

    async def _shut_down(self) -> None:
        for task in (*self._tasks, *self._preparing.values()):
            task.cancel()
        await asyncio.gather(*self._tasks, *self._preparing.values(), return_exceptions=True)
        if self._stopping.done() and not self._stopping.cancelled() and self._stopping.result() == 0:
            await self._session.leave()
        await self._pool.close(self._settings.worker.stop_timeout_ms / 1000)
        await self._web_handler.close()
        await self._masters.close()
        await self._server.stop()
        self._log_store.close()
        os.close(self._directory.lock)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. If it fails, the agent stops."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if isinstance(error, JobrunnerError):
            logger.error("%s", error)
            self.stop(error.exit_status)
        elif error is not None:
            logger.error("the agent failed", exc_info=error)
            self.stop(1)

    async def _tick(self) -> None:
        while True:
            self.perform(self._core.tick(time.monotonic()))
            for token, job in self._importing.items():
                if self._pool.is_installing(job):
                    self._core.delayed(token, "workers to install the job's requirements", seconds=2 * _TICK_S)
            await asyncio.sleep(_TICK_S)

    async def _watch_disk(self) -> None:
        while True:
            await asyncio.sleep(_TICK_S)
            if self._artifacts.jobs():
                with contextlib.suppress(OSError):
                    await self._check_disk()

    async def _check_disk(self) -> None:
        """If the disk is running low, ask the leader to delete cached map output, and then delete finished work."""
        lacked_bytes = self._session.lacking_bytes
        kept_bytes_max = self._settings.resume.bytes_max
        self._session.lacking_bytes = await asyncio.to_thread(lacking_bytes, self._directory, kept_bytes_max)
        if self._session.lacking_bytes > lacked_bytes:
            self._session.send_heartbeat()
            self._janitor.wake()

    async def _watch_memory(self) -> None:
        while True:
            if self._core.running():
                await self._check_memory()
                await asyncio.sleep(self._memory.pause_s)
            else:
                await asyncio.sleep(_TICK_S)

    async def _check_memory(self) -> None:
        running = [
            WatchedAttempt(slot, start.token, self._pool.pid(slot), self._memory_limit(start))
            for slot, start in self._core.running()
        ]
        # Measuring large forks would delay the heartbeats.
        for watched, size in await asyncio.to_thread(self._memory.check, running, time.monotonic()):
            if size is None:
                # The attempt is over its limit, and gets a warning before it is killed.
                self._pool.warn_slot(watched.slot)
            else:
                text = memory_message(size, watched.limit)
                self.perform(self._core.memory_exceeded(watched.slot, watched.token, text))

    def _memory_limit(self, start: Start) -> int:
        plan = self._artifacts.cached_plan(start.plan)
        job_limit = 0 if plan is None else plan.attempt.memory_bytes
        return start.size.memory_bytes or job_limit or self._slot_memory

    # --- from the masters --------------------------------------------------------------------------------------------

    def _on_push(self, connection: Connection, message: msgspec.Struct) -> None:
        if isinstance(message, LeaderChanged):
            self._masters.set_leader(message.epoch, message.address, message.beacon_ms, source=connection)
            # Records the epoch. True if it is new.
            if message.address and self._core.leader(message.epoch):
                self._session.send_heartbeat()
        elif isinstance(message, MasterList):
            self._masters.set_masters(message.index, [master.address for master in message.masters])
        elif isinstance(message, Instruct):
            if message.session > self._core.session:
                # The instruction arrived before the registration response.
                self._early_instructions.append(message)
            else:
                self._instruct(message)
        else:
            logger.warning("%s pushed an unexpected %s", connection.peer, type(message).__name__)

    def _instruct(self, message: Instruct) -> None:
        if any(isinstance(item, Start) for item in message.items):
            failpoint("worker.assigned")
        self.perform(self._core.instruct(message))
        # With no slots left, no memory is reserved for this worker. Unload the jobs' modules, which may be large.
        if not self._core.slots_max:
            for job in self._idle_jobs():
                self._pool.forget(job)
            self._pool.forget_pandas()
        if message.wants_heartbeat:
            self._session.send_heartbeat()

    def on_session_begun(self) -> None:
        self._totals.session_began = time.time()
        early = list(self._early_instructions)
        self._early_instructions.clear()
        for message in early:
            self._instruct(message)

    # --- actions -----------------------------------------------------------------------------------------------------

    def perform(self, new_actions: Sequence[actions.Action]) -> None:
        """Perform the actions of the core (the AttemptTable) in order, followed by any actions that they trigger.

        A failed action is a bug and stops the agent, because the core's state would no longer be accurate.
        """
        self._actions += new_actions
        if len(self._actions) > len(new_actions):
            # Reentrant call: the outer call performs them.
            return
        try:
            while self._actions:
                self._perform(self._actions[0])
                self._actions.popleft()
        except Exception:
            logger.exception("the agent failed")
            self.stop(1)
        if self._core.has_reports:
            self._session.send_reports()

    def _perform(self, action: actions.Action) -> None:
        match action:
            case actions.PrepareAttempt(start):
                self._prepare(start)
            case actions.PreparePreload(preload):
                self._spawn(self._preload(preload))
            case actions.CancelPreparation(token):
                if token in self._preparing:
                    self._preparing.pop(token).cancel()
            case actions.StartSlot(slot, job):
                self._pool.start_slot(slot, job)
            case actions.RunAttempt(slot, start, gpus):
                self._run(slot, start, gpus)
            case actions.ResumeAttempt(slot, token):
                self._pool.respond(slot, self._input_waits.take(token))
            case actions.KillSlot(slot, reason):
                logger.debug("stopping slot %d: %s", slot, reason)
                self._pool.kill_slot(slot)
            case actions.KeepResult(report, verdict):
                self._log_store.keep(report)
                if verdict is Verdict.WON and isinstance(report, OutputResult):
                    failpoint("commit.sealed")
                elif verdict is Verdict.ACCEPTED:
                    failpoint("map.reported")
            case actions.DeleteFiles(start):
                self._delete_files(start)
            case actions.DeleteBlock(attempt, token):
                self._delete_block(attempt, token)
            case actions.ForgetJob(job, is_resumable):
                self._forget(job, is_resumable=is_resumable)
            case actions.LogRejection(reason):
                logger.info("refused: %s", reason)

    # --- preparation -------------------------------------------------------------------------------------------------

    def _prepare(self, start: Start) -> None:
        if start.kind in _FINAL_TASK_KINDS:
            self._pool.forget(start.attempt.job)
        plan = self._artifacts.cached_plan(start.plan)
        if plan is not None and self._is_prepared(start, plan):
            # Fast path: avoid creating an asyncio task for each of thousands of short attempts.
            asyncio.get_running_loop().call_soon(self._on_prepared, start, plan)
            return
        task = asyncio.create_task(self._fetch_artifacts(start))
        self._preparing[start.token] = task
        task.add_done_callback(lambda done: self._preparing.pop(start.token, None))

    def _is_prepared(self, start: Start, plan: JobPlan) -> bool:
        if plan.listing is not None:
            # The splits are stored outside the plan, so the attempt may have to fetch one.
            return False
        if start.kind in USER_KINDS and not self._pool.has_imported(plan.job):
            return False
        if start.kind not in USER_KINDS and ENV_BLOB in plan.large_blobs:
            return False
        return self._artifacts.cached_outputs(start) is not None and not self._waits_for_closing(start)

    def _waits_for_closing(self, start: Start) -> bool:
        return start.kind in _FINAL_TASK_KINDS and self._pool.is_closing(start.attempt.job)

    def _on_prepared(self, start: Start, plan: JobPlan) -> None:
        timeout_s = plan.attempt.timeout_ms / 1000
        if start.kind not in USER_KINDS:
            timeout_s = max(timeout_s, _COMMIT_TIMEOUT_S)
        self.perform(self._core.prepared(start.token, timeout_s))

    async def _fetch_artifacts(self, start: Start) -> None:
        """Fetch the attempt's plan, code and input locations, retrying transient errors. Other errors fail it."""
        while self._waits_for_closing(start):
            self._core.delayed(start.token, "close_slot() to return", seconds=2 * _TICK_S)
            await asyncio.sleep(CLOSE_POLL_S)

        refusals = 0
        failing_since = 0.0
        while True:
            try:
                plan = await self._artifacts.plan(start.attempt.job, start.plan)
                if start.kind in USER_KINDS:
                    await self._import_modules(start, plan)
                elif ENV_BLOB in plan.large_blobs:
                    # A job that was restored from a backup lacks the blob, but must still clean up.
                    tolerated = (ClusterUnavailable, RequestRefused) if start.kind is TaskKind.CLEANUP else ()
                    with contextlib.suppress(*tolerated):
                        await self._artifacts.large_blob(plan.job, plan.large_blobs[ENV_BLOB])
                await self._artifacts.fetch_listing(start, plan)
                await self._artifacts.load_outputs(start)
                self._on_prepared(start, plan)
                if start.kind is TaskKind.SETUP:
                    await self._import_early(start, plan)
                return None
            except ImportFailure as failure:
                return self._fail(start, failure.cause, failure.message, failure.traceback)
            except LogTooNew as error:
                return self._fail(start, EndCause.FATAL, f"a worker cannot run this job: {error}")
            except (UnknownJob, JobEnded) as error:
                return self._fail(start, EndCause.OPERATOR, str(error))
            except (ClusterUnavailable, CorruptData, RequestRefused) as error:
                # Another master may have an intact copy.
                if not isinstance(error, ClusterUnavailable):
                    refusals += 1
                failing_since = failing_since or time.monotonic()
                if refusals > _REFUSALS_MAX or not self._session.may_retry(failing_since):
                    return self._fail(start, EndCause.STORAGE, f"cannot fetch the attempt's artifacts: {error}")
                logger.warning("%s: retrying fetch: %s", start.attempt, error)
                await asyncio.sleep(_RETRY_S)
            except (OSError, JobrunnerError) as error:
                return self._fail(start, EndCause.STORAGE, str(error))
            except Exception as error:
                # A bug. Fail the attempt, or it would never be reported.
                logger.exception("%s: preparation failed", start.attempt)
                return self._fail(start, EndCause.STORAGE, f"{type(error).__name__}: {error}")

    async def _import_early(self, start: Start, plan: JobPlan) -> None:
        """Import the job's modules and start slots during setup, so that the first maps do not have to wait.

        Only a few jobs may do this at a time. On failure, the first attempt retries and reports the error.
        """
        with contextlib.suppress(ImportFailure, JobrunnerError, OSError):
            await self._artifacts.blob(plan.code, size=plan.code_bytes)
            is_known = self._artifacts.cached_plan(start.plan) is not None  # False if the job has since finished.
            if is_known and len(self._idle_jobs()) < _IDLE_JOBS_MAX:
                await self._import_modules(start, plan)
                if self._pool.can_fork(plan.job):
                    first_tasks = sum(stage.tasks for stage in plan.stages if not stage.edges)
                    self.perform(self._core.prestart_slots(plan.job, first_tasks))

    async def _preload(self, preload: Preload) -> None:
        """Load a stage's models before its first attempt, which repeats and reports whatever fails here."""
        start = preload.start
        with contextlib.suppress(ImportFailure, JobrunnerError, OSError):
            plan = await self._artifacts.plan(start.attempt.job, start.plan)
            tasks_left = plan.tasks_to_run(start.attempt.stage) - start.attempt.partition
            if tasks_left > 0:
                await self._import_modules(start, plan)
            # The job may have ended meanwhile.
            if self._pool.has_imported(plan.job) and self._artifacts.cached_plan(start.plan) is not None:
                self.perform(self._core.preload(start, min(preload.processes, tasks_left)))

    async def _import_modules(self, start: Start, plan: JobPlan) -> None:
        job = start.attempt.job
        code = await self._artifacts.blob(plan.code, size=plan.code_bytes)
        for name, blob in plan.large_blobs.items():
            # A job that was restored from a backup lacks its arguments. Its import fails if it needs them.
            tolerated = (RequestRefused,) if name == ARGUMENTS_BLOB else ()
            with contextlib.suppress(*tolerated):
                await self._artifacts.large_blob(job, blob)

        if not self._pool.has_imported(job):
            for idle_job in self._idle_jobs()[:-_IDLE_JOBS_MAX]:
                self.perform(self._core.kill_idle_slots(idle_job))
                self._pool.forget(idle_job)

        log = AttemptLog(
            self.config.cluster_dir,
            os.path.join(self.config.cluster_dir, "jobs", job, "logs", "import", f"worker-{self.config.name}"),
            bytes_max=plan.attempt.log_bytes_max,
            secrets=self._env_secrets(plan),
        )
        plan_file = blob_file(self._directory, start.plan)
        request = ipc.ImportModules(code, plan_file, plan.attempt.import_timeout_ms, plan.has_requirements)

        self._importing[start.token] = job
        try:
            await self._pool.import_modules(job, request, log)
        finally:
            self._importing.pop(start.token, None)

    def _idle_jobs(self) -> list[JobId]:
        """Return the jobs that have processes but no work, oldest first."""
        busy = self._core.busy_jobs()
        return [job for job in self._pool.jobs() if job not in busy]

    def _fail(self, start: Start, cause: EndCause, message: str, traceback: str = "") -> None:
        logger.warning("%s cannot start: %s", start.attempt, message)
        self._keep_for_replay(start)
        self.perform(self._core.ended(AttemptFailure(start.attempt, start.token, cause, message, traceback=traceback)))

    # --- slots -------------------------------------------------------------------------------------------------------

    def _run(self, slot: int, start: Start, gpus: tuple[str, ...]) -> None:
        plan = self._artifacts.cached_plan(start.plan)
        outputs = self._artifacts.cached_outputs(start)
        assert plan is not None and outputs is not None, start

        scratch = self._scratch[slot] = self._directory.below("scratch", start.attempt.job, f"slot-{slot}")
        split = ""
        if plan.listing is not None and plan.reads_split(start.attempt):
            split = split_file(self._directory, start.attempt)
        passed_on = None if start.is_preload else self._consecutive_failures.get(start.attempt.job)

        run = ipc.ExecuteAttempt(
            start,
            plan=self._directory.below("blobs", start.plan),
            directory=self._directory.path,
            scratch=scratch,
            directory_id=self._directory.uuid,
            cluster_token=self.config.cluster_token,
            certificates=certificates_of(self.config.settings.cluster),
            memory_bytes=self._memory_limit(start),
            outputs=outputs,
            gpus=gpus,
            thread_variables=self._thread_variables,
            finished=self._finished_work_roots,
            split=split,
            temporary=self._directory.below("tmp", str(slot)),
            consecutive_failures=passed_on.pop() if passed_on else {},
            disk_limit=self._disk_limit,
        )
        self._pool.run(slot, run, lambda: self._log(start, plan))

    def _log(self, start: Start, plan: JobPlan) -> AttemptLog:
        directory = log_directory(self.config.cluster_dir, start.attempt)
        return AttemptLog(
            self.config.cluster_dir, directory, bytes_max=plan.attempt.log_bytes_max, secrets=self._env_secrets(plan)
        )

    def _env_secrets(self, plan: JobPlan) -> list[str]:
        return secret_values({}, env=stored_env(plan.large_blobs, self._directory.below("blobs")))

    def on_attempt_event(self, slot: int, message: ipc.AttemptEvent) -> None:
        """Handle an attempt event from a slot. The core ignores tokens of dropped attempts."""
        self._totals.add(message)
        if isinstance(message, ipc.ProgressMade):
            # An attempt may be waiting for its slot's preload, whose token is 0.
            start = self._core.running_on(slot)
            self._core.progress(message.token or (start.token if start else Token(0)), message.slow_function)
            return
        if isinstance(message, ipc.AttemptDelayed):
            self._core.delayed(message.token, message.reason, seconds=message.seconds)
            return
        if isinstance(message, ipc.InputArriving):
            self._core.receiving(message.token, seconds=message.seconds)
            return
        if isinstance(message, ipc.InputStalled | ipc.InputWanted):
            self._on_input_missing(slot, message)
            return
        if isinstance(message, ipc.CallsWanted):
            self._spawn(self._reserve_calls(slot, message.request))
            return

        report = message.report
        has_counts = isinstance(report, MapResult | OutputResult) or message.consecutive_failures
        if has_counts and self._core.running_on(slot) is not None:
            self._consecutive_failures.setdefault(report.attempt.job, []).append(message.consecutive_failures)

        if isinstance(report, AttemptFailure):
            start = self._core.running_on(slot)
            report = msgspec.structs.replace(report, tail=self._pool.tail(slot))
            self._log_traceback(slot, report)
            self._keep_for_replay(start)
        elif isinstance(report, MapResult | OutputResult) and (install_us := self._pool.install_us(report.attempt.job)):
            notes = msgspec.structs.replace(report.notes, install_us=install_us)
            report = msgspec.structs.replace(report, notes=notes)

        self.perform(self._core.ended(report, message.run_us, needs_new_process=message.needs_new_process))

    def _on_input_missing(self, slot: int, request: ipc.InputStalled | ipc.InputWanted) -> None:
        start = self._core.running_on(slot)
        if start is None or start.token != request.token:
            # The attempt has been stopped.
            return
        if isinstance(request, ipc.InputStalled):
            # The slot only asks which map outputs have moved.
            self._pool.respond(slot, self._input_waits.moved(start.attempt.job, request))
            return
        if request.lost:
            self._session.report_lost(start.attempt, request.lost, request.kind)
        self._input_waits.add(start.attempt, request)
        if not request.lost or request.kind is not LossKind.UNREACHABLE:
            # Maps are being rerun, and the leader may need this slot for them.
            self._session.send_heartbeat()

    async def _reserve_calls(self, slot: int, request: ReserveCalls) -> None:
        """Pass a slot's request for rate limit permits to the leader. Without a leader, tell the slot to ask again."""
        try:
            response = await self._masters.call(request, deadline_s=RESERVE_TIMEOUT_S, timeout_s=RESERVE_TIMEOUT_S)
        except ClusterUnavailable, JobEnded:
            self._pool.respond(slot, ipc.CallsGranted(_TICK_S, 0))
        except JobrunnerError as error:
            self._pool.respond(slot, ipc.CallsGranted(0.0, 0, str(error)))
        else:
            assert isinstance(response, CallsReserved), response
            self._pool.respond(slot, ipc.CallsGranted(response.delay_s, response.count))

    def on_slot_exited(self, slot: int, cause: EndCause, message: str, *, has_begun: bool, is_crash: bool) -> None:
        start = self._core.running_on(slot)
        if start is not None:
            logger.info("%s: %s", start.attempt, message)
        self._keep_for_replay(start)
        scratch = self._scratch.pop(slot, None)
        if scratch is not None:
            self._janitor.delete([scratch, self._directory.below("tmp", str(slot))])
        tail = self._pool.tail(slot)
        self.perform(self._core.slot_exited(slot, cause, message, tail, has_begun=has_begun, is_crash=is_crash))

    def on_fork_server_lost(self) -> None:
        logger.error("the fork server exited; the worker cannot continue")
        self.stop(1)

    def without_secrets(self, failure_report: AttemptFailure) -> AttemptFailure:
        """Mask the job's secret parameters, this worker's secret variables and the cluster token in a failure.

        The leader sanitizes the failure too, but does not know these values. Control characters are also escaped here,
        because escaping adds bytes and must precede the check that the report fits in a frame.
        """
        plan = self._artifacts.plan_of(failure_report.attempt.job)
        values = secret_values(plan.params if plan else {}, os.environ, {"token": self.config.cluster_token})
        values += self._env_secrets(plan) if plan else []
        return msgspec.structs.replace(
            failure_report,
            message=sanitize(mask_values(failure_report.message, values)),
            traceback=sanitize(mask_values(failure_report.traceback, values)),
            tail=sanitize(mask_values(failure_report.tail, values)),
            record=mask_values(failure_report.record, values),
        )

    def _log_traceback(self, slot: int, failure_report: AttemptFailure) -> None:
        log = self._pool.log(slot)
        if log is not None and failure_report.traceback:
            with contextlib.suppress(OSError):
                log.traceback(self.without_secrets(failure_report).traceback)

    def _keep_for_replay(self, start: Start | None) -> None:
        if start is None or start.kind not in USER_KINDS:
            return
        plan = self._artifacts.cached_plan(start.plan)
        if plan is None:
            return
        plan_file = blob_file(self._directory, start.plan)
        code_file = blob_file(self._directory, plan.code)
        large_blobs = [
            blob_file(self._directory, blob) for name, blob in plan.large_blobs.items() if name not in SECRET_BLOBS
        ]
        if plan.listing is not None and plan.job not in self._jobs_with_replay_blobs:
            self._spawn(self._download_for_replay(BlobId(plan.job, plan.listing.whole)))
        if large_blobs or plan.listing is not None:
            self._jobs_with_replay_blobs.add(plan.job)

        # Replay will be unavailable, but the job continues.
        with contextlib.suppress(OSError):
            keep_for_replay(self.config.cluster_dir, plan.job, plan=plan_file, code=code_file, large_blobs=large_blobs)

    async def _download_for_replay(self, blob: BlobId) -> None:
        # Replay will be unavailable, but the job continues.
        with contextlib.suppress(OSError, JobrunnerError):
            await self._artifacts.download(blob, replay_file(self.config.cluster_dir, blob.job, blob.hash))

    async def _prune_replay_blobs(self, job: JobId) -> None:
        """Delete the large blobs that were kept for replay, except those of the latest job that did not commit."""
        with contextlib.suppress(JobrunnerError):
            status = await self._masters.call(GetJob(job))
            assert isinstance(status, JobStatus)
            paths = await asyncio.to_thread(replay_blobs, self.config.cluster_dir)
            if status.state is JobState.COMMITTED:
                self._janitor.delete(paths.get(job, ()))
            else:
                retained_jobs = {job, *self._jobs_with_replay_blobs}
                self._janitor.delete(path for other in paths.keys() - retained_jobs for path in paths[other])

    # --- files -------------------------------------------------------------------------------------------------------

    def _delete_files(self, start: Start) -> None:
        plan = self._artifacts.cached_plan(start.plan)
        self._spawn(asyncio.to_thread(delete_attempt, self._directory, start, plan))
        if plan is None:
            return
        # A discarded setup or remote publish may write to the staging directory after the job's cleanup. A local
        # publish cannot, because it fails once the directory is deleted.
        if start.kind is TaskKind.SETUP or (start.kind is TaskKind.PUBLISH and not is_local(plan.output.url)):
            self._spawn(self._repeat_clean_up(plan))

    async def _has_ended(self, job: JobId) -> bool:
        try:
            status = await self._masters.call(GetJob(job), deadline_s=self._settings.probe_timeout_s)
        except UnknownJob:
            return True
        assert isinstance(status, JobStatus)
        return status.finished_at is not None

    def _delete_block(self, attempt: AttemptId, token: Token) -> None:
        paths = [block_file(str(self._blocks), attempt, token)]
        plan = self._artifacts.plan_of(attempt.job)
        if plan is not None and plan.resume is not None:
            # The space is freed only once the last hard link is gone.
            name = stored_name(plan.resume.run, token, number=0)
            paths += [os.path.join(root, plan.resume.lineage, name) for root in self._finished_work_roots]
        self._spawn(asyncio.to_thread(delete_files, paths))

    async def _repeat_clean_up(self, plan: JobPlan) -> None:
        """Repeat a job's cleanup after its killed slots have exited, since they can write files until then."""
        deadline = time.monotonic() + _EXIT_WAIT_S
        while self._core.is_killing(plan.job) and time.monotonic() < deadline:
            await asyncio.sleep(0.01)
        await self._session.repeat_clean_up(plan)

    def _forget(self, job: JobId, *, is_resumable: bool = True) -> None:
        self._pool.forget(job)
        self._consecutive_failures.pop(job, None)
        plan = self._artifacts.plan_of(job)
        if plan is not None and plan.resume is not None:
            self._janitor.job_ended(plan.resume.lineage, is_resumable=is_resumable)
        blobs = self._artifacts.forget(job, self._core.jobs())
        self._janitor.delete(drop_job(self._directory, job, blobs))
        if job in self._jobs_with_replay_blobs:
            self._jobs_with_replay_blobs.remove(job)
            self._spawn(self._prune_replay_blobs(job))

    def forget_all_but(self, jobs: set[JobId]) -> None:
        kept_jobs = jobs | self._core.jobs()
        for job in self._pool.jobs():
            if job not in kept_jobs:
                self._pool.forget(job)
        for job in (jobs_with_files(self._directory) | self._artifacts.jobs()) - kept_jobs:
            self._forget(job)

    async def wait_for_slots(self) -> None:
        while self._pool.slot_count():
            await asyncio.sleep(0.01)

    async def find_blocks(self) -> list[BlockOffer]:
        return await asyncio.to_thread(scan_blocks, self._blocks)

    async def delete_blocks(self, blocks: Sequence[BlockOffer]) -> None:
        await asyncio.to_thread(delete_blocks, self._blocks, blocks)


# --- main ------------------------------------------------------------------------------------------------------------


def run_worker_process(config: AgentConfig, fork_server: ForkServerHandle, load_web: WebLoader[WorkerParts]) -> int:
    """Run the agent until a signal stops it, and return the exit status. The fork server exits too.

    SIGTERM drains the worker first. A second SIGTERM, or SIGINT unless ignored, stops it at once.
    `fork_server` comes from `start_fork_server`, called in this process or in the process that forked it.
    """
    gc.freeze()
    try:
        return run_loop(_run(config, fork_server, load_web))
    except JobrunnerError as error:
        logger.error("%s", error)
        return error.exit_status


async def _run(config: AgentConfig, fork_server: ForkServerHandle, load_web: WebLoader[WorkerParts]) -> int:
    agent = Agent(config, fork_server, load_web)
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, agent.terminate)
    if config.ignore_interrupt:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    else:
        loop.add_signal_handler(signal.SIGINT, agent.stop)
    return await agent.run()
