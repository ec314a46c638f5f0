"""The commit protocol of databases under faults. tests/contract/test_committers.py has the shared properties."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.commit.committer import OutputRequest, retract_job
from jobrunner.connectors.database.commit.committer import DatabaseCommitter as Committer
from jobrunner.connectors.database.commit.postgresql import PostgresSession
from jobrunner.data.formats.registry import describe_format
from jobrunner.protocol.worker import Winners
from jobrunner.support.errors import CommitRefused, SpecError, StagingGone, StorageFailed
from jobrunner.support.failpoints import NAMES, arm
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.spec.plan_values import CommitPlan
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import SETTINGS, SHORT_LEASES
from tests.support.clusters.crash_faults import Faults, process_state, worker_of
from tests.support.clusters.testbed import Testbed
from tests.support.commits.commit_fixtures import run_attempt
from tests.support.preloading.forked_python import FORKED_PYTHON
from tests.support.stores.databases import Db, LineCommitter, new_database, prepare, run_job, stage
from tests.support.stores.postgres import Postgres, postgres

PUBLISHING = [name for name in NAMES if name.startswith("database.publish.")]
LOCKING = [name for name in PUBLISHING if name != "database.publish.after"]

only_postgresql = pytest.mark.parametrize("db", ["postgresql"], indirect=True)
only_sqlite = pytest.mark.parametrize("db", ["sqlite"], indirect=True)

_STEP = """
import sys, msgspec
from jobrunner.connectors.database.commit.committer import DatabaseCommitter
from jobrunner.protocol.worker import Winners
from jobrunner.support.spec.plan_values import CommitPlan

plan, winners = msgspec.json.decode(sys.argv[1], type=tuple[CommitPlan, Winners | None])
if winners is None:
    DatabaseCommitter(plan).open_attempt(0, 9, 999)
else:
    DatabaseCommitter(plan).publish(winners)
