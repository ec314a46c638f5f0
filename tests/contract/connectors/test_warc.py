"""WARC input gives whole, decoded pages wherever the splits fall, or fails by name."""

import bz2
import gzip
import random
import zlib
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner import Text, Warc
from jobrunner.data.formats.read_context import BadRecord
from jobrunner.data.formats.readers import open_range
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.testing import check_input_format
from tests.support.formats.format_io import read_file, records_by_range

WGET = Path(__file__).parents[2] / "data/wget_files/pages.warc.gz"
PAGE = "<p>café</p>".encode() * 10
LONG_PAGE = random.Random(0).randbytes(50_000).hex().encode()
GZIPPED, BROTLI = gzip.compress(LONG_PAGE, mtime=0), pa.compress(LONG_PAGE, "brotli", asbytes=True)


def record(block: bytes, kind: str = "resource", extra: str = "") -> bytes:
    header = (
        f"WARC/1.1\r\nWARC-Type: {kind}\r\nWARC-Target-URI: http://a/\r\n{extra}Content-Length: {len(block)}\r\n\r\n"
    )
    return header.encode() + block + b"\r\n\r\n"


def response(header: str, body: bytes, extra: str = "") -> bytes:
    return record(f"HTTP/1.1 200 OK\r\n{header}\r\n\r\n".encode() + body, "response", extra)


def members(records: list[bytes], level: int = 6) -> bytes:
    return b"".join(gzip.compress(one, level, mtime=0) for one in records)


def stored(directory: Path, data: bytes) -> Path:
    (directory / "x").write_bytes(data)
    return directory / "x"


def payloads(path: Path, **options: Any) -> list[bytes]:
    return [one["payload"] for one in read_file("warc", path, **options)]


@pytest.mark.parametrize("form", ["members", "plain", "one member", "bzip2"])
def test_pages_from_wget(tmp_path: Path, form: str) -> None:
    text = gzip.decompress(WGET.read_bytes())
    forms = {
        "members": WGET.read_bytes(),
        "plain": text,
        "one member": gzip.compress(text),
        "bzip2": bz2.compress(text),
    }
    pages = read_file(Warc(record_types=("response",)), stored(tmp_path, forms[form]), split_bytes=999)
    names = ["plain", "gzip", "x-gzip", "br", "chunked", "gzip-chunked", "trailer", "line-feeds", "long-headers"]
    assert [page["url"].rpartition("/")[2] for page in pages] == names
    assert {(page["url"][:5], page["status"], page["payload"], page["truncated"]) for page in pages} == {
        ("http:", 200, PAGE, None)
    }
    assert pages[-1]["http_headers"]["link"] == ", ".join(["x" * 994] * 40)


def test_records_other_than_responses() -> None:
    info, request, *_ = records = read_file("warc", WGET)
    assert (info["type"], info["url"], info["http_headers"], info["payload"][:14]) == (
        "warcinfo", None, {}, b"software: Wget",
    )  # fmt: skip
    assert (request["method"], request["status"], request["http_headers"]["accept"]) == ("GET", None, "*/*")
    (batch,) = read_file("warc", WGET, batches=True)
    assert batch["payload"].to_pylist() == [one["payload"] for one in records]
    assert dict(batch["headers"][0].as_py()) == info["headers"]


@pytest.mark.parametrize("join", [b"".join, members, lambda records: members(records, 0)])
@pytest.mark.ci_cases("join", "members")
def test_contract_with_archive_in_payload(tmp_path: Path, join: Any) -> None:
    inner = [record(b"a"), record(b"b")]
    blocks = [b"first", b"".join(inner), members(inner), b""]
    path = stored(tmp_path, join(list(map(record, blocks))))
    assert payloads(path) == blocks
    check_input_format("warc", path)


@pytest.mark.parametrize("is_compressed", [False, True])
def test_large_archive_in_payload_has_no_boundaries(tmp_path: Path, is_compressed: bool) -> None:
    """Where gzip does not compress the inner members again, they appear in the file as they are."""
    generator = random.Random(1)
    pages = [generator.randbytes(size) for size in [300, 3_000, 90_000, *[3_000] * 50]]
    inner = list(map(record, pages))
    blocks = [*pages, members(inner) if is_compressed else b"".join(inner), *pages]
    outer = list(map(record, blocks))
    path = stored(tmp_path, members(outer, 0) if is_compressed else b"".join(outer))
    assert not is_compressed or sum(members([one]) in path.read_bytes() for one in inner) > 40
    for split_bytes in (10_007, 100_003):
        assert payloads(path, split_bytes=split_bytes) == blocks
    assert all(records_by_range("warc", path, 2))


def test_members_that_ignore_record_boundaries(tmp_path: Path) -> None:
    """bgzip cuts the text at fixed sizes. A cut before an inner record looks like a boundary."""
    blocks = [b"%d" % number * 40 for number in range(20)]
    text = b"".join(map(record, blocks))
    path = stored(tmp_path, members([text[at : at + 50] for at in range(0, len(text), 50)]))
    assert payloads(path, split_bytes=200) == blocks
    text = record(record(b"inner"))
    cut = text.rindex(b"WARC/")
    path = stored(tmp_path, members([text[:cut], text[cut:]]))
    assert payloads(path) == [record(b"inner")]
    with pytest.raises(BadInput, match="cannot be split"):
        payloads(path, split_bytes=50)


@pytest.mark.parametrize("join", [b"".join, members])
@pytest.mark.parametrize("options", [Warc(), Warc(record_types=("request",))])
def test_file_cut_in_body_fails(tmp_path: Path, join: Any, options: Warc) -> None:
    path = stored(tmp_path, join([record(PAGE), record(LONG_PAGE)])[:-100])
    with pytest.raises(BadInput, match="truncated") as caught:
        read_file(options, path, split_bytes=50, skip_record=lambda *_: None)
    assert not isinstance(caught.value, BadRecord)


