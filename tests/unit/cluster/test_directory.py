"""Creating, reading and validating cluster directories."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from jobrunner.cluster import daemons, local
from jobrunner.cluster.directory import (
    CLUSTER_FILE,
    TOKEN_FILE,
    ClusterDir,
    create_cluster_dir,
    free_ports,
    locked,
)
from jobrunner.cluster.local import ignored_options
from jobrunner.consensus.storage.store import read_identity
from jobrunner.protocol.host import same_pid_space, this_host
from jobrunner.protocol.rpc.server import bind
from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.settings.structs import ClusterSection, QueueSection, RaftSection, Settings
from jobrunner.support.system.portability.process_info import process_alive, process_start_time
from tests.support.programs.privileges import ISOLATED, require_root


def make(path: Path, masters: int = 3) -> ClusterDir:
    return create_cluster_dir(path, Settings(cluster=ClusterSection(masters=masters)), workers=2, slots=1)


def test_new_directory_is_private_and_round_trips(tmp_path: Path) -> None:
    """Anyone who can read the token has full access to the cluster."""
    made = make(tmp_path / "c")
    read = ClusterDir.read(tmp_path / "c")
    assert read.file == made.file and read.token == made.token
    assert (tmp_path / "c").stat().st_mode & 0o777 == 0o700
    assert (tmp_path / "c" / TOKEN_FILE).stat().st_mode & 0o777 == 0o600
    assert len({daemon.address for daemon in [*read.file.masters, *read.file.workers]}) == 5


@pytest.mark.parametrize(
    ("mode", "access", "is_usable"), [("1777", "ro", True), ("1777", "rw", False), ("777", "ro", False)]
)
def test_mounted_secret_is_used_where_it_lies(tmp_path: Path, mode: str, access: str, is_usable: bool) -> None:
    require_root()
    made = make(tmp_path / "c")
    made.path.chmod(int(mode, 8))
    script = f'mount --bind -o {access} "$1" "$1"; exec "$0" -m jobrunner jobs --dir "$1" --connect-timeout 0.1'
    command = [*ISOLATED, "sh", "-ec", script, sys.executable, made.path]
    errors = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    assert ("no master of" if is_usable else "every user can write") in errors


def test_down_succeeds_for_cluster_that_never_started(tmp_path: Path) -> None:
    """If Ray fails to start a cluster, its directory exists but no daemon has a recorded command line."""
    cluster = make(tmp_path / "c")
    for daemon in (*cluster.file.masters, *cluster.file.workers):
        daemon.argv.clear()
    cluster.check_local()


def test_all_masters_have_same_initial_members(tmp_path: Path) -> None:
    """Masters with different initial members would form separate clusters."""
    made = make(tmp_path / "c")
    for master_id in range(3):
        made.init_master(master_id)
        made.init_master(master_id)  # Idempotent.
        identity = read_identity(str(tmp_path / "c" / f"master-{master_id}"))
        assert (identity.master_id, identity.member) == (master_id, made.file.masters[master_id].member)
    assert len(made.members()) == 3


def test_directory_created_by_master_follows_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`master --init` in a new directory must respect `worker.slots` rather than use the CPU count."""
    monkeypatch.setattr(daemons, "start_logging", lambda: None)
    monkeypatch.setattr(daemons, "serve_master_of", lambda *_, **__: 0)
    (tmp_path / "cluster.toml").write_text("[cluster]\nmasters = 1\n[worker]\nslots = 37\n")
    assert daemons.run_master(tmp_path / "cluster.toml", 0, init=True, join=False) == 0
    made = ClusterDir.read(tmp_path)
    assert made.worker_slots(made.settings()) == 37


def test_masters_keep_running_when_worker_fails_to_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One bad worker must not make the masters' state inaccessible."""
    late, ended = ClusterUnavailable("worker 1 has not joined"), SpecError("worker 2 ended")
    stopped: list[object] = []
    monkeypatch.setattr(local, "start_missing", lambda cluster: cluster.file.masters)
    monkeypatch.setattr(local, "wait_until_ready", lambda _: [late, ended])
    monkeypatch.setattr(local, "stop_daemons", stopped.extend)
    with pytest.raises(ClusterUnavailable, match="worker 1 has not joined") as caught:
        local.cluster_up(tmp_path / "c", Settings(), workers=3, slots=1)
    assert stopped == []
    assert caught.value.__notes__[0] == "worker 2 ended" and "cluster up --dir" in caught.value.__notes__[1]


