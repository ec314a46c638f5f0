"""The names of databases and tables, and reading SQLite. tests/integration/stores has the tests on PostgreSQL."""

import sqlite3
from contextlib import closing
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.connectors.database import source
from jobrunner.connectors.database.address import TableName, parse_address, parse_table
from jobrunner.data.formats.registry import describe_format, input_format, load_format
from jobrunner.support.errors import BadInput
from tests.support.formats.databases import check_filters, read_here, rows_by_range

ID = "12345678-1234-5678-1234-567812345678"


@pytest.fixture
def create(tmp_path):
    """Return a function that runs SQL in a new database, and returns its URL."""
    path = tmp_path / "a #1?%41.db"

    def run(script):
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript(script)
        return f"sqlite:///{path}"

    return run


def table_with(create, declared, values):
    rows = ", ".join(f"({value})" for value in values)
    return create(f"CREATE TABLE t (c {declared}); INSERT INTO t VALUES {rows}")


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://ann:hunter2@db/shop",
        "postgres://:hunter2@db",
        "postgresql://ann:hunter2/x@db/shop",
        "postgresql://ann@azure:hunter2@db/shop",
        "postgresql+psycopg2://ann:hunter2@db/shop",
        "postgresql://db/shop?password=hunter2",
        "postgresql://db/shop?user=ann&pass%77ord=hunter2",
        "postgresql:///shop?sslpassword=hunter2",
    ],
)
def test_password_is_refused_and_not_shown(url):
    with pytest.raises(jr.SpecError, match=r"contains a password.*PGPASSWORD") as caught:
        jr.read_database(url, "t")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "text",
    [
        "database:url=host=db password=hunter2",
        "database:url=mysql://ann:hunter2@db/shop",
        "database:postgresql://ann:hunter2@db/shop",
        "postgresql://ann:hunter2@db/shop",
    ],
)
def test_other_errors_show_no_password(text):
    with pytest.raises(jr.SpecError) as caught:
        input_format(text)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "rest", ["ann@db:5432/shop", "[::1]:5432/shop?user=a@b", "a:1,b:2/shop", "/shop?host=/run&passfile=/p&sslkey=/k"]
)
def test_url_without_password_is_kept(rest):
    assert parse_address(f"postgres://{rest}").url == f"postgresql://{rest}"


@pytest.mark.parametrize("url", ["sqlite://", "sqlite://a.db", "sqlite:///:memory:", "sqlite:///a.db?mode=rw", "a.db"])
def test_sqlite_url_must_name_a_file(url):
    with pytest.raises(jr.SpecError, match="sqlite:////absolute/path"):
        jr.Database(url)


def test_format_reaches_workers_with_an_absolute_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    format = input_format("database:url=sqlite:///a.db,query=select a, b from t where c=1,columns=a,b")
    monkeypatch.chdir("/")
    expected = jr.Database(f"sqlite:///{tmp_path}/a.db", query="select a, b from t where c=1", columns=["a", "b"])
    assert load_format(describe_format(format)) == expected


@pytest.mark.parametrize(
    ("text", "schema", "name"),
    [
        ("Orders", "", "Orders"),
        ("shop.order lines", "shop", "order lines"),
        ('"a.b"."c""d"', "a.b", 'c"d'),
        ('x"; DROP TABLE t; --', "", 'x"; DROP TABLE t; --'),
    ],
)
def test_table_names_are_exact(text, schema, name):
    table = parse_table(text, "postgresql")
    assert table == TableName(schema, name) == parse_table(str(table), "postgresql")


@pytest.mark.parametrize("text", ["", "a.b.c", ".a", "a.", "é" * 32, 7])
def test_bad_table_name_is_refused(text):
    with pytest.raises(jr.SpecError, match=r"^the table (must be|name .* is too long)"):
        jr.Database("postgresql://db/shop", table=text)


