"""Late, stale and repeated requests must not crash a master, grow its state or produce false responses."""

import threading
from pathlib import Path
from typing import Any

import pytest

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.membership import Membership
from jobrunner.consensus.core.messages import (
    ENTRY_OVERHEAD_BYTES,
    Append,
    Configuration,
    Entry,
    EntryKind,
    Member,
    SnapshotChunk,
    encode_message,
)
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.consensus.core.snapshot import Snapshot
from jobrunner.consensus.storage.store import LogStore, init_store
from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.config import consensus_settings
from jobrunner.master.leader.controller import LOST_WORKERS_KEPT_MAX, ORPHAN_BLOB_S
from jobrunner.master.service.server import trigger_failpoints
from jobrunner.master.state.commands import EndAttempts, EndSession, Offer, PutChunk
from jobrunner.protocol.client import JobState, WaitJob
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.rpc.channel import FRAME_BYTES_MAX, Channel
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import (
    AttemptFailure,
    BlockOffer,
    CommitOutcome,
    CommitTaskResult,
    LossKind,
    ReportLostOutput,
    Verdict,
    WorkerHeartbeat,
)
from jobrunner.support.errors import NotLeader, SessionEnded, UnknownJob
from jobrunner.support.ids import AttemptId, Epoch, MemberId, SessionId, Token
from jobrunner.support.settings.structs import RaftSection, Settings
from jobrunner.support.system.files import FileHandle, RealFileSystem
from tests.support.masters.fake_cluster import JOB, MAP, FakeCluster, cluster, finish_maps, start_job  # noqa: F401 - a fixture
from tests.support.masters.lock_cluster import LockCluster, MasterStub, run


def test_report_for_dropped_job_does_not_crash_leader() -> None:
    """The worker would resend the report and crash each new leader in turn."""
    item = AttemptFailure(AttemptId(JOB, MAP, 0, 0), Token(5), EndCause.EXITED, "")
    trigger_failpoints(EndAttempts(SessionId(1), [item]), [Verdict.GONE], FakeCluster().state)


class DeposedLeader(MasterStub):
    """A deposed leader with stale state, which learns of its replacement from the read barrier."""

    async def barrier(self) -> None:
        raise NotLeader("another leads", leader="")


LATE = SessionId(77)  # It registered with the new leader.


@pytest.mark.parametrize(
    "message",
    [
        WorkerHeartbeat(LATE, Epoch(9), 0, []),
        ReportLostOutput(LATE, AttemptId(JOB, MAP, 0, 0), [], LossKind.MISSING),
        WaitJob(JOB, 0, 0),
    ],
)
def test_deposed_leader_sends_no_negative_responses(message: Any) -> None:
    """A false "session ended" makes a worker kill its attempts, and a false "no such job" makes a client abort."""
    with pytest.raises(NotLeader):
        run(DeposedLeader(LockCluster()).send(message))


def test_confirmed_leader_sends_negative_responses() -> None:
    """A caller that waited for the new leader must eventually get a definite response."""
    front = MasterStub(LockCluster())
    with pytest.raises(SessionEnded):
        run(front.send(WorkerHeartbeat(LATE, Epoch(9), 0, [])))
    with pytest.raises(UnknownJob):
        run(front.send(WaitJob(JOB, 0, 0)))


def test_entries_applied_during_barrier_are_visible() -> None:
    """The barrier exists to bring this master up to date."""
    lagging = LockCluster()
    front = MasterStub(lagging)

    async def barrier() -> None:
        if not lagging.state.sessions.live:
            lagging.register(1)
            lagging.submit()

    front.barrier = barrier  # type: ignore[method-assign]
    assert isinstance(run(front.send(WaitJob(JOB, -1, 0))), JobStatus)
    session = next(iter(lagging.state.sessions.live))
    lost = ReportLostOutput(session, AttemptId(JOB, MAP, 0, 0), [], LossKind.MISSING)
    assert isinstance(run(front.send(lost)), Ack)


def test_single_unreachable_report_does_not_rerun_maps() -> None:
    """A brief network fault must not rerun all of a worker's maps. test_access.py covers lasting ones."""
    masters = LockCluster()
    sessions = start_job(masters, maps=4, reduces=2)
    finish_maps(masters)
    table = masters.state.jobs[JOB].stages[MAP]
    lost = [AttemptId(JOB, MAP, p, table.done_attempt[p]) for p in table.outputs_at(sessions[0])]
    assert len(lost) > 1
    front = MasterStub(masters)
    reader = masters.running("reduce")[0][1].attempt
    run(front.send(ReportLostOutput(sessions[1], reader, lost, LossKind.UNREACHABLE)))
    assert table.done == 4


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


