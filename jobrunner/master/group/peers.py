"""The roster of other masters: their addresses, connections and status.

Membership comes from the log. A joining master has no log yet and uses its configuration. An unknown master that
connects also gets a link: it may have been added by entries that have not arrived yet, and it may be the leader or
another master that can supply those entries. A link is an outgoing connection. A master id is the number that operators
use, and a member id is the UUID of the master's directory, which changes if the master is replaced.
"""

import asyncio
import logging
from collections.abc import Callable

import msgspec

from jobrunner.consensus.core.interfaces import MemberList
from jobrunner.master.config import MasterConfig
from jobrunner.protocol.cluster import MasterList, MasterMember
from jobrunner.protocol.rpc.connection import Peer
from jobrunner.protocol.rpc.dialer import ClusterSession, fetch
from jobrunner.protocol.rpc.peers import PeerLinks
from jobrunner.protocol.status import MasterInfo
from jobrunner.support.errors import JobrunnerError, RequestRefused
from jobrunner.support.ids import MemberId

logger = logging.getLogger(__name__)

# How long a status request waits for a master that is already known to be down.
_KNOWN_DOWN_S = 0.5

_MEMBER_BYTES_MAX = 65_536


class PeerAddress(msgspec.Struct, frozen=True):
    master_id: int
    address: str


def master_list(members: MemberList) -> MasterList:
    """Convert the log's membership to its client-facing form."""
    peers = [MasterMember(voter.master_id, voter.id, voter.address, votes=True) for voter in members.voters]
    peers += [MasterMember(peer.master_id, peer.id, peer.address, votes=False) for peer in members.learners]
    return MasterList(members.index, sorted(peers, key=lambda peer: (peer.id, peer.member)))


class Roster:
    """The known masters. Calls `on_change` for each committed membership, `on_removed` if this master is removed."""

    def __init__(
        self,
        config: MasterConfig,
        links: PeerLinks,
        http: ClusterSession,
        *,
        on_change: Callable[[MasterList], None],
        on_removed: Callable[[], None],
    ) -> None:
        self.peers = {member: PeerAddress(*peer) for member, peer in config.members.items()}
        self.committed = MasterList(0, [])  # Empty until it is known.
        self._config = config
        self._links = links
        self._http = http
        self._on_change = on_change
        self._on_removed = on_removed
        # Recently removed members. They stay in `peers` for a while so that they learn of their removal.
        self._leaving: set[MemberId] = set()
        self._was_member = False  # True if this master has been a member at any time since it started.
        # The address and connection count of each master that has connected to this one, including non-members.
        self._inbound_peers: dict[MemberId, tuple[str, int]] = {}
        self._infos: dict[MemberId, MasterInfo] = {}  # Last known status of each master.
        self._probes: dict[MemberId, asyncio.Task[MasterInfo]] = {}  # Status requests in flight.

    def on_members(self, members: MemberList) -> None:
        if members.voters:
            self.peers = {peer.id: PeerAddress(peer.master_id, peer.address) for peer in members.reachable}
            self._leaving = {peer.id for peer in members.leaving}
        self.link()
        if not members.committed or not members.voters:
            return
        is_member = self._config.member in self.peers
        if self._was_member and not is_member:
            logger.warning("this master was removed from the group: stopping")
            self._on_removed()
        self._was_member |= is_member
        masters = master_list(members)
        if masters != self.committed:
            self.committed = masters
            self._on_change(masters)

    def opened(self, peer: Peer) -> None:
        """Record an incoming connection from another master."""
        member = MemberId(peer.identity)
        if peer.listen_address:
            _, count = self._inbound_peers.get(member, ("", 0))
            self._inbound_peers[member] = (peer.listen_address, count + 1)
            self.link()

    def closed(self, peer: Peer) -> None:
        member = MemberId(peer.identity)
        address, count = self._inbound_peers.pop(member, ("", 0))
        if count > 1:
            self._inbound_peers[member] = (address, count - 1)
        elif address:
            self.link()

    def link(self) -> None:
        """Keep links to all members and to unknown masters that have connected."""
        unknown = {member: address for member, (address, _) in self._inbound_peers.items()}
        self._links.set_members(unknown | {member: peer.address for member, peer in self.peers.items()})

    @property
    def own_address(self) -> str:
        peer = self.peers.get(self._config.member)
        if peer is not None:
            return peer.address
        return self._config.address

    def address_of(self, member: MemberId | None) -> str:
        if member is None:
            return ""
        peer = self.peers.get(member)
        if peer is not None:
            return peer.address
        return self._inbound_peers.get(member, ("", 0))[0]

    def master_id_of(self, address: str) -> int | None:
        return next((peer.master_id for peer in self.peers.values() if peer.address == address), None)

    def connected(self) -> dict[int, bool]:
        """Return the connection state of each other master, by master id."""
        others = [(member, peer) for member, peer in self.peers.items() if member != self._config.member]
        return {peer.master_id: self._links.connected(member) for member, peer in others}

    def other_addresses(self) -> list[str]:
        return [peer.address for member, peer in self.peers.items() if member != self._config.member]

    def voter_of(self, master_id: int) -> MemberId:
        """Return the voter with this master id. Raises RequestRefused if there is none."""
        for master in self.committed.masters:
            if master.id == master_id and master.votes:
                return MemberId(master.member)
        raise RequestRefused(f"master {master_id} is not a voter")

    async def infos(self, own_info: MasterInfo) -> list[MasterInfo]:
        """Return the status of all members, sorted by id. Unresponsive ones are "down", with their last known pid."""
        members = [member for member in self.peers if member not in self._leaving]
        infos = await asyncio.gather(*(self.info_of(member, own_info) for member in members))
        return sorted(infos, key=lambda info: (info.id, info.member))

    async def close(self) -> None:
        for probe in self._probes.values():
            probe.cancel()
        await asyncio.gather(*self._probes.values(), return_exceptions=True)

    async def info_of(self, member: MemberId, own_info: MasterInfo) -> MasterInfo:
        """Query a master. The probe continues if the caller stops waiting, so a slow master's recovery is noticed."""
        if member == self._config.member:
            return own_info
        probe = self._probes.get(member)
        if probe is None:
            probe = self._probes[member] = asyncio.create_task(self._probe(member, self.peers[member]))
        last_info = self._infos.get(member)
        if last_info is not None and last_info.role == "down":
            await asyncio.wait([probe], timeout=_KNOWN_DOWN_S)
            return self._infos[member]
        return await asyncio.shield(probe)

    async def _probe(self, member: MemberId, peer: PeerAddress) -> MasterInfo:
        last_info = self._infos.get(member)
        info = MasterInfo(
            id=peer.master_id,
            member=member,
            address=peer.address,
            pid=last_info.pid if last_info else None,
            role="down",
            epoch=0,
            commit_index=0,
            applied_index=0,
        )

        timeout_s = self._config.settings.probe_timeout_s
        try:
            body = await fetch(self._http, peer.address, "/member", bytes_max=_MEMBER_BYTES_MAX, timeout_s=timeout_s)
            response = msgspec.json.decode(body, type=MasterInfo)
            # A different member may have taken over the address.
            if response.member == member:
                info = response
        except (JobrunnerError, msgspec.MsgspecError) as error:
            logger.debug("master %d: %s", peer.master_id, error)
        finally:
            del self._probes[member]

        self._infos[member] = info
        return info
