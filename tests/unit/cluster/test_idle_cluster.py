"""When the idle cluster of a program is reused, and when it is stopped."""

import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from jobrunner.cluster.idle_cluster import ClusterCache, EmbeddedSpec
from jobrunner.cluster.prefork import InheritedState
from jobrunner.support.settings.structs import ClusterSection, Settings, WebSection


class StoppableCluster:
    def __init__(self) -> None:
        self.is_reusable = True
        self.stopped = threading.Event()

    def stop(self) -> None:
        self.is_reusable = False
        self.stopped.set()


def spec(**changes: Any) -> EmbeddedSpec:
    plain = EmbeddedSpec(inherited_state=InheritedState.read(), settings=Settings(), masters=None, workers=1, slots=2)
    return replace(plain, **changes)


def kept(cluster_cache: ClusterCache, **changes: Any) -> Any:
    cluster: Any = StoppableCluster()
    cluster_cache.keep(cluster, spec(**changes))
    return cluster


@pytest.fixture
def cluster_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterCache]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    cluster_cache = ClusterCache()
    umask = os.umask(0o022)
    yield cluster_cache
    os.umask(umask)
    cluster_cache.stop()


def test_only_one_run_gets_the_last_cluster(cluster_cache: ClusterCache) -> None:
    first, last = kept(cluster_cache), kept(cluster_cache)
    Path("output").mkdir()
    cluster_cache.stop_if_stale()
    assert [cluster_cache.take(spec()), cluster_cache.take(spec())] == [last, None]
    assert first.stopped.is_set() and not last.stopped.is_set()


def test_changed_process_stops_cluster(
    cluster_cache: ClusterCache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def renew_directory() -> None:
        tmp_path.rename(f"{tmp_path}.old")
        tmp_path.mkdir()
        os.chdir(tmp_path)

    for change in (
        renew_directory,
        Path("tea-1.0.dist-info").mkdir,
        lambda: os.rename("tea-1.0.dist-info", "tea-1.1.dist-info"),
        lambda: monkeypatch.setenv("TEA", "green"),
        lambda: monkeypatch.delenv("TEA"),
        lambda: monkeypatch.syspath_prepend("more"),
        Path("more").mkdir,
        lambda: os.chdir("more"),
        lambda: os.umask(0o077),
    ):
        cluster = kept(cluster_cache)
        change()
        cluster_cache.stop_if_stale()
        assert cluster.stopped.is_set() and not cluster_cache.has_cluster, change


def test_other_options_stop_cluster(cluster_cache: ClusterCache) -> None:
    for changes in ({"slots": 3}, {"inherited_state": None}, {"settings": Settings(cluster=ClusterSection(masters=1))}):
        cluster = kept(cluster_cache)
        assert cluster_cache.take(spec(**changes)) is None
        assert cluster.stopped.is_set()


def test_idle_cluster_ends(cluster_cache: ClusterCache) -> None:
    settings = Settings(cluster=ClusterSection(idle_ms=1))
    assert kept(cluster_cache, settings=settings).stopped.wait(60)
    assert cluster_cache.take(spec(settings=settings)) is None


def test_settings_can_forbid_keeping() -> None:
    assert spec().may_be_kept
    assert not spec(settings=Settings(cluster=ClusterSection(idle_ms=0))).may_be_kept
    assert not spec(settings=Settings(web=WebSection(listen="127.0.0.1:8000"))).may_be_kept
