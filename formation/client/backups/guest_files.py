"""The files in a point, by the paths that its guest sees. The client decrypts and reads them, so no node needs the keys."""

from __future__ import annotations

import os
import stat
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory, TemporaryFile
from typing import NamedTuple

from formation.backup.archive import Kind
from formation.backup.ext4.files import ROOT_INODE, Entry, FileSystem
from formation.backup.ext4.service_root import CONTAINER_ROOTS
from formation.backup.ext4.tool import check_sandbox
from formation.backup.keyring import Keyring
from formation.backup.lazy_disk import LazyDisk, ReadObjects
from formation.backup.store import ObjectStore
from formation.client.backups.files import OnProgress, VerifiedFile, no_progress
from formation.client.copies.contents import invalid_content
from formation.core.errors import DecodeError, HostError, NotFoundError, UsageError
from formation.core.files.atomic_write import disk_errors
from formation.core.model.workload.copied import DATA_DIRECTORY, TREE_DIRECTORY
from formation.core.model.workload.guest import BoundMount
from formation.core.own_names import is_generated_volume
from formation.core.spec import ROOT_DISK, VmSpec
from formation.core.spec.containers import mounted_volumes

# Linux's limit for one path (path_resolution(7)).
LINK_COUNT_MAX = 40
# The entries of one listing or of one level of a tree are in memory, at about 1 KiB each.
ENTRY_COUNT_MAX = 1_000_000
_TOP = PurePosixPath("/")
# The directory of the root disk that is the upper layer of the guest's root; see pack/guest/init.
_UPPER = b"upper"
Mounts = dict[PurePosixPath, tuple[str, PurePosixPath]]


@dataclass(frozen=True, slots=True)
class GuestFile:
    """A file, directory or link in a point."""

    path: PurePosixPath
    disk: str
    """Empty for a directory that only leads to a mount point."""
    entry: Entry

    @property
    def is_directory(self) -> bool:
        """Whether it is a directory."""
        return stat.S_ISDIR(self.entry.mode)


class StoredDisk(NamedTuple):
    """The tree that has a disk."""

    keyring: Keyring
    root: bytes


@contextmanager
def open_files(file: VerifiedFile, *, volume: str = "", on_progress: OnProgress = no_progress) -> Iterator[GuestFiles]:
    """Read a point into a private temporary directory. With `volume`, that volume is the root."""
    if volume and volume not in dict(file.manifest.disks):
        raise NotFoundError(f"the point has no volume {volume}", hint="choose another point: formation backup list")
    with ExitStack() as stack, invalid_content("the point"):
        folder = stack.enter_context(scratch_folder())
        store = ObjectStore(folder / "objects")
        for _, records in file.read("reading", on_progress):
            with _scratch_errors(folder):
                for kind, data in records:
                    if kind is Kind.OBJECT:
                        store.put(data)
        disks = {disk.name: StoredDisk(file.keyring, file.header.root) for disk in file.manifest.disks}
        mounts = _mounts_in_point(file, disks, volume)
        yield GuestFiles(lambda ids: {key: store.get(key) for key in ids}, disks, mounts, folder, stack, volume=volume)


@contextmanager
def scratch_folder() -> Iterator[Path]:
    """Provide a private temporary directory."""
    # /tmp is often in memory.
    parent = Path(os.environ.get("TMPDIR") or "/var/tmp")  # noqa: S108
    with _scratch_errors(parent):
        directory = TemporaryDirectory(prefix="formation-backup-", dir=parent)
    with directory as name:
        yield Path(name)


def _mounts_in_point(file: VerifiedFile, disks: Collection[str], volume: str) -> Mounts:
    attachment, service = file.attachment, file.service
    if volume:
        return mounts_of(user_of(volume, [each.spec for each in attachment.containers]) or attachment.spec, disks)
    if service is None and not file.container_id:
        return mounts_of(attachment.spec, disks)
    root = (ROOT_DISK, _TOP / CONTAINER_ROOTS / file.container_id) if file.container_id and ROOT_DISK in disks else ("", _TOP)
    return {_TOP: root} | mounts_of((service or attachment).spec, disks)


