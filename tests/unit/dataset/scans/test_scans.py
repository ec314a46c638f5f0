"""The schemas of sources, and what a stage reads of them."""

import gzip
import io
import json
import os
import zipfile
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.types import plain_type
from jobrunner.data.formats.scans import UnreadableSourceError
from jobrunner.dataset.scans.factory import open_scan
from jobrunner.support.errors import BadInput, SpecError
from tests.support.formats.arrow_columns import COLUMNS
from tests.support.formats.scans import job_rows, scan_of, table_of


def write(directory, name, **columns):
    path = directory / name
    path.parent.mkdir(parents=True, exist_ok=True)
    table = pa.table(columns)
    if name.endswith(".arrow"):
        with pa.ipc.new_file(path, table.schema) as writer:
            writer.write_table(table)
    else:
        pq.write_table(table, path)


@pytest.mark.parametrize("format", ["parquet", "arrow"])
def test_files_are_united_by_name(tmp_path, format):
    write(tmp_path, f"day=2026-01-02/a.{format}", id=pa.array([1], pa.int32()), tag=[{"a": 1}])
    write(tmp_path, f"day=2026-01-03/b.{format}", note=["x"], id=[1 << 40], tag=[{"b": "y"}])
    scan = scan_of(tmp_path, format)
    tag = pa.struct({"a": pa.int64(), "b": pa.string()})
    assert scan.schema == pa.schema({"id": pa.int64(), "tag": tag, "note": pa.string(), "day": pa.date32()})
    assert table_of(scan, ["day", "note", "id", "tag"]).to_pylist() == [
        {"day": date(2026, 1, 2), "note": None, "id": 1, "tag": {"a": 1, "b": None}},
        {"day": date(2026, 1, 3), "note": "x", "id": 1 << 40, "tag": {"a": None, "b": "y"}},
    ]
    for columns in ([], ["day"], ["note"]):
        narrowed = scan.narrow(columns, [])
        assert [(batch.schema.names, len(batch)) for batch in narrowed.read()] == [(columns, 1)] * 2
        assert narrowed.size.rows == 2


@pytest.mark.parametrize(
    ("one", "other", "common"),
    [
        (pa.array([255], pa.uint8()), pa.array([-1], pa.int8()), pa.int16()),
        (pa.array([1]), pa.array([0.5], pa.float32()), pa.float64()),
        (pa.array([Decimal("10.5")]), pa.array([Decimal("0.25")]), pa.decimal128(4, 2)),
        (pa.array([None]), pa.array([[1]]), pa.list_(pa.int64())),
        (pa.array([[None]]), pa.array([["a"]], pa.large_list(pa.string())), pa.large_list(pa.string())),
        (pa.array(["a"]).dictionary_encode(), pa.array(["b"]), pa.string()),
        (
            pa.array([1], pa.timestamp("s", "UTC")),
            pa.array([1], pa.timestamp("us", "+01:00")),
            pa.timestamp("us", "UTC"),
        ),
    ],
)
def test_types_widen_without_loss(tmp_path, one, other, common):
    write(tmp_path, "a.arrow", x=one)
    write(tmp_path, "b.arrow", x=other)
    column = table_of(scan_of(tmp_path, "arrow"))["x"]
    assert column.type == common
    assert column.to_pylist() == one.to_pylist() + other.to_pylist()


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ([1], ["1"]),
        ([0.5], [Decimal("0.5")]),
        ([datetime(2026, 1, 1)], [datetime(2026, 1, 1, tzinfo=UTC)]),
    ],
)
def test_conflicting_types_are_refused_by_name(tmp_path, one, other):
    write(tmp_path, "a.parquet", x=one, y=[1])
    write(tmp_path, "b.parquet", x=other, y=[2])
    with pytest.raises(SpecError, match=r"column 'x' is .* in .*a.parquet, but .* in .*b.parquet"):
        scan_of(tmp_path)
    assert table_of(scan_of(tmp_path, jr.Parquet(columns=["y"]))).to_pydict() == {"y": [1, 2]}


def test_integer_that_no_float_holds_fails(tmp_path):
    write(tmp_path, "a.parquet", x=[(1 << 53) + 1])
    write(tmp_path, "b.parquet", x=[0.5])
    with pytest.raises(BadInput, match=r"a.parquet: field 'x': a value does not fit the type double"):
        table_of(scan_of(tmp_path))


