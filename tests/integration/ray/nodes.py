"""A multi-node Ray on this machine with a jobrunner cluster on it, for node failure tests.

Each node is a local raylet; removing a node kills it and everything running on it. Tests observe the cluster as an
operator would, through `cluster status --json`. This process is never a Ray client.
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

from jobrunner.client.remote.client import Client
from jobrunner.commit.reader import verify_output
from jobrunner.protocol.status import ClusterInfo
from jobrunner.testing.local import daemon_log_tails, wait_until
from tests.support.clusters.crash_cluster import Text, check_no_temporary_files, make_text, read_counts
from tests.support.jobs.bad_jobs import Gate

COMMAND_S = 170.0
_START_S = 120.0
MIB = 1 << 20
NODE = {"object_store_memory": 80 * MIB, "resources": {"ssd": 2}, "labels": {"zone": "a"}}
HEAD = {"num_cpus": 0, "include_dashboard": False, "include_log_monitor": False, "object_store_memory": 80 * MIB}


class Nodes:
    """A Ray cluster with a head that runs no actors, and nodes that tests can kill."""

    def __init__(self, count: int, *, cpus: int = 3) -> None:
        from ray.cluster_utils import Cluster

        self.ray = Cluster(initialize_head=True, head_node_args=HEAD, shutdown_at_exit=False)
        self._options = {**NODE, "num_cpus": cpus}
        self.nodes = [self.ray.add_node(wait=False, **self._options) for _ in range(count)]
        self.ray.wait_for_nodes(timeout=_START_S)
        self.address = str(self.ray.address)

    def add(self) -> None:
        self.nodes.append(self.ray.add_node(wait=False, **self._options))
        # `wait` would time out after 30 s.
        self.ray._wait_for_node(self.nodes[-1], _START_S)

    def alive(self) -> set[str]:
        return {node["NodeID"] for node in self.ray.global_state.node_table() if node["Alive"]}

    def remove(self, node_id: str) -> None:
        """Kill a node, simulating a power failure."""
        node = next(node for node in self.nodes if node.node_id == node_id)
        self.nodes.remove(node)
        self._kill(node)

    def drain(self, node_id: str, seconds: int) -> None:
        """Announce a node's removal, as a cloud provider does before preemption."""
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
        """Kill a node and the agents started by its raylet, which could otherwise run forever."""
        raylet = node.all_processes["raylet"][0].process.pid
        agents = Path(f"/proc/{raylet}/task/{raylet}/children")
        pids = [int(pid) for pid in agents.read_text().split()] if agents.exists() else []
        self.ray.remove_node(node, allow_graceful=False)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


