"""Values in conf/ that must agree with each other. tests/faults/hosts runs these files."""

import re
from typing import Any

import pytest

from jobrunner.support.settings.structs import Settings
from tests.support.docs.documentation import ROOT

WORKER = Settings().worker


def manifests(name: str) -> list[Any]:
    yaml = pytest.importorskip("yaml")
    return list(yaml.safe_load_all((ROOT / "conf" / name).read_text()))


def variables(pod: Any) -> dict[str, str]:
    return {variable["name"]: variable.get("value") for variable in pod["containers"][0]["env"]}


def test_systemd_waits_longer_than_a_worker_drains() -> None:
    [timeout_s] = re.findall(r"(?m)^TimeoutStopSec=(\d+)$", (ROOT / "conf/jobrunner-worker.service").read_text())
    assert WORKER.grace_ms + WORKER.stop_timeout_ms < int(timeout_s) * 1000


def test_worker_stays_within_the_time_and_the_disk_of_its_pod() -> None:
    pod = manifests("kubernetes.yaml")[-1]["spec"]["template"]["spec"]
    grace_ms = int(variables(pod)["JOBRUNNER_WORKER__GRACE_MS"])
    assert grace_ms + WORKER.stop_timeout_ms < pod["terminationGracePeriodSeconds"] * 1000
    limit = pod["containers"][0]["resources"]["limits"]["ephemeral-storage"]
    assert int(variables(pod)["JOBRUNNER_WORKER__DISK_BYTES"]) < int(limit.removesuffix("Gi")) << 30


def test_ray_drains_within_the_grace_period_of_its_pods() -> None:
    [cluster] = manifests("kuberay.yaml")
    for group in cluster["spec"]["workerGroupSpecs"]:
        pod = group["template"]["spec"]
        assert int(variables(pod)["RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"]) < pod["terminationGracePeriodSeconds"]


def test_manifest_creates_its_secret_as_the_guide_does() -> None:
    commands = re.findall(r"(?m)^#   (.*\n)", (ROOT / "conf/kubernetes.yaml").read_text())
    assert commands and "".join(commands) in (ROOT / "docs/reference/deploy.md").read_text()
