"""Ray cluster logic that can be tested without Ray: scaling, master placement, files and settings."""

import math
import socket
import threading
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from jobrunner import Job
from jobrunner.cli.output.formatting import ray_lines, ray_object
from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import ClusterDir, ClusterFile, Daemon, RayClusterRef, create_cluster_dir
from jobrunner.cluster.ray import head, placement
from jobrunner.cluster.ray.autoscaler import open_tasks
from jobrunner.cluster.ray.autoscaling_policy import (
    ScaledWorker,
    ScalingLimits,
    ScalingPlan,
    better_leader,
    plan_moves,
    plan_workers,
)
from jobrunner.cluster.ray.daemon import (
    DaemonStatus,
    files_to_send,
    is_bootstrapped,
    read_files,
    with_certificates_in,
    write_files,
)
from jobrunner.cluster.ray.head import is_reachable
from jobrunner.cluster.ray.launch import ActorInfo, RayStatus, survives_node_loss
from jobrunner.cluster.ray.placement import assign_bundles, check_section
from jobrunner.cluster.ray.sizing import WorkerSizing, fit_workers
from jobrunner.protocol.client import Edge, EdgeKind, JobState
from jobrunner.protocol.status import JobStatus, StageStatus
from jobrunner.protocol.values import TaskKind
from jobrunner.support.errors import SpecError, Unavailable
from jobrunner.support.ids import StageName, job_id_from_number
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.loader import read_settings
from jobrunner.support.settings.structs import LimitsSection, RaySection, Settings

LIMITS = ScalingLimits(least=1, most=4, slots=2, idle_s=60.0)


def live(number: int, **more: object) -> ScaledWorker:
    return ScaledWorker(number, live=True, **more)  # type: ignore[arg-type]


def test_workers_scale_with_queue_up_to_maximum() -> None:
    """Too few workers delay the queue; too many waste money."""
    assert plan_workers([live(0, running=2)], 3, LIMITS).start == [1, 2]
    assert plan_workers([live(0, running=2)], 100, LIMITS).start == [1, 2, 3]
    assert plan_workers([], 0, LIMITS).start == [0]
    assert plan_workers([live(0), ScaledWorker(1), ScaledWorker(2)], 6, LIMITS).start == []


def test_lost_worker_numbers_are_reused() -> None:
    """Otherwise worker numbers and node directories would accumulate with every scale-up."""
    assert plan_workers([live(1, running=2), live(3, running=2)], 4, LIMITS).start == [0, 2]


def test_idle_worker_is_drained_and_stopped_once_unneeded() -> None:
    """Stopping it earlier would force its map output to be recomputed."""
    workers = [live(0, idle_s=90.0), live(1, idle_s=90.0)]
    assert plan_workers(workers, 0, LIMITS).drain == [1]
    assert plan_workers([live(0), live(1, idle_s=59.0)], 0, LIMITS).drain == []
    assert plan_workers([live(0), live(1, draining=True, needed=3)], 0, LIMITS).stop == []
    assert plan_workers([live(0), live(1, draining=True, running=1)], 0, LIMITS).stop == []
    assert plan_workers([live(0), live(1, draining=True)], 0, LIMITS).stop == [1]


def test_unplaced_worker_is_stopped_when_unneeded() -> None:
    """Otherwise its actor would keep requesting a node from Ray's autoscaler."""
    assert plan_workers([live(0), ScaledWorker(1, idle_s=90.0)], 0, LIMITS).stop == [1]


def test_draining_worker_is_resumed_before_starting_new_one() -> None:
    """Resuming is much cheaper than starting a process and possibly a node."""
    plan = plan_workers([live(0, running=2), live(1, draining=True)], 4, LIMITS)
    assert (plan.resume, plan.start, plan.stop) == ([1], [2], [])


