"""Collects the files of a project that is being deployed.

The Compose files and variable files are always kept. So is each other path that `up` reads every time, for as long as there is
room: secrets, mounted configuration and build contexts, in that order. Data and host folders have their own backups.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from formation.apps.project.contents import KeptFile, KeptProject
from formation.compose.definition import AppDefinition, ProjectInputs
from formation.core.app import MountKind, ServiceRelease
from formation.core.errors import UsageError
from formation.core.units import KIB

# These fit beside the Compose files even if they cannot be compressed.
OTHER_SIZE_MAX_BYTES = 512 * KIB
OTHER_COUNT_MAX = 512
SHELL_FILE_NAME = "formation-shell.env"
_PRIVATE_MODE = stat.S_IFREG | 0o600
_PIPE_DIRECTORIES = (Path("/dev"), Path("/dev/fd"))
_SKIPPED_NAMES = (".git", ".hg")


def collect_project(app: AppDefinition, services: Sequence[ServiceRelease]) -> KeptProject:
    """Return what a release with these services keeps. Raises `UsageError` if the app was not loaded from files."""
    inputs, directory = app.inputs, app.directory
    if inputs is None or directory is None:
        raise UsageError("it was not loaded from files")
    places = _places_of_read_files(inputs, directory)
    files = {places[path]: _kept(places[path], _mode_of(path), content) for path, content in inputs.read_files.items()}
    files |= {places[path]: replace(files[places[path]], is_compose=True) for path in inputs.yaml_files}
    env_files = [places.get(path, path) for path in inputs.env_files]
    if inputs.shell_variables:
        if not env_files and directory / ".env" in files:
            env_files.append(directory / ".env")
        # As in the shell, the other files can use these variables, and cannot override them.
        shell_file = directory / SHELL_FILE_NAME
        others = [each for each in env_files if each != shell_file]
        env_files = [shell_file, *others, shell_file] if others else [shell_file]
        earlier = files[shell_file].content if shell_file in files else b""
        files[shell_file] = _kept(shell_file, _PRIVATE_MODE, earlier + _env_file_of(inputs.shell_variables))
    omitted = _add_other_paths(files, inputs, directory, services)
    return KeptProject(
        name=app.name,
        directory=os.fsencode(directory),
        files=tuple(files[path] for path in sorted(files)),
        has_default_name=app.has_default_name,
        has_name_from_file=app.has_name_from_file,
        compose_files=tuple(os.fsencode(places.get(path, path)) for path in inputs.compose_files),
        env_files=tuple(map(os.fsencode, env_files)),
        profiles=inputs.profiles,
        omitted=tuple(map(os.fsencode, omitted)),
    )


def _places_of_read_files(inputs: ProjectInputs, directory: Path) -> dict[Path, Path]:
    """Give each pipe a name in the project's directory."""
    places = {}
    for index, path in enumerate(inputs.read_files, start=1):
        is_pipe = not path.is_absolute() or path.parent in _PIPE_DIRECTORIES or path.is_relative_to("/proc")
        suffix = "yaml" if path in inputs.yaml_files else "env"
        places[path] = directory / f"piped-{index}.{suffix}" if is_pipe else Path(os.path.normpath(path))
    return places


def _mode_of(path: Path) -> int:
    try:
        return path.stat().st_mode if path.is_absolute() and path.is_file() else _PRIVATE_MODE
    except OSError:
        return _PRIVATE_MODE


def _kept(path: Path, mode: int, content: bytes = b"") -> KeptFile:
    return KeptFile(raw_path=os.fsencode(path), mode=mode, content=content)


def _env_file_of(variables: Mapping[str, str]) -> bytes:
    lines = ["", "# These variables came from the shell that ran formation up."]
    for name, value in variables.items():
        escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("$", "\\$").replace("\r", "\\r")
        lines.append(f'{name}="{escaped}"')
    return os.fsencode("\n".join(lines) + "\n")


def _add_other_paths(
    files: dict[Path, KeptFile], inputs: ProjectInputs, directory: Path, services: Sequence[ServiceRelease]
) -> list[Path]:
    """Add each path whole or not at all, and return those that are left out."""
    mounts = [(directory / mount.source, mount.kind) for each in services for mount in each.bind_mounts or ()]
    copied = {Path(os.path.normpath(path)) for path, kind in mounts if kind in (MountKind.CONFIGURATION, MountKind.COPY)}
    data = {Path(os.path.normpath(path)) for path, kind in mounts if kind in (MountKind.DATA, MountKind.HOST)}
    named = sorted({Path(os.path.normpath(path)) for path in inputs.named_paths})
    ordered = (*filter(os.path.isfile, named), *sorted(copied), *filter(os.path.isdir, named))
    room_bytes, room_count, omitted = OTHER_SIZE_MAX_BYTES, OTHER_COUNT_MAX, []
    for root in filter(os.path.exists, dict.fromkeys(ordered)):
        if inputs.confinement is not None and not inputs.confinement.allows(root):
            continue
        try:
            found = _read_tree(root, skipped={*data, *files}, size_max_bytes=room_bytes, count_max=room_count)
        except OSError:
            found = None
        if found is None:
            omitted.append(root)
            continue
        files |= {each.path: each for each in found}
        room_bytes -= sum(len(each.content) for each in found)
        room_count -= len(found)
    return omitted


def _read_tree(root: Path, *, skipped: set[Path], size_max_bytes: int, count_max: int) -> list[KeptFile] | None:
    """Return a file, or a directory with all that it contains; None if that exceeds a limit. Raises `OSError`."""
    entries = []
    size_bytes = 0
    for path, status in _walk(root, root.stat(), skipped):
        size_bytes += status.st_size if stat.S_ISREG(status.st_mode) else 0
        entries.append((path, status.st_mode))
        if size_bytes > size_max_bytes or len(entries) > count_max:
            return None
    return [_kept(path, mode, _content_of(path, mode)) for path, mode in entries]


def _walk(path: Path, status: os.stat_result, skipped: set[Path]) -> Iterator[tuple[Path, os.stat_result]]:
    if stat.S_ISDIR(status.st_mode):
        yield path, status
        for child in sorted(path.iterdir()):
            if child not in skipped and child.name not in _SKIPPED_NAMES:
                yield from _walk(child, child.lstat(), skipped)
    elif path not in skipped and (stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)):
        yield path, status


def _content_of(path: Path, mode: int) -> bytes:
    if stat.S_ISLNK(mode):
        return os.fsencode(os.readlink(path))
    return path.read_bytes() if stat.S_ISREG(mode) else b""
