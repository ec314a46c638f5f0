"""The check that every client makes before it sends a token without TLS.

Any local user can listen on the port of a daemon that has died. So a client connects, asks the kernel who owns the
other end of that connection, and only then sends the token.

    RPC and blobs                                   `dialer.open_wire`
    logs in the web UI                              `dialer.ClusterSession.client`
    the shuffle, finished work, the command line    `http_client.connect`
"""

import os
from pathlib import Path
from typing import TYPE_CHECKING

from jobrunner.protocol.rpc.address import ip_of
from jobrunner.protocol.rpc.tokens import claims_of
from jobrunner.support.system.portability.files_and_sockets import SocketAddress, peer_uid

# Slots do not need asyncio, which is slow to import.
if TYPE_CHECKING:
    import asyncio

OWNER_ENV = "JOBRUNNER_CLUSTER_OWNER"  # Further trusted uids, separated by commas.
TLS_ADVICE = "put the cluster's ca.pem beside the file of your personal token, or set cluster.tls_ca"

# The uid that owns the file from which this process has read a token, by token. That user knows the token anyway.
_file_owners: dict[str, int] = {}


class UntrustedPeer(PermissionError):
    """The other end of a connection must not get the token."""


class PeerOfOtherUser(UntrustedPeer):
    """The other end of a connection belongs to a local user who is not known to own the cluster."""


def read_token_file(path: Path) -> str:
    """Return the token in a file, and remember who owns that file. Raises OSError or UnicodeDecodeError."""
    with path.open(encoding="utf-8") as file:
        token = file.read().strip()
        _file_owners[token] = os.fstat(file.fileno()).st_uid
    return token


def cluster_owner(token: str) -> int:
    """Return the uid of the cluster's owner as far as a token tells, or else the uid of this process."""
    if grant := claims_of(token):
        return grant.owner_uid
    return _file_owners.get(token, os.geteuid())


def check_recipient(token: str, *, local: SocketAddress, peer: SocketAddress) -> None:
    """Raise UntrustedPeer unless a connection without TLS may carry `token`, or another OSError if it is lost."""
    ip = ip_of(peer[0])
    if ip is None or not ip.is_loopback:
        raise UntrustedPeer(f"{peer[0]} is not loopback, which needs TLS: {TLS_ADVICE}")
    check_local_user(cluster_owner(token), local=local, peer=peer)


def check_transport(token: str, transport: "asyncio.BaseTransport | None") -> None:
    """Like `check_recipient`, for a connection of an event loop."""
    if transport is None or not (peer := transport.get_extra_info("peername")):
        raise ConnectionResetError("the connection is closed")
    check_recipient(token, local=transport.get_extra_info("sockname"), peer=peer)


def check_local_user(owner_uid: int, *, local: SocketAddress, peer: SocketAddress) -> None:
    """Raise PeerOfOtherUser unless a connection within this machine leads to this user, root or the cluster's owner."""
    uid = peer_uid(local=local, peer=peer)
    if uid in (None, 0, os.geteuid(), owner_uid) or str(uid) in os.environ.get(OWNER_ENV, "").split(","):
        return
    raise PeerOfOtherUser(
        f"port {peer[1]} belongs to another user (uid {uid}), so no token was sent; "
        f"only if that user runs the cluster, set {OWNER_ENV}={uid}"
    )
