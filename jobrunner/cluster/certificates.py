"""TLS certificate generation for `jobrunner cluster certificates DIR`.

    DIR/ca.pem  cert.pem  key.pem     for daemons and administrators; other users get only ca.pem
    DIR/ca.key                        signs new certificates; store it separately

All of a cluster's processes share one certificate, signed by the cluster's own CA. Any process with key.pem and the
cluster token is part of the cluster.
"""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from jobrunner.cluster.directory import write_private
from jobrunner.protocol.rpc.tls import Certificates
from jobrunner.support.errors import SpecError
from jobrunner.support.extras import install_command

VALIDITY_DAYS = 3650

# jobrunner verifies only the CA, but clients such as Prometheus require a name.
SERVER_NAME = "jobrunner"


def make_certificates(directory: Path) -> Certificates:
    """Write the four files. Raises SpecError if any exists or `cryptography` is not installed."""
    try:
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec
    except ImportError:
        raise SpecError(f"certificates need the library cryptography: {install_command('tls')}") from None
    paths = {name: directory / name for name in ("ca.pem", "ca.key", "cert.pem", "key.pem")}
    for path in paths.values():
        if path.exists():
            raise SpecError(f"{path} already exists: choose another directory, or delete it first")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    now = datetime.now(UTC)

    def common_name(text: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)])

    def certificate_pem(name: str, key: ec.EllipticCurvePrivateKey) -> bytes:
        is_ca = key is ca_key
        usage = x509.KeyUsage(
            digital_signature=True,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            key_cert_sign=is_ca,
            crl_sign=is_ca,
            encipher_only=False,
            decipher_only=False,
        )
        certificate = (
            x509.CertificateBuilder()
            .subject_name(common_name(name))
            .issuer_name(common_name(ca_name))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            # Allow for clock skew.
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + timedelta(days=VALIDITY_DAYS))
            .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)]), critical=False)
            # RFC 5280 requires these three, and Python 3.13 and later enforce that by default.
            .add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
            .sign(ca_key, hashes.SHA256())
        )
        return certificate.public_bytes(serialization.Encoding.PEM)

    def private_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
        return key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )

    ca_key = ec.generate_private_key(ec.SECP256R1())
    member_key = ec.generate_private_key(ec.SECP256R1())
    ca_name = "jobrunner cluster authority"
    write_private(paths["ca.key"], private_pem(ca_key))
    write_private(paths["ca.pem"], certificate_pem(ca_name, ca_key))
    write_private(paths["key.pem"], private_pem(member_key))
    write_private(paths["cert.pem"], certificate_pem("jobrunner cluster", member_key))
    return Certificates(*(str(paths[name].absolute()) for name in ("ca.pem", "cert.pem", "key.pem")))
