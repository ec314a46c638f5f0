"""Finds a running Ray, or starts one for a cluster and ends it with the cluster."""

import importlib
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Any

from jobrunner.cluster.directory import free_ports
from jobrunner.errors import SpecError, Unavailable
from jobrunner.spec.settings import Settings
from jobrunner.system import process_alive, process_started

_HEAD_S = 120.0  # For a new Ray head to start, on a busy machine.
_STOP_S = 20.0
_POLL_S = 0.05
_REACH_S = 3.0  # To connect to Ray's GCS.
_SPEAK_S = 10.0  # For the first bytes from it.
_HELLO = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5)  # HTTP/2: preface, empty SETTINGS.
_SETTINGS_FRAME = 4


def import_ray() -> Any:
    """Return the module `ray`. Raises SpecError if Ray is not installed."""
    try:
        import ray
    except ImportError:
        raise SpecError("--ray: Ray is not installed: pip install 'jobrunner[ray]'") from None
    return ray


def connect(address: str, settings: Settings, *, must: bool = True) -> bool:
    """Connect this process to the Ray at `address`.

    If nobody answers, raise Unavailable or, without `must`, return False.
    """
    ray = import_ray()
    if ray.is_initialized():
        return True
    if not answers(address):  # Ray's own client would try for minutes.
        if not must:
            return False
        raise Unavailable(f"no Ray cluster answers at {address}: is its head up, and is this the port of its GCS?")
    _enable_token(address)
    try:
        ray.init(address=address, namespace=settings.ray.namespace, logging_level=logging.ERROR, log_to_driver=False)
    except (ConnectionError, RuntimeError, ValueError) as error:
        if not must:
            return False
        raise Unavailable(f"no Ray cluster answers at {address}: {first_line(error)}") from None
    return True


def _enable_token(address: str) -> None:
    """Let Ray's client send this user's authentication token to a Ray on this machine.

    In some versions, `ray start` demands the token if there is one, but the client sends it only if it has found the
    address by itself.
    """
    try:
        socket.create_server((address.rpartition(":")[0], 0)).close()
        setup: Any = importlib.import_module("ray._private.authentication.authentication_token_setup")
    except (OSError, ImportError):  # Ray is on another machine, where RAY_AUTH_MODE decides, or has no tokens.
        return
    enable = getattr(setup, "_enable_token_auth", None)  # Missing in versions where only RAY_AUTH_MODE decides.
    loader = getattr(setup, "AuthenticationTokenLoader", None)
    if enable and loader and "RAY_AUTH_MODE" not in os.environ and loader.instance().has_token(ignore_auth_mode=True):
        enable()


@contextmanager
def client_of_ray() -> Iterator[None]:
    """Disconnect from Ray at the end, unless the process was connected before.

    Send what Ray prints to stderr: stdout is for the command's result.
    """
    ray = import_ray()
    before = ray.is_initialized()
    with redirect_stdout(sys.stderr):
        try:
            yield
        finally:
            if not before:
                ray.shutdown()


def find_or_start(directory: Path, address: str, settings: Settings, cpus: int) -> tuple[str, int]:
    """Connect to a running Ray or to a new one. Return its address, and the pid of a new head (else 0)."""
    running = address or _address_here()
    if address or (running and connect(running, settings, must=False)):
        connect(running, settings)
        return running, 0
    return _start_head(directory, settings, cpus)


def _address_here() -> str:
    """Return the address of this machine's Ray, which may have ended, or "" if none was started."""
    import_ray()
    utils = importlib.import_module("ray._private.utils")  # No public function reads the address of `ray start`.
    return os.environ.get("RAY_ADDRESS", "") or utils.read_ray_address(None) or ""


def _start_head(directory: Path, settings: Settings, cpus: int) -> tuple[str, int]:
    """Start Ray on this machine with room for `cpus`. It goes on after this command has ended."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    port = free_ports("127.0.0.1", 1)[0]
    log = directory / "ray.log"
    argv = [sys.executable, "-m", "ray.scripts.scripts", "start", "--head", "--block", f"--port={port}",
            f"--num-cpus={cpus}", "--include-dashboard=false",
            "--disable-usage-stats", "--node-ip-address=127.0.0.1"]  # fmt: skip
    with log.open("ab") as out:
        process = subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True,
            env={**os.environ, "RAY_gcs_rpc_server_reconnect_timeout_s": str(settings.ray.reconnect_timeout_s)},
        )  # fmt: skip
    address = f"127.0.0.1:{port}"
    deadline = time.monotonic() + _HEAD_S
    while time.monotonic() < deadline and process.poll() is None:
        if connect(address, settings, must=False):
            return address, process.pid
        time.sleep(_POLL_S)
    process.kill()
    raise Unavailable(f"Ray did not start within {_HEAD_S:g} s: see {log}")


def answers(address: str) -> bool:
    """Return True if a server at `address` speaks gRPC, as Ray's GCS does. Raises SpecError if this is no address.

    Ray's own client waits for ever if the GCS hangs, or if another server listens there.
    """
    host, _, port = address.removeprefix("ray://").rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 65_536 or address.startswith("ray://"):
        raise SpecError(f"--ray: found {address!r}, allowed: the host:port of a running Ray's GCS")
    try:
        with socket.create_connection((host, int(port)), _REACH_S) as connection:
            if os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true"):
                return True
            connection.settimeout(_SPEAK_S)
            connection.sendall(_HELLO)
            head = connection.recv(9, socket.MSG_WAITALL)
    except OSError:
        return False
    return len(head) == 9 and head[3] == _SETTINGS_FRAME


def end_head(pid: int, started: int) -> bool:
    """End the Ray head with this pid and start time. Return False if it did not run."""
    if not process_alive(pid) or (started and process_started(pid) != started):
        return False
    os.kill(pid, signal.SIGTERM)  # It first ends its own processes, which takes a while.
    deadline = time.monotonic() + _STOP_S
    while process_alive(pid):
        if time.monotonic() > deadline:
            os.kill(pid, signal.SIGKILL)
        time.sleep(_POLL_S)
    return True


def first_line(error: BaseException) -> str:
    return str(error).strip().splitlines()[0] if str(error).strip() else type(error).__name__