"""


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    with postgres() as server:
        yield server


@pytest.fixture(params=["postgresql", "sqlite"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Db]:
    yield new_database(request.param, tmp_path, lambda: request.getfixturevalue("server"))
    arm("")


def whole(number: int, parts: int = 2) -> list[str]:
    return [f"{job_id_from_number(number)}\t{partition}-0-{100 + partition}" for partition in range(parts)]


@contextlib.contextmanager
def paused(point: str, plan: CommitPlan, winners: Winners | None = None) -> Iterator[subprocess.Popen[bytes]]:
    """Yield a publisher, or without winners an attempt, that is stopped at a failpoint in a process of its own."""
    output = msgspec.structs.replace(plan.output, format=describe_format(plan.output.format))
    step = msgspec.json.encode((msgspec.structs.replace(plan, output=output), winners))
    environment = os.environ | {"JOBRUNNER_FAILPOINTS": f"{point}=pause"}
    with subprocess.Popen([*FORKED_PYTHON, _STEP, step], env=environment) as process:
        try:
            wait_until(lambda: process.poll() is not None or process_state(process.pid) == "T", what="the pause")
            assert process.poll() is None
            yield process
        finally:
            process.kill()


def wake(process: subprocess.Popen[bytes]) -> int:
    process.send_signal(signal.SIGCONT)
    return process.wait(60)


# --- publishers ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("point", PUBLISHING)
@pytest.mark.ci_cases("*.inserting", "*.after")
def test_killed_publisher_is_finished_by_another(db: Db, point: str) -> None:
    run_job(db.plan(1))
    plan = db.plan(2, "append")
    winners = prepare(plan)
    with paused(point, plan, winners):
        pass
    assert db.lines() == whole(1) + whole(2) * (point not in LOCKING)
    assert Committer(plan).publish(winners).rows_inserted == 2
    Committer(plan).clean_up()
    assert db.lines() == whole(1) + whole(2) and db.leftovers() == []


@pytest.mark.ci_cases("postgresql")
def test_merge_survives_a_kill_at_each_step(db: Db) -> None:
    before = [(1, "old"), (2, "old")]
    db.run("CREATE TABLE t (id bigint PRIMARY KEY, note text)", "INSERT INTO t VALUES (1, 'old'), (2, 'old')")
    plan = db.plan(1, "merge", on="id", delete_if="gone")
    Committer(plan).write_sentinel()
    batch = pa.record_batch({"id": [1, 2, 3], "note": ["new"] * 3, "gone": [True, False, None]})
    winners = Winners([run_attempt(LineCommitter(plan, batch), 0)], {})
    for point in [*LOCKING, "database.merge.decided", "database.publish.after"]:
        assert db.run("SELECT * FROM t ORDER BY id") == before
        with paused(point, plan, winners):
            pass
    assert db.run("SELECT * FROM t ORDER BY id") == [(2, "new"), (3, "new")]
    db.run("UPDATE t SET note = 'later'")
    report = Committer(plan).publish(winners)
    Committer(plan).clean_up()
    assert (report.rows_inserted, report.rows_updated, report.rows_deleted) == (1, 1, 1)
    assert db.run("SELECT note FROM t") == [("later",)] * 2 and db.leftovers() == []


@only_postgresql
@pytest.mark.parametrize("point", LOCKING)
@pytest.mark.parametrize("successor", ["publish", "retract"])
@pytest.mark.ci_cases("retract-*.before-*")
def test_paused_publisher_loses_its_transaction(db: Db, point: str, successor: str) -> None:
    """It wakes after a later job has added rows, which it would delete."""
    run_job(db.plan(1))
    plan = db.plan(2, "overwrite")
    winners = prepare(plan)
    with paused(point, plan, winners) as zombie:
        assert db.lines() == whole(1)
        expected = whole(1)
        if successor == "publish":
            Committer(plan).publish(winners)
            expected = whole(2)
        else:
            assert Committer(plan).retract() == "withdrawn"
        Committer(plan).clean_up()
        run_job(db.plan(3, "append"))
        assert (wake(zombie) == 0) == (successor == "publish")
    assert db.lines() == expected + whole(3) and db.leftovers() == []


@only_postgresql
def test_paused_publisher_does_not_block_other_jobs(db: Db) -> None:
    run_job(db.plan(1))
    plan = db.plan(2, "overwrite", key="night")
    with paused("database.publish.before", plan, prepare(plan)) as zombie:
        run_job(db.plan(3, table="other"))
        run_job(db.plan(4, "overwrite", key="night"))
        assert wake(zombie) != 0
    outcome, report = retract_job(Committer(plan), plan)
    assert (outcome, report.outcome, report.committed_by) == ("published", "already committed", job_id_from_number(4))
    assert (db.lines(), db.lines("other")) == (whole(4), whole(3))


@only_sqlite
def test_outcome_stays_open_while_a_paused_publisher_locks_sqlite(db: Db) -> None:
    """Nobody can break its lock, so reporting a failure would be wrong."""
    plan = db.plan(1, "append")
    winners = prepare(plan)
    hurried = msgspec.structs.replace(plan.output_settings, publish_attempts_max=1)
    with paused("database.publish.before", plan, winners) as zombie, ThreadPoolExecutor() as pool:
        with pytest.raises(StorageFailed, match="locked"):
            Committer(msgspec.structs.replace(plan, output_settings=hurried)).retract()
        duplicate = pool.submit(Committer(plan).publish, winners)
        assert wake(zombie) == 0
        duplicate.result()
    assert Committer(plan).retract() == "published" and db.lines() == whole(1)


@pytest.mark.ci_cases("postgresql-append-night", "postgresql-overwrite-", "sqlite-append-night", "sqlite-error-")
@pytest.mark.parametrize(("mode", "key"), [("append", ""), ("append", "night"), ("overwrite", ""), ("error", "")])
def test_racing_publishers_of_racing_jobs(db: Db, mode: str, key: str) -> None:
    """The table is new, so they also race to create it and the bookkeeping table."""
    plans = [db.plan(number, mode, key=key) for number in (1, 2, 3)]

    def publish(plan: CommitPlan, winners: Winners) -> bool:
        with contextlib.suppress(CommitRefused):
            Committer(plan).publish(winners)
        return Committer(plan).retract() == "published"

    with ThreadPoolExecutor(6) as pool:
        winners = list(pool.map(prepare, plans))
        outcomes = list(pool.map(publish, plans * 2, winners * 2))
    assert outcomes[:3] == outcomes[3:]
    published = [whole(number) for number, is_published in enumerate(outcomes[:3], 1) if is_published]
    assert len(published) == (1 if key or mode == "error" else 3)
    if mode == "overwrite":
        assert db.lines() in published
    else:
        assert db.lines() == [line for lines in published for line in lines]


@only_postgresql
def test_overwrite_locks_a_table_that_appears_while_it_publishes(db: Db, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the lock, the uncommitted rows of another writer would survive the overwrite."""
    plan = db.plan(1, "overwrite")
    winners = prepare(plan)
    lock = PostgresSession.lock
    modes = []

    def lock_and_lose_race(session: PostgresSession, *, excludes_writers: bool) -> object:
        found = lock(session, excludes_writers=excludes_writers)
        db.run("CREATE TABLE IF NOT EXISTS t (line text)")
        modes[:] = session.run("SELECT mode FROM pg_locks JOIN pg_class c ON c.oid = relation WHERE relname = 't'")
        return found

    monkeypatch.setattr(PostgresSession, "lock", lock_and_lose_race)
    Committer(plan).publish(winners)
    assert ("ExclusiveLock",) in modes and db.lines() == whole(1)


