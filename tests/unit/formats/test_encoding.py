"""What a file of text is: marks, encodings, compression without a name, and what is no text at all."""

import bz2
import gzip
import lzma
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner.api.input_check import check_text_files
from jobrunner.errors import BadInput, SpecError
from jobrunner.formats.input_formats import open_batches, open_records
from jobrunner.formats.sniff import check_encoding, is_splittable
from jobrunner.formats.text import encode_text
from jobrunner.functions.keys import encode_key
from jobrunner.planner.build import plan_splits
from jobrunner.shuffle.map_side.batch_rows import encode_column
from jobrunner.spec.file_counts import UNDECODABLE
from jobrunner.spec.formats import Csv, InputFormat, JsonLines, Text
from jobrunner.spec.plan_values import InputFile, InputPlan, Piece
from jobrunner.storage.listing import list_inputs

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
    """Records of a file as a job reads it: looked at, cut, and read piece by piece."""
    listed = list_inputs([str(path)]).files
    whole = check_text_files(listed, split_bytes=split_bytes, encoding=encoding)
    files = [InputFile(file.url, file.bytes, file.mtime_ns) for file in listed]
    words = InputPlan(shape, errors, 1 << 20, encoding)
    splits = plan_splits([abs(file.bytes) for file in files], split_bytes=split_bytes, files_max=9, uncut=whole)
    pieces: list[Piece] = [piece for split in splits for piece in split]
    records = [
        record for piece in pieces for some in open_records(words, files, [piece], counters or {}) for record in some
    ]
    if isinstance(shape, Text):
        batches = [batch for piece in pieces for batch in open_batches(words, files, [piece], {}).batches()]
        columns = [encode_column(batch.column("line")).to_pylist() for batch in batches]
        assert [key for column in columns for key in column] == list(map(encode_key, records))
    return records


@settings(max_examples=60, deadline=None)
@given(
    st.sampled_from(sorted(MARKS)),
    st.lists(st.text(st.sampled_from("a\r\néл中\ufeff😀"), max_size=6), max_size=6),
    st.integers(1, 40),
)
def test_a_byte_order_mark_is_no_text_and_says_the_encoding(
    tmp_path_factory: pytest.TempPathFactory, encoding: str, parts: list[str], split_bytes: int
) -> None:
    """The first word would be another than the same word elsewhere; UTF-16 would be letters with zeros between."""
    path = tmp_path_factory.getbasetemp() / "marked.txt"
    text = "".join(parts)
    path.write_bytes(MARKS[encoding] + text.encode(encoding))
    lines = text.replace("\r\n", "\n").split("\n")
    assert read(path, split_bytes=split_bytes) == (lines if lines[-1] else lines[:-1])


@pytest.mark.parametrize("encoding", sorted(MARKS))
def test_a_byte_order_mark_is_dropped_in_every_format(tmp_path: Path, encoding: str) -> None:
    """What Excel saves as "Unicode text" begins with one."""
    for shape, text, expected in (
        (Csv(), "a,b\r\n1,é\r\n", [{"a": "1", "b": "é"}]),
        (Csv(columns=("a", "b")), "1,é\n", [{"a": "1", "b": "é"}]),
        (JsonLines(), '{"a": "é"}\n', [{"a": "é"}]),
    ):
        (tmp_path / "x").write_bytes(MARKS[encoding] + text.encode(encoding))
        assert read(tmp_path / "x", shape) == expected
        (tmp_path / "x").write_bytes(gzip.compress(MARKS[encoding] + text.encode(encoding)))
        assert read(tmp_path / "x", shape) == expected


@pytest.mark.parametrize("encoding", ["latin-1", "cp1252", "shift_jis", "utf-16-le", "iso2022_jp", "cp037", "gb18030"])
@pytest.mark.parametrize("split_bytes", [3, 1 << 30])
def test_an_encoding_that_is_named_is_decoded(tmp_path: Path, encoding: str, split_bytes: int) -> None:
    """Old exports say nowhere what they are in."""
    lines = [
        "Muller 5",
        "日本 x\x20y" if encoding in ("shift_jis", "iso2022_jp", "gb18030") else "M\xfcller",
        "",
        "end",
    ]
    (tmp_path / "x").write_bytes("\n".join(lines).encode(encoding))
    assert read(tmp_path / "x", encoding=encoding, split_bytes=split_bytes) == lines


