"""Real Spark writes each of its types to each format and table, and jobrunner reads the value or refuses it by name.

Every value is also nested in a struct, a list and a map. Spark runs in New York, so that a wrong time zone shows.
"""

import json
from collections.abc import Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.support.errors import BadInput
from tests.support.formats.format_io import read_file
from tests.support.programs.spark import FILES_PYTHON, TABLES_PYTHON, needs_spark, run_spark, table_settings

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]


class Refusal(str):
    """A word that the error must contain."""


NOON = datetime(2024, 7, 1, 12, 0, 0, 1)
OLD = datetime(1500, 3, 1, 12)
POINT = bytes.fromhex("0101000000000000000000f03f0000000000000040")  # In WKB.
TYPES: dict[str, tuple[str, Any]] = {
    "void": ("null", None),
    "boolean": ("true", True),
    "byte": ("-1Y", -1),
    "short": ("-2S", -2),
    "integer": ("3", 3),
    "long": ("9223372036854775807L", 2**63 - 1),
    "float": ("1.5F", 1.5),
    "double": ("0.1D", 0.1),
    "decimal": ("-1.25BD", Decimal("-1.25")),
    "wide_decimal": ("cast(1.5 as decimal(38, 18))", Decimal("1.5")),
    "string": ("'é'", "é"),
    "collated": ("'A' collate UTF8_LCASE", "A"),
    "char": ("cast('abcd' as char(4))", "abcd"),
    "varchar": ("cast('ab' as varchar(4))", "ab"),
    "binary": ("x'00ff'", b"\x00\xff"),
    "date": ("date'1500-03-01'", date(1500, 3, 1)),
    "time": ("time'12:30:00.5'", time(12, 30, 0, 500_000)),
    "time_nanos": ("cast('12:30:00.5' as time(9))", time(12, 30, 0, 500_000)),
    "timestamp": (f"timestamp'{NOON}Z'", NOON.replace(tzinfo=UTC)),
    "timestamp_nanos": (f"cast('{NOON}Z' as timestamp_ltz(9))", NOON.replace(tzinfo=UTC)),
    "timestamp_ntz": (f"timestamp_ntz'{NOON}'", NOON),
    "old_timestamp_ntz": (f"timestamp_ntz'{OLD}'", OLD),
    "timestamp_ntz_nanos": (f"cast('{NOON}' as timestamp_ntz(9))", NOON),
    "both_timestamps": (
        f"named_struct('at', timestamp'{NOON}Z', 'local', cast('{NOON}' as timestamp_ntz(9)))",
        {"at": NOON.replace(tzinfo=UTC), "local": NOON},
    ),
    "day_time": ("interval '-1 02:00:00.5' day to second", -timedelta(days=1, hours=2, seconds=0.5)),
    "hours": ("interval '5' hour", timedelta(hours=5)),
    "year_month": ("interval '1-2' year to month", 14),
    # No format can store it.
    "calendar_interval": ("make_interval(1, 2, 3)", None),
    "variant": ("""parse_json('{"a": 7}')""", Refusal("type VARIANT")),
    "geometry": (f"st_geomfromwkb(x'{POINT.hex()}')", POINT),
    "geography": (f"st_geogfromwkb(x'{POINT.hex()}')", POINT),
    "array": ("array(1)", [1]),
    "struct": ("named_struct('x', 1)", {"x": 1}),
    "map": ("map('k', 1)", {"k": 1}),
    "user_defined": ("vector", {"type": 1, "size": None, "indices": None, "values": [0.5]}),
}
SPATIAL = {"geometry", "geography"}
NANOS = {"time_nanos", "timestamp_nanos", "timestamp_ntz_nanos", "both_timestamps"}
IN_NO_TABLE = {"calendar_interval", "time", "day_time", "hours", "year_month", *NANOS}
# What Spark refuses to write.
UNWRITABLE = {
    "parquet": {"calendar_interval"},
    "orc": {"calendar_interval", "void", "variant", *SPATIAL},
    "avro": {"calendar_interval", "collated", "variant", "user_defined", *SPATIAL},
    "csv": {
        "calendar_interval",
        "void",
        "variant",
        "array",
        "struct",
        "map",
        "both_timestamps",
        "user_defined",
        *SPATIAL,
    },
    "json": {"calendar_interval", *SPATIAL},
    "delta": {*IN_NO_TABLE, "collated", *SPATIAL},
    "iceberg2": {*IN_NO_TABLE, "void", "variant", "user_defined", *SPATIAL},
    "iceberg3": {*IN_NO_TABLE, "user_defined"},
}
REFUSED = {
    ("orc", "both_timestamps"): Refusal("timestamp_ntz with nanoseconds"),
    ("delta", "user_defined"): Refusal("udt is not supported"),
    ("iceberg3", "geometry"): Refusal("type GEOMETRY"),
    ("iceberg3", "geography"): Refusal("type GEOGRAPHY"),
}
SETTINGS = {
    "spark.driver.extraJavaOptions": "-Duser.timezone=America/New_York",
    "spark.sql.timeType.enabled": "true",
    "spark.sql.timestampNanosTypes.enabled": "true",
    "spark.sql.geospatial.enabled": "true",
}
WRITER = """
import json, os
from pyspark.sql import Column, functions, types

numbers = functions.array(functions.lit(0.5))
vector = Column(spark._jvm.org.apache.spark.ml.functions.array_to_vector(numbers._jc))
spark.range(1).select(vector.alias("vector")).createTempView("source")
unwritable = {format: [] for format in FORMATS}
texts = {"csv": {}, "json": {}}
for name, value in EXPRESSIONS.items():
    nested = f"named_struct('items', array({value}, null), 'entries', map('k', {value}))"
    for format in FORMATS:
        try:
            is_flat = name == "void" or format == "csv"  # Tables take void only at the top.
            frame = spark.sql(f"select 1L id, {value} v, {1 if is_flat else nested} nested from source")
            if format.startswith("iceberg"):
                frame.writeTo(f"lake.{format}.{name}").tableProperty("format-version", format[-1]).create()
            else:
                source = "org.apache.spark.sql.avro.AvroFileFormat" if format == "avro" else format
                frame.write.format(source).option("header", True).save(os.path.abspath(f"{format}/{name}"))
            if format == "csv":
                texts[format][name] = spark.read.csv(f"csv/{name}", header=True).first().asDict()
            if format == "json":
                texts[format][name] = json.loads(frame.selectExpr("to_json(struct(*))").first()[0])
        except Exception as error:
            print(format, name, str(error)[:100])
            unwritable[format].append(name)
classes = [one for one in vars(types).values() if isinstance(one, type) and issubclass(one, types.DataType)]
known = [one.__name__ for one in classes if not one.__subclasses__()]
with open("report.json", "w") as file:
    json.dump({"unwritable": unwritable, "known": known, "texts": texts}, file)
"""


