"""`read_database` with a function that connects: MariaDB through PyMySQL, and PostgreSQL through ADBC and psycopg."""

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
from tests.support.stores.mariadb import mariadb
from tests.support.stores.postgres import postgres

pymysql = pytest.importorskip("pymysql")
psycopg = pytest.importorskip("psycopg")
adbc = pytest.importorskip("adbc_driver_postgresql.dbapi")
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


def execute(connect: Callable, *statements: str) -> None:
    with closing(connect()) as connection, closing(connection.cursor()) as cursor:
        for statement in statements:
            cursor.execute(statement)
        connection.commit()


@pytest.fixture(scope="module")
def drivers() -> Iterator[dict[str, Callable]]:
    with mariadb() as socket, postgres() as server:
        drivers = {
            "pymysql": partial(pymysql.connect, unix_socket=socket, database="test"),
            "adbc": partial(adbc.connect, server.url),
            "psycopg": partial(psycopg.connect, server.url, row_factory=psycopg.rows.dict_row),
        }
        values = ", ".join(str(tuple(map(str, row.values()))) for row in ROWS)
        for name in ("pymysql", "psycopg"):
            execute(
                drivers[name],
                "CREATE TABLE orders (id BIGINT, ratio DOUBLE PRECISION, sold DATE, seen TIMESTAMP NULL)",
                f"INSERT INTO orders VALUES {values}, (NULL, NULL, NULL, NULL)",
            )
        yield drivers


@pytest.fixture(params=["pymysql", "adbc", "psycopg"])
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


def test_take_does_not_read_the_remaining_rows(drivers: dict[str, Callable]) -> None:
    endless = jr.read_database(drivers["pymysql"], "seq_1_to_100000000000")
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


def test_numeric_of_adbc_is_an_exact_number(drivers: dict[str, Callable]) -> None:
    numbers = jr.read_database(drivers["adbc"], query="SELECT 10.5 AS n UNION ALL SELECT 9")
    assert numbers.sort("n").collect(inline=True) == [{"n": 9}, {"n": Decimal("10.5")}]
    with pytest.raises(jr.TaskError, match="decimal"):
        jr.read_database(drivers["adbc"], query="SELECT 0.0000000001 AS n").collect(inline=True)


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


@pytest.mark.parametrize("driver", ["pymysql", "adbc"])
def test_connection_lost_between_batches_repeats_the_task(driver: str, drivers: dict, tmp_path: Path) -> None:
    """The task would not fail if the driver had fetched all rows before the first was processed."""
    connect = drivers[driver]
    session, numbers, kill = ("CONNECTION_ID()", "seq_1_to_60000", "KILL {}")
    if driver == "adbc":
        session, numbers, kill = (
            "pg_backend_pid()",
            "generate_series(1, 60000) seq",
            "SELECT pg_terminate_backend({})",
        )

    def cut_once(row: dict) -> dict:
        if row["seq"] == 1 and not (tmp_path / "cut").exists():
            (tmp_path / "cut").touch()
            execute(connect, kill.format(row["pid"]))
        return {"seq": row["seq"]}

    rows = jr.read_database(connect, query=f"SELECT seq, {session} AS pid, REPEAT('x', 1000) AS pad FROM {numbers}")
    result = rows.map(cut_once, on_error="skip").write_json(tmp_path / "out", masters=1)
    assert result.status.stages[0].attempts["failed"] == 1
    assert [row["seq"] for row in jr.open_output(tmp_path / "out")] == list(range(1, 60_001))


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
