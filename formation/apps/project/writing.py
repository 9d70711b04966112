"""Writes a kept project to a directory. Nothing that exists is replaced."""

from __future__ import annotations

import os
import shlex
import stat
from dataclasses import dataclass
from pathlib import Path

from formation.apps.project.contents import KeptFile, KeptProject, path_of
from formation.compose.load.discovery import normalise_name
from formation.compose.names import app_label
from formation.core.errors import ConflictError
from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.units import format_names

_NAMED_COUNT_MAX = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class WrittenProject:
    """Where a project's files are now."""

    name: str
    directory: Path
    files: tuple[Path, ...]
    """All of them, including those that were there already."""
    omitted: tuple[Path, ...]
    """What `up` reads too, but the release has not kept."""
    command: str
    """The command that deploys it from `directory`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UpOptions:
    """The options of `up` that select a project's files. Each is empty if the directory's default applies."""

    name: str = ""
    compose_files: tuple[Path, ...] = ()
    env_files: tuple[Path, ...] = ()
    profiles: tuple[str, ...] = ()

    def command(self, directory: Path) -> str:
        """Return the command to run in the project's directory."""
        words = ["formation", "up", *(("-p", self.name) if self.name else ())]
        for flag, paths in (("-f", self.compose_files), ("--env-file", self.env_files)):
            for path in paths:
                words += [flag, os.path.relpath(path, directory)]
        if self.compose_files and self.compose_files[0].parent != directory:
            words += ["--project-directory", "."]
        words += [f"--profile={each}" for each in self.profiles]
        return shlex.join(words)


class Layout:
    """The places of a project's files: their original ones, or below `root`, which stands for their common directory."""

    def __init__(self, project: KeptProject, root: Path | None) -> None:
        self._project = project
        original = path_of(project.directory)
        directories = (each.path.parent if _is_file(each) else each.path for each in project.files)
        self._common = Path(os.path.commonpath([original, *directories]))
        self._root = None if root is None or root.absolute() == original else root.absolute()
        self.directory = self.place_of(original)

    def place_of(self, path: Path) -> Path:
        """Return where a path goes."""
        if self._root is None or not path.is_relative_to(self._common):
            return path
        return self._root / path.relative_to(self._common)

    def conflicts(self) -> list[Path]:
        """Return the places that have something else now."""
        places = ((self.place_of(each.path), each) for each in self._project.files)
        return [place for place, file in places if os.path.lexists(place) and not _has_content(place, file)]

    def missing(self) -> list[KeptFile]:
        """Return what has yet to be written."""
        return [each for each in self._project.files if not os.path.lexists(self.place_of(each.path))]

    def write(self) -> WrittenProject:
        """Write what is missing. Raises `ConflictError` before that if a file differs, or `HostError`."""
        project = self._project
        if conflicts := self.conflicts():
            names = format_names(map(str, conflicts), count_max=_NAMED_COUNT_MAX)
            raise ConflictError(
                f"cannot write the files of {project.name}: other content is in {names}; nothing was written",
                hint=f"name an empty directory: formation app files {project.name} DIRECTORY",
            )
        return self.write_missing()

    def write_missing(self) -> WrittenProject:
        """Write what is missing, whatever the other files have. Raises `HostError`."""
        project = self._project
        # Links come last, so that nothing is written through one of them.
        for file in sorted(self.missing(), key=lambda each: stat.S_ISLNK(each.mode)):
            _write_file(self.place_of(file.path), file)
        omitted = (self.place_of(path_of(each)) for each in project.omitted)
        return WrittenProject(
            name=project.name,
            directory=self.directory,
            files=tuple(self.place_of(each.path) for each in project.files if _is_file(each)),
            omitted=tuple(omitted),
            command=self.options().command(self.directory),
        )

    def options(self) -> UpOptions:
        """Return the options that deploy the project from `directory`."""
        project = self._project
        has_usual_name = project.has_default_name and app_label(normalise_name(self.directory.name)) == project.name
        return UpOptions(
            name="" if has_usual_name or project.has_name_from_file else project.name,
            compose_files=tuple(self.place_of(path_of(each)) for each in project.compose_files),
            env_files=tuple(self.place_of(path_of(each)) for each in project.env_files),
            profiles=project.profiles,
        )


def _is_file(file: KeptFile) -> bool:
    return not stat.S_ISDIR(file.mode)


def _has_content(place: Path, file: KeptFile) -> bool:
    try:
        if stat.S_ISDIR(file.mode):
            return place.is_dir()
        if stat.S_ISLNK(file.mode):
            return os.fsencode(os.readlink(place)) == file.content
        return place.is_file() and place.stat().st_size == len(file.content) and place.read_bytes() == file.content
    except OSError:
        return False


def _write_file(place: Path, file: KeptFile) -> None:
    mode = file.mode & 0o777
    with disk_errors(place):
        place.parent.mkdir(parents=True, exist_ok=True)
        if stat.S_ISDIR(file.mode):
            place.mkdir(exist_ok=True)
            place.chmod(mode | stat.S_IRWXU)
        elif stat.S_ISLNK(file.mode):
            place.symlink_to(os.fsdecode(file.content))
        else:
            replace_durably(place, file.content, mode=mode)
            place.chmod(mode)
