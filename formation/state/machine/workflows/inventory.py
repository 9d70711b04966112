"""What the rules of scopes read about one account in the final state. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, Any

import msgspec

from formation.core.app import SERVICE_COUNT_MAX
from formation.core.errors import DecodeError
from formation.core.event import RecordKind
from formation.core.event.apps import AppReleased, unpack_as
from formation.core.model.copies import BackupSet
from formation.core.model.volume import VolumeRecord
from formation.core.spec import VmSpec
from formation.core.spec.facts import Plain, Service
from formation.state.machine.apps import Apps, StoredRelease
from formation.state.machine.copies.sets import BackupSets
from formation.state.machine.object_table import VM, ObjectTable
from formation.state.machine.specs.vm_changes import read_spec
from formation.state.machine.volumes.records import Volumes

# The kept releases of one app and of its clone.
_CACHED_COUNT_MAX = 16


class _Outline(msgspec.Struct, frozen=True):
    services: Annotated[tuple[dict[str, Any], ...], msgspec.Meta(max_length=SERVICE_COUNT_MAX)] = ()
    networks: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Content:
    """A release's content as all versions read it. One that is invalid has no services."""

    plain: Plain
    services: tuple[Service, ...] = ()
    networks: tuple[str, ...] = ()


def content_of(release: StoredRelease | AppReleased) -> Content:
    """Decode a release's untrusted content."""
    return _decode(release.packed, release.size_bytes)


@lru_cache(maxsize=_CACHED_COUNT_MAX)
def _decode(packed: bytes, size_bytes: int) -> Content:
    try:
        plain = unpack_as(packed, size_bytes, dict[str, Any])
        outline = msgspec.convert(plain, _Outline)
        return Content(plain, tuple(map(Service, outline.services)), outline.networks)
    except (DecodeError, msgspec.ValidationError):
        return Content({})


@dataclass(frozen=True, slots=True)
class Inventory:
    """An account's VMs, apps, volumes and backup sets."""

    objects: ObjectTable
    apps: Apps
    volumes: Volumes
    backups: BackupSets
    owner: str

    def vm(self, vm_id: str) -> VmSpec | None:
        """Return one of the account's undeleted VMs."""
        cell = self.objects.find(VM, vm_id)
        if cell is None or cell.owner != self.owner or cell.is_deleted or "" not in cell.fields:
            return None
        return read_spec(cell.fields[""])

    def vms(self) -> Iterator[tuple[str, VmSpec]]:
        """Yield all of them with their ids, in no particular order."""
        return ((vm_id, spec) for vm_id in self.objects.cells[VM] if (spec := self.vm(vm_id)))

    def members(self, app: str) -> dict[str, VmSpec]:
        """Return an app's VMs by id."""
        return {vm_id: spec for vm_id, spec in self.vms() if app_of(spec) == app}

    def node_of(self, vm_id: str) -> str:
        """Return the node of a VM's latest placement, or ""."""
        cell = self.objects.find(VM, vm_id)
        return cell.placed[0] if cell and cell.placed else ""

    def image_name(self, digest: str) -> str:
        """Return the name under which an image was built or imported, or ""."""
        cell = self.objects.find(RecordKind.IMAGE.value, digest)
        return str(cell.fields[""].get("name")) if cell and "" in cell.fields else ""

    def releases(self, app: str) -> tuple[StoredRelease, ...]:
        """Return an app's kept releases, the newest last."""
        return self.apps.stored_releases(self.owner, app)

    def volume(self, name: str) -> VolumeRecord | None:
        """Return one of the account's named volumes."""
        return self.volumes.named(self.owner, name)

    def volume_name(self, volume_id: str) -> str:
        """Return the name of one of them, or ""."""
        volume = self.volumes.records.get(volume_id)
        return volume.name if volume and volume.owner == self.owner else ""

    def history(self, volume: VolumeRecord, set_id: str) -> BackupSet | None:
        """Return a backup set, if it is that of a VM which has or had the volume."""
        backups = self.backups.get(set_id)
        is_recent = set_id in (volume.vm_id, volume.point and volume.point.set_id)
        return backups if backups and (is_recent or volume.volume_id in (backups.former_volumes or ())) else None


def app_of(spec: VmSpec | None) -> str:
    """Return the name of a VM's app, or ""."""
    return spec.app_name if spec else ""
