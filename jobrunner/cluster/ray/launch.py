"""`cluster up --ray`, `cluster down` and `cluster status` for clusters on Ray.

Rerunning `up` starts whatever is missing. Because Ray may have moved masters to other nodes, each command first queries
the actors for the masters' addresses and updates the operator's cluster.json.
"""

import contextlib
import math
import secrets
import shutil
import sys
import uuid
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import (
    CLUSTER_FILE,
    SETTINGS_FILE,
    TOKEN_FILE,
    ClusterDir,
    ClusterFile,
    Daemon,
    RayClusterRef,
    locked,
    write_private,
)
from jobrunner.cluster.local import wait_accepting
from jobrunner.cluster.ray.autoscaler import AUTOSCALER, Autoscaler, daemon_statuses
from jobrunner.cluster.ray.daemon import DaemonStatus, actor_name, files_to_send, with_certificates_in
from jobrunner.cluster.ray.head import (
    client_of_ray,
    connect,
    draining_nodes,
    end_head,
    find_or_start,
    free_cpus,
    import_ray,
)
from jobrunner.cluster.ray.placement import (
    MASTER_MILLI_CPUS,
    actors_of,
    alive_nodes,
    check_section,
    daemon_actor,
    finished_calls,
    group_name,
    is_founded,
    masters_group,
    ray_ref,
    release_actors,
    results_of,
)
from jobrunner.cluster.ray.sizing import WorkerSizing, fit_workers
from jobrunner.master.config import check_new_group
from jobrunner.protocol.host import is_loopback
from jobrunner.protocol.rpc.tls import certificates_of
from jobrunner.support.errors import Unavailable
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.portability import process_started

if TYPE_CHECKING:
    from ray import ObjectRef

_STOP_S = 20.0
TLS_DIRECTORY = "tls"


class ActorInfo(msgspec.Struct, frozen=True):
    """One of the cluster's actors. `status` is None while it is not placed on a node."""

    name: str
    status: DaemonStatus | None


class RayStatus(msgspec.Struct, frozen=True):
    """The state of a cluster's actors and nodes."""

    address: str
    namespace: str
    reachable: bool
    quorum_survives_node_loss: bool | None = None  # Any single node. None if some masters are not placed.
    actors: list[ActorInfo] = []
    draining: dict[str, float] = {}  # Seconds until each draining node is removed, or inf.


def ray_up(
    directory: Path, address: str, settings: Settings, *, workers: int, slots: int
) -> tuple[ClusterDir, list[str]]:
    """Start a cluster on Ray, or its missing parts. Once it accepts jobs, return it with any warnings.

    `address` is the host:port of a running Ray. If empty, use the local Ray or start one, which `ray_down` stops. An
    existing cluster keeps its settings and slots. Raises SpecError or Unavailable.
    """
    directory = directory.absolute()
    check_section(settings.ray)
    with locked(directory), client_of_ray():
        if (directory / CLUSTER_FILE).exists():
            cluster = ClusterDir.read(directory)
            cluster.check_rules(settings)
            _reconnect(cluster, address)
            _update_masters(cluster, _statuses(cluster))
        else:
            check_new_group(settings.cluster, settings.cluster.masters)
            head_cpus = cpus_needed(settings, workers=max(workers, settings.ray.workers_max), slots=slots)
            address, head_pid = find_or_start(directory, address, settings, head_cpus)
            ref = RayClusterRef(address, settings.ray.namespace)
            _record_head(ref, address, head_pid)
            ref.worker_milli_cpus = size_for(settings, workers=max(1, workers), slots=slots).milli_cpus
            cluster = new_cluster(directory, ref, settings, slots)
        return cluster, start_daemons(cluster, workers, is_own_ray=bool(ray_ref(cluster).head_pid))


def start_daemons(cluster: ClusterDir, workers: int, *, is_own_ray: bool, needs_all: bool = True) -> list[str]:
    """Start the daemons that are missing, wait until they accept jobs, and return warnings. Raises Unavailable.

    `is_own_ray` means that Ray was started for this cluster. Without `needs_all`, a single worker is enough.
    """
    with contextlib.redirect_stdout(sys.stderr):
        warnings = _place_masters(cluster)
        section = cluster.settings().ray
        if section.workers_max:
            workers = min(workers, section.workers_max)
        wanted = max(workers, section.workers_min)
        placed = _place_workers(cluster, wanted, needed=wanted if needs_all else 1)
        if placed < wanted:
            warnings.append(f"{wanted - placed} of {wanted} workers will join when Ray has capacity for them")
        if section.workers_max or not is_own_ray:  # A Ray that we started has one permanent node.
            daemon_actor(cluster, "scaler", 0, actor_class=Autoscaler)
    for problem in wait_accepting(cluster, workers=placed):
        raise problem
    return warnings


