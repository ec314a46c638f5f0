"""A simulated day of multi-user load, with worker and leader failures."""

import pytest

from tests.simulation.cluster.team_day import TeamDay


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("jobs", "workers"), [(400, 5), pytest.param(2_000, 25, marks=pytest.mark.extended)])
@pytest.mark.extended
def test_fair_sharing_holds_over_simulated_day(jobs: int, workers: int) -> None:
    """Share drift and starvation may appear only after hours of load."""
    marks = TeamDay(1, jobs=jobs, workers=workers).run()
    rare = [what for what in ("leader", "worker lost", "share checked") if marks[what] < min(workers, 20)]
    assert not rare, f"rarely covered: {rare}"
