"""The agent's messages to the masters: size limits and cancellation."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from jobrunner.protocol.messages import Ack
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import AttemptFailure, LossKind, ReportResponse, Verdict, WorkerHeartbeatAck
from jobrunner.support.ids import AttemptId, Epoch, StageName, Token, job_id_from_number
from jobrunner.support.settings.structs import LimitsSection, RaftSection, Settings
from jobrunner.worker.core.attempts import AttemptTable
from jobrunner.worker.daemon.master_session import MasterSession

FRAME = 65_536
JOB = job_id_from_number(1)


class Masters:
    """Fake masters that accept every report."""

    def __init__(self, answer: msgspec.Struct | None = None) -> None:
        self.received: list[Any] = []
        self._answer = answer or Ack()

    async def call(self, message: Any, **times: float) -> msgspec.Struct:
        assert len(msgspec.msgpack.encode(message)) < FRAME
        self.received.append(message)
        return self._answer


@pytest.mark.parametrize(
    "settings",
    [
        Settings(limits=LimitsSection(frame_bytes_max=FRAME)),
        Settings(limits=LimitsSection(frame_bytes_max=1 << 24), raft=RaftSection(bulk_bytes_max=FRAME)),
    ],
)
def test_lost_output_report_is_truncated_to_fit(settings: Settings) -> None:
    """An oversized message would crash the agent or be retried forever. The next reader detects the remaining maps."""
    lost = [AttemptId(JOB, StageName("map"), number, 0) for number in range(5_000)]

    async def main() -> None:
        masters: Any = Masters()
        nobody: Any = None
        session = MasterSession(nobody, AttemptTable(1), masters, nobody, settings)
        session.report_lost(AttemptId(JOB, StageName("reduce"), 0, 0), lost, LossKind.MISSING)
        await session._report()
        (report,) = masters.received
        assert 500 < len(report.lost) < 5_000 and report.lost == lost[: len(report.lost)]

    asyncio.run(main())


@pytest.mark.parametrize("letter", "xé€😀")
def test_long_log_tail_is_truncated_in_report(letter: str) -> None:
    """With a large attempt.tail_bytes_max, the first failed attempt would otherwise crash the agent."""
    attempt = AttemptId(JOB, StageName("map"), 0, 0)
    core: Any = AttemptTable(1)
    core.reports = lambda count: [
        AttemptFailure(attempt, Token(1), EndCause.EXCEPTION, "boom", tail=letter * 100_000 + "end")
    ]

    async def main() -> None:
        masters: Any = Masters(ReportResponse([Verdict.ACCEPTED]))
        nobody: Any = SimpleNamespace(perform=lambda actions: None, without_secrets=lambda failed: failed)
        settings = Settings(limits=LimitsSection(frame_bytes_max=FRAME))
        await MasterSession(nobody, core, masters, nobody, settings)._report()
        assert masters.received[0].items[0].tail.endswith(letter * 5_000 + "end")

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
