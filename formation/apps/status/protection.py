"""Says which promises hold for each place where an app keeps data. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from formation.api.apps import DataPlace
from formation.apps.planning.origins import origins_of_services
from formation.backup.folders.choice import MountedFolder, include_command, mounted_folders
from formation.core.app import AppRelease
from formation.core.model.copies import is_automatic
from formation.core.model.workload.docker_names import ProjectNames
from formation.core.share import is_folder
from formation.core.spec import VmSpec
from formation.core.spec.mirrors import FolderKind, is_mirror_name, mirror_of, written_host_paths

_NOTHING = "no backups, undo, drills or copy"


@dataclass(frozen=True, slots=True, kw_only=True)
class Circumstances:
    """What the protection depends on besides the release."""

    has_target: bool
    has_other_node: bool
    included: Mapping[str, bool]
    """Whether the account backs up a folder, by its share."""
    kinds: Mapping[str, FolderKind]
    paths: Mapping[str, str]
    """The folders' paths, as far as they are known."""
    names: ProjectNames | None = None


def data_places(app: str, release: AppRelease, given: Circumstances) -> list[DataPlace]:
    """Describe the volumes, host folders, shares and NAS volumes of a release."""
    specs = [service.spec for service in release.services]
    origins = origins_of_services(app, release.services, given.names)
    places = []
    for spec in specs:
        names = [each.name for each in spec.volumes if not is_mirror_name(each.name)]
        for name in names:
            text = _like_a_volume(spec, given) if name in spec.named_volumes else f"one for each replica: {_NOTHING}"
            places.append(DataPlace(place=origins.get(name, name), kind="volume", protection=text))
    places += _folders(release, given)
    places += _outside(specs)
    return places


def _outside(specs: Sequence[VmSpec]) -> list[DataPlace]:
    """Describe the NAS volumes and the shares. If a name is both, it counts as a share."""
    kinds: dict[str, str] = {}
    for spec in specs:
        kinds |= {each.volume.source: "NAS volume" for each in spec.nas_mounts}
    for spec in specs:
        kinds |= {each.name: "share" for each in spec.shares if not is_folder(each)}
    return [DataPlace(place=place, kind=kind, protection=_NOTHING) for place, kind in sorted(kinds.items())]


def _folders(release: AppRelease, given: Circumstances) -> Iterator[DataPlace]:
    specs = [service.spec for service in release.services]
    app_vm = next((spec for spec in specs if mirror_of(spec)), None)
    mirrored = written_host_paths(spec for spec in specs if spec.runs_in and app_vm)
    apart = written_host_paths(spec for spec in specs if not spec.runs_in)
    for folder in mounted_folders(release, with_files=True):
        path = given.paths.get(folder.share, folder.path)
        kind = given.kinds.get(folder.share, FolderKind.LIBRARY)
        may_be_mirrored = folder.share not in apart and given.included.get(folder.share, True)
        is_mirrored = may_be_mirrored and folder.share in mirrored
        if app_vm is not None and is_mirrored and kind.is_state:
            name = "state file" if folder.is_file else "state folder"
            yield DataPlace(place=path, kind=name, protection=_like_a_volume(app_vm, given))
        elif folder.is_file:
            command = f"{include_command(path)} --state{'' if app_vm else ', and then formation up'}"
            way = "" if folder.is_read_only or folder.share in apart else f"; to change that: {command}"
            yield DataPlace(place=path, kind="host file", protection=_NOTHING + way)
        else:
            text = _like_a_library(folder, path, given)
            if is_mirrored:
                text += "; the databases in it are state"
            elif app_vm is None and may_be_mirrored and folder.share in written_host_paths(specs):
                text += "; formation up offers to protect its state"
            yield DataPlace(place=path, kind="library", protection=text)


def _like_a_volume(holder: VmSpec, given: Circumstances) -> str:
    backups = "backups of one moment, drills" if given.has_target else "no backups or drills until you add a target"
    copy = "copy on a second machine" if given.has_other_node else "no copy until you add a machine"
    return f"{backups}; undone with an update; {copy if is_automatic(holder.copies) else 'no copy'}"


def _like_a_library(folder: MountedFolder, path: str, given: Circumstances) -> str:
    if not given.included.get(folder.share, False):
        return f"{_NOTHING}; to back it up: {include_command(path)}"
    backups = "backups file by file, drills of a sample" if given.has_target else "no backups or drills until you add a target"
    return f"{backups}; no undo or copy"
