"""A simulated day of multi-user load, with worker and leader failures."""

import pytest

from tests.simulation.cluster.team_day import TeamDay


@pytest.mark.timeout(1800)
def test_fair_sharing_holds_over_simulated_day() -> None:
    """Share drift and starvation may appear only after hours of load."""
    marks = TeamDay(1, jobs=2_000).run()
    rare = [what for what in ("leader", "worker lost", "share checked") if marks[what] < 20]
    assert not rare, f"rarely covered: {rare}"
