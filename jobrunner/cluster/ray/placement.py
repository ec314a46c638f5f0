"""The settings for Ray, and the creation and lookup of a cluster's actors."""

import contextlib
import json
import shutil
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import ClusterDir, RayClusterRef
from jobrunner.cluster.ray.daemon import check_daemon_directory, node_directory, with_certificates_in
from jobrunner.cluster.ray.head import UV_HOOK_VARIABLE, import_ray, last_error
from jobrunner.cluster.ray.nodes import RayBundle, Resources, combined
from jobrunner.protocol.rpc.tls import certificates_of
from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.extras import NOT_ON_PYPI, is_jobrunner
from jobrunner.support.settings.structs import RaySection, Settings

# Ray creates the methods of a handle at run time.
Actor = Any

ActorCall = Any  # An ObjectRef.
_Key = TypeVar("_Key")
_CALL_TIMEOUT_S = 120.0

# This directory gets overwritten, so it has a name that users are unlikely to pick.
TLS_DIRECTORY = "generated-tls"


def ray_ref(cluster: ClusterDir) -> RayClusterRef:
    """Return the Ray cluster that runs the daemons. Raises SpecError if the cluster runs without Ray."""
    if cluster.file.ray is None:
        raise SpecError(f"{cluster.path} has a cluster without Ray: omit --ray, or choose another directory")
    return cluster.file.ray


def check_section(section: RaySection) -> None:
    """Validate the [ray] settings. Raises SpecError naming the invalid key."""
    for key in ("runtime_env", "worker_resources", "worker_labels"):
        json_setting(section, key)
    try:
        node_directory(section.directory, "node")
    except KeyError, ValueError, IndexError:
        raise SpecError(f"ray.directory may contain only {{node}} and {{uid}}, but is {section.directory!r}") from None
    if not node_directory(section.directory, "node").is_absolute():
        raise SpecError(f"ray.directory must be an absolute path, not {section.directory!r}")

    # Each node checks its own directory too.
    with contextlib.suppress(OSError):
        check_daemon_directory(node_directory(section.directory, "node") / "daemon")
    _check_packages(json_setting(section, "runtime_env"))


def _check_packages(value: object) -> None:
    """Raise SpecError if a runtime environment, or a part of it, would install jobrunner by name."""
    if isinstance(value, str) and is_jobrunner(value):
        raise SpecError(f"ray.runtime_env must give the path of a wheel, not {value!r}; {NOT_ON_PYPI}")
    if isinstance(value, list):
        for element in value:
            _check_packages(element)
    if isinstance(value, dict):
        for key in ("pip", "uv", "conda", "packages", "dependencies"):
            _check_packages(value.get(key))


def json_setting(section: RaySection, key: str) -> dict[str, Any]:
    text: str = getattr(section, key)
    if not text:
        return {}
    try:
        value = json.loads(text)
    except ValueError as error:
        raise SpecError(f"ray.{key} must be a JSON object, not {text!r} ({error})") from None
    if not isinstance(value, dict):
        raise SpecError(f"ray.{key} must be a JSON object, not {text!r}")
    if key == "worker_resources" and not all(isinstance(number, int | float) for number in value.values()):
        raise SpecError(f'ray.{key} must have the form {{"resource": number}}, not {text!r}')
    if key == "worker_labels" and not all(isinstance(label, str) for label in value.values()):
        raise SpecError(f'ray.{key} must have the form {{"label": "text"}}, not {text!r}')
    return value


def with_limits(settings: Settings, *, workers: int | None, slots: int | None) -> Settings:
    """Apply the options `workers` and `slots` to the settings. On Ray, they are maximums rather than fixed counts."""
    ray = msgspec.structs.replace(settings.ray, workers_max=settings.ray.workers_max or workers or 0)
    worker = msgspec.structs.replace(settings.worker, slots=slots or settings.worker.slots)
    return msgspec.structs.replace(settings, ray=ray, worker=worker)


def with_resolved_bind(settings: Settings, *, is_own_ray: bool) -> Settings:
    """Resolve "auto" in `ray.bind`: loopback only if jobrunner started Ray, since another Ray may gain remote nodes."""
    if settings.ray.bind != "auto":
        return settings
    section = msgspec.structs.replace(settings.ray, bind="loopback" if is_own_ray else "node")
    return msgspec.structs.replace(settings, ray=section)


def with_tls(settings: Settings, directory: Path) -> Settings:
    """Create certificates in a new cluster's directory, if it listens on its nodes' addresses and has none."""
    if settings.ray.bind == "loopback" or certificates_of(settings.cluster) is not None:
        return settings

    # An earlier `cluster up` may have been killed.
    shutil.rmtree(directory / TLS_DIRECTORY, ignore_errors=True)
    make_certificates(directory / TLS_DIRECTORY)
    return with_certificates_in(settings, directory / TLS_DIRECTORY)


# --- actors ----------------------------------------------------------------------------------------------------------


