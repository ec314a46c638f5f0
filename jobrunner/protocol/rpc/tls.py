"""Mutual TLS between cluster processes, with certificates signed by the cluster's own CA.

Host names are not verified, because the CA signs only for this cluster and addresses change. A daemon is identified by
the cluster token and its directory's UUID. A peer with a certificate from another CA is rejected before it can send any
data. A client without a certificate may connect, but `RpcServer` then accepts only a personal token from it.
"""

from functools import lru_cache
from typing import TYPE_CHECKING

import msgspec

from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import ClusterSection

# Importing ssl is slow, and most single-machine clusters do not need it.
if TYPE_CHECKING:
    import ssl


class Certificates(msgspec.Struct, frozen=True):
    """Paths of PEM files: the CA certificate, and a certificate and key that processes may share."""

    ca: str
    cert: str
    key: str


def certificates_of(section: ClusterSection) -> Certificates | None:
    """Return the configured certificates, or None without TLS. Raises SpecError if only some files are set."""
    certificates = Certificates(section.tls_ca, section.tls_cert, section.tls_key)
    are_set = [bool(path) for path in (certificates.ca, certificates.cert, certificates.key)]
    if not any(are_set):
        return None
    if not all(are_set):
        raise SpecError("cluster.tls_ca, cluster.tls_cert, cluster.tls_key: give all three files, or none")
    return certificates


def client_certificates(section: ClusterSection) -> Certificates | None:
    """Like `certificates_of`, for a process that only connects to others. It may have only the CA."""
    if section.tls_ca and not (section.tls_cert or section.tls_key):
        return Certificates(section.tls_ca, cert="", key="")
    return certificates_of(section)


@lru_cache(8)
def server_context(certificates: Certificates) -> "ssl.SSLContext":
    """Return the TLS context for a server. Raises SpecError if a file cannot be used."""
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_OPTIONAL
    return _load(context, certificates)


@lru_cache(8)
def client_context(certificates: Certificates) -> "ssl.SSLContext":
    """Return the TLS context for a client. Raises SpecError if a file cannot be used."""
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # Trusts no CA yet.
    context.check_hostname = False
    return _load(context, certificates)


def _load(context: "ssl.SSLContext", certificates: Certificates) -> "ssl.SSLContext":
    import ssl

    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        context.load_verify_locations(_check_readable(certificates.ca))
    except ssl.SSLError as error:
        raise SpecError(f"cluster.tls_ca: {certificates.ca} contains no certificates: {error.reason}") from None
    if not certificates.cert:
        return context
    try:
        context.load_cert_chain(_check_readable(certificates.cert), _check_readable(certificates.key))
    except ssl.SSLError as error:
        files = f"{certificates.cert} and {certificates.key}"
        raise SpecError(
            f"cluster.tls_cert, tls_key: {files} are not a certificate and its key: {error.reason}"
        ) from None
    return context


def _check_readable(path: str) -> str:
    try:
        with open(path, "rb"):
            return path
    except OSError as error:
        raise SpecError(f"cluster.tls_*: {path} cannot be read: {error.strerror}") from None
