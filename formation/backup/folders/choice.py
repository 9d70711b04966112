"""Which host folders a release mounts, and which of them their owner backs up. Pure.

The choice is a value of the account, so that every node knows it. It holds for all apps that mount the folder.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from pathlib import PurePosixPath

from formation.core.app import AppRelease, MountKind, ServiceRelease
from formation.core.share import NODE_ID_LABEL, ShareSpec, folder_share_name, is_folder, is_host_file

KEY_PREFIX = "folder-backups/"
"""The name of the folder's share follows."""
INCLUDED, LEFT_OUT = b"on", b"off"


@dataclass(frozen=True, slots=True, kw_only=True)
class MountedFolder:
    """A host folder of a release."""

    path: str
    """The folder's path as the release names it, which may be relative to the project."""
    share: str
    node_id: str
    is_read_only: bool
    is_file: bool = False


def mounted_folders(release: AppRelease, *, with_files: bool = False) -> list[MountedFolder]:
    """Return each of a release's folders once. Its host files are backed up only as state, and never with restic."""
    found: dict[tuple[str, str], MountedFolder] = {}
    specs = {service.spec.name: service.spec for service in release.services}
    # An app VM decides the node, but only its containers know the paths.
    for service in (each for each in release.services if not each.spec.is_app_vm):
        node_id = specs.get(service.spec.runs_in or "", service.spec).require.get(NODE_ID_LABEL, "")
        for share in filter(is_folder, service.spec.shares):
            if is_host_file(share) and not with_files:
                continue
            if (node_id, share.name) not in found or not share.is_read_only:
                found[node_id, share.name] = MountedFolder(
                    path=path_of(service, share),
                    share=share.name,
                    node_id=node_id,
                    is_read_only=share.is_read_only,
                    is_file=is_host_file(share),
                )
    return sorted(found.values(), key=lambda folder: folder.path)


def include_command(path: str) -> str:
    """Return the command that adds a folder to the backups."""
    return f"formation folder backup {shlex.quote(path) if path.startswith(('/', '.')) else 'PATH'}"


def path_of(service: ServiceRelease, share: ShareSpec) -> str:
    """Return a host folder's path as far as its release shows it, and otherwise where the service mounts it."""
    sources = [each.source for each in service.bind_mounts or () if each.kind is MountKind.HOST]
    for source in sources:
        if folder_share_name(PurePosixPath(source)) == share.name:
            return source
    relative = [source for source in sources if not source.startswith("/")]
    # A sealed path has the name of its share as one part.
    is_sealed = any(share.name in source.split("/") for source in sources)
    return relative[0] if len(relative) == 1 and not is_sealed else f"the folder at {share.path} of {service.name}"
