"""A cluster on Ray survives the loss of actors, nodes and Ray's head.

The job finishes with correct output, and lost masters are replaced as soon as there is capacity. The tests run in
order: three of them each replace one of the first masters, and the last one leaves Ray without a head.
"""

import os
import shutil
import signal

import pytest

from jobrunner.cluster.directory import ClusterDir
from jobrunner.testing.local import wait_until
from tests.integration.ray.nodes import Nodes, RayCluster, ask_ray, gone

pytestmark = pytest.mark.timeout(400)


@pytest.fixture(scope="module")
def running(nodes: Nodes, tmp_path_factory: pytest.TempPathFactory) -> RayCluster:
    home = tmp_path_factory.mktemp("losses")
    settings: dict[str, object] = {"ray.bind": "node", "ray.scale_ms": 200, "ray.drain_margin_ms": 147_000}
    cluster = RayCluster(home, nodes.address, masters=3, workers=2, settings=settings)
    found = cluster.up()
    assert "warning" not in found.stderr
    shutil.copytree(cluster.directory, home / "first")
    return cluster  # No teardown: the last test kills Ray's head, and the daemons exit with their nodes.


@pytest.fixture
def cluster(running: RayCluster) -> RayCluster:
    running.wait_healthy()
    return running


def test_masters_are_on_separate_nodes_and_use_tls(cluster: RayCluster) -> None:
    """Otherwise one lost machine could stop the cluster, and the token would be visible on the network."""
    info = cluster.status()
    actors = info["ray"]["actors"]
    assert len({one["node"] for one in actors if "-master-" in one["name"]}) == 3
    assert info["ray"]["quorum_survives_node_loss"] is True
    assert not any(one["address"].startswith("127.") for one in info["masters"] + info["workers"])
    for directory in cluster.home.glob("nodes/*/*"):
        for name in ("token", "key.pem"):
            assert (directory / name).stat().st_mode & 0o777 == 0o600
    assert not list(cluster.home.glob("nodes/*/*/ca.key"))


def test_killed_actors_and_attempts_restart_with_same_identity(cluster: RayCluster) -> None:
    """Otherwise each lost process would cost a member or fail the job."""
    before = cluster.members()
    run = cluster.submit("map")
    attempt = run.wait_at("map")[0]
    os.kill(attempt, signal.SIGKILL)
    actors = cluster.status()["ray"]["actors"]
    killed = [one for one in actors if one["name"].endswith(("master-0", "worker-0"))]
    for actor in killed:
        os.kill(actor["actor_pid"], signal.SIGKILL)
    run.gate.open("map")
    run.check()
    wait_until(gone([actor["pid"] for actor in killed]), what="their daemons to exit")
    cluster.wait_healthy()
    assert cluster.members() == before


@pytest.mark.extended
def test_cluster_recovers_from_deleted_node_directory(cluster: RayCluster) -> None:
    """The actor must notice that its files are gone and restart the master."""
    before = cluster.members()
    follower = 0
    cluster.run("masters", "transfer", "1")
    [directory] = (cluster.home / "nodes" / cluster.actor(f"master-{follower}")["node"]).iterdir()
    shutil.rmtree(directory, ignore_errors=True)  # Daemons are still writing to it.
    wait_until(lambda: cluster.members()[follower] != before[follower], timeout_s=60, what="a new member")
    cluster.wait_healthy()
    cluster.submit().check()


@pytest.mark.extended
def test_damaged_master_is_replaced_and_its_directory_kept(cluster: RayCluster) -> None:
    before = cluster.members()
    cluster.run("masters", "transfer", "1")
    [directory] = (cluster.home / "nodes" / cluster.actor("master-2")["node"]).iterdir()
    (directory / "master-2" / "member.json").unlink()
    wait_until(lambda: cluster.members()[2] != before[2], timeout_s=120, what="a new member")
    cluster.wait_healthy()
    assert list(directory.glob("master-2.old-*"))


@pytest.mark.extended
def test_worker_restarts_if_another_actor_restores_deleted_node_directory(cluster: RayCluster) -> None:
    """The files that a node's actors share are back by the time this actor sees its worker exit."""
    worker = cluster.actor("worker-1")
    [directory] = (cluster.home / "nodes" / worker["node"]).iterdir()
    os.kill(worker["actor_pid"], signal.SIGSTOP)
    try:
        hidden = (directory / "cluster.json").rename(cluster.home / "hidden.json")
        (directory / "worker-1").rename(cluster.home / "deleted-worker")
        wait_until(gone([worker["pid"]]), what="the worker to exit")
        hidden.rename(directory / "cluster.json")
    finally:
        os.kill(worker["actor_pid"], signal.SIGCONT)
    wait_until(lambda: len({*cluster.live_workers()} - {worker["pid"]}) == 2, timeout_s=120, what="a new worker")


def test_cluster_survives_loss_of_leader_node(cluster: RayCluster, nodes: Nodes) -> None:
    """docs/reference/ray.md promises to tolerate any single node loss. A member on a new node then takes over."""
    run = cluster.submit("map")
    run.wait_at("map", 2)
    before, leader = cluster.members(), 1
    cluster.run("masters", "transfer", "1")
    nodes.remove(cluster.actor(f"master-{leader}")["node"])
    run.gate.open("map")
    run.check()
    nodes.add()
    cluster.wait_healthy()
    after = cluster.members()
    assert [slot for slot in after if after[slot] != before[slot]] == [leader]


