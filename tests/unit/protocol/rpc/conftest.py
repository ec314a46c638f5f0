"""Connections with limits that a test reaches quickly."""

import pytest

from jobrunner.protocol.rpc import connection


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "FRAME_BYTES_MAX", 65_536)
    monkeypatch.setattr(connection, "QUEUE_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(connection, "CALLS_MAX", 64)
