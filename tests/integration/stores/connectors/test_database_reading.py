"""Reading from a real PostgreSQL server. psycopg's own conversion of text is the oracle for values."""

import math
import shutil
import subprocess
import sys
import time as clock
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.connectors.database import source
from jobrunner.data.formats.read_context import ReadContext
from jobrunner.support.errors import BadInput
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.support.clusters.stored_files import files_containing
from tests.support.formats.databases import check_filters, read_here, rows_by_range
from tests.support.stores.postgres import GUARDED_USER, postgres

psycopg = pytest.importorskip("psycopg")

ID = "12345678-1234-5678-1234-56781234567a"
TYPES = """
    CREATE TYPE mood AS ENUM ('sad', 'glad');
    CREATE DOMAIN price AS numeric(7, 2);
    CREATE DOMAIN cost AS price;
    CREATE DOMAIN sizes AS int2[];
    CREATE TYPE pair AS (a int, b int);
    CREATE COLLATION blind (provider = icu, locale = 'und-u-ks-level1', deterministic = false);
"""


@pytest.fixture(scope="module")
def server():
    with postgres() as server:
        # Reading must not depend on how the server prints values.
        for setting in ("TimeZone = 'Asia/Kolkata'", "extra_float_digits = -5", "bytea_output = escape"):
            execute(server.url, f"ALTER DATABASE postgres SET {setting}")
        execute(server.url, TYPES)
        yield server


@pytest.fixture
def url(server):
    execute(server.url, "DROP TABLE IF EXISTS t")
    return server.url


def execute(url, script):
    with psycopg.connect(url, autocommit=True, options="-c extra_float_digits=3") as connection:
        cursor = connection.execute(script)
        return cursor.description and cursor.fetchall()


def insert(url, values):
    rows = ", ".join("(NULL)" if value is None else f"($${value}$$)" for value in values)
    execute(url, f"INSERT INTO t (c) VALUES {rows}")


def create(url, declared, values):
    execute(url, f"CREATE TABLE t (id serial, c {declared})")
    insert(url, values)


# --- types -----------------------------------------------------------------------------------------------------------

SCALARS = [
    ("bool", pa.bool_(), ["t", "f"]),
    ("int2", pa.int16(), ["-32768", "32767"]),
    ("int4", pa.int32(), ["-2147483648", "-1"]),
    ("int8", pa.int64(), ["-9223372036854775808", "9223372036854775807"]),
    ("float4", pa.float32(), ["1.5", "-Infinity"]),
    ("float8", pa.float64(), ["0.30000000000000004", "5e-324"]),
    ("numeric(38, 10)", pa.decimal128(38, 10), ["-" + "9" * 28 + "." + "9" * 10, "0"]),
    ("numeric(60, 2)", pa.decimal256(60, 2), ["9" * 58, "0.01"]),
    ("numeric(3, -2)", pa.decimal128(5, 0), ["99900", "0"]),
    ("numeric(2, 5)", pa.decimal128(5, 5), ["0.00099", "0"]),
    ("numeric", pa.decimal128(38, 18), ["9" * 20, "0.5" + "0" * 40]),
    ("numeric", pa.decimal256(76, 38), ["0." + "3" * 20, "1e30"]),
    ("numeric", pa.decimal256(76, 0), ["1e70", "-1e40"]),
    ("text", pa.string(), ["", 'é "\\N,\n😀']),
    ("varchar(4)", pa.string(), ["a ", "NULL"]),
    ("char(3)", pa.string(), ["a", "abc"]),
    ("bytea", pa.binary(), ["\\x", "\\x00ffff"]),
    ("uuid", pa.uuid(), [ID, "0" * 32]),
    ("date", pa.date32(), ["0001-01-01", "9999-12-31"]),
    ("time", pa.time64("us"), ["00:00", "23:59:59.999999"]),
    ("timestamp", pa.timestamp("us"), ["0001-01-01", "1969-12-31 23:59:59.999999"]),
    ("timestamptz", pa.timestamp("us", "UTC"), ["2026-03-29 02:30+02", "1883-01-01"]),
    ("interval", pa.duration("us"), ["-1 day +0.000001 s", "100000 hours"]),
]


