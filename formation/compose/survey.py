"""Finds the Compose projects in a directory tree, such as that of a home server."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from formation.compose.load.discovery import FILE_NAMES
from formation.compose.load.model import ComposeError
from formation.compose.load.project import load_project

# Enough for HOST/stacks/GROUP/PROJECT in a repository.
DEPTH_MAX = 5
# A media library may lie beside the projects.
DIRECTORY_COUNT_MAX = 20_000
_SKIPPED_NAMES = ("node_modules", "lost+found")


@dataclass(slots=True)
class Survey:
    """The result of a search."""

    projects: list[Path] = field(default_factory=list)
    """The directories of the projects that are not part of another."""
    gaps: list[str] = field(default_factory=list)
    """Why projects may be missing."""


def compose_file_in(directory: Path) -> Path | None:
    """Return the directory's own Compose file."""
    return next((directory / name for name in FILE_NAMES if os.path.lexists(directory / name)), None)


def find_projects(root: Path, environ: Mapping[str, str]) -> Survey:
    """Search an absolute directory, except hidden directories and those that a project mounts from its own."""
    survey, waiting = Survey(), deque([root])
    passed: set[str] = set()
    included: set[Path] = set()
    while waiting and len(passed) < DIRECTORY_COUNT_MAX:
        directory = waiting.popleft()
        if (real := os.path.realpath(directory)) in passed:
            continue
        passed.add(real)
        if compose_file_in(directory):
            survey.projects.append(directory)
            files, mounted = _parts_of(directory, environ)
            included |= files
            passed |= {os.path.realpath(path) for path in mounted}
        try:
            waiting += _subdirectories(directory) if len(directory.parts) - len(root.parts) < DEPTH_MAX else ()
        except OSError as exc:
            survey.gaps.append(f"cannot search {directory}: {exc.strerror}")
    if waiting:
        survey.gaps.append(f"the search ended after {DIRECTORY_COUNT_MAX} directories; name those that have the projects")
    survey.projects = sorted(each for each in survey.projects if compose_file_in(each) not in included)
    return survey


def _subdirectories(directory: Path) -> list[Path]:
    with os.scandir(directory) as entries:
        names = [entry.name for entry in entries if os.path.isdir(entry)]
    return [directory / name for name in sorted(names) if not name.startswith(".") and name not in _SKIPPED_NAMES]


def _parts_of(directory: Path, environ: Mapping[str, str]) -> tuple[set[Path], set[Path]]:
    """Return the other directories' files that define a project's services, and its own paths that they mount."""
    try:
        project = load_project(directory=directory, environ=environ)
    except ComposeError:
        # Its check reports that.
        return set(), set()
    services = (*project.section("services").values(), *project.inactive_services.values())
    mounts = (mount for service in services for mount in service.value_at("volumes", default=()))
    sources = {Path(mount.get("source", "")) for mount in mounts if mount.get("type") == "bind"}
    return (
        {service.location.path for service in services if service.location.path.parent != directory},
        {path for path in sources if directory in path.parents and "\0" not in str(path)},
    )
