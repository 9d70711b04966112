"""Finds the mounts that expect a common file system, and moves their volumes to the app VM or the file server.

A volume has the same name whichever VM has it, so its data stays when its users change.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import combinations

from msgspec.structs import replace

from formation.compose.definition import CopiedPath
from formation.compose.graph import connected
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.known_images import is_database
from formation.compose.mapping.storage.volume_uses import Use, add_bound
from formation.core.model.workload.copied import hidden_path
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, BoundMount, SharedMount

_DATA = re.compile(r"/var/lib/.*|/bitnami(/.*)?|.*data(/.*)?")
_DATABASE_FILES = re.compile(
    r"/(var/lib/|bitnami/)?(mysql|mariadb|postgresql|pgsql|mongodb|redis|valkey|prometheus|influxdb2?|clickhouse|etcd|cassandra)"
    r"(/data|/[0-9]+(/.*)?)?|/data/db|/victoria-metrics-data|/meili_data|/usr/share/(elastic|open)search/data|.*\.(db|sqlite3?)"
)
_SOCKETS = re.compile(r"(/var)?/run/(?!secrets).+|.*[/_.-]sock(et)?s?")


def find_shared(uses: Sequence[Use]) -> list[list[Use]]:
    """Return the uses of each volume that several services mount. Report what cannot be shared."""
    found = connected(uses, (pair for pair in combinations(uses, 2) if _have_common_files(*pair)))
    groups = {use: group for group in found for use in group}
    reported = set()
    for first, second in combinations(uses, 2):
        if groups[first] is not groups[second] and second not in reported and _is_stored_separately(first, second):
            reported.add(second)
    shared = []
    for members in (group for group in found if len(group) > 1):
        if all(use.mount.draft is members[0].mount.draft for use in members):
            _mount_again(members)
        elif _can_share(members):
            shared.append(members)
    return shared


def share_in_app_vm(uses: Sequence[Use], app_vm: Draft) -> Draft | None:
    """Give a volume to the app VM. Return the service that copies local files into it, if any."""
    filler = _root(uses).mount.draft
    if (copied := _share(uses, app_vm)) is None:
        return None
    filler.copied.append(copied)
    return filler


def share_on_server(uses: Sequence[Use], server: Draft) -> None:
    """Give a volume to the file server, and warn of what a network file system lacks."""
    root, clients = _root(uses), dict.fromkeys(use.mount.draft for use in uses)
    _warn_of_risks(uses)
    if copied := _share(uses, server):
        path = f"{EXPORTS_DIRECTORY}/{root.volume}"
        server.copied.append(CopiedPath(source=copied.source, path=path, is_read_only=False, volume=root.volume))
    services = ", ".join(client.name for client in clients)
    server.findings.warn(
        root.mount.node.location,
        f"{root.origin} is mounted by {services}, so it is a network file system, served by the VM {server.vm_name}; "
        "an SQLite database there is corrupted if two services open it in WAL mode",
        "inotify and Unix sockets do not work between services, their appends can overwrite each other, and an "
        "exclusive flock fails on a file that is open only for reading",
    )


def _outer_first(first: Use, second: Use) -> tuple[Use, Use]:
    return (first, second) if len(first.place) <= len(second.place) else (second, first)


def _is_written(first: Use, second: Use) -> bool:
    return not (first.mount.is_read_only and second.mount.is_read_only)


def _have_common_files(first: Use, second: Use) -> bool:
    """Whether two uses need one file system, because one would otherwise miss what the other writes."""
    outer, inner = _outer_first(first, second)
    if first.volume and first.volume == second.volume:
        return True
    if first.mount.draft is second.mount.draft or not _is_written(first, second):
        return False
    # A project's directory contains everything, and nobody reads a database's files from another container.
    is_apart = outer.is_copy or is_database(inner.mount.draft.image_name)
    return first.place == second.place or (inner.place.startswith(f"{outer.place}/") and not is_apart)


def _is_stored_separately(first: Use, second: Use) -> bool:
    """Warn if one use is inside the other but stays apart from it, and return whether that is so."""
    outer, inner = _outer_first(first, second)
    if not (inner.place.startswith(f"{outer.place}/") and _is_written(first, second)):
        return False
    is_same_service = first.mount.draft is second.mount.draft
    if is_same_service and inner.mount.target == outer.mount.target + inner.place.removeprefix(outer.place):
        return False
    message = f"{inner.origin} is stored separately, so what is written there does not appear in {outer.origin}"
    second.mount.draft.warn(second.mount.node, message)
    return True


def _mount_again(uses: Sequence[Use]) -> None:
    """Show one service's volume at its further paths."""
    first, draft = min(uses, key=lambda use: use.mount.is_read_only), uses[0].mount.draft
    others = [use for use in uses if use is not first and use.bound is None and use.is_directory and use.spec]
    if others and first.spec is not None and first.bound is None:
        volumes = draft.fields.get("volumes", ())
        draft.fields["volumes"] = tuple(first.spec if each.name == first.volume else each for each in volumes)
    for use in others:
        source = hidden_path(first.volume) if first.is_copy or first.bound else first.mount.target
        target = use.mount.target
        draft.copied = [each for each in draft.copied if each.path != target]
        add_bound(use.mount, BoundMount(source=source, path=target, is_read_only=use.mount.is_read_only, is_awaited=True))


