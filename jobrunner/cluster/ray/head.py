"""Connecting to a running Ray cluster, or starting and stopping a Ray head node."""

import importlib
import logging
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import chdir, contextmanager, nullcontext, redirect_stdout
from functools import reduce
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from jobrunner.cluster.directory import free_ports
from jobrunner.cluster.ray.nodes import (
    OWNER_LABEL,
    LabelConstraint,
    PendingRequest,
    RayBundle,
    RayNode,
    RayView,
    combined,
)
from jobrunner.protocol.host import is_loopback
from jobrunner.protocol.rpc.token_guard import UntrustedPeer, check_local_user
from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.extras import install_command
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.ownership import other_writers
from jobrunner.support.system.portability.machine_info import cpu_count
from jobrunner.support.system.portability.process_info import process_alive, process_start_time

# Their classes are created at run time.
ProtobufMessage = Any

UV_HOOK_VARIABLE = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"

# Shortest startup timeout for a new Ray head, allowing for a busy machine.
_START_TIMEOUT_S_MIN = 120.0

_STOP_GRACE_S = 20.0
_POLL_S = 0.05
_STATUS_TIMEOUT_S = 10
_PENDING_REQUESTS_MAX = 64  # Distinct pending requests that are considered.
_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5)  # With an empty SETTINGS frame.
_SETTINGS_FRAME = 4
_started_node_ids: set[str] = set()  # The node ids of the Ray instances that `connect_for_job` has started.


def import_ray() -> Any:
    """Import and return `ray`. Raises SpecError if it is not installed."""
    try:
        import ray
    except ImportError:
        raise SpecError(f"Ray is not installed: {install_command('ray')}") from None
    return ray


def connect(address: str, settings: Settings, *, required: bool = True) -> bool:
    """Connect this process to Ray at `address`.

    If Ray is unreachable, raise ClusterUnavailable, or return False if `required` is false.
    """
    ray = import_ray()
    if ray.is_initialized():
        return True

    # Ray's client would retry for minutes.
    if not is_reachable(address, settings):
        if not required:
            return False
        raise ClusterUnavailable(
            f"cannot reach a Ray cluster at {address}: is its head up, and is this the port of its GCS?"
        )
    try:
        _init(address, settings)
    except (ConnectionError, RuntimeError, ValueError) as error:
        if not required:
            return False
        reason = first_line(error)
        # The other lines have the versions.
        if reason.startswith("Version mismatch"):
            reason = " ".join(str(error).split())
        raise ClusterUnavailable(f"cannot reach a Ray cluster at {address}: {reason}") from None
    return True


def _init(address: str, settings: Settings, **options: object) -> None:
    """Call ray.init(), but keep this process's SIGTERM handler."""
    handler = signal.getsignal(signal.SIGTERM)
    # Ray puts the working directory on the module search path of every actor.
    # Other users could plant code there.
    safe_directory = chdir("/") if other_writers(os.curdir) else nullcontext()
    try:
        with redirect_stdout(sys.stderr), safe_directory:
            import_ray().init(
                address, namespace=settings.ray.namespace, logging_level=logging.ERROR, log_to_driver=False, **options
            )
    finally:
        if handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, handler)


@contextmanager
def ray_connection_scope() -> Iterator[None]:
    """Keep Ray's output off stdout, and disconnect on exit unless the process was already connected."""
    ray = import_ray()
    was_connected = ray.is_initialized()
    with redirect_stdout(sys.stderr):
        try:
            yield
        finally:
            if not was_connected:
                ray.shutdown()


def _cpus_of_new_ray(settings: Settings) -> int:
    return max(cpu_count(), (settings.ray.workers_max or 1) * (settings.worker.slots or 1))


def _join(address: str, settings: Settings) -> str:
    """Connect to Ray at `address`, or else the local one. Return its address, or "" if no local Ray is running.

    Raises ClusterUnavailable if Ray rejects this process. The failed connection leaves state behind, so do not retry.
    """
    if not address:
        address = _local_address()
        if not address or not is_reachable(address, settings):
            return ""
    connect(address, settings)
    return address