@pytest.mark.parametrize(
    "column",
    [
        pa.array(["a", None, "b" * 20, "c"], pa.string_view()),
        pa.array([["a"], None, [], ["b", None]], pa.list_view(pa.string())),
        pa.array([{"a": "x"}, None, {"a": None}, {"a": "y"}], pa.struct({"a": pa.string_view()})),
        pa.array([["a"], None, ["b"], ["c"]], pa.list_(pa.string_view(), 1)),
        pa.array([[("a", "b")], None, [], [("c", None)]], pa.map_(pa.string(), pa.string_view())),
        pa.RunEndEncodedArray.from_arrays([2, 3, 4], ["a", None, "b"]),
        pa.DictionaryArray.from_arrays(pa.array([0, None, 1, 0], pa.int8()), ["a", "b"]),
    ],
    ids=lambda column: str(column.type),
)
def test_plain_types_can_be_taken_and_joined(column):
    plain = conform(column[1:], plain_type(column.type))
    plain.validate(full=True)
    assert pa.concat_arrays([plain, plain]).take([0, 1, 5]).to_pylist() == column[1:].to_pylist()


def test_schema_has_no_metadata(tmp_path):
    field = pa.field("x", pa.int64(), nullable=False, metadata={"PARQUET:field_id": "7"})
    pq.write_table(pa.table([[1]], schema=pa.schema([field], metadata={"pandas": "{}"})), tmp_path / "a.parquet")
    scan = scan_of(tmp_path)
    (batch,) = scan.narrow(["x"], []).read()
    assert batch.schema.equals(pa.schema({"x": pa.int64()}), check_metadata=True)


def test_partition_types_are_declared_or_inferred(tmp_path):
    write(tmp_path, "in/n=1/zip=007/a.parquet", x=[1])
    write(tmp_path, "in/n=__HIVE_DEFAULT_PARTITION__/zip=8/a.parquet", x=[2])
    assert table_of(scan_of(tmp_path / "in")).to_pydict() == {"x": [1, 2], "n": [1, None], "zip": ["007", "8"]}
    job = jr.Job(map=lambda row: [row], output_format=jr.Parquet(partition_by=["code"]))
    job.run(items=[{"code": "12", "x": 1}], output=tmp_path / "out", inline=True)
    assert table_of(scan_of(tmp_path / "out")).to_pydict() == {"x": [1], "code": ["12"]}


def test_column_of_file_overrides_directory(tmp_path):
    write(tmp_path, "n=1/a.parquet", x=[1], n=pa.array([5], pa.int32()))
    write(tmp_path, "n=2/a.parquet", x=[2])
    assert table_of(scan_of(tmp_path)).to_pydict() == {"x": [1, 2], "n": [5, 2]}


class Doubled(jr.Parquet, frozen=True):
    def read(self, stream, byte_range):
        return [{"y": 1}]


def test_unreadable_source_differs_from_one_without_a_schema(tmp_path):
    write(tmp_path, "good/a.parquet", x=[1])
    write(tmp_path, "cut/a.parquet", x=[1])
    os.truncate(tmp_path / "cut/a.parquet", 40)
    write(tmp_path, "unfinished/a.parquet", x=[1])
    (tmp_path / "unfinished/_temporary").mkdir()
    for name in ("missing", "cut", "unfinished"):
        with pytest.raises(UnreadableSourceError, match=name):
            scan_of(tmp_path / name)
    for format in (jr.Parquet(columns=["y"]), "arrow"):
        with pytest.raises(UnreadableSourceError):
            scan_of(tmp_path / "good", format)
    for format in (Doubled(), "text", "jsonl"):
        assert scan_of(tmp_path / "good", format) is None, format


def test_job_reads_listed_files_and_warns_once(tmp_path, caplog):
    write(tmp_path, "in/a.parquet", x=[1])
    write(tmp_path, "in/_hidden.parquet", x=[0])
    narrowed = scan_of(tmp_path / "in").narrow(["x"], [])
    write(tmp_path, "in/b.parquet", x=["2"])
    assert job_rows(narrowed, tmp_path / "out") == [{"x": 1}]
    assert caplog.text.count("skips names that start with _") == 1


def test_no_warning_for_a_name_that_another_pattern_reads(tmp_path, caplog, monkeypatch):
    write(tmp_path, "in/a.parquet", x=[1])
    write(tmp_path, "in/_b.parquet", x=[0])
    monkeypatch.chdir(tmp_path)
    assert jr.read_parquet(["in/*.parquet", "in/_*.parquet"]).count(inline=True) == 2
    assert "skips names" not in caplog.text


