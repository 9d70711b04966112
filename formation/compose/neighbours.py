"""Finds the Compose projects near one project on this machine, and the paths that they mount.

The first of two projects must know of the second before either is deployed, because a bind mount keeps its kind.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from formation.compose.load.discovery import FILE_NAMES
from formation.compose.load.project import load_project
from formation.compose.mapping.host_paths import host_dependency, host_path
from formation.core.errors import UsageError

# The search may start in a home directory, or beside a media library. The largest home servers have about 60 projects.
DIRECTORY_COUNT_MAX = 1000
ENTRY_COUNT_MAX = 500
PROJECT_COUNT_MAX = 128


def nearby_projects(directory: Path, *, levels_up: int) -> list[Path]:
    """Return the other projects of a directory's owner, from this many levels above it to one level below it."""
    top = Path(os.path.normpath(directory.joinpath(*[".."] * levels_up)))
    found, queue = [], deque([directory, top])
    for _ in range(DIRECTORY_COUNT_MAX):
        if not queue:
            break
        with suppress(OSError), os.scandir(current := queue.popleft()) as listing:
            entries = sorted(islice(listing, ENTRY_COUNT_MAX), key=lambda entry: entry.name)
            if current != directory and _is_project(entries) and current.stat().st_uid == directory.stat().st_uid:
                found.append(current)
            if len(current.parts) < len(directory.parts) or current == directory:
                inner = (Path(each) for each in entries if each.is_dir(follow_symlinks=False) and not each.name.startswith("."))
                queue += (each for each in inner if each != directory)
    return found[:PROJECT_COUNT_MAX]


def mounts_of(directory: Path) -> Iterator[tuple[str, Path, bool]]:
    """Yield a project's name with each path that it mounts, and whether it may write there. An invalid project has none."""
    try:
        project = load_project(directory=directory, environ={"HOME": os.path.expanduser("~"), "PWD": str(directory)})
    except UsageError:
        return
    for volumes in filter(None, (service.get("volumes") for service in project.section("services").values())):
        for mount in volumes.elements:
            if mount.value_at("type") == "bind" and (node := mount.get("source")):
                source = host_path(node, project)
                if not (source.is_unset or host_dependency(source, "")):
                    yield project.name, source.real, not mount.value_at("read_only")


def _is_project(entries: list[os.DirEntry[str]]) -> bool:
    """A password manager may provide `.env` as a pipe, and reading that would wait for it."""
    return any(each.name in FILE_NAMES for each in entries) and not any(Path(each).is_fifo() for each in entries)