def test_names_that_differ_in_their_bytes_stay_different_and_come_out_as_they_were(tmp_path: Path) -> None:
    """Three customers would be one, whose name nobody has."""
    data = b"M\xfcller\nM\xf6ller\nM\xe4ller\nMuller\n"
    (tmp_path / "x").write_bytes(data)
    counters = {UNDECODABLE.total: 0}
    names = read(tmp_path / "x", counters=counters)
    assert len(set(names)) == 4
    assert "".join(f"{name}\n" for name in names).encode("utf-8", "surrogateescape") == data
    assert encode_text(names[0]) == b"M\xfcller"
    assert counters[UNDECODABLE.total] == 3


def test_half_a_pair_of_utf_16_and_a_file_that_ends_in_a_character_are_read(tmp_path: Path) -> None:
    """Names of files on Windows have such halves."""
    (tmp_path / "x").write_bytes(b"\xff\xfe" + "a".encode("utf-16-le") + b"\x00\xd8\n\x00b")
    assert read(tmp_path / "x") == ["a\ud800", "\ufffd"]
    assert read(tmp_path / "x", errors="replace") == ["a\ufffd", "\ufffd"]
    with pytest.raises(BadInput, match="not in the encoding of its BOM"):
        read(tmp_path / "x", errors="strict")


@pytest.mark.parametrize(
    "compress", [gzip.compress, bz2.compress, lzma.compress, *(
        lambda data, kind=kind: pa.Codec(kind).compress(data, asbytes=True) for kind in ("zstd", "lz4")
    )],
)  # fmt: skip
def test_a_compressed_file_needs_no_name(tmp_path: Path, compress: Any) -> None:
    """Downloads and log rotation lose it: its packed bytes would be counted as words, in pieces."""
    (tmp_path / "part-00000").write_bytes(compress(b"one\ntwo\n"))
    assert read(tmp_path / "part-00000", split_bytes=5) == ["one", "two"]


@pytest.mark.parametrize(
    ("head", "what"),
    [
        (b"PK\x03\x04rest", "a ZIP archive"),
        (b"PAR1\x15\x04", 'a Parquet file: input_format = "parquet" reads it'),
        (b"SEQ\x06\x19org", 'a Hadoop SequenceFile: input_format = "sequence" reads it'),
        (b"ORC\x00\x00", "an ORC file"),
        ("plain text".encode("utf-16-le"), "UTF-16-LE without a byte order mark: input.encoding = utf-16-le reads it"),
        (b"name".ljust(257, b"\x00") + b"ustar\x00", "a tar archive"),
    ],
)
def test_what_is_no_text_is_refused_before_the_job_starts(tmp_path: Path, head: bytes, what: str) -> None:
    """A word count of it would be complete, and nonsense. Whoever reads it says the same."""
    path = tmp_path / "x"
    path.write_bytes(head)
    with pytest.raises(SpecError) as refused:
        read(path)
    assert f"{path} is {what}" in str(refused.value)
    files = [InputFile(str(path), len(head), path.stat().st_mtime_ns)]
    with pytest.raises(BadInput) as caught:
        list(open_records(InputPlan(Text(), "replace", 1 << 20), files, [Piece(0, 0, len(head))], {}))
    assert f"found {what}" in str(caught.value)


@pytest.mark.parametrize("text", ["ORCHARD\n", "PARis\n", "BZhou\n", "%PDF-like\n", "SEQ\n", "x^2 = 4\n"])
def test_text_that_only_looks_like_something_else_is_text(tmp_path: Path, text: str) -> None:
    """Nobody could tell the job that it is wrong."""
    (tmp_path / "x").write_text(text)
    assert read(tmp_path / "x") == text.splitlines()


def test_a_file_that_says_it_is_empty_and_is_not_is_read() -> None:
    """Files in /proc, and of some mounts of cloud drives, have no size."""
    assert read(Path("/proc/version"), split_bytes=10)[0].startswith("Linux version ")


def test_an_encoding_that_nobody_knows_is_refused() -> None:
    """Python's rot13 and base64 are codecs, but none of text."""
    check_encoding("x", "latin-1")
    for name in ("latin-99", "base64"):
        with pytest.raises(SpecError, match="allowed: a Python text encoding"):
            check_encoding("x", name)
    assert is_splittable("latin-1") and not is_splittable("utf-16")
