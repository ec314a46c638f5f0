"""Selection of a daemon's bind and advertised addresses.

Without a bind address, the advertised host determines where a daemon listens:

    an IP address, or localhost              that address
    a name with one address on this machine  that address
    a name with several, or a loopback one   all interfaces. Debian maps a machine's own name to 127.0.1.1, while other
                                             machines resolve it to an address that this one cannot look up.
    a name with none                         wait, because DNS may be late or out of date at boot

Any host other than a literal loopback address requires TLS, so a cluster without TLS listens only on loopback.
"""

import errno
import logging
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

import msgspec

from jobrunner.cluster.directory import ClusterDir, Daemon, check_hosts
from jobrunner.protocol.host import is_loopback
from jobrunner.protocol.rpc.address import family_of, ip_of, parse_host_port, split_address
from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.signals import signal_handler

logger = logging.getLogger(__name__)

T = TypeVar("T")

_RETRY_S = 0.5
_WARNING_INTERVAL_S = 10.0

# After this, the daemon exits with status 3 and its supervisor restarts it.
_WAIT_S_MAX = 600.0


class BindAddress(msgspec.Struct, frozen=True):
    """A daemon's listening address. Port 0 picks a free port."""

    host: str
    port: int
    advertised_host: str = ""  # Workers only. Empty to advertise the bind address.
    advertised_port: int = 0  # Workers only. 0 to advertise the bound port.


def master_address(master: Daemon, settings: Settings) -> BindAddress:
    """Return a master's bind address, waiting for DNS. Raises SpecError or ClusterUnavailable."""
    bind, bind_port = parse_host_port(settings.cluster.bind, "--bind (cluster.bind)")
    if bind:
        check_hosts([bind], settings)
    host, port = master.bound
    listening_host = _wait_for(lambda: _listening_host(bind or host))
    return BindAddress(listening_host, bind_port or port)


def worker_address(directory: ClusterDir, settings: Settings) -> BindAddress:
    """Return a worker's bind and advertised addresses, waiting for DNS. Raises SpecError or ClusterUnavailable."""
    section = settings.worker
    host, host_port = parse_host_port(section.host, "--host (worker.host)")
    bind, bind_port = parse_host_port(section.bind, "--bind (worker.bind)")
    if _is_wildcard(host):
        raise SpecError(
            f"--host (worker.host) must be an address at which other machines reach this worker, not {host}; to "
            f"listen on all interfaces, use --bind {host}"
        )

    masters = [split_address(address)[0] for address in directory.addresses]
    check_hosts([host or masters[0]], settings)
    if bind:
        check_hosts([bind], settings)

    if not host:
        if bind and not _is_wildcard(bind):
            host = bind
        else:
            host = _wait_for(lambda: _default_host(masters))
    if is_loopback(host) and not all(map(is_loopback, masters)):
        logger.warning("this worker advertises %s: workers on other machines cannot fetch its map output", host)

    listening_host = _wait_for(lambda: _listening_host(bind or host))
    return BindAddress(
        host=listening_host,
        port=bind_port or section.port or host_port,
        advertised_host=host,
        advertised_port=host_port or section.port,
    )


def _is_wildcard(host: str) -> bool:
    ip = ip_of(host)
    return ip is not None and ip.is_unspecified


def _listening_host(host: str) -> str:
    """Return the IP address to bind for `host`. Raises ClusterUnavailable if a name has no address on this machine."""
    if ip_of(host):
        return host
    if is_loopback(host):
        return "127.0.0.1"
    resolved = _resolve(host)
    local = [address for address in resolved if _is_local(address)]
    if not local:
        raise ClusterUnavailable(
            f"{host} resolves to {', '.join(resolved)}, which is not an address of this machine (behind NAT, add "
            "--bind 0.0.0.0)"
        )
    if len(local) == 1 and not is_loopback(local[0]):
        return local[0]
    if socket.has_dualstack_ipv6():
        return "::"
    return "0.0.0.0"


def _default_host(masters: Sequence[str]) -> str:
    """Return the host that a worker advertises by default: its address on the route to the masters.

    Raises ClusterUnavailable if there is no route yet.
    """
    if all(map(is_loopback, masters)):
        return masters[0]

    problems = []
    local_master = ""
    for master in masters:
        try:
            destinations = _resolve(master)
        except ClusterUnavailable as error:
            problems.append(str(error))
            continue

        sources = [source for source in map(_source_address, destinations) if source]
        for source in sources:
            if not is_loopback(source):
                return source
        if sources:
            local_master = master
        else:
            problems.append(f"there is no route to {master}")

    # The name of a master on this machine also reaches this worker.
    if local_master:
        return local_master
    raise ClusterUnavailable(f"cannot find the address of this worker without --host: {'; '.join(problems)}")


def _resolve(host: str) -> list[str]:
    """Return the IP addresses of `host`. Raises ClusterUnavailable: at boot, even "no such name" may be temporary."""
    try:
        entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError as error:
        raise ClusterUnavailable(f"cannot resolve {host}: {error.strerror}") from None
    return list(dict.fromkeys(str(address[0]) for *_, address in entries))


def _probe_socket(address: str) -> socket.socket:
    return socket.socket(family_of(address), socket.SOCK_DGRAM)


def _is_local(address: str) -> bool:
    try:
        with _probe_socket(address) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return True


def _source_address(destination: str) -> str:
    """Return this machine's address on the route to `destination`, or "" without a route. No packet is sent."""
    try:
        with _probe_socket(destination) as probe:
            probe.connect((destination, 1))
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def _wait_for(look_up: Callable[[], T]) -> T:
    """Retry `look_up` while it raises ClusterUnavailable, logging the reason. SIGTERM exits with status 0."""
    deadline = time.monotonic() + _WAIT_S_MAX
    next_warning_at = 0.0
    with signal_handler(lambda *_: sys.exit(0), signal.SIGTERM):
        while True:
            try:
                return look_up()
            except ClusterUnavailable as error:
                if time.monotonic() >= deadline:
                    raise ClusterUnavailable(f"{error}; gave up after {_WAIT_S_MAX:g} s") from None
                if time.monotonic() >= next_warning_at:
                    next_warning_at = time.monotonic() + _WARNING_INTERVAL_S
                    logger.warning("%s; retrying", error)
            time.sleep(_RETRY_S)
