"""The worker's session with the masters: registration, heartbeats, reports, and host load measurement.

A heartbeat lists all of the worker's attempts, and is sent independently of reports. The report of an ended attempt is
retried until a master gives a verdict, which says whether to keep its files. Attempts keep running while there is no
leader. Only a SessionEnded response stops them, after which the worker registers again.
"""

import asyncio
import contextlib
import itertools
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

import msgspec

from jobrunner.commit.registry import committer_for
from jobrunner.data.storage.options import StorageOptions
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.protocol import worker as worker_protocol
from jobrunner.protocol.client import GetJob
from jobrunner.protocol.cluster import DrainStatus
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import EndCause, WorkerLoad
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import (
    ClusterUnavailable,
    Denied,
    DirectoryCopied,
    JobrunnerError,
    RequestRefused,
    SessionEnded,
    UnknownJob,
)
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import AttemptId, JobId, SessionId
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.disk_limit import disk_status
from jobrunner.worker.core.actions import Action
from jobrunner.worker.core.attempts import AttemptTable
from jobrunner.worker.resources import process_tree_bytes

logger = logging.getLogger(__name__)

_RETRY_S = 0.2

# How long a request that raises ClusterUnavailable is retried while there is a leader.
_UNAVAILABLE_S_MAX = 600.0

_CLEAN_UP_POLL_S = 1.0
_DRAIN_POLL_S = 0.05  # Doubles up to the heartbeat interval.
_REPORT_COUNT_MAX = 2_000
_OFFER_COUNT_MAX = 2_000

# A report becomes one log entry, so this is ConsensusSettings.bulk_bytes_max.
_REPORT_BYTES_MAX = 786_432

_ENVELOPE_BYTES = 2_048  # Overhead for a single report in a frame or log entry.
_Reply = TypeVar("_Reply", bound=msgspec.Struct)
_Item = TypeVar("_Item", worker_protocol.Ended, worker_protocol.BlockOffer, AttemptId)


class SessionOwner(Protocol):
    """The agent interface that the session depends on."""

    def perform(self, actions: Sequence[Action]) -> None: ...

    def on_session_begun(self) -> None:
        """Apply the instructions that arrived before the registration response."""

    def without_secrets(self, failure_report: worker_protocol.AttemptFailure) -> worker_protocol.AttemptFailure:
        """Mask the secrets that only a worker knows."""

    async def wait_for_slots(self) -> None:
        """Wait until all slots have exited."""

    async def find_blocks(self) -> list[worker_protocol.BlockOffer]:
        """List the block files on disk. Called only while no attempt is running."""

    async def delete_blocks(self, blocks: Sequence[worker_protocol.BlockOffer]) -> None: ...

    def forget_all_but(self, jobs: set[JobId]) -> None:
        """Delete the local state of all other jobs. No master knows about that state, so none will ask to delete it."""


