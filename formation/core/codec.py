"""Deterministic CBOR (RFC 8949 section 4.2.1) and COSE_Sign1 (RFC 9052 section 4.2).

1. A wire value is a msgspec Struct with `array_like=True`: a CBOR array in fixed field order. Maps occur only in operation
bodies, with text keys in length-first order (RFC 7049).
2. Decoding is strict, so a value has exactly one encoding: no trailing bytes, indefinite lengths, duplicate keys or tags other
than COSE_Sign1's; depth is bounded; re-encoding must give the same bytes.
3. Signed bytes are kept beside the parsed value and are never re-encoded for verification or hashing.
4. A signature is valid in one context, cluster and epoch only. All three are in `external_aad`.
5. Every node verifies with libsodium's strict rules (canonical S, no small-order points).
"""

from __future__ import annotations

import hashlib
import struct
import sys
from collections.abc import Callable, Iterable
from enum import StrEnum
from functools import cache, lru_cache
from itertools import pairwise
from typing import Any, NewType, TypeVar, cast

import cbor2
import msgspec
import msgspec.inspect
from nacl import bindings
from nacl.exceptions import BadSignatureError

from formation.core.errors import DecodeError
from formation.core.ids import NetworkId

T = TypeVar("T")

Hash = NewType("Hash", bytes)
HASH_SIZE_BYTES = 32
SIGNATURE_SIZE_BYTES = 64
# The deepest legitimate value, an event body with a list of port maps, has 6 levels.
DEPTH_MAX = 16

_COSE_SIGN1_TAG = 18
# {1: -8}: alg = EdDSA (RFC 9053 section 2.2)
_PROTECTED = bytes.fromhex("a10127")
NATIVE = (bytes,)


class Context(StrEnum):
    """The purpose of a signature. A signature is invalid in any other context; see docs/internals/protocol.md."""

    BLOCK = "block"
    ACK = "ack"
    PROPOSAL = "proposal"
    NOTARIZE = "notarize"
    NULLIFY = "nullify"
    FINALIZE = "finalize"
    FREEZE = "freeze"
    INTENT = "intent"
    MANIFEST = "manifest"
    INVITATION = "invitation"
    RECEIPT = "receipt"
    OWNERSHIP = "ownership"


Verify = Callable[[bytes, bytes, bytes], bool]
"""(32-byte public key, message, 64-byte signature) -> is valid. Injected so that simulators can use cheaper keys."""

Sign = Callable[[bytes], bytes]
"""Message -> 64-byte signature."""


def sha256(data: bytes) -> Hash:
    """Return the 32-byte SHA-256 of `data`."""
    return Hash(hashlib.sha256(data).digest())


def encode(value: Any) -> bytes:
    """Encode a Struct or plain values as deterministic CBOR."""
    return cbor2.dumps(_plain(value), canonical=True)


def encode_arrays(value: Any) -> bytes:
    """Like `encode` but twice as fast, because it does not sort keys. No map in `value` may have more than one key."""
    return cbor2.dumps(_plain(value))


def encode_plain(plain: Any) -> bytes:
    """Re-encode a strictly decoded field of type Any, which may contain CBOR simple values that msgspec rejects."""
    return cbor2.dumps(plain, canonical=True)


# CBOR's major types (RFC 8949 section 3.1).
UNSIGNED, BYTES, TEXT, ARRAY = 0, 2, 3, 4
_HEAD_16, _HEAD_32, _HEAD_64 = (struct.Struct(form).pack for form in (">BH", ">BI", ">BQ"))
_SHORT_HEADS = {
    major: tuple(bytes((major << 5 | count,) if count < 24 else (major << 5 | 24, count)) for count in range(1 << 8))
    for major in (UNSIGNED, BYTES, TEXT, ARRAY)
}


