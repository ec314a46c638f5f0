"""The leader spreads requests and beacons over turns of its event loop, and limits the rate of liveness messages."""

import asyncio
from collections import Counter

import pytest

from jobrunner.master.leader.leases import beacon_ms_of, heartbeat_ms_of
from jobrunner.protocol.rpc.turns import RoundRobin, TurnQuota
from jobrunner.support.settings.structs import Settings


def test_waiting_tasks_proceed_in_order_and_a_few_in_each_turn() -> None:
    turn = 0
    passed: dict[int, int] = {}

    async def read(quota: TurnQuota, number: int) -> None:
        await quota.wait()
        passed[number] = turn

    async def main() -> None:
        nonlocal turn
        quota = TurnQuota(4)
        tasks = [asyncio.create_task(read(quota, number)) for number in range(30)]
        await asyncio.sleep(0)
        tasks[20].cancel()
        while not all(task.done() for task in tasks):
            turn += 1
            await asyncio.sleep(0)

    asyncio.run(main())
    assert list(passed) == [number for number in range(30) if number != 20]
    assert max(Counter(passed.values()).values()) == 4


@pytest.mark.parametrize(("workers", "each"), [(3, 100), (100, 100), (2_000, 5)])
def test_beacons_have_a_limited_rate_and_are_spread(workers: int, each: int) -> None:
    """Regression test: five beacons per second to each of 2,000 workers took a third of the leader's core."""
    times = Settings().session
    beacons = RoundRobin(lambda: list(range(workers)))
    interval_s = beacon_ms_of(times, workers) / 1000
    ticks = [beacons.due(now=tick / 20 * 1.001, interval_s=interval_s) for tick in range(400)]
    assert Counter(worker for tick in ticks for worker in tick) == dict.fromkeys(range(workers), each)
    assert max(map(len, ticks)) <= 100
    assert workers * 1000 / heartbeat_ms_of(times, workers) <= 500
