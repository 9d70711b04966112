"""Maps each bind mount to the kind that `bind_kinds` has chosen: configuration, data, a host folder, or a plain copy."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from formation.compose import names
from formation.compose.definition import CopiedPath, HostFolder
from formation.compose.mapping.host_paths import Content
from formation.compose.mapping.storage.bind_kinds import Bind, BindKinds
from formation.compose.mapping.storage.mount import Mount
from formation.compose.mapping.storage.volume_uses import Use, Uses, add_bound
from formation.core.app import BindMount, MountKind
from formation.core.model.guest_path import check_volume_path, is_plain_guest_path
from formation.core.model.workload.copied import TREE_DIRECTORY, hidden_path
from formation.core.model.workload.guest import BoundMount
from formation.core.share import SHARED_FILE, ShareSpec, file_share_path, folder_share_name


class Binds:
    """Maps the bind mounts of an app."""

    def __init__(self, uses: Uses, kinds: BindKinds, binds: Sequence[Bind]) -> None:
        self._uses, self._kinds, self._binds = uses, kinds, binds

    def map(self, bind: Bind) -> None:
        """Map one of them."""
        mount, root = bind.mount, self._kinds.root_of(bind)
        mount.draft.bind_sources[mount.target] = bind.path
        is_in_place = root is not None and self._kinds.roots[root].kind is MountKind.HOST
        if bind.is_outside_file and not (mount.action or is_in_place or (root or bind.path) in self._kinds.recorded):
            mount.draft.outside_files.append(bind.source.path)
        is_required = mount.action == "copy" or (not mount.action and mount.node.value_at("bind", "create_host_path") is False)
        if bind.content is Content.ABSENT and is_required:
            hint = f"create it, or use {mount.override('data')}"
            mount.draft.error(mount.node, f"{bind.source.identity} does not exist", hint)
        elif bind.content is Content.SPECIAL:
            message = f"{bind.source.identity} is a socket, pipe or device, so it cannot be copied"
            mount.draft.error(mount.node, message, f"drop it with {mount.override('skip')}")
        elif self._kinds.is_copied(bind):
            self._map_copy(bind)
        elif root is None:
            self._map_configuration(bind)
        elif is_in_place:
            # Only root may be able to read it, or it may be on a disk that is not mounted now.
            is_file = os.path.isfile(bind.path) or (self._kinds.roots[root].is_file and not os.path.isdir(bind.path))
            _map_folder(bind, is_file=is_file, is_new=bind.content is Content.ABSENT and self._kinds.is_common(bind))
            self._warn_of_separate(bind, shown=())
        else:
            self._map_data(bind, root)

    def _map_configuration(self, bind: Bind) -> None:
        mount = bind.mount
        if bind.content is Content.ABSENT:
            _explain_absence(bind, "an empty directory")
        inner = tuple(str(path.relative_to(bind.path)) for path in self._inner_paths(bind))
        mount.draft.copied.append(
            CopiedPath(source=bind.source.path, path=mount.target, is_read_only=True, excluded=inner, may_be_absent=True)
        )
        # The link to a certificate leads to another file after each renewal, which needs no new consent.
        name = str(bind.source.path) if bind.is_outside_file else bind.source.name
        mount.draft.bind_mounts.append(BindMount(source=name, kind=MountKind.CONFIGURATION))
        self._warn_of_separate(bind, shown=())

    def _map_data(self, bind: Bind, path: Path) -> None:
        mount, root = bind.mount, self._kinds.roots[path]
        if bind.content is Content.ABSENT and not root.is_sent and mount.action != "data":
            _explain_absence(bind, "" if bind.source.is_in_project else "a new, empty volume")
        subpath = "" if path == bind.path else str(bind.path.relative_to(path))
        self._show(mount, root, subpath=subpath, is_file=bind.is_file if subpath else root.is_file)
        taken = {each.mount.target for each in self._binds if each.mount.draft is mount.draft}
        taken |= {posixpath.normpath(each.value_at("target", default="")) for each in mount.draft.at("volumes").elements}
        inner = dict(self._kinds.roots_in(bind.path))
        for inner_path, inner_root in inner.items():
            target = f"{mount.target}/{inner_path.relative_to(bind.path)}"
            # Another mount may cover that place, as it would in Docker.
            if not any(other.startswith(f"{mount.target}/") and f"{target}/".startswith(f"{other}/") for other in taken):
                nested = replace(mount, target=target, options={})
                self._show(nested, inner_root, subpath="", is_file=inner_root.is_file, path=inner_path)
        self._warn_of_separate(bind, shown=(path, *inner))

    def _show(self, mount: Mount, root: BindMount, *, subpath: str, is_file: bool, path: Path | None = None) -> None:
        """Mount a root, or a part of it."""
        mount.draft.bind_mounts.append(root)
        if root.kind is MountKind.COPY:
            self._uses.add(mount, root.volume, origin=root.source, place=str(path))
            return
        bound = BoundMount(
            source=f"{hidden_path(root.volume)}/{root.subpath}".removesuffix("/"),
            subpath=subpath,
            path=mount.target,
            is_read_only=mount.is_read_only,
            is_file=is_file,
            is_awaited=root.is_sent,
        )
        self._uses.add(mount, root.volume, origin=root.source, bound=bound)

    def _inner_paths(self, outer: Bind) -> list[Path]:
        """Return the directories below a mount whose files are stored elsewhere."""
        paths = {path for path, root in self._kinds.roots.items() if not root.is_file}
        paths |= {each.path for each in self._binds if self._kinds.is_copied(each) and each.may_be_data and not each.is_file}
        return sorted(path for path in paths if outer.path in path.parents)

    def _warn_of_separate(self, outer: Bind, *, shown: Sequence[Path]) -> None:
        mount, is_folder = outer.mount, outer.mount.target in {each.path for each in outer.mount.draft.folders}
        own = {(each.path, each.mount.target) for each in self._binds if each.mount.draft is mount.draft}
        for path in self._inner_paths(outer):
            root, relative = self._kinds.roots.get(path), path.relative_to(outer.path)
            is_live = is_folder and root is not None and root.kind is MountKind.HOST
            if not (is_live or path in shown or (root and root.is_separate) or (path, f"{mount.target}/{relative}") in own):
                name = f"{outer.source.name}/{relative}"
                message = f"{name} is stored separately, so what is written there does not appear in {outer.source.name}"
                mount.draft.warn(mount.node, message)

    def _map_copy(self, bind: Bind) -> None:
        """The name of the volume does not depend on whether the source has content."""
        mount, source, content = bind.mount, bind.source, bind.content
        draft, shown, volume = mount.draft, source.identity, self._kinds.plain_volume(bind)
        place = shown if source.is_unset else str(source.real)
        choices = f"{mount.override('copy')}, or `data`, `host` (a directory), `volume` (empty) or `skip` in place of copy"
        count = len(self._uses.all)
        if content in (Content.ABSENT, Content.EMPTY):
            if not mount.action and content is Content.ABSENT:
                _explain_absence(bind, "" if source.is_in_project and not mount.is_read_only else "a new, empty volume")
            is_file = bind.is_absent_file
            if (mount.is_read_only or is_file) and any(use.volume == volume for use in self._uses.all):
                # Readers of an empty directory miss nothing if each has its own, and a file will be copied to each.
                volume = names.anonymous_volume_name(draft.app, draft.name, mount.target)
                place = "" if is_file else place
            self._uses.add(mount, volume, origin=shown, place=place)
        elif content is Content.UNREADABLE:
            draft.error(mount.node, f"{shown} cannot be read, so it cannot be copied", f"choose {choices}")
        elif not (mount.action or source.is_local or bind.is_file):
            draft.error(mount.node, f"{shown} is outside the project, so it is not copied unasked", f"choose {choices}")
        else:
            is_kept = bind.may_be_data
            if is_kept and not self._uses.add(mount, volume, origin=shown, place=place, is_copy=True, is_file=bind.is_file):
                return
            if mount.is_read_only and not bind.is_file:
                self._uses.all.append(Use(mount=mount, place=place, origin=shown, is_copy=True))
            elif not (is_kept or mount.is_read_only or mount.action):
                message = f"{shown} is copied, so what the service writes to it lasts only until the next release"
                draft.warn(mount.node, message, f"add :ro, or keep changes with {mount.override('data')}")
            kept = volume if is_kept else ""
            draft.copied.append(CopiedPath(source=source.path, path=mount.target, is_read_only=mount.is_read_only, volume=kept))
        own = self._kinds.plain_volume(bind)
        has_volume = any(use.volume == own for use in self._uses.all[count:])
        draft.bind_mounts.append(BindMount(source=source.name, kind=MountKind.COPY, volume=own if has_volume else ""))


def _map_folder(bind: Bind, *, is_file: bool, is_new: bool) -> None:
    mount, draft, name = bind.mount, bind.mount.draft, folder_share_name(bind.path)
    draft.bind_mounts.append(BindMount(source=bind.source.name, kind=MountKind.HOST, is_file=is_file))
    share = ShareSpec(name=name, path=_share_path(name, mount.target, is_file=is_file), is_read_only=mount.is_read_only)
    others = [each for each in draft.fields.get("shares", ()) if each.name != name]
    # A folder is shared once, for writing if any of its mounts needs that. Its other paths are bound to the share.
    first = next((each for each in draft.fields.get("shares", ()) if each.name == name), share)
    if share.is_read_only or not first.is_read_only:
        share = first
    elif first.path != share.path:
        add_bound(mount, BoundMount(source=share.path, path=first.path, is_read_only=True, is_awaited=True))
    if share.path != mount.target:
        source = f"{share.path}/{SHARED_FILE}" if is_file else share.path
        bound = BoundMount(source=source, path=mount.target, is_read_only=mount.is_read_only, is_file=is_file, is_awaited=True)
        add_bound(mount, bound)
    with draft.checking(mount.node):
        if not is_file:
            check_volume_path(mount.target, what=f"the host folder {bind.source.identity}")
        draft.fields["shares"] = (*others, share)
        folder = HostFolder(source=bind.path, path=mount.target, is_read_only=mount.is_read_only, origin=bind.source.name)
        draft.folders.append(replace(folder, is_file=is_file, is_new=is_new))


def _share_path(name: str, target: str, *, is_file: bool) -> str:
    """A share is a directory at a plain path, so it is out of sight if the target is a file or has a space."""
    if is_file:
        return file_share_path(name)
    return target if is_plain_guest_path(target) else f"{TREE_DIRECTORY}/host-{name}"


def _explain_absence(bind: Bind, becomes: str) -> None:
    """Warn that a source does not exist. `becomes` is empty if that is usual."""
    mount, source = bind.mount, bind.source
    shown = source.identity if source.name == source.identity or source.is_in_project else f"{source.identity} ({source.name})"
    if bind.is_absent_file:
        message = f"{shown} does not exist, so {mount.target} becomes an empty directory, as in Docker"
        mount.draft.warn(mount.node, message, "if the service expects a file, create it first")
    elif becomes:
        hint = "create it first" + ("" if source.is_in_project else f", or if it is on the node, use {mount.override('host')}")
        message = f"{shown} does not exist on this machine, so at the first deployment {mount.target} starts as {becomes}"
        mount.draft.warn(mount.node, message, hint)
