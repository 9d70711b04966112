"""A VM's secrets, such as passwords, keys and tokens.

1. The replicated state holds only a digest. It includes a 32-byte salt known only to the owner and to nodes that store the
secrets, which prevents guessing.
2. A node that receives secrets verifies them against that digest.
3. Secrets include their account's id, so another account's VM cannot obtain them by naming the same digest.
4. A service's `PrivateConfig` is one more entry, under a name that no other secret can have.
5. Its labels are encoded as one more file, because clients before version 0.4.0 read backups and reject unknown fields.
"""

from __future__ import annotations

import hmac
import re
from typing import Annotated, Any

import msgspec

from formation.core.codec import NATIVE, decode, encode
from formation.core.errors import DecodeError, NotFoundError, UsageError
from formation.core.ids import digest_of
from formation.core.model.workload.private import PrivateConfig, PrivateFile, check_private

SALT_SIZE_BYTES = 32
SECRET_COUNT_MAX = 32
# A key with its certificate chain takes about 10 KB. This is also the most that a node of version 0.1.0 accepts.
NAMED_SIZE_MAX_BYTES = 64 * 1024
# The named secrets and the largest `PrivateConfig`, with its paths and encoding.
SECRETS_SIZE_MAX_BYTES = 2 * 1024 * 1024
PRIVATE_NAME = ".private"
CHANGE_VERB = "secrets.change"
"""The verb of the permit for a `SecretsChange`. Its body is the change's SHA-256."""
FILE_MARKER = b"formation-secrets "
"""Starts the first line of a stored file, before the CBOR that the digest covers. Files of version 0.1.0 have no such line."""
_LABELS_PATH = "/.formation-labels"
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,62}")
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")

Salt = Annotated[bytes, msgspec.Meta(min_length=SALT_SIZE_BYTES, max_length=SALT_SIZE_BYTES)]


