"""The account's key file, and the files that a key rotation adds next to it.

| file | contents |
|---|---|
| `account.key` | the current signing key |
| `account.id` | the account id, which derives from the first key and so must be stored once that key is replaced |
| `account.key.next` | the new key, from before the rotation is submitted until it is final |
| `account.key.old` | the previous key, kept in case the node lied about the rotation being final |
| `account.key.saved` | the public half of the key that was last backed up |

After a crash at any step, at least one file holds the valid key, and `formation account rotate` resumes from there. Other keys
(`keys/NAME.key`) use the same layout.

A key may be encrypted (`EncryptedKey`); its public key is readable without the passphrase.

A machine without a key borrows that of its `ssh://` host, which the login could read anyway. It stays in memory.
"""

from __future__ import annotations

import os
import shlex
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from formation.core.errors import ConflictError, DeniedError, NotFoundError, UsageError
from formation.core.files.os_errors import host_errors
from formation.core.files.text_file import decode_secret, detect_encoding
from formation.core.files.user_file import MissingFileError, open_user_file, read_user_bytes, read_user_text

if TYPE_CHECKING:
    from formation.client.key_forms import EncryptedKey, KeyCopy
    from formation.client.transport.ssh import SshLink
    from formation.core.config import Value
    from formation.core.crypto.keys import KeyPair

_ID_SIZE_MAX_BYTES = 1024
_PASSPHRASE_SIZE_MAX_BYTES = 1024
# The numbered words and the account id take about 400 bytes.
_COPY_SIZE_MAX_BYTES = 4096


