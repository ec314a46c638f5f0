"""The fast path for client operations: no asyncio task, and a response in the same cycle that applies them."""

from pathlib import Path
from typing import Any

import msgspec

from jobrunner.cluster.daemons import load_master_web
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.storage.store import LogStore, init_store
from jobrunner.master.config import MasterConfig, consensus_settings
from jobrunner.master.service.server import MasterServer
from jobrunner.protocol.locks import OpenClient, OpenClientResponse, OperationRequest, OperationResponse, Put, Transact
from jobrunner.protocol.messages import message_decoder
from jobrunner.protocol.rpc.connection import Outbox
from jobrunner.support.ids import ClientId, MemberId
from jobrunner.support.settings.structs import Settings
from tests.support.fakes.rpc import dial, run, until

ME, ADDRESS, CLUSTER, TOKEN = MemberId("a" * 32), "127.0.0.1:1", "c" * 32, "the-token"


def test_client_operations_use_no_task_and_respond_when_applied(tmp_path: Path) -> None:
    """A task per operation costs a tenth of a master's throughput. A response deferred to the end of the loop iteration
    would also wait behind the other members' acknowledgements.
    """
    settings = Settings()
    directory = tmp_path / "master-0"
    init_store(str(directory), cluster_id=CLUSTER, member=ME, master_id=0, members=(Member(ME, 0, ADDRESS),))
    config = MasterConfig(CLUSTER, TOKEN, directory, 0, ME, {ME: (0, ADDRESS)}, settings)

    async def main() -> None:
        server = MasterServer(config, LogStore.open(str(directory), consensus_settings(settings)), load_master_web)
        asked, left = _watched(server)
        address = await server.start("127.0.0.1", 0)
        try:
            await until(lambda: server._controller is not None)
            connection = await dial(
                address, cluster_id=CLUSTER, cluster_token=TOKEN, decode=message_decoder().decode, settings=settings
            )
            opened = await connection.call(OpenClient("k", "me", 10_000), 5)
            assert isinstance(opened, OpenClientResponse)
            answered = await connection.call(_put(opened.client), 5)
            assert isinstance(answered, OperationResponse)
            assert [type(message) for message in asked] == [OpenClient]
            assert left == [1]
            await connection.close()
        finally:
            await server.stop()

    run(main)


def _put(client: ClientId) -> OperationRequest:
    return OperationRequest(client, 1, 1, Transact([], [Put("key", b"value")], []))


def _watched(server: MasterServer) -> tuple[list[msgspec.Struct], list[int]]:
    """Record the requests that are handled by a task, and the number of connections with responses at each flush."""
    asked: list[msgspec.Struct] = []
    left: list[int] = []
    answer, outbox = server._requests.handle, server._server.outbox
    cycle_end: Any = server._driver._on_completed

    async def recorded(message: msgspec.Struct) -> msgspec.Struct:
        asked.append(message)
        return await answer(message)

    def answered() -> None:
        assert isinstance(outbox, Outbox)
        if outbox.waiting:
            left.append(len(outbox.waiting))
        cycle_end()
        assert not outbox.waiting

    server._requests.handle = recorded  # type: ignore[method-assign]
    server._driver._on_completed = answered
    return asked, left
