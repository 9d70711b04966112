"""Lists a kept project for a page. Pure."""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass

from formation.apps.project.contents import KeptProject, path_of
from formation.core.units import KIB

# Both limits keep a listing within one message of the dashboard's worker.
LISTED_COUNT_MAX = 64
TEXT_SIZE_MAX_BYTES = 128 * KIB


@dataclass(frozen=True, slots=True)
class ListedFile:
    """A file's path from the project's directory."""

    name: str
    text: str
    """Only a Compose file has it, because the others may be secrets."""


def listed_files(project: KeptProject) -> list[ListedFile]:
    """Return the Compose files first. One that exceeds the limit has no text."""
    files = sorted((each for each in project.files if not stat.S_ISDIR(each.mode)), key=lambda each: not each.is_compose)
    listed, room_bytes = [], TEXT_SIZE_MAX_BYTES
    for file in files[:LISTED_COUNT_MAX]:
        content = file.content if file.is_compose and len(file.content) <= room_bytes else b""
        room_bytes -= len(content)
        name = os.fsencode(os.path.relpath(file.path, path_of(project.directory)))
        listed.append(ListedFile(name.decode(errors="replace"), content.decode(errors="replace")))
    return listed
