"""Worker autoscaling, and single-job clusters on a temporary Ray."""

import json
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.testing.local import wait_until
from tests.integration.ray.nodes import Nodes, RayCluster, command
from tests.support.clusters.crash_cluster import check_no_temporary_files, make_text, read_counts

pytestmark = pytest.mark.timeout(300)
WORDCOUNT = str(Path(__file__).parents[3] / "examples" / "wordcount.py")


@pytest.fixture
def elastic(nodes: Nodes, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RayCluster]:
    settings: dict[str, object] = {"ray.workers_max": 2, "ray.idle_ms": 500}
    settings |= {"ray.worker_resources": '{"ssd": 1}', "ray.worker_labels": '{"zone": "a"}'}
    home = tmp_path_factory.mktemp("elastic")
    cluster = RayCluster(home, nodes.address, masters=1, workers=0, settings=settings)
    try:
        assert "warning" not in cluster.up().stderr
        yield cluster
    finally:
        cluster.down()


@pytest.mark.extended
def test_workers_scale_up_with_queue_and_down_when_idle(elastic: RayCluster) -> None:
    """Otherwise an idle cluster would run at full cost, or a job would wait for workers that never start."""
    assert elastic.live_workers() == []
    run = elastic.submit("map")
    run.wait_at("map", 2)  # One slot each: two workers.
    wait_until(lambda: len(elastic.live_workers()) == 2, what="two live workers")
    run.gate.open("map")
    run.check()
    wait_until(lambda: not elastic.live_workers(), timeout_s=120, what="the idle workers to exit")
    only = ["master-0"]
    wait_until(
        lambda: [one["name"][-8:] for one in elastic.status()["ray"]["actors"]] == only,
        timeout_s=120, what="the end of their actors",
    )  # fmt: skip


@pytest.mark.extended
def test_masters_share_nodes_if_others_are_too_small(nodes: Nodes, tmp_path: Path) -> None:
    """Ray has four nodes, but its head has no CPUs. Counting it would make `up` wait for a node for each master."""
    cluster = RayCluster(tmp_path, nodes.address, masters=5, workers=0, settings={})
    try:
        assert "warning: 3 nodes for 5 masters" in cluster.up().stderr
    finally:
        cluster.down()


@pytest.fixture
def first_ray(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An environment without a token or a running Ray. Yields its temporary directory."""
    # Short, because Ray's sockets are created under it.
    temporary = Path(tempfile.mkdtemp(dir="/tmp", prefix="jr-"))
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(temporary))
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    yield temporary
    shutil.rmtree(temporary, ignore_errors=True)


@pytest.mark.extended
def test_cluster_up_starts_ray_for_a_new_user(tmp_path: Path, first_ray: Path) -> None:
    cluster = RayCluster(tmp_path, "", masters=1, workers=1, settings={})
    try:
        cluster.run("cluster", "up", "--ray", "--masters", "1", "--workers", "1", *cluster.set_words())
        cluster.wait_healthy()
        assert (tmp_path / ".ray/auth_token").stat().st_mode & 0o077 == 0
    finally:
        cluster.down()


@pytest.mark.fresh_interpreters
def test_job_on_temporary_ray_leaves_only_its_output(tmp_path: Path, first_ray: Path) -> None:
    """A Ray started for one job is stopped by pid afterwards, regardless of other Ray instances."""
    text = make_text(tmp_path / "in", files=2)
    nodes = tmp_path / "nodes"
    words = ["run", WORDCOUNT, str(text.directory), "--output", str(tmp_path / "out"), "--ray", "--workers", "1"]
    words += ["--set", f"ray.directory={nodes}", "--set", "cluster.start_timeout_ms=120000", "--json"]
    found = command(*words)
    assert not list(first_ray.glob("jobrunner-*"))
    wait_until(lambda: not _started_with(f"TMPDIR={first_ray}"), what="its children to exit")
    assert json.loads(found.stdout)["state"] == "committed"
    assert "web UI: http://127.0.0.1:" in found.stderr and "warning" not in found.stderr
    assert found.stderr.count("what tasks print") == 1
    assert read_counts(tmp_path / "out") == text.counts
    check_no_temporary_files(tmp_path / "out")
    assert not list(nodes.glob("*"))


def _started_with(word: str) -> list[str]:
    """Return the processes whose environment contains `word`."""
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        try:
            found += [path.parent.name] if word.encode() in path.read_bytes() else []
        except OSError:  # Another user's process, or already gone.
            continue
    return found
