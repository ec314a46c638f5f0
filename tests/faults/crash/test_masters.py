"""Masters are killed, paused and partitioned while jobs run. Jobs finish correctly without repeating work."""

import os
import signal
import subprocess
import sys
import time
import urllib.request
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import pytest

from jobrunner.master.state.commands import EndSession
from jobrunner.protocol.status import JobStatus, MasterInfo
from jobrunner.protocol.values import EndCause
from jobrunner.support.system.portability.process_info import descendants, process_alive
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import (
    SETTINGS,
    check_no_temporary_files,
    check_output,
    entries,
    make_text,
    read_counts,
)
from tests.support.clusters.crash_faults import count_commands, make_ready
from tests.support.clusters.proxies import Proxy, only_worker, resume_all, worker_behind, worker_state
from tests.support.clusters.testbed import Testbed, assert_nothing_was_redone

TTL_S = 3.0  # The tests of pauses and partitions outlast this lease.


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, protocol: dict[str, object]) -> Iterator[Testbed]:
    settings = SETTINGS | protocol | {"session.ttl_ms": int(1000 * TTL_S)}
    with Testbed.running(tmp_path_factory.mktemp("masters"), settings, files=8, lines=60) as testbed:
        yield testbed


@pytest.fixture
def testbed(shared: Testbed) -> Testbed:
    return shared.ready()


@pytest.fixture(scope="module")
def shared_patient(tmp_path_factory: pytest.TempPathFactory, protocol: dict[str, object]) -> Iterator[Testbed]:
    with Testbed.running(tmp_path_factory.mktemp("patient"), SETTINGS | protocol, files=8, lines=60) as testbed:
        yield testbed


@pytest.fixture
def patient(shared_patient: Testbed) -> Testbed:
    """A cluster with long leases, for tests that are not about leases."""
    return shared_patient.ready()


def assert_no_worker_was_lost(status: JobStatus) -> None:
    for stage in status.stages:
        assert EndCause.LOST_WORKER not in stage.attempts, f"{stage.name}: {stage.attempts}"


# --- killed leader ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("stage", [pytest.param("map", marks=pytest.mark.extended), "reduce"])
def test_leader_kill_loses_no_attempt(patient: Testbed, stage: str) -> None:
    """Attempts keep running without a leader, and the next leader accepts their reports."""
    handle = patient.submit_until(stage, map_s=0.1, reduce_s=0.3)
    patient.cluster.kill_leader()
    assert_nothing_was_redone(patient.check(handle))


@pytest.mark.extended
def test_two_leader_kills_during_one_job_lose_no_attempt(patient: Testbed) -> None:
    """The second leader must have the full state, and the restarted master must have caught up to vote."""
    handle = patient.submit_until("map", gate="map")
    for _ in range(2):
        patient.cluster.kill_leader()
        make_ready(patient.cluster)
        assert handle.status().stages[0].running
    assert_nothing_was_redone(patient.check(handle))


@pytest.mark.extended
def test_leader_kill_loses_no_prefetched_tasks(patient: Testbed) -> None:
    """The next leader sends the prefetched attempts that were assigned but not yet delivered."""
    many = replace(patient, text=make_text(patient.new_output().with_name("in"), files=100, lines=20, slow=1))
    handle = many.submit_until("map", map_s=0.005)
    patient.cluster.kill_leader()
    many.check(handle)


# --- paused and resumed -----------------------------------------------------------------------------------------------


@contextmanager
def paused(cluster: LocalCluster, *slots: int) -> Iterator[None]:
    """Pause these masters for the duration of the block."""
    pids = [pid for master_id in slots for pid in cluster.pause(cluster.masters[master_id])]
    try:
        yield
    finally:
        cluster.resume(pids)


def test_paused_leader_is_replaced_and_loses_no_attempt(patient: Testbed) -> None:
    """The pause leaves the sockets open, so only the silence tells the others."""
    handle = patient.submit_until("map", map_s=0.3)
    leader = patient.cluster.leader().id
    with paused(patient.cluster, leader):
        status = patient.check(handle)
        assert patient.cluster.leader().id != leader
    assert_nothing_was_redone(status)


