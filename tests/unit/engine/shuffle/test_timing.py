"""Measuring and reporting the phases of an attempt."""

from jobrunner.cli.output.formatting import status_text
from jobrunner.engine.shuffle.timing import Stopwatch
from jobrunner.protocol.client import JobState
from jobrunner.protocol.tally import PhaseTotals
from tests.support.fakes.cli import status_of


class Clock:
    def __init__(self) -> None:
        self.now = 0

    def __call__(self) -> int:
        return self.now


def test_phases_partition_elapsed_time() -> None:
    """Overlapping phases would add up to more than the elapsed time."""
    clock = Clock()
    watch = Stopwatch(clock)
    watch.begin("map")
    clock.now = 5_000_000
    before = watch.switch("read")
    clock.now = 7_000_000
    watch.switch(before)
    clock.now = 8_000_000
    watch.add_bytes("read", 100)
    assert watch.spent_us() == {"map": 6_000, "read": 2_000}
    assert watch.moved_bytes() == {"read": 100}
    watch.begin("fetch")
    assert watch.spent_us() == watch.moved_bytes() == {}


def test_status_shows_phases() -> None:
    status = status_of(JobState.COMMITTED)
    status.phases["map"] = {"read": PhaseTotals(2.5, 10)}
    assert "seconds    map: read 2.5" in status_text(status)
