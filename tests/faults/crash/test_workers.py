"""Jobs produce correct output when workers are killed or paused, or their disks are corrupt or full."""

import hashlib
import os
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from jobrunner.client.job import Job
from jobrunner.client.remote.client import Client
from jobrunner.client.remote.handle import JobHandle
from jobrunner.protocol.client import JobState
from jobrunner.protocol.status import StageStatus
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import (
    SETTINGS,
    SHORT_LEASES,
    Text,
    check_no_temporary_files,
    check_output,
    cluster_for,
    make_text,
    small_disk,
)
from tests.support.clusters.crash_faults import stopped_slots, wake_slots
from tests.support.jobs.bad_jobs import Gate, held, large, random_map

MAPS = 8
EACH_FILE_A_MAP = {"input.split_files_max": 1}


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Yield a cluster with one master and two workers of two slots each."""
    with cluster_for(tmp_path_factory.mktemp("workers"), masters=1, workers=2, slots=2) as cluster:
        yield cluster


@pytest.fixture
def cluster(running: LocalCluster) -> LocalCluster:
    running.start_missing()
    return running


@pytest.fixture(scope="module")
def running_impatient(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Yield a cluster like `running`, which soon gives up on a paused worker."""
    path = tmp_path_factory.mktemp("impatient")
    with cluster_for(path, SETTINGS | SHORT_LEASES, masters=1, workers=2, slots=2) as cluster:
        yield cluster


@pytest.fixture
def impatient(running_impatient: LocalCluster) -> LocalCluster:
    running_impatient.start_missing()
    return running_impatient


