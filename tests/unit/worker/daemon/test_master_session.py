"""The agent's messages to the masters: size limits and cancellation."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import AttemptFailure, LossKind, ReportResponse, Verdict, WorkerHeartbeatAck
from jobrunner.support.ids import AttemptId, Epoch, StageName, Token, job_id_from_number
from jobrunner.support.settings.structs import Settings
from jobrunner.worker.core.attempts import AttemptTable
from jobrunner.worker.daemon.master_session import MasterSession
from jobrunner.worker.logs.capture import TAIL_BYTES

ENTRY_BYTES_MAX = ConsensusSettings().bulk_bytes_max
JOB = job_id_from_number(1)


class Masters:
    """Fake masters that accept every report."""

    def __init__(self, answer: msgspec.Struct | None = None) -> None:
        self.received: list[Any] = []
        self._answer = answer or Ack()

    async def call(self, message: Any, **times: float) -> msgspec.Struct:
        assert len(msgspec.msgpack.encode(message)) < ENTRY_BYTES_MAX
        self.received.append(message)
        return self._answer


def test_lost_output_report_is_truncated_to_fit() -> None:
    """An oversized message would crash the agent or be retried forever. The next reader detects the remaining maps."""
    lost = [AttemptId(JOB, StageName("map"), number, 0) for number in range(50_000)]

    async def main() -> None:
        masters: Any = Masters()
        nobody: Any = None
        session = MasterSession(nobody, AttemptTable(1), masters, nobody, Settings())
        session.report_lost(AttemptId(JOB, StageName("reduce"), 0, 0), lost, LossKind.MISSING)
        await session._report()
        (report,) = masters.received
        assert 5_000 < len(report.lost) < 50_000 and report.lost == lost[: len(report.lost)]

    asyncio.run(main())


@pytest.mark.parametrize(
    ("tail", "cause"),
    [("x" * ENTRY_BYTES_MAX, EndCause.FATAL), ("😀" * TAIL_BYTES, EndCause.EXCEPTION)],
    ids=["too large", "longest tail"],
)
def test_every_report_fits_in_log_entry(tail: str, cause: EndCause) -> None:
    attempt = AttemptId(JOB, StageName("map"), 0, 0)
    core: Any = AttemptTable(1)
    core.reports = lambda count: [AttemptFailure(attempt, Token(1), EndCause.EXCEPTION, "boom", tail=tail)]

    async def main() -> None:
        masters: Any = Masters(ReportResponse([Verdict.ACCEPTED]))
        nobody: Any = SimpleNamespace(perform=lambda actions: None, without_secrets=lambda failed: failed)
        await MasterSession(nobody, core, masters, nobody, Settings())._report()
        assert masters.received[0].items[0].cause is cause

    asyncio.run(main())


@pytest.mark.parametrize("turns", range(5))
def test_cancellation_is_not_lost_when_heartbeat_is_due(turns: int) -> None:
    """A cancellation lost between two heartbeats would make the agent ignore SIGTERM."""

    async def main() -> None:
        masters: Any = Masters(WorkerHeartbeatAck(Epoch(1), 60_000))
        nobody: Any = None
        session = MasterSession(nobody, AttemptTable(1), masters, nobody, Settings())
        beating = asyncio.create_task(session._send_heartbeats())
        while not masters.received:
            await asyncio.sleep(0)
        session.send_heartbeat()
        for _ in range(turns):
            await asyncio.sleep(0)
        beating.cancel()
        done, _ = await asyncio.wait([beating], timeout=60)
        assert done

    asyncio.run(main())
