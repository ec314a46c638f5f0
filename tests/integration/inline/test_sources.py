"""The options of file sources, and types that do not depend on one day's files."""

import csv
import io
import json
import sqlite3
from contextlib import closing
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.connectors.database.writing import postgresql_values
from jobrunner.connectors.database.writing.parts import TargetColumn
from jobrunner.data.formats.textual import csv_sampling
from jobrunner.data.formats.values.text_types import parse_texts
from tests.support.formats.scans import scan_of, table_of

c = jr.col
READERS = {"csv": jr.read_csv, "json": jr.read_json, "parquet": jr.read_parquet}
each_format = pytest.mark.parametrize("kind", READERS)


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def put(name, *rows):
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path)
    elif path.suffix == ".json":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    else:
        with path.open("w") as file:
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])


def rows_of(dataset):
    return dataset.collect(inline=True)


@pytest.fixture(params=["delta", pytest.param("iceberg", marks=pytest.mark.extended)])
def load(request, tmp_path):
    """Return a function that writes a dataset to a table, and returns all rows of the table."""

    def write(dataset, mode="append", **options):
        if request.param == "delta":
            dataset.write_delta("table", mode=mode, inline=True, **options)
            table = jr.read_delta("table")
        else:
            dataset.write_iceberg("a.b", catalog=tmp_path / "catalog", mode=mode, inline=True, **options)
            table = jr.read_iceberg("a.b", catalog=tmp_path / "catalog")
        return sorted(rows_of(table), key=lambda row: row["id"])

    return write


@each_format
@pytest.mark.parametrize("more", [{}, {"id": "int32"}])
def test_common_options(kind, more, tmp_path):
    name = f"in/day=09/x=1/a.{kind}"
    put(name, {"other": 1, "id": 1, "at": "2026-01-02", "price": "1.10"})
    types = {"at": pa.date32(), "day": "int8", "price": "decimal(5, 2)", **more}
    source = READERS[kind]("in", columns=["day", "id", "at", "price"], types=types, include_file_paths="file")
    expected = {"day": 9, "id": 1, "at": date(2026, 1, 2), "price": Decimal("1.10"), "file": str(tmp_path / name)}
    (row,) = rows_of(source.filter(c("at") > date(2026, 1, 1)).filter(c("file") != ""))
    assert list(row.items()) == list(expected.items())
    assert (source.schema is None) == (kind == "json" and not more)


@each_format
@pytest.mark.parametrize("name", ["id", "day"])
def test_path_column_hides_no_other(kind, name):
    put(f"in/day=1/a.{kind}", {"id": 1})
    with pytest.raises(jr.JobrunnerError, match="include_file_paths"):
        rows_of(READERS[kind]("in", include_file_paths=name))


@pytest.mark.parametrize("other", [1, float("nan")])
def test_json_columns(other):
    put("a.json", {'"é': 0.1, "other": other}, {"b": [1]})
    source = jr.read_json("a.json", columns=['"é', "b"], types={'"é': "decimal(3, 1)"})
    assert rows_of(source) == [{'"é': Decimal("0.1"), "b": None}, {'"é': None, "b": [1]}]


def test_json_text_is_no_declared_number():
    put("a.json", {"n": "x"})
    with pytest.raises(jr.TaskError, match="not a valid int64"):
        rows_of(jr.read_json("a.json", types={"n": "int64"}))


@pytest.mark.parametrize(
    ("type", "text"), [("boolean", "t"), ("numeric(5,2)", "01.5"), ("uuid", ""), ("text", "1"), ("integer[]", None)]
)
def test_postgresql_column_takes_its_source_type(type, text):
    column = TargetColumn("a", type)
    values = parse_texts(pa.array([text], pa.string()), postgresql_values.source_type(column) or pa.null())
    assert postgresql_values.convert_column(values, column).null_count == (not text)


def test_parquet_types_unite_files():
    put("in/a.parquet", {"zip": "01067"})
    put("in/b.parquet", {"zip": 20095})
    assert rows_of(jr.read_parquet("in", types={"zip": "string"}).filter(c("zip") > "1")) == [{"zip": "20095"}]
    with pytest.raises(jr.SpecError, match="zap"):
        rows_of(jr.read_parquet("in/a.parquet", types={"zap": "string"}))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("last", ["x,y,1", "x", '"x\\"",y,1', '5",y,1'])
