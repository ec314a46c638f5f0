"""Cleanup after a process that Ray has killed: an actor, or a driver shortly after `ray job stop`.

A shell reads a pipe from that process. If the pipe closes before a line was written, the process was killed, and the
shell runs a cleanup command. This module is one such command: it deletes the cluster directory of a killed driver and
the files that the driver's job has staged. For a killed worker, it waits for a successor that takes over the files.
"""

import contextlib
import os
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Sequence
from pathlib import Path

from jobrunner.protocol.rpc.address import split_address

# The subshell is orphaned at once, because Ray also kills the descendants of a process.
_WAIT_SCRIPT = 'exec 9<&0; (read -r line <&9 || exec "$@") &'
# The chmod is needed because a job's copies of packages are read-only.
_DELETE_SCRIPT = 'test -e "$0" && sleep 1 && find "$0" -type d -exec chmod u+w {} +; rm -rf "$0"'
# $1 is a file that a successor deletes. The other arguments are a command that waits for that.
_DELETE_UNLESS_TAKEN_SCRIPT = f'mark=$1; shift; test -e "$mark" && "$@"; test -e "$mark" || exit; {_DELETE_SCRIPT}'
_SUCCESSOR_TIMEOUT_S = 300.0
_CONNECT_TIMEOUT_S = 5.0

# How long Ray takes to stop a dead driver's actors and their tasks.
_ACTOR_EXIT_S = 2.0

_TRIES = 15


def run_after_exit(command: Sequence[str]) -> int:
    """Run a command once the returned descriptor is closed, unless a line has been written to it."""
    reader, writer = os.pipe()
    try:
        subprocess.run(
            ["/bin/sh", "-c", _WAIT_SCRIPT, "janitor", *command],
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
    return writer


def delete_after_exit(directory: Path) -> None:
    run_after_exit(["/bin/sh", "-c", _DELETE_SCRIPT, str(directory)])


def take_over(directory: Path, masters: Sequence[str]) -> None:
    """Take a directory over from a killed process. It is deleted after this process, unless another takes it over."""
    for earlier_mark in directory.glob("owner-*"):
        earlier_mark.unlink()
    mark = directory / f"owner-{uuid.uuid4().hex}"
    mark.touch()

    wait = [sys.executable, "-P", "-m", __name__, str(mark), *masters]
    run_after_exit(["/bin/sh", "-c", _DELETE_UNLESS_TAKEN_SCRIPT, str(directory), str(mark), *wait])


def reaches_any(addresses: Sequence[str]) -> bool:
    for address in addresses:
        with contextlib.suppress(OSError), socket.create_connection(split_address(address), _CONNECT_TIMEOUT_S):
            return True
    return False


def _wait_for_successor(mark: Path, masters: Sequence[str]) -> None:
    """Wait until the directory is taken over. That cannot happen once the cluster has ended."""
    deadline = time.monotonic() + _SUCCESSOR_TIMEOUT_S
    while mark.exists() and time.monotonic() < deadline and reaches_any(masters):
        time.sleep(_ACTOR_EXIT_S)


def python_environment() -> dict[str, str]:
    """Return the environment for a child that shares this process's import path but is not part of its Ray job."""
    variables = {name: value for name, value in os.environ.items() if name != "RAY_JOB_CONFIG_JSON_ENV_VAR"}
    return variables | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}


def _clean_up_run(directory: Path) -> None:
    from jobrunner.cluster.run_directory import RunDirectory  # Lazy, because actors import this module.

    for _ in range(_TRIES):
        time.sleep(_ACTOR_EXIT_S)
        # Leaves a note for a later run to clean up an object store.
        RunDirectory(directory).delete_if_killed(keep_record=True)
        if not any(directory.glob("master-*")):
            return


if __name__ == "__main__":
    if sys.argv[2:]:
        _wait_for_successor(Path(sys.argv[1]), masters=sys.argv[2:])
    else:
        _clean_up_run(Path(sys.argv[1]))