def test_readers_never_see_an_overwritten_table_empty(db: Db) -> None:
    run_job(db.plan(1))
    seen = set()
    is_over = threading.Event()

    def read() -> None:
        with db.connection() as connection:
            while not is_over.wait(0.001):
                seen.update(connection.execute("SELECT count(*) FROM t").fetchall())

    with ThreadPoolExecutor() as pool:
        reader = pool.submit(read)
        try:
            for number in range(2, 6):
                run_job(db.plan(number, "overwrite"))
        finally:
            is_over.set()
        reader.result()
    assert seen == {(2,)}


@only_postgresql
def test_older_snapshot_keeps_the_overwritten_rows(db: Db) -> None:
    run_job(db.plan(1))
    with db.connection() as reader:
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        run_job(db.plan(2, "overwrite"), 1)
        assert reader.execute("SELECT count(*) FROM t").fetchall() == [(2,)]


@pytest.mark.parametrize("change", ["DROP TABLE t", "ALTER TABLE t RENAME line TO other"])
def test_table_that_changed_while_the_job_ran_is_refused(db: Db, change: str) -> None:
    run_job(db.plan(1))
    plan = db.plan(2, "append")
    winners = prepare(plan)
    db.run(change)
    with pytest.raises(CommitRefused, match="while the job ran"):
        Committer(plan).publish(winners)


# --- staged rows -----------------------------------------------------------------------------------------------------


@only_postgresql
def test_paused_attempt_does_not_block_cleanup_and_leaves_nothing(db: Db) -> None:
    plan = db.plan()
    winners = prepare(plan)
    with paused("database.attempt.inserted", plan) as zombie:
        Committer(plan).publish(winners)
        Committer(plan).clean_up()
        assert wake(zombie) != 0
    assert db.lines() == whole(1) and db.tables() == ["_jobrunner_jobs", "t"]