def item_head(major: int, count: int) -> bytes:
    """Return the shortest CBOR item header. Used to encode a few high-volume values by hand."""
    if 0 <= count < 1 << 8:
        return _SHORT_HEADS[major][count]
    if count < 1 << 16:
        return _HEAD_16(major << 5 | 25, count)
    return _HEAD_32(major << 5 | 26, count) if count < 1 << 32 else _HEAD_64(major << 5 | 27, count)


@lru_cache(maxsize=4096)
def bytes_head(size_bytes: int) -> bytes:
    """Return the CBOR header of a byte string. Cached because a few sizes dominate."""
    return item_head(BYTES, size_bytes)


def _plain(value: Any) -> Any:
    return msgspec.to_builtins(value, builtin_types=NATIVE)


@cache
def has_defaults(as_type: Any) -> bool:
    """Whether the type has fields with defaults, so that two encodings could decode to the same value."""
    return __info_has_defaults(msgspec.inspect.type_info(as_type))


def __info_has_defaults(info: Any) -> bool:
    match info:
        case msgspec.inspect.StructType(fields=fields):
            return any(not field.required or __info_has_defaults(field.type) for field in fields)
        case msgspec.inspect.VarTupleType(item_type=item) | msgspec.inspect.ListType(item_type=item):
            return __info_has_defaults(item)
        case msgspec.inspect.UnionType(types=types):
            return any(map(__info_has_defaults, types))
        case msgspec.inspect.BytesType() | msgspec.inspect.StrType() | msgspec.inspect.IntType() | msgspec.inspect.BoolType():
            return False
        case msgspec.inspect.NoneType() | msgspec.inspect.AnyType():
            return False
    # Assume that any other type needs the full comparison.
    return True


def decode(data: bytes, as_type: type[T], *, what: str = "") -> T:
    """Decode `data` strictly.

    Raises:
      DecodeError: the data is not deterministic CBOR of this type. The message names the field.
    """
    name = what or as_type.__name__
    plain = _decode_plain(data, name)
    try:
        # For a bare `list`, msgspec would analyse the type on every call only to copy the value.
        is_bare = as_type is list and type(plain) is list
        value: T = plain if is_bare else msgspec.convert(plain, as_type, builtin_types=NATIVE)
    except msgspec.ValidationError as exc:
        raise DecodeError(f"{name}: {exc}") from exc
    try:
        # Without defaulted fields, re-encoding the plain value is equivalent and faster.
        whole = _plain(value) if has_defaults(cast("Any", as_type)) else plain
    except TypeError as exc:
        # A field of type Any holds a CBOR-only value, such as `undefined`.
        raise DecodeError(f"{name}: {exc}") from exc
    # One comparison catches trailing bytes, unsorted keys, and integers or floats not in their shortest form.
    if cbor2.dumps(whole, canonical=True) != data:
        raise DecodeError(f"{name}: CBOR encoding is not deterministic")
    return value


def decode_arrays(data: bytes, as_type: type[T], *, what: str = "") -> T:
    """Like `decode` but three times as fast, for array types without defaults. Most cluster traffic uses this.

    Maps can occur only in fields of type Any. Re-encoding keeps their key order, so the order is checked separately.
    """
    name = what or as_type.__name__
    plain = _decode_plain(data, name)
    try:
        value = msgspec.convert(plain, as_type, builtin_types=NATIVE)
    except msgspec.ValidationError as exc:
        raise DecodeError(f"{name}: {exc}") from exc
    if cbor2.dumps(plain) != data or not all(
        _is_ordered(plain[index : index + 1]) for index in _loose_fields(cast("Any", as_type))
    ):
        raise DecodeError(f"{name}: CBOR encoding is not deterministic")
    return value


@cache
def _loose_fields(as_type: Any) -> tuple[int, ...]:
    """Return the indices of the fields that may contain maps."""
    info = msgspec.inspect.type_info(as_type)
    fields = info.fields if isinstance(info, msgspec.inspect.StructType) else ()
    return tuple(index for index, field in enumerate(fields) if __may_hold_maps(field.type))


