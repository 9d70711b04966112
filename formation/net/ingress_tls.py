"""TLS at an ingress node: which name a client wants, and the certificates that the operator gives.

Rules: (1) OpenSSL reads the client's greeting, for the name as for the rest: two readers could differ; (2) keys stay in the
operator's folder and in this process; (3) a file that cannot be used changes nothing: what was read before goes on, and the
node says why.

The folder has `NAME.pem`, a chain of certificates with its key, or folders with `fullchain.pem` and `privkey.pem`, as ACME
clients leave them. Which names a certificate is for, it says itself.
"""

from __future__ import annotations

import ssl
import sys
from collections.abc import Iterator
from pathlib import Path

from formation.core.errors import HostError

# Of a greeting; post-quantum ones have two KiB.
HELLO_SIZE_MAX_BYTES = 32 * 1024
# unrecognized_name (RFC 6066), fatal: a client can say what is wrong.
UNKNOWN_NAME = bytes.fromhex("15030100020270")
CERTIFICATE_COUNT_MAX = 1_000
_FILE_SIZE_MAX_BYTES = 1024 * 1024

Seen = tuple[tuple[str, int, int], ...]
"""(path, time of change, size) of each file."""


class _Reader:
    """Reads greetings up to the name. One for all: nothing awaits between its bytes and its word."""

    def __init__(self) -> None:
        self._name: str | None = None
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.sni_callback = self._note

    def _note(self, _: object, name: str | None, __: ssl.SSLContext) -> int:
        self._name = (name or "").lower().rstrip(".")
        # No more is wanted of it.
        return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME

    def take_name(self) -> str | None:
        """What was read since the last time."""
        name, self._name = self._name, None
        return name


_READER = _Reader()


class Hello:
    """A client's greeting, until it says which name it wants."""

    def __init__(self) -> None:
        self._incoming = ssl.MemoryBIO()
        self._ended = _READER.context.wrap_bio(self._incoming, ssl.MemoryBIO(), server_side=True)
        self.name: str | None = None
        """Lower case; empty: it wants none; None: more is needed."""

    def feed(self, data: bytes) -> None:
        """Read on.

        Raises:
          ConnectionResetError: that is no greeting.
        """
        self._incoming.write(data)
        # Of a name that is not ASCII `ssl` prints a traceback before it refuses it, and visitors would fill the log with those.
        hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
        try:
            self._ended.do_handshake()
        except ssl.SSLWantReadError:
            return
        except ssl.SSLError as exc:
            self.name = _READER.take_name()
            if self.name is None:
                raise ConnectionResetError("not TLS") from exc
        finally:
            sys.unraisablehook = hook


class Certificates:
    """What the operator's folder has.

    Args:
      folder: None: there is none.
    """

    def __init__(self, folder: Path | None) -> None:
        self.lacks: tuple[str, ...] = ()
        """Files that cannot be used, and why."""
        self._folder = folder
        self._seen: Seen = ()
        if folder is not None:
            # The program gives up its rights to all files but these soon: a folder that is made later it could not read.
            import cryptography.x509  # noqa: F401

            if not folder.is_dir():
                self.lacks = (f"{folder}: there was no such folder when the node started",)
                self._folder = None
        self._contexts: dict[str, ssl.SSLContext] = {}
        """By name, `*.` before those of a whole domain."""

    def names(self) -> tuple[str, ...]:
        """All that there are certificates for."""
        return tuple(sorted(self._contexts))

    def find(self, name: str) -> ssl.SSLContext | None:
        """What ends TLS for a name."""
        return self._contexts.get(name) or self._contexts.get("*." + name.partition(".")[2])

    def refresh(self) -> None:
        """Look at the folder, and read it again if anything there has changed."""
        if self._folder is None:
            return
        try:
            pairs = sorted(_pairs(self._folder))
            states = [(path, path.stat()) for pair in pairs for path in pair]
        except OSError as exc:
            self.lacks = (f"{exc.filename}: {exc.strerror}",)
            return
        seen = tuple((str(path), state.st_mtime_ns, state.st_size) for path, state in states)
        if seen == self._seen:
            return
        lacks: list[str] = []
        found: dict[str, ssl.SSLContext] = {}
        for chain, key in pairs[:CERTIFICATE_COUNT_MAX]:
            try:
                names, context = read_certificate(chain, key)
            except HostError as exc:
                lacks.append(exc.message)
                # One that is being written anew: its names keep what they had.
                continue
            found |= dict.fromkeys(names, context)
        self._contexts = (self._contexts if lacks else {}) | found
        self._seen, self.lacks = seen, tuple(lacks)


def read_certificate(chain: Path, key: Path) -> tuple[tuple[str, ...], ssl.SSLContext]:
    """(the names that it is for, what ends TLS with it).

    Raises:
      HostError: it cannot be used; says why.
    """
    # Only a node that ends TLS pays for the import.
    from cryptography import x509

    def no_password() -> str:
        raise HostError(f"{key}: the key wants a password", hint="write it without one, readable by the node's user alone")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])
    try:
        with chain.open("rb") as file:
            certificate = x509.load_pem_x509_certificate(file.read(_FILE_SIZE_MAX_BYTES))
        subjects = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        context.load_cert_chain(chain, key, password=no_password)
    except x509.ExtensionNotFound as exc:
        raise HostError(f"{chain}: the certificate names no host", hint="it needs subjectAltName") from exc
    except (OSError, ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as exc:
        # OpenSSL's errors are OSErrors, with texts of its own.
        reason = exc.strerror if isinstance(exc, OSError) and exc.strerror else exc
        raise HostError(f"{chain}: {reason}", hint="is it PEM, and may the node's user read it?") from exc
    return tuple(name.lower() for name in subjects.get_values_for_type(x509.DNSName)), context


def _pairs(folder: Path) -> Iterator[tuple[Path, Path]]:
    """(chain, key) of each certificate in a folder."""
    for entry in folder.iterdir():
        chain, key = entry / "fullchain.pem", entry / "privkey.pem"
        if entry.suffix == ".pem":
            yield entry, entry
        elif chain.exists() and key.exists():
            yield chain, key
