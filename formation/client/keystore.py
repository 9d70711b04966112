"""The account's key file, and what stands beside it once the key was rotated.

| file | holds |
|---|---|
| `account.key` | the key that signs now |
| `account.id` | the account's id, once it no longer follows from the key: an account keeps the id of its first key |
| `account.key.next` | a new key, from before the network is told of it until the rotation is final |
| `account.key.old` | the key before, which signs nothing any more; kept, should the node that said so have lied |

A crash between any two steps leaves at least one file with the key in force, and `formation account rotate` goes on from
there. Other keys (`keys/NAME.key`) have the same files beside them.

A key may be encrypted (`key_forms`); its public side is known without the passphrase.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from formation.core.errors import ConflictError, DeniedError, HostError, UsageError

if TYPE_CHECKING:
    from formation.client.key_forms import EncryptedKey
    from formation.core.keys import KeyPair

_ID_SIZE_MAX_BYTES = 256
_PASSPHRASE_SIZE_MAX_BYTES = 1024


@dataclass(frozen=True, slots=True)
class Signer:
    """Who an intent is of, and the key that signs it."""

    account_id: str
    key: KeyPair

    @property
    def account_key(self) -> bytes:
        """The 32-byte key that the account is named by."""
        from formation.core.ids import public_key_of_account

        return public_key_of_account(self.account_id)


@dataclass(frozen=True, slots=True)
class Keystore:
    """The files of one account."""

    path: Path
    """Of the key that signs."""
    passphrase_file: str = ""
    ask_passphrase: Callable[[Path], str] | None = None
    """Where no file has it; None: nobody can be asked."""
    _opened: dict[EncryptedKey, KeyPair] = field(default_factory=dict, repr=False, compare=False)
    """Each request over TLS is signed, and opening takes a tenth of a second on purpose."""

    @property
    def next_path(self) -> Path:
        """Of a key that is about to sign."""
        return self.path.with_name(f"{self.path.name}.next")

    @property
    def old_path(self) -> Path:
        """Of the key before."""
        return self.path.with_name(f"{self.path.name}.old")

    @property
    def id_path(self) -> Path:
        """Of the account's id."""
        return self.path.with_suffix(".id")

    def account_id(self) -> str:
        """Whose key this is.

        Raises:
          NotFoundError, UsageError: no usable key, or its id file is damaged.
        """
        from formation.core.ids import account_id_of

        return self._kept_id() or str(account_id_of(self.public_key()))

    def is_encrypted(self) -> bool:
        """Whether the key needs a passphrase.

        Raises:
          NotFoundError, UsageError: no usable key.
        """
        return _encrypted(self.path) is not None

    def public_key(self) -> bytes:
        """Of the key that signs; nobody is asked anything.

        Raises:
          NotFoundError, UsageError: no usable key.
        """
        return (_encrypted(self.path) or self.key()).public_key

    def key(self) -> KeyPair:
        """The key that signs.

        Raises:
          NotFoundError, UsageError: no usable key, or no passphrase for it.
          DeniedError: the passphrase does not open it.
        """
        return self._open(self.path)

    def signer(self) -> Signer:
        """Account and key.

        Raises:
          NotFoundError, UsageError: no usable key.
        """
        key = self.key()
        return Signer(self._kept_id() or str(key.account_id), key)

    def next_key(self, *, is_encrypted: bool = False) -> KeyPair:
        """The key that is about to sign; made and on disk when this returns.

        Args:
          is_encrypted: one that is made has the passphrase of the present one.

        Raises:
          HostError, UsageError: it cannot be written, or is damaged.
        """
        from formation.core.keys import KeyPair, write_key_text

        if not self.next_path.exists():
            write_key_text(self.next_path, _text_of(KeyPair.generate(), self._passphrase() if is_encrypted else ""))
        return self._open(self.next_path)

    def set_passphrase(self, passphrase: str) -> None:
        """Write the key anew, under this one; empty: in the clear.

        Raises:
          ConflictError: a rotation is under way, whose key would keep the passphrase before.
          NotFoundError, UsageError, DeniedError: as `key`.
          HostError: the disk refused.
        """
        from formation.core.files import replace_durably

        if self.next_path.exists():
            raise ConflictError(f"a rotation of {self.path} is not finished", hint="formation account rotate")
        text = _text_of(self.key(), passphrase)
        with _disk_errors(self.path):
            # In the place of a link it would leave the file behind that as it was.
            replace_durably(self.path.resolve(), text.encode(), mode=0o600)

    def restore(self, key: KeyPair, account_id: str) -> None:
        """Write the key of a back-up, where there is none.

        Args:
          account_id: empty: the one that is kept here, else the key's own.

        Raises:
          ConflictError: there is a key, or another account's id.
          HostError: the disk refused.
        """
        from formation.core.keys import write_key_file

        if account_id and not self.path.exists():
            with _disk_errors(self.path):
                self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            if account_id != (self._kept_id() or key.account_id):
                self.remember_id(account_id)
        write_key_file(self.path, key)

    def remember_id(self, account_id: str) -> None:
        """Keep the account's id, before the first key is gone; a kept one is never changed.

        Raises:
          ConflictError: another account's id is kept here.
          HostError: it cannot be written.
        """
        from formation.core.files import replace_durably

        kept = self._kept_id()
        if kept and kept != account_id:
            raise ConflictError(f"{self.id_path} is of {kept}", hint="is FORMATION_ACCOUNT_KEY the file that you mean?")
        if not kept:
            with _disk_errors(self.id_path):
                replace_durably(self.id_path, f"{account_id}\n".encode(), mode=0o600)

    def finish_rotation(self) -> None:
        """The next key is in force: it becomes the key, and the key becomes the old one.

        Raises:
          HostError: the disk refused.
        """
        from formation.core.files import sync_directory

        with _disk_errors(self.path):
            if self.path.exists():
                # The old one has two names for a moment, so that there is a key at every moment.
                self.old_path.unlink(missing_ok=True)
                os.link(self.path, self.old_path)
            self.next_path.replace(self.path)
            sync_directory(self.path.parent)

    def _open(self, path: Path) -> KeyPair:
        from formation.core.keys import read_key_file

        encrypted = _encrypted(path)
        if encrypted is None:
            return read_key_file(path)
        key = self._opened.get(encrypted) or encrypted.decrypt(self._passphrase())
        if key is None:
            hint = "try again; if it is lost, move the file away: formation key restore FILE"
            raise DeniedError(f"the passphrase is wrong, or {path} was altered", hint=hint)
        self._opened[encrypted] = key
        return key

    def _passphrase(self) -> str:
        if self.passphrase_file:
            return read_passphrase(Path(self.passphrase_file).expanduser())
        if self.ask_passphrase is None:
            hint = "name a file that has it: FORMATION_PASSPHRASE_FILE"
            raise UsageError(f"{self.path} is encrypted, and nobody can be asked for its passphrase", hint=hint)
        return self.ask_passphrase(self.path)

    def _kept_id(self) -> str:
        from formation.core.ids import public_key_of_account

        try:
            with self.id_path.open("rb") as file:
                text = file.read(_ID_SIZE_MAX_BYTES).decode("ascii", "replace").strip()
        except FileNotFoundError:
            return ""
        except OSError as exc:
            raise UsageError(f"cannot read {self.id_path}: {exc.strerror}", hint="check its owner and mode") from exc
        try:
            public_key_of_account(text)
        except UsageError as exc:
            raise UsageError(f"{self.id_path} holds no account id", hint="write the did:key:… of the account into it") from exc
        return text


