"""Decides where the form keeps an app's files, and what of the host they may use.

An app that was deployed from a directory of this machine is edited there, so that the next `formation up` keeps the edit. Any
other app gets a directory in `~/formation-apps`, with the files that its release has kept.
"""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise, takewhile
from pathlib import Path

from formation.apps.deploy.data.renaming import origin_of
from formation.apps.project.collection import SHELL_FILE_NAME
from formation.apps.project.contents import KeptProject, path_of
from formation.apps.project.writing import Layout, UpOptions
from formation.compose.app import load_app
from formation.compose.definition import AppDefinition, Confinement
from formation.compose.load.discovery import FILE_NAMES
from formation.compose.load.model import ComposeError
from formation.core.app import AppRecord, MountKind, bind_mounts_of, release_in_use
from formation.core.files.atomic_write import disk_errors

PROJECTS_NAME = "formation-apps"
COMPOSE_NAME, VARIABLES_NAME = "compose.yaml", ".env"
PREVIOUS_SUFFIX, FAILED_SUFFIX = ".previous", ".failed"
# Of each file, with each suffix.
VERSION_COUNT_MAX = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class ProjectPlace:
    """An app's project. The form changes its first Compose file and its last variable file."""

    app: str
    directory: Path
    compose_file: Path
    variables_file: Path
    options: UpOptions = field(default_factory=UpOptions)
    layout: Layout | None = None
    kept_compose: bytes | None = None
    """The text of `compose_file` in the release."""
    kept_variables: bytes | None = None
    """The same for `variables_file`."""
    placeholders: frozenset[str] = frozenset()
    """As in `Confinement`."""
    is_original: bool = False
    """Whether its files were written for this machine, so that the paths in them are meant to be this machine's."""

    @property
    def command(self) -> str:
        """The command that deploys it from any directory."""
        if self.options == UpOptions() and self.compose_file == own_directory(self.app) / COMPOSE_NAME:
            return f"formation up -f {shlex.quote(str(self.compose_file))}"
        return f"cd {shlex.quote(str(self.directory))} && {self.options.command(self.directory)}"

    @property
    def is_own(self) -> bool:
        """Whether the directory is the dashboard's."""
        return self.directory.is_relative_to(own_directory(self.app))

    @property
    def is_pasted(self) -> bool:
        """Whether the app's files have come from the form, which may then replace them unseen."""
        return self.is_own and (self.layout is None or self.is_original)

    def make_room_aside(self, path: Path, suffix: str) -> Path:
        """Return a free place for another version of a file. Earlier ones there get numbers, the oldest the highest.

        It is never in the owner's directory, where git would not ignore its secrets. Raises `HostError`.
        """
        newest = (path.parent if self.is_own else own_directory(self.app)) / (path.name + suffix)
        places = [newest, *(newest.with_name(f"{newest.name}.{number}") for number in range(1, VERSION_COUNT_MAX))]
        taken_count = len(list(takewhile(Path.exists, places)))
        for place, next_place in reversed(list(pairwise(places[: taken_count + 1]))):
            with disk_errors(place):
                place.replace(next_place)
        return newest

    def write_kept_files(self) -> None:
        """Write those that are missing, or that another machine has deployed since. Raises `HostError`."""
        if self.layout is not None:
            for path in () if self.is_original else self.layout.conflicts():
                with disk_errors(path):
                    path.replace(self.make_room_aside(path, PREVIOUS_SUFFIX))
            self.layout.write_missing()

    def confinement(self) -> Confinement:
        """Allow what the present files use. Of the owner's own directory, which may be their home, that is all."""
        used = Confinement(
            root=own_directory(self.app) if self.is_own else None, placeholders=self.placeholders, is_recording=True
        )
        if self.is_original:
            # Files that the owner has broken since give less.
            with suppress(ComposeError):
                inputs = self.load(used).inputs
                used.grant(*(inputs.named_paths if inputs else ()))
            used.grant(self.compose_file, self.variables_file)
        used.is_recording = False
        return used

    def load(self, confinement: Confinement) -> AppDefinition:
        """Read the files as `command` does. Raises `ComposeError`."""
        options = self.options
        return load_app(
            options.compose_files,
            directory=self.directory,
            project_directory=self.directory if options.compose_files else None,
            name=options.name,
            env_files=options.env_files,
            profiles=options.profiles,
            environ={"PWD": str(self.directory)},
            confinement=confinement,
            may_use_host=True,
        )


def own_directory(app: str) -> Path:
    """Return the directory of an app that has none on this machine."""
    return Path.home() / PROJECTS_NAME / app


def pasted_place(app: str) -> ProjectPlace:
    """Return the place of a new app."""
    directory = own_directory(app)
    return ProjectPlace(
        app=app, directory=directory, compose_file=directory / COMPOSE_NAME, variables_file=directory / VARIABLES_NAME
    )


def find_place(record: AppRecord, kept: KeptProject | None) -> ProjectPlace | None:
    """Return the place of a deployed app; None if it has files elsewhere, and has not kept them."""
    # A restore into a new cluster leaves no origin.
    origin = (record.releases[-1] if kept is None else release_in_use(record.releases)).origin.partition("/")[0]
    if kept is None or (main := _main_file(kept)) is None:
        return pasted_place(record.name) if origin in ("", origin_of(own_directory(record.name))) else None
    original = path_of(kept.directory)
    is_original = origin == origin_of(original) or (not origin and main.is_file())
    layout = Layout(kept, None if is_original else own_directory(record.name))
    options = layout.options()
    env_files = [path for path in options.env_files if path.name != SHELL_FILE_NAME]
    variables_file = (env_files or options.env_files or [layout.directory / VARIABLES_NAME])[-1]
    return ProjectPlace(
        app=record.name,
        directory=layout.directory,
        compose_file=layout.place_of(main),
        variables_file=variables_file,
        options=options,
        layout=layout,
        kept_compose=next(each.content for each in kept.files if each.path == main),
        kept_variables=next((each.content for each in kept.files if layout.place_of(each.path) == variables_file), None),
        placeholders=_placeholders(record, layout.directory),
        is_original=is_original,
    )


def _placeholders(record: AppRecord, directory: Path) -> frozenset[str]:
    mounts = bind_mounts_of(release_in_use(record.releases).services)
    empty = (mount for mount in mounts if mount.kind is MountKind.DATA and not mount.is_sent)
    return frozenset(os.path.realpath(directory / mount.source) for mount in empty)


def _main_file(kept: KeptProject) -> Path | None:
    paths = {each.path for each in kept.files if each.is_compose}
    usual = (path_of(kept.directory) / name for name in FILE_NAMES)
    return next((path for path in (*map(path_of, kept.compose_files), *usual) if path in paths), None)
