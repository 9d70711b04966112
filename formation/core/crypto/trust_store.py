"""The certificate authorities that this host trusts, for connections to registries and other public services.

Python's own default depends on who built it, and HTTP libraries bring their own list. Neither has the authorities that the
host's administrator added.
"""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from ssl import create_default_context
from typing import Any

from formation.core.errors import UsageError

# Debian, Ubuntu and Arch; Fedora; openSUSE; Alpine.
_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)


def trust_store() -> ssl.SSLContext | None:
    """Return a client context that trusts the host's store, `SSL_CERT_FILE` and `SSL_CERT_DIR`; None if there is none of them.

    Raises:
      UsageError: one of them is unreadable or has no certificate.
    """
    files = trusted_files()
    directories = os.environ.get("SSL_CERT_DIR")
    if not files and not directories:
        return None
    return _context(tuple((path, _modified_ns(path)) for path in files), directories)


def trusted_files() -> list[str]:
    """Return the paths of the host's store and of `SSL_CERT_FILE`, without reading them."""
    return [path for path in dict.fromkeys((_host_bundle(), os.environ.get("SSL_CERT_FILE"))) if path]


def default_context(*arguments: Any, **options: Any) -> ssl.SSLContext:
    """Like `ssl.create_default_context`, but it also trusts those of the `trusted_files` that can be read."""
    context = create_default_context(*arguments, **options)
    # From Python 3.13, this flag rejects many private authorities that curl accepts.
    context.verify_flags &= ~ssl.VerifyFlags.VERIFY_X509_STRICT
    for path in trusted_files():
        with suppress(OSError):
            context.load_verify_locations(cafile=path)
    return context


def trust_as_the_host_does() -> None:
    """Set the defaults of a worker process, whose libraries use requests or the standard library, and take no TLS context."""
    # Clients on other systems import this module too.
    from formation.core.linux.syscalls import memfd_create

    # urllib3 sets this flag itself.
    ssl.VERIFY_X509_STRICT = ssl.VERIFY_DEFAULT  # type: ignore[misc]
    ssl.create_default_context = ssl._create_default_https_context = default_context
    paths = [*trusted_files(), *filter(None, map(os.environ.get, ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")))]
    paths += filter(None, os.environ.get("SSL_CERT_DIR", "").split(os.pathsep))
    certificates = []
    for path in map(Path, dict.fromkeys(paths)):
        # In a directory, OpenSSL reads only the files that are named by a hash and a number.
        for file in path.glob("*.[0-9]") if os.path.isdir(path) else (path,):
            # One unreadable file must not silence the destinations that do not need it.
            with suppress(OSError):
                certificates.append(file.read_bytes())
    if certificates:
        bundle = Path(f"/proc/self/fd/{memfd_create('authorities')}")
        bundle.write_bytes(b"\n".join(certificates))
        os.environ["SSL_CERT_FILE"] = os.environ["REQUESTS_CA_BUNDLE"] = str(bundle)


@lru_cache(maxsize=1)
def _context(files: tuple[tuple[str, int], ...], directories: str | None) -> ssl.SSLContext:
    """Loading a store takes tens of milliseconds, so the context is kept until a file changes."""
    # From Python 3.13, `create_default_context` rejects many private authorities that Docker and curl accept.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for path, _ in files:
        _load(context, path)
    if directories:
        context.load_verify_locations(capath=directories)
    return context


def ca_file() -> str | None:
    """Return `SSL_CERT_FILE` or else the host's store, for a library that takes one file. Raises like `trust_store`."""
    path = os.environ.get("SSL_CERT_FILE") or _host_bundle()
    if path:
        _load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), path)
    return path


def _modified_ns(path: str) -> int:
    return os.stat(path).st_mtime_ns if os.path.exists(path) else 0


def _host_bundle() -> str | None:
    return next((path for path in _BUNDLES if os.path.isfile(path)), None)


def _load(context: ssl.SSLContext, path: str) -> None:
    try:
        context.load_verify_locations(cafile=path)
    except OSError as exc:
        cause = "it has no certificate in PEM format" if isinstance(exc, ssl.SSLError) else exc.strerror
        if path != os.environ.get("SSL_CERT_FILE"):
            raise UsageError(f"cannot use the certificate store {path}: {cause}", hint="reinstall ca-certificates") from exc
        raise UsageError(
            f"cannot use SSL_CERT_FILE={path}: {cause}", hint="correct or unset it in the node's environment"
        ) from exc