@pytest.mark.parametrize(
    ("urls", "rows"),
    [
        (["in", "in/**/_*"], 3),
        (["in/**/*.parquet", "in/**/_*.parquet", "in/_more"], 3),
        (["in/**/*.parquet", "in/**/_*.parquet"], 2),
        (["in", "in/_more"], 2),
    ],
)
def test_hidden_directory_warns_until_all_of_it_is_read(urls, rows, tmp_path, caplog, monkeypatch):
    for name in ("a", "_more/b", "_more/_c"):
        write(tmp_path, f"in/{name}.parquet", x=[1])
    monkeypatch.chdir(tmp_path)
    assert jr.read_parquet(urls).count(inline=True) == rows
    assert ("skips names" in caplog.text) == (rows < 3)


def test_csv_has_inferred_columns(tmp_path):
    (tmp_path / "n=3").mkdir()
    (tmp_path / "n=3/a.csv").write_text("x,y\n1,a\n")
    scan = scan_of(tmp_path / "n=3", "csv")
    assert job_rows(scan.narrow(["n", "x"], []), tmp_path / "out") == [{"n": 3, "x": 1}]
    assert len(table_of(scan, [])) == 1


def test_piped_csv_has_inferred_columns_and_is_read_once(tmp_path, monkeypatch):
    for number in range(2):
        data = gzip.compress(f"x\n{number}\n".encode())
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
        assert table_of(scan_of("-", "csv")).to_pylist() == [{"x": number}]
        narrowed = scan_of("-", "csv").narrow(["x"], [])
        assert narrowed.size.rows is not None
        assert job_rows(narrowed, tmp_path / str(number)) == [{"x": number}]


def test_csv_and_json_files_lack_columns_in_any_number_of_tasks(tmp_path):
    (tmp_path / "in").mkdir()
    (tmp_path / "in/a.csv").write_text("x,y\n" + "1,NA\n" * 9)
    with zipfile.ZipFile(tmp_path / "in/b.csv.zip", "w") as archive:
        archive.writestr("b.csv", "x\n" + "1.5\n" * 9)
    rows = [{"x": 1.0, "y": None}] * 9 + [{"x": 1.5, "y": None}] * 9
    (tmp_path / "a.json").write_text(json.dumps(rows, indent=1))
    csv_scan = scan_of(tmp_path / "in", jr.Csv(null_values=["NA"]))
    json_scan = scan_of(tmp_path / "a.json", jr.JsonLines(schema=csv_scan.schema))
    for number, scan in enumerate((csv_scan, json_scan)):
        assert job_rows(scan.narrow(["x", "y"], []), tmp_path / str(number), mappers=5) == rows


def test_avro_has_declared_types(tmp_path):
    fastavro = pytest.importorskip("fastavro")
    point = {"type": "record", "name": "ns.Point", "fields": [{"name": "x", "type": "float"}]}
    types = {
        "id": "int",
        "price": {"type": "bytes", "logicalType": "decimal", "precision": 5, "scale": 2},
        "time": {"type": "long", "logicalType": "timestamp-millis"},
        "tags": {"type": "map", "values": "long"},
        "start": point,
        "end": ["null", "ns.Point"],
        "either": ["string", "long"],
    }
    row = {
        "id": 1,
        "price": Decimal("1.50"),
        "time": datetime(2026, 1, 1, tzinfo=UTC),
        "start": {"x": 0.5},
        "end": None,
    }
    declared = {"type": "record", "name": "Row", "fields": [{"name": n, "type": kind} for n, kind in types.items()]}
    with open(tmp_path / "a.avro", "wb") as file:
        fastavro.writer(file, declared, [row | {"tags": {"a": 1}, "either": 1}])

    assert scan_of(tmp_path, "avro") is None
    scan = scan_of(tmp_path, jr.Avro(columns=list(types)[:-1]))
    assert scan.schema.types[:3] == [pa.int32(), pa.decimal128(5, 2), pa.timestamp("ms", "UTC")]
    assert table_of(scan).to_pylist() == [row | {"tags": [("a", 1)]}]
    assert len(table_of(scan, [])) == 1


def test_orc_has_types_of_its_reader(tmp_path):
    pytest.importorskip("pyorc")
    orc = pytest.importorskip("pyarrow.orc")
    time = datetime(2026, 1, 1)
    table = pa.table(
        {
            "n": [1, 2],
            "times": [[time], None],
            "by_name": pa.array([[("a", time)], []], pa.map_(pa.string(), pa.timestamp("us"))),
        }
    )
    orc.write_table(table, tmp_path / "a.orc")
    scan = scan_of(tmp_path, "orc")
    assert scan.schema == table.schema
    assert table_of(scan) == table
    assert len(table_of(scan, [])) == 2


