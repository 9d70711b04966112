"""Host directories that the operator offers to VMs (`node.shares`).

Any VM owner in the cluster can request any offered directory. So only listed ones are offered, and each is checked at node
start: it must be a directory, involve no symbolic link, not overlap the node's own files, and be accessible to other users,
because each VM runs as its own user.

Sharing uses virtio-fs because Debian's cloud kernel, which the guests run, lacks 9p. Each share needs a virtiofsd process,
which runs in a sandbox of its own and ends with the VM. `folders` has the directories that are offered to one account.

In a writable share, a guest can create, change and remove files and directories as the VM's user. Landlock forbids links,
sockets and device nodes. A setuid file grants only the rights of that unprivileged user. Existing symbolic links resolve inside
the guest; the server never follows them, and sees only the shared directory.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path

from formation.core.errors import HostError, UsageError
from formation.core.linux.packages import install_hint
from formation.core.linux.syscalls import landlock_version
from formation.core.share import SHARE_LABEL_PREFIX, ShareSpec, access_label, check_share_name
from formation.vmm.hypervisor.hardware import Feature, Share
from formation.vmm.hypervisor.interface import Capabilities
from formation.vmm.hypervisor.process.jail import Kind, find_jail
from formation.vmm.sandbox.virtiofsd import PROGRAM

# Each share is a label that every node stores.
OFFERED_COUNT_MAX = 16
_WHAT = "node.shares"


def parse_offered(texts: Iterable[str]) -> tuple[Share, ...]:
    """Parse the entries of `node.shares`: `NAME=PATH` or `NAME=PATH:rw`. Raises `UsageError`."""
    shares: dict[str, Share] = {}
    for text in texts:
        name, equals, rest = text.partition("=")
        is_read_only = not rest.endswith(":rw")
        path = rest.removesuffix(":rw").removesuffix(":ro")
        if not equals or not path.startswith("/") or "\0" in path or "\n" in path:
            raise UsageError(
                f"{_WHAT}: {text[:80]!r} is not NAME=/absolute/path", hint="write media=/srv/media, or scratch=/srv/scratch:rw"
            )
        check_share_name(name, what=_WHAT)
        if name in shares:
            raise UsageError(f"{_WHAT}: duplicate name {name}", hint="give each directory a unique name")
        shares[name] = Share(name=name, path=Path(path), is_read_only=is_read_only)
    if len(shares) > OFFERED_COUNT_MAX:
        raise UsageError(f"{_WHAT}: too many directories ({len(shares)})", hint=f"share at most {OFFERED_COUNT_MAX}")
    return tuple(shares.values())


def check_folder(share: Share, *, private: Iterable[Path]) -> None:
    """Raise `UsageError` if a share is unsafe or unusable. `private` lists the node's own directories. Blocks."""
    what = f"{_WHAT}: {share.name}"
    try:
        real, mode = share.path.resolve(strict=True), share.path.lstat().st_mode
    except (OSError, RuntimeError) as exc:
        raise UsageError(
            f"{what}: cannot access {share.path}: {exc}", hint="create the directory, or correct its path"
        ) from exc
    if real != share.path:
        raise UsageError(f"{what}: {share.path} resolves through a symbolic link to {real}", hint="use the real path")
    if not stat.S_ISDIR(mode):
        raise UsageError(f"{what}: {share.path} is not a directory", hint="only directories can be shared")
    for path in map(Path.resolve, private):
        if real.is_relative_to(path) or path.is_relative_to(real):
            raise UsageError(
                f"{what}: {share.path} overlaps the node's private directory {path}", hint="choose another directory"
            )
    wanted = stat.S_IROTH | stat.S_IXOTH | (0 if share.is_read_only else stat.S_IWOTH)
    if mode & wanted != wanted:
        change = "o+rx" if share.is_read_only else "o+rwx"
        raise UsageError(
            f"{what}: each VM runs as a separate user, and other users cannot access {share.path}",
            hint=f"chmod {change} {share.path}; restrict a parent directory to keep local users out",
        )


def why_no_folders(can: Capabilities) -> str:
    """Explain why this host cannot serve host folders; empty if it can."""
    if Feature.SHARE_FOLDER not in can.features:
        return f"{can.name or 'this node'} does not support shared directories"
    if not os.access(PROGRAM, os.X_OK):
        return f"virtiofsd is not installed ({install_hint('virtiofsd')})"
    return "shared directories need a node that can sandbox VMs" if find_jail().kind is Kind.NONE else ""


def why_not_shared(can: Capabilities) -> str:
    """Explain why this host cannot serve `node.shares`; empty if it can."""
    if why_not := why_no_folders(can):
        return why_not
    if os.geteuid():
        return "shared directories need a node that runs as root and can sandbox VMs"
    return "" if landlock_version() > 0 else "this kernel lacks Landlock, which prevents VMs from creating links"


def labels_of_shares(shares: Iterable[Share]) -> dict[str, str]:
    """Return the node labels that advertise the shares."""
    return {SHARE_LABEL_PREFIX + share.name: access_label(is_read_only=share.is_read_only) for share in shares}


def pick_shares(offered: Mapping[str, Share], wanted: Iterable[ShareSpec]) -> tuple[Share, ...]:
    """Resolve a VM's requested shares. Raises `HostError` if one is not offered with the requested access."""
    picked = []
    for spec in wanted:
        share = offered.get(spec.name)
        if share is None or (share.is_read_only and not spec.is_read_only):
            raise HostError(
                f"the VM's node no longer offers the shared directory {spec.name}",
                hint="add it to node.shares on that node",
            )
        picked.append(replace(share, is_read_only=spec.is_read_only))
    return tuple(picked)
