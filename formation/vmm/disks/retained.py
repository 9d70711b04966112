"""Retained disks in the data directory: `retained/ID/` is a VM's former directory, and `retained/ID.json` describes it.

The description is written first and the directory arrives by one rename, so a crash leaves the disks either with their VM or
retained. A directory is listed even if its description is lost. Everything here blocks.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec

from formation.core.files.atomic_write import disk_errors, sync_directory
from formation.core.files.formats import UnreadableFileError, encode_file, read_file
from formation.core.files.reserve import make_directory
from formation.core.model.copies import PointRef
from formation.core.spec import ROOT_DISK
from formation.core.units import GIB
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.snapshots import SNAPSHOTS_FOLDER
from formation.vmm.hypervisor.process.vm_directory import remove_tree, volume_names_in, write_durably

RETAINED_FOLDER = "retained"
UNKNOWN_VM = "the cluster's state has no such VM"
"""An `Origin.reason`. Released versions have stored it, so it never changes."""
_DISK_ID = re.compile(r"disk-[a-z2-7]{10}")
_REMOVING_SUFFIX = ".removing"
_BLOCK_SIZE_BYTES = 512
# Names in one listed set: more than a VM can have, and few enough for a bounded response.
NAME_COUNT_MAX = 32

_TEXT_LENGTH_MAX = 256

Text = Annotated[str, msgspec.Meta(max_length=_TEXT_LENGTH_MAX)]
Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Names = Annotated[tuple[Text, ...], msgspec.Meta(max_length=NAME_COUNT_MAX)]


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """The origin of a retained set; the content of `ID.json`."""

    vm_id: Text = ""
    name: Text = ""
    """The VM's name at that time."""
    owner: Text = ""
    charged_to: Text = ""
    """The account against whose limits the disks count, if that is not the owner."""
    only_on: tuple[str, ...] = ()
    """The VM's restriction at that time. It applies to these disks once the VM is deleted."""
    fence: tuple[Count, Count] = (0, 0)
    """The fence of the placement under which the VM last used the disks."""
    reason: Text = ""
    moved_at: tuple[Count, Count] | None = None
    """Fence of the placement that received a copy by migration. The disks are deleted once its holder has confirmed that."""
    moved_as: PointRef | None = None
    """The point that carried the disks of a stopped VM; None after a live migration."""
    volume_id: Text = ""
    """The named volume of which the set has the file; `name` is then the volume's."""

    @property
    def is_of_unknown_vm(self) -> bool:
        """Whether the disks were retained only because the state lacked their VM."""
        return self.reason == UNKNOWN_VM


class DiskSet(msgspec.Struct, frozen=True, kw_only=True):
    """Disks and snapshots of one VM that are kept on a node although the VM does not use them."""

    id: Text
    vm_id: Text
    name: Text
    owner: Text
    fence: tuple[Count, Count]
    reason: Text
    disks: Names
    """`root`, and the names of volumes."""
    snapshots: Names
    size_bytes: Count
    """Space used on the node's disk."""
    written_ms: Count
    """The last write to any of them, in milliseconds since the Unix epoch."""


class SizedDiskSet(DiskSet, frozen=True, kw_only=True):
    """Adds what nodes before 0.3.0 cannot decode."""

    sizes_gib: Annotated[dict[Text, Count], msgspec.Meta(max_length=NAME_COUNT_MAX)]
    """The full size of each disk, by name."""


def disk_id_of(*parts: object) -> str:
    """A stable id for whatever these parts identify."""
    return "disk-" + base64.b32encode(hashlib.sha256(repr(parts).encode()).digest())[:10].decode().lower()


def is_disk_id(text: str) -> bool:
    """Whether the text has the form of a retained set's id."""
    return _DISK_ID.fullmatch(text) is not None


def members_of(folder: Path) -> tuple[Path, ...]:
    """The disk files and snapshot directories in a VM's directory."""
    disks = (folder / disk_file(name) for name in (ROOT_DISK, *volume_names_in(folder)))
    snapshots = sorted(path for path in (folder / SNAPSHOTS_FOLDER).glob("*") if "." not in path.name)
    return (*(path for path in disks if path.exists()), *snapshots)


def disk_sizes_gib(folder: Path) -> dict[str, int]:
    """Return the full size of each disk in the directory of a VM, a retained set or a snapshot, by name."""
    sizes = {}
    for name in (ROOT_DISK, *volume_names_in(folder)):
        with suppress(OSError):
            sizes[name] = (folder / disk_file(name)).lstat().st_size // GIB
    return sizes


