"""Shared fixtures for worker unit tests."""

import gc
from collections.abc import Iterator

import pytest

from jobrunner.worker.process.forkserver import ForkServerHandle, start_fork_server


@pytest.fixture
def fork_server() -> Iterator[ForkServerHandle]:
    """Start a base fork server for the duration of one test."""
    handle = start_fork_server()
    yield handle
    handle.close()
    gc.unfreeze()