@pytest.mark.parametrize(("declared", "kind", "values"), SCALARS, ids=[case[0] for case in SCALARS])
def test_values_and_arrays_of_them_equal_those_of_psycopg(url, declared, kind, values):
    create(url, declared, [values[0], None, values[1], None])
    arrays = f"""
        SELECT c, CASE WHEN id < 4 THEN ARRAY(SELECT c FROM t u WHERE u.id < t.id) END::{declared}[] AS flat,
            CASE WHEN id > 1 THEN ARRAY[[c, c, NULL], [NULL, c, c]] ELSE '{{}}' END::{declared}[] AS deep
        FROM t ORDER BY id
    """
    table = read_here(url, query=arrays)
    assert table.schema.types == [kind, pa.list_(kind), pa.list_(pa.list_(kind))]
    table.validate(full=True)
    assert [tuple(row.values()) for row in table.to_pylist()] == execute(url, arrays)


@pytest.mark.parametrize(
    ("declared", "stored", "kind", "expected"),
    [
        ("mood", "glad", pa.string(), "glad"),
        ("mood[]", "{sad,NULL}", pa.list_(pa.string()), ["sad", None]),
        ("cost", "1.5", pa.decimal128(7, 2), Decimal("1.5")),
        ("cost[]", "{1.5}", pa.list_(pa.decimal128(7, 2)), [Decimal("1.5")]),
        ("sizes", "{1,2}", pa.list_(pa.int16()), [1, 2]),
        ("json", '{"a":1, "a":1e400}', pa.json_(), '{"a":1, "a":1e400}'),
        ("jsonb", "null", pa.json_(), "null"),
        ("jsonb[]", '{"[1,2]"}', pa.list_(pa.json_()), ["[1, 2]"]),
        ("timetz", "12:00:00.5+05:45", pa.string(), "12:00:00.5+05:45"),
        ("interval", "1 year -2 days 3 us", pa.month_day_nano_interval(), (12, -2, 3_000)),
        ("int[]", "{{{1},{2}},{{3},{4}}}", pa.list_(pa.list_(pa.list_(pa.int32()))), [[[1], [2]], [[3], [4]]]),
        ("text[]", "{aaa,a,aa}", pa.list_(pa.string()), ["aaa", "a", "aa"]),
    ],
)  # fmt: skip
def test_other_types_reach_a_function(url, declared, stored, kind, expected):
    create(url, declared, [stored, None])
    rows = jr.read_database(url, "t", columns=["c"])
    assert rows.schema.types == [kind]
    assert rows.map(lambda row: repr(row["c"])).collect(inline=True)[1] == "None"
    assert rows.collect(inline=True) == [{"c": expected}, {"c": None}]


def test_values_that_python_lacks_stay_exact_in_arrow(url):
    query = "SELECT date '0044-03-15 BC' AS d, timestamp '20000-01-01' AS m, float8 'NaN' AS f"
    table = read_here(url, query=query)
    ((days, seconds),) = execute(url, f"SELECT d - date 'epoch', extract(epoch FROM m) FROM ({query}) q")
    assert table["d"].cast(pa.int32()).to_pylist() == [days]
    assert table["m"].cast(pa.int64()).to_pylist() == [seconds * 1_000_000]
    assert math.isnan(table["f"][0].as_py())