class Secret(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One named secret."""

    name: str
    """Also the name of its file in the guest."""
    value: bytes
    is_variable: bool = False
    """Whether the service also gets it as an environment variable."""

    def __repr__(self) -> str:
        """Omit the value, so that it never reaches logs or tracebacks."""
        return f"Secret({self.name!r})"


class Secrets(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All secrets of one VM."""

    account: str
    """The AccountId whose VMs may use them."""
    salt: Salt = msgspec.field()
    secrets: tuple[Secret, ...]

    def __repr__(self) -> str:
        """Omit the values and the salt."""
        return f"Secrets({self.secrets!r})"

    @property
    def named(self) -> tuple[Secret, ...]:
        """The secrets that are files in `/run/secrets`."""
        return tuple(secret for secret in self.secrets if secret.name != PRIVATE_NAME)

    @property
    def private(self) -> PrivateConfig:
        """The service's private configuration; empty if it has none. Raises DecodeError unless the secrets were checked."""
        data = next((secret.value for secret in self.secrets if secret.name == PRIVATE_NAME), None)
        if data is None:
            return PrivateConfig()
        try:
            # By field name, because backups outlive releases: a field that is added later takes its default.
            return _with_labels_unpacked(msgspec.convert(decode(data, dict[str, Any]), PrivateConfig, builtin_types=NATIVE))
        except (DecodeError, msgspec.ValidationError):
            # The cause may quote a value.
            raise DecodeError("secrets: the private configuration is malformed, or from a newer version") from None


class SecretsChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The owner's request to a node that has a VM's secrets, to store a changed copy. The owner cannot read them back."""

    vm_id: str
    base: str
    """The digest of the VM's secrets."""
    key: Salt
    """Goes into the new salt, and authenticates the response."""
    put: tuple[Secret, ...]
    unset: tuple[str, ...]

    def __repr__(self) -> str:
        """Omit the values and the key."""
        return f"SecretsChange({self.vm_id}, put={self.put!r}, unset={self.unset!r})"

    def proof(self, digest: str) -> bytes:
        """Return the proof that the node which read this change has produced `digest` from it."""
        return hmac.digest(self.key, encode(["result", digest]), "sha256")


class PermittedChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A change with its owner's permit. It is a CBOR map, which tells it from `Secrets`."""

    change: SecretsChange
    permit: bytes


def private_secret(config: PrivateConfig) -> Secret:
    """Return the entry that carries a private configuration. Raises UsageError if that is invalid."""
    check_private(config)
    return Secret(PRIVATE_NAME, encode(_with_labels_packed(config)))


def _with_labels_packed(config: PrivateConfig) -> PrivateConfig:
    if not config.labels:
        return config
    file = PrivateFile(path=_LABELS_PATH, content=encode([config.labels, config.exposed_ports or ()]), mode=0, uid=0, gid=0)
    return msgspec.structs.replace(config, files=(*config.files, file), labels=msgspec.UNSET, exposed_ports=msgspec.UNSET)


def _with_labels_unpacked(config: PrivateConfig) -> PrivateConfig:
    if not config.files or config.files[-1].path != _LABELS_PATH:
        return config
    labels, ports = decode(config.files[-1].content, tuple[dict[str, str], tuple[tuple[int, str], ...]])
    return msgspec.structs.replace(config, files=config.files[:-1], labels=labels, exposed_ports=ports or msgspec.UNSET)


def changed_secrets(old: Secrets, change: SecretsChange) -> Secrets | None:
    """Apply a change. Returns `old` if the content stays the same, and None if no secret is left.

    The new salt needs both the old salt and the change's key. So a node that had the old secrets cannot guess the new values
    from the digest, and the sender cannot guess those that are kept.

    Raises:
      NotFoundError: a secret to remove does not exist.
    """
    names = [secret.name for secret in old.named]
    for name in change.unset:
        if name not in names:
            raise NotFoundError(f"the VM has no secret {name[:63]!r}", hint=f"it has {', '.join(names) or 'none'}")
    merged = {secret.name: secret for secret in (*(s for s in old.secrets if s.name not in change.unset), *change.put)}
    if tuple(merged.values()) == old.secrets:
        return old
    salt = hmac.digest(change.key, encode(["salt", old.salt]), "sha256")
    return Secrets(account=old.account, salt=salt, secrets=tuple(merged.values())) if merged else None


def encode_secrets(secrets: Secrets) -> bytes:
    """Encode secrets. Raises UsageError if a name is invalid or repeated, or a limit is exceeded."""
    _check(secrets)
    data = encode(secrets)
    if len(data) > SECRETS_SIZE_MAX_BYTES:
        raise _too_large(SECRETS_SIZE_MAX_BYTES)
    return data


def parse_secrets(data: bytes, *, digest: str = "") -> Secrets:
    """Decode secrets. Raises DecodeError if they are invalid, or if `digest` is given and does not match."""
    if len(data) > SECRETS_SIZE_MAX_BYTES:
        raise DecodeError("secrets: too large")
    if digest and digest_of(data) != digest:
        raise DecodeError("secrets: content does not match the VM's digest")
    secrets = decode(data, Secrets)
    try:
        _check(secrets)
    except UsageError as exc:
        raise DecodeError(exc.message) from exc
    return secrets


def split_stored(content: bytes) -> tuple[bytes | None, bytes]:
    """Split a stored file into its format number, if it has one, and the encoded secrets."""
    if not content.startswith(FILE_MARKER):
        return None, content
    number, _, data = content.removeprefix(FILE_MARKER).partition(b"\n")
    return number, data


def _check(secrets: Secrets) -> None:
    named = secrets.named
    if not secrets.secrets or len(named) > SECRET_COUNT_MAX:
        raise UsageError(f"secrets: invalid number of secrets ({len(named)})", hint=f"give 1 to {SECRET_COUNT_MAX}")
    if len({secret.name for secret in secrets.secrets}) != len(secrets.secrets):
        raise UsageError("secrets: duplicate name", hint="give each secret a unique name")
    for secret in named:
        if not _NAME.fullmatch(secret.name):
            raise UsageError(
                f"secrets: {secret.name[:40]!r} is not a valid name", hint="use A-Z, a-z, 0-9 and ._-, such as DB_PASSWORD"
            )
        if secret.is_variable and (not _VARIABLE.fullmatch(secret.name) or b"\0" in secret.value):
            raise UsageError(
                f"secrets: {secret.name} cannot be an environment variable", hint="read the secret from its file instead"
            )
    if len(encode(msgspec.structs.replace(secrets, secrets=named))) > NAMED_SIZE_MAX_BYTES:
        raise _too_large(NAMED_SIZE_MAX_BYTES)
    try:
        check_private(secrets.private)
    except DecodeError as exc:
        raise UsageError(exc.message, hint=f"do not name a secret {PRIVATE_NAME}") from exc


def _too_large(size_max_bytes: int) -> UsageError:
    return UsageError(f"secrets: total size exceeds {size_max_bytes // 1024}KiB", hint="put large files into a volume")
