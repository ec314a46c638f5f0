"""The master process: a member of the replicated log, the replicated state, and the RPC server for workers and clients.

On the leader, a tick runs the controller after each change, and every TICK_S to check deadlines.
"""

import asyncio
import contextlib
import logging
import math
import os
import random
import signal
from collections.abc import Coroutine
from functools import partial
from typing import Any

import msgspec

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.interfaces import GroupRules
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.driver import Driver
from jobrunner.consensus.raft.engine import RaftEngine
from jobrunner.consensus.storage.store import MEMBER_FILE, LogStore
from jobrunner.data.storage.temporary import new_temporary_url
from jobrunner.master.apply.containment import entry_failure
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.config import MasterConfig, check_same_rules, consensus_info, consensus_settings
from jobrunner.master.group.backup import Backup, BackupInfo, encode_backup
from jobrunner.master.group.bootstrap import PATH as PEER_STATUS_PATH
from jobrunner.master.group.bootstrap import PeerStatusHandler, check_no_lost_state
from jobrunner.master.group.corruption_monitor import CorruptionMonitor
from jobrunner.master.group.membership import GroupMembership
from jobrunner.master.group.peers import Roster
from jobrunner.master.leader.controller import GAP_S, Controller, LeaderLimits, Proposal
from jobrunner.master.leader.leases import beacon_ms_of, heartbeat_ms_of
from jobrunner.master.locks.limits import limits_of
from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.scheduling.fair_share import sharing_rules
from jobrunner.master.service.clones import CloneDetector
from jobrunner.master.service.handlers import RequestDispatcher
from jobrunner.master.service.integrations import LockHolders, send_notifications
from jobrunner.master.service.large_blobs import LargeBlobs
from jobrunner.master.service.lock_handlers import try_fast_path
from jobrunner.master.service.permissions import check_permitted
from jobrunner.master.service.sanitizing import sanitized
from jobrunner.master.state.commands import (
    LEVEL,
    AnyCommand,
    Assign,
    CommandEntry,
    CommitJob,
    EndAttempts,
    RecordEvent,
    RunOperation,
    Submit,
    at_level,
    decode_entry,
    encode_entry,
)
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import SnapshotEncoder, decode_state
from jobrunner.master.views import worker_status
from jobrunner.protocol import worker as worker_protocol
from jobrunner.protocol.cluster import NewTemporaryUrl, TemporaryUrl
from jobrunner.protocol.host import same_pid_space
from jobrunner.protocol.messages import LeaderChanged, message_decoder
from jobrunner.protocol.rpc.address import split_address
from jobrunner.protocol.rpc.connection import Connection, Respond
from jobrunner.protocol.rpc.dialer import ClusterSession, connect, fetch
from jobrunner.protocol.rpc.peers import PeerLinks
from jobrunner.protocol.rpc.server import LazyHandler, RpcServer, WebLoader
from jobrunner.protocol.rpc.tls import certificates_of
from jobrunner.protocol.rpc.tokens import generation_key
from jobrunner.protocol.rpc.transfer import PATH as LARGE_BLOBS_PATH
from jobrunner.protocol.rpc.turns import RoundRobin, TurnQuota
from jobrunner.protocol.status import ClusterInfo, MasterInfo
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.support.errors import ClusterUnavailable, CorruptData, JobrunnerError, NotLeader, SpecError
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import Epoch, Hash, MemberId, SessionId
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.system.clock import SystemClock, wall_ms
from jobrunner.support.system.gc_pause import gc_paused
from jobrunner.support.system.portability.process_info import process_alive

# --- failpoints: where a test can kill or pause the leader after a job's key commands --------------------------------


