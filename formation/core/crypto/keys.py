"""Ed25519 keys and key files.

A key file has a header line and the 32-byte seed in hex. It is created with mode 0600 and rejected if other users can access
it. Private keys never appear in command-line arguments, logs, records or `repr`.
"""

from __future__ import annotations

import errno
import os
import secrets
import stat
import sys
import tempfile
from pathlib import Path

from nacl import bindings

from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.files.atomic_write import sync_directory
from formation.core.files.os_errors import host_errors
from formation.core.files.text_file import decode_text
from formation.core.ids import AccountId, NodeId, account_id_of, node_id_of

SEED_SIZE_BYTES = 32
_HEADER = "formation-ed25519-seed-v1"
ENCRYPTED_HEADER = "formation-ed25519-encrypted-v1"
"""The header of an account key that is encrypted with a passphrase."""
# An encrypted key file has 226 bytes.
_FILE_SIZE_MAX_BYTES = 4096


class KeyPair:
    """An Ed25519 key pair (RFC 8032)."""

    __slots__ = ("_secret", "public_key")

    def __init__(self, seed: bytes) -> None:
        """Derive the pair from a 32-byte seed."""
        assert len(seed) == SEED_SIZE_BYTES
        self.public_key, self._secret = bindings.crypto_sign_seed_keypair(seed)

    @classmethod
    def generate(cls) -> KeyPair:
        """Generate a random key pair."""
        return cls(secrets.token_bytes(SEED_SIZE_BYTES))

    def sign(self, message: bytes) -> bytes:
        """Return the 64-byte signature of `message`."""
        signed: bytes = bindings.crypto_sign(message, self._secret)
        return signed[:64]

    @property
    def seed(self) -> bytes:
        """The 32-byte secret seed. Use it only to store the key or to derive other keys."""
        return self._secret[:SEED_SIZE_BYTES]

    @property
    def node_id(self) -> NodeId:
        """This key as a libp2p PeerId."""
        return node_id_of(self.public_key)

    @property
    def account_id(self) -> AccountId:
        """This key as a did:key."""
        return account_id_of(self.public_key)

    def __repr__(self) -> str:
        return f"KeyPair(public={self.public_key.hex()[:16]}…)"


def key_text(key: KeyPair) -> str:
    """Return the content of an unencrypted key file."""
    return f"{_HEADER}\n{key.seed.hex()}\n"


def write_key_file(path: Path, key: KeyPair) -> None:
    """Write a new unencrypted key file. Raises the same errors as `write_key_text`."""
    write_key_text(path, key_text(key))


def write_key_text(path: Path, text: str) -> None:
    """Create a key file atomically with mode 0600.

    Raises:
      ConflictError: the file exists. Keys are never overwritten.
      HostError: the write failed. No partial file is left.
    """
    with host_errors(f"cannot write {path}", hint="check the directory's owner and mode"):
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        # Link the file into place only when it is complete, so that a crash cannot leave a truncated key.
        # From Python 3.12, a NamedTemporaryFile would stay if closing it failed, as it does on a full disk.
        fd, partial = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
        try:
            with open(fd, "w", encoding="ascii") as file:
                file.write(text)
                file.flush()
                os.fsync(fd)
            _link_new(partial, path)
        finally:
            os.unlink(partial)
        sync_directory(path.parent)


def read_key_text(path: Path) -> str:
    """Read a key file, encrypted or not.

    Raises:
      NotFoundError: the file does not exist.
      UsageError: the file is unreadable, or accessible to other users.
    """
    try:
        data, mode = read_secret_file(path, size_max_bytes=_FILE_SIZE_MAX_BYTES)
    except FileNotFoundError as exc:
        raise NotFoundError(
            f"key file {path} does not exist",
            hint="create your key with formation init, or another one with formation key new NAME"
            if sys.platform == "linux"
            else "use the key on your node's machine: formation context add NAME ssh://USER@HOST; or run formation key restore",
        ) from exc
    except OSError as exc:
        raise UsageError(f"cannot read {path}: {exc.strerror}", hint="check its owner and mode") from exc
    if mode & 0o077:
        raise UsageError(f"key file {path} can be read by other users (mode {mode:04o})", hint=f"chmod 600 {path}")
    if len(data) > _FILE_SIZE_MAX_BYTES:
        raise UsageError(f"{path} is not a Formation key file: it is too large", hint="check the path")
    return decode_key_text(data)


def decode_key_text(data: bytes) -> str:
    """Decode a key file. One that was pasted from a password manager may have gained indentation, blanks or empty lines."""
    lines = (line.strip() for line in decode_text(data, errors="replace").split("\n"))
    return "".join(f"{line}\n" for line in lines if line)


def read_key_file(path: Path) -> KeyPair:
    """Read an unencrypted key file.

    Raises:
      NotFoundError: the file does not exist.
      UsageError: the file is encrypted, invalid, or accessible to other users.
    """
    return parse_key_text(read_key_text(path), path=str(path))


def parse_key_text(text: str, *, path: str) -> KeyPair:
    """Parse the text of an unencrypted key file, or raise UsageError."""
    header, _, body = text.partition("\n")
    if header == ENCRYPTED_HEADER:
        raise UsageError(
            f"key file {path} is encrypted, but only account keys may be encrypted", hint="formation key decrypt --help"
        )
    try:
        seed = bytes.fromhex(body.strip())
    except ValueError:
        seed = b""
    if header != _HEADER or len(seed) != SEED_SIZE_BYTES:
        raise UsageError(
            f"{path} is not a Formation key file", hint=f"its first line must be {_HEADER!r}, its second 64 hex digits"
        )
    return KeyPair(seed)


def read_secret_file(path: Path, *, size_max_bytes: int) -> tuple[bytes, int]:
    """Return up to `size_max_bytes` + 1 bytes of a file and its permission bits, or raise OSError.

    Anything but a regular file reads as empty.
    """
    # Opening a FIFO would block without O_NONBLOCK. fstat gives the mode of the file that was actually opened.
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        mode = os.fstat(file.fileno()).st_mode
        return file.read(size_max_bytes + 1) if stat.S_ISREG(mode) else b"", stat.S_IMODE(mode)


def _link_new(source: str, path: Path) -> None:
    try:
        try:
            os.link(source, path)
        except OSError as exc:
            if exc.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOTSUP):
                raise
            _copy_new(source, path)
    except FileExistsError as exc:
        raise ConflictError(
            f"key file {path} already exists",
            hint="keys are never overwritten; choose another name, or rename the file and keep it: its VMs and backups need it",
        ) from exc


def _copy_new(source: str, path: Path) -> None:
    """Copy `source` to a new file, on a file system without hard links, such as that of a USB stick."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        try:
            file.write(Path(source).read_bytes())
            file.flush()
            os.fsync(file.fileno())
        except OSError:
            path.unlink()
            raise
