"""Detection of byte order marks, encodings, compression and binary formats."""

import bz2
import gzip
import lzma
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner.data.formats.detection import check_encoding, is_splittable
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.read_context import BadRecord, ReadContext
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.formats.textual.text import Text, encode_text
from jobrunner.data.storage.listing import list_inputs
from jobrunner.engine.functions.keys import encode_key
from jobrunner.engine.shuffle.map_side.batch_rows import column_keys
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.spec.file_counts import UNDECODABLE
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan
from tests.support.formats.format_io import record_batches, record_lists
from tests.support.inline.splits import sized_splits

MARKS = {
    "utf-8": b"\xef\xbb\xbf", "utf-16-le": b"\xff\xfe", "utf-16-be": b"\xfe\xff",
    "utf-32-le": b"\xff\xfe\x00\x00", "utf-32-be": b"\x00\x00\xfe\xff",
}  # fmt: skip


def read(
    path: Path,
    shape: InputFormat = Text(),
    *,
    encoding: str = "",
    errors: Any = "surrogateescape",
    split_bytes: int = 1 << 30,
    counters: dict[str, int] | None = None,
) -> list[Any]:
    """Read a file as a job does: sniff it, split it, and read each byte range."""
    listed = list_inputs([str(path)]).files
    whole = shape.check_files(listed, ReadContext(split_bytes=split_bytes, encoding=encoding))
    files = [InputFile(file.url, file.bytes, file.mtime_ns) for file in listed]
    words = InputPlan(shape, errors=errors, line_bytes_max=1 << 20, encoding=encoding)
    splits = sized_splits([abs(file.bytes) for file in files], split_bytes=split_bytes, files_max=9, whole=whole)
    ranges: list[FileRange] = [file_range for split in splits for file_range in split]
    records = [
        record
        for file_range in ranges
        for some in record_lists(words, files, [file_range], counters or {})
        for record in some
    ]
    if isinstance(shape, Text):
        batches = [batch for file_range in ranges for batch in record_batches(words, files, [file_range], {})]
        columns = [column_keys(batch.column("line")).encoded.to_pylist() for batch in batches]
        assert [key for column in columns for key in column] == list(map(encode_key, records))
    return records


@settings(max_examples=60)
@given(
    st.sampled_from(sorted(MARKS)),
    st.lists(st.text(st.sampled_from("a\r\néл中\ufeff😀"), max_size=6), max_size=6),
    st.integers(1, 40),
)
def test_byte_order_mark_is_stripped_and_selects_encoding(
    tmp_path_factory: pytest.TempPathFactory, encoding: str, parts: list[str], split_bytes: int
) -> None:
    """Otherwise the first word would be a different key, and UTF-16 would be read with embedded zeros."""
    path = tmp_path_factory.getbasetemp() / "marked.txt"
    text = "".join(parts)
    path.write_bytes(MARKS[encoding] + text.encode(encoding))
    lines = text.replace("\r\n", "\n").split("\n")
    assert read(path, split_bytes=split_bytes) == (lines if lines[-1] else lines[:-1])


@pytest.mark.parametrize("encoding", sorted(MARKS))
def test_byte_order_mark_is_stripped_in_every_format(tmp_path: Path, encoding: str) -> None:
    """Excel's "Unicode text" files start with one."""
    for shape, text, expected in (
        (Csv(), "a,b\r\n1,é\r\n", [{"a": "1", "b": "é"}]),
        (Csv(names=("a", "b")), "1,é\n", [{"a": "1", "b": "é"}]),
        (JsonLines(), '{"a": "é"}\n', [{"a": "é"}]),
    ):
        (tmp_path / "x").write_bytes(MARKS[encoding] + text.encode(encoding))
        assert read(tmp_path / "x", shape) == expected
        (tmp_path / "x").write_bytes(gzip.compress(MARKS[encoding] + text.encode(encoding)))
        assert read(tmp_path / "x", shape) == expected


@pytest.mark.parametrize("encoding", ["latin-1", "cp1252", "shift_jis", "utf-16-le", "iso2022_jp", "cp037", "gb18030"])
@pytest.mark.parametrize("split_bytes", [3, 1 << 30])
def test_explicit_encoding_is_used(tmp_path: Path, encoding: str, split_bytes: int) -> None:
    """Legacy exports do not declare their encoding."""
    lines = [
        "Muller 5",
        "日本 x\x20y" if encoding in ("shift_jis", "iso2022_jp", "gb18030") else "M\xfcller",
        "",
        "end",
    ]
    (tmp_path / "x").write_bytes("\n".join(lines).encode(encoding))
    assert read(tmp_path / "x", encoding=encoding, split_bytes=split_bytes) == lines