@pytest.mark.extended
def test_leader_that_resumes_after_every_lease_expires_no_session(testbed: Testbed) -> None:
    leader = testbed.cluster.leader().id
    with paused(testbed.cluster, leader):
        time.sleep(TTL_S + 0.5)
        assert testbed.cluster.leader().id != leader
        ended_before = count_commands(testbed.cluster, EndSession)
    make_ready(testbed.cluster)
    assert count_commands(testbed.cluster, EndSession) == ended_before, "a worker session expired"
    testbed.check(testbed.submit_slow())


@pytest.mark.extended
def test_paused_follower_does_not_block_and_catches_up(patient: Testbed) -> None:
    """After many election timeouts, the follower must not disrupt the leader when it resumes."""
    cluster = patient.cluster
    ended_before = count_commands(cluster, EndSession)
    leader = cluster.leader().id
    follower = next(master.id for master in cluster.masters if master.id != leader)
    with paused(cluster, follower):
        status = patient.check(patient.submit_slow(map_s=0.3))
        time.sleep(TTL_S + 1)
        leader, epoch = cluster.leader().id, cluster.status().epoch
    assert_nothing_was_redone(status)
    applied = {master.id: master.applied_index for master in cluster.status().masters}[leader]
    wait_until(lambda: cluster.status().masters[follower].applied_index >= applied, what="catch-up")
    info = cluster.status()
    assert (info.leader, info.epoch) == (leader, epoch), "the resumed follower disrupted the leader"
    assert count_commands(cluster, EndSession) == ended_before


@pytest.mark.extended
def test_pausing_all_masters_loses_no_attempt(patient: Testbed) -> None:
    """Attempts end during the pause, and keep their reports until a leader accepts them."""
    handle = patient.submit_until("map", map_s=0.3, reduce_s=0.3)
    with paused(patient.cluster, 0, 1, 2):
        patient.open_gate(handle)
        time.sleep(TTL_S + 1)
    status = patient.check(handle)
    assert_no_worker_was_lost(status)
    assert_nothing_was_redone(status)


def test_pausing_all_masters_expires_no_lease(testbed: Testbed) -> None:
    """This models a suspended host: leases must not run down while no master can receive heartbeats."""
    ended_before = count_commands(testbed.cluster, EndSession)
    with paused(testbed.cluster, 0, 1, 2):
        time.sleep(TTL_S + 1)
    make_ready(testbed.cluster)
    assert count_commands(testbed.cluster, EndSession) == ended_before
    testbed.check(testbed.submit_slow())


# --- quorum loss ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("left", ["leader", "follower"])
@pytest.mark.ci_cases("raft-leader")
def test_nothing_commits_without_quorum_and_job_finishes_after_recovery(testbed: Testbed, left: str) -> None:
    """A decision by a minority could conflict with that of the returning majority."""
    handle = testbed.submit_until("map", map_s=0.3, reduce_s=0.3)
    leader = testbed.cluster.leader().id
    survivor = leader if left == "leader" else (leader + 1) % 3
    output = Path(handle.status().output)
    for master_id in {0, 1, 2} - {survivor}:
        testbed.cluster.kill_master(master_id)
    testbed.open_gate(handle)
    before = settled_commit_index(testbed.cluster, survivor)
    time.sleep(TTL_S)
    assert commit_index(testbed.cluster, survivor) == before
    assert not output.exists()
    make_ready(testbed.cluster)
    status = testbed.check(handle)
    assert_no_worker_was_lost(status)
    assert_nothing_was_redone(status)


def commit_index(cluster: LocalCluster, master_id: int) -> int:
    """Return the commit index that one master reports, whether or not it is the leader."""
    request = urllib.request.Request(
        f"http://{cluster.masters[master_id].address}/member",
        headers={"Authorization": f"Bearer {cluster._cluster.token}"},
    )
    with urllib.request.urlopen(request, timeout=30) as answer:
        return msgspec.json.decode(answer.read(), type=MasterInfo).commit_index