def user_of(volume: str, specs: Sequence[VmSpec]) -> VmSpec | None:
    """Return the service whose mounts tell where a named volume has its files. An app VM's do not."""
    users = [spec for spec in specs if volume in (*spec.named_volumes, *mounted_volumes(spec))]

    def depth(spec: VmSpec) -> int:
        return min((len(part.parts) for _, part in mounts_of(spec, [volume]).values()), default=0)

    return min(users, key=lambda spec: (bool(spec.is_app_vm), depth(spec)), default=None)


def mounts_of(spec: VmSpec, disks: Collection[str]) -> Mounts:
    """Return where a VM's service sees these disks or shares."""
    paths = {one.name: one.path for one in spec.shares} | {one.name: one.path for one in spec.volumes}
    paths |= {one.volume: one.path for one in (spec.guest.copied if spec.guest else ())}
    mounts = {_TOP / path: (name, _TOP) for name, path in paths.items() if name in disks}
    shared = spec.guest.shared if spec.guest else ()
    mounts |= {_TOP / one.path: (one.volume, _TOP / one.subpath) for one in shared if one.volume in disks}
    return _with_bound(mounts, spec.guest.bound or () if spec.guest else ())


def locate(mounts: Mounts, path: PurePosixPath) -> tuple[str, PurePosixPath]:
    """Return the disk that is mounted closest above a path, or an empty name, and the path within it."""
    for point in (path, *path.parents):
        if point in mounts:
            disk, part = mounts[point]
            return disk, part / path.relative_to(point)
    return "", path


def volume_root(mounts: Mounts, volume: str) -> tuple[PurePosixPath, PurePosixPath]:
    """Return a volume's mount point, and the directory of its disk that has its files."""
    own = {path: part for path, (name, part) in mounts.items() if name == volume}
    # The service may see one directory of it, or several files, which then keep the names that they have in it.
    path = min(own, key=lambda each: len(own[each].parts), default=_TOP)
    return path, own[path] if own.get(path) == _TOP / DATA_DIRECTORY else _TOP


@contextmanager
def _scratch_errors(folder: Path) -> Iterator[None]:
    try:
        with disk_errors(folder):
            yield
    except HostError as exc:
        raise HostError(exc.message, hint="set TMPDIR to a directory with space for the point and its disk") from exc


