"""The worker's cache of artifacts."""

import asyncio
import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import BlockOwner, EdgeInput, MapOutputs, Start
from jobrunner.support.ids import AttemptId, Hash, JobId, SessionId, StageName, Token
from jobrunner.support.settings.structs import Settings
from jobrunner.worker.core.attempts import requests_of
from jobrunner.worker.daemon.artifact_cache import ArtifactCache
from jobrunner.worker.directory import open_directory

JOB = JobId("j-" + "0" * 26)


def reader_of(stage: str, version: int) -> Start:
    attempt = AttemptId(JOB, StageName("reduce"), 0, 0)
    return Start(attempt, Token(2), TaskKind.REDUCE, Hash("plan"), inputs=(EdgeInput(StageName(stage), version),))


def test_old_locations_stay_only_while_an_attempt_needs_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Every table gets a file.
    monkeypatch.setattr("jobrunner.worker.directory.OUTPUTS_BYTES_MAX", 0)
    directory = open_directory(str(tmp_path), "cluster")
    os.close(directory.lock)
    queued = reader_of("map", 3)
    cache = ArtifactCache(directory, Mock(), Settings(), str(tmp_path), in_use=lambda: requests_of(queued))
    table = MapOutputs(12, [BlockOwner(SessionId(1), "d", "host:1")], [0], [0], [Token(1)], [7], [10])
    monkeypatch.setattr(cache, "_update", AsyncMock(return_value=table))
    readers = [reader_of("other", 1), *(reader_of("map", version) for version in range(1, 13))]
    for reader in readers:
        asyncio.run(cache.load_outputs(reader))
    kept = [reader for reader in readers if cache.cached_outputs(reader) is not None]
    assert kept == [reader_of("other", 1), queued, reader_of("map", 12)]
    assert sorted(os.listdir(tmp_path / "responses" / JOB)) == ["outputs-map-12", "outputs-map-3", "outputs-other-1"]
