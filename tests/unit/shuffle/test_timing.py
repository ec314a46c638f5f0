"""Measuring and reporting the phases of an attempt."""

from jobrunner.cli.output.present import status_text
from jobrunner.protocol.client import JobState, phases_of, without_phases
from jobrunner.protocol.views import PhaseView, job_view
from jobrunner.shuffle.timing import Stopwatch
from tests.support.cli_fakes import status_of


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
    watch.moved("read", 100)
    counters = watch.counters("map")
    assert phases_of(counters) == {"map": {"map": {"us": 6_000}, "read": {"us": 2_000, "bytes": 100}}}
    watch.begin("fetch")
    assert watch.counters("reduce") == {}


def test_phases_are_reported_separately_from_counters() -> None:
    """Otherwise scripts that compare the counters of two runs would always find differences."""
    status = status_of(JobState.COMMITTED)
    status.counters.update({"jobrunner.phase.map.read.us": 2_500_000, "jobrunner.phase.map.read.bytes": 10})
    shown = job_view(status)
    assert shown.counters == {"lines": 5} == without_phases(status.counters)
    assert shown.phases == {"map": {"read": PhaseView(2.5, 10)}}
    assert "seconds    map: read 2.5" in status_text(status)
