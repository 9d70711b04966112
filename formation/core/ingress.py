"""What accounts publish at the network's ingress nodes: who may have what, and how a claim says where it leads. Pure.

A claim of `ingress/shop.example.org` in the replicated state makes a hostname an account's, one of `ingress/5432` a TCP port.
Where it leads stands in the claim's note, in words: `to=web:80` for port 80 of a VM or service of the same account; for a
hostname `tls=443` besides, where the guest itself speaks TLS, and `proxy=2` where it wants to be told who connects. A note that
says anything else leads nowhere: a node that does not know a word must not do half of what was meant.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from formation.core.errors import UsageError
from formation.core.ids import check_label

HOSTNAME_LENGTH_MAX = 253
PORT_MAX = 65_535
# One of each word at most, in this order: so there is one way to say a thing.
_NOTE = re.compile(r"to=([a-z0-9-]+)(?::([0-9]+))?(?: tls=([0-9]+))?( proxy=2)?", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class Publication:
    """Where what comes to a hostname or port is sent."""

    target: str
    """Name of a VM or service of the same account."""
    port: int = 0
    """Of the guest, for what is not encrypted, or was until the ingress node; 0: none."""
    tls_port: int = 0
    """Of the guest, for TLS that the guest itself ends; 0: none."""
    tells_client: bool = False
    """Each connection to the guest begins with a PROXY header of version 2."""


def publication_note(publication: Publication) -> str:
    """A claim's note that says this."""
    words = [f"to={publication.target}" + (f":{publication.port}" if publication.port else "")]
    words += [f"tls={publication.tls_port}"] if publication.tls_port else []
    words += ["proxy=2"] if publication.tells_client else []
    return " ".join(words)


def publication_in(note: str) -> Publication | None:
    """What a claim's note says; None: nothing. Whoever claimed it may have written anything."""
    found = _NOTE.fullmatch(note)
    if found is None:
        return None
    target, port, tls_port, proxy = found.groups()
    publication = Publication(target=target, port=_port(port), tls_port=_port(tls_port), tells_client=bool(proxy))
    return publication if publication_note(publication) == note and (publication.port or publication.tls_port) else None


def proof_name(hostname: str) -> str:
    """Where DNS has the id of the account that may publish a hostname, as TXT."""
    return f"_formation.{hostname}"


def why_not_published(key: str) -> str:
    """Empty, or why nobody can claim this at the ingress: it is neither a port nor a hostname."""
    if key.isascii() and key.isdigit():
        return "" if _port(key) and str(_port(key)) == key else "not a port"
    labels = key.split(".")
    # An address is no name; and a name without a dot means another machine in each house.
    if len(key) > HOSTNAME_LENGTH_MAX or len(labels) < 2 or labels[-1].isdigit():
        return "not a hostname"
    try:
        for label in labels:
            check_label(label, what="hostname")
    except UsageError as exc:
        return exc.message
    return ""


def _port(text: str | None) -> int:
    """0 for what is none."""
    return int(text) if text and len(text) <= 5 and int(text) <= PORT_MAX else 0
