"""Execution of docs/reference/ray.md on a small Ray. test_job_clusters.py runs its Python program."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.integration.ray.nodes import Nodes
from tests.support.docs.documentation import ROOT, read


@pytest.mark.timeout(900)
@pytest.mark.extended
def test_ray_documentation_examples_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Examples that use the local Ray must find this one. Other tests remove nodes from theirs.

    One node and one master suffice for the commands; test_losses.py covers several.
    """
    pytest.importorskip("ray")
    with closing(Nodes(1)) as nodes:
        monkeypatch.setenv("RAY_ADDRESS", nodes.address)
        monkeypatch.setenv("JOBRUNNER_RAY__DIRECTORY", str(tmp_path / "nodes" / "{node}"))
        monkeypatch.setenv("JOBRUNNER_CLUSTER__MASTERS", "1")
        monkeypatch.setenv("JOBRUNNER_CLUSTER__START_TIMEOUT_MS", "120000")
        smaller = {"--slots 4": "--slots 1", "counts --ray": "counts --ray --masters 1"}
        read(ROOT / "docs/reference/ray.md", tmp_path, {"head:6379": nodes.address} | smaller)
