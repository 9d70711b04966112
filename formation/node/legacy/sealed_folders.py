"""Lets a client of version 0.3.0, which cannot open sealed paths, deploy an app that has host folders.

Such a client knows a mount as a host folder by its recorded path. Without that, it takes a directory that its own machine lacks
for a new volume. So the node shows it the paths of its own offers, and refuses a release that mistakes any other folder.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path, PurePosixPath

from msgspec.structs import replace

from formation.client.trees.sealed_paths import guess_services, sealed_share
from formation.core.app import AppRecord, MountKind, bind_mounts_of, release_in_use
from formation.core.errors import ConflictError
from formation.core.event.apps import AppReleased
from formation.core.share import folder_share_name
from formation.releases import Capability


def with_known_paths(app: AppRecord, paths: Iterable[str]) -> AppRecord:
    """Return an app in which these paths are open."""
    known = tuple(map(Path, paths))
    return replace(app, releases=tuple(replace(each, services=guess_services(each.services, known)) for each in app.releases))


def check_keeps_folders(app: AppRecord, event: AppReleased) -> None:
    """Raise `ConflictError` if an older client's release has an empty volume in place of a sealed host folder."""
    mounts = bind_mounts_of(release_in_use(app.releases).services)
    sealed = {sealed_share(each.source) for each in mounts if each.kind is MountKind.HOST}
    for mount in bind_mounts_of(event.content.services) if sealed - {""} else ():
        is_new = mount.kind is MountKind.DATA and not mount.is_sent and mount.volume not in app.volumes
        if is_new and folder_share_name(PurePosixPath(mount.source)) in sealed:
            raise ConflictError(
                f"this client would mount an empty volume in place of the host folder {mount.source}; nothing was changed",
                hint="connect to the node that has the folder, set the mount to `host` in x-formation.mounts, "
                f"or upgrade the client to {Capability.FOLDER_BACKUPS.since}",
            )
