"""A key's seed in two more forms: encrypted under a passphrase, and as words for paper. docs/keys.md defines both.

Nothing is derived from a seed but its Ed25519 key (RFC 8032), so any key can take any form at any time.
"""

from __future__ import annotations

import unicodedata
from dataclasses import dataclass

from nacl import bindings, exceptions
from nacl.pwhash import argon2id

from formation.core.errors import UsageError
from formation.core.keys import ENCRYPTED_HEADER, SEED_SIZE_BYTES, KeyPair

SALT_SIZE_BYTES = 16
WORD_COUNT = 24
# RFC 9106 section 4, second choice, in libsodium's one lane. Not in the file: a forged one cannot ask for all memory.
_PASS_COUNT = 3
_MEMORY_BYTES = 64 * 1024 * 1024
# Each salt gives another key, which encrypts once.
_NONCE = bytes(12)
# Public key, salt, and the seed with its tag.
_SIZES_BYTES = [32, SALT_SIZE_BYTES, SEED_SIZE_BYTES + 16]


@dataclass(frozen=True, slots=True)
class EncryptedKey:
    """What an encrypted key file holds."""

    public_key: bytes
    """In the clear, so that what only reads needs no passphrase; the tag covers it."""
    salt: bytes
    box: bytes

    @classmethod
    def of(cls, key: KeyPair, passphrase: str, *, salt: bytes) -> EncryptedKey:
        """Encrypt, with a salt that was never used."""
        box = bindings.crypto_aead_chacha20poly1305_ietf_encrypt(key.seed, key.public_key, _NONCE, _stretched(passphrase, salt))
        return cls(key.public_key, salt, box)

    @classmethod
    def parse(cls, text: str, *, where: str) -> EncryptedKey:
        """Of a file with this form's header.

        Raises:
          UsageError: it is damaged.
        """
        try:
            parts = [bytes.fromhex(line) for line in text.split()[1:]]
        except ValueError:
            parts = []
        if [len(part) for part in parts] != _SIZES_BYTES:
            raise UsageError(f"{where} is an encrypted key, and damaged", hint="move it away, then: formation key restore FILE")
        return cls(*parts)

    @property
    def text(self) -> str:
        """Of its file."""
        return f"{ENCRYPTED_HEADER}\n{self.public_key.hex()}\n{self.salt.hex()}\n{self.box.hex()}\n"

    def decrypt(self, passphrase: str) -> KeyPair | None:
        """None: the passphrase is another, or something was altered; nobody can tell which."""
        secret = _stretched(passphrase, self.salt)
        try:
            return KeyPair(bindings.crypto_aead_chacha20poly1305_ietf_decrypt(self.box, self.public_key, _NONCE, secret))
        except exceptions.CryptoError:
            return None


def words_of(key: KeyPair) -> list[str]:
    """The seed as the entropy of BIP 39, in English."""
    from mnemonic import Mnemonic

    return Mnemonic("english").to_mnemonic(key.seed).split()


def key_of_words(words: list[str]) -> KeyPair:
    """The other way.

    Raises:
      UsageError: they are no key; it names places, never words.
    """
    from mnemonic import Mnemonic

    english, words = Mnemonic("english"), [word.lower() for word in words]
    if len(words) != WORD_COUNT:
        raise UsageError(f"a key has {WORD_COUNT} words, these are {len(words)}", hint="formation key backup FILE writes them")
    for number, word in enumerate(words, 1):
        if word not in english.wordlist:
            raise UsageError(f"word {number} is none that keys are written in", hint="compare its spelling with the paper")
    try:
        return KeyPair(bytes(english.to_entropy(words)))
    except ValueError as exc:
        raise UsageError("the words do not fit their checksum", hint="one is another, or two have changed places") from exc


def _stretched(passphrase: str, salt: bytes) -> bytes:
    # Keyboards differ in whether an umlaut is one character or two.
    data = unicodedata.normalize("NFC", passphrase).encode(errors="surrogateescape")
    return argon2id.kdf(32, data, salt, opslimit=_PASS_COUNT, memlimit=_MEMORY_BYTES)
