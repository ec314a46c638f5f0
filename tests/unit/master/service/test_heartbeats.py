"""A large cluster's heartbeats are acknowledged in batches, because each barrier is a round trip to the followers."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from jobrunner.master.service.handlers import RequestDispatcher
from jobrunner.protocol.worker import WorkerHeartbeat
from jobrunner.support.errors import NotLeader
from jobrunner.support.ids import Epoch, SessionId
from jobrunner.support.settings.structs import Settings

HEARTBEAT = WorkerHeartbeat(SessionId(1), Epoch(1), 0, [])


def leader_of(workers: int) -> Mock:
    master = Mock(settings=Settings(), barrier=AsyncMock())
    master.state.sessions.live = dict.fromkeys(range(workers))
    master.now.return_value = 7.01
    return master


@pytest.mark.parametrize(("workers", "ends_s"), [(500, []), (2_000, [7.05, 7.05])])
def test_heartbeats_wait_for_the_same_moment(
    monkeypatch: pytest.MonkeyPatch, workers: int, ends_s: list[float]
) -> None:
    master = leader_of(workers)
    waited_until = []
    sleep = AsyncMock(side_effect=lambda seconds: waited_until.append(master.now() + seconds))
    monkeypatch.setattr(asyncio, "sleep", sleep)
    for now in (7.01, 7.04):
        master.now.return_value = now
        asyncio.run(RequestDispatcher(master)._heartbeat(HEARTBEAT))
    assert waited_until == pytest.approx(ends_s)
    assert master.barrier.await_count == 2


def test_heartbeat_of_an_earlier_epoch_is_not_acknowledged() -> None:
    """The new epoch's controller has not renewed the lease."""
    master = leader_of(2_000)
    master.require_leader.side_effect = [Mock(), Mock()]
    with pytest.raises(NotLeader):
        asyncio.run(RequestDispatcher(master)._heartbeat(HEARTBEAT))
