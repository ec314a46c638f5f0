"""The fixture `deploy`, which starts clusters on separate hosts: see deployment.py."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.faults.hosts.deployment import Deployment
from tests.support.programs.privileges import require_root


class Deployer(ExitStack):
    """Starts clusters, and stops them on exit. The report of a failed test includes `logs`."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self._clusters: list[Deployment] = []

    def __call__(self, **options: Any) -> Deployment:
        require_root("nsenter", "ip", "nft")
        cluster = Deployment(self._directory / f"hosts-{len(self._clusters)}")
        self._clusters.append(cluster)
        self.callback(cluster.close)
        cluster.start(**options)
        return cluster

    def logs(self) -> str:
        return "".join(cluster.logs() for cluster in self._clusters)


@pytest.fixture
def deploy(tmp_path: Path) -> Iterator[Deployer]:
    with Deployer(tmp_path) as deployer:
        yield deployer


@pytest.fixture(scope="module")
def deploy_for_module(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployer]:
    """Like `deploy`, for a cluster shared by a module's tests."""
    with Deployer(tmp_path_factory.mktemp("hosts")) as deployer:
        yield deployer
