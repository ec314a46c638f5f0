"""Ray's own autoscaler, under workers that come and go. It takes half a minute: JOBRUNNER_TORTURE=1 runs it."""

import os
from pathlib import Path

import pytest

from jobrunner.testing.local import wait_until
from tests.integration.ray.autoscaled import AutoscaledRay
from tests.integration.ray.nodes import RayCluster

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(not os.environ.get("JOBRUNNER_TORTURE"), reason="JOBRUNNER_TORTURE"),
]


def test_ray_s_autoscaler_makes_nodes_for_a_queue_and_takes_idle_ones_back(tmp_path: Path) -> None:
    """What we ask of Ray would be no demand to it, or our idle actors would keep its nodes for ever."""
    pytest.importorskip("ray")
    ray = AutoscaledRay(nodes=2)
    settings: dict[str, object] = {"ray.workers_max": 2, "ray.idle_ms": 500, "ray.scale_ms": 200}
    cluster = RayCluster(tmp_path, ray.address, masters=1, workers=0, settings=settings)
    try:
        cluster.up()
        assert ray.nodes() == 0
        run = cluster.submit("map")
        run.wait_at("map", 2)  # One slot a worker, one worker a node.
        assert ray.nodes() == 2
        run.gate.open("map")
        run.check()
        wait_until(lambda: ray.nodes() == 0, timeout_s=90, what="the end of idle nodes")
        assert cluster.live_workers() == []
    finally:
        cluster.down()
        ray.close()