def test_csv_tells_empty_text_from_none(last, encoding):
    Path("a.csv").write_text(f'a,b,n\n,"",""\n"",,\n"a,"",\n""\n","NA",2\n{last}\n', encoding=encoding)
    options = {"ragged": "fill", "escape": "\\", "null_values": ["NA"]}
    table = table_of(scan_of("a.csv", jr.Csv(**options)))
    assert table[:3].to_pydict() == {"a": [None, "", 'a,",\n"\n'], "b": ["", None, None], "n": [None, None, 2]}
    assert table_of(scan_of("a.csv", jr.Csv(infer_types=False, **options)))["a"][:2].to_pylist() == ["", ""]


@pytest.mark.parametrize("names", ["a", "ab"])
def test_csv_round_trip(names):
    rows = [dict.fromkeys(names, value) for value in (None, "", "x", None)]
    put("a.parquet", *rows)
    for output, source in {"batches": jr.read_parquet("a.parquet"), "rows": jr.from_items(rows)}.items():
        source.write_csv(output, inline=True)
        assert rows_of(jr.read_csv(output)) == list(jr.open_output(output)) == rows


def test_blank_column_is_text_if_only_sampled(monkeypatch):
    Path("a.csv").write_text("a,b\n" + "1234567890,\n" * 60_000)
    assert jr.read_csv("a.csv").schema.types == [pa.int64(), pa.null()]
    monkeypatch.setattr(csv_sampling, "SAMPLE_BYTES", 1)
    assert jr.read_csv("a.csv").schema.types == [pa.int64(), pa.string()]


@pytest.mark.parametrize("format", ["parquet", "csv", "jsonl", "arrow", "avro"])
def test_blank_column_is_written(format):
    put("a.csv", {"id": 1, "b": None})
    jr.read_csv("a.csv").write("out", format, inline=True)
    assert list(jr.open_output("out")) == [{"id": 1, "b": None}]


@pytest.mark.parametrize("values", [["3.1"], ["1e5"], ["TRUE", "true"], ["-0", "0"]])
def test_directories_stay_apart(values):
    for value in values:
        put(f"in/v={value}/a.csv", {"id": 1})
    assert table_of(scan_of("in", "csv"))["v"].to_pylist() == values


@each_format
@pytest.mark.parametrize(("known", "name", "expected"), [("09", "10", "10"), (31, "01", 1)])
@pytest.mark.ci_cases("delta-09-*-csv", "delta-31-*-json", "delta-09-*-parquet")
def test_table_types_directories(load, kind, known, name, expected):
    load(jr.from_items([{"id": 1, "d": known}]))
    put(f"in/day={name}/a.{kind}", {"id": 2})
    assert load(READERS[kind]("in").distinct("id").rename({"day": "d"}))[1] == {"id": 2, "d": expected}


def test_column_that_is_copied_takes_the_type_of_both_targets(load):
    load(jr.from_items([{"id": 1, "x": "a", "y": "a"}]))
    put("a.csv", {"id": 2, "x": 5})
    assert load(jr.read_csv("a.csv").with_columns(y="x"))[1] == {"id": 2, "x": "5", "y": "5"}


def test_sum_of_a_blank_column_fits_every_type():
    put("a.csv", {"id": 1, "took": None})
    totals = jr.read_csv("a.csv").aggregate(total=jr.Sum("took"), mean=jr.Mean("took"))
    assert rows_of(totals.select(hours=(c("total") + c("mean")) / timedelta(hours=1))) == [{"hours": None}]


def test_float32_and_ordered_columns_compare_alike_without_a_schema():
    put("a.json", {"id": 1, "x": 4.7})
    level = pa.DictionaryArray.from_arrays([0], ["low"], ordered=True)
    table = jr.from_arrow(pa.table({"id": [1], "x": pa.array([4.7], pa.float32()), "level": level}))
    joined = table.join(jr.from_items([{"id": 1}]), on="id")
    cast = jr.read_json("a.json").with_columns(x=c("x").cast("float32"))
    for rows in (joined, cast, jr.read_json("a.json", types={"x": "float32"})):
        assert rows.sort("id").rename({"x": "y"}).filter(c("y") == 4.7).count(inline=True) == 1
        assert rows_of(rows.limit(1).groupby(c("x") >= 4.7).aggregate()) == [{"key": True}]
        for key, other in [("id", jr.Sum(c("id") * 2)), ("id", jr.First()), (len, jr.Count())]:
            best = rows.groupby(key).aggregate(best=jr.Max("x"), other=other)
            assert best.filter(c("best") == 4.7).count(inline=True) == 1
        assert rows.map(dict).filter(c("x") == 4.7).count(inline=True) == 0
    with pytest.raises(jr.SpecError, match="ordered categorical"):
        rows_of(joined.sort("level"))


