"""A client connection to the masters that follows leader and membership changes."""

from collections.abc import Sequence

from jobrunner.protocol.cluster import MasterList
from jobrunner.protocol.messages import LeaderChanged, message_decoder
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.support.settings.structs import Settings


def connect_masters(
    addresses: Sequence[str], *, cluster_id: str, cluster_token: str, settings: Settings
) -> MasterClient:
    """Return a client that tracks leader and membership changes. Must be called in an event loop."""

    def on_push(connection: Connection, message: object) -> None:
        # The leader repeats this announcement every `beacon_ms`.
        if isinstance(message, LeaderChanged):
            masters.set_leader(message.epoch, message.address, message.beacon_ms, source=connection)
        elif isinstance(message, MasterList):
            masters.set_masters(message.index, [master.address for master in message.masters])

    masters = MasterClient(
        addresses,
        cluster_id=cluster_id,
        cluster_token=cluster_token,
        role="client",
        decode=message_decoder().decode,
        on_push=on_push,
        settings=settings,
    )
    return masters