@pytest.mark.parametrize(
    ("declared", "good", "bad", "message"),
    [
        ("numeric(5, 2)", "1", "NaN", r"holds NaN, which does not fit decimal128\(5, 2\).*NULLIF\(column, 'NaN'\)"),
        ("numeric", "1", "-Infinity", "holds -Infinity"),
        ("numeric", "1", "1e-19", "holds 0.0000000000000000001, which does not fit"),
        ("numeric", "1", str((1 << 128) + 1), "does not fit"),
        ("numeric", "1", "1" + "0" * 20, "does not fit"),
        ("date", "epoch", "infinity", "holds infinity.*isfinite"),
        ("date", "epoch", "-infinity", "holds infinity"),
        ("timestamptz", "epoch", "-infinity", "holds infinity"),
        ("timestamp", "epoch", "294276-01-01", "too far away"),
        ("time", "00:00", "24:00", "holds 24:00:00"),
        ("interval", "1 day", "1 month", "holds an interval with months"),
        ("interval", "1 day", "2000000000 days", "too long"),
        ("int[]", "{1}", "{{1}}", "different numbers of dimensions, 1 and 2.*to_jsonb"),
        ("int[]", "{1}", "[0:0]={1}", "first index is not 1"),
    ],
)
def test_value_that_arrow_would_change_fails_by_name(url, declared, good, bad, message):
    create(url, declared, [good])
    format = jr.Database(url, table="t")
    (split,) = format.splits(["t"], ReadContext())
    insert(url, [bad])
    with pytest.raises(BadInput, match=f"^column 'c' of table t .*{message}") as refusal:
        list(format.read_split(split, ReadContext()))
    last_advice = str(refusal.value).partition("a query that has ")[2].partition(", or leave")[0].split(" or ")[-1]
    query = f"SELECT {last_advice.replace('column', 'c')} AS c FROM t"
    assert jr.read_database(url, query=query).filter(jr.col("c").is_not_null()).count(inline=True) == 2


@pytest.mark.parametrize("declared", ["point", "money[]", "pair", "int4range", "sizes[]"])
def test_other_type_is_refused_only_if_it_is_read(url, declared):
    create(url, declared, [None])
    with pytest.raises(jr.SpecError, match=r"column 'c' of table t has the type .*column::text"):
        jr.read_database(url, "t").collect(inline=True)
    assert jr.read_database(url, "t").drop("c").collect(inline=True) == [{"id": 1}]


def test_changed_column_type_is_not_misread(url, tmp_path):
    """The binary forms of both types have four bytes."""
    create(url, "int4", ["1"])
    format = jr.Database(url, table="t")
    (split,) = format.splits(["t"], ReadContext())
    job = jr.read_database(url, "t").to_job("jsonl")
    execute(url, "ALTER TABLE t ALTER c TYPE float4")
    with pytest.raises(BadInput, match="column 'c' of table t was int4, and is now float4"):
        list(format.read_split(split, ReadContext()))
    assert list(job.run(output=tmp_path / "out", inline=True).results()) == ['{"id": 1, "c": 1.0}']


# --- ranges and filters ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("declared", "values", "later"),
    [
        ("int8", ["-9223372036854775807", "0", "9223372036854775806"], ["-9223372036854775808", "9223372036854775807"]),
        ("int2", ["0", "1"], ["-5", "5"]),
        ("cost", ["0.01", "0.02", "0.03", "NaN"], ["-1", "1"]),
        ("numeric", ["-Infinity", "-1e30", "1e30", "Infinity"], ["NaN", "1e900"]),
        ("float8", ["-1.7976931348623157e308", "0", "1.7976931348623157e308", "NaN"], ["-Infinity", "Infinity"]),
        ("float8", ["-5e-324", "0", "5e-324"], ["1"]),
        ("float4", ["0.1", "0.2", "0.3", "NaN", "Infinity"], ["-Infinity"]),
        ("date", ["-infinity", "4000-01-01 BC", "2026-01-01", "infinity"], ["5000000-01-01"]),
        ("timestamp", ["2026-01-01 00:00:00.000001", "2026-01-01 00:00:00.5", "infinity"], ["-infinity"]),
        ("timestamptz", ["0001-01-01 BC", "2026-03-29", "200000-01-01"], ["infinity"]),
        ("time", ["23:59:50", "23:59:55", "24:00"], ["00:00"]),
    ],
)
def test_each_row_is_in_exactly_one_range(url, declared, values, later):
    create(url, declared, [None, *values])
    ranges = rows_by_range(url, tasks=7, change=lambda: insert(url, later))
    assert sum(map(bool, ranges)) > 1
    assert sorted(id for ids in ranges for id in ids) == list(range(1, 2 + len(values) + len(later)))


