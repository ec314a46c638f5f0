"""`cluster up --ray`, `cluster down` and `cluster status` for clusters on Ray.

Rerunning `up` starts whatever is missing. Because masters may have been replaced on other nodes, each command first
queries the actors for the masters' addresses and updates cluster.json in the directory given to the command.
"""

import contextlib
import secrets
from pathlib import Path

import msgspec

from jobrunner.cluster.directory import (
    CLUSTER_FILE,
    SETTINGS_FILE,
    TOKEN_FILE,
    ClusterDir,
    ClusterFile,
    RayClusterRef,
    claim_directory,
    end_browser_sessions,
    locked,
    write_private,
)
from jobrunner.cluster.local import wait_until_ready
from jobrunner.cluster.ray import placement
from jobrunner.cluster.ray.daemon import ClusterFiles, DaemonStatus
from jobrunner.cluster.ray.head import (
    connect,
    draining_nodes,
    find_or_start,
    import_ray,
    ray_connection_scope,
    stop_head,
)
from jobrunner.cluster.ray.masters import record_masters, start_masters
from jobrunner.master.config import check_new_group
from jobrunner.support.error_text import counted
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.settings.cluster_file import NONE_NAMED, NamedSettings, dump_toml
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.portability.process_info import process_start_time

_STOP_TIMEOUT_S = 20.0


class ActorInfo(msgspec.Struct, frozen=True):
    """One of the cluster's actors. `status` is None while it is not placed on a node."""

    name: str
    status: DaemonStatus | None


class RayStatus(msgspec.Struct, frozen=True):
    address: str
    namespace: str
    reachable: bool
    quorum_survives_node_loss: bool | None = None  # Any single node. None if some masters are not placed.
    actors: list[ActorInfo] = []
    draining: dict[str, float] = {}  # Seconds until each draining node is removed, or inf.


def ray_up(
    directory: Path, address: str, settings: Settings, named: NamedSettings = NONE_NAMED
) -> tuple[ClusterDir, list[str]]:
    """Start a cluster on Ray, or its missing parts. Once it accepts jobs, return it with any warnings.

    `address` is the host:port of a Ray cluster. If empty, use a local one or start one, which `ray_down` stops. An
    existing cluster keeps its settings. Raises SpecError or ClusterUnavailable.
    """
    directory = directory.absolute()
    placement.check_section(settings.ray)

    with locked(directory), ray_connection_scope():
        if (directory / CLUSTER_FILE).exists():
            cluster = ClusterDir.read(directory)
            cluster.check_rules(settings)
            _reconnect(cluster, address)
            _refresh_statuses(cluster)
        else:
            check_new_group(settings.cluster, settings.cluster.masters)
            claim_directory(directory, settings, own_files=(placement.TLS_DIRECTORY, "ray.log"))
            address, head_pid = find_or_start(directory, address, settings)
            ref = RayClusterRef(address, settings.ray.namespace)
            _record_head(ref, address, head_pid)
            cluster = _new_cluster(directory, ref, settings, named)

        start_masters(cluster)
        for problem in wait_until_ready(cluster):
            raise problem
        # The actor that adds and removes workers as demand changes.
        _start_scaler(cluster)

        warnings = []
        current = cluster.settings()
        if (current.ray.workers_max, current.worker.slots) != (settings.ray.workers_max, settings.worker.slots):
            warnings.append(f"the cluster keeps its limits: edit {directory / SETTINGS_FILE}, and restart it")

        nodes = [status.node for status in _refresh_statuses(cluster).values() if status is not None and status.member]
        if len(set(nodes)) < len(nodes):
            shortage = f"{counted(len(set(nodes)), 'node')} for {len(nodes)} masters"
            warnings.append(f"{shortage}: until Ray has more with free CPUs, the loss of one may stop the cluster")

        return cluster, warnings