def test_worker_on_draining_node_is_drained_and_replaced() -> None:
    """Otherwise its attempts would be lost with the node despite Ray's advance notice."""
    plan = plan_workers([live(0, running=2, node_draining=True), live(1, running=2)], 0, LIMITS)
    assert (plan.drain, plan.start) == ([0], [2])
    assert plan_workers([live(0, draining=True, node_draining=True), live(1)], 0, LIMITS).stop == [0]


def test_only_runnable_tasks_count_as_queued() -> None:
    """Workers started for reduce tasks would sit idle until the map tasks finish."""
    stages = [StageStatus(StageName("map"), TaskKind.MAP, 10, 4, 2, {}),
              StageStatus(StageName("reduce"), TaskKind.REDUCE, 50, 0, 0, {})]  # fmt: skip
    stages[1] = replace(stages[1], edges=(Edge(StageName("map"), EdgeKind.SHUFFLE),))
    job = JobStatus(job_id_from_number(1), "wc", JobState.RUNNING, None, "/o", "", None, stages, {}, None, False, 1)
    assert open_tasks(job) == 4
    edges = Edge(StageName("map"), EdgeKind.SHUFFLE), Edge(StageName("other"), EdgeKind.SHUFFLE)
    stages[1:] = StageStatus(StageName("other"), TaskKind.MAP, 7, 0, 0, {}), replace(stages[1], edges=edges)
    assert open_tasks(job) == 11


def test_master_is_assigned_bundle_on_node_with_its_directory() -> None:
    """A master placed elsewhere becomes a new member, and a majority cannot be replaced at once."""
    homes = {"a": {2}, "b": {0}, "c": {1}}
    assert assign_bundles(["a", "b", "c"], homes, 3) == [1, 2, 0]
    assert assign_bundles(["a", "x", "b"], homes, 3) == [2, 1, 0]
    assert assign_bundles(["a", "b", "c"], {}, 3) == [0, 1, 2]
    assert sorted(assign_bundles(["m", "m", "m"], {"m": {0, 1, 2}}, 3)) == [0, 1, 2]


def test_quorum_survival_of_single_node_loss() -> None:
    """Three masters on one node would give a false sense of redundancy."""
    assert survives_node_loss(["a", "b", "c"], 2)
    assert not survives_node_loss(["a", "a", "b"], 2)
    assert survives_node_loss(["a", "a", "b", "b", "c"], 3)
    assert not survives_node_loss(["a", "a", "b", "b", "c"], 4)
    assert not survives_node_loss(["a"], 1)


@pytest.mark.parametrize(
    ("section", "word"),
    [
        (RaySection(runtime_env="{"), "ray.runtime_env"),
        (RaySection(worker_resources='["ssd"]'), "ray.worker_resources"),
        (RaySection(worker_resources='{"ssd": "1"}'), "ray.worker_resources"),
        (RaySection(worker_labels='{"zone": 1}'), "ray.worker_labels"),
        (RaySection(directory="/var/{host}"), "ray.directory"),
        (RaySection(directory="nodes"), "ray.directory"),
        (RaySection(workers_min=3, workers_max=2), "ray.workers_max"),
    ],
)
def test_error_names_invalid_setting(section: RaySection, word: str) -> None:
    """Otherwise it would surface as a Ray traceback on another machine."""
    with pytest.raises(SpecError, match=word):
        check_section(section)


@pytest.mark.parametrize("address", ["head", "head:", "head:x", ":6379", "head:99999", "ray://head:10001"])
def test_invalid_ray_address_is_rejected(address: str) -> None:
    """Ray's client would retry for minutes."""
    with pytest.raises(SpecError, match="--ray: found"):
        is_reachable(address, Settings())


