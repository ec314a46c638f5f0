"""Iceberg tables that other engines own, maintain or hand over by their path."""

import os
import random
import shutil
import time
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import write_deltalake
from pyiceberg import transforms

import jobrunner as jr
from jobrunner.connectors.iceberg import catalog as iceberg_catalog
from tests.support.formats.tables import Lake, in_order
from tests.support.programs.spark import TABLES_PYTHON, needs_spark, run_spark, table_settings

DAY_S = 86_400
ONE_ROW = jr.from_items([{"n": 9}])


@pytest.fixture
def lake(tmp_path):
    return Lake("iceberg", tmp_path)


def create(lake, schema, **properties):
    catalog = lake.open_catalog()
    catalog.create_namespace_if_not_exists("shop")
    return catalog.create_table(lake.name, schema, properties=properties)


def write(lake, rows, name="", **options):
    rows.write_iceberg(name or lake.name, catalog=lake.catalog, **{"mode": "append", **options}, inline=True)


def numbers(rows):
    return sorted(row["n"] for row in rows.collect(inline=True))


@pytest.fixture
def hadoop_table(lake):
    """A table without a catalog, whose versions 2 to 4 have one, two and three rows. The hint lags."""
    table = create(lake, pa.schema({"n": pa.int64()}))
    for number in range(3):
        table.append(pa.table({"n": [number]}))
    lake.open_catalog().drop_table(lake.name)
    metadata = Path(lake.location, "metadata")
    for version, path in enumerate(sorted(metadata.glob("*.metadata.json")), 1):
        path.rename(metadata / f"v{version}.metadata.json")
    (metadata / "version-hint.text").write_text("2\n")
    return Path(lake.location)


def test_table_is_read_by_its_path(hadoop_table):
    assert numbers(jr.read_iceberg(hadoop_table)) == [0, 1, 2]
    assert numbers(jr.read_iceberg(hadoop_table / "metadata/v3.metadata.json")) == [0, 1]

    # A file after a gap was never committed.
    (hadoop_table / "metadata/v4.metadata.json").rename(hadoop_table / "metadata/v5.metadata.json")
    assert numbers(jr.read_iceberg(hadoop_table)) == [0, 1]


@pytest.mark.parametrize("hint", [None, "", "7", "00003-abc"])
def test_current_version_is_never_guessed(hadoop_table, hint):
    path = hadoop_table / "metadata/version-hint.text"
    path.unlink() if hint is None else path.write_text(hint)
    with pytest.raises(jr.SpecError, match=r"current \.metadata\.json file"):
        jr.read_iceberg(hadoop_table).count(inline=True)


def test_table_without_its_catalog_is_read_only(hadoop_table):
    files = set(hadoop_table.rglob("*"))
    with pytest.raises(jr.SpecError, match="read-only"):
        ONE_ROW.write_iceberg(str(hadoop_table), mode="append", inline=True)
    with pytest.raises(jr.SpecError, match="read-only"):
        jr.compact(hadoop_table, "iceberg")
    assert set(hadoop_table.rglob("*")) == files


def test_no_table_is_created_in_or_inside_that_of_another_catalog(lake, hadoop_table):
    with pytest.raises(jr.SpecError, match="holds the metadata of a table"):
        write(lake, ONE_ROW)
    with pytest.raises(jr.SpecError, match=r"is inside .* an Iceberg table"):
        ONE_ROW.write_delta(hadoop_table / "copy", inline=True)
    write_deltalake(f"{lake.root}/shop/orders", pa.table({"n": [1]}))
    with pytest.raises(jr.SpecError, match="holds the metadata of a table"):
        write(lake, ONE_ROW, "shop.orders")


