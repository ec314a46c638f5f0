"""Staging files that another user has written must not direct a cleanup or a commit to files outside the output."""

import uuid

import msgspec
import pytest

from jobrunner.commit.object_store.attempt import read_sealed, withdraw_uploads
from jobrunner.commit.object_store.paths import StorePaths
from jobrunner.commit.object_store.staging import Marker, withdraw_all
from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.object_store import StagedObject
from jobrunner.support.errors import CorruptData
from jobrunner.support.ids import job_id_from_number


@pytest.mark.parametrize("outside", ["{root}/beside", "{root}/out/../beside"])
def test_staging_files_cannot_name_a_file_outside(outside: str) -> None:
    url = f"memory://{uuid.uuid4().hex}/out"
    store, output = open_store(url)
    root = output.removesuffix("/out")
    paths = StorePaths(url, output, job_id_from_number(1))
    store.put(f"{root}/beside", b"kept")
    staged = StagedObject(paths.part("part-00000.txt"), outside.format(root=root))
    store.put(f"{paths.attempts}/a.begun", msgspec.json.encode([staged]))
    withdraw_uploads(paths, store, [f"{paths.attempts}/a.begun"])
    store.put(paths.sealed(partition=0, attempt=0, token=1), msgspec.json.encode({"part-00000.txt": staged}))
    with pytest.raises(CorruptData, match="outside the output"):
        read_sealed(paths, store, partition=0, attempt=0, token=1)
    store.put(paths.marker, msgspec.json.encode(Marker(paths.job, url, staged.source)))
    with pytest.raises(CorruptData, match="outside the output"):
        withdraw_all(paths, store)
    assert store.read(f"{root}/beside")[0] == b"kept"
