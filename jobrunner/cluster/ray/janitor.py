"""Cleanup after the driver of a job cluster on Ray was killed, as `ray job stop` does after three seconds.

Ray ends the cluster's actors, but their directories and the job's staged files would remain. A shell therefore waits on
a pipe from the driver. If the pipe closes without a line, the shell runs this module.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from glob import glob
from pathlib import Path

from jobrunner.cluster.directory import CLUSTER_FILE, ClusterDir
from jobrunner.cluster.ray.daemon import home_of
from jobrunner.cluster.ray.head import connect, import_ray
from jobrunner.cluster.ray.placement import actors_of, ray_ref
from jobrunner.cluster.run_directory import TEMPORARY, delete_killed_run, hold

_MODULE = "jobrunner.cluster.ray.janitor"
# The subshell is orphaned at once, because `ray job stop` also kills all descendants of the driver.
_WAIT = 'exec 9<&0; (read -r line <&9 || exec "$@") &'
_ACTORS_S = 60.0
_REMOVE_S = 60.0
_POLL_S = 0.2
_CONNECTED_S = 300  # Ray's client can block forever while its cluster shuts down.


@contextlib.contextmanager
def janitor_for(directory: Path) -> Iterator[Callable[[], None]]:
    """Start a janitor, which cleans up at the end of the block or of this process, unless the result is called."""
    reader, writer = os.pipe()
    try:
        try:
            subprocess.run(
                ["/bin/sh", "-c", _WAIT, "janitor", sys.executable, "-P", "-m", _MODULE, str(directory)],
                stdin=reader,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env=python_environment(),
                start_new_session=True,
                check=True,
            )
        finally:
            os.close(reader)

        def dismiss() -> None:
            with contextlib.suppress(BrokenPipeError):
                os.write(writer, b"\n")

        yield dismiss
    finally:
        os.close(writer)


def python_environment() -> dict[str, str]:
    """Return the environment for a child that imports what this process does, but is not part of its Ray job."""
    variables = {name: value for name, value in os.environ.items() if name != "RAY_JOB_CONFIG_JSON_ENV_VAR"}
    return variables | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}


def clean_up(directory: Path) -> None:
    """Delete the files of a job cluster whose driver is dead, unless it has kept them."""
    if not (directory / TEMPORARY).exists():
        return
    held = hold(directory)  # The next run to the same output waits for this.
    if (directory / CLUSTER_FILE).exists():
        cluster = ClusterDir.read(directory)
        # In a child, because Ray ends a client whose node stops, as that of a Ray started by the driver now does.
        command = [sys.executable, "-P", "-m", _MODULE, str(directory), "nodes"]
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(command, timeout=_CONNECTED_S, check=False)
        pattern = home_of(cluster.settings().ray.directory, "*", cluster.cluster_id)
        for home in glob(str(pattern)):
            shutil.rmtree(home, ignore_errors=True)
    os.close(held)
    delete_killed_run(directory, keep_record=True)


def _clean_up_nodes(cluster: ClusterDir) -> None:
    """Wait for the daemons to exit, then delete their directories on all nodes."""
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    ray = import_ray()
    settings = cluster.settings()
    if not connect(ray_ref(cluster).address, settings, must=False):
        return
    deadline = time.monotonic() + _ACTORS_S
    while actors_of(cluster) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    remove = ray.remote(num_cpus=0)(lambda path: shutil.rmtree(path, ignore_errors=True))  # Needs no jobrunner.
    calls = []
    for node in ray.nodes():
        if node["Alive"]:
            on_node = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
            home = home_of(settings.ray.directory, node["NodeID"], cluster.cluster_id)
            calls.append(remove.options(scheduling_strategy=on_node).remote(str(home)))
    ray.wait(calls, num_returns=len(calls), timeout=_REMOVE_S)


if __name__ == "__main__":
    if sys.argv[2:]:
        _clean_up_nodes(ClusterDir.read(Path(sys.argv[1])))
    else:
        clean_up(Path(sys.argv[1]))
