"""Jobs on a network file system whose clients have separate caches. See serve.sh and clients.py."""

import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.data.storage.filesystem import check_unchanged, exists, stat_input
from jobrunner.protocol.worker import CommitOutcome
from jobrunner.support import failpoints
from jobrunner.support.errors import CommitRefused
from jobrunner.support.spec.plan_values import InputFile
from jobrunner.worker.directory import adopt_directory, open_directory
from tests.faults.mounts.clients import SHARED, new_directory, on_client
from tests.support.clusters.crash_cluster import SETTINGS
from tests.support.clusters.crash_faults import end_stopped, kill_worker_of
from tests.support.clusters.testbed import Testbed
from tests.support.commits.commit_fixtures import make_commit, prepare, run_job
from tests.support.commits.destinations import read_ids, rows_with, write
from tests.support.programs.privileges import run

KIND = os.environ["MOUNT_KIND"]
# The guest that has NFS is very slow.
PATIENT = SETTINGS | {
    "raft.election_ms": 5_000,
    "raft.heartbeat_ms": 500,
    "session.heartbeat_ms": 1_000,
    "worker.import_timeout_ms": 600_000,
}


@pytest.fixture
def directory() -> Path:
    return new_directory()


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testbed]:
    with Testbed.running(tmp_path_factory.mktemp("cluster"), PATIENT, masters=1, workers=2, slots=1) as testbed:
        yield testbed


@pytest.fixture
def testbed(running: Testbed) -> Testbed:
    return running.ready()


# --- two clients in this process -------------------------------------------------------------------------------------


def pass_clock_tick() -> None:
    """NFS 3 detects changes by their times, so it cannot tell two changes in one tick of the server's clock apart."""
    time.sleep(0.02)


def deliver(file: Path, id: int) -> None:
    file.parent.mkdir(exist_ok=True)
    file.write_text(f"id\n{id}\n")
    pass_clock_tick()


