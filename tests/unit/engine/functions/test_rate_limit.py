"""The rate limit in simulated time: attempts with their limiters, and a succession of leaders."""

import heapq
import math
import random
from bisect import bisect_left

import pytest

from jobrunner.engine.functions.rate_limit import MISSES_MAX, PERMIT_VALID_S, RateLimiter, Reservation
from jobrunner.master.leader.rate_limits import RateLimits
from jobrunner.protocol.worker import ReserveCalls
from jobrunner.support.ids import job_id_from_number

JOB = job_id_from_number(1)


class World:
    def __init__(self, rate: float) -> None:
        self.rate, self.now = rate, 0.0
        self.calls: list[float] = []
        self.requests = 0
        self.late_s = 0.0  # A process wakes up as much as this too late, one time in ten.
        self.leader = RateLimits(self.now)
        self.leader.inherit([])

    def reserve(self, wanted: int) -> Reservation:
        self.requests += 1
        return self.leader.reserve(ReserveCalls(JOB, 0, self.rate, wanted), self.now, int(self.now * 1000))

    def run(self, call_s: list[float], seconds: float, *, elections: tuple[float, ...] = (), churn: float = 0) -> None:
        """Run one attempt for each call duration. After a call, it is replaced or stalls with probability `churn`."""
        rng, due = random.Random(1), list(elections)
        limiters = [RateLimiter(self.rate, self.reserve, lambda: self.now) for _ in call_s]
        events = [(0.0, number) for number in range(len(call_s))]
        while self.now < seconds:
            self.now, number = heapq.heappop(events)
            if due and self.now >= due[0]:
                self.leader = RateLimits(self.now)
                self.leader.inherit([JOB])
                due.pop(0)
            delay_s = limiters[number].take()
            if delay_s is None:
                limiters[number].renew()
            elif delay_s == 0:
                self.calls.append(self.now)
                delay_s = call_s[number] + (rng.random() if rng.random() < churn else 0)
                if rng.random() < churn:
                    limiters[number] = RateLimiter(self.rate, self.reserve, lambda: self.now)
            late_s = rng.random() * self.late_s if rng.random() < 0.1 else 0
            heapq.heappush(events, (self.now + (delay_s or 0) + late_s + 1e-7, number))

    def peak(self, seconds: float) -> int:
        return max(bisect_left(self.calls, at + seconds) - index for index, at in enumerate(self.calls))


@pytest.mark.parametrize("rate", [0.5, 30, 700])
@pytest.mark.parametrize("attempts", [1, 3, 60])
@pytest.mark.parametrize("late_s", [0, PERMIT_VALID_S, 0.2])
def test_limit_holds_while_attempts_and_leaders_change(rate: float, attempts: int, late_s: float) -> None:
    world = World(rate)
    world.late_s = late_s
    world.run([0.0] * attempts, 20, elections=(3.1, 9.0, 9.5), churn=0.005)
    assert world.calls[-1] > 15
    for seconds in (1, 2, 10):
        assert world.peak(seconds) <= math.ceil(rate * seconds)


def test_process_that_is_always_late_still_makes_calls() -> None:
    world = World(100)
    limiter = RateLimiter(100, world.reserve, lambda: world.now)
    while limiter.take() != 0:
        limiter.renew()
        world.now += 1
    assert world.requests == MISSES_MAX + 1


@pytest.mark.parametrize("call_s", [[0.0], [0.0] * 60, [0.01] * 8, [0.0, 0.2, 0.2, 0.03]])
def test_job_gets_its_whole_rate(call_s: list[float]) -> None:
    world = World(500)
    world.run(call_s, 10)
    assert len(world.calls) > 0.9 * 5_000
    assert world.leader.throttling(JOB, world.now)


def test_fast_attempt_reserves_many_calls_at_once() -> None:
    world = World(5_000)
    world.run([0.0], 2)
    assert world.requests < 60


def test_job_below_its_limit_is_not_throttled() -> None:
    world = World(500)
    world.run([0.02] * 4, 5)
    assert len(world.calls) > 0.93 * 1_000
    assert world.leader.throttled(world.now) == set()
