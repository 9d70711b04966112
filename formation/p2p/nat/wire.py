"""Wire formats of libp2p's NAT traversal protocols. Each message has a varint length prefix.

| protocol | purpose | libp2p specification |
|---|---|---|
| `/libp2p/autonat/1.0.0` | request a dial-back | autonat/autonat-v1.md |
| `/libp2p/circuit/relay/0.2.0/hop`, `/stop` | reserve a slot, open a circuit, accept a circuit | relay/circuit-v2.md |
| `/libp2p/dcutr` | exchange addresses and synchronise a hole punch | relay/DCUtR.md |

A missing required field is a DecodeError, and unknown fields are ignored. Reservation vouchers are omitted, because other
implementations accept a reservation without one. The peer id at the end of an address is dropped when decoding: the connection
already identifies the peer, and every handshake checks it.

Encoders and decoders work without the length prefix. Each decoder raises DecodeError if its message is malformed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import TypeVar

from formation.core.errors import DecodeError, UsageError
from formation.core.ids import NodeId, node_id_from_bytes, peer_id_bytes
from formation.p2p.router.framing import receive_exactly
from formation.p2p.transport import ByteStream
from formation.p2p.wire.multiaddrs import decode_multiaddr, encode_multiaddr, without_peer_id
from formation.p2p.wire.protobuf import (
    all_bytes_of,
    bytes_of,
    decode_fields,
    decode_varint,
    encode_fields,
    encode_varint,
    varint_of,
)

HOP_PROTOCOL = "/libp2p/circuit/relay/0.2.0/hop"
STOP_PROTOCOL = "/libp2p/circuit/relay/0.2.0/stop"
AUTONAT_PROTOCOL = "/libp2p/autonat/1.0.0"
DCUTR_PROTOCOL = "/libp2p/dcutr"
# As in the circuit relay specification. Eight addresses, an id and a 1 KB signed record fit.
MESSAGE_SIZE_MAX_BYTES = 4096
# Supported addresses kept per message.
ADDRESS_COUNT_MAX = 8
# Addresses decoded per message. Other implementations may list many QUIC and WebRTC addresses before the first TCP address.
_DECODED_COUNT_MAX = 64
# Untrusted text ends up in the log.
TEXT_LENGTH_MAX = 200

K = TypeVar("K", bound=IntEnum)


class Status(IntEnum):
    """A relay status code."""

    OK = 100
    RESERVATION_REFUSED = 200
    RESOURCE_LIMIT_EXCEEDED = 201
    PERMISSION_DENIED = 202
    CONNECTION_FAILED = 203
    NO_RESERVATION = 204
    MALFORMED_MESSAGE = 400
    UNEXPECTED_MESSAGE = 401


class HopKind(IntEnum):
    """The type of a hop message."""

    RESERVE = 0
    CONNECT = 1
    STATUS = 2


class StopKind(IntEnum):
    """The type of a stop message."""

    CONNECT = 0
    STATUS = 1


class DialStatus(IntEnum):
    """An AutoNAT status code."""

    OK = 0
    DIAL_ERROR = 100
    DIAL_REFUSED = 101
    BAD_REQUEST = 200
    INTERNAL_ERROR = 300


class PunchKind(IntEnum):
    """The type of a DCUtR message."""

    CONNECT = 100
    SYNC = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class Limit:
    """A circuit's limits; 0 means unlimited."""

    duration_s: int = 0
    size_bytes: int = 0
    """A circuit may carry this many bytes in each direction."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayReservation:
    """A reservation at a relay."""

    expires_s: int
    """Seconds since the epoch, by the relay's clock."""
    addresses: tuple[str, ...] = ()
    """The relay's announced addresses. The sender appends `/p2p/RELAY` to each."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HopMessage:
    """A message between a relay and its client."""

    kind: HopKind
    peer: NodeId | None = None
    reserved: RelayReservation | None = None
    limit: Limit | None = None
    status: int | None = None
    """A Status value, or an unknown code."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StopMessage:
    """A message between a relay and the target of a circuit."""

    kind: StopKind
    peer: NodeId | None = None
    limit: Limit | None = None
    status: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DialRequest:
    """An AutoNAT dial-back request."""

    node_id: NodeId
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class DialAnswer:
    """The result of a dial-back."""

    status: int
    text: str = ""
    address: str = ""
    """The address at which the dial succeeded; empty if it has an unsupported form."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PunchMessage:
    """One of the three messages of a hole punch."""

    kind: PunchKind
    addresses: tuple[str, ...] = ()
    """The sender's observed addresses."""


