"""Finds the files from outside its project that an app would get for the first time.

Earlier releases copied most of them unasked, so scripts still may. The plan names them, and a terminal asks once.
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import chain
from pathlib import Path

from msgspec import structs

from formation.apps.deploy.data.renaming import origin_of
from formation.apps.planning.observed import Observed
from formation.compose.definition import AppDefinition
from formation.compose.mapping.host_paths import Content, content_of, resolved
from formation.core.app import MountKind, bind_mounts_of
from formation.core.crypto.keys import KeyPair

# They share one value of the account with the project's names. A forgotten path is asked about again.
REMEMBERED_COUNT_MAX = 256


def outside_file_questions(app: AppDefinition) -> list[str]:
    """Ask about the mounted files that earlier releases refused. A script must confirm these too."""
    return [f"this gives the app a copy of {path}, and your edits of it at each up or restart" for path in _outside_files(app)]


def plan_outside_paths(app: AppDefinition, observed: Observed, key: KeyPair) -> tuple[AppDefinition, tuple[Path, ...]]:
    """Return the app that records its outside paths, and the new ones that `outside_file_questions` does not name."""
    if app.directory is None or app.project_names is None:
        return app, ()
    known = observed.project_names.outside_paths if observed.project_names else ()
    found = {_digest(path, app.directory, key): path for path in _outside_paths(app, app.directory)}
    recorded = tuple(dict.fromkeys((*known, *found)))[-REMEMBERED_COUNT_MAX:]
    asked = set(map(resolved, _outside_files(app)))
    new = {resolved(path) for digest, path in found.items() if digest not in known} - asked
    return replace(app, project_names=structs.replace(app.project_names, outside_paths=recorded)), tuple(sorted(new))


def outside_build_paths(app: AppDefinition, services: Collection[str], observed: Observed, key: KeyPair) -> tuple[Path, ...]:
    """Return the outside paths that the builds of these services, or of all, may read, unless a release has them already."""
    if not any(each.build for each in app.services if not services or each.name in services):
        return ()
    without_mounts = tuple(replace(each, copied=(), bind_mounts=(), outside_files=()) for each in app.services)
    return plan_outside_paths(replace(app, services=without_mounts), observed, key)[1]


def open_path_notes(app: AppDefinition, observed: Observed) -> list[str]:
    """Name the paths of the host that a release would show to other nodes for the first time. See `sealed_paths`."""
    if len(observed.node_labels) < 2:
        return []
    known = {each.source for each in bind_mounts_of(observed.released_services)}
    paths = {mount.source for service in app.services for mount in service.bind_mounts if mount.volume}
    return [
        f"every node of the cluster can read the path {path}; to avoid that, mount a named volume"
        for path in sorted(paths - known)
        if path.startswith("/")
    ]


def _outside_files(app: AppDefinition) -> list[Path]:
    paths = chain.from_iterable(service.outside_files for service in app.services)
    return list(dict.fromkeys(paths))


def _outside_paths(app: AppDefinition, directory: Path) -> Iterator[Path]:
    root = resolved(directory)
    paths = list(app.named_paths)
    for service in app.services:
        paths += (each.source for each in service.copied)
        paths += (resolved(root / each.source) for each in service.bind_mounts if each.kind is MountKind.DATA)
    for path in paths:
        if not resolved(path).is_relative_to(root) and content_of(path) in (Content.FILE, Content.DIRECTORY):
            # The project's author decides where its links lead. Another link, as to a certificate, may change unasked.
            is_own_link = any(resolved(parent) == root for parent in path.parents)
            yield resolved(path) if is_own_link else path


def _digest(path: Path, directory: Path, key: KeyPair) -> str:
    """Every node can read the record, and another project may take the app's name."""
    text = f"formation-outside-path-1\0{origin_of(directory)}\0{path}"
    return hmac.digest(key.seed, os.fsencode(text), "sha256").hex()[:16]
