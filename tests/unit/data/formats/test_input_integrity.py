"""Inputs are read correctly or rejected: links, column types, checksums, padding and downloads."""

import bz2
import gzip
import http.server
import io
import lzma
import re
import struct
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from jobrunner import Csv, Job, Parquet, SpecError
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.data.formats.registry import load_format
from jobrunner.data.storage.compression import BadCompression
from jobrunner.data.storage.filesystem import open_filesystem, open_input, read_range
from jobrunner.engine.planner.plan import JobPlan, decode_plan, encode_plan
from jobrunner.support.errors import BadInput
from jobrunner.support.settings.loader import checked_settings
from tests.support.formats.format_io import record_batches, record_lists

LINES = [f"line {number}" for number in range(100)]
TEXT = "".join(f"{line}\n" for line in LINES).encode()


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("jobrunner.data.storage.retries.BUSY_TIMEOUT_S", 0)


def plan_of(url: str, shape: Any = "text", **settings: object) -> JobPlan:
    job = Job(map=str.split, input_format=shape)
    resolved = checked_settings({f"input.{key}": value for key, value in settings.items()})
    built = prepare(make_request(job, input=url, output="out"), resolved, slots=lambda: 1, one_host=True)
    return decode_plan(encode_plan(built.plan)).with_formats(lambda _, format: load_format(format))


def read(url: str, shape: Any = "text", **settings: object) -> list[Any]:
    plan = plan_of(url, shape, **settings)
    return [one for split in plan.splits for some in record_lists(plan.input, plan.inputs, split, {}) for one in some]


def batches(url: str, shape: Any) -> list[pa.RecordBatch]:
    plan = plan_of(url, shape)
    return [batch for split in plan.splits for batch in record_batches(plan.input, plan.inputs, split, {})]


def write(path: str, data: bytes) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_bytes(data)


def link(path: str, *, target: str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).symlink_to(Path(target).absolute())


def parquet(table: pa.Table, **options: Any) -> bytes:
    file = io.BytesIO()
    pq.write_table(table, file, **options)
    return file.getvalue()


def test_directory_checks_obey_setting() -> None:
    write("in/a", TEXT)
    write("in/_temporary/0/b", TEXT)
    with pytest.raises(SpecError, match="_temporary"):
        read("in")
    assert read("in", directory_checks="warn") == LINES


@pytest.mark.parametrize("way", ["in", "in/*/a", "in/*"])
@pytest.mark.parametrize("shape", ["csv", "jsonl", "parquet"])
def test_links_take_partition_columns_from_own_path(shape: str, way: str) -> None:
    """A cache deduplicates files, so two partitions may link to the same one."""
    write("cache/a", {"csv": b"n\nx\n", "jsonl": b'{"n": "x"}', "parquet": parquet(pa.table({"n": ["x"]}))}[shape])
    link("in/day=1/a", target="cache/a")
    link("in/day=2/a", target="cache/a")
    link("in/day=3", target="cache")
    expected = [{"day": day, "n": "x"} for day in "123"]
    assert read(way, shape) == expected
    assert [row for batch in batches(way, shape) for row in batch.to_pylist()] == expected


def test_link_without_new_columns_adds_no_rows() -> None:
    write("in/cache/a", b"n\nx\n")
    write("in/day=2/a", b"n\ny\n")
    link("in/day=1/a", target="in/cache/a")
    link("in/latest", target="in/day=2")
    assert read("in", "csv") == [{"day": "1", "n": "x"}, {"day": "2", "n": "y"}]
    assert read("in/latest", "csv") == [{"day": "2", "n": "y"}]


@pytest.mark.parametrize(
    "shape", [Csv(types={"amount": "int64"}), Csv(names=("Amount",), header=True, types={"amount": "int64"})]
)
def test_csv_type_for_unknown_column_is_rejected(shape: Csv) -> None:
    write("in/a", b"Amount\n9\n")
    write("in/empty", b"\n")
    with pytest.raises(SpecError, match=r"types= names 'amount', which the CSV input lacks; its columns are 'Amount'"):
        plan_of("in", shape)


