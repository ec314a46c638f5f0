"""A whole day of a team on one cluster, with losses of workers and leaders."""

import pytest

from tests.simulation.cluster.team_day import TeamDay


@pytest.mark.timeout(1800)
def test_a_team_shares_a_cluster_for_a_day() -> None:
    """What holds for a handful of jobs might not after hours: shares drift, or somebody waits for ever."""
    marks = TeamDay(1, jobs=2_000).run()
    rare = [what for what in ("leader", "worker lost", "share checked") if marks[what] < 20]
    assert not rare, f"hardly ever met: {rare}"
