"""Membership changes requested by operators, and automatic replacement of lost masters.

Only the leader changes the membership, one member at a time. Requests are idempotent. A master id is the number that
operators use. A member id belongs to one data directory, so a replacement has the same master id but a new member id.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from pathlib import Path

from jobrunner.consensus.core.interfaces import ConsensusStatus, FollowerStatus
from jobrunner.consensus.core.membership import AddLearner, Promote, Remove
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.core.quorums import quorums_of, voters_needed_for_change
from jobrunner.consensus.driver import Driver
from jobrunner.master.config import MasterConfig
from jobrunner.master.group.peers import master_list
from jobrunner.master.state.commands import RecordEvent
from jobrunner.protocol.cluster import AddMaster, GetMasters, MasterList, MasterMember, PromoteMaster, RemoveMaster
from jobrunner.protocol.discovery import connect_masters
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.status import MasterInfo
from jobrunner.support.errors import (
    ClusterUnavailable,
    CorruptData,
    JobrunnerError,
    MemberBehind,
    MemberRefused,
    QuorumAtRisk,
    RequestRefused,
)
from jobrunner.support.ids import MemberId
from jobrunner.support.settings.structs import RaftSection

logger = logging.getLogger(__name__)

_CHECK_S = 1.0  # Time between checks for lost masters.

# After this long without a leader, a master checks with its peers whether it is still a member.
_ISOLATED_S = 3.0


def group_changes(before: MasterList, after: MasterList) -> list[RecordEvent]:
    """Return events for the masters that joined, were promoted or were removed."""
    previous = {master.member: master for master in before.masters}
    current = {master.member: master for master in after.masters}
    changed = [master for id, master in current.items() if previous.get(id) != master]
    added = [(master, "votes" if master.votes else "joined as a learner") for master in changed]
    removed = [(master, "removed") for id, master in previous.items() if id not in current]
    return [RecordEvent(f"master {master.id} ({master.address})", event) for master, event in added + removed]


class GroupMembership:
    """Handles membership changes.

    `require_leader` raises NotLeader on a non-leader. `addresses` returns the peers' addresses. `on_fatal` exits the
    process. `info_of` asks a member for its status.
    """

    def __init__(
        self,
        config: MasterConfig,
        driver: Driver,
        *,
        require_leader: Callable[[], object],
        addresses: Callable[[], list[str]],
        info_of: Callable[[MemberId], Awaitable[MasterInfo]],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._config = config
        self._driver = driver
        self._require_leader = require_leader
        self._addresses = addresses
        self._info_of = info_of
        self._on_fatal = on_fatal
        self._replacement_task: asyncio.Task[None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._checked_at = 0.0
        self._group: MasterList | None = None  # The membership at this leader's last check.
        self._leader_since: float | None = None

    def start(self, *, fresh: bool) -> None:
        """Start the background task. With `fresh`, this master has an empty directory and joins the group."""
        self._task = asyncio.get_running_loop().create_task(self._join() if fresh else self._watch_for_removal())

    async def stop(self) -> None:
        tasks = [task for task in (self._replacement_task, self._task) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- requests to the leader --------------------------------------------------------------------------------------

    async def handle(self, message: GetMasters | AddMaster | PromoteMaster | RemoveMaster) -> MasterList:
        match message:
            case AddMaster():
                return await self.add(message)
            case PromoteMaster():
                return await self.promote(MemberId(message.member))
            case RemoveMaster():
                return await self.remove(MemberId(message.member))
        return await self.masters()

    async def masters(self) -> MasterList:
        self._require_leader()
        await self._driver.read_barrier()
        return master_list(self._driver.status().members)

    async def add(self, request: AddMaster) -> MasterList:
        """Add a learner.

        Raises RequestRefused if its id already has a learner or its address belongs to another master.
        """
        self._require_leader()
        members = self._driver.status().members
        for other in (*members.voters, *members.learners):
            if other.id == request.member:
                return await self.masters()
            if other.master_id == request.id and other in members.learners:
                # The old learner was lost before promotion, and the new one listens at its address.
                if other.address == request.address:
                    await self._driver.change_members(Remove(other.id))
                    continue
                raise RequestRefused(
                    f"master {request.id} has a learner, member {other.id}: remove it first", member=other.id
                )
            if other.address == request.address and other.master_id != request.id:
                raise RequestRefused(f"{request.address} is the address of master {other.master_id}", member=other.id)
        logger.info("adding master %d (member %s at %s)", request.id, request.member, request.address)
        learner = Member(MemberId(request.member), request.id, request.address)
        return master_list(await self._driver.change_members(AddLearner(learner)))

    async def promote(self, member: MemberId) -> MasterList:
        """Promote a learner to voter. Raises ClusterUnavailable until it has the log and the large blobs."""
        self._require_leader()
        if self._is_voter(member):
            return await self.masters()
        if any(follower.member == member and not follower.caught_up for follower in self._driver.status().followers):
            raise ClusterUnavailable(f"{member} has not caught up yet")
        if self._is_member(member):
            await self._check_backlog(member)
        await self._check_quorum(lambda voters: voters | {member}, member)
        try:
            return master_list(await self._driver.change_members(Promote(member)))
        except MemberBehind as error:
            raise ClusterUnavailable(str(error)) from None
        except MemberRefused:
            if self._is_voter(member):
                # A concurrent request promoted it.
                return await self.masters()
            raise

    async def remove(self, member: MemberId) -> MasterList:
        self._require_leader()
        if not self._is_member(member):
            return await self.masters()
        await self._check_copies_remain(member)
        await self._check_quorum(lambda voters: voters - {member}, member)
        if not self._is_member(member):
            # A concurrent request removed it.
            return await self.masters()
        logger.info("removing member %s", member)
        return master_list(await self._driver.change_members(Remove(member)))

    async def _check_backlog(self, learner: MemberId) -> None:
        """Raise ClusterUnavailable unless a learner has the large blobs of the jobs that were active when it joined."""
        info = await self._info_of(learner)
        if info.role == "down":
            raise ClusterUnavailable(f"{learner} does not respond")
        if info.has_backlog:
            raise ClusterUnavailable(
                f"{learner} is still copying the data of active jobs ({info.missing_blobs} files left)"
            )

    async def _check_copies_remain(self, leaving: MemberId) -> None:
        """Raise ClusterUnavailable if `leaving` still responds, and too few other voters have its large blobs."""
        status = self._driver.status()
        settings = self._config.settings
        responsive = self._responsive(status, within_ms=settings.raft.election_ms)
        if leaving not in responsive or not self._is_voter(leaving):
            return
        remaining_voters = [voter.id for voter in status.members.voters if voter.id != leaving]
        infos = await asyncio.gather(*(self._info_of(voter) for voter in remaining_voters if voter in responsive))
        copying_ids = [str(info.id) for info in infos if info.missing_blobs]
        copies_needed = quorums_of(len(remaining_voters), settings.cluster.commit_quorum).commit
        if copying_ids and len(infos) - len(copying_ids) < copies_needed:
            raise ClusterUnavailable(
                f"the data of active jobs has yet to be copied to master {' and '.join(copying_ids)}"
            )

    def _is_voter(self, member: MemberId) -> bool:
        return any(voter.id == member for voter in self._driver.status().members.voters)

    def _is_member(self, member: MemberId) -> bool:
        members = self._driver.status().members
        return any(other.id == member for other in (*members.voters, *members.learners))

    def _responsive(self, status: ConsensusStatus, *, within_ms: float) -> set[MemberId]:
        """Return this leader and the members that it has heard from in the last `within_ms`."""
        heard = (peer for peer in status.followers if peer.silent_ms is not None and peer.silent_ms < within_ms)
        return {self._config.member, *(peer.member for peer in heard)}

    async def _check_quorum(self, change: Callable[[set[MemberId]], set[MemberId]], member: MemberId) -> None:
        """Raise QuorumAtRisk unless enough of the voters after the change are responsive.

        Responses from before this call are ignored, because a master may have just died. Without a quorum, the group
        could never commit again, not even to undo the change.
        """
        section = self._config.settings.raft
        commit_quorum = self._config.settings.cluster.commit_quorum
        loop = asyncio.get_running_loop()

        responsive = 0
        needed = 0
        voters: set[MemberId] = set()
        began_at = loop.time()
        while loop.time() - began_at < section.election_ms / 1000:
            await asyncio.sleep(section.heartbeat_ms / 1000)
            status = self._driver.status()
            waited_ms = (loop.time() - began_at) * 1000
            voters = change({voter.id for voter in status.members.voters})
            # Allows for in-flight messages and the driver's coarse clock.
            margin_ms = 2 * section.heartbeat_ms
            responsive = len(voters & self._responsive(status, within_ms=waited_ms - margin_ms))

            may_be_up = member in self._responsive(status, within_ms=section.election_ms)
            needed = voters_needed_for_change(
                len(status.members.voters),
                len(voters),
                commit_quorum,
                removes_responsive=may_be_up and member not in voters,
            )
            if responsive >= needed:
                return

        self._require_leader()
        raise QuorumAtRisk(
            f"of the {len(voters)} voters after this change, {responsive} can be reached, but {needed} are needed",
            member=member,
            voters=len(voters),
            responsive=responsive,
        )

    async def check_election_quorum(self) -> None:
        """Raise RequestRefused if this leader can commit, but too few voters are responsive to elect a successor.

        A leadership transfer would fail, and each retry would block proposals for an election timeout.
        """
        section = self._config.settings.raft
        commit_quorum = self._config.settings.cluster.commit_quorum
        loop = asyncio.get_running_loop()
        # A new leader has not heard from its followers yet.
        deadline = loop.time() + section.election_ms / 1000
        while True:
            self._require_leader()
            status = self._driver.status()
            voters = {voter.id for voter in status.members.voters}
            responsive = len(voters & self._responsive(status, within_ms=section.election_ms))
            quorums = quorums_of(len(voters), commit_quorum)
            if not quorums.commit <= responsive < quorums.election:
                return
            if loop.time() >= deadline:
                raise RequestRefused(f"a new leader needs {quorums.election} masters, but only {responsive} respond")
            await asyncio.sleep(section.heartbeat_ms / 1000)

    # --- automatic replacement ---------------------------------------------------------------------------------------

    def tick(self, now: float) -> list[RecordEvent]:
        """Replace a lost master if another member has been started with its master id.

        The leader calls this on every tick. Return the membership changes since the last call, for the event log.
        """
        if self._leader_since is None:
            self._leader_since = now
        if now - self._checked_at < _CHECK_S:
            return []
        self._checked_at = now
        before = self._group
        members = self._driver.status().members
        if members.committed:
            self._group = master_list(members)
        self._replace_lost(now)
        if before is not None and self._group is not None:
            return group_changes(before, self._group)
        return []

    def _replace_lost(self, now: float) -> None:
        if self._replacement_task is not None:
            return
        assert self._leader_since is not None
        lost = find_replacement(self._driver, self._config.settings.raft, led_s=now - self._leader_since)
        if lost is not None:
            self._replacement_task = asyncio.get_running_loop().create_task(self._replace(*lost))

    def on_leadership_lost(self) -> None:
        self._leader_since = self._group = None

    async def _replace(self, old: Member, new: Member) -> None:
        try:
            await self.promote(new.id)
            logger.warning("master %d: member %s is lost, replacing it with %s", old.master_id, old.id, new.id)
            await self.remove(old.id)
        except JobrunnerError as error:
            logger.info("master %d is not replaced yet: %s", old.master_id, error)
        finally:
            self._replacement_task = None

    # --- joining, and detecting removal ------------------------------------------------------------------------------

    async def _join(self) -> None:
        """Join the group as a learner, then request promotion unless another voter has this master id."""
        config = self._config
        peers = self._connect_to_peers()
        try:
            while True:
                try:
                    await peers.call(AddMaster(config.master_id, config.member, config.address))
                    group = await peers.call(GetMasters())
                    assert isinstance(group, MasterList), group

                    predecessors = [
                        master for master in group.masters if master.id == config.master_id and master.votes
                    ]
                    if not predecessors:
                        await peers.call(PromoteMaster(config.member))
                        return
                    if predecessors[0].member != config.member:
                        when = describe_replacement_time(predecessors[0], config)
                        logger.warning("will replace member %s %s", predecessors[0].member, when)
                    return
                except ClusterUnavailable as error:
                    logger.warning("has not joined yet: %s", error)
        except JobrunnerError as error:
            self._on_fatal(error)
        finally:
            await peers.close()

    async def _watch_for_removal(self) -> None:
        """Detect whether this master was removed while it was down, in which case no peer would notify it."""
        while True:
            await asyncio.sleep(_ISOLATED_S)
            config = self._config
            status = self._driver.status()
            is_member = any(member.id == config.member for member in status.members.reachable)
            if is_member and status.leader is not None:
                continue
            group = await self._fetch_group()
            if group is None or group.index < status.members.index:
                continue
            if not any(master.member == config.member for master in group.masters):
                self._on_fatal(
                    CorruptData(
                        f"member {config.member} was removed from the group: {config.directory} cannot rejoin; "
                        f"add a new master with: jobrunner masters add --id {config.master_id} "
                        f"--dir {Path(config.directory).parent}"
                    )
                )
                return

    async def _fetch_group(self) -> MasterList | None:
        if not self._addresses():
            return None
        peers = self._connect_to_peers()
        try:
            group = await peers.call(GetMasters(), deadline_s=self._config.settings.probe_timeout_s)
        except JobrunnerError:
            return None
        finally:
            await peers.close()
        assert isinstance(group, MasterList), group
        return group

    def _connect_to_peers(self) -> MasterClient:
        config = self._config
        return connect_masters(
            self._addresses(),
            cluster_id=config.cluster_id,
            cluster_token=config.cluster_token,
            settings=config.settings,
        )


def find_replacement(driver: Driver, section: RaftSection, *, led_s: float) -> tuple[Member, Member] | None:
    """Find a lost voter and a member with the same master id that can replace it.

    A voter is lost after being unreachable for `raft.replace_after_ms`, or for the longest election timeout if the
    other member listens at its address. `led_s` is how long this master has been the leader.
    """
    after_s = section.replace_after_ms / 1000 or math.inf
    unresponsive_s = 2 * section.election_ms / 1000

    status = driver.status()
    followers: dict[MemberId, FollowerStatus] = {follower.member: follower for follower in status.followers}
    for old in status.members.voters:
        old_status = followers.get(old.id)
        if old_status is None:
            continue

        silent_s = led_s if old_status.silent_ms is None else old_status.silent_ms / 1000
        for new in (*status.members.learners, *status.members.voters):
            if new.master_id == old.master_id and new.id != old.id and new.id in followers:
                if new.address == old.address:
                    timeout_s = min(after_s, unresponsive_s)
                else:
                    timeout_s = after_s
                silent_ms = followers[new.id].silent_ms
                is_responsive = silent_ms is not None and silent_ms / 1000 < timeout_s
                if silent_s >= timeout_s and is_responsive and followers[new.id].caught_up:
                    return old, new
    return None


def describe_replacement_time(lost: MasterMember, config: MasterConfig) -> str:
    """Describe when the master of `config` will replace the voter `lost`, following the rule in `find_replacement`."""
    after_ms = config.settings.raft.replace_after_ms
    if lost.address == config.address:
        return "when it has caught up"
    if after_ms:
        return f"when it has caught up and that member has been unreachable for {after_ms / 1000:g} s"
    return f"only on request: jobrunner masters add --replace {config.master_id} --dir {config.directory.parent}"
