"""The quick import of aiohttp: as safe as the slow one."""

import ssl
import subprocess
import sys

from jobrunner.rpc.aiohttp_import import lazy_context


def test_the_lazy_context_verifies_as_the_default_one_does() -> None:
    """A store's certificate that is not checked is a store that anybody can be."""
    ours, default = lazy_context(), ssl.create_default_context()
    for name in ("verify_mode", "check_hostname", "verify_flags", "options", "minimum_version", "protocol"):
        assert getattr(ours, name) == getattr(default, name), name


def test_certificates_are_read_before_the_first_handshake() -> None:
    """Without them every connection to a store over HTTPS would be refused."""
    context = lazy_context()
    assert context.cert_store_stats() == {"x509": 0, "crl": 0, "x509_ca": 0}
    context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="example.org")
    assert context.cert_store_stats() == ssl.create_default_context().cert_store_stats()


def test_aiohttp_gets_it_and_the_ssl_module_is_as_before() -> None:
    """A user's own contexts, made after the import, must not be ours."""
    code = (
        "import ssl; create = ssl.create_default_context\n"
        "from jobrunner.rpc.aiohttp_import import LazyContext, import_aiohttp\n"
        "import_aiohttp(); import aiohttp.connector\n"
        "assert isinstance(aiohttp.connector._SSL_CONTEXT_VERIFIED, LazyContext)\n"
        "assert ssl.create_default_context is create and 'set_default_verify_paths' not in vars(ssl.SSLContext)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
