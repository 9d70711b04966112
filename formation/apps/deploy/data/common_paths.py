"""Lets two projects that mount one path see the same files, or says that they will not.

Only a host folder can be in two apps. So a path that has no kind yet becomes one if it overlaps a path of another project, and
one of the two writes there. A mount of the whole project, as by a backup tool, is no reason to take all data out of volumes.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from formation.apps.deploy.data.history import history_of
from formation.apps.deploy.data.renaming import origin_of
from formation.apps.engine.records import list_apps
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.client.trees.sealed_paths import open_services
from formation.compose.definition import AppDefinition, ServiceDefinition
from formation.compose.mapping.host_paths import is_live_file, resolved
from formation.compose.names import app_label
from formation.compose.neighbours import mounts_of, nearby_projects
from formation.core.app import MountKind, ServiceRelease, release_in_use
from formation.core.share import NODE_ID_LABEL
from formation.core.units import format_names

_NAMED_COUNT_MAX = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class PathUse:
    """A project's mount of a path of this machine."""

    app: str
    path: Path
    kind: MountKind | None
    """None: the project is not deployed."""
    may_change: bool
    node_id: str = ""

    def meets(self, other: PathUse) -> bool:
        """Whether one of the two would see changes of the other in Docker."""
        outer, inner = sorted((self.path, other.path))
        if not (inner.is_relative_to(outer) and (self.may_change or other.may_change)):
            return False
        return not os.path.isfile(inner) or is_live_file(inner, "")


def tied_node_id(service: ServiceDefinition) -> str:
    """Return the id of the node that a service is tied to by its host folders; empty if there is none."""
    node_id: str = service.fields.get("require", {}).get(NODE_ID_LABEL, "")
    return node_id


def find_other_uses(session: AppSession, app: AppDefinition, observed: Observed) -> list[PathUse]:
    """Return the mounts of the account's other apps. While the app has new mounts, add those of the projects near it."""
    sources: list[str] = []
    for service in app.services:
        sources += [mount.source for mount in service.bind_mounts]
    if app.directory is None or not sources:
        return []
    levels_up = max(1, *(source.split("/").count("..") for source in sources))
    nearby = {origin_of(each): each for each in nearby_projects(resolved(app.directory), levels_up=levels_up)}
    around: dict[str, Path] = {}
    for use in _own_uses(app):
        around |= {origin_of(each): each for each in (use.path, *use.path.parents)}
    uses: list[PathUse] = []
    deployed = set()
    for other in list_apps(session.api, session.owner):
        release = release_in_use(other.releases)
        origin = release.origin.partition("/")[0]
        deployed.add(origin)
        # A second app from the same files is meant to have its own data.
        if other.name == app.name or origin == origin_of(app.directory):
            continue
        directory = nearby.get(origin) or around.get(origin)
        uses += _deployed_uses(other.name, open_services(release.services, session.signer.key), directory)
    if _undecided(app, observed):
        for origin, project in nearby.items():
            if origin not in deployed:
                uses += _undeployed_uses(project)
    return [each for each in uses if each.app != app.name]


def _deployed_uses(app: str, services: Sequence[ServiceRelease], directory: Path | None) -> Iterator[PathUse]:
    """Yield another app's mounts. If its directory is unknown, only absolute paths can be found."""
    for service in services:
        node_id = service.spec.require.get(NODE_ID_LABEL, "")
        for mount in service.bind_mounts or ():
            if directory or mount.source.startswith("/"):
                yield _use(app, (directory or Path()) / mount.source, mount.kind, node_id)


def _undeployed_uses(directory: Path) -> Iterator[PathUse]:
    for name, path, writes in mounts_of(directory):
        yield PathUse(app=app_label(name), path=path, kind=None, may_change=writes)


def common_paths(app: AppDefinition, observed: Observed, others: Sequence[PathUse]) -> frozenset[Path]:
    """Return the paths that should become host folders."""
    if app.directory is None:
        return frozenset()
    directory = resolved(app.directory)
    others = [each for each in others if not directory.is_relative_to(each.path)]
    own = (each for each in _undecided(app, observed) if not directory.is_relative_to(each.path))
    return frozenset(each.path for each in own if each.kind is not MountKind.HOST and any(map(each.meets, others)))


def common_path_notes(app: AppDefinition, others: Sequence[PathUse], common: frozenset[Path]) -> Iterator[str]:
    """Explain the new host folders, and where two apps will see different files. The services must be tied to their nodes."""
    for own in _own_uses(app):
        met = list(filter(own.meets, others))
        if own.kind is not MountKind.HOST:
            if met:
                yield _apart(own, met, f"{app.name} has its own copy", _host_fix(app.name))
        elif copies := [each for each in met if each.kind not in (None, MountKind.HOST)]:
            yield _apart(own, copies, f"{copies[0].app} has its own copy of {copies[0].path}", _host_fix(copies[0].app))
        elif far := [each for each in met if each.node_id not in ("", own.node_id)]:
            yield _apart(own, far, "they run on different nodes", "give them the same `require: {node: NAME}` in x-formation")
        elif met and own.path in common:
            yield f"{own.path} is used in place, so that {app.name} sees the same files as {_apps(met)}"


def _apart(own: PathUse, others: Sequence[PathUse], why: str, fix: str) -> str:
    return f"{own.app} will not see the same files in {own.path} as {_apps(others)}, because {why}; to share them, {fix}"


def _host_fix(app: str) -> str:
    return f"set that mount of {app} to `host` in x-formation.mounts"


def _apps(uses: Sequence[PathUse]) -> str:
    return format_names(sorted({each.app for each in uses}), count_max=_NAMED_COUNT_MAX)


def _use(app: str, path: Path, kind: MountKind, node_id: str) -> PathUse:
    return PathUse(app=app, path=resolved(path), kind=kind, may_change=kind is not MountKind.CONFIGURATION, node_id=node_id)


def _own_uses(app: AppDefinition) -> list[PathUse]:
    directory = app.directory or Path()
    uses = []
    for service in app.services:
        node_id = tied_node_id(service)
        uses += [_use(app.name, directory / mount.source, mount.kind, node_id) for mount in service.bind_mounts]
    return list(dict.fromkeys(uses))


def _undecided(app: AppDefinition, observed: Observed) -> list[PathUse]:
    known = {resolved((app.directory or Path()) / each.source) for each in history_of(observed).bind_mounts}
    return [each for each in _own_uses(app) if each.path not in known]
