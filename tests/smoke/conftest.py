from collections.abc import Iterator

import pytest

from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=1, workers=1, settings=LONG_LEASES) as made:
        yield made
