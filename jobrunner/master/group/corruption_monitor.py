"""The I/O around corruption_check.py: fetches the other masters' hashes and stops those that differ.

GET /state-hash/INDEX returns this master's hash at a log index, or 404 if it has not applied the entry yet or has
discarded the hash. The state is hashed in parts of bounded size, and one part is compared at a time.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import msgspec

import jobrunner
from jobrunner.consensus.core.messages import Member
from jobrunner.master.group.corruption_check import CorruptionCheck, StateHash, compare_hashes
from jobrunner.master.state.commands import AnyCommand, HashState, StopMaster
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import VERSION
from jobrunner.support.errors import JobrunnerError, StorageFailed
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import MemberId

logger = logging.getLogger(__name__)

# Delay before each request, because a follower may be lagging.
_BACKOFF_S = (0.0, 0.05, 0.2, 0.8)

_RESPONSE_BYTES_MAX = 4096

# Called with address, path and bytes_max. Raises JobrunnerError.
Fetch = Callable[[str, str, int], Awaitable[bytes]]


class CorruptionMonitor:
    """The corruption check of one master. Only the leader calls `tick`."""

    def __init__(
        self,
        member: MemberId,
        *,
        check_s: float,
        members: Callable[[], Iterable[Member]],
        propose: Callable[[AnyCommand], Awaitable[Any]],
        fetch: Fetch,
    ) -> None:
        version = f"{jobrunner.__version__}/{VERSION}"
        self._member = member
        self._check = CorruptionCheck(member, version=version, check_s=check_s)
        self._members = members
        self._propose = propose
        self._fetch = fetch
        self._check_task: asyncio.Task[None] | None = None
        self._undecided = False  # In the last comparison, the hashes differed and none had a majority.

    def applied(self, index: int, command: AnyCommand, state: MasterState) -> None:
        """Process an applied entry. Raises CorruptData if this master must stop."""
        # The failpoint corrupts the first part of the state, so trigger it just before that part is hashed.
        if isinstance(command, HashState) and not command.source and not command.row:
            _inject_corruption(state)
        self._check.applied(index, command, state)

    def restored(self) -> None:
        self._check.restored()

    async def read_hash(self, index: str) -> bytes | None:
        state_hash = None
        if index.isascii() and index.isdigit():
            state_hash = self._check.at(int(index))
        if state_hash is None:
            return None
        return msgspec.json.encode(state_hash)

    def tick(self, state: MasterState, now: float) -> None:
        if self._check_task is not None or not self._check.may_be_due(now) or len(list(self._members())) < 2:
            return
        command = self._check.due(state, now)
        if command is not None:
            self._check_task = asyncio.get_running_loop().create_task(self._check_part(command))

    async def stop(self) -> None:
        if self._check_task is not None:
            self._check_task.cancel()
            await asyncio.gather(self._check_task, return_exceptions=True)

    async def _check_part(self, command: HashState) -> None:
        try:
            await self._propose(command)
            own_hash = self._check.newest
            if own_hash is not None:
                await self._compare(own_hash)
        except JobrunnerError as error:
            self._check.mark_inconclusive()
            logger.info("comparing the masters' states: %s", error)
        finally:
            self._check_task = None

    async def _compare(self, own_hash: StateHash) -> None:
        index = own_hash.index
        members = list(self._members())
        replies = await asyncio.gather(*(self._fetch_hash(member, own_hash) for member in members))
        hashes = {member.id: reply for member, reply in zip(members, replies, strict=True) if reply is not None}
        comparison = compare_hashes(len(members), hashes, own_hash)
        if comparison.undecided and not self._undecided:
            logger.error("the masters' states differ after entry %d, and no majority agrees: %s", index, hashes)
        self._undecided = comparison.undecided
        if comparison.undecided or len(hashes) < len(members):
            self._check.mark_inconclusive()
        for member in comparison.differing:
            reason = f"its hash is {hashes[member].hash[:12]}, a majority of masters has another"
            logger.critical("master %s must stop: %s (entry %d)", member, reason, index)
            await self._propose(StopMaster(member, index, reason))

    async def _fetch_hash(self, member: Member, own_hash: StateHash) -> StateHash | None:
        if member.id == self._member:
            return own_hash
        for pause_s in _BACKOFF_S:
            await asyncio.sleep(pause_s)
            try:
                body = await self._fetch(member.address, f"/state-hash/{own_hash.index}", _RESPONSE_BYTES_MAX)
                return msgspec.json.decode(body, type=StateHash)
            except (JobrunnerError, msgspec.MsgspecError) as error:
                logger.debug("%s: %s", member.address, error)
        return None


def _inject_corruption(state: MasterState) -> None:
    try:
        failpoint("master.state.altered")
    except StorageFailed:
        state.locks.next_token()
        logger.warning("a failpoint has altered this master's state")
