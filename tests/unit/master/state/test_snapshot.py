"""The masters' state as bytes: taken from the state's own memory, which goes on changing."""

from jobrunner.ids import JobId, StageName
from jobrunner.master.state.snapshot import SnapshotEncoder, decode_state, encode_state
from tests.support.fake_cluster import state_with_tasks


def test_tables_change_and_grow_after_a_snapshot_and_the_snapshot_stays_as_it_was() -> None:
    """A view of a column that outlives the encoding would stop every later assignment, or show in the bytes."""
    state = state_with_tasks(5)
    encoder = SnapshotEncoder()
    data = encoder.encode(state)
    before = bytes(data)
    table = state.jobs[JobId("j-1")].stages[StageName("map")]
    table.last_token[0] += 1
    table.state.append(0)
    for column in (table.last_attempt, table.last_token, table.done_attempt, table.owner, table.digest, table.bytes):
        column.append(7)
    assert data == before != encoder.encode(state)
    assert encode_state(decode_state(before)) == before