def describe(disk_id: str, origin: Origin, members: Iterable[Path]) -> DiskSet:
    """Describe a set for listing. Raises `OSError` if a member has just been removed, or the disk fails."""
    before, after = disk_file("*").split("*")
    disks, snapshots, size_bytes, written_ns = {}, [], 0, 0
    for member in members:
        is_snapshot = member.parent.name == SNAPSHOTS_FOLDER
        if is_snapshot:
            snapshots.append(member.name)
        else:
            name = member.name.removeprefix(before).removesuffix(after) if member.name.startswith(before) else ROOT_DISK
            disks[name] = member.lstat().st_size // GIB
        for status in map(Path.lstat, member.iterdir() if is_snapshot else (member,)):
            size_bytes += status.st_blocks * _BLOCK_SIZE_BYTES
            written_ns = max(written_ns, status.st_mtime_ns)
    return SizedDiskSet(
        id=disk_id,
        vm_id=origin.vm_id,
        name=origin.name,
        owner=origin.owner,
        fence=origin.fence,
        reason=origin.reason,
        disks=tuple(disks)[:NAME_COUNT_MAX],
        sizes_gib=dict(list(disks.items())[:NAME_COUNT_MAX]),
        snapshots=tuple(snapshots[:NAME_COUNT_MAX]),
        size_bytes=size_bytes,
        written_ms=written_ns // 1_000_000,
    )


class RetainedDirectories:
    """The retained sets below the directory of all VMs."""

    def __init__(self, vms_dir: Path) -> None:
        self._root = vms_dir / RETAINED_FOLDER

    def path(self, disk_id: str) -> Path:
        """The directory of a set."""
        assert is_disk_id(disk_id), disk_id
        return self._root / disk_id

    def origins(self) -> dict[str, Origin]:
        """All sets, by id."""
        return {path.name: self._origin(path) for path in sorted(self._root.glob("disk-*")) if is_disk_id(path.name)}

    def free_id(self, vm_id: str, fence: tuple[int, int]) -> str:
        """The id that the VM's directory gets if it is retained now. Fences repeat after a state import."""
        number = 0
        while self.path(disk_id_of(vm_id, fence, number)).exists():
            number += 1
        return disk_id_of(vm_id, fence, number)

    def prepare(self, origin: Origin) -> str:
        """Describe a new set and return its id. The caller moves the directory to `path`. Raises `HostError`."""
        with disk_errors(self._root):
            make_directory(self._root)
        disk_id = self.free_id(origin.vm_id, origin.fence)
        self.write_origin(disk_id, origin)
        return disk_id

    def write_origin(self, disk_id: str, origin: Origin) -> None:
        """Replace a set's description. Raises `HostError`."""
        write_durably(self.path(disk_id).with_suffix(".json"), encode_file(origin))

    def open(self, disk_id: str, origin: Origin) -> Path:
        """Describe a set that is to receive single files, and create its directory. Idempotent; raises `HostError`."""
        with disk_errors(self._root):
            make_directory(self._root)
            self.write_origin(disk_id, origin)
            make_directory(self.path(disk_id))
            sync_directory(self._root)
            sync_directory(self._root.parent)
        return self.path(disk_id)

    def move_file(self, disk_id: str, target: Path) -> None:
        """Move a set's file of the same name to `target`. Raises `HostError`."""
        with disk_errors(target):
            (self.path(disk_id) / target.name).rename(target)
            sync_directory(target.parent)

    def drop_file(self, disk_id: str, name: str) -> None:
        """Delete one disk of a set, if it is there. Raises `HostError`."""
        with disk_errors(folder := self.path(disk_id)):
            (folder / disk_file(name)).unlink(missing_ok=True)

    def prune(self, disk_id: str, *, volumes: Collection[str], snapshots: Collection[str]) -> None:
        """Delete all of a set except these volumes and snapshots. Raises `HostError`."""
        folder = self.path(disk_id)
        kept = {*(folder / disk_file(name) for name in volumes), *(folder / SNAPSHOTS_FOLDER / name for name in snapshots)}
        with disk_errors(folder):
            for member in set(members_of(folder)) - kept:
                if member.is_dir():
                    remove_tree(member)
                else:
                    member.unlink()

    def remove(self, disk_id: str) -> None:
        """Delete a set, and finish deletions that a crash interrupted. Idempotent. Raises `HostError`."""
        path = self.path(disk_id)
        with disk_errors(self._root):
            for leftover in self._root.glob(f"*{_REMOVING_SUFFIX}"):
                remove_tree(leftover)
            if path.exists():
                remove_tree(path.rename(path.with_suffix(_REMOVING_SUFFIX)))
            path.with_suffix(".json").unlink(missing_ok=True)

    @staticmethod
    def _origin(path: Path) -> Origin:
        try:
            origin = read_file(path.with_suffix(".json"), Origin, fix="formation disk export still works")
        except UnreadableFileError as exc:
            # The set stays listed, and without `moved_at` nothing deletes it automatically.
            return Origin(reason=f"{exc.message}; {exc.hint}"[-_TEXT_LENGTH_MAX:])
        return origin or Origin(reason=f"{path.name}.json is missing")