# --- circuit relay ---------------------------------------------------------------------------------------------------


def encode_hop(message: HopMessage) -> bytes:
    """Encode the message without its length prefix."""
    reserved = message.reserved
    return encode_fields(
        (
            (1, int(message.kind)),
            (2, _encode_peer(message.peer, ())),
            (
                3,
                None
                if reserved is None
                else encode_fields(((1, reserved.expires_s), *((2, encode_multiaddr(a)) for a in reserved.addresses))),
            ),
            (4, _encode_limit(message.limit)),
            (5, message.status),
        )
    )


def decode_hop(data: bytes) -> HopMessage:
    """Decode a message without its length prefix."""
    fields = decode_fields(data)
    kind = _kind(varint_of(fields, 1), HopKind, "hop")
    reserved = bytes_of(fields, 3)
    peer = _decode_peer(bytes_of(fields, 2))
    if kind is HopKind.CONNECT and peer is None:
        raise DecodeError("hop: CONNECT without a peer")
    if kind is HopKind.STATUS and varint_of(fields, 5) is None:
        raise DecodeError("hop: STATUS without a status code")
    return HopMessage(
        kind=kind,
        peer=peer,
        reserved=None if reserved is None else _decode_reserved(reserved),
        limit=_decode_limit(bytes_of(fields, 4)),
        status=varint_of(fields, 5),
    )


def encode_stop(message: StopMessage) -> bytes:
    """Encode the message without its length prefix."""
    return encode_fields(
        (
            (1, int(message.kind)),
            (2, _encode_peer(message.peer, ())),
            (3, _encode_limit(message.limit)),
            (4, message.status),
        )
    )


def decode_stop(data: bytes) -> StopMessage:
    """Decode a message without its length prefix."""
    fields = decode_fields(data)
    kind = _kind(varint_of(fields, 1), StopKind, "stop")
    peer = _decode_peer(bytes_of(fields, 2))
    if kind is StopKind.CONNECT and peer is None:
        raise DecodeError("stop: CONNECT without a peer")
    if kind is StopKind.STATUS and varint_of(fields, 4) is None:
        raise DecodeError("stop: STATUS without a status code")
    return StopMessage(kind=kind, peer=peer, limit=_decode_limit(bytes_of(fields, 3)), status=varint_of(fields, 4))


def _decode_reserved(data: bytes) -> RelayReservation:
    fields = decode_fields(data)
    expires_s = varint_of(fields, 1)
    if expires_s is None:
        raise DecodeError("hop: reservation without an expiry time")
    return RelayReservation(expires_s=expires_s, addresses=_decode_addresses(all_bytes_of(fields, 2)))


def _encode_limit(limit: Limit | None) -> bytes | None:
    return None if limit is None else encode_fields(((1, limit.duration_s or None), (2, limit.size_bytes or None)))


def _decode_limit(data: bytes | None) -> Limit | None:
    if data is None:
        return None
    fields = decode_fields(data)
    return Limit(duration_s=varint_of(fields, 1) or 0, size_bytes=varint_of(fields, 2) or 0)


# --- AutoNAT ---------------------------------------------------------------------------------------------------------

_DIAL, _DIAL_RESPONSE = 0, 1


def encode_dial_request(request: DialRequest) -> bytes:
    """Encode the message without its length prefix."""
    return encode_fields(((1, _DIAL), (2, encode_fields(((1, _encode_peer(request.node_id, request.addresses)),)))))


def decode_dial_request(data: bytes) -> DialRequest:
    """Decode a dial-back request."""
    fields = decode_fields(data)
    dial = bytes_of(fields, 2)
    if varint_of(fields, 1) != _DIAL or dial is None:
        raise DecodeError("autonat: expected a DIAL message")
    raw = bytes_of(decode_fields(dial), 1)
    peer = _decode_peer(raw)
    if raw is None or peer is None:
        raise DecodeError("autonat: DIAL without a peer")
    return DialRequest(node_id=peer, addresses=_decode_addresses(all_bytes_of(decode_fields(raw), 2)))


