"""Real masters under partial network partitions. The simulator covers many more topologies."""

import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from jobrunner import Client
from jobrunner.cluster.directory import add_master_entry, free_ports
from jobrunner.cluster.local import start_daemons
from jobrunner.cluster.members import add_master
from jobrunner.testing.local import wait_until
from tests.faults.linearizability.proxy import OTHERS, Network
from tests.faults.linearizability.world import World, world

# Allow for a busy machine: the worker's session must outlast the election.
SETTINGS = {"session.ttl_ms": 30_000, "raft.snapshot_entries": 10_000}


@pytest.mark.extended
def test_only_master_reaching_majority_catches_up_and_leads(tmp_path: Path, protocol: dict[str, object]) -> None:
    """No other master can win and this one's log is behind, so without catch-up the group would need an operator."""
    with world(tmp_path, seed="links", masters=5, workers=1, settings=SETTINGS | protocol) as running:
        leader = running.leader()
        hub, *leaves = [master_id for master_id in range(5) if master_id != leader]
        addresses = [daemon.address for daemon in running.cluster.masters]
        with Client(addresses, token=running.cluster._cluster.token) as client:
            session = [worker.id for worker in client.cluster().workers]
            running.network.cut((leader, hub), (hub, leader))
            for number in range(100):
                client.kv.put("x", str(number))
            alone = [leader, *leaves]
            running.network.cut(*((one, other) for one in alone for other in alone if one != other))
            client.kv.put("y", "after")
            assert running.leader() == hub
            item = client.kv.get("x")
            assert item is not None and item.value == b"99"
            assert [worker.id for worker in client.cluster().workers] == session
            running.network.heal()
            running.wait_healthy()


def add_behind_proxy(running: World, master_id: int) -> None:
    cluster = running.cluster._cluster
    daemon = add_master_entry(cluster, master_id)
    daemon.listen = daemon.address
    daemon.address = running.network.listen(master_id, daemon.bound)
    running.network.know(daemon.member, master_id)
    cluster.write()
    add_master(cluster.path, master_id, timeout_s=60, log=print)


@pytest.mark.extended
def test_hub_that_missed_membership_change_becomes_leader(tmp_path: Path, protocol: dict[str, object]) -> None:
    """The hub's log has neither the ids nor the addresses of the two masters that it can reach."""
    settings = {**SETTINGS, **protocol, "raft.snapshot_entries": 20, "raft.trailing_entries": 0}
    with world(tmp_path, seed="links", masters=3, workers=0, settings=settings) as running:
        cluster = running.cluster
        leader = running.leader()
        hub, *old = sorted(range(3), key=lambda master_id: master_id == leader)
        running.wait_healthy()

        new = (3, 4)
        running.network.cut(*(flow for other in (*old, *new) for flow in ((hub, other), (other, hub))))
        for master_id in new:
            add_behind_proxy(running, master_id)
        with Client([daemon.address for daemon in cluster.masters], token=cluster._cluster.token) as client:
            # The hub will need a snapshot.
            for number in range(50):
                client.kv.put("x", str(number))

            # With the hub down, traffic buffered in the proxy cannot reach it.
            for master_id in (hub, *old):
                cluster.kill_master(master_id)
            running.network.heal(drop=True)
            running.network.cut(new, new[::-1])
            directory = cluster._cluster
            start_daemons(directory, [("master", directory.master(hub))])
            wait_until(
                lambda: any(info.id == hub and info.role == "leader" for info in running.infos()), what="the hub"
            )

            client.kv.put("y", "after")
            item = client.kv.get("x")
            assert item is not None and item.value == b"49"


@pytest.mark.extended
def test_distant_masters_form_a_group(tmp_path: Path) -> None:
    """A round trip takes 0.6 s, so every timeout on the way must follow `raft.election_ms`."""
    command = [sys.executable, "-m", "jobrunner"]
    with ExitStack() as stack:
        network = Network({})
        stack.callback(network.close)
        ports = free_ports("127.0.0.1", 3)
        options = ["--set=raft.election_ms=2000", "--set=raft.heartbeat_ms=200"]
        for master_id, port in enumerate(ports):
            options.append(f"--address={network.listen(master_id, ('127.0.0.1', port))}")
            network.delay(0.3, (OTHERS, master_id), (master_id, OTHERS))
        subprocess.run([*command, "cluster", "init", str(tmp_path / "files"), *options], check=True)
        for master_id, port in enumerate(ports):
            home = shutil.copytree(tmp_path / "files", tmp_path / f"host-{master_id}")
            words = ["master", f"--config={home}/cluster.toml", f"--id={master_id}", f"--bind=127.0.0.1:{port}"]
            process = stack.enter_context(subprocess.Popen([*command, *words, "--init"]))
            stack.callback(process.kill)
        with Client.from_dir(tmp_path / "files") as client:
            assert "leader" in [master.role for master in client.cluster().masters]
