"""Lists volumes: the named ones, and those that belong to a VM."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from formation.api.volumes import GET_VOLUME, LIST_VOLUMES, ShownCopy, ShownVolume, VolumeState, VolumeUser
from formation.core.errors import NotFoundError
from formation.core.ids import NodeId
from formation.core.model.copies import Point
from formation.core.model.volume import VolumeRecord
from formation.core.spec import VmRecord, VolumeSpec
from formation.core.spec.architectures import architecture_of
from formation.core.spec.containers import containers_of
from formation.core.spec.mounts import seen_at
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.local import LocalNode
from formation.node.queries.vms import VmViews
from formation.vmm.service.use import Uses


class VolumeRecords:
    """Handlers for the routes that list volumes. Changes are intents."""

    def __init__(self, local: LocalNode, vm_views: VmViews, uses: Uses) -> None:
        self._local = local
        self._vm_views = vm_views
        self._uses = uses

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_VOLUMES, self.get_volumes, listed_by="volume_id"),
            json_route(GET_VOLUME, self.get_volume),
        )

    async def get_volumes(self, _: RouteRequest) -> list[ShownVolume]:
        """List the volumes of all accounts, including those that belong to a VM."""
        return sorted(self._all(), key=lambda volume: volume["volume_id"])

    async def get_volume(self, request: RouteRequest) -> ShownVolume:
        """Get a volume by its id.

        Raises:
          NotFoundError: there is no such volume.
        """
        for volume in self._all():
            if volume["volume_id"] == request.path["id"]:
                return volume
        raise NotFoundError(f"there is no volume {request.path['id'][:48]!r}", hint="formation volume list")

    def _all(self) -> Iterator[ShownVolume]:
        view = self._local.state.view
        yield from (self._named(volume) for volume in view.volumes() if not volume.is_removed)
        for vm in view.vms():
            yield from (self._own(vm, volume) for volume in vm.spec.volumes if volume.name not in vm.spec.named_volumes)

    def _named(self, volume: VolumeRecord) -> ShownVolume:
        view, state = self._local.state.view, _state_of(volume)
        vm, point = view.vm(volume.vm_id) if volume.vm_id else None, view.volume_point(volume)
        shown = _unattached(volume, volume.volume_id, volume.owner, state, volume.created_ms)
        self._locate(shown, volume.node_id, volume.only_on)
        if vm is not None:
            self._attach(shown, vm, is_taken=bool(volume.taken_ms))
        if state == "detached":
            shown |= {"disk_id": volume.disk_id, "used_mib": volume.used_mib, "written_ms": volume.written_ms}
        if point is not None and volume.point is not None:
            is_current = point.taken_ms >= volume.written_ms if state == "detached" else None
            shown["copy"] = self._copy(volume.point.set_id, point, is_current)
        if not volume.is_given_up:
            shown["architecture"] = architecture_of(volume)
        return shown

    def _own(self, vm: VmRecord, volume: VolumeSpec) -> ShownVolume:
        backups = self._local.state.view.backup_set(vm.vm_id)
        point = backups.point(backups.last_number) if backups is not None and volume.name in backups.newest_disks else None
        shown = _unattached(volume, f"{vm.vm_id}.{volume.name}", vm.owner, "attached", vm.created_ms)
        self._attach(shown, vm, is_taken=True)
        return shown | {"copy": None if point is None else self._copy(vm.vm_id, point, None)}

    def _attach(self, shown: ShownVolume, vm: VmRecord, *, is_taken: bool) -> None:
        """Add a volume's VM. Once that has taken the volume, the volume is on the VM's node."""
        name = shown["name"]
        shown |= {"vm_id": vm.vm_id, "vm": vm.spec.name}
        if mount := next((one for one in vm.spec.volumes if one.name == name), None):
            shown |= {"path": seen_at(vm.spec, mount), "is_read_only": mount.is_read_only}
        if mount and vm.spec.is_app_vm:
            shown["services"] = users = list(_users_of(mount, containers_of(vm.vm_id, self._local.state.view.vms())))
            shown["app_vm_id"] = vm.vm_id
            if len(users) == 1:
                shown["vm_id"] = users[0]["vm_id"]
                shown |= {"vm": users[0]["vm"], "path": users[0]["path"], "is_read_only": users[0]["is_read_only"]}
        if is_taken:
            placement, use = self._local.state.view.claim(vm.vm_id), self._uses.of(vm)
            self._locate(shown, "" if placement is None else placement.node_id, vm.spec.only_on)
            problems = (one for one in self._vm_views.full_disks(vm) if one.subject == f"{vm.vm_id}/{name}")
            shown["use"] = msgspec.to_builtins(use and use.disk(name))
            shown["warnings"] = [{"text": one.text, "hint": one.hint} for one in problems]

    def _locate(self, shown: ShownVolume, node_id: str, only_on: Sequence[str]) -> None:
        local = self._local
        shown["is_node_up"] = bool(node_id) and (node_id == local.node_id or local.liveness.is_live(NodeId(node_id)))
        shown |= {"node_id": node_id, "node": node_id and local.node_name(node_id), "only_on": list(only_on)}

    def _copy(self, set_id: str, point: Point, is_current: bool | None) -> ShownCopy:
        holders = list(map(self._local.node_name, point.holders))
        return ShownCopy(set_id=set_id, number=point.number, taken_ms=point.taken_ms, holders=holders, is_current=is_current)


def _users_of(volume: VolumeSpec, containers: Sequence[VmRecord]) -> Iterator[VolumeUser]:
    for container in sorted(containers, key=lambda each: each.spec.name):
        spec = container.spec
        if mounts := [each for each in (spec.guest.shared if spec.guest else ()) if each.volume == volume.name]:
            yield {
                "vm_id": container.vm_id,
                "vm": spec.name,
                "path": ", ".join(seen_at(spec, replace(volume, path=each.path)) for each in mounts),
                "is_read_only": all(each.is_read_only for each in mounts),
            }


def _unattached(
    volume: VolumeRecord | VolumeSpec, volume_id: str, owner: str, state: VolumeState, created_ms: int
) -> ShownVolume:
    return {
        "volume_id": volume_id,
        "name": volume.name,
        "owner": owner,
        "is_named": isinstance(volume, VolumeRecord),
        "size_gib": volume.size_gib,
        "is_growing": bool(volume.is_growing),
        "state": state,
        "created_ms": created_ms,
        "vm_id": "",
        "vm": "",
        "path": "",
        "is_read_only": False,
        "node_id": "",
        "node": "",
        "is_node_up": False,
        "disk_id": "",
        "used_mib": 0,
        "written_ms": 0,
        "only_on": [],
        "copy": None,
        "use": None,
        "warnings": [],
    }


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