def size_for(settings: Settings, *, workers: int | None, slots: int | None) -> WorkerSizing:
    """Return the size of a new cluster. Values that are None are chosen to fit the free CPUs."""
    section = settings.ray
    if section.worker_labels or section.worker_resources or section.worker_memory_bytes:  # Not every node qualifies.
        workers = workers or 1
        slots = slots or 1
    masters_milli_cpus = settings.cluster.masters * MASTER_MILLI_CPUS
    return fit_workers(free_cpus(), masters_milli_cpus, workers=workers, slots=slots)


def ray_down(directory: Path, *, remove: bool = False) -> list[str]:
    """Stop all daemons, and Ray if it was started for this cluster. Return a line for each.

    With `remove`, also delete the daemons' files from the nodes. Raises SpecError or Unavailable.
    """
    directory = directory.absolute()
    cluster = ClusterDir.read(directory)
    ref = ray_ref(cluster)
    with locked(directory), client_of_ray():
        lines = []
        if connect(ref.address, cluster.settings(), must=not ref.head_pid):
            _update_masters(cluster, _statuses(cluster))
            lines = _stop_actors(cluster, remove=remove)
    with locked(directory):
        if ref.head_pid and end_head(ref.head_pid, ref.head_started):
            lines.append(f"Ray (pid {ref.head_pid}) stopped")
    return lines


def ray_status(cluster: ClusterDir) -> RayStatus:
    """Return the state of the cluster's actors and nodes, and update the masters' addresses in cluster.json.

    This works without a running master.
    """
    ref = ray_ref(cluster)
    with client_of_ray():
        if not connect(ref.address, cluster.settings(), must=False):
            return RayStatus(ref.address, ref.namespace, reachable=False)
        statuses = _statuses(cluster)
        with contextlib.suppress(OSError):  # The directory may be read-only for this user.
            _update_masters(cluster, statuses)
        masters = [status for name, status in statuses.items() if "-master-" in name]
        nodes = [status.node for status in masters if status is not None]
        count = cluster.settings().cluster.masters
        survives = None
        if len(nodes) == count:
            survives = survives_node_loss(nodes, cluster.file.quorums(count).election)
        return RayStatus(
            address=ref.address,
            namespace=ref.namespace,
            reachable=True,
            quorum_survives_node_loss=survives,
            actors=[ActorInfo(name, status) for name, status in statuses.items()],
            draining=draining_nodes(),
        )


def survives_node_loss(nodes: list[str], quorum: int) -> bool:
    """Return True if `quorum` masters survive the loss of any single node. `nodes` has each master's node."""
    return all(len(nodes) - nodes.count(node) >= quorum for node in nodes)


def _reconnect(cluster: ClusterDir, address: str) -> None:
    """Connect to an existing cluster's Ray, restarting it if it was started for this cluster and has exited."""
    ref = ray_ref(cluster)
    settings = cluster.settings()
    if address and address != ref.address:
        _record_head(ref, address, pid=0)  # The same nodes have a new head.
    if ref.head_pid and not connect(ref.address, settings, must=False):
        workers = max(settings.cluster.workers, settings.ray.workers_max)
        cpus = cpus_needed(settings, workers=workers, slots=cluster.file.slots)
        address, head_pid = find_or_start(cluster.path, "", settings, cpus)
        _record_head(ref, address, head_pid)
    else:
        connect(ref.address, settings)
    cluster.write()


def _record_head(ref: RayClusterRef, address: str, pid: int) -> None:
    """Point `ref` at a Ray head. `pid` is 0 unless the head was started for this cluster."""
    ref.address = address
    ref.head_pid = pid
    ref.head_started = 0
    if pid:
        ref.head_started = process_started(pid)


def cpus_needed(settings: Settings, *, workers: int, slots: int) -> int:
    return math.ceil(settings.cluster.masters * MASTER_MILLI_CPUS / 1000 + workers * slots)


def new_cluster(directory: Path, ref: RayClusterRef, settings: Settings, slots: int) -> ClusterDir:
    """Create the operator's cluster directory, with no masters yet."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not is_loopback(host_of(settings)) and certificates_of(settings.cluster) is None:
        shutil.rmtree(directory / TLS_DIRECTORY, ignore_errors=True)  # An earlier `cluster up` may have been killed.
        make_certificates(directory / TLS_DIRECTORY)
        settings = with_certificates_in(settings, directory / TLS_DIRECTORY)
    file = ClusterFile.new(settings, [], slots=slots)
    file.ray = ref
    cluster = ClusterDir(directory, file, secrets.token_hex(32))
    write_private(directory / TOKEN_FILE, cluster.token.encode() + b"\n")
    write_private(directory / SETTINGS_FILE, dump_toml(settings).encode())
    cluster.write()
    return cluster


def host_of(settings: Settings) -> str:
    """Return the host that daemons bind: 127.0.0.1, or "" for their node's address in Ray."""
    if settings.ray.bind == "loopback":
        return "127.0.0.1"
    if settings.ray.bind == "auto":
        machines = {node["NodeManagerAddress"] for node in alive_nodes()}
        if len(machines) == 1:
            return "127.0.0.1"
    return ""


