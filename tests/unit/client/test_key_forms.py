from __future__ import annotations

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from formation.client.key_forms import EncryptedKey
from formation.client.keystore import Keystore
from formation.core.crypto.key_words import key_of_words, words_of
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, UsageError

# RFC 8032 section 7.1, test 1.
SEED = bytes.fromhex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60")
PUBLIC_KEY = bytes.fromhex("d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a")
SALT = bytes(range(16))
# From the BIP 39 test vectors.
VECTORS = {
    "00" * 32: "abandon " * 23 + "art",
    "ff" * 32: "zoo " * 23 + "vote",
    "f585c11aec520db57dd353c69554b21a89b20fb0650966fa0a9d6f74fd989d8f": "void come effort suffer camp survey warrior heavy "
    "shoot primary clutch crush open amazing screen patrol group space point ten exist slush involve unfold",
}


@pytest.mark.parametrize("seed", VECTORS)
def test_recovery_phrases_match_bip_39(seed: str) -> None:
    assert words_of(KeyPair(bytes.fromhex(seed))) == VECTORS[seed].split()
    assert key_of_words(VECTORS[seed].upper().split()).seed.hex() == seed


@pytest.mark.parametrize(
    ("text", "why"), [("zoo " * 23, "this one has 23"), ("zoo " * 22 + "zooo vote", "word 23 "), ("zoo " * 24, "checksum")]
)
def test_an_invalid_phrase_is_rejected_without_being_echoed(text: str, why: str) -> None:
    """Errors end up in logs."""
    with pytest.raises(UsageError, match=why) as caught:
        key_of_words(text.split())
    assert "zoo" not in caught.value.message + caught.value.hint


@pytest.mark.slow
def test_the_encrypted_form_is_as_documented() -> None:
    """OpenSSL produces the same file by following docs/internals/security.md. The passphrase is Unicode-normalised."""
    secret = Argon2id(salt=SALT, length=32, iterations=3, lanes=1, memory_cost=64 * 1024).derive(b"T\xc3\xbcr")
    box = ChaCha20Poly1305(secret).encrypt(bytes(12), SEED, PUBLIC_KEY)
    text = f"formation-ed25519-encrypted-v1\n{PUBLIC_KEY.hex()}\n{SALT.hex()}\n{box.hex()}\n"
    assert EncryptedKey.of(KeyPair(SEED), "Tu\u0308r", salt=SALT).text == text
    opened = EncryptedKey.parse(text, where="it").decrypt("Tür")
    assert opened is not None
    assert opened.seed == SEED


@pytest.mark.slow
def test_tampering_or_a_wrong_passphrase_is_detected() -> None:
    whole = EncryptedKey.of(KeyPair(SEED), "open", salt=SALT)
    assert whole.decrypt("Open") is None
    for name in ("public_key", "salt", "box"):
        part = getattr(whole, name)
        assert replace(whole, **{name: bytes([part[0] ^ 1]) + part[1:]}).decrypt("open") is None
    for text in (whole.text[:-3], whole.text + "x"):
        with pytest.raises(UsageError, match="corrupt"):
            EncryptedKey.parse(text, where="it")


def test_a_key_is_restored_as_in_version_0_2_0_and_never_over_another(tmp_path) -> None:
    store = Keystore(tmp_path / "account.key")
    store.restore(KeyPair(SEED), "")
    with pytest.raises(ConflictError):
        store.restore(KeyPair(bytes(32)), "")
    assert store.public_key() == PUBLIC_KEY
