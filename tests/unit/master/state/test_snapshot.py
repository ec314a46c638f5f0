"""Snapshots are encoded directly from the live state's memory, which keeps changing afterwards."""

import sys

from jobrunner.master.state.snapshot import SnapshotEncoder, decode_state, encode_state
from jobrunner.support.ids import JobId, StageName
from tests.support.masters.fake_cluster import state_with_tasks


def test_snapshot_is_independent_of_later_state_changes() -> None:
    """A column view that outlived the encoding would block later assignments or alter the snapshot's bytes."""
    state = state_with_tasks(5)
    encoder = SnapshotEncoder()
    kept_frames = []
    sys.setprofile(lambda frame, event, argument: kept_frames.append(frame))
    try:
        data = encoder.encode(state)
    finally:
        sys.setprofile(None)
    before = bytes(data)
    table = state.jobs[JobId("j-1")].stages[StageName("map")]
    table.last_token[0] += 1
    table.state.append(0)
    for column in (table.last_attempt, table.last_token, table.done_attempt, table.owner, table.digest, table.bytes):
        column.append(7)
    assert data == before != encoder.encode(state)
    assert encode_state(decode_state(before)) == before


def test_reused_buffer_holds_only_the_latest_snapshot() -> None:
    encoder = SnapshotEncoder()
    buffer = bytearray()
    for tasks in (5, 500, 50):
        state = state_with_tasks(tasks)
        assert encoder.encode(state, buffer) is buffer
        assert buffer == encode_state(state)
