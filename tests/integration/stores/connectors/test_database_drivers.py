"""`read_database` with a function that connects to MariaDB, PostgreSQL and DuckDB, also through ADBC."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.connectors.database.source import ColumnRange, range_conditions
from jobrunner.testing.local import wait_until
from tests.support.stores.mariadb import mariadb
from tests.support.stores.postgres import postgres

pymysql = pytest.importorskip("pymysql")
psycopg = pytest.importorskip("psycopg")
psycopg2 = pytest.importorskip("psycopg2")
duckdb = pytest.importorskip("duckdb")
sqlalchemy = pytest.importorskip("sqlalchemy")
pytestmark = pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")

ROWS = [
    {
        "id": n,
        "ratio": n / 64,
        "sold": date(2026, 1, 1) + timedelta(n),
        "seen": datetime(2026, 3, 1) + timedelta(hours=n),
    }
    for n in range(-20, 40)
]
NULL_ROW = dict.fromkeys(ROWS[0])


def raw_connection(url: str) -> object:
    return sqlalchemy.create_engine(url).raw_connection()


def execute(connect: Callable, *statements: str) -> None:
    with closing(connect()) as connection, closing(connection.cursor()) as cursor:
        for statement in statements:
            cursor.execute(statement)
        connection.commit()


@pytest.fixture(scope="module")
def drivers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Callable]]:
    # These import pandas and Polars, which the workers do not need.
    adbc = pytest.importorskip("adbc_driver_duckdb.dbapi")
    adbc_postgresql = pytest.importorskip("adbc_driver_postgresql.dbapi")

    file = str(tmp_path_factory.mktemp("duckdb") / "shop.duckdb")
    with mariadb() as socket, postgres() as server:
        drivers = {
            "pymysql": partial(pymysql.connect, unix_socket=socket, database="test"),
            "adbc": partial(adbc.connect, file),
            "duckdb": partial(duckdb.connect, file),
            "adbc-postgresql": partial(adbc_postgresql.connect, server.url),
            "psycopg2": partial(psycopg2.connect, server.url),
            "sqlalchemy": partial(raw_connection, f"mysql+pymysql:///test?unix_socket={socket}"),
            "psycopg": partial(psycopg.connect, server.url, row_factory=psycopg.rows.dict_row),
        }
        values = ", ".join(str(tuple(map(str, row.values()))) for row in ROWS)
        for name in ("pymysql", "psycopg", "duckdb"):
            execute(
                drivers[name],
                "CREATE TABLE orders (id BIGINT, ratio DOUBLE PRECISION, sold DATE, seen TIMESTAMP NULL)",
                f"INSERT INTO orders VALUES {values}, (NULL, NULL, NULL, NULL)",
            )
        yield drivers


@pytest.fixture(params=["pymysql", "adbc", "psycopg", "duckdb"])
def connect(request: pytest.FixtureRequest, drivers: dict[str, Callable]) -> Callable:
    return drivers[request.param]


@pytest.mark.parametrize("column", ["id", "ratio", "sold", "seen", "id % 7"])
def test_ranges_have_every_row_once(connect: Callable, column: str) -> None:
    orders = jr.read_database(connect, table="orders", partition_on=column)
    found = orders.map(lambda row: (jr.task().partition, row)).collect(inline=True, mappers=4)
    assert sorted((row for _, row in found), key=str) == sorted([*ROWS, NULL_ROW], key=str)
    assert {task for task, _ in found} == {0, 1, 2, 3}


def test_query_keeps_its_order_and_may_be_empty(connect: Callable) -> None:
    last = jr.read_database(connect, query="SELECT id FROM orders WHERE id > 37 ORDER BY id DESC -- 100%")
    assert last.collect(inline=True) == [{"id": 39}, {"id": 38}]
    none = jr.read_database(connect, query="SELECT id FROM orders WHERE id > 99;", partition_on="id")
    assert none.count(inline=True) == 0


@pytest.mark.parametrize("driver", ["pymysql", "sqlalchemy"])
def test_take_does_not_read_the_remaining_rows(driver: str, drivers: dict[str, Callable]) -> None:
    endless = jr.read_database(drivers[driver], "seq_1_to_100000000000")
    assert endless.take(2, inline=True) == [{"seq": 1}, {"seq": 2}]


def test_only_arrow_cursors_have_a_schema_of_their_own(drivers: dict[str, Callable]) -> None:
    assert jr.read_database(drivers["adbc"], "orders").schema.field("sold").type == pa.date32()
    assert jr.read_database(drivers["pymysql"], "orders").schema is None


def test_declared_schema_is_strict(connect: Callable) -> None:
    ids = jr.read_database(connect, "orders", columns=["id"], schema={"id": "int16"})
    assert ids.to_arrow(inline=True).schema == pa.schema({"id": pa.int16()})
    with pytest.raises(jr.TaskError, match="does not match schema="):
        jr.read_database(connect, "orders", columns=["ratio"], schema={"ratio": "int16"}).collect(inline=True)
    with pytest.raises(jr.SpecError, match=r"has the columns \['id'\], but schema= has \['ID'\]"):
        jr.read_database(connect, "orders", columns=["id"], schema={"ID": int}).collect(inline=True)


def test_decimals_stay_exact(connect: Callable) -> None:
    query = "SELECT CAST(12345678901234567.89 AS DECIMAL(20, 2)) AS total"
    totals = jr.read_database(connect, query=query, schema={"total": pa.decimal128(20, 2)})
    assert totals.collect(inline=True) == [{"total": Decimal("12345678901234567.89")}]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"query": "SELECT missing FROM orders"}, "cannot read the query: .*missing"),
        ({"query": "DELETE FROM orders"}, "cannot read the query"),
        ({"table": "order_lines"}, "cannot read table order_lines"),
        ({"table": "orders", "columns": ["id", "ratio AS id"]}, "several columns named 'id'"),
        ({"table": "orders", "partition_on": "CAST(id AS CHAR(9))"}, "partition_on= must be numbers"),
    ],
)
def test_wrong_statement_gives_one_line(connect: Callable, options: dict, message: str, tmp_path: Path) -> None:
    with pytest.raises(jr.SpecError, match=message) as raised:
        jr.read_database(connect, **options).write_json(tmp_path / "out", inline=True)
    assert "\n" not in raised.value.message


@pytest.mark.parametrize("driver", ["pymysql", "psycopg"])
def test_connection_lost_between_batches_repeats_the_task(driver: str, drivers: dict, tmp_path: Path) -> None:
    """The last row waits for the gate. The task would hang if it fetched all rows before it processed the first."""
    connect = drivers[driver]
    session, numbers, kill, sleep = ("CONNECTION_ID()", "seq_1_to_60000", "KILL {}", "SLEEP(seconds)")
    if driver == "psycopg":
        session, numbers, kill, sleep = (
            "pg_backend_pid()",
            "generate_series(1, 60000) seq",
            "SELECT pg_terminate_backend({})",
            "length(pg_sleep(seconds)::text)",
        )
    execute(connect, "CREATE TABLE gate AS SELECT 600 AS seconds")

    def cut_once(row: dict) -> dict:
        if row["seq"] == 1 and not (tmp_path / "cut").exists():
            (tmp_path / "cut").touch()
            execute(connect, "UPDATE gate SET seconds = 0", kill.format(row["pid"]))
        return {"seq": row["seq"]}

    columns = f"seq, {session} AS pid, REPEAT('x', 1000) AS pad, CASE WHEN seq = 60000 THEN {sleep} END AS pause"
    rows = jr.read_database(connect, query=f"SELECT {columns} FROM gate, {numbers}")
    result = rows.map(cut_once, on_error="skip").write_json(tmp_path / "out", masters=1)
    assert result.status.stages[0].attempts["failed"] == 1
    assert [row["seq"] for row in jr.open_output(tmp_path / "out")] == list(range(1, 60_001))


@pytest.mark.parametrize("driver", ["pymysql", "psycopg"])
def test_connection_is_closed_while_the_function_has_its_first_row(driver: str, drivers: dict[str, Callable]) -> None:
    connect = drivers[driver]
    session, numbers, sessions = ("CONNECTION_ID()", "seq_1_to_20000", "SELECT id FROM information_schema.processlist")
    if driver == "psycopg":
        session, numbers = ("pg_backend_pid()", "generate_series(1, 20000) seq")
        sessions = "SELECT pid AS id FROM pg_stat_activity"

    def is_open(pid: int) -> bool:
        with closing(connect()) as connection, closing(connection.cursor()) as cursor:
            cursor.execute(f"SELECT 1 FROM ({sessions}) s WHERE id = {pid}")
            return bool(cursor.fetchall())

    def wait_at_first(row: dict) -> int:
        if row["seq"] == 1:
            wait_until(lambda: not is_open(row["pid"]), what="the end of the session")
        return row["seq"]

    rows = jr.read_database(connect, query=f"SELECT seq, {session} AS pid, REPEAT('x', 1000) AS pad FROM {numbers}")
    assert rows.map(wait_at_first).collect(inline=True) == list(range(1, 20_001))


def test_misuse_is_refused_with_advice() -> None:
    connect = partial(sqlite3.connect, ":memory:")
    with pytest.raises(jr.SpecError, match=r"docs/recipes/warehouse\.md"):
        jr.from_items([{"id": 1}]).write_database(connect, "orders")
    with closing(connect()) as connection, pytest.raises(jr.SpecError, match="not a connection"):
        jr.read_database(connection, "orders")
    with pytest.raises(jr.SpecError, match="must return a DB-API or ADBC connection, not str"):
        jr.read_database(lambda: "mysql://db/shop", "orders").count(inline=True)
    with pytest.raises(jr.SpecError, match="schema= needs a function"):
        jr.read_database("sqlite:///shop.db", "orders", schema={"id": int})


def test_adbc_for_postgresql_is_refused_in_favor_of_the_url(drivers: dict[str, Callable]) -> None:
    with pytest.raises(jr.SpecError, match="use a URL such as postgresql://"):
        jr.read_database(drivers["adbc-postgresql"], "orders").count(inline=True)


def test_duckdb_keeps_the_session_that_the_function_has_set_up() -> None:
    def connect() -> object:
        tables = "CREATE SCHEMA live; CREATE TABLE t AS SELECT 1 AS n; CREATE TABLE live.t AS SELECT 2 AS n"
        return duckdb.connect().execute(f"{tables}; USE live; SET VARIABLE step = 10")

    rows = jr.read_database(connect, query="SELECT n + getvariable('step') AS n FROM t", partition_on="n")
    assert rows.collect(inline=True) == [{"n": 12}]


@pytest.mark.parametrize("value", ["1::UHUGEINT", "[TIMETZ '12:00:00+02']", "{'a': '101'::BIT}"])
def test_types_that_duckdb_would_change_are_refused(value: str) -> None:
    with pytest.raises(jr.SpecError, match="column 'x': DuckDB changes"):
        jr.read_database(duckdb.connect, query=f"SELECT {value} AS x").collect(inline=True)


def test_bytes_of_psycopg2_stay_bytes(drivers: dict[str, Callable], tmp_path: Path) -> None:
    rows = jr.read_database(drivers["psycopg2"], query="SELECT 'PDF'::bytea AS one, ARRAY[''::bytea, NULL] AS many")
    assert rows.sort("one").collect(inline=True) == [{"one": b"PDF", "many": [b"", None]}]

    rows.map(lambda row: {"view": memoryview(row["one"])}).write_parquet(tmp_path / "out", inline=True)
    assert list(jr.open_output(tmp_path / "out")) == [{"view": b"PDF"}]


def test_last_range_has_nan_although_every_comparison_with_it_is_false() -> None:
    conditions = range_conditions("x", ColumnRange("x", Decimal(0), Decimal(9), str, is_integral=False), 3)
    in_python = [condition.lower().replace("null", "None") for condition in conditions]
    assert [eval(condition, {"x": float("nan")}) for condition in in_python] == [False, False, True]


def test_spellings_of_sqlalchemy_get_the_one_that_works() -> None:
    engine = sqlalchemy.create_engine("sqlite://")
    with engine.connect() as connection:
        objects = [engine, engine.connect, engine.raw_connection, engine.url, connection, "mysql+pymysql://db/shop"]
        for spelling in [*objects, lambda: engine, lambda: connection]:
            with pytest.raises(jr.SpecError, match=r"create_engine\(url\)\.raw_connection\(\)"):
                jr.read_database(spelling, "orders").count(inline=True)


def test_native_function_that_connects_is_shipped() -> None:
    rows = jr.read_database(partial(duckdb.connect, ":memory:"), query="SELECT range AS n FROM range(3)")
    assert rows.count(masters=1) == 3
