"""Ray cluster logic that can be tested without Ray: master placement, files and settings."""

import math
import os
import socket
import threading
from pathlib import Path

import pytest

from jobrunner import Job, read_csv
from jobrunner.cli.output.formatting import ray_lines, ray_object
from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import ClusterDir, ClusterFile, RayClusterRef
from jobrunner.cluster.ray import head, launch
from jobrunner.cluster.ray.daemon import ClusterFiles, DaemonStatus, with_certificates_in
from jobrunner.cluster.ray.head import is_reachable
from jobrunner.cluster.ray.launch import ActorInfo, RayStatus, survives_node_loss
from jobrunner.cluster.ray.masters import choose_node, replacement_node
from jobrunner.cluster.ray.nodes import RayNode
from jobrunner.cluster.ray.placement import check_section, with_tls
from jobrunner.data.storage.filesystem import InputChanged, check_unchanged, stat_input
from jobrunner.engine.resume.task.ray_packages import current_copies
from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.loader import read_settings
from jobrunner.support.settings.structs import LimitsSection, RaySection, Settings
from tests.support.fakes.cli import invoke


def node(free_cpus: float, *, removal_in_s: float | None = None, **more: float) -> RayNode:
    return RayNode({"CPU": 8, **more}, {"CPU": free_cpus}, removal_in_s)


def test_masters_are_spread_over_the_nodes_with_free_cpus() -> None:
    nodes = {"head": RayNode({}), "busy": node(0), "gpu": node(8, GPU=1), "small": node(1), "idle": node(8)}
    taken = []
    for _ in range(4):
        taken.append(choose_node(nodes | {"leaving": node(8, removal_in_s=30)}, taken))
    assert taken == ["idle", "small", "gpu", "idle"]
    assert choose_node({"head": RayNode({})}, ["head"]) == "head"


def test_master_is_replaced_if_it_is_lost_has_notice_or_need_not_share_its_node() -> None:
    nodes = {"head": RayNode({}), "a": node(1), "b": node(8), "leaving": node(8, removal_in_s=math.inf)}
    for current in (None, "leaving", "a"):
        assert replacement_node(nodes, current, occupied=["a"]) == "b"
    assert replacement_node(nodes, "a", occupied=[]) is None
    assert replacement_node(nodes, "a", occupied=["a", "b"]) is None, "it would move back and forth"
    assert replacement_node(nodes, "head", occupied=["head"]) is None, "Ray could no longer scale to zero"


def test_inputs_in_rays_working_directory_are_compared_by_content(tmp_path: Path) -> None:
    path = tmp_path / "runtime_resources/working_dir_files/_ray_pkg_1/rates.csv"
    path.parent.mkdir(parents=True)
    path.write_text("1")
    planned = stat_input(str(path))
    os.utime(path, (1, 1))
    check_unchanged(planned)
    changed_ns = path.stat().st_ctime_ns
    while path.stat().st_ctime_ns == changed_ns:
        path.write_text("2")
    with pytest.raises(InputChanged):
        check_unchanged(planned)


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
    ],
)
def test_error_names_invalid_setting(section: RaySection, word: str) -> None:
    """Otherwise it would surface as a Ray traceback on another machine."""
    with pytest.raises(SpecError, match=word):
        check_section(section)


@pytest.mark.parametrize("address", ["head", "head:", "head:x", ":6379", "head:99999", "ray://head:10001"])
def test_invalid_ray_address_is_rejected(address: str) -> None:
    """Ray's client would retry for minutes."""
    with pytest.raises(SpecError, match="must be the host:port"):
        is_reachable(address, Settings())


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
    # The port is now closed.
    assert not is_reachable(address, settings)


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
    ClusterFiles.read(cluster).write(node)
    sent = os.listdir(node)
    assert read_settings(node / "cluster.toml").cluster.tls_key == str(node / "key.pem")
    assert {(node / name).stat().st_mode & 0o777 for name in sent} == {0o600}
    assert "ca.key" not in sent
    (operator / "tls" / "key.pem").unlink()
    with pytest.raises(SpecError, match="tls_key"):
        ClusterFiles.read(cluster)