def test_directory_of_a_renamed_or_dropped_table_is_not_reused(lake):
    write(lake, ONE_ROW)
    lake.open_catalog().rename_table(lake.name, "shop.old")
    with pytest.raises(jr.SpecError, match="choose another name"):
        write(lake, ONE_ROW)
    lake.open_catalog().drop_table("shop.old")
    with pytest.raises(jr.SpecError, match="delete the directory"):
        write(lake, ONE_ROW)
    shutil.rmtree(lake.location)
    write(lake, ONE_ROW)
    assert lake.rows() == [{"n": 9}]


@pytest.mark.parametrize("codec", ["snappy", "uncompressed", "zstd"])
def test_codec_of_manifests_does_not_matter(lake, codec):
    table = create(lake, pa.schema({"n": pa.int64()}), **{"write.avro.compression-codec": "snappy"})
    table.append(pa.table({"n": [1]}))
    table.transaction().set_properties({"write.avro.compression-codec": codec}).commit_transaction()
    write(lake, ONE_ROW)
    assert lake.read() == [{"n": 1}, {"n": 9}]


@pytest.mark.parametrize("has_new_files", [True, False])
def test_nightly_load_outlives_the_removal_of_orphan_files(lake, tmp_path, has_new_files):
    landing = tmp_path / "landing"
    landing.mkdir()

    def load(*numbers):
        for number in numbers:
            (landing / f"{number}.csv").write_text(f"n\n{number}\n")
        write(lake, jr.read_csv(landing, incremental=True))

    load(*range(20))
    for night in range(5):
        for path in filter(Path.is_file, list(Path(lake.location, "_jobrunner").rglob("*"))):
            os.utime(path, (time.time(), path.stat().st_mtime - DAY_S))
            if path.stat().st_mtime < time.time() - 3 * DAY_S:
                path.unlink()
        load(*[20 + night] * has_new_files)
    load(*range(20 + 5 * has_new_files, 26))
    assert sorted(row["n"] for row in lake.rows()) == list(range(26))


def test_booleans_have_the_encoding_that_spark_reads(lake):
    write(lake, jr.from_items([{"paid": True}]))
    (path,) = Path(lake.location).rglob("*.parquet")
    assert "PLAIN" in pq.read_metadata(path).row_group(0).column(0).encodings


START = datetime(2026, 1, 30, tzinfo=UTC)


def days_table(lake, transform):
    """A table with a manifest for each of four days, and one for a null."""
    schema = pa.schema({"time": pa.timestamp("us", "UTC"), "n": pa.int64()})
    table = create(lake, schema)
    table.update_spec().add_field("time", transform).commit()
    rows = [{"time": START + timedelta(hours=12 * number), "n": number} for number in range(8)]
    rows.append({"time": None, "n": 8})
    for first in range(0, len(rows), 2):
        jr.from_arrow(pa.Table.from_pylist(rows[first : first + 2], schema)).write_iceberg(
            lake.name, catalog=lake.catalog, mode="append", inline=True
        )
    return rows


@pytest.mark.parametrize(
    "transform", [transforms.DayTransform(), transforms.HourTransform(), transforms.MonthTransform()], ids=str
)
def test_filters_skip_manifests_and_no_rows(lake, transform, monkeypatch):
    rows = days_table(lake, transform)
    opened = []
    live_entries = iceberg_catalog.live_entries
    monkeypatch.setattr(iceberg_catalog, "live_entries", lambda file, io: opened.append(file) or live_entries(file, io))
    table = jr.read_iceberg(lake.name, catalog=lake.catalog)

    assert numbers(table.filter(jr.col("time") == START)) == [0]
    # The manifest of the null has no bounds.
    assert len(opened) <= (3 if str(transform) == "month" else 2)

    assert numbers(table.filter(jr.col("time").is_null())) == [8]
    chance = random.Random(0)
    for _ in range(10):
        low, high = (START + timedelta(hours=chance.randrange(-12, 108, 6)) for _ in range(2))
        outside = table.filter((jr.col("time") < low) | (jr.col("time") >= high))
        assert numbers(outside) == [row["n"] for row in rows[:-1] if not low <= row["time"] < high]


