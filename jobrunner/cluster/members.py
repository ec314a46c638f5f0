"""Online membership changes: adding, replacing and removing masters.

    add        new directory ─► process ─► learner catches up ─► voter
    replace    add under the lost master's id ─► remove the lost member from the group
    remove     remove from the group ─► stop its process ─► rename its directory

Each function skips the steps that are already done, so a command can be rerun after being killed or losing a response.
A new master's UUID is written to cluster.json before its process starts.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec

from jobrunner.cluster.directory import (
    ClusterDir,
    Daemon,
    add_master_entry,
    assign_new_member_id,
    create_master_directory,
    locked,
    set_aside,
)
from jobrunner.cluster.local import masters_of, start_daemons, start_error, stop_daemons
from jobrunner.protocol.client import GetCluster
from jobrunner.protocol.cluster import AddMaster, GetMasters, MasterList, MasterMember, PromoteMaster, RemoveMaster
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.status import ClusterInfo
from jobrunner.support.errors import ClusterUnavailable, SpecError

Log = Callable[[str], None]


class MasterGroup(msgspec.Struct, frozen=True):
    masters: MasterClient
    timeout_s: float

    async def members(self) -> list[MasterMember]:
        return await self.call(GetMasters())

    async def call(self, message: msgspec.Struct, deadline_s: float | None = None) -> list[MasterMember]:
        response = await self.masters.call(message, deadline_s=deadline_s or self.timeout_s)
        assert isinstance(response, MasterList), response
        return response.masters

    async def is_reachable(self, member: str) -> bool:
        """Return True if the leader is in contact with this member."""
        info = await self.masters.call(GetCluster(), deadline_s=self.timeout_s)
        assert isinstance(info, ClusterInfo), info
        return any(master.member == member and master.role != "down" for master in info.masters)


@asynccontextmanager
async def connect_to_group(cluster: ClusterDir, timeout_s: float) -> AsyncIterator[MasterGroup]:
    masters = masters_of(cluster)
    try:
        yield MasterGroup(masters, timeout_s)
    finally:
        await masters.close()


def add_master(directory: Path, master_id: int | None, *, timeout_s: float, log: Log) -> None:
    """Add a master to the group and return once it is a voter.

    If `master_id` is None, resume an interrupted addition, or else use the lowest unused id. Raises SpecError,
    MemberRefused, or ClusterUnavailable if the group is unreachable or the master does not catch up.
    """

    async def work(cluster: ClusterDir) -> None:
        async with connect_to_group(cluster, timeout_s) as group:
            members = await group.members()
            daemon = _master_to_add(cluster, members, master_id)
            if not _is_voter(daemon, members):
                await _join(cluster, group, daemon, log)
            log(f"master {daemon.id} (member {daemon.member}) is now a voter")

    with locked(directory):
        asyncio.run(work(_read_local_cluster(directory)))


def replace_master(directory: Path, master_id: int, *, timeout_s: float, log: Log) -> None:
    """Replace the lost master `master_id` with a new member and directory. Return once the old member is removed.

    Raises SpecError if there is no such master or its process is alive, ClusterUnavailable, or MemberRefused.
    """

    async def work(cluster: ClusterDir) -> None:
        async with connect_to_group(cluster, timeout_s) as group:
            members = [member for member in await group.members() if member.id == master_id]
            daemon = _daemon_of(cluster, master_id, members)
            lost_members = [member for member in members if member.member != daemon.member]
            if _is_voter(daemon, members) and not lost_members:
                if await group.is_reachable(daemon.member):
                    log(f"master {master_id} (member {daemon.member}) is a running voter: there is nothing to replace")
                    return
                lost_members = members
                assign_new_member_id(cluster, daemon)

            for member in lost_members:
                if not member.votes:  # Left over from an interrupted command.
                    await group.call(RemoveMaster(member.member))

            if not _is_voter(daemon, members):
                await _join(cluster, group, daemon, log)
                log(f"master {master_id} (member {daemon.member}) is now a voter")

            for member in lost_members:
                await group.call(RemoveMaster(member.member))
                log(f"the old member {member.member} is removed")

    with locked(directory):
        asyncio.run(work(_read_local_cluster(directory)))


def remove_master(directory: Path, id_or_member: str, *, timeout_s: float, log: Log) -> None:
    """Remove a master, given by id or UUID, from the group. Then stop its process and rename its directory.

    Raises SpecError, ClusterUnavailable, or MemberRefused if it is the last voter or too few others are reachable.
    """

    async def leave(cluster: ClusterDir) -> tuple[str, int]:
        async with connect_to_group(cluster, timeout_s) as group:
            member, master_id = _find_member(cluster, await group.members(), id_or_member)
            await group.call(RemoveMaster(member))
            log(f"master {master_id} (member {member}) is removed")
            return member, master_id

    with locked(directory):
        cluster = _read_local_cluster(directory)
        member, master_id = asyncio.run(leave(cluster))
        for daemon in [daemon for daemon in cluster.file.masters if daemon.member == member]:
            _wait_for_exit(daemon, timeout_s=cluster.settings().probe_timeout_s)
            stop_daemons([daemon])
            renamed = set_aside(cluster.path / f"master-{master_id}")
            if renamed is not None:
                log(f"its directory is kept as {renamed}")
            cluster.file.masters.remove(daemon)
        cluster.write()


# --- files and processes ---------------------------------------------------------------------------------------------


def _read_local_cluster(directory: Path) -> ClusterDir:
    cluster = ClusterDir.read(directory)
    cluster.check_local()
    cluster.check_rules(cluster.settings())
    return cluster


async def _join(cluster: ClusterDir, group: MasterGroup, daemon: Daemon, log: Log) -> None:
    """Add a master as a learner, start its process if necessary, and promote it to voter."""
    await group.call(AddMaster(daemon.id, daemon.member, daemon.address))
    if not daemon.alive and not await group.is_reachable(daemon.member):
        if not daemon.founded and not cluster.has_member(daemon.id):
            # An interrupted command may have left a part of the old log on the master's own disk.
            set_aside(cluster.path / f"master-{daemon.id}")
        create_master_directory(cluster, daemon)
        start_daemons(cluster, [("master", daemon)])
    log(f"master {daemon.id} (member {daemon.member}) is catching up")

    def check_alive() -> None:
        if error := start_error(cluster, "master", daemon):
            raise error from None

    await promote(cluster, group, daemon, check_alive)


async def promote(cluster: ClusterDir, group: MasterGroup, daemon: Daemon, check_alive: Callable[[], None]) -> None:
    """Wait for a learner to catch up, and promote it to voter. `check_alive` raises if its process has ended."""
    settings = cluster.settings()
    deadline = time.monotonic() + settings.cluster.join_timeout_ms / 1000
    while True:
        try:
            await group.call(PromoteMaster(daemon.member), deadline_s=settings.probe_timeout_s)
            return
        except ClusterUnavailable as error:
            check_alive()
            if time.monotonic() > deadline:
                raise ClusterUnavailable(
                    f"master {daemon.id} did not catch up in time and is still a learner: {error}"
                ) from None


def _wait_for_exit(daemon: Daemon, *, timeout_s: float) -> None:
    """Give a removed master time to learn of its removal and exit."""
    deadline = time.monotonic() + timeout_s
    while daemon.alive and time.monotonic() < deadline:
        time.sleep(0.02)


# --- finding masters -------------------------------------------------------------------------------------------------


def _is_voter(daemon: Daemon, members: list[MasterMember]) -> bool:
    return any(member.votes and member.member == daemon.member for member in members)


def _master_to_add(cluster: ClusterDir, members: list[MasterMember], master_id: int | None) -> Daemon:
    if master_id is None:
        voter_ids = {member.id for member in members if member.votes}
        for entry in cluster.file.masters:
            is_unfinished = entry.joins and not _is_voter(entry, members)  # `joins`: added to a running group.
            # Otherwise it replaces a lost voter.
            if is_unfinished and entry.id not in voter_ids:
                return entry
        return add_master_entry(cluster, _free_master_id(cluster, members))
    if master_id < 0:
        raise SpecError(f"--id must be at least 0, not {master_id}")
    daemon = next((master for master in cluster.file.masters if master.id == master_id), None)
    voter = next((member for member in members if member.votes and member.id == master_id), None)
    if voter is not None and (daemon is None or daemon.member != voter.member):
        raise SpecError(f"--id: {master_id} belongs to member {voter.member}: to replace it, use --replace {master_id}")
    return daemon or add_master_entry(cluster, master_id)


def _free_master_id(cluster: ClusterDir, members: list[MasterMember]) -> int:
    taken = {daemon.id for daemon in cluster.file.masters} | {member.id for member in members}
    return next(master_id for master_id in range(len(taken) + 1) if master_id not in taken)


def _daemon_of(cluster: ClusterDir, master_id: int, members: list[MasterMember]) -> Daemon:
    """Return the entry for master `master_id`, creating one if the master is in the group but not in cluster.json."""
    if members and all(daemon.id != master_id for daemon in cluster.file.masters):
        return add_master_entry(cluster, master_id)
    return cluster.master(master_id)


def _find_member(cluster: ClusterDir, members: list[MasterMember], name: str) -> tuple[str, int]:
    """Return a master's UUID and id, even if it remains only in cluster.json."""
    ids_by_uuid = {member.member: member.id for member in members}
    ids_by_uuid.update(
        {daemon.member: daemon.id for daemon in cluster.file.masters if daemon.id not in ids_by_uuid.values()}
    )
    matches = [(member, master_id) for member, master_id in ids_by_uuid.items() if name in (member, str(master_id))]
    if len(matches) > 1:
        uuids = ", ".join(member for member, _ in matches)
        raise SpecError(f"number {name} has {len(matches)} members; name one of them: {uuids}")
    if not matches:
        ids = ", ".join(map(str, sorted(ids_by_uuid.values())))
        raise SpecError(f"this cluster has no master {name!r}; give one of the ids {ids}, or a member's UUID")
    return matches[0]
