"""Places the masters of a long-running cluster on Ray's nodes, starts them, and replaces those that are lost.

A master's log is on one node's disk, so a master never moves. A new member with the same id joins on another node, and
then the old one is removed. That needs a quorum, which is why it must happen before a draining node's deadline.

Masters reserve nothing in Ray: even a tenth of a CPU would keep every task off that CPU.
"""

import asyncio
import contextlib
import logging
import math
import threading
import time
import uuid
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import msgspec

from jobrunner.cluster.directory import CLUSTER_FILE, SEEDS_FILE, ClusterDir, Daemon, write_private
from jobrunner.cluster.members import MasterGroup, connect_to_group, promote
from jobrunner.cluster.ray.daemon import ClusterFiles, DaemonStatus, MasterActor, master_cluster_directory
from jobrunner.cluster.ray.head import import_ray, live_nodes
from jobrunner.cluster.ray.nodes import RayNode
from jobrunner.cluster.ray.placement import Actor, actors_of, call_actors, create_actor, on_node, results_of
from jobrunner.protocol.cluster import AddMaster, MasterMember, RemoveMaster
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError

logger = logging.getLogger(__name__)

_CALL_TIMEOUT_S = 5.0

# An actor that is silent for longer, although its node is alive, counts as lost.
_RESTART_TIMEOUT_S = 60.0

_BACKOFF = Backoff(first_s=1.0, max_s=30.0)

# An actor's name includes this many trailing characters of its node's id.
_NODE_CHARS = 12


def choose_node(nodes: Mapping[str, RayNode], occupied: Sequence[str]) -> str | None:
    """Return the best node for a master, or None if Ray is removing all. `occupied` has the other masters' nodes."""

    def rank(id: str) -> tuple[bool, bool, int, bool, float]:
        node = nodes[id]
        free_cpus = node.free.get("CPU", 0)
        # A master keeps its node from being scaled down, so avoid the expensive GPU nodes.
        return "CPU" not in node.total, not free_cpus, occupied.count(id), "GPU" in node.total, -free_cpus

    return min((id for id, node in nodes.items() if node.removal_in_s is None), key=rank, default=None)


def replacement_node(nodes: Mapping[str, RayNode], current: str | None, occupied: Sequence[str]) -> str | None:
    """Return the node of a master's replacement, or None if it needs none. `current` is None for a lost master."""
    best = choose_node(nodes, occupied)
    if best is None or current is None or nodes[current].removal_in_s is not None:
        return best
    # Masters on a head node without CPUs stay there, so that Ray can remove all other nodes when they are idle.
    is_crowded = "CPU" in nodes[current].total and occupied.count(best) < occupied.count(current)
    if is_crowded and nodes[best].free.get("CPU") and "GPU" not in nodes[best].total:
        return best
    return None


def start_masters(cluster: ClusterDir) -> None:
    """Start the masters of a new cluster, or the missing masters of an existing cluster. Raises ClusterUnavailable."""
    if not cluster.file.masters:
        _start_first_masters(cluster)
        return

    running = {_master_id_of(name) for name in actors_of(cluster, "master")}
    missing = [daemon for daemon in cluster.file.masters if daemon.id not in running]
    if not missing:
        return

    pattern = cluster.settings().ray.directory
    find_members = import_ray().remote(num_cpus=0)(_stored_members)
    nodes = list(live_nodes())
    members = [daemon.member for daemon in missing]
    calls = [find_members.options(scheduling_strategy=on_node(node)).remote(pattern, members) for node in nodes]
    members_by_node = dict(zip(nodes, results_of(calls), strict=True))

    occupied: list[str] = []
    lost_ids = []
    for daemon in missing:
        nodes_with_log = [node for node in nodes if daemon.member in members_by_node[node]]
        if nodes_with_log:
            # Nodes on one machine may share the directory.
            occupied.append(min(nodes_with_log, key=occupied.count))
            _create_master(cluster, daemon, occupied[-1])
        else:
            lost_ids.append(str(daemon.id))

    count = len(cluster.file.masters)
    quorum = cluster.file.quorums(count).election
    if count - len(lost_ids) < quorum:
        raise ClusterUnavailable(
            f"no node of this Ray has the directory of master {', '.join(lost_ids)} in {pattern}: bring the nodes back "
            f"that had them; the cluster cannot continue without {quorum} of its {count} masters"
        )


