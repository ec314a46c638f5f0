"""One Ray with three nodes for all tests here: starting one costs more than most of them."""

from collections.abc import Iterator

import pytest

from tests.integration.ray.nodes import Nodes


@pytest.fixture(scope="session")
def nodes() -> Iterator[Nodes]:
    pytest.importorskip("ray")
    nodes = Nodes(3)
    try:
        yield nodes
    finally:
        nodes.close()
