"""The workers of an embedded cluster on Ray: `ray=` and `run --ray`.

    driver ──owns──► reservations and workers    Ray stops them whenever the driver exits
       └────pipe───► janitor                     deletes the job's staged files if the driver could not

A process can be connected to only one Ray cluster. If the program and the job use different clusters, a child process
acts as the driver; it runs this module. The scaler is the driver's thread that adds and removes workers on demand.
"""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import msgspec

from jobrunner.cluster.directory import ClusterDir
from jobrunner.cluster.ray import janitor
from jobrunner.cluster.ray.daemon import listening_host
from jobrunner.cluster.ray.head import connect, connect_for_job, connection_id, import_ray, is_connected_elsewhere
from jobrunner.cluster.ray.placement import (
    CallerGroup,
    check_section,
    with_resolved_bind,
)
from jobrunner.protocol.cluster import SlotCount
from jobrunner.support.errors import JobrunnerError, error_from_wire
from jobrunner.support.settings.structs import Settings

_SAVE_LOGS = "logs\n"  # The only request that a child driver serves.


def join_ray(address: str, settings: Settings) -> Settings:
    """Connect to Ray if necessary, and return settings under which Ray's nodes can reach the masters.

    `address` is host:port. If it is "", use this process's connection, or join or start Ray locally. Raises
    SpecError or ClusterUnavailable.
    """
    check_section(settings.ray)
    is_own_ray = not is_connected_elsewhere(address) and connect_for_job(address, settings)
    settings = with_resolved_bind(settings, is_own_ray=is_own_ray)
    section = msgspec.structs.replace(settings.cluster, host=listening_host(settings))
    return msgspec.structs.replace(settings, cluster=section)


class RayWorkers:
    """The elastic workers of a cluster whose masters run beside this process. Call `join_ray` first."""

    def __init__(self, cluster: ClusterDir, address: str) -> None:
        self.scaler = _ScalerInChild(cluster, address) if is_connected_elsewhere(address) else _ScalerInProcess(cluster)
        self._janitor_pipe = janitor.run_after_exit([sys.executable, "-P", "-m", janitor.__name__, str(cluster.path)])

    def stop(self) -> None:
        """Stop the workers."""
        self.scaler.stop()
        with contextlib.suppress(BrokenPipeError):
            # Tells the janitor process that no cleanup is needed.
            os.write(self._janitor_pipe, b"\n")
        self.close_descriptors()

    def close_descriptors(self) -> None:
        os.close(self._janitor_pipe)


class _ScalerInProcess:
    def __init__(self, cluster: ClusterDir) -> None:
        from jobrunner.cluster.ray.scaler import Scaler  # Lazy, because it imports Ray.

        self._cluster = cluster
        self._group = CallerGroup.current()
        self._scaler = Scaler(cluster, self._group)

    @property
    def is_alive(self) -> bool:
        """False after `ray.shutdown()`, and if Ray has reused this process for a task in another placement group."""
        return connection_id() == self._scaler.connection and CallerGroup.current() == self._group

    def planned_slots(self) -> SlotCount:
        from jobrunner.cluster.ray.scaler import planned_slots

        cpus = [node["Resources"].get("CPU", 0) for node in import_ray().nodes() if node["Alive"]]
        is_one_node = len(cpus) == 1 and cpus[0] > 0
        return SlotCount(planned_slots(self._cluster.settings(), sum(cpus)), spans_hosts=not is_one_node)

    def save_logs(self) -> None:
        """Copy the workers' logs to the cluster's directory."""
        # The job's own error matters more than a failure here.
        with contextlib.suppress(OSError):
            for name, content in self._scaler.worker_logs().items():
                path = self._cluster.path / name
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                path.write_bytes(content)

    def stop(self) -> None:
        self._scaler.stop()


class _ScalerInChild:
    """Runs the scaler in a child process, because this process is connected to a different Ray cluster.

    The child prints the number of slots to plan for, or an error. It stops when it reads a newline or the end of its
    standard input.
    """

    def __init__(self, cluster: ClusterDir, address: str) -> None:
        self._child = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, str(cluster.path), address],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=janitor.python_environment(),
            # Ctrl-C must leave the workers running until the job is cleaned up.
            start_new_session=True,
        )
        self._response = ""

    @property
    def is_alive(self) -> bool:
        return self._child.poll() is None

    def planned_slots(self) -> SlotCount:
        """Wait until the child has connected to Ray. Raises SpecError or ClusterUnavailable."""
        assert self._child.stdout is not None
        self._response = self._response or self._child.stdout.readline().strip()
        if not self._response.startswith("{"):
            kind, _, message = self._response.partition(" ")
            raise error_from_wire(kind, message or "the driver for Ray has exited", {})
        return msgspec.json.decode(self._response, type=SlotCount)

    def save_logs(self) -> None:
        assert self._child.stdin is not None and self._child.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            self._child.stdin.write(_SAVE_LOGS)
            self._child.stdin.flush()
            self._child.stdout.readline()

    def stop(self) -> None:
        self._child.communicate("\n")


def _serve_as_driver(directory: str, address: str) -> None:
    response_fd = os.dup(1)
    os.dup2(2, 1)
    try:
        cluster = ClusterDir.read(Path(directory))
        connect(address, cluster.settings())
        scaler = _ScalerInProcess(cluster)
    except JobrunnerError as error:
        os.write(response_fd, f"{type(error).__name__} {error}\n".encode())
        return
    os.write(response_fd, msgspec.json.encode(scaler.planned_slots()) + b"\n")
    while sys.stdin.readline() == _SAVE_LOGS:
        scaler.save_logs()
        os.write(response_fd, b"\n")
    scaler.stop()


if __name__ == "__main__":
    _serve_as_driver(*sys.argv[1:])