def _stored_members(pattern: str, members: Collection[str]) -> list[str]:
    return [member for member in members if (master_cluster_directory(pattern, member) / CLUSTER_FILE).exists()]


def _start_first_masters(cluster: ClusterDir) -> None:
    """Start a new group. Its members are recorded last, so that after a failure, the next `cluster up` starts over."""
    for actor in actors_of(cluster, "master").values():
        _stop_actor(actor, deletes=True)

    nodes = live_nodes()
    occupied: list[str] = []
    actors = []
    for number in range(cluster.settings().cluster.masters):
        node = choose_node(nodes, occupied)
        if node is None:
            raise ClusterUnavailable("Ray is draining all its nodes")
        occupied.append(node)
        daemon = Daemon(number, "", [], member=uuid.uuid4().hex)
        cluster.file.masters.append(daemon)
        actors.append(_create_master(cluster, daemon, node))

    addresses = results_of([actor.choose_address.remote() for actor in actors])
    for daemon, address in zip(cluster.file.masters, addresses, strict=True):
        daemon.address = address

    results_of([actor.create.remote(ClusterFiles.read(cluster)) for actor in actors])
    for daemon in cluster.file.masters:
        # Its directory has been created.
        daemon.founded = True
    cluster.write()


def _create_master(cluster: ClusterDir, daemon: Daemon, node: str) -> Actor:
    name = f"{node[-_NODE_CHARS:]}-{daemon.member[:8]}-master-{daemon.id}"
    arguments = cluster.settings(), daemon.id, daemon.member
    return create_actor(cluster, MasterActor, *arguments, name=name, node=node, max_restarts=-1)


def _master_id_of(name: str) -> int:
    return int(name.rpartition("-")[2])


def _stop_actor(actor: Actor, *, deletes: bool) -> None:
    ray = import_ray()
    ray.wait([actor.stop.remote(deletes)], timeout=2 * _CALL_TIMEOUT_S)  # `deletes`: also delete its directory.
    ray.kill(actor)


def record_masters(cluster: ClusterDir, statuses: Mapping[str, DaemonStatus]) -> None:
    """Update `cluster.file` in memory with the members that are running. `statuses` is keyed by actor name."""
    running = {name: status for name, status in statuses.items() if status.address and not status.has_ended}
    members = {status.member for status in running.values()}
    for name, status in running.items():
        daemon = cluster.master(_master_id_of(name))
        if daemon.member not in members:
            daemon.member = status.member
            daemon.address = status.address


