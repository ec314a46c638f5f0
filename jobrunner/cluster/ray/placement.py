"""Placement of daemons on Ray nodes: actor creation and the masters' placement group.

Actor handles have the type Any, because Ray creates their methods at run time.
"""

import contextlib
import json
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from jobrunner.cluster.directory import ClusterDir, RayClusterRef
from jobrunner.cluster.ray.daemon import DaemonActor, DaemonSpec, actor_name, check_home, home_of
from jobrunner.cluster.ray.head import UV_HOOK_VARIABLE, draining_nodes, first_line, import_ray
from jobrunner.consensus.storage.store import MEMBER_FILE
from jobrunner.support.errors import SpecError, Unavailable
from jobrunner.support.extras import NOT_ON_PYPI, is_jobrunner
from jobrunner.support.settings.structs import RaySection

if TYPE_CHECKING:
    from ray import ObjectRef
    from ray.util.placement_group import PlacementGroup

_CALL_TIMEOUT_S = 60.0  # Timeout for calls to a placed actor.
MASTER_MILLI_CPUS = 100  # Reserved for each master.
_MASTER_CPUS = MASTER_MILLI_CPUS / 1000
_CHECK_S = 1.0  # Interval for checking for lost nodes while a placement group is pending.
_DROP_S = 20.0  # Time for the actors of a removed placement group to exit.
_POLL_S = 0.05
NODE_LABEL = "ray.io/node-id"
_handles: dict[str, list[Any]] = {}  # By cluster id.


def ray_ref(cluster: ClusterDir) -> RayClusterRef:
    """Return the Ray cluster that runs the daemons. Raises SpecError if the cluster runs without Ray."""
    if cluster.file.ray is None:
        raise SpecError(f"{cluster.path} has a cluster without Ray: omit --ray, or choose another directory")
    return cluster.file.ray


def check_section(section: RaySection) -> None:
    """Validate the [ray] settings. Raises SpecError naming the invalid key."""
    for key in ("runtime_env", "worker_resources", "worker_labels"):
        _json_of(section, key)
    try:
        home_of(section.directory, "node", "id")
    except (KeyError, ValueError, IndexError):
        raise SpecError(
            f"ray.directory: found {section.directory!r}, allowed: a path, which may contain {{node}} and {{uid}}"
        ) from None
    if not home_of(section.directory, "node", "id").is_absolute():
        raise SpecError(f"ray.directory: found {section.directory!r}, allowed: an absolute path")
    with contextlib.suppress(OSError):  # Each node checks its own directory too.
        check_home(home_of(section.directory, "node", "id"))
    _check_packages(_json_of(section, "runtime_env") or {})
    if 0 < section.workers_max < section.workers_min:
        raise SpecError(f"ray.workers_max: found {section.workers_max}, allowed: at least ray.workers_min, or 0")


def _check_packages(value: object) -> None:
    """Raise SpecError if a runtime environment, or a part of it, would install jobrunner by name."""
    if isinstance(value, str) and is_jobrunner(value):
        raise SpecError(f"ray.runtime_env: found {value!r}, allowed: the path of a wheel; {NOT_ON_PYPI}")
    if isinstance(value, list):
        for item in value:
            _check_packages(item)
    if isinstance(value, dict):
        for key in ("pip", "uv", "conda", "packages", "dependencies"):
            _check_packages(value.get(key))


def _json_of(section: RaySection, key: str) -> dict[str, Any] | None:
    text: str = getattr(section, key)
    if not text:
        return None
    try:
        value = json.loads(text)
    except ValueError as error:
        raise SpecError(f"ray.{key}: found {text!r}, allowed: a JSON object ({error})") from None
    if not isinstance(value, dict):
        raise SpecError(f"ray.{key}: found {text!r}, allowed: a JSON object")
    if key == "worker_resources" and not all(isinstance(number, int | float) for number in value.values()):
        raise SpecError(f'ray.{key}: found {text!r}, allowed: {{"resource": number}}')
    if key == "worker_labels" and not all(isinstance(label, str) for label in value.values()):
        raise SpecError(f'ray.{key}: found {text!r}, allowed: {{"label": "text"}}')
    return value


# --- actors ----------------------------------------------------------------------------------------------------------


def _worker_cpus(cluster: ClusterDir) -> float:
    milli_cpus = ray_ref(cluster).worker_milli_cpus
    if milli_cpus:
        return milli_cpus / 1000
    return cluster.file.slots


