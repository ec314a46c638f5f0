"""Fixtures for all fault tests."""

import pytest

from tests.support.clusters.protocols import PROTOCOLS


@pytest.fixture(scope="module", params=PROTOCOLS)
def protocol(request: pytest.FixtureRequest) -> dict[str, object]:
    """The settings of each consensus protocol in turn."""
    return dict(request.param)
