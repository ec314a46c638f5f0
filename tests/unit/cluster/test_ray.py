"""What of a cluster on Ray is decided without Ray: how many workers, which master where, which files and settings."""

import math
import socket
import threading
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from jobrunner.cli.present import ray_lines, ray_object
from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import ClusterDir, ClusterFile, Daemon
from jobrunner.cluster.ray import head
from jobrunner.cluster.ray.autoscaler import open_tasks
from jobrunner.cluster.ray.autoscaling_policy import Limits, Plan, Worker, better_leader, plan_moves, plan_workers
from jobrunner.cluster.ray.daemon import (
    DaemonStatus,
    files_to_send,
    is_founded,
    read_files,
    with_certificates_in,
    write_files,
)
from jobrunner.cluster.ray.head import is_reachable
from jobrunner.cluster.ray.launch import Actor, RayStatus, survives_node_loss
from jobrunner.cluster.ray.placement import assign_bundles, check_section
from jobrunner.errors import SpecError
from jobrunner.ids import StageName, job_id_from_number
from jobrunner.protocol.client import JobState, JobStatus, StageStatus
from jobrunner.protocol.values import TaskKind
from jobrunner.spec.settings import RaySection, Settings
from jobrunner.spec.settings_file import dump_toml, read_settings

LIMITS = Limits(least=1, most=4, slots=2, idle_s=60.0)


def live(number: int, **more: object) -> Worker:
    return Worker(number, live=True, **more)  # type: ignore[arg-type]


def test_a_queue_gets_as_many_workers_as_it_fills_up_to_the_most() -> None:
    """Too few and the queue waits, too many and they are paid for nothing."""
    assert plan_workers([live(0, running=2)], 3, LIMITS).start == [1, 2]
    assert plan_workers([live(0, running=2)], 100, LIMITS).start == [1, 2, 3]
    assert plan_workers([], 0, LIMITS).start == [0]
    assert plan_workers([live(0), Worker(1), Worker(2)], 6, LIMITS).start == []


def test_numbers_of_lost_workers_are_used_again() -> None:
    """Numbers would grow with every scaling, and directories on the nodes with them."""
    assert plan_workers([live(1, running=2), live(3, running=2)], 4, LIMITS).start == [0, 2]


def test_an_idle_worker_is_drained_and_ends_only_when_nobody_needs_it() -> None:
    """Map output that is needed would be made again."""
    workers = [live(0, idle_s=90.0), live(1, idle_s=90.0)]
    assert plan_workers(workers, 0, LIMITS).drain == [1]
    assert plan_workers([live(0), live(1, idle_s=59.0)], 0, LIMITS).drain == []
    assert plan_workers([live(0), live(1, draining=True, needed=3)], 0, LIMITS).stop == []
    assert plan_workers([live(0), live(1, draining=True, running=1)], 0, LIMITS).stop == []
    assert plan_workers([live(0), live(1, draining=True)], 0, LIMITS).stop == [1]


def test_a_worker_that_never_got_a_place_is_given_up_when_it_is_not_needed() -> None:
    """Its actor would ask Ray's autoscaler for a node for ever."""
    assert plan_workers([live(0), Worker(1, idle_s=90.0)], 0, LIMITS).stop == [1]


def test_a_draining_worker_is_taken_back_before_another_is_made() -> None:
    """A new process, perhaps a new node, where a word is enough."""
    plan = plan_workers([live(0, running=2), live(1, draining=True)], 4, LIMITS)
    assert (plan.resume, plan.start, plan.stop) == ([1], [2], [])


def test_a_worker_whose_node_goes_is_drained_and_replaced() -> None:
    """What it runs would be lost with the node, although Ray said so in time."""
    plan = plan_workers([live(0, running=2, node_goes=True), live(1, running=2)], 0, LIMITS)
    assert (plan.drain, plan.start) == ([0], [2])
    assert plan_workers([live(0, draining=True, node_goes=True), live(1)], 0, LIMITS).stop == [0]


def test_only_tasks_that_could_run_count_as_queued() -> None:
    """Workers made for reduces that wait for maps would be idle."""
    stages = [StageStatus(StageName("map"), TaskKind.MAP, 10, 4, 2, {}),
              StageStatus(StageName("reduce"), TaskKind.REDUCE, 50, 0, 0, {})]  # fmt: skip
    job = JobStatus(job_id_from_number(1), "wc", JobState.RUNNING, None, "/o", 0, None, stages, {}, None, False, 1)
    assert open_tasks(job) == 4


def test_each_master_gets_the_bundle_whose_node_has_its_directory() -> None:
    """A master on a node without its directory is a new member, of which a majority cannot be at once."""
    homes = {"a": {2}, "b": {0}, "c": {1}}
    assert assign_bundles(["a", "b", "c"], homes, 3) == [1, 2, 0]
    assert assign_bundles(["a", "x", "b"], homes, 3) == [2, 1, 0]
    assert assign_bundles(["a", "b", "c"], {}, 3) == [0, 1, 2]
    assert sorted(assign_bundles(["m", "m", "m"], {"m": {0, 1, 2}}, 3)) == [0, 1, 2]


