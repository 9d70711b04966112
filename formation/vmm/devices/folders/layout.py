"""Gives the host folders of a VM that overlap one server, so that the guest has one set of locks and pages for their files.

Rules:
1. A folder that is, or lies in, another one has no server. The guest mounts that part of the outer folder.
2. Folders are compared by where they are in their file systems, so a bind mount hides no overlap.
3. The host lets the guest write only where one of the folders is writable. The guest keeps each read-only mount so.
4. Folders with different rights are never joined, because a server has the rights of one user.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import permutations
from pathlib import Path

from formation.core.files.mounts import Mount, mount_of, read_mounts
from formation.core.share import SHARED_FILE
from formation.pack.guest import share_layout_cpio
from formation.vmm.devices.folders.paths import path_within
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.hypervisor.interface import BootRequest
from formation.vmm.sandbox.preload import find_compiler
from formation.vmm.sandbox.virtiofsd import cached_file_count


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """How a VM's shares are served."""

    served: tuple[Share, ...]
    parts: tuple[tuple[str, str, str], ...]
    """For each other share: its name, the served one that contains it, and its path there."""


def lay_out_shares(request: BootRequest) -> BootRequest:
    """Return a request with one share for each server, whose guest knows where the other shares are. Blocks."""
    layout = _lay_out(request.shares, read_mounts())
    archive = share_layout_cpio(layout.parts, cached_file_count=cached_file_count())
    return replace(request, shares=layout.served, config_cpio=request.config_cpio + archive)


def lay_out_additions(shares: Sequence[Share], present: Collection[str]) -> Layout | None:
    """Return what a VM with the `present` ones lacks of these shares; None if one of its servers must change. Blocks."""
    mounts = read_mounts()
    before, after = _lay_out([share for share in shares if share.name in present], mounts), _lay_out(shares, mounts)
    if not ({*before.served} <= {*after.served} and {*before.parts} <= {*after.parts}):
        return None
    return Layout(
        served=tuple(share for share in after.served if share not in before.served),
        parts=tuple(part for part in after.parts if part not in before.parts),
    )


def _lay_out(shares: Sequence[Share], mounts: Sequence[Mount]) -> Layout:
    # Without a compiler, an image keeps its own runtime, which may expect a device for each share.
    return plan_layout(shares, mounts) if find_compiler() else Layout(served=tuple(shares), parts=())


def plan_layout(shares: Sequence[Share], mounts: Sequence[Mount]) -> Layout:
    """Choose the shares that get a server. Of two that are the same directory, that is a writable one."""
    served = {share.name: share for share in shares}
    for share in sorted(shares, key=lambda share: not share.is_read_only):
        if any(other is not share and _part_of(other, share, mounts) for other in served.values()):
            del served[share.name]
    parts = []
    # Outer parts come first, and make those inside them writable too.
    for path, outer, share in sorted(_find_parts(shares, tuple(served.values()), mounts), key=lambda found: found[0]):
        server = served[outer.name]
        parts.append((share.name, outer.name, str(path)))
        is_writable = not (outer.is_read_only or mount_of(outer.path / path, mounts).is_read_only)
        if not (share.is_read_only or is_writable or any(path.is_relative_to(at) for at, _ in server.writable_parts)):
            served[outer.name] = replace(server, writable_parts=(*server.writable_parts, (path, share.path)))
    inner = {name for name, _, _ in parts}
    return Layout(served=tuple(served.get(each.name, each) for each in shares if each.name not in inner), parts=tuple(parts))


def find_divided(shares: Sequence[Share], mounts: Sequence[Mount]) -> tuple[Share, Share] | None:
    """Return an outer and an inner folder that are served apart only because their rights differ, if one is writable."""
    for outer, inner in permutations(shares, 2):
        is_written = not (outer.is_read_only and inner.is_read_only)
        if is_written and outer.owners != inner.owners and path_within(outer.path, inner.path, mounts) is not None:
            return outer, inner
    return None


def _find_parts(
    shares: Sequence[Share], served: Sequence[Share], mounts: Sequence[Mount]
) -> Iterator[tuple[Path, Share, Share]]:
    for share in shares:
        for outer in () if share in served else served:
            if (path := _part_of(outer, share, mounts)) is not None:
                yield path, outer, share
                break


def _part_of(outer: Share, inner: Share, mounts: Sequence[Mount]) -> Path | None:
    if outer.owners is None or outer.owners != inner.owners:
        return None
    path = path_within(outer.path, inner.path, mounts)
    # A host file's server has it under a name of its own.
    return Path(SHARED_FILE) if path == Path() and os.path.isfile(outer.path) else path