@pytest.mark.parametrize("length", [b"2", b"4", b"x", b"-3"])
def test_wrong_content_length_fails(tmp_path: Path, length: bytes) -> None:
    data = record(b"abc").replace(b"Length: 3", b"Length: " + length) + record(b"d")
    with pytest.raises(BadInput, match="Content-Length"):
        payloads(stored(tmp_path, data))


@pytest.mark.parametrize(
    ("header", "body"),
    [
        ("Content-Encoding: deflate", zlib.compress(PAGE)),
        ("Content-Encoding: deflate", zlib.compress(PAGE, wbits=-15)),
        ("Content-Encoding: zstd", pa.compress(PAGE, "zstd", asbytes=True)),
        ("Content-Encoding: GZIP", members([PAGE[:9], PAGE[9:]]) + b"\n"),
        ("Content-Encoding: deflate\r\nContent-Encoding: gzip", members([zlib.compress(PAGE)])),
        ("Transfer-Encoding: Chunked\r\nContent-Length: 999", b"78;name=value\n" + PAGE + b"\n0\n\n"),
        ("Content-Encoding: gzip\r\nTransfer-Encoding: chunked", PAGE),
        ("Content-Encoding: identity", PAGE),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_body_is_decoded(tmp_path: Path, header: str, body: bytes) -> None:
    path = stored(tmp_path, response(header, body))
    assert payloads(path) == [PAGE]
    assert read_file(Warc(decode=False), path)[0]["payload"] == body


@pytest.mark.parametrize(
    ("header", "body"),
    [
        (f"Content-Length: {len(LONG_PAGE)}", LONG_PAGE[:-1]),
        ("Transfer-Encoding: chunked", b"%x\r\n" % len(LONG_PAGE) + LONG_PAGE[:30_000]),
        ("Transfer-Encoding: chunked", b"%x\r\n" % 30_000 + LONG_PAGE[:30_000] + b"\r\n"),
        ("Content-Encoding: gzip", GZIPPED[:30_000]),
        ("Content-Encoding: br", BROTLI[:30_000]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_incomplete_body_is_marked_or_bad(tmp_path: Path, header: str, body: bytes) -> None:
    with pytest.raises(BadRecord, match=r"http://a/: .* not marked as truncated"):
        payloads(stored(tmp_path, response(header, body)))
    (page,) = read_file("warc", stored(tmp_path, response(header, body, "WARC-Truncated: length\r\n")))
    assert page["truncated"] == "length" and len(page["payload"]) >= 30_000 and LONG_PAGE.startswith(page["payload"])


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (response("Content-Encoding: gzip", GZIPPED[:-8] + bytes(8)), "(gzip) cannot be decoded"),
        (response("Content-Encoding: br", b"\xff" * 50), "(br) cannot be decoded"),
        (response("Content-Encoding: compress", PAGE), "encoding 'compress'"),
        (response("Transfer-Encoding: chunked", b"2\r\nabc\r\n0\r\n\r\n"), "longer than its size"),
        (response("Content-Encoding: gzip", members([bytes(200_001)])), "200000"),
        (record(PAGE, "response", "WARC-Segment-Number: 1\r\n"), "segment"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_record_is_skipped(tmp_path: Path, bad: bytes, reason: str) -> None:
    path, skipped = stored(tmp_path, record(b"a") + bad + record(b"b")), list[Any]()
    assert payloads(path, line_bytes_max=200_000, skip_record=lambda *report: skipped.append(report)) == [b"a", b"b"]
    ((position, _, found),) = skipped
    assert position.offset == len(record(b"a")) and reason in found


def test_responses_without_ordinary_body(tmp_path: Path) -> None:
    records = [
        response("Content-Length: 10", b""),
        response("Content-Length: 0\r\nSet-Cookie: a\r\nSet-Cookie: b", b""),
        record(b"HTTP/1.1 304 Not Modified\r\nContent-Length: 10\r\n\r\n", "response"),
        record(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 Created\r\n\r\nok", "response"),
        record(b"a page without headers", "response"),
    ]
    found = read_file("warc", stored(tmp_path, b"".join(records)))
    assert [(one["status"], one["payload"], one["truncated"]) for one in found] == [
        (200, b"", "unspecified"), (200, b"", None), (304, b"", None), (201, b"ok", None),
        (None, b"a page without headers", None),
    ]  # fmt: skip
    assert found[1]["http_headers"]["set-cookie"] == "a\nb"


@pytest.mark.parametrize(
    ("data", "message"),
    [(b"some text", "not a WARC file"), (members([b"filedesc://a.arc"]), "an ARC file"), (b"Obj\x01", "an Avro file")],
)
def test_other_file_is_refused(tmp_path: Path, data: bytes, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        payloads(stored(tmp_path, data))


def test_text_format_reads_lines_only_on_request() -> None:
    with pytest.raises(SpecError, match='input_format = "warc"'):
        read_file("text", WGET)
    assert read_file(Text(encoding="latin-1"), WGET)[0] == "WARC/1.0"


def test_positions_account_for_blank_lines_and_padding(tmp_path: Path) -> None:
    # It fills a list.
    large = record(b"x" * (1 << 21))
    for first, second in (
        (large + b"\r\n", record(b"y")),
        (members([large]) + bytes(1 << 17), members([record(b"y")])),
    ):
        file = stat_input(str(stored(tmp_path, first + second)))
        reader = open_range(jr.Warc(), jr.ByteRange(file, 0, file.bytes, jr.ReadContext()))
        assert [reader.position(0).offset for _ in reader] == [0, len(first)]
