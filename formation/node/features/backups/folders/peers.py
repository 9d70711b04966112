"""Runs a task on the node that has the folder.

On `/formation/folder-task/1`, the caller sends the task and a permit, and then responds to the worker's messages. The target's
credentials thus stay on its node. A backup needs no permit if the caller has one of the owner's targets and the owner has
included the folder.
"""

from __future__ import annotations

from contextlib import aclosing

import msgspec
import trio

from formation.backup.folders.choice import INCLUDED, KEY_PREFIX
from formation.backup.folders.messages import FOLDER_VERB, FolderResult, FolderTask
from formation.core.errors import DecodeError, DeniedError, FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.core.units import MIB
from formation.node.features.backups.access import check_permit, has_target
from formation.node.features.backups.folders import wire
from formation.node.features.backups.folders.local import SILENCE_S_MAX, Respond, converse, run_here
from formation.node.features.backups.peer_jobs import REQUEST_TIMEOUT_S
from formation.node.queries.local import LocalNode
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.transport import ByteStream
from formation.vmm.devices.folders.offers import FolderOffers

PROTOCOL = "/formation/folder-task/1"
# Two snapshots, with their mount points.
REQUEST_SIZE_MAX_BYTES = 2 * MIB
# Each runs restic.
TASK_COUNT_MAX = 8
TASK_PER_PEER_MAX = 4


def is_included(local: LocalNode, account: str, share: str) -> bool:
    """Whether an account backs up a folder."""
    found = local.state.view.value(account, KEY_PREFIX + share)
    return found is not None and found.value == INCLUDED


def check_task_permit(local: LocalNode, task: FolderTask, permit: bytes, *, caller: str = "") -> None:
    """Raise `DeniedError` unless the task's account has signed exactly this task."""
    if check_permit(local, permit, verb=FOLDER_VERB, object_id=task.digest, caller=caller).account_id != task.account:
        raise DeniedError("the permit was signed by another account", hint="use the account that has the folder")


async def run_task(
    local: LocalNode,
    host_folders: FolderOffers | None,
    task: FolderTask,
    respond: Respond,
    *,
    permit: bytes = b"",
    operator: int | None = None,
) -> FolderResult:
    """Do a task on any node. See `run_here`."""
    if task.node_id == local.node_id:
        return await run_here(host_folders, local.settings.data_dir, task, respond, operator=operator)
    message = f"its node {local.node_name(task.node_id)} is unreachable or runs an older version"
    unreachable = UnavailableError(message, hint="formation node list")
    if not local.is_live_member(NodeId(task.node_id)):
        raise unreachable
    try:
        stream = await local.p2p.open_stream(NodeId(task.node_id), PROTOCOL)
    except FormationError as exc:
        raise unreachable from exc
    async with aclosing(stream):
        await send_frame(stream, msgspec.json.encode((task, permit)))
        return await converse(stream, respond, broken=unreachable)


def serve_folder_tasks(local: LocalNode, host_folders: FolderOffers | None) -> None:
    """Register the protocol."""
    slots = Slots(count_max=TASK_COUNT_MAX, per_peer_max=TASK_PER_PEER_MAX)

    async def serve(caller: NodeId, stream: ByteStream) -> None:
        async def pass_on(request: wire.Request) -> bytes:
            with trio.fail_after(SILENCE_S_MAX):
                await send_frame(stream, wire.encode_message(request))
                return await receive_frame(stream, size_max_bytes=wire.FRAME_SIZE_MAX_BYTES)

        last: wire.Message
        try:
            with slots.take(caller):
                task = await _receive_task(local, caller, stream)
                last = wire.Done(await run_here(host_folders, local.settings.data_dir, task, pass_on))
        except FormationError as exc:
            last = wire.Failed.of(exc)
        except trio.TooSlowError:
            return
        await send_frame(stream, wire.encode_message(last))

    local.p2p.serve_stream(PROTOCOL, serve, is_bulk=True)


async def _receive_task(local: LocalNode, caller: NodeId, stream: ByteStream) -> FolderTask:
    with trio.fail_after(REQUEST_TIMEOUT_S):
        raw = await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES)
    try:
        task, permit = msgspec.json.decode(raw, type=tuple[FolderTask, bytes])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
        raise DecodeError(f"invalid task: {exc}") from exc

    def authorize() -> None:
        if task.node_id != local.node_id or not local.state.view.may_write(caller):
            raise DeniedError("the task is for another node, or its sender is no member", hint="formation node list")
        if task.action not in ("save", "sample"):
            check_task_permit(local, task, permit)
        elif not has_target(local, caller, task.account):
            raise DeniedError("the cluster does not know this target", hint="run formation backup target add again")
        elif not is_included(local, task.account, task.share):
            raise DeniedError("its owner has left it out", hint="formation folder backup PATH")

    await local.state.checked(authorize)
    return task
