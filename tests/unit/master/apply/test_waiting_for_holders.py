"""A task that reads one large stored output waits a while for the worker that has it."""

import pytest
from msgspec.structs import replace

from tests.support.masters.fake_cluster import HOST
from tests.support.masters.stage_graphs import BROADCAST, ONE_TO_ONE, stage
from tests.support.masters.step_cluster import Chain

TASKS = 8
LARGE = 1 << 20


@pytest.mark.parametrize(
    ("size", "is_expensive", "waits"), [(LARGE, False, True), (10, False, False), (LARGE, True, False)]
)
def test_idle_worker_takes_the_task_only_later(size: int, is_expensive: bool, waits: bool) -> None:
    ranges = stage("ranges", TASKS, ("store", ONE_TO_ONE), ("store", BROADCAST), output="main")
    chain = Chain([stage("store", TASKS), replace(ranges, is_expensive=is_expensive)], workers=1)
    chain.end("store")
    chain.end("store")
    (holder,) = chain.sessions
    for partition in range(TASKS):
        chain.table("store").bytes[partition] = size
    idle = chain.register(1, slots=4, host=replace(HOST, hostname="other"))

    def workers() -> set[int]:
        chain.tick()
        chain.tick()
        return {session for session, _ in chain.running("ranges")}

    assert workers() == ({holder} if waits else {holder, idle})
    chain.listen(4)
    assert workers() == {holder, idle}
