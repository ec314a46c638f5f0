"""The attempts that wait for map output, and the polling of its locations on their behalf.

    slot ── InputWanted ──► agent ── ReportLostOutput, GetMapOutputs ──► leader
         ◄─ InputLocated ──   once a missing output is available and the attempt has regained its slot
    slot ── InputStalled ─► agent ── GetMapOutputs ──► leader
         ◄─ InputMoved ────   at once, based on the result of the previous poll

An attempt waits if an output is missing, and stalls if the worker that has the output does not respond.
All attempts that read one stage share one request, and the leader responds only with what has changed.
"""

import asyncio
import logging
import time
from collections.abc import Callable

import msgspec

from jobrunner.engine.runtime import ipc
from jobrunner.protocol.map_outputs import is_worth_fetching, moved_outputs
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import AttemptFailure
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.worker.core.actions import Action
from jobrunner.worker.core.attempts import AttemptTable
from jobrunner.worker.daemon.artifact_cache import ArtifactCache

logger = logging.getLogger(__name__)

_BACKOFF = Backoff(first_s=0.05, max_s=1.0)


class _InputWait(msgspec.Struct):
    attempt: AttemptId
    request: ipc.InputWanted
    polled_at: float  # When the leader last responded, or else when the wait began.
    outputs: ipc.EncodedOutputs | None = None  # Set when the attempt is woken.


class InputWaits:
    """Tracks the attempts of one worker that wait for input. The caller must start `run` as a task."""

    def __init__(
        self,
        # The state machine of the worker's attempts and slots.
        core: AttemptTable,
        artifacts: ArtifactCache,
        *,
        perform: Callable[[list[Action]], None],  # Executes the actions that `core` returns.
        # Whether to retry a request that has been failing since this time.
        may_retry: Callable[[float], bool],
    ) -> None:
        self._may_retry = may_retry
        self._core = core
        self._artifacts = artifacts
        self._perform = perform
        self._waits: dict[Token, _InputWait] = {}
        self._stalled: set[tuple[JobId, StageName]] = set()  # The stages to poll once more for stalled attempts.
        self._has_waits = asyncio.Event()
        self._poll_count = 0

    def add(self, attempt: AttemptId, request: ipc.InputWanted) -> None:
        """Record that an attempt waits for input, and make its slot available to other attempts."""
        self._waits[request.token] = _InputWait(attempt, request, polled_at=time.monotonic())
        self._has_waits.set()
        self._perform(self._core.wait(request.token))

    def moved(self, job: JobId, stalled: ipc.InputStalled) -> ipc.InputMoved:
        """Return the inputs of a stalled attempt that are known to have moved, and schedule another poll."""
        self._stalled.add((job, stalled.expected.stage))
        self._has_waits.set()
        outputs = self._artifacts.known_map_outputs(job, stalled.expected.stage)
        if outputs is None:
            return ipc.InputMoved([])
        return ipc.InputMoved(moved_outputs(outputs, stalled.expected))

    def take(self, token: Token) -> ipc.InputLocated:
        """End the wait of an attempt that the core resumes, and return the response to its slot."""
        outputs = self._waits.pop(token).outputs
        assert outputs is not None, "only a woken attempt resumes"
        return ipc.InputLocated(outputs)

    async def run(self) -> None:
        """Poll whenever an attempt waits or stalls. The backoff is reset after an idle second, and for a new stage."""
        loop = asyncio.get_running_loop()
        polled_stages = set[tuple[JobId, StageName]]()
        while True:
            idle_since = loop.time()
            await self._has_waits.wait()
            if loop.time() - idle_since > _BACKOFF.max_s:
                self._poll_count = 0
                polled_stages.clear()
            await asyncio.sleep(_BACKOFF.pause_s(self._poll_count))
            self._poll_count += 1

            stages = {(wait.attempt.job, wait.request.stage) for wait in self._pending_waits()}
            stages |= {(job, stage) for job, stage in self._stalled if job in self._core.jobs()}
            # Otherwise each stage of a long chain that is recomputed would take the longest pause.
            if not stages <= polled_stages:
                self._poll_count = 0
                polled_stages |= stages
            # Clear before the first await, so that an attempt that stalls during a poll is served in the next round.
            self._stalled.clear()
            for job, stage in stages:
                try:
                    await self._poll(job, stage)
                except (JobrunnerError, OSError) as error:
                    self._poll_failed(job, stage, error)

            self._waits = {token: wait for token, wait in self._waits.items() if self._core.is_waiting(token)}
            if not self._waits and not self._stalled:
                self._has_waits.clear()

    def _pending_waits(self) -> list[_InputWait]:
        return [wait for token, wait in self._waits.items() if wait.outputs is None and self._core.is_waiting(token)]

    def _pending_waits_for(self, job: JobId, stage: StageName) -> list[_InputWait]:
        return [wait for wait in self._pending_waits() if (wait.attempt.job, wait.request.stage) == (job, stage)]

    def _poll_failed(self, job: JobId, stage: StageName, error: Exception) -> None:
        """Fail the waiting attempts unless the error is transient, because nothing else would end them."""
        message = f"cannot update the locations of the output of {stage}: {error}"
        logger.info("%s: %s", job, message)
        for wait in self._pending_waits_for(job, stage):
            if not isinstance(error, ClusterUnavailable) or not self._may_retry(wait.polled_at):
                failed = AttemptFailure(wait.attempt, wait.request.token, EndCause.STORAGE, message)
                self._perform(self._core.ended(failed))

    async def _poll(self, job: JobId, stage: StageName) -> None:
        outputs = await self._artifacts.map_outputs(job, stage)
        # Collect the waits only now, because attempts may have been killed or begun to wait during the request.
        waits = self._pending_waits_for(job, stage)
        for wait in waits:
            wait.polled_at = time.monotonic()
        woken = [wait for wait in waits if is_worth_fetching(outputs, wait.request.missing)]
        if not woken:
            return
        encoded = self._artifacts.keep_latest(job, stage, outputs)  # The locations in the form that slots read.
        for wait in woken:
            # Set the locations first: if a slot is free, `wake` resumes the attempt at once, which calls `take`.
            wait.outputs = encoded
            self._perform(self._core.wake(wait.request.token))
