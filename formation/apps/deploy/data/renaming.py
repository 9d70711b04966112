"""Notices that a new app may be an existing one under another name, and would start without that one's data.

A script that deploys a second copy must keep working. So `up` needs a confirmation only if a directory was renamed, or if the
files of an app that is down now give another name. In the other cases it asks on a terminal, and otherwise warns.
"""

from __future__ import annotations

import hashlib
import os
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.compose.definition import AppDefinition
from formation.core.app import AppRecord, Outcome, ServiceRelease, is_auxiliary, is_clone, volume_paths


class Renaming(NamedTuple):
    """The signs of a renamed app, for the fields of `AppPlan` that have these names."""

    questions: tuple[str, ...] = ()
    cautions: tuple[str, ...] = ()


def origin_of(directory: Path | None) -> str:
    """Identify a project's directory on this machine, without revealing it."""
    if directory is None:
        return ""
    return hashlib.sha256(os.fsencode(f"{socket.gethostname()}:{directory.resolve()}")).hexdigest()[:32]


def release_origin(app: AppDefinition) -> str:
    """Return the origin that a release records: the directory, and after a slash any other source of the app's name."""
    return "" if app.directory is None else f"{origin_of(app.directory)}/{_name_source(app)}".rstrip("/")


def find_renaming(app: AppDefinition, target: Target, observed: Observed, apps: Sequence[AppRecord]) -> Renaming:
    """Compare an app that has neither VMs nor data with the account's other apps."""
    if app.directory is None or observed.own_volumes or observed.members():
        return Renaming()
    if observed.app is not None and not target.volumes:
        # It has run without data before.
        return Renaming()
    questions, cautions = [], []
    unused = set(observed.volumes)
    if observed.app is not None or not app.has_default_name:
        unused -= {*target.volumes, *target.external_volumes}
    for other in apps:
        if unused.isdisjoint(other.volumes) or is_clone(other):
            continue
        last = other.releases[-1]
        effect = f"{app.name} would start without its data (to keep using it, name the app {other.name} again)"
        origin, _, source = last.origin.partition("/")
        shares_services = _names(last.services) & _names(target.services)
        if origin == origin_of(app.directory) or (shares_services and origin in _former_origins(app.directory, other.name)):
            sign = f"this directory was deployed as the app {other.name}, and {effect}"
            # Releases before 0.4.0 record no source. Any files may have given their name, unless the default ones still do.
            may_be_same = not source and shares_services and other.name != app.usual_name
            is_edited = app.has_name_from_file and (source == _name_source(app) or may_be_same)
            # An app that is up goes on with its data, beside the new one.
            if app.has_default_name or (is_edited and last.outcome is Outcome.REMOVED):
                questions.append(sign)
            elif is_edited or shares_services:
                cautions.append(sign)
        elif _outline(last.services) == _outline(target.services):
            cautions.append(f"the app {other.name} has the same services, and {effect}")
    return Renaming(tuple(questions), tuple(cautions))


def _name_source(app: AppDefinition) -> str:
    """Identify what has given the name; empty for the directory's default files."""
    if not (app.has_default_name or app.has_name_from_file):
        return "selected"
    return hashlib.sha256(os.fsencode("\0".join(app.selected_files))).hexdigest()[:8] if app.selected_files else ""


def _former_origins(directory: Path, name: str) -> Iterator[str]:
    """Yield the origins of the directories beside this one that would give an app this name, and that are gone."""
    for spelling in {name, name.replace("-", "_")}:
        for each in {spelling, spelling.capitalize(), spelling.title(), spelling.upper()}:
            if not (sibling := directory.resolve().parent / each).exists():
                yield origin_of(sibling)


def _names(services: Sequence[ServiceRelease]) -> set[str]:
    return {service.name for service in services if not is_auxiliary(service.spec)}


def _outline(services: Sequence[ServiceRelease]) -> dict[str, set[str]]:
    """Return the paths of each service's volumes. The names of volumes and of built images change with the app's."""
    return {service.name: set(volume_paths(service.spec).values()) for service in services if not is_auxiliary(service.spec)}
