"""Links between masters: two outgoing connections per peer, for one-way messages.

Latency-sensitive messages (votes, heartbeats, small appends) use the *control* connection; large ones use *bulk*. A
message that cannot be queued immediately is dropped, and the sender is notified. Incoming messages arrive at this
process's server, over connections that the peers opened.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

import msgspec

from jobrunner.protocol.rpc.channel import Role
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.dialer import Dialer, connect
from jobrunner.support.backoff import Backoff
from jobrunner.support.ids import MemberId
from jobrunner.support.settings.structs import Settings

logger = logging.getLogger(__name__)

_REDIAL = Backoff(first_s=0.02, max_s=0.5)

OnMember = Callable[[MemberId], None]


def _refuse(body: bytes) -> msgspec.Struct:
    raise msgspec.ValidationError("unexpected message on an outgoing peer link")


class _PeerLink(NamedTuple):
    address: str
    control: Dialer
    bulk: Dialer

    async def stop(self) -> None:
        await asyncio.gather(self.control.stop(), self.bulk.stop())


class PeerLinks:
    """Connections to all other masters. Must be created inside a running event loop.

    Callbacks run in a later loop iteration, never inside `send`. `on_up(member)`: the control connection opened.
    `on_unreachable(member)`: messages were dropped; called once per iteration. `on_lost(member)`: the control
    connection closed, so that master has probably died.
    """

    def __init__(
        self,
        *,
        member: MemberId,
        name: str,
        address: str = "",
        cluster_id: str,
        cluster_token: str,
        settings: Settings,
        on_unreachable: OnMember,
        on_lost: OnMember,
        on_up: OnMember,
    ) -> None:
        self._member = member
        self._connect = partial(
            connect,
            cluster_id=cluster_id,
            cluster_token=cluster_token,
            identity=member,
            name=name,
            listen_address=address,
            decode=_refuse,
            settings=settings,
            # A suspended peer accepts connections but never responds.
            timeout_s=settings.probe_timeout_s,
        )
        self._on_unreachable = on_unreachable
        self._on_lost = on_lost
        self._on_up = on_up
        self._loop = asyncio.get_running_loop()
        self._links: dict[MemberId, _PeerLink] = {}
        self._stopping: set[asyncio.Task[None]] = set()
        self._unreachable: set[MemberId] = set()  # Reported at the end of this loop iteration.

    def set_members(self, members: Mapping[MemberId, str]) -> None:
        """Connect to exactly these members, excluding this one. Reconnect if an address has changed."""
        for member in list(self._links):
            if members.get(member) != self._links[member].address:
                task = self._loop.create_task(self._links.pop(member).stop())
                self._stopping.add(task)
                task.add_done_callback(self._stopping.discard)
        for member, address in members.items():
            if member != self._member and member not in self._links:
                control = self._keep_connected(member, address, "master")
                self._links[member] = _PeerLink(address, control, self._keep_connected(member, address, "bulk"))

    def send(self, to: MemberId, message: bytes, bulk: bool) -> None:
        """Queue `message` (one msgpack value) for a member, or drop it and report the member as unreachable.

        Raises SpecError if the message does not fit in a frame.
        """
        connection = None
        if link := self._links.get(to):
            dialer = link.bulk if bulk else link.control
            connection = dialer.connection
        if connection is None or not connection.push(message):
            if not self._unreachable:
                self._loop.call_soon(self._report_unreachable)
            self._unreachable.add(to)

    def connected(self, member: MemberId) -> bool:
        link = self._links.get(member)
        return link is not None and link.control.connection is not None

    def ip_of(self, address: str) -> str:
        """Return the IP address at which the master with this address is connected, or ""."""
        connections = (link.control.connection for link in self._links.values() if link.address == address)
        return next((connection.remote_ip for connection in connections if connection), "")

    async def close(self) -> None:
        """Close all connections. No callbacks run afterwards."""
        links = list(self._links.values())
        self._links.clear()
        self._unreachable.clear()
        await asyncio.gather(*(link.stop() for link in links), *self._stopping)

    def _keep_connected(self, member: MemberId, address: str, role: Role) -> Dialer:
        def down(connection: Connection) -> None:
            logger.debug("%s link to %s lost", role, connection.peer)
            if role == "master" and member in self._links:
                self._on_lost(member)

        def up(connection: Connection) -> None:
            logger.debug("%s link to %s open", role, connection.peer)
            if role == "master":
                self._on_up(member)

        return Dialer(
            partial(self._connect, address, role=role, expects=member),
            on_up=up,
            on_down=down,
            on_failure=lambda: None,
            backoff=_REDIAL,
        )

    def _report_unreachable(self) -> None:
        members = self._unreachable
        self._unreachable = set()
        for member in sorted(members):
            self._on_unreachable(member)
