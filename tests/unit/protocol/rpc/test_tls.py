"""Tests for mutual TLS with the cluster's own CA."""

import asyncio
import socket
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import create_cluster_dir
from jobrunner.protocol.rpc.dialer import ClusterSession, Dialer, fetch
from jobrunner.protocol.rpc.tls import Certificates, certificates_of
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import ClusterUnavailable, Denied, SpecError
from jobrunner.support.settings.structs import ClusterSection, Settings
from tests.support.fakes.rpc import (
    SETTINGS,
    TOKEN,
    EchoRequest,
    EchoResponse,
    Recorder,
    dial,
    outcome,
    run,
    serving,
    until,
)


def settings_with(made: Certificates) -> Settings:
    cluster = ClusterSection(tls_ca=made.ca, tls_cert=made.cert, tls_key=made.key)
    return msgspec.structs.replace(SETTINGS, cluster=cluster)


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
def test_cluster_processes_communicate_over_tls(tmp_path: Path, loop: str) -> None:
    settings = settings_with(make_certificates(tmp_path))

    async def main() -> None:
        async with serving(Recorder(), settings=settings) as server:
            link = await dial(server.address, settings=settings)
            assert await link.call(EchoRequest("hello", b"x" * 50_000), timeout_s=60) == EchoResponse(
                "HELLO", b"x" * 50_000
            )
            session = ClusterSession(TOKEN, certificates_of(settings.cluster))
            assert (
                type(await outcome(fetch(session, server.address, "/none", bytes_max=9, timeout_s=60)))
                is not ClusterUnavailable
            )
            async with session.client.get(session.url(server.address, "/none")) as response:
                assert response.status == 404
            for headers, status in (({"Host": "any.example"}, 404), ({"Origin": "https://any.example"}, 403)):
                async with session.client.get(session.url(server.address, "/none"), headers=headers) as response:
                    assert response.status == status
            await session.close()
            await link.close()
            await (await dial(server.address.replace("127.0.0.1", "localhost"), settings=settings)).close()

    run(main, loop=loop)


def test_foreign_or_missing_certificate_is_rejected(tmp_path: Path) -> None:
    """Neither a leaked token nor a hijacked address is enough to join the cluster."""
    ours = settings_with(make_certificates(tmp_path / "ours"))
    theirs = settings_with(make_certificates(tmp_path / "theirs"))

    async def main() -> None:
        async with serving(Recorder(), settings=ours) as server:
            for settings in (theirs, SETTINGS):
                assert isinstance(
                    await outcome(dial(server.address, settings=settings, timeout_s=2)), ClusterUnavailable
                )
        async with serving(Recorder()) as plain:
            assert isinstance(await outcome(dial(plain.address, settings=ours, timeout_s=2)), ClusterUnavailable)

    run(main)


def expired_copy(made: Certificates) -> Certificates:
    directory = Path(made.ca).parent
    ca_key = serialization.load_pem_private_key((directory / "ca.key").read_bytes(), None)
    valid = x509.load_pem_x509_certificate(Path(made.cert).read_bytes())
    end = valid.not_valid_before_utc
    builder = x509.CertificateBuilder(
        valid.issuer, valid.subject, valid.public_key(), 1, end - timedelta(days=1), end, list(valid.extensions)
    )
    path = directory / "expired.pem"
    path.write_bytes(builder.sign(ca_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    return msgspec.structs.replace(made, cert=str(path))


@pytest.mark.parametrize("side", ["server", "client"])
def test_expired_certificate_is_logged_as_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, side: str
) -> None:
    made = make_certificates(tmp_path)
    settings = {"server": settings_with(made), "client": settings_with(made), side: settings_with(expired_copy(made))}
    caplog.set_level("WARNING")

    async def main() -> None:
        async with serving(Recorder(), settings=settings["server"]) as server:
            dialer = Dialer(
                lambda: dial(server.address, settings=settings["client"]),
                on_up=print,
                on_down=print,
                on_failure=lambda: None,
                backoff=Backoff(first_s=1.0, max_s=1.0),
            )
            await until(lambda: "certificate has expired" in caplog.text)
            await dialer.stop()

    run(main, loop="uvloop")


def test_error_names_invalid_tls_file(tmp_path: Path) -> None:
    made = make_certificates(tmp_path)
    with pytest.raises(SpecError, match="already"):
        make_certificates(tmp_path)
    with pytest.raises(SpecError, match="all three"):
        certificates_of(ClusterSection(tls_ca=made.ca))
    assert certificates_of(ClusterSection()) is None
    for wrong, word in (
        (Certificates("none.pem", made.cert, made.key), "none.pem"),
        (Certificates(made.key, made.cert, made.key), "tls_ca"),
        (Certificates(made.ca, made.cert, str(tmp_path / "ca.key")), "certificate and its key"),
    ):
        with pytest.raises(SpecError, match=word):
            new_session_of(wrong)


def new_session_of(certificates: Certificates) -> None:
    from jobrunner.protocol.rpc.tls import client_context

    client_context(certificates)


def test_public_address_requires_tls(tmp_path: Path) -> None:
    """Otherwise the token would cross the network in plain text."""
    with pytest.raises(SpecError, match="certificates"):
        create_cluster_dir(tmp_path / "c", Settings(), workers=0, slots=1, addresses=["far.example:7100"])
    made = make_certificates(tmp_path / "tls")
    found = create_cluster_dir(
        tmp_path / "d", settings_with(made), workers=0, slots=1, addresses=["a.example:7100", "b.example:7100"]
    )
    assert [daemon.address for daemon in found.file.masters] == ["a.example:7100", "b.example:7100"]


def test_certificate_has_name_for_host_name_verification(tmp_path: Path) -> None:
    """Prometheus verifies the name when it scrapes metrics over TLS."""
    certificate = x509.load_pem_x509_certificate(Path(make_certificates(tmp_path).cert).read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["jobrunner"]


def test_token_does_not_leave_the_machine_without_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio.BaseTransport, "get_extra_info", lambda *_: ("192.0.2.1", 7100))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with pytest.raises(Denied, match=r"ca\.pem"):
            asyncio.run(dial(f"127.0.0.1:{listener.getsockname()[1]}", timeout_s=20))
        accepted, _ = listener.accept()
        with accepted:
            assert accepted.recv(1) == b""


def test_user_without_the_ca_is_told_where_it_belongs(tmp_path: Path) -> None:
    async def main() -> None:
        async with serving(Recorder(), settings=settings_with(make_certificates(tmp_path))) as server:
            with pytest.raises(ClusterUnavailable, match=r"ca\.pem"):
                await fetch(ClusterSession("jr_view_a_0_0_0_0"), server.address, "/none", bytes_max=9, timeout_s=60)

    run(main)
