"""Recovery times of a cluster on Ray: the seconds from each failure until the masters report a replacement."""

import os
import time
from collections.abc import Callable
from typing import Protocol

from jobrunner.client.remote.client import Client
from jobrunner.testing.local import wait_until
from tests.integration.ray.nodes import Nodes, RayCluster


class Times(Protocol):
    def add(self, name: str, seconds: float) -> None: ...

    def timed(self, name: str, work: Callable[[], object]) -> None: ...


def measure_losses(cluster: RayCluster, nodes: Nodes, times: Times) -> None:
    """Measure losing a worker, follower and leader actor, and then the leader's node. Requires a spare node."""
    with Client.from_dir(cluster.directory) as client:

        def whole_without(*pids: int) -> bool:
            info = client.cluster()
            up = [one.pid for one in info.masters if one.role in ("leader", "follower")]
            live = [one.pid for one in info.workers if one.state == "live"]
            return len(up) == 3 == len(info.masters) and len(live) == 2 and not {*up, *live} & set(pids)

        def wait_healthy(*pids: int) -> None:
            wait_until(lambda: whole_without(*pids), timeout_s=180, what="a healthy cluster")

        info = client.cluster()
        follower = next(one.id for one in info.masters if one.id != info.leader)
        for what, name in (
            ("worker", "worker-0"),
            ("follower", f"master-{follower}"),
            ("leader", f"master-{info.leader}"),
        ):
            actor = cluster.actor(name)

            def lose(actor: dict[str, int] = actor) -> None:
                os.kill(actor["actor_pid"], 9)
                wait_healthy(actor["pid"])

            times.timed(f"loss: whole again after the kill of a {what}'s actor", lose)
        leader = client.cluster().leader
        lost = cluster.actor(f"master-{leader}")
        began = time.monotonic()
        nodes.remove(lost["node"])
        gone = time.monotonic()
        times.add("loss: a node is killed, Ray's part of it", gone - began)
        wait_until(lambda: client.cluster().leader not in (leader, None), timeout_s=60, what="another leader")
        times.add("loss: from there on, until another master leads and answers", time.monotonic() - gone)
        wait_healthy(lost["pid"])
        times.add("loss: from the kill of the node, until a new member votes in its place", time.monotonic() - began)