class GuestFiles:
    """The directory tree of a point or of an app's backup. A block is fetched and decrypted when it is first needed."""

    def __init__(
        self, read: ReadObjects, disks: Mapping[str, StoredDisk], mounts: Mounts, folder: Path, stack: ExitStack, *, volume: str
    ) -> None:
        self.warnings: list[str] = []
        """The damage that concerns no single file."""
        self._read, self._disks, self._folder, self._stack = read, disks, folder, stack
        self._opened: dict[str, FileSystem] = {}
        self._volume_path = None
        if volume:
            path, part = volume_root(mounts, volume)
            mounts, self._volume_path = {_TOP: (volume, part)}, path
        self._mounts = {_TOP: (ROOT_DISK if ROOT_DISK in disks else "", _TOP)} | mounts
        """Each mount point's disk, and the part of it that is mounted."""
        if any(path.root != "/" or ".." in path.parts or "\0" in str(path) for path in self._mounts):
            raise DecodeError("a volume has an invalid path")

    def _title(self, disk: str, *, noun: str = "") -> str:
        """A point lacks the origins of its volumes, so a mount point stands for a generated name."""
        paths = [self._volume_path or path for path, (name, _) in self._mounts.items() if name == disk]
        return f"the volume at {min(paths)}" if paths and is_generated_volume(disk) else noun + disk

    def find(self, text: str, *, follows_link: bool = False) -> GuestFile:
        """Look up a path. Links are resolved inside the point; the last one only with `follows_link` or a final slash."""
        path, follows_link = _TOP / text.lstrip("/"), follows_link or text.endswith(("/", "/."))
        if self._volume_path is not None and path.is_relative_to(self._volume_path):
            with suppress(NotFoundError):
                return self._resolve(self._inside(path), follows_link=follows_link)
        return self._resolve(path, follows_link=follows_link)

    def _inside(self, path: PurePosixPath) -> PurePosixPath:
        """Translate a guest's path if a volume is the root."""
        top = self._volume_path
        return _TOP / path.relative_to(top) if top is not None and path.is_relative_to(top) else path

    def _resolve(self, path: PurePosixPath, *, follows_link: bool) -> GuestFile:
        rest, trail, link_count = list(path.parts[1:]), [self._mounted(_TOP)], 0
        while rest:
            if (name := rest.pop(0)) == "..":
                rest[:0], trail = trail[-1].path.parent.parts[1:], trail[:1]
                continue
            if (found := self._child(trail[-1], name, rest)) is None:
                raise self._not_found(trail[-1], name)
            if not (stat.S_ISLNK(found.entry.mode) and (rest or follows_link)):
                trail.append(found)
                continue
            if (link_count := link_count + 1) > LINK_COUNT_MAX:
                raise UsageError(f"{path} has too many levels of symbolic links", hint="give the path of the link's target")
            target = self._inside(PurePosixPath(os.fsdecode(self.describe([found])[0].entry.target)))
            rest[:0] = target.parts[target.is_absolute() :]
            trail = trail[:1] if target.is_absolute() else trail
        return trail[-1]

    def _not_found(self, parent: GuestFile, name: str) -> NotFoundError:
        if self.is_damaged(*self.describe([parent])):
            return damage_error(parent)
        volumes = ", ".join(str(one) for one in self._mounts if one != _TOP) or "none"
        if self._volume_path:
            hint = "formation backup ls lists it"
        elif ROOT_DISK in self._disks:
            hint = f"a point has the VM's volumes ({volumes}) and its changes to the image, but not a file server's volumes"
        else:
            hint = f"a backup at a target has only volumes ({volumes}) and host folders"
        return NotFoundError(f"the point has no {parent.path / name}", hint=hint)

    def is_damaged(self, file: GuestFile) -> bool:
        """Whether a described file has lost anything. That is certain only once it has been read or listed."""
        return bool(file.disk) and self._open(file.disk).is_damaged(file.entry)

    def _child(self, parent: GuestFile, name: str, rest: Sequence[str]) -> GuestFile | None:
        path = parent.path / name
        wanted = path.joinpath(*rest)
        if ".." not in rest and any(one.is_relative_to(path) and wanted.is_relative_to(one) for one in self._mounts):
            # The disks above a volume need not be readable.
            return self._mounted(path)
        directories = [parent] if parent.is_directory else []
        return next((one for one in self.children(directories) if one.path == path), None)

    def _mounted(self, path: PurePosixPath) -> GuestFile:
        (disk, part), name = self._mounts.get(path, ("", _TOP)), os.fsencode(path.name)
        entry = Entry(name=name, inode=ROOT_INODE)
        for each in part.parts[1:]:
            (entries,) = self._open(disk).list_directories([entry.inode]) if stat.S_ISDIR(entry.mode) else ([],)
            if (found := next((one for one in entries if one.name == os.fsencode(each)), None)) is None:
                if self._open(disk).lost:
                    return GuestFile(path, disk, replace(entry, mode=0))
                return GuestFile(path, "", Entry(name=name, inode=ROOT_INODE))
            entry = replace(found, name=name)
        return GuestFile(path, disk, entry)

    def children(self, directories: Sequence[GuestFile]) -> list[GuestFile]:
        """Return the entries of directories, sorted by path."""
        found: dict[PurePosixPath, GuestFile] = {}
        for disk, parents in _by_disk(map(self._upper_layer, directories)).items():
            listings = self._open(disk).list_directories([one.entry.inode for one in parents])
            for parent, entries in zip(parents, listings, strict=True):
                # The upper layer marks a deleted file of the image with a character device.
                for entry in (one for one in entries if disk != ROOT_DISK or not stat.S_ISCHR(one.mode)):
                    path = parent.path / os.fsdecode(entry.name)
                    found[path] = GuestFile(path, disk, entry)
                if len(found) > ENTRY_COUNT_MAX:
                    raise UsageError(f"there are more than {ENTRY_COUNT_MAX} files", hint="use formation backup extract")
        listed = {one.path for one in directories}
        for path in {one for mount in self._mounts for one in (mount, *mount.parents) if one != _TOP and one.parent in listed}:
            if path in self._mounts or path not in found or not found[path].is_directory:
                found[path] = self._mounted(path)
        return [found[path] for path in sorted(found)]

    def _upper_layer(self, directory: GuestFile) -> GuestFile:
        if (directory.path, directory.disk) != (_TOP, ROOT_DISK):
            return directory
        (entries,) = self._open(ROOT_DISK).list_directories([directory.entry.inode])
        return next((replace(directory, entry=one) for one in entries if one.name == _UPPER), replace(directory, disk=""))

    def describe(self, files: Sequence[GuestFile]) -> list[GuestFile]:
        """Return the files with their times and link targets."""
        entries: dict[GuestFile, Entry] = {}
        for disk, some in _by_disk(files).items():
            entries.update(zip(some, self._open(disk).describe([one.entry for one in some]), strict=True))
        return [replace(one, entry=entries.get(one, one.entry)) for one in files]

    def read(self, files: Iterable[GuestFile]) -> Iterator[tuple[GuestFile, Iterator[bytes]]]:
        """Yield regular files with their content, as `FileSystem.read` does."""
        for disk, some in _by_disk(files).items():
            yield from zip(some, self._open(disk).read([one.entry for one in some]), strict=True)

    def _open(self, disk: str) -> FileSystem:
        if disk not in self._opened:
            check_sandbox()
            with _scratch_errors(self._folder):
                # It has no name, so even if this process is killed, no decrypted data stays behind.
                fd = self._stack.enter_context(TemporaryFile(dir=self._folder)).fileno()  # noqa: SIM115
            image = LazyDisk(self._read, *self._disks[disk], disk, fd, self._folder)
            files = FileSystem(fd, image.lost, fill=image.fill)
            if not files.replay():
                if not image.lost:
                    raise DecodeError(f"the journal of {self._title(disk, noun='disk ')} cannot be replayed")
                self.warnings.append(
                    f"the journal or superblock of {self._title(disk)} is damaged, "
                    "so the last changes to any file may be missing"
                )
            self._opened[disk] = files
        return self._opened[disk]


def damage_error(file: GuestFile) -> NotFoundError:
    """Return the error for a file that cannot be read whole."""
    hint = "choose another backup with --at TIME or --from LOCATION; formation app restore --salvage keeps what is left of it"
    return NotFoundError(f"{file.path} is damaged in this backup", hint=hint)


def _with_bound(mounts: Mounts, bound: Sequence[BoundMount]) -> Mounts:
    """Return the mounts as the service sees them."""
    shown = {path: each for path, each in mounts.items() if not (bound and path.is_relative_to(TREE_DIRECTORY))}
    for mount in bound:
        source = _TOP / mount.source / mount.subpath
        if points := [path for path in mounts if source.is_relative_to(path)]:
            point = max(points, key=lambda path: len(path.parts))
            shown[_TOP / mount.path] = mounts[point][0], _TOP / source.relative_to(point)
    return shown


def _by_disk(files: Iterable[GuestFile]) -> dict[str, list[GuestFile]]:
    groups = defaultdict(list)
    for file in files:
        if file.disk:
            groups[file.disk].append(file)
    return groups
