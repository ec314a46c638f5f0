"""The web UI and REST API served locally by `jobrunner ui`, as an ordinary client of the masters."""

import secrets
from collections.abc import Sequence
from pathlib import Path

from jobrunner.cluster.web.access.authorization import Authorizer, Caller
from jobrunner.cluster.web.api.app import App
from jobrunner.cluster.web.api.source import read_log
from jobrunner.cluster.web.servers.frontend import HealthCheck, HttpFrontEnd, UiServer
from jobrunner.protocol.client import AttemptInfo
from jobrunner.protocol.discovery import connect_masters
from jobrunner.protocol.status import WorkerState, fetch_cluster_info
from jobrunner.protocol.values import LogChunk, Message
from jobrunner.support.settings.structs import Settings


class ClientBackend:
    """The source of the REST API's data (an ApiBackend). It forwards requests to the masters as a client."""

    def __init__(
        self,
        addresses: Sequence[str],
        cluster_token: str,
        cluster_id: str,
        settings: Settings,
        cluster_directory: Path | None = None,
        cluster_options: str = "",
    ) -> None:
        self.settings = settings
        self.cluster_directory = cluster_directory
        self.cluster_options = cluster_options
        self.masters = connect_masters(addresses, cluster_id=cluster_id, cluster_token=cluster_token, settings=settings)
        self.http = self.masters.session

    async def call(self, message: Message) -> Message:
        response = await self.masters.call(message, deadline_s=self.settings.limits.call_timeout_ms / 1000)
        assert isinstance(response, Message)
        return response

    async def log(self, info: AttemptInfo, stream: str, offset: int) -> LogChunk:
        addresses = []

        # If logs are in shared storage, other workers can serve them too.
        if self.settings.worker.logs_url:
            cluster = await fetch_cluster_info(self.call, stale=True)
            addresses = [worker.address for worker in cluster.workers if worker.state != WorkerState.LOST]
        return await read_log(self, info, stream, offset, addresses)

    def index(self) -> int:
        """Return the index of the last consensus log entry that responses reflect, or 0 if it is unknown."""
        return 0


async def serve_ui(source: ClientBackend, caller: Caller, *, port: int, ticket_s: int) -> tuple[UiServer, str, str]:
    """Serve the web UI on loopback. Return the server, its "host:port" and a single-use sign-in ticket for `caller`.

    Cookies are signed with a per-process secret, so they are useless to any other process. Raises SpecError.
    """

    # Grows with each revocation of tokens. This server revokes none.
    async def generation(user: str) -> int:
        return 0

    authorizer = Authorizer(
        cluster_id=secrets.token_hex(4), cluster_token=secrets.token_hex(32), host_names=(), generation=generation
    )
    frontend = HttpFrontEnd(
        authorizer, App(source).handle, health=lambda: [HealthCheck("masters", ok=bool(source.masters.connected))]
    )
    server = UiServer(frontend)
    address = await server.start("127.0.0.1", port)
    return server, address, frontend.login.make_ticket(caller, ticket_s)
