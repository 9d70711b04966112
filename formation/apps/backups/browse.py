"""The files in the volumes of a backup at a target, by the name of an app, of one of its VMs or of a volume."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import PurePosixPath

from formation.apps.backups.catalog import Catalog, Found, Source
from formation.apps.backups.readers import Reader
from formation.apps.backups.selection import Choice, Selection, Wanted
from formation.backup.target.record import AppBackup, SavedFolder
from formation.client.backups.guest_files import GuestFiles, Mounts, StoredDisk, mounts_of, scratch_folder, user_of, volume_root
from formation.client.copies.contents import invalid_content, unseal
from formation.client.copies.lookup import time_text
from formation.client.intents import now_ms
from formation.compose.names import find_volume_name
from formation.core.crypto.keys import KeyPair
from formation.core.errors import FormationError, NotFoundError
from formation.core.own_names import own_volume
from formation.core.share import is_host_file
from formation.core.spec import VmSpec
from formation.core.spec.mirrors import mirror_name

_TOP = PurePosixPath("/")


def find_backup(
    reader: Reader, source: Source, name: str, wanted: Wanted, key: KeyPair, is_own: Callable[[Found], bool]
) -> Choice:
    """Return the backup that has an app, a VM or a volume. Reading changes nothing, so the objections are only warnings."""
    apps = {each.name.app for each in reader.records(source)}
    errors: list[FormationError] = []
    for app in _likeliest_first(apps, name):
        records = [each for each in reader.records(source, app) if each.name.app == app]
        selection = Selection(Catalog(records, reader.read, key), wanted, is_own=is_own, now_ms=now_ms())
        try:
            choice = selection.choose()
        except NotFoundError as exc:
            errors.append(exc)
            continue
        if choice is not None and find_volume_name(name, _names_in(choice.found.backup)):
            return choice
        if name.startswith(app):
            errors += selection.unreadable.values() if choice is None else [_absence(choice, name)]
    when = "" if wanted.until_ms is None else f" from {time_text(max(wanted.until_ms, 0))} or earlier"
    hint = "without SOURCE:PATH, formation backup ls --from LOCATION lists the backups"
    raise next(iter(errors), NotFoundError(f"there is no backup of {name[:64]!r}{when}", hint=hint))


def _likeliest_first(apps: Collection[str], name: str) -> list[str]:
    """Order the apps in which to look for a name: first those with which it begins, and in each group the longest first."""
    longest_first = sorted(sorted(apps), key=len, reverse=True)
    prefixes = [app for app in longest_first if name.startswith(app)]
    # A volume's name need not begin with its app's.
    others = [app for app in longest_first if not name.startswith(app)]
    return prefixes + others


def mounts_in(backup: AppBackup, name: str, *, is_volume: bool) -> tuple[Mounts, str]:
    """Return the mounts that a name stands for, and the volume if it is one. An app has a directory for each volume."""
    specs = [each.spec for each in backup.release.services]
    volumes = [each.name for each in backup.volumes]

    def of_holder(volume: str) -> Mounts:
        user = user_of(volume, specs)
        return mounts_of(user, volumes) if user else {}

    spec = _spec_named(backup, name)
    if spec is not None and not is_volume:
        return mounts_of(spec, volumes) | _mirrored_mounts(backup, spec), ""
    if volume := find_volume_name(name, volumes):
        return of_holder(volume), volume
    if is_volume:
        raise NotFoundError(f"the backup has no volume {name}", hint=f"it has {', '.join(volumes) or 'none'}")
    directories = {_TOP / volume: (volume, volume_root(of_holder(volume), volume)[1]) for volume in volumes}
    return directories | _mirrored_mounts(backup, None), ""


def _spec_named(backup: AppBackup, name: str) -> VmSpec | None:
    return next((each.spec for each in backup.release.services if each.spec.name == name), None)


def _mirrored_mounts(backup: AppBackup, service: VmSpec | None) -> Mounts:
    """Return what the mirror has of the host folders, at their paths in a service, or else on the host."""
    mounts = {}
    for folder in backup.folders:
        for point, (_, inner) in _folder_mounts(folder, service).items():
            for part in (_TOP / each for each in folder.mirrored):
                if inner.is_relative_to(part) or part.is_relative_to(inner):
                    deeper = max(inner, part)
                    directory = _TOP / folder.mirror_directory / deeper.relative_to(_TOP)
                    mounts[point / deeper.relative_to(inner)] = (mirror_name(backup.app), directory)
    return mounts


def _folder_mounts(folder: SavedFolder, service: VmSpec | None) -> Mounts:
    """Return where a host folder is in a service, or else on the host."""
    if service is None:
        return {_TOP / folder.path: (folder.share, _TOP)}
    mounts = mounts_of(service, [folder.share])
    is_file = any(each.name == folder.share and is_host_file(each) for each in service.shares)
    return dict.fromkeys(mounts, (folder.share, _TOP)) if is_file else mounts


def is_in_mirror(backup: AppBackup, name: str, path: PurePosixPath) -> bool:
    """Whether a path of an app or of one of its services is among the state in its host folders."""
    service = _spec_named(backup, name)
    return any(map(path.is_relative_to, _mirrored_mounts(backup, service)))


@contextmanager
def open_backup(reader: Reader, found: Found, name: str, key: KeyPair, *, is_volume: bool) -> Iterator[GuestFiles]:
    """Provide the files that a name stands for."""
    mounts, volume = mounts_in(found.backup, name, is_volume=is_volume)
    disks = {}
    for saved in found.backup.volumes:
        keyring = unseal(saved.sealed_keys, key, what=f"volume {own_volume(saved.name, found.origins)}")
        disks[saved.name] = StoredDisk(keyring, saved.root)
    with scratch_folder() as folder, reader.objects(found, folder) as read, ExitStack() as stack, invalid_content("the backup"):
        yield GuestFiles(read, disks, mounts, folder, stack, volume=volume)


def _names_in(backup: AppBackup) -> list[str]:
    return [backup.app, *(each.spec.name for each in backup.release.services), *(each.name for each in backup.volumes)]


def _absence(choice: Choice, name: str) -> NotFoundError:
    backup = choice.found.backup
    hint = f"it has {', '.join(_names_in(backup))}; --at TIME chooses an earlier one"
    return NotFoundError(f"the backup of {time_text(backup.taken_ms)} has no VM or volume {name[:64]!r}", hint=hint)
