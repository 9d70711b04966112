"""Decrypts what a point says about itself, with the owner's key."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from formation.api.backups import GET_POINT_ROOT, ShownBackups, ShownPoint
from formation.backup.attachment import Attachment, decode_attachment
from formation.backup.extract import extract_service
from formation.backup.keyring import Keyring, open_keyring
from formation.backup.objects import object_id
from formation.backup.reader import PointManifest, read_manifest
from formation.client.copies import set_of
from formation.client.intents import Account
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, DeniedError, UsageError
from formation.core.ids import account_id_of
from formation.core.model.copies import SealedKeys
from formation.core.own_names import own_name


def point_contents(
    account: Account, backups: ShownBackups, point: ShownPoint, key: KeyPair, *, is_whole: bool = True
) -> tuple[PointManifest, Attachment]:
    """Decrypt a point's list of disks, and the configuration and secrets that its runner stored in it."""
    what = f"point {point['number']} of {own_name(backups['name'])}"
    keyring = unseal(set_of(backups).sealed_keys, key, what=what)
    root = read_root(account, backups, point)
    with invalid_content(what):
        if "app_vm" in backups and not is_whole:
            root = extract_service(root, keyring, name=backups["name"], image=point["image"]).root_data
        manifest = read_manifest(root, keyring)
        return manifest, decode_attachment(manifest.attachment)


def read_root(account: Account, backups: ShownBackups, point: ShownPoint) -> bytes:
    """Fetch and verify a point's root object."""
    permit = account.permit("backup.read", backups["set_id"])
    root = b64decode(account.api.fetch(GET_POINT_ROOT, backups["set_id"], str(point["number"]), permit=permit)["root"])
    with invalid_content(f"point {point['number']} of {own_name(backups['name'])}"):
        if object_id(root) != b64decode(point["root"]):
            raise DecodeError("the root object does not match its hash")
    return root


def unseal(sealed_keys: Sequence[SealedKeys], key: KeyPair, *, what: str) -> Keyring:
    """Open a keyring, or raise DeniedError with the keys that would open it."""
    recipients = sorted({str(account_id_of(each.recipient)) for each in sealed_keys})
    if key.account_id not in recipients:
        raise DeniedError(
            f"{what} is encrypted for other keys: {', '.join(recipients) or 'none'}",
            hint="give the account key or the recovery key of that time with --key FILE",
        )
    with invalid_content(what):
        return open_keyring(sealed_keys, key)


@contextmanager
def invalid_content(what: str) -> Iterator[None]:
    """Name the point or file in the error for content that does not decrypt or decode."""
    try:
        yield
    except DecodeError as exc:
        raise UsageError(f"{what} has invalid content: {exc.message}", hint="use another point of the VM") from exc
