"""What unit tests of the worker share."""

import gc
from collections.abc import Iterator

import pytest

from jobrunner.worker.process.forkserver import ForkServerHandle, start_fork_server


@pytest.fixture
def template() -> Iterator[ForkServerHandle]:
    """A base template of its own, ended with the test."""
    handle = start_fork_server()
    yield handle
    handle.close()
    gc.unfreeze()
