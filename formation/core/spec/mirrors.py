"""The *mirror* of an app: a volume of its app VM with a copy of the state that it keeps in host folders. Pure.

No service mounts the mirror. Its node brings it up to date for each capture, and writes it back to the folders after a restore.
Everything between those two steps treats it as any other volume. `vmm/disks/mirrors` has the mechanism.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum

from msgspec.structs import replace

from formation.core.model.workload.clone import clone_volume_name
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.core.share import ShareSpec, is_folder, is_host_file
from formation.core.spec.records import VmSpec, VolumeSpec
from formation.core.units import GIB

KIND_KEY_PREFIX = "folder-kinds/"
"""The prefix of the account's value that has a folder's `FolderKind`. The name of the folder's share follows."""
MIRROR_ORIGIN = "host-folders"
"""What messages and `app restore --volume` call the volume."""
# Beyond this, a folder is more likely a library, and would double the use of the disk.
GUESSED_STATE_SIZE_MAX_BYTES = 16 * GIB
_NAME = re.compile(r"folders--[a-z0-9-]{1,4}-[a-z2-7]{6}")


class FolderKind(StrEnum):
    """What a folder holds. Of a library, only the databases are mirrored."""

    STATE = "state"
    GUESSED_STATE = "guessed-state"
    """A plan has chosen this. It holds only while the folder stays small enough to be state."""
    LIBRARY = "library"

    @classmethod
    def parse(cls, value: bytes | str | None) -> FolderKind | None:
        """Return the kind that an account's value names."""
        return next((kind for kind in cls if value in (kind.value, kind.value.encode())), None)

    @property
    def is_state(self) -> bool:
        """Whether the whole folder is mirrored."""
        return self is not FolderKind.LIBRARY


def mirror_name(app: str) -> str:
    """Return the name of an app's mirror. It must never change between releases."""
    digest = base64.b32encode(hashlib.sha256(f"{app}\0mirror".encode()).digest())
    return f"folders--{app[:4].rstrip('-')}-{digest[:6].decode().lower()}"


def is_mirror_name(name: str) -> bool:
    """Whether a volume is the mirror of some app, other than a clone."""
    return _NAME.fullmatch(name) is not None


def mirror_of(spec: VmSpec) -> str:
    """Return the name of an app VM's mirror; empty if it has none."""
    if not spec.is_app_vm or spec.app is None:
        return ""
    name = clone_volume_name(spec.app.app, mirror_name(spec.clone_of)) if spec.clone_of else mirror_name(spec.app.app)
    return name if name in spec.named_volumes else ""


def with_mirror(app_vm: VmSpec) -> VmSpec:
    """Return an app VM that has a mirror."""
    assert app_vm.app is not None
    if mirror_of(app_vm):
        return app_vm
    name = mirror_name(app_vm.app.app)
    volume = VolumeSpec(name=name, size_gib=1, path=f"{EXPORTS_DIRECTORY}/{name}", is_growing=True)
    return replace(app_vm, volumes=(*app_vm.volumes, volume), named_volumes=(*app_vm.named_volumes, name))


def written_host_paths(containers: Iterable[VmSpec]) -> set[str]:
    """Return the shares of the host folders and the host files that these services can write to."""
    return {share.name for share in _written_shares(containers)}


def written_folders(containers: Iterable[VmSpec]) -> set[str]:
    """Return those of them that are directories."""
    return {share.name for share in _written_shares(containers) if not is_host_file(share)}


def writes_outside(specs: Sequence[VmSpec], states: Collection[str]) -> bool:
    """Whether services can change files that no undo takes back: those of a library, a share or a NAS."""
    written = {share.name for spec in specs for share in spec.shares if not share.is_read_only}
    return bool(written.difference(states)) or _writes_to_nas(specs)


def removes_for_good(specs: Sequence[VmSpec], states: Collection[str], *, is_on_host: bool) -> bool:
    """Whether services can remove such files past virtiofsd, which alone keeps them for the undo of an update."""
    return _writes_to_nas(specs) or (is_on_host and not written_folders(specs).issubset(states))


def _writes_to_nas(specs: Sequence[VmSpec]) -> bool:
    return any(not mount.is_read_only for spec in specs for mount in spec.nas_mounts)


def uses_folders(container: VmSpec) -> bool:
    """Whether a container mounts a host folder, and so must not run while its app's mirror is written back."""
    return bool(container.runs_in) and any(map(is_folder, container.shares))


def recover_command(spec: VmSpec) -> str:
    """Return the command that brings back a VM whose node is lost. One with host folders can only be restored with its app."""
    return f"formation vm recover {'--all' if any(map(is_folder, spec.shares)) else spec.name}"


def files_path(share: str) -> str:
    """Return the directory of a mirror that has a folder's files."""
    return f"{share}/files"


def _written_shares(containers: Iterable[VmSpec]) -> list[ShareSpec]:
    shares = (share for spec in containers if not spec.is_app_vm for share in spec.shares)
    return [share for share in shares if is_folder(share) and not share.is_read_only]
