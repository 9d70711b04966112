"""The work that a node does in one of its host folders, for a client or for the node of a target."""

from __future__ import annotations

import hashlib
from typing import Annotated, Literal

import msgspec

from formation.backup.target.location import Access
from formation.backup.target.record import FolderRepository, FolderSnapshot
from formation.core.errors import FormationError, error_from_code

FOLDER_VERB = "backup.folder"
"""The verb of the permit for one task, whose digest is its object."""
TaskDigest = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class FolderTask(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What to do in a folder.

    A restore has three steps: `compare` changes nothing, `stage` fetches files into a hidden directory, and `place` moves them
    to their paths after it has fetched what is still missing. A drill has a `sample` restored and compared.
    """

    action: Literal["measure", "save", "sample", "compare", "stage", "place"]
    node_id: str
    account: str
    share: str
    path: str = ""
    """The folder's path. If the node's operator gives it, the folder needs no offer."""
    password: str = ""
    snapshots: tuple[FolderSnapshot, ...] = ()
    """Those to restore, or those of the previous backup."""
    overwrites: bool = False
    salvages: bool = False
    skipped: tuple[str, ...] = ()
    """The paths that the app's mirror brings back, so that the snapshots do not."""
    has_mirror: bool = False
    """The restore replaces the app's mirror. Without snapshots, `place` only creates the folder if it is missing."""
    keeps_folder: bool = False
    """The mirror must not be written back to this folder."""
    is_file: bool = False
    """It is a host file. Only a mirror restores one."""

    @property
    def digest(self) -> str:
        """The object of its permit."""
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()

    def __repr__(self) -> str:
        return f"FolderTask({self.action}, {self.share})"


class FolderRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A client's task, and where its snapshots are."""

    task: FolderTask
    source: str | Access | None = None
    """The name of one of the account's targets on this node, or a location."""
    repository: FolderRepository | None = None


class DeferredRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request that a node keeps until an app's restore has stopped that app."""

    app: Annotated[str, msgspec.Meta(max_length=63)]
    request: FolderRequest
    offers: dict[str, bool] = {}
    """The paths that the node offers afterwards, and whether each is read-only."""


class DeferredTask(msgspec.Struct, frozen=True, kw_only=True):
    """Names such a request without revealing it."""

    node_id: Annotated[str, msgspec.Meta(max_length=128)]
    """The node that keeps it."""
    digest: TaskDigest


class FolderResult(msgspec.Struct, frozen=True, kw_only=True):
    """What a task has found or done."""

    path: str = ""
    mount_point: str = "/"
    mounted: tuple[str, ...] = ()
    """The paths in the folder at which something is mounted now. With a snapshot, only those that it has too."""
    exists: bool = True
    has_restic: bool = True
    size_bytes: int = 0
    """The size of the folder, or of what a restore fetches."""
    is_size_complete: bool = True
    snapshot: FolderSnapshot | None = None
    missing_count: int = 0
    """The files that a restore puts back."""
    changed_count: int = 0
    """The files that differ from the backup."""
    failed: tuple[str, ...] = ()
    """The first paths that could not be read or restored, relative to the folder."""
    failed_count: int = 0
    is_mirrored: bool = False
    """No file was restored, because that is left to the app's mirror."""
    replaced_into: str = ""
    """The directory in the folder that has the replaced files."""


def restore_error(path: str, cause: FormationError) -> FormationError:
    """Return the error for a folder whose restore has failed."""
    hint = f"{cause.hint}; or leave the folder as it is with --folders keep"
    return error_from_code(cause.code, f"cannot restore {path}: {cause.message}", hint)
