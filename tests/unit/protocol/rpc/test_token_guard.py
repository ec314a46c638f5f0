"""Without TLS, no client sends a token to another local user."""

import asyncio
import contextlib
import http.client
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from jobrunner.cli.commands.web import _request_ticket
from jobrunner.client.remote.cluster_connection import read_token
from jobrunner.client.remote.worker_files import WorkerFiles
from jobrunner.cluster.ray.head import is_reachable
from jobrunner.cluster.web.access.login import TicketBody
from jobrunner.engine.shuffle.reduce_side.connections import BlockServerAddress
from jobrunner.protocol.rpc import http_client
from jobrunner.protocol.rpc.address import family_of, join_address
from jobrunner.protocol.rpc.dialer import ClusterSession, fetch
from jobrunner.protocol.rpc.token_guard import OWNER_ENV, PeerOfOtherUser, check_recipient, cluster_owner
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind, Signer
from jobrunner.support.errors import ClusterUnavailable, Denied
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.portability.files_and_sockets import peer_uid
from jobrunner.support.system.portability.selection import LINUX
from tests.support.fakes.rpc import TOKEN, dial, run

OTHER_UID = 54321
THIRD_UID = 54322

pytestmark = pytest.mark.skipif(not LINUX or os.geteuid() != 0, reason="needs root on Linux, to act as other users")


@contextlib.contextmanager
def acting_as(uid: int) -> Iterator[None]:
    """A socket belongs to the user who creates or accepts it."""
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)


def listen_as(uid: int, host: str = "127.0.0.1", port: int = 0) -> socket.socket:
    with acting_as(uid):
        return socket.create_server((host, port), family=family_of(host), dualstack_ipv6=host == "::")


def address_of(listener: socket.socket) -> str:
    return join_address(*listener.getsockname())


def uid_behind(client: socket.socket) -> int | None:
    return peer_uid(local=client.getsockname(), peer=client.getpeername())


def received_by(listener: socket.socket) -> bytes:
    accepted, _ = listener.accept()
    with accepted:
        return accepted.recv(4096)


async def get_log(address: str) -> None:
    session = ClusterSession(TOKEN)
    try:
        await asyncio.wait_for(session.client.get(session.url(address, "/logs")), 5)
    finally:
        await session.close()


def get_blob(address: str) -> None:
    asyncio.run(fetch(ClusterSession(TOKEN), address, "/blobs/a", bytes_max=9, timeout_s=5))


def get_ticket(address: str) -> None:
    _request_ticket([address], TOKEN, TicketBody(role="view", user="ann", seconds=1), timeout_s=5)


CLIENTS: dict[str, tuple[Callable[[str], object], type[Exception]]] = {
    "client": (lambda address: asyncio.run(dial(address)), Denied),
    "worker": (lambda address: run(lambda: dial(address, role="worker"), loop="uvloop"), ClusterUnavailable),
    "blob": (get_blob, ClusterUnavailable),
    "web_log": (lambda address: run(lambda: get_log(address), loop="uvloop"), OSError),
    "log": (lambda address: WorkerFiles(TOKEN, Settings()).read(address, "/logs"), OSError),
    "shuffle": (lambda address: BlockServerAddress(address, None).connect(token=TOKEN, timeout_s=5), OSError),
    "ticket": (get_ticket, ClusterUnavailable),
}


@pytest.mark.parametrize("name", CLIENTS)
def test_other_user_receives_nothing(name: str) -> None:
    call, error = CLIENTS[name]
    with listen_as(OTHER_UID) as listener:
        with pytest.raises(error, match=f"{OWNER_ENV}={OTHER_UID}"):
            call(address_of(listener))
        assert received_by(listener) == b""


def test_ray_of_other_user_is_not_joined(caplog: pytest.LogCaptureFixture) -> None:
    with listen_as(OTHER_UID) as listener:
        assert not is_reachable(address_of(listener), Settings())
        assert received_by(listener) == b""
    assert f"{OWNER_ENV}={OTHER_UID}" in caplog.text


@pytest.mark.parametrize(
    ("bound", "dialed"),
    [("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "127.0.0.9"), ("::", "127.0.0.1"), ("::1", "::1"),
     ("127.0.0.1", "::ffff:127.0.0.1")],
)  # fmt: skip
def test_owner_is_known_before_and_after_accept(bound: str, dialed: str) -> None:
    with listen_as(OTHER_UID, bound) as listener:
        with socket.create_connection((dialed, listener.getsockname()[1])) as client:
            assert uid_behind(client) == OTHER_UID
            with acting_as(THIRD_UID):
                accepted, _ = listener.accept()
            with accepted:
                assert uid_behind(client) == THIRD_UID


def test_half_open_connection_belongs_to_its_listener() -> None:
    """The kernel reports root as the owner of such a connection."""
    with listen_as(OTHER_UID) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 60)
        with socket.create_connection(listener.getsockname()) as client:
            assert uid_behind(client) == OTHER_UID
            listener.close()
            with pytest.raises(ConnectionResetError):
                uid_behind(client)


def test_connection_keeps_its_owner_when_the_daemon_takes_the_port_back() -> None:
    with listen_as(OTHER_UID) as listener, socket.create_connection(listener.getsockname()) as client:
        with acting_as(OTHER_UID):
            accepted, _ = listener.accept()
        listener.close()
        with accepted, listen_as(0, port=client.getpeername()[1]):
            assert uid_behind(client) == OTHER_UID


def test_closed_http_connection_is_not_reopened() -> None:
    with listen_as(0) as listener:
        connection = http_client.connect(address_of(listener), token=TOKEN, certificates=None, timeout_s=5)
        connection.close()
        with pytest.raises(http.client.NotConnected):
            connection.request("GET", "/")


def test_cluster_owner_gets_the_token_of_another_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "token"
    file.write_text("of the owner")
    os.chown(file, OTHER_UID, -1)
    cluster_token = read_token(file)
    grant = Grant(GrantKind.TOKEN, AccessRole.VIEW, "ann", 0, 0, owner_uid=cluster_owner(cluster_token))

    with listen_as(OTHER_UID) as listener, socket.create_connection(listener.getsockname()) as client:

        def check(token: str, *, uid: int) -> None:
            with acting_as(uid):
                check_recipient(token, local=client.getsockname(), peer=client.getpeername())

        check("a copy", uid=OTHER_UID)
        check(cluster_token, uid=0)
        check(Signer(cluster_token).sign(grant), uid=THIRD_UID)
        with pytest.raises(PeerOfOtherUser):
            check("a copy", uid=THIRD_UID)
        monkeypatch.setenv(OWNER_ENV, f"7,{OTHER_UID}")
        check("a copy", uid=THIRD_UID)