def test_numbers_in_text_sequence_are_refused(load):
    merge = {"mode": "merge", "on": "id", "sequence_by": "n"}
    put("a.csv", {"id": 1, "n": None})
    assert load(jr.read_csv("a.csv"), **merge) == [{"id": 1, "n": None}]
    put("b.csv", {"id": 1, "n": 9})
    put("in/n=9/a.json", {"id": 1})
    put("c.csv", {"id": 1, "n": "2026-01-01T10:00:00+02:00"})
    named = jr.read_json("in")
    for source in (jr.read_csv("b.csv"), jr.read_csv("c.csv"), named, named.sort("n"), named.map(dict)):
        with pytest.raises(jr.SpecError, match="compared as text"):
            load(source, **merge)
    assert load(jr.read_csv("b.csv", types={"n": "string"}), **merge) == [{"id": 1, "n": "9"}]


@each_format
def test_new_files_may_lack_columns(load, kind, caplog):
    load(jr.from_items([{"id": 1, "coupon": "TEA", "name": "a"}]))
    put(f"in/a.{kind}", {"id": 2})
    put("names.csv", {"id": 2, "name": "b"})
    new = READERS[kind]("in", incremental=True, types={"debug": "string"}).drop("debug")
    with pytest.raises(jr.JobrunnerError, match="cuopon"):
        load(new.select("id", "cuopon"))
    joined = new.join(jr.read_csv("names.csv"), on="id").filter(c("coupon").fill_null("") == "").sort("coupon")
    assert load(joined.select("id", "coupon", "name"))[1] == {"id": 2, "coupon": None, "name": "b"}
    assert "lack the column 'coupon'" in caplog.text


def test_destination_adds_no_field_to_json_records(load):
    load(jr.from_items([{"id": 1, "coupon": "TEA"}]))
    put("in/a.json", {"id": 2})
    plain = jr.read_json("in", incremental=True).filter(lambda row: "coupon" not in row)
    assert load(plain.select("id", "coupon"))[1:] == [{"id": 2, "coupon": None}]


@pytest.mark.parametrize("options", [{}, {"mode": "merge", "on": "id"}])
def test_empty_fields_wait_for_a_value(load, options):
    empty = {"tags": [], "context": {}, "deep": {"a": [{}], "b": None}}
    for id in (1, 2):
        row = {"id": id, "s": {"k": 1, **empty}, "l": [{"k": 1, **empty}], **empty}
        rows = load(jr.from_items([row]), schema_mode="merge", **options)
        assert rows[-1] == {"id": id, "s": {"k": 1}, "l": [{"k": 1}]}
    assert load(jr.from_items([{"id": 3, "tags": [1]}]), schema_mode="merge", **options)[-1]["tags"] == [1]


def test_database_types_csv():
    put("in/day=01/a.csv", {"zip": 20095, "n": "007", "at": None})
    with closing(sqlite3.connect("a.db")) as database:
        database.execute("CREATE TABLE t (zip TEXT, n INTEGER, at DATE, day INTEGER)")
        jr.read_csv("in").write_database("sqlite:///a.db", "t", mode="append", inline=True)
        jr.read_csv("in").write_database("sqlite:///a.db", "new", inline=True)
        assert database.execute("SELECT * FROM t").fetchall() == [("20095", 7, None, 1)]


def test_parquet_enums_are_text():
    table = pa.table({"raw": [b"a"], "e": ["a"], "s": [{"n": 1, "l": ["b"]}]})
    table = table.append_column("m", pa.array([[("k", "v")]], pa.map_(pa.string(), pa.string())))
    file = io.BytesIO()
    pq.write_table(table, file, store_schema=False)
    # pyarrow writes no enums, so this changes the converted and the logical type of each string in the footer.
    Path("a.parquet").write_bytes(file.getvalue().replace(b"\x25\x00\x4c\x1c", b"\x25\x08\x4c\x4c"))
    assert pq.read_metadata("a.parquet").schema.column(1).converted_type == "ENUM"
    assert table_of(scan_of("a.parquet")).to_pylist() == table.to_pylist()


