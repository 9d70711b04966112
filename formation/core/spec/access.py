"""What placement knows about permissions. Pure.

A node has one label for each app that it allows something. The label's name is a digest, and its value lists only kinds, so the
cluster learns no address and no path.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from formation.core.model.access import DOCKER_API, LAN_ADDRESS, STORAGE_PREFIX, is_device
from formation.core.share import SHARE_LABEL_PREFIX
from formation.core.spec.records import NodeRecord, VmSpec

_CONFIRMED_HERE = "confirmed"


def required_access(spec: VmSpec) -> tuple[str, ...]:
    """Return the permissions without which a container does not start. A clone has none, and so waits for none."""
    return ()


def access_label(owner: str, app: str, permissions: Iterable[str], *, is_confirmed_here: bool) -> tuple[str, str]:
    """Return the name and value of the label with which a node advertises an app's permissions."""
    words = sorted(set(map(kind_of, permissions))) + [_CONFIRMED_HERE] * is_confirmed_here
    return _label_name(owner, app), ",".join(words)


def advertised_access(node: NodeRecord, owner: str, app: str) -> frozenset[str]:
    """Return the words of a node's label for an app. The node with the most suits it best."""
    return frozenset(node.labels.get(_label_name(owner, app), "").split(",")) - {""}


def kind_of(permission: str) -> str:
    """Return the word that stands for a permission in a label."""
    if permission in (DOCKER_API, LAN_ADDRESS):
        return permission
    if permission.startswith(STORAGE_PREFIX):
        return "storage"
    return "device" if is_device(permission) else "connect"


def _label_name(owner: str, app: str) -> str:
    return f"{SHARE_LABEL_PREFIX}access-{hashlib.sha256(f'{owner} {app}'.encode()).hexdigest()[:24]}"