def test_typed_csv_column_may_be_absent_but_not_misspelled() -> None:
    shape = Csv(types={"amount": "int64"})
    write("in/a", b"id,amount\n0,9\n")
    write("in/b", b"id\n1\n")
    assert read("in", shape) == [{"id": "0", "amount": 9}, {"id": "1"}]
    write("in/c", b" Amount\n10\n")
    with pytest.raises(SpecError, match=r"is spelt 'Amount' in .*in/c"):
        read("in", shape)


def test_csv_types_apply_to_path_columns() -> None:
    shape = Csv(types={"day": "int64"})
    write("in/day=10/a", b"n\nx\n")
    assert read("in", shape) == batches("in", shape)[0].to_pylist() == [{"day": 10, "n": "x"}]
    write("in/day=old/a", b"n\nx\n")
    with pytest.raises(BadInput, match="column day in its path: 'old' is not a valid int64"):
        read("in", shape)


def test_parquet_page_checksums_are_verified() -> None:
    data = parquet(pa.table({"n": [1, 1000]}), compression="none", write_page_checksum=True)
    write("a.parquet", data)
    assert read("a.parquet", "parquet") == [{"n": 1}, {"n": 1000}]
    write("a.parquet", data.replace(struct.pack("<q", 1000), struct.pack("<q", 1001), 1))
    for reader in (read, batches):
        with pytest.raises(BadInput, match=r"a\.parquet.*checksum"):
            reader("a.parquet", "parquet")


def test_duplicate_parquet_column_names_are_rejected_for_rows() -> None:
    pair = [pa.array([1]), pa.array([2])]
    table = pa.table([*pair, pa.StructArray.from_arrays(pair, ["x", "x"]), pair[0]], names=["id", "id", "s", "n"])
    write("a.parquet", parquet(table))
    with pytest.raises(BadInput, match="two columns named 'id'"):
        read("a.parquet", "parquet")
    with pytest.raises(BadInput, match="two columns named 'id'"):
        read("a.parquet", Parquet(columns=("id",)))
    with pytest.raises(BadInput, match="two columns named 'x' in 's'"):
        read("a.parquet", Parquet(columns=("s",)))
    assert read("a.parquet", Parquet(columns=("n",))) == [{"n": 1}]
    assert batches("a.parquet", "parquet")[0].columns[:2] == pair


@pytest.mark.parametrize("in_blocks", [False, True])
def test_sequence_file_with_zstd_is_read(in_blocks: bool) -> None:
    def sized(data: bytes) -> bytes:
        return bytes([len(data)]) + data

    pack, mark = partial(pa.compress, codec="zstd", asbytes=True), bytes(range(16))
    head = b"SEQ\x06" + sized(b"org.apache.hadoop.io.Text") * 2 + bytes([1, in_blocks])
    head += sized(b"org.apache.hadoop.io.compress.ZStandardCodec") + bytes(4) + mark
    key, value = sized(b"tea"), sized(b"green")
    record = struct.pack(">ii", len(key + pack(value)), len(key)) + key + pack(value)
    block = b"\xff" * 4 + mark + b"\x01" + b"".join(sized(pack(data)) for data in (b"\x04", key, b"\x06", value))
    write("a.seq", head + (block if in_blocks else record))
    assert read("a.seq", "sequence") == [("tea", "green")]


@pytest.mark.parametrize("padding", [4, 512, 3 << 20])
@pytest.mark.parametrize("codec", [lzma, bz2])
def test_padding_after_streams_is_skipped(codec: Any, padding: int) -> None:
    write("a", (codec.compress(TEXT) + bytes(padding)) * 2)
    assert read("a") == LINES * 2


@pytest.mark.parametrize("codec", [lzma, bz2])
def test_corrupt_later_stream_raises(codec: Any) -> None:
    stream = codec.compress(TEXT)
    for second in (stream[:-5], b"?" + stream[1:]):
        write("a", stream + second)
        with pytest.raises(BadCompression):
            read("a")


