"""PostgreSQL as it is deployed: with a subscriber to its changes, behind PgBouncer, and with timeouts."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import msgspec
import psycopg
import pytest

import jobrunner as jr
from jobrunner.connectors.database.commit.committer import DatabaseCommitter
from jobrunner.support.errors import CommitRefused, SpecError
from jobrunner.support.settings.structs import OutputSection
from jobrunner.testing.local import wait_until
from tests.support.stores.databases import Db, prepare, run_job
from tests.support.stores.postgres import Postgres, postgres

REFRESH = "ALTER SUBSCRIPTION follower REFRESH PUBLICATION"


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    with postgres(wal_level="logical") as server:
        yield server


@pytest.fixture
def db(server: Postgres) -> Db:
    return Db(server.new_database())


@contextmanager
def subscribed(replica: Db, *, to: Db, scope: str) -> Iterator[None]:
    # Within one server, a subscription that creates its own slot waits for itself.
    to.run(
        f"CREATE PUBLICATION changes FOR {scope}", "SELECT pg_create_logical_replication_slot('follower', 'pgoutput')"
    )
    replica.run(f"CREATE SUBSCRIPTION follower CONNECTION '{to.url}' PUBLICATION changes WITH (create_slot = false)")
    try:
        yield
    finally:
        replica.run("DROP SUBSCRIPTION follower")


def wait_for_copies(replica: Db) -> None:
    wait_until(lambda: not replica.run("SELECT 1 FROM pg_subscription_rel WHERE srsubstate <> 'r'"), what="the copies")


@pytest.mark.parametrize("scope", ["ALL TABLES", "TABLES IN SCHEMA public"])
@pytest.mark.ci_cases("ALL TABLES")
def test_refusal_has_the_statement_that_keeps_the_subscriber_running(db: Db, server: Postgres, scope: str) -> None:
    replica = Db(server.new_database())
    for one in (replica, db):
        one.run("CREATE TABLE t (line text PRIMARY KEY)")
    validated = db.plan(1, "append")
    with subscribed(replica, to=db, scope=scope):
        with pytest.raises(SpecError, match="publication changes"):
            run_job(validated)
        with pytest.raises(SpecError, match="publication changes") as refusal:
            db.plan(2, "append")
        assert db.tables() == ["t"]

        [statement] = re.findall("CREATE TABLE .*?;", refusal.value.message)
        for one in (replica, db):
            one.run(statement)
        replica.run(REFRESH)
        wait_for_copies(replica)
        aborted = db.plan(3, "append")
        prepare(aborted)
        DatabaseCommitter(aborted).discard_attempt(0, 0, 100)
        DatabaseCommitter(aborted).clean_up()
        run_job(db.plan(4, "append", key="monday"))
        run_job(db.plan(5, "overwrite"))
        db.run("INSERT INTO t VALUES ('of another client')")
        wait_until(lambda: replica.lines() == db.lines(), what="the subscriber")
        assert replica.run("SELECT job_key FROM _jobrunner_jobs ORDER BY job") == [("monday",), (None,)]


def test_subscriber_follows_overwrites_and_gets_no_new_table(db: Db, server: Postgres) -> None:
    replica = Db(server.new_database())
    for one in (replica, db):
        run_job(one.plan(1))
    replica.run("TRUNCATE t, _jobrunner_jobs")
    running = db.plan(2, table="new")
    winners = prepare(running)
    with subscribed(replica, to=db, scope="ALL TABLES"):
        wait_for_copies(replica)
        with pytest.raises(SpecError, match="new: the publication changes"):
            db.plan(3, table="new")
        with pytest.raises(CommitRefused, match="new: the publication changes"):
            DatabaseCommitter(running).publish(winners)
        run_job(db.plan(4, "overwrite"))
        wait_until(lambda: replica.lines() == db.lines(), what="the subscriber")
    # No subscriber is left.
    run_job(db.plan(5, table="new"))


@pytest.mark.extended
def test_advice_for_a_new_table_takes_its_rows_to_the_subscriber(db: Db, server: Postgres) -> None:
    replica = Db(server.new_database())
    for one in (replica, db):
        run_job(one.plan(1, table="old"))
    replica.run("TRUNCATE old, _jobrunner_jobs")
    with subscribed(replica, to=db, scope="ALL TABLES"):
        with pytest.raises(SpecError, match="create it on each subscriber and on the publisher"):
            db.plan(2)
        for one in (replica, db):
            one.run("CREATE TABLE t (line text)")
        replica.run(REFRESH)
        run_job(db.plan(3, "append"))
        assert len(db.lines()) == 2
        wait_until(lambda: replica.lines() == db.lines(), what="the subscriber")


@pytest.mark.parametrize("scope", ["TABLE part", "TABLE t", "TABLE t WITH (publish_via_partition_root)"])
def test_overwrite_without_replica_identity_is_refused_before_the_job(db: Db, scope: str) -> None:
    db.run("CREATE TABLE t (line text) PARTITION BY LIST (line)", "CREATE TABLE part PARTITION OF t DEFAULT")
    db.run("CREATE SCHEMA other", "CREATE PUBLICATION unrelated FOR TABLES IN SCHEMA other")
    db.run(f"CREATE PUBLICATION changes FOR {scope}")
    run_job(db.plan(1, "append"), parts=1)
    with pytest.raises(SpecError, match="publication changes") as refusal:
        db.plan(2, "overwrite")
    db.run(*re.findall("ALTER TABLE .*;", refusal.value.message))
    run_job(db.plan(3, "overwrite"), parts=1)
    assert len(db.lines()) == 1


def test_attempt_needs_no_connection_while_its_task_reads(db: Db, server: Postgres) -> None:
    with server.pooled(db.url, mode="transaction") as url:
        committer = DatabaseCommitter(Db(url).plan())
        committer.write_sentinel()
        with committer.open_attempt(0, 0, 100) as attempt:
            with psycopg.connect(url) as reader:
                reader.execute("SELECT 1")
                attempt.create("part-00000.blocks").write(bytes(5 << 20))
            assert [file.bytes for file in attempt.seal()] == [5 << 20]


@pytest.mark.parametrize(
    ("mode", "rows"), [("transaction", 2), pytest.param("session", 300, marks=pytest.mark.extended)]
)
def test_job_reads_and_writes_through_a_pool_of_one(db: Db, server: Postgres, mode: str, rows: int) -> None:
    """With many rows, the task starts to write while it still reads."""
    text = "SELECT string_agg(md5(n::text), '') FROM generate_series(1, 8000) n"
    db.run(f"CREATE VIEW source AS SELECT id, ({text}) AS body FROM generate_series(1, {rows}) id")
    with server.pooled(db.url, mode=mode) as url:
        source = jr.read_database(url, table="source", partition_on="id")
        options = {"inline": True, "mappers": 1, "settings": {"output.publish_attempts_max": 1}}
        for _ in range(2):
            source.write_database(url, "t", mode="append", job_id="once", **options)
        source.limit(1).write_database(url, "first", **options)
        source.write_database(url, "trial", limit=1, **options)
        assert Db(url).location().leftovers() == []
    assert db.run("SELECT count(*), min(octet_length(body)) FROM t") == [(rows, 256_000)]


@pytest.mark.parametrize("rows", [40_000, 3])
def test_slow_function_runs_outside_the_reading_transaction(db: Db, rows: int) -> None:
    """The function waits until the server has nothing left to time, and the role's limits are still in force."""
    limits = ("statement_timeout", "idle_in_transaction_session_timeout")
    db.run(*(f"ALTER DATABASE {db.url.rpartition('/')[2]} SET {name} = '1h'" for name in limits))
    settings = " || ".join(f"current_setting('{name}')" for name in limits)
    columns = f"id, pg_backend_pid() AS pid, {settings} AS limits, repeat('x', 1000) AS body"
    source = jr.read_database(db.url, query=f"SELECT {columns} FROM generate_series(1, {rows}) id")

    def label(row: dict) -> dict:
        if row["id"] == 1:
            session = f"SELECT 1 FROM pg_stat_activity WHERE pid = {row['pid']}"
            wait_until(lambda: not db.run(session), what="the end of the session")
        return {"id": row["id"], "limits": row["limits"], "size": len(row["body"])}

    source.map(label).write_database(db.url, "t", inline=True)
    assert db.run("SELECT count(DISTINCT id), sum(size), min(limits) FROM t") == [(rows, 1000 * rows, "1h1h")]


