"""Loads the ingress's TLS certificates from the operator's directory.

The directory holds `NAME.pem` files with a chain and its key, or subdirectories with `fullchain.pem` and `privkey.pem`, as ACME
clients create them. Hostnames come from each certificate's subjectAltName. An unusable file is reported, and its previous
certificate stays in use.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from functools import lru_cache
from hashlib import sha256
from pathlib import Path

from formation.core.errors import HostError, UsageError
from formation.core.files.user_file import check_pem_file

CERTIFICATE_COUNT_MAX = 1_000
# A chain and its key must fit in one command of HAProxy's runtime API. They usually have 3 to 8 KiB.
PEM_SIZE_MAX_BYTES = 32 * 1024

_Loaded = tuple[tuple[str, ...], str]
"""A certificate's hostnames, and its chain and key as PEM."""
_Version = tuple[tuple[int, int, int], ...]
"""The (inode, change time, size) of a certificate's files."""


class Certificates:
    """The certificates in a directory, or none if `folder` is None."""

    def __init__(self, folder: Path | None) -> None:
        self.problems: dict[str, str] = {}
        """Unusable files, with the reason."""
        self.pems: dict[str, str] = {}
        """The chain and key for each hostname; wildcard names start with `*.`."""
        self.folder = folder
        self._loaded: dict[Path, _Loaded] = {}
        self._attempts: dict[Path, tuple[_Version, str]] = {}
        """The version of each certificate that was last read, and the error if it was unusable."""

    def refresh(self) -> None:
        """Read the files that have changed. Blocks."""
        if self.folder is None:
            self.problems, self.pems = {}, {}
            return
        try:
            pairs = sorted(_pairs(self.folder))[:CERTIFICATE_COUNT_MAX]
        except OSError as exc:
            self.problems = {str(exc.filename): str(exc.strerror)}
            return
        self._attempts = {chain: self._load(chain, key) for chain, key in pairs}
        self._loaded = {chain: self._loaded[chain] for chain, _ in pairs if chain in self._loaded}
        self.problems = {what: why for what, _, why in (error.partition(": ") for _, error in self._attempts.values() if error)}
        self.pems = {name: pem for names, pem in self._loaded.values() for name in names}

    def _load(self, chain: Path, key: Path) -> tuple[_Version, str]:
        try:
            version = tuple((state.st_ino, state.st_ctime_ns, state.st_size) for state in (chain.stat(), key.stat()))
        except OSError as exc:
            return (), f"{exc.filename}: {exc.strerror}"
        if chain in self._attempts and self._attempts[chain][0] == version:
            return self._attempts[chain]
        try:
            self._loaded[chain] = read_certificate(chain, key)
        except HostError as exc:
            return version, exc.message
        return version, ""


def read_certificate(chain: Path, key: Path) -> tuple[tuple[str, ...], str]:
    """Return a certificate's hostnames, and its chain and key re-encoded as PEM, without any other text of the files.

    Raises:
      HostError: the certificate or key is unusable.
    """
    # Imported lazily, because only nodes that terminate TLS need it.
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

    def no_password() -> str:
        raise HostError(
            f"{key}: the key is protected by a password",
            hint="store the key without a password, readable only by the node's user",
        )

    try:
        for path in dict.fromkeys((chain, key)):
            check_pem_file(path)
        certificates = x509.load_pem_x509_certificates(chain.read_bytes())
        subjects = certificates[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        # OpenSSL checks that the key belongs to the certificate and is strong enough.
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(chain, key, password=no_password)
        secret = load_pem_private_key(key.read_bytes(), None, unsafe_skip_rsa_key_validation=True)
        pem = b"".join(each.public_bytes(Encoding.PEM) for each in certificates)
        pem += secret.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    except UsageError as exc:
        raise HostError(exc.message, hint=exc.hint) from exc
    except x509.ExtensionNotFound as exc:
        raise HostError(
            f"{chain}: the certificate contains no hostname", hint="use a certificate with a subjectAltName"
        ) from exc
    except (
        OSError,
        TypeError,
        ValueError,
        UnsupportedAlgorithm,
        x509.InvalidVersion,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ) as exc:
        # OpenSSL's errors are OSErrors with their own text.
        reason = exc.strerror if isinstance(exc, OSError) and exc.strerror else exc
        raise HostError(f"{chain}: {reason}", hint="check that the file is PEM and that the node's user can read it") from exc
    if len(pem) > PEM_SIZE_MAX_BYTES:
        raise HostError(f"{chain}: the chain and key exceed {PEM_SIZE_MAX_BYTES} bytes", hint="use a shorter chain")
    return tuple(name.lower() for name in subjects.get_values_for_type(x509.DNSName)), pem.decode()


def certificate_path(folder: Path, name: str) -> Path:
    """Return the file of the certificate that the node orders for a hostname or wildcard."""
    # A hostname may be longer than a file name.
    return folder / f"acme-{name[:200].replace('*', '_')}-{sha256(name.encode()).hexdigest()[:16]}.pem"


@lru_cache(maxsize=CERTIFICATE_COUNT_MAX)
def validity_of(pem: str) -> tuple[float, float]:
    """Return when a certificate from `read_certificate` begins and ends, in seconds since the Unix epoch."""
    from cryptography import x509

    certificate = x509.load_pem_x509_certificate(pem.encode())
    return certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()


def _pairs(folder: Path) -> Iterator[tuple[Path, Path]]:
    """Yield the (chain, key) paths of each certificate in a directory."""
    for entry in folder.iterdir():
        chain, key = entry / "fullchain.pem", entry / "privkey.pem"
        if entry.suffix == ".pem":
            yield entry, entry
        elif chain.exists() and key.exists():
            yield chain, key