@pytest.mark.parametrize("values", [[None], ["NaN", "Infinity"], ["1", "1"]])
def test_column_without_a_span_has_one_range(url, values):
    create(url, "float8", values)
    assert rows_by_range(url, tasks=4, change=lambda: None) == [list(range(1, len(values) + 1))]


@pytest.mark.parametrize("columns", ["fspz", pytest.param("ingdmeub", marks=pytest.mark.extended)])
def test_filters_in_sql_lose_no_row(url, columns):
    execute(
        url,
        rf"""
        CREATE TABLE t (
            id serial, i int8, n numeric(20, 2), f float4, g float8, s text COLLATE blind, p char(3), e mood, u uuid,
            b bool, d date, m timestamp, z timestamptz, j jsonb
        );
        INSERT INTO t DEFAULT VALUES;
        INSERT INTO t VALUES
            (2, 9007199254740993, 0.1, 0.1, 9007199254740992, 'a', 'a', 'sad', '{ID}', true, '2026-01-01',
                '2026-01-01', '2026-01-01 00:00Z', 'null'),
            (3, -1, -1, 'NaN', 'NaN', 'A', 'a b', 'glad', NULL, false, '0999-01-01', '2026-01-01 12:00',
                '2026-01-01 00:00+01', '1.0'),
            (4, 0, 0, '-0', 0.1, 'it''s \', '', NULL, NULL, NULL, NULL, NULL, NULL, '1')
        """,
    )

    numbers = [0, 0.1, Decimal("0.1"), (1 << 53) + 1, math.nan]
    moments = [date(2026, 1, 1), datetime(2026, 1, 1, 6)]
    instants = [datetime(2026, 1, 1, tzinfo=UTC), datetime(2026, 1, 1, 20, tzinfo=timezone(timedelta(hours=20)))]
    constants = {"i": numbers, "n": numbers, "f": numbers, "g": numbers, "d": moments, "m": moments, "z": instants}
    constants |= {"s": ["a", "it's \\", "\0"], "p": ["a  ", "a"], "e": ["sad", "none"], "u": [ID, "x"], "b": [True]}

    chosen = {column: constants[column] for column in columns}
    assert check_filters(url, {**chosen, "j": ["1"]}) == set(chosen)


def test_only_needed_columns_and_rows_are_computed(url):
    query = "SELECT i, 1 / (i - 1) AS later, 1 / (i - i) AS never FROM generate_series(1, 4) AS i"
    rows = jr.read_database(url, query=query, partition_on="i").filter(jr.col("i") > 1).select("later")
    assert rows.collect(inline=True, mappers=3) == [{"later": 1}, {"later": 0}, {"later": 0}]


def test_rows_stream_in_bounded_batches(url):
    """The last row fails, so a reader that waited for it would yield nothing."""
    query = f"SELECT repeat('x', {source.BATCH_BYTES // 4}) AS c, 1 / (20 - i) FROM generate_series(1, 20) AS i"
    format = jr.Database(url, query=query)
    (split,) = format.splits(format.open_source().default_urls, ReadContext())
    batches = format.read_split(split, ReadContext())
    assert [len(next(batches)) for _ in range(4)] == [4] * 4
    with pytest.raises(BadInput, match="division by zero"):
        next(batches)


# --- names, queries and commands -------------------------------------------------------------------------------------


