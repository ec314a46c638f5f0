"""Reading lines from byte ranges: each line exactly once and unmodified."""

import errno
import itertools
import os
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from jobrunner.data.formats.readers import open_file_range
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.textual.text import Text
from jobrunner.data.storage.filesystem import InputChanged, stat_info
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.file_counts import UNDECODABLE
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan


def planned(path: Path) -> InputFile:
    found = path.stat()
    return InputFile(str(path), found.st_size, found.st_mtime_ns)


def reader(
    path: Path,
    file_range: FileRange | None = None,
    errors: str = "replace",
    limit: int = 1 << 20,
    counters: dict[str, int] | None = None,
) -> RecordReader:
    file = planned(path)
    plan = InputPlan(Text(), errors=errors, line_bytes_max=limit)
    return open_file_range(
        plan, [file], file_range or FileRange(0, 0, file.bytes), {} if counters is None else counters
    )


def lines(path: Path, errors: str = "replace") -> list[str]:
    return [line for chunk in reader(path, errors=errors) for line in chunk]


def expected(data: bytes) -> list[bytes]:
    parts = data.split(b"\n")
    ended = [part[:-1] if part.endswith(b"\r") else part for part in parts[:-1]]
    return ended + ([parts[-1]] if parts[-1] else [])


@settings(max_examples=200)
@given(
    st.lists(st.sampled_from([b"a", b"bcd", b"\n", b"\r\n", b"\r", b"\xff", "é\u2028\x0b\x85".encode()]), max_size=30),
    st.lists(st.integers(0, 60), max_size=4),
    st.integers(1, 12),
)
def test_ranges_covering_file_yield_each_line_exactly_once(parts: list[bytes], cuts: list[int], block: int) -> None:
    """A line that spans a boundary must not be lost, duplicated or cut in two."""
    data = b"".join(parts)
    # That is the start of an Arrow stream.
    assume(not data.startswith(b"\xff" * 4))
    with TemporaryDirectory() as directory, patch("jobrunner.data.formats.textual.lines.BLOCK_BYTES", block):
        path = Path(directory, "x")
        path.write_bytes(data)
        borders = sorted({0, len(data), *(cut for cut in cuts if cut < len(data))})
        sources = [
            reader(path, FileRange(0, at, end - at), "surrogateescape") for at, end in itertools.pairwise(borders)
        ]
        got = []
        for source, chunk in ((one, chunk) for one in sources for chunk in one):
            for number, line in enumerate(chunk):
                raw = line.encode("utf-8", "surrogateescape")
                place = source.position(number)
                assert data[place.offset : place.offset + len(raw)] == raw
                assert place.offset == 0 or data[place.offset - 1] == 10
                got.append(raw)
        assert got == expected(data)


def test_undecodable_lines_are_replaced_and_counted(tmp_path: Path) -> None:
    path = tmp_path / "x"
    path.write_bytes(b"good\nb\xffd\xfe\n\xc3\nfine\xc3\xa9")
    counters = {UNDECODABLE: 1}
    got = [line for chunk in reader(path, counters=counters) for line in chunk]
    assert got == ["good", "b\ufffdd\ufffd", "\ufffd", "fineé"]
    assert counters == {UNDECODABLE: 3}


def test_strict_error_reports_byte(tmp_path: Path) -> None:
    path = tmp_path / "x"
    path.write_bytes(b"good\nb\xffd\n")
    with pytest.raises(BadInput, match="byte 5: byte 0xff is not UTF-8") as caught:
        lines(path, errors="strict")
    assert (caught.value.fields["url"], caught.value.fields["offset"]) == (str(path), 5)


@pytest.mark.parametrize("block", [16, 100, 1 << 20])
@pytest.mark.parametrize("before", [b"", b"short\nshort\n"])
def test_overlong_line_error_reports_position(tmp_path: Path, block: int, before: bytes) -> None:
    """Such a line could exhaust the slot's memory."""
    path = tmp_path / "x"
    path.write_bytes(before + b"a" * 64 + b"\nshort\n")
    with patch("jobrunner.data.formats.textual.lines.BLOCK_BYTES", block):
        assert len([line for chunk in reader(path, limit=64) for line in chunk][-2]) == 64
        with pytest.raises(BadInput, match=r"line_bytes_max = 63") as caught:
            list(reader(path, limit=63))
    assert caught.value.fields == {"url": str(path), "offset": len(before)}


def test_s3_listing_and_head_yield_same_version() -> None:
    """rclone lists milliseconds while HEAD reports seconds, which would make every input appear changed."""

    def version(time: str) -> InputFile:
        return stat_info({"size": 2, "ETag": "e", "LastModified": f"2026-01-01T{time}Z"}, "s3://bucket/a")

    assert version("06:14:09.822") == version("06:14:09") != version("06:14:10")


def test_changed_file_error_names_file(tmp_path: Path) -> None:
    """Otherwise half of the job would read a different file."""
    path = tmp_path / "x"
    path.write_bytes(b"a\nb\n")
    file = planned(path)

    def read() -> list[list[str]]:
        return list(
            open_file_range(InputPlan(Text(), errors="replace", line_bytes_max=1024), [file], FileRange(0, 0, 4), {})
        )

    os.utime(path, ns=(0, 1))
    with pytest.raises(InputChanged, match="written again"):
        read()
    path.write_bytes(b"a\n")
    with pytest.raises(InputChanged, match="had 4 bytes and has 2"):
        read()
    path.unlink()
    with pytest.raises(InputChanged, match="is gone"):
        read()


def test_change_during_read_is_detected_at_end(tmp_path: Path) -> None:
    path = tmp_path / "x"
    path.write_bytes(b"a\nb\n")
    source = iter(reader(path))
    assert next(source) == ["a", "b"]
    os.utime(path, ns=(0, 1))
    with pytest.raises(InputChanged):
        next(source)


def test_io_error_names_file(tmp_path: Path) -> None:
    """A bare `Input/output error` is useless among a thousand files."""
    path = tmp_path / "x"
    path.write_bytes(b"a\n")

    def fail(file: object, size: int) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    with patch("jobrunner.data.formats.detection.read_exactly", fail), pytest.raises(OSError, match=f"error: '{path}'"):
        lines(path)