def _start_scaler(cluster: ClusterDir) -> None:
    from jobrunner.cluster.ray.scaler import ScalerActor  # Lazy, because it imports Ray.

    here = placement.on_node(import_ray().get_runtime_context().get_node_id(), soft=True)
    arguments = ClusterFiles.read(cluster), str(cluster.path)
    scaler = placement.create_actor(
        cluster, ScalerActor, *arguments, name="scaler-0", scheduling_strategy=here, get_if_exists=True, max_restarts=-1
    )
    try:
        placement.results_of([scaler.check.remote()])
    except JobrunnerError:
        # The next `cluster up` must not reuse the failed scaler.
        import_ray().kill(scaler)
        raise


def ray_down(directory: Path) -> list[str]:
    """Stop all daemons, and Ray if it was started for this cluster. Return a line for each.

    The masters' directories stay on their nodes. Raises SpecError or ClusterUnavailable.
    """
    directory = directory.absolute()
    cluster = ClusterDir.read(directory)
    ref = placement.ray_ref(cluster)
    with locked(directory), ray_connection_scope():
        lines = []
        if connect(ref.address, cluster.settings(), required=not ref.head_pid):
            lines = _stop_actors(cluster)
    with locked(directory):
        end_browser_sessions(directory)
        if ref.head_pid and stop_head(ref.head_pid, ref.head_started):
            lines.append(f"Ray (pid {ref.head_pid}) stopped")
    return lines


def ray_status(cluster: ClusterDir) -> RayStatus:
    """Return the state of the cluster's actors and nodes, and update the masters' addresses in cluster.json.

    This works without a running master.
    """
    ref = placement.ray_ref(cluster)
    with ray_connection_scope():
        if not connect(ref.address, cluster.settings(), required=False):
            return RayStatus(ref.address, ref.namespace, reachable=False)
        statuses = _refresh_statuses(cluster)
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
    ref = placement.ray_ref(cluster)
    settings = cluster.settings()
    if address and address != ref.address:
        # The same nodes have a new head.
        _record_head(ref, address, pid=0)
    if ref.head_pid and not connect(ref.address, settings, required=False):
        address, head_pid = find_or_start(cluster.path, "", settings)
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
        ref.head_started = process_start_time(pid)


def _new_cluster(directory: Path, ref: RayClusterRef, settings: Settings, named: NamedSettings) -> ClusterDir:
    """Create the operator's cluster directory, with no masters yet."""
    settings = placement.with_tls(placement.with_resolved_bind(settings, is_own_ray=bool(ref.head_pid)), directory)
    file = ClusterFile.new(settings, [], slots=0)
    file.ray = ref
    cluster = ClusterDir(directory, file, secrets.token_hex(32))
    write_private(directory / TOKEN_FILE, cluster.token.encode() + b"\n")
    write_private(directory / SETTINGS_FILE, dump_toml(settings, named).encode())
    cluster.write()
    return cluster


def _refresh_statuses(cluster: ClusterDir) -> dict[str, DaemonStatus | None]:
    """Return the daemons' statuses by actor, or None without a response, and record new masters in cluster.json."""
    actors = placement.actors_of(cluster, "worker") | placement.actors_of(cluster, "master")
    statuses = placement.call_actors(actors, "status", timeout_s=cluster.settings().limits.call_timeout_ms / 1000)
    if cluster.file.masters:
        record_masters(cluster, statuses)
        # The directory may be read-only for this user.
        with contextlib.suppress(OSError):
            cluster.write()
    return {name: statuses.get(name) for name in actors}


def _stop_actors(cluster: ClusterDir) -> list[str]:
    """Stop all actors, and return a line for each. Stop the scaler first, since it would replace the others."""
    stopped = list(placement.actors_of(cluster, "worker"))
    for role in ("scaler", "worker", "slot", "master"):
        actors = placement.actors_of(cluster, role)
        if role == "master":
            _refresh_statuses(cluster)
        if role in ("scaler", "master"):
            placement.call_actors(actors, "stop", timeout_s=_STOP_TIMEOUT_S)
            stopped += actors
        for actor in actors.values():
            import_ray().kill(actor)
    return [f"{name} stopped" for name in stopped]
