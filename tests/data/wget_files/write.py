"""Write the files in this directory. Needs GNU Wget and pyarrow: `python write.py`."""

import gzip
import socketserver
import subprocess
import threading
from pathlib import Path

import pyarrow as pa

PAGE = b"<p>caf\xc3\xa9</p>" * 10


def chunked(data, trailer=b""):
    return b"".join(b"%x\r\n%s\r\n" % (len(part), part) for part in (data[:9], data[9:])) + b"0\r\n%s\r\n" % trailer


def response(body, *headers, end=b"\r\n"):
    if b"Transfer-Encoding: chunked" not in headers:
        headers += (b"Content-Length: %d" % len(body),)
    return end.join([b"HTTP/1.1 200 OK", b"Connection: close", *headers, b"", body])


RESPONSES = {
    "plain": response(PAGE),
    "gzip": response(gzip.compress(PAGE), b"Content-Encoding: gzip"),
    "x-gzip": response(gzip.compress(PAGE), b"Content-Encoding: x-gzip"),
    "br": response(pa.compress(PAGE, "brotli", asbytes=True), b"Content-Encoding: br"),
    "chunked": response(chunked(PAGE), b"Transfer-Encoding: chunked"),
    "gzip-chunked": response(chunked(gzip.compress(PAGE)), b"Transfer-Encoding: chunked", b"Content-Encoding: gzip"),
    "trailer": response(chunked(PAGE, b"Expires: 0\r\n"), b"Transfer-Encoding: chunked"),
    "line-feeds": response(PAGE, end=b"\n"),
    "long-headers": response(PAGE, *[b"Link: " + b"x" * 994] * 40),
}


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        request = list(iter(self.rfile.readline, b"\r\n"))
        self.wfile.write(RESPONSES[request[0].split()[1][1:].decode()])


with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
    threading.Thread(target=server.serve_forever, daemon=True).start()
    urls = [f"http://127.0.0.1:{server.server_address[1]}/{name}" for name in RESPONSES]
    options = ["--quiet", "--no-proxy", "--warc-file=pages", "--no-warc-keep-log", "--output-document=/dev/null"]
    subprocess.run(["wget", *options, *urls], cwd=Path(__file__).parent, check=True)
    server.shutdown()