def test_reader_that_stops_early_cancels_its_query(db: Db) -> None:
    columns = "id, repeat('x', 1 << 20) AS body, CASE WHEN id = 12 THEN pg_sleep(600)::text END AS pause"
    source = jr.read_database(db.url, query=f"SELECT {columns} FROM generate_series(1, 12) id")
    sleeping = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"

    def when_sleeping(row: dict) -> int:
        wait_until(lambda: db.run(sleeping), what="the last row")
        return row["id"]

    assert source.map(when_sleeping).take(1, inline=True) == [1]
    wait_until(lambda: not db.run(sleeping), what="the end of the query")


def test_commit_keeps_a_shorter_lock_timeout_and_still_waits_for_the_lock(db: Db) -> None:
    db.run("CREATE TABLE t (line text, seen text DEFAULT current_setting('lock_timeout'))")
    db.run(f"ALTER DATABASE {db.url.rpartition('/')[2]} SET lock_timeout = '500ms'")
    plan = msgspec.structs.replace(db.plan(1, "append"), output_settings=OutputSection(retry_ms=600))
    winners = prepare(plan, parts=1)
    waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
    with ThreadPoolExecutor() as pool, psycopg.connect(db.url) as application:
        application.execute("LOCK TABLE t")
        publishing = pool.submit(DatabaseCommitter(plan).publish, winners)
        wait_until(lambda: db.run(waiting), what="the first try")
        wait_until(lambda: not db.run(waiting), what="its timeout")
    publishing.result()
    assert db.run("SELECT seen FROM t") == [("500ms",)]
