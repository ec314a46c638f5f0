"""One cluster for the jobs that the front ends build."""

from collections.abc import Iterator

import pytest

from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES


@pytest.fixture(scope="package")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=1, workers=1, slots=2, settings=LONG_LEASES) as made:
        yield made
