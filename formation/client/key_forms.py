"""A key's seed encrypted with a passphrase, and a saved key in any encoding. See docs/internals/security.md.

Only the Ed25519 key (RFC 8032) is derived from a seed, so any key can be converted to each encoding at any time.
"""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass, field

from nacl import bindings, exceptions
from nacl.pwhash import argon2id

from formation.core.crypto.keys import ENCRYPTED_HEADER, SEED_SIZE_BYTES, KeyPair, decode_key_text, key_text, parse_key_text
from formation.core.errors import UsageError
from formation.core.ids import public_key_of_account

SALT_SIZE_BYTES = 16
_KEY_FILE = re.compile(r"(did:\S*\s+)?formation-\S*-v[0-9]")
# RFC 9106 section 4, second option, with libsodium's single lane. Not in the file, so a forged one cannot exhaust memory.
_PASS_COUNT = 3
_MEMORY_BYTES = 64 * 1024 * 1024
# A fixed nonce is safe: each salt derives a different key, which encrypts only once.
_NONCE = bytes(12)
# Public key, salt, and the seed with its tag.
_SIZES_BYTES = [32, SALT_SIZE_BYTES, SEED_SIZE_BYTES + 16]


@dataclass(frozen=True, slots=True)
class EncryptedKey:
    """The contents of an encrypted key file."""

    public_key: bytes
    """Stored unencrypted, so that read-only commands need no passphrase. The tag authenticates it."""
    salt: bytes
    box: bytes

    @classmethod
    def of(cls, key: KeyPair, passphrase: str, *, salt: bytes) -> EncryptedKey:
        """Encrypt a key. The salt must never have been used before."""
        box = bindings.crypto_aead_chacha20poly1305_ietf_encrypt(key.seed, key.public_key, _NONCE, _stretched(passphrase, salt))
        return cls(key.public_key, salt, box)

    @classmethod
    def parse(cls, text: str, *, where: str) -> EncryptedKey:
        """Parse the text of an encrypted key file. Raises UsageError."""
        try:
            parts = [bytes.fromhex(line) for line in text.split()[1:]]
        except ValueError:
            parts = []
        if [len(part) for part in parts] != _SIZES_BYTES:
            raise UsageError(
                f"encrypted key file {where} is corrupt", hint="move the file away, then run: formation key restore FILE"
            )
        return cls(*parts)

    @property
    def text(self) -> str:
        """The text of the key file."""
        return f"{ENCRYPTED_HEADER}\n{self.public_key.hex()}\n{self.salt.hex()}\n{self.box.hex()}\n"

    def decrypt(self, passphrase: str) -> KeyPair | None:
        """Return the key, or None if the passphrase is wrong or the file was altered; the two cases are indistinguishable."""
        secret = _stretched(passphrase, self.salt)
        try:
            return KeyPair(bindings.crypto_aead_chacha20poly1305_ietf_decrypt(self.box, self.public_key, _NONCE, secret))
        except exceptions.CryptoError:
            return None


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyCopy:
    """An account's key on its way to another machine."""

    text: str = field(repr=False)
    """The content of its key file, which may be encrypted."""
    public_key: bytes
    account_id: str
    """Empty if the copy does not name its account."""
    warning: str = ""
    """Why the key may not be that account's."""

    @classmethod
    def parse(cls, data: bytes, *, where: str) -> KeyCopy:
        """Parse a recovery phrase or a key file, either of which may follow an account id. Raises UsageError."""
        text, account_id = decode_key_text(data), ""
        if not _KEY_FILE.match(text):
            from formation.core.crypto.key_words import parse_words

            key, account_id, warning = parse_words(text)
            return cls(text=key_text(key), public_key=key.public_key, account_id=account_id, warning=warning)
        if text.startswith("did:"):
            account_id = text.split()[0]
            public_key_of_account(account_id)
            text = text.removeprefix(account_id).lstrip()
        if text.startswith(ENCRYPTED_HEADER):
            encrypted = EncryptedKey.parse(text, where=where)
            return cls(text=encrypted.text, public_key=encrypted.public_key, account_id=account_id)
        key = parse_key_text(text, path=where)
        return cls(text=key_text(key), public_key=key.public_key, account_id=account_id)


def _stretched(passphrase: str, salt: bytes) -> bytes:
    # Normalise, because keyboards produce an accented letter as either one or two code points.
    data = unicodedata.normalize("NFC", passphrase).encode(errors="surrogateescape")
    return argon2id.kdf(32, data, salt, opslimit=_PASS_COUNT, memlimit=_MEMORY_BYTES)
