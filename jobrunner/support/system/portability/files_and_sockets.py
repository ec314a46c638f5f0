"""Operations on files and sockets."""

import contextlib
import errno
import fcntl
import os
import socket
import struct
from typing import Any, NamedTuple

from jobrunner.support.system.portability.selection import LINUX

_TCP_BYTE_COUNTS = struct.Struct("=120xQQ")  # tcpi_bytes_acked and tcpi_bytes_received in `struct tcp_info`.

# See sock_diag(7). A request is a struct nlmsghdr and a struct inet_diag_req_v2, whose ports are big-endian.
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_DIAG_REQUEST = struct.Struct("=IHH8x BB6x 2s2s16s16s4xq")
_DIAG_RESPONSE = struct.Struct("=4xH10x 64xII")  # The message's type, and the uid and inode in struct inet_diag_msg.
_DIAG_NO_COOKIE = -1
_NO_SOCK_DIAG = (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT, errno.EPERM, errno.EACCES)

SocketAddress = tuple[Any, ...]  # As `getsockname` returns it: the IP address and the port come first.


def has_acl(path: str) -> bool:
    """Return whether a file has a POSIX access control list, or a default one for its entries."""
    return bool(read_acl(path, "access") or read_acl(path, "default"))


def read_acl(file: str | int, kind: str) -> bytes:
    """Return a file's POSIX access control list of the kind "access" or "default", as Linux stores it, or b""."""
    if LINUX:
        with contextlib.suppress(OSError):
            return os.getxattr(file, f"system.posix_acl_{kind}")
    return b""


def write_acl(file: int, kind: str, acl: bytes) -> None:
    """Give a file a result of `read_acl`. Raises OSError."""
    if acl == read_acl(file, kind):
        return
    if acl:
        os.setxattr(file, f"system.posix_acl_{kind}", acl)
    else:
        os.removexattr(file, f"system.posix_acl_{kind}")


def sync_data(fd: int) -> None:
    """Flush a file's data to disk."""
    if LINUX:
        os.fdatasync(fd)
    elif hasattr(fcntl, "F_FULLFSYNC"):
        # On macOS, fsync does not flush the drive's cache.
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    else:
        os.fsync(fd)


def packet_socketpair(packet_bytes: int) -> tuple[socket.socket, socket.socket]:
    """Return a socket pair that preserves message boundaries. In the fallback, readers never see EOF."""
    if LINUX:
        return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    pair = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    # The buffer size limits the packet size, by default to 2 KiB on macOS.
    for sock in pair:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * packet_bytes)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * packet_bytes)
    return pair


def limit_unacknowledged(sock: socket.socket, timeout_ms: int) -> None:
    """Set the timeout for unacknowledged data on a TCP connection. A no-op in the fallback."""
    if LINUX:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)


def peer_uid(*, local: SocketAddress, peer: SocketAddress) -> int | None:
    """Return the user at the other end of a TCP connection within this machine, or None if the system cannot tell.

    The cost does not depend on the number of sockets. Raises OSError, for example if the other end is gone.
    """
    if not LINUX:
        return None

    # A socket has no reliable uid until it is accepted, but until then only its listener can get it. Closing a
    # listener resets such sockets. So with the lookups in this order, the listener cannot have been replaced.
    listener = _find_socket(local=peer, peer=(local[0], 0))
    other_end = _find_socket(local=peer, peer=local)
    if other_end is not None and other_end.inode:
        return other_end.uid
    if other_end is not None and listener is not None:
        return listener.uid

    # Either the system does not report sockets, or the connection is lost and can carry nothing.
    if _find_socket(local=local, peer=peer) is None:
        return None
    raise ConnectionResetError(errno.ECONNRESET, "no process of this machine has the other end of the connection")


class _SocketOwner(NamedTuple):
    uid: int
    inode: int  # 0 if no process has the socket open.


def _find_socket(*, local: SocketAddress, peer: SocketAddress) -> _SocketOwner | None:
    """Look up the TCP socket that would receive a packet from `peer` to `local`: a connection, or else a listener."""
    family = socket.AF_INET6 if ":" in local[0] else socket.AF_INET
    header = _DIAG_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
    ports = local[1].to_bytes(2), peer[1].to_bytes(2)
    hosts = socket.inet_pton(family, local[0]), socket.inet_pton(family, peer[0])
    request = _DIAG_REQUEST.pack(*header, family, socket.IPPROTO_TCP, *ports, *hosts, _DIAG_NO_COOKIE)

    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
            kernel.send(request)
            response = kernel.recv(_DIAG_RESPONSE.size)
    except OSError as error:
        if error.errno in _NO_SOCK_DIAG:
            return None
        raise

    # An error message repeats the request, so it is long enough too.
    kind, uid, inode = _DIAG_RESPONSE.unpack(response)
    return _SocketOwner(uid, inode) if kind == _SOCK_DIAG_BY_FAMILY else None


def delivered_bytes(connection: socket.socket) -> int:
    """Return how many bytes a TCP connection has received, or had acknowledged. Return 0 if that is unknown."""
    if LINUX:
        # The socket may be closed, and an old kernel has fewer fields.
        with contextlib.suppress(OSError, ValueError, struct.error):
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_BYTE_COUNTS.size)
            return int(sum(_TCP_BYTE_COUNTS.unpack(info)))
    return 0
