"""All messages that a connection can carry, and their decoder.

Every request can be repeated after a lost reply, because it carries an id: a job, a token or the hash of a blob. If a
handler raises an error of errors.py, the caller gets the same error.
"""

from functools import cache

import msgspec

from jobrunner.ids import Epoch
from jobrunner.protocol.client import ClientMessage
from jobrunner.protocol.cluster import MasterMessage, WorkerMessage
from jobrunner.protocol.doctor import DoctorMessage
from jobrunner.protocol.locks import LockMessage
from jobrunner.protocol.values import Message
from jobrunner.protocol.views import ChangeMessage
from jobrunner.protocol.worker import AgentMessage


class Ack(Message, frozen=True):
    pass


class LeaderChanged(Message, frozen=True):
    """A new leader. Each master pushes this when it learns of the leader, and the leader repeats it every beacon_ms."""

    epoch: Epoch
    address: str  # "" while there is no leader.


AnyMessage = (
    Ack | AgentMessage | ChangeMessage | ClientMessage | DoctorMessage | LeaderChanged | LockMessage | MasterMessage
    | WorkerMessage
)  # fmt: skip
MessageDecoder = msgspec.msgpack.Decoder[AnyMessage]


@cache
def message_decoder(*, strict: bool = False) -> "MessageDecoder":
    """Return the decoder for all messages. It is made once, because that takes long.

    Replies may have integers beyond 64 bits (see big_integers.py). Masters decode with `strict`, which refuses them.
    """
    return msgspec.msgpack.Decoder(AnyMessage, strict=strict)
