"""Lists volumes: the named ones, and those that belong to a VM."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal

import msgspec

from formation.api.vms import FullDisk
from formation.core.errors import NotFoundError
from formation.core.ids import NodeId
from formation.core.model.copies import Point
from formation.core.model.volume import VolumeRecord
from formation.core.model.workload.use import DiskFill
from formation.core.spec import VmRecord, VolumeSpec
from formation.core.spec.architectures import architecture_of
from formation.core.spec.mounts import seen_at
from formation.node.http.route import ApiRoute, RouteRequest, RouteResponse
from formation.node.queries.node import NodeQueries

VolumeState = Literal["new", "attaching", "attached", "releasing", "detached", "recovered", "lost"]


class ShownCopy(msgspec.Struct, frozen=True, kw_only=True):
    """The newest point that contains a volume."""

    set_id: str
    number: int
    taken_ms: int
    holders: tuple[str, ...]
    """The names of the nodes that store it. It outlives the volume's node only if one of them is another node."""
    is_current: bool | None
    """Whether it has the last write to a detached volume; null in any other state."""


class ShownVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume, as seen from this node."""

    volume_id: str
    """`VM_ID.NAME` for a VM's own volume."""
    name: str
    owner: str
    is_named: bool
    """False: the volume belongs to its VM, and is deleted with it."""
    size_gib: int
    is_growing: bool = False
    """Whether it grows as it fills, so that `size_gib` is only a minimum."""
    state: VolumeState
    """See docs/reference/volumes.md."""
    created_ms: int
    vm_id: str = ""
    vm: str = ""
    """The name of the VM to which it is attached."""
    path: str = ""
    is_read_only: bool = False
    node_id: str = ""
    node: str = ""
    """The name of the node that has its data."""
    is_node_up: bool = False
    disk_id: str = ""
    """The id under which `/v1/disks` has a detached volume."""
    used_mib: int = 0
    """The space that a detached volume takes."""
    written_ms: int = 0
    """The last write to a detached volume."""
    only_on: tuple[str, ...] = ()
    """The ids of the nodes to which it is restricted."""
    copy: ShownCopy | None = None
    use: DiskFill | None = None
    """How full an attached volume is; null if that is unknown."""
    warnings: tuple[FullDisk, ...] = ()
    architecture: str | msgspec.UnsetType = msgspec.UNSET
    """The architecture to which a named volume's data binds its VMs. Absent: it has no data."""


class VolumeRecords:
    """Handlers for the routes that list volumes. Changes are intents."""

    def __init__(self, reads: NodeQueries) -> None:
        self._reads = reads

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            ApiRoute("GET", "/v1/volumes", self.get_volumes, answer=list[ShownVolume], listed_by="volume_id"),
            ApiRoute("GET", "/v1/volumes/{id}", self.get_volume, answer=ShownVolume),
        )

    async def get_volumes(self, _: RouteRequest) -> RouteResponse:
        """List the volumes of all accounts, including those that belong to a VM."""
        shown: list[Any] = msgspec.to_builtins(sorted(self._all(), key=lambda volume: volume.volume_id))
        return shown

    async def get_volume(self, request: RouteRequest) -> RouteResponse:
        """Get a volume by its id.

        Raises:
          NotFoundError: there is no such volume.
        """
        for volume in self._all():
            if volume.volume_id == request.path["id"]:
                return dict(msgspec.to_builtins(volume))
        raise NotFoundError(f"there is no volume {request.path['id'][:48]!r}", hint="formation volume list")

    def _all(self) -> Iterator[ShownVolume]:
        view = self._reads.state.view
        yield from (self._named(volume) for volume in view.volumes() if not volume.is_removed)
        for vm in view.vms():
            yield from (self._own(vm, volume) for volume in vm.spec.volumes if volume.name not in vm.spec.named_volumes)

    def _named(self, volume: VolumeRecord) -> ShownVolume:
        view, state = self._reads.state.view, _state_of(volume)
        vm, point = view.vm(volume.vm_id) if volume.vm_id else None, view.volume_point(volume)
        fields = self._at(volume.node_id) | {"only_on": volume.only_on}
        if vm is not None:
            fields |= _mount(vm, volume.name) | (self._with_vm(vm, volume.name) if volume.taken_ms else {})
        if state == "detached":
            fields |= {"disk_id": volume.disk_id, "used_mib": volume.used_mib, "written_ms": volume.written_ms}
        if point is not None and volume.point is not None:
            is_current = point.taken_ms >= volume.written_ms if state == "detached" else None
            fields["copy"] = self._copy(volume.point.set_id, point, is_current)
        return ShownVolume(
            volume_id=volume.volume_id,
            name=volume.name,
            owner=volume.owner,
            is_named=True,
            is_growing=bool(volume.is_growing),
            size_gib=volume.size_gib,
            state=state,
            created_ms=volume.created_ms,
            architecture=msgspec.UNSET if volume.is_given_up else architecture_of(volume),
            **fields,
        )

    def _own(self, vm: VmRecord, volume: VolumeSpec) -> ShownVolume:
        backups = self._reads.state.view.backup_set(vm.vm_id)
        point = backups.point(backups.last_number) if backups is not None and volume.name in backups.newest_disks else None
        return ShownVolume(
            volume_id=f"{vm.vm_id}.{volume.name}",
            name=volume.name,
            owner=vm.owner,
            is_named=False,
            is_growing=bool(volume.is_growing),
            size_gib=volume.size_gib,
            state="attached",
            created_ms=vm.created_ms,
            copy=None if point is None else self._copy(vm.vm_id, point, None),
            **_mount(vm, volume.name),
            **self._with_vm(vm, volume.name),
        )

    def _with_vm(self, vm: VmRecord, name: str) -> dict[str, Any]:
        placement = self._reads.state.view.claim(vm.vm_id)
        use, problems = self._reads.vmm.uses.of(vm), self._reads.full_disks(vm)
        return self._at("" if placement is None else placement.node_id) | {
            "only_on": vm.spec.only_on,
            "use": use and use.disk(name),
            "warnings": tuple(
                FullDisk(text=one.text, hint=one.hint) for one in problems if one.subject == f"{vm.vm_id}/{name}"
            ),
        }

    def _at(self, node_id: str) -> dict[str, Any]:
        reads = self._reads
        is_up = bool(node_id) and (node_id == reads.node_id or reads.liveness.is_live(NodeId(node_id)))
        return {"node_id": node_id, "node": node_id and reads.node_name(node_id), "is_node_up": is_up}

    def _copy(self, set_id: str, point: Point, is_current: bool | None) -> ShownCopy:
        holders = tuple(map(self._reads.node_name, point.holders))
        return ShownCopy(set_id=set_id, number=point.number, taken_ms=point.taken_ms, holders=holders, is_current=is_current)


def _mount(vm: VmRecord, name: str) -> dict[str, Any]:
    mounts = ({"path": seen_at(vm.spec, one), "is_read_only": one.is_read_only} for one in vm.spec.volumes if one.name == name)
    return {"vm_id": vm.vm_id, "vm": vm.spec.name, **next(mounts, {})}


def _state_of(volume: VolumeRecord) -> VolumeState:
    if volume.taken_ms:
        return "attached"
    if volume.release is not None:
        return "releasing"
    if volume.is_lost:
        return "lost"
    if volume.vm_id:
        return "attaching"
    if not volume.disk_id:
        return "new"
    return "detached" if volume.written_ms else "recovered"