# --- daemons ---------------------------------------------------------------------------------------------------------


def _place_masters(cluster: ClusterDir) -> list[str]:
    """Start the masters, each on its own node if there are enough nodes. Return warnings."""
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    group, warnings = masters_group(cluster)
    bundles = ray_ref(cluster).bundles
    actors = [
        daemon_actor(cluster, "master", n, scheduling_strategy=PlacementGroupSchedulingStrategy(group, bundle))
        for n, bundle in enumerate(bundles)
    ]
    if not is_founded(cluster):
        _make_first_masters(cluster, actors)
    files = files_to_send(cluster)
    waiting = _not_started([actor.start.remote(files) for actor in actors], cluster)
    if len(actors) - len(waiting) < cluster.file.quorums(len(actors)).election:
        raise Unavailable(f"{len(waiting)} of {len(actors)} masters have no node: restore the nodes and retry")
    for number in waiting:
        warnings.append(f"master {number} has no node yet: Ray will place it when one is available")
    return warnings


def _make_first_masters(cluster: ClusterDir, actors: list[Any]) -> None:
    """Choose the masters' addresses and create each one's directory on its node.

    On failure, the next `cluster up` starts over, because an actor may have moved. No master runs until this succeeds.
    """
    host = host_of(cluster.settings())
    reserved = results_of([actor.reserve.remote(host) for actor in actors])
    cluster.file.masters = [
        Daemon(number, f"{bound}:{port}", [], member=uuid.uuid4().hex) for number, (bound, port) in enumerate(reserved)
    ]
    cluster.write()
    files = files_to_send(cluster)
    results_of([actor.make_first_master.remote(files) for actor in actors])
    for daemon in cluster.file.masters:  # From here on, these directories are never recreated.
        daemon.founded = True
    cluster.write()


def _place_workers(cluster: ClusterDir, workers: int, *, needed: int) -> int:
    """Start the workers and return how many Ray has placed. Raises Unavailable if that is less than `needed`."""
    actors = [daemon_actor(cluster, "worker", n) for n in range(workers)]
    files = files_to_send(cluster)
    waiting = _not_started([actor.start.remote(files) for actor in actors], cluster)
    if workers - len(waiting) < needed:
        raise Unavailable(
            f"Ray has no capacity for {len(waiting)} of {workers} workers with {cluster.file.slots} CPUs each after "
            f"{_start_s(cluster):g} s: use fewer or smaller workers (--workers, --slots) or add nodes, then retry"
        )
    return workers - len(waiting)


def _not_started(calls: list["ObjectRef[Any]"], cluster: ClusterDir) -> list[int]:
    """Return the numbers of the actors still not placed after `cluster.start_timeout_ms`.

    Raises Unavailable if an actor fails.
    """
    ready = finished_calls(calls, timeout_s=_start_s(cluster))
    results_of(ready)
    return [number for number, call in enumerate(calls) if call not in ready]


def _start_s(cluster: ClusterDir) -> float:
    return cluster.settings().cluster.start_timeout_ms / 1000


def _statuses(cluster: ClusterDir) -> dict[str, DaemonStatus | None]:
    return daemon_statuses(actors_of(cluster), timeout_s=cluster.settings().limits.call_timeout_ms / 1000)


def _update_masters(cluster: ClusterDir, statuses: dict[str, DaemonStatus | None]) -> None:
    """Record the UUIDs and addresses of replaced masters in cluster.json."""
    changed = False
    for daemon in cluster.file.masters:
        status = statuses.get(actor_name(cluster.cluster_id, "master", daemon.id))
        if status is None or not status.member:
            continue
        if (daemon.member, daemon.address) != (status.member, status.address):
            daemon.member = status.member
            daemon.address = status.address
            changed = True
    if changed:
        cluster.write()


def _stop_actors(cluster: ClusterDir, *, remove: bool) -> list[str]:
    """Stop the autoscaler first, since it would restart workers, then the workers, then the masters."""
    ray = import_ray()
    from ray.util import get_placement_group, remove_placement_group

    actors = actors_of(cluster)
    for kind in (AUTOSCALER, "-worker-", "-master-"):
        calls = [actor.stop.remote() for name, actor in actors.items() if kind in name]
        finished_calls(calls, timeout_s=_STOP_S)
    if remove:
        finished_calls([actor.remove.remote() for actor in actors.values()], timeout_s=_STOP_S)
    for actor in actors.values():
        ray.kill(actor, no_restart=True)
    release_actors(cluster)
    with contextlib.suppress(ValueError):
        remove_placement_group(get_placement_group(group_name(cluster)))
    return [f"{name} stopped" for name in actors]