class RayCluster:
    """A cluster created in `home` by `cluster up --ray`. Its daemons write under `home/nodes`."""

    def __init__(self, home: Path, address: str, *, masters: int, workers: int, settings: dict[str, object]) -> None:
        self.home, self.directory, self.address = home, home / "cluster", address
        self.masters, self.workers = masters, workers
        self._settings = {"ray.directory": str(home / "nodes" / "{node}"), "ray.namespace": home.name,
                          "session.ttl_ms": 3000, "cluster.start_timeout_ms": 120_000,
                          "input.split_files_max": 1, "ray.slots_min": workers, **settings}  # fmt: skip
        self._jobs = 0

    def up(self) -> subprocess.CompletedProcess[str]:
        counts = ["--masters", str(self.masters), "--slots", "1"]
        if self.workers:
            counts += ["--workers", str(self.workers)]
        return self.run("cluster", "up", "--ray", self.address, *counts, *self.set_words())

    def set_words(self) -> list[str]:
        return [word for key, value in self._settings.items() for word in ("--set", f"{key}={value}")]

    def run(self, *words: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        """Run a command on this cluster and check that it exits with `status`."""
        return command(*words, "--dir", str(self.directory), status=status)

    def down(self) -> None:
        if (self.directory / "cluster.json").exists():
            self.run("cluster", "down")

    def status(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.run("cluster", "status", "--json").stdout)
        return found

    def actor(self, name: str) -> dict[str, Any]:
        """Return the status of an actor such as "master-0"."""
        return next(one for one in self.status()["ray"]["actors"] if one["name"].endswith(name))

    def info(self) -> ClusterInfo:
        """Query the masters directly, which is a hundred times cheaper than `status`."""
        with Client.from_dir(self.directory) as client:
            return client.cluster()

    def members(self) -> dict[int, str]:
        return {one.id: one.member for one in self.info().masters}

    def live_workers(self) -> list[int]:
        """Return the pids of the live workers."""
        return [one.pid for one in self.info().workers if one.state == "live"]

    def is_healthy(self) -> bool:
        """Return whether all masters are running voters with distinct ids and all workers are live."""
        info = self.info()
        roles = sorted(one.role for one in info.masters)
        live = [one for one in info.workers if one.state == "live" and one.slots]
        return roles == ["follower"] * (self.masters - 1) + ["leader"] and len(live) >= self.workers

    def wait_healthy(self, timeout_s: float = 180.0) -> None:
        wait_until(self.is_healthy, timeout_s=timeout_s, what="a healthy cluster")

    def is_listed(self, slot: int, pid: int) -> bool:
        """Return whether this process is listed as master `slot`."""
        return (slot, pid) in [(one.id, one.pid) for one in self.info().masters if one.role != "down"]

    def home_of(self, node: str, daemon: str) -> Path:
        """Return the newest directory of a daemon, such as "master-0", on a node."""
        return max((self.home / "nodes" / node).glob(f"*/{daemon}"), key=lambda path: path.stat().st_mtime).parent

    def start_by_hand(self, node: str, slot: int) -> "subprocess.Popen[bytes]":
        """Start the master that has, or had, a directory on this node."""
        config = self.home_of(node, f"master-{slot}") / "cluster.toml"
        argv = [sys.executable, "-m", "jobrunner", "master", "--config", str(config), "--id", str(slot)]
        with (self.home / f"by-hand-{slot}.log").open("ab") as log:
            return subprocess.Popen(argv, stderr=log)

    def logs(self) -> str:
        return daemon_log_tails(self.home, "nodes/*/*/*-*/*.log")

    def submit(self, *hold: str) -> "Run":
        self._jobs += 1
        return Run(self, self.home / f"job-{self._jobs}", hold)


class Run:
    """A word count job whose stages in `hold` block at a gate."""

    def __init__(self, cluster: RayCluster, path: Path, hold: tuple[str, ...]) -> None:
        self._cluster, self.output = cluster, path / "out"
        self.text: Text = make_text(path / "in", files=6, lines=200)
        self.gate = Gate(path / "gate", *hold)
        target = Path(__file__).parents[2] / "support" / "jobs" / "bad_jobs.py"
        params = [word for key, value in self.gate.params.items() for word in ("--param", f"{key}={value}")]
        words = [f"{target}:held", str(self.text.directory), "--output", str(self.output), "--reducers", "2", *params]
        self.id = cluster.run("submit", *words).stdout.strip()

    def wait_at(self, stage: str, count: int = 1) -> list[int]:
        """Wait for attempts to reach the gate, and return their pids."""
        wait_until(lambda: len(self.gate.pids(stage)) >= count, timeout_s=120, what=f"{count} attempts of {stage}")
        return self.gate.pids(stage)

    def check(self) -> None:
        """Check that the job succeeds, with correct and complete output, committed once and with no leftovers."""
        self._cluster.run("wait", self.id, "--timeout", "120")
        assert read_counts(self.output) == self.text.counts
        report = verify_output(str(self.output))
        assert report.ok, report.problems
        wait_until(lambda: not [p for p in self.output.parent.iterdir() if ".jr-" in p.name], what="cleanup")
        check_no_temporary_files(self.output)


def command(*words: str, status: int = 0, env: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Run a command and check that it exits with `status`."""
    argv = [sys.executable, "-m", "jobrunner", *words]
    root = str(Path(__file__).parents[3])
    environment = {**os.environ, "PYTHONPATH": root, **(env or {})}
    found = subprocess.run(argv, capture_output=True, text=True, timeout=COMMAND_S, env=environment, check=False)
    assert found.returncode == status, (words, found.returncode, found.stdout, found.stderr)
    return found


def create_token() -> None:
    """Create the token that `ray start` demands, as an operator would, unless an earlier Ray has."""
    argv = [sys.executable, "-m", "ray.scripts.scripts", "get-auth-token", "--generate"]
    subprocess.run(argv, capture_output=True, timeout=COMMAND_S, check=True)


def ask_ray(address: str, code: str) -> str:
    """Run `code` in a separate Ray client process and return its output."""
    head = f"import ray, logging; ray.init({address!r}, logging_level=logging.ERROR, log_to_driver=False)\n"
    argv = [sys.executable, "-c", head + code]
    found = subprocess.run(argv, capture_output=True, text=True, timeout=COMMAND_S, check=True)
    return found.stdout.strip()


def gone(pids: list[int]) -> Callable[[], bool]:
    """Return a condition that holds once all these processes have exited, counting zombies as exited."""
    from jobrunner.support.system.portability.process_info import process_alive

    return lambda: not any(process_alive(pid) for pid in pids)