def encode_dial_response(answer: DialAnswer) -> bytes:
    """Encode the message without its length prefix."""
    address = encode_multiaddr(answer.address) if answer.address else None
    body = encode_fields(((1, answer.status), (2, answer.text.encode() or None), (3, address)))
    return encode_fields(((1, _DIAL_RESPONSE), (3, body)))


def decode_dial_response(data: bytes) -> DialAnswer:
    """Decode a dial-back response."""
    fields = decode_fields(data)
    body = bytes_of(fields, 3)
    if varint_of(fields, 1) != _DIAL_RESPONSE or body is None:
        raise DecodeError("autonat: expected a DIAL_RESPONSE message")
    inner = decode_fields(body)
    status = varint_of(inner, 1)
    # The status is optional, and other implementations omit the default value.
    text = (bytes_of(inner, 2) or b"").decode(errors="replace")[:TEXT_LENGTH_MAX]
    return DialAnswer(
        status=status or 0,
        text="".join(c if c.isprintable() else " " for c in text),
        address=_decode_address(bytes_of(inner, 3)),
    )


# --- DCUtR -----------------------------------------------------------------------------------------------------------


def encode_punch(message: PunchMessage) -> bytes:
    """Encode the message without its length prefix."""
    return encode_fields(((1, int(message.kind)), *((2, encode_multiaddr(a)) for a in message.addresses)))


def decode_punch(data: bytes) -> PunchMessage:
    """Decode a message without its length prefix."""
    fields = decode_fields(data)
    kind = _kind(varint_of(fields, 1), PunchKind, "dcutr")
    return PunchMessage(kind=kind, addresses=_decode_addresses(all_bytes_of(fields, 2)))


# --- identify ----------------------------------------------------------------------------------------------------------


def observed_in_identify(data: bytes) -> str:
    """Return the observed address (field 4) of an identify message, or "" if it is missing or unsupported."""
    return _decode_address(bytes_of(decode_fields(data), 4))


def agent_in_identify(data: bytes) -> str:
    """Return the agent version (field 6) of an identify message, or "" if it is missing."""
    return (bytes_of(decode_fields(data), 6) or b"").decode(errors="replace")[:TEXT_LENGTH_MAX]


# --- on a stream -----------------------------------------------------------------------------------------------------


async def send_message(stream: ByteStream, data: bytes) -> None:
    """Send a message with its length.

    Raises:
      UnavailableError: the stream broke.
    """
    await stream.send_all(encode_varint(len(data)) + data)


async def receive_message(stream: ByteStream, *, size_max_bytes: int = MESSAGE_SIZE_MAX_BYTES) -> bytes:
    """Return the next message without reading past it.

    Raises:
      DecodeError: the message is too long, or its length prefix is invalid.
      UnavailableError: the stream broke or ended within the message.
    """
    prefix = bytearray()
    while not prefix or prefix[-1] >= 0x80:
        # Three bytes hold lengths of up to 2 MiB.
        if len(prefix) == 3:
            raise DecodeError("message has an invalid length prefix")
        prefix += await receive_exactly(stream, 1)
    size, _ = decode_varint(bytes(prefix))
    if size > size_max_bytes:
        raise DecodeError(f"message of {size} bytes exceeds the limit of {size_max_bytes}")
    return await receive_exactly(stream, size)


# --- parts -----------------------------------------------------------------------------------------------------------


def _kind(value: int | None, kinds: type[K], what: str) -> K:
    try:
        # Type 0 may be omitted.
        return kinds(value or 0)
    except ValueError as exc:
        raise DecodeError(f"{what}: unknown message type {value}") from exc


def _encode_peer(node_id: NodeId | None, addresses: Iterable[str]) -> bytes | None:
    if node_id is None:
        return None
    return encode_fields(((1, peer_id_bytes(node_id)), *((2, encode_multiaddr(a)) for a in addresses)))


def _decode_peer(data: bytes | None) -> NodeId | None:
    if data is None:
        return None
    try:
        return node_id_from_bytes(bytes_of(decode_fields(data), 1) or b"")
    except UsageError as exc:
        raise DecodeError(f"message has an invalid or unsupported peer id: {exc.message}") from exc


def _decode_address(data: bytes | None) -> str:
    return without_peer_id(decode_multiaddr(data or b"") or "")


def _decode_addresses(several: Iterable[bytes]) -> tuple[str, ...]:
    found = map(_decode_address, list(several)[:_DECODED_COUNT_MAX])
    return tuple(filter(None, found))[:ADDRESS_COUNT_MAX]