def _lifetime(cluster: ClusterDir) -> str | None:
    if ray_ref(cluster).is_detached:
        return "detached"
    return None


def release_actors(cluster: ClusterDir) -> None:
    _handles.pop(cluster.cluster_id, None)


def worker_bundle(cluster: ClusterDir) -> dict[str, float]:
    """Return the resources that one worker reserves."""
    section = cluster.settings().ray
    bundle: dict[str, float] = {"CPU": _worker_cpus(cluster)}
    if section.worker_memory_bytes:
        bundle["memory"] = section.worker_memory_bytes
    return bundle | (_json_of(section, "worker_resources") or {})


def _common_options(cluster: ClusterDir, name: str) -> dict[str, Any]:
    """Return the options common to all of a cluster's actors."""
    return {
        "name": name,
        "namespace": ray_ref(cluster).namespace,
        "lifetime": _lifetime(cluster),
        "get_if_exists": True,
        "max_restarts": -1,
        "max_concurrency": 8,
        "runtime_env": _json_of(cluster.settings().ray, "runtime_env"),
    }


def _options(cluster: ClusterDir, role: str) -> dict[str, Any]:
    section = cluster.settings().ray
    if role == "scaler":
        return {"num_cpus": 0}
    if role == "master":
        return {"num_cpus": _MASTER_CPUS}
    resources = _json_of(section, "worker_resources") or {}
    options: dict[str, Any] = {
        "num_cpus": _worker_cpus(cluster),
        "memory": section.worker_memory_bytes or None,
        "resources": {name: count for name, count in resources.items() if name != "GPU"} or None,
        "num_gpus": resources.get("GPU"),
        "scheduling_strategy": "SPREAD",
    }
    labels = _json_of(section, "worker_labels")
    if labels:
        options |= {"label_selector": labels, "scheduling_strategy": "DEFAULT"}
    return options


def daemon_actor(cluster: ClusterDir, role: str, number: int, actor_class: type = DaemonActor, **more: object) -> Any:
    """Return a daemon's actor, creating it if necessary. Raises SpecError if Ray rejects the options."""
    ray = import_ray()
    names = [actor_name(cluster.cluster_id, "master", n) for n in range(cluster.settings().cluster.masters)]
    spec = DaemonSpec(
        cluster_id=cluster.cluster_id,
        role=role,
        number=number,
        root=cluster.settings().ray.directory,
        siblings=names,
        namespace=ray_ref(cluster).namespace,
    )
    options = _common_options(cluster, spec.name_of()) | _options(cluster, role) | more
    try:
        made = ray.remote(actor_class).options(**options)
    except (TypeError, ValueError) as error:
        raise SpecError(f"[ray]: this version of Ray rejects these settings: {first_line(error)}") from None
    actor = made.remote(msgspec.msgpack.encode(spec))
    if not ray_ref(cluster).is_detached:  # Ray ends such an actor with its handle, so keep that until `release_actors`.
        _handles.setdefault(cluster.cluster_id, []).append(actor)
    return actor


def actors_of(cluster: ClusterDir) -> dict[str, Any]:
    """Return all actors of this cluster by name: the autoscaler, then workers, then masters."""
    ray = import_ray()
    prefix = actor_name(cluster.cluster_id, "", 0).removesuffix("-0")
    namespace = ray_ref(cluster).namespace
    listed = ray.util.list_named_actors(all_namespaces=True)
    names = [one["name"] for one in listed if one["namespace"] == namespace and one["name"].startswith(prefix)]
    names.sort(key=lambda name: ("-master-" in name, "-worker-" in name, name))
    actors = {}
    for name in names:
        with contextlib.suppress(ValueError):  # The actor has exited in the meantime.
            actors[name] = ray.get_actor(name, namespace=namespace)
    return actors


def finished_calls(calls: list["ObjectRef[Any]"], *, timeout_s: float) -> list["ObjectRef[Any]"]:
    """Wait for all actor calls, and return those that finish in time."""
    if not calls:
        return []
    ready, _ = import_ray().wait(calls, num_returns=len(calls), timeout=timeout_s)
    return list(ready)


