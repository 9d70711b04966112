"""Compresses and encrypts the payloads of objects, deterministically.

The construction is SIV (Rogaway and Shrimpton 2006). The synthetic IV is a keyed BLAKE3 hash of the header and the *compressed*
bytes, and selects a key for AES-256-GCM that encrypts this one message. A zstd version that compresses differently therefore
gets another key, never a repeated nonce. The header is the associated data. The standard modes are much slower in OpenSSL:
0.4 GiB/s for AES-GCM-SIV and 0.9 GiB/s for AES-SIV on a core that runs these two passes at 3 GiB/s.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping

import zstandard
from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from formation.backup.keyring import Keyring
from formation.backup.objects import OBJECT_SIZE_MAX_BYTES, Position, decode_header, encode_header, payload_size_max_bytes
from formation.core.errors import DecodeError

KEY_ID_SIZE_BYTES = 8
# The hash is keyed, so a guest cannot search for collisions.
DIGEST_SIZE_BYTES = 16
_IV_SIZE_BYTES = 24
_NONCE = bytes(12)
# Higher levels take CPU time from the guests and gain little within one block.
_COMPRESSION_LEVEL = 1


class MissingKeyError(DecodeError):
    """An object names a key that the keyring lacks: the keyring is out of date, or the object belongs to another set."""


def key_id_of(data: bytes) -> bytes:
    """Return the id of the key that has encrypted an object. Raises `DecodeError`."""
    start = decode_header(data).size_bytes
    return data[start : start + KEY_ID_SIZE_BYTES]


class _Key:
    """The keys that one secret yields, one for each purpose."""

    def __init__(self, generation: int, secret: bytes) -> None:
        self.source = (generation, secret)
        key_id, self.digest, self.iv, self._encryption = (
            blake3(secret, derive_key_context=f"formation backup 1 {purpose}").digest()
            for purpose in ("id", "digest", "iv", "encryption")
        )
        self.key_id = key_id[:KEY_ID_SIZE_BYTES]

    def aead(self, iv: bytes) -> AESGCM:
        return AESGCM(blake3(iv, key=self._encryption).digest())


class _Contexts(threading.local):
    """A zstd context serves one thread at a time."""

    def __init__(self) -> None:
        self.compressor = zstandard.ZstdCompressor(level=_COMPRESSION_LEVEL)
        self.decompressor = zstandard.ZstdDecompressor()


class Cipher:
    """Creates and opens objects with a keyring. Several threads may use it at once.

    Args:
      inherited: further keys, none of which counts as the newest.
    """

    def __init__(self, keyring: Keyring, inherited: Keyring | None = None) -> None:
        keys = [_Key(*key) for key in (*(inherited.keys if inherited else ()), *keyring.keys)]
        self._keys = {key.key_id: key for key in keys}
        self._contexts = _Contexts()
        self.newest_key_id = keys[-1].key_id

    def keys_with(self, key_ids: Iterable[bytes]) -> list[tuple[int, bytes]]:
        """Return the keys with these ids as a keyring has them, or raise `MissingKeyError`."""
        return [self._key(key_id).source for key_id in key_ids]

    def digest(self, block: bytes, key_id: bytes) -> bytes:
        """Return the keyed hash by which the index recognises an unchanged block."""
        return blake3(block, key=self._key(key_id).digest).digest(DIGEST_SIZE_BYTES)

    def encrypt(self, position: Position, children: Mapping[int, bytes], payload: bytes, key_id: bytes | None = None) -> bytes:
        """Return an object, by default under the newest key."""
        assert len(payload) <= payload_size_max_bytes(position)
        return self.encrypt_compressed(position, children, self._contexts.compressor.compress(payload), key_id)

    def encrypt_compressed(
        self, position: Position, children: Mapping[int, bytes], frame: bytes, key_id: bytes | None = None
    ) -> bytes:
        """Return an object whose payload is this zstd frame."""
        key = self._key(key_id or self.newest_key_id)
        clear = encode_header(position, children) + key.key_id
        # The header determines its own length, so the concatenation is unambiguous.
        iv = blake3(clear, key=key.iv).update(frame).digest(_IV_SIZE_BYTES)
        data = b"".join((clear, iv, key.aead(iv).encrypt(_NONCE, frame, clear)))
        assert len(data) <= OBJECT_SIZE_MAX_BYTES
        return data

    def decrypt(self, data: bytes, position: Position) -> tuple[dict[int, bytes], bytes]:
        """Return the children and the payload of the object that belongs at `position`, or raise `DecodeError`."""
        header = decode_header(data, position)
        iv_start = header.size_bytes + KEY_ID_SIZE_BYTES
        iv_end = iv_start + _IV_SIZE_BYTES
        if len(data) < iv_end:
            raise DecodeError("backup object: truncated")
        aead = self._key(data[header.size_bytes : iv_start]).aead(data[iv_start:iv_end])
        try:
            frame = aead.decrypt(_NONCE, memoryview(data)[iv_end:], data[:iv_start])
            # zstd allocates the stated size, and fails if the content exceeds it.
            if not 0 < zstandard.frame_content_size(frame) <= payload_size_max_bytes(position):
                raise DecodeError("backup object: the payload's size is missing or out of range")
            return header.children, self._contexts.decompressor.decompress(frame, allow_extra_data=False)
        except InvalidTag as exc:
            raise DecodeError("backup object: authentication failed") from exc
        except zstandard.ZstdError as exc:
            raise DecodeError(f"backup object: {exc}") from exc

    def _key(self, key_id: bytes) -> _Key:
        if key_id not in self._keys:
            raise MissingKeyError(f"the backup is encrypted with key {key_id.hex()}, which is not in the keyring")
        return self._keys[key_id]
