"""A simulated lock service that grants and revokes at random, and the entries that the leader would log for it."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING
from zlib import crc32

from msgspec.structs import replace

from jobrunner.master.external_locks.table import ExternalLockResponse
from jobrunner.master.state.commands import AnyCommand, RecordExternalLock, Submit
from jobrunner.protocol.status import ExternalLockState
from jobrunner.support.errors import JobrunnerError

if TYPE_CHECKING:
    from tests.simulation.cluster.master import Master

LOCK_URL = "etcd://guard/jobs"


class SimExternalLock:
    """`share` is the fraction of jobs that use it. It does not affect the world's random sequence."""

    def __init__(self, seed: int, share: float) -> None:
        self._rng, self._share = Random(f"guard {seed}"), share
        self._sessions = 0
        self.is_fault_free = False  # If set, every lock is granted and no session expires.

    def protect(self, command: AnyCommand) -> AnyCommand:
        """Add an external lock to some jobs, as the masters' settings would."""
        if isinstance(command, Submit) and crc32(b"guard" + command.job.job.encode()) % 100 < 100 * self._share:
            return replace(command, job=replace(command.job, lock_service=LOCK_URL))
        return command

    def look(self, master: Master) -> None:
        table, rng = master.state.external_locks, self._rng
        if not table.locks or rng.random() < 0.7:
            return
        session = table.sessions.get(LOCK_URL, "")
        if not session or (not self.is_fault_free and rng.random() < 0.1):
            self._sessions += 1
            session = str(self._sessions)
        responses = [
            ExternalLockResponse(job, None if lock.is_over else self._state()) for job, lock in table.locks.items()
        ]
        news = [answer for answer in responses if table.is_change(answer)]
        if news or session != table.sessions.get(LOCK_URL, ""):
            try:
                master.enter(RecordExternalLock(LOCK_URL, session, news))
            except JobrunnerError:
                return
            master.world.mark("external lock changed")

    def _state(self) -> ExternalLockState:
        return (
            ExternalLockState.HELD
            if self.is_fault_free
            else self._rng.choice([ExternalLockState.HELD, ExternalLockState.HELD, *ExternalLockState])
        )