def test_actor_does_not_overwrite_files_changed_by_another_actor(tmp_path: Path) -> None:
    """A joining master records its new address there. With the old one, it would retry binding forever."""
    masters = [Daemon(0, "old:1", [], founded=True), Daemon(1, "b:1", [], founded=False)]
    sent = {"cluster.toml": b"", "token": b"secret", "cluster.json": b""}

    def say(address: str, *, founded: bool) -> dict[str, bytes]:
        masters[0].address, masters[1].founded = address, founded
        return sent | {"cluster.json": msgspec.json.encode(ClusterFile("id", masters, [], 1))}

    write_files(tmp_path, say("old:1", founded=False))
    assert not is_bootstrapped(read_files(tmp_path))
    write_files(tmp_path, say("new:1", founded=True))  # A repeated first start replaces the unfounded files.
    write_files(tmp_path, say("old:1", founded=True))
    assert read_files(tmp_path) == say("new:1", founded=True)
    write_files(tmp_path, sent := say("old:1", founded=False), overwrite=True)
    assert read_files(tmp_path) == sent


@pytest.mark.parametrize("says", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"", None])
def test_non_ray_server_is_detected(says: bytes | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray's client would block forever on an unrelated server, a closed connection or a hung GCS."""
    settings = Settings(limits=LimitsSection(call_timeout_ms=100))
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"

        def serve() -> None:
            connection, _ = server.accept()
            with connection:
                if says is None:
                    done.wait(5)
                else:
                    connection.sendall(says)

        done = threading.Event()
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            assert not is_reachable(address, settings)
        finally:
            done.set()
            thread.join()
    assert not is_reachable(address, settings)  # The port is now closed.


def test_workers_move_off_draining_nodes_and_keep_numbers() -> None:
    """Otherwise preemption would permanently cost a fixed-size cluster a worker and its attempts."""
    going = live(1, running=2, node_draining=True, left_s=60.0)
    assert plan_moves([live(0), going], 5.0).drain == [1]
    drained = replace(going, draining=True)
    assert plan_moves([live(0), drained], 5.0) == ScalingPlan(2)
    assert plan_moves([live(0), replace(drained, running=0)], 5.0).move == [1]
    assert plan_moves([live(0), replace(drained, left_s=4.9)], 5.0).move == [1]
    assert plan_moves([live(0, draining=True), live(1)], 5.0) == ScalingPlan(
        2
    )  # Drained by an operator, or already moved.


def test_busy_worker_stops_shortly_before_node_removal() -> None:
    """Otherwise the loss of its attempts would only be detected after a timeout."""
    late = live(0, running=2, node_draining=True, draining=True, left_s=4.0)
    limits = ScalingLimits(least=1, most=4, slots=2, idle_s=60.0, leave_s=5.0)
    assert plan_workers([late, live(1, running=2)], 0, limits).stop == [0]
    assert plan_workers([replace(late, left_s=6.0), live(1, running=2)], 0, limits).stop == []


def test_leadership_moves_off_draining_node() -> None:
    """Otherwise preemption would stall the cluster until the next election."""
    assert better_leader(0, [1, 2], [0]) == 1
    assert better_leader(0, [1, 2], [0, 1]) == 2
    assert better_leader(0, [1, 2], [0, 1, 2]) is None
    assert better_leader(0, [1, 2], [1]) is None
    assert better_leader(None, [1, 2], [0]) is None


def test_certificates_ship_with_files_and_paths_are_rewritten(tmp_path: Path) -> None:
    """The operator's paths do not exist on the nodes, and private keys must not be readable by others."""
    pytest.importorskip("cryptography")
    operator, node = tmp_path / "operator", tmp_path / "node"
    operator.mkdir()
    make_certificates(operator / "tls")
    settings = with_certificates_in(Settings(), operator / "tls")
    (operator / "cluster.toml").write_text(dump_toml(settings))
    (operator / "token").write_text("secret\n")
    cluster = ClusterDir(operator, ClusterFile("id", [], [], 1), "secret")
    cluster.write()
    assert read_files(node) == {}
    sent = files_to_send(cluster)
    write_files(node, sent)
    assert read_settings(node / "cluster.toml").cluster.tls_key == str(node / "key.pem")
    assert {(node / name).stat().st_mode & 0o777 for name in sent} == {0o600}
    assert set(read_files(node)) == set(sent)
    assert "ca.key" not in sent
    (operator / "tls" / "key.pem").unlink()
    with pytest.raises(SpecError, match="tls_key"):
        files_to_send(cluster)


def test_status_reports_problems() -> None:
    """Masters that share a node look healthy until it is lost."""
    standing = DaemonStatus("node", "host", 1, 0, 3, 5)
    actors = [ActorInfo("jr-master-0", standing), ActorInfo("jr-worker-0", None)]
    ray = RayStatus("h:1", "jobrunner", True, False, actors, {"node": 30.4, "other": math.inf})
    lines = "\n".join(ray_lines(ray))
    for word in (
        "masters share nodes",
        "is not running: jr-master-0",
        "not placed on a node: jr-worker-0",
        "draining node node in 30 s: jr-master-0",
    ):
        assert word in lines
    assert ray_object(ray)["draining_nodes"] == {"node": 30.4, "other": None}
    assert ray_object(ray)["quorum_survives_node_loss"] is False
    assert "is unreachable" in ray_lines(RayStatus("h:1", "jobrunner", False))[0]


@pytest.mark.parametrize(
    ("free", "workers", "slots", "size"),
    [
        ([2], None, None, WorkerSizing(1, 2, 1700)),
        ([2], 2, 1, WorkerSizing(2, 1, 700)),  # The defaults of `cluster up`.
        ([8], 2, 1, WorkerSizing(2, 1, 1000)),
        ([0, 8, 8, 16], None, None, WorkerSizing(4, 8, 7700)),
        ([1, 64], None, None, WorkerSizing(1, 64, 63_700)),
        ([8], 3, None, WorkerSizing(3, 2, 2000)),
        ([7.5], None, 2, WorkerSizing(3, 2, 2000)),
        ([0.5], None, None, WorkerSizing(1, 1, 1000)),
        ([], None, None, WorkerSizing(1, 1, 1000)),
    ],
)
def test_workers_fit_free_cpus(free: list[float], workers: int | None, slots: int | None, size: WorkerSizing) -> None:
    assert fit_workers(free, 300, workers=workers, slots=slots) == size


@pytest.mark.parametrize("options", [{"ray": "head"}, {"ray": "ray://h:1"}, {"ray": 1}, {"ray": True, "cluster": "a"}])
def test_invalid_ray_option_is_refused(options: dict[str, object]) -> None:
    with pytest.raises(SpecError, match=r"^ray: "):
        Job(map=str.split).run(input="in", output="out", **options)  # type: ignore[arg-type]


def test_head_that_exits_is_reported_with_its_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = tmp_path / "packages/ray/scripts"
    package.mkdir(parents=True)
    (package.parent / "__init__.py").touch()
    (package / "scripts.py").write_text("raise OSError('no space for the object store')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "packages"))
    monkeypatch.setattr(head, "_create_token", lambda: None)
    monkeypatch.setattr(head, "connect", lambda *arguments, must: False)
    with pytest.raises(Unavailable, match="exited with status 1: OSError: no space for the object store"):
        head._start_head(tmp_path / "cluster", Settings(), 1)


def test_masters_are_bound_to_the_nodes_with_their_directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = create_cluster_dir(tmp_path / "c", Settings(), workers=0, slots=1)
    cluster.file.ray = RayClusterRef("head:1", "jobrunner")
    monkeypatch.setattr(placement, "_drop_group", lambda *_: None)
    monkeypatch.setattr(placement, "_new_group", lambda cluster, count, selectors: selectors)
    selectors = placement._bound_group(cluster, None, {"a": {0, 2}, "b": {2}}, 3)
    assert [selector.get(placement.NODE_LABEL) for selector in selectors] == ["a", None, "b"]
    with pytest.raises(Unavailable, match="directory of master 1, 2"):
        placement._bound_group(cluster, None, {"a": {0}}, 3)


def test_errors_of_ray_are_cut_to_one_line() -> None:
    assert head.first_line(RuntimeError("\nno GCS\n  at frame 1")) == "no GCS"
    assert head.first_line(TimeoutError()) == "TimeoutError"