def connect_for_job(address: str, settings: Settings) -> bool:
    """Connect to Ray at `address`. By default, reuse this process's connection, or join or start a local instance.

    Return True if this or an earlier call started the Ray instance. Raises SpecError or ClusterUnavailable.
    """
    ray = import_ray()
    if not ray.is_initialized():
        if not _join(address, settings):
            try:
                with _without_uv_hook():
                    _init("local", settings, num_cpus=_cpus_of_new_ray(settings), include_dashboard=False)
            except Exception as error:
                # Ray also raises plain Exception.
                raise ClusterUnavailable(f"Ray did not start: {first_line(error)}") from error
            _started_node_ids.add(ray.get_runtime_context().get_node_id())
    elif ray.util.client.ray.is_connected():
        raise SpecError("jobs need a driver on a Ray node, not a Ray Client (ray://); use `ray job submit`")
    return ray.get_runtime_context().get_node_id() in _started_node_ids


def is_connected_elsewhere(address: str) -> bool:
    """Return whether this process may be connected to a different Ray than the one at `address`."""
    ray = import_ray()
    if not address or not ray.is_initialized():
        return False
    if ray.util.client.ray.is_connected():
        return True
    host, _, port = address.rpartition(":")
    own_address: str = ray.get_runtime_context().gcs_address
    own_host, _, own_port = own_address.rpartition(":")
    try:
        hosts = {socket.gethostbyname(name) for name in (host, own_host)}
    except OSError, UnicodeError:
        return host != own_host or port != own_port
    are_on_this_machine = all(is_loopback(ip) or ip == ray.util.get_node_ip_address() for ip in hosts)
    return port != own_port or (len(hosts) > 1 and not are_on_this_machine)


def connection_id() -> str:
    """Return an id that changes with each `ray.init()`, or "" without a connection."""
    ray = import_ray()
    if not ray.is_initialized():
        return ""
    context = ray.get_runtime_context()
    return f"{context.get_node_id()} {context.get_job_id()}"


def find_or_start(directory: Path, address: str, settings: Settings) -> tuple[str, int]:
    """Connect to a running Ray instance or start one. Return its address and the new head's pid, or 0."""
    if running_address := _join(address, settings):
        return running_address, 0
    with _without_uv_hook():
        return _start_head(directory, settings, _cpus_of_new_ray(settings))


