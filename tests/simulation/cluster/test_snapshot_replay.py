"""A state restored from a snapshot at any point is byte-identical to the replayed state, and stays so."""

import logging
import os
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path
from random import Random

import msgspec
import pytest

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.messages import Entry, EntryKind, Member
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.consensus.storage.store import LogStore, init_store
from jobrunner.master.group.corruption_check import START, encode_part
from jobrunner.master.state import snapshot
from jobrunner.master.state.commands import LEVEL
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import SnapshotEncoder, decode_state, encode_state
from jobrunner.support.errors import CorruptData, LogTooNew
from jobrunner.support.ids import MemberId
from tests.simulation.cluster.history import state_bytes
from tests.simulation.cluster.snapshot_entries import entries_of_jobs, entries_of_locks, replay
from tests.support.masters.invariants import check_state

FIXTURES = sorted((Path(__file__).parents[2] / "data").glob("log-*"))  # One per feature level.
SEEDS = int(os.environ.get("JOBRUNNER_SEEDS", "4"))


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


def check_at_random_points(entries: list[bytes], rng: Random) -> None:
    whole = MasterState()
    results = replay(whole, entries)
    final = encode_state(whole)
    encoder, state, done = SnapshotEncoder(), MasterState(), 0
    for point in sorted(rng.sample(range(len(entries) + 1), min(8, len(entries)))):
        replay(state, entries[done:point])
        done = point
        state.service.names.granted.clear()  # Transient; not part of the state.
        data = encoder.encode(state)
        assert data == encode_state(state), f"cached bytes of cleaned-up jobs are stale at {point}"
        restored = decode_state(data)
        check_state(restored)
        assert encode_state(restored) == data, f"snapshot bytes differ at {point}"
        assert state_bytes(restored) == state_bytes(state), f"the restored state differs at {point}"
        assert encode_part(restored, START, 1 << 30) == encode_part(state, START, 1 << 30), f"hashes differ at {point}"
        assert replay(restored, entries[point:]) == results[point:], f"results differ after {point}"
        assert encode_state(restored) == final, f"the final state differs after a restore at {point}"
        assert encode_state(state) == data, f"the restored state shares objects with the original at {point}"


@pytest.mark.ci_cases("1", "2")
@pytest.mark.parametrize("seed", range(1, SEEDS + 1))
def test_job_state_restored_at_any_point_matches_replay(seed: int) -> None:
    """An omitted field would surface only much later, on the one master that was restored."""
    check_at_random_points(entries_of_jobs(seed, hosts=seed % 2 == 1), Random(seed))


@pytest.mark.parametrize("seed", range(1, 5 * SEEDS + 1))
def test_lock_state_restored_at_any_point_matches_replay(seed: int) -> None:
    """Covers locks, the key-value store and cached responses."""
    check_at_random_points(entries_of_locks(seed), Random(seed))


def test_newer_snapshot_is_distinguished_from_corrupt_one() -> None:
    """Exit status 7 calls for an upgrade, and 5 for a repair."""
    data = encode_state(MasterState())
    with pytest.raises(LogTooNew):
        decode_state(data[:8] + struct.pack("<HH", 2, 1) + data[12:])
    with pytest.raises(LogTooNew):
        decode_state(data[:8] + struct.pack("<HH", 1, 99) + data[12:])
    with pytest.raises(LogTooNew, match="intact"):
        decode_state(data[:12] + b"\x90")
    for damaged in (b"", b"JRSTAT", data[:-1], b"X" + data[1:]):
        with pytest.raises(CorruptData):
            decode_state(damaged)


def test_snapshot_from_before_first_release_regains_its_enlarged_stages() -> None:
    """Its jobs lack the last two fields. Without the list, a task would wait for memory that nobody requests."""
    state = MasterState()
    for entry in entries_of_jobs(3, hosts=True):
        replay(state, [entry])
        if state.active:
            break
    (job,) = state.active.values()
    stage = next(iter(job.stages.values()))
    stage.memory[0] = 1 << 30

    image = msgspec.structs.astuple(snapshot._job_image(job))
    saved = snapshot._job_decoder.decode(snapshot._encoder.encode(image[:-2]))
    assert list(snapshot._restore_job(saved).enlarged_stages) == [stage.spec.name]


def write_fixture(fixture: Path) -> None:
    """Write the fixture for a new feature level. Run: python -m tests.simulation.cluster.test_snapshot_replay."""
    shutil.rmtree(fixture, ignore_errors=True)
    member = MemberId("m1")
    members = (Member(member, 0, "127.0.0.1:1"),)
    settings = ConsensusSettings(segment_bytes_max=40_000)
    init_store(str(fixture), cluster_id="c", member=member, master_id=0, members=members)
    # This seed has stage graphs and named outputs.
    jobs = entries_of_jobs(3, hosts=True)
    entries = [*jobs, *entries_of_locks(2, after=jobs)]
    store = LogStore.open(str(fixture), settings)
    state = MasterState()
    for index, data in enumerate(entries, 2):
        store.write(SaveRequest(HardState(2, member, index - 1), (Entry(index, 2, EntryKind.DATA, data),)))
        replay(state, [data])
        if index == len(entries) // 2:
            (fixture / f"{index}.state").write_bytes(encode_state(state))
    store.sync()
    store.close()
    (fixture / "lock").unlink()
    (fixture / "final.snapshot").write_bytes(encode_state(state))


@pytest.mark.parametrize("fixture", FIXTURES, ids=lambda path: path.name)
def test_old_log_and_snapshot_replay_to_recorded_state(fixture: Path, tmp_path: Path) -> None:
    """A version that cannot read older logs would lose the cluster's state on upgrade."""
    directory = tmp_path / "log"
    shutil.copytree(fixture, directory)
    store = LogStore.open(str(directory), ConsensusSettings())
    last = store.log.last_index
    entries: list[Entry] = []
    while len(entries) < last:
        entries += store.read(len(entries) + 1, last, 1 << 30)
    store.close()
    (saved,) = fixture.glob("*.state")
    point = int(saved.stem)
    restored, whole = decode_state(saved.read_bytes()), MasterState()
    replay(restored, [entry.data for entry in entries[point:] if entry.kind == EntryKind.DATA])
    replay(whole, [entry.data for entry in entries if entry.kind == EntryKind.DATA])
    restored.service.names.granted.clear()
    whole.service.names.granted.clear()
    assert state_bytes(restored) == state_bytes(whole)
    assert encode_state(restored) == encode_state(whole)
    final = decode_state((fixture / "final.snapshot").read_bytes())  # Encoded by the version that wrote the log.
    assert encode_state(whole) == encode_state(final)


if __name__ == "__main__":
    write_fixture(Path(__file__).parents[2] / "data" / f"log-{LEVEL}")