def test_stream_serves_several_runs(tmp_path):
    table = pa.table({"x": range(10), "text": pa.array(list("abcdefghij"), pa.string_view())})
    scan = open_scan(jr.from_arrow(table.to_reader(3))._node.source, None)
    assert scan.schema == pa.schema({"x": pa.int64(), "text": pa.string()})
    for mappers in (1, 4):
        narrowed = scan.narrow(["text", "x"], [])
        assert job_rows(narrowed, tmp_path / str(mappers), mappers=mappers) == table.to_pylist()
    assert len(table_of(scan, [])) == scan.narrow([], []).size.rows == 10
    with pytest.raises(SpecError, match="the job reads its own table"):
        jr.from_arrow(table).to_job("jsonl").run(input=tmp_path, output=tmp_path / "refused", inline=True)
    with pytest.raises(SpecError, match=r"from_arrow needs .* not list"):
        jr.from_arrow([{"x": 1}])


def test_pandas_index_is_kept_only_with_name():
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"x": [1, 2, 3, 4], "y": list("abcd")}).iloc[[0, 1, 3]]
    for data, names in (
        (frame, ["x", "y"]),
        (frame.set_index("y"), ["x", "y"]),
        (frame.set_index("y", append=True), ["x", "y"]),
    ):
        assert open_scan(jr.from_arrow(data)._node.source, None).schema.names == names


def test_later_change_of_frame_is_not_seen():
    frame = pytest.importorskip("pandas").DataFrame({"x": [1]})
    source = jr.from_arrow(frame)._node.source
    frame.loc[0, "x"] = 2
    assert table_of(open_scan(source, None)).to_pydict() == {"x": [1]}


def test_every_type_is_read_and_can_be_filtered(tmp_path):
    table = pa.table(COLUMNS)
    with pa.ipc.new_file(tmp_path / "a.arrow", table.schema) as writer:
        writer.write_table(table)
    for scan in (scan_of(tmp_path, "arrow"), open_scan(jr.from_arrow(table)._node.source, None)):
        read = table_of(scan)
        read.validate(full=True)
        assert read.schema.names == table.schema.names
        assert len(pa.concat_tables([read, read]).combine_chunks().take([0, len(read)])) == 2


def test_output_without_parts_has_its_columns(tmp_path):
    schema = pa.schema({"x": pa.int32(), "day": pa.date32()})
    job = jr.Job(map=lambda row: [], output_format=jr.Parquet(schema=schema, partition_by=["day"]))
    job.run(items=[1], output=tmp_path / "out", inline=True)
    scan = scan_of(tmp_path / "out")
    assert scan.schema == schema
    assert job_rows(scan.narrow(["x"], [jr.col("x") > 1]), tmp_path / "copy") == []


def test_wide_rows_come_in_small_batches(tmp_path, monkeypatch):
    monkeypatch.setattr("jobrunner.data.formats.tabular.parquet_groups._BATCH_BYTES_MAX", 50_000)
    monkeypatch.setattr("jobrunner.data.formats.tabular.parquet_groups._LOADED_BYTES_MAX", 1_000)
    texts = [f"{number:01000}" for number in range(200)]
    write(tmp_path, "a.parquet", text=texts, same=texts[:1] * 200)
    table = table_of(scan_of(tmp_path))
    assert table["text"].to_pylist() == texts
    assert max(batch.nbytes for batch in table.to_batches()) <= 50_000


def test_repeated_long_values_come_in_small_batches(tmp_path, monkeypatch):
    monkeypatch.setattr("jobrunner.data.formats.tabular.parquet_groups._BATCH_BYTES_MAX", 200_000)
    write(tmp_path, "a.parquet", text=["a" * 20_000] * 100)
    table = table_of(scan_of(tmp_path))
    assert len(table) == 100
    assert max(batch.nbytes for batch in table.to_batches()) <= 220_000


def test_read_csv_infers_types_also_from_files_that_appear_later(tmp_path):
    path = tmp_path / "a.csv"
    early = jr.read_csv(path, null_values=["NA"]).to_job("jsonl")
    elsewhere = jr.read_csv(tmp_path / "never", null_values=["NA"]).to_job("jsonl")
    path.write_text("n,zip\n10,007\nNA,8\n")
    rows = jr.read_csv(path, null_values=["NA"]).collect(inline=True)
    assert rows == [{"n": 10, "zip": "007"}, {"n": None, "zip": "8"}]
    early.run(output=tmp_path / "out", inline=True)
    elsewhere.run(input=path, output=tmp_path / "other", inline=True)
    assert list(jr.open_output(tmp_path / "out")) == list(jr.open_output(tmp_path / "other")) == rows
