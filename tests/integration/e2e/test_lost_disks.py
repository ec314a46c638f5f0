"""Masters deployed with the systemd units that restart after losing their disks."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.client.remote.client import Client
from jobrunner.cluster.directory import ClusterDir
from jobrunner.cluster.recovery import Recovery, restore_cluster
from jobrunner.protocol.status import ClusterInfo, MasterInfo
from jobrunner.support.errors import ClusterUnavailable, CorruptData, SpecError
from jobrunner.support.system.clock import wall_ms
from jobrunner.testing.local import wait_until
from tests.support.clusters.service_units import daemon, exec_start, machines

WRITES = 50
SETTINGS = ["raft.election_ms=300"]
IMPATIENT = {"limits.connect_timeout_ms": 3000}


class Machines:
    """Three machines, each with its own copy of the cluster files and a master run as in the systemd unit."""

    def __init__(self, home: Path, files: Path) -> None:
        self.home, self.files = home, files
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.starts = 0

    def install(self, master_id: int) -> None:
        """Install the cluster files on an empty disk, as the unit file instructs."""
        shutil.rmtree(self.machine(master_id), ignore_errors=True)
        shutil.copytree(self.files, self.machine(master_id))

    def machine(self, master_id: int) -> Path:
        return self.home / f"machine-{master_id}"

    def start(self, master_id: int) -> None:
        self.starts += 1
        self.processes[master_id] = self.run(master_id, f"{master_id}-{self.starts}")

    def run(self, master_id: int, log: str) -> "subprocess.Popen[bytes]":
        argv = exec_start("jobrunner-master@.service", self.machine(master_id), instance=str(master_id))
        return daemon(self.home, log, argv, {})

    def log_of(self, master_id: int) -> str:
        return max(self.home.glob(f"{master_id}-*.log"), key=lambda path: path.stat().st_mtime).read_text()

    def kill(self, master_id: int) -> None:
        self.processes[master_id].kill()
        self.processes[master_id].wait()

    def signal(self, master_id: int, number: signal.Signals) -> None:
        self.processes[master_id].send_signal(number)

    def stop(self) -> None:
        for process in self.processes.values():
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


class Restored(Machines):
    """Three machines with the files of a restored cluster, in which every master already has a directory."""

    def __init__(self, home: Path, files: Path) -> None:
        cluster = ClusterDir.read(files)
        for master_id in range(3):
            cluster.init_master(master_id)
        backup, now_ms = Recovery(files).backup(), wall_ms()
        made = restore_cluster(
            backup, "a backup", home / "restored", cluster.settings(), workers=0, now_ms=now_ms,
            addresses=cluster.addresses,
        )  # fmt: skip
        super().__init__(home, made.path)


@pytest.fixture
def three(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Machines]:
    with machines(tmp_path, SETTINGS) as files:
        three = getattr(request, "param", Machines)(tmp_path, files)
        try:
            for master_id in range(3):
                three.install(master_id)
                three.start(master_id)
            yield three
        finally:
            three.stop()


def whole_group(client: Client) -> ClusterInfo | None:
    """Return the cluster status if three voting masters are running, else None."""
    try:
        info = client.cluster()
    except ClusterUnavailable:
        return None
    return info if sorted(one.role for one in info.masters) == ["follower", "follower", "leader"] else None


def wait_healthy(client: Client) -> list[MasterInfo]:
    """Wait for a full group and return its masters, leader first."""
    # Keep the successful poll's result; on a busy machine the next may differ.
    seen: list[MasterInfo] = []

    def is_whole() -> bool:
        info = whole_group(client)
        seen.extend(info.masters if info is not None else ())
        return info is not None

    wait_until(is_whole, what="three voters")
    return sorted(seen, key=lambda one: one.role != "leader")


@pytest.mark.parametrize(
    ("three", "order"),
    [
        (Machines, "blank first"),
        (Restored, "both at once"),
        pytest.param(Machines, "old first", marks=pytest.mark.extended),
        pytest.param(Machines, "both at once", marks=pytest.mark.extended),
        pytest.param(Restored, "blank first", marks=pytest.mark.extended),
    ],
    indirect=["three"],
)
@pytest.mark.ci_cases("Machines-blank first")
def test_master_with_lost_disk_causes_no_data_loss(three: Machines, order: str) -> None:
    """It must not vote under its old UUID for a master that has missed acknowledged writes."""
    with Client.from_dir(three.files) as client:
        leader, behind, blank = wait_healthy(client)
        three.kill(behind.id)
        written = {f"key{number}": b"%d" % number for number in range(WRITES)}
        for key, value in written.items():
            client.kv.put(key, value)

        three.kill(blank.id)
        three.install(blank.id)
        three.signal(leader.id, signal.SIGSTOP)
        for master_id in (behind.id, blank.id) if order == "old first" else (blank.id, behind.id):
            three.start(master_id)
            if order != "both at once":
                wait_until(lambda master_id=master_id: says_it_runs(three, master_id), what=f"master {master_id}")  # type: ignore[misc]

        with Client.from_dir(three.files, settings=IMPATIENT) as other, pytest.raises(ClusterUnavailable):
            other.kv.put("lost", b"")

        three.signal(leader.id, signal.SIGCONT)
        masters = wait_healthy(client)
        assert {one.key: one.value for one in client.kv.list("key")} == written
        assert blank.member not in {one.member for one in masters}, "the master votes under its old UUID"
        assert {leader.member, behind.member} < {one.member for one in masters}

        if order == "both at once":
            three.kill(blank.id)
            # As configuration management would.
            shutil.copy(three.files / "cluster.json", three.machine(blank.id))
            three.start(blank.id)
            wait_until(lambda: three.log_of(blank.id).count("listens on"), what="the master, with the first files")
            assert {one.member for one in wait_healthy(client)} == {one.member for one in masters}


def test_master_restored_from_disk_image_is_rejected(three: Machines) -> None:
    """It has lost entries that it acknowledged, so its vote could cause the group to lose them."""
    with Client.from_dir(three.files) as client:
        _, restored, other = wait_healthy(client)
        three.kill(restored.id)
        # A cluster running elsewhere must not be bootstrapped here.
        with pytest.raises(SpecError, match="runs at"):
            Recovery(three.machine(restored.id))
        image = three.home / "image"
        shutil.copytree(three.machine(restored.id), image)
        three.start(restored.id)
        wait_healthy(client)
        three.kill(other.id)
        client.kv.put("key", b"value")
        three.kill(restored.id)
        shutil.rmtree(three.machine(restored.id))
        image.rename(three.machine(restored.id))
        three.start(restored.id)
        assert three.processes[restored.id].wait(60) == CorruptData.exit_status
        assert f"masters add --replace {restored.id}" in three.log_of(restored.id)
        three.start(other.id)
        assert client.kv.get("key") is not None


def says_it_runs(three: Machines, master_id: int) -> bool:
    return "jobrunner" in three.log_of(master_id)
