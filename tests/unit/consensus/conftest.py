import pytest

from jobrunner.consensus.core.engine import Engine
from tests.support.consensus.group import PROTOCOLS


@pytest.fixture(params=PROTOCOLS)
def protocol(request: pytest.FixtureRequest) -> type[Engine]:
    """Run a test once for each protocol."""
    return PROTOCOLS[request.param]
