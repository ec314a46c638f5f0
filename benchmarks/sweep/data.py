"""The sweep's input. Its size is also its seed, so another `--size` gives other values."""

from __future__ import annotations

import sqlite3
from contextlib import chdir, closing
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pyarrow as pa

# Python is slower than Arrow, so its inputs in `parts/` have this fraction of the rows.
PYTHON_SHARE = 4
PARTS = 4
ROWS_PER_SMALL_FILE = 400
ROWS_PER_WARC_RECORD = 40
FIXED_LENGTH = 32
CATALOG = {"uri": "sqlite:///catalog.db"}


def generate(data: Path, rows: int) -> None:
    import duckdb

    # This function's source is the key of the cached data, so the queries are here.
    draw = f"(hash(id, {rows}, salt) % choices)::bigint"
    word = "'w' || draw(id, salt, 1 + draw(id, salt + 50, 50000))"
    sales = f"""
        select id, draw(id, 1, 1000) as shop, 'customer-' || draw(id, 2, {rows} // 10 + 1) as customer,
            'country-' || draw(id, 3, 20) as country, draw(id, 4, 100000) as cents,
            date '2026-01-01' + draw(id, 5, 365)::int as day,
            concat_ws(' ', word(id, 6), word(id, 7), word(id, 8), word(id, 9), word(id, 10)) as note
        from range({rows}) as ids(id)
    """
    files = {
        "sales.parquet": "from sales",
        "sales.csv": "from sales",
        "sales.json": "from sales",
        "shops.parquet": "select distinct shop, 'region-' || shop % 7 as region from sales",
        "refunds.parquet": "select id, cents // 2 as refund from sales where id % 2 = 0 order by hash(id)",
        "baskets.parquet": "select id, [shop, cents, id] as items, {'shop': shop, 'day': day} as origin from sales",
    }
    with chdir(data), duckdb.connect() as database:
        database.sql(f"create macro draw(id, salt, choices) as {draw}")
        database.sql(f"create macro word(id, salt) as {word}")
        database.sql(f"create table sales as {sales}")
        for name, query in files.items():
            database.sql(f"copy ({query}) to '{name}'")
        table = database.sql("from sales").to_arrow_table()
        some = table.slice(0, rows // PYTHON_SHARE)
        _write_columnar_copies(table)
        _write_tables(table, some)
        _write_parts(some)
        _write_small_files(table["note"].to_pylist())


def _write_columnar_copies(table: pa.Table) -> None:
    from pyarrow import feather, orc

    orc.write_table(table, "sales.orc", compression="zstd")
    feather.write_feather(table, "sales.arrow")


def _write_tables(table: pa.Table, some: pa.Table) -> None:
    from deltalake import write_deltalake
    from pyiceberg.catalog.sql import SqlCatalog

    write_deltalake("sales.delta", table)
    write_deltalake("some.delta", some)
    for start in range(0, len(some), len(some) // 20):
        write_deltalake("fragments.delta", some.slice(start, len(some) // 20), mode="append")

    catalog = SqlCatalog("default", warehouse=Path.cwd().as_uri(), **CATALOG)
    catalog.create_namespace("shop")
    catalog.create_table("shop.sales", table.schema).append(table)
    catalog.create_table("shop.some", some.schema).append(some)

    columns = some.select(["id", "shop", "customer", "country", "cents"]).to_pydict()
    with closing(sqlite3.connect("sales.db")) as connection, connection:
        connection.execute(
            "create table sales (id integer primary key, shop integer, customer text, country text, cents integer)"
        )
        connection.executemany("insert into sales values (?, ?, ?, ?, ?)", zip(*columns.values(), strict=True))


def _write_parts(table: pa.Table) -> None:
    """Write the same rows in each format, as several files, so that a pool can divide them."""
    import duckdb
    import fastavro
    from pyarrow import feather, orc, parquet

    types = {"id": "long", "shop": "long", "customer": "string", "country": "string", "cents": "long"}
    avro_schema = {"type": "record", "name": "sale", "fields": [{"name": name, "type": types[name]} for name in types]}
    for format in ("parquet", "orc", "arrow", "avro", "csv", "jsonl", "text", "fixed", "warc"):
        Path("parts", format).mkdir(parents=True)
    part_rows = len(table) // PARTS
    for number in range(PARTS):
        part = table.slice(number * part_rows, part_rows)
        rows = part.to_pylist()
        parquet.write_table(part, f"parts/parquet/{number}.parquet")
        orc.write_table(part, f"parts/orc/{number}.orc")
        feather.write_feather(part, f"parts/arrow/{number}.arrow")
        with open(f"parts/avro/{number}.avro", "wb") as file:
            fastavro.writer(file, avro_schema, rows)
        duckdb.sql(f"copy part to 'parts/csv/{number}.csv'")
        duckdb.sql(f"copy part to 'parts/jsonl/{number}.jsonl' (format json)")
        lines = [f"{row['customer']} {row['cents']} {row['note']}\n" for row in rows]
        Path(f"parts/text/{number}.txt").write_text("".join(lines))
        Path(f"parts/fixed/{number}.bin").write_text("".join(row["country"].ljust(FIXED_LENGTH) for row in rows))
        _write_warc(Path(f"parts/warc/{number}.warc.gz"), lines)


def _write_warc(path: Path, lines: list[str]) -> None:
    from io import BytesIO

    from warcio.warcwriter import WARCWriter

    with path.open("wb") as file:
        writer = WARCWriter(file)
        for start in range(0, len(lines), ROWS_PER_WARC_RECORD):
            page = BytesIO("".join(lines[start : start + ROWS_PER_WARC_RECORD]).encode())
            writer.write_record(writer.create_warc_record(f"https://example.com/{start}", "conversion", page))


def _write_small_files(lines: list[str]) -> None:
    Path("small").mkdir()
    for start in range(0, len(lines), ROWS_PER_SMALL_FILE):
        Path(f"small/{start}.txt").write_text("\n".join(lines[start : start + ROWS_PER_SMALL_FILE]))