def settled_commit_index(cluster: LocalCluster, master_id: int) -> int:
    """Return a master's commit index once it has learned of all earlier commits."""
    known, now = -1, commit_index(cluster, master_id)
    while now != known:
        time.sleep(0.5)
        known, now = now, commit_index(cluster, master_id)
    return now


# --- total outage -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("stage", [pytest.param("map", marks=pytest.mark.extended), "reduce"])
def test_job_survives_killing_all_masters(patient: Testbed, stage: str) -> None:
    """The masters recover from their logs while the workers wait."""
    handle = patient.submit_until(stage, map_s=0.2, reduce_s=0.3)
    for master_id in range(3):
        patient.cluster.kill_master(master_id)
    patient.open_gate(handle)
    patient.cluster.start_missing()
    status = patient.check(handle)
    assert_no_worker_was_lost(status)
    assert_nothing_was_redone(status)


@pytest.mark.parametrize("stage", [pytest.param("map", marks=pytest.mark.extended), "reduce"])
def test_job_survives_killing_every_process(patient: Testbed, stage: str) -> None:
    """This models a power loss in which unsynced data survives. Finished maps are offered again, not all rerun."""
    handle = patient.submit_until(stage, map_s=0.1, reduce_s=0.3)
    wait_until(lambda: handle.status().stages[0].done, what="the first map")
    for master_id in range(3):
        patient.cluster.kill_master(master_id)
    for worker in patient.cluster.workers:
        patient.cluster.kill_worker(worker.id)
    patient.cluster.start_missing()
    maps = patient.check(handle).stages[0]
    # The first worker to return may take over maps of one that is still starting.
    if stage == "reduce":
        assert maps.attempts["started"] < 2 * maps.tasks, maps.attempts


# --- client failures --------------------------------------------------------------------------------------------------

JOBS = Path(__file__).parents[2] / "support" / "jobs" / "crash_jobs.py"


def command(words: list[str], **env: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        [sys.executable, "-m", "jobrunner", *words],
        env={**os.environ, **env}, capture_output=True, text=True, timeout=150, check=False,
    )  # fmt: skip


@pytest.mark.parametrize("point", ["client.submit.before", "client.submit.after"])
@pytest.mark.ci_cases("raft-client.submit.after")
def test_client_killed_during_submission_can_resubmit(patient: Testbed, point: str) -> None:
    """The client cannot know whether the job was accepted. Resubmitting with the same key runs it exactly once."""
    output, id = patient.new_output(), str(uuid.uuid4())
    words = ["submit", f"{JOBS}:wordcount", str(patient.text.directory), "--output", str(output), "--job-id", id,
             "--reducers", "3", "--dir", str(patient.cluster.directory)]  # fmt: skip
    killed = command(words, JOBRUNNER_FAILPOINTS=f"{point}=kill")
    assert killed.returncode == -signal.SIGKILL, killed
    assert not killed.stdout

    def runs() -> list[str]:
        return [each.id for each in patient.cluster.client.jobs() if each.job_id == id and each.stages]

    assert len(runs()) == (point == "client.submit.after")
    again = command(words)
    assert again.returncode == 0, again
    waited = command(["wait", again.stdout.strip(), "--timeout", "60", "--dir", str(patient.cluster.directory)])
    assert waited.returncode == 0, waited
    (job,) = runs()
    patient.check(patient.cluster.client.job(job))


# --- embedded runs ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Embedded:
    """A `jobrunner run` in its own process group within this session, like a shell job."""

    process: "subprocess.Popen[str]"
    output: Path
    temporary: Path
    gate: Path  # The reduces block until this file exists.

    def wait_running(self) -> list[int]:
        """Wait until user code has run, and return all processes of the run."""
        wait_until(lambda: entries(self.temporary, "jobrunner-*/worker-0/blocks/*/**/*"), what="the first map")
        return [self.process.pid, *descendants(self.process.pid)]

    def end(self) -> tuple[str, str]:
        return self.process.communicate(timeout=120)


