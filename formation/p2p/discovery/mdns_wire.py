"""The DNS messages of libp2p's mDNS discovery, built and parsed with dnspython. No I/O.

A peer announces itself with two records in the answer section, as js-libp2p and go-libp2p do. They are also accepted in the
additional section, where the original specification put them (libp2p specs, discovery/mdns.md; RFC 6762).

| record | name | data |
|---|---|---|
| PTR | the service | the peer's random instance name |
| TXT | the instance name | `dnsaddr=MULTIADDR/p2p/NODE_ID`, one string per address |

The service is `_p2p-<first 4 bytes of the cluster id>._udp.local`, so clusters do not discover each other's nodes.

The queries and answers for hostnames serve `APP.local`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import dns.exception
import dns.name
import dns.opcode
import dns.rdata
import dns.rdataset
import dns.rdtypes.ANY.TXT
import dns.renderer
import dns.rrset
import dns.wire
from dns.flags import AA, QR
from dns.rdataclass import IN
from dns.rdatatype import AAAA, ANY, NSEC, PTR, TXT, A

from formation.core.errors import DecodeError
from formation.core.ids import NodeId, is_node_id
from formation.p2p.peers.address_book import is_dialable

# RFC 6762 section 17.
PACKET_SIZE_MAX_BYTES = 9000
# Formation's answers have two records; other services on a LAN send a few dozen.
RECORD_COUNT_MAX = 64
TEXT_COUNT_MAX = 32
TEXT_SIZE_MAX_BYTES = 255
# Eight strings of 120 bytes fit into the 1,472-byte UDP payload of one Ethernet frame.
ANNOUNCED_ADDRESS_COUNT_MAX = 8
TTL_S = 120
# The longest time for which a client keeps the address of a lost node. It is also the limit for one-shot resolvers.
HOST_TTL_S = 10
# The top bit of a class means "cache flush" in answers and "unicast response" in questions (RFC 6762 sections 5.4, 10.2).
_CLASS_MASK, _CACHE_FLUSH = 0x7FFF, 0x8000
_PREFIX = b"dnsaddr="
_Renderer: Any = dns.renderer.Renderer  # it has no type annotations


@dataclass(frozen=True, slots=True, kw_only=True)
class Packet:
    """The parts of an mDNS packet that discovery uses."""

    is_answer: bool
    asked: tuple[str, ...]
    """The names in PTR and ANY questions, in lower case."""
    texts: tuple[tuple[str, tuple[bytes, ...]], ...]
    """The (name, strings) of each TXT record in the answer and additional sections."""
    query_id: int = 0
    asked_hosts: tuple[tuple[str, int], ...] = ()
    """The (name, type) of each A, AAAA and ANY question."""
    claimed_hosts: tuple[str, ...] = ()
    """The names of the address records in an answer, or in a probe for a name."""


def service_name(network_id: bytes) -> str:
    """Return a cluster's mDNS service name."""
    return f"_p2p-{network_id[:4].hex()}._udp.local"


def encode_query(service: str, kind: int = PTR) -> bytes:
    """Build a query for the peers of a service, or for another type of record."""
    renderer = _Renderer(id=0)
    renderer.add_question(dns.name.from_text(service), kind, IN)
    renderer.write_header()
    return bytes(renderer.get_wire())


def encode_host_query(name: str) -> bytes:
    """Build a query for the IPv4 address of a hostname."""
    return encode_query(name, A)


def encode_host_answer(name: str, address: str, mark: bytes, *, question: tuple[int, int] | None = None) -> bytes:
    """Build an answer with a hostname's IPv4 address, a TXT record, and the statement that it has no IPv6 address.

    Args:
      question: the id and the type of a one-shot query, which the answer repeats.
    """
    query_id, asked = question or (0, A)
    renderer, owner = _Renderer(id=query_id, flags=QR | AA), dns.name.from_text(name)
    if question is not None:
        renderer.add_question(owner, asked, IN)
    for section, record in (
        (dns.renderer.ADDITIONAL if asked == AAAA else dns.renderer.ANSWER, dns.rdata.from_text(IN, A, address)),
        (dns.renderer.ADDITIONAL, dns.rdtypes.ANY.TXT.TXT(IN, TXT, [mark])),
        (dns.renderer.ADDITIONAL, dns.rdata.from_text(IN, NSEC, f"{owner} A TXT")),
    ):
        class_ = IN | (_CACHE_FLUSH if question is None else 0)
        renderer.add_rdataset(section, owner, dns.rdataset.from_rdata(HOST_TTL_S, record), override_rdclass=class_)
    renderer.write_header()
    return bytes(renderer.get_wire())