def read_passphrase(path: Path) -> str:
    """A file's first line.

    Raises:
      UsageError: it has none, or cannot be read.
    """
    try:
        with path.open("rb") as file:
            line = file.readline(_PASSPHRASE_SIZE_MAX_BYTES).rstrip(b"\r\n")
    except OSError as exc:
        raise UsageError(f"cannot read {path}: {exc.strerror}", hint="its first line is the passphrase") from exc
    if not line:
        raise UsageError(f"{path} holds no passphrase", hint="write it into its first line")
    return line.decode(errors="surrogateescape")


def _encrypted(path: Path) -> EncryptedKey | None:
    from formation.core.keys import ENCRYPTED_HEADER, read_key_text

    text = read_key_text(path)
    if not text.startswith(f"{ENCRYPTED_HEADER}\n"):
        return None
    from formation.client.key_forms import EncryptedKey

    return EncryptedKey.parse(text, where=str(path))


def _text_of(key: KeyPair, passphrase: str) -> str:
    from formation.client.key_forms import SALT_SIZE_BYTES, EncryptedKey
    from formation.core.keys import key_text

    return EncryptedKey.of(key, passphrase, salt=os.urandom(SALT_SIZE_BYTES)).text if passphrase else key_text(key)


@contextmanager
def _disk_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as exc:
        raise HostError(f"cannot write beside {path}: {exc.strerror}", hint="check the directory's owner and mode") from exc
