"""What a point stores beside the disks, so that the point and its image are the whole VM.

Backups outlive releases. Fields are therefore stored by name, and one that a later release adds takes its default. The
replicated state's strict decoding would reject such a record.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from formation.core import codec
from formation.core.errors import DecodeError
from formation.core.model.workload.sizing import Sizing
from formation.core.spec import ROOT_DISK, VmRecord, VmSpec

ATTACHMENT_FORMAT = 1


class StoredContainer(msgspec.Struct, frozen=True, kw_only=True):
    """The definition of one of an app VM's services."""

    vm_id: str
    """Empty if the service had no container at the time, as at the end of `down`."""
    spec: VmSpec
    secrets: bytes

    def __repr__(self) -> str:
        return f"StoredContainer(name={self.spec.name!r})"


class Attachment(msgspec.Struct, frozen=True):
    """A VM's definition. The runner wrote it, so validate the spec like any request before using it."""

    spec: VmSpec
    secrets: bytes
    """The VM's secrets in the clear; empty if it has none."""
    containers: tuple[StoredContainer, ...] = ()
    is_extract: bool = False
    """The point is one service's part of a point of an app VM, and may have no root disk."""
    container_id: str = ""
    """In an extract, the id under which the root disk has that service's files."""

    def container(self, name: str) -> StoredContainer | None:
        """Return the service with this VM name, if there is one."""
        return next((each for each in self.containers if each.spec.name == name), None)

    def root_id(self, record: VmRecord) -> str | None:
        """Return the id under which the root disk has a service's files; empty: it is a plain VM's; None: it lacks them."""
        if not self.spec.is_app_vm:
            return self.container_id
        same = (each for each in self.containers if each.vm_id in (record.vm_id, record.spec.root_of))
        found = next(same, None) or self.container(record.spec.name)
        return found.vm_id if found and found.vm_id else None

    def __repr__(self) -> str:
        return f"Attachment(name={self.spec.name!r})"


class _Additions(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of a spec that version 0.2.0 rejects. They are stored beside it, where that version ignores them."""

    sizing: Sizing | msgspec.UnsetType = UNSET
    previous_sizing: Sizing | msgspec.UnsetType = UNSET
    growing_disks: tuple[str, ...] = ()
    is_app_vm: bool | msgspec.UnsetType = UNSET

    @classmethod
    def of(cls, spec: VmSpec) -> _Additions:
        previous_sizing = UNSET if spec.previous is None else spec.previous.sizing
        return cls(
            sizing=spec.sizing, previous_sizing=previous_sizing, growing_disks=spec.growing_disks, is_app_vm=spec.is_app_vm
        )

    def put_into(self, spec: VmSpec) -> VmSpec:
        return replace(
            spec,
            sizing=self.sizing,
            is_app_vm=self.is_app_vm,
            previous=spec.previous and replace(spec.previous, sizing=self.previous_sizing),
            is_root_growing=ROOT_DISK in self.growing_disks or UNSET,
            volumes=tuple(replace(volume, is_growing=volume.name in self.growing_disks or UNSET) for volume in spec.volumes),
        )


def encode_attachment(attachment: Attachment) -> bytes:
    """Return the same bytes for equal attachments, so that an idle VM writes no point."""
    fields = {"format": ATTACHMENT_FORMAT, "spec": _Additions().put_into(attachment.spec), "secrets": attachment.secrets}
    if attachment.containers:
        fields["containers"] = attachment.containers
    if attachment.is_extract:
        fields |= {"is_extract": True, "container_id": attachment.container_id}
    additions = _Additions.of(attachment.spec)
    return codec.encode(fields if additions == _Additions() else fields | {"additions": additions})


def decode_attachment(data: bytes) -> Attachment:
    """Parse an attachment of this or an earlier release, or raise `DecodeError`."""
    fields = codec.decode(data, dict[str, Any], what="backup attachment")
    hint = "if a newer version wrote the backup, upgrade Formation"
    if fields.get("format") != ATTACHMENT_FORMAT:
        raise DecodeError("backup attachment: unknown format", hint=hint)
    try:
        found = msgspec.convert(fields, Attachment, builtin_types=codec.NATIVE)
        additions = msgspec.convert(fields.get("additions"), _Additions | None, builtin_types=codec.NATIVE)
        return found if additions is None else replace(found, spec=additions.put_into(found.spec))
    except msgspec.ValidationError as exc:
        raise DecodeError(f"backup attachment: {exc}", hint=hint) from exc


def fitted(attachment: Attachment, size_max_bytes: int) -> Attachment:
    """Leave out the largest secrets of its containers, and then their definitions, until an attachment fits into a point.

    The disks matter more. The app's release and its backups at targets have all that is left out.
    """
    containers = list(attachment.containers)
    while containers and len(encode_attachment(attachment)) > size_max_bytes:
        largest = max(containers, key=lambda each: (len(each.secrets), len(codec.encode(each.spec))))
        containers.remove(largest)
        if largest.secrets:
            containers.append(replace(largest, secrets=b""))
        attachment = replace(attachment, containers=tuple(containers))
    return attachment