def test_master_bind_address_can_differ_from_advertised(tmp_path: Path) -> None:
    """Behind port forwarding, a master cannot bind its advertised address."""
    made = make(tmp_path / "c")
    daemon = made.file.masters[0]
    assert daemon.bound == ("127.0.0.1", int(daemon.address.rpartition(":")[2]))
    daemon.address, daemon.listen = "gate.example:7000", "127.0.0.1:21000"
    made.write()
    read = ClusterDir.read(tmp_path / "c")
    assert read.file.masters[0].bound == ("127.0.0.1", 21_000)
    assert read.addresses[0] == "gate.example:7000"


def test_non_empty_directory_is_rejected(tmp_path: Path) -> None:
    """Cluster files must not be mixed with the user's."""
    (tmp_path / "thesis.tex").write_text("x")
    with pytest.raises(SpecError, match=r"thesis\.tex"):
        make(tmp_path)


def test_missing_or_corrupt_cluster_gives_one_line_error(tmp_path: Path) -> None:
    """A traceback does not help an operator."""
    with pytest.raises(SpecError, match="not a cluster directory"):
        ClusterDir.read(tmp_path / "nowhere")
    make(tmp_path / "c")
    (tmp_path / "c" / CLUSTER_FILE).write_text("{")
    with pytest.raises(SpecError, match="damaged"):
        ClusterDir.read(tmp_path / "c")


def test_non_loopback_host_requires_tls(tmp_path: Path) -> None:
    """Otherwise the token would be sent in plaintext."""
    settings = Settings(cluster=ClusterSection(host="10.0.0.1"))
    with pytest.raises(SpecError, match="TLS"):
        create_cluster_dir(tmp_path / "c", settings, workers=1, slots=1)


def test_uncreatable_directory_gives_one_line_error(tmp_path: Path) -> None:
    """For example, `cluster up --dir FILE` must not print a traceback."""
    (tmp_path / "file").touch()
    for path in (tmp_path / "file", tmp_path / "file" / "below", Path("/proc/none")):
        with pytest.raises(SpecError, match=f"cannot use {path} as a cluster directory: "), locked(path):
            pass


def test_directory_lock_excludes_concurrent_commands(tmp_path: Path) -> None:
    """Otherwise both commands would start every daemon."""
    with locked(tmp_path), pytest.raises(SpecError, match="in use"), locked(tmp_path):
        pass


def test_options_ignored_by_existing_cluster_are_reported(tmp_path: Path) -> None:
    """Otherwise a user who asks for five masters would wrongly assume that the cluster tolerates two failures."""
    made = make(tmp_path / "c")
    assert ignored_options(made, made.settings(), workers=None, slots=None) == []
    assert ignored_options(made, made.settings(), workers=2, slots=1) == []
    asked = Settings(cluster=ClusterSection(masters=5), raft=RaftSection(heartbeat_ms=70))
    masters, workers, slots, beat = ignored_options(made, asked, workers=1, slots=4)
    assert "stays 3, not 5" in masters and "stays 2, not 1" in workers and "stays 1, not 4" in slots
    assert beat.startswith("raft.heartbeat_ms: stays 50, not 70") and "cluster.toml" in beat


def test_request_need_not_name_the_queues_of_an_existing_cluster(tmp_path: Path) -> None:
    made = create_cluster_dir(tmp_path, Settings(queues={"etl": QueueSection()}), workers=0, slots=1)
    assert ignored_options(made, Settings(), workers=None, slots=None) == []


def test_ports_in_use_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """A daemon cannot start if its port is taken."""
    ports = free_ports("127.0.0.1", 5)
    assert len(set(ports)) == 5
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        monkeypatch.setattr("jobrunner.cluster.directory._PORTS", range(port, port + 1))
        with pytest.raises(SpecError, match="cannot find 1 free ports"):
            free_ports("127.0.0.1", 1)


def test_chosen_port_is_reserved_for_its_daemon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two clusters that start at the same time must not get the same port."""
    [port] = free_ports("127.0.0.1", 1)
    monkeypatch.setattr("jobrunner.cluster.directory._PORTS", range(port, port + 1))
    with pytest.raises(SpecError, match="cannot find 1 free ports"):
        free_ports("127.0.0.1", 1)
    with bind("127.0.0.1", port) as server:
        server.listen()


def test_zombie_process_counts_as_dead() -> None:
    """Signalling a zombie succeeds, so its tasks would otherwise wait for the lease to expire."""
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    assert process_alive(child.pid) and process_start_time(child.pid) > 0
    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    assert not process_alive(child.pid)
    child.wait()
    assert not process_alive(child.pid)
    assert process_alive(os.getpid())


def test_process_is_in_its_own_pid_space() -> None:
    """Otherwise a dead local process would only be detected when its lease expires."""
    assert same_pid_space(this_host())
