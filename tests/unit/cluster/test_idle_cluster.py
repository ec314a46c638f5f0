"""When the idle cluster of a program is reused, and when it is stopped."""

import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from jobrunner.cluster.idle_cluster import ClusterKeeper, ClusterRecipe
from jobrunner.cluster.prefork import InheritedState
from jobrunner.support.settings.structs import ClusterSection, Settings, WebSection


class StoppableCluster:
    def __init__(self) -> None:
        self.is_reusable = True
        self.stopped = threading.Event()

    def stop(self) -> None:
        self.is_reusable = False
        self.stopped.set()


def recipe(**changes: Any) -> ClusterRecipe:
    plain = ClusterRecipe(inheritance=InheritedState.read(), settings=Settings(), masters=None, workers=1, slots=2)
    return replace(plain, **changes)


def kept(keeper: ClusterKeeper, **changes: Any) -> Any:
    cluster: Any = StoppableCluster()
    keeper.keep(cluster, recipe(**changes))
    return cluster


@pytest.fixture
def keeper(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterKeeper]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    keeper = ClusterKeeper()
    umask = os.umask(0o022)
    yield keeper
    os.umask(umask)
    keeper.stop()


def test_only_one_run_gets_the_last_cluster(keeper: ClusterKeeper) -> None:
    first, last = kept(keeper), kept(keeper)
    Path("output").mkdir()
    keeper.stop_if_stale()
    assert [keeper.take(recipe()), keeper.take(recipe())] == [last, None]
    assert first.stopped.is_set() and not last.stopped.is_set()


def test_changed_process_stops_cluster(keeper: ClusterKeeper, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
        cluster = kept(keeper)
        change()
        keeper.stop_if_stale()
        assert cluster.stopped.is_set() and not keeper.has_cluster, change


def test_other_options_stop_cluster(keeper: ClusterKeeper) -> None:
    for changes in ({"slots": 3}, {"inheritance": None}, {"settings": Settings(cluster=ClusterSection(masters=1))}):
        cluster = kept(keeper)
        assert keeper.take(recipe(**changes)) is None
        assert cluster.stopped.is_set()


def test_idle_cluster_ends(keeper: ClusterKeeper) -> None:
    settings = Settings(cluster=ClusterSection(idle_ms=1))
    assert kept(keeper, settings=settings).stopped.wait(60)
    assert keeper.take(recipe(settings=settings)) is None


def test_settings_can_forbid_keeping() -> None:
    assert recipe().may_be_kept
    assert not recipe(settings=Settings(cluster=ClusterSection(idle_ms=0))).may_be_kept
    assert not recipe(settings=Settings(web=WebSection(listen="127.0.0.1:8000"))).may_be_kept