def _start_head(directory: Path, settings: Settings, cpus: int) -> tuple[str, int]:
    """Start a local Ray head with `cpus` CPUs. It outlives this command."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    _create_token()

    port = free_ports("127.0.0.1", 1)[0]
    log = directory / "ray.log"
    argv = [sys.executable, "-P", "-m", "ray.scripts.scripts", "start", "--head", "--block"]
    argv += [f"--port={port}", f"--num-cpus={cpus}"]
    argv += ["--include-dashboard=false", "--disable-usage-stats", "--node-ip-address=127.0.0.1"]
    with log.open("ab") as out:
        process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            start_new_session=True,
            cwd=directory,
            env={**os.environ, "RAY_gcs_rpc_server_reconnect_timeout_s": str(settings.ray.reconnect_timeout_s)},
        )

    address = f"127.0.0.1:{port}"
    timeout_s = max(_START_TIMEOUT_S_MIN, settings.cluster.start_timeout_ms / 1000)
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        if process.poll() is not None:
            reason = last_error(log.read_text(errors="replace"))
            raise ClusterUnavailable(f"Ray exited with status {process.returncode}: {reason}; see {log}")
        if connect(address, settings, required=False):
            return address, process.pid
        time.sleep(_POLL_S)

    process.kill()
    raise ClusterUnavailable(f"Ray did not start within {timeout_s:g} s: see {log}")


def last_error(output: str) -> str:
    lines = output.strip().splitlines()
    if not lines:
        return "no output"
    for line in reversed(lines):
        if "Error" in line:
            return line.strip()
    return lines[-1].strip()


def is_reachable(address: str, settings: Settings) -> bool:
    """Return True if the server at `address` speaks gRPC, like Ray's GCS. Raises SpecError for a bad address.

    Ray's client would block indefinitely on a hung GCS or an unrelated server. The Ray of another local user
    counts as unreachable: it would be given the cluster token, and may only have taken the port of a dead one.
    """
    host, _, port = address.rpartition(":")
    is_port = port.isdecimal() and 0 < int(port) < 65_536
    if not host or not is_port or address.startswith("ray://"):
        raise SpecError(f"Ray's address must be the host:port of its GCS, not {address!r}")
    try:
        with socket.create_connection((host, int(port)), settings.probe_timeout_s) as connection:
            if os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true"):
                return True

            # A connection to one of this machine's own addresses comes from that address.
            local, peer = connection.getsockname(), connection.getpeername()
            if is_loopback(peer[0]) or peer[0] == local[0]:
                check_local_user(os.geteuid(), local=local, peer=peer)

            connection.settimeout(settings.limits.call_timeout_ms / 1000)
            connection.sendall(_HTTP2_PREFACE)
            header = connection.recv(9, socket.MSG_WAITALL)
    except UntrustedPeer as error:
        logging.getLogger(__name__).warning("Ray at %s: %s", address, error)
        return False
    except OSError:
        return False

    # An HTTP/2 frame header has 9 bytes; byte 3 is the type.
    return len(header) == 9 and header[3] == _SETTINGS_FRAME


def stop_head(pid: int, started: int) -> bool:
    """Stop the Ray head with this pid and start time. Return False if it was not running."""
    if not process_alive(pid) or (started and process_start_time(pid) != started):
        return False

    # Ray stops its own children first, which takes a while.
    os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + _STOP_GRACE_S
    while process_alive(pid):
        if time.monotonic() > deadline:
            os.kill(pid, signal.SIGKILL)
        time.sleep(_POLL_S)
    return True


def first_line(error: BaseException) -> str:
    if str(error).strip():
        return str(error).strip().splitlines()[0]
    return type(error).__name__


# Ray has no public API for the functions below. Keep every use of `ray._private` in this section.


def _create_token() -> None:
    """Create this user's token in ~/.ray if Ray needs one. Unlike `ray.init()`, `ray start` does not create it."""
    import_ray()
    setup = importlib.import_module("ray._private.authentication.authentication_token_setup")
    try:
        setup.ensure_token_if_auth_enabled(create_token_if_missing=True)
    except (OSError, RuntimeError) as error:
        raise SpecError(f"cannot create a token for Ray: {first_line(error)}; set RAY_AUTH_TOKEN") from None


@contextmanager
def _without_uv_hook() -> Iterator[None]:
    """Let a new local Ray use this interpreter.

    Under `uv run`, Ray would copy the working directory and install the project again there, where relative path
    dependencies are missing. Ray reads UV_HOOK_VARIABLE only on import, so its constant is patched instead.
    """
    constants = vars(importlib.import_module("ray._private.ray_constants"))
    previous = constants.get(UV_HOOK_VARIABLE)
    constants[UV_HOOK_VARIABLE] = False
    try:
        yield
    finally:
        constants[UV_HOOK_VARIABLE] = previous


def _local_address() -> str:
    """Return the address of the local Ray instance, which may have exited, or "" if this user has started none."""
    import_ray()
    utils = importlib.import_module("ray._private.utils")
    from_environment = os.environ.get("RAY_ADDRESS", "")
    # HTTP is for `ray job`.
    if from_environment == "auto" or from_environment.startswith(("http://", "https://")):
        from_environment = ""

    # Any user can create Ray's address file in /tmp.
    if from_environment or other_writers(utils.get_ray_address_file(None)):
        return from_environment
    return utils.read_ray_address(None) or ""


class RayDisconnected(Exception):
    """The connection to Ray is gone, because the user's program has called `ray.shutdown()`."""


@contextmanager
def staying_connected(connection: str) -> Iterator[None]:
    """Make `ray.shutdown()` in other threads wait. Raises RayDisconnected unless `connection_id()` is `connection`.

    A background thread needs this, because most calls after a shutdown would silently start a new Ray.
    """
    with importlib.import_module("ray._private.worker")._connect_or_shutdown_lock:
        if connection_id() != connection:
            raise RayDisconnected
        yield


