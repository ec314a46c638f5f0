"""Loading rows into PostgreSQL.

append  all rows, into an empty table without indexes
merge   half of them, into a table of as many with a primary key; every other row updates one, and the rest are new

jobrunner reads Parquet, and psql copies the same rows from CSV. Each gets a new server with the default settings.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial

_FILES = 8
_COLUMNS = (
    "id bigint, customer integer, ordered_at timestamp, day date, amount numeric(12,2), weight double precision, "
    "is_gift boolean, country text, note text"
)
_ROWS = """
SELECT id, (hash(id, 1) % 1000000)::integer AS customer,
    timestamp '2026-01-01' + to_microseconds((hash(id, 2) % 31536000000000)::bigint) AS ordered_at,
    ordered_at::date AS day, ((hash(id, 3) % 100000) / 100)::decimal(12, 2) AS amount,
    (hash(id, 4) % 1000000) / 1000 AS weight, hash(id, 5) % 10 = 0 AS is_gift,
    ['us', 'de', 'in', 'br', 'jp', 'fr'][1 + (hash(id, 6) % 6)::integer] AS country,
    CASE WHEN hash(id, 7) % 5 > 0 THEN 'order ' || hex(hash(id, 8)) END AS note
FROM range({start}, {end}) AS numbers(id)"""
_VALUES = [column.split()[0] for column in _COLUMNS.split(", ")[1:]]
_UPSERT = f"""
INSERT INTO orders SELECT * FROM new
ON CONFLICT (id) DO UPDATE SET {", ".join(f"{name} = excluded.{name}" for name in _VALUES)}"""


def generate(directory: Path, rows: int) -> None:
    import duckdb

    for workload, count in {"append": rows, "merge": rows // 2}.items():
        (directory / workload).mkdir(parents=True, exist_ok=True)
        for number in range(_FILES):
            query = _ROWS.format(start=count * number // _FILES, end=count * (number + 1) // _FILES)
            duckdb.sql(query).write_parquet(str(directory / workload / f"{number}.parquet"))
        written = duckdb.read_parquet(str(directory / workload / "*"))
        written.write_csv(str(directory / f"{workload}.csv"), header=False)
    old = duckdb.read_parquet(str(directory / "merge" / "*")).select("* REPLACE (2 * id AS id)")
    old.write_csv(str(directory / "old.csv"), header=False)


@contextmanager
def orders_table(trial: Trial) -> Iterator[None]:
    """Run a server, and write its URL to the file `trial.output`."""
    import psycopg

    from tests.support.stores.postgres import postgres

    with postgres(fsync=True) as server:
        with psycopg.connect(server.url, autocommit=True) as connection:
            connection.execute(f"CREATE TABLE orders ({_COLUMNS})")
            if trial.workload == "merge":
                with connection.cursor().copy("COPY orders FROM STDIN (FORMAT csv)") as copy:
                    copy.write((trial.data / "old.csv").read_bytes())
                for statement in ("ALTER TABLE orders ADD PRIMARY KEY (id)", "VACUUM ANALYZE", "CHECKPOINT"):
                    connection.execute(statement)
        trial.output.write_text(server.url)
        yield


def with_jobrunner(trial: Trial) -> None:
    import jobrunner as jr

    url = trial.output.read_text()
    rows = jr.read_parquet(trial.data / trial.workload)
    if trial.workload == "merge":
        rows.write_database(url, "orders", mode="merge", on="id")
    else:
        rows.write_database(url, "orders", mode="append")


def with_psql(trial: Trial) -> None:
    url = trial.output.read_text()
    source = f"FROM '{trial.data}/{trial.workload}.csv' (FORMAT csv)"
    commands = [f"\\copy orders {source}"]
    if trial.workload == "merge":
        commands = ["CREATE TEMPORARY TABLE new (LIKE orders)", f"\\copy new {source}", _UPSERT]
    peers.become("psql", "--no-psqlrc", "--single-transaction", *(f"--command={command}" for command in commands), url)


def answer(trial: Trial) -> object:
    import psycopg

    with psycopg.connect(trial.output.read_text()) as connection:
        return connection.execute("SELECT count(*), sum(hashtextextended(orders::text, 0)) FROM orders").fetchone()


BENCHMARK = Benchmark(
    workloads=["append", "merge"],
    sides=[Side("jobrunner", with_jobrunner), Side("psql", with_psql, peers.PSQL)],
    unit="rows",
    size=2_000_000,
    tiny_size=1_000,
    generate=generate,
    fixture=orders_table,
    answer=answer,
)