@only_postgresql
def test_crash_of_the_server_loses_no_rows_silently(db: Db, server: Postgres) -> None:
    committed = db.plan(1)
    Committer(committed).publish(prepare(committed))
    plan = db.plan(2, "overwrite")
    [before] = prepare(plan, 1).winners
    with Committer(plan).open_attempt(2, 0, 7) as running:
        writer = running.create("part-00002.blocks")
        writer.write(b"before the crash")
        writer.sync()
        server.crash()
        writer.write(b"after it")
        with pytest.raises(StorageFailed, match="has lost rows"):
            running.seal()
    with pytest.raises(CommitRefused, match="the 1 staged rows of partition 0 are lost"):
        Committer(plan).publish(Winners([before, stage(plan, 1)], {}))
    assert [Committer(one).retract() for one in (committed, plan)] == ["published", "withdrawn"]
    assert Committer(committed).clean_up() and Committer(plan).clean_up()
    assert db.lines() == whole(1) and db.leftovers() == []


@pytest.mark.parametrize("wrong", [{"records": 2}, {"checksum": "crc32:00000000"}])
def test_part_that_differs_from_its_report_is_refused(db: Db, wrong: dict[str, object]) -> None:
    run_job(db.plan(1))
    plan = db.plan(2, "overwrite")
    first, last = prepare(plan).winners
    last = msgspec.structs.replace(last, files=[msgspec.structs.replace(last.files[0], **wrong)])
    with pytest.raises(CommitRefused, match="partition 1 are lost or damaged"):
        Committer(plan).publish(Winners([first, last], {}))
    assert db.lines() == whole(1)
    run_job(db.plan(3, "overwrite"))
    assert db.lines() == whole(3)


# --- keys and resuming -----------------------------------------------------------------------------------------------


def test_keys_are_remembered_for_each_table_until_it_is_dropped(db: Db) -> None:
    def find(table: str, key: str) -> object:
        commit = Committer.find_commit(OutputRequest(table, "error", format=jr.Database(db.url)), key)
        return commit and commit.report.committed_by

    assert find("t", "monday") is None
    run_job(db.plan(1, "overwrite", key="monday"))
    run_job(db.plan(2, "overwrite", key="tuesday"))
    run_job(db.plan(3, table="other", key="monday"))
    spelling = "T" if db.is_sqlite else "public.t"
    assert [find(spelling, "monday"), find("t", "tuesday"), find("other", "monday"), find("other", "tuesday")] == [
        *map(job_id_from_number, (1, 2, 3)),
        None,
    ]
    db.run("DROP TABLE t")
    assert find("t", "monday") is None
    run_job(db.plan(4, key="monday"))
    assert [find("t", "monday"), find("t", "tuesday")] == [job_id_from_number(4), None]


def test_work_of_an_append_is_reused_only_if_that_can_never_commit(db: Db) -> None:
    run_job(db.plan(1, "append"))
    interrupted = db.plan(2, "append")
    winners = prepare(interrupted)
    resumed = Committer(db.plan(3, "append"))
    with pytest.raises(SpecError, match="after it had appended its rows"):
        resumed.check_resumable([job_id_from_number(1)])
    resumed.check_resumable([interrupted.job])
    with pytest.raises((CommitRefused, StagingGone)):
        Committer(interrupted).publish(winners)


# --- whole runs ------------------------------------------------------------------------------------------------------

_PROGRAM = """
import sys
import jobrunner as jr

rows = jr.from_items([{"n": n} for n in range(100)]).map(lambda row: row)
result = rows.write_database(sys.argv[1], "t", mode="append", masters=1, mappers=3, resume=sys.argv[2] == "resume")
print(sum(stage.reused for stage in result.status.stages))
"""


