"""Loading rows into an empty PostgreSQL table without indexes.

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


def generate(directory: Path, rows: int) -> None:
    import duckdb

    (directory / "parquet").mkdir(parents=True, exist_ok=True)
    for number in range(_FILES):
        query = _ROWS.format(start=rows * number // _FILES, end=rows * (number + 1) // _FILES)
        duckdb.sql(query).write_parquet(str(directory / "parquet" / f"{number}.parquet"))
    duckdb.read_parquet(str(directory / "parquet" / "*")).write_csv(str(directory / "rows.csv"), header=False)


@contextmanager
def empty_table(trial: Trial) -> Iterator[None]:
    """Run a server, and write its URL to the file `trial.output`."""
    import psycopg

    from tests.support.stores.postgres import postgres

    with postgres(fsync=True) as server:
        with psycopg.connect(server.url) as connection:
            connection.execute(f"CREATE TABLE orders ({_COLUMNS})")
        trial.output.write_text(server.url)
        yield


def with_jobrunner(trial: Trial) -> None:
    import jobrunner as jr

    url = trial.output.read_text()
    jr.read_parquet(trial.data / "parquet").write_database(url, "orders", mode="append")


def with_psql(trial: Trial) -> None:
    url = trial.output.read_text()
    peers.become("psql", "--no-psqlrc", "--command", f"\\copy orders FROM '{trial.data}/rows.csv' (FORMAT csv)", url)


def answer(trial: Trial) -> object:
    import psycopg

    with psycopg.connect(trial.output.read_text()) as connection:
        return connection.execute("SELECT count(*), sum(hashtextextended(orders::text, 0)) FROM orders").fetchone()


BENCHMARK = Benchmark(
    workloads=["append"],
    sides=[Side("jobrunner", with_jobrunner), Side("psql", with_psql, peers.PSQL)],
    unit="rows",
    size=2_000_000,
    tiny_size=1_000,
    generate=generate,
    fixture=empty_table,
    answer=answer,
)
