"""A cluster on Ray survives the loss of actors, nodes and Ray's head.

The job finishes with correct output, and lost masters are replaced as soon as there is capacity. The tests run in
order: the last one leaves Ray without a head.
"""

import os
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from jobrunner.cluster.directory import ClusterDir
from jobrunner.support.errors import TaskError
from jobrunner.testing.local import wait_until
from tests.integration.ray.nodes import Nodes, RayCluster, ask_ray, gone
from tests.support.pipelines.divided import DividedPipeline

pytestmark = pytest.mark.timeout(400)


@pytest.fixture(scope="module")
def running(nodes: Nodes, tmp_path_factory: pytest.TempPathFactory) -> RayCluster:
    home = tmp_path_factory.mktemp("losses")
    settings: dict[str, object] = {"ray.drain_margin_ms": 147_000}
    cluster = RayCluster(home, nodes.address, masters=3, workers=2, settings=settings)
    found = cluster.up()
    assert "warning" not in found.stderr
    # No teardown: the last test kills Ray's head, and the daemons exit with their nodes.
    return cluster


@pytest.fixture
def cluster(running: RayCluster) -> RayCluster:
    running.wait_healthy()
    return running


def master_nodes(cluster: RayCluster) -> list[str | None]:
    # Each call connects to Ray, which is expensive.
    time.sleep(2)
    return [actor.get("node") for actor in cluster.status()["ray"]["actors"] if "-master-" in actor["name"]]


def is_spread(cluster: RayCluster) -> bool:
    nodes = master_nodes(cluster)
    return len(nodes) == len(set(nodes) - {None}) == 3


@pytest.mark.extended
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


@pytest.mark.extended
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
    """The master notices that its files are gone, and a new member replaces it."""
    before = cluster.members()
    follower = 0
    cluster.run("masters", "transfer", "1")
    directory = cluster.home_of(cluster.actor("master-0")["node"], "master-0")
    # Daemons are still writing to it.
    shutil.rmtree(directory, ignore_errors=True)
    wait_until(lambda: cluster.members()[follower] != before[follower], timeout_s=60, what="a new member")
    cluster.wait_healthy()
    cluster.submit().check()


@pytest.mark.extended
def test_damaged_master_is_replaced_and_its_directory_kept(cluster: RayCluster) -> None:
    before = cluster.members()
    cluster.run("masters", "transfer", "1")
    directory = cluster.home_of(cluster.actor("master-2")["node"], "master-2")
    (directory / "master-2" / "member.json").unlink()
    wait_until(lambda: cluster.members()[2] != before[2], timeout_s=120, what="a new member")
    cluster.wait_healthy()
    assert list(directory.glob("master-2/*"))


@pytest.mark.extended
def test_restarted_scaler_adopts_the_busy_workers(cluster: RayCluster, nodes: Nodes) -> None:
    run = cluster.submit("map")
    attempts = run.wait_at("map", 2)
    workers = set(cluster.live_workers())
    name = f"jobrunner-{ClusterDir.read(cluster.directory).cluster_id[:12]}-scaler-0"
    ask_ray(nodes.address, f"ray.kill(ray.get_actor({name!r}, namespace={cluster.home.name!r}), no_restart=False)")
    stopped = next(worker for worker in cluster.info().workers if worker.state == "live" and worker.slots)
    actor_pids = {actor.get("pid"): actor.get("actor_pid") for actor in cluster.status()["ray"]["actors"]}
    os.kill(actor_pids[stopped.pid], signal.SIGKILL)
    wait_until(lambda: set(cluster.live_workers()) - workers, timeout_s=120, what="a worker of the new scaler")
    assert not gone(attempts)()
    run.gate.open("map")
    run.check()


@pytest.mark.extended
def test_cluster_survives_loss_of_leader_node(cluster: RayCluster, nodes: Nodes) -> None:
    """docs/reference/ray.md promises to tolerate any single node loss. A member on a new node then takes over."""
    run = cluster.submit("map")
    run.wait_at("map", 2)
    before, leader = cluster.members(), 1
    cluster.run("masters", "transfer", "1")
    nodes.remove(cluster.actor(f"master-{leader}")["node"])
    run.gate.open("map")
    run.check()
    cluster.wait_healthy()
    after = cluster.members()
    assert [slot for slot in after if after[slot] != before[slot]] == [leader]
    nodes.add()
    wait_until(lambda: is_spread(cluster), timeout_s=120, what="a master on the new node")


