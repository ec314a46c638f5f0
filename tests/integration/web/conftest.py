"""A cluster shared by most tests in this directory."""

import os
from collections.abc import Iterator

import pytest

from jobrunner.testing import LocalCluster
from tests.integration.web.web_cluster import MODULE, REVEALING_MODULE, WebCluster
from tests.support.clusters.crash_cluster import LONG_LEASES


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebCluster]:
    directory = tmp_path_factory.mktemp("web")
    (directory / "known_jobs.py").write_text(MODULE)
    (directory / "revealing.py").write_text(REVEALING_MODULE)
    path = os.pathsep.join(filter(None, (str(directory), os.environ.get("PYTHONPATH"))))
    with LocalCluster(masters=3, workers=1, slots=2, env={"PYTHONPATH": path}, settings=LONG_LEASES) as cluster:
        web = WebCluster(cluster, directory)
        cluster.client.lock("warehouse/<orders>").acquire()
        yield web