@dataclass(frozen=True, slots=True)
class Signer:
    """An account and the key that signs its intents."""

    account_id: str
    key: KeyPair

    @property
    def account_key(self) -> bytes:
        """The 32-byte public key that the account id derives from."""
        from formation.core.ids import public_key_of_account

        return public_key_of_account(self.account_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class BorrowedKey:
    """An account key on another machine."""

    where: str
    """`HOST:PATH`."""
    copy: KeyCopy = field(repr=False)
    is_saved: bool


@dataclass(frozen=True)
class Keystore:
    """The key files of one account."""

    path: Path
    """Path of the current signing key."""
    passphrase_file: str = ""
    ask_passphrase: Callable[[Path], str] | None = None
    """Prompts for the passphrase when there is no passphrase file; None if prompting is impossible."""
    _opened: dict[EncryptedKey, KeyPair] = field(default_factory=dict, repr=False, compare=False)
    """Cache of decrypted keys: every request over TLS is signed, and decryption deliberately takes about 0.1 s."""
    borrow: Callable[[], BorrowedKey | None] = field(default=lambda: None, repr=False, compare=False, kw_only=True)
    warn: Callable[[str], None] = field(default=warnings.warn, repr=False, compare=False, kw_only=True)
    """Receives the reason for which a saved key may be the wrong one."""

    @property
    def borrowed(self) -> BorrowedKey | None:
        """The key that is used because `path` does not exist. Raises FormationError if there should be one."""
        return None if os.path.lexists(self.path) else self._borrowed

    @cached_property
    def _borrowed(self) -> BorrowedKey | None:
        return self.borrow()

    @property
    def where(self) -> str:
        """The place of the key in use, for messages."""
        return self.borrowed.where if self.borrowed else str(self.path)

    def text(self) -> str:
        """Return the text of the key in use. Raises NotFoundError or UsageError."""
        return self._text(self.path)

    @property
    def next_path(self) -> Path:
        """Path of the new key during a rotation."""
        return self.path.with_name(f"{self.path.name}.next")

    @property
    def old_path(self) -> Path:
        """Path of the previous key."""
        return self.path.with_name(f"{self.path.name}.old")

    @property
    def id_path(self) -> Path:
        """Path of the stored account id."""
        return self.path.with_suffix(".id")

    @property
    def saved_path(self) -> Path:
        """Path of the record of the last backup."""
        return self.path.with_name(f"{self.path.name}.saved")

    def is_saved(self) -> bool:
        """Whether the current key has been backed up. Raises the same errors as `public_key`."""
        public_key = self.public_key()
        if self.borrowed and self.borrowed.is_saved:
            return True
        with suppress(UsageError):
            return read_user_text(self.saved_path, size_max_bytes=_ID_SIZE_MAX_BYTES, hint="").strip() == public_key.hex()
        return False

    def note_saved(self) -> None:
        """Record that the current key has a backup. In a read-only directory this does nothing, so the reminders continue."""
        from formation.core.files.atomic_write import replace_durably

        with suppress(OSError):
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            replace_durably(self.saved_path, f"{self.public_key().hex()}\n".encode(), mode=0o600)

    def account_id(self) -> str:
        """Return the id of the account that owns this key.

        Raises:
          NotFoundError, UsageError: there is no usable key, or the id file is corrupt.
        """
        from formation.core.ids import account_id_of

        return self._id_in_use() or str(account_id_of(self.public_key()))

    def is_encrypted(self) -> bool:
        """Whether the key needs a passphrase. Raises NotFoundError or UsageError."""
        return _encrypted(self.text(), self.where) is not None

    def public_key(self) -> bytes:
        """Return the public half of the signing key, without needing a passphrase. Raises NotFoundError or UsageError."""
        return (_encrypted(self.text(), self.where) or self.key()).public_key

    def key(self) -> KeyPair:
        """Return the signing key.

        Raises:
          NotFoundError, UsageError: there is no usable key, or no passphrase is available.
          DeniedError: the passphrase is wrong.
        """
        return self._open(self.path)

    def signer(self) -> Signer:
        """Return the account id with its signing key. Raises the same errors as `key`."""
        key = self.key()
        return Signer(self._id_in_use() or str(key.account_id), key)

    def next_key(self, *, is_encrypted: bool = False) -> KeyPair:
        """Return the new key for a rotation, first generating it and writing it to disk if needed.

        Args:
          is_encrypted: encrypt a newly generated key with the current key's passphrase.

        Raises:
          HostError, UsageError: the key cannot be written, or is corrupt.
        """
        from formation.core.crypto.keys import KeyPair, write_key_text

        if not self.next_path.exists():
            write_key_text(self.next_path, _text_of(KeyPair.generate(), self._passphrases()[0] if is_encrypted else ""))
        return self._open(self.next_path)

    def set_passphrase(self, passphrase: str) -> None:
        """Rewrite the key file with this passphrase; an empty passphrase stores the key unencrypted.

        Raises:
          ConflictError: a rotation is in progress, and its new key would keep the old passphrase.
          NotFoundError, UsageError, DeniedError: as for `key`.
          HostError: the write failed.
        """
        from formation.core.files.atomic_write import replace_durably

        if self.next_path.exists():
            raise ConflictError(
                f"cannot change the passphrase: a rotation of {self.path} is not finished", hint="formation account rotate"
            )
        text = _text_of(self.key(), passphrase)
        with _disk_errors(self.path):
            # Resolve symlinks: replacing the link itself would leave its target with the old passphrase.
            replace_durably(self.path.resolve(), text.encode(), mode=0o600)

    def install(self, copy: KeyCopy) -> None:
        """Write a key from a backup or another machine. Never overwrites an existing key.

        If the copy names no account, the stored id is used, or else the id derived from the key.

        Raises:
          ConflictError: a key already exists, or another account's id is stored here.
          HostError: the write failed.
        """
        from formation.core.crypto.keys import write_key_text
        from formation.core.ids import account_id_of

        if copy.account_id and not self.path.exists():
            with _disk_errors(self.path):
                self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            if copy.account_id != (self._kept_id() or account_id_of(copy.public_key)):
                self.remember_id(copy.account_id)
        write_key_text(self.path, copy.text)

    def restore(self, key: KeyPair, account_id: str) -> None:
        """Call `install` for a key without a passphrase. Versions 0.1.0 and 0.2.0 have offered this form."""
        from formation.client.key_forms import KeyCopy
        from formation.core.crypto.keys import key_text

        self.install(KeyCopy(text=key_text(key), public_key=key.public_key, account_id=account_id))

    def check_accepts(self, public_key: bytes, account_id: str) -> None:
        """Raise ConflictError if another key is stored here, or the id of another account. An empty id matches any."""
        with _disk_errors(self.path):
            present = [path for path in (self.path, self.id_path) if path.exists()]
        is_other_account = bool(account_id) and self._kept_id() not in ("", account_id)
        if is_other_account or (self.path in present and self.public_key() != public_key):
            name = f"former-{self.public_key().hex()[:8] if self.path in present else self._kept_id()[-8:]}"
            moves = (shlex.join(("mv", str(path), str(path.with_stem(name)))) for path in present)
            raise ConflictError(
                f"this machine already has another account key ({present[0]}); nothing was changed",
                hint=f"keep that key for the VMs that it owns, and try again after: {' && '.join(moves)}",
            )

    def remember_id(self, account_id: str) -> None:
        """Store the account id before the first key is replaced. A stored id is never changed.

        Raises:
          ConflictError: another account's id is stored here.
          HostError: the write failed.
        """
        from formation.core.files.atomic_write import replace_durably

        kept = self._kept_id()
        if kept and kept != account_id:
            raise ConflictError(
                f"{self.id_path} belongs to another account, {kept}",
                hint="check that FORMATION_ACCOUNT_KEY names the right key file",
            )
        if not kept:
            with _disk_errors(self.id_path):
                replace_durably(self.id_path, f"{account_id}\n".encode(), mode=0o600)

    def finish_rotation(self) -> None:
        """Make the new key current, and keep the current key as the old one. Raises HostError."""
        from formation.core.files.atomic_write import sync_directory

        with _disk_errors(self.path):
            if self.path.exists():
                # Link instead of renaming, so that the key file exists at every moment.
                self.old_path.unlink(missing_ok=True)
                os.link(self.path, self.old_path)
            self.next_path.replace(self.path)
            sync_directory(self.path.parent)

    def saved_key(self) -> KeyPair:
        """Like `key`, for a file that the user has named, which may have anything that `read_key_copy` accepts."""
        if str(self.path) != "-" and not os.path.exists(self.path):
            raise NotFoundError(f"key file {self.path} does not exist", hint="give a key file, or a file with the key's words")
        copy = read_key_copy(self.path)
        if copy.warning:
            self.warn(copy.warning)
        return self._decode(copy.text, self.where)

    def _open(self, path: Path) -> KeyPair:
        return self._decode(self._text(path), self.where if path == self.path else str(path))

    def _decode(self, text: str, where: str) -> KeyPair:
        from formation.core.crypto.keys import parse_key_text

        if (encrypted := _encrypted(text, where)) is None:
            return parse_key_text(text, path=where)
        key = self._opened.get(encrypted) or next(filter(None, map(encrypted.decrypt, self._passphrases())), None)
        if key is None:
            hint = "try again; if the passphrase is lost, move the file away and run: formation key restore FILE"
            raise DeniedError(f"the passphrase is wrong, or {where} was altered", hint=hint)
        self._opened[encrypted] = key
        return key

    def _text(self, path: Path) -> str:
        from formation.core.crypto.keys import read_key_text

        return self.borrowed.copy.text if path == self.path and self.borrowed else read_key_text(path)

    def _id_in_use(self) -> str:
        return self.borrowed.copy.account_id if self.borrowed else self._kept_id()

    def _passphrases(self) -> tuple[str, ...]:
        if self.passphrase_file:
            return _read_passphrases(Path(self.passphrase_file).expanduser())
        if self.ask_passphrase is None:
            hint = "set FORMATION_PASSPHRASE_FILE to a file that contains the passphrase"
            raise UsageError(f"{self.where} is encrypted, and there is no terminal to prompt for its passphrase", hint=hint)
        return (self.ask_passphrase(Path(self.where)),)

    def _kept_id(self) -> str:
        from formation.core.ids import public_key_of_account

        hint = "write the account's id (did:key:…) into the file"
        try:
            text = read_user_text(self.id_path, size_max_bytes=_ID_SIZE_MAX_BYTES, hint=hint).strip()
        except MissingFileError:
            return ""
        try:
            public_key_of_account(text)
        except UsageError as exc:
            raise UsageError(f"{self.id_path} does not contain a valid account id", hint=hint) from exc
        return text


def borrow_key(link: SshLink | None, setting: Value) -> BorrowedKey | None:
    """Read the account key of an SSH login, if there is a link. `setting` is `client.account_key`. Raises FormationError."""
    if link is None:
        return None
    from formation.client.key_forms import KeyCopy

    # A mistyped path must not select another account.
    if setting.origin != "default":
        hint = f"correct client.account_key ({setting.origin}), or unset it to use your key on {link.address.host}"
        raise NotFoundError(f"key file {setting.value} does not exist", hint=hint)
    files = link.read_key_files()
    where = f"{link.address.host}:{files['path']}"
    copy = KeyCopy.parse(f"{files['account_id']}\n{files['text']}".encode(errors="replace"), where=where)
    return BorrowedKey(where=where, copy=copy, is_saved=files["saved"] == copy.public_key.hex())


def read_key_copy(path: Path) -> KeyCopy:
    """Read the words of a backup or a key file, from stdin if `path` is `-`. Raises UsageError.

    Any file mode is accepted, because the file may be on a USB stick.
    """
    from formation.client.key_forms import KeyCopy

    hint, is_stdin = "give the words that formation key backup wrote, or a key file", str(path) == "-"
    data = read_user_bytes(None if is_stdin else path, size_max_bytes=_COPY_SIZE_MAX_BYTES, hint=hint)
    copy = KeyCopy.parse(data, where="the input" if is_stdin else str(path))
    return copy if copy.account_id or path.suffix != ".key" else replace(copy, account_id=Keystore(path)._kept_id())


def read_passphrase(path: Path) -> str:
    """Return the first line of a passphrase file, to encrypt a key with.

    Raises:
      UsageError: the line is empty or mostly zeros, or the file is unreadable.
    """
    passphrase = _read_passphrases(path)[0]
    # Random bytes make a good passphrase, but the zeros of a disk image do not.
    if 2 * passphrase.count("\0") > len(passphrase):
        raise UsageError(f"{path} begins with zeros, not a passphrase", hint="put the passphrase on the file's first line")
    return passphrase


def _read_passphrases(path: Path) -> tuple[str, ...]:
    """Return the file's first line as text and, if that differs, as the raw bytes with which version 0.1.0 encrypted keys."""
    with open_user_file(path, hint="give a readable file with the passphrase on its first line") as file:
        data = file.readline(_PASSPHRASE_SIZE_MAX_BYTES)
        raw = data.rstrip(b"\r\n").decode(errors="surrogateescape")
        is_wide = not detect_encoding(data).startswith("utf-8")
        # In UTF-16, the byte of a line feed may be half of another character.
        data += file.read(_PASSPHRASE_SIZE_MAX_BYTES) if is_wide else b""
    decoded = decode_secret(data)
    text = raw if decoded is None else decoded.partition("\n")[0].rstrip("\r")
    if not text:
        raise UsageError(f"{path} contains no passphrase", hint="put the passphrase on the file's first line")
    return (text,) if text == raw else (text, raw)


def _encrypted(text: str, where: str) -> EncryptedKey | None:
    from formation.core.crypto.keys import ENCRYPTED_HEADER

    if not text.startswith(f"{ENCRYPTED_HEADER}\n"):
        return None
    from formation.client.key_forms import EncryptedKey

    return EncryptedKey.parse(text, where=where)


def _text_of(key: KeyPair, passphrase: str) -> str:
    from formation.client.key_forms import SALT_SIZE_BYTES, EncryptedKey
    from formation.core.crypto.keys import key_text

    return EncryptedKey.of(key, passphrase, salt=os.urandom(SALT_SIZE_BYTES)).text if passphrase else key_text(key)


def _disk_errors(path: Path) -> AbstractContextManager[None]:
    return host_errors(f"cannot write in the directory of {path}", hint="check the directory's owner and mode")
