"""Runs a task in one of this node's folders, within the rights of its offer."""

from __future__ import annotations

import hashlib
import os
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import cast

import msgspec
import trio
from msgspec.structs import replace

from formation.backup.folders.messages import FolderResult, FolderTask
from formation.backup.folders.restic import find_restic
from formation.backup.store import storage_errors
from formation.core.errors import DeniedError, HostError, NotFoundError, UnavailableError, error_from_code
from formation.core.linux.packages import find_program
from formation.core.share import folder_share_name, offer_command
from formation.node.features.backups.folders import wire
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import printable
from formation.vmm.devices.folders.offers import FolderOffers, Offer
from formation.vmm.devices.folders.paths import mount_points_in
from formation.vmm.disks.mirrors.notes import MirrorNotes

CACHE_FOLDER = "folder-backups"
# A worker reports whenever it advances. Only a flush or the copy of one huge file takes minutes.
SILENCE_S_MAX = 1800.0
# A process that waits for a dead file server may not end at all.
EXIT_S_MAX = 5.0
_WORKER = "formation.node.features.backups.folders.worker"

Respond = Callable[[wire.Request], Awaitable[bytes]]


async def run_here(
    offers: FolderOffers | None, data_dir: Path, task: FolderTask, respond: Respond, *, operator: int | None = None
) -> FolderResult:
    """Do a task, or raise `FormationError`.

    Args:
      operator: the uid of the node's operator, if the task comes from that user. Only then is a missing folder created.
    """
    if offers is None:
        raise HostError("its node runs no VMs", hint="formation node list")
    offer = _choose_offer(offers, task, operator)
    is_mirrored = task.has_mirror and not task.snapshots
    program = "" if task.action == "measure" or is_mirrored else find_restic()
    try:
        owners, mount_point = await offers.examine(offer)
    except NotFoundError:
        if operator is None or task.action not in ("compare", "stage", "place"):
            raise
        owners, mount_point = await offers.create(offer, is_preview=task.action == "compare")
        if task.action == "compare":
            return FolderResult(path=offer.path, mount_point=str(mount_point), exists=False)
    if task.has_mirror and task.action == "place":
        await MirrorNotes(data_dir / "vms").set_kept(task.account, task.share, is_kept=task.keeps_folder)
    if is_mirrored:
        mounted = tuple(
            each.decode(errors="replace") for each in mount_points_in(os.fsencode(offer.path))[: wire.NAMED_COUNT_MAX]
        )
        return FolderResult(path=offer.path, mount_point=str(mount_point), mounted=mounted, is_mirrored=True)
    cache = data_dir / CACHE_FOLDER / f"{hashlib.sha256(task.account.encode()).hexdigest()[:16]}-{owners.user}"
    with storage_errors("create", cache):
        cache.parent.mkdir(mode=0o700, exist_ok=True)
        cache.mkdir(mode=0o700, exist_ok=True)
        os.chown(cache, owners.user, owners.groups[0])
    result = await _run_worker(wire.Job(task=task, path=offer.path, owners=owners, program=program, cache=str(cache)), respond)
    if task.action == "save":
        # It may have been unmounted just before the worker opened it.
        await offers.examine(offer)
    return replace(result, path=offer.path, mount_point=str(mount_point), has_restic=find_program("restic") is not None)


async def converse(stream: ByteStream, respond: Respond, *, broken: UnavailableError) -> FolderResult:
    """Respond to a worker until it has finished, and return its result. `broken` is raised if it disappears."""
    response = None
    while True:
        try:
            with trio.fail_after(SILENCE_S_MAX):
                if response is not None:
                    await send_frame(stream, response)
                message = wire.decode_message(await receive_frame(stream, size_max_bytes=wire.FRAME_SIZE_MAX_BYTES))
        except trio.TooSlowError as exc:
            raise HostError("its file system does not respond", hint="check the disk or the file server") from exc
        except (UnavailableError, trio.BrokenResourceError) as exc:
            raise broken from exc
        if isinstance(message, wire.Done):
            return message.result
        if isinstance(message, wire.Failed):
            raise error_from_code(message.code, printable(message.message), printable(message.hint))
        response = await respond(message)


def _choose_offer(offers: FolderOffers, task: FolderTask, operator: int | None) -> Offer:
    """Return the account's offer, or else one that the operator could make."""
    offer = offers.offer_of(task.account, task.share)
    is_read_only = task.action not in ("stage", "place")
    if offer is not None and (is_read_only or not offer.is_read_only):
        return offer
    if operator is not None and task.path and folder_share_name(Path(task.path)) == task.share:
        if offer is not None and operator in (0, offer.user):
            return replace(offer, is_read_only=False)
        return Offer(
            path=task.path,
            account=task.account,
            is_read_only=is_read_only,
            user=operator,
            is_file=task.is_file or msgspec.UNSET,
        )
    command = offer_command(task.path or "PATH", task.account, is_read_only=False)
    raise DeniedError(f"its node does not offer it{' for writing' if offer else ''}", hint=f"run this there: {command}")


async def _run_worker(job: wire.Job, respond: Respond) -> FolderResult:
    broken = UnavailableError("its worker has ended unexpectedly", hint="check free memory, and see formation node logs")
    try:
        ours, theirs = socket.socketpair()
        async with trio.SocketStream(trio.socket.from_stdlib_socket(ours)) as stream:
            with theirs:
                process = _start_worker(theirs)
            try:
                await send_frame(cast("ByteStream", stream), msgspec.json.encode(job))
                return await converse(cast("ByteStream", stream), respond, broken=broken)
            finally:
                process.kill()
                with trio.move_on_after(EXIT_S_MAX) as waiting:
                    waiting.shield = True
                    await trio.to_thread.run_sync(process.wait, abandon_on_cancel=True)  # type: ignore[call-arg] # newer than its stubs
    except (OSError, trio.BrokenResourceError) as exc:
        raise HostError(f"cannot start its worker: {exc}", hint="formation doctor") from exc


def _start_worker(channel: socket.socket) -> subprocess.Popen[bytes]:
    """The worker dies with the thread that starts it, so that must be the main one."""
    return subprocess.Popen(
        (sys.executable, "-P", "-X", "utf8", "-m", _WORKER), stdin=channel.fileno(), stdout=subprocess.DEVNULL
    )