@pytest.mark.extended
def test_master_that_outlives_its_node_is_fenced(cluster: RayCluster, nodes: Nodes) -> None:
    """Ray may restart an actor while the old process is alive, and two processes with one identity would vote twice."""
    follower = 2
    cluster.run("masters", "transfer", "0")
    actor = cluster.actor(f"master-{follower}")
    node = actor["node"]
    nodes.remove(node)
    wait_until(gone([actor["actor_pid"], actor["pid"]]), timeout_s=60, what="the node's processes to exit")
    survivor = cluster.start_by_hand(node, follower)  # Simulate a master that survived its node.
    try:
        wait_until(lambda: cluster.is_member(follower, survivor), timeout_s=60, what="the survivor to be listed")
        nodes.add()
        survivor.wait(120)  # It exits on learning that it was replaced.
        cluster.wait_healthy()
        assert not cluster.is_listed(follower, survivor.pid)
        again = cluster.start_by_hand(node, follower)
        assert again.wait(60) == 5  # It can never rejoin.
    finally:
        survivor.kill()
    cluster.submit().check()


@pytest.mark.extended
def test_worker_finds_masters_that_its_node_has_never_seen(cluster: RayCluster, nodes: Nodes) -> None:
    """On spot machines, a node may outlive all the masters in its copy of cluster.json. Here, that node is the head."""
    first = ClusterDir.read(cluster.home / "first")
    assert not {one.member for one in first.file.masters} & set(cluster.members().values())
    start = f"""
from pathlib import Path
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from jobrunner.cluster.directory import ClusterDir
from jobrunner.cluster.ray.daemon import files_to_send
from jobrunner.cluster.ray.placement import daemon_actor
first = ClusterDir.read(Path({str(first.path)!r}))
on_head = NodeAffinitySchedulingStrategy({nodes.ray.head_node.node_id!r}, soft=False)
actor = daemon_actor(first, "worker", 2, num_cpus=0, scheduling_strategy=on_head)
ray.get(actor.start.remote(files_to_send(first)))
"""
    ask_ray(nodes.address, start)
    wait_until(lambda: len(cluster.live_workers()) == 3, timeout_s=120, what="the worker on the head")
    name = cluster.actor("worker-2")["name"]
    ask_ray(nodes.address, f"ray.kill(ray.get_actor({name!r}, namespace={cluster.home.name!r}))")
    wait_until(lambda: len(cluster.live_workers()) == 2, timeout_s=120, what="its session to end")


def test_draining_node_is_vacated_before_deadline(cluster: RayCluster, nodes: Nodes) -> None:
    """Preemption is announced in advance. Ignoring the notice would lose the leader and running work."""
    run = cluster.submit("map")
    run.wait_at("map", 2)
    node = cluster.actor("worker-0")["node"]
    master = next(one["name"][-1] for one in cluster.status()["ray"]["actors"]
                  if "-master-" in one["name"] and one["node"] == node)  # fmt: skip
    cluster.run("masters", "transfer", master)
    nodes.drain(node, seconds=150)  # Ray kills it at this deadline, long after the steps below finish.
    wait_until(lambda: cluster.info().leader not in (int(master), None), timeout_s=90, what="a stable leader")
    assert node in cluster.status()["ray"]["draining_nodes"]
    run.wait_at("map", 3)  # The interrupted attempt restarts on another worker while the node is still alive.
    assert cluster.actor("worker-0")["node"] != node
    assert cluster.actor(f"master-{master}")["node"] == node  # Remains a voter until its node is removed.
    nodes.remove(node)
    run.gate.open("map")
    run.check()
    nodes.add()


@pytest.mark.extended
def test_down_stops_everything_and_up_resumes(cluster: RayCluster, nodes: Nodes) -> None:
    """Nothing keeps running and no state is lost: each master is placed on the node that stores its directory."""
    actors = cluster.status()["ray"]["actors"]
    worker = next(one for one in actors if one["name"].endswith("worker-1"))
    ask_ray(nodes.address, f"ray.kill(ray.get_actor({worker['name']!r}, namespace={cluster.home.name!r}))")
    wait_until(gone([worker["pid"]]), what="a worker to exit")
    cluster.up()  # Starts any missing daemons.
    cluster.wait_healthy()
    members, jobs = cluster.members(), cluster.run("jobs").stdout
    pids = [one["actor_pid"] for one in actors] + [one["pid"] for one in actors]
    info = cluster.info()
    pids += [one.pid for one in [*info.masters, *info.workers] if one.pid]
    cluster.down()
    wait_until(gone(pids), what="all processes to exit")
    left = ask_ray(
        nodes.address,
        "import ray.util as u; print([a for a in u.list_named_actors(all_namespaces=True)], "
        "[g for g in u.placement_group_table().values() if g['state'] != 'REMOVED'])",
    )
    assert left == "[] []"
    cluster.up()
    assert cluster.members() == members
    assert cluster.run("jobs").stdout == jobs


def test_job_survives_loss_of_ray_head(cluster: RayCluster, nodes: Nodes) -> None:
    """Ray's head must not be a single point of failure. Daemons that exit are restarted without it."""
    run = cluster.submit("map")
    run.wait_at("map", 2)
    worker = cluster.actor("worker-0")["pid"]
    nodes.lose_head()
    os.kill(worker, signal.SIGKILL)
    run.gate.open("map")
    run.check()
    assert cluster.status()["ray"] == {
        "address": nodes.address, "namespace": cluster.home.name, "reachable": False,
        "quorum_survives_node_loss": None, "draining_nodes": {}, "actors": [],
    }  # fmt: skip
    wait_until(lambda: len(cluster.live_workers()) == 2, timeout_s=60, what="the killed worker")
