"""Writes an app's data to Docker's volumes and to this machine's paths, and keeps what was there.

Docker's engine writes all files, so they get their owners even if the user is not root. It sees only the new volume or
directory, so a link from the guest leads nowhere else.
"""

from __future__ import annotations

import os
import secrets
import shutil
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from formation.apps.engine.progress import Reporter
from formation.apps.from_docker.engine import MOUNT_POINT, Docker
from formation.apps.from_docker.guards import despite_errors
from formation.apps.to_docker.destinations import BoundPath, Destination, Part
from formation.client.trees.archive import write_archive
from formation.client.trees.channel import Channel
from formation.client.trees.local import scan, size_of
from formation.client.trees.merge import files_among
from formation.client.trees.reading import hash_files, list_tree, read_attributes
from formation.client.trees.staging import check_not_importing
from formation.client.volumes.api import Content, VolumesWithFiles
from formation.core.errors import ConflictError, FormationError, HostError, error_from_code
from formation.core.files.os_errors import host_errors
from formation.core.files.space import describe_disk, headroom_bytes
from formation.core.trees.entries import Tree, encode_path, join
from formation.core.units import format_count, format_size

_STAGING_PREFIX = ".formation-move-"
_ROOT_IN_ARCHIVE = MOUNT_POINT.lstrip("/").encode()
_FILE_NAME = b"file"
_PIECE_SIZE_BYTES = 2**20


@dataclass(frozen=True, slots=True)
class StagedPath:
    """The complete new content of a path, beside that path."""

    bound: BoundPath
    directory: Path

    @property
    def path(self) -> Path:
        """What takes the path's place."""
        return self.directory / _FILE_NAME.decode() if self.bound.is_file else self.directory


