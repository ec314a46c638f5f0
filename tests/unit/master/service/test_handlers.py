"""A master does not act on doubtful evidence: its own stale state, or a single report of a network fault."""

from typing import Any

import pytest

from jobrunner.protocol.client import WaitJob
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.worker import LossKind, ReportLostOutput, WorkerHeartbeat
from jobrunner.support.errors import NotLeader, SessionEnded, UnknownJob
from jobrunner.support.ids import AttemptId, Epoch, SessionId
from tests.support.masters.fake_cluster import JOB, MAP, finish_maps, start_job
from tests.support.masters.lock_cluster import LockCluster, MasterStub, run


class DeposedLeader(MasterStub):
    """A deposed leader with stale state, which learns of its replacement from the read barrier."""

    async def barrier(self) -> None:
        raise NotLeader("another leads", leader="")


# It registered with the new leader.
LATE = SessionId(77)


@pytest.mark.parametrize(
    "message",
    [
        WorkerHeartbeat(LATE, Epoch(9), 0, []),
        ReportLostOutput(LATE, AttemptId(JOB, MAP, 0, 0), [], LossKind.MISSING),
        WaitJob(JOB, 0, 0),
    ],
)
def test_deposed_leader_sends_no_negative_responses(message: Any) -> None:
    """A false "session ended" makes a worker kill its attempts, and a false "no such job" makes a client abort."""
    with pytest.raises(NotLeader):
        run(DeposedLeader(LockCluster()).send(message))


def test_confirmed_leader_sends_negative_responses() -> None:
    """A caller that waited for the new leader must eventually get a definite response."""
    front = MasterStub(LockCluster())
    with pytest.raises(SessionEnded):
        run(front.send(WorkerHeartbeat(LATE, Epoch(9), 0, [])))
    with pytest.raises(UnknownJob):
        run(front.send(WaitJob(JOB, 0, 0)))


def test_entries_applied_during_barrier_are_visible() -> None:
    """The barrier exists to bring this master up to date."""
    lagging = LockCluster()
    front = MasterStub(lagging)

    async def barrier() -> None:
        if not lagging.state.sessions.live:
            lagging.register(1)
            lagging.submit()

    front.barrier = barrier  # type: ignore[method-assign]
    assert isinstance(run(front.send(WaitJob(JOB, -1, 0))), JobStatus)
    session = next(iter(lagging.state.sessions.live))
    lost = ReportLostOutput(session, AttemptId(JOB, MAP, 0, 0), [], LossKind.MISSING)
    assert isinstance(run(front.send(lost)), Ack)


def test_single_unreachable_report_does_not_rerun_maps() -> None:
    """A brief network fault must not rerun all of a worker's maps. test_access.py covers lasting ones."""
    masters = LockCluster()
    sessions = start_job(masters, maps=4, reduces=2)
    finish_maps(masters)
    table = masters.state.jobs[JOB].stages[MAP]
    lost = [AttemptId(JOB, MAP, p, table.done_attempt[p]) for p in table.outputs_at(sessions[0])]
    assert len(lost) > 1
    front = MasterStub(masters)
    reader = masters.running("reduce")[0][1].attempt
    run(front.send(ReportLostOutput(sessions[1], reader, lost, LossKind.UNREACHABLE)))
    assert table.done == 4
