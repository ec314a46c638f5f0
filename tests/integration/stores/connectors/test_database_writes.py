"""What jobs write to PostgreSQL and SQLite, as the drivers read it back."""

import math
import random
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.protocol.run_report import as_repeat
from jobrunner.support.errors import SpecError, TaskError
from tests.support.stores.databases import Db, new_database
from tests.support.stores.postgres import Postgres, postgres

only_postgresql = pytest.mark.parametrize("db", ["postgresql"], indirect=True)
only_sqlite = pytest.mark.parametrize("db", ["sqlite"], indirect=True)

ID = UUID("12345678-1234-5678-1234-567812345678")
NOON = datetime(2026, 12, 2, 12, 0, 0, 500)
TEXTS = ["", "\\.", 'a,"b"\r\n\\N', "NULL", " é{😀} ", "007"]
# An Arrow type and its values, with the declared type of a new column and the values that the driver reads from it.
SAME = None
POSTGRESQL_TYPES: list[tuple[pa.DataType, list[Any], str, list[Any] | None]] = [
    (pa.bool_(), [True, False], "boolean", SAME),
    (pa.int8(), [-128], "smallint", SAME),
    (pa.uint32(), [2**32 - 1], "bigint", SAME),
    (pa.int64(), [-(2**63), 2**63 - 1], "bigint", SAME),
    (pa.uint64(), [2**64 - 1], "numeric(20,0)", SAME),
    (pa.float32(), [1.5], "real", SAME),
    (pa.float64(), [0.1 + 0.2, 5e-324, 1.7976931348623157e308, -math.inf], "double precision", SAME),
    (pa.decimal128(38, 18), [Decimal("1e-18"), Decimal(0), Decimal("-12345678901234567890.5")], "numeric(38,18)", SAME),
    (pa.decimal256(60, 2), [Decimal("9" * 58 + ".99")], "numeric(60,2)", SAME),
    (pa.string(), TEXTS, "text", SAME),
    (pa.dictionary(pa.int8(), pa.string()), ["a", "a"], "text", SAME),
    (pa.large_binary(), [b"", b"\0\xff\\"], "bytea", SAME),
    (pa.date32(), [date.min, date.max], "date", SAME),
    (pa.time64("ns"), [time.max], "time without time zone", SAME),
    (pa.timestamp("us"), [datetime.min, NOON, datetime.max], "timestamp without time zone", SAME),
    (pa.timestamp("ns", "Asia/Kolkata"), [NOON.replace(tzinfo=UTC)], "timestamp with time zone", SAME),
    (pa.duration("us"), [timedelta(microseconds=-1), timedelta(-400, 5, 6), timedelta(90_000, 1)], "interval", SAME),
    (pa.month_day_nano_interval(), [(-1, 2, 3_000)], "interval", [timedelta(-28, 0, 3)]),
    (pa.uuid(), [ID.bytes], "uuid", [ID]),
    (pa.json_(), ['{"a": [1, null]}'], "jsonb", [{"a": [1, None]}]),
    (pa.list_(pa.string()), [TEXTS, [], [None]], "text[]", SAME),
    (pa.list_(pa.binary()), [[b'\\"']], "bytea[]", SAME),
    (pa.list_(pa.float32(), 2), [[0.5, 1.0]], "real[]", SAME),
    (pa.list_(pa.timestamp("us", "UTC")), [[NOON.replace(tzinfo=UTC)]], "timestamp with time zone[]", SAME),
    (pa.list_(pa.list_(pa.int64())), [[[1], [], None]], "jsonb", SAME),
    (pa.struct({"a": pa.map_(pa.string(), pa.int8())}), [{"a": [("b", 1)]}], "jsonb", [{"a": {"b": 1}}]),
    (pa.null(), [], "text", SAME),
]
SQLITE_TYPES: list[tuple[pa.DataType, list[Any], str, list[Any] | None]] = [
    (pa.bool_(), [True, False], "BOOLEAN", SAME),
    (pa.int64(), [-(2**63), 2**63 - 1], "INTEGER", SAME),
    (pa.float64(), [0.1 + 0.2, math.inf], "REAL", SAME),
    (
        pa.decimal128(30, 8),
        [Decimal(0), Decimal("1" * 22)],
        "DECIMAL TEXT(30,8)",
        ["0.00000000", "1" * 22 + ".00000000"],
    ),
    (pa.string(), [*TEXTS, "a\0b"], "TEXT", SAME),
    (pa.binary(), [b"", b"\0\xff"], "BLOB", SAME),
    (pa.date32(), [date.min], "DATE", ["0001-01-01"]),
    (pa.time32("s"), [time(1, 2, 3)], "TIME", ["01:02:03"]),
    (pa.timestamp("us"), [NOON, datetime(2026, 1, 1)], "TIMESTAMP", [str(NOON), "2026-01-01 00:00:00"]),
    (pa.timestamp("us", "Asia/Kolkata"), [NOON.replace(tzinfo=UTC)], "TIMESTAMPTZ", [f"{NOON}+00:00"]),
    (pa.duration("s"), [timedelta(seconds=-2)], "INTERVAL", [-2_000_000]),
    (pa.uuid(), [ID.bytes], "UUID TEXT", [str(ID)]),
    (pa.list_(pa.int64()), [[1, None]], "JSON TEXT", ["[1,null]"]),
]


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    with postgres() as server:
        yield server


