"""A project's files as a release keeps them, and their encrypted form. Pure.

They travel as secrets, so nodes store, copy and back them up like any others. They are also encrypted for the owner, because a
variable file may have the passwords of other apps, which this app's nodes must not get. Equal files give equal bytes.
Fields are stored by name, and one that a later release adds takes its default.
"""

from __future__ import annotations

import hmac
import os
import zlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from formation.core.crypto.keys import KeyPair
from formation.core.crypto.sealed_box import seal_deterministically, unseal
from formation.core.errors import DecodeError, DeniedError, UsageError
from formation.core.model.secret import Secrets, encode_secrets, private_secret
from formation.core.model.workload.private import FILES_SIZE_MAX_BYTES, PrivateConfig, PrivateFile
from formation.core.units import KIB, MIB, format_size

# The rest of what secrets may have is for the encrypted keys.
PACKED_SIZE_MAX_BYTES = FILES_SIZE_MAX_BYTES - KIB
UNPACKED_SIZE_MAX_BYTES = 32 * MIB
# Each key encrypts only the content from which it is derived.
_NONCE = bytes(12)


class KeptFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file, a directory or a symbolic link."""

    raw_path: bytes
    """The absolute path. A file's name need not be text."""
    mode: int
    """With the type, as in `st_mode`."""
    content: bytes = b""
    """For a link, its target."""
    is_compose: bool = False

    @property
    def path(self) -> Path:
        """The absolute path."""
        return path_of(self.raw_path)

    def __repr__(self) -> str:
        """Omit the content."""
        return f"KeptFile({self.path})"


class KeptProject(msgspec.Struct, frozen=True, kw_only=True):
    """All that `up` needs to make a release again. Its paths are absolute."""

    name: str
    directory: bytes
    files: tuple[KeptFile, ...]
    has_default_name: bool = False
    has_name_from_file: bool = False
    compose_files: tuple[bytes, ...] = ()
    env_files: tuple[bytes, ...] = ()
    profiles: tuple[str, ...] = ()
    """These three are the options of `up`."""
    omitted: tuple[bytes, ...] = ()
    """What it reads too, but is too large or unreadable."""


def path_of(raw: bytes) -> Path:
    """Return a kept path without any `..`."""
    return Path(os.path.normpath(os.path.join("/", os.fsdecode(raw))))


def seal_project(project: KeptProject, account: str, key: KeyPair, recipients: Sequence[bytes]) -> bytes:
    """Encode a project as secrets of an account that only these public keys open. Raises `UsageError` if it is too large."""
    plain = msgspec.msgpack.encode(project)
    packed = zlib.compress(plain)
    if len(packed) > PACKED_SIZE_MAX_BYTES or len(plain) > UNPACKED_SIZE_MAX_BYTES:
        raise UsageError(f"they take more than {format_size(PACKED_SIZE_MAX_BYTES)} when compressed")
    secret = hmac.digest(key.seed, b"formation project 1" + packed, "sha256")
    parts = (AESGCM(secret).encrypt(_NONCE, packed, None), *(seal_deterministically(secret, each) for each in recipients))
    config = PrivateConfig(files=tuple(PrivateFile(path=f"/project-{index}", content=part) for index, part in enumerate(parts)))
    salt = hmac.digest(secret, b"salt", "sha256")
    return encode_secrets(Secrets(account=account, salt=salt, secrets=(private_secret(config),)))


def open_project(secrets: Secrets, keys: Sequence[KeyPair]) -> KeptProject:
    """Decrypt a project.

    Raises:
      DeniedError: none of the keys opens it.
      DecodeError: it is damaged.
    """
    parts = [each.content for each in secrets.private.files]
    secret = _open_secret(parts[1:], keys)
    try:
        plain = zlib.decompressobj().decompress(AESGCM(secret).decrypt(_NONCE, parts[0], None), UNPACKED_SIZE_MAX_BYTES)
        return msgspec.msgpack.decode(plain, type=KeptProject)
    except (InvalidTag, ValueError, zlib.error, msgspec.DecodeError):
        raise DecodeError("the project's files are damaged", hint="run formation up in the project's directory") from None


def _open_secret(boxes: Sequence[bytes], keys: Sequence[KeyPair]) -> bytes:
    for box in boxes:
        for key in keys:
            with suppress(DecodeError):
                return unseal(box, key)
    hint = "if you have a former key of the account: formation account reseal --with FILE"
    raise DeniedError("this key does not open the project's files", hint=hint)