def test_job_that_reads_one_day_of_its_own_table_merges_into_all_days(lake):
    rows = days_table(lake, transforms.DayTransform())
    first = jr.read_iceberg(lake.name, catalog=lake.catalog).filter(jr.col("time") == START)
    write(lake, first.with_columns(n=jr.lit(7)), mode="merge", on="n")
    assert lake.rows() == in_order([*rows[:7], {"time": START, "n": 7}, rows[8]])


EVERY_TYPE = pa.table({
    "flag": [True, None, False], "tiny": pa.array([1, None, -128], pa.int8()),
    "int": pa.array([1, None, -2], pa.int32()),
    "long": [1, None, 2**62], "float": pa.array([0.5, None, -1e30], pa.float32()), "double": [0.1, None, 1e300],
    "cents": pa.array([Decimal("1.50"), None, Decimal("-2.25")], pa.decimal128(9, 2)),
    "money": pa.array([Decimal("1.50"), None, Decimal("-2.25")], pa.decimal128(18, 2)),
    "huge": pa.array([Decimal(10) ** 30, None, Decimal("-2.25")], pa.decimal128(38, 2)),
    "text": ["ü😀", None, ""], "bytes": [b"\0\xff", None, b""], "day": [date(2026, 1, 2), None, date(1950, 1, 1)],
    "instant": [START, None, START], "wall": [datetime(2026, 1, 2, 3, 4, 5, 6), None, datetime(1950, 1, 1)],
    "flags": [[True, None], None, []], "struct": [{"flag": True, "n": 1}, None, {"flag": None, "n": 2}],
    "map": pa.array([[("k", True)], None, []], pa.map_(pa.string(), pa.bool_())),
})  # fmt: skip


@pytest.mark.extended
@pytest.mark.timeout(1800)
@needs_spark(TABLES_PYTHON)
def test_every_type_goes_through_spark_and_back(lake, tmp_path):
    """The tables have files from an append, a merge and a compaction."""
    many = pa.concat_tables([EVERY_TYPE] * 5_000)
    many = many.append_column("id", pa.array(range(len(many))))
    rows = jr.from_arrow(many)
    rows.write_parquet(tmp_path / "files", inline=True)

    def load(part, **options):
        part.write_delta(tmp_path / "delta", **options, inline=True)
        write(lake, part, **options)

    for first in range(0, 12_000, 4_000):
        load(jr.from_arrow(many.slice(first, 4_000)), mode="append")
        if first == 4_000:
            jr.compact(tmp_path / "delta")
            jr.compact(lake.name, lake.format())
    load(jr.from_arrow(many.slice(12_000)), mode="append")
    load(jr.from_arrow(many.slice(14_990)), mode="merge", on="id")

    program = f"""
home = {str(tmp_path)!r}
spark.read.parquet(home + "/files").write.parquet(home + "/files-back")
spark.read.load(home + "/delta", format="delta").write.save(home + "/delta-back", format="delta")
spark.table("default.shop.sales").writeTo("default.shop.back").create()
spark.sql("call default.system.rewrite_data_files(table => 'shop.sales', options => map('rewrite-all', 'true'))")
"""
    catalog = {"type": "jdbc", "uri": f"jdbc:sqlite:{tmp_path}/catalog.db", "warehouse": lake.root}
    settings = {name.replace(".lake", ".default"): value for name, value in table_settings(catalog).items()}
    run_spark(
        TABLES_PYTHON, program, tmp_path, settings | {"spark.sql.parquet.outputTimestampType": "TIMESTAMP_MICROS"}
    )

    expected = rows.sort("id").collect(inline=True)
    iceberg = (jr.read_iceberg(name, catalog=lake.catalog) for name in ("shop.back", "shop.sales"))
    for back in (jr.read_parquet(tmp_path / "files-back"), jr.read_delta(tmp_path / "delta-back"), *iceberg):
        assert back.sort("id").collect(inline=True) == expected
