"""The largest jobs that validation accepts survive every loss, and no step of a master is quadratic in their stages."""

import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

import pytest

from jobrunner.master.service.validation import STAGES_MAX
from jobrunner.protocol.client import JobState
from tests.faults.fuzz.large_job import LargeJobRun
from tests.support.masters.stage_graphs import SHAPES

SEED = int(os.environ.get("JOBRUNNER_SEED", "1"))


@pytest.mark.timeout(3600)  # The diamonds take minutes of CPU time, and share the CPUs with other tests.
@pytest.mark.ci_cases("many_sources")
@pytest.mark.parametrize("shape", SHAPES)
def test_largest_job_commits_after_late_faults(shape: str) -> None:
    run = LargeJobRun(SHAPES[shape](STAGES_MAX, 2), seed=SEED)
    run.run_with_faults()
    assert run.job.state is JobState.COMMITTED


def peak_lines(shape: str, stages: int) -> Counter[str]:
    """Return the most lines of Python that one step of each kind has executed. Unlike times, they are repeatable."""
    peaks = Counter[str]()

    @contextmanager
    def count_lines(step: str) -> Iterator[None]:
        lines = 0

        def trace(frame: FrameType, event: str, argument: object) -> object:
            nonlocal lines
            lines += 1
            return trace

        previous = sys.gettrace()
        sys.settrace(trace)  # type: ignore[arg-type]
        try:
            yield
        finally:
            sys.settrace(previous)
        peaks[step] = max(peaks[step], lines)

    LargeJobRun(SHAPES[shape](stages, 2), seed=SEED, measure=count_lines).run_with_faults()
    return peaks


@pytest.mark.ci_cases("wide_fan", "many_sources")
@pytest.mark.parametrize("shape", SHAPES)
def test_each_step_is_linear_in_stages(shape: str) -> None:
    small = peak_lines(shape, 80)
    large = peak_lines(shape, 240)
    ratios = {step: round(large[step] / small[step], 1) for step in small}
    assert max(ratios.values()) < 4, ratios
