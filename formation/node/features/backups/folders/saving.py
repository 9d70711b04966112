"""Adds an app's host folders to one of its backups.

A folder that fails costs the app nothing else. Its entry in the record has the error and the snapshots of the previous backup,
so retention never drops the last good one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from formation.backup.folders.choice import MountedFolder, mounted_folders
from formation.backup.folders.messages import FolderResult, FolderTask
from formation.backup.folders.restic import find_restic
from formation.backup.target.record import Envelope, FolderRepository, FolderSnapshot, SavedFolder, WriterKey
from formation.backup.target.repository import list_backups, read_record
from formation.backup.target.storage import DeletionDeniedError, Storage, TargetFullError
from formation.core.app import AppRecord, AppRelease
from formation.core.errors import DecodeError, FormationError, NotFoundError
from formation.core.spec.mirrors import FolderKind
from formation.core.units import format_count
from formation.node.features.backups.folders.peers import is_included, run_task
from formation.node.features.backups.folders.serving import FileService, TargetConnection
from formation.node.features.backups.folders.upkeep import OwnTarget, open_repository
from formation.node.queries.local import LocalNode
from formation.p2p.wire.rpc import printable
from formation.vmm.devices.folders.offers import PATH_SIZE_MAX_BYTES, FolderOffers
from formation.vmm.disks.mirrors.folders import recorded_kind
from formation.vmm.disks.mirrors.session import Mirrored


async def save_folders(
    local: LocalNode,
    host_folders: FolderOffers | None,
    connection: TargetConnection,
    target: OwnTarget,
    app: AppRecord,
    release: AppRelease,
    report: Callable[..., None],
    *,
    mirrored: Sequence[Mirrored] = (),
) -> tuple[tuple[SavedFolder, ...], tuple[str, ...]]:
    """Back up those of a release's folders that its mirror does not have whole. Return all of them, and warnings.

    Args:
      report: takes an activity, the bytes done and their total.
    """
    copies = {each.share: each for each in mirrored}
    mounted, saved, warnings = mounted_folders(release), [], list[str]()
    whole = {each.share for each in mirrored if each.parts == ("",)}
    included = [folder for folder in mounted if is_included(local, app.owner, folder.share) and folder.share not in whole]
    earlier = await connection.run(_previous_folders, connection.storage, app.name, target.key) if included else {}
    for each in mounted:
        folder = SavedFolder(path=known_path(host_folders, app.owner, each), share=each.share, node_id=each.node_id)
        if each in included:
            # After a change of nodes, the last good snapshot is that of the other node.
            moved = next((one for one in earlier.values() if one.share == each.share), folder)
            previous = earlier.get((each.node_id, each.share), moved)
            previous = replace(previous, node_id=each.node_id, sent_bytes=0, error="", hint="", is_target_full=False)
            try:
                folder = await _save(
                    local, host_folders, connection, target, app.owner, previous, partial(report, f"sending {previous.path} to")
                )
            except FormationError as exc:
                folder = _failed(previous, exc)
            warnings += _warnings(previous, folder)
        saved.append(_with_mirror(folder, local, app.owner, copies.get(each.share)))
    for each in mounted_folders(release, with_files=True):
        if each.is_file and each.share in whole:
            file = SavedFolder(path=each.path, share=each.share, node_id=each.node_id)
            saved.append(_with_mirror(file, local, app.owner, copies[each.share]))
    return tuple(saved), tuple(warnings)


def _with_mirror(folder: SavedFolder, local: LocalNode, account: str, copy: Mirrored | None) -> SavedFolder:
    kind = recorded_kind(local.state, account, folder.share)
    folder = replace(folder, kind=kind or "", mirrored=(), mirror_directory="", mirrored_mount_points=())
    if copy is None:
        return folder
    return replace(
        folder,
        path=printable(copy.path, PATH_SIZE_MAX_BYTES),
        mount_point=printable(copy.mount_point, PATH_SIZE_MAX_BYTES),
        # State that has grown too large is restored as a library is.
        kind=folder.kind if copy.parts == ("",) else FolderKind.LIBRARY,
        mirrored=copy.parts,
        mirror_directory=copy.directory,
        mirrored_mount_points=tuple(printable(each, PATH_SIZE_MAX_BYTES) for each in copy.inner_mount_points),
    )


def known_path(host_folders: FolderOffers | None, account: str, folder: MountedFolder) -> str:
    """Return a folder's absolute path if this node offers it, and otherwise what its release calls it."""
    offer = host_folders.offer_of(account, folder.share) if host_folders else None
    return folder.path if offer is None else offer.path


