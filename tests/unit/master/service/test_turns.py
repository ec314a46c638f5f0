"""Requests that a read barrier releases together are handled over several turns of the event loop."""

import asyncio
from collections import Counter

from jobrunner.master.service.turns import TurnQuota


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