class MasterReplacer:
    """Replaces masters that are lost or damaged, are on a draining node, or share a node while another node is free.

    It decides from the actors and the group's members alone, so it can be interrupted at any point.
    """

    def __init__(self, cluster: ClusterDir, operator_directory: str) -> None:
        self._cluster = cluster
        self._operator_directory = Path(operator_directory)  # The directory that was given to `cluster up`.
        self._silent_since: dict[str, float] = {}

    def run(self, stopping: threading.Event) -> None:
        failures = 0
        while not stopping.wait(_BACKOFF.pause_s(failures)):
            try:
                asyncio.run(self._repair())
                failures = 0
            except Exception as error:
                # Ray raises various errors while its head is down.
                logger.warning("cannot check the masters: %s", error, exc_info=not isinstance(error, JobrunnerError))
                failures += 1

    async def _repair(self) -> None:
        """Remove surplus members and actors, and replace at most one master."""
        nodes = live_nodes()
        actors = self._live_actors(nodes)
        statuses: dict[str, DaemonStatus] = call_actors(actors, "status", timeout_s=_CALL_TIMEOUT_S)
        now = time.monotonic()
        self._silent_since = {name: self._silent_since.get(name, now) for name in actors if name not in statuses}
        record_masters(self._cluster, statuses)
        self._write_seeds()

        node_of = {status.member: status.node for status in statuses.values() if status.starts and not status.has_ended}
        async with connect_to_group(self._cluster, 2 * _CALL_TIMEOUT_S) as group:
            members = await group.members()
            voters = [member for member in members if member.votes and member.member in node_of]
            # Of several voters with one id, the last is kept, so those on draining nodes are sorted first.
            voters.sort(key=lambda member: nodes[node_of[member.member]].removal_in_s is None)
            member_by_id = {member.id: member.member for member in voters}

            # Lost masters come first, because the group refuses changes that would leave it without a quorum.
            for number in sorted(range(len(self._cluster.file.masters)), key=member_by_id.__contains__):
                names = [name for name in actors if _master_id_of(name) == number]
                if any(now - self._silent_since.get(name, -math.inf) < _RESTART_TIMEOUT_S for name in names):
                    continue

                kept_member = member_by_id.get(number, "")
                same_id = [member for member in members if member.id == number]
                others = [member for member in same_id if member.member != kept_member]
                surplus = [member for member in others if kept_member or not member.votes]
                await _remove(group, surplus)
                for name in names:
                    status = statuses.get(name)
                    if status is None or status.member != kept_member:
                        # A damaged log may still be needed for a recovery.
                        _stop_actor(actors[name], deletes=False)

                occupied = [node_of[member] for other, member in member_by_id.items() if other != number]
                if node := replacement_node(nodes, node_of.get(kept_member), occupied):
                    await self._add(group, number, node)
                    await _remove(group, same_id)
                    for name in names:
                        _stop_actor(actors[name], deletes=True)
                    return

    def _live_actors(self, nodes: Mapping[str, RayNode]) -> dict[str, Actor]:
        actors = actors_of(self._cluster, "master")
        for name in list(actors):
            if not any(node[-_NODE_CHARS:] in name for node in nodes):
                import_ray().kill(actors.pop(name))
        return actors

    async def _add(self, group: MasterGroup, number: int, node: str) -> None:
        daemon = Daemon(number, "", [], member=uuid.uuid4().hex, joins=True)
        actor = _create_master(self._cluster, daemon, node)
        (daemon.address,) = results_of([actor.choose_address.remote()])
        others = [other for other in self._cluster.file.masters if other.id != number]
        file = msgspec.structs.replace(self._cluster.file, masters=[*others, daemon])
        files = msgspec.structs.replace(ClusterFiles.read(self._cluster), file=file)
        results_of([actor.create.remote(files)])
        await group.call(AddMaster(number, daemon.member, daemon.address))

        def check_alive() -> None:
            (status,) = results_of([actor.status.remote()])
            if status.has_ended:
                raise ClusterUnavailable(f"the new master {number} exited with status {status.status}")

        await promote(self._cluster, group, daemon, check_alive)

    def _write_seeds(self) -> None:
        """If this node has the directory of `cluster up`, save the masters' addresses there for use without Ray."""
        with contextlib.suppress(OSError, JobrunnerError):
            operator_copy = ClusterDir.read(self._operator_directory)
            addresses = self._cluster.addresses
            has_new_address = not set(addresses) <= set(operator_copy.addresses)
            if operator_copy.cluster_id == self._cluster.cluster_id and has_new_address:
                write_private(operator_copy.path / SEEDS_FILE, "\n".join(addresses).encode())


async def _remove(group: MasterGroup, members: Sequence[MasterMember]) -> None:
    for member in members:
        await group.call(RemoveMaster(member.member))
