"""Malformed traffic for a daemon's port, from both unauthenticated and authenticated peers."""

import asyncio
import os
import pickle
import socket
from pathlib import Path

import msgspec

from jobrunner.cluster.directory import ClusterFile
from jobrunner.protocol.rpc.channel import PROTOCOL, Hello, Welcome
from tests.support.fakes.rpc import frames_until_closed, raw_wire

ANSWER_S = 30.0


class _Bomb:
    """An object that creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __reduce__(self) -> tuple[object, ...]:
        return (open, (str(self._path), "w"))


def send_raw(address: str, data: bytes) -> bytes:
    """Send bytes and return the start of the response, or b"" if the connection closes without one."""
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=ANSWER_S) as stranger:
        stranger.sendall(data)
        stranger.shutdown(socket.SHUT_WR)
        return stranger.recv(200)


def unauthenticated_payloads() -> list[bytes]:
    """Return payloads that lack the cluster token."""
    return [
        os.urandom(4096),
        b"\x16\x03\x01\x02\x00" + os.urandom(500),  # The start of a TLS handshake.
        b"\x00\x00\x01\x00" + os.urandom(256),  # A frame that is no Opening.
        # The length of a frame that is too long for one.
        b"\x00\xff\xff\xff",
        b"GET /rpc HTTP/1.1\r\nHost: local",  # Truncated.
        b"GET /rpc HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /rpc HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer no\r\n\r\n",
        b"GET /rpc HTTP/1.1\r\nHost: localhost\r\nX: " + b"a" * 100_000 + b"\r\n\r\n",
    ]


def authenticated_frames(cluster: ClusterFile, member: str, bomb: Path, frame_bytes_max: int) -> list[list[bytes]]:
    """Return authenticated sequences: an opening frame, then one that must close the connection."""
    encode, cluster_id = msgspec.msgpack.encode, cluster.cluster_id
    pickled = pickle.dumps(_Bomb(bomb))
    client = encode(Hello(PROTOCOL, cluster_id, "client", "", "hostile"))
    peer = encode(
        Hello(PROTOCOL, cluster_id, "master", member, "hostile", consensus=(cluster.consensus, cluster.commit_quorum))
    )
    return [
        [os.urandom(100)],
        [pickled],
        [encode(Hello(PROTOCOL + 1, cluster_id, "client", "", "of tomorrow"))],
        [encode(Hello(PROTOCOL, "another", "master", member, "of another cluster"))],
        [client, b"\xc1" + os.urandom(300)],
        [client, pickled],
        [client, b"x" * (frame_bytes_max + 1)],
        [client, encode([[3, {"type": "no such message"}]])],
        [peer, encode([[3, "no consensus message"]])],
        [peer, encode([[3, msgspec.Raw(b"\xc1")]])],
    ]


async def send_frames(address: str, token: str, frames: list[bytes]) -> None:
    """Send frames and wait for the daemon to close the connection. Raise TimeoutError if it does not."""
    async with asyncio.timeout(ANSWER_S):
        wire = await raw_wire(address, frames[0], token)
        for frame in frames[1:]:
            msgspec.msgpack.decode(await wire.receive(1 << 20), type=Welcome)
            wire.send(frame)
        await frames_until_closed(wire)
