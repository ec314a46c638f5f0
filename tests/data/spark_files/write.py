"""Write the files in this directory. Needs PySpark and Java: `python write.py`."""

import shutil
import tempfile
from pathlib import Path

from pyspark.sql import SparkSession

HERE = Path(__file__).parent
AVRO = "org.apache.spark.sql.avro.AvroFileFormat"
DAYS = ["0001-01-01", "1500-02-28", "1500-03-01", "1582-10-04", "1582-10-15", "1969-07-20", "9999-12-31"]
OLD = "select to_date(d) day, to_timestamp(d || ' 20:17:40.5') at, array(named_struct('day', to_date(d))) nested from "
OLD += "values " + ", ".join(f"('{day}')" for day in DAYS) + " t(d)"
TYPES = """select 1 id, 'é' text, 1.50 price, x'00ff' data, map('a', 1) counts, timestamp'2024-07-01 12:00:00Z' at,
    timestamp_ntz'2024-07-01 12:00:00' local, array(timestamp_ntz'2024-07-01 12:00:00', null) locals,
    interval '1 02:00:00' day to second wait, interval '1-2' year to month age
    union all select 2, null, null, null, null, null, null, null, null, null"""
OLD_TYPES = f"select *, cast(at as timestamp_ntz) local, map(day, named_struct('at', at)) times from ({OLD})"
OLD_TYPES += " union all select null, null, array(null), null, null"
# The second and third are both 01:30 in New York.
ZONED = """select at, map('at', at) nested from values (timestamp'2024-07-01 12:00:00Z'),
    (timestamp'2024-11-03 05:30:00Z'), (timestamp'2024-11-03 06:30:00Z'), (timestamp'9999-12-31 00:00:00Z') t(at)"""
NANOS = """select at, local, struct(at, local) both from (select timestamp'2024-07-01 12:00:00Z' at,
    cast('2024-07-01 12:00:00' as timestamp_ntz(9)) local)"""

scratch = tempfile.TemporaryDirectory()
builder = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false")
spark = (
    builder.config("spark.sql.warehouse.dir", scratch.name).config("spark.sql.timeType.enabled", "true").getOrCreate()
)


def keep(directory, name):
    shutil.copy(next(Path(scratch.name, directory).glob("part-*")), HERE / name)


def write(name, query, *, zone="UTC", **options):
    spark._jvm.java.util.TimeZone.setDefault(spark._jvm.java.util.TimeZone.getTimeZone(zone))
    spark.conf.set("spark.sql.session.timeZone", zone)
    writer = spark.sql(query).coalesce(1).write.format(AVRO if name.endswith(".avro") else name.partition(".")[2])
    writer.options(**options).save(f"{scratch.name}/{name}")
    keep(name, name)


write("types.orc", TYPES)
NESTED = "if(wait is null, null, named_struct('waits', map(wait, array(wait, null))))"
write("types.parquet", f"select *, {NESTED} nested from ({TYPES})")
write("variant.parquet", "select 1 id, parse_json('{\"a\": 7}') v, array(named_struct('v', parse_json('1'))) nested")
spark.conf.set("spark.sql.timestampNanosTypes.enabled", "true")
write("new-york-nanos.orc", NANOS, zone="America/New_York")
write("time.orc", "select time'12:30:00.5' at", compression="lz4")
write("old.orc", OLD, compression="snappy")
write("old-proleptic.orc", OLD, compression="zlib", **{"orc.proleptic.gregorian": "true"})
write("new-york.orc", ZONED, zone="America/New_York")
write("new-york-1800.orc", "select 1 id, timestamp'1800-01-01 12:00:00Z' at", zone="America/New_York")
write("last-second-of-1969.orc", "select timestamp'1969-12-31 23:59:59.5' at", compression="none")
write("lzo.orc", "select timestamp'1970-01-01 00:00:00.5' at", compression="lzo")
write("stripes.orc", "select id from range(3000)", **{"orc.stripe.row.count": "1000"})
spark.sql("create table chars (code char(5), name varchar(5)) using orc")
spark.sql("insert into chars values ('ab', 'ab ')")
keep("chars", "chars.orc")

write("types.avro", TYPES)
for codec in ("uncompressed", "deflate", "bzip2", "xz", "zstandard"):
    write(f"ids-{codec}.avro", "select id from range(20)", compression=codec)
spark.conf.set("spark.sql.avro.datetimeRebaseModeInWrite", "CORRECTED")
write("old.avro", OLD)
spark.conf.set("spark.sql.avro.datetimeRebaseModeInWrite", "LEGACY")
write("old-legacy.avro", OLD)
write("new-york-1800.avro", "select 1 id, timestamp'1800-01-01 12:00:00Z' at", zone="America/New_York")

for name, dates, int96, timestamps in (
    ("old", "CORRECTED", "CORRECTED", "INT96"),
    ("old-legacy-dates", "LEGACY", "CORRECTED", "INT96"),
    ("old-legacy-int96", "CORRECTED", "LEGACY", "INT96"),
    ("old-legacy-millis", "LEGACY", "CORRECTED", "TIMESTAMP_MILLIS"),
    ("old-legacy-micros", "LEGACY", "LEGACY", "TIMESTAMP_MICROS"),
):
    spark.conf.set("spark.sql.parquet.datetimeRebaseModeInWrite", dates)
    spark.conf.set("spark.sql.parquet.int96RebaseModeInWrite", int96)
    spark.conf.set("spark.sql.parquet.outputTimestampType", timestamps)
    write(f"{name}.parquet", OLD_TYPES)
write("new-york.parquet", ZONED, zone="America/New_York")
write("new-york-1800.parquet", "select 1 id, timestamp'1800-01-01 12:00:00Z' at", zone="America/New_York")