def write_types(variable: str, formats: list[str], directory: Path, settings: Mapping[str, str]) -> Path:
    expressions = {name: expression for name, (expression, _) in TYPES.items()}
    program = f"FORMATS = {formats!r}\nEXPRESSIONS = {expressions!r}\n{WRITER}"
    run_spark(variable, program, directory, {**SETTINGS, **settings})
    return directory


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_types(FILES_PYTHON, ["parquet", "orc", "avro", "csv", "json"], tmp_path_factory.mktemp("files"), {})


@pytest.fixture(scope="module")
def tables(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("tables")
    catalog = {"type": "jdbc", "uri": f"jdbc:sqlite:{directory}/catalog.db", "warehouse": f"{directory}/iceberg"}
    return write_types(TABLES_PYTHON, ["delta", "iceberg2", "iceberg3"], directory, table_settings(catalog))


def read(format: str, name: str, directory: Path, columns: tuple[str, ...] = ()) -> list[dict[str, Any]]:
    if format == "delta":
        return list(jr.open_output(str(directory / format / name), format=jr.Delta(columns=columns)))
    if format.startswith("iceberg"):
        catalog = {"name": "lake", "uri": f"sqlite:///{directory}/catalog.db"}
        return list(jr.open_output(f"{format}.{name}", format=jr.Iceberg(catalog=catalog, columns=columns)))
    (path,) = (directory / format / name).glob("part-*")
    return read_file(getattr(jr, format.title())(columns=columns), path)


def typed(value: Any) -> Any:
    """Return a value that equals only those with the same types. Maps become dicts, as they are in Avro."""
    if isinstance(value, list) and value and isinstance(value[0], tuple):
        return typed(dict(value))
    if isinstance(value, dict):
        return {key: typed(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(typed, value))
    return type(value), value


def check_types(format: str, directory: Path) -> None:
    report = json.loads((directory / "report.json").read_text())
    assert set(report["unwritable"][format]) == UNWRITABLE[format]
    found, expected = {}, {}
    for name in sorted(TYPES.keys() - UNWRITABLE[format]):
        value = REFUSED.get((format, name), TYPES[name][1])
        nested = 1 if name == "void" else {"items": [value, None], "entries": {"k": value}}
        for column, wanted in {"v": value, "nested": nested}.items():
            expected[name, column] = value if isinstance(value, Refusal) else typed([{column: wanted}])
            try:
                found[name, column] = typed(read(format, name, directory, (column,)))
            except (BadInput, jr.SpecError) as error:
                found[name, column] = value if isinstance(value, Refusal) and value in str(error) else str(error)
    assert found == expected


@needs_spark(FILES_PYTHON)
def test_no_type_of_spark_is_left_out(files: Path) -> None:
    known = json.loads((files / "report.json").read_text())["known"]
    names = {name.removesuffix("Type").removesuffix("Interval").lower() for name in known}
    tested = {name.removesuffix("_interval").replace("_", "") for name in TYPES}
    # The first is called void, and the second is no type.
    assert names - tested == {"null", "structfield"}


@needs_spark(FILES_PYTHON)
@pytest.mark.parametrize("format", ["parquet", "orc", "avro"])
def test_types_in_files(format: str, files: Path) -> None:
    check_types(format, files)


@needs_spark(FILES_PYTHON)
@pytest.mark.parametrize(("format", "reader"), [("csv", jr.Csv()), ("json", jr.JsonLines())])
def test_types_in_text_files(format: str, reader: object, files: Path) -> None:
    """These files declare no types, so a value is right if it is the text that Spark sees in them."""
    report = json.loads((files / "report.json").read_text())
    assert set(report["unwritable"][format]) == UNWRITABLE[format]
    for name, row in report["texts"][format].items():
        (path,) = (files / format / name).glob("part-*")
        assert read_file(reader, path) == [row], name


@needs_spark(TABLES_PYTHON)
@pytest.mark.parametrize("format", ["delta", "iceberg2", "iceberg3"])
def test_types_in_tables(format: str, tables: Path) -> None:
    check_types(format, tables)


@needs_spark(TABLES_PYTHON)
def test_deletes_apply_in_every_partition(tmp_path: Path) -> None:
    """Each delete file is for two data files, so that only its partition leads to it."""
    program = """
properties = "'write.delete.mode'='merge-on-read', 'write.delete.granularity'='partition'"
for kind in ("float", "double"):
    table = f"lake.iceberg2.{kind}"
    spark.sql(f"create table {table} (id long, rate {kind}) partitioned by (rate) tblproperties ({properties})")
    for first in (1, 3):
        rates = f"explode(array({kind}('NaN'), {kind}('-Infinity'), {kind}('-0.0'), {kind}(0.1), null))"
        spark.sql(f"insert into {table} select id, {rates} from range({first}, {first + 2})")
    spark.sql(f"delete from {table} where id in (2, 4)")
"""
    catalog = {"type": "jdbc", "uri": f"jdbc:sqlite:{tmp_path}/catalog.db", "warehouse": f"{tmp_path}/iceberg"}
    run_spark(TABLES_PYTHON, program, tmp_path, table_settings(catalog))
    for kind in ("float", "double"):
        assert list(tmp_path.glob(f"iceberg/iceberg2/{kind}/data/rate=NaN/*-deletes.parquet"))
        assert sorted(row["id"] for row in read("iceberg2", kind, tmp_path)) == [1] * 5 + [3] * 5
