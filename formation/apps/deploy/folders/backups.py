"""Decides which of an app's host folders a deployment adds to the backups, and says so with their sizes.

A folder is added when the app first mounts it writable, unless its owner has already chosen. So an upgrade sends nothing new.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain

from formation.apps.deploy.data.common_paths import tied_node_id
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.backup.folders.choice import include_command, mounted_folders
from formation.backup.folders.messages import FolderResult
from formation.client.backups.folders import folder_choices, has_folder_target, measure_folder
from formation.compose.definition import AppDefinition, HostFolder
from formation.core.share import folder_share_name
from formation.core.units import format_size


@dataclass(frozen=True, slots=True, kw_only=True)
class FolderBackups:
    """The shares that a deployment adds, and what its plan says of each folder that is not backed up yet."""

    added: tuple[str, ...]
    notes: tuple[str, ...]


def plan_folder_backups(session: AppSession, app: AppDefinition, observed: Observed) -> FolderBackups:
    """Plan for an app whose services are tied to their nodes. Nothing is changed."""
    choices = folder_choices(session.api, session.owner)
    earlier = list(chain.from_iterable(mounted_folders(release) for release in observed.releases))
    mounted = {each.share for each in earlier}
    written = {each.share for each in earlier if not each.is_read_only}
    added = []
    notes = []
    for node_id, folder in _each_once(app):
        path, share = str(folder.source), folder_share_name(folder.source)
        if share in choices:
            if not choices[share]:
                notes.append(f"{path} is left out of backups")
            continue
        # The kind of a host file decides whether it is backed up.
        if folder.is_file or (folder.is_read_only and share in mounted):
            continue
        found = measure_folder(session, node_id, folder.source)
        subject = f"{path} ({size_text(found)})"
        if folder.is_read_only or share in written:
            notes.append(f"{subject} is not backed up; to include it: {include_command(path)}")
            continue
        added.append(share)
        when = "to your targets" if has_folder_target(session.api, session.owner) else "once you add a backup target"
        notes.append(f"{subject} will be backed up {when}; to leave it out: {include_command(path)} --off")
        if found is not None and not found.has_restic:
            notes.append(f"install restic on the machine of {path}, or its backups will fail")
    return FolderBackups(added=tuple(added), notes=tuple(notes))


def size_text(found: FolderResult | None) -> str:
    """Describe a folder's measured size."""
    if found is None:
        return "size unknown"
    return format_size(found.size_bytes) if found.is_size_complete else f"more than {format_size(found.size_bytes)}"


def _each_once(app: AppDefinition) -> Iterator[tuple[str, HostFolder]]:
    """Yield each folder with its node. It counts as writable if any service writes to it."""
    uses = []
    for service in app.services:
        uses += [(tied_node_id(service), folder) for folder in service.folders]
    uses.sort(key=lambda use: (use[1].source, not use[1].is_read_only))
    yield from {folder.source: (node_id, folder) for node_id, folder in uses if node_id}.values()
