"""The fork server of a worker under test."""

from collections.abc import Iterator

import pytest

from jobrunner.support.system.portability import process_control, selection
from jobrunner.worker.process.forkserver import ForkServerHandle, start_fork_server


@pytest.fixture
def fork_server() -> Iterator[ForkServerHandle]:
    """Start a base fork server for the duration of one test."""
    # The thread of pytest-xdist is harmless, and forks are much faster.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(process_control, "can_fork", lambda: selection.LINUX)
        handle = start_fork_server()
    yield handle
    handle.close()
