"""The identity of this machine, its default number of slots, and its addresses."""

import socket
from functools import cache

from jobrunner.protocol.rpc.address import ip_of
from jobrunner.protocol.values import HostInfo
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings, WebSection
from jobrunner.support.system.portability import machine_info


@cache
def this_host() -> HostInfo:
    """Return the identity of this machine. Hosts with the same boot_id and pid_namespace see each other's pids.

    Both are empty if the system does not provide them.
    """
    return HostInfo(socket.gethostname(), *machine_info.pid_space())


def default_slots(settings: Settings, *, workers: int = 1, slots: int | None = None) -> int:
    """Return the number of slots per worker: `slots` or `worker.slots` if set, else CPUs per worker, at least 1."""
    return slots or settings.worker.slots or max(1, machine_info.cpu_count() // max(1, workers))


def is_loopback(host: str) -> bool:
    """Return whether `host` denotes loopback on every machine, without a DNS lookup."""
    ip = ip_of(host)
    if ip:
        return ip.is_loopback
    return host.lower() == "localhost"


def ui_address(section: WebSection) -> tuple[str, int] | None:
    """Return the host and port of `web.listen`, or None if it is not set. Raises SpecError."""
    if not section.listen:
        return None
    host, _, port = section.listen.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 65_536:
        raise SpecError(f"web.listen must be host:port, such as 0.0.0.0:7180, not {section.listen!r}")
    if bool(section.tls_cert) != bool(section.tls_key):
        raise SpecError("web.tls_cert, web.tls_key: set both or neither")
    if not section.tls_cert and not is_loopback(host):
        raise SpecError(
            f"web.listen: {host} is not loopback, which needs web.tls_cert and web.tls_key. Behind a proxy on this "
            f"machine: 127.0.0.1:{port}"
        )
    return host.strip("[]"), int(port)


def same_pid_space(other: HostInfo) -> bool:
    local = this_host()
    return bool(local.boot_id) and (local.boot_id, local.pid_namespace) == (other.boot_id, other.pid_namespace)