@pytest.mark.parametrize(
    ("declared", "stored", "kind", "expected"),
    [
        ("bigint", ["-9223372036854775808"], pa.int64(), [-(1 << 63)]),
        ("integer", ["1", "1.5"], pa.float64(), [1.0, 1.5]),
        ("real", ["1", "9e999"], pa.float64(), [1.0, float("inf")]),
        ("varchar(3)", ["''", "'a' || char(0) || 'é'", "7"], pa.string(), ["", "a\0é", "7"]),
        ("blob", ["x''", "x'00ff'"], pa.binary(), [b"", b"\0\xff"]),
        ("", ["1"], pa.int64(), [1]),
        ("numeric", ["2"], pa.float64(), [2.0]),
        ("numeric", ["9007199254740993"], pa.int64(), [(1 << 53) + 1]),
        ("boolean", ["0", "1"], pa.bool_(), [False, True]),
        ("boolean", ["2"], pa.int64(), [2]),
        ("decimal(9, 2)", ["1", "0.1"], pa.decimal128(9, 2), [Decimal(1), Decimal("0.1")]),
        ("decimal(9, 2)", ["0.125"], pa.float64(), [0.125]),
        ("decimal text(30, 1)", [f"'{'9' * 29}.9'"], pa.decimal128(30, 1), [Decimal(f"{'9' * 29}.9")]),
        ("date", ["'2026-02-28'"], pa.date32(), [date(2026, 2, 28)]),
        ("date", ["'2026-02-30'"], pa.string(), ["2026-02-30"]),
        ("time", ["'01:02:03.000004'"], pa.time64("us"), [time(1, 2, 3, 4)]),
        ("datetime", ["'2026-01-02 03:04:05'"], pa.timestamp("us"), [datetime(2026, 1, 2, 3, 4, 5)]),
        ("datetime", ["'2026-01-02T03:00+01:00'"], pa.timestamp("us", "UTC"), [datetime(2026, 1, 2, 2, tzinfo=UTC)]),
        ("datetime", ["'2026-01-02'", "'2026-01-02 03:00Z'"], pa.string(), ["2026-01-02", "2026-01-02 03:00Z"]),
        ("datetime", ["''"], pa.string(), [""]),
        ("datetime", ["1700000000"], pa.int64(), [1_700_000_000]),
        ("interval", ["-5"], pa.duration("us"), [timedelta(microseconds=-5)]),
        ("uuid", [f"'{ID}'"], pa.uuid(), [UUID(ID)]),
        ("json", ["'{\"a\": 1}'", "'7'"], pa.json_(), ['{"a": 1}', "7"]),
    ],
)  # fmt: skip
def test_first_type_that_fits_the_sample_wins(create, declared, stored, kind, expected):
    url = table_with(create, declared, ["NULL", *stored])
    for options in ({"table": "t"}, {"query": "SELECT c FROM t;"}):
        table = read_here(url, **options)
        assert table.schema.types == [kind]
        assert table["c"].to_pylist() == [None, *expected]


@pytest.mark.parametrize("stored", [["1", "'one'"], ["0.5", "9007199254740993"], ["'a'", "x'61'"]])
def test_column_without_a_common_type_is_refused_only_if_it_is_read(create, stored):
    url = table_with(create, "", stored)
    with pytest.raises(jr.SpecError, match=r"column 'c' of table t holds .*CAST\(column AS TEXT\)"):
        jr.read_database(url, "t").collect(inline=True)
    assert jr.read_database(url, "t").count(inline=True) == 2


def test_value_after_the_sample_is_checked(create):
    numbers = f"WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {source.SAMPLE_ROWS}) SELECT i FROM n"
    url = create(f"CREATE TABLE t (c INT, late); INSERT INTO t (c) {numbers}; INSERT INTO t VALUES (1.5, 7)")
    with pytest.raises(BadInput, match=r"column 'c' of table t holds 1\.5, which does not fit int64"):
        read_here(url, table="t", columns=["c"])
    assert read_here(url, table="t", columns=["late"])["late"].drop_null().to_pylist() == [7]


@pytest.mark.parametrize(
    ("declared", "values", "later"),
    [
        ("integer", ["-9223372036854775808", "0", "9223372036854775807"], ["'text'", "x'00'", "0.5"]),
        ("real", ["-9e999", "0.1", "0.2", "0.3", "9e999"], ["-7", "7"]),
        ("decimal text(9, 1)", ["'2.0'", "'9.5'", "'10.0'", "'100.0'"], ["'-1'", "'many'"]),
        ("date", ["'0001-01-01'", "'2026-01-01'", "'9999-12-31'"], ["7", "'soon'"]),
        ("datetime", ["'2026-01-01 00:00'", "'2026-01-02T00:00:00.5'", "'2026-01-03 00:00'"], ["'1999-01-01'"]),
        ("time", ["'00:00:00'", "'12:00'", "'23:59:59.999999'"], ["'24:00:00'"]),
    ],
)
def test_each_row_is_in_exactly_one_range(create, declared, values, later):
    def insert(some):
        return create("".join(f"INSERT INTO t (c) VALUES ({value});" for value in some))

    create(f"CREATE TABLE t (id INTEGER PRIMARY KEY, c {declared})")
    url = insert(["NULL", *values])
    ranges = rows_by_range(url, tasks=12, change=lambda: insert(later))
    assert sum(map(bool, ranges)) > 1
    assert sorted(id for ids in ranges for id in ids) == list(range(1, 2 + len(values) + len(later)))