def create_actor(
    cluster: ClusterDir, actor_class: type, *arguments: object, name: str = "", node: str = "", **options: object
) -> Actor:
    """Create an actor on `node`, or on any node by default. It reserves only the resources that `options` request.

    In a long-running cluster, the actor outlives its creator and has a name that ends with "ROLE-NUMBER".
    """
    # With "DEFAULT", the actor stays out of a placement group in which the driver may run.
    defaults = {"num_cpus": 0, "scheduling_strategy": on_node(node) if node else "DEFAULT"}
    if cluster.file.ray is not None:
        defaults |= {"name": _prefix(cluster) + name, "namespace": cluster.file.ray.namespace, "lifetime": "detached"}
    defaults["runtime_env"] = json_setting(cluster.settings().ray, "runtime_env") or None
    return _remote_class(actor_class).options(**defaults | options).remote(*arguments)


@cache
def _remote_class(actor_class: type) -> Any:
    return import_ray().remote(actor_class)


def on_node(node: str, *, soft: bool = False) -> object:
    """Return the scheduling strategy for a node. With `soft`, Ray uses another node if that node is gone."""
    return import_ray().util.scheduling_strategies.NodeAffinitySchedulingStrategy(node, soft=soft)


class CallerGroup(msgspec.Struct, frozen=True):
    """The placement group of the task or actor that runs a job, such as a Tune trial."""

    id: str
    bundles: Sequence[Resources]
    captures_children: bool
    caller_resources: Resources  # What the caller itself holds, in one of the bundles.

    @classmethod
    def current(cls) -> "CallerGroup | None":
        ray = import_ray()
        group = ray.util.get_current_placement_group()
        if group is None:
            return None

        context = ray.get_runtime_context()
        return cls(
            group.id.hex(),
            group.bundle_specs,
            captures_children=context.should_capture_child_tasks_in_placement_group,
            caller_resources=context.get_assigned_resources(),
        )

    def fits_beside_caller(self, resources: Resources) -> bool:
        """Return whether a bundle can hold these resources while the caller holds its own.

        Ray's free resources do not tell, because they include the CPUs of a task whenever it blocks in `ray.get`.
        """
        slot = RayBundle(resources)
        caller = RayBundle(self.caller_resources)
        both = RayBundle(combined(resources, self.caller_resources))

        # Ray does not say which bundle the caller is in.
        for_caller = [index for index, bundle in enumerate(self.bundles) if caller.count_in(bundle)]
        for_slot = [index for index, bundle in enumerate(self.bundles) if slot.count_in(bundle)]
        fit_apart = any(one != other for one in for_caller for other in for_slot)
        return fit_apart or any(map(both.count_in, self.bundles))

    def reservable(self, resources: Resources) -> dict[str, float]:
        """Return what a slot reserves in this group. Most groups have no memory, which then is only a limit."""
        has_memory = any("memory" in bundle for bundle in self.bundles)
        return {name: amount for name, amount in resources.items() if has_memory or name != "memory"}

    def strategy(self) -> object:
        from ray.util.placement_group import PlacementGroup

        ray = import_ray()
        group = PlacementGroup(ray.PlacementGroupID.from_hex(self.id), [dict(bundle) for bundle in self.bundles])
        return ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy(group)


def _prefix(cluster: ClusterDir) -> str:
    return f"jobrunner-{cluster.cluster_id[:12]}-"


def actors_of(cluster: ClusterDir, role: str) -> dict[str, Actor]:
    """Return a long-running cluster's actors by name. `role` is "scaler", "slot", "worker" or "master"."""
    ray = import_ray()
    namespace = ray_ref(cluster).namespace
    actors = {}
    for name in sorted(entry["name"] for entry in ray.util.list_named_actors(all_namespaces=True)):
        if name.startswith(_prefix(cluster)) and f"-{role}-" in name:
            # The actor has exited in the meantime.
            with contextlib.suppress(ValueError):
                actors[name] = ray.get_actor(name, namespace=namespace)
    return actors


def call_actors(actors: Mapping[_Key, Actor], method: str, *arguments: object, timeout_s: float) -> dict[_Key, Any]:
    """Call a method of all actors, and return the results of those that respond in time."""
    ray = import_ray()
    calls = {getattr(actor, method).remote(*arguments): key for key, actor in actors.items()}
    finished, _ = ray.wait(list(calls), num_returns=max(1, len(calls)), timeout=timeout_s)
    results = {}
    for call in finished:
        with contextlib.suppress(ray.exceptions.RayError):
            results[calls[call]] = ray.get(call)
    return results


def results_of(calls: list[ActorCall], timeout_s: float | None = _CALL_TIMEOUT_S) -> list[Any]:
    """Return the results of calls. Raises their SpecError, or ClusterUnavailable if an actor does not respond."""
    ray = import_ray()
    try:
        return list(ray.get(calls, timeout=timeout_s))
    except (ray.exceptions.RayError, TimeoutError) as error:
        cause = getattr(error, "cause", None)
        if isinstance(cause, SpecError):
            raise SpecError(str(cause)) from None
        raise ClusterUnavailable(f"an actor on Ray is not responding: {describe_error(error)}") from None


def describe_error(error: Exception) -> str:
    """Return the cause of an actor's failure in one line."""
    text = last_error(str(error))
    ray = import_ray()
    if ray.is_initialized() and "uv run" in ray.get_runtime_context().runtime_env.get("py_executable", ""):
        text += (
            " (under `uv run`, Ray installs a copy of the working directory, which lacks path dependencies such as"
            f" ../library; set {UV_HOOK_VARIABLE}=0 to use the nodes' own Python)"
        )
    return text
