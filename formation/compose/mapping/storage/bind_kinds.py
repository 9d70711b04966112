"""Decides what each bind mount becomes.

A *root* is a path whose files are stored together, in a volume or on a host. A mount at or below a root shows a part of it,
and a mount above a root shows it nested in its own files. A root keeps its place for as long as a release records it, whatever
happens to the spelling of the path, to the local files or to the other mounts. So an edit only adds roots, and moves no data.

A mount that version 0.2.0 has deployed stays a copy or a plain volume, as it was, until its owner chooses `data`.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from formation.compose import names
from formation.compose.history import History
from formation.compose.mapping.host_paths import Content, HostPath, is_data_file, is_live_file, resolved
from formation.compose.mapping.known_images import is_database
from formation.compose.mapping.lifecycle import has_replicas
from formation.compose.mapping.storage.mount import Mount
from formation.core.app import BindMount, MountKind
from formation.core.model.workload.copied import DATA_DIRECTORY, SINGLE_FILE
from formation.core.spec import VOLUME_COUNT_MAX

DATA_ACTIONS = ("data", "separate")
_COPY_ACTIONS = ("copy", "volume")
_FILE_NAME = re.compile(
    r".*\.(conf|cfg|cnf|ini|json|ya?ml|toml|xml|env|sh|sql|py|js|php|txt|pem|crt|key|db|sqlite3?|log)|(Caddy|Core)file"
)
# A host folder would take these from a service.
_VOLUME_SETTINGS = frozenset({"copies", "failover", "sleep_after"})


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Bind:
    """A mount of a path, and what is at that path now."""

    mount: Mount
    source: HostPath
    content: Content

    @property
    def path(self) -> Path:
        """Identifies the files."""
        return self.source.real

    @property
    def is_file(self) -> bool:
        """Whether it is a single file on this machine."""
        return self.content is Content.FILE

    @property
    def is_absent_file(self) -> bool:
        """Whether it does not exist, and has the name of a file."""
        return self.content is Content.ABSENT and _FILE_NAME.fullmatch(posixpath.basename(self.mount.target)) is not None

    @property
    def is_outside_file(self) -> bool:
        """Whether it is a file that the project names by a fixed path outside of itself."""
        return self.is_file and not (self.source.is_in_project or self.source.is_portable)

    @property
    def may_be_data(self) -> bool:
        """Whether the service is likely to write there. Many configuration files are mounted without `:ro`."""
        return not self.mount.is_read_only and (not self.is_file or is_data_file(self.path, self.mount.target))


class BindKinds:
    """The decisions for all bind mounts of an app."""

    def __init__(self, app: str, directory: Path, binds: Sequence[Bind], history: History) -> None:
        self._app, self._directory, self._binds, self._history = app, resolved(directory), binds, history
        known = {resolved(self._directory / each.source): each for each in history.bind_mounts}
        self.recorded = known.keys()
        self._copies = {path: each for path, each in known.items() if each.kind is MountKind.COPY}
        self.roots = {path: each for path, each in known.items() if each.kind in (MountKind.DATA, MountKind.HOST)}
        self._databases = {each.path for each in binds if each.may_be_data and is_database(each.mount.draft.image_name)}
        self._copied: list[Bind] = []
        # What a mount becomes depends on those above it, and on those at its own path that have more to say.
        order = sorted(binds, key=lambda each: (len(each.path.parts), _rank(each.mount)))
        for bind in order:
            self._decide(bind)

    def is_copied(self, bind: Bind) -> bool:
        """Whether it is a copy or a plain volume, by its content. Otherwise it has a root, or is configuration."""
        return bind in self._copied

    def plain_volume(self, bind: Bind) -> str:
        """Return the name of the volume for a mount that `is_copied`."""
        name, known = names.path_volume_name(self._app, bind.source.identity), self._copies.get(bind.path)
        return known.volume if known is not None and known.volume and name not in self._history.volumes else name

    def is_common(self, bind: Bind) -> bool:
        """Whether it is a new mount in a path that another project uses too."""
        needs_volume = "size" in bind.mount.options or not _VOLUME_SETTINGS.isdisjoint(bind.mount.draft.settings)
        is_usable = is_live_file(bind.path, bind.mount.target) if bind.is_file else not bind.is_absent_file
        return any(map(bind.path.is_relative_to, self._history.common)) and is_usable and not needs_volume

    def root_of(self, bind: Bind) -> Path | None:
        """Return the root that has the mount's files."""
        for path in (bind.path, *bind.path.parents):
            if (root := self.roots.get(path)) is None:
                continue
            if path == bind.path:
                return path
            if root.kind is MountKind.HOST:
                return path if bind.content in (Content.EMPTY, Content.DIRECTORY) else None
            return None if root.is_file or self._is_apart(bind.path, path, is_file=bind.is_file) else path
        return None

    def roots_in(self, outer: Path) -> Iterator[tuple[Path, BindMount]]:
        """Yield the volumes that appear below a directory, with their paths."""
        inner = {path: root for path, root in self.roots.items() if root.kind is MountKind.DATA}
        for bind in self._copied:
            if (name := self.plain_volume(bind)) in self._history.volumes:
                record = BindMount(source=bind.source.name, kind=MountKind.COPY, volume=name, is_file=bind.is_file)
                inner |= {} if bind.is_file else {bind.path: record}
        for path, root in sorted(inner.items()):
            if outer in path.parents and not root.is_separate and not self._is_apart(path, outer, is_file=root.is_file):
                yield path, root

    def _is_apart(self, path: Path, outer: Path, *, is_file: bool) -> bool:
        """A mount of the whole project is for its source code, and must not move a database to the file server."""
        return self._directory.is_relative_to(outer) and (is_file or path in self._databases)

    def _decide(self, bind: Bind) -> None:
        action, own = bind.mount.action, self.roots.get(bind.path)
        if own is not None and not own.is_file and not own.is_sent and bind.is_file:
            # It was a directory only because the file had not been created yet.
            own = None
            del self.roots[bind.path]
        if action == "host":
            self.roots[bind.path] = BindMount(source=bind.source.name, kind=MountKind.HOST, is_file=bool(own and own.is_file))
        elif action in DATA_ACTIONS:
            self._choose_data(bind, own)
        elif action in _COPY_ACTIONS or (own is None and self._stays_copied(bind)):
            self._copied.append(bind)
        elif self.root_of(bind) is None:
            self._choose_kind(bind)

    def _choose_data(self, bind: Bind, own: BindMount | None) -> None:
        if own is None or own.kind is MountKind.HOST:
            outer = self.root_of(bind)
            is_inside = outer is not None and self.roots[outer].kind is MountKind.DATA
            if (volume := self.plain_volume(bind)) in self._history.volumes:
                subpath = SINGLE_FILE.decode() if bind.is_file else ""
                own = replace(self._new_data(bind), volume=volume, subpath=subpath, is_sent=False)
            elif is_inside and bind.mount.action == "data":
                return
            else:
                own = self._new_data(bind)
        self.roots[bind.path] = replace(own, is_separate=bind.mount.action == "separate")

    def _stays_copied(self, bind: Bind) -> bool:
        mount, history = bind.mount, self._history
        volume = self.plain_volume(bind)
        if volume in history.volumes and all(root.volume != volume for root in self.roots.values()):
            return True
        if self.root_of(bind) is not None:
            return False
        # Version 0.2.0 gave each reader of an empty directory a volume of its own.
        substitute = names.anonymous_volume_name(self._app, mount.draft.name, mount.target)
        is_deployed = (mount.draft.name, mount.target) in history.unrecorded_copies or bind.path in self._copies
        is_deployed = is_deployed or (mount.is_read_only and substitute in history.volumes)
        outer = (each for each in self._copied if bind.path.is_relative_to(each.path))
        return bool(history.older_nodes) or is_deployed or any(_has_volume(each) or each.path == bind.path for each in outer)

    def _choose_kind(self, bind: Bind) -> None:
        mount, source = bind.mount, bind.source
        if bind.content is Content.SPECIAL:
            # That reports why it cannot be mounted.
            self._copied.append(bind)
        elif self.is_common(bind) or self._is_written_by_others(bind):
            self.roots[bind.path] = BindMount(source=source.name, kind=MountKind.HOST, is_file=bind.is_file)
        elif not (source.is_in_project or bind.is_file):
            is_replaceable = bind.content is Content.EMPTY and bind.path in self._history.unoffered
            is_folder = bind.content is not Content.ABSENT and not is_replaceable
            self.roots[bind.path] = BindMount(source=source.name, kind=MountKind.HOST) if is_folder else self._new_data(bind)
        elif bind.is_file and not (mount.is_read_only or bind.may_be_data or self._has_room_for(bind)):
            self._copied.append(bind)
        elif not mount.is_read_only or self._contains_data(bind):
            self.roots[bind.path] = self._new_data(bind)

    def _is_written_by_others(self, bind: Bind) -> bool:
        """Whether it is a store or a log that changes on the host. A file that people edit is replaced, so it is sent."""
        if not bind.is_outside_file or bind.path in self.recorded or not is_live_file(bind.path, bind.mount.target):
            return False
        is_in_folder = any(root.kind is MountKind.HOST and path in bind.path.parents for path, root in self.roots.items())
        return is_in_folder or bind.mount.is_read_only or bind.path.suffix == ".log"

    def _has_room_for(self, file: Bind) -> bool:
        """Whether a configuration file can be data without a file server, and within the limits of its service."""
        draft = file.mount.draft
        file_count = sum(each.is_file for each in self._binds if each.mount.draft is draft)
        is_shared = any(each.path == file.path and each.mount.draft is not draft for each in self._binds)
        is_full = len(draft.at("volumes").elements) - file_count >= VOLUME_COUNT_MAX - 1
        return not (is_shared or is_full or has_replicas(draft))

    def _contains_data(self, outer: Bind) -> bool:
        """Whether a directory has data that its service does not mount at the same place anyway."""
        written = (each for each in self._binds if each.may_be_data and each.mount.action in ("", "data"))
        paths = {each.path for each in written if not self._is_apart(each.path, outer.path, is_file=each.is_file)}
        paths |= {path for path, root in self.roots_in(outer.path) if not root.is_file}
        own = {(each.path, each.mount.target) for each in self._binds if each.mount.draft is outer.mount.draft}
        inner = (path for path in paths if outer.path in path.parents)
        return any((path, f"{outer.mount.target}/{path.relative_to(outer.path)}") not in own for path in inner)

    def _new_data(self, bind: Bind) -> BindMount:
        name = bind.source.name
        volume, subpath = names.data_volume_name(self._app, name), DATA_DIRECTORY
        if bind.is_file:
            volume, subpath = names.data_volume_name(self._app, f"{bind.mount.draft.name}:/files"), names.data_file_name(name)
        is_sent = bind.content is not Content.ABSENT
        return BindMount(
            source=name, kind=MountKind.DATA, volume=volume, subpath=subpath, is_file=bind.is_file, is_sent=is_sent
        )


def _rank(mount: Mount) -> tuple[bool, bool, bool]:
    return mount.action not in ("host", *DATA_ACTIONS), not mount.action, mount.is_read_only


def _has_volume(bind: Bind) -> bool:
    return not bind.mount.is_read_only or bind.content in (Content.ABSENT, Content.EMPTY)
