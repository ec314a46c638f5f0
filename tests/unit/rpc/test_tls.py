"""TLS: who shows no certificate of the cluster's own authority is turned away."""

from pathlib import Path

import msgspec
import pytest
from cryptography import x509

from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import create_cluster_dir
from jobrunner.errors import SpecError, Unavailable
from jobrunner.rpc.dialing import fetch, new_session
from jobrunner.rpc.tls import Certificates, certificates_of
from jobrunner.spec.settings import ClusterSection, Settings
from tests.support.rpc_fakes import SETTINGS, TOKEN, Answer, Ask, Recorder, dial, outcome, run, serving


def settings_with(made: Certificates) -> Settings:
    cluster = ClusterSection(tls_ca=made.ca, tls_cert=made.cert, tls_key=made.key)
    return msgspec.structs.replace(SETTINGS, cluster=cluster)


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
def test_processes_of_one_cluster_speak_through_tls(tmp_path: Path, loop: str) -> None:
    """Without it the token of the cluster would be read on the way."""
    settings = settings_with(make_certificates(tmp_path))

    async def main() -> None:
        async with serving(Recorder(), settings=settings) as server:
            link = await dial(server.address, settings=settings)
            assert await link.call(Ask("hello", b"x" * 50_000), timeout_s=60) == Answer("HELLO", b"x" * 50_000)
            session = new_session(TOKEN, certificates_of(settings.cluster))
            assert (
                type(await outcome(fetch(session, server.address, "/none", bytes_max=9, timeout_s=60)))
                is not Unavailable
            )
            await session.close()
            await link.close()

    run(main, loop=loop)


def test_a_stranger_s_certificate_and_none_are_turned_away(tmp_path: Path) -> None:
    """A token that has leaked is not enough to be of the cluster; nor is a listener that has only stolen an address."""
    ours = settings_with(make_certificates(tmp_path / "ours"))
    theirs = settings_with(make_certificates(tmp_path / "theirs"))

    async def main() -> None:
        async with serving(Recorder(), settings=ours) as server:
            for settings in (theirs, SETTINGS):
                assert isinstance(await outcome(dial(server.address, settings=settings, timeout_s=2)), Unavailable)
        async with serving(Recorder()) as plain:
            assert isinstance(await outcome(dial(plain.address, settings=ours, timeout_s=2)), Unavailable)

    run(main)


def test_wrong_files_are_named(tmp_path: Path) -> None:
    """A daemon that does not start says which of its three files is wrong."""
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
    from jobrunner.rpc.tls import client_context

    client_context(certificates)


def test_an_address_that_others_reach_needs_tls(tmp_path: Path) -> None:
    """The token would go over the network for everybody to read."""
    with pytest.raises(SpecError, match="certificates"):
        create_cluster_dir(tmp_path / "c", Settings(), workers=0, slots=1, addresses=["far.example:7100"])
    made = make_certificates(tmp_path / "tls")
    found = create_cluster_dir(
        tmp_path / "d", settings_with(made), workers=0, slots=1, addresses=["a.example:7100", "b.example:7100"]
    )
    assert [daemon.address for daemon in found.file.masters] == ["a.example:7100", "b.example:7100"]


def test_other_programs_find_a_name_in_the_certificate(tmp_path: Path) -> None:
    """Prometheus checks one, and could not read metrics over TLS."""
    certificate = x509.load_pem_x509_certificate(Path(make_certificates(tmp_path).cert).read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["jobrunner"]
