"""A cluster shared by most tests in this directory."""

from collections.abc import Iterator

import pytest

from jobrunner.testing import LocalCluster
from tests.integration.web.web_cluster import WebCluster
from tests.support.clusters.crash_cluster import LONG_LEASES


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebCluster]:
    directory = tmp_path_factory.mktemp("web")
    with LocalCluster(masters=3, workers=1, slots=2, settings=LONG_LEASES) as cluster:
        web = WebCluster(cluster, directory)
        cluster.client.lock("warehouse/<orders>").acquire()
        yield web
