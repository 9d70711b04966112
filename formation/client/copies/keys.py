"""Opens the sealed keys of backup sets with an account's key, and seals them to a node or to another key of the account."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from formation.backup.key_bundle import seal_bundle, without_subsumed
from formation.backup.keyring import Keyring, open_keyring, seal_keyring
from formation.client.node import Client
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, DeniedError
from formation.core.event import KeysSealed
from formation.core.event.copies import SEALED_COUNT_MAX, box_id
from formation.core.model.copies import BackupSet, SealedKeys
from formation.core.own_names import own_name


def send_keys(client: Client, backup_set: BackupSet, node_id: str, key: KeyPair) -> None:
    """Give a node a set's keys. The node that `client` is connected to cannot read them.

    Raises:
      DeniedError: `key` does not open them, or the set is restricted to other nodes.
      UnavailableError: that node is unreachable.
    """
    keyrings = without_subsumed(list(_opened(backup_set, (key,)).values()))
    if not keyrings:
        raise DeniedError(
            f"this key cannot decrypt the backups of {own_name(backup_set.name)}",
            hint="if the account's key was replaced, run: formation account reseal --with OLD_OR_RECOVERY_KEY",
        )
    client.post_backup_keys(backup_set.set_id, node_id, seal_bundle(keyrings, node_id))


def reseal(
    backup_set: BackupSet, keys: Sequence[KeyPair], recipients: Sequence[bytes], submit: Callable[[KeysSealed], object]
) -> bool:
    """Seal a set's keyrings to the account's current keys, and remove the boxes that this makes redundant.

    Args:
      keys: current and former keys of the account.
      recipients: the public keys that are in force.
      submit: signs an event about the set as its owner, and waits until it is final.

    Returns:
      False if the set has sealed keys, but `keys` open none of them.
    """
    opened = _opened(backup_set, keys)
    boxes: list[SealedKeys] = []
    for keyring in without_subsumed(list(opened.values())):
        boxes += [seal_keyring(keyring, key) for key in recipients]
    missing = [box for box in boxes if box not in backup_set.sealed_keys]
    redundant = tuple(box_id(box) for box in opened if box not in boxes)
    # An event that removes boxes must have one for the signing key, even if the state has it already.
    last = tuple(boxes[-len(recipients) :]) if redundant else ()
    missing = [box for box in missing if box not in last]
    for at in range(0, len(missing), SEALED_COUNT_MAX):
        submit(KeysSealed(sealed_keys=tuple(missing[at : at + SEALED_COUNT_MAX])))
    if redundant:
        submit(KeysSealed(sealed_keys=last, replaces=redundant))
    return bool(opened) or not backup_set.sealed_keys


def _opened(backup_set: BackupSet, keys: Sequence[KeyPair]) -> dict[SealedKeys, Keyring]:
    """Return the keyring in each box that one of the keys opens. A node may have recorded an invalid box."""
    by_public_key, opened = {key.public_key: key for key in keys}, {}
    for box in backup_set.sealed_keys:
        if box.recipient in by_public_key:
            with suppress(DecodeError):
                opened[box] = open_keyring((box,), by_public_key[box.recipient])
    return opened
