"""A Ray cluster scaled by Ray's own autoscaler, using its test provider, in which each node is a local raylet.

Ray's `AutoscalingCluster` is not used: it stops every Ray on the machine and reads a file missing from Ray's wheel.
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from jobrunner.cluster.directory import free_ports
from jobrunner.testing.local import wait_until
from tests.integration.ray.nodes import MIB, create_token


class AutoscaledRay:
    """A head without CPUs, and up to `nodes` nodes with two CPUs and as many with one CPU and two GPUs."""

    def __init__(self, nodes: int) -> None:
        create_token()
        # Short, because Ray's sockets are created under it.
        self._home = Path(tempfile.mkdtemp(dir="/tmp", prefix="jr-"))

        # The node's own address, which Ray gives to nodes that its provider starts.
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect(("192.0.2.1", 9))
            host = probe.getsockname()[0]
        port = free_ports(host, 1)[0]
        self.address = f"{host}:{port}"

        config = self._home / "autoscaler.json"
        config.write_text(json.dumps(_config(self.address, nodes)))
        argv = [sys.executable, "-m", "ray.scripts.scripts", "start", "--head", "--block", f"--port={port}",
                "--num-cpus=0", "--include-dashboard=false", "--disable-usage-stats", f"--node-ip-address={host}",
                f"--temp-dir={self._home / 'ray'}", f"--object-store-memory={80 * MIB}",
                f"--autoscaling-config={config}"]  # fmt: skip
        env = {
            **os.environ,
            "RAY_FAKE_CLUSTER": "1",
            "AUTOSCALER_UPDATE_INTERVAL_S": "1",
            "RAY_enable_autoscaler_v2": "0",
        }

        with (self._home / "log").open("wb") as log:
            self._process = subprocess.Popen(argv, env=env, stdout=log, stderr=log, start_new_session=True)
        wait_until(self._listens, timeout_s=120, what="a Ray with an autoscaler")

    def _listens(self) -> bool:
        host, _, port = self.address.rpartition(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    def close(self) -> None:
        # It stops its own children.
        self._process.send_signal(signal.SIGTERM)
        try:
            self._process.wait(30)
        except subprocess.TimeoutExpired:
            self._process.kill()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        shutil.rmtree(self._home, ignore_errors=True)


def _config(address: str, nodes: int) -> dict[str, object]:
    kinds = {"ray.head.default": {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0}}
    for name, resources in {"cpu": {"CPU": 2}, "gpu": {"CPU": 1, "GPU": 2}}.items():
        resources["object_store_memory"] = 80 * MIB
        kinds[name] = {"resources": resources, "node_config": {}, "min_workers": 0, "max_workers": nodes}
    provider = {
        "type": "fake_multinode", "use_node_id_as_ip": True, "disable_node_updaters": True,
        "disable_launch_config_check": True, "gcs_address": address,
    }  # fmt: skip
    nothing: dict[str, object] = {
        "file_mounts": {}, "cluster_synced_files": [], "file_mounts_sync_continuously": False, "rsync_exclude": [],
        "rsync_filter": [], "initialization_commands": [], "setup_commands": [], "head_setup_commands": [],
        "worker_setup_commands": [], "head_start_ray_commands": [], "worker_start_ray_commands": [],
    }  # fmt: skip
    return nothing | {
        "cluster_name": "fake_multinode", "max_workers": 2 * nodes, "idle_timeout_minutes": 0.1,
        "provider": provider, "available_node_types": kinds, "head_node_type": "ray.head.default", "auth": {},
    }  # fmt: skip
