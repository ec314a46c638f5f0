"""Jobs on a shared Ray that its own autoscaler scales. tenants.py has the story and its checks."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.integration.ray.autoscaled import AutoscaledRay


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_two_jobs_scale_from_zero_beside_another_tenant_and_survive_two_lost_nodes(tmp_path: Path) -> None:
    pytest.importorskip("ray")
    with closing(AutoscaledRay(nodes=3)) as ray, (tmp_path / "log").open("w") as file:
        command = [sys.executable, "-u", Path(__file__).with_name("tenants.py"), ray.address]
        done = subprocess.run(command, cwd=tmp_path, stdout=file, stderr=file, timeout=800, check=False)
    log = (tmp_path / "log").read_text()
    assert done.returncode == 0, log[-1900:]
    assert "web UI: run `jobrunner ui --dir " in log
    assert "waiting for a new node with 1 cpu: no node of this Ray has that much" in log
    assert "Traceback" not in log and "blocking ray.get" not in log
