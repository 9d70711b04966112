"""Wire format of the libp2p kad-dht protocol. No I/O.

A message is a varint length followed by protobuf (libp2p specs, kad-dht, "RPC messages"):

| field | message | content |
|---|---|---|
| 1 | Message | type: 2 ADD_PROVIDER, 3 GET_PROVIDERS, 4 FIND_NODE, 5 PING; 0 PUT_VALUE and 1 GET_VALUE are unsupported |
| 2 | Message | key, bytes: a peer id or a multihash |
| 8, 9 | Message | closerPeers, providerPeers |
| 1, 2, 3 | Peer | id, binary multiaddrs, connection (neither read nor written) |

Rules: (1) a malformed message is rejected as a whole with `DecodeError`; (2) unsupported key types, undialable addresses and
unknown fields are skipped silently; (3) the number of peers and addresses examined is bounded; (4) duplicate peers in a message
count once.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache

from formation.core import ids
from formation.core.errors import DecodeError, UsageError
from formation.core.ids import Digest, NodeId, node_id_from_bytes
from formation.p2p.peers.address_book import is_dialable
from formation.p2p.peers.table import ADDRESS_COUNT_MAX, best_first
from formation.p2p.wire.multiaddrs import decode_multiaddr, encode_multiaddr
from formation.p2p.wire.protobuf import (
    VARINT_SIZE_MAX_BYTES,
    all_bytes_of,
    bytes_of,
    decode_fields,
    decode_varint,
    encode_fields,
    encode_varint,
    varint_of,
)

# Kademlia's k: the bucket size, and the number of peers in a response (kad-dht specification).
K = 20
# 20 peers with 8 addresses of 50 bytes take 9 KB. Other implementations send more and longer addresses.
MESSAGE_SIZE_MAX_BYTES = 64 * 1024
# A SHA-256 multihash has 34 bytes, a peer id 38.
KEY_SIZE_MAX_BYTES = 128
# Entries examined while searching for usable ones.
_ADDRESS_LOOKED_AT_MAX = 4 * ADDRESS_COUNT_MAX
_PEER_LOOKED_AT_MAX = 2 * K
_CACHED_ID_COUNT = 8192
# multihash: SHA-256 (0x12), 32 bytes (0x20)
_SHA256_PREFIX = bytes.fromhex("1220")
# The multiaddr code of `/memory/`, which the in-memory transport uses.
_MEMORY = 777
_MEMORY_PREFIX = "/memory/"


class Kind(IntEnum):
    """The message type."""

    PUT_VALUE = 0
    GET_VALUE = 1
    ADD_PROVIDER = 2
    GET_PROVIDERS = 3
    FIND_NODE = 4
    PING = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerEntry:
    """A peer id with its addresses, as carried in a message."""

    node_id: NodeId
    addresses: tuple[str, ...]
    """Dialable multiaddrs, ADDRESS_COUNT_MAX at most."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """A query or a response."""

    kind: Kind
    key: bytes = b""
    closer: tuple[PeerEntry, ...] = ()
    providers: tuple[PeerEntry, ...] = ()


# --- keys ------------------------------------------------------------------------------------------------------------


# Base58 takes 50 us in Python, and each answer names 20 peers.
@lru_cache(maxsize=_CACHED_ID_COUNT)
def peer_id_bytes(node_id: NodeId) -> bytes:
    """Return a peer's 38-byte binary id, which is its Kademlia key.

    Raises:
      UsageError: the node id is invalid.
    """
    return ids.peer_id_bytes(node_id)


def position_of(key: bytes) -> int:
    """Return a key's 256-bit position in the key space. The distance between two positions is their XOR."""
    return int.from_bytes(hashlib.sha256(key).digest(), "big")


@lru_cache(maxsize=_CACHED_ID_COUNT)
def position_of_node(node_id: NodeId) -> int | None:
    """Return a peer's position in the key space, or None for an invalid node id."""
    try:
        return position_of(peer_id_bytes(node_id))
    except UsageError:
        return None


def image_key(digest: Digest) -> bytes:
    """Return the provider key of an image, a 34-byte multihash."""
    return _SHA256_PREFIX + bytes.fromhex(digest.removeprefix("sha256:"))


def secrets_key(digest: Digest) -> bytes:
    """Return the provider key of a VM's secrets."""
    return _SHA256_PREFIX + hashlib.sha256(f"secrets/{digest}".encode()).digest()


def role_key(role: str) -> bytes:
    """Return the provider key of a role, a 34-byte multihash."""
    return _SHA256_PREFIX + hashlib.sha256(f"role/{role}".encode()).digest()


# --- messages --------------------------------------------------------------------------------------------------------


def encode_message(message: Message) -> bytes:
    """Encode a message with its length prefix."""
    peers = (
        (number, _encode_peer(told)) for number, several in ((8, message.closer), (9, message.providers)) for told in several
    )
    body = encode_fields(((1, int(message.kind)), (2, message.key or None), *peers))
    return encode_varint(len(body)) + body