@dataclass(slots=True)
class Copier:
    """Copies the data of an app whose services are stopped."""

    docker: Docker
    volumes: VolumesWithFiles
    report: Reporter
    helper: str
    """The name of the container through which Docker writes."""
    undo: ExitStack
    """Gets what reverts each change."""
    note_incomplete: Callable[[tuple[str, ...]], None]
    """Records the volumes that a later command must remove if this one is killed."""
    _incomplete: list[str] = field(default_factory=list)

    def keep_volume(self, name: str, existing: Collection[str], size_bytes: int) -> str:
        """Copy one of Docker's volumes, which cannot be renamed, and return the name of the copy."""
        _check_space(self.docker.volume_directory(), size_bytes, f"the copy of Docker's volume {name}")
        kept = next(each for number in count(1) if (each := f"{name}.replaced.{number}") not in existing)
        self.report("waiting", "", f"a copy of Docker's volume {name}")
        with ExitStack() as until_complete:
            self._create_volume(kept, {}, until_complete)
            with (
                self.docker.mounted(f"{self.helper}-old", "type=volume", f"source={name}", "readonly", "volume-nocopy"),
                self.docker.mounted(self.helper, "type=volume", f"source={kept}", "volume-nocopy"),
                self.docker.stream("cp", f"{self.helper}-old:{MOUNT_POINT}", "-") as archive,
                self._writing() as write,
            ):
                while piece := archive.read(_PIECE_SIZE_BYTES):
                    write(piece)
            self._incomplete.remove(kept)
            self.note_incomplete(tuple(self._incomplete))
            until_complete.pop_all()
        return kept

    def fill_volume(self, destination: Destination, name: str, labels: Mapping[str, str]) -> None:
        """Create a volume of Docker with a destination's data."""
        self._create_volume(name, labels, self.undo)
        with self.docker.mounted(self.helper, "type=volume", f"source={name}", "volume-nocopy"):
            self._copy(destination, _ROOT_IN_ARCHIVE, self.docker.volume_directory())

    def stage_path(self, bound: BoundPath) -> StagedPath | None:
        """Write a path's data beside it. Returns None if the path has that data already, or there is none."""
        prefix = f"{_STAGING_PREFIX}{bound.path.name[:100]}."
        staged = StagedPath(bound, bound.path.with_name(prefix + secrets.token_hex(4)))
        with _path_errors(bound):
            bound.path.parent.mkdir(parents=True, exist_ok=True)
            for leftover in bound.path.parent.iterdir():
                if leftover.name[:-8] == prefix:
                    self.discard(leftover)
            staged.directory.mkdir(0o700 if bound.is_file else 0o755)
        self.undo.callback(self.discard, staged.directory)
        with self.docker.mounted(self.helper, "type=bind", f"source={staged.directory}"):
            root = join(_ROOT_IN_ARCHIVE, _FILE_NAME) if bound.is_file else _ROOT_IN_ARCHIVE
            is_written = self._copy(bound, root, staged.directory, unless_equal=bound.path if len(bound.parts) == 1 else None)
        if not is_written:
            self.discard(staged.directory)
        return staged if is_written else None

    def replace_path(self, staged: StagedPath) -> Path | None:
        """Put a path's new content in place, and return where its former content is."""
        path, kept = staged.bound.path, None
        with _path_errors(staged.bound):
            with suppress(OSError):
                # An empty directory has nothing to keep.
                path.rmdir()
                self.undo.callback(path.mkdir, exist_ok=True)
            if os.path.lexists(path):
                names = (path.with_name(f"{path.name}.replaced.{number}") for number in count(1))
                kept = next(name for name in names if not os.path.lexists(name))
                self._rename(path, kept)
            self._rename(staged.path, path)
            if staged.bound.is_file:
                staged.directory.rmdir()
                self.undo.callback(staged.directory.mkdir, 0o700)
        return kept

    def discard(self, directory: Path) -> None:
        """Remove a directory that `stage_path` has made."""
        shutil.rmtree(directory, ignore_errors=True)
        if os.path.lexists(directory):
            Reporter(despite_errors(self.report.forward))(
                "warning", "", f"{directory} is an unused copy that only root can delete"
            )

    def _rename(self, old: Path, new: Path) -> None:
        def rename_back() -> None:
            if os.path.lexists(new) and not os.path.lexists(old):
                new.rename(old)

        # An interruption may come right after the rename.
        self.undo.callback(rename_back)
        old.rename(new)

    def _create_volume(self, name: str, labels: Mapping[str, str], undo: ExitStack) -> None:
        self._incomplete.append(name)
        self.note_incomplete(tuple(self._incomplete))
        undo.callback(self.docker.run, "volume", "rm", name, may_miss=True)
        self.docker.run("volume", "create", *(f"--label={key}={value}" for key, value in labels.items()), "--", name)

    def _copy(self, destination: Destination, root: bytes, disk: Path | None, *, unless_equal: Path | None = None) -> bool:
        """Write a destination's parts to the helper container, and return whether there was anything to write.

        Args:
          disk: a directory on the file system that gets the files, if one is known.
        """
        started_s, file_count, size_bytes, is_written = time.monotonic(), 0, 0, False
        for part in destination.parts:
            with self._reading(destination, part, started_s) as channel:
                subpath = encode_path(part.subpath)
                tree = {path: entry for path, entry in list_tree(channel, subpath).items() if entry.is_portable}
                attributes = read_attributes(channel, subpath, tree)
                if not tree or (unless_equal and not attributes and _is_equal(channel, subpath, tree, unless_equal)):
                    continue
                _check_space(disk, size_of(tree, tree), "it")
                channel.meter.begin("copying", size_of(tree, tree))
                with self._writing() as write:
                    position = join(root, encode_path(part.position))
                    write_archive(channel, subpath, tree, write, root=position, attributes=attributes)
            file_count += len(files_among(tree, tree))
            size_bytes += size_of(tree, tree)
            is_written = True
        totals = f"{format_count(file_count, 'file')}, {format_size(size_bytes)}"
        text = f"copied {destination.label} ({totals})" if is_written else f"{destination.label} is up to date"
        self.report("done", "", text, since_s=started_s)
        return is_written

    @contextmanager
    def _writing(self) -> Iterator[Callable[[bytes], object]]:
        """Yield what writes an archive to the helper container. Its files are on the disk when the block ends."""
        with self.docker.feed("cp", "-", f"{self.helper}:/") as write:
            yield write
        # Docker flushes nothing, and only root can open its directory to flush that file system alone.
        os.sync()

    @contextmanager
    def _reading(self, destination: Destination, part: Part, started_s: float) -> Iterator[Channel]:
        def on_progress(progress: object) -> None:
            self.report("waiting", "", f"{destination.label} ({progress})", since_s=started_s)

        try:
            with self.volumes.reading(Content(volume=self.volumes.get(part.volume)), on_progress) as (channel, is_live):
                if is_live:
                    raise ConflictError(
                        "a VM is writing to it", hint=f"stop the VM that has {part.volume}: formation volume list"
                    )
                check_not_importing(channel)
                yield channel
        except FormationError as exc:
            raise error_from_code(exc.code, f"cannot copy {destination.label}: {exc.message}", exc.hint) from exc


def _check_space(disk: Path | None, size_bytes: int, what: str) -> None:
    """Raise `HostError` for a copy that would fill a disk, which the node's other apps may share."""
    if disk is not None and size_bytes > (free_bytes := max(0, headroom_bytes(disk))):
        message = f"{what} needs {format_size(size_bytes)}, and {describe_disk(disk)} has {format_size(int(free_bytes))} free"
        raise HostError(message, hint="free some space there; in a copy, a sparse file takes its whole size")


def _is_equal(channel: Channel, subpath: bytes, tree: Tree, path: Path) -> bool:
    """Whether a path of this machine has a guest's tree, apart from its times. What cannot be read counts as different."""

    def outline(entries: Tree) -> dict[bytes, object]:
        return {name: (each.mode, each.owner, each.size_bytes, each.target) for name, each in entries.items()}

    with suppress(FormationError):
        local = scan(path)
        if not local.unreadable and outline(local.entries) == outline(tree):
            digests = dict(hash_files(channel, subpath, [name for name, entry in tree.items() if entry.size_bytes]))
            return all(local.hash_file(name, channel.meter) == digest for name, digest in digests.items())
    return False


def _path_errors(bound: BoundPath) -> AbstractContextManager[None]:
    return host_errors(f"cannot replace {bound.label}", hint="check the free space there, or run this with `sudo -E`")
