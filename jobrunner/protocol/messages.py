"""The union of all messages, and its decoder.

Every request can be retried after a lost response, because it carries an id: a job, a token or a blob hash. Errors from
errors.py that a handler raises are re-raised in the caller.
"""

from functools import cache

import msgspec

from jobrunner.protocol.client import ClientMessage
from jobrunner.protocol.cluster import MasterMessage, WorkerMessage
from jobrunner.protocol.locks import LockMessage
from jobrunner.protocol.status import StatusMessage
from jobrunner.protocol.values import Message
from jobrunner.protocol.worker import AgentMessage
from jobrunner.support.ids import Epoch


class Ack(Message, frozen=True):
    pass


class LeaderChanged(Message, frozen=True):
    """Leader announcement. Each master pushes it on learning of a new leader; the leader repeats it periodically."""

    epoch: Epoch
    address: str  # "" while there is no leader.
    beacon_ms: int = 0  # The interval between these repetitions (beacons). 0 means the setting session.beacon_ms.


AnyMessage = (
    Ack | AgentMessage | ClientMessage | LeaderChanged | LockMessage | MasterMessage | StatusMessage | WorkerMessage
)


@cache
def message_decoder(*, strict: bool = False) -> "msgspec.msgpack.Decoder[AnyMessage]":
    """Return the decoder for all messages. It is cached because it is slow to build.

    Responses may contain integers wider than 64 bits (see big_integers.py). Masters pass `strict` to reject them.
    """
    return msgspec.msgpack.Decoder(AnyMessage, strict=strict)