@pytest.fixture(params=["postgresql", "sqlite"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Db:
    db = new_database(request.param, tmp_path, lambda: request.getfixturevalue("server"))
    # No value may depend on these.
    if not db.is_sqlite:
        name = db.url.rpartition("/")[2]
        settings = ("TimeZone = 'America/Lima'", "DateStyle = 'ISO, DMY'", "array_nulls = off")
        db.run(*(f"ALTER DATABASE {name} SET {setting}" for setting in settings))
    return db


def _each(row: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield row


def write(db: Db, rows: list[dict[str, Any]], mode: Any = "append", **options: Any) -> jr.JobResult:
    """Write rows without a known schema."""
    job = jr.Job(map=_each, output_format=jr.Database(db.url, mode=mode))
    return job.run(items=rows, output="t", inline=True, **options)


def write_table(db: Db, table: pa.Table, mode: Any = "append", **options: Any) -> jr.JobResult:
    return jr.from_arrow(table).write_database(db.url, "t", mode=mode, inline=True, **options)


# --- values ----------------------------------------------------------------------------------------------------------


def test_new_table_has_the_types_and_values_of_the_rows(db: Db) -> None:
    """The second write converts the same values for the columns that the first has created."""
    cases = SQLITE_TYPES if db.is_sqlite else POSTGRESQL_TYPES

    def padded(values: list[Any]) -> list[Any]:
        return values + [None] * (8 - len(values))

    table = pa.table({f"c{at}": pa.array(padded(case[1]), case[0]) for at, case in enumerate(cases)})
    write_table(db, table, "error")
    write_table(db, table, "append")
    types = "SELECT format_type(atttypid, atttypmod) FROM pg_attribute WHERE attrelid = 't'::regclass AND attnum > 0"
    if db.is_sqlite:
        types = "SELECT type FROM pragma_table_info('t')"
    assert db.run(types) == [(case[2],) for case in cases]
    for found, (_, given, _, read) in zip(zip(*db.run("SELECT * FROM t"), strict=True), cases, strict=True):
        assert list(found) == padded(read or given) * 2


@only_postgresql
def test_python_values_fit_the_existing_columns(db: Db) -> None:
    """Dicts would get each other's keys if they had to share an Arrow type."""
    db.run("CREATE TYPE mood AS ENUM ('ok')", "CREATE DOMAIN cents AS numeric(6,2)")
    values = {
        "jsonb": [{"a": 1}, {"b": [1, "x", {}]}],
        "jsonb[]": [[{"a": 1}, None, {"b": 2}], []],
        "smallint": [1, 2.0],
        "real": [0.1, 3],
        "cents": [Decimal("1.5"), 7],
        "cents[]": [[Decimal("0.01")], None],
        "numeric": [Decimal("1.25"), 10**30],
        "uuid": [ID, None],
        "mood": ["ok", None],
        "varchar(3)": ["éé ", ""],
        "timetz": [time(1, 2, tzinfo=timezone(timedelta(hours=2))), None],
        "timestamp(3)": [NOON.replace(microsecond=1_000), None],
        "integer[][]": [[[1, 2], [3, None]], []],
    }
    definitions = ", ".join(f"c{at} {kind}" for at, kind in enumerate(values))
    db.run(f"CREATE TABLE t ({definitions}, price numeric(5,2), at timestamptz)")

    others = {"price": 19.99, "at": "2026-12-02T14:00:00.0005+02:00"}
    rows = list(zip(*values.values(), strict=True))
    write(db, [{f"c{at}": value for at, value in enumerate(row)} | others for row in rows])

    columns = ", ".join(f"c{at}" + "::numeric[]" * (kind == "cents[]") for at, kind in enumerate(values))
    assert db.run(f"SELECT {columns}, price, at FROM t") == [
        (*row, Decimal("19.99"), NOON.replace(tzinfo=UTC)) for row in rows
    ]


INEXACT = {
    "postgresql": [
        ("integer", 1.5), ("integer", 2**31), ("integer", "1"), ("numeric(5,2)", Decimal("1.005")),
        ("numeric(5,2)", 0.1 + 0.2), ("numeric(5,2)", "1.005"), ("numeric(5,2)", 1000), ("numeric(5,-1)", 15),
        ("cents", 0.001), ("cents[]", [0.001]), ("real", 0.123456789), ("real", 2**24 + 1), ("real", 1e-60),
        ("double precision", 2**53 + 1), ("varchar(2)", "ab "), ("char(2)", "ab "), ("varchar(2)[]", ["ab "]),
        ("text", "a\0b"), ("name", "n" * 70), ("money", 0.001), ("date", NOON), ("timestamp(3)", NOON),
        ("time(0)", NOON.time()), ("timestamptz", NOON), ("timestamp", NOON.replace(tzinfo=UTC)),
        ("interval(0)", timedelta(microseconds=1)), ("interval day", timedelta(hours=1)), ("jsonb", {"a": math.nan}),
        ("integer[]", [[]]), ("uuid", "no"), ("date", "2026-12-02T12:00"), ("timestamptz", "2026-12-02T12:00"),
        ("timestamp", "2026-12-02T12:00Z"), ("timestamp", "2026-12-02T12:00:00.1234567"), ("timetz", "12:00"),
        ("timetz", "now"), ("timetz", "2026-12-02 12:00+01"),
    ],
    "sqlite": [
        ("INTEGER", "007"), ("INTEGER", 1.5), ("INTEGER", 2**63), ("REAL", 2**53 + 1), ("REAL", math.nan),
        ("TEXT", 0.1 + 0.2), ("NUMERIC", "007"), ("DECIMAL(30,2)", Decimal("1234567890123456789.01")),
        ("DECIMAL TEXT(5,2)", 1.005), ("DECIMAL TEXT(5,2)", 1000),
    ],
}  # fmt: skip


def test_no_value_is_changed_silently(db: Db) -> None:
    if not db.is_sqlite:
        db.run("CREATE DOMAIN cents AS numeric(6,2)")
    for kind, value in INEXACT[db.url.partition(":")[0]]:
        print(kind, repr(value))
        db.run("DROP TABLE IF EXISTS t", f"CREATE TABLE t (amount {kind})")
        with pytest.raises(TaskError, match="amount"):
            write(db, [{"amount": value}])
        assert db.run("SELECT * FROM t") == []
    assert db.leftovers() == []


def test_decimal_becomes_the_nearest_float(db: Db) -> None:
    db.run("CREATE TABLE t (price double precision)")
    prices = [Decimal(cents) / 100 for cents in range(1_900, 2_000)]
    write_table(db, pa.table({"price": pa.array(prices, pa.decimal128(4, 2))}))
    assert db.run("SELECT * FROM t") == [(float(price),) for price in prices]


@only_postgresql
def test_rows_that_are_read_are_written_unchanged(db: Db) -> None:
    values = {
        "real": ["NaN", "-0", "1e-45", "3.4028235e38"],
        "numeric(76,10)": ["9" * 66 + "." + "9" * 10, "-1e-10"],
        "text": ["", "a\n\\.\nb", "NULL"],
        "jsonb": ["null", '"x"', "12345678901234567890123.5"],
        "uuid": [str(ID)],
        "timestamptz": ["0001-01-01 00:00+00", "9999-12-31 23:59:59.999999+00"],
        "timetz": ["24:00+00", "00:00-03:30:15"],
        "interval": ["-1 year +2 days -03:00:00.5", "178000000 years"],
    }
    columns = []
    for at, (kind, texts) in enumerate(values.items()):
        items = ", ".join(f"'{text}'" for text in texts)
        array = f"ARRAY[{items}, NULL]::{kind}[]"
        columns.append(f"({array})[n] AS c{at}, {array} AS a{at}")

    db.run(f"CREATE TABLE source AS SELECT {', '.join(columns)} FROM generate_series(1, 5) AS n")
    db.run("CREATE TABLE existing (LIKE source)")

    expected = db.run("SELECT source::text FROM source")
    for table in ("existing", "created"):
        jr.read_database(db.url, "source").write_database(db.url, table, mode="append", inline=True)
        assert db.run(f"SELECT {table}::text FROM {table}") == expected

    rows = jr.read_database(db.url, "source")
    rows.map(dict, schema=rows.schema).write_database(db.url, "mapped", inline=True)
    assert db.run("SELECT mapped::text FROM mapped") == expected


def test_impossible_column_name_is_refused_before_any_work(db: Db) -> None:
    names = ["id", "xmin"]
    if db.is_sqlite:
        names = ["id", "ID"]
    with pytest.raises(SpecError, match=f"'{names[1]}'.*rename the field"):
        write_table(db, pa.table([[1], [2]], names=names))


@pytest.mark.ci_cases("sqlite")
def test_large_part_keeps_its_order(db: Db) -> None:
    """It has several blocks and chunks."""
    generator = random.Random(1)
    rows = [(number, generator.randbytes(50_000)) for number in range(120)]
    write_table(db, pa.table(list(zip(*rows, strict=True)), names=["n", "data"]), mappers=1)
    assert db.run("SELECT * FROM t") == rows


# --- columns and modes -----------------------------------------------------------------------------------------------


def test_fields_go_by_name_and_other_columns_get_their_defaults(db: Db) -> None:
    """Only the last task has the field `b`. The result must not depend on that."""
    identity = "INTEGER PRIMARY KEY" if db.is_sqlite else "integer GENERATED ALWAYS AS IDENTITY"
    columns = "b text DEFAULT 'b', \"A \"\"%$1{}?\" integer, c text NOT NULL DEFAULT 'c'"
    db.run(f"CREATE TABLE t (id {identity}, {columns}, twice integer GENERATED ALWAYS AS (id * 2) STORED)")
    name = 'A "%$1{}?'
    write(db, [{name: 7}, {name: 8}, {name: 9, "b": "x"}], mappers=3)
    assert db.run("SELECT * FROM t") == [(1, None, 7, "c", 2), (2, None, 8, "c", 4), (3, "x", 9, "c", 6)]
    with pytest.raises(SpecError, match=r"'twice'.* always generates"):
        write_table(db, pa.table({"twice": [1]}))


def test_overwrite_keeps_indexes_views_and_grants(db: Db) -> None:
    db.run("CREATE TABLE t (n integer)", "CREATE UNIQUE INDEX own ON t (n)", "CREATE VIEW v AS SELECT * FROM t")
    db.run("INSERT INTO t VALUES (1), (2)")
    if not db.is_sqlite:
        db.run("CREATE ROLE reader", "GRANT SELECT ON t TO reader")
    write(db, [{"n": 2}, {"n": 3}], "overwrite")
    with pytest.raises(TaskError, match=r"(?i)cannot write to .*t in .*unique") as raised:
        write(db, [{"n": 4}, {"n": 4}], "overwrite", mappers=2)
    assert "\n" not in raised.value.message
    assert db.run("SELECT * FROM v") == [(2,), (3,)] and db.leftovers() == []
    if not db.is_sqlite:
        assert db.run("SET ROLE reader", "SELECT count(*) FROM t") == [(2,)]


def test_overwrite_never_changes_another_table(db: Db) -> None:
    db.run("CREATE TABLE t (n integer PRIMARY KEY)", "INSERT INTO t VALUES (1)")
    db.run("CREATE TABLE child (n integer REFERENCES t DEFERRABLE)", "INSERT INTO child VALUES (1)")
    write(db, [{"n": 1}, {"n": 2}], "overwrite")
    with pytest.raises(TaskError, match=r"(?i)foreign key"):
        write(db, [{"n": 3}], "overwrite")
    db.run("CREATE TABLE dependent (n integer REFERENCES t ON DELETE CASCADE)")
    with pytest.raises(SpecError, match="would delete or change the rows of dependent"):
        write(db, [{"n": 1}], "overwrite")
    assert db.run("SELECT * FROM t") == [(1,), (2,)]
    db.run("DROP TABLE dependent", "CREATE TABLE dependent (n integer REFERENCES t ON DELETE NO ACTION)")
    write(db, [{"n": 1}], "overwrite")
    assert db.run("SELECT * FROM t") == [(1,)]


@only_postgresql
def test_overwrite_never_cascades_through_a_table_that_inherits(db: Db) -> None:
    db.run("CREATE TABLE t (n integer)", "CREATE TABLE heir (PRIMARY KEY (n)) INHERITS (t)")
    db.run("CREATE TABLE dependent (n integer REFERENCES heir ON DELETE CASCADE)")
    with pytest.raises(SpecError, match="would delete or change the rows of dependent"):
        write(db, [{"n": 1}], "overwrite")


def test_overwrite_fails_if_old_rows_stay(db: Db) -> None:
    keep = "CREATE RULE keep AS ON DELETE TO t DO INSTEAD NOTHING"
    if db.is_sqlite:
        keep = "CREATE TRIGGER keep BEFORE DELETE ON t BEGIN SELECT RAISE(IGNORE); END"
    db.run("CREATE TABLE t (n integer)", "INSERT INTO t VALUES (1)", keep)
    with pytest.raises(TaskError, match="prevented deleting all rows"):
        write(db, [{"n": 2}], "overwrite")
    assert db.run("SELECT * FROM t") == [(1,)] and db.leftovers() == []
    db.run("DROP TRIGGER keep" if db.is_sqlite else "ALTER TABLE t DISABLE RULE keep")
    write(db, [{"n": 2}], "overwrite")
    assert db.run("SELECT * FROM t") == [(2,)]


@pytest.mark.ci_cases("sqlite")
def test_job_without_rows(db: Db) -> None:
    with pytest.raises(TaskError, match="no rows, so the columns of the new table are unknown"):
        jr.from_items([1]).flat_map(lambda item: []).write_database(db.url, "t", inline=True)
    write_table(db, pa.table({"n": pa.array([], pa.int64())}))
    write(db, [{"n": 1}])
    nothing = jr.from_items([1]).flat_map(lambda item: [])
    assert nothing.write_database(db.url, "t", mode="append", inline=True).report.rows_inserted == 0
    assert db.run("SELECT * FROM t") == [(1,)]
    nothing.write_database(db.url, "t", mode="overwrite", inline=True)
    assert db.run("SELECT * FROM t") == [] and db.leftovers() == []


@pytest.mark.ci_cases("sqlite")
def test_job_overwrites_the_table_that_it_reads(db: Db) -> None:
    write(db, [{"n": number} for number in range(1_000)])
    rows = jr.read_database(db.url, table="t", partition_on="n").filter(jr.col("n") >= 10)
    rows.write_database(db.url, "t", mode="overwrite", masters=1, slots=2)
    assert db.run("SELECT count(*), min(n) FROM t") == [(990, 10)] and db.leftovers() == []


@pytest.mark.ci_cases("sqlite")
def test_repeated_job_changes_nothing(db: Db) -> None:
    first = write(db, [{"n": 1}], "error", job_id="monday").report
    write(db, [{"n": 2}], job_id="tuesday")
    assert (first.outcome, first.rows_inserted, first.output) == ("committed", 1, f"{db.url}#t")
    assert write(db, [{"n": 1}], "error", job_id="monday").report == as_repeat(first)
    assert db.run("SELECT * FROM t") == [(1,), (2,)]


def test_trial_only_creates_a_table(db: Db) -> None:
    write(db, [{"n": 1}, {"n": 2}], limit=1)
    with pytest.raises(SpecError, match="a trial with limit= must not change it"):
        write(db, [{"n": 3}], limit=1)
    assert db.run("SELECT * FROM t") == [(1,)]


def test_bad_requests_are_refused_before_any_work(db: Db) -> None:
    db.run("CREATE TABLE t (n integer NOT NULL, m integer)", "CREATE VIEW v AS SELECT * FROM t")
    rows = jr.from_arrow(pa.table({"n": [1]}))
    format = jr.Database(db.url, mode="append")

    def run(**fields: Any) -> None:
        jr.Job(map=_each, output_format=format, **fields).run(items=[{"n": 1}], output="t", inline=True)

    for message, attempt in {
        "exists in .*; set mode": lambda: write(db, [{"n": 1}], "error"),
        "not 'upsert'": lambda: write(db, [{"n": 1}], "upsert"),
        "'x'.* no such column, only n, m": lambda: write_table(db, pa.table({"n": [1], "x": [1]})),
        "lack the field 'n'": lambda: write_table(db, pa.table({"m": [1]})),
        "'n': it is string": lambda: write_table(db, pa.table({"n": ["1"]})),
        "is a view": lambda: rows.write_database(db.url, "v", mode="append", inline=True),
        "are reserved": lambda: rows.write_database(db.url, "_jobrunner_jobs", inline=True),
        "needs write_database": lambda: rows.write_parquet(db.url, inline=True),
        "no place for kept records": lambda: run(on_error="keep"),
        "set on_error and input.bad_records": lambda: rows.map(dict, on_error="keep").write_database(
            db.url, "new", inline=True
        ),
        "incremental": lambda: jr.read_text(__file__, incremental=True).write_database(db.url, "t", inline=True),
        "cannot have named outputs": lambda: run(outputs={"other": "jsonl"}),
    }.items():
        with pytest.raises(SpecError, match=message):
            attempt()
    assert db.tables() == ["t"]


@only_postgresql
def test_advice_on_schemas_and_roles_leads_to_the_right_table(db: Db) -> None:
    db.run(
        "CREATE ROLE tenant LOGIN", "CREATE SCHEMA own AUTHORIZATION tenant", "ALTER ROLE tenant SET search_path = ''"
    )
    url = db.url.replace("postgres@", "tenant@")
    rows = jr.from_arrow(pa.table({"n": [1]}))
    with pytest.raises(SpecError, match=r"name one, as SCHEMA\.NAME"):
        rows.write_database(url, "t", inline=True)
    rows.write_database(url, "own.t", inline=True)
    db.run("ALTER TABLE own.t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
    with pytest.raises(SpecError, match="use a role that bypasses it"):
        rows.write_database(url, "own.t", mode="append", inline=True)
    rows.write_database(db.url, "own.t", mode="append", inline=True)
    assert db.run("SELECT n FROM own.t") == [(1,), (1,)]


@only_postgresql
def test_role_needs_rights_only_in_the_schema_of_its_table(db: Db) -> None:
    db.run("CREATE ROLE loader LOGIN", 'CREATE SCHEMA "Own.schema" AUTHORIZATION loader')
    url = db.url.replace("postgres@", "loader@")
    rows = jr.from_arrow(pa.table({"n": [1]}))
    with pytest.raises(SpecError, match="permission denied for schema public"):
        rows.write_database(url, "t", inline=True)
    rows.write_database(url, '"Own.schema".T #{1}%', inline=True)
    assert db.run('SELECT * FROM "Own.schema"."T #{1}%"') == [(1,)]
    assert db.tables() == ["T #{1}%", "_jobrunner_jobs"]


@only_postgresql
@pytest.mark.extended
def test_writing_imports_no_slow_library(db: Db, tmp_path: Path) -> None:
    cases = [case for case in POSTGRESQL_TYPES if case[1]]
    pq.write_table(
        pa.table({f"c{at}": pa.array(case[1][:1], case[0]) for at, case in enumerate(cases) if case[3] is SAME}),
        tmp_path / "rows.parquet",
    )
    program = f"""
import sys, jobrunner as jr
rows = jr.read_parquet("rows.parquet")
rows.write_database({db.url!r}, "t", inline=True)
rows.drop("c4", "c23").write_database("sqlite:///shop.db", "t", inline=True)  # uint64, and a list of instants.
assert not {{"pandas", "pyarrow.dataset"}} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


@only_sqlite
def test_command_line_writes_a_table(db: Db, tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text("import jobrunner as jr\njob = jr.Job(map=lambda line: [{'line': line}])\n")
    (tmp_path / "in.txt").write_text("a\nb\n")
    command = [sys.executable, "-m", "jobrunner", "run", "job.py", "in.txt", "--inline", "--output", "t"]
    subprocess.run([*command, "--output-format", f"database:url={db.url},mode=append"], cwd=tmp_path, check=True)
    assert db.lines() == ["a", "b"]


@pytest.mark.parametrize(
    ("db", "name"), [("postgresql", "xmin"), ("postgresql", "x" * 64), ("sqlite", "N")], indirect=["db"]
)
def test_field_is_written_once_it_is_renamed(db: Db, name: str) -> None:
    rows = jr.from_arrow(pa.table({"n": [1], name: [2]}))
    with pytest.raises(jr.JobrunnerError, match="rename the field"):
        rows.write_database(db.url, "t", inline=True)
    rows.rename({name: "m"}).write_database(db.url, "t", inline=True)
    assert db.run("SELECT n, m FROM t") == [(1, 2)]


@pytest.mark.parametrize(
    ("db", "value", "advice", "fix", "stored"),
    [
        (
            "postgresql",
            0.5 + 1e-12,
            "cast the field to float32",
            lambda rows: rows.select(x=jr.col("x").cast("float32")),
            0.5,
        ),
        ("sqlite", math.nan, "replace it with None", lambda rows: rows.map(lambda row: {"x": None}), None),
    ],
    indirect=["db"],
)
def test_advice_on_floats_leads_to_the_right_table(db: Db, value: float, advice: str, fix: Any, stored: Any) -> None:
    db.run("CREATE TABLE t (x real)")
    rows = jr.from_arrow(pa.table({"x": [value]}))
    with pytest.raises(jr.JobrunnerError, match=advice):
        rows.write_database(db.url, "t", mode="append", inline=True)
    fix(rows).write_database(db.url, "t", mode="append", inline=True)
    assert db.run("SELECT x FROM t") == [(stored,)]