def test_odd_names_are_quoted(url):
    columns = '"select" int, "x""y %s {0}" time'
    execute(url, f"""CREATE SCHEMA "A.b"; CREATE TABLE "A.b"."Order; --" ({columns})""")
    execute(url, """INSERT INTO "A.b"."Order; --" VALUES (1, '01:00'), (2, '02:00')""")
    rows = jr.read_database(url, '"A.b".Order; --', partition_on='x"y %s {0}').filter(jr.col("select") == 2)
    assert rows.collect(inline=True, mappers=2) == [{"select": 2, 'x"y %s {0}': time(2)}]


@pytest.mark.parametrize(
    "query",
    [
        "DELETE FROM t RETURNING id",
        "WITH gone AS (DELETE FROM t RETURNING id) SELECT * FROM gone",
        "SELECT 1) AS a; COMMIT; DELETE FROM t; COMMIT; SELECT * FROM (SELECT 1",
        "SELECT 1) AS a) TO STDOUT; COMMIT; DELETE FROM t; COMMIT; COPY (SELECT * FROM (SELECT 1",
        "SELECT nextval('t_id_seq')",
        "SELECT set_config('transaction_read_only', 'off', true), nextval('t_id_seq')",
    ],
)
def test_query_cannot_write(url, query):
    create(url, "int", ["1"])
    with pytest.raises((jr.SpecError, jr.TaskError), match="cannot read the query"):
        jr.read_database(url, query=query).collect(inline=True)
    assert execute(url, "SELECT count(*), nextval('t_id_seq') FROM t") == [(1, 2)]