@only_postgresql
@pytest.mark.extended
def test_run_that_is_killed_as_a_whole_is_cleaned_up_and_resumed(db: Db, tmp_path: Path) -> None:
    faults = Faults(tmp_path / "faults")
    faults.arm("database.publish.before", "pause")
    (tmp_path / "load.py").write_text(_PROGRAM)
    command = [sys.executable, tmp_path / "load.py", db.url]
    with subprocess.Popen([*command, "first"], env=os.environ | faults.env) as run:
        publisher = faults.wait_paused("database.publish.before")
        run.kill()
    with contextlib.suppress(ProcessLookupError):
        os.kill(publisher, signal.SIGKILL)
    assert db.leftovers() and "t" not in db.tables()
    reused = subprocess.run([*command, "resume"], stdout=subprocess.PIPE, check=True).stdout
    assert int(reused) > 0
    assert db.run("SELECT n FROM t") == [(n,) for n in range(100)] and db.leftovers() == []


@pytest.mark.ci_cases("sqlite")
def test_recover_and_gc_remove_what_lost_clusters_left(db: Db) -> None:
    committed = db.plan(1)
    Committer(committed).publish(prepare(committed))
    running = db.plan(2, table="other")
    prepare(running)

    def cli(*arguments: str) -> str:
        command = [sys.executable, "-m", "jobrunner", *arguments]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout

    assert cli("recover", committed.output.url) == f"job {committed.job}: published\n"
    assert f"deleted: {running.job}" in cli("gc", db.url, "--delete", "--yes")
    assert db.tables() == ["_jobrunner_jobs", "t"] and db.leftovers() == []


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testbed]:
    root = tmp_path_factory.mktemp("databases")
    with Testbed.running(root, SETTINGS | SHORT_LEASES, masters=1, workers=2, slots=1) as testbed:
        yield testbed


def _row(number: int) -> Iterator[dict[str, int]]:
    yield {"n": number}


def _submit(testbed: Testbed, db: Db, table: str = "t") -> jr.JobHandle:
    job = jr.Job(map=_row, output_format=jr.Database(db.url, mode="append"))
    return testbed.cluster.client.submit(job, items=range(10), mappers=2, output=table)


@pytest.mark.extended
def test_two_jobs_survive_a_kill_at_every_step(cluster: Testbed, db: Db) -> None:
    testbed = cluster.ready(workers=2)
    points = ["database.attempt.written", "database.publish.inserting", "database.publish.after"]
    points.append("database.cleanup.settled")
    for point in points:
        testbed.faults.arm(point, "kill")
    for handle in [_submit(testbed, db, table) for table in ("t", "other")]:
        assert handle.ended(120, cleanup=True).report.rows_inserted == 10
    assert all(map(testbed.faults.fired, points))
    assert db.run("SELECT n FROM t") == db.run("SELECT n FROM other") == [(n,) for n in range(10)]
    assert db.leftovers() == []


@only_postgresql
@pytest.mark.extended
def test_job_goes_on_without_a_worker_that_is_paused_in_its_transaction(cluster: Testbed, db: Db) -> None:
    testbed = cluster.ready(workers=2)
    testbed.faults.arm("database.publish.before", "pause")
    handle = _submit(testbed, db)
    slot = testbed.faults.wait_paused("database.publish.before")
    stopped = testbed.cluster.pause(testbed.cluster.workers[worker_of(testbed.cluster, slot)])
    try:
        assert handle.ended(120, cleanup=True).report.rows_inserted == 10
    finally:
        testbed.cluster.resume(stopped)
    wait_until(lambda: process_state(slot) in ("", "S", "Z"), what="the zombie's step to finish")
    assert db.run("SELECT count(*) FROM t") == [(10,)] and db.leftovers() == []


def test_next_run_deletes_the_staging_of_a_job_only_once_it_is_over(db: Db) -> None:
    plan = db.plan()
    winners = prepare(plan)
    location = Committer.open_location(plan.output.url)
    assert not location.delete_if_ended(plan.job)
    Committer(plan).publish(winners)
    assert location.delete_if_ended(plan.job) and location.delete_if_ended(plan.job)
    assert db.lines() == whole(1) and db.leftovers() == []
    with pytest.raises(SpecError, match="no manifest"):
        Committer.verify(plan.output.url)