def test_filters_in_sql_lose_no_row(create):
    url = create("""
        CREATE TABLE t (id INTEGER PRIMARY KEY, i INT, f REAL, s TEXT COLLATE NOCASE, d DATE, b BOOLEAN, m DATETIME);
        INSERT INTO t (i, f, s, d, b, m) VALUES (NULL, NULL, NULL, NULL, NULL, NULL),
            (9007199254740993, 9007199254740992, 'a', '2026-01-01', 1, '2026-01-01T00:00'),
            (-1, 0.1, 'A', '0999-01-01', 0, '2026-01-01 12:00'), (0, -9e999, 'it''s', '2026-01-02', 1, NULL),
            (1, 1, '_', NULL, 0, NULL);
    """)
    numbers = [0, 1, 0.1, Decimal("0.1"), (1 << 53) + 1, 1 << 70]
    moments = [date(2026, 1, 1), datetime(2026, 1, 1, 6)]
    constants = {"i": numbers, "f": numbers, "s": ["a", "_", "it's", "\0"], "d": moments, "b": [True], "m": moments}
    assert check_filters(url, constants) == {"i", "f", "s", "d", "b"}


def test_batches_of_large_values_are_bounded(create):
    url = table_with(create, "blob", ["x''"] * 100 + [f"zeroblob({source.BATCH_BYTES // 2})"] * 5)
    assert list(map(len, read_here(url, table="t").to_batches())) == [102, 2, 1]


def test_odd_names_are_quoted(create):
    url = create("""CREATE TABLE "a.b""c" ("select" INT, "x""y %s ?" TEXT); INSERT INTO "a.b""c" VALUES (1, 'z')""")
    rows = jr.read_database(url, 'main."a.b""c"', partition_on="select").filter(jr.col('x"y %s ?') == "z")
    assert rows.collect(inline=True) == [{"select": 1, 'x"y %s ?': "z"}]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"table": "u"}, "cannot read table u in sqlite:.*no such table"),
        ({"table": "t", "partition_on": "cc"}, "table t has no column 'cc'"),
        ({"table": "t", "partition_on": "c"}, "partition_on= .* 'c' has the type TEXT"),
        ({"query": "SELECT c, c FROM t"}, "several columns named 'c'"),
        ({"query": "DELETE FROM t RETURNING c"}, "cannot read the query.*one SELECT"),
        ({"query": "SELECT 1); DELETE FROM t; SELECT * FROM (SELECT 1"}, "cannot read the query"),
        ({"query": "SELECT 1", "table": "t"}, "table= or query=, not both"),
        ({}, "needs either table= or query="),
    ],
)
def test_bad_source_is_refused_before_any_work(create, options, message):
    url = table_with(create, "text", ["'kept'"])
    with pytest.raises(jr.SpecError, match=message):
        jr.read_database(url, **options).collect(inline=True)
    assert len(read_here(url, table="t")) == 1


def test_missing_file_is_not_created(tmp_path):
    with pytest.raises(jr.SpecError, match=r"none\.db does not exist"):
        jr.read_database(f"sqlite:///{tmp_path}/none.db", "t").collect(inline=True)
    assert not list(tmp_path.iterdir())


def _copy(row):
    yield row


def test_job_names_its_table_in_the_format_or_as_input(create, tmp_path):
    url = table_with(create, "int", ["1"])
    ways = [({}, "t"), ({"table": "t"}, ()), ({"table": "t"}, url), ({"query": "SELECT * FROM t -- all"}, ())]
    for number, (options, input) in enumerate(ways):
        job = jr.Job(map=_copy, input_format=jr.Database(url, **options), output_format="jsonl")
        job.run(input=input, output=tmp_path / str(number), inline=True)
        assert list(jr.open_output(tmp_path / str(number))) == [{"c": 1}]
        if options:
            with pytest.raises(jr.SpecError, match="other"):
                job.run(input="other", output=tmp_path / "refused", inline=True)


def test_job_id_is_refused_for_another_query(create, tmp_path):
    url = table_with(create, "int", ["1", "2"])

    def load(day):
        rows = jr.read_database(url, query=f"SELECT c FROM t WHERE c = {day}")
        rows.write_json(tmp_path / "out", job_id="nightly", inline=True)

    load(1)
    load(1)
    with pytest.raises(jr.SpecError, match="other input"):
        load(2)


def test_old_sqlite_reads_but_is_refused_for_writing(create, tmp_path, monkeypatch):
    url = table_with(create, "int", [1])
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.34.1")
    rows = jr.read_database(url, "t")
    assert rows.collect(inline=True) == [{"c": 1}]
    for target in (url, f"sqlite:///{tmp_path}/new.db"):
        with pytest.raises(jr.SpecError, match=r"3\.35 or later.*3\.34\.1"):
            rows.write_database(target, "copy", inline=True)
    assert not (tmp_path / "new.db").exists()