class MasterSession:
    """The successive sessions of one worker. Runs in the agent's event loop."""

    def __init__(
        self,
        owner: SessionOwner,
        core: AttemptTable,
        masters: MasterClient,
        hello: worker_protocol.RegisterWorker,
        settings: Settings,
        check_directory: Callable[[], None] = lambda: None,
    ) -> None:
        """`check_directory` raises CorruptData if the worker's directory is missing.

        The worker then stops reporting, so that the resulting failures do not count against their tasks.
        """
        self._owner = owner
        self._check_directory = check_directory
        self._core = core  # Tracks the worker's attempts, and returns the actions that `owner` performs.
        self._masters = masters
        self._register_request = hello
        self._leave_timeout_s = settings.probe_timeout_s / 3  # Short, since the connection is already open.
        self._ttl_s = settings.session.ttl_ms / 1000
        self.is_drained = False
        self._leaderless_at = 0.0  # When a heartbeat last failed.
        self._heartbeat_s = settings.session.heartbeat_ms / 1000
        self._heartbeat_due = asyncio.Event()
        self._report_due = asyncio.Event()
        self._batch_timer: asyncio.TimerHandle | None = None
        self._pending_loss_reports: deque[tuple[AttemptId, list[AttemptId], worker_protocol.LossKind]] = deque()
        self.load: WorkerLoad | None = None  # Sent with the next heartbeat.
        self.lacking_bytes = 0  # The disk space to free. Sent with every heartbeat.

    def may_retry(self, since: float) -> bool:
        """Return whether to retry a request that has raised ClusterUnavailable since the monotonic time `since`.

        Attempts must survive an outage of the masters of any length, so the time limit restarts after each outage.
        """
        return time.monotonic() - max(since, self._leaderless_at) < _UNAVAILABLE_S_MAX

    def send_heartbeat(self) -> None:
        """Send a heartbeat immediately, after a leader change or at the leader's request."""
        self._heartbeat_due.set()

    def send_reports(self) -> None:
        """Report finished attempts, after a short batching delay if more attempts will finish soon."""
        delay_s = self._core.report_delay_s
        if not delay_s:
            if self._batch_timer is not None:
                self._batch_timer.cancel()
            self._end_batching()
        elif self._batch_timer is None:
            self._batch_timer = asyncio.get_running_loop().call_later(delay_s, self._end_batching)

    def _end_batching(self) -> None:
        self._batch_timer = None
        self._report_due.set()

    def report_lost(self, reader: AttemptId, lost: list[AttemptId], kind: worker_protocol.LossKind) -> None:
        """Report map outputs that an attempt could not read, unless its previous report is still pending.

        The list is truncated to fit in one message. The attempt reports the rest after its next try.
        """
        if any(pending == reader for pending, _, _ in self._pending_loss_reports):
            return
        self._pending_loss_reports.append((reader, self._prefix_that_fits(lost), kind))
        self._report_due.set()

    async def run(self) -> None:
        """Run forever. Raises Denied or DirectoryCopied if rejected, or CorruptData if the directory is missing."""
        await self._try_heartbeat()
        while True:
            blocks = await self._owner.find_blocks()
            registration = await self._call(self._register_request, worker_protocol.Registration)
            self._core.registered(registration.session, registration.epoch)
            self._heartbeat_s = registration.heartbeat_ms / 1000
            logger.info("session %d of epoch %d", registration.session, registration.epoch)
            failpoint("worker.registered")
            self._owner.on_session_begun()
            await self._run_until_session_expires(blocks)
            logger.warning("session %d expired: stopping its attempts", registration.session)
            self._pending_loss_reports.clear()
            self._owner.perform(self._core.session_ended())
            await self._owner.wait_for_slots()

    async def _try_heartbeat(self) -> None:
        """Wait until the leader has understood a heartbeat, for a session that never exists.

        Masters of another release may accept the registration, but no heartbeat. This worker would then be listed as
        live, although it can get no task.
        """
        with contextlib.suppress(SessionEnded):
            await self._call(self._heartbeat(SessionId(0)), worker_protocol.WorkerHeartbeatAck)

    def _heartbeat(self, session: SessionId) -> worker_protocol.WorkerHeartbeat:
        return worker_protocol.WorkerHeartbeat(
            session=session,
            epoch=self._core.epoch,
            sequence=self._core.sequence,
            held=self._core.held(),
            load=self.load,
            lacking_bytes=self.lacking_bytes,
        )

    async def _run_until_session_expires(self, blocks: list[worker_protocol.BlockOffer]) -> None:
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
            with contextlib.suppress(SessionEnded, asyncio.CancelledError):
                task.result()

    async def _send_heartbeats(self) -> None:
        while True:
            self._check_directory()
            self._heartbeat_due.clear()
            heartbeat = self._heartbeat(self._core.session)
            self.load = None

            try:
                response = await self._masters.call(
                    heartbeat, deadline_s=self._heartbeat_s, timeout_s=self._heartbeat_s
                )
            except SessionEnded, Denied:
                raise
            except (ClusterUnavailable, RequestRefused) as error:
                logger.debug("heartbeat: %s", error)
                self._leaderless_at = time.monotonic()
            else:
                assert isinstance(response, worker_protocol.WorkerHeartbeatAck), response
                # Records the epoch, so that instructions of older leaders are rejected.
                self._core.leader(response.epoch)
                self._heartbeat_s = response.heartbeat_ms / 1000 or self._heartbeat_s

            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._heartbeat_s):
                    await self._heartbeat_due.wait()

    async def _offer_blocks(self, blocks: list[worker_protocol.BlockOffer]) -> None:
        """Offer results from earlier sessions to the masters, and delete those that they do not need.

        This precedes the first heartbeat, which triggers assignments, so that tasks with accepted output are not rerun.
        """
        jobs_with_blocks: set[JobId] = set()
        session = self._core.session
        while blocks:
            batch = self._prefix_that_fits(blocks[:_OFFER_COUNT_MAX])
            blocks = blocks[len(batch) :]
            response = await self._call(worker_protocol.OfferBlocks(session, batch), worker_protocol.OfferResponse)
            verdicts = list(zip(batch, response.keep, strict=True))
            await self._owner.delete_blocks([block for block, keep in verdicts if not keep])
            jobs_with_blocks |= {block.attempt.job for block, keep in verdicts if keep}
        while self._core.has_reports:
            await self._report()
        self._owner.forget_all_but(jobs_with_blocks)

    async def _report_all(self) -> None:
        self._report_due.set()
        while True:
            await self._report_due.wait()
            self._report_due.clear()
            while self._pending_loss_reports or self._core.has_reports:
                await self._report()
                if self._core.has_reports and not self._pending_loss_reports and self._core.report_delay_s:
                    self.send_reports()
                    break

    async def _report(self) -> None:
        while self._pending_loss_reports:
            reader, lost, kind = self._pending_loss_reports[0]
            await self._call(worker_protocol.ReportLostOutput(self._core.session, reader, lost, kind), Ack)
            self._pending_loss_reports.popleft()
        reports = self._prefix_that_fits([self._masked(ended) for ended in self._core.reports(_REPORT_COUNT_MAX)])
        # A single report may exceed the limit.
        if len(reports) == 1:
            reports = [self._fail_if_too_large(reports[0])]
        if reports:
            if any(isinstance(report, worker_protocol.AttemptFailure) for report in reports):
                self._check_directory()
            report = worker_protocol.Report(self._core.session, reports, self._core.run_us(reports))
            response = await self._call(report, worker_protocol.ReportResponse)
            self._owner.perform(self._core.verdicts(reports, response.verdicts))

    async def drain(self, holds_output: Callable[[], bool]) -> None:
        """Have the leader drain this worker, and wait until no job needs it. The caller limits the time.

        Without output to hand over, give up if the session ends, or if no leader responds for session.ttl_ms.
        """
        backoff = Backoff(first_s=_DRAIN_POLL_S, max_s=self._heartbeat_s)
        for polls in itertools.count():
            request = worker_protocol.DrainSession(self._core.session)
            try:
                status = await self._masters.call(request, deadline_s=self._ttl_s)
            except JobrunnerError as error:
                logger.warning("cannot drain: %s", error)
                # The masters may be restarting too, as in an upgrade.
                if not holds_output():
                    return
            else:
                assert isinstance(status, DrainStatus), status
                if status.drained:
                    logger.info("drained")
                    self.is_drained = True
                    return
            await asyncio.sleep(backoff.pause_s(polls))

    async def leave(self) -> None:
        """Notify the leader of a graceful shutdown, so that the lost attempts do not count as task failures."""
        if self._core.session and (self._core.has_unfinished or self.is_drained):
            # The masters may be shutting down too.
            with contextlib.suppress(JobrunnerError):
                request = worker_protocol.LeaveCluster(self._core.session)
                await self._masters.call(request, deadline_s=self._leave_timeout_s)

    async def repeat_clean_up(self, plan: JobPlan) -> None:
        """Repeat the cleanup of a finished job, because an attempt may have written files since the first cleanup."""
        while True:
            try:
                status = await self._masters.call(GetJob(plan.job))
            except UnknownJob:
                # The job finished long ago.
                break
            except (ClusterUnavailable, RequestRefused) as error:
                logger.warning("%s: its staging directory may be left behind: %s", plan.job, error)
                return
            assert isinstance(status, JobStatus), status
            if status.cleaned_up:
                break
            if status.finished_at is None:
                return
            await asyncio.sleep(_CLEAN_UP_POLL_S)
        try:
            with StorageOptions(plan.storage).applied():
                await asyncio.to_thread(lambda: committer_for(plan).clean_up())
        except (JobrunnerError, OSError) as error:
            logger.warning("%s: cannot delete its staging directory: %s", plan.job, error)

    def _masked(self, report: worker_protocol.Ended) -> worker_protocol.Ended:
        if isinstance(report, worker_protocol.AttemptFailure):
            return self._owner.without_secrets(report)
        return report

    def _fail_if_too_large(self, report: worker_protocol.Ended) -> worker_protocol.Ended:
        """Replace an oversized result with a fatal failure. Otherwise it would be retried forever."""
        size = len(msgspec.msgpack.encode(report))
        size_max = _REPORT_BYTES_MAX - _ENVELOPE_BYTES
        if size <= size_max:
            return report
        message = f"the attempt's report, with its counters and column names, has {size} bytes; the limit is {size_max}"
        return worker_protocol.AttemptFailure(report.attempt, report.token, EndCause.FATAL, message)

    def _prefix_that_fits(self, items: list[_Item]) -> list[_Item]:
        """Return the longest prefix of `items` that fits in one message, but at least one item."""
        size = 0
        for count, item in enumerate(items):
            size += len(msgspec.msgpack.encode(item))
            if size > _REPORT_BYTES_MAX // 2 and count:
                return items[:count]
        return items

    async def _call(self, message: msgspec.Struct, kind: type[_Reply]) -> _Reply:
        """Call the leader until it responds. Raises SessionEnded, Denied, DirectoryCopied or CorruptData."""
        while True:
            try:
                response = await self._masters.call(message)
            except SessionEnded, Denied, DirectoryCopied:
                raise
            except (ClusterUnavailable, RequestRefused) as error:
                logger.warning("%s: %s", type(message).__name__, error)
                self._check_directory()
                await asyncio.sleep(_RETRY_S)
            else:
                assert isinstance(response, kind), response
                return response


_LOAD_INTERVAL_S = 5.0


async def watch_load(session: MasterSession, directory: str, memory_max_bytes: int) -> None:
    """Periodically measure the host load and attach it to the next heartbeat, without ever delaying a heartbeat."""
    while True:
        session.load = await asyncio.to_thread(measure_load, directory, memory_max_bytes)
        await asyncio.sleep(_LOAD_INTERVAL_S)


def measure_load(directory: str, memory_max_bytes: int) -> WorkerLoad:
    """Return the host load, with 0 for unknown values. `directory` is the worker directory.

    This blocks if the disk is unresponsive, so it must not be called from the agent's event loop.
    """
    try:
        disk = disk_status(directory)
        free_bytes = disk.f_bavail * disk.f_frsize
        total_bytes = disk.f_blocks * disk.f_frsize
    except OSError:
        free_bytes = total_bytes = 0
    load = round(os.getloadavg()[0], 2)
    return WorkerLoad(
        memory_bytes=process_tree_bytes(os.getpid()),
        memory_max_bytes=memory_max_bytes,
        disk_free_bytes=free_bytes,
        disk_total_bytes=total_bytes,
        load=load,
    )