def test_generated_certificates_spare_those_of_the_user(tmp_path: Path) -> None:
    pytest.importorskip("cryptography")
    make_certificates(tmp_path / "tls")
    key = (tmp_path / "tls/ca.key").read_bytes()
    assert with_tls(Settings(ray=RaySection(bind="node")), tmp_path).cluster.tls_ca
    assert (tmp_path / "tls/ca.key").read_bytes() == key


@pytest.fixture
def on_ray(tmp_path: Path) -> ClusterDir:
    settings = Settings(ray=RaySection(bind="loopback", workers_max=4))
    return launch._new_cluster(tmp_path, RayClusterRef("head:6379", "jobrunner"), settings, {})


@pytest.mark.parametrize("command", ["cluster up", "masters add", "masters remove 0"])
def test_commands_for_local_daemons_refuse_a_cluster_on_ray(on_ray: ClusterDir, command: str) -> None:
    assert "runs on Ray" in invoke(*command.split(), "--dir", str(on_ray.path), status=2)[1]
    assert ClusterDir.read(on_ray.path) == on_ray


def test_up_warns_if_the_stored_limit_overrides_workers(on_ray: ClusterDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch, "ray_up", lambda *_: (on_ray, []))
    up = ["cluster", "up", "--ray", "--dir", str(on_ray.path), "--workers"]
    assert "--workers is ignored" in invoke(*up, "8")[1]
    assert "warning" not in invoke(*up, "4")[1]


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


@pytest.mark.parametrize("options", [{"ray": "head"}, {"ray": "ray://h:1"}, {"ray": 1}, {"ray": True, "cluster": "a"}])
def test_invalid_ray_option_is_refused(options: dict[str, object]) -> None:
    with pytest.raises(SpecError, match=r"^ray= "):
        Job(map=str.split).run(input="in", output="out", **options)  # type: ignore[arg-type]


def test_head_that_exits_is_reported_with_its_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = tmp_path / "packages/ray/scripts"
    package.mkdir(parents=True)
    (package.parent / "__init__.py").touch()
    (package / "scripts.py").write_text("raise OSError('no space for the object store')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "packages"))
    monkeypatch.setattr(head, "_create_token", lambda: None)
    monkeypatch.setattr(head, "connect", lambda *arguments, required: False)
    with pytest.raises(ClusterUnavailable, match="exited with status 1: OSError: no space for the object store"):
        head._start_head(tmp_path / "cluster", Settings(), 1)


def test_errors_of_ray_are_cut_to_one_line() -> None:
    assert head.first_line(RuntimeError("\nno GCS\n  at frame 1")) == "no GCS"
    assert head.first_line(TimeoutError()) == "TimeoutError"


@pytest.mark.parametrize("kind", ["working_dir_files", "py_modules_files"])
@pytest.mark.parametrize("source", [".", "*.csv", "rates.csv"])
def test_incremental_source_in_rays_copy_is_refused(
    kind: str, source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("deltalake")
    package = tmp_path / "runtime_resources" / kind / "_ray_pkg_1"
    package.mkdir(parents=True)
    (package / "rates.csv").write_text("id\n1\n")
    monkeypatch.chdir(package)
    with pytest.raises(SpecError, match=r"the incremental source .* is in Ray's temporary copy"):
        read_csv(source, incremental=True).write_delta(tmp_path / "table", mode="append", inline=True)


def test_resuming_looks_for_a_file_in_the_current_version_of_its_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = (tmp_path / f"runtime_resources/py_modules_files/_ray_pkg_{number}" for number in (1, 2))
    for path in (old / "kept.py", old / "deleted.py", new / "kept.py"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    monkeypatch.syspath_prepend(new)

    assert current_copies(f"{old}/kept.py") == [f"{new}/kept.py"]
    assert current_copies(f"{old}/deleted.py") == []
    assert current_copies("rates.csv") == ["rates.csv"]