class Handler(http.server.SimpleHTTPRequestHandler):
    """A handler like that of `python -m http.server`. The query string selects other server behaviors."""

    def do_GET(self) -> None:
        name, _, kind = self.path[1:].partition("?")
        if name in ("400/*", "403/*"):
            self.send_error(int(name[:3]))
            return
        if not kind:
            super().do_GET()
            return

        data, status, headers = Path(name).read_bytes(), 200, {}
        if kind == "ranges" and (asked := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))):
            start, size, data = int(asked[1]), len(data), data[int(asked[1]) : int(asked[2]) + 1]
            status, part = (206, f"{start}-{start + len(data) - 1}") if data else (416, "*")
            headers["Content-Range"] = f"bytes {part}/{size}"
        if kind.startswith("gzip"):
            data, headers["Content-Encoding"] = gzip.compress(data, mtime=0), "gzip"
        if kind == "chunks-cut":
            data, headers["Transfer-Encoding"] = b"%x\r\n%b\r\n" % (len(data), data), "chunked"
        elif kind in ("ranges", "cut") or (kind == "silent-cut" and "Range" in self.headers):
            headers["Content-Length"] = str(len(data))

        self.send_response(503 if kind == "busy" else status)
        for header in headers.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(data[:-16] if kind in ("cut", "silent-cut", "gzip-cut") else data)

    def log_message(self, *arguments: Any) -> None:
        pass


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as running:
        threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{running.server_port}"
        running.shutdown()


@pytest.mark.parametrize("path", ["in/a.txt", "in/a.txt?ranges", "in/a.txt?unsized", "in/a.txt?gzip", "in", "in/*.txt"])
def test_http_file_is_read_once_with_any_server(server: str, path: str) -> None:
    write("in/a.txt", TEXT)
    assert read(f"{server}/{path}", split_bytes=300) == LINES
    assert len(plan_of(f"{server}/{path}", split_bytes=300).splits) == (3 if path.endswith("ranges") else 1)


@pytest.mark.parametrize("kind", ["", "?ranges"])
def test_http_serves_parquet_pages_and_empty_files(server: str, kind: str) -> None:
    write("a.parquet", parquet(pa.table({"n": [1, 2]}), row_group_size=1))
    write("a.html", b'<a href="b.html">')
    write("empty", b"")
    assert read(f"{server}/a.parquet{kind}", "parquet", split_bytes=50) == [{"n": 1}, {"n": 2}]
    assert read(f"{server}/a.html{kind}") == ['<a href="b.html">']
    assert read(f"{server}/empty{kind}") == []


@pytest.mark.parametrize("status", [400, 403])
def test_http_glob_works_on_server_that_rejects_asterisks(server: str, status: int) -> None:
    write(f"{status}/a.txt", TEXT)
    assert read(f"{server}/{status}/*") == LINES


def test_http_index_has_partition_columns(server: str) -> None:
    write("in/day=1/a.csv", b"n\nx\n")
    write("in/index.html", b'<a href="?C=N;O=D">Name</a> <a href="day%3D1/">day=1/</a>')
    assert read(f"{server}/in/", "csv") == [{"day": "1", "n": "x"}]


@pytest.mark.parametrize("kind", ["cut", "silent-cut", "chunks-cut", "gzip-cut"])
def test_truncated_download_raises(server: str, kind: str) -> None:
    write("a", TEXT)
    with pytest.raises((OSError, BadCompression), match="truncated"):
        read(f"{server}/a?{kind}")


def test_http_errors_are_reported(server: str) -> None:
    write("a", TEXT)
    with pytest.raises(SpecError, match="gone: No such file"):
        plan_of(f"{server}/gone")
    with pytest.raises(OSError, match="HTTP 503"):
        read_range(*open_filesystem(f"{server}/a?busy"), start=0, end=9)
    with pytest.raises(OSError, match="did not send the range that begins at byte 5"):
        read_range(*open_filesystem(f"{server}/a"), start=5, end=9)


def test_short_read_from_store_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    filesystem, path = open_filesystem("memory://short")
    filesystem.pipe_file(path, TEXT)
    monkeypatch.setattr(filesystem, "cat_file", lambda path, start, end: TEXT[:-1][start:end])
    with open_input("memory://short") as file, pytest.raises(OSError, match="truncated"):
        file.read()
