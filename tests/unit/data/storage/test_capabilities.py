"""The remembered result of a probe. tests/unit/commit/object_store/test_publish.py tests the probe itself."""

import errno
import os
from pathlib import Path

import pytest

from jobrunner.data.storage.capabilities import StoreCapabilities, capabilities_of
from tests.support.stores.fakes import FakeStore, WithoutConditions

ENDPOINT = "http://store"


def is_probed(path: str = "bucket/probe", endpoint: str = ENDPOINT) -> bool:
    store = FakeStore()
    store.endpoint = endpoint
    requests = []
    store.gate = lambda request, path: requests.append(request)
    assert capabilities_of(store, path) == StoreCapabilities("multipart")
    assert not store.objects and not store.pending
    return "release" in requests


@pytest.fixture(autouse=True)
def remembered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert is_probed()
    (file,) = (tmp_path / "jobrunner/stores").iterdir()
    return file


def test_each_bucket_of_each_endpoint_is_probed_once() -> None:
    assert not is_probed("bucket/another/probe")
    assert is_probed("another/probe")
    assert is_probed(endpoint="http://another")


def test_old_damaged_or_unwritable_cache_leads_to_a_probe(remembered: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    os.utime(remembered, (0, 0))
    assert is_probed()
    remembered.write_text("{")
    assert is_probed()
    monkeypatch.setenv("XDG_CACHE_HOME", str(remembered))
    assert is_probed()


def test_server_that_has_lost_its_conditions_is_probed_again() -> None:
    store = WithoutConditions()
    store.endpoint = ENDPOINT
    assert capabilities_of(store, "bucket/probe") == StoreCapabilities("multipart", create=False, swap=False)


@pytest.mark.parametrize("denied", ["create", "delete", "withdraw"])
def test_permissions_are_not_remembered(denied: str) -> None:
    def gate(request: str, path: str) -> None:
        if request == denied:
            raise PermissionError(errno.EACCES, "denied")

    store = FakeStore()
    store.endpoint = ENDPOINT
    store.gate = gate
    with pytest.raises(PermissionError):
        capabilities_of(store, "bucket/probe")
