"""What placement knows about permissions. Pure.

One node label has a word for each app that the node allows something: a digest of the app, and the kinds of its permissions.
The cluster thus learns no address and no path. A collision of digests can misplace an app, but grants nothing.
"""

from __future__ import annotations

import hashlib
import re
from base64 import urlsafe_b64encode
from collections.abc import Container, Iterable, Mapping
from enum import IntFlag

from formation.core.model.workload.host.access import DOCKER_API, LAN_ADDRESS, STORAGE_PREFIX, is_device, is_for_host
from formation.core.share import SHARE_LABEL_PREFIX
from formation.core.spec.records import VmSpec

# Each takes 9 bytes of a node's record, which must also have room for its host folders and its operator's labels.
ADVERTISED_COUNT_MAX = 128
# The prefix is reserved, and no share's name begins with a hyphen.
_LABEL = f"{SHARE_LABEL_PREFIX}-access"


class Kind(IntFlag):
    """What a node advertises about an app. The node with the most flags suits it best."""

    CONNECT = 1
    STORAGE = 2
    DEVICE = 4
    LAN_ADDRESS = 8
    DOCKER_API = 16
    CONFIRMED_HERE = 32
    HOST_KERNEL = 64


def required_access(spec: VmSpec) -> tuple[str, ...]:
    """Return the permissions without which a container does not start. A clone has none, and so waits for none."""
    return spec.guest.container.required_access if spec.guest and spec.guest.container and not spec.clone_of else ()


def access_labels(
    by_app: Mapping[tuple[str, str], Iterable[str]], confirmed_here: Container[tuple[str, str]]
) -> dict[str, str]:
    """Return a node's label for the permissions of these owners' apps, if there are any."""
    words = []
    for key in sorted(by_app)[:ADVERTISED_COUNT_MAX]:
        flags = sum(set(map(kind_of, by_app[key]))) | (Kind.CONFIRMED_HERE if key in confirmed_here else 0)
        words.append(f"{_digest(*key)}{flags:02x}")
    return {_LABEL: " ".join(words)} if words else {}


def advertised_access(labels: Mapping[str, str], owner: str, app: str) -> Kind:
    """Return what a node with these labels allows an app."""
    found = re.search(_digest(owner, app) + "([0-9a-f]{2})", labels[_LABEL]) if _LABEL in labels else None
    return Kind(int(found[1], 16) if found else 0)


def is_advertised(labels: Mapping[str, str], owner: str, app: str) -> bool:
    """Whether a node with these labels knows of an app's permissions, even if it can honour none."""
    return _digest(owner, app) in labels.get(_LABEL, "")


def kind_of(permission: str) -> Kind:
    """Return the flag that stands for a permission."""
    if permission.startswith(STORAGE_PREFIX):
        return Kind.STORAGE
    if is_for_host(permission):
        return Kind.HOST_KERNEL
    if is_device(permission):
        return Kind.DEVICE
    return {LAN_ADDRESS: Kind.LAN_ADDRESS, DOCKER_API: Kind.DOCKER_API}.get(permission, Kind.CONNECT)


def _digest(owner: str, app: str) -> str:
    return urlsafe_b64encode(hashlib.sha256(f"{owner} {app}".encode()).digest())[:6].decode()
