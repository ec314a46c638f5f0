"""One Ray with three nodes for all tests here: starting one costs more than most of them."""

import os
from collections.abc import Iterator

import pytest

from tests.integration.ray.nodes import Nodes


@pytest.fixture(scope="package", autouse=True)
def new_user(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Ray's defaults and an empty home directory, as for someone who has never run Ray."""
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("RAY_")]:
            patch.delenv(name)
        patch.setenv(
            "XDG_CONFIG_HOME", os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
        )  # For pip.
        patch.setenv("HOME", str(tmp_path_factory.mktemp("home")))
        # docs/reference/ray.md asks for this, so that nodes survive without their head.
        patch.setenv("RAY_gcs_rpc_server_reconnect_timeout_s", "3600")
        # The other tests would starve Ray's actors.
        patch.setenv("RAY_worker_niceness", "0")
        patch.setenv("RAY_enable_worker_prestart", "0")
        pytest.importorskip("ray")
        yield
        # Ray's test cluster has set it to the default.
        os.environ.pop("RAY_AUTH_MODE", None)


@pytest.fixture(scope="package")
def nodes(new_user: None) -> Iterator[Nodes]:
    nodes = Nodes(3)
    try:
        yield nodes
    finally:
        nodes.close()
