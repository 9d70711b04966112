"""The disks that a task reads on this node: those of a VM, or a named volume that no VM has."""

from __future__ import annotations

import hmac
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace

import trio

from formation.backup.attachment import Attachment, encode_attachment
from formation.backup.keyring import Keyring
from formation.core.app import AppRelease
from formation.core.codec import encode
from formation.core.errors import ConflictError
from formation.core.event.pins import Pin
from formation.core.failover import policy_of
from formation.core.model.volume import VolumeRecord
from formation.core.own_names import own_name
from formation.core.spec import ROOT_DISK, VmRecord, VmSpec, WhenCutOff
from formation.core.spec.architectures import running_image
from formation.core.units import MIB
from formation.node.queries.local import LocalNode
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.runner.captures import Participant
from formation.vmm.copies.runner.definitions import attachment_of
from formation.vmm.copies.runner.job import check_lease
from formation.vmm.copies.service import Copies
from formation.vmm.disks.sets import DiskSets
from formation.vmm.hypervisor.capture import Capture, CaptureInterruptedError, marks_of
from formation.vmm.hypervisor.process.disk_files import open_idle_disks
from formation.vmm.hypervisor.process.layout import disk_file

CaptureSince = Callable[[str], AbstractAsyncContextManager[Capture]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Subject:
    """Some disks, and all else that their tree needs."""

    names: frozenset[str]
    volumes: frozenset[str]
    """Those of the disks that are named volumes."""
    only_on: tuple[str, ...]
    keyring: Keyring
    attachment: bytes = field(repr=False)
    image: str
    used_bytes: int
    """The space that the disks take."""
    precopy: CaptureSince
    capture: CaptureSince


async def disks_of_vm(local: LocalNode, copies: Copies, disk_sets: DiskSets, vm_id: str, participant: Participant) -> Subject:
    """Describe a local VM's disks. They have the keys of its points, so that both share their objects at a target."""
    context, record = copies.context, copies.copier.local_record(vm_id)
    if local.state.is_left_behind() or not _needs_no_quorum(context, record):
        check_lease(context, record)
    names, origin = _disk_names(record.spec), copies.copier.origin_of(vm_id)

    @asynccontextmanager
    async def checked(capturing: AbstractAsyncContextManager[Capture]) -> AsyncIterator[Capture]:
        async with capturing as capture:
            yield replace(capture, disks=[disk for disk in capture.disks if disk.name in names])
        current = copies.copier.local_record(vm_id)
        await context.check_disks(current)
        if (copies.copier.origin_of(vm_id), _disk_names(current.spec)) != (origin, names):
            raise CaptureInterruptedError(f"the disks of {own_name(record.spec.name)} were replaced during the backup")

    await context.check_disks(record)
    return Subject(
        names=names,
        volumes=frozenset(record.spec.named_volumes),
        only_on=record.spec.only_on,
        keyring=await copies.keys.for_runner(record),
        attachment=await attachment_of(context, record),
        image=running_image(record.spec),
        used_bytes=await disk_sets.used_bytes(vm_id),
        precopy=lambda since: checked(context.hypervisor.precopy(vm_id, since=since)),
        capture=lambda since: checked(copies.copier.captures.for_backup(vm_id, participant, since)),
    )


def _needs_no_quorum(context: CopyContext, record: VmRecord) -> bool:
    """Whether a VM runs here, or may start here without a quorum. A target needs no record in the state, unlike a point.

    Any other VM may have failed over, and a backup of its old disks would pass for the newest.
    """
    runtime = context.runtimes.get(record.vm_id)
    if runtime is not None and runtime.vm is not None and not runtime.vm.has_ended:
        return True
    return policy_of(record.spec).when_cut_off is WhenCutOff.RUN or context.state.view.pin(record.vm_id) is Pin.PINNED


def _disk_names(spec: VmSpec) -> frozenset[str]:
    return frozenset([ROOT_DISK, *(volume.name for volume in spec.volumes)])


def detached_volume(local: LocalNode, copies: Copies, disk_sets: DiskSets, volume: VolumeRecord) -> Subject:
    """Describe a volume whose file is retained on this node."""
    if volume.taken_ms or volume.release is not None:
        raise CaptureInterruptedError(f"volume {local.own_volume(volume.name, volume.owner)} is being attached or detached")
    if volume.node_id != local.node_id or (spec := last_user(local, volume)) is None:
        raise ConflictError(
            f"volume {local.own_volume(volume.name, volume.owner)} is not an app's volume on this node",
            hint="formation volume list",
        )

    @asynccontextmanager
    async def capture(since: str) -> AsyncIterator[Capture]:
        folder, marks = disk_sets.find(volume.disk_id).folder, marks_of(since)
        await copies.live.wait([folder / disk_file(volume.name)])
        with ExitStack() as stack:
            (file,) = await trio.to_thread.run_sync(open_idle_disks, folder, [volume.name], marks, stack)
            yield Capture(disks=[file.changes(marks)], taken_ms=local.now_ms(), pause_ms=0, token=file.mark)

    # The keys of its last VM went with that VM. A derived key lets an interrupted backup continue.
    purpose = encode(["formation-detached-volume-1", volume.owner, volume.disk_id])
    return Subject(
        names=frozenset([volume.name]),
        volumes=frozenset([volume.name]),
        only_on=volume.only_on,
        keyring=Keyring(((1, hmac.digest(copies.context.key.seed, purpose, "sha256")),)),
        attachment=encode_attachment(Attachment(spec=spec, secrets=b"")),
        image=spec.image,
        used_bytes=volume.used_mib * MIB,
        precopy=capture,
        capture=capture,
    )


def last_user(local: LocalNode, volume: VolumeRecord) -> VmSpec | None:
    """Return the spec of the last service that mounted a volume, if a release still has it."""
    releases: list[AppRelease] = []
    for app in local.state.view.apps():
        if app.owner == volume.owner:
            releases += app.releases
    releases.sort(key=lambda release: release.created_ms, reverse=True)
    for release in releases:
        for service in release.services:
            if volume.name in service.spec.named_volumes:
                return service.spec
    return None
