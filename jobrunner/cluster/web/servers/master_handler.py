"""The web UI and REST API on a master. Any master serves requests, forwarding to the leader only when necessary."""

import contextlib
import shlex
from pathlib import Path

from aiohttp import web

from jobrunner.cluster.web.access.authorization import READS, Authorizer, Caller
from jobrunner.cluster.web.access.run_link import RUN_USER, run_ticket
from jobrunner.cluster.web.access.session_salt import read_session_salt
from jobrunner.cluster.web.api.app import App
from jobrunner.cluster.web.api.source import read_log
from jobrunner.cluster.web.monitoring.master_metrics import master_metrics
from jobrunner.cluster.web.monitoring.metrics import METRICS, metrics_response
from jobrunner.cluster.web.servers.frontend import HealthCheck, HttpFrontEnd, SharedUiServer
from jobrunner.master.service.server import MasterParts
from jobrunner.protocol.client import AttemptInfo, GetCluster
from jobrunner.protocol.discovery import connect_masters
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.protocol.values import LogChunk, Message
from jobrunner.support.errors import ClusterUnavailable, NotLeader

# A master with more unapplied log entries than this fails the readiness probe.
_BEHIND_MAX = 10_000


class MasterBackend:
    """The REST API's source of data (an ApiBackend), which answers from this master where it can."""

    def __init__(self, parts: MasterParts) -> None:
        self.settings = parts.config.settings
        self.cluster_directory: Path | None = parts.config.directory.parent
        self.cluster_options = shlex.join(["--dir", str(parts.config.directory.parent.absolute())])
        self.http = parts.http
        self._parts = parts
        self._leader: MasterClient | None = None

    async def call(self, message: Message) -> Message:
        # Only the leader knows the workers' health.
        if isinstance(message, GetCluster) and self._is_follower():
            with contextlib.suppress(ClusterUnavailable):
                return await self._call_leader(GetCluster(after=message.after))
        try:
            response = await self._parts.requests.handle(message)
        except NotLeader:
            return await self._call_leader(message)
        assert isinstance(response, Message)
        return response

    def _is_follower(self) -> bool:
        try:
            self._parts.master.require_leader()
        except NotLeader as error:
            return bool(error.fields["leader"])
        return False

    async def _call_leader(self, message: Message) -> Message:
        # The leader may have to probe other masters in turn.
        timeout_s = 2 * self.settings.probe_timeout_s
        response = await self._leader_client().call(message, deadline_s=timeout_s, timeout_s=timeout_s)
        assert isinstance(response, Message)
        return response

    def _leader_client(self) -> MasterClient:
        if self._leader is None:
            config = self._parts.config
            roster = self._parts.roster
            addresses = [*roster.other_addresses(), roster.own_address]
            self._leader = connect_masters(
                addresses, cluster_id=config.cluster_id, cluster_token=config.cluster_token, settings=config.settings
            )
        return self._leader

    async def log(self, info: AttemptInfo, stream: str, offset: int) -> LogChunk:
        addresses = []
        if self.settings.worker.logs_url:
            addresses = [session.address for session in self._parts.master.state.sessions.live.values()]
        return await read_log(self, info, stream, offset, addresses)

    def index(self) -> int:
        return self._parts.driver.status().applied_index

    async def close(self) -> None:
        if self._leader is not None:
            await self._leader.close()


class MasterWebHandler:
    """The handler of the HTTP requests that arrive at a master's RPC port (see rpc/server.py)."""

    def __init__(self, parts: MasterParts) -> None:
        self._parts = parts
        self._source = MasterBackend(parts)
        settings = parts.config.settings
        roster = parts.roster
        authorizer = Authorizer(
            cluster_id=parts.config.cluster_id,
            cluster_token=parts.config.cluster_token,
            host_names=[*settings.web.hosts.split(","), roster.own_address, *roster.other_addresses()],
            generation=parts.master.token_generation,
            session_salt=read_session_salt(parts.config.directory.parent),
        )
        self._app = App(self._source)
        self._frontend = HttpFrontEnd(authorizer, self._handle, health=self._health)
        # The one-time secret in the sign-in link that `jobrunner run` prints.
        ticket = run_ticket(parts.config.cluster_token, parts.config.master_id)
        self._frontend.login.accept_ticket(ticket, Caller(AccessRole.VIEW, RUN_USER))
        self._frontend.on_authenticated.append(parts.server.mark_authenticated)
        self._ui_server = SharedUiServer(self._frontend, settings.web) if settings.web.listen else None

    async def handle(self, request: web.Request) -> web.StreamResponse:
        return await self._frontend.handle(request)

    async def _handle(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        if request.path == METRICS and request.method in READS:
            return await metrics_response(request, await master_metrics(self._parts, self._app.times))
        return await self._app.handle(request, caller)

    def _health(self) -> list[HealthCheck]:
        status = self._parts.driver.status()
        is_voter = any(voter.id == self._parts.config.member for voter in status.members.voters)
        return [
            HealthCheck("event loop", ok=True, critical=True),  # Implied by handling this request.
            HealthCheck("disk", ok=not status.disk_hangs, critical=True),
            HealthCheck("leader", ok=status.leader is not None and not self._parts.master.is_stale()),
            HealthCheck("log", ok=status.behind <= _BEHIND_MAX),
            # It has copied jobs' large blobs.
            HealthCheck("shipped data", ok=not self._parts.master.has_backlog()),
            HealthCheck("voter", ok=is_voter),
        ]

    async def close(self) -> None:
        if self._ui_server is not None:
            await self._ui_server.close()
        await self._source.close()
