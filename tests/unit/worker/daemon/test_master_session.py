"""What an agent tells the masters, in messages that can be sent."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from jobrunner.ids import AttemptId, Epoch, StageName, Token, job_id_from_number
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import Failed, LossKind, Reported, Verdict, WorkerHeartbeatAck
from jobrunner.spec.settings import LimitsSection, RaftSection, Settings
from jobrunner.worker.core.attempts import Attempts
from jobrunner.worker.daemon.master_session import MasterSession

FRAME = 65_536
JOB = job_id_from_number(1)


class Masters:
    """They take every report."""

    def __init__(self, answer: msgspec.Struct | None = None) -> None:
        self.told: list[Any] = []
        self._answer = answer or Ack()

    async def call(self, message: Any, **times: float) -> msgspec.Struct:
        assert len(msgspec.msgpack.encode(message)) < FRAME
        self.told.append(message)
        return self._answer


@pytest.mark.parametrize(
    "settings",
    [
        Settings(limits=LimitsSection(frame_bytes_max=FRAME)),
        Settings(limits=LimitsSection(frame_bytes_max=1 << 24), raft=RaftSection(bulk_bytes_max=FRAME)),
    ],
)
def test_more_lost_maps_than_fit_a_frame_or_an_entry_are_reported_in_part(settings: Settings) -> None:
    """The agent ended at a message that it could not send, or sent for ever what the masters' log does not take. The
    next reader finds what is left."""
    lost = [AttemptId(JOB, StageName("map"), number, 0) for number in range(5_000)]

    async def main() -> None:
        masters: Any = Masters()
        nobody: Any = None
        session = MasterSession(nobody, Attempts(1), masters, nobody, settings)
        session.report_lost(AttemptId(JOB, StageName("reduce"), 0, 0), lost, LossKind.MISSING)
        await session._report()
        (report,) = masters.told
        assert 500 < len(report.lost) < 5_000 and report.lost == lost[: len(report.lost)]

    asyncio.run(main())


@pytest.mark.parametrize("letter", "xé€😀")
def test_of_a_long_log_its_end_is_reported(letter: str) -> None:
    """With a large attempt.tail_bytes_max the agent ended at the first attempt that failed, and its job never did."""
    attempt = AttemptId(JOB, StageName("map"), 0, 0)
    core: Any = Attempts(1)
    core.reports = lambda count: [Failed(attempt, Token(1), EndCause.EXCEPTION, "boom", tail=letter * 100_000 + "end")]

    async def main() -> None:
        masters: Any = Masters(Reported([Verdict.ACCEPTED]))
        nobody: Any = SimpleNamespace(perform=lambda actions: None)
        settings = Settings(limits=LimitsSection(frame_bytes_max=FRAME))
        await MasterSession(nobody, core, masters, nobody, settings)._report()
        assert masters.told[0].items[0].tail.endswith(letter * 5_000 + "end")

    asyncio.run(main())


@pytest.mark.parametrize("turns", range(5))
def test_a_worker_that_is_told_to_stop_while_its_beat_is_due_stops(turns: int) -> None:
    """A cancellation that was lost between two beats left an agent that SIGTERM could not end."""

    async def main() -> None:
        masters: Any = Masters(WorkerHeartbeatAck(Epoch(1), 60_000))
        nobody: Any = None
        session = MasterSession(nobody, Attempts(1), masters, nobody, Settings())
        beating = asyncio.create_task(session._send_heartbeats())
        while not masters.told:
            await asyncio.sleep(0)
        session.send_heartbeat()
        for _ in range(turns):
            await asyncio.sleep(0)
        beating.cancel()
        done, _ = await asyncio.wait([beating], timeout=60)
        assert done

    asyncio.run(main())
