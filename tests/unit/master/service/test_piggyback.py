"""Small responses that a master piggybacks on an instruction, so that the worker need not request them."""

from jobrunner.ids import Epoch, SessionId, Token
from jobrunner.master.service.handlers import piggyback_data
from jobrunner.master.views.jobs import winners
from jobrunner.master.views.map_outputs import MapOutputsCache
from jobrunner.protocol.worker import GetMapOutputs, Instruct
from tests.support.fake_cluster import JOB, MAP, FakeCluster, cluster, finish_maps  # noqa: F401 - a fixture

ROOM = 65_536


def submit(cluster: FakeCluster, *, maps: int) -> None:  # noqa: F811
    cluster.register(1)
    cluster.submit(maps=maps, reduces=2)
    cluster.tick()
    cluster.tick()


def instruction_for(cluster: FakeCluster, stage: str, *, room: int = ROOM) -> tuple[Instruct, Token]:  # noqa: F811
    """Return one instruction for a stage's running attempts, with its piggybacked data, and the first token."""
    starts = [start for _, start in cluster.running(stage)]
    instruct = Instruct(Epoch(1), SessionId(1), 1, list(starts))
    return piggyback_data(cluster.state, instruct, bytes_max=room), starts[0].token


def test_small_job_gets_all_data_piggybacked(cluster: FakeCluster) -> None:  # noqa: F811
    """The worker would otherwise make four sequential requests."""
    submit(cluster, maps=2)
    assert instruction_for(cluster, "setup")[0].blobs == (b"plan" + JOB.encode(), b"code")
    cluster.finish_all("setup")
    cluster.tick()
    cluster.tick()
    maps, _ = instruction_for(cluster, "map")
    assert (maps.blobs, maps.responses) == ((), {})
    finish_maps(cluster)
    reduces, first = instruction_for(cluster, "reduce")
    assert len(reduces.items) == 2
    table = MapOutputsCache(ROOM).part(cluster.state, GetMapOutputs(JOB, MAP, 1))
    assert reduces.responses == {first: table}, "both reduces should share one response"
    cluster.finish_all("reduce")
    for _ in range(3):  # Commit, assign the publication, and send it.
        cluster.tick()
    publish, first = instruction_for(cluster, "publish")
    assert publish.responses == {first: winners(cluster.state, JOB)}


def test_large_data_is_not_piggybacked(cluster: FakeCluster) -> None:  # noqa: F811
    """An instruction must always fit in a frame."""
    submit(cluster, maps=500)
    assert not instruction_for(cluster, "setup", room=10)[0].blobs
    cluster.finish_all("setup")
    while not cluster.state.jobs[JOB].stages[MAP].complete:
        cluster.tick()
        cluster.finish_all("map")
    cluster.tick()
    cluster.tick()
    assert not instruction_for(cluster, "reduce")[0].responses
