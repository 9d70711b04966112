"""Shares: host directories that a VM mounts.

A node advertises a share with the label `share-NAME=ro` or `share-NAME=rw`, which placement uses. The host path stays private.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from pathlib import PurePath

import msgspec

from formation.core.errors import UsageError
from formation.core.ids import check_label
from formation.core.model.guest_path import check_guest_path

# Each share needs a guest device and a host process.
SHARE_COUNT_MAX = 8
# The length limit of a virtio-fs tag.
SHARE_NAME_LENGTH_MAX = 36
SHARE_LABEL_PREFIX = "share-"


class ShareSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A host directory mounted in a VM."""

    name: str
    """The name under which the node offers the directory."""
    path: str
    """The absolute mount point in the guest."""
    is_read_only: bool = True


def folder_share_name(path: PurePath) -> str:
    """Return the name under which a node offers this host folder. It does not reveal the path."""
    return f"folder-{hashlib.sha256(os.fsencode(path)).hexdigest()[:24]}"


def check_share_name(name: str, *, what: str) -> str:
    """Return `name`, or raise UsageError if it is not a valid share name."""
    check_label(name, what=what)
    if len(name) > SHARE_NAME_LENGTH_MAX:
        raise UsageError(f"{what}: {name!r} is too long", hint=f"use at most {SHARE_NAME_LENGTH_MAX} characters")
    return name


def check_shares(shares: tuple[ShareSpec, ...], *, volume_paths: Iterable[str]) -> None:
    """Raise UsageError if a share is invalid or would hide a volume. Volumes are mounted first."""
    if len(shares) > SHARE_COUNT_MAX:
        raise UsageError(f"shares: too many ({len(shares)})", hint=f"a VM can have at most {SHARE_COUNT_MAX}")
    for share in shares:
        check_share_name(share.name, what="share")
        check_guest_path(share.path, what=f"share {share.name}")
    for what, values in (("name", [s.name for s in shares]), ("path", [s.path for s in shares])):
        if len(set(values)) != len(values):
            raise UsageError(f"shares: duplicate {what}", hint=f"give each share a unique {what}")
    for path in volume_paths:
        if any(f"{path}/".startswith(f"{share.path}/") for share in shares):
            raise UsageError(
                f"a share would hide the volume at {path}", hint="mount the share at a path that does not contain the volume"
            )


def access_label(*, is_read_only: bool) -> str:
    """Return the value of a share's node label."""
    return "ro" if is_read_only else "rw"


def lacking_share(shares: Iterable[ShareSpec], labels: dict[str, str]) -> str:
    """Describe the first share that a node with these labels does not offer, or return an empty string."""
    for share in shares:
        access = labels.get(SHARE_LABEL_PREFIX + share.name)
        if access is None:
            return f"share {share.name}"
        if not share.is_read_only and access != access_label(is_read_only=False):
            return f"writable share {share.name}"
    return ""
