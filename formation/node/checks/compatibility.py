"""Rejects at once an intent that would put an image or data where it does not belong, as on the wrong architecture."""

from __future__ import annotations

from collections.abc import Sequence

from formation.core.errors import ConflictError, NotFoundError
from formation.core.event import Event, VmRecovered, VmRecoveredFromPoint, VmSubmitted
from formation.core.event.volumes import VolumeRecovered, VolumesRestored
from formation.core.model.copies import PointRef
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.core.own_names import own_name
from formation.core.spec import VmSpec
from formation.core.spec.architectures import architecture_of, architectures_of, images_of, why_cannot_run
from formation.core.spec.containers import containers_of
from formation.core.spec.service_backups import has_other_data
from formation.node.queries.local import LocalNode
from formation.pack.service import PackService
from formation.state.service import StateService


class ArchitectureChecks:
    """Checks intents against the images and nodes that this node knows."""

    def __init__(self, state: StateService, pack: PackService) -> None:
        self._state, self._pack = state, pack

    def check_images(self, spec: VmSpec, *, before: VmSpec | None = None) -> None:
        """Raise unless each image that is new to a VM exists, and has the architecture that the spec gives it."""
        had = {} if before is None else images_of(before)
        for wanted, digest in sorted(images_of(spec).items() - had.items()):
            if self._state.view.image(digest) is None:
                raise NotFoundError(f"no node has image {digest[:19]}…", hint="build the image first: formation image build")
            if (has := self._architecture_of(digest)) != wanted:
                raise ConflictError(
                    f"image {digest[:19]}… is for {has}, but {own_name(spec.name)} would run it as {wanted}",
                    hint=f"use an image for linux/{wanted}; a new {has} VM needs a client from version 0.3.0 on",
                )

    def check_recovery(self, event: Event, object_id: str) -> None:
        """Raise `ConflictError` if an event would bring data to a VM or a node that cannot use it. Any event may be passed."""
        view = self._state.view
        match event:
            case VmSubmitted(from_point=PointRef() as point):
                self._check_point(point, event.spec)
            case VmRecovered() | VmRecoveredFromPoint() if (vm := view.vm(object_id)) is not None:
                if isinstance(event, VmRecoveredFromPoint):
                    self._check_point(event.point, vm.spec)
                if vm.placement is None or vm.placement.node_id != event.node_id:
                    self._check_node(event.node_id, vm.spec.name, architectures_of(vm.spec))
            case VolumeRecovered():
                for volume in (each for each in view.volumes() if each.volume_id == event.volume_id):
                    self._check_node(event.node_id, f"volume {volume.name}", (architecture_of(volume),))
            case VolumesRestored():
                for restored in event.volumes:
                    self._check_node(restored.node_id, f"volume {restored.name}", (architecture_of(restored),))

    def _check_point(self, ref: PointRef, spec: VmSpec) -> None:
        source = self._state.view.backup_set(ref.set_id)
        point = source and source.point(ref.number)
        if point and (wrote := self._architecture_of(point.image)) not in ("", *images_of(spec)):
            raise ConflictError(
                f"point {ref.number} was taken on {wrote}, and {own_name(spec.name)} is {' or '.join(images_of(spec))}",
                hint="restore it as a new VM, with a client from version 0.3.0 on: formation backup restore",
            )

    def _check_node(self, node_id: str, what: str, architectures: Sequence[str]) -> None:
        node = self._state.view.node(node_id) if node_id else None
        if node is not None and (why := why_cannot_run(architectures, node.labels)):
            raise ConflictError(
                f"cannot put {what} on {node.name}, which {why}",
                hint=f"choose or add an {' or '.join(architectures)} node: formation node list",
            )

    def _architecture_of(self, digest: str) -> str:
        """Return "" for an unknown image. Any member can write a record, so a manifest comes first."""
        if self._pack.has_image(digest):
            return self._pack.manifest(digest).architecture.name
        record = self._state.view.image(digest)
        return "" if record is None else architecture_of(record)


def check_service_recovery(local: LocalNode, event: Event, object_id: str) -> None:
    """Raise `ConflictError` for what a client before version 0.4.0 would do without a warning. Any event may be passed.

    The replicated rules let a container stand for its app VM in a recovery, because they cannot know whether its node is lost.
    """
    view = local.state.view
    match event:
        case VmSubmitted(from_point=PointRef() as point) if not event.is_app_vm and (source := view.backup_set(point.set_id)):
            # This node could not show it the service's part of the point.
            if source.containers and any(each.path.startswith(f"{EXPORTS_DIRECTORY}/") for each in event.volumes):
                raise ConflictError(
                    f"this client cannot tell the services in point {point.number} of {source.name} apart",
                    hint="name one service on the node that runs the app, or use a client from version 0.4.0 on",
                )
        case VmRecovered() | VmRecoveredFromPoint() if (vm := view.vm(object_id)) and vm.spec.runs_in and vm.placement:
            node_id = vm.placement.node_id
            stays = event == VmRecovered(node_id=node_id) if isinstance(event, VmRecovered) else event.node_id in ("", node_id)
            app_vm = local.enclosing_vm(vm)
            siblings = [each.spec for each in containers_of(app_vm.vm_id, view.vms()) if each.vm_id != vm.vm_id]
            affects_others = has_other_data(app_vm.spec, vm.spec, siblings)
            if affects_others and not stays and (node_id == local.node_id or local.is_live_member(node_id)):
                raise ConflictError(
                    f"{own_name(vm.spec.name)} runs in {own_name(vm.spec.runs_in)}, "
                    "so this would replace the disks of all services there",
                    hint=f"if you mean that, name that VM: formation vm recover {vm.spec.runs_in}",
                )
