"""The short form of consensus messages in scenarios and traces."""

from jobrunner.consensus.core.messages import (
    Append,
    AppendReply,
    ConsensusMessage,
    Heartbeat,
    HeartbeatReply,
    SnapshotChunk,
    SnapshotReply,
)
from jobrunner.consensus.raft.messages import PreVoteReply, PreVoteRequest, VoteReply, VoteRequest


def describe(message: ConsensusMessage) -> str:
    return f"{type(message).__name__} term={message.term} {_details(message)}".rstrip()


def _details(message: ConsensusMessage) -> str:
    match message:
        case Append():
            entries = ", ".join(map(str, message.entries))
            return f"prev={message.prev_term}/{message.prev_index} commit={message.commit} [{entries}]"
        case AppendReply(rejected=True):
            return f"rejected={message.index} hint={message.hint_term}/{message.hint_index}"
        case AppendReply():
            return f"match={message.index}"
        case Heartbeat(round=0):
            return f"commit={message.commit}"
        case HeartbeatReply(round=0):
            return ""
        case SnapshotChunk():
            end = message.offset + len(message.data)
            return f"{message.snapshot_term}/{message.index} {message.offset}-{end} of {message.size}"
        case SnapshotReply():
            return f"index={message.index} from={message.offset}"
        case VoteRequest(transfer=True):
            return f"last={message.last_term}/{message.last_index} transfer"
        case PreVoteRequest() | VoteRequest():
            return f"last={message.last_term}/{message.last_index}"
        case PreVoteReply() if message.missing is not None:
            return f"refused: lacks {describe(message.missing)}"
        case PreVoteReply() | VoteReply():
            return "granted" if message.granted else "refused"

    return " ".join(f"{name}={getattr(message, name)}" for name in message.__struct_fields__ if name != "term")
