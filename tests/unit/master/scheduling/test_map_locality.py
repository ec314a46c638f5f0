"""Maps prefer the hosts of their input, without leaving slots idle or changing any job's share."""

from collections.abc import Sequence
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.apply.map_locality import LOCAL_MAPS, REMOTE_MAPS
from jobrunner.master.scheduling import locality
from jobrunner.master.state.commands import PutChunk, RegisterSession, Submit
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.protocol.client import StageSpec, SubmitJob
from jobrunner.protocol.locations import encode_locations
from jobrunner.protocol.values import Capacity, EndCause, HostInfo, ResourceRequest, TaskKind
from jobrunner.protocol.worker import AttemptFailure
from jobrunner.support.errors import RequestRefused
from jobrunner.support.ids import JobId, SessionId, job_id_from_number
from jobrunner.support.spec.plan_values import DataHost
from tests.support.masters.fake_cluster import JOB, MAP, FakeCluster

HOSTS = [DataHost(f"D{number}.example.org") for number in range(6)]
PRIVATE = DataHost("d0", is_private=True)
SIZES = pytest.mark.parametrize(
    "resources", [ResourceRequest(), ResourceRequest(milli_cpus=2_000)], ids=["one slot", "two slots"]
)


class Hosts(FakeCluster):
    """A cluster in which worker N runs on host dN."""

    def __init__(self, *slots: int) -> None:
        super().__init__()
        self.workers = [self.join(number, count) for number, count in enumerate(slots)]

    def join(self, number: int, slots: int) -> SessionId:
        host, capacity = HostInfo(f"d{number}", "b", "n"), Capacity(1_000 * slots)
        self.propose(RegisterSession(f"dir{number}", "p", number, f"10.0.0.{number}:1", 1, host, slots, capacity))
        return self.register(number)

    def begin(
        self, splits: Sequence[Sequence[DataHost]], job: JobId = JOB, *, resources: ResourceRequest = ResourceRequest(),
        blob: bytes = b"",
    ) -> None:  # fmt: skip
        blob, code = blob or encode_locations(splits), blob_hash(b"code")
        for data in filter(None, (b"code", blob)):
            self.propose(PutChunk(blob_hash(data), 0, len(data), data))
        stages = [StageSpec(MAP, TaskKind.MAP, len(splits), final=True)]
        stages = [replace(stage, resources=resources) for stage in stages]
        submit = SubmitJob(job, "wc", f"/{job}", code, code, stages, 4, 1, resources=resources)
        self.propose(Submit(submit.with_locations(blob_hash(blob)) if blob else submit))

    def settle(self) -> dict[int, SessionId]:
        """Start all runnable maps and return the worker of each."""
        for _ in range(4):
            self.tick()
            self.finish_all("setup")
        return {start.attempt.partition: session for session, start in self.running("map")}

    def fail_at(self, worker: SessionId, cause: EndCause) -> None:
        for start in list(self.held[worker].values()):
            self.fail(worker, start, cause)
            self.leader.on_report(worker, [AttemptFailure(start.attempt, start.token, cause, "")], 10**6, self.now)


@settings(max_examples=40)
@given(
    st.lists(st.integers(1, 3), min_size=1, max_size=4),
    st.lists(st.lists(st.lists(st.sampled_from(HOSTS), max_size=3), min_size=2, max_size=8), min_size=1, max_size=3),
)
def test_locations_change_where_maps_run_but_not_how_many(slots: list[int], jobs: list[list[list[DataHost]]]) -> None:
    """Each job gets the same slots as without locations, and no worker skips a data-local map."""
    plain, located = Hosts(*slots), Hosts(*slots)
    splits_of = {job_id_from_number(number): splits for number, splits in enumerate(jobs)}
    for job, splits in splits_of.items():
        plain.begin([[] for _ in splits], job)
        located.begin(splits, job)
    plain.settle()
    located.settle()
    assert located.state.assigned.slots.jobs == plain.state.assigned.slots.jobs
    for session, start in located.running("map"):
        host, splits = HOSTS[located.workers.index(session)], splits_of[start.attempt.job]
        waiting = located.state.jobs[start.attempt.job].stages[MAP].next_open(len(splits))
        assert host in splits[start.attempt.partition] or not any(host in splits[other] for other in waiting)


@SIZES
def test_nearly_all_maps_are_local_across_windows_and_leader_changes(
    resources: ResourceRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Slots become free one at a time. Assigning in split order would make only a third of the maps local."""
    monkeypatch.setattr(locality, "WINDOW", 32)
    cluster, rng = Hosts(*[2] * 6), Random(1)
    cluster.begin([rng.sample(HOSTS, 2) for _ in range(150)], resources=resources)
    for number in range(150):
        cluster.settle()
        assert len(cluster.state.jobs[JOB].stages[MAP].state) <= number + 12 + 32
        cluster.finish(*rng.choice(cluster.running("map")))
        if number == 70:
            cluster.state = decode_state(encode_state(cluster.state))
            cluster.new_leader()
    cluster.run()
    counters = cluster.state.jobs[JOB].tally.counters
    assert counters[LOCAL_MAPS] == 150 - counters[REMOTE_MAPS] >= 135
    assert not cluster.state.blobs.names()


def test_single_map_runs_on_its_host_and_elsewhere_after_failure() -> None:
    """Otherwise a broken host would use up all its retries."""
    cluster = Hosts(4, 1)
    cluster.begin([[DataHost("files", "10.0.0.1")]])
    assert cluster.settle() == {0: cluster.workers[1]}
    cluster.fail_at(cluster.workers[1], EndCause.STORAGE)
    assert cluster.settle() == {0: cluster.workers[0]}


def test_job_with_corrupt_locations_is_rejected() -> None:
    """If it were accepted, every tick of every leader would raise."""
    with pytest.raises(RequestRefused, match="locations"):
        Hosts(1).begin([[]], blob=b"nonsense")
