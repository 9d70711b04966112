"""Backup targets in their owner's key-value store. An entry has only names, and lets that node read the owner's points."""

from __future__ import annotations

KEY_PREFIX = "backup-targets/"
TARGETS_VERB = "backup.targets"
"""The verb of the permit to manage and read an account's targets. Its object is the node, so that no other can use it."""
APP_VERB = "backup.app"
"""The verb of the permit to back up an app, which is its object."""


def target_key(node_id: str, name: str) -> str:
    """Return the key of a target's entry."""
    return f"{KEY_PREFIX}{node_id}/{name}"


def split_target_key(key: str) -> tuple[str, str]:
    """Return the node's id and the target's name."""
    node_id, _, name = key.removeprefix(KEY_PREFIX).partition("/")
    return node_id, name
