#!/usr/bin/env bash
# If a chunked HTTP response in a web archive has a trailer, warcio appends a mangled copy of that trailer to the page.
# The page "hello" with the trailer Server-Timing is read as "hello0\r\nrver-Timing: ...", without an error or a warning.
# Trailers are valid HTTP/1.1, and Python's http.client reads the same response correctly.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages warcio==1.8.2
PYTHONPATH=packages python3 - <<'PYTHON'
import http.client
import io
import types

from warcio.archiveiterator import ArchiveIterator
from warcio.warcwriter import BufferWARCWriter


def response(trailer):
    return b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n" + trailer + b"\r\n"


def by_warcio(data):
    writer = BufferWARCWriter()
    writer.write_record(writer.create_warc_record("http://example.com/", "response", io.BytesIO(data), len(data)))
    return next(ArchiveIterator(writer.get_stream())).content_stream().read()


def by_http_client(data):
    parsed = http.client.HTTPResponse(types.SimpleNamespace(makefile=lambda mode: io.BytesIO(data)))
    parsed.begin()
    return parsed.read()


plain, with_trailer = response(b""), response(b"Server-Timing: db;dur=53\r\n")
seen = by_warcio(plain), by_http_client(with_trailer), by_warcio(with_trailer)
print("warcio without a trailer: %r\nhttp.client with one: %r\nwarcio with one: %r" % seen)
assert seen == (b"hello", b"hello", b"hello0\r\nrver-Timing: db;dur=53\r\n\r\n")
PYTHON