def _can_share(uses: Sequence[Use]) -> bool:
    """Return whether one volume can serve these uses. Otherwise report why not."""
    for use in uses:
        if not use.is_directory:
            _, shared, drop = _other_use(use, uses)
            message = f"{shared}, but two services cannot share a copied file or a directory in memory"
            use.mount.draft.error(use.mount.node, message, f"mount a volume, or {drop}")
            return False
    # A use without a volume is a read-only copy, or has been reported as invalid.
    return bool(_root(uses).spec)


def _other_use(use: Use, uses: Sequence[Use]) -> tuple[Use, str, str]:
    """Return another service's use, a clause that names it, and one that says how to remove it."""
    other = next(each for each in reversed(uses) if each.mount.draft is not use.mount.draft)
    name = other.mount.draft.name
    return other, f"{use.origin} is also mounted by {name}", f"drop it from {name} with {other.mount.override('skip')}"


def _warn_of_risks(uses: Sequence[Use]) -> None:
    for use in uses:
        if why := _risk(use):
            draft, (other, shared, drop) = use.mount.draft, _other_use(use, uses)
            is_nested = use.bound is not None and other.bound is not None and use.bound.subpath != other.bound.subpath
            hint = f"to avoid that, {drop}" + (f", or give {draft.name} {use.mount.override('separate')}" if is_nested else "")
            draft.warn(use.mount.node, f"{shared}, but {why}", hint)
            draft.sharing_risks[_root(uses).volume] = f"{shared}, but {why} ({hint})"


def _risk(use: Use) -> str:
    """Return what a network file system would break, judging by the names. `up` also looks at the files."""
    target, is_written = use.mount.target, not use.mount.is_read_only
    if _SOCKETS.fullmatch(target):
        return "a Unix socket does not connect two VMs, so the services must use TCP"
    is_server = is_database(use.mount.draft.image_name) and _DATA.fullmatch(target)
    if is_written and (is_server or _DATABASE_FILES.fullmatch(target)):
        return "a database's files are not safe on a network file system; they have backups anyway, and dumps work through TCP"
    return ""


def _root(uses: Sequence[Use]) -> Use:
    """Return the use whose volume contains the others. A reader's volume may be a substitute with another name."""
    return min(uses, key=lambda use: (len(use.place), use.mount.is_read_only, not use.spec))


def _share(uses: Sequence[Use], server: Draft) -> CopiedPath | None:
    """Replace the uses by mounts of a volume of `server`, and return the local files that belong into it."""
    root = _root(uses)
    assert root.spec is not None
    name, path = root.spec.name, f"{EXPORTS_DIRECTORY}/{root.spec.name}"
    # A stated size counts, whichever mount has it.
    sized = max((use.spec for use in uses if use.spec), key=lambda spec: (not spec.is_growing, spec.size_gib))
    volume = replace(root.spec, path=path, size_gib=sized.size_gib, is_growing=sized.is_growing, is_read_only=False)
    server.fields["volumes"] = (*server.fields.get("volumes", ()), volume)
    copied = next((each for each in root.mount.draft.copied if each.path == root.mount.target), None)
    for use in uses:
        draft, target = use.mount.draft, use.spec.path if use.spec else use.mount.target
        mount = SharedMount(
            server=server.vm_name,
            volume=name,
            path=target,
            subpath=use.place.removeprefix(f"{root.place}/") if use.place.startswith(f"{root.place}/") else "",
            is_read_only=use.mount.is_read_only and use.bound is None,
            is_copied=copied is not None,
        )
        draft.guest["shared"] = tuple(dict.fromkeys((*draft.guest.get("shared", ()), mount)))
        draft.copied = [each for each in draft.copied if each.path != target]
        draft.fields["volumes"] = tuple(each for each in draft.fields.get("volumes", ()) if each.path != target)
        draft.fields["named_volumes"] = tuple(each.name for each in draft.fields["volumes"])
    return copied
