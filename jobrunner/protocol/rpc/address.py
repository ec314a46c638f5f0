"""Parsing and formatting of "host:port" addresses. IPv6 hosts are enclosed in brackets."""

import ipaddress
import re
import socket

from jobrunner.support.errors import SpecError

_HOST_NAME = re.compile(r"([\w-]{1,63}\.)*[\w-]{1,63}\.?", re.ASCII)
_WITH_PORT = re.compile(r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<host>[^:]+))(?::(?P<port>[0-9]{1,5}))?")


def join_address(host: str, port: int) -> str:
    if ":" in host:
        return f"[{host}]:{port}"
    return f"{host}:{port}"


def split_address(text: str) -> tuple[str, int]:
    """Split "host:port" into (canonical host, port). The port is 0 if it is missing."""
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        port = rest.removeprefix(":")
    else:
        host, _, port = text.partition(":")
    if not port.isdecimal():
        return canonical_host(host), 0
    return canonical_host(host), int(port)


def canonical_host(host: str) -> str:
    """Normalize a host for comparison: lower case, compressed IPv6, no brackets."""
    host = host.strip("[]").lower()
    if ":" in host:
        return str(ip_of(host) or host)
    return host


def ip_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse `host` as an IP address. Return None if it is a host name."""
    try:
        return ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return None


def parse_host_port(text: str, option: str) -> tuple[str, int]:
    """Parse a user-supplied HOST or HOST:PORT. Return ("", 0) for "". Raises SpecError naming `option`."""
    if not text or ip_of(text):
        return canonical_host(text), 0
    if match := _WITH_PORT.fullmatch(text):
        host = match["ipv6"] or match["host"]
        port = match["port"]
        is_name = _HOST_NAME.fullmatch(host) and not host.replace(".", "").isdecimal()
        if (ip_of(host) or is_name) and (port is None or 0 < int(port) < 65_536):
            return canonical_host(host), int(port or 0)
    raise SpecError(
        f"{option} must be a host name or an IP address, optionally with a port, such as node7, 10.0.0.7:7200 or "
        f"[fd00::7]:7200, not {text!r}"
    )


def family_of(host: str) -> socket.AddressFamily:
    if ":" in host:
        return socket.AF_INET6
    return socket.AF_INET