def test_undecodable_names_stay_distinct_and_round_trip(tmp_path: Path) -> None:
    """Replacing the bytes would merge three customers into one."""
    data = b"M\xfcller\nM\xf6ller\nM\xe4ller\nMuller\n"
    (tmp_path / "x").write_bytes(data)
    counters = {UNDECODABLE: 0}
    names = read(tmp_path / "x", counters=counters)
    assert len(set(names)) == 4
    assert "".join(f"{name}\n" for name in names).encode("utf-8", "surrogateescape") == data
    assert encode_text(names[0]) == b"M\xfcller"
    assert counters[UNDECODABLE] == 3


def test_utf16_with_lone_surrogate_has_one_bad_line(tmp_path: Path) -> None:
    """Windows file names can contain lone surrogates."""
    (tmp_path / "x").write_bytes(b"\xff\xfe" + "a".encode("utf-16-le") + b"\x00\xd8\n\x00b\x00")
    assert read(tmp_path / "x") == ["a\ud800", "b"]
    assert read(tmp_path / "x", errors="replace") == ["a\ufffd", "b"]
    with pytest.raises(BadRecord, match="not in the encoding of its BOM"):
        read(tmp_path / "x", errors="strict")


def test_utf16_that_ends_within_a_character_is_refused(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes("a\nb".encode("utf-16")[:-1])
    assert read(tmp_path / "x", errors="replace") == ["a", "\ufffd"]
    with pytest.raises(BadInput, match="truncated"):
        read(tmp_path / "x", errors="strict")


@pytest.mark.parametrize(
    "compress", [gzip.compress, bz2.compress, lzma.compress, *(
        lambda data, kind=kind: pa.Codec(kind).compress(data, asbytes=True) for kind in ("zstd", "lz4")
    )],
)  # fmt: skip
def test_compression_is_detected_without_extension(tmp_path: Path, compress: Any) -> None:
    """Downloads and log rotation drop extensions; the compressed bytes would then be split and read as text."""
    (tmp_path / "part-00000").write_bytes(compress(b"one\ntwo\n"))
    assert read(tmp_path / "part-00000", split_bytes=5) == ["one", "two"]


@pytest.mark.parametrize(
    ("head", "what"),
    [
        (b"PK\x03\x04rest", "a ZIP archive"),
        (b"PAR1\x15\x04", 'a Parquet file: input_format = "parquet" reads it'),
        (b"SEQ\x06\x19org", 'a Hadoop SequenceFile: input_format = "sequence" reads it'),
        (b"ORC\x00\x00", 'an ORC file: input_format = "orc" reads it'),
        (b"Obj\x01\x04", 'an Avro file: input_format = "avro" reads it'),
        (b"ARROW1\x00\x00", 'an Arrow file: input_format = "arrow" reads it'),
        (b"\xff\xff\xff\xff\x70\x00", 'an Arrow stream: input_format = "arrow" reads it'),
        (b"WARC/1.0\r\nWARC-Type: warcinfo\r\n", 'a WARC file: use input_format = "warc"'),
        (gzip.compress(b"WARC/1.1\r\nWARC-Type: warcinfo\r\n", mtime=0), "a WARC file"),
        ("plain text".encode("utf-16-le"), "text with many zero bytes: name its encoding"),
        (b"name".ljust(257, b"\x00") + b"ustar\x00", "a tar archive"),
    ],
)
def test_binary_input_is_rejected_before_job_starts(tmp_path: Path, head: bytes, what: str) -> None:
    """Otherwise a word count would succeed with meaningless output. The reader raises the same error."""
    path = tmp_path / "x"
    path.write_bytes(head)
    with pytest.raises(SpecError) as refused:
        read(path)
    assert f"{path} is {what}" in str(refused.value)
    files = [InputFile(str(path), len(head), path.stat().st_mtime_ns)]
    with pytest.raises(BadInput) as caught:
        list(
            record_lists(
                InputPlan(Text(), errors="replace", line_bytes_max=1 << 20), files, [FileRange(0, 0, len(head))], {}
            )
        )
    assert f" is {what}" in str(caught.value)


@pytest.mark.parametrize("text", ["ORCHARD\n", "PARis\n", "BZhou\n", "%PDF-like\n", "SEQ\n", "WARC/x\n", "x^2 = 4\n"])
def test_text_resembling_magic_number_is_read_as_text(tmp_path: Path, text: str) -> None:
    """Users cannot override a false detection."""
    (tmp_path / "x").write_text(text)
    assert read(tmp_path / "x") == text.splitlines()


def test_file_with_content_but_zero_size_is_read() -> None:
    """Files in /proc and on some cloud drive mounts report no size."""
    assert read(Path("/proc/version"), split_bytes=10)[0].startswith("Linux version ")


def test_unknown_encoding_is_rejected() -> None:
    """rot13 and base64 are Python codecs, but not text encodings."""
    check_encoding("x", "latin-1")
    for name in ("latin-99", "base64"):
        with pytest.raises(SpecError, match="must name a Python text encoding"):
            check_encoding("x", name)
    assert is_splittable("latin-1") and not is_splittable("utf-16")