CHANGES = {
    "rewritten": lambda file: None,
    "file replaced": lambda file: file.rename(file.with_name(".old")),
    "directory replaced": lambda file: file.parent.rename(file.parent.with_name(".old")),
    "directory deleted": lambda file: shutil.rmtree(file.parent),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("input", ["in/a.csv", "in", "*/*.csv"])
@pytest.mark.ci_cases("in-*")
def test_job_reads_what_another_host_has_just_written(change: str, input: str, directory: Path) -> None:
    theirs = on_client(1, directory / "in/a.csv")
    for id in (1, 22):
        deliver(theirs, id)
        assert jr.read_csv(f"{directory}/{input}").collect(inline=True) == [{"id": id}]
        if id == 1:
            CHANGES[change](theirs)


@pytest.mark.parametrize("change", CHANGES)
def test_worker_sees_the_version_that_was_planned(change: str, directory: Path) -> None:
    ours = directory / "in/a.csv"
    theirs = on_client(1, ours)
    deliver(theirs, 1)
    first = stat_input(str(ours))

    CHANGES[change](theirs)
    pass_clock_tick()
    assert exists(str(ours)) == (change == "rewritten")
    deliver(theirs, 22)
    status = stat_input(str(theirs))
    check_unchanged(InputFile(str(ours), status.bytes, status.mtime_ns))
    with pytest.raises(jr.TaskError, match="must not change"):
        check_unchanged(first)


def test_reader_follows_a_link_that_another_host_has_changed(directory: Path) -> None:
    theirs = on_client(1, directory)
    for night in (1, 2):
        rows_with(night).write_json(theirs / str(night), inline=True)
        (theirs / "next").symlink_to(str(night))
        (theirs / "next").replace(theirs / "current")
        assert [row["id"] for row in jr.open_output(directory / "current")] == [night]


def test_loser_of_a_race_learns_who_won(directory: Path) -> None:
    loser = make_commit(directory / "out", 1)
    winner = make_commit(on_client(1, directory / "out"), 2)
    with failpoints.intercepted("commit.publish.before", lambda: run_job(winner)):
        with pytest.raises(CommitRefused, match=f"the output of {winner.paths.job}"):
            loser.publish(prepare(loser))


@pytest.mark.parametrize(("mode", "source"), [("error", "final"), ("overwrite", "final"), ("overwrite", "out")])
def test_paused_publisher_cannot_rename_after_a_retraction(
    mode: str, source: str, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It pauses at the system call itself, so its client still has the staging directory under the old name."""
    output = directory / "out"
    old_job = None
    if mode == "overwrite":
        old = make_commit(output, 1)
        run_job(old)
        old_job = old.paths.job
    paused = make_commit(on_client(1, output), 2, mode=mode)
    successor = make_commit(output, 2, mode=mode)
    outcomes = []
    rename = os.rename

    def retract_and_rename(path: str, target: str) -> None:
        if os.path.basename(path) == source:
            monkeypatch.undo()
            outcomes.append(successor.retract())
        rename(path, target)

    winners = prepare(paused)
    monkeypatch.setattr(os, "rename", retract_and_rename)
    with pytest.raises(CommitRefused):
        paused.publish(winners)

    assert outcomes == [CommitOutcome.WITHDRAWN]
    assert (jr.open_output(output).job if exists(str(output)) else None) == old_job
    successor.clean_up()
    assert os.listdir(directory) == (["out"] if old_job else [])


def test_directory_of_a_worker_can_be_locked(directory: Path) -> None:
    opened = open_directory(str(directory), "cluster")
    with pytest.raises(jr.SpecError, match="in use"):
        open_directory(str(directory), "cluster")
    os.close(opened.lock)
    adopt_directory(str(directory), "recovered")


# --- a cluster -------------------------------------------------------------------------------------------------------


def test_workers_have_their_own_clients(testbed: Testbed) -> None:
    pids = ["self", *(worker.pid for worker in testbed.cluster.workers)]
    assert len({os.stat(f"/proc/{pid}/root{SHARED}").st_dev for pid in pids}) == 3


@pytest.mark.extended
def test_program_reads_its_own_writes(testbed: Testbed, directory: Path) -> None:
    client = testbed.cluster.client
    for night in range(3):
        rows_with(night).write_csv(directory / "out", mode="overwrite", cluster=client)
        assert f"{night},5" in (directory / "out/part-00000.csv").read_text()

        jr.read_csv(directory / "out").write_json(directory / "next", mode="overwrite", cluster=client)
        assert [row["id"] for row in jr.open_output(directory / "next")] == [night]


@pytest.mark.extended
def test_load_adds_each_file_once_despite_kills(testbed: Testbed, directory: Path) -> None:
    for night, point in enumerate(["table.publish.before", "table.publish.after", "table.attempt.written"]):
        deliver(on_client(3, directory / f"landing/{night}.csv"), night)
        testbed.faults.arm(point, "kill")
        new_rows = jr.read_csv(directory / "landing", incremental=True)
        write("delta", new_rows, directory, mode="append", cluster=testbed.cluster.client)

        assert testbed.faults.fired(point)
        assert read_ids("delta", directory) == list(range(night + 1))


@pytest.mark.extended
def test_resume_reuses_tasks_that_have_read_the_mount(testbed: Testbed, directory: Path, tmp_path: Path) -> None:
    """The directories that a task opens or lists to refresh them are not among its inputs."""
    deliver(directory / "in/a.csv", 1)
    rates = rows_with(7).write_json(directory / "rates", inline=True).output
    ordered = jr.read_csv(directory / "in").map(lambda row: next(iter(jr.open_output(rates)))).sort("id")
    options = {"cluster": testbed.cluster.client, "checkpoint": directory / "work"}

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", str(tmp_path))
        with pytest.raises(jr.TaskError, match="ZeroDivisionError"):
            write("parquet", ordered.map(lambda row: 1 / 0), directory, **options)
        result = write("parquet", ordered.map(lambda row: row), directory, resume=True, **options)

    assert result.status.stages[0].reused == 1
    assert read_ids("parquet", directory) == [7]


@pytest.mark.parametrize("kind", ["sqlite", "iceberg"])
def test_sqlite_works_or_is_refused(kind: str, testbed: Testbed, directory: Path) -> None:
    options = {"mode": "append", "cluster": testbed.cluster.client}
    if KIND != "nfs4":
        with pytest.raises(jr.SpecError, match=r"SQLite .* PostgreSQL"):
            write(kind, rows_with(1), directory, **options)
        return

    for night in (1, 2):
        write(kind, rows_with(night), directory, **options)
    assert read_ids(kind, directory) == [1, 2]


@pytest.mark.skipif(KIND == "gluster", reason="restarts an NFS server")
@pytest.mark.parametrize("is_killed", [False, True])
def test_replacement_survives_a_restart_of_the_server(is_killed: bool, testbed: Testbed) -> None:
    handle = testbed.submit_armed("commit.replace.moved", "pause")
    publisher = testbed.faults.wait_paused("commit.replace.moved")
    run("rpc.nfsd", "0")
    run("exportfs", "-f")

    if not is_killed:
        end_stopped([publisher])
    with pytest.raises(TimeoutError):
        handle.ended(2)
    run("rpc.nfsd", "4")
    if is_killed:
        kill_worker_of(testbed.cluster, publisher)
    testbed.check(handle)
