"""Integration with Ray's own autoscaler."""

from pathlib import Path

import pytest

from jobrunner.testing.local import wait_until
from tests.integration.ray.autoscaled import AutoscaledRay
from tests.integration.ray.nodes import RayCluster

pytestmark = pytest.mark.extended


def test_ray_autoscaler_adds_nodes_for_queue_and_removes_idle_ones(tmp_path: Path) -> None:
    """Ray must recognise our requests as demand, and our idle actors must not keep its nodes alive."""
    pytest.importorskip("ray")
    ray = AutoscaledRay(nodes=2)
    settings: dict[str, object] = {"ray.workers_max": 3, "ray.idle_ms": 500, "ray.scale_ms": 200}
    cluster = RayCluster(tmp_path, ray.address, masters=1, workers=0, settings=settings)
    try:
        cluster.up()
        assert ray.nodes() == 0
        run = cluster.submit("map")
        run.wait_at("map", 3)  # One slot per worker, and one worker per node, including the head.
        assert ray.nodes() == 2
        run.gate.open("map")
        run.check()
        wait_until(lambda: ray.nodes() == 0, timeout_s=90, what="removal of the idle nodes")
        assert cluster.live_workers() == []
    finally:
        cluster.down()
        ray.close()
