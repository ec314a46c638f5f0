"""A damaged file is refused by name, even if its library would return fewer rows without an error."""

import io
import os
import re
import struct
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.support.errors import BadInput
from tests.support.formats.format_io import hide_last_page, read_file
from tests.support.formats.tables import Lake

fastavro = pytest.importorskip("fastavro")
pyorc = pytest.importorskip("pyorc")

SALES = pa.table({"id": range(300), "cents": range(300)})


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def replaced(data: bytes, old: bytes, new: bytes) -> bytes:
    """Replace the last occurrence."""
    before, found, after = data.rpartition(old)
    assert found
    return before + new + after


@pytest.mark.parametrize("mappers", [1, 7])
def test_short_parquet_column_is_refused(mappers: int) -> None:
    pq.write_table(SALES, "sales.parquet", row_group_size=100, use_dictionary=False)
    hide_last_page(Path("sales.parquet"))
    with pytest.raises(jr.TaskError, match=r"sales.parquet.*records 100"):
        jr.read_parquet("sales.parquet").map(dict).write_parquet("copy", inline=True, mappers=mappers)


@pytest.mark.parametrize("kind", ["delta", "iceberg"])
def test_short_column_in_a_table_is_refused(tmp_path: Path, kind: str) -> None:
    lake = Lake(kind, tmp_path)
    jr.from_arrow(SALES).write(lake.name, lake.format(), inline=True, mappers=1)
    (path,) = tmp_path.rglob("*.parquet")
    hide_last_page(path)
    with pytest.raises(jr.TaskError, match=f"{path.name}.*records 300"):
        jr.read(lake.name, lake.format()).write_parquet("copy", inline=True)


def test_iceberg_manifest_without_its_entries_is_refused(tmp_path: Path) -> None:
    lake = Lake("iceberg", tmp_path)
    jr.from_arrow(SALES).write(lake.name, lake.format(), inline=True)
    (path,) = tmp_path.rglob("*-m0.avro")
    data = path.read_bytes()
    sync_marker = data[-16:]
    path.write_bytes(data[: data.index(sync_marker)] + sync_marker)
    with pytest.raises(jr.SpecError, match=f"{path.name} is damaged"):
        jr.read(lake.name, lake.format()).collect(inline=True)


def parquet_bytes() -> bytes:
    pq.write_table(SALES[:8], "intact", store_schema=False, write_statistics=False, use_dictionary=False)
    return Path("intact").read_bytes()


def orc_bytes() -> bytes:
    file = io.BytesIO()
    with pyorc.Writer(file, "struct<id:int>", compression=pyorc.CompressionKind.NONE) as writer:
        writer.writerows([(number,) for number in range(77)])
    return file.getvalue()


def avro_bytes() -> bytes:
    file = io.BytesIO()
    schema = {"type": "record", "name": "sale", "fields": [{"name": "id", "type": "long"}]}
    fastavro.writer(file, schema, [{"id": 1}], sync_marker=b"m" * 16)
    return file.getvalue()


def sequence_bytes() -> bytes:
    job = jr.Job(map=lambda _: [("a", 1)], output_format="sequence")
    Path("line").write_text("x\n")
    job.run(input="line", output="pairs", inline=True)
    (part,) = Path("pairs").glob("part-*")
    data = part.read_bytes()
    return data.replace(data[data.index(b"\xff" * 4) + 4 :][:16], b"m" * 16)


def arrow_bytes() -> bytes:
    file = io.BytesIO()
    with pa.ipc.new_file(file, SALES.schema) as writer:
        writer.write_table(SALES, max_chunksize=10)
    return file.getvalue()


@pytest.mark.parametrize(
    ("format", "intact", "old", "new", "reason"),
    [
        pytest.param(
            "parquet", parquet_bytes, b"\x16\x10\x26\x08", b"\x16\x0e\x26\x08", "row groups have 7", id="group"
        ),
        pytest.param("parquet", parquet_bytes, b"\x26\x08\x49", b"\x26\x09\x49", "outside the file", id="offset"),
        pytest.param("orc", orc_bytes, b"\x28\x4d", b"\x28\x4c", "stripes have 76", id="stripe"),
        pytest.param("orc", orc_bytes, b"\x1a\x03UTC", b"\x1a\x7fUTC", "corrupt", id="stripe-footer"),
        pytest.param("avro", avro_bytes, b"m\x02\x02", b"m\x00\x02", "0 records", id="avro"),
        pytest.param("sequence", sequence_bytes, b"m" * 16 + b"\x01", b"m" * 16 + b"\x00", "add up", id="sequence"),
        pytest.param("arrow", arrow_bytes, struct.pack("<I", 30), struct.pack("<I", 14), "omits", id="arrow"),
    ],
)
def test_wrong_metadata_is_refused(
    format: str, intact: Callable[[], bytes], old: bytes, new: bytes, reason: str
) -> None:
    path = Path("damaged")
    path.write_bytes(replaced(intact(), old, new))
    with pytest.raises(BadInput, match=f"damaged.*{reason}"):
        read_file(format, path)


@pytest.mark.parametrize(("format", "intact"), [("parquet", parquet_bytes), ("orc", orc_bytes), ("arrow", arrow_bytes)])
def test_one_error_names_the_damaged_files(format: str, intact: Callable[[], bytes]) -> None:
    Path("lake").mkdir()
    data = intact()
    for number in range(46):
        Path(f"lake/part-{number:02}").write_bytes(data[:-20] if number % 2 else data)

    with pytest.raises(jr.SpecError, match="and 3 more") as caught:
        jr.read("lake", format).select("id").collect(inline=True)
    assert [number for number in range(46) if f"part-{number:02}" in str(caught.value)] == list(range(1, 40, 2))


def test_one_error_names_the_damaged_files_of_a_table(tmp_path: Path) -> None:
    jr.from_arrow(SALES).write_delta("table", inline=True, mappers=3)
    paths = sorted(tmp_path.rglob("*.parquet"))[:2]
    for path in paths:
        os.truncate(path, 500)

    with pytest.raises(jr.SpecError) as caught:
        jr.read_delta("table").filter(jr.col("id") != jr.col("cents")).collect(inline=True)
    assert all(path.name in str(caught.value) for path in paths)


@pytest.mark.parametrize("rows", [0, 3])
def test_arrow_file_of_polars_is_not_damaged(rows: int) -> None:
    pl = pytest.importorskip("polars")
    pl.DataFrame({"kind": pl.Series(["a"] * rows, dtype=pl.Categorical)}).write_ipc("a.arrow")
    assert read_file("arrow", Path("a.arrow")) == [{"kind": "a"}] * rows


def test_wrong_size_in_a_log_is_no_damage() -> None:
    jr.from_arrow(SALES).write_delta("table", inline=True, mappers=1)
    for path in Path("table/_delta_log").glob("*.json"):
        path.write_text(re.sub(r'"size":\d+', '"size":999', path.read_text()))
    assert jr.read_delta("table").filter(jr.col("id") == 7).collect(inline=True) == [{"id": 7, "cents": 7}]
