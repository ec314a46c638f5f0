"""The tables of the workloads. Each is a directory, and is written when a workload first needs it.

Besides TPC-H's tables, `wide` has the items of one year's orders joined with those orders, a fifth of them twice, and
`by_month` has all items, partitioned by the month of shipping. "NAME-delta" and "NAME-iceberg" have the rows of NAME.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Collection, Iterator
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.tables.tpch.workloads import TPCH_TABLES, split_workload, tables_of

_PARTS = 4  # Files of each large table.
_ROW_GROUP_ROWS = 122_880  # DuckDB's default, so that all formats can skip about as much.


def generator_path() -> str | None:
    """Return the path of tpchgen-cli, which is beside this Python or on PATH."""
    return shutil.which("tpchgen-cli", path=os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]))


def prepare(data: Path, workloads: Collection[str], scale: float) -> None:
    """Write the missing tables of these workloads."""
    (data / "complete").mkdir(parents=True, exist_ok=True)
    needed = {table for workload in workloads for table in tables_of(split_workload(workload)[0])}
    _generate(data, needed.intersection(TPCH_TABLES), scale)
    for workload in workloads:
        query, table_format = split_workload(workload)
        for table in tables_of(query):
            _ensure(data, table, scale)
            if table_format != "parquet":
                _ensure(data, f"{table}-{table_format}", scale)


def _ensure(data: Path, name: str, scale: float) -> None:
    # An Iceberg table holds absolute paths, so it cannot be renamed into place.
    marker = data / "complete" / name
    if marker.exists():
        return
    shutil.rmtree(data / name, ignore_errors=True)
    table, _, table_format = name.partition("-")
    if table_format == "delta":
        _write_delta(data, table)
    elif table_format == "iceberg":
        _write_iceberg(data, table)
    elif table in TPCH_TABLES:
        _generate(data, [table], scale)
    elif table == "wide":
        _ensure(data, "lineitem", scale)
        _ensure(data, "orders", scale)
        _write_wide(data)
    else:
        _ensure(data, "lineitem", scale)
        _write_by_month(data)
    marker.touch()


def _generate(data: Path, tables: Collection[str], scale: float) -> None:
    """Write the missing tables in few runs of the generator, which takes over a second to start."""
    generator = generator_path()
    missing = {table for table in tables if not (data / "complete" / table).exists()}
    large = missing & {"lineitem", "orders"}
    for group, parts in ((large, _PARTS), (missing - large, 1)):
        if not group:
            continue
        if generator is None:
            sys.exit("tpchgen-cli is missing: pip install tpchgen-cli")
        for table in group:
            shutil.rmtree(data / table, ignore_errors=True)
        options = [f"--scale-factor={scale}", f"--tables={','.join(group)}", f"--parts={parts}", f"--output-dir={data}"]
        subprocess.run([generator, "parquet", "--quiet", *options], check=True)
        for table in group:
            for file in (data / table).iterdir():
                _hide_arrow_schema(file)
            (data / "complete" / table).touch()


def _hide_arrow_schema(file: Path) -> None:
    """Rename the footer's Arrow schema, which declares string views, so that the file is like most writers' files."""
    with file.open("r+b") as stream:
        stream.seek(-8, os.SEEK_END)
        footer_bytes = int.from_bytes(stream.read(4), "little")
        start = stream.seek(-8 - footer_bytes, os.SEEK_END)
        footer = stream.read(footer_bytes)
        stream.seek(start)
        stream.write(footer.replace(b"ARROW:schema", b"ARROW:hidden"))


def _connect(data: Path) -> duckdb.DuckDBPyConnection:
    database = duckdb.connect(config={"temp_directory": str(data / "spilled")})
    database.sql("set enable_progress_bar = false")
    return database


def _write_wide(data: Path) -> None:
    (data / "wide").mkdir()
    with _connect(data) as database:
        database.sql(f"""
            create table wide as select * exclude (o_orderkey)
            from '{data}/lineitem/*.parquet' join '{data}/orders/*.parquet' on l_orderkey = o_orderkey
            where year(o_orderdate) = 1995""")
        for part in range(_PARTS):
            rows = f"from wide where l_partkey % {_PARTS} = {part} union all from wide where l_suppkey % 20 = {part}"
            order = "l_shipdate, l_orderkey, l_linenumber"
            database.sql(f"copy (from ({rows}) order by {order}) to '{data}/wide/{part}.parquet'")


def _write_by_month(data: Path) -> None:
    rows = f"select *, strftime(l_shipdate, '%Y-%m') as month from '{data}/lineitem/*.parquet'"
    with _connect(data) as database:
        options = "format parquet, partition_by (month)"
        database.sql(f"copy ({rows} order by month, l_orderkey) to '{data}/by_month' ({options})")


def _portions(data: Path, table: str) -> Iterator[pa.Table]:
    """Yield a table's rows in portions that fit in memory: a year of `by_month`, or else one file."""
    if table == "by_month":
        with _connect(data) as database:
            for year in range(1992, 1999):
                yield pa.table(database.sql(f"from '{data}/by_month/month={year}-*/*.parquet'"))
        return
    for file in sorted((data / table).iterdir()):
        rows = pq.read_table(file)
        yield rows.cast(pa.schema([(field.name, field.type) for field in rows.schema]))  # Without field ids.


def _write_delta(data: Path, table: str) -> None:
    from deltalake import WriterProperties, write_deltalake

    partition_by = None
    if table == "by_month":
        partition_by = ["month"]
    properties = WriterProperties(max_row_group_size=_ROW_GROUP_ROWS, compression="SNAPPY")
    for rows in _portions(data, table):
        url = data / f"{table}-delta"
        write_deltalake(url, rows, mode="append", partition_by=partition_by, writer_properties=properties)


def _write_iceberg(data: Path, table: str) -> None:
    from pyiceberg.catalog.sql import SqlCatalog

    directory = data / f"{table}-iceberg"
    directory.mkdir()
    catalog = SqlCatalog("default", uri=f"sqlite:///{directory}/catalog.db", warehouse=directory.as_uri())
    catalog.create_namespace("tpch")
    properties = {"write.parquet.row-group-limit": str(_ROW_GROUP_ROWS), "write.parquet.compression-codec": "snappy"}
    target = None
    for rows in _portions(data, table):
        if target is None:
            target = catalog.create_table(f"tpch.{table}", rows.schema, properties=properties)
            if table == "by_month":
                target.update_spec().add_identity("month").commit()
        target.append(rows)