def test_fastparquet_durations():
    metadata = {"pandas": json.dumps({"columns": [{"name": "x", "pandas_type": "timedelta64"}]})}
    times = pa.array([timedelta(hours=2)]).view(pa.time64("us"))
    pq.write_table(pa.table({"x": times}, metadata=metadata), "a.parquet")
    assert table_of(scan_of("a.parquet")).to_pylist() == [{"x": timedelta(hours=2)}]


@pytest.mark.parametrize(
    ("writer", "rows_read"),
    [("@dsnp/parquetjs", 1), ("", 1), ("parquet-mr-trino", 0), ("ClickHouse version 26", 0), ("datafusion version", 0)],
)
def test_only_statistics_of_known_writers_are_used(writer, rows_read):
    file = io.BytesIO()
    pq.write_table(pa.table({"x": [1]}), file)
    own_name = pq.read_metadata(file).created_by.encode()
    Path("a.parquet").write_bytes(file.getvalue().replace(own_name, writer.encode().ljust(len(own_name))))
    for condition in (c("x") == 2, c("x").is_null()):
        assert len(table_of(scan_of("a.parquet"), filters=[condition])) == rows_read


@pytest.mark.parametrize("action", ["collect", "write_delta", "write_json"])
def test_error_about_nanoseconds_names_the_option(action):
    pq.write_table(pa.table({"at": pa.array([1], pa.timestamp("ns", "UTC"))}), "a.parquet")
    arguments = [] if action == "collect" else ["out"]
    with pytest.raises(jr.JobrunnerError, match='nanoseconds="drop"'):
        getattr(jr.read_parquet("a.parquet"), action)(*arguments, inline=True)
    getattr(jr.read_parquet("a.parquet", nanoseconds="drop"), action)(*arguments, inline=True)


def test_fastparquet_categories_are_not_pruned():
    metadata = {"pandas": json.dumps({"columns": [{"name": "x", "pandas_type": "categorical"}]})}
    file = io.BytesIO()
    pq.write_table(pa.table({"x": [1]}, metadata=metadata), file)
    Path("a.parquet").write_bytes(file.getvalue().replace(b"parquet-cpp", b"fastparquet"))
    assert len(table_of(scan_of("a.parquet"), filters=[c("x") == 2])) == 1


@pytest.mark.parametrize("url", ["in", "in/**/*.json"])
def test_skipped_names_are_reported(url, caplog):
    for name in ("a", "_b", ".c", "__pycache__/d"):
        put(f"in/{name}.json", {})
    assert jr.read_text(url).count(inline=True) == 1
    assert "in/_b.json; to read" in caplog.text
    assert "pycache" not in caplog.text


def offset_field(offset):
    """Encode an offset below 8,192 as a Thrift field whose id is two above the previous one."""
    high, low = divmod(2 * offset, 128)
    return bytes([0x26, low + 128, high] if high else [0x26, low])


@pytest.mark.parametrize("mappers", [2, 3])
def test_parquet_with_dictionary_offsets_of_zero(tmp_path, mappers):
    """Some Java writers record 0, and let the data offset point to the dictionary (PARQUET-1402)."""
    path = tmp_path / "a.parquet"
    pq.write_table(pa.table({"n": range(40)}), path, row_group_size=10)
    metadata = pq.read_metadata(path)
    data = path.read_bytes()
    start = len(data) - 8 - metadata.serialized_size
    footer = data[start:-8]
    for number in range(metadata.num_row_groups):
        chunk = metadata.row_group(number).column(0)
        dictionary = offset_field(chunk.dictionary_page_offset)
        footer = footer.replace(offset_field(chunk.data_page_offset) + dictionary, dictionary + offset_field(0))
    path.write_bytes(data[:start] + footer + len(footer).to_bytes(4, "little") + b"PAR1")
    assert pq.read_metadata(path).row_group(3).column(0).dictionary_page_offset == 0
    numbers = jr.read_parquet(path).map(lambda row: row["n"])
    assert sorted(numbers.collect(inline=True, mappers=mappers)) == list(range(40))


def test_python_caller_is_warned_of_undecodable_lines(caplog):
    Path("names.txt").write_bytes("Müller\n".encode("latin-1"))
    jr.read_text("names.txt").write_text("out", inline=True, settings={"input.errors": "surrogateescape"})
    assert "1 line of the input held undecodable bytes" in caplog.text
