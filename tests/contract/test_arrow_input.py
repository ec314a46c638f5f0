"""Arrow IPC files, streams and Feather files as input."""

from datetime import datetime
from pathlib import Path
from typing import Any

import polars
import pyarrow as pa
import pyarrow.feather
import pytest

from jobrunner import Arrow
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.testing import check_input_format
from tests.support.formats.format_io import read_file, records_by_range

TABLE = pa.table({"n": range(6), "shop": pa.array(["a", "b", None] * 2).dictionary_encode()})


def write(path: Path, new_writer: Any, table: Any = TABLE) -> Path:
    with new_writer(path, table.schema) as writer:
        writer.write_table(table, max_chunksize=2)
    return path


@pytest.mark.parametrize("new_writer", [pa.ipc.new_file, pa.ipc.new_stream])
@pytest.mark.ci_cases("new_stream")
def test_contract(tmp_path: Path, new_writer: Any) -> None:
    check_input_format("arrow", write(tmp_path / "x", new_writer), expected=TABLE.to_pylist())


def test_record_batches_are_split(tmp_path: Path) -> None:
    pyarrow.feather.write_feather(TABLE, tmp_path / "x", compression="zstd", chunksize=1)
    assert records_by_range("arrow", tmp_path / "x", 3) == [2, 2, 2]


@pytest.mark.parametrize("method", ["write_ipc", "write_ipc_stream"])
def test_columns_of_polars_file(tmp_path: Path, method: str) -> None:
    (tmp_path / "day=1").mkdir()
    path = tmp_path / "day=1/x"
    getattr(polars.DataFrame({"a": [1, 2], "b": [0.5, 1.5], "c": ["x", None]}), method)(path, compression="lz4")
    assert read_file(Arrow(columns=("c", "a")), path) == [{"c": "x", "a": 1}, {"c": None, "a": 2}]
    assert read_file(Arrow(columns=("day",)), path) == [{"day": "1"}] * 2
    assert read_file("arrow", path, batches=True)[0].schema.names == ["a", "b", "c", "day"]


def test_categories_of_polars_file(tmp_path: Path) -> None:
    rows = [{"a": "x", "b": "y", "c": ["x"]}, {"a": None, "b": "y", "c": []}]
    types: Any = {"a": polars.Categorical, "b": polars.Enum(["y"]), "c": polars.List(polars.Categorical)}
    polars.DataFrame(rows, types).write_ipc(tmp_path / "x")
    assert read_file("arrow", tmp_path / "x") == read_file(Arrow(nanoseconds="drop"), tmp_path / "x") == rows


def test_nanoseconds_are_refused_or_dropped(tmp_path: Path) -> None:
    path = write(tmp_path / "x", pa.ipc.new_file, pa.table({"at": pa.array([1_001], pa.timestamp("ns"))}))
    with pytest.raises(BadInput, match='nanoseconds="drop"'):
        read_file("arrow", path)
    assert read_file(Arrow(nanoseconds="drop"), path) == [{"at": datetime(1970, 1, 1, microsecond=1)}]


def test_stream_must_end_at_its_end_marker(tmp_path: Path) -> None:
    """pyarrow reads both without an error."""
    data = write(tmp_path / "x", pa.ipc.new_stream).read_bytes()
    for changed, message in ((data[:-8], "truncated"), (data + data, "more data follows")):
        (tmp_path / "x").write_bytes(changed)
        with pytest.raises(BadInput, match=message):
            read_file("arrow", tmp_path / "x")


def test_other_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "x").write_text("a,b\n")
    with pytest.raises(SpecError, match="is not an Arrow file"):
        read_file("arrow", tmp_path / "x")


def test_footer_size_beyond_the_file_is_refused(tmp_path: Path) -> None:
    path = write(tmp_path / "x", pa.ipc.new_file)
    data = path.read_bytes()
    path.write_bytes(data[:-10] + len(data).to_bytes(4, "little") + data[-6:])
    with pytest.raises(BadInput, match="the footer is larger than the file"):
        read_file("arrow", path)
