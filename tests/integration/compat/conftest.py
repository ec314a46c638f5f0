"""One cluster for the jobs that the front ends build."""

from collections.abc import Iterator

import pytest

from jobrunner.testing import LocalCluster


@pytest.fixture(scope="package")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=1, workers=1, slots=2) as made:
        yield made