@pytest.mark.extended
def test_divided_keys_give_the_same_rows_after_resume_and_a_lost_node(
    cluster: RayCluster, nodes: Nodes, tmp_path: Path
) -> None:
    pipeline = DividedPipeline(tmp_path)
    write = partial(pipeline.dataset.write_parquet, pipeline.output, cluster=cluster.directory, mappers=3, reducers=4)
    pipeline.broken.touch()
    pipeline.gate.touch()
    with pytest.raises(TaskError, match="broken"):
        write()
    pipeline.gate.unlink()
    pipeline.broken.unlink()

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write, resume=True)
        try:
            wait_until(lambda: pipeline.waiting.exists() or writing.done(), timeout_s=120, what="the last stage")
            workers = [actor for actor in cluster.status()["ray"]["actors"] if "-worker-" in actor["name"]]
            nodes.remove(workers[0]["node"])
        finally:
            pipeline.gate.touch()
        nodes.add()
        writing.result(240)
    pipeline.check()
    wait_until(lambda: is_spread(cluster), timeout_s=120, what="a master on the new node")


@pytest.mark.extended
def test_master_that_outlives_its_node_is_fenced(cluster: RayCluster, nodes: Nodes) -> None:
    """Ray may restart an actor while the old process is alive, and two processes with one identity would vote twice."""
    follower = 2
    cluster.run("masters", "transfer", "0")
    actor = cluster.actor(f"master-{follower}")
    node = actor["node"]
    nodes.remove(node)
    wait_until(gone([actor["actor_pid"], actor["pid"]]), timeout_s=60, what="the node's processes to exit")
    # Simulate a master that survived its node.
    survivor = cluster.start_by_hand(node, follower)
    try:
        nodes.add()
        # It exits on learning that it was replaced.
        survivor.wait(120)
        cluster.wait_healthy()
        assert not cluster.is_listed(follower, survivor.pid)
        again = cluster.start_by_hand(node, follower)
        # It can never rejoin.
        assert again.wait(60) == 5
    finally:
        survivor.kill()
    wait_until(lambda: is_spread(cluster), timeout_s=120, what="a master on the new node")
    cluster.submit().check()


@pytest.mark.extended
def test_down_stops_everything_and_up_resumes(cluster: RayCluster, nodes: Nodes) -> None:
    """Nothing keeps running and no state is lost: each master is placed on the node that stores its directory."""
    actors = cluster.status()["ray"]["actors"]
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


@pytest.mark.extended
def test_two_nodes_with_notice_are_vacated_before_their_deadline(cluster: RayCluster, nodes: Nodes) -> None:
    """They hold the leader and a quorum, so the cluster would end with them."""
    run = cluster.submit("map")
    run.wait_at("map", 2)
    cluster.run("masters", "transfer", "0")
    leaving = {cluster.actor(f"master-{number}")["node"] for number in (0, 1)}
    before = cluster.members()
    for node in leaving:
        nodes.drain(node, seconds=150)
    draining = set(cluster.status()["ray"]["draining_nodes"])
    assert draining <= leaving
    # Ray stops a draining node as soon as it has been vacated.
    assert draining >= leaving & nodes.alive()

    def are_replaced() -> bool:
        return {before[0], before[1]}.isdisjoint(master.member for master in cluster.info().masters)

    wait_until(are_replaced, timeout_s=140, what="two new masters")
    for node in leaving:
        nodes.remove(node)
    run.gate.open("map")
    run.check()


def test_job_survives_loss_of_ray_head(cluster: RayCluster, nodes: Nodes) -> None:
    """Ray's head must not be a single point of failure. Daemons that exit are restarted without it."""
    run = cluster.submit("map")
    run.wait_at("map", 2)
    worker = cluster.live_workers()[0]
    nodes.lose_head()
    os.kill(worker, signal.SIGKILL)
    run.gate.open("map")
    run.check()
    assert cluster.status()["ray"] == {
        "address": nodes.address, "namespace": cluster.home.name, "reachable": False,
        "quorum_survives_node_loss": None, "draining_nodes": {}, "actors": [],
    }  # fmt: skip
    wait_until(lambda: len(cluster.live_workers()) >= 2, timeout_s=60, what="the killed worker")