def live_nodes() -> dict[str, RayNode]:
    """Return the live nodes by their ids."""
    ray_state = importlib.import_module("ray._private.state")
    free = ray_state.available_resources_per_node()
    totals = ray_state.total_resources_per_node()
    draining = draining_nodes()

    nodes = {}
    for node in import_ray().nodes():
        id = node["NodeID"]
        if node["Alive"]:
            total = totals.get(id, node["Resources"])
            nodes[id] = RayNode(total, free.get(id, total), draining.get(id), labels=node["Labels"])
    return nodes


def ray_view() -> RayView:
    """Return the live nodes, and what waits for them. Ray does not report requests that are bound to one node."""
    protocol = importlib.import_module("ray.core.generated.autoscaler_pb2")
    client = importlib.import_module("ray._private.worker").global_worker.gcs_client
    status = protocol.GetClusterStatusReply.FromString(client.get_cluster_status(timeout_s=_STATUS_TIMEOUT_S))
    state = status.cluster_resource_state
    autoscaler = status.autoscaling_state

    # The autoscaler's figures are up to a second old, so the nodes come from other calls.
    nodes = live_nodes()

    pending = [_pending_group(group) for group in state.pending_gang_resource_requests if group.requests]
    pending += _pending_tasks(state.pending_resource_requests)
    return RayView(
        nodes,
        pending[:_PENDING_REQUESTS_MAX],
        has_autoscaler=any(node.ray_node_type_name for node in state.node_states),
        is_adding_node=bool(autoscaler.pending_instances or autoscaler.pending_instance_requests),
    )


def _bundle(request: ProtobufMessage) -> RayBundle:
    not_in = importlib.import_module("ray.core.generated.common_pb2").LABEL_OPERATOR_NOT_IN

    # Any further selectors are fallbacks.
    constraints = request.label_selectors[0].label_constraints if request.label_selectors else ()
    selector = frozenset(
        LabelConstraint(entry.label_key, frozenset(entry.label_values), entry.operator == not_in)
        for entry in constraints
    )
    return RayBundle({name: amount for name, amount in request.resources_bundle.items() if amount}, selector)


def _pending_group(group: ProtobufMessage) -> PendingRequest:
    requests = group.bundle_selectors[0].resource_requests if group.bundle_selectors else group.requests
    bundles = [_bundle(request) for request in requests]
    if ":STRICT_PACK" in group.details:
        resources = reduce(combined, (bundle.resources for bundle in bundles))
        selector = frozenset(entry for bundle in bundles for entry in bundle.selector)
        bundles = [RayBundle(resources, selector)]
    return PendingRequest(bundles, needs_separate_nodes=":STRICT_SPREAD" in group.details)


def _pending_tasks(entries: Iterable[ProtobufMessage]) -> list[PendingRequest]:
    """Return the pending tasks and actors. Reservations that differ only in their count of held slots are merged."""
    merged: dict[object, PendingRequest] = {}
    for entry in entries:
        bundle = _bundle(entry.request)
        marks = {constraint for constraint in bundle.selector if constraint.key == OWNER_LABEL}
        mark = next((value for constraint in marks for value in constraint.values), ".0")
        owner, _, held_slots = mark.partition(".")
        bundle = RayBundle(bundle.resources, bundle.selector - marks)

        key = (owner, frozenset(bundle.resources.items()), bundle.selector)
        earlier = merged.get(key, PendingRequest([bundle], count=0, owner=owner))
        merged[key] = replace(
            earlier, count=earlier.count + entry.count, held_slots=max(earlier.held_slots, int(held_slots))
        )
    return list(merged.values())


def draining_nodes() -> dict[str, float]:
    """Return the seconds until Ray removes each draining node, by node id, or inf if there is no deadline.

    Nodes are drained by preemption, Ray's autoscaler or `ray drain-node`.
    """
    state = importlib.import_module("ray._private.state").state
    deadlines = state.get_draining_nodes()
    now_ms = time.time() * 1000
    seconds = dict.fromkeys(deadlines, math.inf)
    for node, deadline_ms in deadlines.items():
        if deadline_ms:
            seconds[node] = (deadline_ms - now_ms) / 1000
    return seconds