def results_of(calls: list["ObjectRef[Any]"]) -> list[Any]:
    """Return the results of actor calls. Raises Unavailable if an actor is not placed or does not respond."""
    ray = import_ray()
    try:
        results: list[Any] = ray.get(calls, timeout=_CALL_TIMEOUT_S)
    except (ray.exceptions.RayError, TimeoutError) as error:
        cause = getattr(error, "cause", None)
        if isinstance(cause, SpecError):
            raise SpecError(str(cause)) from None
        text = f"a daemon's actor is not responding: {first_line(error)}"
        if ray.is_initialized() and "uv run" in ray.get_runtime_context().runtime_env.get("py_executable", ""):
            text += (
                " (under `uv run`, Ray installs a copy of the working directory, which lacks path dependencies such as"
                f" ../library; set {UV_HOOK_VARIABLE}=0 to use the nodes' own Python)"
            )
        raise Unavailable(text) from None
    return results


# --- the masters' placement group ------------------------------------------------------------------------------------


def group_name(cluster: ClusterDir) -> str:
    return f"jobrunner-{cluster.cluster_id[:12]}-masters"


def masters_group(cluster: ClusterDir) -> tuple["PlacementGroup", list[str]]:
    """Return the masters' placement group, creating it if necessary, and any warnings.

    Each master is assigned a bundle on the node that stores its directory, and the assignment is recorded in
    `RayClusterRef.bundles`. Raises Unavailable.
    """
    ref = ray_ref(cluster)
    count = cluster.settings().cluster.masters
    warnings = []
    group = _usable_group(cluster, count)
    if group is None:
        group = _new_group(cluster, count, selectors=[])
        homes = directories(cluster)
        ref.bundles = assign_bundles(_nodes_of(group, count), homes, count)
        quorum = cluster.file.quorums(count).election
        if homes and _on_own_nodes(_nodes_of(group, count), homes, ref.bundles) < quorum:
            group = _bound_group(cluster, group, homes, count)
            warnings.append(
                "masters are bound to the nodes that have their directories: if one is permanently lost, "
                "`cluster down` and `cluster up --ray` place a new master elsewhere"
            )
        cluster.write()
    nodes = _nodes_for_masters()
    if nodes < count:
        warnings.append(
            f"{nodes} nodes for {count} masters: the loss of one node may stop the cluster until it is back"
        )
    elif len(set(_nodes_of(group, count))) < count:
        warnings.append(
            "some masters share a node since there were too few nodes when they were placed: "
            "`cluster down` and `cluster up --ray` spread them"
        )
    return group, warnings


def is_founded(cluster: ClusterDir) -> bool:
    """Return True if the first `cluster up` has created every master's directory."""
    masters = cluster.file.masters
    return bool(masters) and all(daemon.founded for daemon in masters)


def _usable_group(cluster: ClusterDir, count: int) -> "PlacementGroup | None":
    """Return the masters' existing placement group, if there is one in which they can start."""
    from ray.util import get_placement_group

    try:
        group: PlacementGroup = get_placement_group(group_name(cluster))
    except ValueError:
        return None
    if not is_founded(cluster) and "" in _nodes_of(group, count):  # A node was lost during the first start.
        _drop_group(cluster, group)
        return None
    return group


def assign_bundles(nodes: Sequence[str], homes: Mapping[str, set[int]], count: int) -> list[int]:
    """Return each master's bundle, preferring the node that stores its directory.

    `nodes` gives each bundle's node. `homes` maps each node to the masters whose directories it stores.
    """
    free = list(range(count))
    chosen: dict[int, int] = {}
    for number in range(count):
        for bundle in free:
            if number in homes.get(nodes[bundle], set()):
                chosen[number] = bundle
                free.remove(bundle)
                break
    for number in range(count):
        if number not in chosen:
            chosen[number] = free.pop(0)
    return [chosen[number] for number in range(count)]


def _on_own_nodes(nodes: Sequence[str], homes: Mapping[str, set[int]], bundles: Sequence[int]) -> int:
    """Count the masters that are on the nodes that store their directories."""
    return sum(number in homes.get(nodes[bundle], set()) for number, bundle in enumerate(bundles))