async def _save(
    local: LocalNode,
    host_folders: FolderOffers | None,
    connection: TargetConnection,
    target: OwnTarget,
    account: str,
    previous: SavedFolder,
    report: Callable[[int, int], None],
) -> SavedFolder:
    find_restic()
    report(0, 0)
    known = FolderRepository(name=f"{target.key.writer}.{hashlib.sha256(previous.node_id.encode()).hexdigest()[:16]}")
    if previous.repository is not None and previous.repository.name == known.name:
        known = previous.repository
    repository = await open_repository(local, connection, target, known)
    await connection.run(repository.prepare)
    service = FileService(connection=connection, files=repository.files(), may_write=True, report=report)
    task = FolderTask(
        action="save",
        node_id=previous.node_id,
        account=account,
        share=previous.share,
        path=previous.path,
        password=repository.password,
        snapshots=previous.snapshots,
    )
    try:
        result = await run_task(local, host_folders, task, service.respond)
    except TargetFullError as exc:
        with suppress(DeletionDeniedError):
            await connection.run(repository.discard)
        return replace(_failed(previous, exc), sent_bytes=service.sent_bytes)
    if result.snapshot is None:
        raise DecodeError("its node has named no snapshot")
    await connection.run(repository.confirm, previous.share, result.snapshot.id)
    folder = replace(
        previous,
        path=printable(result.path, PATH_SIZE_MAX_BYTES),
        mount_point=printable(result.mount_point, PATH_SIZE_MAX_BYTES),
        repository=repository.recorded(),
        snapshots=(result.snapshot,),
        sent_bytes=service.sent_bytes,
    )
    return _incomplete(folder, result, previous.snapshots if known is previous.repository else ()) if result.failed else folder


def _failed(previous: SavedFolder, error: FormationError) -> SavedFolder:
    hint = error.hint
    if isinstance(error, NotFoundError) and previous.snapshots:
        hint = "mount its disk, or bring it back with formation app restore"
    return replace(previous, error=error.message, hint=hint, is_target_full=isinstance(error, TargetFullError))


def _incomplete(folder: SavedFolder, result: FolderResult, earlier: tuple[FolderSnapshot, ...]) -> SavedFolder:
    first = printable(f"{folder.path}/{result.failed[0]}")
    return replace(
        folder,
        snapshots=(*folder.snapshots, *(each for each in earlier if not each.unread_count)),
        error=f"{format_count(result.failed_count, 'path')} in it could not be read, such as {first}",
        hint="check the disk and the permissions; to read all files, offer it with: sudo formation folder offer",
    )


def _warnings(previous: SavedFolder, folder: SavedFolder) -> Iterator[str]:
    if previous.snapshots and previous.snapshots[0].file_count and not folder.snapshots[0].file_count:
        yield f"{folder.path} is empty, and had {format_count(previous.snapshots[0].file_count, 'file')} at the backup before"


def _previous_folders(storage: Storage, app: str, key: WriterKey) -> dict[tuple[str, str], SavedFolder]:
    """Return the folders of the app's last readable record, by node and share."""
    for name in reversed(list_backups(storage)):
        if (name.app, name.writer) == (app, key.writer):
            with suppress(DecodeError):
                folders = Envelope.parse(read_record(storage, name)).open(key.keyring).folders
                return {(folder.node_id, folder.share): folder for folder in folders}
    return {}
