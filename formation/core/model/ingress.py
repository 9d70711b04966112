"""Claims that publish a hostname or TCP port on the cluster's ingress nodes.

The claim `ingress/shop.example.org` gives an account that hostname, and `ingress/5432` that port. The claim's note holds the
target: `to=web:80` is port 80 of the account's VM or service `web`. For a hostname, `tls=443` passes TLS through to the guest,
`proxy=2` enables the PROXY protocol, and `redirect=https` redirects HTTP once there is a certificate. `access=private` admits
only the LAN and the mesh. A note with an unknown option is ignored entirely, so that an older node never applies only part of
it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from formation.core.errors import UsageError
from formation.core.ids import check_label

HOSTNAME_LENGTH_MAX = 253
PORT_MAX = 65_535
# Each option occurs at most once and in this order, so a publication has only one encoding.
_NOTE = re.compile(r"to=([a-z0-9-]+)(?::([0-9]+))?(?: tls=([0-9]+))?( proxy=2)?( redirect=https)?( access=private)?", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class Publication:
    """The backend for a published hostname or port."""

    target: str
    """Name of a VM or service of the same account."""
    port: int = 0
    """Guest port for plaintext traffic, including TLS that the ingress node terminates; 0: none."""
    tls_port: int = 0
    """Guest port for TLS that the guest terminates; 0: none."""
    tells_client: bool = False
    """Whether each connection to the guest starts with a PROXY protocol v2 header."""
    redirects: bool = False
    """Whether an ingress node that has a certificate for the hostname redirects HTTP to HTTPS."""
    is_private: bool = False
    """Whether only the account's own nodes serve it, and only to visitors from their LAN or the mesh."""


def choose_redirect(key: str, to: Publication, *, asked: bool | None, before: Publication | None) -> bool:
    """Return whether a publication redirects to HTTPS. Unless asked, a new hostname does, and any other stays as it was."""
    if key.isdigit() or to.tls_port:
        return False
    return asked if asked is not None else before is None or before.redirects or not before.port


def choose_private(*, asked: bool | None, before: Publication | None) -> bool:
    """Return whether a publication is private. It stays so unless asked, so that no omission opens it to the internet."""
    return asked if asked is not None else before is not None and before.is_private


def publication_note(publication: Publication) -> str:
    """Encode a publication as a claim's note."""
    words = [f"to={publication.target}" + (f":{publication.port}" if publication.port else "")]
    words += [f"tls={publication.tls_port}"] if publication.tls_port else []
    words += ["proxy=2"] if publication.tells_client else []
    words += ["redirect=https"] if publication.redirects else []
    words += ["access=private"] if publication.is_private else []
    return " ".join(words)


def publication_in(note: str) -> Publication | None:
    """Decode a claim's note, which is untrusted. An invalid note gives None."""
    found = _NOTE.fullmatch(note)
    if found is None:
        return None
    target, port, tls_port, proxy, redirect, private = found.groups()
    publication = Publication(
        target=target,
        port=_port(port),
        tls_port=_port(tls_port),
        tells_client=bool(proxy),
        redirects=bool(redirect),
        is_private=bool(private),
    )
    return publication if publication_note(publication) == note and (publication.port or publication.tls_port) else None


def proof_name(hostname: str) -> str:
    """Return the name of the TXT record that holds the id of the account allowed to publish `hostname`."""
    return f"_formation.{hostname}"


def why_not_published(key: str) -> str:
    """Return why `key` is neither a valid port nor a valid hostname, or an empty string if it is valid."""
    if key.isascii() and key.isdigit():
        return "" if _port(key) and str(_port(key)) == key else "not a port"
    labels = key.split(".")
    # Reject IP addresses, and single-label names, which mean a different host on each LAN.
    if len(key) > HOSTNAME_LENGTH_MAX or len(labels) < 2 or labels[-1].isdigit():
        return "not a hostname"
    try:
        for label in labels:
            check_label(label, what="hostname")
    except UsageError as exc:
        return exc.message
    return ""


def _port(text: str | None) -> int:
    """Parse a port, or return 0 if it is missing or out of range."""
    return int(text) if text and len(text) <= 5 and int(text) <= PORT_MAX else 0
