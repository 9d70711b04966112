"""Asks before a database or a directory for sockets moves to the file server, where it would break or be at risk."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from formation.apps.deploy.data.history import has_run
from formation.apps.engine.guest_trees import running_tree
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.client.trees.local import LocalTree
from formation.compose.definition import AppDefinition
from formation.core.app import BindMount, ServiceRelease
from formation.core.errors import FormationError

_DATABASE = "a database's files ({}), which are not safe on a network file system, least of all if two services open them"
_SOCKET = "a Unix socket ({}), which does not connect two VMs"


def sharing_questions(
    session: AppSession, app: AppDefinition, target: Target, observed: Observed, local: Mapping[BindMount, LocalTree]
) -> Iterator[str]:
    """Yield a question for each such volume that a service is to mount through the network for the first time."""
    newest = {each.name: each for release in observed.releases if has_run(release) for each in release.services}
    before = {(each.name, volume) for each in newest.values() for volume in _shared(each)}
    risks = {service.name: service.sharing_risks for service in app.services}
    origins = {volume.name: volume.origin for volume in app.volumes}
    users: dict[str, list[str]] = {}
    for service in (each for each in target.services if each.name not in target.untouched):
        for volume in _shared(service):
            users.setdefault(volume, []).extend([service.name] if (service.name, volume) not in before else [])
    for volume, new in users.items():
        if named := next((risks[name][volume] for name in new if volume in risks.get(name, ())), ""):
            yield named
        elif new and all(each != volume for _, each in before) and (found := _content(session, volume, observed, local)):
            yield f"{origins.get(volume, volume)} would move to the file server, but it {found}"


def _shared(service: ServiceRelease) -> list[str]:
    guest = None if service.spec.runs_in else service.spec.guest
    return list(dict.fromkeys(each.volume for each in (guest.shared if guest else ())))


def _content(session: AppSession, volume: str, observed: Observed, local: Mapping[BindMount, LocalTree]) -> str:
    """Say what a volume has, or is about to get, that needs a local file system."""
    found = [(tree.databases, tree.sockets) for record, tree in local.items() if record.volume == volume]
    is_known = volume not in observed.volumes or not observed.volumes[volume].node_id
    if not is_known and (tree := running_tree(session, volume, "", observed)) is not None:
        with suppress(FormationError):
            survey = tree.survey()
            found, is_known = [*found, (survey.databases, survey.sockets)], survey.is_complete
    for databases, sockets in found:
        if databases or sockets:
            return "has " + (_DATABASE.format(databases[0]) if databases else _SOCKET.format(sockets[0]))
    return "" if is_known else "cannot be checked now for a database or a socket, which need a local file system"
