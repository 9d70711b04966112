"""The API's TLS certificate: self-signed and bound to the node id, unless the operator configures one from a CA.

The self-signed certificate and its key are in `api.pem` in the data directory, and are regenerated when the node's key or host
names change. To export the certificate for other clients, run `openssl x509 -in api.pem -out node.crt`.
"""

from __future__ import annotations

import datetime
import socket
import ssl
from collections.abc import Iterable
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from cryptography.x509.oid import NameOID, ObjectIdentifier

from formation.core.crypto.keys import KeyPair
from formation.core.crypto.node_certificate import EXTENSION_OID, make_extension, node_of_extension
from formation.core.errors import DeniedError, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.files.user_file import check_pem_file

FILE_NAME = "api.pem"
# A short lifetime would add no security: anyone who has this key also has the node's data directory.
LIFETIME = datetime.timedelta(days=3650)
# A machine without a hardware clock may boot days behind, and must not replace a certificate that clients have copied.
_VALID_FROM = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
_OID = ObjectIdentifier(EXTENSION_OID)


def own_certificate(data_dir: Path, key: KeyPair, names: Iterable[str], *, file_name: str = FILE_NAME) -> Path:
    """Return the path of the self-signed certificate, generating it unless a valid one exists for this node and these names.

    Args:
      key: the node's key.
      names: host names and addresses of the API, for clients that verify them.

    Raises:
      HostError: the file cannot be written.
    """
    path = data_dir / file_name
    wanted = frozenset(names) | {"localhost", "127.0.0.1", "::1", socket.gethostname()}
    if not _is_for(path, key, wanted):
        with host_errors(f"cannot write {path}", hint="check free space on the node's disk"):
            replace_durably(path, _make(key, wanted), mode=0o600)
    return path


def check_certificate(path: Path) -> None:
    """Raise `UsageError` unless the file holds a certificate and its key. The server's own error would be obscure."""
    try:
        if path.exists():
            check_pem_file(path, prefix="node.api_certificate: ")
        ssl.create_default_context(ssl.Purpose.CLIENT_AUTH).load_cert_chain(path)
    except OSError as exc:
        raise UsageError(
            f"node.api_certificate: cannot load a certificate and its key from {path}: {exc.strerror or exc}",
            hint="put both in one PEM file: cat fullchain.pem privkey.pem > api.pem",
        ) from exc


def _is_for(path: Path, key: KeyPair, names: frozenset[str]) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        extension = certificate.extensions.get_extension_for_oid(_OID).value
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        spki = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        assert isinstance(extension, x509.UnrecognizedExtension)
        is_ours = node_of_extension(extension.value, spki) == key.node_id
    except (OSError, ValueError, x509.ExtensionNotFound, DeniedError):
        return False
    renewal = certificate.not_valid_after_utc - datetime.timedelta(days=30)
    is_valid = certificate.not_valid_before_utc <= datetime.datetime.now(datetime.UTC) <= renewal
    return is_ours and is_valid and set(found) == set(map(_general_name, names))


def _make(key: KeyPair, names: frozenset[str]) -> bytes:
    own = ec.generate_private_key(ec.SECP256R1())
    spki = own.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, str(key.node_id))])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(own.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_VALID_FROM)
        .not_valid_after(datetime.datetime.now(datetime.UTC) + LIFETIME)
        .add_extension(x509.SubjectAlternativeName(map(_general_name, sorted(names))), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.UnrecognizedExtension(_OID, make_extension(key.sign, key.public_key, spki)), critical=False)
        .sign(own, hashes.SHA256())
    )
    secret = own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return certificate.public_bytes(Encoding.PEM) + secret


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)