def trigger_failpoints(command: AnyCommand, result: object, state: MasterState) -> None:
    """Trigger the failpoints of a successfully applied command."""
    if isinstance(command, Submit):
        failpoint("master.submit.applied")
    elif isinstance(command, Assign):
        failpoint("master.assign.applied")
    elif isinstance(command, CommitJob) and result is True:
        # A premature CommitJob is a no-op.
        failpoint("master.commit.applied")
    elif isinstance(command, EndAttempts):
        for item in command.items:
            # None if the job was evicted before the report arrived.
            job = state.jobs.get(item.attempt.job)
            if job is None:
                continue
            stage = job.stage(item.attempt.stage)
            if stage is None:
                continue

            if stage.spec.final:
                failpoint("master.seal.applied")
            elif isinstance(item, worker_protocol.CommitTaskResult) and stage.spec.kind == TaskKind.PUBLISH:
                failpoint("master.committed.applied")
            elif isinstance(item, worker_protocol.CommitTaskResult) and stage.spec.kind == TaskKind.CLEANUP:
                failpoint("master.cleaned.applied")


# --- server ----------------------------------------------------------------------------------------------------------

logger = logging.getLogger(__name__)

TICK_S = 0.05
# Delays between checks of a worker's process, which may remain visible briefly after its sockets close.
_PROBE_DELAYS_S = (0.0, 0.02, 0.1, 0.5)
_LEVEL_POLL_S = 1.0  # Time between checks of the other masters' feature levels.

# How long a worker may take to find a new leader. Kubernetes caches names for 30 s, and rpc/hosts.py for 10 s more.
_FIRST_HEARTBEAT_S_MAX = 60.0
_PROBES_PER_LEASE = 3

# The minimum delay at which a heartbeat is overdue. Shorter delays are normal on a busy host.
_OVERDUE_MS = 1_000

# Failing ticks are logged this often. If they keep failing, leadership is transferred.
_FAILURE_REPORT_S = 10.0

# A master whose state may be this far out of date accepts no personal tokens.
_STALE_S_MAX = 10.0

_WORKERS_PER_TICK = 64  # The most workers whose attempts one tick reconciles with the state.

# Reads served per event loop iteration. One read barrier can release a read from every worker.
_READS_PER_TURN = 32


def _engine_class(rules: GroupRules) -> type[Engine]:
    """Choose the consensus protocol. Nothing else in a master depends on the choice."""
    if rules.protocol == "raft":
        return RaftEngine
    # Lazy: the import would delay every `jobrunner run`.
    from jobrunner.consensus.paxos.engine import PaxosEngine

    assert rules.protocol == "paxos", rules
    return PaxosEngine


class PeerFrame(msgspec.Struct, frozen=True):
    """A consensus message from another master."""

    data: bytes


class MasterParts(msgspec.Struct, frozen=True):
    """The parts of a master that the web UI, REST and metrics use."""

    master: "MasterServer"
    config: MasterConfig
    requests: RequestDispatcher
    driver: Driver
    roster: Roster
    server: RpcServer
    http: ClusterSession


