"""Execution of docs/ray.md on a three-node Ray."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.integration.ray.nodes import Nodes
from tests.support.documentation import ROOT, read


@pytest.mark.timeout(900)
def test_ray_documentation_examples_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Examples that use the local Ray must find this one. Other tests remove nodes from theirs."""
    pytest.importorskip("ray")
    with closing(Nodes(3)) as nodes:
        monkeypatch.setenv("RAY_ADDRESS", nodes.address)
        monkeypatch.setenv("JOBRUNNER_RAY__DIRECTORY", str(tmp_path / "nodes" / "{node}"))
        monkeypatch.setenv("JOBRUNNER_CLUSTER__START_TIMEOUT_MS", "120000")
        read(ROOT / "docs/ray.md", tmp_path, {"head:6379": nodes.address, "--slots 4": "--slots 1"})  # Small nodes.
