"""Warns where two VMs could open one database in a host folder. Each has its own locks and pages, so they would corrupt it.

What two mounts have in common is judged in this order, if at least one of them is writable:
1. It contains a database now, whatever its name: a warning.
2. It is a library, by most of its files or, while it has few, by its name: no warning.
3. Both may write, or a writer mounts it where programs keep their state: a warning.
"""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, combinations, islice, product
from pathlib import Path, PurePosixPath

from formation.apps.deploy.data.common_paths import PathUse, tied_node_id
from formation.apps.deploy.data.folder_names import has_state_name, is_in_state_directory, is_library_name
from formation.apps.planning.observed import Observed
from formation.compose.definition import AppDefinition, ServiceDefinition
from formation.compose.mapping.known_images import is_database
from formation.core.errors import UsageError
from formation.core.files.user_file import open_user_file
from formation.core.share import NODE_ID_LABEL, folder_share_name
from formation.core.trees.databases import database_directories
from formation.core.units import format_names

# For each directory in common. A database is near the top, and a plan should take no longer than a second.
EXAMINED_COUNT_MAX = 5000
# So that one large directory does not hide those beside it.
DIRECTORY_ENTRY_COUNT_MAX = 500
# With fewer files, a directory says little about what it is for.
TELLING_COUNT_MIN = 20
_NAMED_COUNT_MAX = 3
# SQLite and DuckDB, by offset. Their files consist of pages, so no file of another size is opened.
_SIGNATURES = {0: b"SQLite format 3\0", 8: b"DUCK"}
_PAGE_SIZE_MIN_BYTES, _HEAD_SIZE_BYTES = 512, 16
_LIBRARY_FILE = re.compile(
    r".*\.(mkv|mp4|m4[abv]|avi|mov|webm|wmv|mpe?g|m2ts|ts|srt|ass|sub|nfo|mp3|flac|ogg|opus|wav|aac|cue|lrc|jpe?g|png|gif|webp|hei[cf]"
    r"|tiff?|dng|cr[23]|nef|arw|raf|xmp|pdf|epub|mobi|azw3|cb[rz]|docx?|xlsx?|od[st]|md|iso|zip|rar|7z|gz|zst|torrent|nzb|part)",
    re.IGNORECASE,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FolderUse:
    """A service's mount of a host folder."""

    service: str
    vm: str
    node_id: str
    source: Path
    path: str
    is_written: bool
    is_server: bool = False
    """The service is a database server."""

    def path_of(self, source: Path) -> str:
        """Return where the service sees a path inside its folder."""
        return str(PurePosixPath(self.path, source.relative_to(self.source)))


@dataclass(frozen=True, slots=True)
class _Content:
    database: Path | None = None
    file_count: int = 0
    library_file_count: int = 0


def shared_database_notes(app: AppDefinition, observed: Observed, others: Sequence[PathUse], *, is_local: bool) -> list[str]:
    """Return a warning for each directory at risk. The services must be tied to their nodes.

    Args:
      others: the paths of the other apps, whose records have only digests of them.
      is_local: whether this machine's paths are the node's.
    """
    own = list(_own_uses(app))
    known = {each.path for each in others}
    for use in own:
        known.update([use.source], use.source.parents)
    pairs: dict[Path, list[tuple[FolderUse, FolderUse]]] = {}
    for first, second in chain(combinations(own, 2), product(own, _other_uses(app, observed, known))):
        outer, inner = sorted((first.source, second.source))
        is_apart = first.vm != second.vm and first.node_id == second.node_id
        if is_apart and inner.is_relative_to(outer) and (first.is_written or second.is_written):
            pairs.setdefault(inner, []).append((first, second))
    notes = (_note(path, found, _examine(path) if is_local else _Content()) for path, found in sorted(pairs.items()))
    return list(dict.fromkeys(note for note in notes if note))


def lone_database_notes(app: AppDefinition) -> list[str]:
    """Return a warning for each database file of this machine that a service mounts without its directory, and may write to."""
    notes = []
    for service in app.services:
        read_only = {each.path for each in service.copied if each.is_read_only}
        read_only |= {each.path for each in service.folders if each.is_read_only}
        for path, source in service.bind_sources.items():
            if path not in read_only and os.path.isfile(source) and _is_database_file(source):
                notes.append(
                    f"{service.name} mounts the database {source} without its directory, so its journal is in no backup or "
                    "copy, which can then be damaged or lack the last changes; mount the directory instead"
                )
    return notes


def _own_uses(app: AppDefinition) -> Iterator[FolderUse]:
    for service in app.services:
        for vm, folder in product(_vms_of(service), service.folders):
            yield FolderUse(
                service=service.fields["name"],
                vm=vm,
                node_id=tied_node_id(service),
                source=folder.source,
                path=folder.path,
                is_written=not folder.is_read_only,
                is_server=is_database(service.image.rpartition("/")[2].partition(":")[0]),
            )


def _vms_of(service: ServiceDefinition) -> list[str]:
    """Return a key for each VM that a service runs in. The app VM's is empty, and two replicas stand for any number."""
    if service.container is not None:
        return [""]
    name, scaling = service.fields["name"], service.fields.get("scaling")
    return [name, f"{name}/2"] if scaling and scaling.replicas_max > 1 else [name]


def _other_uses(app: AppDefinition, observed: Observed, known: set[Path]) -> Iterator[FolderUse]:
    sources = {folder_share_name(path): path for path in known}
    for vm in observed.vms.values():
        spec = vm.spec
        # A sealed clone writes only to its own disk.
        if spec.app_name == app.name or spec.is_app_vm or spec.is_sealed:
            continue
        for share in spec.shares:
            if share.name not in sources:
                continue
            yield FolderUse(
                service=spec.name,
                vm=spec.runs_in or spec.name,
                node_id=spec.require.get(NODE_ID_LABEL, ""),
                source=sources[share.name],
                path=share.path,
                is_written=not share.is_read_only,
            )


def _note(path: Path, pairs: Sequence[tuple[FolderUse, FolderUse]], content: _Content) -> str:
    at_risk = [pair for pair in pairs if content.database or _may_get_database(path, pair, content)]
    if not at_risk:
        return ""
    services = sorted({use.service for use in chain.from_iterable(at_risk)})
    who = format_names(services, count_max=_NAMED_COUNT_MAX) if len(services) > 1 else f"the replicas of {services[0]}"
    what = f"the database {content.database}" if content.database else f"a database in {path}"
    return (
        f"{who} run in separate VMs, which do not share locks, so {what} can be corrupted or misread "
        "if more than one opens it; run them in one app VM, with `include` for two projects, or give each its own directory"
    )


def _may_get_database(path: Path, pair: tuple[FolderUse, FolderUse], content: _Content) -> bool:
    writers = [use for use in pair if use.is_written]
    targets = [use.path_of(path) for use in writers]
    has_state_target = any(has_state_name(each) or is_in_state_directory(each) for each in targets)
    is_state = has_state_target or any(use.is_server for use in writers)
    if os.path.isfile(path):
        return has_state_name(str(path)) or is_in_state_directory(str(path))
    names = [*path.parts[-2:], *(use.path_of(path) for use in pair)]
    is_named_library = any(is_library_name(name) for name in names)
    is_mostly_library = 2 * content.library_file_count > content.file_count
    if content.file_count >= TELLING_COUNT_MIN and is_mostly_library:
        return False
    return is_state or (len(writers) == len(pair) and not (is_named_library or is_mostly_library))


def _examine(top: Path) -> _Content:
    """Look at the entries that are nearest to the top. Links are not followed."""
    if os.path.isfile(top):
        return _Content(top if _is_database_file(top) else None)
    waiting = deque([top])
    left_count = EXAMINED_COUNT_MAX
    names: list[str] = []
    while waiting and left_count > 0:
        entries: list[os.DirEntry[str]] = []
        directory = waiting.popleft()
        with suppress(OSError), os.scandir(directory) as listing:
            entries = sorted(islice(listing, DIRECTORY_ENTRY_COUNT_MAX), key=lambda entry: entry.name)
        left_count -= len(entries) + 1
        if database_directories(os.fsencode(entry.name) for entry in entries):
            return _Content(directory)
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                waiting.append(Path(entry))
            elif entry.is_file(follow_symlinks=False):
                if not _LIBRARY_FILE.fullmatch(entry.name) and _is_database_file(Path(entry)):
                    return _Content(Path(entry))
                names.append(entry.name)
    return _Content(None, len(names), sum(_LIBRARY_FILE.fullmatch(name) is not None for name in names))


def _is_database_file(path: Path) -> bool:
    with suppress(OSError, UsageError):
        size = path.stat().st_size
        if size and not size % _PAGE_SIZE_MIN_BYTES:
            with open_user_file(path, hint="") as file:
                head = file.read(_HEAD_SIZE_BYTES)
            return any(head.startswith(signature, offset) for offset, signature in _SIGNATURES.items())
    return False