class MasterServer:
    """Wires together the log, the state, the controller and the network. Must be created in a running event loop."""

    def __init__(self, config: MasterConfig, store: LogStore, load_web: WebLoader[MasterParts]) -> None:
        self.settings = config.settings
        self.state = MasterState()
        self._snapshots = SnapshotEncoder()
        # Safe to reuse: the driver saves each snapshot before requesting the next.
        self._snapshot_buffer = bytearray()
        self.stopped: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()

        self._config = config
        self._clock = SystemClock()
        self._loop = asyncio.get_running_loop()
        self._decoder = message_decoder(strict=True)
        self._requests = RequestDispatcher(self)
        self._is_new_group = store.log.last_index == 1  # The log has only the initial configuration.
        self._must_join = store.log.last_index == 0  # An empty directory: this master must join the group.

        self._controller: Controller | None = None
        self._leader_address = ""
        self._epoch = 0
        self._is_tick_scheduled = False
        self._ticked_at = self._clock.now()
        self._timer: asyncio.TimerHandle | None = None
        self._lock_holders: LockHolders | None = None  # Created on the leader once a job needs an external lock.
        self._beacons = {role: RoundRobin(partial(self._connections_of, role)) for role in ("client", "worker")}
        self._failure_logged_at = -math.inf  # When a failed tick was last logged.

        self._tasks: set[asyncio.Task[None]] = set()
        self._workers: dict[str, Connection] = {}  # Connections for instructions, by the worker's directory.
        self._clones = CloneDetector()
        self._read_quota = TurnQuota(_READS_PER_TURN)

        self._links = self._make_links()
        self._server = self._make_server()
        self._http = ClusterSession(config.cluster_token, certificates_of(config.settings.cluster))
        self._large_blobs = LargeBlobs(config, self._http, state=self._current_state, voters=self._voters)
        self._server.streams[LARGE_BLOBS_PATH] = self._large_blobs.serve
        self._server.submit_streams[LARGE_BLOBS_PATH] = partial(self._large_blobs.serve, only_uploads=True)
        self._roster = Roster(config, self._links, self._http, on_change=self._broadcast, on_removed=self.request_stop)

        self._corruption = CorruptionMonitor(
            config.member,
            check_s=self.settings.raft.check_ms / 1000,
            propose=self.propose,
            members=self._voters,
            fetch=self._fetch,
        )
        self._server.values["/state-hash/"] = self._corruption.read_hash

        self._driver = self._make_driver(store)
        self._server.values[PEER_STATUS_PATH] = PeerStatusHandler(config, self._driver).read_status
        self.membership = GroupMembership(
            config,
            self._driver,
            require_leader=self.require_leader,
            on_fatal=self.request_stop,
            addresses=self._roster.other_addresses,
            info_of=lambda member: self._roster.info_of(member, self.own_info()),
        )

        parts = MasterParts(
            master=self,
            config=config,
            requests=self._requests,
            driver=self._driver,
            roster=self._roster,
            server=self._server,
            http=self._http,
        )
        self._web_handler = self._server.frontend = LazyHandler(load_web, parts)

    def _make_server(self) -> RpcServer:
        config = self._config
        server = RpcServer(
            cluster_id=config.cluster_id,
            cluster_token=config.cluster_token,
            settings=config.settings,
            handler=self,
            role="master",
            identity=config.member,
            name=f"master-{config.master_id}",
            host_names=[split_address(config.address)[0]],
            # Serves simple lock and key operations without an asyncio task.
            fast_path=self._try_fast_path,
        )
        server.generation = self.token_generation
        server.values["/blobs/"] = self._get_blob
        server.values["/member"] = self._get_member
        server.values["/backup"] = self._get_backup
        return server

    def _make_driver(self, store: LogStore) -> Driver:
        return Driver(
            protocol=_engine_class(store.identity.rules),
            store=store,
            machine=self,
            transport=self._links,
            settings=consensus_settings(self.settings),
            clock=self._clock,
            rng=random.Random(),
            on_fatal=self.request_stop,
            on_members=self._roster.on_members,
            on_completed=self._server.outbox.flush,
        )

    def _make_links(self) -> PeerLinks:
        return PeerLinks(
            member=self._config.member,
            name=f"master-{self._config.master_id}",
            address=self._config.address,
            cluster_id=self._config.cluster_id,
            cluster_token=self._config.cluster_token,
            settings=self.settings,
            on_unreachable=lambda member: self._driver.report_unreachable(member),  # noqa: PLW0108 - made after the links
            on_lost=lambda member: self._driver.peer_disconnected(member),  # noqa: PLW0108
            on_up=lambda member: self._driver.peer_connected(member),  # noqa: PLW0108
        )

    async def start(self, host: str, port: int) -> str:
        try:
            address = await self._server.start(host, port)
        except SpecError:
            # The port is taken. Nothing else has been started yet.
            await self._links.close()
            await self._http.close()
            raise
        self._roster.link()  # Connects to the other known masters.
        if self.settings.web.listen:
            self._web_handler.begin()
        # In a new group all logs are equal, so one master campaigns immediately instead of waiting for a timeout.
        await self._driver.start(campaign=self._is_new_group and self._config.master_id == 0)
        self.membership.start(fresh=self._must_join)
        self._start_task(self._large_blobs.run())
        self._timer = self._loop.call_later(TICK_S, self._on_timer)
        return address

    def _broadcast(self, message: msgspec.Struct) -> None:
        self._push_to("client", message)
        self._push_to("worker", message)

    def _push_to(self, role: str, message: msgspec.Struct) -> None:
        for connection in self._connections_of(role):
            connection.push(message)

    def _connections_of(self, role: str) -> list[Connection]:
        return [connection for connection in self._server.connections if connection.role == role]

    def _voters(self) -> tuple[Member, ...]:
        return self._driver.status().members.voters

    def _current_state(self) -> MasterState | None:
        """Return the state, or None if there is no leader and the state may therefore be stale."""
        if not self._leader_address:
            return None
        return self.state

    def has_backlog(self) -> bool:
        """Return whether this master has yet to catch up with the log and the large blobs since it started."""
        status = self._driver.status()
        has_joined = 0 < status.members.index <= status.applied_index
        return self._large_blobs.has_backlog(is_log_current=has_joined and status.behind == 0)

    async def _fetch(self, address: str, path: str, bytes_max: int) -> bytes:
        return await fetch(self._http, address, path, bytes_max=bytes_max, timeout_s=self.settings.probe_timeout_s)

    async def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._stop_leading()
        for task in list(self._tasks):
            task.cancel()
        await self._corruption.stop()
        await self.membership.stop()
        await self._driver.stop()
        await self._links.close()
        await self._web_handler.close()
        await self._server.stop()
        await self._roster.close()
        await self._http.close()

    async def hand_over(self) -> None:
        """Transfer leadership before stopping, to avoid waiting for an election.

        This is bounded by the transfer timeout. If all masters stop at once, it returns when the others are gone.
        """
        if self._controller is not None and any(self._links.connected(voter.id) for voter in self._voters()):
            try:
                await self._driver.transfer()
            except JobrunnerError as error:
                logger.info("stopping without transferring leadership: %s", error)

    def request_stop(self, error: BaseException | None = None) -> None:
        """Make `serve_master` return: at once with a fatal `error`, and otherwise after a graceful shutdown."""
        if not self.stopped.done():
            self.stopped.set_result(error)

    # --- state machine -----------------------------------------------------------------------------------------------

    def apply(self, index: int, epoch: int, data: bytes) -> object:
        entry = decode_entry(data)
        try:
            result = apply_entry(self.state, entry)
        except Exception as error:
            raise entry_failure(self.state, index, data, error) from error

        if not isinstance(result, JobrunnerError):
            self._corruption.applied(index, entry.command, self.state)
        self._requests.applied()
        if self._controller is not None:
            if not isinstance(result, JobrunnerError):
                trigger_failpoints(entry.command, result, self.state)

            # Client operations affect neither jobs nor workers.
            if not isinstance(entry.command, RunOperation):
                self.wake()
        return result

    def snapshot(self) -> bytes | bytearray:
        # Garbage collection would scan the encoder's large temporary lists.
        with gc_paused(freezes=False):
            return self._snapshots.encode(self.state, self._snapshot_buffer)

    def restore(self, data: bytes | bytearray) -> None:
        self.state = decode_state(data)
        self._snapshots = SnapshotEncoder()
        self._corruption.restored()

    def on_leading(self, epoch: int) -> None:
        settings = self.settings
        limits = LeaderLimits(
            ttl_s=settings.session.ttl_ms / 1000,
            queue_max=settings.worker.queue_max,
            jobs_kept_max=settings.limits.jobs_kept_max,
            reconciled_max=_WORKERS_PER_TICK,
            locks=limits_of(settings.locks),
            sharing=sharing_rules(settings),
            settings=settings,
            master=f"master {self._config.master_id} ({self._roster.own_address})",
            sinks={name: sink.events for name, sink in settings.notify.items()},
        )
        self._controller = Controller(Epoch(epoch), self.now(), limits)
        logger.info("became the leader in epoch %d", epoch)

        if self.state.level < LEVEL:
            self._start_task(self._agree_on_level(self._controller))
        self._announce(epoch, self._roster.own_address)
        if self.settings.notify:
            self._start_task(send_notifications(self, self._requests, self._controller))
        for session in self.state.sessions.live.values():
            self._start_task(self._expire_if_exited(session))
            self._start_task(self._await_first_heartbeat(self._controller, session))
        self.wake()

    async def _await_first_heartbeat(self, controller: Controller, session: WorkerSession) -> None:
        """Renew the lease of a worker that has not found this new leader yet, for as long as the worker answers.

        If this master has a new IP address, the worker's name server may still have the old one.
        """
        deadline = self.now() + _FIRST_HEARTBEAT_S_MAX
        while self.now() < deadline:
            await asyncio.sleep(controller.leases.ttl_s / _PROBES_PER_LEASE)
            worker = controller.workers.get(session.id)
            has_reported = worker is not None and worker.has_sent_heartbeat
            if has_reported or self._controller is not controller or session.id not in self.state.sessions.live:
                return

            # A handshake, because the port of a frozen worker accepts connections, and another may have its address.
            with contextlib.suppress(JobrunnerError):
                connection = await connect(
                    session.address,
                    cluster_id=self._config.cluster_id,
                    cluster_token=self._config.cluster_token,
                    role="client",
                    expects=session.directory,
                    decode=self._decoder.decode,
                    settings=self.settings,
                    timeout_s=controller.leases.ttl_s,
                )
                controller.leases.renew(session.id, self.now())
                await connection.close()

    async def _agree_on_level(self, controller: Controller) -> None:
        """Raise the feature level (the version of the log's commands) to LEVEL once every master supports it.

        A new group need not wait, because all its masters have the same version.
        """
        is_new_group = self.state.epoch == 0
        while not is_new_group and self._controller is controller:
            infos = await self._roster.infos(self.own_info())
            if all(info.role != "down" and info.level >= LEVEL for info in infos):
                break
            await asyncio.sleep(_LEVEL_POLL_S)
        controller.level = LEVEL
        self.wake()

    def on_following(self, epoch: int, leader: MemberId | None) -> None:
        self._stop_leading()
        self._announce(epoch, self._roster.address_of(leader))

    def _stop_leading(self) -> None:
        if self._controller is not None:
            logger.info("is no longer the leader")
            self._controller = None
            if self._lock_holders is not None:
                self._lock_holders.stop()
                self._lock_holders = None
            self.membership.on_leadership_lost()
            self._requests.on_leadership_lost()

    def _announce(self, epoch: int, address: str) -> None:
        self._epoch = epoch
        self._leader_address = address
        self._push_to("client", self._announcement("client"))
        self._push_to("worker", self._announcement("worker"))

    def _announcement(self, role: str) -> LeaderChanged:
        # The interval at which the announcement is repeated. 0 stands for `session.beacon_ms`.
        beacon_ms = 0
        if role == "worker":
            beacon_ms = beacon_ms_of(self.settings.session, len(self.state.sessions.live))
        return LeaderChanged(Epoch(self._epoch), self._leader_address, beacon_ms)

    def _send_beacons(self, now: float) -> None:
        """Repeat the announcement of the leader on each connection that is due for it, as a sign of life."""
        for role, beacons in self._beacons.items():
            announcement = self._announcement(role)
            interval_ms = announcement.beacon_ms or self.settings.session.beacon_ms
            for connection in beacons.due(now, interval_s=interval_ms / 1000):
                connection.push(announcement)

    # --- the leader's tick -------------------------------------------------------------------------------------------

    def now(self) -> float:
        return self._clock.now()

    def wall_ms(self) -> int:
        return wall_ms()

    def require_leader(self) -> Controller:
        if self._controller is None:
            leader = self._leader_address
            raise NotLeader("this master is not the leader", leader=leader, leader_ip=self._links.ip_of(leader))
        return self._controller

    def wake(self) -> None:
        if not self._is_tick_scheduled:
            self._is_tick_scheduled = True
            self._loop.call_soon(self._tick)

    def _on_timer(self) -> None:
        now = self.now()
        elapsed = now - self._ticked_at
        self._ticked_at = now
        if elapsed > GAP_S and self._controller is not None:
            logger.warning("event loop stalled for %.1f s: extending leases accordingly", elapsed)
        self._send_beacons(now)
        self._timer = self._loop.call_later(TICK_S, self._on_timer)
        self.wake()

    def _tick(self) -> None:
        self._is_tick_scheduled = False
        self._requests.changed()
        controller = self._controller
        if controller is None:
            return

        try:
            self._corruption.tick(self.state, self.now())
            if self._lock_holders is not None or self.state.external_locks.locks:
                self._lock_holders = self._lock_holders or LockHolders(self)
                self._lock_holders.update(self.state.external_locks)
            for event in self.membership.tick(self.now()):
                self._propose_for(controller, Proposal(event.who, event))

            proposals, instructions = controller.tick(self.state, self.now())
            for proposal in proposals:
                self._propose_for(controller, proposal)
            for instruct in instructions:
                self._instruct(controller, instruct)
            if controller.has_backlog:
                self.wake()
        except Exception as error:
            self._tick_failed(controller, error)

    def _tick_failed(self, controller: Controller, error: Exception) -> None:
        """Report a failed tick and continue. If the failure persists, transfer leadership.

        A tick does not modify the state, and later ticks redo its unfinished work. If the master exited instead, a job
        that triggers the bug would crash every leader in turn, and could never be killed.
        """
        since_s = self.now() - self._failure_logged_at
        if since_s < _FAILURE_REPORT_S:
            return
        self._failure_logged_at = self.now()
        logger.error("the leader's tick failed", exc_info=error)
        master = f"master {self._config.master_id} ({self._roster.own_address})"
        event = RecordEvent(master, "cannot schedule", f"{type(error).__name__}: a bug; its log has the traceback")
        self._propose_for(controller, Proposal("tick failed", event))
        if since_s < 2 * _FAILURE_REPORT_S:
            self._start_task(self.hand_over())

    def _instruct(self, controller: Controller, instruct: worker_protocol.Instruct) -> None:
        """Push an instruction. If it is lost, the worker's heartbeats reveal that, and it is resent."""
        session = self.state.sessions.live[instruct.session]
        connection = self._workers.get(session.directory)
        if connection is None:
            return
        try:
            connection.push(instruct)
        except SpecError as error:
            # The frame is too large. Only schemas are unbounded in size.
            starts = [item for item in instruct.items if isinstance(item, worker_protocol.Start)]
            start = max(starts, key=lambda item: item.schema_bytes)
            message = f"the schema of the output is too large: {error}"
            failure = worker_protocol.AttemptFailure(start.attempt, start.token, EndCause.FATAL, message)
            self._propose_for(controller, Proposal(f"fail {start.token}", EndAttempts(instruct.session, [failure])))

    def _propose_for(self, controller: Controller, proposal: Proposal) -> None:
        def done(result: object) -> None:
            if isinstance(result, JobrunnerError):
                logger.info("%s: %s", proposal.key, result)
            controller.proposal_completed(proposal.key)
            self.wake()

        self._driver.submit(self._encode_entry(proposal.command), done)

    async def propose(self, command: AnyCommand) -> Any:
        return await self._driver.propose(self._encode_entry(command))

    def _encode_entry(self, command: AnyCommand) -> bytes:
        controller = self.require_leader()
        # The first job of a new group may arrive before the entry that raises the level is applied.
        level = min(LEVEL, max(self.state.level, controller.level))
        command = at_level(sanitized(command), level)
        return encode_entry(CommandEntry(level, self.wall_ms(), controller.epoch, command))

    def _try_fast_path(self, peer: Connection, message: msgspec.Struct, respond: Respond) -> bool:
        return try_fast_path(
            message, lambda command, done: self._driver.submit(self._encode_entry(command), done), respond
        )

    async def barrier(self) -> None:
        self.require_leader()
        await self._driver.read_barrier()
        await self._read_quota.wait()
        self.require_leader()

    async def transfer(self, master_id: int) -> int:
        self.require_leader()
        target = self._roster.voter_of(master_id)
        if target != self._config.member:
            await self.membership.check_election_quorum()
        return self._roster.peers[await self._driver.transfer(target)].master_id

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- connections -------------------------------------------------------------------------------------------------

    async def token_generation(self, user: str) -> int:
        """Return a user's token generation, a number that grows with each revocation. Raises ClusterUnavailable."""
        # A login cookie issued for the cluster token has no user and cannot be revoked.
        is_personal = bool(user)
        if is_personal and self.is_stale():
            # It may have missed a revocation.
            raise ClusterUnavailable(
                "this master has no leader: a majority is down, or it is cut off or still starting; for local masters, "
                "run `jobrunner cluster up`; until then, only the cluster token works here"
            )
        keys = self.state.service.keys
        entries = keys.read(generation_key(user), exact=True, after="", bytes_max=1024).items
        return entries[0].modified if entries else 0

    def is_stale(self) -> bool:
        return self._driver.stale_s() >= _STALE_S_MAX

    def decode(self, role: str, body: bytes) -> msgspec.Struct:
        # "bulk" is a master's second connection, for large messages.
        if role in ("master", "bulk"):
            return PeerFrame(body)
        return self._decoder.decode(body)

    async def on_request(self, peer: Connection, message: msgspec.Struct) -> msgspec.Struct:
        if (grant := peer.peer.grant) is not None:
            # The client uses a personal token.
            await self._server.check_valid(grant)
            await check_permitted(grant, message, self)
        if peer.peer.role == "worker":
            if isinstance(message, worker_protocol.RegisterWorker):
                await self._refuse_clone(message, peer)
            elif isinstance(message, worker_protocol.WorkerHeartbeat | worker_protocol.OfferBlocks):
                self._clones.on_request(message.session, peer)
            self._workers[peer.peer.identity] = peer
        if isinstance(message, NewTemporaryUrl):
            root = self.settings.output.temporary_url
            url = root and new_temporary_url(root, self._config.cluster_id, self.wall_ms())
            return TemporaryUrl(url, self.settings.output.temporary_ttl_ms)
        if isinstance(message, worker_protocol.GetBlobRecord):
            return await self._large_blobs.record(message)
        return await self._requests.handle(message)

    async def _refuse_clone(self, message: worker_protocol.RegisterWorker, peer: Connection) -> None:
        """Raise DirectoryCopied if another live process uses the directory of a registering worker."""
        self.require_leader()
        sessions = self.state.sessions
        session = sessions.live.get(sessions.by_directory.get(message.directory, SessionId(-1)))
        if session is None or session.process == message.process:
            return
        # After an ordinary restart the old connection is closed, and the new process need not wait.
        if any(other is not peer and other.peer.identity == message.directory for other in self._server.connections):
            heartbeat_ms = heartbeat_ms_of(self.settings.session, len(sessions.live))
            wait_ms = min(2 * heartbeat_ms, self.settings.limits.call_timeout_ms // 2)
            await self._clones.refuse_if_alive(sessions, session, wait_s=wait_ms / 1000)

    def on_push(self, peer: Connection, message: msgspec.Struct) -> None:
        if isinstance(message, PeerFrame):
            self._driver.receive(MemberId(peer.peer.identity), message.data)

    def on_open(self, peer: Connection) -> None:
        if peer.peer.role in ("worker", "client"):
            if self._roster.committed.masters:
                peer.push(self._roster.committed)
            peer.push(self._announcement(peer.role))
        elif peer.peer.role == "master":
            self._roster.opened(peer.peer)

    def on_close(self, peer: Connection) -> None:
        if peer.peer.role == "master":
            self._roster.closed(peer.peer)
            self._driver.peer_disconnected(MemberId(peer.peer.identity))
        elif peer.peer.role == "worker" and self._workers.get(peer.peer.identity) is peer:
            del self._workers[peer.peer.identity]
            id = self.state.sessions.by_directory.get(peer.peer.identity)
            if id is not None and self._controller is not None:
                self._start_task(self._expire_if_exited(self.state.sessions.live[id]))

    async def _expire_if_exited(self, session: WorkerSession) -> None:
        """Expire a worker's lease immediately if it ran on this host and its process is gone."""
        if not same_pid_space(session.host):
            return
        for pause_s in _PROBE_DELAYS_S:
            await asyncio.sleep(pause_s)
            if not process_alive(session.pid) and self._controller is not None:
                self._controller.leases.track_only(self.state.sessions.live, self.now())
                self._controller.leases.give_up(session.id, "its process exited")
                self.wake()
                return

    # --- values and status -------------------------------------------------------------------------------------------

    async def _get_blob(self, name: str) -> bytes | None:
        return self.state.blobs.complete.get(Hash(name))

    async def _get_member(self, name: str) -> bytes:
        return msgspec.json.encode(self.own_info())

    async def _get_backup(self, name: str) -> bytes:
        """Return a backup that includes every write acknowledged before the request. Leader only."""
        await self.barrier()
        config = self._config
        status = self._driver.status()
        info = BackupInfo(
            cluster_id=config.cluster_id,
            member=config.member,
            index=status.applied_index,
            epoch=status.epoch,
            made_ms=self.wall_ms(),
            complete=True,
            masters=len(status.members.voters),
            slots=config.slots,
            settings=dump_toml(self.settings),
        )
        backup = Backup(info, self._snapshots.encode(self.state))
        return await self._loop.run_in_executor(None, encode_backup, backup)

    def own_info(self) -> MasterInfo:
        status = self._driver.status()
        roster = self._roster
        return MasterInfo(
            id=self._config.master_id,
            member=self._config.member,
            address=roster.own_address,
            pid=os.getpid(),
            role=str(status.role),
            epoch=status.epoch,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            level=LEVEL,
            sync_ms=self._driver.usage().sync_times.quantile_ms(0.99),
            missing_blobs=len(self._large_blobs.blobs_to_copy()),
            has_backlog=self.has_backlog(),
        )

    def suspects(self) -> set[SessionId]:
        """Return the workers with overdue heartbeats. Only the leader tracks them."""
        if self._controller is None:
            return set()
        heartbeat_ms = self.settings.session.heartbeat_ms
        slack_ms = self.settings.session.ttl_ms - heartbeat_ms
        overdue_ms = max(heartbeat_ms, min(_OVERDUE_MS, slack_ms // 2))
        lease_left_s_min = (slack_ms - overdue_ms) / 1000
        leases = self._controller.leases
        now = self.now()
        return {id for id in self.state.sessions.live if leases.remaining(id, now) < lease_left_s_min}

    async def cluster_info(self, after: int | None) -> ClusterInfo:
        infos = []
        # Only the first page lists the masters, because querying a dead master is slow.
        if after is None:
            infos = await self._roster.infos(self.own_info())

        jobs: dict[str, int] = dict(self.state.ended_counts)
        for job in self.state.active.values():
            if not job.ended:
                jobs[job.state] = jobs.get(job.state, 0) + 1

        avoided = {}
        loads = {}
        if self._controller is not None:
            avoided = self._controller.health.reasons(self.now())
            loads = self._controller.loads
        workers, next = worker_status.worker_page(self.state, self.suspects(), avoided, loads, after=after)

        leader_id = self._roster.master_id_of(self._leader_address)
        consensus = consensus_info(self.settings.cluster, len(self._voters()))
        return ClusterInfo(
            cluster_id=self._config.cluster_id,
            leader=leader_id,
            epoch=self._epoch,
            masters=infos,
            workers=workers,
            jobs=jobs,
            consensus=consensus,
            next=next,
        )


# --- daemon ----------------------------------------------------------------------------------------------------------


async def serve_master(
    config: MasterConfig, host: str, port: int, *, load_web: WebLoader[MasterParts], handle_sigint: bool
) -> int:
    """Run a master until SIGTERM or a fatal error. Return the exit status.

    Raises SpecError, CorruptData, LogTooNew or StorageFailed if the master cannot start.
    """
    store = LogStore.open(str(config.directory), consensus_settings(config.settings), config.files)
    try:
        check_same_rules(config.settings.cluster, store.identity.rules, config.directory / MEMBER_FILE)
        await check_no_lost_state(config, store)
    except CorruptData, SpecError:
        store.close()
        raise

    server = MasterServer(config, store, load_web)
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, server.request_stop)
    if handle_sigint:
        loop.add_signal_handler(signal.SIGINT, server.request_stop)

    address = await server.start(host, port)
    logger.info("master %d (member %s) listens on %s, pid %d", config.master_id, config.member, address, os.getpid())

    error = await server.stopped
    if error is None:
        await server.hand_over()
        await server.stop()
        logger.info("stopped")
        return 0

    logger.critical("%s: %s", type(error).__name__, error)
    if not isinstance(error, JobrunnerError):
        return 1
    return error.exit_status
