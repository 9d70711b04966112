"""Probes: small authenticated packets for finding tunnel paths and registering at relays. No I/O.

Probes use the tunnel's own UDP port, so their results apply to WireGuard's packets. WireGuard ignores them, because none of its
messages starts with `MAGIC`.

| kind | from, to | meaning |
|---|---|---|
| PING | node, node | test the path |
| PONG | reply | `seen` is the observed source address; `flag`: the sender is a relay |
| BIND | node, relay | forward this session's packets to this source address; `flag`: stop forwarding |
| BOUND | reply | registered; `flag`: the peer has registered too |

Rules: (1) an unauthenticated probe gets no reply, because a private address may belong to another host, or to the node itself;
(2) all probes have the same size, so there is no amplification; (3) a sender's numbers increase, so a replayed BIND is ignored.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum
from hashlib import blake2b
from hmac import compare_digest
from ipaddress import IPv4Address, IPv6Address

from formation.core.model.ip_address import unmapped
from formation.net.wireguard.device import Endpoint

MAGIC = b"\xf0FMN"
SENDER_SIZE_BYTES = 8
# Magic, kind, sender, number, observed address (IPv6 or IPv4-mapped) and port, flag.
_BODY = struct.Struct("!4sB8sQ16sHB")
_SIGNATURE_SIZE_BYTES = 16
SIZE_BYTES = _BODY.size + _SIGNATURE_SIZE_BYTES
_NOWHERE = IPv6Address(0)


class Kind(IntEnum):
    """The probe type."""

    PING = 1
    PONG = 2
    BIND = 3
    BOUND = 4


_KINDS = frozenset(Kind)


@dataclass(frozen=True, slots=True, kw_only=True)
class Probe:
    """A decoded probe."""

    kind: Kind
    sender: bytes = bytes(SENDER_SIZE_BYTES)
    """A prefix of the sender's tunnel public key; zero when the relay port identifies the sender."""
    number: int
    """A reply repeats its request's number."""
    seen: Endpoint | None = None
    flag: bool = False


def write_probe(probe: Probe, key: bytes) -> bytes:
    """Encode a probe and authenticate it with a shared key."""
    address, port = (_NOWHERE, 0) if probe.seen is None else (in_ipv6(probe.seen.address), probe.seen.port)
    body = _BODY.pack(MAGIC, probe.kind, probe.sender, probe.number, address.packed, port, probe.flag)
    return body + _sign(body, key)


def read_probe(data: bytes) -> Probe | None:
    """Decode a probe without authenticating it. Return None if the data is not a probe."""
    if len(data) != SIZE_BYTES:
        return None
    magic, kind, sender, number, address, port, flag = _BODY.unpack_from(data)
    if magic != MAGIC or kind not in _KINDS:
        return None
    seen = Endpoint(unmapped(IPv6Address(address)), port) if port else None
    return Probe(kind=Kind(kind), sender=sender, number=number, seen=seen, flag=bool(flag))


def is_signed(data: bytes, key: bytes) -> bool:
    """Return whether a probe was authenticated with this key."""
    return compare_digest(data[_BODY.size :], _sign(data[: _BODY.size], key))


def in_ipv6(address: IPv4Address | IPv6Address) -> IPv6Address:
    """Convert an IPv4 address to its IPv4-mapped form, as dual-stack sockets use it."""
    return address if address.version == 6 else IPv6Address(bytes(10) + b"\xff\xff" + address.packed)


def _sign(body: bytes, key: bytes) -> bytes:
    return blake2b(body, key=key, digest_size=_SIGNATURE_SIZE_BYTES).digest()
