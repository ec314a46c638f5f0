"""Ray with several nodes on this machine, and a cluster of jobrunner on it, for tests that take nodes away.

Ray's nodes are raylets of one machine: a node that is removed is killed, and what runs there ends with it. What tests
know they know as an operator does, from `cluster status --json`; this process is no client of Ray.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jobrunner.api.client import Client
from jobrunner.commit.reader import verify_output
from jobrunner.protocol.client import ClusterInfo
from jobrunner.testing.local import daemons_logs, wait_until
from tests.support.bad_jobs import Gate
from tests.support.crash_cluster import Text, check_alone, make_text, read_counts

COMMAND_S = 170.0
_START_S = 120.0
MIB = 1 << 20
NODE = {"num_cpus": 3, "object_store_memory": 80 * MIB, "resources": {"ssd": 2}, "labels": {"zone": "a"}}
HEAD = {"num_cpus": 0, "include_dashboard": False, "include_log_monitor": False, "object_store_memory": 80 * MIB}
os.environ["RAY_AUTH_MODE"] = "disabled"  # Whatever token some other Ray has left on this machine.
# The default, which is raised in a Ray that jobrunner starts: nodes live on for so long without their head.
os.environ["RAY_gcs_rpc_server_reconnect_timeout_s"] = "3600"  # noqa: SIM112 - Ray's spelling.


class Nodes:
    """Ray: a head that runs nothing, and nodes to lose."""

    def __init__(self, count: int) -> None:
        from ray.cluster_utils import Cluster

        self.ray = Cluster(initialize_head=True, head_node_args=HEAD, shutdown_at_exit=False)
        self.nodes = [self.ray.add_node(wait=False, **NODE) for _ in range(count)]
        self.ray.wait_for_nodes(timeout=_START_S)
        self.address = str(self.ray.address)

    def add(self) -> None:
        self.nodes.append(self.ray.add_node(wait=False, **NODE))
        self.ray._wait_for_node(self.nodes[-1], _START_S)  # `wait` would be 30 s.

    def remove(self, node_id: str) -> None:
        """Kill a node, as when its machine loses power."""
        node = next(node for node in self.nodes if node.node_id == node_id)
        self.nodes.remove(node)
        self._kill(node)

    def drain(self, node_id: str, seconds: int) -> None:
        """Say that a node will be taken away, as a cloud does before a preemption."""
        from ray.scripts.scripts import cli

        words = ["drain-node", "--address", self.address, "--node-id", node_id, "--reason-message", "test", "--reason",
                 "DRAIN_NODE_REASON_PREEMPTION", "--deadline-remaining-seconds", str(seconds)]  # fmt: skip
        cli.main(words, standalone_mode=False)

    def lose_head(self) -> None:
        self.ray.head_node.kill_gcs_server(check_alive=False)

    def close(self) -> None:
        for node in self.nodes:
            self._kill(node)
        self.nodes = []
        self._kill(self.ray.head_node)

    def _kill(self, node: Any) -> None:
        """With the agents that its raylet has started, which else may live on for ever."""
        raylet = node.all_processes["raylet"][0].process.pid
        agents = Path(f"/proc/{raylet}/task/{raylet}/children")
        pids = [int(pid) for pid in agents.read_text().split()] if agents.exists() else []
        self.ray.remove_node(node, allow_graceful=False)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


class RayCluster:
    """A cluster that `cluster up --ray` made in `home`; its daemons write below `home/nodes`."""

    def __init__(self, home: Path, address: str, *, masters: int, workers: int, settings: dict[str, object]) -> None:
        self.home, self.directory, self.address = home, home / "cluster", address
        self.masters, self.workers = masters, workers
        self._settings = {"ray.directory": str(home / "nodes" / "{node}"), "ray.namespace": home.name,
                          "session.ttl_ms": 3000, "cluster.start_timeout_ms": 120_000,
                          "input.split_files_max": 1, **settings}  # fmt: skip
        self._jobs = 0

    def up(self) -> subprocess.CompletedProcess[str]:
        counts = ["--masters", str(self.masters), "--workers", str(self.workers)]
        return self.run("cluster", "up", "--ray", self.address, *counts, *self.set_words())

    def set_words(self) -> list[str]:
        return [word for key, value in self._settings.items() for word in ("--set", f"{key}={value}")]

    def run(self, *words: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        """A command on this cluster that must end with `status`."""
        return command(*words, "--dir", str(self.directory), status=status)

    def down(self) -> None:
        if (self.directory / "cluster.json").exists():
            self.run("cluster", "down")

    # --- looking -----------------------------------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.run("cluster", "status", "--json").stdout)
        return found

    def actor(self, name: str) -> dict[str, Any]:
        """What Ray keeps of "master-0"."""
        return next(one for one in self.status()["ray"]["actors"] if one["name"].endswith(name))

    def info(self) -> ClusterInfo:
        """What the masters say, without Ray: a hundred times cheaper than `status`."""
        with Client.from_dir(self.directory) as client:
            return client.cluster()

    def members(self) -> dict[int, str]:
        return {one.id: one.member for one in self.info().masters}

    def live_workers(self) -> list[int]:
        """Their pids."""
        return [one.pid for one in self.info().workers if one.state == "live"]

    def is_whole(self) -> bool:
        """All masters are up, each a voter in a slot of its own, and the workers live."""
        info = self.info()
        roles = sorted(one.role for one in info.masters)
        live = [one for one in info.workers if one.state == "live"]
        return roles == ["follower"] * (self.masters - 1) + ["leader"] and len(live) >= self.workers

    def wait_whole(self, timeout_s: float = 180.0) -> None:
        wait_until(self.is_whole, timeout_s=timeout_s, what="a whole cluster")

    def is_listed(self, slot: int, pid: int) -> bool:
        """Whether this process is the master of the slot."""
        return (slot, pid) in [(one.id, one.pid) for one in self.info().masters if one.role != "down"]

    def is_member(self, slot: int, process: "subprocess.Popen[bytes]") -> bool:
        """As `is_listed`, of a process that must not end."""
        assert process.poll() is None, (process.returncode, (self.home / f"by-hand-{slot}.log").read_text())
        return self.is_listed(slot, process.pid)

    def start_by_hand(self, node: str, slot: int) -> "subprocess.Popen[bytes]":
        """The master that has, or had, a directory on this node."""
        config = next((self.home / "nodes" / node).glob("*/cluster.toml"))
        argv = [sys.executable, "-m", "jobrunner", "master", "--config", str(config), "--id", str(slot)]
        with (self.home / f"by-hand-{slot}.log").open("ab") as log:
            return subprocess.Popen(argv, stderr=log)

    def logs(self) -> str:
        return daemons_logs(self.home, "nodes/*/*/*-*/*.log")

    # --- jobs --------------------------------------------------------------------------------------------------------

    def submit(self, *hold: str) -> "Run":
        self._jobs += 1
        return Run(self, self.home / f"job-{self._jobs}", hold)


class Run:
    """One word count whose stages in `hold` wait at a gate."""

    def __init__(self, cluster: RayCluster, path: Path, hold: tuple[str, ...]) -> None:
        self._cluster, self.output = cluster, path / "out"
        self.text: Text = make_text(path / "in", files=6, lines=200)
        self.gate = Gate(path / "gate", *hold)
        target = Path(__file__).parents[2] / "support" / "bad_jobs.py"
        params = [word for key, value in self.gate.params.items() for word in ("--param", f"{key}={value}")]
        words = [f"{target}:held", str(self.text.directory), "--output", str(self.output), "--reducers", "2", *params]
        self.id = cluster.run("submit", *words).stdout.strip()

    def wait_at(self, stage: str, count: int = 1) -> list[int]:
        """Pids of attempts that have come to the gate."""
        wait_until(lambda: len(self.gate.pids(stage)) >= count, timeout_s=120, what=f"{count} attempts of {stage}")
        return self.gate.pids(stage)

    def check(self) -> None:
        """It ends well, its output is right, whole, decided once, and alone."""
        self._cluster.run("wait", self.id, "--timeout", "120")
        assert read_counts(self.output) == self.text.counts
        report = verify_output(str(self.output))
        assert report.ok, report.problems
        wait_until(lambda: not [p for p in self.output.parent.iterdir() if ".jr-" in p.name], what="a tidy job")
        check_alone(self.output)


def command(*words: str, status: int = 0, env: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """A command that must end with `status`."""
    argv = [sys.executable, "-m", "jobrunner", *words]
    root = str(Path(__file__).parents[3])
    environment = {**os.environ, "PYTHONPATH": root, **(env or {})}
    found = subprocess.run(argv, capture_output=True, text=True, timeout=COMMAND_S, env=environment, check=False)
    assert found.returncode == status, (words, found.returncode, found.stdout, found.stderr)
    return found


def ask_ray(address: str, code: str) -> str:
    """What a client of Ray prints, which is another process: this one stays none."""
    head = f"import ray, logging; ray.init({address!r}, logging_level=logging.ERROR, log_to_driver=False)\n"
    argv = [sys.executable, "-c", head + code]
    found = subprocess.run(argv, capture_output=True, text=True, timeout=COMMAND_S, check=True)
    return found.stdout.strip()


def gone(pids: list[int]) -> Callable[[], bool]:
    """Whether none of these processes lives, some of which may not be buried yet."""
    from jobrunner.system import process_alive

    return lambda: not any(process_alive(pid) for pid in pids)
