"""Tasks prefer the worker that stores their input, if it has a free slot."""

from jobrunner.master.state.commands import Assign, Placement
from jobrunner.protocol.worker import MapResult
from jobrunner.support.ids import StageName
from tests.support.masters.fake_cluster import JOB, MAP, FakeCluster, cluster  # noqa: F401 - a fixture
from tests.support.masters.step_cluster import Chain


def finish_maps(cluster: FakeCluster, sizes: tuple[int, int]) -> None:  # noqa: F811
    """Run one map on each of two workers, with outputs of these sizes."""
    for number in range(2):
        cluster.register(number, slots=2)
    cluster.submit(maps=2, reduces=1)
    cluster.run_stage("setup")
    for (session, start), size in zip(sorted(cluster.running("map")), sizes, strict=True):
        cluster.held[session].pop(start.token)
        cluster.report(session, MapResult(start.attempt, start.token, start.attempt.partition, 1, size, {}))
    cluster.tick()
    cluster.tick()


def test_reduce_prefers_worker_with_most_map_output(cluster: FakeCluster) -> None:  # noqa: F811
    """This avoids fetching the data over the network."""
    finish_maps(cluster, (1, 100))
    ((session, _),) = cluster.running("reduce")
    assert session == cluster.state.jobs[JOB].stages[MAP].owner[1] == max(cluster.held)


def test_map_of_later_step_prefers_worker_with_its_input() -> None:
    """Its entire input is the output of one task."""
    chain = Chain()
    chain.end("1-map")
    first, second = chain.sessions
    name = StageName("1-reduce")
    chain.propose(Assign([Placement(JOB, name, 0, second), Placement(JOB, name, 1, first)]))
    chain.end("1-reduce")
    chain.tick()
    chain.tick()
    running = {start.attempt.partition: session for session, start in chain.running("2-map")}
    assert running == {0: second, 1: first}