def decode_message(body: bytes) -> Message:
    """Decode a message without its length prefix.

    Raises:
      DecodeError: the message is malformed.
    """
    fields = decode_fields(body)
    kind, key = varint_of(fields, 1) or 0, bytes_of(fields, 2) or b""
    closer, providers = all_bytes_of(fields, 8), all_bytes_of(fields, 9)
    if len(key) > KEY_SIZE_MAX_BYTES:
        raise DecodeError(f"Kademlia message has an oversized key of {len(key)} bytes")
    try:
        return Message(kind=Kind(kind), key=key, closer=_decode_peers(closer), providers=_decode_peers(providers))
    except ValueError as exc:
        raise DecodeError(f"Kademlia message has unknown type {kind}") from exc


def _length(data: bytearray) -> tuple[int | None, int]:
    """Return the next message's size and offset. The size is None while the length prefix is incomplete."""
    if len(data) < VARINT_SIZE_MAX_BYTES and all(byte & 0x80 for byte in data):
        return None, 0
    return decode_varint(bytes(data[:VARINT_SIZE_MAX_BYTES]))


class MessageDecoder:
    """Splits a stream into messages."""

    __slots__ = ("_data",)

    def __init__(self) -> None:
        self._data = bytearray()

    def push(self, data: bytes) -> None:
        """Buffer received bytes."""
        self._data += data

    def next_message(self) -> Message | None:
        """Decode the next complete message, if any. Decoding is lazy, so queued messages cost no CPU.

        Raises:
          DecodeError: the message is malformed or too long; the stream is unusable afterwards.
        """
        if not self._data:
            return None
        size, start = _length(self._data)
        if size is None:
            return None
        if size > MESSAGE_SIZE_MAX_BYTES:
            raise DecodeError(f"Kademlia message of {size} bytes exceeds the limit of {MESSAGE_SIZE_MAX_BYTES}")
        if len(self._data) < start + size:
            return None
        message = decode_message(bytes(self._data[start : start + size]))
        del self._data[: start + size]
        return message

    def feed(self, data: bytes) -> list[Message]:
        """Buffer received bytes and return all complete messages.

        Raises:
          DecodeError: a message is malformed or too long; the stream is unusable afterwards.
        """
        self.push(data)
        return list(iter(self.next_message, None))


def _encode_peer(told: PeerEntry) -> bytes:
    addresses = ((2, encode_address(address)) for address in told.addresses[:ADDRESS_COUNT_MAX])
    return encode_fields(((1, peer_id_bytes(told.node_id)), *addresses))


@lru_cache(maxsize=_CACHED_ID_COUNT)
def _node_id_of(peer_id: bytes) -> NodeId:
    return node_id_from_bytes(peer_id)


def _decode_peers(several: tuple[bytes, ...]) -> tuple[PeerEntry, ...]:
    peers: dict[NodeId, PeerEntry] = {}
    for body in several[:_PEER_LOOKED_AT_MAX]:
        if len(peers) < K and (told := _decode_peer(body)) is not None:
            peers.setdefault(told.node_id, told)
    return tuple(peers.values())


def _decode_peer(body: bytes) -> PeerEntry | None:
    fields = decode_fields(body)
    peer_id = bytes_of(fields, 1) or b""
    addresses: dict[str, None] = {}
    for raw in all_bytes_of(fields, 2)[:_ADDRESS_LOOKED_AT_MAX]:
        if len(addresses) < ADDRESS_COUNT_MAX and (address := decode_address(raw)) is not None:
            addresses[address] = None
    try:
        return PeerEntry(node_id=_node_id_of(peer_id), addresses=tuple(addresses))
    except UsageError:
        return None  # unsupported key type


# --- addresses -------------------------------------------------------------------------------------------------------


# The routing table's addresses are sent repeatedly.
@lru_cache(maxsize=_CACHED_ID_COUNT)
def encode_address(address: str) -> bytes:
    """Encode a dialable multiaddr (`is_dialable`), which may be a relay circuit."""
    assert is_dialable(address), address
    if address.startswith(_MEMORY_PREFIX):  # the in-memory transport uses a name where the multiaddr standard has a number
        host = address.removeprefix(_MEMORY_PREFIX).encode()
        return encode_varint(_MEMORY) + encode_varint(len(host)) + host
    return encode_multiaddr(address)


def decode_address(data: bytes) -> str | None:
    """Decode a multiaddr and strip a trailing `/p2p/ID`. Return None if it is malformed or not dialable."""
    try:
        code, start = decode_varint(data)
        if code == _MEMORY:
            size, start = decode_varint(data, start)
            host = data[start:].decode("ascii")
            text: str | None = _MEMORY_PREFIX + host if len(host) == size else None
        else:
            text = decode_multiaddr(data)
    except (DecodeError, ValueError):
        return None
    if text is None:
        return None
    head, separator, tail = text.rpartition("/p2p/")
    if separator and "/" not in tail:
        text = head
    return text if is_dialable(text) else None


def peer_entries(peers: Iterable[tuple[NodeId, Iterable[str]]]) -> tuple[PeerEntry, ...]:
    """Build message entries for the peers that have valid ids, keeping only dialable addresses."""
    return tuple(
        PeerEntry(node_id=node_id, addresses=best_first(filter(is_dialable, addresses), ADDRESS_COUNT_MAX))
        for node_id, addresses in peers
        if position_of_node(node_id) is not None
    )
