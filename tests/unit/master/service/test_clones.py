"""A registering worker is a clone only if the session of its directory is still active."""

import asyncio
from unittest.mock import Mock

import pytest

from jobrunner.master.service.clones import CloneDetector
from jobrunner.support.errors import DirectoryCopied
from tests.support.masters.fake_cluster import FakeCluster


async def register_again(*, is_heard: bool, is_closed: bool = False) -> None:
    cluster, watch = FakeCluster(), CloneDetector()
    session = cluster.register(3)
    connection = Mock()
    connection.closed.is_set.return_value = is_closed
    if is_heard:
        asyncio.get_running_loop().call_soon(watch.on_request, session, connection)
    sessions = cluster.state.sessions
    await watch.refuse_if_alive(sessions, sessions.live[session], wait_s=60 if is_heard else 0)


def test_clone_is_offered_a_free_id_and_restarted_worker_is_accepted() -> None:
    with pytest.raises(DirectoryCopied) as refusal:
        asyncio.run(register_again(is_heard=True))
    assert refusal.value.fields["number"] == 4
    asyncio.run(register_again(is_heard=False))
    asyncio.run(register_again(is_heard=True, is_closed=True))  # The last request of a dead process.
