"""Decides which of an app VM's host folders its mirror has, and what it leaves out of each."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath

from formation.backup.folders.choice import KEY_PREFIX, LEFT_OUT
from formation.core.app import is_clone
from formation.core.share import SHARED_FILE
from formation.core.spec import VmRecord, VmSpec
from formation.core.spec.containers import containers_of
from formation.core.spec.mirrors import KIND_KEY_PREFIX, FolderKind, written_folders
from formation.vmm.dependencies import State
from formation.vmm.devices.folders.offers import Offer
from formation.vmm.disks.mirrors.messages import PATH_COUNT_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class Folder:
    """A folder or a host file that the app writes to, and that its owner has not left out of backups."""

    offer: Offer
    kind: FolderKind
    covered: tuple[Offer, ...] = ()
    """The state folders inside it, which have no copy of their own."""
    excluded: tuple[bytes, ...] = ()
    pinned: tuple[bytes, ...] = ()
    """Both are as in `Job`."""

    @property
    def share(self) -> str:
        """The name of its share."""
        return self.offer.name


def mirrored_folders(state: State, offers: Sequence[Offer], app_vm: VmRecord, *, also: Collection[str] = ()) -> list[Folder]:
    """Return the folders of an app VM that is not a clone. One that is no longer offered is not among them.

    Args:
      also: shares that count even if they are now left out or covered, because a restored mirror has a copy of them.
    """
    written = {share.name for share in app_vm.spec.shares if not share.is_read_only}
    own = [offer for offer in offers if offer.account == app_vm.owner and offer.name in written]
    kinds = {offer: _kind_of(state, offer) for offer in own}
    states = [offer for offer, kind in kinds.items() if kind is not None and kind.is_state]
    apart = (written - {offer.name for offer in states}) | _written_by_others(state, app_vm)
    # A host file that is no state stays a part of the folder around it.
    barriers = [offer for offer in offers if offer.name in apart and not offer.is_file]
    folders = []
    for offer, kind in kinds.items():
        is_state = offer in states
        is_covered = is_state and any(_covers(outer, offer, barriers) for outer in states)
        is_left_out = kind is None or (offer.is_file and not is_state)
        if (is_left_out or is_covered) and offer.name not in also:
            continue
        folders.append(
            Folder(
                offer=offer,
                kind=kind or FolderKind.LIBRARY,
                covered=tuple(inner for inner in states if is_state and _covers(offer, inner, barriers)),
                excluded=_inside(offer, barriers if is_state else (*barriers, *states)),
                pinned=(os.fsencode(SHARED_FILE),) if offer.is_file else _inside(offer, offers),
            )
        )
    return sorted(folders, key=lambda folder: folder.offer.path)


def recorded_kind(state: State, account: str, share: str) -> FolderKind | None:
    """Return the kind that an account has given a folder."""
    found = state.view.value(account, KIND_KEY_PREFIX + share)
    return FolderKind.parse(None if found is None else found.value)


def relative_path(inner: Offer, outer: Offer) -> str | None:
    """Return where one folder is in another; None unless it is strictly inside."""
    return inner.path.removeprefix(f"{outer.path}/") if inner.path.startswith(f"{outer.path}/") else None


def paths_in_share(state: State, app_vm: VmRecord, share: str, opened: Sequence[bytes]) -> tuple[bytes, ...]:
    """Translate those of the containers' paths that lead into a share."""
    specs = [record.spec for record in containers_of(app_vm.vm_id, state.view.vms())]
    prefixes = {os.fsencode(point) + b"/" for spec in specs for point in _mount_points(spec, share)}
    paths = {path.removeprefix(prefix) for path in opened for prefix in prefixes if path.startswith(prefix)}
    plain = (path for path in paths if os.path.normpath(b"/" + path) == b"/" + path and b"\0" not in path and len(path) < 4096)
    return tuple(sorted(plain))[:PATH_COUNT_MAX]


def _mount_points(spec: VmSpec, share: str) -> Iterator[str]:
    for point in (each.path for each in spec.shares if each.name == share and not each.is_read_only):
        yield point
        yield from (each.path for each in (spec.guest.bound or () if spec.guest else ()) if each.source == point)


def _kind_of(state: State, offer: Offer) -> FolderKind | None:
    choice = state.view.value(offer.account, KEY_PREFIX + offer.name)
    if choice is not None and choice.value == LEFT_OUT:
        return None
    return recorded_kind(state, offer.account, offer.name) or FolderKind.LIBRARY


def _written_by_others(state: State, app_vm: VmRecord) -> set[str]:
    """An app that is down still owns its folders."""
    assert app_vm.spec.app is not None
    others = (app for app in state.view.apps() if (app.owner, app.name) != (app_vm.owner, app_vm.spec.app.app))
    releases = (release for app in others if not is_clone(app) for release in app.releases[-1:])
    return written_folders(service.spec for release in releases for service in release.services)


def _covers(outer: Offer, inner: Offer, barriers: Sequence[Offer]) -> bool:
    if relative_path(inner, outer) is None:
        return False
    between = (each for each in barriers if relative_path(each, outer) is not None)
    return not any(PurePosixPath(inner.path).is_relative_to(each.path) for each in between)


def _inside(outer: Offer, others: Iterable[Offer]) -> tuple[bytes, ...]:
    paths = {relative_path(other, outer) for other in others}
    return tuple(sorted(os.fsencode(path) for path in paths if path))
