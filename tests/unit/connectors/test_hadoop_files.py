"""Reading files written by Hadoop and Spark. See the README in tests/data/hadoop_files."""

import io
import itertools
from pathlib import Path
from typing import Any

import pytest

from jobrunner.connectors.sequence_file import SequenceFile, read_header
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.textual.text import Text
from jobrunner.data.storage.compression import BadCompression
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan
from tests.support.formats.format_io import record_batches, record_lists

FILES = Path(__file__).parents[2] / "data" / "hadoop_files"
LINES = ["one two", "café"]
LONG = [" ".join(str(number % 977) for number in range(100_000)) + " ", "end"]
PAIRS = [("a", -1), ("café", 1 << 30), ("x" * 300, 7)]


def read(path: Path, format: InputFormat, chunk_bytes: int = 1 << 30) -> list[Any]:
    """Return a file's records, asserting that reading in batches yields the same."""
    found = path.stat()
    files = [InputFile(str(path), found.st_size, found.st_mtime_ns)]
    plan = InputPlan(format, errors="surrogateescape", line_bytes_max=1 << 20)
    starts = range(0, found.st_size, chunk_bytes)
    ranges = [FileRange(0, start, min(chunk_bytes, found.st_size - start)) for start in starts]
    records = [
        record for file_range in ranges for some in record_lists(plan, files, [file_range], {}) for record in some
    ]
    batches = [batch for file_range in ranges for batch in record_batches(plan, files, [file_range], {})]
    rows = [tuple(row.values()) for batch in batches for row in batch.to_pylist()]
    assert rows == (records if isinstance(format, SequenceFile) else [(record,) for record in records])
    return records


@pytest.mark.parametrize("suffix", [".deflate", ".lz4", ".snappy"])
def test_hadoop_codec_output_is_read(suffix: str) -> None:
    """Hadoop's block format differs from the output of both `lz4` and python-snappy."""
    assert read(FILES / f"text{suffix}", Text()) == LINES
    assert read(FILES / f"text-big{suffix}", Text()) == LINES + LONG


@pytest.mark.parametrize(("suffix", "kept"), [*itertools.product([".deflate", ".lz4", ".snappy"], [3, 12, 19])])
def test_truncated_file_error_names_file(tmp_path: Path, suffix: str, kept: int) -> None:
    """Treating a partial file as complete would silently lose data."""
    path = tmp_path / f"x{suffix}"
    path.write_bytes((FILES / f"text{suffix}").read_bytes()[:kept])
    with pytest.raises(BadCompression, match=rf"x\{suffix}: cannot decompress"):
        read(path, Text())


@pytest.mark.parametrize("path", sorted(FILES.glob("texts*.seq")), ids=lambda path: path.stem)
def test_sequence_files_are_read_with_any_compression(path: Path) -> None:
    """Covers record compression, block compression and none."""
    assert read(path, SequenceFile()) == PAIRS
    assert read(path, SequenceFile(), chunk_bytes=50) == PAIRS


def test_sequence_file_numbers_and_bytes_are_decoded() -> None:
    """In Hadoop's variable-length integers, the first byte encodes sign and length."""
    far = 1 << 50
    assert read(FILES / "longs.seq", SequenceFile()) == [(-5, b"\x00\x01\xff"), (1 << 62, b"")]
    assert read(FILES / "vints.seq", SequenceFile()) == [(-200, far), (5, -far), (-113, 128)]
    assert read(FILES / "doubles.seq", SequenceFile()) == [(None, 1.5), (None, -0.25)]
    assert read(FILES / "bools.seq", SequenceFile()) == [(True, 0.5), (False, -2.0)]
    assert read(FILES / "shorts.seq", SequenceFile()) == [(-3, -4)]


def test_sequence_file_is_split_at_sync_markers(tmp_path: Path) -> None:
    """Each segment must belong to exactly one byte range."""
    data = (FILES / "texts-block-DefaultCodec.seq").read_bytes()
    mark = read_header(io.BytesIO(data)).end
    path = tmp_path / "many.seq"
    path.write_bytes(data + data[mark:] * 20)
    for chunk_bytes in (1, 7, 100, 1_000):
        assert read(path, SequenceFile(), chunk_bytes) == PAIRS * 21


def test_truncated_sequence_file_error_names_file(tmp_path: Path) -> None:
    """Otherwise its last records would be silently missing."""
    for name in ("texts.seq", "texts-block-DefaultCodec.seq"):
        path = tmp_path / name
        path.write_bytes((FILES / name).read_bytes()[:-5])
        with pytest.raises(BadInput, match="corrupt or truncated"):
            read(path, SequenceFile())


def test_unsupported_writable_is_rejected_before_job_starts(tmp_path: Path) -> None:
    """Serialized Java objects, for example, cannot be decoded."""
    from jobrunner.data.formats.read_context import ReadContext
    from jobrunner.data.storage.listing import list_inputs

    data = (FILES / "texts.seq").read_bytes().replace(b"IntWritable", b"MapWritable")
    (tmp_path / "x.seq").write_bytes(data)
    with pytest.raises(SpecError, match=r"x\.seq is a SequenceFile with MapWritable; supported: Text, "):
        SequenceFile().check_files(list_inputs([str(tmp_path)]).files, ReadContext())


def test_records_between_sync_markers_are_read_once(tmp_path: Path) -> None:
    data = (FILES / "texts.seq").read_bytes()
    header = read_header(io.BytesIO(data))
    path = tmp_path / "many.seq"
    path.write_bytes(data + (b"\xff" * 4 + header.marker + data[header.end :]) * 5)
    for chunk_bytes in (50, len(data), 1 << 20):
        assert read(path, SequenceFile(), chunk_bytes) == PAIRS * 6
    path.write_bytes(data + data[header.end :] * 1_500)
    assert read(path, SequenceFile()) == PAIRS * 1_501


def test_deflate_streams_may_be_concatenated_but_not_cut(tmp_path: Path) -> None:
    data = (FILES / "text.deflate").read_bytes()
    path = tmp_path / "x.deflate"
    path.write_bytes(data * 2)
    assert read(path, Text()) == LINES * 2
    for end in range(1, len(data)):
        path.write_bytes(data + data[:end])
        with pytest.raises(BadCompression):
            read(path, Text())
