"""Records which service uses which volume. `sharing` then decides which VM gets it."""

from __future__ import annotations

from dataclasses import dataclass

from msgspec import UNSET

from formation.compose import names
from formation.compose.definition import VOLUME_GIB_DEFAULT, VolumeDefinition
from formation.compose.history import History
from formation.compose.mapping.storage.mount import Mount
from formation.core.app import MountKind
from formation.core.model.workload.copied import DATA_DIRECTORY, hidden_path
from formation.core.model.workload.guest import BoundMount
from formation.core.spec import VolumeSpec, check_volumes

_IN_MEMORY = ("/run", "/var/run", "/dev/shm")  # noqa: S108 - paths in the guest


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Use:
    """A mount, with what identifies its source."""

    mount: Mount
    place: str
    """A path, in which another use may be nested."""
    origin: str
    volume: str = ""
    is_copy: bool = False
    is_directory: bool = True
    """False for a copied file, and for a directory in the guest's memory."""
    spec: VolumeSpec | None = None
    bound: BoundMount | None = None
    """The part of the volume that the service sees, if the volume itself is hidden."""


class Uses:
    """The volumes of an app, and their users."""

    def __init__(self) -> None:
        self.volumes: dict[str, VolumeDefinition] = {}
        self.all: list[Use] = []

    def add(
        self,
        mount: Mount,
        name: str,
        *,
        origin: str,
        place: str = "",
        size_gib: int | None = None,
        is_external: bool = False,
        is_copy: bool = False,
        is_file: bool = False,
        bound: BoundMount | None = None,
    ) -> bool:
        """Attach a volume to the mount's service, and return whether that is possible."""
        draft, known = mount.draft, self.volumes.get(name)
        stated_gib = mount.options.get("size") or size_gib or draft.setting("volume_size")
        volume = VolumeSpec(
            name=name,
            size_gib=stated_gib or VOLUME_GIB_DEFAULT,
            path=hidden_path(name) if bound else mount.target,
            is_read_only=mount.is_read_only and not bound,
            is_growing=not stated_gib or UNSET,
        )
        use = Use(
            mount=mount,
            place=place or f"volume:{name}",
            origin=origin,
            volume=name,
            is_copy=is_copy,
            is_directory=not is_file and mount.target not in _IN_MEMORY,
            spec=volume,
            bound=bound,
        )
        self.all.append(use)
        if mount.target in _IN_MEMORY:
            draft.warn(mount.node, f"{mount.target} is in memory, so {origin} is not mounted there")
            return False
        with draft.checking(mount.node):
            check_volumes((volume,))
            if all(other.name != name for other in draft.fields.get("volumes", ())):
                draft.fields["volumes"] = (*draft.fields.get("volumes", ()), volume)
            if bound:
                add_bound(mount, bound)
            # One volume has all single files of a service.
            origins = dict.fromkeys((*known.origin.split(", "), origin)) if known and bound else (origin,)
            self.volumes[name] = VolumeDefinition(
                name=name, origin=", ".join(origins), size_gib=volume.size_gib, is_external=is_external
            )
        return name in self.volumes

    def add_existing(self, mount: Mount, name: str, history: History) -> None:
        """Mount a volume of the account. Of one that holds a directory's data, the service sees that directory."""
        record = next((each for each in reversed(history.bind_mounts) if each.volume == name), None)
        bound = None
        if names.is_data_volume(name) or (record is not None and record.kind is MountKind.DATA):
            subpath = record.subpath if record is not None and not record.is_file else DATA_DIRECTORY
            source = f"{hidden_path(name)}/{subpath}".removesuffix("/")
            bound = BoundMount(source=source, path=mount.target, is_read_only=mount.is_read_only, is_awaited=True)
        self.add(mount, name, origin=name, is_external=True, bound=bound)


def add_bound(mount: Mount, bound: BoundMount) -> None:
    """Add to the mounts within a service's guest."""
    mount.draft.guest["bound"] = (*mount.draft.guest.get("bound", ()), bound)