def __may_hold_maps(info: Any) -> bool:
    match info:
        case msgspec.inspect.StructType(fields=fields, array_like=True):
            return any(__may_hold_maps(field.type) for field in fields)
        case msgspec.inspect.VarTupleType(item_type=item) | msgspec.inspect.ListType(item_type=item):
            return __may_hold_maps(item)
        case msgspec.inspect.UnionType(types=types):
            return any(map(__may_hold_maps, types))
        case msgspec.inspect.BytesType() | msgspec.inspect.StrType() | msgspec.inspect.IntType() | msgspec.inspect.BoolType():
            return False
        case msgspec.inspect.NoneType():
            return False
    return True


def _is_ordered(plain: Any) -> bool:
    """Whether every nested map has its keys in length-first order of their encodings."""
    for each in plain:
        kind = type(each)
        if kind is list:
            if not _is_ordered(each):
                return False
        elif kind is dict and not (_are_ascending(each) and _is_ordered(each.values())):
            return False
    return True


def _are_ascending(keys: Iterable[Any]) -> bool:
    last_length, last = -1, ""
    for key in keys:
        if type(key) is not str or not key.isascii():
            order = [(len(raw), raw) for raw in map(cbor2.dumps, keys)]
            return all(before < after for before, after in pairwise(order))
        # For ASCII keys, comparing length and text is equivalent to comparing encodings.
        length = len(key)
        if length < last_length or (length == last_length and key <= last):
            return False
        last_length, last = length, key
    return True


def convert(plain: Any, as_type: type[T], *, what: str) -> T:
    """Convert part of a strictly decoded value to `as_type`, or raise DecodeError naming the field."""
    try:
        value = msgspec.convert(plain, as_type, builtin_types=NATIVE)
    except msgspec.ValidationError as exc:
        raise DecodeError(f"{what}: {exc}") from exc
    # Omitting a defaulted field would give the same value a second encoding.
    if has_defaults(cast("Any", as_type)) and encode(value) != cbor2.dumps(plain, canonical=True):
        raise DecodeError(f"{what}: CBOR encoding is not deterministic")
    return value


def decode_own(data: bytes) -> Any:
    """Decode without validation. Only for bytes that this node encoded and protected with a hash or checksum."""
    return cbor2.loads(data)


def _refuse_tag(*_: object) -> Any:
    raise DecodeError("CBOR tags are not allowed here")


# cbor2 decodes these tags itself without calling `tag_hook`. A bignum (2, 3) would re-encode unchanged and let an integer above
# 64 bits pass the comparison, and a regular expression (35) would be compiled.
_REFUSED_TAGS = dict.fromkeys(
    (0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 100, 256, 258, 260, 261, 1004, 43000, 55799), _refuse_tag
)
_STRICT: dict[str, Any] = {
    "semantic_decoders": _REFUSED_TAGS,
    "allow_indefinite": False,
    "allow_duplicate_keys": False,
    "strict_hashable_types": True,
}
if sys.platform == "darwin":
    try:
        cbor2.loads(b"\0", **_STRICT)
    except TypeError:
        # Intel Macs have wheels only of cbor2 5. No node runs there, and re-encoding still rejects all of these but some tags.
        _STRICT = {}


def _decode_plain(data: bytes, name: str) -> Any:
    try:
        return cbor2.loads(data, tag_hook=_refuse_tag, max_depth=DEPTH_MAX, **_STRICT)
    # Some crafted items make cbor2 raise built-in exceptions instead of its own.
    except (cbor2.CBORError, ValueError, TypeError, OverflowError, MemoryError, RecursionError) as exc:
        raise DecodeError(f"{name}: invalid CBOR: {exc}") from exc


class Signed(msgspec.Struct, frozen=True, gc=False):
    """A parsed COSE_Sign1 whose signature has not been checked yet."""

    payload: bytes
    """CBOR of the signed value."""
    signature: bytes
    """64 bytes."""
    raw: bytes
    """The bytes as received."""