def _bound_group(
    cluster: ClusterDir, group: "PlacementGroup", homes: Mapping[str, set[int]], count: int
) -> "PlacementGroup":
    """Replace the group with one pinned to the nodes that store the masters' directories."""
    _drop_group(cluster, group)
    at: dict[int, str] = {}
    for number in range(count):
        having = [node for node, numbers in homes.items() if number in numbers]
        unused = [node for node in having if node not in at.values()]
        if unused:
            at[number] = unused[0]
        elif having:
            at[number] = having[0]
    quorum = cluster.file.quorums(count).election
    if len(at) < quorum:
        lost = ", ".join(str(number) for number in range(count) if number not in at)
        raise Unavailable(
            f"no node of this Ray has the directory of master {lost} in {cluster.settings().ray.directory}: bring the "
            f"nodes back that had them; the cluster cannot continue without {quorum} of its {count} masters"
        )
    ray_ref(cluster).bundles = list(range(count))
    selectors: list[dict[str, str]] = [{} for _ in range(count)]
    for number, node in at.items():
        selectors[number][NODE_LABEL] = node
    return _new_group(cluster, count, selectors)


def _nodes_for_masters() -> int:
    """Count the nodes that are large enough for a master, which excludes a head without CPUs."""
    return sum(node["Resources"].get("CPU", 0) >= _MASTER_CPUS for node in alive_nodes())


def _new_group(cluster: ClusterDir, count: int, selectors: list[dict[str, str]]) -> "PlacementGroup":
    from ray.util import placement_group

    bundle = {"CPU": _MASTER_CPUS}
    more: dict[str, Any] = {"lifetime": _lifetime(cluster)}
    if selectors:
        more["bundle_label_selector"] = selectors
    timeout_s = cluster.settings().cluster.start_timeout_ms / 1000
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        strict = _nodes_for_masters() >= count and not selectors
        strategy = "STRICT_SPREAD" if strict else "SPREAD"
        group: PlacementGroup = placement_group([bundle] * count, strategy, name=group_name(cluster), **more)
        while (left_s := deadline - time.monotonic()) > 0:
            if strict and _nodes_for_masters() < count:
                break
            if group.wait(min(left_s, _CHECK_S)):
                return group
        _drop_group(cluster, group)  # Timed out, or too few nodes remain for a strict spread.
    raise Unavailable(f"Ray has no capacity for {count} masters after {timeout_s:g} s")


def _drop_group(cluster: ClusterDir, group: "PlacementGroup") -> None:
    """Remove the group and wait for its actors to exit, because new actors reuse their names."""
    from ray.util import remove_placement_group

    remove_placement_group(group)
    deadline = time.monotonic() + _DROP_S
    while any("-master-" in name for name in actors_of(cluster)) and time.monotonic() < deadline:
        time.sleep(_POLL_S)


def _nodes_of(group: "PlacementGroup", count: int) -> list[str]:
    """Return each bundle's node, or "" if it is not placed."""
    from ray.util import placement_group_table

    nodes = placement_group_table(group)["bundles_to_node_id"]
    return [nodes.get(bundle) or "" for bundle in range(count)]


def alive_nodes() -> list[dict[str, Any]]:
    """Return the nodes that accept new actors."""
    draining = draining_nodes()
    return [node for node in import_ray().nodes() if node["Alive"] and node["NodeID"] not in draining]


def directories(cluster: ClusterDir) -> dict[str, set[int]]:
    """Return the ids of the masters whose directories each node stores. Empty for a new cluster."""
    if not any(daemon.founded for daemon in cluster.file.masters):
        return {}
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    ray = import_ray()
    check = ray.remote(num_cpus=0)(_local_masters)
    root = cluster.settings().ray.directory
    calls = []
    for node in alive_nodes():
        on_node = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
        calls.append(check.options(scheduling_strategy=on_node).remote(root, cluster.cluster_id))
    members = {daemon.id: daemon.member for daemon in cluster.file.masters}
    homes = {}
    for node_id, stored in results_of(calls):
        homes[node_id] = {number for number, member in stored if members.get(number) == member}
    return homes


def _local_masters(root: str, cluster_id: str) -> tuple[str, list[tuple[int, str]]]:
    """Return this node's id and the (id, UUID) of each master with a directory here. Runs as a Ray task."""
    node = import_ray().get_runtime_context().get_node_id()
    masters = []
    for path in home_of(root, node, cluster_id).glob(f"master-*/{MEMBER_FILE}"):
        with contextlib.suppress(OSError, ValueError):
            number = int(path.parent.name.removeprefix("master-"))
            masters.append((number, str(json.loads(path.read_bytes())["member"])))
    return node, masters
