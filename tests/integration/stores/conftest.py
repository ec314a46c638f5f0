"""Store servers shared by all tests in this directory, since SeaweedFS takes four seconds to start."""

import os
from collections.abc import Iterator

import pytest

from tests.support.stores.amazon import like_amazon
from tests.support.stores.azure import like_azure
from tests.support.stores.servers import StoreServer, azurite, fake_gcs, moto, seaweed


@pytest.fixture(scope="session")
def seaweed_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreServer]:
    with seaweed(tmp_path_factory.mktemp("seaweed") / "server") as server:
        yield server


@pytest.fixture(scope="session")
def amazon_server(seaweed_server: StoreServer) -> Iterator[StoreServer]:
    """SeaweedFS under the rules of Amazon S3. Tests of commit protocols use it."""
    with like_amazon(seaweed_server) as server:
        yield server


@pytest.fixture(scope="session")
def moto_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreServer]:
    with moto(tmp_path_factory.mktemp("moto") / "server") as server:
        yield server


@pytest.fixture(scope="session")
def fake_gcs_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreServer]:
    with fake_gcs(tmp_path_factory.mktemp("fake-gcs") / "server") as server:
        yield server


@pytest.fixture(scope="session")
def azurite_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreServer]:
    with azurite(tmp_path_factory.mktemp("azurite") / "server") as server:
        yield server


@pytest.fixture(scope="session")
def azure_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreServer]:
    """Another Azurite, under the rules of Azure's reference."""
    with azurite(tmp_path_factory.mktemp("azure") / "server") as plain, like_azure(plain) as server:
        yield server


@pytest.fixture
def no_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    """Isolate tests from the machine's own credential profiles."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
        monkeypatch.delenv(name)
