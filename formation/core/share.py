"""Shares: host directories that a VM mounts.

A node advertises a share with the label `share-NAME=ro` or `share-NAME=rw`, which placement uses. A host folder is a share
that is offered to one account, and its name and label are digests. The host path stays private.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath

import msgspec

from formation.core.errors import UsageError
from formation.core.ids import check_label
from formation.core.model.guest_path import check_guest_path
from formation.core.model.workload.copied import TREE_DIRECTORY
from formation.releases import Capability

# Each share needs a guest device and a host process.
SHARE_COUNT_MAX = 8
# The length limit of a virtio-fs tag.
SHARE_NAME_LENGTH_MAX = 36
SHARE_LABEL_PREFIX = "share-"
SHARED_FILE = "file"
NODE_ID_LABEL = "node-id"
"""A label that every node has. A service with a host folder requires it."""
_FOLDER_NAME = re.compile(r"folder-[0-9a-f]{24}")
NESTING_SINCE = Capability.NESTED_VOLUMES.since
"""This module is public, so it keeps the name that release 0.3.0 had."""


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


def is_folder(share: ShareSpec) -> bool:
    """Whether a share is a host folder, and not one of `node.shares`."""
    return is_folder_name(share.name)


def is_folder_name(name: str) -> bool:
    """Whether `folder_share_name` may have made this name."""
    return _FOLDER_NAME.fullmatch(name) is not None


def file_share_path(name: str) -> str:
    """Return the hidden mount point of a share that has only one file of the host, under the name `SHARED_FILE`."""
    return f"{TREE_DIRECTORY}/{name}"


def is_host_file(share: ShareSpec) -> bool:
    """Whether a service's share has only one file of the host. That of an app VM does not tell."""
    return share.path == file_share_path(share.name)


def share_label(name: str, owner: str) -> str:
    """Return the label of the nodes on which this account's VMs can mount a share."""
    if _FOLDER_NAME.fullmatch(name):
        name = f"folder-{hashlib.sha256(f'{owner} {name}'.encode()).hexdigest()[:24]}"
    return SHARE_LABEL_PREFIX + name


def has_volume_inside(shares: Sequence[ShareSpec], volume_paths: Iterable[str]) -> bool:
    """Whether a volume lies within a share's mount point, which needs `Capability.NESTED_VOLUMES`."""
    return any(path.startswith(f"{share.path}/") for path in volume_paths for share in shares)


def hides_volume(shares: Sequence[ShareSpec], path: str) -> bool:
    """Whether a VM with these shares cannot have a volume at `path`."""
    return any(path == share.path or (has_volume_inside((share,), (path,)) and not is_folder(share)) for share in shares)


def check_share_name(name: str, *, what: str) -> str:
    """Return `name`, or raise UsageError if it is not a valid share name."""
    check_label(name, what=what)
    if len(name) > SHARE_NAME_LENGTH_MAX:
        raise UsageError(f"{what}: {name!r} is too long", hint=f"use at most {SHARE_NAME_LENGTH_MAX} characters")
    return name


def check_shares(shares: tuple[ShareSpec, ...], *, volume_paths: Iterable[str], count_max: int = SHARE_COUNT_MAX) -> None:
    """Raise UsageError if a share is invalid or would hide a volume. Only a host folder can have volumes inside it."""
    if len(shares) > count_max:
        raise UsageError(
            f"shares: too many ({len(shares)})", hint=f"a VM can have at most {count_max}; mount a common parent directory"
        )
    for share in shares:
        check_share_name(share.name, what="share")
        check_guest_path(share.path, what=f"share {share.name}")
    for what, values in (("name", [s.name for s in shares]), ("path", [s.path for s in shares])):
        if len(set(values)) != len(values):
            raise UsageError(f"shares: duplicate {what}", hint=f"give each share a unique {what}")
    for path in volume_paths:
        if hides_volume(shares, path):
            raise UsageError(
                f"a share would hide the volume at {path}", hint="mount the share at a path that does not contain the volume"
            )


def access_label(*, is_read_only: bool) -> str:
    """Return the value of a share's node label."""
    return "ro" if is_read_only else "rw"


def lacking_share(shares: Iterable[ShareSpec], labels: Mapping[str, str], *, owner: str = "") -> str:
    """Describe the first share that a node with these labels does not offer to `owner`, or return an empty string."""
    for share in shares:
        access = labels.get(share_label(share.name, owner))
        what = f"host folder for {share.path}" if is_folder(share) else f"share {share.name}"
        if access is None:
            return what
        if not share.is_read_only and access != access_label(is_read_only=False):
            return f"writable {what}"
    return ""


def offer_command(path: str, account: str, *, is_read_only: bool) -> str:
    """Return the command with which an operator offers a folder."""
    return f"formation folder offer {shlex.quote(path)} --account {account}{'' if is_read_only else ' --write'}"
