"""The consensus settings that a master derives from the user's."""

import pytest

from jobrunner.consensus.core.messages import (
    ENTRY_OVERHEAD_BYTES,
    Append,
    Entry,
    EntryKind,
    SnapshotChunk,
    encode_message,
)
from jobrunner.master.config import consensus_settings
from jobrunner.protocol.rpc.channel import FRAME_BYTES_MAX, Channel
from jobrunner.support.settings.structs import RaftSection, Settings


@pytest.mark.parametrize(
    "settings",
    [
        Settings(),
        Settings(raft=RaftSection(segment_bytes_max=1 << 30)),
    ],
)
def test_peer_messages_fit_in_frame_under_any_settings(settings: Settings) -> None:
    """An oversized snapshot chunk or entry batch would crash each leader in turn."""
    raft, high = consensus_settings(settings), (1 << 53) - 1
    channel = Channel(frame_bytes_max=FRAME_BYTES_MAX, queue_bytes_max=1 << 30, calls_max=1)
    assert channel.push(encode_message(SnapshotChunk(*[high] * 6, bytes(raft.snapshot_chunk_bytes))))
    for size in (raft.append_bytes_max, raft.bulk_bytes_max):
        for count in (1, 3, size // ENTRY_OVERHEAD_BYTES):
            entry = Entry(high, high, EntryKind.DATA, bytes(size // count - ENTRY_OVERHEAD_BYTES))
            assert channel.push(encode_message(Append(high, high, high, high, (entry,) * count)))