def encode_answer(service: str, peer_name: str, node_id: NodeId, addresses: Sequence[str]) -> bytes:
    """Build an answer that announces a node at one or more multiaddrs. `peer_name` is a single random label."""
    instance = dns.name.from_text(f"{peer_name}.{service}")
    texts = (_PREFIX + f"{address}/p2p/{node_id}".encode() for address in addresses)
    pointer = dns.rdata.from_text(IN, PTR, instance.to_text())
    text = dns.rdtypes.ANY.TXT.TXT(IN, TXT, [each for each in texts if len(each) <= TEXT_SIZE_MAX_BYTES])
    renderer = _Renderer(id=0, flags=QR | AA)
    renderer.compress = None  # the wire format has uncompressed names
    renderer.add_rrset(dns.renderer.ANSWER, dns.rrset.from_rdata(instance.parent(), TTL_S, pointer))
    renderer.add_rrset(dns.renderer.ANSWER, dns.rrset.from_rdata(instance, TTL_S, text))
    renderer.write_header()
    return bytes(renderer.get_wire())


def decode_packet(data: bytes) -> Packet:
    """Parse an untrusted mDNS packet.

    Raises:
      DecodeError: the packet is malformed or exceeds a limit.
    """
    if len(data) > PACKET_SIZE_MAX_BYTES:
        raise DecodeError(f"mDNS packet of {len(data)} bytes exceeds the limit of {PACKET_SIZE_MAX_BYTES}")
    try:
        return _parse(dns.wire.Parser(data))
    except dns.exception.DNSException as exc:
        raise DecodeError(f"malformed mDNS packet: {exc}") from exc


def _parse(parser: dns.wire.Parser) -> Packet:
    # `dns.message.from_wire` is not used: it would decode the data of every record that any service on the LAN sends.
    query_id, flags, *counts = parser.get_struct("!6H")
    if dns.opcode.from_flags(flags) != dns.opcode.QUERY or sum(counts) > RECORD_COUNT_MAX:
        raise DecodeError("mDNS packet has an unsupported opcode or too many records")
    question_count, answer_count, authority_count, additional_count = counts
    asked, texts, asked_hosts, claimed_hosts = [], [], [], []
    for _ in range(question_count):
        name, (kind, class_) = _read_name(parser), parser.get_struct("!HH")
        if kind in (PTR, ANY) and class_ & _CLASS_MASK == IN:
            asked.append(name)
        if kind in (A, AAAA, ANY) and class_ & _CLASS_MASK == IN:
            asked_hosts.append((name, kind))
    for index in range(answer_count + authority_count + additional_count):
        name, (kind, class_, ttl_s) = _read_name(parser), parser.get_struct("!HHI")
        record, is_probed = dns.wire.Parser(parser.get_counted_bytes(2)), answer_count <= index < answer_count + authority_count
        # The answers in a query are only what the client already knows, and a TTL of 0 gives a name up.
        if kind in (A, AAAA) and ttl_s and (flags & QR or is_probed):
            claimed_hosts.append(name)
        if kind == TXT and class_ & _CLASS_MASK == IN and not is_probed:
            texts.append((name, tuple(record.get_counted_bytes() for _ in range(TEXT_COUNT_MAX) if record.remaining())))
    return Packet(
        is_answer=bool(flags & QR),
        asked=tuple(asked),
        texts=tuple(texts),
        query_id=query_id,
        asked_hosts=tuple(asked_hosts),
        claimed_hosts=tuple(claimed_hosts),
    )


def _read_name(parser: dns.wire.Parser) -> str:
    """Read a name in lower case. dnspython follows at most 16 compression pointers, and only backwards."""
    return b".".join(parser.get_name(decompress=True).labels[:-1]).decode("utf-8", "replace").lower()


def peers_in(packet: Packet, service: str, *, source: str) -> dict[NodeId, tuple[str, ...]]:
    """Return the peers of a service that an answer announces.

    Only addresses at the packet's source IP address are accepted, so a sender cannot direct dials at a third party.
    """
    found: dict[NodeId, tuple[str, ...]] = {}
    for name, strings in packet.texts if packet.is_answer else ():
        if not name.endswith("." + service):
            continue
        for string in strings:
            address, _, node_id = string.removeprefix(_PREFIX).decode("ascii", "replace").partition("/p2p/")
            if string.startswith(_PREFIX) and is_dialable(address) and address.split("/")[2] == source and is_node_id(node_id):
                known = found.get(NodeId(node_id), ())
                found[NodeId(node_id)] = tuple(dict.fromkeys((*known, address)))
    return found
