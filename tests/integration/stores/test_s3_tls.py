"""S3 over TLS, with a server whose certificate is signed by a private CA."""

import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from jobrunner.cluster.certificates import make_certificates
from jobrunner.data.storage.s3_filesystem import S3FileSystem


class OneObject(BaseHTTPRequestHandler):
    """Answers every GET with the same content, and closes the connection."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "3")
        self.end_headers()
        self.wfile.write(b"tea")


@pytest.fixture
def port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_credentials: None) -> Iterator[int]:
    """The port of a server that has a certificate for localhost from the CA in `tmp_path`."""
    monkeypatch.setattr("jobrunner.cluster.certificates.SERVER_NAME", "localhost")
    monkeypatch.setattr("jobrunner.data.storage.retries.TRIES_MAX", 1)
    certificates = make_certificates(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates.cert, certificates.key)
    with HTTPServer(("127.0.0.1", 0), OneObject) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        yield server.server_port
        server.shutdown()


def test_server_is_trusted_only_through_its_ca_and_name(
    port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect(host: str) -> S3FileSystem:
        return S3FileSystem(anon=True, endpoint_url=f"https://{host}:{port}")

    bundle = tmp_path / "ca.pem"
    monkeypatch.setenv("AWS_CA_BUNDLE", str(bundle))
    trusting = connect("localhost")
    assert trusting.cat_file("test/a") == b"tea"
    with pytest.raises(OSError, match=r"mismatch|doesn't match"):
        connect("127.0.0.1").cat_file("test/a")

    monkeypatch.delenv("AWS_CA_BUNDLE")
    with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
        connect("localhost").cat_file("test/a")

    # A new connection does not parse the bundle again.
    bundle.write_text("")
    assert trusting.cat_file("test/a") == b"tea"
