"""A cluster on Ray loses actors, nodes and Ray's own head: the job ends, its output is right, and the masters are
whole again as soon as there is room for them. The tests run in their order; the last one leaves Ray without a head."""

import os
import shutil
import signal

import pytest

from jobrunner.testing.local import wait_until
from tests.integration.ray.nodes import Nodes, RayCluster, ask_ray, gone

pytestmark = pytest.mark.timeout(400)


@pytest.fixture(scope="module")
def running(nodes: Nodes, tmp_path_factory: pytest.TempPathFactory) -> RayCluster:
    home = tmp_path_factory.mktemp("losses")
    settings: dict[str, object] = {"ray.bind": "node", "ray.scale_ms": 200, "ray.leave_ms": 24_000}
    cluster = RayCluster(home, nodes.address, masters=3, workers=2, settings=settings)
    found = cluster.up()
    assert "warning" not in found.stderr
    return cluster  # Its daemons end with their nodes: the last test leaves no Ray that could stop them.


@pytest.fixture
def cluster(running: RayCluster) -> RayCluster:
    running.wait_whole()
    return running


def test_every_master_is_on_a_node_of_its_own_and_speaks_tls(cluster: RayCluster) -> None:
    """One lost machine would otherwise stop the cluster, and anybody on the network could read the token."""
    info = cluster.status()
    actors = info["ray"]["actors"]
    assert len({one["node"] for one in actors if "-master-" in one["name"]}) == 3
    assert info["ray"]["quorum_survives_node_loss"] is True
    assert not any(one["address"].startswith("127.") for one in info["masters"] + info["workers"])
    for directory in cluster.home.glob("nodes/*/*"):
        for name in ("token", "key.pem"):
            assert (directory / name).stat().st_mode & 0o777 == 0o600
    assert not list(cluster.home.glob("nodes/*/*/ca.key"))


def test_killed_actors_and_attempts_come_back_as_who_they_were(cluster: RayCluster) -> None:
    """Each lost process would cost a member, or the job."""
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
    wait_until(gone([actor["pid"] for actor in killed]), what="the end of their daemons")
    cluster.wait_whole()
    assert cluster.members() == before


def test_all_that_a_node_has_is_deleted(cluster: RayCluster) -> None:
    """The actor read files that were gone, and neither ran the master again nor said why."""
    before = cluster.members()
    follower = next(one.id for one in cluster.info().masters if one.role == "follower")
    [directory] = (cluster.home / "nodes" / cluster.actor(f"master-{follower}")["node"]).iterdir()
    shutil.rmtree(directory, ignore_errors=True)  # Daemons write there.
    wait_until(lambda: cluster.members()[follower] != before[follower], timeout_s=60, what="a new member")
    cluster.wait_whole()
    cluster.submit().check()


def test_the_node_of_the_leader_is_lost(cluster: RayCluster, nodes: Nodes) -> None:
    """The promise of Ray's page: any one node. Then a new node brings a new member in the place of the lost one."""
    run = cluster.submit("map")
    run.wait_at("map", 2)
    before, leader = cluster.members(), cluster.info().leader
    assert leader is not None
    nodes.remove(cluster.actor(f"master-{leader}")["node"])
    run.gate.open("map")
    run.check()
    nodes.add()
    cluster.wait_whole()
    after = cluster.members()
    assert [slot for slot in after if after[slot] != before[slot]] == [leader]


def test_a_master_that_outlives_its_node_is_deaf(cluster: RayCluster, nodes: Nodes) -> None:
    """Ray starts an actor again while the old process may live: two of one identity would vote twice."""
    follower = next(one.id for one in cluster.info().masters if one.role == "follower")
    actor = cluster.actor(f"master-{follower}")
    node = actor["node"]
    nodes.remove(node)
    wait_until(gone([actor["actor_pid"], actor["pid"]]), timeout_s=60, what="the end of what ran on the node")
    survivor = cluster.start_by_hand(node, follower)  # As it would be, had it not ended with its node.
    try:
        wait_until(lambda: cluster.is_member(follower, survivor), timeout_s=60, what="the survivor in its place")
        nodes.add()
        survivor.wait(120)  # A new member took its place, and it was told.
        cluster.wait_whole()
        assert not cluster.is_listed(follower, survivor.pid)
        again = cluster.start_by_hand(node, follower)
        assert again.wait(60) == 5  # It may never come back.
    finally:
        survivor.kill()
    cluster.submit().check()


def test_a_node_that_ray_drains_is_left_in_time(cluster: RayCluster, nodes: Nodes) -> None:
    """A preemption is announced: whoever waits for it to happen loses a leader, and work that could have gone on."""
    run = cluster.submit("map")
    run.wait_at("map", 2)
    node = cluster.actor("worker-0")["node"]
    master = next(one["name"][-1] for one in cluster.status()["ray"]["actors"]
                  if "-master-" in one["name"] and one["node"] == node)  # fmt: skip
    cluster.run("masters", "transfer", master)
    nodes.drain(node, seconds=30)  # Ray kills it then: much more than all that follows takes.
    wait_until(lambda: cluster.info().leader not in (int(master), None), timeout_s=30, what="a leader that stays")
    assert node in cluster.status()["ray"]["draining_nodes"]
    run.wait_at("map", 3)  # The attempt there was in the middle; another worker has it while the node still lives.
    assert cluster.actor("worker-0")["node"] != node
    assert cluster.actor(f"master-{master}")["node"] == node  # Votes until its node goes.
    nodes.remove(node)
    run.gate.open("map")
    run.check()
    nodes.add()


def test_down_leaves_nothing_and_up_goes_on(cluster: RayCluster, nodes: Nodes) -> None:
    """What an operator stops must not run on, nor forget: each master is placed where its directory is."""
    actors = cluster.status()["ray"]["actors"]
    worker = next(one for one in actors if one["name"].endswith("worker-1"))
    ask_ray(nodes.address, f"ray.kill(ray.get_actor({worker['name']!r}, namespace={cluster.home.name!r}))")
    wait_until(gone([worker["pid"]]), what="the end of a worker")
    cluster.up()  # It starts what is missing.
    assert cluster.is_whole()
    members, jobs = cluster.members(), cluster.run("jobs").stdout
    pids = [one["actor_pid"] for one in actors] + [one["pid"] for one in actors]
    info = cluster.info()
    pids += [one.pid for one in [*info.masters, *info.workers] if one.pid]
    cluster.down()
    wait_until(gone(pids), what="the end of all processes")
    left = ask_ray(
        nodes.address,
        "import ray.util as u; print([a for a in u.list_named_actors(all_namespaces=True)], "
        "[g for g in u.placement_group_table().values() if g['state'] != 'REMOVED'])",
    )
    assert left == "[] []"
    cluster.up()
    assert cluster.members() == members
    assert cluster.run("jobs").stdout == jobs


def test_the_head_is_lost(cluster: RayCluster, nodes: Nodes) -> None:
    """Ray's head is one process: it must not take the job with it. Daemons that end are started again without it."""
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
