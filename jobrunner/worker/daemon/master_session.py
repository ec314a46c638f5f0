"""The worker's session with the masters: registers, sends heartbeats and reports, and registers again when it is over.

A heartbeat lists all attempts of the worker, and waits for nothing but the leader. Reports are repeated until a master
gives a verdict. Without a leader the attempts go on. Only the answer "session ended" stops them.
"""

import asyncio
import contextlib
import logging
import os
import shutil
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

import msgspec

from jobrunner.commit.committer import committer_for
from jobrunner.errors import Denied, DirectoryCopied, JobrunnerError, Refused, SessionEnded, Unavailable, UnknownJob
from jobrunner.failpoints import failpoint
from jobrunner.ids import AttemptId, JobId
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.client import GetJob, JobStatus
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.values import EndCause, WorkerLoad
from jobrunner.protocol.worker import (
    BlockOffer,
    Ended,
    Failed,
    LeaveCluster,
    LossKind,
    OfferBlocks,
    Offered,
    Registered,
    RegisterWorker,
    Report,
    Reported,
    ReportLostOutput,
    WorkerHeartbeat,
    WorkerHeartbeatAck,
)
from jobrunner.rpc.client import MasterClient
from jobrunner.spec.settings import Settings
from jobrunner.storage.filesystem import use_config_dir
from jobrunner.worker.core.actions import Action
from jobrunner.worker.core.attempts import Attempts
from jobrunner.worker.resources import tree_bytes

logger = logging.getLogger(__name__)

_RETRY_S = 0.2
_CLEAN_UP_POLL_S = 1.0
_LEAVE_S = 1.0
_REPORT_COUNT_MAX = 2_000
_OFFER_COUNT_MAX = 2_000
_CHAR_BYTES_MAX = 4
_ENVELOPE_BYTES = 2_048  # Around a single report, in a frame or in a log entry.
_Reply = TypeVar("_Reply", bound=msgspec.Struct)
_Row = TypeVar("_Row", Ended, BlockOffer, AttemptId)


class SessionOwner(Protocol):
    """The agent, as its session sees it."""

    def perform(self, actions: Sequence[Action]) -> None: ...

    def on_session_begun(self) -> None:
        """Follow the instructions that came before the answer to the registration."""
        ...

    async def wait_for_slots(self) -> None:
        """Wait until all slots have exited."""
        ...

    async def find_blocks(self) -> list[BlockOffer]:
        """List the block files on disk. Nothing runs meanwhile."""
        ...

    async def delete_blocks(self, blocks: Sequence[BlockOffer]) -> None: ...

    def forget_all_but(self, jobs: set[JobId]) -> None:
        """Forget every other job that has left something here: no master knows that this worker has it."""
        ...


