"""Performs the tasks of a backup on the node that has the disks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import trio
from msgspec import UNSET
from msgspec.structs import replace

from formation.backup.target.entries import APP_VERB
from formation.core.codec import decode
from formation.core.errors import DeniedError, FormationError
from formation.core.ids import NodeId
from formation.core.model.volume import VolumeRecord
from formation.node.features.backups.access import CREATE_VERB, check_permit, has_target
from formation.node.features.backups.capture.export import Export
from formation.node.features.backups.capture.link import PROTOCOL, Link
from formation.node.features.backups.capture.messages import (
    ID_COUNT_MAX,
    Call,
    Coordinator,
    Failure,
    Offered,
    PagesWanted,
    Reached,
    Reply,
    Result,
    Task,
)
from formation.node.features.backups.capture.subjects import detached_volume, disks_of_vm
from formation.node.features.backups.capture.volume_keys import VolumeKeys
from formation.node.features.backups.peer_jobs import REQUEST_TIMEOUT_S, SILENCE_S_MAX
from formation.node.proxy.permit import parse_permit
from formation.node.queries.local import LocalNode
from formation.p2p.limits.concurrency import Slots
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import printable
from formation.vmm.copies.runner.captures import Participant, Step
from formation.vmm.copies.service import Copies
from formation.vmm.copies.transfer import Transfer
from formation.vmm.disks.sets import DiskSets
from formation.vmm.hypervisor.capture import CaptureInterruptedError

# All VMs of an app have a task at once, for each of the coordinator's targets.
STREAM_COUNT_MAX = 128
STREAM_PER_PEER_MAX = 64


async def perform(
    local: LocalNode, copies: Copies, disk_sets: DiskSets, caller: str, task: Task, coordinator: Coordinator
) -> Result:
    """Perform a task that the node `caller` may request."""
    participant = Participant(None if task.kind == "single point" else coordinator.await_others)
    if task.kind == "flush":
        return Result(warning=await copies.copier.captures.flush(task.subject))
    if task.kind in ("point", "single point"):
        point = await copies.copier.copy_now(task.subject, participant=participant)
        return replace(_result_of(participant), point_number=point.number)
    if (volume := _find_volume(local, task)) is not None:
        subject = detached_volume(local, copies, disk_sets, volume)
    else:
        subject = await disks_of_vm(local, copies, disk_sets, task.subject, participant)
    export = Export(
        copies=copies,
        task=task,
        subject=subject,
        coordinator=coordinator,
        volume_keys=VolumeKeys(local),
        reader=f"{caller}/{task.target}",
    )
    tree = await (export.precopy() if task.kind == "precopy" else export.export())
    return replace(_result_of(participant), tree=tree, mirrored=participant.mirrored or UNSET)


def _result_of(participant: Participant) -> Result:
    return Result(
        warning=printable(participant.warning), pause_ms=participant.pause_ms, lacks_state=participant.lacks_state or UNSET
    )


def serve_tasks(local: LocalNode, copies: Copies, disk_sets: DiskSets) -> None:
    """Register the peer protocol."""
    slots = Slots(count_max=STREAM_COUNT_MAX, per_peer_max=STREAM_PER_PEER_MAX)

    async def serve(caller: NodeId, stream: ByteStream) -> None:
        if local.state.view.may_write(caller):
            with slots.take(caller):
                link = Link(stream)
                await link.run(partial(_respond, local, copies, disk_sets, caller, link))

    local.p2p.serve_stream(PROTOCOL, serve, is_bulk=True)


async def _respond(local: LocalNode, copies: Copies, disk_sets: DiskSets, caller: NodeId, link: Link) -> None:
    with trio.move_on_after(REQUEST_TIMEOUT_S) as waiting:
        raw = await link.receive()
    if waiting.cancelled_caught:
        return
    outcome: Result | Failure
    try:
        task = decode(raw, Task)
        await local.state.checked(lambda: _authorize(local, caller, task))
        outcome = await perform(
            local, copies, disk_sets, caller, task, _RemoteCoordinator(link, copies.transfer, caller, task.set_id)
        )
    except FormationError as exc:
        is_interruption = isinstance(exc, CaptureInterruptedError)
        outcome = Failure(
            code=exc.code, message=printable(exc.message), hint=printable(exc.hint), is_interruption=is_interruption
        )
    await link.send(outcome)
    # The coordinator closes the stream, which cancels this wait.
    await trio.sleep(SILENCE_S_MAX)


def _authorize(local: LocalNode, caller: NodeId, task: Task) -> None:
    """Only a node with one of the owner's targets gets data. The owner's permit lets any node have a point taken."""
    vm = local.state.view.vm(task.subject)
    if (vm is None or vm.owner != task.owner) and _find_volume(local, task) is None:
        raise DeniedError("the account has no such VM or volume", hint="formation vm list")
    if vm is None or not task.permit or task.kind in ("precopy", "export"):
        if not has_target(local, caller, task.owner):
            raise DeniedError("the cluster does not know this target", hint="run formation backup target add again")
        return
    verb, object_id = CREATE_VERB, task.subject
    if (intent := parse_permit(task.permit).intent).verb == APP_VERB:
        # A release also backs up a VM that its app is about to adopt.
        verb, object_id = APP_VERB, vm.spec.app.app if vm.spec.app else intent.object_id
    elif (named := local.state.view.vm(intent.object_id)) is not None and named.spec.runs_in_id == task.subject:
        object_id = named.vm_id
    check_permit(local, task.permit, verb=verb, object_id=object_id, caller=vm.owner)


def _find_volume(local: LocalNode, task: Task) -> VolumeRecord | None:
    return next(
        (each for each in local.state.view.volumes() if (each.owner, each.volume_id) == (task.owner, task.subject)), None
    )


@dataclass(frozen=True, slots=True)
class _RemoteCoordinator:
    """Implements `Coordinator`."""

    link: Link
    transfer: Transfer
    node_id: NodeId
    set_id: str

    async def await_others(self, step: Step) -> None:
        await self._call(Reached(step))

    async def pages(self, ids: Sequence[bytes]) -> Sequence[bytes]:
        return (await self._call(PagesWanted(tuple(ids)))).pages

    async def take(self, objects: Mapping[bytes, bytes], done_bytes: int, total_bytes: int) -> None:
        ids = tuple(objects)
        with self.transfer.lending(self.node_id, self.set_id, objects):
            for start in range(0, len(ids), ID_COUNT_MAX):
                await self._call(Offered(ids[start : start + ID_COUNT_MAX], done_bytes, total_bytes))

    async def _call(self, call: Call) -> Reply:
        await self.link.send(call)
        return decode(await self.link.receive(), Reply)