def parse_signed(raw: bytes) -> Signed:
    """Parse a COSE_Sign1 without verifying it. Raises DecodeError unless it is EdDSA in exactly the form that we write."""
    # Everything but the payload has a fixed size.
    if not raw.startswith(_SIGNED_HEAD) or len(raw) < len(_SIGNED_HEAD) + 1 + _SIGNATURE_PART_SIZE_BYTES:
        raise DecodeError("signed value: not a COSE_Sign1 with EdDSA")
    payload_part = raw[len(_SIGNED_HEAD) : -_SIGNATURE_PART_SIZE_BYTES]
    # The shortest-form header's size follows from the total size of header and payload.
    size_bytes = len(payload_part)
    if size_bytes <= 2 + 0xFF:
        payload = payload_part[1 if size_bytes <= 1 + 23 else 2 :]
    else:
        payload = payload_part[3 if size_bytes <= 3 + 0xFFFF else 5 :]
    head = bytes_head(len(payload))
    is_whole = len(head) + len(payload) == size_bytes and payload_part.startswith(head)
    if not is_whole or not raw.startswith(_SIGNATURE_HEAD, -_SIGNATURE_PART_SIZE_BYTES):
        raise DecodeError("signed value: the payload or signature is not a deterministic CBOR byte string")
    return Signed(payload, raw[-SIGNATURE_SIZE_BYTES:], raw)


def signed_bytes(context: Context, *, network_id: NetworkId, payload: bytes, epoch: int | None = None) -> bytes:
    """Return the Sig_structure (RFC 9052 section 4.4) that a signature covers."""
    return _signed_beginning(context, network_id, epoch) + bytes_head(len(payload)) + payload


@lru_cache(maxsize=256)
def _signed_beginning(context: Context, network_id: NetworkId, epoch: int | None) -> bytes:
    """Return the Sig_structure up to its payload. Cached because few contexts and epochs are in use at once."""
    aad = cbor2.dumps([context.value, network_id] if epoch is None else [context.value, network_id, epoch])
    return item_head(ARRAY, 4) + b"".join(map(cbor2.dumps, ("Signature1", _PROTECTED, aad)))


def sign_value(sign: Sign, context: Context, *, network_id: NetworkId, payload: bytes, epoch: int | None = None) -> Signed:
    """Sign an already encoded payload as a COSE_Sign1."""
    signature = sign(signed_bytes(context, network_id=network_id, payload=payload, epoch=epoch))
    return Signed(payload, signature, _assemble(payload, signature))


def is_signature_valid(
    verify: Verify, public_key: bytes, signed: Signed, context: Context, *, network_id: NetworkId, epoch: int | None = None
) -> bool:
    """Whether `public_key` signed this value in this context, cluster and epoch."""
    message = signed_bytes(context, network_id=network_id, payload=signed.payload, epoch=epoch)
    return verify(public_key, message, signed.signature)


def verify_ed25519(public_key: bytes, message: bytes, signature: bytes) -> bool:
    """Verify with libsodium's strict rules. A malformed key or signature gives False."""
    if len(public_key) != 32 or len(signature) != SIGNATURE_SIZE_BYTES:
        return False
    try:
        bindings.crypto_sign_open(signature + message, public_key)
    except (BadSignatureError, ValueError, TypeError):
        return False
    return True


# Tag 18, array of four, the protected header, an empty map.
_SIGNED_HEAD = b"\xd2\x84" + cbor2.dumps(_PROTECTED) + b"\xa0"
assert cbor2.dumps(cbor2.CBORTag(_COSE_SIGN1_TAG, [_PROTECTED, {}])) == b"\xd2\x82" + _SIGNED_HEAD[2:]
_SIGNATURE_HEAD = b"\x58\x40"
_SIGNATURE_PART_SIZE_BYTES = len(_SIGNATURE_HEAD) + SIGNATURE_SIZE_BYTES


def _assemble(payload: bytes, signature: bytes) -> bytes:
    return b"".join((_SIGNED_HEAD, bytes_head(len(payload)), payload, _SIGNATURE_HEAD, signature))
