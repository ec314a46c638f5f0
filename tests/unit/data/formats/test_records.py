"""The bulk conversions of the record readers agree with conversions of one record at a time."""

import gzip
import io
import os
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner import Csv, JsonLines, Text
from jobrunner.data.columns.arrow import NoPythonValue, python_values
from jobrunner.data.formats.binary.whole_files import new_file
from jobrunner.data.formats.dict_rows import dicts_of
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.limit import RecordBudget
from jobrunner.data.formats.read_context import ByteRange, ReadContext, ignore_record
from jobrunner.data.formats.readers import open_range, read_whole
from jobrunner.data.formats.textual.blocks import LIST_BYTES
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.plan_values import UNSIZED, FileRange, InputFile, InputPlan
from tests.support.formats.format_io import read_file


def read(path: Path, format: FileInputFormat, data: bytes) -> list[Any]:
    path.write_bytes(data)
    return list(read_whole(format, io.BytesIO(data), stat_input(str(path)), path.name))


@pytest.mark.parametrize("names", [["a"], ["", "rows", "v0", "'}\n\0\\", "\udcff"], list(map(str, range(300)))])
def test_any_column_names_become_keys(names: list[str]) -> None:
    rows = [range(len(names)), range(1, len(names) + 1)]
    assert dicts_of(names, list(zip(*rows, strict=True))) == [dict(zip(names, row, strict=True)) for row in rows]


@pytest.mark.parametrize("bad", [b"{} 1\n", b'{"a":\n{}}\n{}{}\n', b'{"a":{}\n}\n{}{}\n', b'{"a":"}\n{"}{}\n'])
def test_json_values_that_span_or_share_lines_are_rejected(tmp_path: Path, bad: bytes) -> None:
    with pytest.raises(BadInput, match="at byte 4: "):
        read(tmp_path / "in", JsonLines(), b"{}\r\n" + bad)


def test_short_csv_row_is_not_completed_by_long_row(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="at byte 4: 1 field, expected 2"):
        read(tmp_path / "in", Csv(), b"a,b\n1\n2,3,4\n")


@pytest.mark.parametrize("format", [Text(), JsonLines(), Csv(names=("a", "b"))])
def test_positions_are_exact_in_every_list(tmp_path: Path, format: FileInputFormat) -> None:
    line = f"[0,{'1' * 990}]\n"
    count = 3 * LIST_BYTES // len(line)
    (tmp_path / "in").write_text(line * count)
    file = stat_input(str(tmp_path / "in"))
    reader = open_range(format, ByteRange(file, 0, file.bytes, ReadContext()))
    lists = [[reader.position(number).offset for number in range(len(records))] for records in reader]
    assert len(lists) > 1
    assert [offset for offsets in lists for offset in offsets] == list(range(0, file.bytes, len(line)))


@pytest.mark.parametrize("zone", [None, "UTC", "-03:30", "Europe/Berlin"])
@pytest.mark.parametrize(("unit", "per_second"), [("s", 1), ("ms", 1_000), ("us", 1_000_000)])
def test_timestamps_equal_those_of_pyarrow(unit: str, per_second: int, zone: str | None) -> None:
    seconds = [0, -62_135_500_000, 253_402_200_000, 1_729_989_000, 1_729_992_600]  # The last two: 02:30 in Berlin.
    column = pa.array([7, None, *(second * per_second - 1 for second in seconds)], pa.timestamp(unit, zone))
    for some in (column, column[2:], column[1:2], pa.chunked_array([column[:3], column[3:]])):
        assert repr(python_values(some)) == repr(some.to_pylist())


def test_dates_outside_python_range_are_rejected() -> None:
    column = pa.array([-719_162, None, 2_932_896], pa.date32())
    assert python_values(column) == column.to_pylist()
    for number, kind in [(-719_163, pa.date32()), (2_932_897, pa.date32()), (-(1 << 63), pa.timestamp("us"))]:
        with pytest.raises(NoPythonValue):
            python_values(pa.array([0, number], kind))


def test_limited_reader_reports_positions(tmp_path: Path) -> None:
    (tmp_path / "in").write_bytes(b"aabbcc")
    files = [stat_input(str(tmp_path / "in"))]
    plan = InputPlan(jr.FixedLength(2), bad_records="skip")
    reader = RecordBudget(2).open_file_range(plan, files, FileRange(0, 0, 6), {}, ignore_record)
    assert list(reader) == [[b"aa", b"bb"]]
    assert reader.position(1).offset == reader.positions(2).position(1).offset == 2


def test_part_of_a_compressed_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "in").write_bytes(gzip.compress(b"a\n"))
    with pytest.raises(BadInput, match="was split"):
        list(open_range(jr.Text(), ByteRange(stat_input(str(tmp_path / "in")), 0, 5, ReadContext())))


def test_whole_file_is_hashable_and_has_a_descriptor(tmp_path: Path) -> None:
    (file,) = read(tmp_path / "in", jr.Files(), b"abc")
    assert set(read_file("files", tmp_path / "in")) == {file}
    with file.open() as stream:
        assert os.read(stream.fileno(), 9) == b"abc"


def test_whole_file_of_unknown_size_is_read_to_its_end(tmp_path: Path) -> None:
    (tmp_path / "in").write_bytes(b"abc")
    file = new_file(InputFile(str(tmp_path / "in"), UNSIZED, -1))
    assert (file.size, file.read()) == (3, b"abc")