@pytest.fixture(scope="module")
def running_paused(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Yield a cluster like `running`, in which each slot pauses at its first reduce before fetching."""
    path = tmp_path_factory.mktemp("paused")
    env = {"JOBRUNNER_FAILPOINTS": "reduce.start=pause"}
    with cluster_for(path, masters=1, workers=2, slots=2, env=env) as cluster:
        yield cluster


@pytest.fixture
def pausing(running_paused: LocalCluster) -> LocalCluster:
    running_paused.start_missing()
    return running_paused


class Run:
    """A job with MAPS maps, with its input, gate and handle."""

    def __init__(
        self,
        cluster: LocalCluster,
        path: Path,
        *hold: str,
        job: Job = held,
        reducers: int = 4,
        slow: int = 4,
        **options: Any,
    ) -> None:
        self.cluster = cluster
        self.output = path / "out"
        self.gate = Gate(path / "gate", *hold)
        self.text = make_text(path / "in", files=MAPS, lines=60, slow=slow)
        settings = EACH_FILE_A_MAP | {"resume.key_file": str(path / "key")}
        with Client.from_dir(cluster.directory, settings=settings) as client:
            id = client.submit(
                job,
                input=self.text.directory,
                output=self.output,
                reducers=reducers,
                params=self.gate.params,
                **options,
            ).id
        self.handle: JobHandle = cluster.client.job(id)

    def stage(self, name: str) -> StageStatus:
        return next(stage for stage in self.handle.status().stages if stage.name == name)

    def wait_for(self, name: str, condition: Callable[[StageStatus], bool], what: str) -> None:
        wait_until(lambda: condition(self.stage(name)), what=what)

    def wait_at_gate(self, stage: str, count: int) -> None:
        wait_until(lambda: len(self.gate.pids(stage)) >= count, what=f"{count} of {stage} at the gate")

    def check(self, text: Text | None = None) -> dict[str, StageStatus]:
        """Check that the job commits with correct output, and return its stages."""
        status = self.handle.ended(120, cleanup=True)
        check_output(self.cluster, status, text or self.text)
        return {stage.name: stage for stage in status.stages}


def wake_until_ended(run: Run) -> None:
    """Resume every slot that pauses at the failpoint, until the job ends."""

    def ended() -> bool:
        wake_slots(run.cluster)
        return run.handle.status().state in (JobState.COMMITTED, JobState.FAILED)

    wait_until(ended, timeout_s=120, what="the job to finish")


# --- killed ----------------------------------------------------------------------------------------------------------


def test_job_survives_worker_kill_during_maps(cluster: LocalCluster, tmp_path: Path) -> None:
    """The worker's maps rerun elsewhere, and no task is charged."""
    run = Run(cluster, tmp_path, "map")
    run.wait_at_gate("map", 4)
    cluster.kill_worker(0)
    run.wait_for("map", lambda stage: stage.attempts["lost"] == 2, "the loss of two maps")
    run.gate.open("map")
    stages = run.check()
    assert stages["map"].attempts["started"] == MAPS + 2
    assert stages["map"].attempts["failed"] == 0


def kill_worker_while_reducers_fetch(run: Run) -> None:
    """Kill worker 0 once all four slots have a reduce that knows where the map output was, but has not fetched it."""
    cluster = run.cluster
    wait_until(
        lambda: [len(stopped_slots(cluster, number)) for number in (0, 1)] == [2, 2], what="four stopped reduces"
    )
    assert run.stage("map").done == MAPS
    cluster.kill_worker(0)


def test_reducers_wait_for_lost_maps_which_rerun_in_their_slots(pausing: LocalCluster, tmp_path: Path) -> None:
    """The two surviving reduces fill all remaining slots, and are not started again."""
    run = Run(pausing, tmp_path)
    kill_worker_while_reducers_fetch(run)
    wait_until(lambda: "to be recomputed" in (run.handle.status().waiting_for or ""), what="the reason for the wait")
    wake_until_ended(run)
    stages = run.check()
    assert stages["map"].attempts["started"] > MAPS
    assert stages["reduce"].attempts["started"] == 4 + 2


def test_reducers_read_lost_output_from_the_checkpoint(pausing: LocalCluster, tmp_path: Path) -> None:
    """Others can write to this one, so it is signed."""
    checkpoint = tmp_path / "checkpoint"
    checkpoint.mkdir()
    checkpoint.chmod(0o777)
    run = Run(pausing, tmp_path, checkpoint=checkpoint)
    kill_worker_while_reducers_fetch(run)
    wake_until_ended(run)
    stages = run.check()
    assert stages["map"].attempts["started"] == MAPS
    assert stages["reduce"].attempts["started"] == 4 + 2


def test_job_survives_worker_kill_while_all_slots_reduce(cluster: LocalCluster, tmp_path: Path) -> None:
    """Reduces that have all their input continue while lost maps wait for slots, without deadlock or rework."""
    run = Run(cluster, tmp_path, "reduce", reducers=6, slow=6)
    run.wait_at_gate("reduce", 4)
    cluster.kill_worker(1)
    run.wait_for("reduce", lambda stage: stage.attempts["lost"] == 2, "the loss of two reduces")
    run.wait_for("map", lambda stage: stage.done < MAPS, "the maps to reopen")
    # Allow time for a wrongful restart of the two remaining reduces.
    time.sleep(0.5)
    run.gate.open("reduce")
    stages = run.check()
    assert stages["reduce"].attempts["started"] == 6 + 2
    assert stages["reduce"].attempts.get("lost_input", 0) == 0
    assert stages["map"].attempts["started"] > MAPS


@pytest.mark.extended
def test_job_survives_kill_of_only_worker(tmp_path: Path) -> None:
    """With no workers the job waits instead of failing, and finished output is still on the worker's disk."""
    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster:
        run = Run(cluster, tmp_path / "restarted", "reduce")
        run.wait_at_gate("reduce", 2)
        cluster.kill_worker(0)
        wait_until(lambda: "none is live" in (run.handle.status().waiting_for or ""), what="a job without workers")
        run.gate.open("reduce")
        cluster.start_missing()
        stages = run.check()
        assert stages["map"].attempts["started"] == MAPS, "finished maps were rerun"

        run = Run(cluster, tmp_path / "joined", "map")
        run.wait_at_gate("map", 2)
        cluster.kill_worker(0)
        shutil.rmtree(cluster.directory / "worker-0" / "blocks")
        wait_until(lambda: "none is live" in (run.handle.status().waiting_for or ""), what="a job without workers")
        run.gate.open("map")
        cluster.start_missing(workers=2)
        run.check()


# --- paused and resumed -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("slots_first", [pytest.param(False, marks=pytest.mark.extended), True])
@pytest.mark.extended
def test_zombie_worker_does_not_modify_replaced_output(
    impatient: LocalCluster, tmp_path: Path, slots_first: bool
) -> None:
    """By the time it resumes, its job is committed and the output replaced. It may only delete its own files."""
    first = Run(impatient, tmp_path, "reduce")
    first.wait_at_gate("reduce", 4)
    zombie = impatient.workers[0]
    pids = impatient.pause(zombie)
    first.gate.open("reduce")
    first.check()

    with Client.from_dir(impatient.directory, settings=EACH_FILE_A_MAP) as client:
        text = make_text(tmp_path / "in2", files=3, lines=20)
        params = first.gate.params
        second = client.submit(
            held, input=text.directory, output=first.output, reducers=2, params=params, mode="overwrite"
        )
        check_output(impatient, second.ended(120, cleanup=True), text)
    before = hashes(first.output)

    if slots_first:
        # They finish writing and request a seal before the agent learns that its session has ended.
        impatient.resume(pids[1:])
        time.sleep(1.0)
        assert hashes(first.output) == before

    impatient.resume(pids)
    wait_until(lambda: state_of(impatient, 0) == "live", what="the resumed worker's new session")
    home = impatient.directory / "worker-0"
    wait_until(
        lambda: not [path for path in home.glob(f"*/{first.handle.id}*") if path.parent.name != "responses"],
        what="the end of the zombie's files",
    )

    assert hashes(first.output) == before
    time.sleep(2.0)
    assert hashes(first.output) == before
    check_no_temporary_files(first.output)
    assert not [pid for pid in pids if pid != zombie.pid and first.handle.id in command_of(pid)]

    impatient.kill_worker(1)
    third = Run(impatient, tmp_path / "third")
    third.check()


def test_setup_resumed_after_job_end_leaves_no_files(impatient: LocalCluster, tmp_path: Path) -> None:
    """It recreates the staging directory of a cleaned-up job, which nothing else would ever delete."""
    impatient.kill_worker(0)
    impatient.start_missing(env={"JOBRUNNER_FAILPOINTS": "commit.setup.before=pause"})
    # Give it the newer session, so that the setup goes to the other worker.
    impatient.kill_worker(1)
    impatient.start_missing(env={})

    run = Run(impatient, tmp_path)
    wait_until(lambda: stopped_slots(impatient, 0), what="a paused setup")
    slots = stopped_slots(impatient, 0)
    pids = impatient.pause(impatient.workers[0])

    run.handle.kill()
    assert run.handle.ended(120, cleanup=True).state == JobState.KILLED
    check_no_temporary_files(run.output)

    impatient.resume(slots)
    wait_until(
        lambda: [path for path in tmp_path.iterdir() if ".jr-" in path.name], what="the recreated staging directory"
    )
    impatient.resume(pids)
    wait_until(lambda: not [path for path in tmp_path.iterdir() if ".jr-" in path.name], what="its cleanup")
    wait_until(lambda: state_of(impatient, 0) == "live", what="the resumed worker's new session")

    # This also clears its failpoint.
    impatient.kill_worker(0)
    time.sleep(0.5)
    check_no_temporary_files(run.output)


def state_of(cluster: LocalCluster, number: int) -> str:
    return next((worker.state for worker in cluster.status().workers if worker.id == number), "")


def command_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text()
    except OSError:
        return ""


def hashes(directory: Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in sorted(directory.iterdir())}


# --- disks -----------------------------------------------------------------------------------------------------------


def flip_a_byte(path: Path) -> None:
    """Corrupt a byte in the first non-empty partition."""
    data = bytearray(path.read_bytes())
    data[64] ^= 0xFF
    path.write_bytes(data)


@pytest.mark.parametrize("harm", [flip_a_byte, Path.unlink])
def test_corrupt_map_output_is_recomputed(pausing: LocalCluster, tmp_path: Path, harm: Callable[[Path], None]) -> None:
    """Only the affected map reruns, and no reduce is charged."""
    run = Run(pausing, tmp_path)
    wait_until(
        lambda: len(stopped_slots(pausing, 0)) == 2 and len(stopped_slots(pausing, 1)) == 2, what="four stopped reduces"
    )
    for number in (0, 1):
        blocks = sorted((pausing.directory / f"worker-{number}" / "blocks" / run.handle.id).rglob("*.jrb"))
        harm(blocks[0])
    wake_until_ended(run)
    stages = run.check()
    assert stages["map"].attempts["started"] == MAPS + 2
    assert stages["reduce"].attempts["failed"] == 0


def test_nondeterministic_map_fails_job_after_seal(cluster: LocalCluster, tmp_path: Path) -> None:
    """The output would otherwise mix two different runs of the map."""
    run = Run(cluster, tmp_path, "reduce", job=random_map, reducers=8, slow=6)
    run.wait_at_gate("reduce", 4)
    run.gate.open("reduce", "slow0")
    run.wait_for("reduce", lambda stage: stage.done > 0, "a sealed partition")
    cluster.kill_worker(1)
    run.wait_for("reduce", lambda stage: stage.attempts["lost"] > 0, "lost reduces")
    run.gate.open("reduce")
    status = run.handle.ended(120, cleanup=True)
    assert status.state == JobState.FAILED
    assert status.error is not None and status.error.kind == "not_deterministic"
    assert "your map is not deterministic" in status.error.message
    assert not run.output.exists()
    check_no_temporary_files(run.output)


def test_nondeterministic_map_is_tolerated_before_any_seal(pausing: LocalCluster, tmp_path: Path) -> None:
    """No sealed partition depends on the first output, so there is no inconsistency."""
    run = Run(pausing, tmp_path, job=random_map)
    wait_until(
        lambda: len(stopped_slots(pausing, 0)) == 2 and len(stopped_slots(pausing, 1)) == 2, what="four stopped reduces"
    )
    pausing.kill_worker(1)
    wake_until_ended(run)
    run.check(Text(run.text.directory, {**run.text.counts, "noise": 0}))


def test_changed_input_fails_job_naming_file(cluster: LocalCluster, tmp_path: Path) -> None:
    """The output would otherwise mix two versions of the file."""
    run = Run(cluster, tmp_path, "map")
    run.wait_at_gate("map", 4)
    with (run.text.directory / "007.txt").open("a") as file:
        file.write("more\n")
    run.gate.open("map")
    status = run.handle.ended(120, cleanup=True)
    assert status.state == JobState.FAILED
    assert status.error is not None and status.error.kind == "input_changed"
    assert "007.txt" in status.error.message
    assert not any(stage.attempts["failed"] for stage in status.stages), "no failure should be charged to a task"
    assert not run.output.exists()
    check_no_temporary_files(run.output)


def deep_entries(directory: Path) -> list[str]:
    """Return entries at least three levels deep. Unlike a glob, a walk tolerates concurrent deletion by the agent."""
    return [
        os.path.join(root, name)
        for root, directories, files in os.walk(directory)
        for name in (*directories, *files)
        if len(Path(root).relative_to(directory).parts) >= 2
    ]


def test_full_worker_disk_is_retried_elsewhere_or_fails_cleanly(tmp_path: Path) -> None:
    """Attempts fail with a one-line error. The job commits if another worker has space, and otherwise fails cleanly."""
    disk = tmp_path / "cluster" / "worker-1"
    with cluster_for(tmp_path, masters=1, workers=1, slots=1) as cluster, small_disk(disk, megabytes=2):
        cluster.start_missing(workers=2)
        text = make_text(tmp_path / "in", files=4, lines=60, slow=0)
        with Client.from_dir(cluster.directory, settings=EACH_FILE_A_MAP) as client:
            handle = client.submit(large, input=text.directory, output=tmp_path / "out", reducers=2)
            status = handle.ended(120, cleanup=True)
            failed = [info for info in handle.attempts(failed_only=True) if info.state == "storage"]

        assert failed, "the disk was never full"
        for info in failed:
            assert f"No space left on device: '{disk}/" in info.message and "\n" not in info.message
        if status.state == JobState.FAILED:
            assert status.error is not None and status.error.kind == "storage"
            assert "No space left on device" in status.error.message
            assert not (tmp_path / "out").exists()
        else:
            lines = [line for part in (tmp_path / "out").glob("part-*") for line in part.read_text().splitlines()]
            assert sum(int(line.rpartition("\t")[2]) for line in lines) == 4 * 60

        check_no_temporary_files(tmp_path / "out")
        wait_until(lambda: not deep_entries(disk), what="an empty disk")
        cluster.kill_worker(1)
