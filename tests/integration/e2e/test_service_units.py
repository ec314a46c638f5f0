"""The commands in conf/kubernetes.yaml, run verbatim in separate directories. tests/faults/hosts runs the units."""

import os
import re
import signal
import ssl
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
import yaml

from jobrunner.client.remote.client import Client
from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import free_ports
from jobrunner.support.settings.structs import Settings
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import make_text, read_counts
from tests.support.clusters.service_units import CONF, ROOT, machines, start_pod

WORDCOUNT = ROOT / "examples" / "wordcount.py"


def check_runs(home: Path, directory: Path, daemons: list["subprocess.Popen[bytes]"]) -> None:
    """Check that a job succeeds on these daemons, and that each exits with status 0 on SIGTERM."""
    try:
        text = make_text(home / "in", files=2)
        with Client.from_dir(directory) as client:
            wait_until(lambda: len(client.cluster().workers) == 1, what="a worker")
        argv = [sys.executable, "-m", "jobrunner", "submit", str(WORDCOUNT), str(text.directory)]
        argv += ["--output", str(home / "out"), "--dir", str(directory)]
        environ = {**os.environ, "PYTHONPATH": str(ROOT)}
        job = subprocess.run(argv, env=environ, capture_output=True, text=True, timeout=150, check=True).stdout.strip()
        with Client.from_dir(directory) as client:
            client.job(job).wait(120)
        assert read_counts(home / "out") == text.counts
        for one in reversed(daemons):
            one.send_signal(signal.SIGTERM)
        assert [one.wait(90) for one in daemons] == [0] * len(daemons)
    finally:
        for one in daemons:
            if one.poll() is None:
                os.killpg(one.pid, signal.SIGKILL)


def probes() -> list[str]:
    sets = yaml.safe_load_all((CONF / "kubernetes.yaml").read_text())
    (container,) = next(one for one in sets if one["kind"] == "StatefulSet")["spec"]["template"]["spec"]["containers"]
    return [container[name]["httpGet"]["path"] for name in ("startupProbe", "livenessProbe", "readinessProbe")]


def probe(path: str, address: str) -> bool:
    """Probe as the kubelet does: without a client certificate or certificate verification."""
    try:
        with urllib.request.urlopen(f"https://{address}{path}", context=ssl._create_unverified_context()) as answer:
            return bool(answer.status == 200)
    except OSError:
        return False


def test_kubernetes_manifest_commands_run_cluster(tmp_path: Path) -> None:
    """Uses TLS and a cluster directory built from the secret's files."""
    pytest.importorskip("cryptography")
    secret = tmp_path / "secret"
    made = make_certificates(tmp_path / "tls")
    paths = {"tls_ca": made.ca, "tls_cert": made.cert, "tls_key": made.key}
    address = f"127.0.0.1:{free_ports('127.0.0.1', 1)[0]}"
    settings = [f"cluster.{key}={path}" for key, path in paths.items()]
    settings += [f"web.listen={address}", f"web.tls_cert={made.cert}", f"web.tls_key={made.key}"]
    with machines(tmp_path, settings) as files:
        secret.mkdir()
        for name in ("cluster.toml", "cluster.json", "token"):
            (secret / name).write_bytes((files / name).read_bytes())
        daemons = []
        pods = [("jobrunner-master", 0), ("jobrunner-master", 1), ("jobrunner-master", 2), ("jobrunner-worker", 0)]
        for name, number in pods:
            data = tmp_path / f"{name}-{number}"
            data.mkdir()
            daemons.append(start_pod(tmp_path, name, number, data.name, secret=secret, data=data))
        wait_until(lambda: all(probe(path, address) for path in probes()), what="a successful probe")
        check_runs(tmp_path, files, daemons)


def test_supervisors_wait_longer_than_a_worker_drains() -> None:
    stop_ms = Settings().worker.stop_timeout_ms
    (timeout_s,) = re.findall(r"^TimeoutStopSec=(\d+)$", (CONF / "jobrunner-worker.service").read_text(), re.MULTILINE)
    assert Settings().worker.grace_ms + stop_ms < int(timeout_s) * 1000
    *_, workers = yaml.safe_load_all((CONF / "kubernetes.yaml").read_text())
    pod = workers["spec"]["template"]["spec"]
    variables = {one["name"]: one.get("value") for one in pod["containers"][0]["env"]}
    assert int(variables["JOBRUNNER_WORKER__GRACE_MS"]) + stop_ms < pod["terminationGracePeriodSeconds"] * 1000