class MasterSession:
    """The sessions of one worker, one after another. Runs in the agent's loop."""

    def __init__(
        self,
        owner: SessionOwner,
        core: Attempts,
        masters: MasterClient,
        hello: RegisterWorker,
        settings: Settings,
        check_directory: Callable[[], None] = lambda: None,
    ) -> None:
        """`check_directory` raises CorruptData if the worker's directory is gone.

        Then the worker reports nothing more: attempts that failed without the directory are not to blame.
        """
        self._owner = owner
        self._check_directory = check_directory
        self._core = core
        self._masters = masters
        self._hello = hello
        # A report must fit into a frame and into a log entry. A larger one would be refused and sent again for ever.
        self._bytes_max = min(settings.limits.frame_bytes_max, settings.raft.bulk_bytes_max) // 2
        self._heartbeat_s = settings.session.beat_ms / 1000
        self._heartbeat_due = asyncio.Event()
        self._report_due = asyncio.Event()
        self._gathering: asyncio.TimerHandle | None = None
        self._gathering_since = 0.0
        self._lost: deque[tuple[AttemptId, list[AttemptId], LossKind]] = deque()
        self.load: WorkerLoad | None = None  # For the next heartbeat.

    def send_heartbeat(self) -> None:
        """Send a heartbeat now: there is a new leader, or the leader asks for one."""
        self._heartbeat_due.set()

    def send_reports(self) -> None:
        """Report ended attempts, a little later if others will end soon: then one report has many."""
        delay_s, loop = self._core.report_delay_s, asyncio.get_running_loop()
        if self._gathering is None:
            self._gathering_since = loop.time()
        else:
            self._gathering.cancel()
        self._gathering = loop.call_at(self._gathering_since + delay_s, self._end_gathering) if delay_s else None
        if not delay_s:
            self._report_due.set()

    def _end_gathering(self) -> None:
        self._gathering = None
        self._report_due.set()

    def report_lost(self, reader: AttemptId, lost: list[AttemptId], kind: LossKind) -> None:
        """Report map outputs that an attempt could not read, before the end of this attempt.

        If they do not fit into one message, only the first ones are reported: the next reader will find the others.
        """
        self._lost.append((reader, self._fitting(lost), kind))
        self._report_due.set()

    async def run(self) -> None:
        """Run for ever. Raises Denied or DirectoryCopied if the masters refuse, CorruptData without a directory."""
        while True:
            blocks = await self._owner.find_blocks()
            registered = await self._ask(self._hello, Registered)
            self._core.registered(registered.session, registered.epoch)
            self._heartbeat_s = registered.beat_ms / 1000
            logger.info("session %d of epoch %d", registered.session, registered.epoch)
            failpoint("worker.registered")
            self._owner.on_session_begun()
            await self._run_session(blocks)
            logger.warning("session %d is over: its attempts end here", registered.session)
            self._lost.clear()
            self._owner.perform(self._core.session_ended())
            await self._owner.wait_for_slots()

    async def _run_session(self, blocks: list[BlockOffer]) -> None:
        """Run until the session is over."""
        try:
            await self._offer_blocks(blocks)
        except SessionEnded:
            return
        tasks = [asyncio.create_task(part) for part in (self._send_heartbeats(), self._report_all())]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        for task in done:
            error = task.exception() if not task.cancelled() else None
            if error is not None and not isinstance(error, SessionEnded):
                raise error

    async def _send_heartbeats(self) -> None:
        while True:
            self._check_directory()
            self._heartbeat_due.clear()
            core = self._core
            heartbeat = WorkerHeartbeat(core.session, core.epoch, core.sequence, core.held(), self.load)
            self.load = None
            try:
                answer = await self._masters.call(heartbeat, deadline_s=self._heartbeat_s, timeout_s=self._heartbeat_s)
            except (SessionEnded, Denied):
                raise
            except (Unavailable, Refused) as error:
                logger.debug("heartbeat: %s", error)
            else:
                assert isinstance(answer, WorkerHeartbeatAck), answer
                core.leader(answer.epoch)
                self._heartbeat_s = answer.beat_ms / 1000 or self._heartbeat_s
            # Not asyncio.wait_for: in Python 3.11 it may lose a cancellation that comes together with the event.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._heartbeat_s):
                    await self._heartbeat_due.wait()

    async def _offer_blocks(self, blocks: list[BlockOffer]) -> None:
        """Offer the results of earlier sessions to the masters, and delete those that they do not need.

        This comes before the first heartbeat, which brings tasks: those with accepted output need not run again.
        """
        kept: set[JobId] = set()
        session = self._core.session
        while blocks:
            some = self._fitting(blocks[:_OFFER_COUNT_MAX])
            blocks = blocks[len(some) :]
            offered = await self._ask(OfferBlocks(session, some), Offered)
            await self._owner.delete_blocks([block for block, keep in zip(some, offered.keep, strict=True) if not keep])
            kept |= {block.attempt.job for block, keep in zip(some, offered.keep, strict=True) if keep}
        while self._core.has_reports:
            await self._report()
        self._owner.forget_all_but(kept)

    async def _report_all(self) -> None:
        self._report_due.set()
        while True:
            await self._report_due.wait()
            self._report_due.clear()
            while self._lost or self._core.has_reports:
                await self._report()
                if self._core.has_reports and not self._lost and self._core.report_delay_s:
                    self.send_reports()
                    break

    async def _report(self) -> None:
        while self._lost:
            reader, lost, kind = self._lost[0]
            await self._ask(ReportLostOutput(self._core.session, reader, lost, kind), Ack)
            self._lost.popleft()
        reports = self._fitting(self._core.reports(_REPORT_COUNT_MAX))
        if len(reports) == 1:  # A single one may be too large.
            reports = [self._fail_if_too_large(self._shorten_tail(reports[0]))]
        if reports:
            if any(isinstance(report, Failed) for report in reports):
                self._check_directory()
            report = Report(self._core.session, reports, self._core.run_us(reports))
            answer = await self._ask(report, Reported)
            self._owner.perform(self._core.verdicts(reports, answer.verdicts))

    async def leave(self) -> None:
        """Tell the leader that this worker stops, so that the loss counts against none of its tasks."""
        if self._core.session and self._core.has_unfinished:
            with contextlib.suppress(JobrunnerError):  # The masters may have been stopped too.
                await self._masters.call(LeaveCluster(self._core.session), deadline_s=_LEAVE_S, timeout_s=_LEAVE_S)

    async def clean_up_late(self, plan: JobPlan) -> None:
        """Clean up again if the job is over: the attempt may have written files after the job's own clean-up."""
        while True:
            try:
                status = await self._masters.call(GetJob(plan.job))
            except UnknownJob:  # The job ended long ago.
                break
            except (Unavailable, Refused) as error:
                logger.warning("%s: its staging directory may stay: %s", plan.job, error)
                return
            assert isinstance(status, JobStatus), status
            if status.cleaned_up:
                break
            if status.finished_ms is None:
                return
            await asyncio.sleep(_CLEAN_UP_POLL_S)
        try:
            use_config_dir(plan.storage_config_dir)
            await asyncio.to_thread(lambda: committer_for(plan).clean_up())
        except (JobrunnerError, OSError) as error:
            logger.warning("%s: its staging directory stays: %s", plan.job, error)

    def _shorten_tail(self, report: Ended) -> Ended:
        """Cut the end of a failed attempt's log so that the report fits, whatever attempt.tail_bytes_max is."""
        if not isinstance(report, Failed) or len(report.tail) <= self._bytes_max // _CHAR_BYTES_MAX:
            return report
        return msgspec.structs.replace(report, tail=report.tail[-(self._bytes_max // _CHAR_BYTES_MAX) :])

    def _fail_if_too_large(self, report: Ended) -> Ended:
        """Turn a result that no master would take into a failure of its job. Otherwise it would be sent for ever."""
        size, size_max = len(msgspec.msgpack.encode(report)), 2 * self._bytes_max - _ENVELOPE_BYTES
        if size <= size_max:
            return report
        message = (
            f"the report of the attempt, with its counters and column names, has {size} bytes; allowed: {size_max} "
            "(limits.frame_bytes_max, raft.bulk_bytes_max)"
        )
        return Failed(report.attempt, report.token, EndCause.FATAL, message)

    def _fitting(self, rows: list[_Row]) -> list[_Row]:
        """Return the first of `rows` that fit into one message, and at least one."""
        size = 0
        for count, row in enumerate(rows):
            size += len(msgspec.msgpack.encode(row))
            if size > self._bytes_max and count:
                return rows[:count]
        return rows

    async def _ask(self, message: msgspec.Struct, kind: type[_Reply]) -> _Reply:
        """Ask the leader until there is an answer. Raises SessionEnded, Denied, DirectoryCopied, CorruptData."""
        while True:
            try:
                answer = await self._masters.call(message)
            except (SessionEnded, Denied, DirectoryCopied):
                raise
            except (Unavailable, Refused) as error:
                logger.warning("%s: %s", type(message).__name__, error)
                self._check_directory()
                await asyncio.sleep(_RETRY_S)
            else:
                assert isinstance(answer, kind), answer
                return answer


# --- load ------------------------------------------------------------------------------------------------------------
# Measures what a worker's host has left: memory, disk and processors.

_PAUSE_S = 5.0  # Between measurements.


async def watch_load(session: MasterSession, directory: str, memory_max_bytes: int) -> None:
    """Send the load of this host with some heartbeats, for ever. No heartbeat waits for it."""
    while True:
        session.load = await asyncio.to_thread(measure_load, directory, memory_max_bytes)
        await asyncio.sleep(_PAUSE_S)


def measure_load(directory: str, memory_max_bytes: int) -> WorkerLoad:
    """Return the load of this process's host. `directory` is the worker's. A value that is not known is 0.

    This may take long if the disk does not answer. So the agent's loop must not call it.
    """
    try:
        disk = shutil.disk_usage(directory)
        free_bytes, total_bytes = disk.free, disk.total
    except OSError:
        free_bytes = total_bytes = 0
    load = round(os.getloadavg()[0], 2)
    return WorkerLoad(tree_bytes(os.getpid()), memory_max_bytes, free_bytes, total_bytes, load)
