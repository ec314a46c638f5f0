"""Compressed text files: every codec yields the original lines, and errors name corrupt files."""

import bz2
import gzip
import io
import itertools
import lzma
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner.data.formats.outputs import writing
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.formats.textual.text import Text
from jobrunner.data.storage import compression
from jobrunner.data.storage.compression import BadCompression, decompressed_blocks
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan, OutputPlan
from tests.support.formats.format_io import record_batches, record_lists
from tests.support.inline.splits import sized_splits


def by_arrow(kind: str) -> Callable[[bytes], bytes]:
    return lambda data: pa.Codec(kind).compress(data, asbytes=True)


KINDS: dict[str, Callable[[bytes], bytes]] = {
    ".gz": gzip.compress, ".bz2": bz2.compress, ".xz": partial(lzma.compress, preset=0),
    ".zst": by_arrow("zstd"), ".lz4": by_arrow("lz4"),
}  # fmt: skip


def read(path: Path, shape: Any = Text(), line_bytes_max: int = 1 << 20) -> list[Any]:
    found = path.stat()
    inputs = [InputFile(path.as_uri(), found.st_size, found.st_mtime_ns)]
    words = InputPlan(shape, errors="replace", line_bytes_max=line_bytes_max)
    return [record for some in record_lists(words, inputs, [FileRange(0, 0, found.st_size)], {}) for record in some]


@pytest.mark.parametrize("suffix", KINDS)
def test_compressed_lines_are_read(tmp_path: Path, suffix: str) -> None:
    """Concatenated members, such as joined rotated logs, are read as one file."""
    lines = [f"line {number} é" for number in range(200_000)]
    data = "\n".join(lines).encode()
    path = tmp_path / f"x{suffix.upper()}"
    path.write_bytes(KINDS[suffix](data[:1_500_000]) + KINDS[suffix](data[1_500_000:]))
    assert read(path) == lines
    inputs = [InputFile(path.as_uri(), path.stat().st_size, path.stat().st_mtime_ns)]
    words = InputPlan(Text(), errors="replace", line_bytes_max=1 << 20)
    batches = record_batches(words, inputs, [FileRange(0, 0, inputs[0].bytes)], {})
    assert [line for batch in batches for line in batch.column("line").to_pylist()] == lines
    path.write_bytes(KINDS[suffix](b""))
    assert read(path) == []


@pytest.mark.parametrize(
    ("suffix", "how"),
    [*itertools.product(KINDS, ["cut off", "not compressed"]), *itertools.product([".gz", ".bz2", ".xz"], ["damaged"])],
)
def test_decompression_error_names_file(tmp_path: Path, suffix: str, how: str) -> None:
    """Treating a truncated upload as complete would silently lose data."""
    data = bytearray(KINDS[suffix](bytes(range(256)) * 2_000 + b"\n"))
    path = tmp_path / f"x{suffix}"
    if how == "damaged":
        data[len(data) // 2 : len(data) // 2 + 8] = b"\xff" * 8
    path.write_bytes(data[:-9] if how == "cut off" else data if how == "damaged" else b"plain text\n" * 9)
    with pytest.raises(BadCompression, match=rf"x\{suffix}: cannot decompress"):
        read(path)


def test_compressed_csv_header_names_columns(tmp_path: Path) -> None:
    """The header is read separately, before the rows."""
    path = tmp_path / "x.csv.gz"
    path.write_bytes(gzip.compress(b"a,b\n1,2\n"))
    assert read(path, Csv()) == [{"a": "1", "b": "2"}]


def test_compressed_file_is_never_split() -> None:
    """Decompression cannot start in the middle of a file."""
    splits = sized_splits([250, 250, 10], split_bytes=100, files_max=10, whole={1})
    assert [[(chunk.file, chunk.start, chunk.length) for chunk in split] for split in splits] == [
        [(0, 0, 100)], [(0, 100, 100)], [(0, 200, 50)], [(1, 0, 250)], [(2, 0, 10)],
    ]  # fmt: skip


@settings(max_examples=30)
@given(st.lists(st.text(st.sampled_from("ab\té"), max_size=30), max_size=40), st.sampled_from([".gz", ".zst"]))
def test_compressed_output_round_trips_and_is_deterministic(words: list[str], suffix: str) -> None:
    """A rerun must write the same bytes, although gzip headers often contain a timestamp."""
    pairs = [(word, number) for number, word in enumerate(words)]
    files = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(compression, "MEMBER_BYTES", 50)
        for _ in range(2):
            file = io.BytesIO()
            with writing(OutputPlan("/o", "error", Text(), f".txt{suffix}"), file) as writer:
                writer.write_pairs(pairs)
            files.append(file.getvalue())
    assert files[0] == files[1]
    plain = io.BytesIO()
    with writing(OutputPlan("/o", "error", Text(), ".txt"), plain) as writer:
        writer.write_pairs(pairs)
    blocks = [files[0][start : start + 7] for start in range(0, len(files[0]), 7)]
    assert b"".join(decompressed_blocks(blocks, f"part{suffix}")) == plain.getvalue()
    if suffix == ".gz" and files[0]:
        assert gzip.decompress(files[0]) == plain.getvalue()


def test_truncated_stream_never_seems_to_end() -> None:
    stream = compression.DecompressedFile(io.BytesIO(bz2.compress(b"a\n" * 50)[:-3]), "in.bz2", "bz2")
    for _ in range(2):
        with pytest.raises(BadCompression):
            stream.read()


def test_zstd_output_is_one_frame() -> None:
    file = io.BytesIO()
    writer = compression.compressing_writer(file, "zstd")
    block = random.Random(1).randbytes(3 * compression.MEMBER_BYTES)
    writer.write(block)
    writer.write(block)
    writer.close()
    assert file.getvalue().count(b"\x28\xb5\x2f\xfd") == 1
    assert b"".join(decompressed_blocks([file.getvalue()], "a.zst")) == block * 2
