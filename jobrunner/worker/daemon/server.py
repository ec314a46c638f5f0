"""The agent's server, and the totals that it exposes as metrics. `http_server.py` has its routes.

The agent accepts no RPC requests on its port. Instructions arrive on its outgoing connections to the masters.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from jobrunner.engine.runtime import ipc
from jobrunner.protocol.client import GetJob
from jobrunner.protocol.locks import KeyPage, ReadKeys
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.connection import RejectingHandler
from jobrunner.protocol.rpc.server import RpcServer
from jobrunner.protocol.rpc.tokens import generation_key
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import MapResult, OutputResult
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import JobId
from jobrunner.support.spec.notes import add_counts
from jobrunner.worker.core.attempts import AttemptTable
from jobrunner.worker.directory import AgentConfig
from jobrunner.worker.logs.archive import LogArchive

if TYPE_CHECKING:
    from aiohttp import web


class WorkerTotals:
    """Cumulative metrics since the worker started."""

    def __init__(self) -> None:
        self.session_began = 0.0  # Unix seconds. The worker gets a new session whenever its session expires.
        self.served_bytes = 0  # Bytes of map output served.
        self.phase_us: dict[TaskKind, dict[str, int]] = {}  # Microseconds by kind of task and phase of its work.
        self.phase_bytes: dict[TaskKind, dict[str, int]] = {}
        self.lost_inputs: dict[str, int] = {}  # Times that an attempt could not read map output, by LossKind.

    def add_served_bytes(self, count: int) -> None:
        self.served_bytes += count

    def add(self, message: ipc.AttemptEvent) -> None:
        if isinstance(message, ipc.InputWanted) and message.lost:
            self.lost_inputs[message.kind] = self.lost_inputs.get(message.kind, 0) + 1
        elif isinstance(message, ipc.AttemptFinished) and isinstance(message.report, MapResult | OutputResult):
            notes = message.report.notes
            add_counts(self.phase_us.setdefault(message.kind, {}), notes.phase_us)
            add_counts(self.phase_bytes.setdefault(message.kind, {}), notes.phase_bytes)


class WorkerParts(msgspec.Struct, frozen=True):
    """The worker components that probes and metrics read."""

    config: AgentConfig
    core: AttemptTable  # The state of the worker's attempts and slots.
    masters: MasterClient
    server: RpcServer
    totals: WorkerTotals

    async def token_generation(self, user: str) -> int:
        """Ask the masters for the generation of a user's tokens, which a revocation increases.

        Raises ClusterUnavailable.
        """
        request = ReadKeys(generation_key(user), exact=True)
        keys = await self.masters.call(request, deadline_s=self.config.settings.probe_timeout_s)
        assert isinstance(keys, KeyPage)
        # The generation is the revision of the key's last change.
        return keys.items[0].modified if keys.items else 0


def make_server(
    config: AgentConfig,
    totals: WorkerTotals,
    store: LogArchive,
    *,
    identity: str,
    blocks: Path,  # The directory of the block files (map output).
    # The directory of the task output that is kept for resuming jobs.
    finished: str,
    masters: Callable[[], MasterClient],
) -> RpcServer:
    """Create the agent's server without starting it."""
    server = RpcServer(
        cluster_id=config.cluster_id,
        cluster_token=config.cluster_token,
        settings=config.settings,
        handler=RejectingHandler(),
        role="worker",
        identity=identity,
        name=f"worker-{config.name}",
        host_names=[config.host, config.advertised_host or config.host],
    )

    async def owner_of(job: JobId) -> str:
        try:
            status = await masters().call(GetJob(job), deadline_s=config.settings.probe_timeout_s)
        except JobrunnerError:
            return ""
        assert isinstance(status, JobStatus)
        return status.user

    def load_routes() -> list["web.RouteDef"]:
        from jobrunner.worker.daemon.http_server import worker_routes

        return worker_routes(
            config, store, blocks=blocks, finished=finished, on_sent=totals.add_served_bytes, owner_of=owner_of
        )

    server.load_routes = load_routes
    return server