def run_command(*arguments):
    command = [sys.executable, "-X", "importtime", "-m", "jobrunner", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.extended
def test_head_stops_an_endless_query_without_slow_imports(url):
    columns = "generate_series(7, 100000000000) AS i, 1.5 AS n, now() AS z, ARRAY['a'] AS a, gen_random_uuid() AS u"
    done = run_command("head", "query", "-n", "2", "--format", f"database:url={url},query=SELECT {columns}")
    assert done.returncode == 0, done.stderr[-500:]
    assert "int64" in done.stdout
    assert "pyarrow.dataset" not in done.stderr
    wait_until(lambda: not execute(url, "SELECT pid FROM pg_stat_activity WHERE application_name = 'jobrunner'"))


def test_unreachable_server_is_one_line(tmp_path):
    with pytest.raises(jr.SpecError, match=r"^cannot read table t in postgresql://127.0.0.1:1/x: [^\n]*refused[^\n]*$"):
        jr.read_database("postgresql://127.0.0.1:1/x", "t").write_json(tmp_path / "out", inline=True)


# --- jobs ------------------------------------------------------------------------------------------------------------


def test_submitter_and_workers_find_the_password_themselves(url, server, tmp_path, monkeypatch):
    create(url, "int", ["1", "2", None])
    execute(url, f"CREATE ROLE {GUARDED_USER} LOGIN PASSWORD 'hunter2'; GRANT SELECT ON t TO {GUARDED_USER}")
    rows = jr.read_database(url.replace("postgres@", f"{GUARDED_USER}@"), "t", partition_on="c")
    with pytest.raises(jr.SpecError, match="no password supplied; set PGPASSWORD"):
        rows.count(inline=True)
    passwords = tmp_path / "pgpass"
    passwords.touch(0o600)
    with LocalCluster(masters=1, workers=1, env={"PGPASSFILE": str(passwords)}) as cluster:
        monkeypatch.setenv("PGPASSWORD", "hunter2")
        job = rows.to_job("jsonl")
        with pytest.raises(jr.JobrunnerError, match="no password supplied; set PGPASSWORD"):
            cluster.client.submit(job, output=tmp_path / "failed").wait()
        passwords.write_text(f"127.0.0.1:{server.port}:*:{GUARDED_USER}:hunter2\n")
        status = cluster.client.submit(job, output=tmp_path / "out").wait()
        assert len(list(jr.open_output(tmp_path / "out"))) == 3, status
        assert files_containing(cluster.directory, b"hunter2") == []
    # An embedded cluster inherits the variable.
    assert rows.count() == 3


RESUMED = """
import os
import jobrunner as jr

def pair(row):
    yield row["id"], row["c"]

def total(key, values):
    if key == 4 and os.environ.get("".join(["BRO", "KEN"])):
        raise jr.NonRetryableError("broken")
    yield key, sum(values)

job = jr.Job(map=pair, reduce=total, output_format="jsonl")
"""


def test_resume_reuses_nothing_that_read_the_database(url, tmp_path, monkeypatch):
    """The change keeps the bounds, so both runs have equal splits."""
    create(url, "int", ["1"] * 4)
    (tmp_path / "job.py").write_text(RESUMED)
    format = f"database:url={url},partition_on=id"
    arguments = ["run", str(tmp_path / "job.py"), "t", "--input-format", format, "--output", str(tmp_path / "out")]
    arguments += ["--mappers", "2", "--reducers", "4", "--slots", "1"]
    monkeypatch.setenv("BROKEN", "1")
    assert run_command(*arguments).returncode == 1
    monkeypatch.delenv("BROKEN")
    execute(url, "UPDATE t SET c = 2")
    done = run_command(*arguments, "--resume")
    assert "map: 0 of 2 tasks can be reused; 2 must run because they read a database" in done.stderr
    assert "reduce: 0 of 4 tasks can be reused" in done.stderr
    assert sorted(jr.open_output(tmp_path / "out")) == [(1, 2), (2, 2), (3, 2), (4, 2)]


def pair(row):
    yield row["id"], row["c"]


def gated_total(key, values):
    while jr.task().partition and not Path(jr.param("gate")).exists():
        clock.sleep(0.02)
    yield key, sum(values)


@pytest.mark.parametrize("is_changed", [False, True])
def test_lost_map_output_is_never_mixed_with_a_later_read(url, tmp_path, is_changed):
    create(url, "int", ["1"] * 20)
    job = jr.Job(map=pair, reduce=gated_total, input_format=jr.Database(url, table="t"), output_format="jsonl")
    output = tmp_path / "out"
    with LocalCluster(masters=1, workers=1, slots=1) as cluster:
        handle = cluster.client.submit(job, output=output, reducers=2, params={"gate": str(tmp_path / "gate")})
        wait_until(lambda: any(stage.name == "reduce" and stage.done for stage in handle.status().stages))
        cluster.kill_worker()
        shutil.rmtree(cluster.directory / "worker-0" / "blocks")
        if is_changed:
            execute(url, "UPDATE t SET c = 2")
        (tmp_path / "gate").touch()
        cluster.start_missing()
        status = handle.ended(120, cleanup=True)
    if is_changed:
        assert "a database that it reads has changed" in status.error.message
        assert not output.exists()
    else:
        assert next(stage for stage in status.stages if stage.name == "map").attempts["started"] > 1
        assert sorted(jr.open_output(output)) == [(id, 1) for id in range(1, 21)]


def test_task_reads_again_after_its_connection_is_cut(url, tmp_path):
    """The server ends the first connection that reaches the last row."""
    execute(url, "CREATE TABLE t AS SELECT generate_series(1, 100000) AS id")
    cut = """
        CREATE FUNCTION cut() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
            IF (pg_stat_file('cut', true)).size IS NOT NULL THEN RETURN true; END IF;
            EXECUTE format('COPY (SELECT 1) TO %L', current_setting('data_directory') || '/cut');
            PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(10);
        END $$
    """
    execute(url, cut)
    rows = jr.read_database(url, query="SELECT id FROM t WHERE CASE WHEN id < 100000 THEN true ELSE cut() END")
    assert rows.aggregate(n=jr.Count(), total=jr.Sum("id")).collect() == [{"n": 100_000, "total": 5_000_050_000}]
