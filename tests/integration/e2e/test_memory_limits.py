"""Running out of memory costs time, but never changes a result."""

import time
import traceback
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.testing.local import LocalCluster
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for

# The preloaded process is large, and its pages would count.
pytestmark = pytest.mark.fresh_interpreters


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    settings = SETTINGS | {"worker.memory_bytes": 600 << 20}
    with cluster_for(tmp_path_factory.mktemp("memory"), settings, masters=1, workers=1, slots=2) as cluster:
        yield cluster


def hold(mib: int, *, is_too_much: bool) -> dict[str, int]:
    held = b"x" * (mib << 20)
    while is_too_much:
        time.sleep(0.01)
    return {"mib": len(held) >> 20}


def swallow(mib: int) -> dict[str, int]:
    try:
        return hold(mib, is_too_much=mib > 600 or jr.task().attempt == 0)
    except Exception as error:
        # Free the memory, so that the worker has no reason to kill the process.
        traceback.clear_frames(error.__traceback__)
        return {"mib": -1}


def translate(mib: int) -> dict[str, int]:
    row = swallow(mib)
    if row["mib"] < 0:
        raise RuntimeError("query interrupted")
    return row


@pytest.mark.parametrize("on_error", ["skip", "fail"])
def test_translated_error_does_not_change_the_result(on_error: str, cluster: LocalCluster) -> None:
    rows = jr.from_items([320]).map(translate, on_error=on_error)
    assert rows.collect(cluster=cluster.client) == [{"mib": 320}]


def test_task_that_fits_no_worker_fails_and_leaves_nothing_to_resume(cluster: LocalCluster, tmp_path: Path) -> None:
    rows = jr.from_items([610]).map(swallow, memory="600MiB")
    message = r"/1: .*map\(swallow\).* uses [\d,]+ MiB .* 600 MiB.* Raise worker.memory_bytes"
    for resume in (False, True):
        with pytest.raises(jr.TaskError, match=message):
            rows.write_json(tmp_path / "out", cluster=cluster.client, resume=resume)


def test_swallowed_error_changes_no_result_and_the_run_says_what_its_stage_has_learned(
    cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    assert jr.from_items([320, 320]).map(swallow).collect(cluster=cluster.client, mappers=2) == [{"mib": 320}] * 2
    assert "ran out of memory" in caplog.text and "600MiB" in caplog.text


def test_result_that_cannot_fit_is_not_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobrunner.dataset.api.results.machine_bytes", lambda: 13 << 20)
    monkeypatch.setattr("jobrunner.dataset.api.results.private_bytes", lambda pid: 10 << 20)
    rows = jr.from_arrow(pa.table({"text": ["x" * 1024] * 2048}))
    assert len(rows.to_arrow(inline=True)) == 2048
    for load in (rows.collect, rows.map(dict).collect, rows.union(rows).to_arrow):
        with pytest.raises(jr.SpecError, match="at most 3 MiB more; store it"):
            load(inline=True)