def test_whether_a_majority_outlives_any_one_node() -> None:
    """An operator would believe in three masters that die together."""
    assert survives_node_loss(["a", "b", "c"])
    assert not survives_node_loss(["a", "a", "b"])
    assert survives_node_loss(["a", "a", "b", "b", "c"])
    assert not survives_node_loss(["a"])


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
def test_a_setting_that_cannot_be_is_named(section: RaySection, word: str) -> None:
    """It would show as a traceback of Ray, on another machine."""
    with pytest.raises(SpecError, match=word):
        check_section(section)


@pytest.mark.parametrize("address", ["head", "head:", "head:x", ":6379", "head:99999", "ray://head:10001"])
def test_what_is_no_address_of_ray_is_refused(address: str) -> None:
    """Ray's client would try for minutes."""
    with pytest.raises(SpecError, match="--ray: found"):
        is_reachable(address)


def test_files_that_an_actor_has_changed_are_not_written_over_by_another_of_its_node(tmp_path: Path) -> None:
    """A master that joins notes its new address there; with the old one it would try a port, or a host, for ever."""
    masters = [Daemon(0, "old:1", [], founded=True), Daemon(1, "b:1", [], founded=False)]
    sent = {"cluster.toml": b"", "token": b"secret", "cluster.json": b""}

    def say(address: str, *, founded: bool) -> dict[str, bytes]:
        masters[0].address, masters[1].founded = address, founded
        return sent | {"cluster.json": msgspec.json.encode(ClusterFile("id", 1, masters, [], 1))}

    write_files(tmp_path, say("old:1", founded=False))
    assert not is_founded(read_files(tmp_path))
    write_files(tmp_path, say("new:1", founded=True))  # Of a start that was begun again: the old ones are none.
    write_files(tmp_path, say("old:1", founded=True))
    assert read_files(tmp_path) == say("new:1", founded=True)
    write_files(tmp_path, sent := say("old:1", founded=False), overwrite=True)
    assert read_files(tmp_path) == sent


@pytest.mark.parametrize("says", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"", None])
def test_what_listens_and_is_no_ray_is_none(says: bytes | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray's client would wait for ever: on another server, on one that closes, on a GCS that is stuck."""
    monkeypatch.setattr(head, "_HANDSHAKE_S", 0.05)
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
            assert not is_reachable(address)
        finally:
            done.set()
            thread.join()
    assert not is_reachable(address)  # Nobody listens any more.


def test_workers_whose_nodes_go_move_and_keep_their_numbers() -> None:
    """Where workers are as many as ever, a preempted node would take one for good, and what it runs."""
    going = live(1, running=2, node_goes=True, left_s=60.0)
    assert plan_moves([live(0), going], 5.0).drain == [1]
    drained = replace(going, draining=True)
    assert plan_moves([live(0), drained], 5.0) == Plan(2)
    assert plan_moves([live(0), replace(drained, running=0)], 5.0).move == [1]
    assert plan_moves([live(0), replace(drained, left_s=4.9)], 5.0).move == [1]
    assert plan_moves([live(0, draining=True), live(1)], 5.0) == Plan(2)  # An operator drains it, or it has moved.


def test_a_worker_with_little_time_left_stops_whatever_it_runs() -> None:
    """Its attempts would be lost without a word, and missed only after a silence."""
    late = live(0, running=2, node_goes=True, draining=True, left_s=4.0)
    limits = Limits(least=1, most=4, slots=2, idle_s=60.0, leave_s=5.0)
    assert plan_workers([late, live(1, running=2)], 0, limits).stop == [0]
    assert plan_workers([replace(late, left_s=6.0), live(1, running=2)], 0, limits).stop == []


def test_a_master_leads_whose_node_stays() -> None:
    """A preempted node would take the leader with it, and everybody would wait for an election."""
    assert better_leader(0, [1, 2], [0]) == 1
    assert better_leader(0, [1, 2], [0, 1]) == 2
    assert better_leader(0, [1, 2], [0, 1, 2]) is None
    assert better_leader(0, [1, 2], [1]) is None
    assert better_leader(None, [1, 2], [0]) is None


def test_files_travel_with_certificates_and_settings_name_them_where_they_are(tmp_path: Path) -> None:
    """A daemon on a node would look for the operator's paths; and keys readable by others are none."""
    pytest.importorskip("cryptography")
    operator, node = tmp_path / "operator", tmp_path / "node"
    operator.mkdir()
    make_certificates(operator / "tls")
    settings = with_certificates_in(Settings(), operator / "tls")
    (operator / "cluster.toml").write_text(dump_toml(settings))
    (operator / "token").write_text("secret\n")
    cluster = ClusterDir(operator, ClusterFile("id", 1, [], [], 1), "secret")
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


def test_status_says_what_is_wrong() -> None:
    """Masters that share a node look as healthy as any until it is lost."""
    standing = DaemonStatus("node", "host", 1, 0, 3, 5)
    actors = [Actor("jr-master-0", standing), Actor("jr-worker-0", None)]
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