def test_late_publisher_report_is_ignored(cluster: FakeCluster) -> None:  # noqa: F811
    """A committed job must not show an error from a publication that another worker completed."""
    start_job(cluster, failures_max=1)
    for stage in ("map", "reduce"):
        cluster.run_stage(stage)
    cluster.tick()
    session, late = cluster.running("publish")[0]
    cluster.fail(session, late, EndCause.STORAGE)
    cluster.tick()
    cluster.tick()
    session, retract = cluster.running("retract")[0]
    cluster.held[session].pop(retract.token)
    cluster.report(session, CommitTaskResult(retract.attempt, retract.token, CommitOutcome.PUBLISHED))
    cluster.end()
    job = cluster.state.jobs[JOB]
    assert job.cleaned_up and job.state == JobState.COMMITTED and job.error is None
    version = job.version
    refused = CommitTaskResult(late.attempt, late.token, CommitOutcome.REFUSED, "a foreign output")
    assert cluster.report(session, refused) is Verdict.GONE
    assert job.error is None and job.version == version


def test_oldest_lost_workers_are_dropped(cluster: FakeCluster) -> None:  # noqa: F811
    """If each restart uses a new directory, the state would otherwise grow without bound."""
    for name in range(LOST_WORKERS_KEPT_MAX + 3):
        cluster.propose(EndSession(cluster.register(name), "gone"))
    cluster.tick()
    assert list(cluster.state.sessions.lost) == [f"dir{name}" for name in range(3, LOST_WORKERS_KEPT_MAX + 3)]


ME = MemberId("m1")
MEMBERS = (Member(ME, 1, "h1:1"),)
GROUP = Membership.of(1, Configuration(MEMBERS))


class InterleavingFiles(RealFileSystem):
    """A file system that runs `meanwhile` in another thread just before the member's own snapshot is opened."""

    meanwhile: Any = None

    def open(self, path: str) -> FileHandle:  # type: ignore[override]
        if self.meanwhile is not None and path.endswith("20.snapshot"):
            thread = threading.Thread(target=self.meanwhile)
            self.meanwhile = None
            self.thread = thread
            thread.start()
            thread.join(0.05)  # Times out if that thread is blocked on this one.
        return super().open(path)


def test_snapshot_install_during_snapshot_creation_is_safe(tmp_path: Path) -> None:
    """A lagging follower does both. If one removed the other's file, the master would crash."""
    files, directory = InterleavingFiles(), str(tmp_path / "d")
    init_store(directory, cluster_id="c", member=ME, master_id=1, members=MEMBERS, files=files)
    store = LogStore.open(directory, ConsensusSettings(), files)
    installed = []
    arrived = SaveRequest(HardState(2, None, 90), (), Snapshot(90, 2, GROUP, b"theirs"))
    files.meanwhile = lambda: installed.append(store.install(arrived))
    own = store.save_snapshot(Snapshot(20, 1, GROUP, b"ours"))
    files.thread.join(60)
    assert own.data() == b"ours" and installed[0].data() == b"theirs"
    store.close()
    found = LogStore.open(directory, ConsensusSettings(), files)
    assert found.snapshot is not None and found.snapshot.index == 90
    found.close()


def test_queried_blob_is_retained_for_its_job(cluster: FakeCluster) -> None:  # noqa: F811
    """It could otherwise be dropped just before the job that references it arrives."""
    code = blob_hash(b"code")
    cluster.propose(PutChunk(code, 0, 4, b"code"))
    cluster.tick()
    cluster.now += ORPHAN_BLOB_S - 1
    cluster.leader.touch_blobs([code], cluster.now)
    cluster.now += 2
    cluster.tick()
    assert code in cluster.state.blobs.complete
    cluster.now += ORPHAN_BLOB_S
    cluster.tick()
    assert not cluster.state.blobs.names()


def test_offered_block_adds_map_counters_once(cluster: FakeCluster) -> None:  # noqa: F811
    """A map that finished but was never reported must still contribute to the job's counters."""
    sessions = start_job(cluster, maps=2, reduces=1)
    _, start = next(found for found in cluster.running("map") if found[0] == sessions[0])
    again = cluster.register(0, process="p2")
    block = BlockOffer(start.attempt, start.token, 10, 1, 1, {"m": 3})
    assert cluster.propose(Offer(again, [block])) == [True]
    assert cluster.propose(Offer(again, [block])) == [True]
    assert cluster.state.jobs[JOB].tally.counters == {"m": 3}
    third = cluster.register(0, process="p3")
    assert cluster.propose(Offer(third, [block])) == [True]
    assert cluster.state.jobs[JOB].tally.counters == {"m": 3}