@contextmanager
def embedded_run(testbed: Testbed, **params: float) -> Iterator[Embedded]:
    output = testbed.new_output()
    temporary, gate = output.with_name("tmp"), output.with_name("gate")
    temporary.mkdir()
    words = ["run", f"{JOBS}:slow_reduce", str(testbed.text.directory), "--output", str(output), "--slots", "2",
             "--set", "input.split_files_max=1", "--set", f"session.ttl_ms={int(1000 * TTL_S)}",
             "--set", f"cluster.consensus={testbed.cluster._cluster.file.consensus}",
             "--param", f"reduce_gate={gate}"]  # fmt: skip
    for name, value in params.items():
        words += ["--param", f"{name}={value}"]

    process = subprocess.Popen(
        [sys.executable, "-m", "jobrunner", *words],
        env={**os.environ, "TMPDIR": str(temporary)},
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0,
    )  # fmt: skip
    try:
        yield Embedded(process, output, temporary, gate)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.communicate()


@pytest.mark.parametrize("number", [signal.SIGTSTP, pytest.param(signal.SIGSTOP, marks=pytest.mark.extended)])
def test_embedded_run_continues_after_ctrl_z_and_fg(testbed: Testbed, number: signal.Signals) -> None:
    """All processes pause together for longer than a lease. No worker is lost and no task reruns."""
    with embedded_run(testbed, map_s=0.1) as run:
        run.wait_running()
        os.killpg(run.process.pid, number)
        wait_until(lambda: os.waitid(os.P_PID, run.process.pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT))
        time.sleep(TTL_S + 1)
        os.killpg(run.process.pid, signal.SIGCONT)
        run.gate.touch()
        out, err = run.end()
        assert run.process.returncode == 0, (out, err)
        assert read_counts(run.output) == testbed.text.counts
        check_no_temporary_files(run.output)
        assert not list(run.temporary.iterdir())


def test_ctrl_c_terminates_embedded_run_cleanly(testbed: Testbed) -> None:
    """It exits with 130 and leaves no output or process. Its directory is deleted or reported."""
    with embedded_run(testbed, map_s=0.5) as run:
        pids = run.wait_running()
        os.killpg(run.process.pid, signal.SIGINT)
        out, err = run.end()
        assert run.process.returncode == 130, (out, err)
        assert not run.output.exists()
        wait_until(lambda: not [path for path in run.output.parent.iterdir() if ".jr-" in path.name], what="clean-up")
        check_no_temporary_files(run.output)
        wait_until(lambda: all(not process_alive(pid) for pid in pids), what="its processes to exit")
        assert all(str(path) in err for path in run.temporary.iterdir()), err


# --- partitions -------------------------------------------------------------------------------------------------------


@pytest.fixture
def proxy(testbed: Testbed) -> Iterator[Proxy]:
    made = Proxy([master.address for master in testbed.cluster.masters])
    yield made
    made.close()


def test_worker_partitioned_from_masters_publishes_nothing(testbed: Testbed, proxy: Proxy) -> None:
    """The worker can still finish attempts and write to shared storage, but its files count only once sealed."""
    with worker_behind(proxy, testbed.cluster) as process, only_worker(testbed.cluster, process.pid):
        handle = testbed.submit_until("reduce", reduce_s=1.0)

        def reduces_there() -> set[str]:
            worker = next(worker for worker in testbed.cluster.status().workers if worker.pid == process.pid)
            running = [one for one in handle.attempts() if one.state == "running" and one.worker_id == worker.id]
            return {str(one.attempt) for one in running if one.attempt.stage == "reduce" and one.began_ms is not None}

        wait_until(reduces_there, what="a reduce behind the proxy")
        theirs = reduces_there()
        proxy.cut()
        resume_all(testbed.cluster)
        status = testbed.check(handle)
        assert worker_state(testbed.cluster, process.pid) == "lost"
        sealed = {str(a.attempt) for a in handle.attempts() if a.state == "done" and a.attempt.stage == "reduce"}
        assert sealed and not theirs & sealed
        # It is either still running or idle by now.
        time.sleep(1.0)
        proxy.heal()
        wait_until(lambda: worker_state(testbed.cluster, process.pid) == "live", what="its next session")
        check_output(testbed.cluster, status, testbed.text)
        testbed.check(testbed.submit_slow())
